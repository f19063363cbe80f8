//! Linearizable reads without a round of messages, by the leader's lease and the voters' promise.
//!
//! ```text
//!   leader:  round issued at t --a majority took it after t--> lease until t + 0.85 E
//!   voter:   took an append or heartbeat at p > t        --> promise until p + E: no campaign, no vote for another
//! ```
//!
//! This is Ongaro 2014, section 6.4.1, with an explicit promise (`docs/design/consensus.md`). It is safe while no two
//! clocks differ in rate by more than 15 %. raft-rs's check-quorum is no such promise: a rejection at a higher term
//! ends it (raft-rs 0.7, raft.rs:1362). Its LeaseBased reads have no defined start.
//!
//! A forced vote (leader transfer) ignores promises. So [`Lease::suspend`] comes before a TimeoutNow can leave.

use super::raft_node::RaftNode;
use crate::timing::Timing;
use crema_core::mutant::{Mutant, planted};
use crema_core::{MonoTime, NodeId, Process};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// Further proposals do not extend the lease until some are committed.
const PROPOSALS: usize = 64;

/// How linearizable reads are confirmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadMode {
    /// By the leader's lease, else by a round of messages.
    #[default]
    Lease,
    /// By a round of messages (ReadIndex). Needs no clocks.
    ReadIndex,
}

/// The lease of one leadership.
#[derive(Debug, Default)]
pub(super) struct Lease {
    until: MonoTime,
    suspended: Option<u64>,
    /// (index, issue) of proposals of this term, ascending.
    proposals: VecDeque<(u64, MonoTime)>,
    /// Whether an entry is in flight that ends the suspension.
    reviving: bool,
}

impl Lease {
    /// Whether it holds at `now`.
    pub(super) fn holds(&self, now: MonoTime) -> bool {
        self.suspended.is_none() && now < self.until
    }

    /// Its end, unless it is suspended.
    pub(super) fn until(&self) -> MonoTime {
        self.until
    }

    /// Whether a proposal is needed to revive it.
    pub(super) fn suspended(&self) -> bool {
        self.suspended.is_some()
    }

    /// Last index at the suspension, while suspended.
    pub(super) fn suspended_at(&self) -> Option<u64> {
        self.suspended
    }

    /// Entries up to `index` were proposed at `now`. No message with them has left yet.
    pub(super) fn proposed(&mut self, index: u64, now: MonoTime) {
        let room = self.proposals.len() < PROPOSALS;
        match self.proposals.back_mut() {
            // When the last proposal of one time is committed, so are the others.
            Some((last, at)) if *at == now => *last = index,
            _ if room => self.proposals.push_back((index, now)),
            _ => {}
        }
    }

    /// Entries up to `index` are committed: a majority took them after their proposal.
    pub(super) fn committed(&mut self, index: u64, timing: &Timing) {
        let mut newest = None;
        while self.proposals.front().is_some_and(|(i, _)| *i <= index) {
            newest = self.proposals.pop_front();
        }
        let Some((proposed, issued)) = newest else { return };
        if self.suspended.is_some_and(|last| proposed > last) {
            (self.suspended, self.reviving) = (None, false);
        }
        self.extend(issued, timing.lease());
    }

    /// A majority answered heartbeats issued at `issued`. This does not end a suspension.
    pub(super) fn confirmed(&mut self, issued: MonoTime, timing: &Timing) {
        self.extend(issued, timing.lease());
    }

    fn extend(&mut self, issued: MonoTime, lease: Duration) {
        if self.suspended.is_none() {
            self.until = self.until.max(issued.after(lease));
        }
    }

    /// The group falls asleep. A suspension remains: the TimeoutNow may still be in flight.
    pub(super) fn rest(&mut self) {
        self.until = MonoTime(0);
        self.proposals.clear();
    }

    /// Call this before a TimeoutNow can leave. `last` is the last index of the log, which does not grow during a
    /// transfer. A voter with a longer log ignores the message, however late it arrives. A majority that has committed
    /// a later entry does not elect a voter without it, not even by forced votes. So such a commit revives the lease.
    pub(super) fn suspend(&mut self, last: u64) {
        self.suspended = Some(last);
        self.until = MonoTime(0);
        // Entries up to `last` must neither extend the lease, nor end this suspension.
        self.proposals.clear();
        self.reviving = false;
    }

    /// Whether it is suspended, and no entry that would revive it is on its way.
    pub(super) fn needs_entry(&self) -> bool {
        self.suspended() && !self.reviving
    }

    /// Such an entry is queued.
    pub(super) fn expect_entry(&mut self) {
        self.reviving = true;
    }

    /// Raft has refused the last proposal.
    pub(super) fn refused(&mut self) {
        self.reviving = false;
    }
}

/// A voter's promise to its leader.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Promise {
    until: MonoTime,
    /// The leader's process, unless this replica has forgotten it in a restart.
    to: Option<(NodeId, Process)>,
}

impl Promise {
    /// The promise of a replica that may have given one before its restart at `now`.
    pub(super) fn after_restart(now: MonoTime, timing: &Timing) -> Promise {
        Promise { until: now.after(timing.promise()), to: None }
    }

    /// The voter took a message of its leader at `now`. Promises to earlier leaders do not matter any more: their leases
    /// ended before this leader was elected.
    pub(super) fn renew(&mut self, to: (NodeId, Process), now: MonoTime, timing: &Timing) {
        self.until = self.until.max(now.after(timing.promise()));
        self.to = Some(to);
    }

    /// The process has ended, so it cannot use its lease any more. Returns whether this promise was given to it.
    pub(super) fn end(&mut self, node: NodeId, process: Process) -> bool {
        let late = planted(Mutant::LateEndReport) && self.to.is_some_and(|(to, _)| to == node);
        let given = self.to == Some((node, process)) || late;
        if given {
            *self = Promise::default();
        }
        given
    }

    /// Whether it is valid at `now`.
    pub(super) fn binds(&self, now: MonoTime) -> bool {
        now < self.until
    }
}

/// Decides whether a replica renews its lease.
#[derive(Debug, Default)]
pub(super) struct Renewal {
    mode: ReadMode,
    /// Whether a read has needed the lease since the last tick.
    used: bool,
    /// Whether a valid lease was being renewed at the last tick.
    was_renewing: bool,
}

impl Renewal {
    pub(super) fn new(mode: ReadMode) -> Self {
        Renewal { mode, ..Renewal::default() }
    }

    pub(super) fn uses_leases(&self) -> bool {
        self.mode == ReadMode::Lease
    }

    /// A leader must have applied everything that earlier leaders acknowledged.
    pub(super) fn allows_lease(&self, raft: &RaftNode) -> bool {
        self.uses_leases() && raft.leads_with_all_applied() && raft.leadership().term == raft.term() && !raft.asleep()
    }

    pub(super) fn lease_used(&mut self) {
        self.used = true;
    }

    /// Whether reads have wanted a lease since the last call.
    pub(super) fn take_wanted(&mut self) -> bool {
        std::mem::take(&mut self.used) && self.uses_leases()
    }

    /// Returns the state at the last call.
    pub(super) fn set_renewing(&mut self, is_renewing: bool) -> bool {
        std::mem::replace(&mut self.was_renewing, is_renewing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::Incarnation;

    const LEADER: (NodeId, Process) = (NodeId(1), Process { incarnation: Incarnation(7), boot: 2 });

    fn at(ms: u64) -> MonoTime {
        MonoTime(ms * 1_000_000)
    }
    fn t() -> Timing {
        Timing::default()
    }

    #[test]
    fn a_lease_starts_when_its_round_is_issued_and_ends_before_the_promise() {
        let mut l = Lease::default();
        assert!(!l.holds(at(1)));
        l.confirmed(at(1_000), &t());
        assert_eq!(l.until(), at(1_425), "the duration of the round does not matter");
        assert!(l.holds(at(1_424)) && !l.holds(at(1_425)));
        l.confirmed(at(900), &t());
        assert_eq!(l.until(), at(1_425), "an older round does not shorten it");
        let mut p = Promise::default();
        p.renew(LEADER, at(1_000), &t());
        assert!(p.binds(at(1_499)) && !p.binds(at(1_500)));
    }

    #[test]
    fn only_the_end_of_the_leaders_own_process_ends_a_promise() {
        let mut p = Promise::after_restart(at(0), &t());
        let (node, process) = LEADER;
        assert!(!p.end(node, process) && p.binds(at(1)), "the leader before the restart is unknown");
        p.renew(LEADER, at(10), &t());
        assert!(!p.end(node, Process { boot: 1, ..process }), "a late report about an earlier process");
        assert!(!p.end(node, Process { incarnation: Incarnation(8), ..process }));
        assert!(!p.end(NodeId(2), process));
        assert!(p.binds(at(11)));
        assert!(p.end(node, process) && !p.binds(at(11)));
        assert!(!p.end(node, process), "a repeated report");
    }

    #[test]
    fn a_committed_proposal_extends_the_lease_from_its_issue() {
        let mut l = Lease::default();
        l.proposed(10, at(100));
        l.proposed(12, at(100));
        l.proposed(13, at(200));
        l.committed(11, &t());
        assert!(!l.holds(at(110)), "12 has the same time as 11, and may have been sent after 11 was acknowledged");
        l.committed(12, &t());
        assert_eq!(l.until(), at(525));
        l.committed(20, &t());
        assert_eq!(l.until(), at(625));
    }

    #[test]
    fn only_a_commit_of_a_later_proposal_ends_a_suspension() {
        let mut l = Lease::default();
        l.confirmed(at(100), &t());
        l.proposed(10, at(100));
        l.suspend(10);
        assert!(!l.holds(at(101)));
        l.confirmed(at(150), &t());
        l.committed(10, &t());
        assert!(l.suspended() && !l.holds(at(151)));
        l.proposed(11, at(200));
        l.committed(11, &t());
        assert!(!l.suspended());
        assert_eq!(l.until(), at(625));
    }

    #[test]
    fn sleep_ends_the_lease_but_not_its_suspension() {
        let mut l = Lease::default();
        l.confirmed(at(100), &t());
        l.rest();
        assert!(!l.holds(at(101)) && !l.suspended());
        l.suspend(10);
        l.rest();
        l.confirmed(at(5_000), &t());
        assert!(l.suspended() && !l.holds(at(5_001)), "a round after the sleep does not end the suspension");
    }

    #[test]
    fn the_number_of_remembered_proposals_is_limited() {
        let mut l = Lease::default();
        (1..1_000).for_each(|i| l.proposed(i, at(i)));
        assert_eq!(l.proposals.len(), PROPOSALS);
        l.committed(2_000, &t());
        assert_eq!(l.until(), at(PROPOSALS as u64 + 425));
    }
}
