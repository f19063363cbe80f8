//! A follower answers linearizable reads under a lease from its leader. See `docs/design/follower-leases.md`.
//!
//! ```text
//!   mostly reads --Ask at t--> Grant --> lease until t + 0.85 E: all keys except those in the log's tail
//! ```

use super::grants::send_lease_step;
use super::lease::Renewal;
use super::raft_node::RaftNode;
use super::state::AppliedState;
use crate::effect::Effects;
use crate::message::LeaseStep;
use crema_core::mutant::{Mutant, planted};
use crema_core::version::{FOLLOWER_LEASE_VERSION, USES_VERSION};
use crema_core::{LimitPolicy, LogClock, LogTime, MonoTime, Now, ReplicaId, StateMachine, Term};
use raft::eraftpb::EntryType;
use raft::{GetEntriesContext, StateRole};
use std::time::Duration;

/// The messages for a lease cost as much as so many reads at the leader.
const COST_IN_READS: usize = 2;
/// After a slower grant, a holder does not know lifetimes to the millisecond.
const EXACT_ROUND_TRIP: Duration = Duration::from_millis(1);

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
    /// The leader's clock is no later than this one.
    latest: LogClock,
    /// From the ask to its grant. `latest` can be so far ahead.
    round_trip: Duration,
    /// The published tail has the entries up to this one.
    last: u64,
    /// The last one of them that may change any key.
    last_unknown: u64,
}

/// Leaders of earlier versions do not wait for the caches of clients before a holder applies, and do not hear of its reads.
fn needs_leader(raft: &RaftNode, machine: &StateMachine) -> bool {
    let limits = machine.limits();
    !raft.version().at_least(USES_VERSION)
        && (!machine.trackers().is_empty() || limits.max_bytes != 0 && limits.policy == LimitPolicy::Evict)
}

impl FollowerLease {
    fn may_hold_lease(raft: &RaftNode, state: &AppliedState) -> bool {
        raft.consensus.role() == StateRole::Follower
            && raft.version().at_least(FOLLOWER_LEASE_VERSION)
            && !raft.cannot_serve()
            && !raft.asleep()
            && state.machine.data().is_some_and(|machine| !needs_leader(raft, machine))
            && raft.blocks_elections_with(ReplicaId(raft.consensus.leader()))
    }

    pub(super) fn is_held(&self) -> bool {
        self.held.is_some()
    }

    /// Call this with each tick of a follower.
    pub(super) fn tick(
        &mut self,
        raft: &RaftNode,
        state: &AppliedState,
        renewal: &mut Renewal,
        now: Now,
        out: &mut Effects,
    ) {
        self.end_if_invalid(raft, state, now.mono);
        if now.mono >= self.next_ask && renewal.take_wanted() && Self::may_hold_lease(raft, state) {
            self.asked = Some(now.mono);
            self.postpone_ask(raft, now.mono);
            state.machine.data().inspect(|data| data.published().count_cost(COST_IN_READS));
            send_lease_step(raft, state, raft.consensus.leader(), LeaseStep::Ask(now.mono), now, out);
        }
    }

    /// A lease survives one lost ask.
    fn postpone_ask(&mut self, raft: &RaftNode, now: MonoTime) {
        self.next_ask = self.next_ask.max(now.after(raft.timing().lease() / 3));
    }

    pub(super) fn take_grant(
        &mut self,
        raft: &RaftNode,
        state: &AppliedState,
        asked: MonoTime,
        index: u64,
        log_time: u64,
        now: MonoTime,
    ) {
        // After a gap, the new lease must not make a read valid that began without one.
        self.end_if_invalid(raft, state, now);
        let (term, log) = (raft.term(), raft.consensus.log());
        let has_log = log.last_term() == term.0 && (log.last_index() >= index || planted(Mutant::GrantBeforeCatchUp));
        if self.asked.take_if(|open| *open == asked).is_none() || !has_log {
            return;
        }
        let until = if planted(Mutant::GrantFromArrival) { now } else { asked }.after(raft.timing().lease());
        // The leader has read its clock after the ask, and rounded it down.
        let latest = LogClock::new(LogTime(log_time.saturating_add(1)), Now { mono: asked, ..Now::default() });
        let round_trip = now.since(asked);
        let held = self.held.get_or_insert(Held { term, until, latest, round_trip, last: 0, last_unknown: 0 });
        (held.until, held.latest, held.round_trip) = (until, latest, round_trip);
        let horizon = LogTime(log_time.saturating_add(raft.timing().promise().as_millis() as u64));
        state.machine.data().inspect(|data| data.published().tail().raise_horizon(horizon));
    }

    /// With it, a holder reports no lifetime that is too long.
    pub(super) fn latest_clock(&self) -> Option<LogClock> {
        self.held.filter(|_| !planted(Mutant::HolderTrustsItsClock)).map(|held| held.latest)
    }

    pub(super) fn has_coarse_clock(&self) -> bool {
        self.held.is_some_and(|held| held.round_trip > EXACT_ROUND_TRIP)
    }

    /// The node stops soon, and writes must not wait for it.
    pub(super) fn release_for_good(&mut self, raft: &RaftNode, state: &AppliedState, now: Now, out: &mut Effects) {
        if self.held.is_some() || self.asked.is_some() {
            self.release(raft, state, now, out);
        }
        self.next_ask = MonoTime(u64::MAX);
    }

    pub(super) fn release(&mut self, raft: &RaftNode, state: &AppliedState, now: Now, out: &mut Effects) {
        self.forget(state);
        // An ask with the same time would count as released.
        self.postpone_ask(raft, now.mono);
        send_lease_step(raft, state, raft.consensus.leader(), LeaseStep::Release(now.mono), now, out);
    }

    /// Also the one that is on its way.
    pub(super) fn forget(&mut self, state: &AppliedState) {
        self.asked = None;
        self.end(state);
    }

    fn end_if_invalid(&mut self, raft: &RaftNode, state: &AppliedState, now: MonoTime) {
        if self
            .held
            .is_some_and(|held| held.until <= now || held.term != raft.term() || !Self::may_hold_lease(raft, state))
        {
            self.end(state);
        }
    }

    fn end(&mut self, state: &AppliedState) {
        if self.held.take().is_some() {
            state.close_cell();
            state.machine.data().inspect(|data| data.published().tail().clear());
        }
    }

    /// Publishes the new entries, before their acknowledgement leaves. Returns until when readers may use the other keys.
    pub(super) fn publish_tail(&mut self, raft: &RaftNode, state: &AppliedState, now: MonoTime) -> Option<MonoTime> {
        self.end_if_invalid(raft, state, now);
        let (held, machine) = self.held.as_mut().zip(state.machine.data())?;
        let (log, tail, applied) = (raft.consensus.log(), machine.published().tail(), machine.applied().0);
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
