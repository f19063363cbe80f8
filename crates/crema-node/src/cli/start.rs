//! Runs one node as a process, with a parent process (see `parent`).
//!
//! ```text
//!   crema start --> child --> Config --> Node::start --> running
//!                                                        +-- SIGTERM, Ctrl-C ----> graceful shutdown --> exit 0
//!                                                        +-- node failed --------> shutdown at once ---> exit 1 or 2
//!                                                        '-- SIGHUP -------------> `reload`, continue
//!   a second Ctrl-C or SIGTERM at any time ------------------------------------> exit 130 at once
//! ```
//!
//! Exit code 2 means that a setting is wrong, and systemd then does not restart the node. All other failures give 1.

use crate::byte_size::ByteSize;
use crate::cli::CliError;
use crate::cli::config::{Config, StartArgs};
use crate::cli::occupied;
use crate::cli::parent::{self, Child, Parent, STOPS, Stop};
use crate::cli::reload::Reloader;
use crate::cli::text::say;
use crate::driver::recording::RecordOptions;
use crate::net::descriptors;
use crate::node::{Node, StartError, bind};
use crema_core::NodeId;
use crema_gossip::secure::Security;
use crema_shard::memory::plan::Plan;
use crema_shard::message::shared::{LEAST_NODE_MEMORY, Setting};
use rustix::process::{Signal as ProcessSignal, kill_process};
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// The parent kills a child that has not ended this long after its `stop_grace_ms`. A supervisor may wait much longer.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the exit waits for threads and tasks.
const RUNTIME_SHUTDOWN: Duration = Duration::from_secs(1);
/// How long a start waits for its addresses and its directory.
const OCCUPIED_WAIT: Duration = Duration::from_secs(5);

impl From<StartError> for CliError {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Invalid(reason) => CliError::Usage(reason),
            StartError::Bind { ref reason, .. } if bind::is_wrong_setting(reason) => CliError::Usage(error.to_string()),
            other => CliError::Failed(other.to_string()),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    /// From now on, the signals do not end the process by themselves.
    pub(crate) fn listen() -> Result<Signals, CliError> {
        let interrupt = signal(SignalKind::interrupt()).map_err(cannot_listen)?;
        let terminate = signal(SignalKind::terminate()).map_err(cannot_listen)?;
        Ok(Signals { interrupt, terminate })
    }

    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "an interrupt",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }
}

fn cannot_listen(error: std::io::Error) -> CliError {
    CliError::Failed(format!("cannot listen for signals: {error}"))
}

/// Requests to stop, from signals and from the parent process.
#[derive(Debug)]
struct StopRequests {
    signals: Signals,
    parent: Option<Parent>,
    from_signals: usize,
    from_parent: usize,
    taken: usize,
}

impl StopRequests {
    /// A terminal and systemd send each signal to both processes, and the parent passes it on. That is one request.
    async fn next(&mut self) -> Stop {
        loop {
            let passed_on = async {
                match &mut self.parent {
                    Some(parent) => parent.next_stop().await,
                    None => std::future::pending().await,
                }
            };
            let count = tokio::select! {
                _ = self.signals.next() => &mut self.from_signals,
                stop = passed_on => match stop {
                    Stop::Now => return Stop::Now,
                    Stop::Planned => &mut self.from_parent,
                }
            };
            *count += 1;
            if *count > self.taken {
                self.taken = *count;
                return Stop::Planned;
            }
        }
    }
}

/// Runs one node until a signal stops it or it fails.
pub(super) fn start(args: &StartArgs) -> Result<(), CliError> {
    let config = args.load().map_err(|e| CliError::Usage(e.to_string()))?;
    if args.stop_with_stdin || !config.parent_process {
        let threads = crate::node::threads::count(config.threads, config.max_memory.map_or(0, |size| size.0));
        // With one, a long answer over HTTP would delay gossip.
        return block_on_threads(threads.max(2), run(args));
    }
    super::allocator::tune_for_parent();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|e| CliError::Failed(format!("cannot start the parent process: {e}")))?;
    runtime.block_on(run_in_child(&config))
}

/// Returns when the child has ended and the other nodes know it.
async fn run_in_child(config: &Config) -> Result<(), CliError> {
    let failed = |e: std::io::Error| CliError::Failed(format!("cannot start the node's process: {e}"));
    let mut signals = Signals::listen()?;
    let mut hangups = signal(SignalKind::hangup()).map_err(cannot_listen)?;
    let mut command = std::process::Command::new(crate::system::program().map_err(failed)?);
    command.args(std::env::args_os().skip(1)).arg("--stop-with-stdin");
    let child = Child::spawn(command).map_err(failed)?;
    let pid = child.pid();
    let (stop, mut stops) = mpsc::channel(STOPS);
    let pass_on = async {
        let mut kill_at = None;
        loop {
            tokio::select! {
                _ = signals.next() => {
                    let _ = stop.try_send(Stop::Planned);
                    kill_at.get_or_insert(Instant::now() + Duration::from_millis(config.stop_grace_ms) + STOP_TIMEOUT);
                }
                () = sleep_until(kill_at.unwrap_or_else(Instant::now)), if kill_at.is_some() => {
                    kill_at = None;
                    let _ = pid.map(|pid| kill_process(pid, ProcessSignal::KILL));
                }
                _ = hangups.recv() => {
                    let _ = pid.map(|pid| kill_process(pid, ProcessSignal::HUP));
                }
            }
        }
    };
    let (status, report) = tokio::select! {
        ended = child.wait(&mut stops) => ended.map_err(failed)?,
        () = pass_on => unreachable!("it has no end"),
    };
    if let Some(report) = report {
        let _logs = crate::cli::logs::start(&config.log, config.log_format);
        let secret = config.secret_files().ok().flatten().and_then(|files| files.read().ok());
        let credentials = secret.and_then(|s| s.credentials(&config.cluster, NodeId(config.node_id)).ok());
        parent::report(config.node_id, status, report, Security::new(credentials)).await;
    }
    // Like a shell.
    let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1);
    if status.success() { Ok(()) } else { Err(CliError::NodeEnded(code as u8)) }
}

/// Runs a command on a runtime of its own.
pub fn block_on(main: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    block_on_threads(0, main)
}

/// With 0, the runtime has a thread for each processor.
fn block_on_threads(threads: usize, main: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = if threads > 0 { builder.worker_threads(threads) } else { &mut builder }.enable_all().build();
    let runtime = runtime.map_err(|e| CliError::Failed(format!("cannot start threads: {e}")))?;
    runtime.spawn(super::allocator::follow_size_and_limit());
    let result = runtime.block_on(main);
    if matches!(result, Err(CliError::Interrupted)) {
        runtime.shutdown_background();
    } else {
        // A name lookup that hangs must not block the exit.
        runtime.shutdown_timeout(RUNTIME_SHUTDOWN);
    }
    result
}

/// For a node in a container, without `max_memory`.
fn report_container(node: &Node) {
    let Some(fitting) = node.config().container_memory.map(ByteSize) else { return };
    let shared = node.client().view().shared.clone();
    match shared.number(Setting::MaxMemory) {
        Some(_) => {}
        None if shared.fits_containers() => {
            tracing::info!("max_memory is {fitting}, to fit this container. Set another size, or 0 for no limit");
        }
        None => tracing::warn!(
            "max_memory is not set, and the system kills this node if it outgrows its container. Set it to {fitting}, or to 0 for no limit"
        ),
    }
}

/// Runs the node in this process. A wrong setting is a [`CliError::Usage`]. An error that a later start may cure, such
/// as an occupied address or a failing disk, is a [`CliError::Failed`].
pub async fn run(args: &StartArgs) -> Result<(), CliError> {
    let config = args.load().map_err(|e| CliError::Usage(e.to_string()))?;
    let logs = crate::cli::logs::start(&config.log, config.log_format).map_err(CliError::Usage)?;
    let mut settings = StartArgs::resolve(&config).map_err(|e| CliError::Usage(e.to_string()))?;
    settings.node.record = args.record.clone().map(|path| RecordOptions { path, limit: args.record_limit.0 });
    let container = crate::system::container_bytes().filter(|_| config.max_memory.is_none());
    settings.node.container_memory = container.map(|bytes| Plan::within(bytes).max_memory.max(LEAST_NODE_MEMORY));
    if settings.node.memory.max_memory > 0 {
        super::allocator::tune_for_limit();
    }
    descriptors::claim_process(1);
    let parent = args.stop_with_stdin.then(Parent::of_this_process).transpose();
    let parent = parent.map_err(|e| CliError::Usage(format!("--stop-with-stdin needs a socket: {e}")))?;
    let signals = Signals::listen()?;
    let mut stops = StopRequests { signals, parent, from_signals: 0, from_parent: 0, taken: 0 };
    // From here on, SIGHUP does not end the process.
    let mut hangups = signal(SignalKind::hangup()).map_err(cannot_listen)?;
    let mut reloader = Reloader::new(args, &config, &settings.node);
    for warning in &settings.warnings {
        tracing::warn!("{warning}");
    }
    let can_start = async {
        occupied::wait_until_free(std::slice::from_ref(&config), OCCUPIED_WAIT).await;
        crate::node::directories::wait_for_room(&settings.node).await;
    };
    tokio::select! {
        () = can_start => {}
        _ = stops.next() => return Ok(()),
    }
    let node = Node::start(settings.node).await?;
    super::allocator::serve(node.client().memory());
    if let Some(parent) = &mut stops.parent {
        parent.inform(node.end_reports());
    }
    for (key, addr) in node.addresses() {
        tracing::info!(%addr, "{key} is open");
    }
    let announce = async {
        if node.ready().await.is_ok() {
            report_container(&node);
            let ready = format!("ready: node {} of cluster {}", config.node_id, config.cluster);
            say(config.log_format.line(tracing::Level::INFO, &ready));
        }
        std::future::pending::<()>().await
    };
    let failure = tokio::select! {
        stop = stops.next() => {
            match stop {
                Stop::Planned => tracing::info!("this node stops when other nodes have taken over"),
                Stop::Now => node.skip_drain(),
            }
            None
        }
        failure = node.failed() => {
            tracing::error!("{failure}");
            node.skip_drain();
            Some(failure)
        }
        () = announce => None,
        never = reloader.run(&mut hangups, &node, &logs) => match never {},
    };
    let second_request = async {
        while stops.next().await == Stop::Now {
            node.skip_drain();
        }
    };
    tokio::select! {
        () = node.shutdown() => {}
        () = second_request => return Err(CliError::Interrupted),
    }
    match failure {
        None => Ok(()),
        Some(failure) if failure.is_configuration => Err(CliError::Usage(failure.to_string())),
        Some(failure) => Err(CliError::Failed(failure.to_string())),
    }
}
