//! Changes how soon a silent node counts as failed.
//!
//! `cargo run -p crema-node --example tuning`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

mod common;

use common::{Outcome, cluster, gossip_addr, next_event_of, others, stop};
use crema_node::{CacheConfig, CacheError, DistributedCache, GossipTuning, MemberlistConfig, MemberlistEvent};
use std::time::{Duration, Instant};

/// The time until node 1 reports that node 3 has failed.
async fn time_to_failure(tuning: GossipTuning) -> Outcome<Duration> {
    let (_, mut caches) = cluster(3, |node_id, raft_addr, nodes| {
        let memberlist = MemberlistConfig::new(gossip_addr(raft_addr)).with_tuning(tuning);
        let seed_nodes = others(nodes, node_id);
        CacheConfig::new(node_id, raft_addr)
            .with_memberlist(memberlist)
            .with_seed_nodes(seed_nodes)
            .with_stop_grace(Duration::ZERO)
    })
    .await?;
    let mut events = caches[0].memberlist_events().await;
    let event = next_event_of(&mut events, 3).await;
    assert!(matches!(event, MemberlistEvent::NodeJoin { .. }), "{event:?}");
    let begin = Instant::now();
    drop(caches.pop());
    assert_eq!(next_event_of(&mut events, 3).await, MemberlistEvent::NodeFailed { node_id: 3 });
    let took = begin.elapsed();
    stop(caches).await?;
    Ok(took)
}

#[tokio::main]
async fn main() -> Outcome {
    let quick = GossipTuning { interval: Duration::from_millis(50), dead_ticks: 20, ..GossipTuning::default() };
    let slow = GossipTuning { dead_ticks: 80, ..quick };
    let (quick, slow) = (time_to_failure(quick).await?, time_to_failure(slow).await?);
    println!("a node counts as failed after {quick:?}, and with four times as many ticks after {slow:?}");
    assert!(quick >= Duration::from_secs(1) && slow >= Duration::from_secs(4), "{quick:?} {slow:?}");

    let raft_addr = "127.0.0.1:9001".parse()?;
    let too_fast = GossipTuning { interval: Duration::from_millis(1), ..GossipTuning::default() };
    let memberlist = MemberlistConfig { enabled: true, tuning: too_fast, ..Default::default() };
    let config = CacheConfig::new(1, raft_addr).with_memberlist(memberlist);
    let Err(CacheError::Invalid(reason)) = DistributedCache::new(config).await else {
        panic!("an interval of 1 ms must be refused")
    };
    println!("refused: {reason}");
    Ok(())
}
