//! Discovery by gossip.
//!
//! Gossip finds nodes and detects failures. It does not decide which nodes vote, so a wrong view cannot harm the data.

use crate::embed::{NodeId, ShardId};
use crate::http::bodies::MemberBody;
use crate::net::address::{port_of, socket_addr};
use crate::node::config::{GossipOptions, GossipTuning};
use crema_gossip::{MemberEvent, SeedAddr};
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::time::Instant;

/// The default gossip port is the Raft port minus this.
pub const GOSSIP_PORT_BELOW_RAFT: u16 = 1000;
/// The metadata entry that contains [`MemberlistConfig::node_name`].
pub const NAME_KEY: &str = "name";
/// For all names in one list of members.
pub(crate) const LOOKUP_LIMIT: Duration = Duration::from_secs(2);

/// How a node finds other nodes by gossip. [`crate::DistributedCache::new`] checks it.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct MemberlistConfig {
    /// Whether to use gossip. Default: false. Without gossip, the node ignores the other fields.
    pub enabled: bool,
    /// The address for gossip, TCP. Default: the Raft address with its port minus 1000.
    pub bind_addr: Option<SocketAddr>,
    /// The gossip address that other nodes use. Set it behind NAT, or if `bind_addr` is `0.0.0.0`.
    ///
    /// Default: `bind_addr`, or the IP address of the Raft address if `bind_addr` is `0.0.0.0`. If the Raft address is
    /// `0.0.0.0`, other nodes use this IP address for Raft too.
    pub advertise_addr: Option<SocketAddr>,
    /// Gossip addresses of some other nodes, at most 64. One that answers is enough. Default: the addresses of the seed
    /// nodes, with their Raft ports minus 1000.
    pub seed_addrs: Vec<SeedAddr>,
    /// A name for people. Other nodes see it as [`Member::name`].
    pub node_name: Option<String>,
    /// What happens when a node is discovered or fails.
    pub peer_management: PeerManagementConfig,
    /// Description of this node for other nodes: at most 32 entries of printable ASCII. Names have at most 64 bytes,
    /// and values at most 1024.
    pub metadata: BTreeMap<String, String>,
    /// Intervals and timeouts of gossip.
    pub tuning: GossipTuning,
}

impl MemberlistConfig {
    /// Enables gossip at `bind_addr`.
    pub fn new(bind_addr: SocketAddr) -> Self {
        MemberlistConfig { enabled: true, bind_addr: Some(bind_addr), ..MemberlistConfig::default() }
    }

    /// Replaces the seeds.
    pub fn with_seeds(mut self, seeds: Vec<SeedAddr>) -> Self {
        self.seed_addrs = seeds;
        self
    }

    /// Adds or replaces a metadata entry.
    pub fn with_metadata(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.metadata.insert(name.into(), value.into());
        self
    }

    /// Sets [`MemberlistConfig::advertise_addr`].
    pub fn with_advertise_addr(mut self, addr: SocketAddr) -> Self {
        self.advertise_addr = Some(addr);
        self
    }

    /// Sets the name of the node.
    pub fn with_node_name(mut self, name: impl Into<String>) -> Self {
        self.node_name = Some(name.into());
        self
    }

    /// Sets [`MemberlistConfig::peer_management`].
    pub fn with_peer_management(mut self, peer_management: PeerManagementConfig) -> Self {
        self.peer_management = peer_management;
        self
    }

    /// Sets intervals and timeouts of gossip.
    pub fn with_tuning(mut self, tuning: GossipTuning) -> Self {
        self.tuning = tuning;
        self
    }
}

/// What happens when a node is discovered or fails. By default, the voters stay the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerManagementConfig {
    /// Connects to every discovered node. Default: true. Otherwise only to seed nodes and to voters.
    pub auto_add_peers: bool,
    /// Stops connecting to a failed node until gossip finds it again. Does not affect seed nodes and registered nodes.
    /// Default: false.
    pub auto_remove_peers: bool,
    /// Makes a discovered node a voter after [`crate::CacheConfig::with_auto_voters_after`], unless
    /// [`crate::DistributedCache::remove_peer`] has removed it. Default: false.
    ///
    /// **Do not set this in production**: data may then move while the network has problems. Needs `auto_add_peers`.
    /// Use the same value on all nodes.
    pub auto_add_voters: bool,
    /// Removes a voter that does not answer for the time of [`crate::CacheConfig::with_auto_voters_after`], but never a
    /// majority, and only if the other nodes can take all its replicas. Default: false. **Do not set this in
    /// production** either.
    pub auto_remove_voters: bool,
}

impl Default for PeerManagementConfig {
    fn default() -> Self {
        PeerManagementConfig {
            auto_add_peers: true,
            auto_remove_peers: false,
            auto_add_voters: false,
            auto_remove_voters: false,
        }
    }
}

/// Discovery for one node. Pass it to [`crate::CacheConfig::with_cluster_discovery`].
#[derive(Clone, Debug)]
pub struct MemberlistDiscovery {
    node_id: NodeId,
    raft_addr: SocketAddr,
    config: MemberlistConfig,
    seed_nodes: Vec<(NodeId, SocketAddr)>,
}

impl MemberlistDiscovery {
    /// Use the same id and Raft address as in [`crate::CacheConfig`].
    ///
    /// The node connects to `seed_nodes` from the start. To create the cluster together with them, also list them in
    /// [`crate::CacheConfig::with_seed_nodes`].
    pub fn new(
        node_id: NodeId,
        raft_addr: SocketAddr,
        config: &MemberlistConfig,
        seed_nodes: &[(NodeId, SocketAddr)],
    ) -> Self {
        MemberlistDiscovery { node_id, raft_addr, config: config.clone(), seed_nodes: seed_nodes.to_vec() }
    }

    /// The configuration.
    pub fn config(&self) -> &MemberlistConfig {
        &self.config
    }

    pub(crate) fn seed_nodes(&self) -> &[(NodeId, SocketAddr)] {
        &self.seed_nodes
    }

    /// Derives missing addresses. `peers` are the configured nodes. `None` if gossip is off.
    pub(crate) fn resolve(
        &self,
        node_id: NodeId,
        raft_addr: SocketAddr,
        peers: &[(NodeId, SocketAddr)],
    ) -> Result<Option<GossipSetup>, String> {
        if (self.node_id, self.raft_addr) != (node_id, raft_addr) {
            return Err(format!(
                "the discovery is for node {} at {}, but this is node {node_id} at {raft_addr}: set the same values",
                self.node_id, self.raft_addr
            ));
        }
        let config = &self.config;
        let PeerManagementConfig { auto_add_peers, auto_remove_peers, auto_add_voters, auto_remove_voters } =
            config.peer_management;
        if !config.enabled {
            return Ok(None);
        }
        if auto_add_voters && !auto_add_peers {
            return Err(
                "auto_add_voters needs auto_add_peers, because nodes cannot join without a connection: set both, or \
                        use add_peer"
                    .to_owned(),
            );
        }
        let bind = match config.bind_addr {
            Some(addr) => addr,
            None => gossip_addr(raft_addr).map_err(|e| format!("{e}: set bind_addr"))?,
        };
        let advertise = match config.advertise_addr {
            Some(addr) => addr,
            None if bind.ip().is_unspecified() => SocketAddr::new(raft_addr.ip(), bind.port()),
            None => bind,
        };
        if advertise.ip().is_unspecified() {
            return Err(format!(
                "other nodes cannot connect to {advertise}: set advertise_addr to an address of this machine"
            ));
        }
        let seeds = if config.seed_addrs.is_empty() {
            let derived = peers.iter().map(|(_, addr)| gossip_addr(*addr).map(SeedAddr::from));
            derived.collect::<Result<_, _>>().map_err(|e| format!("{e}: set seed_addrs"))?
        } else {
            config.seed_addrs.clone()
        };
        let mut metadata = config.metadata.clone();
        if let Some(name) = &config.node_name
            && metadata.insert(NAME_KEY.to_owned(), name.clone()).is_some_and(|other| other != *name)
        {
            return Err(format!(
                "node_name is also the metadata entry {NAME_KEY:?}, which has another value: set only one of them"
            ));
        }
        let raft_host = config.advertise_addr.map(|addr| addr.ip()).filter(|_| raft_addr.ip().is_unspecified());
        let options =
            GossipOptions { advertise: Some(advertise), auto_add_peers, auto_remove_peers, tuning: config.tuning };
        let auto_voters = (auto_add_voters, auto_remove_voters);
        Ok(Some(GossipSetup { bind, seeds, metadata, raft_host, options, auto_voters }))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct GossipSetup {
    pub(crate) bind: SocketAddr,
    pub(crate) seeds: Vec<SeedAddr>,
    pub(crate) metadata: BTreeMap<String, String>,
    /// For other nodes, if Raft listens on all interfaces.
    pub(crate) raft_host: Option<IpAddr>,
    pub(crate) options: GossipOptions,
    pub(crate) auto_voters: (bool, bool),
}

/// Port 0 stays 0.
fn gossip_addr(raft: SocketAddr) -> Result<SocketAddr, String> {
    match raft.port() {
        0 => Ok(raft),
        port if port > GOSSIP_PORT_BELOW_RAFT => Ok(SocketAddr::new(raft.ip(), port - GOSSIP_PORT_BELOW_RAFT)),
        _ => Err(format!(
            "the default gossip port is the Raft port minus {GOSSIP_PORT_BELOW_RAFT}, which does not exist for {raft}"
        )),
    }
}

/// The state of a member, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MemberState {
    /// The node answers.
    Alive,
    /// The node has not answered for a while.
    Suspect,
    /// The node counts as failed.
    Dead,
    /// The node has left on purpose.
    Left,
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The id.
    pub node_id: NodeId,
    /// The Raft address. `0.0.0.0` if the node announces a host name that cannot be resolved.
    pub raft_addr: SocketAddr,
    /// The state.
    pub state: MemberState,
    /// See [`MemberlistConfig::node_name`].
    pub name: Option<String>,
    /// The gossip address. `None` without gossip.
    pub gossip_addr: Option<SocketAddr>,
    /// The description, including the name. Without gossip, only this node has one.
    pub metadata: BTreeMap<String, String>,
    /// The incarnation in hexadecimal. It changes when the node restarts without its log.
    pub incarnation: String,
    /// Whether the node may hold replicas and vote.
    pub voter: bool,
    /// Whether this node is connected to it.
    pub connected: bool,
}

impl Member {
    pub(crate) async fn of(body: MemberBody, until: Instant) -> Member {
        let gossip_addr: Option<SocketAddr> = body.gossip_addr.and_then(|addr| addr.parse().ok());
        let raft_addr = match socket_addr(&body.raft_addr, gossip_addr) {
            Some(addr) => addr,
            None => resolve_name(&body.raft_addr, until).await,
        };
        Member {
            node_id: body.node_id,
            raft_addr,
            state: match body.state.as_str() {
                "alive" => MemberState::Alive,
                "suspect" => MemberState::Suspect,
                "left" => MemberState::Left,
                _ => MemberState::Dead,
            },
            name: body.metadata.get(NAME_KEY).cloned(),
            gossip_addr,
            metadata: body.metadata,
            incarnation: body.incarnation,
            voter: body.voter,
            connected: body.connected,
        }
    }
}

async fn resolve_name(text: &str, until: Instant) -> SocketAddr {
    let found = tokio::time::timeout_at(until, tokio::net::lookup_host(text)).await;
    let first = found.ok().and_then(Result::ok).and_then(|mut addrs| addrs.next());
    first.unwrap_or_else(|| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port_of(text))))
}

/// A membership change, as this node sees it. Each node first joins. Then it can have updates, fail and leave. After
/// that, it can join again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberlistEvent {
    /// The node is alive, for the first time or again.
    NodeJoin {
        /// The node.
        node_id: NodeId,
        /// Its Raft address.
        raft_addr: SocketAddr,
    },
    /// The node has left on purpose.
    NodeLeave {
        /// The node.
        node_id: NodeId,
    },
    /// The node has not answered for too long.
    NodeFailed {
        /// The node.
        node_id: NodeId,
    },
    /// The node has a new address.
    NodeUpdate {
        /// The node.
        node_id: NodeId,
        /// Its new Raft address.
        new_addr: SocketAddr,
    },
}

impl From<MemberEvent> for MemberlistEvent {
    /// A text that is not an address becomes `0.0.0.0`.
    fn from(event: MemberEvent) -> Self {
        let addr = |text: String| {
            socket_addr(&text, None).unwrap_or_else(|| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port_of(&text))))
        };
        match event {
            MemberEvent::Join { node, raft_addr } => {
                MemberlistEvent::NodeJoin { node_id: node.0, raft_addr: addr(raft_addr) }
            }
            MemberEvent::Leave { node } => MemberlistEvent::NodeLeave { node_id: node.0 },
            MemberEvent::Failed { node } => MemberlistEvent::NodeFailed { node_id: node.0 },
            MemberEvent::Update { node, raft_addr } => {
                MemberlistEvent::NodeUpdate { node_id: node.0, new_addr: addr(raft_addr) }
            }
        }
    }
}

/// Membership events. A receiver that is about 4000 events behind gets at most one event per node instead. The
/// resulting state is the same.
#[derive(Debug)]
pub struct EventReceiver {
    events: crema_gossip::EventReceiver,
}

impl EventReceiver {
    pub(crate) fn new(events: crema_gossip::EventReceiver) -> Self {
        EventReceiver { events }
    }

    /// `None` after the last event of a stopped node. Cancel-safe.
    pub async fn recv(&mut self) -> Option<MemberlistEvent> {
        self.events.recv().await.map(MemberlistEvent::from)
    }

    /// Returns the next event, if there is one.
    pub fn try_recv(&mut self) -> Option<MemberlistEvent> {
        self.events.try_recv().map(MemberlistEvent::from)
    }
}

/// A node's description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftNodeMetadata {
    /// The node.
    pub node_id: NodeId,
    /// Its Raft address.
    pub raft_addr: SocketAddr,
    /// Its metadata.
    pub custom_metadata: HashMap<String, String>,
}

impl From<&Member> for RaftNodeMetadata {
    fn from(member: &Member) -> Self {
        RaftNodeMetadata {
            node_id: member.node_id,
            raft_addr: member.raft_addr,
            custom_metadata: member.metadata.clone().into_iter().collect(),
        }
    }
}

/// The leader of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardLeaderInfo {
    /// The shard.
    pub shard_id: ShardId,
    /// `None` if it is unknown.
    pub leader: Option<NodeId>,
    /// The Raft term of the leader.
    pub term: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::NodeId as Id;

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn resolve(raft: &str, config: MemberlistConfig, peers: &[(NodeId, SocketAddr)]) -> Result<GossipSetup, String> {
        let discovery = MemberlistDiscovery::new(1, addr(raft), &config, peers);
        discovery.resolve(1, addr(raft), peers).map(|setup| setup.expect("enabled"))
    }

    fn enabled() -> MemberlistConfig {
        MemberlistConfig { enabled: true, ..MemberlistConfig::default() }
    }

    #[test]
    fn defaults_match_the_documentation() {
        let config = MemberlistConfig::default();
        assert!(!config.enabled && config.seed_addrs.is_empty() && config.metadata.is_empty());
        assert_eq!((config.bind_addr, config.advertise_addr, &config.node_name), (None, None, &None));
        let peers = PeerManagementConfig::default();
        assert!(peers.auto_add_peers);
        assert!(!peers.auto_remove_peers && !peers.auto_add_voters && !peers.auto_remove_voters);
        let discovery = MemberlistDiscovery::new(1, addr("127.0.0.1:9001"), &config, &[]);
        assert_eq!(discovery.resolve(1, addr("127.0.0.1:9001"), &[]), Ok(None), "off unless enabled");
        let built = MemberlistConfig::new(addr("127.0.0.1:8001"))
            .with_metadata("rack", "1")
            .with_metadata("rack", "2")
            .with_advertise_addr(addr("127.0.0.2:8001"));
        assert!(built.enabled);
        assert_eq!(
            (built.bind_addr, built.advertise_addr),
            (Some(addr("127.0.0.1:8001")), Some(addr("127.0.0.2:8001")))
        );
        assert_eq!(built.metadata["rack"], "2");
    }

    #[test]
    fn tuning_defaults_match_the_gossip_crate() {
        let bind = addr("127.0.0.1:8001");
        let defaults = crema_gossip::GossipConfig::new(Id(1), crema_core::Incarnation(1), "127.0.0.1:9001", "c", bind);
        let mut tuned = defaults.clone();
        GossipTuning::default().apply(&mut tuned);
        assert_eq!(format!("{tuned:?}"), format!("{defaults:?}"));
    }

    #[test]
    fn gossip_addresses_are_derived_from_raft_addresses() {
        let peers = [(2, addr("127.0.0.1:9002")), (3, addr("10.0.0.3:9003"))];
        let setup = resolve("127.0.0.1:9001", enabled(), &peers).unwrap();
        assert_eq!(setup.bind, addr("127.0.0.1:8001"));
        assert_eq!(setup.options.advertise, Some(setup.bind));
        assert_eq!(setup.seeds, [addr("127.0.0.1:8002").into(), addr("10.0.0.3:8003").into()]);
        assert_eq!(setup.raft_host, None);
        assert_eq!(resolve("127.0.0.1:0", enabled(), &[]).unwrap().bind, addr("127.0.0.1:0"));
        let named = MemberlistConfig {
            bind_addr: Some(addr("127.0.0.1:7")),
            seed_addrs: vec!["crema-headless:8000".parse().unwrap()],
            ..enabled()
        };
        let setup = resolve("127.0.0.1:9001", named, &[(2, addr("127.0.0.1:1"))]).unwrap();
        assert_eq!((setup.bind, setup.seeds), (addr("127.0.0.1:7"), vec!["crema-headless:8000".parse().unwrap()]));
    }

    #[test]
    fn a_node_on_all_interfaces_announces_an_address_that_others_can_reach() {
        let everywhere = MemberlistConfig { bind_addr: Some(addr("0.0.0.0:8000")), ..enabled() };
        let setup = resolve("10.0.0.5:9000", everywhere.clone(), &[]).unwrap();
        assert_eq!((setup.bind, setup.options.advertise), (addr("0.0.0.0:8000"), Some(addr("10.0.0.5:8000"))));
        let public = everywhere.clone().with_advertise_addr(addr("203.0.113.10:8000"));
        let setup = resolve("10.0.0.5:9000", public.clone(), &[]).unwrap();
        assert_eq!((setup.options.advertise, setup.raft_host), (Some(addr("203.0.113.10:8000")), None));
        let setup = resolve("0.0.0.0:9000", public, &[]).unwrap();
        assert_eq!(setup.raft_host, Some("203.0.113.10".parse().unwrap()));
        let error = resolve("0.0.0.0:9000", everywhere, &[]).unwrap_err();
        assert!(error.contains("set advertise_addr"), "{error}");
    }

    #[test]
    fn invalid_settings_are_refused_with_advice() {
        let named = enabled().with_node_name("a").with_metadata("name", "b");
        for (raft, config, peers, part) in [
            ("127.0.0.1:1000", enabled(), vec![], "set bind_addr"),
            ("127.0.0.1:9001", enabled(), vec![(2, addr("127.0.0.1:999"))], "set seed_addrs"),
            ("127.0.0.1:9001", named, vec![], "node_name"),
        ] {
            let error = resolve(raft, config, &peers).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
        let same = enabled().with_node_name("a").with_metadata("name", "a");
        assert_eq!(resolve("127.0.0.1:9001", same, &[]).unwrap().metadata["name"], "a");
        let discovery = MemberlistDiscovery::new(2, addr("127.0.0.1:9002"), &enabled(), &[]);
        let error = discovery.resolve(1, addr("127.0.0.1:9001"), &[]).unwrap_err();
        assert!(error.contains("node 2 at 127.0.0.1:9002") && error.contains("1 at 127.0.0.1:9001"), "{error}");
    }

    fn body() -> MemberBody {
        MemberBody {
            node_id: 2,
            state: "suspect".to_owned(),
            raft_addr: "10.0.0.2:9002".to_owned(),
            voter: true,
            incarnation: "ab".to_owned(),
            registered: None,
            metadata: BTreeMap::from([("name".to_owned(), "b".to_owned()), ("zone".to_owned(), "z".to_owned())]),
            connected: false,
            draining: false,
            gossip_addr: Some("10.0.0.9:8002".to_owned()),
            redis_addr: None,
            redis_cluster_addr: None,
            sentinel_addr: None,
            http_addr: None,
            version: None,
            commit: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn members_have_addresses_even_if_they_announce_names() {
        let soon = Instant::now() + LOOKUP_LIMIT;
        let member = Member::of(body(), soon).await;
        assert_eq!((member.node_id, member.raft_addr, member.state), (2, addr("10.0.0.2:9002"), MemberState::Suspect));
        assert_eq!((member.name.as_deref(), member.gossip_addr), (Some("b"), Some(addr("10.0.0.9:8002"))));
        let metadata = RaftNodeMetadata::from(&member);
        assert_eq!(
            (metadata.node_id, metadata.raft_addr, &metadata.custom_metadata["zone"][..]),
            (2, member.raft_addr, "z")
        );
        let named = MemberBody { raft_addr: "crema-2.crema:9002".to_owned(), ..body() };
        assert_eq!(Member::of(named, soon).await.raft_addr, addr("10.0.0.9:9002"), "the IP address of gossip");
        let loopback = MemberBody { raft_addr: "localhost:9002".to_owned(), gossip_addr: None, ..body() };
        let found = Member::of(loopback, soon).await.raft_addr;
        assert!(found.ip().is_loopback() && found.port() == 9002, "{found}");
        for (state, expected) in
            [("alive", MemberState::Alive), ("dead", MemberState::Dead), ("left", MemberState::Left)]
        {
            assert_eq!(Member::of(MemberBody { state: state.to_owned(), ..body() }, soon).await.state, expected);
        }
    }

    #[test]
    fn a_slow_receiver_gets_a_short_summary() {
        use crema_gossip::events::{EventHub, MAX_QUEUED_EVENTS};
        let hub = EventHub::default();
        let at = |port: u16| format!("127.0.0.1:{port}");
        let join = |n, port| MemberEvent::Join { node: Id(n), raft_addr: at(port) };
        let (mut fast, mut slow) = (EventReceiver::new(hub.subscribe()), EventReceiver::new(hub.subscribe()));
        hub.publish(&[join(1, 1), join(2, 2), join(3, 3)]);
        let mut received = 0;
        for port in 10..=10 + MAX_QUEUED_EVENTS as u16 {
            hub.publish(&[MemberEvent::Update { node: Id(2), raft_addr: at(port) }]);
            received += std::iter::from_fn(|| fast.try_recv()).count();
        }
        hub.publish(&[MemberEvent::Failed { node: Id(3) }]);
        assert_eq!(received, 3 + 1 + MAX_QUEUED_EVENTS, "a slow receiver does not affect others");
        let summary: Vec<_> = std::iter::from_fn(|| slow.try_recv()).collect();
        assert!(summary.len() < 10, "{summary:?}");
        let moved = summary.iter().rev().find_map(|event| match event {
            MemberlistEvent::NodeJoin { node_id: 2, raft_addr: addr }
            | MemberlistEvent::NodeUpdate { node_id: 2, new_addr: addr } => Some(addr.port()),
            _ => None,
        });
        assert_eq!(moved, Some(10 + MAX_QUEUED_EVENTS as u16));
        assert!(summary.contains(&MemberlistEvent::NodeJoin { node_id: 1, raft_addr: addr("127.0.0.1:1") }));
    }

    #[test]
    fn gossip_events_become_the_documented_events() {
        let (node, raft_addr) = (Id(2), "127.0.0.1:9002".to_owned());
        let at = addr("127.0.0.1:9002");
        let event = |event: MemberEvent| MemberlistEvent::from(event);
        assert_eq!(
            event(MemberEvent::Join { node, raft_addr: raft_addr.clone() }),
            MemberlistEvent::NodeJoin { node_id: 2, raft_addr: at }
        );
        assert_eq!(
            event(MemberEvent::Update { node, raft_addr }),
            MemberlistEvent::NodeUpdate { node_id: 2, new_addr: at }
        );
        assert_eq!(event(MemberEvent::Leave { node }), MemberlistEvent::NodeLeave { node_id: 2 });
        assert_eq!(event(MemberEvent::Failed { node }), MemberlistEvent::NodeFailed { node_id: 2 });
    }
}
