//! The operation that settles unknown writes. See `docs/design/unknown-writes.md`.

use super::state::{Budget, State};
use super::*;
use crate::shard_state::fences::{FencedWrites, MAX_FENCES_OF_PROCESS};
use crate::wire::{put, take};
use serde::{Deserialize, Serialize};

/// Most [`FenceList::predecessors`].
pub const MAX_PREDECESSORS: usize = 64;

/// Replaces the [fences](crate::shard_state::fences) of a node's process. Replies with `Ok`, or with `Nil` if the shard
/// has no room for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetFences<'a> {
    /// Any slot of the shard.
    pub slot: Slot,
    /// Identifies the process.
    pub process: u64,
    /// An encoded [`FenceList`].
    #[serde(serialize_with = "wire::bytes")]
    pub list: &'a [u8],
}

/// The content of [`SetFences`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceList {
    /// Those of the process.
    pub fences: Vec<FencedWrites>,
    /// Earlier processes of its node. They could not lift their own fences.
    pub predecessors: Vec<u64>,
}

impl FenceList {
    /// For [`SetFences::list`].
    pub fn encode(&self) -> Vec<u8> {
        let mut list = Vec::new();
        put(&mut list, self);
        list
    }

    fn decode(mut bytes: &[u8]) -> Result<FenceList, CodecError> {
        let list: FenceList = take(&mut bytes)?;
        let fits = list.fences.len() <= MAX_FENCES_OF_PROCESS && list.predecessors.len() <= MAX_PREDECESSORS;
        if bytes.is_empty() && fits { Ok(list) } else { Err(CodecError::Malformed) }
    }
}

impl SetFences<'_> {
    pub(super) fn write(&self, state: &mut State<'_>, _: &mut Budget) -> Result<Reply, OpError> {
        // `check` has decoded it.
        let FenceList { fences, predecessors } = FenceList::decode(self.list).unwrap_or_default();
        state.shard_state.fences.lift(&predecessors);
        Ok(if state.shard_state.fences.set(self.process, fences) { Reply::Ok } else { Reply::Nil })
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        FenceList::decode(self.list).map(|_| self.list.len())
    }
}
