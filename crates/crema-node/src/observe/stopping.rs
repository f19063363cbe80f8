//! Whether a node can stop now. Kubernetes does not ask before it deletes a pod, so the pod asks before it stops.

use super::overview::{NodeRow, NodeState, Overview, ShardRow};
use super::problems::counted;
use crema_shard::RoutingView;
use std::collections::{BTreeMap, BTreeSet};

/// The reason, if two nodes would lose each other without this one.
pub(crate) fn as_relay(view: &RoutingView) -> Option<String> {
    view.is_only_relay.then(|| "two nodes reach each other only through this one: repair their link".to_owned())
}

/// The reason, if shards would lose their majority without the node that has made the overview.
pub(crate) fn still_needed(overview: &Overview) -> Option<String> {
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
    for ShardRow { replicas, missing, .. } in &overview.shards {
        let majority = replicas.len() / 2 + 1;
        let has_data = replicas.contains(&this) && !missing.contains(&this);
        let running = replicas.iter().filter(|node| state(**node) != NodeState::Down).count();
        // Waiting does not help a shard that needs all its replicas, or one whose majority is already down.
        if !has_data || majority == replicas.len() || running < majority {
            continue;
        }
        let others = replicas.iter().copied().filter(|node| *node != this);
        let (working, absent): (Vec<_>, Vec<_>) =
            others.partition(|node| is_reliable(*node) && !missing.contains(node));
        if working.len() < majority {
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
        still_needed(&Overview { node_id: 1, nodes, shards: vec![shard], ..Overview::default() })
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
