//! Groups for tests, without any part above them.

use super::log_store::BOOTSTRAP_INDEX;
use super::{Group, GroupInit, Machine, OnApplied, ReadMode};
use crate::effect::Effects;
use crate::members::{Member, Members};
use crate::timing::Timing;
use crema_core::{
    Epoch, Incarnation, LogIndex, LogTime, MonoTime, NodeId, Now, ReplicaId, ShardId, ShardInit, SlotRange,
    StateMachine, WallTime,
};

pub(crate) const SHARD: ShardId = ShardId(1);

pub(crate) fn at(ms: u64) -> Now {
    Now { mono: MonoTime(ms * 1_000_000), wall: WallTime(ms) }
}

pub(crate) fn member(n: u64) -> Member {
    Member { id: ReplicaId(n), node: NodeId(n), incarnation: Incarnation(1) }
}

pub(crate) fn members() -> Members {
    Members { voters: vec![member(1), member(2)], epoch: Epoch(1), ..Members::default() }
}

pub(crate) fn machine(applied: u64) -> StateMachine {
    let range = SlotRange { start: 0, end: 16384 };
    let applied = LogIndex(applied);
    StateMachine::new(ShardInit { range, epoch: Epoch(1), secret: 5, log_time: LogTime(7), applied })
}

pub(crate) fn init(id: u64, applied: u64, durable: bool) -> GroupInit {
    GroupInit {
        shard: SHARD,
        id: ReplicaId(id),
        members: Members::default(),
        machine: Machine::Data(Box::new(machine(applied))),
        log_time: LogTime(7),
        timing: Timing::default(),
        max_log_bytes: 1 << 20,
        context_prefix: 1,
        read_mode: ReadMode::Lease,
        chunk_bytes: 64,
        checkpoint_log_bytes: durable.then_some(1 << 20),
    }
}

/// A member of a new group with the voters 1 and 2.
pub(crate) fn voter(id: u64) -> Group {
    Group::bootstrapped(GroupInit { members: members(), ..init(id, BOOTSTRAP_INDEX, false) }, false, at(0))
        .expect("its Raft settings are fixed and valid")
}

/// The leader of a group with one voter. It has applied its first entry.
pub(crate) fn sole_leader() -> Group {
    let members = Members { voters: vec![member(1)], ..members() };
    let mut group = Group::bootstrapped(GroupInit { members, ..init(1, BOOTSTRAP_INDEX, false) }, false, at(0))
        .expect("its Raft settings are fixed and valid");
    group.set_node(crema_core::version::CROSS_SHARD_VERSION, false);
    group.raft.consensus.campaign().expect("a sole voter may campaign");
    let mut out = Effects::default();
    group.note_role(at(0), &mut out);
    commit(&mut group, |_: &mut Group, _, _: &mut Effects| {}, &mut out);
    group
}

/// Stores, commits and applies what a sole leader has proposed.
pub(crate) fn commit(group: &mut Group, mut on_applied: impl OnApplied, out: &mut Effects) {
    while let Ok(Some(ready)) = group.take_ready(at(0), out) {
        ready.to_persist.into_iter().for_each(|number| _ = group.persisted(number, &|_, _, _| false, at(0), out));
        assert!(group.apply(ready.committed, &mut on_applied, at(0), out).is_ok());
    }
}
