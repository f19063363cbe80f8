//! Lists all nodes and their states: alive, suspect, dead or left.
//!
//! `cargo run -p crema-node --example members`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

mod common;

use common::{Outcome, cluster, gossip_addr, others, quick, stop, until, until_some};
use crema_node::{CacheConfig, DistributedCache, MemberState, MemberlistConfig, NodeId};
use std::time::Duration;

async fn show(cache: &DistributedCache) {
    for member in cache.memberlist_members().await {
        println!("Node {}: {} (state: {:?})", member.node_id, member.raft_addr, member.state);
    }
}

async fn wait_for(cache: &DistributedCache, node: NodeId, state: MemberState) {
    until(&format!("node {node} to be {state:?}"), async || {
        cache.memberlist_members().await.iter().any(|member| (member.node_id, member.state) == (node, state))
    })
    .await;
    println!("node {node} is {state:?}");
}

#[tokio::main]
async fn main() -> Outcome {
    let (_, mut caches) = cluster(5, |node_id, raft_addr, nodes| {
        let memberlist = MemberlistConfig::new(gossip_addr(raft_addr)).with_tuning(quick());
        let seed_nodes = others(nodes, node_id);
        CacheConfig::new(node_id, raft_addr)
            .with_memberlist(memberlist)
            .with_seed_nodes(seed_nodes)
            .with_stop_grace(Duration::ZERO)
    })
    .await?;

    let cache = caches[0].clone();
    until("all nodes to be discovered", async || cache.memberlist_healthy_members().await.len() == 5).await;
    show(&cache).await;

    // Node 5 leaves, and node 4 fails.
    caches.pop().expect("node 5").shutdown().await?;
    wait_for(&cache, 5, MemberState::Left).await;
    drop(caches.pop().expect("node 4"));
    wait_for(&cache, 4, MemberState::Suspect).await;
    wait_for(&cache, 4, MemberState::Dead).await;
    show(&cache).await;
    // On a busy machine, a healthy node can be suspect for a moment.
    let three = async || Some(cache.memberlist_healthy_members().await).filter(|healthy| healthy.len() >= 3);
    let healthy = until_some("three healthy nodes", three).await;
    println!("Healthy nodes: {}", healthy.len());
    assert_eq!(healthy.iter().map(|member| member.node_id).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(cache.memberlist_members().await.len(), 5);

    // Gossip has not changed which nodes vote.
    assert!(cache.memberlist_members().await.iter().all(|member| member.voter));
    stop(caches).await
}
