//! Quiet groups sleep if all members agree. Then no member ticks, and any message wakes its receiver.

use super::Replica;
use crate::effect::Effects;
use crate::message::{Body, Envelope};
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

impl Sleep {
    /// The leader has work, so the quiet time starts again.
    pub(super) fn postpone(&mut self) {
        self.quiet_ticks = 0;
    }

    /// Counts a tick. Returns whether the leader still waits for the voters to agree.
    pub(super) fn tick_round(&mut self) -> bool {
        self.round.take_if(|round| {
            round.ticks_left -= 1;
            round.ticks_left == 0
        });
        self.round.is_some()
    }
}

impl Replica {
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
            self.raw.raft.election_elapsed = 0;
        }
    }

    /// Unlike [`Replica::wake`], this lets a leader that is awake fall asleep on time.
    pub(super) fn wake_if_asleep(&mut self) {
        if self.sleep.asleep {
            self.wake();
        }
    }

    /// A node is gone or disconnected. Wakes the replica if a member was there. If that node led, the election timeout
    /// has already passed: during sleep, heartbeats between the nodes replace the leader's.
    pub fn node_down(&mut self, node: NodeId) {
        self.end_holds_of_node(node);
        if !self.sleep.asleep {
            self.seek_successor(node);
            return;
        }
        if !self.members.all().any(|v| v.node == node) {
            return;
        }
        self.wake();
        if self.node_of(self.raw.raft.leader_id) == Some(node) && !self.leads() {
            self.raw.raft.election_elapsed = self.timing.election_ticks;
        }
    }

    /// Messages to `node` may be lost, so unanswered ones are sent again.
    pub fn unreachable(&mut self, node: NodeId) {
        if self.sleep.asleep || self.failed || !self.leads() {
            return;
        }
        for id in self.members.all().filter(|v| v.node == node && v.id != self.id).map(|v| v.id.0).collect::<Vec<_>>() {
            self.raw.report_unreachable(id);
        }
    }

    fn at_rest(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let last = log.last_index();
        log.committed == last
            && self.applied().0 == last
            && self.leader.queue.is_empty()
            && self.leader.proposals.is_empty()
            && !self.is_between_chunks()
            && self.reading.len() == 0
            && self.unpersisted.is_empty()
            && !self.lacks_state()
            && !self.owes_checkpoint()
            && self.raw.raft.lead_transferee.is_none()
    }

    pub(super) fn asked_to_sleep(&mut self, leader: ReplicaId, term: Term, index: u64, out: &mut Effects) {
        let agrees = self.term() == term
            && self.raw.raft.state == StateRole::Follower
            && self.raw.raft.leader_id == leader.0
            && self.raw.raft.raft_log.last_index() == index
            && self.at_rest();
        if agrees && let Some(voter) = self.member(leader.0) {
            self.fall_asleep();
            let body = Body::Sleep { from: self.id, to: leader, term, index, ok: true };
            out.host.envelopes.push((voter, Envelope { shard: self.shard, log_time: 0, floor: 0, body }));
        }
    }

    fn fall_asleep(&mut self) {
        self.sleep.asleep = true;
        self.leader.lease.rest();
        self.close_cell();
        self.sleep.round = None;
        self.raw.raft.maybe_free_inflight_buffers();
        self.raw.raft.r.raft_log.unstable.entries.shrink_to(16);
    }

    pub(super) fn sleeper_agreed(&mut self, from: ReplicaId, term: Term, index: u64) {
        let current = self.leads() && self.term() == term && self.raw.raft.raft_log.last_index() == index;
        let Some(round) = self.sleep.round.as_mut().filter(|_| current) else { return };
        round.waiting_for.remove(&from);
        if round.waiting_for.is_empty() {
            // Placement or memory may have changed since the invitation.
            if self.at_rest() && !self.has_changes_to_make() {
                self.fall_asleep();
            } else {
                self.wake();
            }
        }
    }

    /// Work that no message would trigger.
    fn has_changes_to_make(&self) -> bool {
        !self.members.learners.is_empty()
            || self.snapshots.sends()
            || self.wants_change()
            || self.has_waiters()
            || self.has_wide_work()
            || self.is_prepared()
            || self.wanted_limits(0).is_some()
    }

    /// The leader sends nothing until all voters have agreed, since any message would wake them. If one refuses, the
    /// next heartbeat wakes the others.
    pub(super) fn maybe_invite_to_sleep(&mut self, out: &mut Effects) {
        let last = self.raw.raft.raft_log.last_index();
        let all_match = self.raw.raft.prs().iter().all(|(id, p)| *id == self.id.0 || p.matched == last);
        let all_know_commit = self.raw.raft.prs().iter().all(|(id, p)| *id == self.id.0 || p.committed_index >= last);
        if !all_match || !all_know_commit || self.has_changes_to_make() || !self.at_rest() {
            self.sleep.quiet_ticks = 0;
            return;
        }
        self.sleep.quiet_ticks += 1;
        // A heartbeat in the same tick would wake the receivers.
        if self.sleep.quiet_ticks < self.timing.quiet_ticks || self.raw.has_ready() {
            return;
        }
        self.sleep.quiet_ticks = 0;
        let mut waiting_for = BTreeSet::new();
        for v in self.members.voting().filter(|v| v.id != self.id) {
            waiting_for.insert(v.id);
            let body = Body::Sleep { from: self.id, to: v.id, term: self.term(), index: last, ok: false };
            out.host.envelopes.push((*v, Envelope { shard: self.shard, log_time: 0, floor: 0, body }));
        }
        if waiting_for.is_empty() {
            self.fall_asleep();
        } else {
            self.sleep.round = Some(SleepRound { waiting_for, ticks_left: SLEEP_ROUND_TICKS });
        }
    }
}
