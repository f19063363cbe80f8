//! The election after a leader's process or connection was lost, without the ordinary election timeout.
//!
//! ```text
//!   its process has ended --------> the promise to it ends at once --\
//!   its node is disconnected -----> the promise ends after E ---------+--> the voters campaign in turns --> new leader
//!                                                                                          \-- none after two rounds:
//!                                                                                              election timeouts
//! ```
//!
//! In its turn, a voter repeats its pre-vote with every tick, because the promises of other voters may end later.
//! Pre-votes change no term, so an unnecessary one does no harm.

use super::Replica;
use crate::members::Member;
use crema_core::{MonoTime, NodeId, Now, Process, ReplicaId};
use raft::{INVALID_ID, StateRole};

/// How often each voter has its turn.
const ROUNDS: usize = 2;

/// The search for a successor.
#[derive(Clone, Copy, Debug)]
pub(super) struct Succession {
    /// The lost leader.
    of: ReplicaId,
    /// Its term, which decides the order of the voters.
    term: u64,
    /// Position in the order of turns, in ticks.
    ticks: usize,
}

impl Replica {
    /// A process has ended. If it led this group, ends the promise to it. Returns whether it has led, or held a lease.
    pub fn process_ended(&mut self, node: NodeId, process: Process, now: Now) -> bool {
        self.tracker_ended(process);
        self.waiters_ended(process, now);
        let was_holder = self.end_grants_to(process, MonoTime(u64::MAX));
        if self.cannot_serve() || !self.promise.end(node, process) {
            return was_holder;
        }
        self.wake_if_asleep();
        if self.seek_successor(node) {
            // Otherwise raft-rs would refuse to vote until its election timeout.
            self.raw.raft.leader_id = INVALID_ID;
        }
        self.campaign_in_turn(now);
        true
    }

    /// A node is lost. If it led, this replica campaigns as soon as no promise forbids it. Returns whether it led.
    pub(super) fn seek_successor(&mut self, node: NodeId) -> bool {
        let leader = self.raw.raft.leader_id;
        let led = self.node_of(leader) == Some(node) && !self.leads();
        if led {
            self.succession = Some(Succession { of: ReplicaId(leader), term: self.raw.raft.term, ticks: 0 });
        }
        led
    }

    /// Call this with every tick.
    pub(super) fn continue_succession(&mut self, now: Now) {
        if self.succession.is_some() && self.may_campaign(now) {
            self.campaign_in_turn(now);
            if let Some(succession) = &mut self.succession {
                succession.ticks += 1;
            }
        }
    }

    fn campaign_in_turn(&mut self, now: Now) {
        let Some(Succession { of, term, ticks }) = self.succession else { return };
        let step = self.timing.campaign_step_ticks;
        let voters = self.members.voting().filter(|v| v.id != of).count();
        if self.leads() || ticks >= ROUNDS * voters * step {
            self.succession = None;
        } else if self.may_campaign(now)
            && self.raw.raft.promotable()
            && self.raw.raft.state != StateRole::Candidate
            && self.place(self.id, of, term) == Some(ticks / step % voters)
        {
            // An error means that a message to itself was refused.
            let _ = self.raw.campaign();
            self.fix_election_timeout();
        }
    }

    /// A candidate whose log has an earlier end (term, index) cannot win. If this replica is the next in turn, it does
    /// not wait.
    pub(super) fn overtake(&mut self, candidate: ReplicaId, end: (u64, u64), now: Now) {
        let Some(Succession { of, term, .. }) = self.succession else { return };
        let log = &self.raw.raft.raft_log;
        let (Some(theirs), Some(own)) = (self.place(candidate, of, term), self.place(self.id, of, term)) else {
            return;
        };
        if own == theirs + 1 && end < (log.last_term(), log.last_index()) {
            self.succession = Some(Succession { of, term, ticks: own * self.timing.campaign_step_ticks });
            self.campaign_in_turn(now);
        }
    }

    /// The place of a voter in the order of campaigns, without the lost leader.
    fn place(&self, id: ReplicaId, lost: ReplicaId, term: u64) -> Option<usize> {
        let mut order: Vec<&Member> = self.members.voting().collect();
        order.sort_unstable_by_key(|v| v.id);
        let n = order.len() as u64;
        let turn = |rank: usize| (rank as u64 + term) % n;
        let mine = turn(order.iter().position(|v| v.id == id)?);
        Some(order.iter().enumerate().filter(|(rank, v)| v.id != lost && turn(*rank) < mine).count())
    }
}
