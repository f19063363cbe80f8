//! Refuses requests at once if no majority of the shard's replicas answers.
//!
//! ```text
//!   another node is known to lead -----------------------------------> no refusal
//!   voters: from the log of this node's own replica, else from the table
//!      a majority answers, or did until PATIENCE ago ----------------> no refusal: wait for the election
//!      less ---------------------------------------------------------> Refusal::NoMajority, at once
//! ```
//!
//! A refusal means "not executed", so only requests that were never sent are refused. Others keep their deadline, and
//! their outcome may be *unknown*.

use super::Context;
use crate::cluster::table::MetaState;
use crate::effect::Refusal;
use crate::members::Members;
use crema_core::{Incarnation, NodeId, Now, ShardId};
use std::time::Duration;

/// A node that stops answering may return soon. It counts as present for this long.
const PATIENCE: Duration = Duration::from_millis(400);

impl Context {
    /// Why a request that needs the shard's leader cannot be executed now.
    pub(crate) fn refusal(&self, shard: ShardId, now: Now) -> Option<Refusal> {
        self.down(shard).filter(|down| down.lost).map(|_| Refusal::Lost(shard)).or_else(|| {
            let leads_elsewhere = !self.is_leaderless(shard) && !self.leads(shard);
            let may_go_on = leads_elsewhere || self.may_have_majority(shard, now);
            (!may_go_on).then_some(Refusal::NoMajority(shard))
        })
    }

    fn may_have_majority(&self, shard: ShardId, now: Now) -> bool {
        let Some(state) = &self.state else { return true };
        let own = self.replicas.get(shard).filter(|r| !r.has_no_state() && !r.cannot_serve());
        may_have_majority(state, shard, own.map(|r| r.members()), |node, incarnation| {
            // While the connection is up, only missing heartbeats show that a node is gone.
            let stands = self.links.peer(node).is_some_and(|p| p.process.incarnation == incarnation);
            let noticed = if stands { self.config.timing.heartbeat_timeout } else { Duration::ZERO };
            self.links.is_usable(node, incarnation)
                || now.mono.since(self.links.last_contact(node, incarnation)) < noticed + PATIENCE
        })
    }
}

/// `members` are those in the log of our own replica.
fn may_have_majority(
    state: &MetaState,
    shard: ShardId,
    members: Option<&Members>,
    answers: impl Fn(NodeId, Incarnation) -> bool,
) -> bool {
    if let Some(members) = members {
        return members.has_quorum(|m| answers(m.node, m.incarnation));
    }
    let placed = state.replicas(shard);
    let answering = placed.iter().chain(state.leaving(shard)).filter(|r| answers(r.node, r.incarnation)).count();
    // While a group moves, the table does not tell who votes already. A single voter may be enough.
    if state.moving(shard).is_some() { answering > 0 } else { answering > placed.len() / 2 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::recovery::tests::{incarnation, table};
    use crate::cluster::table::Moving;
    use crate::members::Member;
    use crema_core::{Epoch, ReplicaId};

    const S: ShardId = ShardId(0);

    fn possible(state: &MetaState, members: Option<&Members>, answering: &[u64]) -> bool {
        may_have_majority(state, S, members, |node, i| answering.contains(&node.0) && i == incarnation(node.0))
    }

    #[test]
    fn only_a_majority_of_the_voters_is_enough() {
        let state = table();
        let members = Members::bootstrapped(state.replicas(S), Epoch(1));
        for members in [None, Some(&members)] {
            assert!(possible(&state, members, &[1, 2]) && possible(&state, members, &[2, 3]));
            assert!(!possible(&state, members, &[2]) && !possible(&state, members, &[]));
        }
    }

    #[test]
    fn the_voters_in_the_log_replace_those_in_the_table() {
        let state = table();
        // The table wants three replicas, but the group has only one voter yet.
        let mut members = Members::bootstrapped(&state.replicas(S)[..1], Epoch(1));
        let first = members.voters[0].node.0;
        assert!(possible(&state, Some(&members), &[first]) && !possible(&state, None, &[first]));
        members.outgoing = state.replicas(S)[1..].to_vec();
        assert!(!possible(&state, Some(&members), &[first]) && possible(&state, Some(&members), &[1, 2, 3]));
    }

    #[test]
    fn without_its_log_a_moving_group_may_need_only_one_voter() {
        let mut state = table();
        let leaving = state.shards[0].replicas.clone();
        let there = |n: u64| Member { id: ReplicaId(100 + n), node: NodeId(n), incarnation: incarnation(n) };
        state.shards[0].replicas = (4..=6).map(there).collect();
        state.shards[0].moving = Some(Moving { leaving, epoch: Epoch(2) });
        assert!(possible(&state, None, &[1]) && possible(&state, None, &[6]));
        assert!(!possible(&state, None, &[]));
    }

    #[test]
    fn a_new_incarnation_does_not_count_as_the_earlier_voter() {
        let state = table();
        let members = Members::bootstrapped(state.replicas(S), Epoch(1));
        let restarted = |node: NodeId, i| node.0 == 1 && i == incarnation(1) || node.0 == 2 && i == Incarnation(77);
        assert!(!may_have_majority(&state, S, Some(&members), restarted));
        assert!(!may_have_majority(&state, S, None, restarted));
    }
}
