//! Runs chitchat: tasks, clocks and counters.
//!
//! ```text
//!   every interval: snapshot --> View::tick    --> events, members, updates     \
//!   a claim or goodbye arrives: --> View::observe, then claims --> updates       > one watch task
//!   publish_leaders: wait 10 ms for more --> set keys --> gossip to 16 peers    /
//! ```
//!
//! A chitchat callback runs under chitchat's lock, so it only wakes the watch task. The task reads all keys every few
//! seconds, so a lost notification does no harm.
//!
//! Chitchat never restarts after a panic or a socket error. [`Gossip::health`] reports this. Start a new `Gossip` then.

use crate::claims::LeaderClaims;
use crate::config::{ConfigError, GossipConfig, Seeds};
use crate::events::{EventHub, EventReceiver, GossipUpdate, UpdateHub, UpdateReceiver};
use crate::generation;
use crate::keys::{
    KeyError, LEADER_PREFIX, LeaderClaim, METADATA_PREFIX, NODE_PREFIX, NodeMeta, ParsedNode, STATE_KEY, STATE_LEFT,
    encode_claim, encode_node, is_shard, parse_claim, parse_node,
};
use crate::refusals::Refusals;
use crate::rng::SplitMix;
use crate::transport::{Hooks, Identity, Started, Wire};
use crate::view::{Member, MemberState, Observed, View, ViewConfig};
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, Heartbeat, ListenerHandle, NodeState,
    ProtocolVersion, spawn_chitchat,
};
use crema_core::{Epoch, Incarnation, MonoTime, NodeId, ShardId, ShardLeaderInfo, Term};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};

mod seeding;

use seeding::seed_loop;

/// Combines the claims of many elections into one gossip round.
const PUBLISH_DELAY: Duration = Duration::from_millis(10);
/// Other peers get new claims in regular rounds.
const PUBLISH_PEERS: usize = 16;
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(5);
/// Reads all claims again, in case a notification was lost.
const FULL_SCAN_TICKS: u64 = 20;
const MAX_GENERATIONS: usize = 8_192;
const MAX_GOODBYES: usize = 1_024;
/// Limits the goodbyes at a time, because many nodes may leave together.
const GOODBYES_AT_ONCE: usize = 64;
/// Before a goodbye is repeated.
const GOODBYE_PAUSE: Duration = Duration::from_millis(20);
/// Peers that get the goodbye as gossip, too. They tell nodes that this one cannot reach.
const GOODBYE_SPREADERS: usize = 3;
/// From the first confirmation on.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);
/// For the first confirmation of a live peer. Without any, all nodes would report a failure.
const FIRST_CONFIRMATION: Duration = Duration::from_millis(1500);
/// A stall during a goodbye uses up this much of its time.
const GOODBYE_STEP: Duration = Duration::from_millis(100);
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GossipError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The port is in use or the address is not available.
    #[error("gossip cannot listen on {addr} (TCP); free the port or choose another address: {source}")]
    Bind {
        /// The listen address.
        addr: SocketAddr,
        /// The system's error.
        source: std::io::Error,
    },
    /// The generation file is not usable.
    #[error("gossip cannot store its generation in {path}; check the directory and its permissions: {reason}")]
    Generation {
        /// The file.
        path: PathBuf,
        /// The system's error.
        reason: String,
    },
    /// Chitchat did not start.
    #[error("gossip cannot start: {0}")]
    Start(String),
    /// A value is invalid for gossip.
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// Counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GossipStats {
    /// Invalid values of other nodes.
    pub malformed_values: u64,
    /// Duplicate node ids found.
    pub conflicts: u64,
    /// Nodes above the member limit, counted in each snapshot.
    pub refused_members: u64,
    /// Messages of other nodes.
    pub received_messages: u64,
    /// Their bytes, before encryption.
    pub received_bytes: u64,
    /// Messages sent.
    pub sent_messages: u64,
    /// Their bytes, before encryption.
    pub sent_bytes: u64,
    /// Messages dropped because this node or a peer was too slow.
    pub dropped_messages: u64,
    /// Messages that chitchat cannot read.
    pub invalid_messages: u64,
    /// Failed attempts to connect to another node.
    pub failed_connections: u64,
    /// Connections that were refused: from another cluster, without its key, or no node at all.
    pub refused_connections: u64,
    /// Their reasons.
    pub refusals: Refusals,
    /// Live peers that confirmed this node's goodbye.
    pub goodbyes_confirmed: u64,
    /// Live peers that did not.
    pub goodbyes_unconfirmed: u64,
}

struct Shared {
    handle: ChitchatHandle,
    this: NodeId,
    generation: u64,
    claims: LeaderClaims,
    events: EventHub,
    updates: UpdateHub,
    members: Mutex<Vec<Member>>,
    pending: Mutex<BTreeMap<ShardId, (Term, Epoch)>>,
    publish: Notify,
    new_data: Arc<Notify>,
    healthy: watch::Sender<bool>,
    stop: watch::Sender<bool>,
    superseded_by: AtomicU64,
    overtaken_by: Mutex<Option<Incarnation>>,
    malformed_values: AtomicU64,
    conflicts: AtomicU64,
    refused_members: AtomicU64,
    goodbyes_confirmed: AtomicU64,
    goodbyes_unconfirmed: AtomicU64,
    wire: Arc<Wire>,
}

/// Running gossip. If it is dropped, peers report this node as failed. Use [`Gossip::leave`] for a planned stop.
pub struct Gossip {
    shared: Arc<Shared>,
    advertise: SocketAddr,
    // Dropping these handles would end the callbacks.
    _listeners: [ListenerHandle; 2],
}

impl std::fmt::Debug for Gossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gossip").field("node", &self.shared.this).field("addr", &self.advertise).finish_non_exhaustive()
    }
}

impl Gossip {
    /// Starts gossip without waiting for peers or DNS. Needs a tokio runtime with time and I/O.
    pub async fn start(config: GossipConfig) -> Result<Gossip, GossipError> {
        Gossip::start_with(config, Hooks::default()).await
    }

    pub(crate) async fn start_with(config: GossipConfig, hooks: Hooks) -> Result<Gossip, GossipError> {
        config.validate()?;
        let seeds = config.split_seeds()?;
        let bind = async {
            let listener = TcpListener::bind(config.bind).await?;
            listener.local_addr().map(|bound| (listener, bound))
        };
        let (listener, bound) = bind.await.map_err(|source| GossipError::Bind { addr: config.bind, source })?;
        let mut advertise = config.advertise;
        if advertise.port() == 0 {
            advertise.set_port(bound.port());
        }
        let generation = generation(&config).await?;
        let pairs = encode_node(&config.meta(advertise))?;
        let identity = Identity { cluster: config.cluster.clone(), node: config.node_id, advertise };
        let Started { wire, transport, received_goodbyes } =
            Wire::start(listener, identity, config.security.clone(), config.max_unauthenticated, hooks.clone())
                .await
                .map_err(|error| GossipError::Start(format!("{error:#}")))?;
        // Ends the tasks of `wire` if the start fails or is cancelled.
        let unfinished = CloseGuard(Some(wire.clone()));
        let handle = spawn_chitchat(chitchat_config(&config, &seeds, generation, bound, advertise), pairs, &transport)
            .await
            .map_err(|error| GossipError::Start(format!("{error:#}")))?;

        let new_data = Arc::new(Notify::new());
        let chitchat = handle.chitchat();
        let listeners = {
            let chitchat = chitchat.lock().await;
            [LEADER_PREFIX, STATE_KEY].map(|prefix| {
                let new_data = new_data.clone();
                chitchat.subscribe_event(prefix, move |_| new_data.notify_one())
            })
        };
        let shared = Arc::new(Shared {
            handle,
            this: config.node_id,
            generation,
            claims: LeaderClaims::default(),
            events: EventHub::default(),
            updates: UpdateHub::new(),
            members: Mutex::new(Vec::new()),
            pending: Mutex::default(),
            publish: Notify::new(),
            new_data,
            healthy: watch::channel(true).0,
            stop: watch::channel(false).0,
            superseded_by: AtomicU64::new(0),
            overtaken_by: Mutex::new(None),
            malformed_values: AtomicU64::new(0),
            conflicts: AtomicU64::new(0),
            refused_members: AtomicU64::new(0),
            goodbyes_confirmed: AtomicU64::new(0),
            goodbyes_unconfirmed: AtomicU64::new(0),
            wire,
        });
        let mut watcher = Watcher::new(shared.clone(), &config, received_goodbyes);
        watcher.scan(true).await;
        if let Some(pause_start) = &hooks.pause_start {
            pause_start.notify_one();
            std::future::pending::<()>().await;
        }
        unfinished.disarm();
        tokio::spawn(watcher.run(config.interval));
        tokio::spawn(seed_loop(shared.clone(), seeds, config.interval, hooks));
        let tls = config.security.is_on();
        tracing::info!(
            node = %config.node_id, %bound, %advertise, generation, cluster = %config.cluster, tls, "gossip started"
        );
        Ok(Gossip { shared, advertise, _listeners: listeners })
    }

    /// The advertised address, with the bound port.
    pub fn addr(&self) -> SocketAddr {
        self.advertise
    }

    /// This generation. The next start needs a higher one.
    pub fn generation(&self) -> u64 {
        self.shared.generation
    }

    /// Membership events, starting with a Join for each present member, including this node.
    pub fn events(&self) -> EventReceiver {
        self.shared.events.subscribe()
    }

    /// Updates for the node's driver, starting with [`GossipUpdate::Resync`].
    pub fn leader_updates(&self) -> UpdateReceiver {
        self.shared.updates.subscribe()
    }

    /// All members by id, including this node and dead ones.
    pub fn members(&self) -> Vec<Member> {
        self.shared.members.lock().expect("no panic while held").clone()
    }

    /// What the members say that they lead.
    pub fn claims(&self) -> &LeaderClaims {
        &self.shared.claims
    }

    /// Announces that this node leads these shards. Peers get the claims after 10 ms, in one batch.
    pub fn publish_leaders(&self, led: &[(ShardId, Term, Epoch)]) {
        let mut claims = Vec::with_capacity(led.len());
        for &(shard, term, epoch) in led {
            if is_shard(shard) && self.shared.claims.record(ShardLeaderInfo { shard, leader: self.shared.this, term }) {
                claims.push((shard, (term, epoch)));
            }
        }
        if claims.is_empty() {
            return;
        }
        let mut pending = self.shared.pending.lock().expect("no panic while held");
        for (shard, claim) in claims {
            let newest = pending.entry(shard).or_insert(claim);
            *newest = (*newest).max(claim);
        }
        drop(pending);
        self.shared.publish.notify_one();
    }

    /// Whether gossip runs. After false, start a new [`Gossip`].
    pub fn health(&self) -> bool {
        *self.shared.healthy.borrow()
    }

    /// Watches [`Gossip::health`], which changes once, to false.
    pub fn health_watch(&self) -> watch::Receiver<bool> {
        self.shared.healthy.subscribe()
    }

    /// A higher generation with this node's id, from a second process or from before the clock was set back. Peers
    /// ignore this process then: restart gossip with a higher generation.
    pub fn superseded_by(&self) -> Option<u64> {
        match self.shared.superseded_by.load(Ordering::Relaxed) {
            0 => None,
            generation => Some(generation),
        }
    }

    /// The incarnation of a second live process with this node's id and a higher generation.
    pub fn overtaken_by(&self) -> Option<Incarnation> {
        *self.shared.overtaken_by.lock().expect("no panic while held")
    }

    /// Why this node could recently reach another node but not join it, such as a wrong cluster key. One sentence for
    /// the operator.
    pub fn refusal(&self) -> Option<String> {
        self.shared.wire.refusal()
    }

    /// The current counters.
    pub fn stats(&self) -> GossipStats {
        let (shared, traffic) = (&self.shared, &self.shared.wire.traffic);
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        GossipStats {
            malformed_values: get(&shared.malformed_values),
            conflicts: get(&shared.conflicts),
            refused_members: get(&shared.refused_members),
            received_messages: get(&traffic.received_messages),
            received_bytes: get(&traffic.received_bytes),
            sent_messages: get(&traffic.sent_messages),
            sent_bytes: get(&traffic.sent_bytes),
            dropped_messages: get(&traffic.dropped_messages),
            invalid_messages: get(&traffic.invalid_messages),
            failed_connections: get(&traffic.failed_connections),
            refused_connections: get(&traffic.refused_connections),
            refusals: traffic.refusals(),
            goodbyes_confirmed: get(&shared.goodbyes_confirmed),
            goodbyes_unconfirmed: get(&shared.goodbyes_unconfirmed),
        }
    }

    /// Says goodbye and stops, so that peers report this node as left, not as failed. Waits at most two seconds for
    /// confirmations, and half a second after the first one. A stall of this process counts as 100 ms.
    pub async fn leave(&self) {
        // Covers a blocked chitchat, which `say_goodbye` does not.
        let limit = FIRST_CONFIRMATION + 2 * LEAVE_TIMEOUT;
        if self.health() {
            tokio::select! {
                biased;
                () = self.shared.say_goodbye() => {}
                () = sleep_without_stalls(limit) => {
                    let node = self.shared.this;
                    tracing::warn!(%node, "gossip: goodbye timed out; peers may report this node as failed");
                }
            }
        }
        self.shutdown().await;
    }

    /// Stops without a goodbye, so peers report this node as failed.
    pub async fn shutdown(&self) {
        self.stop_tasks();
        if timeout(STOP_TIMEOUT, self.shared.handle.termination_watcher()).await.is_err() {
            self.shared.handle.abort();
        }
        self.shared.end();
        if timeout(STOP_TIMEOUT, self.shared.wire.closed()).await.is_err() {
            tracing::warn!(node = %self.shared.this, "gossip: a socket is still open after the stop");
        }
    }

    #[cfg(test)]
    pub(crate) fn node(&self) -> NodeId {
        self.shared.this
    }

    #[cfg(test)]
    pub(crate) async fn known_generations(&self) -> usize {
        self.shared.handle.chitchat().lock().await.node_states().len()
    }

    fn stop_tasks(&self) {
        self.shared.stop.send_replace(true);
        let _ = self.shared.handle.initiate_shutdown();
        self.shared.wire.close();
    }
}

impl Drop for Gossip {
    fn drop(&mut self) {
        self.stop_tasks();
    }
}

async fn generation(config: &GossipConfig) -> Result<u64, GossipError> {
    let wall_ns = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |d| d.as_nanos() as u64);
    let wanted = config.generation.unwrap_or(wall_ns).max(1);
    let Some(path) = config.generation_file.clone() else { return Ok(wanted) };
    let file = path.clone();
    let kept = tokio::task::spawn_blocking(move || generation::next(&file, wanted)).await;
    let fail = |reason: String| GossipError::Generation { path, reason };
    match kept {
        Ok(kept) => kept.map_err(|error| fail(error.to_string())),
        Err(error) => Err(fail(error.to_string())),
    }
}

fn chitchat_config(
    config: &GossipConfig,
    seeds: &Seeds,
    generation: u64,
    bound: SocketAddr,
    advertise: SocketAddr,
) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: ChitchatId::new(config.node_id.to_string(), generation, advertise),
        cluster_id: config.cluster.clone(),
        gossip_interval: config.interval,
        listen_addr: bound,
        // Chitchat would lose a name's addresses when one lookup fails.
        seed_nodes: seeds.addrs.iter().map(SocketAddr::to_string).collect(),
        failure_detector_config: FailureDetectorConfig::new(
            config.phi,
            config.window,
            config.max_interval,
            config.initial_interval,
            config.grace,
        ),
        marked_for_deletion_grace_period: config.grace,
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: ProtocolVersion::V1,
    }
}

impl Shared {
    async fn say_goodbye(&self) {
        let (required, gone) = {
            let members = self.members.lock().expect("no panic while held");
            let addrs = |wanted: fn(MemberState) -> bool| {
                let selected = members.iter().filter(move |m| m.meta.node_id != self.this && wanted(m.state));
                selected.map(|m| m.meta.gossip_addr).collect::<HashSet<_>>()
            };
            // A live node may have the address of a dead one.
            (addrs(|s| s == MemberState::Alive), &addrs(|s| !s.is_present()) - &addrs(MemberState::is_present))
        };
        let chitchat = self.handle.chitchat();
        let peers: HashSet<SocketAddr> = {
            let mut chitchat = chitchat.lock().await;
            chitchat.self_node_state().set(STATE_KEY, STATE_LEFT);
            let own = chitchat.self_chitchat_id();
            // New nodes may be known to chitchat only.
            let is_listening = |state: &NodeState| state.get(STATE_KEY) != Some(STATE_LEFT);
            let states = chitchat.node_states().iter().take(MAX_GENERATIONS);
            let others =
                states.filter(|(id, state)| *id != own && is_listening(state)).map(|(id, _)| id.gossip_advertise_addr);
            others.filter(|addr| !gone.contains(addr)).collect()
        };
        let required = &required & &peers;
        let mut order: Vec<SocketAddr> = peers.into_iter().collect();
        let mut rng = SplitMix::new(self.generation ^ self.this.0);
        rng.keep_random(&mut order, usize::MAX);
        order.sort_by_key(|peer| !required.contains(peer));
        let mut spread = self.wire.spread_goodbye();
        for peer in order.iter().take(GOODBYE_SPREADERS) {
            let _ = self.handle.gossip(*peer);
        }
        let limit = sleep_without_stalls(if required.is_empty() { LEAVE_TIMEOUT } else { FIRST_CONFIRMATION });
        tokio::pin!(limit);
        let (mut waiting, mut open, mut missing) = (order.into_iter(), JoinSet::new(), required.clone());
        loop {
            while open.len() < GOODBYES_AT_ONCE
                && let Some(peer) = waiting.next()
            {
                let (wire, generation) = (self.wire.clone(), self.generation);
                open.spawn(async move {
                    while !wire.clone().send_goodbye(peer, generation).await {
                        sleep(GOODBYE_PAUSE).await;
                    }
                    peer
                });
            }
            let all_confirmed = open.is_empty();
            if all_confirmed && required.is_empty() {
                break;
            }
            tokio::select! {
                biased;
                Some(confirmed) = open.join_next() => {
                    if confirmed.is_ok_and(|peer| missing.remove(&peer)) && missing.len() + 1 == required.len() {
                        limit.set(sleep_without_stalls(LEAVE_TIMEOUT));
                    }
                }
                () = until(&mut spread, true), if all_confirmed => break,
                () = &mut limit => break,
            }
        }
        let missing = missing.len();
        self.goodbyes_confirmed.store((required.len() - missing) as u64, Ordering::Relaxed);
        self.goodbyes_unconfirmed.store(missing as u64, Ordering::Relaxed);
        if missing > 0 {
            tracing::warn!(node = %self.this, missing, "gossip: some live peers did not confirm the goodbye");
        }
    }

    /// Publishes pending claims, and contacts some peers at once if any is new.
    async fn flush(&self, rng: &mut SplitMix) {
        let claims = std::mem::take(&mut *self.pending.lock().expect("no panic while held"));
        let chitchat = self.handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        let own = chitchat.self_node_state();
        let before = own.max_version();
        for (shard, (term, epoch)) in claims {
            let Some((key, value)) = encode_claim(LeaderClaim { shard, term, epoch }) else {
                continue;
            };
            let published = own.get(&key).and_then(|value| parse_claim(&key[LEADER_PREFIX.len()..], value));
            if published.is_none_or(|published| (published.term, published.epoch) < (term, epoch)) {
                own.set(key, value);
            }
        }
        if own.max_version() == before {
            return;
        }
        let own = chitchat.self_chitchat_id();
        let mut peers: Vec<SocketAddr> =
            chitchat.live_nodes().filter(|id| *id != own).map(|id| id.gossip_advertise_addr).collect();
        drop(chitchat);
        rng.keep_random(&mut peers, PUBLISH_PEERS);
        for peer in peers {
            // The watch task handles errors.
            let _ = self.handle.gossip(peer);
        }
        self.new_data.notify_one();
    }

    fn end(&self) {
        self.healthy.send_if_modified(|healthy| std::mem::replace(healthy, false));
        self.events.close();
        self.updates.close();
        self.wire.close();
    }
}

struct CloseGuard(Option<Arc<Wire>>);

impl CloseGuard {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        if let Some(wire) = &self.0 {
            wire.close();
        }
    }
}

/// Reports the end of gossip, also after a panic.
struct EndGuard(Arc<Shared>);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.end();
        let _ = self.0.handle.initiate_shutdown();
    }
}

#[derive(Default)]
struct SeenGeneration {
    heartbeat: Option<Heartbeat>,
    heartbeats: u64,
    version: u64,
    /// Claims up to this version are recorded.
    claims_upto: u64,
    /// Invalid claims up to this version were counted.
    claims_counted: u64,
    node: Option<(NodeMeta, bool)>,
}

struct ReceivedClaims {
    id: ChitchatId,
    node: NodeId,
    claims: Vec<LeaderClaim>,
    upto: u64,
}

struct Watcher {
    shared: Arc<Shared>,
    view: View,
    generations: HashMap<ChitchatId, SeenGeneration>,
    started: Instant,
    ticks: u64,
    rng: SplitMix,
    received_goodbyes: mpsc::Receiver<(NodeId, u64)>,
    /// Generations that said goodbye directly. Gossip may report it later or never.
    goodbyes: HashSet<(NodeId, u64)>,
}

impl Watcher {
    fn new(shared: Arc<Shared>, config: &GossipConfig, received_goodbyes: mpsc::Receiver<(NodeId, u64)>) -> Self {
        let view = View::new(ViewConfig {
            this: config.node_id,
            generation: shared.generation,
            interval: config.interval,
            dead_ticks: config.dead_ticks,
        });
        let rng = SplitMix::new(shared.generation ^ config.node_id.0);
        Watcher {
            shared,
            view,
            generations: HashMap::new(),
            started: Instant::now(),
            ticks: 0,
            rng,
            received_goodbyes,
            goodbyes: HashSet::new(),
        }
    }

    async fn run(mut self, period: Duration) {
        let shared = self.shared.clone();
        let _end = EndGuard(shared.clone());
        let termination = shared.handle.termination_watcher();
        tokio::pin!(termination);
        let mut stop = shared.stop.subscribe();
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_scan = Instant::now();
        let (mut flush_at, mut scan_at): (Option<Instant>, Option<Instant>) = (None, None);
        loop {
            let next = [flush_at, scan_at].into_iter().flatten().min();
            tokio::select! {
                // A requested stop is not an error, and new data must not delay timed work.
                biased;
                () = until(&mut stop, true) => return,
                ended = &mut termination => {
                    let reason = ended.err().map_or_else(|| "stopped".to_owned(), |error| error.to_string());
                    tracing::error!(node = %shared.this, reason, "gossip ended unexpectedly");
                    return;
                }
                _ = ticks.tick() => {
                    self.scan(true).await;
                    last_scan = Instant::now();
                }
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                    let now = Instant::now();
                    if flush_at.is_some_and(|at| at <= now) {
                        flush_at = None;
                        shared.flush(&mut self.rng).await;
                    }
                    if scan_at.is_some_and(|at| at <= now) {
                        scan_at = None;
                        self.scan(false).await;
                        last_scan = Instant::now();
                    }
                }
                Some(goodbye) = self.received_goodbyes.recv() => {
                    // Gossip has spread the old ones by now.
                    if self.goodbyes.len() >= MAX_GOODBYES {
                        self.goodbyes.clear();
                    }
                    if self.goodbyes.insert(goodbye) {
                        shared.new_data.notify_one();
                    }
                }
                () = shared.publish.notified() => {
                    flush_at.get_or_insert_with(|| Instant::now() + PUBLISH_DELAY);
                }
                () = shared.new_data.notified() => {
                    scan_at.get_or_insert_with(|| Instant::now().max(last_scan + MIN_SCAN_INTERVAL));
                }
            }
        }
    }

    async fn scan(&mut self, tick: bool) {
        if tick {
            self.ticks += 1;
            if self.ticks.is_multiple_of(FULL_SCAN_TICKS) {
                self.generations.values_mut().for_each(|seen| seen.claims_upto = 0);
            }
        }
        let (snapshot, received) = {
            let chitchat = self.shared.handle.chitchat();
            let chitchat = chitchat.lock().await;
            self.read(&chitchat)
        };
        // After the lock, because the view must know about a delay.
        let now = MonoTime(self.started.elapsed().as_nanos() as u64);
        let step = if tick { self.view.tick(now, &snapshot) } else { self.view.observe(&snapshot) };

        let shared = self.shared.clone();
        for conflict in &step.conflicts {
            shared.conflicts.fetch_add(1, Ordering::Relaxed);
            tracing::error!(
                node = %conflict.node, ignored = conflict.lower, counted = conflict.higher,
                "two processes run with the same node id; stop one of them"
            );
        }
        shared.superseded_by.store(self.view.superseded_by().unwrap_or(0), Ordering::Relaxed);
        *shared.overtaken_by.lock().expect("no panic while held") = self.view.overtaken_by();
        shared.refused_members.store(self.view.refused(), Ordering::Relaxed);
        // Readers of an event must find its state. Keep the lock until all events are sent, because a reader of the
        // new state may stop gossip.
        let mut members = shared.members.lock().expect("no panic while held");
        if !step.changed.is_empty() || !step.gone.is_empty() || !step.forgotten.is_empty() || tick {
            *members = self.view.members();
        }
        for node in &step.gone {
            shared.claims.remove_node(*node);
            // The claims count again if this generation returns.
            let generations = self.generations.values_mut();
            generations.filter(|seen| seen.is_of(*node)).for_each(|seen| seen.claims_upto = 0);
            shared.updates.publish(&GossipUpdate::Gone(*node));
        }
        for member in step.changed {
            tracing::debug!(node = %member.meta.node_id, state = ?member.state, "member changed");
            shared.updates.publish(&GossipUpdate::Member(member));
        }
        for node in step.forgotten {
            tracing::debug!(%node, "member forgotten");
            shared.updates.publish(&GossipUpdate::Forgotten(node));
        }
        shared.events.publish(&step.events);
        drop(members);
        for claims in received {
            self.apply_claims(claims);
        }
    }

    fn read(&mut self, chitchat: &Chitchat) -> (Vec<Observed>, Vec<ReceivedClaims>) {
        let states = chitchat.node_states();
        self.generations.retain(|id, _| states.contains_key(id));
        let own = chitchat.self_chitchat_id();
        let alive: HashSet<&ChitchatId> = chitchat.live_nodes().collect();
        let (mut snapshot, mut received) = (Vec::with_capacity(states.len()), Vec::new());
        let mut malformed = 0;
        for (id, state) in states.iter().take(MAX_GENERATIONS) {
            let seen = match self.generations.get_mut(id) {
                Some(seen) => seen,
                None => self.generations.entry(id.clone()).or_default(),
            };
            malformed += seen.refresh(id, state);
            let Some((meta, left)) = &seen.node else {
                continue;
            };
            let chitchat_alive = alive.contains(id);
            if chitchat_alive && id != own && seen.claims_upto < state.max_version() {
                let (claims, bad) = read_claims(state, seen.claims_upto, seen.claims_counted);
                malformed += bad;
                seen.claims_counted = seen.claims_counted.max(state.max_version());
                received.push(ReceivedClaims { id: id.clone(), node: meta.node_id, claims, upto: state.max_version() });
            }
            snapshot.push(Observed {
                meta: meta.clone(),
                generation: id.generation_id,
                chitchat_alive,
                left: *left || self.goodbyes.contains(&(meta.node_id, id.generation_id)),
                heartbeats: seen.heartbeats,
            });
        }
        self.shared.malformed_values.fetch_add(malformed, Ordering::Relaxed);
        (snapshot, received)
    }

    fn apply_claims(&mut self, received: ReceivedClaims) {
        let counts = self
            .view
            .standing(received.node)
            .is_some_and(|(generation, state)| generation == received.id.generation_id && state == MemberState::Alive);
        if !counts {
            return;
        }
        for LeaderClaim { shard, term, .. } in received.claims {
            let info = ShardLeaderInfo { shard, leader: received.node, term };
            if self.shared.claims.record(info) {
                self.shared.updates.publish(&GossipUpdate::Leader(info));
            }
        }
        if let Some(seen) = self.generations.get_mut(&received.id) {
            seen.claims_upto = received.upto;
        }
    }
}

impl SeenGeneration {
    fn is_of(&self, node: NodeId) -> bool {
        self.node.as_ref().is_some_and(|(meta, _)| meta.node_id == node)
    }

    /// Returns the number of invalid values.
    fn refresh(&mut self, id: &ChitchatId, state: &NodeState) -> u64 {
        let heartbeat = state.heartbeat();
        if self.heartbeat.is_none_or(|last| last < heartbeat) {
            self.heartbeat = Some(heartbeat);
            self.heartbeats += 1;
        }
        let version = state.max_version();
        if version == self.version {
            return 0;
        }
        if version < self.version {
            // Chitchat has reset its copy.
            self.claims_upto = 0;
        }
        self.version = version;
        let about = [NODE_PREFIX, METADATA_PREFIX].into_iter().flat_map(|prefix| state.iter_prefix(prefix));
        let about = about.map(|(key, value)| (key, value.value.as_str()));
        let pairs = about.chain(state.get(STATE_KEY).map(|value| (STATE_KEY, value)));
        match parse_node(&id.node_id, id.gossip_advertise_addr, pairs) {
            // Keep the last values while chitchat's copy is incomplete: nodes never remove any.
            ParsedNode::Incomplete => 0,
            ParsedNode::Malformed(what) => {
                tracing::debug!(node = ?id, what, "gossip: ignored invalid values of a node");
                1
            }
            ParsedNode::Complete { meta, left, ignored } => {
                self.node = Some((*meta, left));
                ignored.into()
            }
        }
    }
}

/// Claims with versions above `upto`, and the number of invalid ones above `counted_upto`.
fn read_claims(state: &NodeState, upto: u64, counted_upto: u64) -> (Vec<LeaderClaim>, u64) {
    let mut malformed = 0;
    let mut claims = Vec::new();
    for (key, value) in state.iter_prefix(LEADER_PREFIX).filter(|(_, value)| value.version > upto) {
        match parse_claim(&key[LEADER_PREFIX.len()..], &value.value) {
            Some(claim) => claims.push(claim),
            None => malformed += u64::from(value.version > counted_upto),
        }
    }
    (claims, malformed)
}

/// With a deadline, a node that stalls in its goodbye would stop without one, and peers would report it as failed.
async fn sleep_without_stalls(time: Duration) {
    for _ in 0..time.as_millis().div_ceil(GOODBYE_STEP.as_millis()) {
        sleep(GOODBYE_STEP).await;
    }
}

async fn until(watched: &mut watch::Receiver<bool>, value: bool) {
    let _ = watched.wait_for(|now| *now == value).await;
}

#[cfg(test)]
mod tests;
