//! Three nodes elect one that runs a scheduler. When it stops, another one takes over.
//!
//! `cargo run -p crema-node --example leader_election`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

mod common;

use common::{Outcome, cluster, others, stop, until_some, within};
use crema_node::{CacheConfig, CacheError, DistributedCache, NodeId};
use std::time::Duration;
use tokio::sync::mpsc;

/// Runs the scheduler while this node leads, and reports each run.
async fn schedule(node: NodeId, cache: DistributedCache, runs: mpsc::Sender<(NodeId, u64)>) -> Result<(), CacheError> {
    let election = cache.election("scheduler").with_lease(Duration::from_secs(1));
    loop {
        let leadership = election.campaign().await?;
        println!("node {node} leads");
        while leadership.is_held() {
            // Systems that get orders from the scheduler compare this token, and refuse older leaders.
            if runs.send((node, leadership.token())).await.is_err() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        println!("node {node} no longer leads");
    }
}

#[tokio::main]
async fn main() -> Outcome {
    let config = |id, addr, nodes: &_| CacheConfig::new(id, addr).with_seed_nodes(others(nodes, id));
    let (nodes, mut caches) = cluster(3, config).await?;
    let (report, mut runs) = mpsc::channel(1);
    let schedulers: Vec<_> = nodes
        .iter()
        .zip(&caches)
        .map(|((node, _), cache)| tokio::spawn(schedule(*node, cache.clone(), report.clone())))
        .collect();

    // All nodes know the leader. It changes if the machine stalls for longer than the lease.
    let election = caches[0].election("scheduler");
    let known_leader = async || {
        let (node, token) = runs.recv().await.expect("the schedulers run");
        (election.leader().await == Ok(Some(node))).then_some((node, token))
    };
    let (first, old_token) = until_some("a leader", known_leader).await;
    drop(election);

    let dead = first as usize - 1;
    schedulers[dead].abort();
    drop(caches.remove(dead));
    println!("node {first} has stopped");
    let (second, token) = loop {
        match within("another leader", runs.recv()).await.expect("the schedulers run") {
            (node, _) if node == first => {}
            other => break other,
        }
    };
    assert!(token > old_token, "node {second} has a newer token");
    schedulers.iter().for_each(|scheduler| scheduler.abort());
    stop(caches).await
}
