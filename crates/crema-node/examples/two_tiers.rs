//! A discovered node serves clients, but holds no data and does not vote. `add_peer` makes it a voter, and
//! `remove_peer` reverts that. With `auto_add_peers = false`, other nodes connect to it only after `add_peer`.
//!
//! `cargo run -p crema-node --example two_tiers`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

mod common;

use common::{Nodes, Outcome, cluster, decided, gossip_addr, others, quick, start, stop, until};
use crema_node::{CacheConfig, CacheError, DistributedCache, MemberlistConfig, NodeId, PeerManagementConfig};
use std::time::Duration;

async fn initial_cluster(auto_add_peers: bool) -> Outcome<(Nodes, Vec<DistributedCache>)> {
    cluster(3, |node_id, raft_addr, nodes| {
        let memberlist = MemberlistConfig::new(gossip_addr(raft_addr))
            .with_peer_management(PeerManagementConfig { auto_add_peers, ..Default::default() })
            .with_tuning(quick());
        let seed_nodes = others(nodes, node_id);
        CacheConfig::new(node_id, raft_addr)
            .with_memberlist(memberlist)
            .with_seed_nodes(seed_nodes)
            .with_stop_grace(Duration::ZERO)
    })
    .await
}

/// The node knows only one gossip address.
async fn fourth(nodes: &Nodes) -> Outcome<DistributedCache> {
    let seed = gossip_addr(nodes[0].1);
    let started = start(4, |raft_addr| {
        let memberlist =
            MemberlistConfig::new(gossip_addr(raft_addr)).with_seeds(vec![seed.into()]).with_tuning(quick());
        CacheConfig::new(4, raft_addr).with_join(true).with_memberlist(memberlist).with_stop_grace(Duration::ZERO)
    });
    Ok(started.await?.1)
}

async fn sees_fourth(cache: &DistributedCache) {
    until("node 4 to be discovered", async || {
        cache.memberlist_healthy_members().await.iter().any(|member| member.node_id == 4)
    })
    .await;
}

async fn add(by: &DistributedCache, node: NodeId) -> Outcome {
    decided(async || Ok(by.add_peer(node).await?)).await
}

async fn remove(by: &DistributedCache, node: NodeId) -> Outcome {
    decided(async || Ok(by.remove_peer(node).await?)).await
}

fn is_invalid(result: &Outcome) -> bool {
    matches!(result.as_ref().map_err(|error| error.downcast_ref()), Err(Some(CacheError::Invalid(_))))
}

#[tokio::main]
async fn main() -> Outcome {
    let (nodes, mut caches) = initial_cluster(true).await?;
    let fourth_cache = fourth(&nodes).await?;
    fourth_cache.wait_until_ready(Duration::from_secs(60)).await?;
    fourth_cache.put("key", "value").await?;
    assert_eq!(caches[1].get("key").await?.as_deref(), Some(&b"value"[..]));
    sees_fourth(&caches[1]).await;
    let voters: Vec<_> =
        caches[1].memberlist_members().await.into_iter().filter(|m| m.voter).map(|m| m.node_id).collect();
    println!("auto_add_peers = true: node 4 was discovered and serves all keys; the voters are still {voters:?}");
    assert_eq!(voters, [1, 2, 3]);

    // Any node can add the new one.
    add(&caches[2], 4).await?;
    until("node 4 to be a voter everywhere", async || caches.iter().all(|cache| cache.voters() == [1, 2, 3, 4])).await;
    until("node 4 to lead something", async || {
        let coordinator = fourth_cache.multiraft_coordinator().expect("many shards");
        coordinator.shard_leader_tracker().all_leaders().values().any(|leader| *leader == 4)
    })
    .await;
    println!("add_peer(4): node 4 holds data, votes, and leads shards");
    remove(&fourth_cache, 4).await?;
    until("node 4 to lead nothing", async || {
        let coordinator = caches[0].multiraft_coordinator().expect("many shards");
        let leaders = coordinator.shard_leader_tracker().all_leaders();
        leaders.len() == 16 && leaders.values().all(|leader| *leader != 4)
    })
    .await;
    assert_eq!(fourth_cache.get("key").await?.as_deref(), Some(&b"value"[..]), "it continues as a gateway");
    let unknown = add(&caches[0], 9).await;
    println!("remove_peer(4): node 4 leads no shard any more; add_peer(9): {unknown:?}");
    assert!(is_invalid(&unknown));
    let needed = [remove(&caches[0], 1).await, remove(&caches[0], 2).await, remove(&caches[0], 3).await];
    println!("removing all three voters: {needed:?}");
    assert!(is_invalid(&needed[2]), "the last voter cannot be removed");
    caches.push(fourth_cache);
    stop(caches).await?;

    let (nodes, mut caches) = initial_cluster(false).await?;
    let fourth_cache = fourth(&nodes).await?;
    for cache in &caches {
        sees_fourth(cache).await;
    }
    let Err(CacheError::NotReady { reason }) = fourth_cache.wait_until_ready(Duration::from_secs(1)).await else {
        panic!("node 4 must not be ready without a connection");
    };
    println!(
        "auto_add_peers = false: node 4 was discovered, but is not ready, because no node connects to it: {reason}"
    );
    assert!(caches[0].memberlist_members().await.iter().all(|member| member.node_id != 4 || !member.connected));
    caches[0].put("key", "value").await?;
    assert_eq!(caches[2].get("key").await?.as_deref(), Some(&b"value"[..]));
    // `add_peer` also connects the node.
    add(&caches[1], 4).await?;
    fourth_cache.wait_until_ready(Duration::from_secs(60)).await?;
    println!("add_peer(4): node 4 is connected and votes");
    caches.push(fourth_cache);
    stop(caches).await
}
