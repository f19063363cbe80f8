//! The state that the connections of a node share. [`FrontConfig`] holds all of it.

mod client_ids;
mod client_info;
pub(crate) mod cluster_port;
pub(crate) mod diagnostics;
pub(crate) mod leader_map;
pub(crate) mod live;
pub(crate) mod mode;
pub(crate) mod output_limits;
pub(crate) mod pipeline_order;
pub(crate) mod running_functions;
pub(crate) mod scripts;
pub(crate) mod stats;
pub(crate) mod watches;

pub use client_info::ClientInfo;
pub use mode::ListenerKind;

use crate::clock;
use crate::net::descriptors::{OpenFileBudget, Share};
use crate::net::log_limit::LogLimit;
use crate::net::login::Logins;
use crate::net::tls::ClientTls;
use crate::observe::Telemetry;
use crate::observe::overview::SlowCommand;
use crate::users::Users;
use cluster_port::{ClusterNotifications, NewOwners};
use crema_core::command::{Cmd, Command, Row};
use crema_core::{MonoTime, NodeId};
use crema_shard::message::EventClasses;
use crema_shard::{Ledger, MemoryOptions};
use diagnostics::Diagnostics;
use live::LiveSettings;
use mode::RedisMode;
use pipeline_order::PipelineOrder;
use scripts::Evaluated;
use stats::{Counts, FrontStats};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use watches::NodeWatches;

pub(crate) use client_info::RUST_CLIENT;

/// For a [`RUST_CLIENT`], it stands before the error of a script that may have written.
pub(crate) const PARTIAL: &str = "PARTIAL ";
/// Its last reply when the node closes the connection.
pub(crate) const CLOSING: &str = "CLOSING the node has closed the connection; the command was not executed";

/// Fill the public fields before the first listener starts.
#[derive(Debug)]
pub struct FrontConfig {
    pub(crate) users: Arc<Users>,
    pub(crate) live: LiveSettings,
    pub(crate) tls: ClientTls,
    pub(crate) mode: RedisMode,
    pub(crate) cluster_notifications: ClusterNotifications,
    pub(crate) new_owners: NewOwners,
    pub(crate) pipeline_order: PipelineOrder,
    pub(crate) split_commands: bool,
    /// The Sentinel listeners of all nodes, if this node has one.
    pub(crate) sentinel_addrs: Mutex<BTreeMap<NodeId, String>>,
    pub(crate) sentinel_masters: Vec<String>,
    /// If the Sentinel listener has a login of its own.
    pub(crate) sentinel_user: Option<Arc<crate::users::User>>,
    /// The names under which clients have asked for the master.
    pub(crate) sentinel_names: Mutex<BTreeSet<Box<[u8]>>>,
    /// Whether a client has got this node as the master, because none was known.
    pub(crate) sentinel_named_itself: AtomicBool,
    pub deadline: Duration,
    /// For all listeners together.
    pub max_clients: AtomicUsize,
    /// `None` without a node around it.
    descriptors: Option<Share>,
    pub auth_timeout: Duration,
    pub node: NodeId,
    pub cluster: String,
    pub(crate) zone: Option<String>,
    pub version: String,
    pub started: MonoTime,
    /// 40 hexadecimal digits, which change with each start.
    pub(crate) run_id: String,
    pub stats: FrontStats,
    /// As configured. CONFIG SET can override it.
    pub memory: MemoryOptions,
    pub client_memory: Arc<Ledger>,
    /// For the connections on the core thread.
    pub(crate) core_share: super::thread_share::ThreadShare,
    /// One permit for each blocking thread that plans a large command, or begins a large reply.
    pub(crate) heavy_work: Arc<tokio::sync::Semaphore>,
    pub(crate) eviction_log: LogLimit,
    /// Of the running scripts.
    pub(crate) lua_bytes: Arc<AtomicUsize>,
    /// How many processors the node uses.
    pub(crate) threads: usize,
    pub(crate) pause: ClientPause,
    pub(crate) host_settings: HostSettings,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) diagnostics: Diagnostics,
    pub(crate) logins: Arc<Logins>,
    pub(crate) watches: Arc<NodeWatches>,
    /// For WATCHCHANGES.
    pub(crate) watch_places: tokio::sync::Semaphore,
    pub(crate) evaluated: Evaluated,
    pub(crate) running_functions: running_functions::RunningFunctions,
    pub durable: bool,
    pub(crate) min_replicas_to_write: Option<u64>,
    pub(crate) backups: Arc<crate::backup::Backups>,
    /// For scripts that ask about nodes, with the port of the plain listener.
    pub(crate) driver: OnceLock<(crate::driver::client::Client, u16)>,
    pub(crate) clients: Mutex<BTreeMap<u64, Arc<ClientInfo>>>,
    pub(crate) client_ids: client_ids::ClientIds,
}

impl FrontConfig {
    pub(crate) fn new(node: NodeId, cluster: impl Into<String>) -> FrontConfig {
        FrontConfig {
            users: Arc::default(),
            live: LiveSettings::default(),
            tls: ClientTls::default(),
            mode: RedisMode::default(),
            cluster_notifications: ClusterNotifications::default(),
            new_owners: NewOwners::default(),
            pipeline_order: PipelineOrder::default(),
            split_commands: false,
            sentinel_addrs: Mutex::default(),
            sentinel_masters: Vec::new(),
            sentinel_user: None,
            sentinel_names: Mutex::default(),
            sentinel_named_itself: AtomicBool::new(false),
            deadline: Duration::from_secs(5),
            max_clients: AtomicUsize::new(10_000),
            descriptors: None,
            auth_timeout: Duration::from_secs(10),
            node,
            cluster: cluster.into(),
            zone: None,
            version: crate::program::VERSION.to_owned(),
            started: clock::mono(),
            run_id: format!("{:040x}", node.0),
            stats: FrontStats::default(),
            memory: MemoryOptions::default(),
            client_memory: Ledger::new(u64::MAX),
            core_share: Default::default(),
            heavy_work: Arc::new(tokio::sync::Semaphore::new(1)),
            eviction_log: LogLimit::default(),
            lua_bytes: Arc::default(),
            threads: 1,
            pause: ClientPause::default(),
            host_settings: HostSettings::default(),
            telemetry: Arc::default(),
            diagnostics: Diagnostics::default(),
            logins: Arc::default(),
            watches: Arc::default(),
            watch_places: tokio::sync::Semaphore::new(crate::operations::feed::MAX_WATCHES),
            evaluated: Evaluated::default(),
            running_functions: Default::default(),
            durable: false,
            min_replicas_to_write: None,
            backups: Arc::default(),
            driver: OnceLock::new(),
            clients: Mutex::default(),
            client_ids: Default::default(),
        }
    }

    /// Takes this node's share of the open files, and fits `max_clients` to it.
    pub(crate) fn limit_clients(&mut self, wanted: usize, has_listeners: bool) {
        self.descriptors = Some(Share::take());
        self.max_clients = if has_listeners { OpenFileBudget::now().fit(wanted) } else { wanted }.into();
    }

    /// The most clients that the limit of open files allows now.
    pub(crate) fn possible_clients(&self) -> usize {
        self.descriptors.as_ref().map_or(usize::MAX, Share::max_clients)
    }

    /// Clients that wait in a command such as `BLPOP`.
    pub(crate) fn blocked_clients(&self) -> u64 {
        self.clients().iter().filter(|client| client.is_blocked()).count() as u64
    }

    /// Call this only for commands that the node has not refused: a refused CONFIG SET can contain any secret.
    /// Without a client, a script has sent it.
    pub(crate) fn log_change(&self, client: Option<&ClientInfo>, command: &Command<'_>) {
        if let Some(line) = self.diagnostics.changes.line(self.node, client, command) {
            self.telemetry.operator_change(line);
        }
    }

    /// A script on this node has executed a command. Its client can be connected to any node.
    pub(crate) fn script_called(&self, command: &Command<'_>, failed: bool) {
        self.stats.add(command.row.index, Counts { calls: 1, failed: failed.into(), ..Counts::default() });
        if self.diagnostics.monitors.exist() {
            self.diagnostics.monitors.show(command, &"lua");
        }
        if !failed && !command.row.has_keys() {
            self.log_change(None, command);
        }
    }

    /// The newest first.
    pub(crate) fn slow_commands(&self) -> Vec<SlowCommand> {
        self.diagnostics.slow_log.for_report(self.node)
    }

    pub(crate) fn clients(&self) -> Vec<Arc<ClientInfo>> {
        let clients = self.clients.lock().expect("no panic while held");
        clients.values().filter(|client| !client.has_ended.load(Ordering::Relaxed)).cloned().collect()
    }

    pub(crate) fn client(&self, id: u64) -> Option<Arc<ClientInfo>> {
        self.clients.lock().expect("no panic while held").get(&id).cloned()
    }
}

/// What CLIENT PAUSE has chosen.
#[derive(Debug, Default)]
pub(crate) struct ClientPause {
    /// In nanoseconds of monotonic time.
    all_until: AtomicU64,
    /// Never before `all_until`.
    writes_until: AtomicU64,
}

impl ClientPause {
    /// A new pause never shortens or weakens an earlier one.
    pub(crate) fn begin(&self, until: MonoTime, only_writes: bool) {
        self.writes_until.fetch_max(until.0, Ordering::Relaxed);
        if !only_writes {
            self.all_until.fetch_max(until.0, Ordering::Relaxed);
        }
    }

    pub(crate) fn end(&self) {
        self.all_until.store(0, Ordering::Relaxed);
        self.writes_until.store(0, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn lasts(&self, now: MonoTime) -> bool {
        self.writes_until.load(Ordering::Relaxed) > now.0
    }

    /// Whether a command must wait. Those that can end the pause never do. `queued` is the open transaction.
    #[inline]
    pub(crate) fn holds(&self, now: MonoTime, row: &Row, mut queued: impl Iterator<Item = &'static Row>) -> bool {
        if !self.lasts(now) || row.name.starts_with("client|") {
            return false;
        }
        let has_effect = |row: &Row| row.may_write() || matches!(row.cmd, Cmd::Publish(_));
        self.all_until.load(Ordering::Relaxed) > now.0
            || has_effect(row)
            || matches!(row.cmd, Cmd::Exec) && queued.any(has_effect)
    }
}

/// A copy of the settings that the host applies, for CONFIG GET.
#[derive(Debug, Default)]
pub(crate) struct HostSettings(Mutex<HostValues>);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HostValues {
    pub classes: Option<EventClasses>,
    pub max_cached_keys: u64,
}

impl HostSettings {
    pub(crate) fn lock(&self) -> MutexGuard<'_, HostValues> {
        self.0.lock().expect("no panic while held")
    }
}
