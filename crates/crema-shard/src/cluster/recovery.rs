//! Finds out why groups have no leader, and how to re-create lost ones.
//!
//! ```text
//!   group without a leader for a while --census: every connected node reports--> Hope of the group
//!      Election    a majority of its voters is here: it will elect a leader
//!      Waiting     it may continue when nodes return that do not answer
//!      Lost        it can never have a majority again: only an operator can recover it
//!
//!   recover --census--> plan --meta group leads------> MetaCommand::Recreate, in its log
//!                            \-meta group lost too---> a record of the next generation, accepted by all
//! ```
//!
//! The placement is not enough, because it names new replicas at once. The logs name the voters. A group is lost when
//! both hold:
//!
//! - Every replica that placement or a log names is accounted for. Its node answers, its incarnation is over, or the
//!   operator declared the node stopped.
//! - No replica is left that a majority can elect.
//!
//! The survivor with the most up to date log re-creates the group (Ongaro 2014, section 3.6.1). It keeps its whole log,
//! because the lost majority may have acknowledged any of these writes.

use super::table::{MAX_PAST_INCARNATIONS, MetaState, NO_INCARNATION, NodeRecord, Recreation};
use crate::members::Member;
use crate::message::{GroupReport, ReplicaReport, Report};
use crate::operator::name_nodes;
use crema_core::{Incarnation, NodeId, ShardId, Term};
use std::collections::{BTreeMap, BTreeSet};

/// What a group without a leader can expect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hope {
    /// An election is enough: a majority is here, or a node knows a leader.
    Election,
    /// It waits for nodes that do not answer.
    Waiting {
        /// Those nodes and incarnations.
        missing: BTreeSet<(NodeId, Incarnation)>,
    },
    /// It lost its majority for good, or every checkpoint that the logs continue.
    Lost {
        /// Nodes with lost voters.
        lost: BTreeSet<NodeId>,
        /// Number of voters, 0 if no log is left.
        voters: usize,
        /// The node with the most up to date log, if one is left.
        best: Option<NodeId>,
    },
}

/// The results of a census.
#[derive(Debug)]
pub struct Census<'a> {
    /// The newest known table.
    pub state: &'a MetaState,
    /// The reports by node, with its incarnation. This node's is included.
    pub reports: BTreeMap<NodeId, (Incarnation, &'a Report)>,
    /// Nodes that the operator declared stopped.
    pub stopped: BTreeSet<NodeId>,
}

impl Census<'_> {
    fn reports_of(&self, shard: ShardId) -> impl Iterator<Item = (NodeId, Incarnation, &GroupReport)> {
        self.reports.iter().filter_map(move |(node, (incarnation, report))| {
            let at = report.groups.binary_search_by_key(&shard, |g| g.shard).ok()?;
            Some((*node, *incarnation, &report.groups[at]))
        })
    }

    /// The node that reports to lead the group.
    pub fn leads(&self, shard: ShardId) -> Option<NodeId> {
        self.reports_of(shard).find(|(.., g)| g.led).map(|(node, ..)| node)
    }

    /// The latest term in which a node of this cluster reports to lead the group.
    pub(crate) fn leader_term(&self, shard: ShardId) -> Option<Term> {
        let is_ours = |node: &NodeId| self.reports[node].1.uuid == Some(self.state.uuid);
        let leaders = self.reports_of(shard).filter(|(node, _, g)| g.led && is_ours(node));
        // A leader's last entry has its term. The report's term can be a later one that the node has only heard of.
        leaders.map(|(.., g)| g.replica.as_ref().map_or(g.term, |replica| replica.last_term)).max()
    }

    /// An incarnation that the table does not know may be newer than the table.
    fn is_over(&self, node: NodeId, incarnation: Incarnation) -> bool {
        let forgets = |n: &NodeRecord| n.past.len() >= MAX_PAST_INCARNATIONS && n.incarnation != incarnation;
        let fenced = self.state.is_fenced(node, incarnation) || self.state.nodes.get(&node).is_some_and(forgets);
        let replaced = self.reports.get(&node).is_some_and(|(present, _)| *present != incarnation);
        let stopped = self.stopped.contains(&node) && !self.reports.contains_key(&node);
        fenced || replaced || stopped || incarnation == NO_INCARNATION
    }

    fn answers(&self, shard: ShardId, node: NodeId, incarnation: Incarnation) -> bool {
        self.reports_of(shard).any(|(n, present, g)| n == node && present == incarnation && !g.failed)
    }

    /// What a group can expect.
    pub fn hope(&self, shard: ShardId) -> Hope {
        let reports: Vec<_> = self.reports_of(shard).collect();
        if self.leads(shard).is_some() {
            return Hope::Election;
        }
        let replicas =
            || reports.iter().filter_map(|(node, incarnation, g)| Some((*node, *incarnation, g.replica.as_ref()?)));
        let log_of = |m: &Member| {
            let mut here = replicas()
                .filter(|(node, incarnation, r)| (*node, *incarnation, r.id) == (m.node, m.incarnation, m.id));
            here.find(|(.., r)| r.votes && !r.voters.is_empty()).map(|(.., r)| (r.last_term, r.last))
        };
        let has_log = |m: &Member| log_of(m).is_some();
        let logs = || replicas().filter(|(.., r)| !r.voters.is_empty());
        // Voters refuse candidates with an older log (Ongaro 2014, section 3.6.1).
        let votes = |v: &Member, r: &ReplicaReport| log_of(v).is_some_and(|log| log <= (r.last_term, r.last));
        let majority = |of: &[Member], r: &ReplicaReport| of.iter().filter(|v| votes(v, r)).count() > of.len() / 2;
        let quorum = |r: &ReplicaReport| majority(&r.voters, r) && (r.outgoing.is_empty() || majority(&r.outgoing, r));
        // With a state, or with a snapshot from a replica whose log reaches the start of this one.
        let can_lead = |r: &ReplicaReport| r.has_state || logs().any(|(.., o)| o.has_state && o.last >= r.begins);
        // A learner never campaigns. It may not know of its promotion yet.
        let campaigns = |r: &ReplicaReport| {
            let names_it = |o: &ReplicaReport| o.voters.iter().chain(&o.outgoing).any(|voter| voter.id == r.id);
            logs().any(|(.., o)| o.begins >= r.begins && names_it(o))
        };
        if logs().any(|(.., r)| r.votes && campaigns(r) && quorum(r) && can_lead(r)) {
            return Hope::Election;
        }
        // Leaving replicas may be the only ones with data.
        let placed = self.state.replicas(shard).iter().chain(self.state.leaving(shard));
        let placed = placed.map(|r| (r.node, r.incarnation));
        let named = logs().flat_map(|(.., r)| r.voters.iter().chain(&r.outgoing).map(|v| (v.node, v.incarnation)));
        let all: BTreeSet<(NodeId, Incarnation)> = placed.chain(named).collect();
        let missing: BTreeSet<_> = all
            .into_iter()
            .filter(|(node, incarnation)| {
                !self.answers(shard, *node, *incarnation) && !self.is_over(*node, *incarnation)
            })
            .collect();
        if !missing.is_empty() {
            return Hope::Waiting { missing };
        }
        let best = logs().filter(|(.., r)| r.has_state).max_by_key(|(.., r)| (r.last_term, r.last));
        let mut voters: Vec<&Member> = best.iter().flat_map(|(.., r)| r.voters.iter().chain(&r.outgoing)).collect();
        voters.sort_by_key(|v| v.id);
        voters.dedup();
        Hope::Lost {
            lost: voters.iter().filter(|v| !has_log(v)).map(|v| v.node).collect(),
            voters: voters.len(),
            best: best.map(|(node, ..)| node),
        }
    }

    /// How to re-create a lost group: by the replica with the best log, or else on the first node of the placement that
    /// answers.
    pub fn recreation(&self, shard: ShardId, best: Option<NodeId>) -> Option<Recreation> {
        let answers = |node: &NodeId| self.reports_of(shard).any(|(n, ..)| n == *node);
        let recreated_by = best.or_else(|| self.state.replicas(shard).iter().map(|r| r.node).find(answers))?;
        let term = self.reports_of(shard).map(|(.., g)| g.term).max().unwrap_or_default();
        let logs = || self.reports_of(shard).filter_map(|(.., g)| g.replica.as_ref());
        let index = logs().map(|r| r.last).max().unwrap_or_default();
        let term = logs().map(|r| r.last_term).max().unwrap_or_default().max(term);
        Some(Recreation { shard, epoch: self.state.epoch_of(shard), recreated_by, index, term })
    }
}

impl Hope {
    /// Explains why `what` has no leader, except during an election.
    pub fn in_words(&self, what: &str) -> Option<String> {
        match self {
            Hope::Election => None,
            Hope::Waiting { missing } => {
                let nodes = name_nodes(missing.iter().map(|(node, _)| *node));
                Some(format!("{what} has no majority without {nodes}: not answering, or failed"))
            }
            Hope::Lost { voters: 0, .. } => Some(format!("{what} lost every replica that had its data")),
            Hope::Lost { lost, .. } if lost.is_empty() => Some(format!(
                "{what} has its logs, but lost every checkpoint that they continue, or a disk went back in time"
            )),
            Hope::Lost { lost, voters, .. } => {
                let left = voters - lost.len();
                Some(format!(
                    "{what} lost its majority: its data on {} is lost, {left} of {voters} replicas are left",
                    name_nodes(lost.iter().copied())
                ))
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::message::NodeAddrs;
    use crema_core::{ClusterUuid, Epoch, LogIndex, ReplicaId, Term, WallTime};

    const S: ShardId = ShardId(0);

    pub(crate) fn incarnation(node: u64) -> Incarnation {
        Incarnation(u128::from(node) << 8)
    }

    pub(crate) fn table() -> MetaState {
        let members: Vec<_> = (1..=3).map(|n| (NodeId(n), incarnation(n), NodeAddrs::default())).collect();
        MetaState::bootstrap(ClusterUuid(1), "t".into(), 1, WallTime(1), &members, 1, 3)
    }

    fn voters(state: &MetaState) -> Vec<Member> {
        state.replicas(S).to_vec()
    }

    fn report(placed: &Member, voters: Vec<Member>, last: (u64, u64)) -> Report {
        let (last_term, last) = (Term(last.0), LogIndex(last.1));
        let replica = ReplicaReport {
            id: placed.id,
            voters,
            outgoing: Vec::new(),
            last_term,
            last,
            votes: true,
            has_state: true,
            begins: LogIndex(1),
        };
        let group = GroupReport { shard: S, term: last_term, replica: Some(replica), ..GroupReport::default() };
        Report { groups: vec![group], ..Report::default() }
    }

    fn nothing() -> Report {
        let group = GroupReport { shard: S, ..GroupReport::default() };
        Report { groups: vec![group], ..Report::default() }
    }

    fn hope(state: &MetaState, reports: &[(u64, Incarnation, Report)], stopped: &[u64]) -> Hope {
        let reports = reports.iter().map(|(n, incarnation, r)| (NodeId(*n), (*incarnation, r))).collect();
        Census { state, reports, stopped: stopped.iter().map(|n| NodeId(*n)).collect() }.hope(S)
    }

    #[test]
    fn the_term_of_a_leader_counts_only_in_its_own_cluster() {
        let state = table();
        let placed = &state.replicas(S)[0];
        let term_with = |uuid| {
            let mut leads = Report { uuid: Some(uuid), ..report(placed, voters(&state), (2, 9)) };
            (leads.groups[0].led, leads.groups[0].term) = (true, Term(5));
            let reports = BTreeMap::from([(placed.node, (placed.incarnation, &leads))]);
            Census { state: &state, reports, stopped: BTreeSet::new() }.leader_term(S)
        };
        assert_eq!((term_with(state.uuid), term_with(ClusterUuid(2))), (Some(Term(2)), None));
    }

    #[test]
    fn a_group_is_lost_only_if_no_node_can_restore_it() {
        let state = table();
        let placed = state.replicas(S);
        let at = |i: usize, last| (placed[i].node.0, placed[i].incarnation, report(&placed[i], voters(&state), last));
        let new = |i: usize| (placed[i].node.0, Incarnation(7 + i as u128), nothing());
        let (a, b) = (at(0, (2, 9)), at(1, (3, 5)));
        assert_eq!(hope(&state, &[a.clone(), b.clone()], &[]), Hope::Election, "two of three");
        let missing = |h: Hope| match h {
            Hope::Waiting { missing } => missing.into_iter().map(|(n, _)| n).collect::<Vec<_>>(),
            other => panic!("{other:?}"),
        };
        let others = BTreeSet::from([placed[1].node, placed[2].node]).into_iter().collect::<Vec<_>>();
        assert_eq!(missing(hope(&state, std::slice::from_ref(&a), &[])), others);
        assert_eq!(missing(hope(&state, &[a.clone(), new(1)], &[])), [placed[2].node], "one node may still return");
        let lost = Hope::Lost { lost: others.into_iter().collect(), voters: 3, best: Some(placed[0].node) };
        assert_eq!(hope(&state, &[a.clone(), new(1), new(2)], &[]), lost);
        assert_eq!(hope(&state, &[a.clone(), new(1)], &[placed[2].node.0]), lost, "the operator declared it stopped");
        // A node that answers is not stopped, even if the operator says so.
        assert_eq!(hope(&state, &[a.clone(), b], &[placed[1].node.0]), Hope::Election);
        let none = hope(&state, &[new(0), new(1), new(2)], &[]);
        assert!(matches!(none, Hope::Lost { voters: 0, best: None, .. }), "{none:?}");
        let mut failed = new(1);
        (failed.1, failed.2.groups[0].failed) = (placed[1].incarnation, true);
        assert_eq!(
            missing(hope(&state, &[a.clone(), failed, new(2)], &[])),
            [placed[1].node],
            "after a restart the replica may work again"
        );
        let mut leads = a;
        leads.2.groups[0].led = true;
        assert_eq!(hope(&state, &[leads, new(1), new(2)], &[]), Hope::Election, "it has a leader");
    }

    #[test]
    fn a_group_with_only_an_old_log_waits_for_its_newer_replicas() {
        let mut state = table();
        let old = voters(&state);
        let survivor = state.replicas(S)[2];
        // The other replicas were replaced, and this one does not know it.
        for (i, r) in state.shards[0].replicas.iter_mut().take(2).enumerate() {
            r.id = ReplicaId(100 + i as u64);
            r.incarnation = Incarnation(1000 + i as u128);
            let node = state.nodes.get_mut(&r.node).unwrap();
            node.past.push(node.incarnation);
            node.incarnation = r.incarnation;
        }
        let stale = (survivor.node.0, survivor.incarnation, report(&survivor, old, (2, 9)));
        assert!(
            matches!(hope(&state, std::slice::from_ref(&stale), &[]), Hope::Waiting { missing } if missing.len() == 2)
        );
        let now = voters(&state);
        let at = |i: usize| {
            let r = state.replicas(S)[i];
            (r.node.0, r.incarnation, report(&r, now.clone(), (3, 4)))
        };
        assert_eq!(hope(&state, &[stale, at(0), at(1)], &[]), Hope::Election);
    }

    #[test]
    fn an_incarnation_that_only_the_log_names_may_return() {
        // The log is newer than the table: it names a later incarnation of the third node, which does not answer.
        let state = table();
        let placed = state.replicas(S);
        let mut now = voters(&state);
        now[2] = Member { id: ReplicaId(100), node: placed[2].node, incarnation: Incarnation(1000) };
        let survivor = (placed[0].node.0, placed[0].incarnation, report(&placed[0], now, (2, 9)));
        let lost = (placed[1].node.0, Incarnation(7), nothing());
        let h = hope(&state, &[survivor.clone(), lost.clone()], &[]);
        assert!(
            matches!(&h, Hope::Waiting { missing } if missing.contains(&(placed[2].node, Incarnation(1000)))),
            "{h:?}"
        );
        let h = hope(&state, &[survivor, lost], &[placed[2].node.0]);
        assert!(matches!(h, Hope::Lost { .. }), "the operator declared it stopped: {h:?}");
    }

    #[test]
    fn a_node_that_was_declared_stopped_is_not_waited_for() {
        let mut state = table();
        for i in [1, 2] {
            let r = &mut state.shards[0].replicas[i];
            let node = state.nodes.get_mut(&r.node).unwrap();
            node.past.push(node.incarnation);
            (node.incarnation, r.incarnation, r.id) = (NO_INCARNATION, NO_INCARNATION, ReplicaId(100 + i as u64));
        }
        let h = hope(&state, &[(state.replicas(S)[0].node.0, Incarnation(7), nothing())], &[]);
        assert!(matches!(h, Hope::Lost { best: None, .. }), "{h:?}");
    }

    #[test]
    fn the_replica_with_the_newest_log_recreates_the_group() {
        let state = table();
        let placed = state.replicas(S);
        let five = |i: usize| Member { id: ReplicaId(50 + i as u64), ..placed[0] };
        let five: Vec<Member> = voters(&state).into_iter().take(2).chain((0..3).map(five)).collect();
        let at = |i: usize, last| (placed[i].node, (placed[i].incarnation, report(&placed[i], five.clone(), last)));
        let owned = BTreeMap::from([at(0, (2, 90)), at(1, (3, 5))]);
        let reports = owned.iter().map(|(n, (incarnation, r))| (*n, (*incarnation, r))).collect();
        let census = Census { state: &state, reports, stopped: BTreeSet::from([placed[2].node]) };
        let Hope::Lost { best, .. } = census.hope(S) else { panic!("{:?}", census.hope(S)) };
        assert_eq!(best, Some(placed[1].node), "the later term counts, not the longer log");
        let r = census.recreation(S, best).unwrap();
        assert_eq!((r.index, r.term, r.epoch), (LogIndex(90), Term(3), Epoch(1)), "the highest known values");
    }

    /// Only the leaving replicas have data.
    #[test]
    fn a_moving_group_waits_for_its_leaving_replicas() {
        let mut state = table();
        let placed = state.shards[0].replicas.clone();
        let moved = |(i, r): (usize, &Member)| Member {
            id: ReplicaId(r.id.0 + 100),
            node: NodeId(4 + i as u64),
            incarnation: incarnation(4 + i as u64),
        };
        state.shards[0].replicas = placed.iter().enumerate().map(moved).collect();
        let here: Vec<_> = state.shards[0].replicas.iter().map(|r| (r.node.0, r.incarnation, nothing())).collect();
        state.shards[0].moving = Some(crate::cluster::table::Moving { leaving: placed.clone(), epoch: Epoch(1) });
        match hope(&state, &here, &[]) {
            Hope::Waiting { missing } => assert_eq!(missing.len(), 3, "{missing:?}"),
            other => panic!("{other:?}"),
        }
    }

    /// A leader also needs a checkpoint: its own, or that of a replica whose log reaches the start of its log.
    #[test]
    fn a_majority_of_logs_without_a_checkpoint_elects_no_leader() {
        let state = table();
        let placed = state.replicas(S);
        let at = |i: usize, last: u64, votes: bool, state_of: Option<u64>| {
            let mut r = report(&placed[i], voters(&state), (2, last));
            let replica = r.groups[0].replica.as_mut().unwrap();
            (replica.votes, replica.has_state, replica.begins) =
                (votes, state_of.is_none(), LogIndex(state_of.unwrap_or(1)));
            (placed[i].node.0, placed[i].incarnation, r)
        };
        let (a, b) = (at(0, 90, true, Some(50)), at(1, 91, true, Some(60)));
        assert_eq!(
            hope(&state, &[a.clone(), b.clone(), at(2, 60, false, None)], &[]),
            Hope::Election,
            "the retired replica has the checkpoint"
        );
        let lost = hope(&state, &[a.clone(), b.clone(), at(2, 40, true, None)], &[]);
        assert!(matches!(&lost, Hope::Lost { best: Some(n), .. } if *n == placed[2].node), "{lost:?}");
        assert!(lost.in_words("it").unwrap().contains("has its logs"));
        assert!(matches!(hope(&state, &[a, b], &[]), Hope::Waiting { .. }));
    }

    #[test]
    fn a_replica_with_an_older_log_gets_no_majority() {
        let state = table();
        let old = voters(&state);
        // Only the first replica knows the new members.
        let gone = Member { id: ReplicaId(old[1].id.0 + 50), node: NodeId(2), incarnation: incarnation(9) };
        let later = vec![old[0], Member { id: ReplicaId(old[2].id.0 + 50), ..old[2] }, gone];
        let placed = &state.shards[0].replicas;
        let at = |node: u64| *placed.iter().find(|r| r.node == NodeId(node)).unwrap();
        let first = old[0].node.0;
        let third = old[2].node.0;
        let here = [
            (first, incarnation(first), report(&at(first), later, (3, 90))),
            (third, incarnation(third), report(&at(third), old.clone(), (2, 50))),
        ];
        assert_ne!(hope(&state, &here, &[]), Hope::Election, "no replica would be elected");
        let here = [
            (first, incarnation(first), report(&at(first), old.clone(), (2, 50))),
            (third, incarnation(third), report(&at(third), old, (3, 90))),
        ];
        assert_eq!(hope(&state, &here, &[]), Hope::Election);
    }
}
