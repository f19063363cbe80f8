//! The SENTINEL commands, and the message `+switch-master`.
//!
//! Every node serves every key, but some clients need all sentinels to name the same master. So each node names the
//! leader of the meta group. All nodes agree on it, and it changes only when its node fails or stops.

use crate::clock;
use crate::driver::client::Client;
use crate::net::address::is_loopback;
use crate::resp::client::SWITCHES;
use crate::resp::shared::{FrontConfig, ListenerKind};
use crate::resp::topology::{self, Endpoint};
use bytes::BytesMut;
use crema_core::NodeId;
use crema_core::resp::encode::{self, Proto};
use crema_shard::client::request::Request;
use crema_shard::{NodeRequest, NodeRoute, RoutingView, Token};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;

/// Most programs ask for this name, which is in the example configuration of Redis.
const USUAL_NAME: &[u8] = b"mymaster";
/// Further names of masters get no messages.
const MAX_NAMES: usize = 64;
const MAX_NAME_BYTES: usize = 256;
/// A connection may still answer from the view before the last change.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Answers the SENTINEL commands of one client.
#[derive(Clone, Copy)]
pub(crate) struct Sentinel<'a> {
    pub(crate) view: &'a RoutingView,
    pub(crate) front: &'a FrontConfig,
    pub(crate) kind: ListenerKind,
    /// The address that the client has reached.
    pub(crate) local: SocketAddr,
    pub(crate) proto: Proto,
}

impl Sentinel<'_> {
    /// SENTINEL GET-MASTER-ADDR-BY-NAME. Any name is right.
    pub(crate) fn address(&self, name: &[u8], out: &mut BytesMut) {
        let (_, Endpoint { host, port }) = self.master_named(name);
        encode::array(out, 2);
        encode::bulk(out, host.as_bytes());
        encode::bulk(out, port.to_string().as_bytes());
    }

    /// SENTINEL MASTER.
    pub(crate) fn master(&self, name: &[u8], out: &mut BytesMut) {
        let (node, endpoint) = self.master_named(name);
        let others = self.view.nodes.len().saturating_sub(1).to_string();
        let more: [(&str, &[u8]); 3] =
            [("flags", b"master"), ("num-slaves", b"0"), ("num-other-sentinels", others.as_bytes())];
        self.describe(name, node, &endpoint, &more, out);
    }

    /// SENTINEL MASTERS.
    pub(crate) fn masters(&self, out: &mut BytesMut) {
        let names = listed_names(self.front);
        encode::array(out, names.len());
        names.iter().for_each(|name| self.master(name, out));
    }

    /// SENTINEL SENTINELS: the same kind of port on the other nodes.
    pub(crate) fn others(&self, out: &mut BytesMut) {
        let ports = self.front.sentinel_addrs.lock().expect("no panic while held");
        let endpoint = |node: NodeId| match self.kind {
            ListenerKind::Sentinel => topology::reachable(self.view, node, ports.get(&node)?, self.local),
            ListenerKind::Proxy | ListenerKind::Cluster => topology::plain_endpoint(self.view, node, self.local),
        };
        let nodes = self.view.nodes.iter().filter(|(node, route)| **node != self.view.this && is_usable(route));
        let others: Vec<_> = nodes.filter_map(|(node, _)| Some((*node, endpoint(*node)?))).collect();
        encode::array(out, others.len());
        for (node, endpoint) in others {
            let id = topology::node_id(self.view, node);
            self.describe(id.as_bytes(), node, &endpoint, &[("flags", b"sentinel")], out);
        }
    }

    /// During an election, this node names itself.
    fn master_named(&self, name: &[u8]) -> (NodeId, Endpoint) {
        let mut names = self.front.sentinel_names.lock().expect("no panic while held");
        if names.len() < MAX_NAMES && name.len() <= MAX_NAME_BYTES {
            names.insert(name.into());
        }
        let own = || {
            self.front.sentinel_named_itself.store(true, Ordering::Relaxed);
            let unknown = || Endpoint { host: self.local.ip().to_string(), port: self.local.port() };
            (self.view.this, topology::plain_endpoint(self.view, self.view.this, self.local).unwrap_or_else(unknown))
        };
        master(self.view, self.local).unwrap_or_else(own)
    }

    fn describe(&self, name: &[u8], node: NodeId, at: &Endpoint, more: &[(&str, &[u8])], out: &mut BytesMut) {
        let (port, id) = (at.port.to_string(), topology::node_id(self.view, node));
        let fields = [("name", name), ("ip", at.host.as_bytes()), ("port", port.as_bytes()), ("runid", id.as_bytes())];
        encode::map(out, self.proto, fields.len() + more.len());
        for (key, value) in fields.iter().chain(more) {
            encode::bulk(out, key.as_bytes());
            encode::bulk(out, value);
        }
    }
}

/// Some clients, such as redis-py, look for their name among these.
fn listed_names(front: &FrontConfig) -> Vec<&[u8]> {
    let usual = [USUAL_NAME, front.cluster.as_bytes()];
    usual
        .into_iter()
        .chain(front.sentinel_masters.iter().map(String::as_bytes).filter(|name| !usual.contains(name)))
        .collect()
}

/// The meta group's leader. If clients cannot reach it, or no election can succeed, the live node with the lowest id.
/// `None` during an election.
fn master(view: &RoutingView, local: SocketAddr) -> Option<(NodeId, Endpoint)> {
    if view.meta_leader.is_none() && view.meta_down.is_none() {
        return None;
    }
    let nodes = view.meta_leader.into_iter().chain(view.nodes.keys().copied());
    let mut usable = nodes.filter(|node| view.nodes.get(node).is_some_and(is_usable));
    usable.find_map(|node| Some((node, topology::plain_endpoint(view, node, local)?)))
}

/// A node on a network may have kept the default address for clients, which other machines cannot reach.
fn is_usable(route: &NodeRoute) -> bool {
    let is_local = |addr: &str| addr.parse().is_ok_and(is_loopback);
    route.live && (is_local(&route.addrs.raft) || !route.addrs.redis.as_deref().is_some_and(is_local))
}

/// Publishes each change of the master to the subscribers of this node.
pub(crate) async fn announce_switches(client: Client, front: Arc<FrontConfig>, mut view_changed: watch::Receiver<()>) {
    let Ok(conn) = client.open().await else { return };
    let (unknown, mut last) = (SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), None::<Endpoint>);
    while !matches!(tokio::time::timeout(CHECK_INTERVAL, view_changed.changed()).await, Ok(Err(_))) {
        let view = Arc::clone(&client.view());
        let Some((_, new)) = master(&view, unknown).filter(|_| view.outage().is_none()) else { continue };
        // Clients that have asked during the election use this node, and may never ask again.
        let named_itself = front.sentinel_named_itself.swap(false, Ordering::Relaxed);
        let own = topology::plain_endpoint(&view, view.this, unknown).filter(|_| named_itself);
        let Some(old) = last.replace(new.clone()).into_iter().chain(own).find(|old| *old != new) else { continue };
        let mut names = front.sentinel_names.lock().expect("no panic while held").clone();
        names.extend(listed_names(&front).into_iter().map(Box::from));
        let addresses = format!(" {} {} {} {}", old.host, old.port, new.host, new.port);
        let request = |name: Box<[u8]>| {
            let payload = [&name, addresses.as_bytes()].concat();
            let request = Request::to_nodes(NodeRequest::PublishHere { channel: SWITCHES, payload: &payload }.encode());
            request.of(conn.id(), Token(0), 0, clock::mono().after(front.deadline))
        };
        if client.submit(names.into_iter().map(request).collect()).await.is_err() {
            return;
        }
    }
}
