//! Refuses the writes that add data, while the disks of a majority are full. See `docs/design/full-disks.md`.
//!
//! An earlier copy of a write may be in the log. So the refusal takes its place there, and the session decides.

use super::queue::QueuedWrite;
use crate::disk_room::DiskRoom;
use crate::group::Group;
use crema_core::operation::cross_shard::CrossShard;
use crema_core::operation::script::Refuse;
use crema_core::version::FULL_DISK_VERSION;
use crema_core::{Op, OpError, OpsRef, Run, encode_ops};

/// Whether writes must not add data. Older programs do not know the error.
#[inline]
pub(super) fn is_full(group: &Group) -> bool {
    group.full_disks.of_majority(group.raft()).is_full() && group.raft().version().at_least(FULL_DISK_VERSION)
}

/// Whether not even a refusal fits.
#[inline]
pub(super) fn is_exhausted(group: &Group) -> bool {
    group.full_disks.own().max(group.full_disks.of_majority(group.raft())) == DiskRoom::Exhausted
}

#[cold]
pub(super) fn refuse_new_data(group: &Group, write: &mut QueuedWrite) {
    let error = OpError::DiskFull;
    let ops = OpsRef::trusted(CrossShard::inner(&write.ops)).ok();
    let of_run = Run::within(&write.ops).into_iter().flat_map(Run::commands).filter_map(|(op, _)| op);
    let adding = ops.iter().flat_map(OpsRef::iter).chain(of_run).find(Op::adds_data);
    let replacement = match (Run::of_request(&write.ops), adding, &mut write.script) {
        (Some(run), ..) => Some(run.refusing(error, |op, _| op.adds_data())),
        (None, None, _) => None,
        (None, Some(_), Some(script)) => return script.refusal = Some(error),
        (None, Some(op), None) => {
            let slot = op.slot().or_else(|| Some(crema_core::Slot(group.published()?.table().range().start)));
            slot.and_then(|slot| encode_ops(&[Refuse { slot, error }.into()]).ok())
        }
    };
    if let Some(ops) = replacement {
        (write.ops, write.room) = (ops, 0);
    }
}
