//! Refuses writes at once if the disks of their shard are full. Its leader would need an entry for each refusal. See
//! `docs/design/full-disks.md`.

use super::Context;
use crate::disk_room::DiskRoom;
use crate::members::Members;
use crate::slot_map::SlotMap;
use crema_core::job::JobRequest;
use crema_core::operation::cross_shard::CrossShard;
use crema_core::{Op, OpsRef, Run, ShardId};

impl Context {
    /// That of the shard's best majority, or [`DiskRoom::Enough`] unless that is full.
    pub(crate) fn disk_room(&self, shard: ShardId) -> DiskRoom {
        let rooms = &self.replicas.disk_space().rooms;
        let Some(state) = self.state.as_ref().filter(|_| rooms.is_any_full()) else { return DiskRoom::Enough };
        match self.replicas.get(shard).filter(|own| !own.has_no_state() && !own.cannot_serve()) {
            Some(own) => rooms.of_majority(own.members()),
            None => rooms.of_majority(&Members::bootstrapped(state.replicas(shard), state.epoch)),
        }
    }

    /// Whether a write for this shard or coordinator finds no room. The leader refuses single commands of a run.
    #[inline]
    pub(crate) fn lacks_disk_for(&self, shard: ShardId, ops: &[u8], slots: &SlotMap) -> bool {
        if !self.replicas.disk_space().rooms.is_any_full() {
            return false;
        }
        let mut room = self.disk_room(shard);
        JobRequest::declared_slots(ops, &mut |declared| {
            room = slots.within(declared).iter().map(|(_, shard)| self.disk_room(*shard)).fold(room, DiskRoom::max);
        });
        let adds_data = || match Run::within(ops) {
            Some(run) => run.commands().all(|(op, _)| op.as_ref().is_some_and(Op::adds_data)),
            None => OpsRef::trusted(CrossShard::inner(ops)).is_ok_and(|ops| ops.iter().any(|op| op.adds_data())),
        };
        room == DiskRoom::Exhausted || room == DiskRoom::Reserve && adds_data()
    }
}
