//! How much room the disks of the nodes have, and what that means for a group. See `docs/design/full-disks.md`.

use crate::members::Members;
use crema_core::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The reserve has so much beside the next checkpoint, or an eighth of a small disk.
const FIXED_RESERVE: u64 = 32 << 20;

/// What the file system of a data directory says, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// 0 while a write waits for room.
    pub free: u64,
    /// With the files of all programs.
    pub size: u64,
}

impl DiskSpace {
    /// For votes, deletions, and the writes that are on their way when the disk becomes full.
    pub fn fixed_reserve(self) -> u64 {
        FIXED_RESERVE.min(self.size / 8)
    }

    /// With less free space, leaders take no write at all.
    pub fn floor(self) -> u64 {
        self.fixed_reserve() / 8
    }

    /// Whether a checkpoint may grow by so many bytes. It must leave room for votes, and for the write that names it.
    pub fn fits_chunk(self, bytes: u64) -> bool {
        self.free >= bytes + self.floor() / 4
    }
}

/// How full a disk is. Later variants are worse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DiskRoom {
    /// Also without a disk.
    #[default]
    Enough,
    /// The reserve is near, so checkpoints come earlier.
    Low,
    /// Only the reserve is left. It takes no write that adds data.
    Reserve,
    /// The reserve is used up, too. It takes no write of a client.
    Exhausted,
}

impl DiskRoom {
    /// Whether it refuses any write.
    #[inline]
    pub fn is_full(self) -> bool {
        self >= DiskRoom::Reserve
    }
}

/// The room of each node that answers. It is empty while no disk is full.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskRooms(Option<Arc<BTreeMap<NodeId, DiskRoom>>>);

impl FromIterator<(NodeId, DiskRoom)> for DiskRooms {
    fn from_iter<I: IntoIterator<Item = (NodeId, DiskRoom)>>(nodes: I) -> Self {
        let nodes = BTreeMap::from_iter(nodes);
        DiskRooms(nodes.values().any(|room| room.is_full()).then(|| Arc::new(nodes)))
    }
}

impl DiskRooms {
    #[inline]
    pub(crate) fn is_any_full(&self) -> bool {
        self.0.is_some()
    }

    /// Unless the disk is full, that is [`DiskRoom::Enough`].
    #[inline]
    pub(crate) fn of(&self, node: NodeId) -> DiskRoom {
        self.0.as_ref().and_then(|nodes| nodes.get(&node).copied()).filter(|room| room.is_full()).unwrap_or_default()
    }

    /// The same for the best majority of the voters that answer. A group without any majority has another problem.
    #[inline]
    pub(crate) fn of_majority(&self, members: &Members) -> DiskRoom {
        let Some(nodes) = &self.0 else { return DiskRoom::Enough };
        let has_majority = |most: &DiskRoom| {
            members.has_quorum(|voter| nodes.contains_key(&voter.node) && self.of(voter.node) <= *most)
        };
        [DiskRoom::Enough, DiskRoom::Reserve, DiskRoom::Exhausted].into_iter().find(has_majority).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::DiskRoom::*;
    use super::*;
    use crate::members::Member;
    use crema_core::{Epoch, Incarnation, ReplicaId};

    #[test]
    fn a_group_has_the_room_of_its_best_majority() {
        let all = (1..=3).map(|n| Member { id: ReplicaId(n), node: NodeId(n), incarnation: Incarnation(1) });
        let members = Members::bootstrapped(&Vec::from_iter(all), Epoch(1));
        for (answering, expected) in [
            (&[Enough, Low, Exhausted][..], Enough),
            (&[Enough, Reserve, Exhausted], Reserve),
            (&[Enough, Exhausted, Exhausted], Exhausted),
            (&[Enough, Reserve], Reserve),
            (&[Exhausted], Enough),
        ] {
            let rooms = DiskRooms::from_iter((1..).map(NodeId).zip(answering.iter().copied()));
            assert_eq!(rooms.of_majority(&members), expected, "{answering:?}");
        }
    }
}
