//! Starts the parts of a node, and connects them.
//!
//! ```text
//!   bind every address -> open the directory -> gossip -> peers and driver -> RESP listeners -> HTTP -> background tasks
//! ```
//!
//! A node first binds all addresses, because others connect when it announces itself. So a wrong setting also has no
//! side effects.

use super::threads;
use super::*;
use crate::driver::{DriverOutputs, LedReceiver};
use crate::resp::listener::SocketFile;
use std::os::unix::net::UnixListener;

/// The bound addresses.
struct Sockets {
    raft: Bound,
    clients: ClientSockets,
    http: Option<Bound>,
}

struct ClientSockets {
    redis: Option<Bound>,
    redis_cluster: Option<Bound>,
    sentinel: Option<Bound>,
    unix: Option<(UnixListener, SocketFile)>,
}

/// What the node has on disk.
struct Stored {
    storage: Option<Opened>,
    /// Only without `storage`.
    state_dir: Option<DataDir>,
}

/// The parts on the core thread.
struct Core {
    thread: CoreThread,
    driver: DriverHandle,
    peers: PeersHandle,
    book: Arc<Mutex<AddressBook>>,
    front: Arc<FrontConfig>,
    log_stats: Option<Arc<LogStats>>,
    view_changed: watch::Receiver<()>,
}

/// What the core produces for background tasks.
struct CoreOutputs {
    driver: DriverOutputs,
    data_dir: Option<Arc<Mutex<DataDir>>>,
    reach_changed: watch::Receiver<()>,
}

pub(super) async fn start(config: NodeConfig) -> Result<Inner, StartError> {
    if tokio::runtime::Handle::try_current().is_err() {
        return Err(StartError::NoRuntime);
    }
    config.check().map_err(StartError::Invalid)?;
    let certificates = Certificates::new(&config).map_err(StartError::Invalid)?;
    let sockets = Sockets::bind(&config)?;
    let (addrs, mut addresses) = (sockets.advertised(&config), sockets.addresses());
    copies::refuse(&config, &addrs.raft, &certificates.security).await?;

    let mut stored = Stored::open(&config).await?;
    let host_config = stored.host_config(&config, addrs.clone())?;
    let process = Process { incarnation: host_config.incarnation, boot: host_config.boot };
    let was_in_cluster = host_config.uuid.is_some();
    let (thread, host) = stored.start_host(&config, host_config).await?;

    let sentinel = advertised_of(&sockets.clients.sentinel, &config);
    let membership = start_gossip(&config, process.incarnation, &addrs, sentinel, certificates.security.clone());
    let membership = membership.await?.map(Arc::new);
    addresses.extend(membership.as_ref().map(|membership| ("gossip_addr", membership.gossip().addr())));

    let peers = peers_config(&config, process, &addrs, &certificates);
    let (core, outputs) = Core::start(&config, &certificates, (thread, host), (peers, sockets.raft), stored)?;
    let mut servers = core.serve(sockets.clients)?;
    let watch = Arc::new(core.watch(&config, process.incarnation, &addrs, membership, &certificates));
    let admin = sockets.http.map(|bound| core.serve_http(bound, &config, &watch, &certificates, &mut servers));
    let admin = admin.transpose()?;

    let (book, events) = (core.book.clone(), Arc::new(EventHub::default()));
    let mut tasks = vec![
        tokio::spawn(watch_registration(watch.clone(), was_in_cluster, superseded_timeout(&config.gossip.tuning))),
        tokio::spawn(follow_events(watch.clone(), outputs.driver.events, outputs.data_dir, (book, core.peers.clone()))),
    ];
    tasks.extend(core.spawn_upkeep(&config, &watch, &certificates));
    tasks.extend(core.spawn_for_clients(&config, &watch));
    tasks.extend(follow_secret_files(&config, &certificates));
    tasks.extend(core.spawn_gossip(&config, &watch, &events, outputs.driver.led, outputs.reach_changed));
    // The core thread would continue without the rest of the node if this runtime ended first.
    let guard = StopCore(core.driver, core.peers.clone());
    let alive = tokio::spawn(async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    Ok(Inner {
        certificates,
        alive: alive.abort_handle(),
        config,
        addresses,
        watch,
        peers: core.peers,
        book: core.book,
        events,
        front: core.front,
        servers: Mutex::new(servers),
        admin: Mutex::new(admin),
        tasks: Mutex::new(tasks),
        skip_drain: watch::channel(false).0,
        stopped: OnceCell::new(),
    })
}

impl Sockets {
    fn bind(config: &NodeConfig) -> Result<Sockets, StartError> {
        let raft = bind("raft_addr", config.bind.raft)?;
        let optional = |key, addr: Option<SocketAddr>| addr.map(|addr| bind(key, addr)).transpose();
        let redis = optional("redis_addr", config.bind.redis)?;
        let redis_cluster = optional("redis_cluster_addr", config.bind.redis_cluster)?;
        let sentinel = optional("sentinel_addr", config.bind.sentinel)?;
        let http = optional("http_addr", config.bind.http)?;
        let unix = bind::unix_socket(config)?;
        Ok(Sockets { raft, clients: ClientSockets { redis, redis_cluster, sentinel, unix }, http })
    }

    fn advertised(&self, config: &NodeConfig) -> NodeAddrs {
        NodeAddrs {
            raft: advertised(self.raft.addr, config.advertise_host.as_deref()),
            redis: advertised_of(&self.clients.redis, config),
            redis_cluster: advertised_of(&self.clients.redis_cluster, config),
            http: advertised_of(&self.http, config),
            zone: config.metadata.get("zone").cloned(),
            version: CLUSTER_VERSION,
        }
    }

    /// Each with the name of its setting.
    fn addresses(&self) -> Vec<(&'static str, SocketAddr)> {
        let ClientSockets { redis, redis_cluster, sentinel, .. } = &self.clients;
        let optional = [redis, redis_cluster, sentinel, &self.http].into_iter().flatten();
        [&self.raft].into_iter().chain(optional).map(|bound| (bound.key, bound.addr)).collect()
    }
}

impl Stored {
    async fn open(config: &NodeConfig) -> Result<Stored, StartError> {
        let (storage, state_dir) = (open_storage(config).await?, open_state(config).await?);
        if storage.is_none() && !config.ephemeral && config.initial_members.contains(&config.node_id) {
            tracing::warn!(
                "this node has no data_dir, so it forgets all data when it stops. Set data_dir, or set ephemeral if the \
                 cluster may lose its data when all nodes stop"
            );
        }
        Ok(Stored { storage, state_dir })
    }

    /// Restarts on the core thread, because the allocator reuses freed memory only in the thread that has allocated it.
    async fn start_host(
        &mut self,
        config: &NodeConfig,
        host: HostConfig,
    ) -> Result<(CoreThread, NodeHost), StartError> {
        let thread = CoreThread::start().map_err(failed("cannot start the core thread"))?;
        let (mut on_disk, record) = (self.storage.as_mut().and_then(Opened::take_stored), config.record.clone());
        if let Some(on_disk) = on_disk.as_mut().filter(|_| config.bound_resident) {
            on_disk.before_read =
                Some(super::compaction::during_restart(config.container_memory.unwrap_or(config.memory.max_memory)));
        }
        let started = thread.handle().spawn(async { NodeHost::start(host, on_disk, record) }).await;
        let host = started.map_err(failed("cannot read the data directory"))?.map_err(StartError::Failed)?;
        Ok((thread, host))
    }

    fn host_config(&self, config: &NodeConfig, addrs: NodeAddrs) -> Result<HostConfig, StartError> {
        let identity = self.storage.as_ref().map(Opened::identity).or(self.state_dir.as_ref().map(DataDir::identity));
        Ok(HostConfig {
            node: config.node_id,
            incarnation: match &identity {
                Some(identity) => Incarnation(identity.incarnation),
                None => Incarnation(u128::from_le_bytes(random()?)),
            },
            boot: self.storage.as_ref().map_or(0, |storage| storage.identity().boot),
            cluster: config.cluster.clone(),
            initial_members: config.initial_members.clone(),
            uuid: identity.as_ref().and_then(|identity| identity.uuid).map(ClusterUuid),
            generation: identity.as_ref().map_or(0, |identity| identity.generation),
            shards: config.shards,
            has_rules: config.auto_shards,
            replication: config.replicas,
            addrs,
            entropy: [entropy()?, entropy()?, entropy()?],
            timing: timing(config),
            max_log_bytes: config.max_log_bytes,
            read_mode: config.reads,
            snapshot_chunk_bytes: SNAPSHOT_CHUNK_BYTES,
            memory: config.memory,
            databases: config.database_settings(),
            container_memory: config.container_memory,
            auto_voters: config.auto_voters,
            least_lent_work: Some(threads::least_lent_work(threads::count(
                config.threads,
                config.container_memory.unwrap_or(config.memory.max_memory),
            ))),
            checkpoint_log_bytes: self.storage.as_ref().map(|_| config.checkpoint_log_bytes),
            min_replicas_to_write: config.min_replicas_to_write,
        })
    }
}

impl Core {
    fn start(
        config: &NodeConfig,
        certificates: &Certificates,
        (thread, host): (CoreThread, NodeHost),
        (peers_config, raft): (PeersConfig, Bound),
        stored: Stored,
    ) -> Result<(Core, CoreOutputs), StartError> {
        let inputs = crate::driver::input_channel();
        let listener = raft.listener.into_std().map_err(failed("raft_addr"))?;
        let peers = {
            let _core = thread.handle().enter();
            Peers::start(peers_config, listener, inputs.0.clone()).map_err(failed("cannot start peer connections"))?
        };
        let (storage, data_dir) = match stored.storage {
            Some(opened) => {
                let (storage, dir) = opened.start(inputs.0.clone()).map_err(failed("cannot start the disk threads"))?;
                (Some(storage), Some(dir))
            }
            None => (None, stored.state_dir.map(|dir| Arc::new(Mutex::new(dir)))),
        };
        let log_stats = storage.as_ref().and_then(Storage::log_stats);
        let clients = Ledger::new(crate::memory::pool(config.memory.max_memory, 0, 0));
        let front = Arc::new(front_config(config, certificates.tls.clone(), clients.clone(), entropy()?));
        front.evaluated.compiler.get_or_init(|| crate::script::compiles);
        let book = Arc::new(Mutex::new(AddressBook::new(config.gossip.auto_add_peers)));
        let ((view_changes, view_changed), (reach, reach_changed)) = (watch::channel(()), watch::channel(()));
        let on_view = view_hook(front.clone(), book.clone(), peers.clone(), view_changes, reach);
        let (observer, seeds) = (front.clone(), AtomicU64::new(entropy()?));
        let new_engine =
            Arc::new(move || crate::script::engine(seeds.fetch_add(1, Ordering::Relaxed), Some(observer.clone())));
        let started = Driver::start(
            thread.clone(),
            host,
            peers.clone(),
            inputs,
            storage,
            Some(on_view),
            (clients, new_engine, front.threads),
        );
        let (driver, outputs) = started.map_err(failed("cannot start the driver"))?;
        update_addresses(&book, &peers, |book| book.set_configured(config.static_peers.clone()));
        let core = Core { thread, driver, peers, book, front, log_stats, view_changed };
        Ok((core, CoreOutputs { driver: outputs, data_dir, reach_changed }))
    }

    fn program_listener(&self) -> ProgramListener {
        let (client, front) = (self.driver.client(), self.front.clone());
        ProgramListener { client, front, runtime: tokio::runtime::Handle::current() }
    }

    /// Starts the Redis listeners.
    fn serve(&self, sockets: ClientSockets) -> Result<Vec<ServerHandle>, StartError> {
        let port = sockets.redis.as_ref().map_or(0, |bound| bound.addr.port());
        self.front.driver.get_or_init(|| (self.driver.client(), port));
        self.front.backups.driver.get_or_init(|| (self.driver.inputs().clone(), self.driver.client()));
        let is_small = self.front.threads == 1;
        let others = is_small.then(tokio::runtime::Handle::current);
        let _core = is_small.then(|| self.thread.handle().enter());
        let mut servers = Vec::new();
        let kinds = [ListenerKind::Proxy, ListenerKind::Cluster, ListenerKind::Sentinel];
        for (bound, kind) in [sockets.redis, sockets.redis_cluster, sockets.sentinel].into_iter().zip(kinds) {
            let Some(Bound { key, listener, .. }) = bound else { continue };
            // Registers the listener with the runtime that accepts its connections.
            let listener = listener.into_std().and_then(tokio::net::TcpListener::from_std).map_err(failed(key))?;
            servers.push(Server::start(listener, kind, self.driver.client(), self.front.clone(), others.clone()));
        }
        if let Some(bound) = sockets.unix {
            let listener = Listener::of_unix(bound).map_err(failed("unix_socket"))?;
            servers.push(Server::start(
                listener,
                ListenerKind::Proxy,
                self.driver.client(),
                self.front.clone(),
                others,
            ));
        }
        Ok(servers)
    }

    /// Also starts the Redis listener behind its tunnels.
    fn serve_http(
        &self,
        bound: Bound,
        config: &NodeConfig,
        watch: &Arc<Watch>,
        certificates: &Certificates,
        servers: &mut Vec<ServerHandle>,
    ) -> Result<AdminServer, StartError> {
        let tunnels = config.bind.serves_redis().then(|| {
            let (tunnels, arrivals) = Tunnels::new();
            let listener = Listener::Tunnels(arrivals);
            servers.push(Server::start(listener, ListenerKind::Proxy, self.driver.client(), self.front.clone(), None));
            tunnels
        });
        let (users, logins) = (self.front.users.clone(), self.front.logins.clone());
        let (sites, held) = (Sites::new(&certificates.hosts, &config.host_aliases), Default::default());
        let auth = Auth { users, logins, node: config.node_id, key: [entropy()?, entropy()?], sites, held };
        let router = tunnels.into_iter().map(axum::Extension).fold(router(watch.clone(), auth), axum::Router::layer);
        let searches = config.bind.serves_redis().then(|| crate::http::browse::Searches::new(self.program_listener()));
        let router = searches.into_iter().map(axum::Extension).fold(router, axum::Router::layer);
        Ok(AdminServer::start(bound.listener, router, certificates.tls.clone()))
    }

    fn watch(
        &self,
        config: &NodeConfig,
        incarnation: Incarnation,
        addrs: &NodeAddrs,
        membership: Option<Arc<Membership>>,
        certificates: &Certificates,
    ) -> Watch {
        let (cluster, observed) =
            watch::channel(Cluster::new(config.cluster.clone(), config.ephemeral, self.driver.view()));
        let mut sources =
            metric_sources(&self.driver, &self.peers, membership.as_ref(), &self.front, self.log_stats.clone());
        sources.push(Box::new(move |into| metrics::problem_samples(&observed.borrow(), into)));
        let expiry = certificates.expiry.clone();
        sources.push(Box::new(move |into| metrics::expiry_samples(&expiry, into)));
        Watch {
            incarnation,
            peers: self.peers.clone(),
            facts: Facts {
                cluster: config.cluster.clone(),
                node: config.node_id,
                incarnation: incarnation.to_string(),
                replicas: config.replicas,
                raft_addr: addrs.raft.clone(),
                gossip_addr: membership.as_ref().map(|membership| membership.gossip().addr().to_string()),
                metadata: config.metadata.clone(),
            },
            metrics: Metrics::new(config.node_id, sources),
            cluster,
            telemetry: self.front.telemetry.clone(),
            backups: self.front.backups.clone(),
            driver: self.driver.clone(),
            membership,
            draining: AtomicBool::new(false),
            stop_wish: Default::default(),
            stop_index_wait: config.stop_index_wait,
            drained: watch::channel(false).0,
            failure: watch::channel(None).0,
            rivalry: Mutex::new(None),
            view_changed: self.view_changed.clone(),
        }
    }

    /// The tasks that every node has.
    fn spawn_upkeep(
        &self,
        config: &NodeConfig,
        watch: &Arc<Watch>,
        certificates: &Certificates,
    ) -> Vec<JoinHandle<()>> {
        let (front, driver, expiry) = (&self.front, &self.driver, certificates.expiry.clone());
        let mut tasks = vec![
            tokio::spawn(observer::observe(watch.clone(), front.clone(), self.log_stats.clone(), expiry)),
            tokio::spawn(follow_callers(self.book.clone(), self.peers.clone())),
            tokio::spawn(memory::follow(config.bound_resident.then(|| driver.clone()), front.clone())),
            tokio::spawn(crate::backup::directory::schedule(front.backups.clone(), driver.client())),
            tokio::spawn(crate::backup::copied_clusters::watch(front.backups.clone(), driver.client())),
            tokio::spawn(crate::backup::increments::write(
                front.backups.clone(),
                driver.inputs().clone(),
                driver.client(),
            )),
            tokio::spawn(follow_shared(front.clone(), driver.client())),
            tokio::spawn(restore::restore_when_empty(self.program_listener(), self.view_changed.clone())),
        ];
        if let Some(core) = driver.core().filter(|_| config.bound_resident) {
            let compact = super::compaction::compact_when_wasteful(driver.client(), front.clone());
            tasks.push(core.handle().spawn(async { _ = compact.await }));
        }
        let export = |options| tokio::spawn(traces::export(driver.clone(), watch.facts.clone(), options));
        tasks.extend(config.traces.clone().map(export));
        tasks.extend(config.data_dir.clone().map(|dir| tokio::spawn(copies::store_address(watch.clone(), dir))));
        tasks
    }

    /// The tasks for Redis clients.
    fn spawn_for_clients(&self, config: &NodeConfig, watch: &Watch) -> Vec<JoinHandle<()>> {
        let (front, client) = (&self.front, || self.driver.client());
        // The program around the node can be a client, too.
        let mut tasks = vec![
            tokio::spawn(relieve(front.clone())),
            tokio::spawn(end_watches(client(), front.clone())),
            tokio::spawn(close_subscribers(client(), front.clone())),
        ];
        if config.bind.serves_redis() {
            tasks.push(tokio::spawn(crate::resp::commands::agent::answer_calls(client(), front.clone())));
            tasks.push(tokio::spawn(announce_switches(client(), front.clone(), self.view_changed.clone())));
        }
        if let Some(membership) = watch.membership.clone().filter(|_| config.bind.sentinel.is_some()) {
            tasks.push(tokio::spawn(follow_sentinels(membership, front.clone())));
        }
        tasks
    }

    fn spawn_gossip(
        &self,
        config: &NodeConfig,
        watch: &Watch,
        events: &Arc<EventHub>,
        mut led: LedReceiver,
        reach: watch::Receiver<()>,
    ) -> Vec<JoinHandle<()>> {
        let Some(membership) = watch.membership.clone() else { return Vec::new() };
        let context = GossipContext {
            node: config.node_id,
            incarnation: watch.incarnation,
            driver: self.driver.clone(),
            peers: self.peers.clone(),
            book: self.book.clone(),
            drop_failed: config.gossip.auto_remove_peers,
            reach,
            events: events.clone(),
        };
        let (publisher, closing) = (membership.clone(), CloseEvents(events.clone()));
        vec![
            tokio::spawn(async move {
                let _closing = closing;
                membership.run(context).await
            }),
            tokio::spawn(async move {
                while let Some(led) = led.recv().await {
                    publisher.publish(&led);
                }
            }),
        ]
    }
}

fn follow_secret_files(config: &NodeConfig, certificates: &Certificates) -> Vec<JoinHandle<()>> {
    let mut tasks = Vec::new();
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
    if let Some(authorities) = config.client_authorities() {
        let (file, tls) = (authorities.clone(), certificates.tls.clone());
        let apply = move |pem: &_| authorities.verifier(pem).map(|verifier| tls.set_verifier(verifier));
        tasks.push(tokio::spawn(follow_files(
            "the authorities of clients",
            move || file.read(),
            None,
            apply,
            KEY_FILE_CHECK_INTERVAL,
        )));
    }
    tasks
}

fn peers_config(config: &NodeConfig, process: Process, addrs: &NodeAddrs, certificates: &Certificates) -> PeersConfig {
    PeersConfig {
        cluster: config.cluster.clone(),
        node: config.node_id,
        process,
        addr: addrs.raft.clone(),
        security: certificates.security.clone(),
        handshakes: tokio::runtime::Handle::current(),
        options: PeerOptions { snapshot_bytes_per_second: config.snapshot_rate, ..PeerOptions::fitted() },
    }
}

fn advertised_of(bound: &Option<Bound>, config: &NodeConfig) -> Option<String> {
    bound.as_ref().map(|bound| advertised(bound.addr, config.advertise_host.as_deref()))
}

fn entropy() -> Result<u64, StartError> {
    random().map(u64::from_le_bytes)
}

fn failed<E: fmt::Display>(what: &str) -> impl FnOnce(E) -> StartError {
    move |error| StartError::Failed(format!("{what}: {error}"))
}
