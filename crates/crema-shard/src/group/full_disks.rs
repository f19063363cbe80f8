//! What a member does about the full disks of its group. See `docs/design/full-disks.md`.
//!
//! ```text
//!   full follower --MsgHeartbeatResponse with the size of its state--> leader --no entries, until the state has shrunk
//! ```

use super::disk::Disk;
use super::raft_node::RaftNode;
use crate::disk_room::{DiskRoom, DiskRooms};
use crate::members::Member;
use crema_core::ReplicaId;
use crema_core::mutant::{Mutant, planted};
use std::collections::BTreeMap;

/// A full member catches up if its state then shrinks by this part.
const SHRUNK_PARTS: u64 = 16;

#[derive(Default)]
pub(crate) struct FullDisks {
    rooms: DiskRooms,
    /// Of this node.
    own: DiskRoom,
    /// The bytes of the states of other members, by their last answers.
    sizes: BTreeMap<ReplicaId, u64>,
}

impl FullDisks {
    pub(crate) fn set(&mut self, own: DiskRoom, rooms: &DiskRooms) {
        (self.own, self.rooms) = (own, rooms.clone());
        self.sizes.retain(|_, _| rooms.is_any_full());
    }

    pub(crate) fn own(&self) -> DiskRoom {
        self.own
    }

    /// It decides which writes a leader takes.
    #[inline]
    pub(crate) fn of_majority(&self, raft: &RaftNode) -> DiskRoom {
        self.rooms.of_majority(raft.members())
    }

    pub(super) fn take_size(&mut self, member: ReplicaId, bytes: u64) {
        if self.rooms.is_any_full() {
            self.sizes.insert(member, bytes);
        }
    }

    /// Whether this member gets no entries and no snapshot, because a majority has more room. Its log would only use up
    /// its reserve. But it cannot free any space without the entries that have deleted data.
    #[inline]
    pub(super) fn withholds_entries(&self, raft: &RaftNode, member: &Member, disk: &Disk) -> bool {
        let room = self.rooms.of(member.node);
        let would_shrink =
            || self.sizes.get(&member.id).is_some_and(|its| disk.state_bytes() < its - its / SHRUNK_PARTS);
        // A node of the better majority may have lost its replica. Then commits stall.
        let is_needed = || raft.shard().is_meta() || room <= self.of_majority(raft) || disk.commits_stall();
        let gets_entries = || is_needed() || room == DiskRoom::Reserve && would_shrink();
        room.is_full() && !gets_entries() && !planted(Mutant::FullFollowerGetsEntries)
    }
}
