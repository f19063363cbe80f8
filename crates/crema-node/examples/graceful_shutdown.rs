//! Compares a graceful shutdown with a failure. The other nodes know at once that a node leaves, but notice a failure
//! only after a while.
//!
//! `cargo run -p crema-node --example graceful_shutdown`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

mod common;

use common::{Outcome, cluster, gossip_addr, next_event_of, others, quick};
use crema_node::{CacheConfig, CacheError, MemberlistConfig, MemberlistEvent};
use std::time::Instant;

#[tokio::main]
async fn main() -> Outcome {
    let (_, mut caches) = cluster(5, |node_id, raft_addr, nodes| {
        let memberlist = MemberlistConfig::new(gossip_addr(raft_addr)).with_tuning(quick());
        let seed_nodes = others(nodes, node_id);
        CacheConfig::new(node_id, raft_addr).with_memberlist(memberlist).with_seed_nodes(seed_nodes).with_replicas(5)
    })
    .await?;
    // The nodes join in any order, so each gets a receiver of its own.
    let (mut of_fourth, mut of_fifth) = (caches[0].memberlist_events().await, caches[0].memberlist_events().await);
    for (events, node_id) in [(&mut of_fourth, 4), (&mut of_fifth, 5)] {
        let event = next_event_of(events, node_id).await;
        assert!(matches!(event, MemberlistEvent::NodeJoin { .. }), "{event:?}");
    }

    let fifth = caches.pop().expect("node 5");
    fifth.shutdown().await?;
    let begin = Instant::now();
    assert_eq!(next_event_of(&mut of_fifth, 5).await, MemberlistEvent::NodeLeave { node_id: 5 });
    println!("node 5 has left; node 1 knew it {:?} after the shutdown", begin.elapsed());
    assert_eq!(fifth.get("key").await, Err(CacheError::Stopped));

    drop(caches.pop().expect("node 4"));
    let begin = Instant::now();
    assert_eq!(next_event_of(&mut of_fourth, 4).await, MemberlistEvent::NodeFailed { node_id: 4 });
    println!("node 4 has failed; node 1 knew it after {:?}", begin.elapsed());

    // Three of five replicas are a majority.
    caches[1].put("key", "value").await?;
    assert_eq!(caches[2].get("key").await?.as_deref(), Some(&b"value"[..]));
    // The others would be no majority without this node. So it gives up its votes first.
    caches.pop().expect("node 3").shutdown().await?;
    caches[0].put("key", "another value").await?;
    Ok(())
}
