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

use super::raft_node::RaftNode;
use crate::members::Member;
use crema_core::{NodeId, ReplicaId};

/// How often each voter has its turn.
const ROUNDS: usize = 2;

/// The search for a successor, if there is one.
#[derive(Default)]
pub(super) struct Succession(Option<Search>);

#[derive(Clone, Copy, Debug)]
struct Search {
    /// The lost leader.
    of: ReplicaId,
    /// Its term, which decides the order of the voters.
    term: u64,
    /// Position in the order of turns, in ticks.
    ticks: usize,
}

impl Succession {
    /// A node is lost. If it led, this replica campaigns as soon as no promise forbids it. Returns whether it led.
    pub(super) fn begin(&mut self, raft: &RaftNode, node: NodeId) -> bool {
        let leader = raft.consensus.leader();
        let led = raft.node_of(leader) == Some(node) && !raft.leads();
        if led {
            self.0 = Some(Search { of: ReplicaId(leader), term: raft.consensus.term(), ticks: 0 });
        }
        led
    }

    /// A leader has spoken.
    pub(super) fn end(&mut self) {
        self.0 = None;
    }

    /// Call this with every tick.
    pub(super) fn tick(&mut self, raft: &mut RaftNode, may_campaign: bool) {
        if self.0.is_some() && may_campaign {
            self.campaign_in_turn(raft, may_campaign);
            if let Some(search) = &mut self.0 {
                search.ticks += 1;
            }
        }
    }

    pub(super) fn campaign_in_turn(&mut self, raft: &mut RaftNode, may_campaign: bool) {
        let Some(Search { of, term, ticks }) = self.0 else { return };
        let step = raft.timing().campaign_step_ticks;
        let voters = raft.members().voting().filter(|v| v.id != of).count();
        if raft.leads() || ticks >= ROUNDS * voters * step {
            self.0 = None;
        } else if may_campaign
            && raft.consensus.can_campaign()
            && Self::place(raft, raft.id(), of, term) == Some(ticks / step % voters)
        {
            // An error means that a message to itself was refused.
            let _ = raft.consensus.campaign();
        }
    }

    /// A candidate whose log has an earlier end (term, index) cannot win. If this replica is the next in turn, it does
    /// not wait.
    pub(super) fn overtake(&mut self, raft: &mut RaftNode, candidate: ReplicaId, end: (u64, u64), may_campaign: bool) {
        let Some(Search { of, term, .. }) = self.0 else { return };
        let log = raft.consensus.log();
        let (Some(theirs), Some(own)) =
            (Self::place(raft, candidate, of, term), Self::place(raft, raft.id(), of, term))
        else {
            return;
        };
        if own == theirs + 1 && end < (log.last_term(), log.last_index()) {
            self.0 = Some(Search { of, term, ticks: own * raft.timing().campaign_step_ticks });
            self.campaign_in_turn(raft, may_campaign);
        }
    }

    /// The place of a voter in the order of campaigns, without the lost leader.
    fn place(raft: &RaftNode, id: ReplicaId, lost: ReplicaId, term: u64) -> Option<usize> {
        let mut order: Vec<&Member> = raft.members().voting().collect();
        order.sort_unstable_by_key(|v| v.id);
        let n = order.len() as u64;
        let turn = |rank: usize| (rank as u64 + term) % n;
        let mine = turn(order.iter().position(|v| v.id == id)?);
        Some(order.iter().enumerate().filter(|(rank, v)| v.id != lost && turn(*rank) < mine).count())
    }
}
