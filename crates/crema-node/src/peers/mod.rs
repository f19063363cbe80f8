//! Connections between nodes.
//!
//! ```text
//!           link           writer                    reader
//!  driver -- send --> queue -- task --> TCP stream --> task -- Input::Peers --> driver of the peer
//!     ^                          ^                      |
//!     |                          +----- heartbeats -----+      acceptor: handshake (wire), claim (claims), then reads
//!     +------- Up / Down ------- peer task (dialer): one per peer, with all of its outgoing streams
//! ```
//!
//! Node A dials node B for the messages from A to B. There is one stream per [`Channel`], so that a heartbeat never
//! waits behind a value, or a value behind a snapshot.
//!
//! For small frames, the driver uses the sockets itself, see `direct`.
//!
//! The *peer task* gives the driver a [`PeerLink`] when all streams are connected. If one breaks, it closes the whole
//! link. The link's queued frames are dropped, so they cannot reach a later incarnation.
//!
//! # Order of frames
//!
//! Frames of a stream arrive in order or not at all, also across reconnects. Correctness does not depend on it, but other
//! orders cause retries.
//!
//! - The dialer numbers its connections in ascending order. Before the acceptor accepts one, it stops reading all
//!   earlier connections of that stream.
//! - With a log on disk, an incarnation survives restarts. A later start closes all connections of earlier ones, and
//!   peers see `Down`, then `Up`. See `claims`.
//!
//! # Limits
//!
//! With heartbeats from the acceptor, the dialer detects a silent partition within seconds. TCP alone could need two
//! minutes to use a repaired connection again. An unauthenticated connection can make this node allocate at most twice
//! the bytes received, and every wait has a limit.

mod acceptor;
mod claims;
mod dialer;
mod direct;
pub(crate) mod end_report;
mod frames;
mod link;
mod pace;
mod packing;
mod reader;
mod stats;
#[cfg(test)]
pub(crate) mod tests;
mod wire;
mod writer;

pub(crate) use dialer::answers_as;
pub use direct::Loan;
pub(crate) use direct::Loans;
pub use link::{PeerLink, SendError};
pub use stats::PeerStats;
pub(crate) use stats::add;
pub(crate) use wire::MAX_CLUSTER_NAME_BYTES;

use crate::net::descriptors::OpenFileBudget;
use crate::net::log_limit::LogLimit;
use acceptor::run_acceptor;
use bytes::Bytes;
use claims::{Connections, IncarnationKey, revoke};
use crema_core::{Incarnation, MonoTime, NodeId, Process};
use crema_gossip::secure::Security;
use crema_shard::Channel;
use dialer::run_peer;
use pace::Pace;
use reader::{LARGE_FRAMES_BUDGET_BYTES, UNPACKED_BUDGET_BYTES};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use wire::Nonce;

const MAX_ADDRESS_BYTES: usize = 262;
const MAX_PEERS: usize = 1024;
/// Nodes to dial that only gossip knows.
pub(crate) const MAX_GOSSIP_ONLY_PEERS: usize = MAX_PEERS / 2;
/// Nodes to dial that are only known because they have connected.
pub(crate) const MAX_UNKNOWN_CALLERS: usize = MAX_PEERS / 8;
const MAX_ADDRESSES: usize = 4;

#[derive(Clone, Copy, Debug)]
pub struct PeerOptions {
    /// Bytes queued per peer. An empty queue accepts a frame of any size.
    pub urgent_queue_bytes: usize,
    pub data_queue_bytes: usize,
    pub snapshot_queue_bytes: usize,
    /// For all peers together, after compression. 0 means no limit. A burst of 10 ms plus one frame may exceed it.
    pub snapshot_bytes_per_second: u64,
    /// Per peer and channel.
    pub queue_frames: usize,
    /// Connections that have completed the handshake. More are rejected.
    pub max_incoming: usize,
    /// Connections that have not. One more closes the oldest of them.
    pub max_unproven: usize,
    /// For one remote host.
    pub max_unproven_of_one: usize,
    /// For each of: name resolution, connecting, handshake.
    pub handshake_timeout: Duration,
    /// How long a peer may accept no data.
    pub write_timeout: Duration,
    /// How long the acceptor may receive no data.
    pub idle_timeout: Duration,
    /// The acceptor sends a byte, an idle dialer an empty frame. Streams that are not urgent send fewer.
    pub heartbeat_interval: Duration,
    /// How long the dialer may receive no heartbeat.
    pub heartbeat_timeout: Duration,
    /// Pause after the first failed attempt. Doubles after each further one, and varies randomly by a quarter.
    pub backoff_min: Duration,
    /// A link that lasted at least this long resets the pause.
    pub backoff_max: Duration,
    pub flush_timeout: Duration,
}

impl PeerOptions {
    /// The urgent stream is enough to show that a process is alive. The others send just enough heartbeats for `timeout`,
    /// which all nodes must have in common.
    fn for_stream(self, channel: Channel, timeout: Duration) -> PeerOptions {
        if channel == Channel::Urgent { self } else { PeerOptions { heartbeat_interval: timeout / 3, ..self } }
    }

    /// The defaults, within the limit of open files.
    pub(crate) fn fitted() -> PeerOptions {
        PeerOptions { max_unproven: 2 * OpenFileBudget::now().max_unauthenticated(), ..PeerOptions::default() }
    }
}

impl Default for PeerOptions {
    fn default() -> Self {
        PeerOptions {
            urgent_queue_bytes: 8 * 1024 * 1024,
            data_queue_bytes: 16 * 1024 * 1024,
            snapshot_queue_bytes: 4 * 1024 * 1024,
            snapshot_bytes_per_second: 128 * 1024 * 1024,
            queue_frames: 64 * 1024,
            max_incoming: 1536,
            max_unproven: 512,
            max_unproven_of_one: 64,
            handshake_timeout: Duration::from_secs(2),
            write_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(10),
            heartbeat_interval: Duration::from_millis(500),
            heartbeat_timeout: Duration::from_secs(3),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(1),
            flush_timeout: Duration::from_millis(200),
        }
    }
}

#[derive(Clone, Debug)]
pub struct PeersConfig {
    /// Nodes of other clusters are rejected.
    pub cluster: String,
    pub node: NodeId,
    /// Store its boot number on disk before use: peers ignore lower numbers than the highest they have heard.
    pub process: Process,
    /// "host:port" at which other nodes reach this one, at most 262 bytes.
    pub addr: String,
    /// For all connections with other nodes.
    pub security: Security,
    /// For incoming handshakes.
    pub handshakes: Handle,
    pub options: PeerOptions,
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PeersError {
    #[error("the cluster name must have 1 to {MAX_CLUSTER_NAME_BYTES} bytes, this one has {0}")]
    ClusterName(usize),
    #[error("no tokio runtime: {0}")]
    NoRuntime(#[from] tokio::runtime::TryCurrentError),
    #[error("the raft listener cannot be used: {0}")]
    Listener(#[from] io::Error),
}

#[derive(Debug)]
pub enum PeerEvent {
    /// All outgoing streams to `peer` are connected, and to the same process.
    Up { peer: NodeId, process: Process, link: PeerLink },
    /// The queued frames are dropped. Events of a later process come after this one.
    Down { peer: NodeId },
    /// Frames of one (peer, incarnation, channel) are in order. They may arrive before `Up`.
    Frame { peer: NodeId, process: Process, channel: Channel, frame: Bytes },
    /// The next frames of a stream are in its socket. The driver reads them itself.
    Lent(Loan),
    /// This process of `peer` has ended, as its parent process reports.
    Ended { peer: NodeId, process: Process },
    /// The peer rejects this process, because a newer incarnation of this node is registered. Sent after each attempt.
    Fenced { by: NodeId },
    /// The peer rejects this process, because it knows another one of this incarnation. Sent after each attempt.
    Duplicate { by: NodeId },
}

/// Until the driver drops the batch, the bytes count against the connection's limit.
#[derive(Debug)]
pub struct PeerBatch {
    pub events: Vec<PeerEvent>,
    _credit: [Option<OwnedSemaphorePermit>; 2],
}

impl From<Vec<PeerEvent>> for PeerBatch {
    fn from(events: Vec<PeerEvent>) -> Self {
        PeerBatch { events, _credit: [None, None] }
    }
}

/// The addresses that connected nodes state. At most 1,024.
pub(crate) type Callers = BTreeMap<NodeId, Arc<str>>;

type Fences = HashMap<NodeId, Vec<Incarnation>>;

fn is_fenced(fences: &Fences, node: NodeId, incarnation: Incarnation) -> bool {
    fences.get(&node).is_some_and(|f| f.contains(&incarnation))
}

/// Waits until the incarnation is fenced or the last [`PeersHandle`] is dropped.
async fn fenced(fences: &mut watch::Receiver<Fences>, node: NodeId, incarnation: Incarnation) {
    let _ = fences.wait_for(|f| is_fenced(f, node, incarnation)).await;
}

/// Waits until shutdown begins or the last [`PeersHandle`] is dropped.
async fn stopping(shutdown: &mut watch::Receiver<bool>) {
    let _ = shutdown.wait_for(|stop| *stop).await;
}

pub(crate) trait Inbox: std::fmt::Debug + Send + Sync {
    fn offer(&self, batch: PeerBatch) -> Result<(), Refused>;

    /// Whether it handles [`PeerEvent::Lent`].
    fn takes_loans(&self) -> bool {
        false
    }
}

#[derive(Debug)]
pub(crate) enum Refused {
    Full(PeerBatch),
    Stopped,
}

#[derive(Debug)]
struct DriverGone;

/// Must not own a sender of `fences` or `shutdown`: dropping the last handle ends the tasks.
#[derive(Debug)]
struct Shared {
    cluster: String,
    node: NodeId,
    process: Process,
    nonce: Nonce,
    addr: String,
    security: Security,
    handshakes: Handle,
    /// Programs that do not know this version of the cluster are refused.
    cluster_version: AtomicU32,
    /// Why the program of a peer and this one do not fit, until the next link comes up.
    version_refusal: std::sync::Mutex<Option<String>>,
    /// When a peer last said that another process uses this node's id, as [`MonoTime`].
    id_in_use: AtomicU64,
    options: PeerOptions,
    driver: Box<dyn Inbox>,
    stats: Arc<PeerStats>,
    callers: watch::Sender<Callers>,
    /// The peers with a link, and where it leads.
    connected: watch::Sender<BTreeMap<NodeId, SocketAddr>>,
    /// One counter serves all peers and channels.
    next_number: AtomicU64,
    incarnations: Mutex<HashMap<IncarnationKey, Connections>>,
    /// See [`PeersHandle::set_relayed`].
    relayed: Mutex<BTreeMap<NodeId, Process>>,
    large_frames: Arc<Semaphore>,
    unpacked_frames: Arc<Semaphore>,
    pace: Arc<Pace>,
    fences: watch::Receiver<Fences>,
    shutdown: watch::Receiver<bool>,
    accept_log: LogLimit,
    dial_log: LogLimit,
}

impl Shared {
    fn incarnations(&self) -> MutexGuard<'_, HashMap<IncarnationKey, Connections>> {
        self.incarnations.lock().expect("no panic while held")
    }

    /// Waits while the driver's queue is full, which also slows down the sender through TCP.
    async fn push(&self, batch: PeerBatch) -> Result<(), DriverGone> {
        let mut batch = batch;
        loop {
            match self.driver.offer(batch) {
                Ok(()) => return Ok(()),
                Err(Refused::Stopped) => return Err(DriverGone),
                Err(Refused::Full(back)) => {
                    batch = back;
                    add(&self.stats.driver_full, 1);
                    if *self.shutdown.borrow() {
                        return Err(DriverGone);
                    }
                    sleep(Duration::from_millis(1)).await;
                }
            }
        }
    }
}

#[derive(Debug)]
pub struct Peers;

impl Peers {
    /// Call this within a tokio runtime. Dials no node before [`PeersHandle::set_reach`].
    pub(crate) fn start(
        config: PeersConfig,
        listener: std::net::TcpListener,
        driver: impl Inbox + 'static,
    ) -> Result<PeersHandle, PeersError> {
        if !(1..=MAX_CLUSTER_NAME_BYTES).contains(&config.cluster.len()) {
            return Err(PeersError::ClusterName(config.cluster.len()));
        }
        let runtime = tokio::runtime::Handle::try_current()?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let local_addr = listener.local_addr()?;
        let (fences, fences_seen) = watch::channel(Fences::new());
        let (shutdown, shutdown_seen) = watch::channel(false);
        let shared = Arc::new(Shared {
            cluster: config.cluster,
            node: config.node,
            process: config.process,
            nonce: Nonce(getrandom::u64().map_err(|e| io::Error::other(e.to_string()))?),
            addr: config.addr,
            security: config.security,
            handshakes: config.handshakes,
            cluster_version: AtomicU32::new(0),
            version_refusal: Default::default(),
            id_in_use: AtomicU64::new(0),
            options: config.options,
            driver: Box::new(driver),
            stats: Arc::default(),
            callers: watch::channel(Callers::new()).0,
            connected: watch::channel(BTreeMap::new()).0,
            next_number: AtomicU64::new(1),
            incarnations: Mutex::default(),
            relayed: Mutex::default(),
            large_frames: Arc::new(Semaphore::new(LARGE_FRAMES_BUDGET_BYTES)),
            unpacked_frames: Arc::new(Semaphore::new(UNPACKED_BUDGET_BYTES)),
            pace: Arc::new(Pace::new(config.options.snapshot_bytes_per_second)),
            fences: fences_seen,
            shutdown: shutdown_seen,
            accept_log: LogLimit::default(),
            dial_log: LogLimit::default(),
        });
        let acceptor = runtime.spawn(run_acceptor(shared.clone(), listener));
        let inner = HandleInner {
            shared,
            runtime,
            local_addr,
            fences,
            shutdown,
            peers: Arc::default(),
            acceptor: Mutex::new(Some(acceptor)),
            warned_of_limit: AtomicBool::new(false),
        };
        Ok(PeersHandle { inner: Arc::new(inner) })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// "host:port", at most four, in the order to try them. Empty: do not connect. Links to other addresses are closed,
    /// except for `pinned`.
    pub addresses: Vec<String>,
    /// The address that a live node has registered. A link to it stays until the node registers another one.
    pub pinned: Option<String>,
}

#[cfg(test)]
impl Reach {
    pub(crate) fn at(address: impl Into<String>) -> Reach {
        Reach { addresses: vec![address.into()], pinned: None }
    }
}

#[derive(Debug)]
struct PeerTask {
    reach: watch::Sender<Reach>,
    task: JoinHandle<()>,
}

/// A task without addresses removes itself.
type PeerTasks = Mutex<HashMap<NodeId, PeerTask>>;

#[derive(Debug)]
struct HandleInner {
    shared: Arc<Shared>,
    runtime: tokio::runtime::Handle,
    local_addr: SocketAddr,
    /// Dropped before `fences`, whose end closes the connections. Otherwise a peer could connect again in between.
    shutdown: watch::Sender<bool>,
    fences: watch::Sender<Fences>,
    peers: Arc<PeerTasks>,
    acceptor: Mutex<Option<JoinHandle<()>>>,
    warned_of_limit: AtomicBool,
}

/// Dropping the last clone closes all connections.
#[derive(Clone, Debug)]
pub struct PeersHandle {
    inner: Arc<HandleInner>,
}

impl PeersHandle {
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr
    }

    /// Whether another running process with this node's id is connected to a peer.
    pub(crate) fn is_id_in_use(&self) -> bool {
        let said = MonoTime(self.inner.shared.id_in_use.load(Ordering::Relaxed));
        said.0 > 0 && crate::clock::mono().since(said) < 4 * self.inner.shared.options.heartbeat_interval
    }

    /// These processes are alive behind a relay. No other process of their incarnations may connect.
    pub(crate) fn set_relayed(&self, processes: &BTreeMap<NodeId, Process>) {
        self.inner.shared.relayed.lock().expect("no panic while held").clone_from(processes);
    }

    /// For new connections.
    pub(crate) fn set_cluster_version(&self, version: u32) {
        self.inner.shared.cluster_version.store(version, Ordering::Relaxed);
    }

    /// A sentence, if a peer and this node have refused each other because of their programs.
    pub(crate) fn version_refusal(&self) -> Option<String> {
        self.inner.shared.version_refusal.lock().expect("no panic while held").clone()
    }

    pub fn stats(&self) -> &Arc<PeerStats> {
        &self.inner.shared.stats
    }

    pub(crate) fn callers(&self) -> watch::Receiver<Callers> {
        self.inner.shared.callers.subscribe()
    }

    /// Ignores, with a warning, addresses that are too long and more than 1,024 nodes.
    pub fn set_reach(&self, node: NodeId, mut reach: Reach) {
        let shared = &self.inner.shared;
        if node == shared.node || *shared.shutdown.borrow() {
            return;
        }
        reach.addresses.retain(|address| {
            let fits = address.len() <= MAX_ADDRESS_BYTES;
            if !fits {
                tracing::warn!(%node, bytes = address.len(), "peer address ignored: over {MAX_ADDRESS_BYTES} bytes");
            }
            fits
        });
        reach.addresses.truncate(MAX_ADDRESSES);
        let mut peers = self.inner.peers.lock().expect("no panic while held");
        if let Some(peer) = peers.get(&node) {
            peer.reach.send_if_modified(|old| {
                let changed = *old != reach;
                *old = reach;
                changed
            });
        } else if !reach.addresses.is_empty() {
            if peers.len() >= MAX_PEERS {
                if !self.inner.warned_of_limit.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%node, "peer ignored: this node connects to at most {MAX_PEERS} peers");
                }
                return;
            }
            let (reach, seen) = watch::channel(reach);
            let task =
                self.inner.runtime.spawn(run_peer(shared.clone(), Arc::downgrade(&self.inner.peers), node, seen));
            peers.insert(node, PeerTask { reach, task });
        }
    }

    /// Rejects these incarnations in both directions and closes their connections.
    pub fn set_fenced(&self, node: NodeId, incarnations: &[Incarnation]) {
        self.inner.fences.send_if_modified(|fences| {
            let old = fences.get(&node).map_or(&[][..], Vec::as_slice);
            if old == incarnations || (old.is_empty() && fences.len() >= MAX_PEERS) {
                return false;
            }
            if incarnations.is_empty() {
                fences.remove(&node);
            } else {
                fences.insert(node, incarnations.to_vec());
            }
            true
        });
    }

    /// Closes an incoming stream whose frames cannot be decoded. The peer may connect again.
    pub fn distrust(&self, peer: NodeId, incarnation: Incarnation, channel: Channel) {
        add(&self.inner.shared.stats.distrusted, 1);
        revoke(&self.inner.shared.incarnations(), (peer, incarnation), channel);
    }

    /// Begins to close all connections.
    pub fn close(&self) {
        self.inner.shutdown.send_replace(true);
    }

    /// Writes queued frames, at most for [`PeerOptions::flush_timeout`], and closes all connections.
    pub async fn shutdown(&self) {
        self.close();
        let peers: Vec<_> = self.inner.peers.lock().expect("no panic while held").drain().collect();
        let acceptor = self.inner.acceptor.lock().expect("no panic while held").take();
        // The tasks have their own time limits. This one is for a task that blocks.
        let limit = self.inner.shared.options.flush_timeout + Duration::from_secs(1);
        let tasks = peers.into_iter().map(|(_, p)| p.task).chain(acceptor);
        let mut tasks: Vec<_> = tasks.collect();
        let all = async {
            for task in &mut tasks {
                let _ = task.await;
            }
        };
        if timeout(limit, all).await.is_err() {
            tasks.iter().for_each(JoinHandle::abort);
        }
    }
}
