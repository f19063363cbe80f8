//! Shared by the examples: starts a small cluster on free ports.

#![allow(dead_code, reason = "shared by examples that need different parts")]

use crema_node::StartError;
use crema_node::{CacheConfig, CacheError, DistributedCache, EventReceiver, GossipTuning, MemberlistEvent, NodeId};
use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::time::Duration;

pub(crate) type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub(crate) type Nodes = Vec<(NodeId, SocketAddr)>;

/// Long enough for a slow machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Another process can take a free port before the node does.
pub(crate) const MAX_ATTEMPTS: usize = 20;

/// Detects failures sooner than the defaults.
pub(crate) fn quick() -> GossipTuning {
    GossipTuning { interval: Duration::from_millis(50), dead_ticks: 40, ..GossipTuning::default() }
}

pub(crate) fn gossip_addr(raft: SocketAddr) -> SocketAddr {
    SocketAddr::new(raft.ip(), raft.port() - 1000)
}

/// The gossip port, 1000 below, is free too.
pub(crate) fn free_nodes(ids: impl IntoIterator<Item = NodeId>) -> Nodes {
    // Open sockets keep the addresses different.
    let mut held = Vec::new();
    let mut nodes = Nodes::new();
    for id in ids {
        let addr = loop {
            let raft = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback has a free port");
            let addr = raft.local_addr().expect("it is bound");
            let below = addr.port().checked_sub(1000).filter(|port| *port > 1024);
            // The `nat` example listens on all interfaces.
            if let Some(Ok(gossip)) = below.map(|port| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))) {
                held.push((raft, gossip));
                break addr;
            }
        };
        nodes.push((id, addr));
    }
    nodes
}

/// Tries other ports if these are taken.
pub(crate) async fn start(
    id: NodeId,
    config: impl Fn(SocketAddr) -> CacheConfig,
) -> Outcome<(SocketAddr, DistributedCache)> {
    for _ in 0..MAX_ATTEMPTS {
        let addr = free_nodes([id])[0].1;
        match DistributedCache::new(config(addr)).await {
            Err(CacheError::Start(StartError::Bind { .. })) => {}
            started => return Ok((addr, started?)),
        }
    }
    Err("no free ports".into())
}

/// Starts nodes 1 to `size`, and waits until all are ready.
pub(crate) async fn cluster(
    size: NodeId,
    config: impl Fn(NodeId, SocketAddr, &Nodes) -> CacheConfig,
) -> Outcome<(Nodes, Vec<DistributedCache>)> {
    'again: for _ in 0..MAX_ATTEMPTS {
        let nodes = free_nodes(1..=size);
        let mut caches = Vec::new();
        for (id, addr) in &nodes {
            match DistributedCache::new(config(*id, *addr, &nodes)).await {
                Err(CacheError::Start(StartError::Bind { .. })) => continue 'again,
                started => caches.push(started?),
            }
        }
        for cache in &caches {
            cache.wait_until_ready(WAIT_TIMEOUT).await?;
        }
        return Ok((nodes, caches));
    }
    Err("no free ports".into())
}

pub(crate) fn others(nodes: &Nodes, id: NodeId) -> Nodes {
    nodes.iter().copied().filter(|(other, _)| *other != id).collect()
}

pub(crate) async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    until_some(what, async || condition().await.then_some(())).await;
}

/// Waits until `find` returns a value.
pub(crate) async fn until_some<T>(what: &str, mut find: impl AsyncFnMut() -> Option<T>) -> T {
    let found = async {
        loop {
            match find().await {
                Some(found) => return found,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    within(what, found).await
}

/// Repeats a change of the voters until it succeeds or is invalid. It fails while the nodes elect a leader or do not
/// answer, and a second call does no harm.
pub(crate) async fn decided(change: impl AsyncFn() -> Outcome) -> Outcome {
    until_some("a change of the voters", async || {
        let result = change().await;
        let error = result.as_ref().err().and_then(|error| error.downcast_ref());
        (!matches!(error, Some(CacheError::NotApplied { .. } | CacheError::OutcomeUnknown))).then_some(result)
    })
    .await
}

pub(crate) async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(WAIT_TIMEOUT, future).await {
        Ok(done) => done,
        Err(_) => panic!("waited {WAIT_TIMEOUT:?} for {what}"),
    }
}

/// Skips events of other nodes.
pub(crate) async fn next_event_of(events: &mut EventReceiver, node: NodeId) -> MemberlistEvent {
    let find = async {
        loop {
            let event = events.recv().await.expect("the node runs");
            let subject = match event {
                MemberlistEvent::NodeJoin { node_id, .. }
                | MemberlistEvent::NodeLeave { node_id }
                | MemberlistEvent::NodeFailed { node_id }
                | MemberlistEvent::NodeUpdate { node_id, .. } => node_id,
            };
            if subject == node {
                return event;
            }
        }
    };
    within("an event", find).await
}

/// Stops all nodes at the same time.
pub(crate) async fn stop(caches: Vec<DistributedCache>) -> Outcome {
    let mut stopping = tokio::task::JoinSet::new();
    for cache in caches {
        stopping.spawn(async move { cache.shutdown().await });
    }
    while let Some(stopped) = stopping.join_next().await {
        stopped??;
    }
    Ok(())
}
