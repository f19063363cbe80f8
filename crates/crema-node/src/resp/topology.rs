//! The CLUSTER commands: the cluster as cluster clients expect it.
//!
//! Their replies name only cluster listeners. Every slot has an owner that serves it: its leader, or during an election
//! a replica that holds commands until there is one.
//!
//! **A node is a primary or a replica, never both**, as in Redis Cluster. redis-py keeps the first role that it sees
//! for an address, and sends DBSIZE, SCAN and FLUSHALL to primaries only. In Crema most nodes lead some shards and
//! follow others. So a node that leads any shard is only a primary here, and the replicas are the nodes that lead
//! nothing.

use crate::resp::shared::leader_map::{LeaderMap, canonical};
use bytes::BytesMut;
use crema_core::resp::encode::{self, Proto};
use crema_core::{NodeId, SLOT_COUNT, SlotRange};
use crema_shard::message::NODE_TAGS;
use crema_shard::{RoutingView, ShardRoute, Standing};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// An IPv6 address has no brackets.
    pub host: String,
    pub port: u16,
}

fn split(addr: &str) -> Option<(&str, u16)> {
    let (host, port) = addr.rsplit_once(':')?;
    let host = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
    Some((host, port.parse().ok()?)).filter(|(host, _)| !host.is_empty())
}

fn is_unspecified(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Where clients reach the cluster listener of `node`.
pub(crate) fn endpoint(view: &RoutingView, node: NodeId, local: SocketAddr) -> Option<Endpoint> {
    reachable(view, node, view.nodes.get(&node)?.addrs.redis_cluster.as_deref()?, local)
}

/// Where clients reach the listener of `node` for all clients.
pub(crate) fn plain_endpoint(view: &RoutingView, node: NodeId, local: SocketAddr) -> Option<Endpoint> {
    reachable(view, node, view.nodes.get(&node)?.addrs.redis.as_deref()?, local)
}

/// If a node listens on all interfaces, the host is that of its raft address, or else of `local`, the address that this
/// client reached.
pub(crate) fn reachable(view: &RoutingView, node: NodeId, addr: &str, local: SocketAddr) -> Option<Endpoint> {
    let route = view.nodes.get(&node)?;
    let (host, port) = split(addr)?;
    if !is_unspecified(host) {
        return Some(Endpoint { host: host.to_owned(), port });
    }
    let raft = split(&route.addrs.raft).map(|(host, _)| host).filter(|host| !is_unspecified(host) && node != view.this);
    let host = raft.map_or_else(|| local.ip().to_string(), str::to_owned);
    Some(Endpoint { host, port })
}

/// For the Rust client at the first of these `ends`.
pub(crate) fn leader_map(view: &RoutingView, ends: [SocketAddr; 2]) -> LeaderMap {
    let tag = |node: NodeId| node.0 % NODE_TAGS;
    let mut leaders = Vec::from_iter(view.shards.iter().map(|shard| (shard.range.start, shard.leader.map(tag))));
    leaders.sort_unstable();
    leaders.dedup_by_key(|(_, leader)| *leader);
    let nodes = BTreeSet::from_iter(view.shards.iter().filter_map(|shard| shard.leader));
    // On another machine, a loopback address leads to another server.
    let is_on_this_machine = |node| {
        ends[1].ip().to_canonical().is_loopback()
            && split(&view.nodes[&node].addrs.raft).is_some_and(|(host, _)| is_loopback(host))
    };
    let addr = |node| {
        let Endpoint { host, port } = plain_endpoint(view, node, ends[1])?;
        (!is_loopback(&host) || is_on_this_machine(node)).then(|| (tag(node), (host, port)))
    };
    let (cluster, addrs) = (view.uuid.map_or(0, |uuid| uuid.0), nodes.into_iter().filter_map(addr).collect());
    LeaderMap { cluster, leaders, addrs, ends: Some(canonical(ends)) }
}

/// 40 hexadecimal digits, the same on every node and forever.
pub(crate) fn node_id(view: &RoutingView, node: NodeId) -> String {
    let uuid = view.uuid.map_or(0, |u| u.0);
    format!("{:024x}{:016x}", uuid >> 32, node.0)
}

fn owners(view: &RoutingView) -> BTreeMap<NodeId, Vec<&ShardRoute>> {
    let mut owned: BTreeMap<NodeId, Vec<&ShardRoute>> = BTreeMap::new();
    for shard in &view.shards {
        if let Some(owner) = view.announced_owner(shard) {
            owned.entry(owner).or_default().push(shard);
        }
    }
    owned
}

/// Shards with the endpoints of their owner and then of their replicas.
fn named(view: &RoutingView, local: SocketAddr) -> Vec<(&ShardRoute, Vec<(NodeId, Endpoint)>)> {
    let owners = owners(view);
    let live = |n: &NodeId| view.nodes.get(n).is_some_and(|r| r.live);
    let shards = view.shards.iter().filter_map(|route| {
        let owner = view.announced_owner(route)?;
        let first = (owner, endpoint(view, owner, local)?);
        let held =
            route.replicas.iter().filter(|(_, _, standing)| *standing == Standing::Voter).map(|(node, ..)| *node);
        let replicas = held.filter(|n| live(n) && !owners.contains_key(n));
        let replicas = replicas.filter_map(|n| Some((n, endpoint(view, n, local)?)));
        Some((route, [first].into_iter().chain(replicas).collect()))
    });
    shards.collect()
}

pub(crate) fn slots(out: &mut BytesMut, proto: Proto, view: &RoutingView, local: SocketAddr) {
    let arcs = named(view, local);
    encode::array(out, arcs.len());
    for (route, nodes) in arcs {
        encode::array(out, 2 + nodes.len());
        encode::int(out, i64::from(route.range.start));
        encode::int(out, i64::from(route.range.end) - 1);
        for (node, endpoint) in nodes {
            encode::array(out, 4);
            encode::bulk(out, endpoint.host.as_bytes());
            encode::int(out, i64::from(endpoint.port));
            encode::bulk(out, node_id(view, node).as_bytes());
            encode::map(out, proto, 0);
        }
    }
}

/// One entry for each primary: of several, rueidis keeps only the last.
pub(crate) fn shards(out: &mut BytesMut, proto: Proto, view: &RoutingView, local: SocketAddr) {
    type Nodes = Vec<(NodeId, Endpoint)>;
    let mut by_owner: Vec<(Vec<SlotRange>, Nodes)> = Vec::new();
    for (route, nodes) in named(view, local) {
        match by_owner.iter_mut().find(|(_, known)| known[0] == nodes[0]) {
            Some((ranges, known)) => {
                ranges.push(route.range);
                // A client expects all slots of the entry at each replica.
                known.retain(|node| nodes.contains(node));
            }
            None => by_owner.push((vec![route.range], nodes)),
        }
    }
    encode::array(out, by_owner.len());
    for (ranges, nodes) in by_owner {
        encode::map(out, proto, 2);
        encode::bulk(out, b"slots");
        encode::array(out, 2 * ranges.len());
        ranges.iter().flat_map(|range| [range.start, range.end - 1]).for_each(|slot| encode::int(out, slot.into()));
        encode::bulk(out, b"nodes");
        encode::array(out, nodes.len());
        for (i, (node, endpoint)) in nodes.iter().enumerate() {
            encode::map(out, proto, 7);
            let mut pair = |name: &str, value: &str| {
                encode::bulk(out, name.as_bytes());
                encode::bulk(out, value.as_bytes());
            };
            pair("id", &node_id(view, *node));
            pair("ip", &endpoint.host);
            pair("endpoint", &endpoint.host);
            pair("role", if i == 0 { "master" } else { "replica" });
            pair("health", if view.nodes.get(node).is_some_and(|n| n.live) { "online" } else { "failed" });
            encode::bulk(out, b"port");
            encode::int(out, i64::from(endpoint.port));
            encode::bulk(out, b"replication-offset");
            encode::int(out, 0);
        }
    }
}

/// A node that leads nothing is a replica of one owner whose shard it holds. A node that holds nothing is a primary
/// without slots.
pub(crate) fn nodes(view: &RoutingView, local: SocketAddr) -> String {
    let mut text = String::new();
    let owned = owners(view);
    let mut follows: BTreeMap<NodeId, NodeId> = BTreeMap::new();
    for shard in &view.shards {
        let Some(owner) = view.announced_owner(shard) else { continue };
        for (node, ..) in shard.replicas.iter().filter(|(n, _, s)| *s == Standing::Voter && !owned.contains_key(n)) {
            follows.entry(*node).or_insert(owner);
        }
    }
    for (node, route) in &view.nodes {
        let Some(Endpoint { host, port }) = endpoint(view, *node, local) else { continue };
        let bus = split(&route.addrs.raft).map_or(0, |(_, port)| port);
        let leader = follows.get(node).map(|n| node_id(view, *n));
        let role = if leader.is_some() { "slave" } else { "master" };
        let (before, after) = match (*node == view.this, route.live) {
            (true, _) => ("myself,", ""),
            (false, true) => ("", ""),
            (false, false) => ("", ",fail"),
        };
        let link = if route.live { "connected" } else { "disconnected" };
        let (id, leader, epoch) = (node_id(view, *node), leader.as_deref().unwrap_or("-"), view.epoch);
        let _ = write!(text, "{id} {host}:{port}@{bus} {before}{role}{after} {leader} 0 0 {epoch} {link}");
        for shard in owned.get(node).into_iter().flatten() {
            match (shard.range.start, shard.range.end - 1) {
                (first, last) if first == last => write!(text, " {first}"),
                (first, last) => write!(text, " {first}-{last}"),
            }
            .unwrap_or_default();
        }
        text.push('\n');
    }
    text
}

pub(crate) fn info(view: &RoutingView) -> String {
    let led = |r: &&ShardRoute| r.leader.is_some();
    let assigned: usize = view.shards.iter().map(|r| r.range.len()).sum();
    let ok: usize = view.shards.iter().filter(led).map(|r| r.range.len()).sum();
    let size = view.shards.iter().filter_map(|r| r.leader).collect::<BTreeSet<_>>().len();
    let state = if ok == usize::from(SLOT_COUNT) { "ok" } else { "fail" };
    let known = view.nodes.len();
    format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{assigned}\r\ncluster_slots_ok:{ok}\r\n\
         cluster_slots_pfail:{}\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{known}\r\ncluster_size:{size}\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\ncluster_stats_messages_sent:0\r\n\
         cluster_stats_messages_received:0\r\n",
        assigned - ok,
        epoch = view.epoch,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::testing::{three_shards, view_of, written};
    use crema_core::Epoch;

    fn local() -> SocketAddr {
        "192.0.2.9:7379".parse().unwrap()
    }

    #[test]
    fn addresses() {
        assert_eq!(split("a.example:80"), Some(("a.example", 80)));
        assert_eq!(split("[::1]:80"), Some(("::1", 80)));
        for bad in ["", "a", ":80", "a:", "a:99999"] {
            assert_eq!(split(bad), None, "{bad}");
        }
        let mut view = three_shards();
        let mut at = |node: u64, cluster: Option<&str>, raft: &str| {
            let addrs = &mut view.nodes.get_mut(&NodeId(node)).unwrap().addrs;
            addrs.redis_cluster = cluster.map(str::to_owned);
            addrs.raft = raft.to_owned();
            endpoint(&view, NodeId(node), local()).map(|e| format!("{} {}", e.host, e.port))
        };
        assert_eq!(at(2, Some("10.0.0.2:7379"), "x:1").as_deref(), Some("10.0.0.2 7379"));
        assert_eq!(at(2, Some("0.0.0.0:7379"), "10.1.1.1:9001").as_deref(), Some("10.1.1.1 7379"));
        assert_eq!(at(2, Some("[::]:7379"), "0.0.0.0:9001").as_deref(), Some("192.0.2.9 7379"));
        assert_eq!(at(1, Some("0.0.0.0:7379"), "10.1.1.1:9001").as_deref(), Some("192.0.2.9 7379"), "this node");
        assert_eq!(at(2, None, "x:1"), None);
        assert_eq!(endpoint(&view, NodeId(9), local()), None);
    }

    #[test]
    fn the_rust_client_gets_no_loopback_address_of_another_machine() {
        let loopback = "127.0.0.1:6379".parse().unwrap();
        for (raft, reached, is_named) in
            [("127.0.0.1:1", loopback, true), ("10.0.0.2:1", loopback, false), ("[::1]:1", local(), false)]
        {
            let mut view = three_shards();
            let addrs = &mut view.nodes.get_mut(&NodeId(2)).unwrap().addrs;
            (addrs.redis, addrs.raft) = (Some("127.0.0.1:6380".to_owned()), raft.to_owned());
            assert_eq!(leader_map(&view, [reached; 2]).addrs.iter().any(|(node, _)| *node == 2), is_named, "{raft}");
        }
    }

    #[test]
    fn every_slot_is_named_with_its_leader_first() {
        let view = three_shards();
        let text = written(|out| slots(out, Proto::Resp2, &view, local()));
        let id = |n| node_id(&view, NodeId(n));
        let node = |n: u64| format!("*4\r\n$8\r\n10.0.0.{n}\r\n:{}\r\n$40\r\n{}\r\n*0\r\n", 7378 + n, id(n));
        let wanted = format!(
            "*3\r\n*3\r\n:0\r\n:5461\r\n{}*3\r\n:5462\r\n:10922\r\n{}*3\r\n:10923\r\n:16383\r\n{}",
            node(1),
            node(2),
            node(3)
        );
        assert_eq!(text, wanted);
        assert_eq!(id(1).len(), 40);
        // Two nodes lead nothing, so they are replicas.
        let one = view_of(&[(0, 16384)]);
        let text = written(|out| slots(out, Proto::Resp2, &one, local()));
        assert_eq!(text, format!("*1\r\n*5\r\n:0\r\n:16383\r\n{}{}{}", node(1), node(2), node(3)));
        let text = written(|out| shards(out, Proto::Resp3, &one, local()));
        let start = "*1\r\n%2\r\n$5\r\nslots\r\n*2\r\n:0\r\n:16383\r\n$5\r\nnodes\r\n*3\r\n%7\r\n$2\r\nid\r\n$40\r\n";
        assert!(text.starts_with(start), "{text}");
        assert_eq!((text.matches("$6\r\nmaster").count(), text.matches("$7\r\nreplica").count()), (1, 2));
        let lines = nodes(&one, local());
        let lines: Vec<&str> = lines.lines().collect();
        assert!(lines[0].ends_with("myself,master - 0 0 7 connected 0-16383"));
        assert!(lines[1].ends_with(&format!(" slave {} 0 0 7 connected", id(1))), "{}", lines[1]);
    }

    #[test]
    fn a_primary_has_one_entry_for_all_its_shards() {
        let mut view = three_shards();
        view.shards[2].leader = view.shards[0].leader;
        let text = written(|out| shards(out, Proto::Resp3, &view, local()));
        let start = "*2\r\n%2\r\n$5\r\nslots\r\n*4\r\n:0\r\n:5461\r\n:10923\r\n:16383\r\n";
        assert!(text.starts_with(start), "{text}");
    }

    #[test]
    fn no_node_is_both_primary_and_replica() {
        for view in [three_shards(), view_of(&[(0, 8192), (8192, 16384)]), view_of(&[(0, 16384)])] {
            let arcs = named(&view, local());
            let primaries: BTreeSet<NodeId> = arcs.iter().map(|(_, nodes)| nodes[0].0).collect();
            let replicas: BTreeSet<NodeId> = arcs.iter().flat_map(|(_, nodes)| &nodes[1..]).map(|(n, _)| *n).collect();
            assert!(primaries.is_disjoint(&replicas));
            assert_eq!(primaries.len() + replicas.len(), 3, "all nodes are listed");
        }
    }

    #[test]
    fn a_shard_without_a_leader_is_still_named() {
        let mut view = three_shards();
        view.shards[1].leader = None;
        view.nodes.get_mut(&NodeId(2)).unwrap().live = false;
        let text = nodes(&view, local());
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 3);
        assert!(
            lines[0].ends_with("10.0.0.1:7379@9001 myself,master - 0 0 7 connected 0-5461 5462-10922"),
            "{}",
            lines[0]
        );
        let down = format!("10.0.0.2:7380@9002 slave,fail {} 0 0 7 disconnected", node_id(&view, NodeId(1)));
        assert!(lines[1].ends_with(&down), "{}", lines[1]);
        assert!(lines[2].ends_with("10.0.0.3:7381@9003 master - 0 0 7 connected 10923-16383"), "{}", lines[2]);
        assert!(
            info(&view).starts_with("cluster_state:fail\r\ncluster_slots_assigned:16384\r\ncluster_slots_ok:10923\r\n")
        );
        let slots = written(|out| slots(out, Proto::Resp2, &view, local()));
        assert!(slots.contains("*3\r\n:5462\r\n:10922\r\n*4\r\n$8\r\n10.0.0.1"), "node 1 holds it, node 2 is down");
    }

    #[test]
    fn leaders_without_a_cluster_listener_are_not_named() {
        let mut view = three_shards();
        view.nodes.get_mut(&NodeId(2)).unwrap().addrs.redis_cluster = None;
        let text = nodes(&view, local());
        assert_eq!(text.lines().count(), 2);
        assert!(text.lines().next().unwrap().ends_with(" 0-5461 5462-10922"));
    }

    #[test]
    fn info_says_ok_when_every_shard_is_led() {
        let view = three_shards();
        let text = info(&view);
        for line in ["cluster_state:ok", "cluster_slots_ok:16384", "cluster_known_nodes:3", "cluster_size:3"] {
            assert!(text.lines().any(|l| l == line), "{line}");
        }
        let empty = RoutingView::default();
        assert!(info(&empty).starts_with("cluster_state:fail\r\ncluster_slots_assigned:0\r\n"));
        assert_eq!(written(|out| slots(out, Proto::Resp2, &empty, local())), "*0\r\n");
        assert_eq!(nodes(&empty, local()), "");
        assert_eq!(view.epoch, Epoch(7));
    }
}
