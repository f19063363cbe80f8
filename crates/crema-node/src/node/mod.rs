//! One running node: starts all its parts, connects them and stops them.
//!
//! **Deprecated** for other crates: use [`DistributedCache`](crate::DistributedCache) and [`crate::StartError`].
//!
//! ```text
//!   start:  bind every address -> gossip -> peers -> driver(Host) -> RESP listeners -> HTTP -> background tasks
//!
//!   gossip <--------------> driver and peers: see `gossip`
//!   driver --view-------> address book --> peers        (on the driver's thread, so it must not block)
//!   driver --NodeEvent--> Failure: fenced, wrong configuration, node id in use, driver panicked
//!
//!   stop:   drain until no shard needs this node, at most `stop_grace` -> RESP and embedding API finish
//!           -> gossip says "left" -> driver and peers stop -> HTTP stops
//! ```
//!
//! A node first binds all addresses, because others connect when it announces itself. A stopping node forwards client
//! requests until its listeners close.

use crate::disk::{DataDir, LogStats};
use crate::driver::client::{Client, Stopped};
use crate::driver::core_thread::CoreThread;
use crate::driver::host::NodeHost;
use crate::driver::storage::{Opened, Storage};
use crate::driver::{Driver, DriverHandle, Input, Recover};
use crate::http::auth::Auth;
use crate::http::bodies::{MemberBody, name_shards};
use crate::http::handlers::router;
use crate::http::metrics;
use crate::http::metrics::Metrics;
use crate::http::server::AdminServer;
use crate::http::sites::Sites;
use crate::http::source::{Facts, members_body, not_ready};
use crate::http::tunnel::Tunnels;
use crate::net::credentials::ClusterSecret;
use crate::net::credentials::Secret;
use crate::net::tls::ClientTls;
use crate::node::address_book::{AddressBook, Placed, update_addresses};
use crate::node::bind::{Bound, advertised, advertised_ip, bind, reason};
use crate::node::certificates::{Certificates, follow_files};
use crate::node::directories::{open_state, open_storage, random};
use crate::node::gossip::{GossipContext, Membership};
use crate::node::status::{DRIVER_ANSWER, Watch};
use crate::node::tasks::{
    KEY_FILE_CHECK_INTERVAL, follow_callers, follow_events, follow_memory, follow_sentinels, follow_shared,
    superseded_timeout, watch_registration,
};
use crate::observe::cluster::Cluster;
use crate::peers::end_report::EndReports;
use crate::peers::{PeerOptions, Peers, PeersConfig, PeersHandle};
use crate::resp::commands::sentinel::announce_switches;
use crate::resp::commands::watch::end_watches;
use crate::resp::listener::Listener;
use crate::resp::outage::close_subscribers;
use crate::resp::shared::watches::NodeWatches;
use crate::resp::shortage::relieve;
use crate::resp::{FrontConfig, ListenerKind, Server, ServerHandle};
use crate::users::{AclFile, Users};
use crema_core::version::CLUSTER_VERSION;
use crema_core::{ClusterUuid, Incarnation, NodeId, Process, ShardId};
use crema_gossip::events::EventHub;
use crema_gossip::secure::Security;
use crema_gossip::secure::clients::OwnCertificate;
use crema_gossip::{EventReceiver, GossipConfig, GossipError, KeyRing, Member};
use crema_shard::{ClientMemory, HostConfig, NodeAddrs, RecoverResult, Timing, VoterResult};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OnceCell, watch};
use tokio::task::{AbortHandle, JoinHandle};

mod address_book;
pub(crate) mod bind;
mod certificates;
pub(crate) mod config;
mod copies;
pub(crate) mod directories;
pub(crate) mod gossip;
pub(crate) mod memory;
mod observer;
mod parts;
mod status;
mod tasks;
mod traces;

use config::gossip_config;
pub use config::{BindAddrs, GossipOptions, NodeConfig};
use parts::{front_config, metric_sources, start_gossip, timing, view_hook};

const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long a node that stops waits for shards to take its last confirmations.
const WAITS_END: Duration = Duration::from_secs(1);
pub(crate) const RESP_DRAIN: Duration = Duration::from_secs(3);
const TASKS_END: Duration = Duration::from_secs(2);
/// The other nodes of a cluster dial a lost node with pauses of up to 1.25 s.
const LISTEN_ON_LOOPBACK: Duration = Duration::from_millis(1_500);
/// On a network, each attempt can also take 2 s.
const LISTEN_ON_NETWORK: Duration = Duration::from_secs(4);
/// Encoding a chunk of this size takes a fraction of a millisecond.
const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Why a node did not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error("{0}")]
    Invalid(String),
    /// An address cannot be bound. Free the port or configure another address.
    #[error("{key} {addr} cannot be bound: {reason}")]
    Bind {
        /// The configuration key.
        key: &'static str,
        /// The address.
        addr: SocketAddr,
        /// The cause.
        reason: String,
    },
    /// The call was made outside a tokio runtime.
    #[error("a node needs a tokio runtime: call this from an async function under #[tokio::main] or Runtime::block_on")]
    NoRuntime,
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

/// Why a running node ended without a call to [`Node::shutdown`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// One sentence for the operator.
    pub reason: String,
    /// If true, a restart would fail in the same way.
    pub is_configuration: bool,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// [`Node::shutdown`] stops the node gracefully. Dropping the last clone stops it at once.
#[derive(Clone, Debug)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    config: NodeConfig,
    certificates: Certificates,
    addresses: Vec<(&'static str, SocketAddr)>,
    watch: Arc<Watch>,
    peers: PeersHandle,
    book: Arc<Mutex<AddressBook>>,
    /// Without gossip there are no events.
    events: Arc<EventHub>,
    front: Arc<FrontConfig>,
    servers: Mutex<Vec<ServerHandle>>,
    admin: Mutex<Option<AdminServer>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    /// The task that holds [`StopCore`].
    alive: AbortHandle,
    skip_drain: watch::Sender<bool>,
    /// See [`Node::shutdown_with`].
    stopped: OnceCell<Vec<ShardId>>,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({})", self.config.node_id)
    }
}

impl Node {
    /// Returns when the addresses are bound and the tasks run. The cluster may still be forming.
    ///
    /// Needs a tokio runtime with I/O and time enabled.
    pub async fn start(config: NodeConfig) -> Result<Node, StartError> {
        if tokio::runtime::Handle::try_current().is_err() {
            return Err(StartError::NoRuntime);
        }
        config.check().map_err(StartError::Invalid)?;
        let certificates = Certificates::new(&config).map_err(StartError::Invalid)?;
        let security = certificates.security.clone();
        // Bind everything first, so that a configuration error has no side effects.
        let raft = bind("raft_addr", config.bind.raft)?;
        let optional = |key, addr: Option<SocketAddr>| addr.map(|addr| bind(key, addr)).transpose();
        let redis = optional("redis_addr", config.bind.redis)?;
        let redis_cluster = optional("redis_cluster_addr", config.bind.redis_cluster)?;
        let sentinel = optional("sentinel_addr", config.bind.sentinel)?;
        let http = optional("http_addr", config.bind.http)?;
        let unix_socket = bind::unix_socket(&config)?;

        let host = config.advertise_host.as_deref();
        let advertised_of = |bound: &Option<Bound>| bound.as_ref().map(|b| advertised(b.addr, host));
        let addrs = NodeAddrs {
            raft: advertised(raft.addr, host),
            redis: advertised_of(&redis),
            redis_cluster: advertised_of(&redis_cluster),
            http: advertised_of(&http),
            zone: config.metadata.get("zone").cloned(),
            version: CLUSTER_VERSION,
        };
        copies::refuse(&config, &addrs.raft, &security).await?;
        let mut storage = open_storage(&config).await?;
        let state_dir = open_state(&config).await?;
        if storage.is_none() && !config.ephemeral && config.initial_members.contains(&config.node_id) {
            tracing::warn!(
                "this node has no data_dir, so it forgets all data when it stops. Set data_dir, or set ephemeral if the \
                 cluster may lose its data when all nodes stop"
            );
        }
        let entropy = || random().map(u64::from_le_bytes);
        let recovered = storage.as_mut().map(|s| std::mem::take(&mut s.recovered)).unwrap_or_default();
        let identity = storage.as_ref().map(Opened::identity).or(state_dir.as_ref().map(DataDir::identity));
        let incarnation = match &identity {
            Some(identity) => Incarnation(identity.incarnation),
            None => Incarnation(u128::from_le_bytes(random()?)),
        };
        let boot = storage.as_ref().map_or(0, |s| s.identity().boot);
        let host_config = HostConfig {
            node: config.node_id,
            incarnation,
            boot,
            cluster: config.cluster.clone(),
            initial_members: config.initial_members.clone(),
            uuid: identity.as_ref().and_then(|i| i.uuid).map(ClusterUuid),
            generation: identity.as_ref().map_or(0, |i| i.generation),
            shards: config.shards,
            has_rules: config.auto_shards,
            replication: config.replicas,
            addrs: addrs.clone(),
            entropy: [entropy()?, entropy()?, entropy()?],
            timing: timing(&config),
            max_log_bytes: config.max_log_bytes,
            read_mode: config.reads,
            snapshot_chunk_bytes: SNAPSHOT_CHUNK_BYTES,
            memory: config.memory,
            auto_voters: config.auto_voters,
            checkpoint_log_bytes: storage.as_ref().map(|_| config.checkpoint_log_bytes),
        };
        let was_in_cluster = host_config.uuid.is_some();
        let host = NodeHost::start(host_config, recovered, config.record.clone()).map_err(StartError::Failed)?;
        let membership = start_gossip(&config, incarnation, &addrs, advertised_of(&sentinel), security.clone());
        let membership = membership.await?.map(Arc::new);

        let mut addresses: Vec<_> =
            [Some(&raft), redis.as_ref(), redis_cluster.as_ref(), sentinel.as_ref(), http.as_ref()]
                .into_iter()
                .flatten()
                .map(|bound| (bound.key, bound.addr))
                .collect();
        let gossip_addr = membership.as_ref().map(|membership| membership.gossip().addr());
        addresses.extend(gossip_addr.map(|addr| ("gossip_addr", addr)));

        let failed = |what: &str, e: &dyn fmt::Display| StartError::Failed(format!("{what}: {e}"));
        let inputs = crate::driver::input_channel();
        let peers_config = PeersConfig {
            cluster: config.cluster.clone(),
            node: config.node_id,
            process: Process { incarnation, boot },
            addr: addrs.raft.clone(),
            security: security.clone(),
            handshakes: tokio::runtime::Handle::current(),
            options: PeerOptions { snapshot_bytes_per_second: config.snapshot_rate, ..PeerOptions::fitted() },
        };
        let listener = raft.listener.into_std().map_err(|e| failed("raft_addr", &e))?;
        let core = CoreThread::start().map_err(|e| failed("cannot start the core thread", &e))?;
        let peers = {
            let _core = core.handle().enter();
            Peers::start(peers_config, listener, inputs.0.clone())
                .map_err(|e| failed("cannot start peer connections", &e))?
        };

        let book = Arc::new(Mutex::new(AddressBook::new(config.gossip.auto_add_peers)));
        let own_book = book.clone();
        let (view_changes, view_changed) = watch::channel(());
        let (reach, reach_changed) = watch::channel(());
        let (storage, data_dir) = match storage {
            Some(opened) => {
                let (storage, dir) =
                    opened.start(inputs.0.clone()).map_err(|e| failed("cannot start the disk threads", &e))?;
                (Some(storage), Some(dir))
            }
            None => (None, state_dir.map(|dir| Arc::new(Mutex::new(dir)))),
        };
        let log_stats = storage.as_ref().and_then(Storage::log_stats);
        let clients = ClientMemory::new(match config.memory.max_memory {
            0 => memory::for_clients_unlimited(),
            limit => memory::for_clients(limit, memory::resident().unwrap_or(limit), 0),
        });
        let front = Arc::new(front_config(&config, certificates.tls.clone(), clients.clone(), entropy()?));
        let on_view = view_hook(front.clone(), book.clone(), peers.clone(), view_changes, reach);
        let (observer, seeds) = (front.clone(), AtomicU64::new(entropy()?));
        let new_engine = Arc::new(move || {
            crate::script::engine(observer.node_memory(), seeds.fetch_add(1, Ordering::Relaxed), Some(observer.clone()))
        });
        let driver = Driver::start(
            core.clone(),
            host,
            peers.clone(),
            inputs,
            storage,
            Some(on_view),
            (clients.clone(), new_engine),
        );
        let (driver, outputs) = driver.map_err(|e| failed("cannot start the driver", &e))?;
        update_addresses(&book, &peers, |book| book.set_configured(config.static_peers.clone()));

        let port = redis.as_ref().and_then(|bound| bound.listener.local_addr().ok()).map_or(0, |addr| addr.port());
        front.driver.get_or_init(|| (driver.client(), port));
        front.backups.driver.get_or_init(|| driver.inputs().clone());
        let mut servers = Vec::new();
        // With few cores, switches between threads cost more than a second thread gains.
        let small = std::thread::available_parallelism().map_or(1, |n| n.get()) <= 2;
        let kinds = [ListenerKind::Proxy, ListenerKind::Cluster, ListenerKind::Sentinel];
        for (bound, kind) in [redis, redis_cluster, sentinel].into_iter().zip(kinds) {
            if let Some(bound) = bound {
                let own = tokio::runtime::Handle::current();
                let _core = small.then(|| core.handle().enter());
                // Registers the listener with the runtime that accepts its connections.
                let listener = bound.listener.into_std().and_then(tokio::net::TcpListener::from_std);
                let listener = listener.map_err(|e| failed(bound.key, &e))?;
                let others = small.then_some(own);
                servers.push(Server::start(listener, kind, driver.client(), front.clone(), others));
            }
        }

        if let Some(bound) = unix_socket {
            let own = tokio::runtime::Handle::current();
            let _core = small.then(|| core.handle().enter());
            let listener = Listener::of_unix(bound).map_err(|e| failed("unix_socket", &e))?;
            servers.push(Server::start(
                listener,
                ListenerKind::Proxy,
                driver.client(),
                front.clone(),
                small.then_some(own),
            ));
        }

        let tunnels = (http.is_some() && config.bind.serves_redis()).then(|| {
            let (tunnels, arrivals) = Tunnels::new();
            let listener = Listener::Tunnels(arrivals);
            servers.push(Server::start(listener, ListenerKind::Proxy, driver.client(), front.clone(), None));
            tunnels
        });

        let (cluster, observed) = watch::channel(Cluster::new(config.cluster.clone(), config.ephemeral, driver.view()));
        let mut sources = metric_sources(&driver, &peers, membership.as_ref(), &front, log_stats.clone());
        sources.push(Box::new(move |into| metrics::problem_samples(&observed.borrow(), into)));
        let expiry = certificates.expiry.clone();
        sources.push(Box::new(move |into| metrics::expiry_samples(&expiry, into)));
        let watch = Arc::new(Watch {
            incarnation,
            peers: peers.clone(),
            facts: Facts {
                cluster: config.cluster.clone(),
                node: config.node_id,
                incarnation: incarnation.to_string(),
                replicas: config.replicas,
                raft_addr: addrs.raft.clone(),
                gossip_addr: gossip_addr.map(|addr| addr.to_string()),
                metadata: config.metadata.clone(),
            },
            metrics: Metrics::new(config.node_id, sources),
            cluster,
            telemetry: front.telemetry.clone(),
            driver,
            membership,
            draining: AtomicBool::new(false),
            drained: watch::channel(false).0,
            failure: watch::channel(None).0,
            rivalry: Mutex::new(None),
            view_changed,
        });
        let (users, logins) = (front.users.clone(), front.logins.clone());
        let (sites, held) = (Sites::new(&certificates.hosts, &config.host_aliases), Default::default());
        let auth = Auth { users, logins, node: config.node_id, key: [entropy()?, entropy()?], sites, held };
        let admin = http.map(|bound| {
            let router =
                tunnels.into_iter().map(axum::Extension).fold(router(watch.clone(), auth), axum::Router::layer);
            AdminServer::start(bound.listener, router, certificates.tls.clone())
        });
        let mut tasks = vec![
            tokio::spawn(watch_registration(watch.clone(), was_in_cluster, superseded_timeout(&config.gossip.tuning))),
            tokio::spawn(follow_events(watch.clone(), outputs.events, data_dir, (book.clone(), peers.clone()))),
        ];
        tasks.push(tokio::spawn(observer::observe(
            watch.clone(),
            front.clone(),
            log_stats,
            certificates.expiry.clone(),
        )));
        if let Some(options) = config.traces.clone() {
            tasks.push(tokio::spawn(traces::export(watch.driver.clone(), watch.facts.clone(), options)));
        }
        tasks.extend(config.data_dir.clone().map(|dir| tokio::spawn(copies::store_address(watch.clone(), dir))));
        tasks.push(tokio::spawn(follow_callers(book.clone(), peers.clone())));
        if config.bind.serves_redis() {
            tasks.push(tokio::spawn(relieve(front.clone())));
            tasks.push(tokio::spawn(end_watches(watch.driver.client(), front.clone())));
            tasks.push(tokio::spawn(close_subscribers(watch.driver.client(), front.clone())));
            tasks.push(tokio::spawn(announce_switches(
                watch.driver.client(),
                front.clone(),
                watch.view_changed.clone(),
            )));
        }
        if let Some(membership) = watch.membership.clone().filter(|_| config.bind.sentinel.is_some()) {
            tasks.push(tokio::spawn(follow_sentinels(membership, front.clone())));
        }
        if let Some(files) = config.secret_files.clone() {
            let (known, certificates) = (config.secret.clone(), certificates.clone());
            let apply = move |secret: &ClusterSecret| certificates.apply(secret);
            let what = "the cluster's keys or certificates";
            tasks.push(tokio::spawn(follow_files(what, move || files.read(), known, apply, KEY_FILE_CHECK_INTERVAL)));
        }
        if let Some(files) = config.tls_files.clone() {
            let (known, certificates) = (config.tls_certificate.clone(), certificates.clone());
            let apply = move |certificate: &OwnCertificate| certificates.show(certificate);
            let what = "the certificate for clients and its key";
            tasks.push(tokio::spawn(follow_files(what, move || files.read(), known, apply, KEY_FILE_CHECK_INTERVAL)));
        }
        tasks.push(tokio::spawn(follow_memory(config.bound_resident.then(|| watch.driver.clone()), front.clone())));
        tasks.push(tokio::spawn(crate::backup::directory::schedule(front.backups.clone(), watch.driver.client())));
        tasks.push(tokio::spawn(follow_shared(front.clone())));
        let events = Arc::new(EventHub::default());
        let mut led = outputs.led;
        if let Some(membership) = watch.membership.clone() {
            let context = GossipContext {
                node: config.node_id,
                incarnation,
                driver: watch.driver.clone(),
                peers: peers.clone(),
                book,
                drop_failed: config.gossip.auto_remove_peers,
                reach: reach_changed,
                events: events.clone(),
            };
            let publisher = membership.clone();
            let closing = CloseEvents(events.clone());
            tasks.push(tokio::spawn(async move {
                let _closing = closing;
                membership.run(context).await
            }));
            tasks.push(tokio::spawn(async move {
                while let Some(led) = led.recv().await {
                    publisher.publish(&led);
                }
            }));
        }
        // The core thread would continue without the rest of the node if this runtime ended first.
        let guard = StopCore(watch.driver.clone(), peers.clone());
        let alive = tokio::spawn(async move {
            let _guard = guard;
            std::future::pending::<()>().await;
        });
        Ok(Node {
            inner: Arc::new(Inner {
                certificates,
                alive: alive.abort_handle(),
                config,
                addresses,
                watch,
                peers,
                book: own_book,
                events,
                front,
                servers: Mutex::new(servers),
                admin: Mutex::new(admin),
                tasks: Mutex::new(tasks),
                skip_drain: watch::channel(false).0,
                stopped: OnceCell::new(),
            }),
        })
    }

    /// As it was at the start.
    pub fn config(&self) -> &NodeConfig {
        &self.inner.config
    }

    /// The bound addresses, with the names of their settings.
    pub fn addresses(&self) -> &[(&'static str, SocketAddr)] {
        &self.inner.addresses
    }

    pub(crate) fn end_reports(&self) -> EndReports {
        EndReports::new(&self.inner.peers)
    }

    #[doc(hidden)]
    pub fn client(&self) -> Client {
        self.inner.watch.driver.client()
    }

    /// As in `GET /v1/members`.
    pub fn members(&self) -> Vec<MemberBody> {
        members_body(&*self.inner.watch)
    }

    pub(crate) fn told(&self) -> (NodeId, SocketAddr, &BTreeMap<String, String>) {
        let facts = &self.inner.watch.facts;
        // Use the bound address if the advertised one is a host name.
        let bound = self.inner.addresses.iter().find(|(key, _)| *key == "raft_addr").expect("always bound").1;
        (facts.node, facts.raft_addr.parse().unwrap_or(bound), &facts.metadata)
    }

    /// Starts with a join for each present member. Ends when the node stops.
    pub fn member_events(&self) -> EventReceiver {
        self.inner.events.subscribe()
    }

    pub(crate) fn membership(&self) -> Option<&Arc<Membership>> {
        self.inner.watch.membership.as_ref()
    }

    pub(crate) async fn metrics(&self) -> Vec<metrics::Metric> {
        let watch = &self.inner.watch;
        watch.metrics.values(watch.status().await.ok())
    }

    /// The main reason, or `None` if the node is ready.
    pub fn not_ready(&self) -> Option<String> {
        not_ready(&*self.inner.watch)
    }

    /// Fails if the node stops first. Cancel-safe.
    pub async fn ready(&self) -> Result<(), Stopped> {
        let mut changes = self.inner.watch.view_changed.clone();
        loop {
            changes.borrow_and_update();
            if self.not_ready().is_none() {
                return Ok(());
            }
            if self.inner.stopped.initialized() || !self.inner.watch.driver.is_running() {
                return Err(Stopped);
            }
            let _ = tokio::time::timeout(Duration::from_millis(200), changes.changed()).await;
        }
    }

    /// Why the node has ended on its own, if it has.
    pub fn failure(&self) -> Option<Failure> {
        self.inner.watch.failure.borrow().clone()
    }

    /// Does not keep the node alive.
    pub fn failure_watch(&self) -> watch::Receiver<Option<Failure>> {
        self.inner.watch.failure.subscribe()
    }

    /// Waits until the node ends on its own. Then call [`Node::shutdown`]. Cancel-safe.
    pub async fn failed(&self) -> Failure {
        let mut failure = self.inner.watch.failure.subscribe();
        loop {
            // The guard from `borrow` must not be held across an await.
            let present = failure.borrow_and_update().clone();
            if let Some(failure) = present {
                return failure;
            }
            if failure.changed().await.is_err() {
                // Unreachable: `self` keeps the sender alive.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns when the change is committed. Replicas move later.
    pub async fn change_voters(&self, node: NodeId, approved: bool) -> VoterResult {
        if approved {
            update_addresses(&self.inner.book, &self.inner.peers, |book| book.admit(node));
        }
        self.inner.watch.driver.change_voters(vec![node], approved).await
    }

    pub(crate) async fn recover(&self, what: Recover) -> Result<RecoverResult, Stopped> {
        self.inner.watch.driver.recover(what).await
    }

    /// Whether a node that has not joined may still join.
    pub(crate) fn may_come(&self, node: NodeId) -> bool {
        match self.membership() {
            Some(membership) => {
                // After a stall of this process, all other nodes are suspect for a moment.
                let is_present = |m: &Member| m.meta.node_id == node && m.state.is_present();
                membership.gossip().members().iter().any(is_present)
            }
            None => {
                self.inner.watch.driver.view().nodes.contains_key(&node)
                    || self.inner.config.static_peers.contains_key(&node)
                    || self.inner.peers.callers().borrow().contains_key(&node)
            }
        }
    }

    /// Empty until this node knows the cluster.
    pub fn voters(&self) -> Vec<NodeId> {
        let view = self.inner.watch.driver.view();
        view.nodes.iter().filter(|(_, route)| route.approved).map(|(node, _)| *node).collect()
    }

    /// Applies to new connections. Connections that rest on a removed key end. Fails if the node was started without
    /// keys.
    pub fn set_cluster_keys(&self, keys: KeyRing) -> Result<(), String> {
        let certificates = &self.inner.certificates;
        if !certificates.security.is_on() {
            return Err("this node was started without cluster keys".to_owned());
        }
        certificates.apply(&ClusterSecret::Keys(keys))
    }

    /// For Redis clients and HTTP. After a new password, connected clients stay connected. Returns warnings.
    pub(crate) fn set_users(&self, password: Option<&Secret>, file: &AclFile) -> Vec<String> {
        self.inner.front.users.configure(password, file);
        self.inner.front.live.changed.send_replace(());
        self.inner.front.users.accounts().warnings().collect()
    }

    pub(crate) fn set_max_clients(&self, most: usize) {
        self.inner.front.max_clients.store(most, Ordering::Relaxed);
    }

    pub(crate) fn operator_change(&self, text: String) {
        self.inner.front.telemetry.operator_change(text);
    }

    /// Also affects a shutdown in progress.
    pub(crate) fn skip_drain(&self) {
        self.inner.skip_drain.send_replace(true);
    }

    /// Waits, at most `stop_grace`, until every shard has a quorum without this node. Then finishes client requests,
    /// leaves gossip and closes. Continues if the caller is cancelled. A second call waits for the first.
    pub async fn shutdown(&self) {
        self.shutdown_with(std::future::ready(())).await;
    }

    /// The first call also runs `finish`, for the embedding program's requests. Returns the groups that have no majority
    /// without this node.
    pub(crate) async fn shutdown_with(&self, finish: impl Future<Output = ()> + Send + 'static) -> Vec<ShardId> {
        let inner = self.inner.clone();
        let stop = tokio::spawn(async move { inner.stopped.get_or_init(|| inner.stop(finish)).await.clone() });
        match stop.await {
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            result => result.unwrap_or_default(),
        }
    }
}

impl Inner {
    async fn stop(&self, finish: impl Future<Output = ()>) -> Vec<ShardId> {
        let watch = &self.watch;
        watch.draining.store(true, Ordering::Relaxed);
        let mut skip_drain = self.skip_drain.subscribe();
        let at_risk = tokio::select! {
            at_risk = self.drain() => at_risk,
            _ = skip_drain.wait_for(|skip_drain| *skip_drain) => Vec::new(),
        };
        let servers = std::mem::take(&mut *self.servers.lock().expect("no panic while held"));
        let mut closing = tokio::task::JoinSet::new();
        for server in servers {
            closing.spawn(async move { server.shutdown(RESP_DRAIN).await });
        }
        let closed = async { while closing.join_next().await.is_some() {} };
        tokio::join!(closed, finish);
        let _ = tokio::time::timeout(WAITS_END, self.finish_waits()).await;
        // First, because they would report the end of the other parts as failures.
        let tasks = std::mem::take(&mut *self.tasks.lock().expect("no panic while held"));
        end_all(tasks).await;
        if let Some(membership) = &watch.membership {
            membership.leave().await;
        }
        self.events.close();
        // Before the peers: closing the connections flushes the driver's last messages.
        watch.driver.stop().await;
        self.peers.shutdown().await;
        let admin = self.admin.lock().expect("no panic while held").take();
        if let Some(admin) = admin {
            admin.stop().await;
        }
        tracing::info!("node {} has stopped", self.config.node_id);
        at_risk
    }

    /// Without its confirmation, the element of a blocking pop would be delivered again.
    async fn finish_waits(&self) {
        while self.watch.driver.status().await.is_ok_and(|status| status.open_waits > 0) {
            tokio::time::sleep(DRAIN_CHECK_INTERVAL).await;
        }
    }

    /// Returns the groups that have no majority without this node.
    async fn drain(&self) -> Vec<ShardId> {
        let (grace, driver) = (self.config.stop_grace, &self.watch.driver);
        let view = driver.view();
        // Without a cluster or other nodes, there is nothing to transfer.
        let is_alone = view.uuid.is_none() || view.nodes.keys().all(|node| *node == self.config.node_id);
        if grace.is_zero() || *self.skip_drain.borrow() || is_alone {
            return Vec::new();
        }
        let waiting = async {
            if driver.drain().await.is_ok() {
                let _ = self.watch.drained.subscribe().wait_for(|drained| *drained).await;
            }
        };
        let is_late = tokio::time::timeout(grace, waiting).await.is_err();
        let at_risk = match tokio::time::timeout(DRIVER_ANSWER, driver.shards_at_risk()).await {
            Ok(answer) => answer.unwrap_or_default(),
            // The driver is stuck, so it has given up no vote.
            Err(_) if is_late => driver.view().shards.iter().filter(|s| s.published.is_some()).map(|s| s.id).collect(),
            Err(_) => Vec::new(),
        };
        if !at_risk.is_empty() {
            tracing::warn!("this node stops although these shards lose their quorum: {}", name_shards(&at_risk));
        } else if is_late {
            tracing::warn!("some leader transfers or snapshot transfers did not finish within {grace:?}");
        }
        at_risk
    }
}

/// No subscriber may wait for events after the gossip task has ended.
struct CloseEvents(Arc<EventHub>);

impl Drop for CloseEvents {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Aborted tasks may have side effects until they have ended.
async fn end_all(tasks: Vec<JoinHandle<()>>) {
    tasks.iter().for_each(JoinHandle::abort);
    let all = async {
        for task in tasks {
            let _ = task.await;
        }
    };
    if tokio::time::timeout(TASKS_END, all).await.is_err() {
        tracing::warn!("a background task did not end within {TASKS_END:?}");
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.tasks.lock().expect("no panic while held").drain(..).for_each(|task| task.abort());
        self.events.close();
        self.alive.abort();
    }
}

/// Dropping it stops the driver and closes the connections to other nodes.
struct StopCore(DriverHandle, PeersHandle);

impl Drop for StopCore {
    fn drop(&mut self) {
        let StopCore(driver, peers) = self;
        // If the queue is full, the end of the core thread stops the driver.
        let _ = driver.inputs().try_send(Input::Stop);
        peers.close();
    }
}

#[cfg(test)]
mod tests;
