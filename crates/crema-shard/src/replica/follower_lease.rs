//! A follower answers linearizable reads under a lease from its leader. See `docs/design/follower-leases.md`.
//!
//! ```text
//!   mostly reads --Ask at t--> Grant --> lease until t + 0.85 E: all keys except those in the log's tail
//! ```

use super::Replica;
use crate::effect::Effects;
use crate::message::LeaseStep;
use crema_core::mutant::{Mutant, planted};
use crema_core::version::FOLLOWER_LEASE_VERSION;
use crema_core::{LimitPolicy, LogTime, MonoTime, Now, ReplicaId, StateMachine, Term};
use raft::eraftpb::EntryType;
use raft::{GetEntriesContext, StateRole};

/// The messages for a lease cost as much as so many reads at the leader.
const COST_IN_READS: usize = 2;

#[derive(Default)]
pub(super) struct FollowerLease {
    /// The time of the open ask.
    asked: Option<MonoTime>,
    next_ask: MonoTime,
    held: Option<Held>,
}

#[derive(Clone, Copy)]
struct Held {
    term: Term,
    until: MonoTime,
    /// The published tail has the entries up to this one.
    last: u64,
    /// The last one of them that may change any key.
    last_unknown: u64,
}

/// Only the leader knows when the caches of clients are invalidated. And it must see the reads to choose its victims.
fn needs_leader(machine: &StateMachine) -> bool {
    let limits = machine.limits();
    !machine.trackers().is_empty() || limits.max_bytes != 0 && limits.policy == LimitPolicy::Evict
}

impl Replica {
    fn may_hold_lease(&self) -> bool {
        self.raw.raft.state == StateRole::Follower
            && self.versions.finalised.at_least(FOLLOWER_LEASE_VERSION)
            && !self.cannot_serve()
            && !self.asleep()
            && self.machine.data().is_some_and(|machine| !needs_leader(machine))
            && self.blocks_elections_with(ReplicaId(self.raw.raft.leader_id))
    }

    /// Call this with each tick of a follower.
    pub(super) fn keep_follower_lease(&mut self, now: Now, out: &mut Effects) {
        self.end_invalid_lease(now.mono);
        if now.mono >= self.follower_lease.next_ask && self.renewal.take_wanted() && self.may_hold_lease() {
            self.follower_lease.asked = Some(now.mono);
            self.postpone_ask(now.mono);
            self.published().inspect(|published| published.count_cost(COST_IN_READS));
            self.send_lease_step(self.raw.raft.leader_id, LeaseStep::Ask(now.mono), now, out);
        }
    }

    /// A lease survives one lost ask.
    fn postpone_ask(&mut self, now: MonoTime) {
        self.follower_lease.next_ask = self.follower_lease.next_ask.max(now.after(self.timing.lease() / 3));
    }

    pub(super) fn take_grant(&mut self, asked: MonoTime, index: u64, log_time: u64, now: MonoTime) {
        // After a gap, the new lease must not make a read valid that began without one.
        self.end_invalid_lease(now);
        let (term, log) = (self.term(), &self.raw.raft.raft_log);
        let has_log = log.last_term() == term.0 && (log.last_index() >= index || planted(Mutant::GrantBeforeCatchUp));
        if self.follower_lease.asked.take_if(|open| *open == asked).is_none() || !has_log {
            return;
        }
        let until = if planted(Mutant::GrantFromArrival) { now } else { asked }.after(self.timing.lease());
        self.follower_lease.held.get_or_insert(Held { term, until, last: 0, last_unknown: 0 }).until = until;
        let horizon = LogTime(log_time.saturating_add(self.timing.promise().as_millis() as u64));
        self.published().inspect(|published| published.tail().raise_horizon(horizon));
    }

    /// The node stops soon, and writes must not wait for it.
    pub(crate) fn release_lease_for_good(&mut self, now: Now, out: &mut Effects) {
        if self.follower_lease.held.is_some() || self.follower_lease.asked.is_some() {
            self.release_lease(now, out);
        }
        self.follower_lease.next_ask = MonoTime(u64::MAX);
    }

    pub(super) fn release_lease(&mut self, now: Now, out: &mut Effects) {
        self.forget_lease();
        // An ask with the same time would count as released.
        self.postpone_ask(now.mono);
        self.send_lease_step(self.raw.raft.leader_id, LeaseStep::Release(now.mono), now, out);
    }

    /// Also the one that is on its way.
    pub(super) fn forget_lease(&mut self) {
        self.follower_lease.asked = None;
        self.end_lease();
    }

    fn end_invalid_lease(&mut self, now: MonoTime) {
        if self
            .follower_lease
            .held
            .is_some_and(|held| held.until <= now || held.term != self.term() || !self.may_hold_lease())
        {
            self.end_lease();
        }
    }

    fn end_lease(&mut self) {
        if self.follower_lease.held.take().is_some() {
            self.close_cell();
            self.published().inspect(|published| published.tail().clear());
        }
    }

    /// Publishes the new entries, before their acknowledgement leaves. Returns until when readers may use the other keys.
    pub(super) fn publish_tail(&mut self, now: MonoTime) -> Option<MonoTime> {
        self.end_invalid_lease(now);
        let (held, machine) = self.follower_lease.held.as_mut().zip(self.machine.data())?;
        let (log, tail, applied) = (&self.raw.raft.raft_log, machine.published().tail(), machine.applied().0);
        for entry in log.entries(held.last.max(applied) + 1, None, GetEntriesContext::empty(false)).ok()? {
            if entry.entry_type != EntryType::EntryNormal || !tail.push(entry.index, &entry.data) {
                held.last_unknown = entry.index;
            }
            held.last = entry.index;
        }
        tail.set_applied(applied);
        // A served waiter can change a key that no entry names.
        let needed = if machine.waiters().is_empty() { held.last_unknown } else { held.last };
        (needed <= applied).then_some(held.until)
    }
}
