//! Writes of other sessions that must not reach this shard any more, because their gateways have reported them as
//! unknown. A lock shows them to the coordinator. See `docs/design/unknown-writes.md`.

use super::part::{Part, Saved};
use crate::error::CodecError;
use crate::ids::ShardId;
use crate::wire::{put, take};
use serde::{Deserialize, Serialize};

/// Most fences of one node's process.
pub const MAX_FENCES_OF_PROCESS: usize = 256;
/// A shard refuses further ones. Only a merge can exceed it, because only its own process may lift a fence.
pub const MAX_FENCES: usize = 8 * MAX_FENCES_OF_PROCESS;
const SNAPSHOT_VERSION: u8 = 13;

/// Some writes of one gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencedWrites {
    /// It has their session, and would coordinate them.
    pub shard: ShardId,
    /// A gateway has two sessions there.
    pub is_cross_shard_session: bool,
    /// Their lowest number. A process uses no number twice, not even in a later session.
    pub first: u64,
    /// Their highest one.
    pub last: u64,
}

/// Such writes, and their process.
pub type Fence = (u64, FencedWrites);

/// The fences of a shard, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fences(Vec<Fence>);

impl Fences {
    /// Those that concern the transactions of this coordinator.
    pub fn against(&self, coordinator: ShardId) -> impl Iterator<Item = Fence> {
        self.0.iter().filter(move |(_, writes)| writes.shard == coordinator).copied()
    }

    /// Replaces those of a process. Returns false, and changes nothing, if there is no room for the additional ones.
    #[must_use]
    pub(crate) fn set(&mut self, process: u64, fences: Vec<FencedWrites>) -> bool {
        let of_others = self.0.iter().filter(|(of, _)| *of != process).count();
        if of_others + fences.len() > MAX_FENCES.max(self.0.len()) {
            return false;
        }
        self.0.retain(|(of, _)| *of != process);
        self.unite(Fences(fences.into_iter().map(|writes| (process, writes)).collect()));
        true
    }

    pub(crate) fn unite(&mut self, mut other: Fences) {
        other.0.retain(|fence| !self.0.contains(fence));
        self.0.append(&mut other.0);
    }
}

impl Part for Fences {
    const SURVIVES_LOST_WRITES: bool = true;

    fn added_digest(&self) -> u64 {
        let mut bytes = Vec::new();
        put(&mut bytes, &self.0);
        if self.0.is_empty() { 0 } else { xxhash_rust::xxh3::xxh3_64(&bytes) }
    }

    fn save(&self, to: &mut Saved) {
        if to.version >= SNAPSHOT_VERSION {
            put(&mut to.head, &self.0);
        }
    }

    fn snapshot_version(&self) -> u8 {
        if self.0.is_empty() { 1 } else { SNAPSHOT_VERSION }
    }

    fn load_head(&mut self, version: u8, head: &mut &[u8]) -> Result<(), CodecError> {
        if version >= SNAPSHOT_VERSION {
            self.0 = take(head)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writes(last: u64) -> FencedWrites {
        FencedWrites { shard: ShardId(1), is_cross_shard_session: false, first: 0, last }
    }

    #[test]
    fn a_merge_keeps_each_fence_of_both_shards_once() {
        let mut left = Fences(vec![(1, writes(5)), (2, writes(6))]);
        left.unite(Fences(vec![(1, writes(5)), (1, writes(7))]));
        assert_eq!(left.0, [(1, writes(5)), (2, writes(6)), (1, writes(7))]);
    }

    #[test]
    fn a_process_replaces_only_its_own_fences() {
        let mut fences = Fences::default();
        assert!([(1, 5), (2, 6), (1, 7)].into_iter().all(|(process, last)| fences.set(process, vec![writes(last)])));
        assert_eq!(Vec::from_iter(fences.against(ShardId(1))), [(2, writes(6)), (1, writes(7))]);
        assert_eq!(fences.against(ShardId(2)).count(), 0);
    }

    #[test]
    fn a_full_shard_refuses_additional_fences_and_a_merge_loses_none() {
        let mut fences = Fences(Vec::from_iter((1..=MAX_FENCES as u64).map(|process| (process, writes(1)))));
        fences.unite(Fences(vec![(0, writes(1))]));
        let full = fences.clone();
        assert_eq!(full.0.len(), MAX_FENCES + 1);
        assert!(!fences.set(1, vec![writes(2), writes(3)]) && !fences.set(u64::MAX, vec![writes(2)]));
        assert_eq!(fences, full);
        assert!(fences.set(1, vec![writes(2)]) && fences.set(2, Vec::new()) && fences.set(3, Vec::new()));
        assert!(fences.set(u64::MAX, vec![writes(2)]));
    }
}
