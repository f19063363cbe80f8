//! Quiet groups sleep if all members agree. Then no member ticks, and any message wakes its receiver.

use super::RaftNode;
use crate::effect::Effects;
use crate::message::Body;
use crema_core::{NodeId, ReplicaId, Term};
use raft::StateRole;
use std::collections::BTreeSet;

const SLEEP_ROUND_TICKS: usize = 4;

#[derive(Default)]
pub(super) struct Sleep {
    asleep: bool,
    quiet_ticks: usize,
    round: Option<SleepRound>,
}

struct SleepRound {
    waiting_for: BTreeSet<ReplicaId>,
    ticks_left: usize,
}

impl RaftNode {
    /// Counts a tick. Returns whether the leader still waits for the voters to agree.
    pub(in crate::group) fn tick_sleep_round(&mut self) -> bool {
        self.sleep.round.take_if(|round| {
            round.ticks_left -= 1;
            round.ticks_left == 0
        });
        self.sleep.round.is_some()
    }

    /// Whether it does not tick.
    pub fn asleep(&self) -> bool {
        self.sleep.asleep
    }

    /// Lets the replica tick again, from a fresh election timeout.
    pub fn wake(&mut self) {
        self.sleep.quiet_ticks = 0;
        self.sleep.round = None;
        if self.sleep.asleep {
            self.sleep.asleep = false;
            self.consensus.set_silent_ticks(0);
        }
    }

    /// Unlike [`RaftNode::wake`], this lets a leader that is awake fall asleep on time.
    pub(crate) fn wake_if_asleep(&mut self) {
        if self.sleep.asleep {
            self.wake();
        }
    }

    /// The leader has work, so the quiet time starts again.
    pub(crate) fn postpone_sleep(&mut self) {
        self.sleep.quiet_ticks = 0;
    }

    /// Wakes the replica if a member was on the lost node. If that node led, the election timeout has already passed:
    /// during sleep, heartbeats between the nodes replace the leader's.
    pub(in crate::group) fn wake_without(&mut self, node: NodeId) {
        if !self.members.all().any(|v| v.node == node) {
            return;
        }
        self.wake();
        if self.node_of(self.consensus.leader()) == Some(node) && !self.leads() {
            self.consensus.set_silent_ticks(self.timing.election_ticks);
        }
    }

    /// As a follower that is at rest. Returns whether it has fallen asleep.
    pub(in crate::group) fn accept_sleep(
        &mut self,
        leader: ReplicaId,
        term: Term,
        index: u64,
        out: &mut Effects,
    ) -> bool {
        let agrees = self.term() == term
            && self.consensus.role() == StateRole::Follower
            && self.consensus.leader() == leader.0
            && self.last_index().0 == index
            && self.member(leader.0).is_some();
        if agrees {
            self.fall_asleep();
            self.send(leader, 0, Body::Sleep { from: self.id, to: leader, term, index, ok: true }, out);
        }
        agrees
    }

    /// As the leader. Placement or memory may have changed since the invitation. Returns whether it has fallen asleep.
    pub(in crate::group) fn count_sleeper(&mut self, from: ReplicaId, term: Term, index: u64, is_quiet: bool) -> bool {
        let current = self.leads() && self.term() == term && self.last_index().0 == index;
        let Some(round) = self.sleep.round.as_mut().filter(|_| current) else { return false };
        round.waiting_for.remove(&from);
        match round.waiting_for.is_empty() {
            true if is_quiet => self.fall_asleep(),
            true => self.wake(),
            false => return false,
        }
        is_quiet
    }

    /// The leader sends nothing until all voters have agreed, since any message would wake them. If one refuses, the
    /// next heartbeat wakes the others. Returns whether it has fallen asleep.
    pub(in crate::group) fn invite_to_sleep(&mut self, is_quiet: bool, out: &mut Effects) -> bool {
        let last = self.last_index().0;
        let knows_all = |p: &raft::Progress| p.matched == last && p.committed_index >= last;
        if !is_quiet || !self.consensus.all_progress().all(|(id, p)| *id == self.id.0 || knows_all(p)) {
            self.sleep.quiet_ticks = 0;
            return false;
        }
        self.sleep.quiet_ticks += 1;
        // A heartbeat in the same tick would wake the receivers.
        if self.sleep.quiet_ticks < self.timing.quiet_ticks || self.consensus.has_ready() {
            return false;
        }
        self.sleep.quiet_ticks = 0;
        let mut waiting_for = BTreeSet::new();
        for to in self.members.voting().map(|voter| voter.id).filter(|id| *id != self.id) {
            waiting_for.insert(to);
            self.send(to, 0, Body::Sleep { from: self.id, to, term: self.term(), index: last, ok: false }, out);
        }
        match waiting_for.is_empty() {
            true => self.fall_asleep(),
            false => self.sleep.round = Some(SleepRound { waiting_for, ticks_left: SLEEP_ROUND_TICKS }),
        }
        self.sleep.asleep
    }

    fn fall_asleep(&mut self) {
        self.sleep.asleep = true;
        self.sleep.round = None;
        debug_assert_eq!(self.committed(), self.last_index(), "nothing would commit the rest");
        self.consensus.free_buffers();
    }
}
