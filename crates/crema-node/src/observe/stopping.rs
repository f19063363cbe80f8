//! Whether a node can stop now. Kubernetes does not ask before it deletes a pod, so the pod asks before it stops.

use super::overview::{NodeRow, NodeState, Overview, ShardRow};
use super::problems::counted;
use crema_core::MonoTime;
use crema_shard::{HostStatus, RoutingView};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A wish ends so long after the last question, and a permission so long after it was given. The hook of a pod sleeps
/// for five seconds before the stop begins.
const WISH_HOLDS: Duration = Duration::from_secs(8);
/// After this time, the other nodes have a report with the wish.
const ANNOUNCED_AFTER: Duration = Duration::from_secs(2);

/// A program waits until it may stop a node. The node reports that, so that two nodes do not count on each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StopWish {
    Waits,
    Granted,
}

/// The wish of this node, with the times of its first and its last question.
#[derive(Debug, Default)]
pub(crate) struct OwnWish(Option<(StopWish, MonoTime, MonoTime)>);

impl OwnWish {
    pub(crate) fn get(&self, now: MonoTime) -> Option<StopWish> {
        self.0.filter(|(.., last)| now.since(*last) < WISH_HOLDS).map(|(wish, ..)| wish)
    }

    /// The time of the first question.
    pub(crate) fn since(&self, now: MonoTime) -> MonoTime {
        self.0.filter(|_| self.get(now).is_some()).map_or(now, |(_, first, _)| first)
    }

    /// Takes a question. Returns whether the node may stop.
    pub(crate) fn ask(&mut self, is_needed: bool, now: MonoTime) -> bool {
        let first = self.since(now);
        let may_stop = !is_needed && now.since(first) >= ANNOUNCED_AFTER;
        self.0 = Some((if may_stop { StopWish::Granted } else { StopWish::Waits }, first, now));
        may_stop
    }
}

/// The reason why this node must not stop. Of two nodes that wait for their stop, the lower id goes first.
pub(crate) fn needed_among(
    mut overview: Overview,
    wishes: &BTreeMap<u64, StopWish>,
    waits: bool,
    other_reason: Option<String>,
) -> Option<String> {
    if waits && all_stop(&overview, wishes) {
        return None;
    }
    let this = overview.node_id;
    for node in overview.nodes.iter_mut().filter(|node| node.node_id != this && node.state != NodeState::Down) {
        if wishes.get(&node.node_id).is_some_and(|wish| *wish == StopWish::Granted || node.node_id < this) {
            node.state = NodeState::Stopping;
        }
    }
    other_reason.or_else(|| still_needed(&overview))
}

/// Whether all voters that run stop, too, and are a majority. Then each of them would wait for ever. But nodes without a
/// disk wait for a voter that is down, because it can take over their data when it returns.
fn all_stop(overview: &Overview, wishes: &BTreeMap<u64, StopWish>) -> bool {
    let voters = || overview.nodes.iter().filter(|node| node.voter);
    let running = || voters().filter(|node| node.state != NodeState::Down);
    let stops = |node: &NodeRow| {
        node.node_id == overview.node_id || node.state == NodeState::Stopping || wishes.contains_key(&node.node_id)
    };
    let has_disk = |node: &NodeRow| node.process.as_ref().is_some_and(|process| process.on_disk);
    let (count, all) = (running().count(), voters().count());
    running().all(stops) && (count == all || 2 * count > all && running().all(has_disk))
}

/// The reason, if two nodes would lose each other without this one.
pub(crate) fn as_relay(view: &RoutingView) -> Option<String> {
    view.is_only_relay.then(|| "two nodes reach each other only through this one: repair their link".to_owned())
}

/// The reason, if searches would wait without this node.
pub(crate) fn for_searches(status: &HostStatus) -> Option<String> {
    let shards = Some(status.indexes.shards_searched_only_here).filter(|shards| *shards > 0)?;
    Some(format!(
        "only this node can search {}: wait until another one has built its indexes",
        counted(shards, "shard")
    ))
}

/// The reason, if shards would lose their majority without the node that has made the overview.
fn still_needed(overview: &Overview) -> Option<String> {
    let this = overview.node_id;
    // A node that has just connected has sent no report yet, and may not be ready.
    let known = |node: &NodeRow| match node.state {
        NodeState::Ready if node.process.is_none() && node.node_id != this => NodeState::NotReady,
        state => state,
    };
    let states: BTreeMap<u64, NodeState> = overview.nodes.iter().map(|node| (node.node_id, known(node))).collect();
    let state = |node: u64| states.get(&node).copied().unwrap_or(NodeState::Down);
    // One shard without a leader makes all nodes unready. Then readiness says nothing about the others.
    let is_reliable = |node| {
        state(node) == NodeState::Ready || (state(node), state(this)) == (NodeState::NotReady, NodeState::NotReady)
    };
    let (mut shards, mut awaited) = (0, BTreeSet::<u64>::new());
    for ShardRow { leader, replicas, missing, .. } in &overview.shards {
        let majority = replicas.len() / 2 + 1;
        let has_data = replicas.contains(&this) && !missing.contains(&this);
        let running = replicas.iter().filter(|node| state(**node) != NodeState::Down).count();
        // Waiting does not help a shard that is already down. After planned stops, a minority can have a leader.
        if !has_data || running < majority && leader.is_none() {
            continue;
        }
        let others = replicas.iter().copied().filter(|node| *node != this);
        let (working, absent): (Vec<_>, Vec<_>) =
            others.partition(|node| is_reliable(*node) && !missing.contains(node));
        // One of two replicas takes over the vote of the other. An only replica has nothing to wait for.
        if working.len() < majority.min(replicas.len() - 1) {
            shards += 1;
            awaited.extend(absent);
        }
    }
    let nodes: Vec<String> = awaited.iter().map(|node| format!("node {node}")).collect();
    (shards > 0).then(|| {
        format!("without this node, {} would have no majority: wait for {}", counted(shards, "shard"), nodes.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::overview::NodeState::{Down, NotReady, Ready, Stopping};

    /// Asks node 1, in a cluster with one shard. Nodes that are down count as missing, too.
    fn reason(states: &[NodeState], replicas: &[u64], missing: &[u64]) -> Option<String> {
        still_needed(&overview(states, replicas, missing))
    }

    fn overview(states: &[NodeState], replicas: &[u64], missing: &[u64]) -> Overview {
        let node = |(node_id, state): (u64, &NodeState)| NodeRow {
            commit: None,
            node_id,
            state: *state,
            voter: true,
            zone: None,
            redis_addr: None,
            leaders: 0,
            replicas: 1,
            load: None,
            process: Some(Default::default()),
            blocked_clients: None,
            threads: Default::default(),
        };
        let down = replicas.iter().filter(|node| states[**node as usize - 1] == Down);
        let missing = missing.iter().chain(down).copied().collect();
        let shard = ShardRow { shard: 0, leader: None, replicas: replicas.to_vec(), missing, load: Default::default() };
        let nodes = (1..).zip(states).map(node).collect();
        Overview { node_id: 1, nodes, shards: vec![shard], ..Overview::default() }
    }

    #[test]
    fn the_only_voter_of_a_shard_that_serves_is_needed() {
        for (states, replicas) in [(&[Ready, Down][..], &[1, 2][..]), (&[Ready, Down, Down], &[1, 2, 3])] {
            let mut cluster = overview(states, replicas, &[]);
            cluster.shards[0].leader = Some(1);
            assert!(needed_among(cluster, &BTreeMap::new(), true, None).is_some(), "{states:?}");
        }
        assert!(reason(&[Ready; 2], &[1, 2], &[2]).is_some(), "the other one still receives data");
    }

    /// Node 2 asks, and waits.
    fn may_stop(states: &[NodeState], on_disk: bool, wishes: &[(u64, StopWish)]) -> bool {
        let mut cluster = Overview { node_id: 2, ..overview(states, &[1, 2, 3], &[]) };
        cluster.nodes.iter_mut().flat_map(|node| &mut node.process).for_each(|process| process.on_disk = on_disk);
        needed_among(cluster, &BTreeMap::from_iter(wishes.iter().copied()), true, None).is_none()
    }

    #[test]
    fn only_one_of_two_nodes_may_stop_unless_all_do() {
        use StopWish::*;
        assert!(may_stop(&[Ready; 3], true, &[(3, Waits)]));
        assert!(!may_stop(&[Ready; 3], true, &[(1, Waits)]) && !may_stop(&[Ready; 3], true, &[(3, Granted)]));
        assert!(may_stop(&[Stopping, Ready, Ready], false, &[(3, Waits)]));
        assert!(may_stop(&[Ready, Ready, Down], true, &[(1, Waits)]) && !may_stop(&[Ready, Ready, Down], true, &[]));
        assert!(!may_stop(&[Ready, Ready, Down], false, &[(1, Waits)]), "the data would be lost");
    }

    #[test]
    fn a_wish_is_granted_only_when_the_others_know_it() {
        let (mut wish, at) = (OwnWish::default(), |seconds| MonoTime(0).after(Duration::from_secs(seconds)));
        assert_eq!(
            [(false, 0), (true, 2), (false, 3)].map(|(needed, s)| wish.ask(needed, at(s))),
            [false, false, true]
        );
        assert_eq!([10, 11].map(|s| wish.get(at(s))), [Some(StopWish::Granted), None]);
        assert_eq!([10, 11].map(|s| wish.since(at(s))), [at(0), at(11)]);
        assert!(!wish.ask(false, at(11)));
    }

    #[test]
    fn a_node_is_needed_while_another_is_down_stops_or_receives_data() {
        let wanted = Some("without this node, 1 shard would have no majority: wait for node 3".to_owned());
        for third in [Down, Stopping, NotReady] {
            assert_eq!(reason(&[Ready, Ready, third], &[1, 2, 3], &[]), wanted, "{third:?}");
        }
        assert_eq!(reason(&[Ready; 3], &[1, 2, 3], &[3]), wanted);
        assert_eq!(reason(&[NotReady, NotReady, Down], &[1, 2, 3], &[]), wanted);
        assert!(reason(&[NotReady; 3], &[1, 2, 3], &[2, 3]).is_some(), "it has the last copy");
    }

    #[test]
    fn a_node_is_not_needed_if_the_others_have_a_majority() {
        assert_eq!(reason(&[Ready; 3], &[1, 2, 3], &[]), None);
        assert_eq!(reason(&[NotReady; 3], &[1, 2, 3], &[]), None, "another shard has no leader");
        assert_eq!(reason(&[Ready, Ready, Ready, Down], &[1, 2, 3], &[]), None);
        assert_eq!(reason(&[Ready, Ready, Ready, Ready, Down], &[1, 2, 3, 4, 5], &[]), None);
    }

    #[test]
    fn a_node_is_not_needed_if_waiting_cannot_help() {
        assert_eq!(reason(&[Ready], &[1], &[]), None);
        assert_eq!(reason(&[Ready; 2], &[1, 2], &[]), None);
        assert_eq!(reason(&[NotReady, Down, Down], &[1, 2, 3], &[]), None);
        assert_eq!(reason(&[NotReady, Ready, Down], &[1, 2, 3], &[1]), None);
        assert_eq!(reason(&[Ready, Ready, Ready, Down], &[2, 3, 4], &[]), None);
    }
}
