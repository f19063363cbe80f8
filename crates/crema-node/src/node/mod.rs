//! One running node: starts all its parts, connects them and stops them.
//!
//! **Deprecated** for other crates: use [`DistributedCache`](crate::DistributedCache) and [`crate::StartError`].
//!
//! ```text
//!   gossip <--------------> driver and peers: see `gossip`
//!   driver --view-------> address book --> peers        (on the driver's thread, so it must not block)
//!   driver --NodeEvent--> Failure: fenced, wrong configuration, node id in use, driver panicked
//!
//!   stop:   drain until no shard needs this node, at most `stop_grace` -> RESP and embedding API finish
//!           -> gossip says "left" -> driver and peers stop -> HTTP stops
//! ```
//!
//! `start` has the steps of a start. A stopping node forwards client requests until its listeners close.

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
    KEY_FILE_CHECK_INTERVAL, follow_callers, follow_events, follow_sentinels, follow_shared, superseded_timeout,
    watch_registration,
};
use crate::observe::cluster::Cluster;
use crate::peers::end_report::EndReports;
use crate::peers::{PeerOptions, Peers, PeersConfig, PeersHandle};
use crate::resp::commands::sentinel::announce_switches;
use crate::resp::commands::watch::end_watches;
use crate::resp::listener::Listener;
use crate::resp::outage::close_subscribers;
use crate::resp::server::ProgramListener;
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
use crema_shard::{HostConfig, Ledger, NodeAddrs, RecoverResult, Timing, VoterResult};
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
mod compaction;
pub(crate) mod config;
mod copies;
pub(crate) mod directories;
pub(crate) mod gossip;
mod memory;
mod observer;
mod parts;
mod restore;
mod start;
mod status;
mod tasks;
pub(crate) mod threads;
mod traces;

pub use crate::error::StartError;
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
        Ok(Node { inner: Arc::new(start::start(config).await?) })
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

    /// Call this within the node's runtime.
    pub(crate) fn program_listener(&self) -> ProgramListener {
        let (client, front) = (self.client(), self.inner.front.clone());
        ProgramListener { client, front, runtime: tokio::runtime::Handle::current() }
    }

    pub(crate) fn driver(&self) -> &DriverHandle {
        &self.inner.watch.driver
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
        let drained = async || drop(self.watch.drained.subscribe().wait_for(|drained| *drained).await);
        let waiting = async {
            // The last third is for transfers to replicas that still build their indexes.
            if driver.drain().await.is_ok()
                && tokio::time::timeout(grace * 2 / 3, drained()).await.is_err()
                && driver.hurry_drain().await.is_ok()
            {
                drained().await;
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
