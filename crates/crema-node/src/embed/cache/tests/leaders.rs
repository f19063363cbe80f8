//! A remote handle sends each call to the leader of its key, as far as it reaches that node.

use super::handles::{redis_addr, served};
use super::*;
use tokio::net::{TcpListener, TcpStream};

/// Passes each connection to the next of these nodes.
async fn proxy_for(nodes: &[DistributedCache]) -> String {
    let (proxy, backends) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), Vec::from_iter(nodes.iter().map(redis_addr)));
    let addr = proxy.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for backend in backends.iter().cycle() {
            let (mut client, mut node) = (proxy.accept().await.unwrap().0, TcpStream::connect(backend).await.unwrap());
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut node).await });
        }
    });
    addr
}

async fn handle_for(addr: &str) -> DistributedCache {
    connect(RemoteConfig::new(format!("redis://{addr}")).with_timeout(PATIENCE)).await.unwrap()
}

/// The commands that each node has got as the leader of their keys.
fn direct_commands(nodes: &[DistributedCache]) -> Vec<u64> {
    let front = |node: &DistributedCache| node.own().unwrap().node.real().unwrap().program_listener().front;
    nodes.iter().map(|node| front(node).stats.direct_commands.load(Ordering::Relaxed)).collect()
}

/// Writes keys of all shards. Returns how many of these calls each node has got as the leader.
async fn write_keys(cache: &DistributedCache, nodes: &[DistributedCache]) -> Vec<u64> {
    let before = direct_commands(nodes);
    for key in 0..64 {
        cache.put(format!("key {key}"), "v").await.unwrap();
    }
    direct_commands(nodes).into_iter().zip(before).map(|(after, before)| after - before).collect()
}

async fn until_all_calls_are_direct(cache: &DistributedCache, nodes: &[DistributedCache]) -> Vec<u64> {
    in_time(async {
        loop {
            let direct = write_keys(cache, nodes).await;
            if direct.iter().sum::<u64>() == 64 {
                return direct;
            }
        }
    })
    .await
}

#[tokio::test]
async fn one_address_leads_to_all_leaders_also_after_one_has_stopped() {
    let (mut nodes, _) = served().await;
    let cache = handle_for(&redis_addr(&nodes[0])).await;
    until_all_calls_are_direct(&cache, &nodes).await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    assert_eq!(until_all_calls_are_direct(&cache, &nodes).await.len(), 2);
}

#[tokio::test]
async fn a_load_balancer_leads_to_all_leaders() {
    let (nodes, _) = served().await;
    until_all_calls_are_direct(&handle_for(&proxy_for(&nodes).await).await, &nodes).await;
}

#[tokio::test]
async fn behind_nat_or_without_leader_routing_only_the_given_address_gets_calls() {
    let (nodes, _) = served().await;
    let outside = handle_for(&proxy_for(&nodes[..1]).await).await;
    let config = RemoteConfig::new(format!("redis://{}", redis_addr(&nodes[0]))).with_timeout(PATIENCE);
    let handles = [outside, connect(config.with_leader_routing(false)).await.unwrap()];
    for cache in &handles {
        write_keys(cache, &nodes).await;
    }
    // In this time, a handle without NAT finds all leaders.
    let (others, _) = served().await;
    until_all_calls_are_direct(&handle_for(&redis_addr(&others[0])).await, &others).await;
    for cache in handles.iter().cycle().take(4) {
        assert_eq!(write_keys(cache, &nodes).await[1..], [0, 0]);
    }
}
