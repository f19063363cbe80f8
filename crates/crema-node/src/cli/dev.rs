//! `crema dev`: runs a whole cluster on this machine.
//!
//! ```text
//!   crema dev -------------> n Nodes in this process
//!   crema dev --processes -> n children, see `parent`
//!                              stderr: copied line by line, with the name of the node
//!                              stdout: a line that starts with `ready` means that the node is ready
//! ```
//!
//! Prints a line that starts with `ready` when all nodes are ready. All nodes stop together, so none waits for another
//! to take over.

use crate::cli::config::{Config, ConfigLayer, LogFormat};
use crate::cli::parent::{self, Child, STOPS, Stop};
use crate::cli::start::Signals;
use crate::cli::text::{say, table_text};
use crate::cli::{CliError, DevArgs};
use crate::http::client::{AdminEndpoint, http_get};
use crate::net::descriptors::{self, OpenFileBudget};
use crate::node::{Node, NodeConfig};
use comfy_table::{Table, presets};
use confique::{Config as _, Layer as _};
use crema_gossip::secure::Security;
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Child processes that still run after this time are killed.
const CHILD_GRACE: Duration = Duration::from_secs(5);
/// Short, because a port in use usually belongs to another program here.
const OCCUPIED_WAIT: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often a cluster that is not ready logs the reason.
const EXPLAIN_INTERVAL: Duration = Duration::from_secs(5);
/// Longer log lines of a child are split.
const MAX_LINE_BYTES: u64 = 16 * 1024;

/// Ports that overlap or do not exist are a [`CliError::Usage`]. Ports in use and failed nodes are a
/// [`CliError::Failed`].
pub async fn dev(args: &DevArgs) -> Result<(), CliError> {
    let configs = plan(args)?;
    crate::cli::occupied::wait_until_free(&configs, OCCUPIED_WAIT).await;
    check_ports(args, is_taken)?;
    let _logs = crate::cli::logs::start(&args.log, args.log_format).map_err(CliError::Usage)?;
    let signals = Signals::listen()?;
    if args.processes { in_processes(args, &configs, signals).await } else { in_process(args, &configs, signals).await }
}

fn first_ports(args: &DevArgs) -> [(&'static str, u16); 5] {
    [
        ("--redis-port", args.redis_port),
        ("--redis-cluster-port", args.redis_cluster_port),
        ("--raft-port", args.raft_port),
        ("--http-port", args.http_port),
        ("--gossip-port", args.gossip_port),
    ]
}

fn is_taken(port: u16) -> bool {
    std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_err_and(|e| e.kind() == std::io::ErrorKind::AddrInUse)
}

/// If ports are in use, the error has flags with free ones.
fn check_ports(args: &DevArgs, is_taken: impl Fn(u16) -> bool) -> Result<(), CliError> {
    let taken_from = |first: u16| (first..=u16::MAX).take(args.nodes.into()).find(|port| is_taken(*port));
    let mut planned = first_ports(args).map(|(_, first)| first);
    let (mut taken, mut flags) = (Vec::new(), Vec::new());
    for (i, (flag, first)) in first_ports(args).into_iter().enumerate() {
        let Some(port) = taken_from(first) else { continue };
        let fits = |port: &u16| planned.iter().all(|p| p.abs_diff(*port) >= args.nodes) && taken_from(*port).is_none();
        let free = (first..=u16::MAX - args.nodes).step_by(100).find(fits);
        planned[i] = free.unwrap_or(first);
        taken.push(port.to_string());
        flags.push(format!("{flag} {}", free.map_or("PORT".to_owned(), |port| port.to_string())));
    }
    let ports = match &taken[..] {
        [] => return Ok(()),
        [port] => format!("port {port} is"),
        ports => format!("ports {} are", ports.join(", ")),
    };
    Err(CliError::Failed(format!("{ports} in use by another process: stop it, or use {}", flags.join(" "))))
}

fn plan(args: &DevArgs) -> Result<Vec<Config>, CliError> {
    let bases = first_ports(args);
    for (i, (flag, base)) in bases.iter().enumerate() {
        if base.checked_add(args.nodes - 1).is_none() {
            return Err(CliError::Usage(format!("{flag} {base}: {} nodes need ports above 65535", args.nodes)));
        }
        let overlaps = |(_, other): &&(&str, u16)| base.abs_diff(*other) < args.nodes;
        if let Some((other_flag, other)) = bases[..i].iter().find(overlaps) {
            return Err(CliError::Usage(format!(
                "{other_flag} {other} and {flag} {base} overlap: node i of {} adds i - 1 to each",
                args.nodes
            )));
        }
    }
    let local = |base: u16, i: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, base + i));
    let seeds: Vec<_> = (0..args.nodes).map(|i| local(args.gossip_port, i).to_string()).collect();
    let node = |i: u16| {
        let layer = ConfigLayer {
            node_id: Some(u64::from(i) + 1),
            cluster: Some("dev".to_owned()),
            initial_members: Some((1..=u64::from(args.nodes)).collect()),
            seeds: Some(seeds.clone()),
            shards: Some(first_shards(args)),
            auto_shards: Some(args.shards == 0),
            replicas: Some(u32::from(args.nodes.min(3))),
            reads: Some(args.reads),
            threads: Some(args.threads.into()),
            log: Some(args.log.clone()),
            log_format: Some(args.log_format),
            otlp_addr: args.otlp_addr.clone(),
            trace_one_in: Some(args.trace_one_in),
            data_dir: args.data_dir.as_ref().map(|dir| dir.join(format!("node-{}", i + 1))),
            ephemeral: Some(args.data_dir.is_none()),
            gossip_addr: Some(local(args.gossip_port, i)),
            raft_addr: Some(local(args.raft_port, i)),
            redis_addr: Some(local(args.redis_port, i)),
            redis_cluster_addr: Some(local(args.redis_cluster_port, i)),
            http_addr: Some(local(args.http_port, i)),
            ..ConfigLayer::empty()
        };
        let config = Config::from_layer(layer.with_fallback(ConfigLayer::default_values()));
        config.map_err(|e| CliError::Usage(format!("{e:#}")))
    };
    (0..args.nodes).map(node).collect()
}

fn flags(c: &Config) -> Vec<String> {
    let ids: Vec<_> = c.initial_members.iter().map(u64::to_string).collect();
    let pairs = [
        ("--node-id", c.node_id.to_string()),
        ("--cluster", c.cluster.clone()),
        ("--initial-members", ids.join(",")),
        ("--seeds", c.seeds.join(",")),
        ("--shards", c.shards.to_string()),
        ("--auto-shards", c.auto_shards.unwrap_or_default().to_string()),
        ("--replicas", c.replicas.to_string()),
        ("--reads", c.reads.to_string()),
        ("--threads", c.threads.to_string()),
        ("--ephemeral", c.ephemeral.to_string()),
        ("--log", c.log.clone()),
        ("--log-format", c.log_format.name().to_owned()),
        ("--trace-one-in", c.trace_one_in.to_string()),
        ("--gossip-addr", c.gossip_addr.to_string()),
        ("--raft-addr", c.raft_addr.to_string()),
        ("--redis-addr", c.redis_addr.to_string()),
        ("--redis-cluster-addr", c.redis_cluster_addr.to_string()),
        ("--http-addr", c.http_addr.to_string()),
    ];
    let data_dir = c.data_dir.as_ref().map(|dir| ("--data-dir", dir.display().to_string()));
    let otlp_addr = c.otlp_addr.clone().map(|addr| ("--otlp-addr", addr));
    pairs.into_iter().chain(data_dir).chain(otlp_addr).flat_map(|(flag, value)| [flag.to_owned(), value]).collect()
}

/// `pids` is empty if the nodes run in this process.
fn show(configs: &[Config], pids: &[u32]) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING);
    let mut header = vec!["node", "redis", "redis cluster", "http", "raft", "gossip"];
    if !pids.is_empty() {
        header.push("pid");
    }
    table.set_header(header);
    for (i, c) in configs.iter().enumerate() {
        let addrs = [c.redis_addr, c.redis_cluster_addr, c.http_addr, c.raft_addr, c.gossip_addr];
        let mut row = vec![c.node_id.to_string()];
        row.extend(addrs.iter().map(SocketAddr::to_string));
        row.extend(pids.get(i).map(u32::to_string));
        table.add_row(row);
    }
    let first = &configs[0];
    format!(
        "{}\n\nLive page:  http://{http}/\n\n\
         Try:  redis-cli -p {}\n      crema top --http-addr {http}\n      crema status --http-addr {http}\n",
        table_text(&table),
        first.redis_addr.port(),
        http = first.http_addr
    )
}

fn say_ready(args: &DevArgs, begin: Instant) {
    let nodes = if args.nodes == 1 { "1 node".to_owned() } else { format!("{} nodes", args.nodes) };
    let seconds = begin.elapsed().as_secs_f64();
    say(format!("ready: {nodes}, {} shards, in {seconds:.1} s (Ctrl-C stops the cluster)", first_shards(args)));
}

/// The nodes share the open files of this process. Logs once for all of them.
fn fit_clients(configs: &[Config]) -> usize {
    descriptors::claim_process(configs.len());
    let (budget, wanted) = (OpenFileBudget::now(), configs[0].max_clients);
    let most = budget.max_clients().min(wanted);
    if most < wanted {
        let (limit, needed) = (budget.limit, budget.limit_for(wanted));
        tracing::info!(
            "each node accepts {most} clients, because the limit of open files is {limit}: for {wanted} clients, run \
             `ulimit -n {needed}` first"
        );
    }
    most
}

async fn in_process(args: &DevArgs, configs: &[Config], mut signals: Signals) -> Result<(), CliError> {
    let begin = Instant::now();
    let mut nodes = Vec::new();
    let mut result = Ok(());
    let max_clients = fit_clients(configs);
    for config in configs {
        let settings = config.resolve().map_err(|e| CliError::Usage(e.to_string()))?;
        match Node::start(NodeConfig { max_clients, ..settings.node }).await {
            Ok(node) => nodes.push(node),
            Err(error) => {
                result = Err(error.into());
                break;
            }
        }
    }
    if result.is_ok() {
        say(show(configs, &[]));
        let all_ready = async {
            for node in &nodes {
                if node.ready().await.is_err() {
                    return;
                }
            }
            say_ready(args, begin);
        };
        let serving = async {
            tokio::pin!(all_ready);
            let mut explain = tokio::time::interval(EXPLAIN_INTERVAL);
            explain.tick().await;
            loop {
                tokio::select! {
                    () = &mut all_ready => break,
                    _ = explain.tick() => {
                        for node in &nodes {
                            if let Some(reason) = node.not_ready() {
                                tracing::info!("node {} is not ready: {reason}", node.config().node_id);
                            }
                        }
                    }
                }
            }
            std::future::pending::<()>().await
        };
        result = tokio::select! {
            _ = signals.next() => Ok(()),
            failed = first_failure(&nodes) => Err(failed),
            () = serving => Ok(()),
        };
    }
    let stop = async {
        // No node waits for another to take over.
        nodes.iter().for_each(Node::skip_drain);
        let mut stopping = tokio::task::JoinSet::new();
        for node in nodes.clone() {
            stopping.spawn(async move { node.shutdown().await });
        }
        while stopping.join_next().await.is_some() {}
    };
    tokio::select! {
        () = stop => result,
        _ = signals.next() => Err(CliError::Interrupted),
    }
}

async fn first_failure(nodes: &[Node]) -> CliError {
    let mut waiting = tokio::task::JoinSet::new();
    for node in nodes {
        let node = node.clone();
        waiting.spawn(async move {
            let failure = node.failed().await;
            CliError::Failed(format!("node {}: {failure}", node.config().node_id))
        });
    }
    loop {
        match waiting.join_next().await {
            Some(Ok(error)) => return error,
            Some(Err(_)) => {}
            None => std::future::pending().await,
        }
    }
}

struct Process {
    node: u64,
    pid: u32,
    http_addr: String,
    stop: mpsc::Sender<Stop>,
    ready: Arc<AtomicBool>,
}

/// Dropping this kills the processes that still run.
#[derive(Default)]
struct Processes {
    all: Vec<Process>,
    running: JoinSet<(u64, std::io::Result<ExitStatus>)>,
}

impl Processes {
    /// Waits for the grace period. The processes that still run are killed on drop.
    async fn stop(&mut self) {
        // No node waits for another to take over.
        self.all.iter().for_each(|process| _ = process.stop.try_send(Stop::Now));
        let all = async { while self.running.join_next().await.is_some() {} };
        if tokio::time::timeout(CHILD_GRACE, all).await.is_err() {
            tracing::warn!("{} nodes did not stop in time and are killed", self.running.len());
        }
    }

    fn start(&mut self, config: &Config) -> Result<(), CliError> {
        let (child, ready) = spawn(config)?;
        let (stop, mut stops) = mpsc::channel(STOPS);
        let (node, http_addr) = (config.node_id, config.http_addr.to_string());
        self.all.push(Process { node, pid: child.pid().map_or(0, |p| p.as_raw_pid() as u32), http_addr, stop, ready });
        self.running.spawn(async move {
            let ended = child.wait(&mut stops).await;
            if let Ok((status, Some(report))) = &ended {
                parent::report(node, *status, report.clone(), Security::new(None)).await;
            }
            (node, ended.map(|(status, _)| status))
        });
        Ok(())
    }
}

fn spawn(config: &Config) -> Result<(Child, Arc<AtomicBool>), CliError> {
    use std::os::unix::process::CommandExt;
    let failed =
        |e: std::io::Error| CliError::Failed(format!("cannot start the process of node {}: {e}", config.node_id));
    let mut command = Command::new(crate::system::program().map_err(failed)?);
    command.arg("start").args(flags(config)).arg("--stop-with-stdin");
    // The flags of `dev` configure the nodes, not the environment.
    for (name, _) in std::env::vars_os() {
        let ours = name.to_str().is_some_and(|n| n.starts_with("CREMA_"));
        if ours {
            command.env_remove(&name);
        }
    }
    // In its own process group, the child does not receive Ctrl-C.
    let (log, to_log) = std::io::pipe().map_err(failed)?;
    let (output, to_output) = std::io::pipe().map_err(failed)?;
    command.stdout(to_output).stderr(to_log).process_group(0);
    let child = Child::spawn(command).map_err(failed)?;
    let (process, format) = (format!("node {}", config.node_id), config.log_format);
    let reader = std::thread::Builder::new().name(format!("log {}", config.node_id));
    let _ = reader.spawn(move || copy_log(log, &process, format, std::io::stderr()));
    let ready = Arc::new(AtomicBool::new(false));
    let seen = ready.clone();
    let reader = std::thread::Builder::new().name(format!("out {}", config.node_id));
    // Another process may use the child's HTTP port, so we cannot ask there.
    reader.spawn(move || await_ready(output, &seen)).map_err(failed)?;
    Ok((child, ready))
}

fn first_shards(args: &DevArgs) -> u32 {
    if args.shards == 0 { args.nodes.into() } else { args.shards }
}

/// Splits long lines.
fn for_each_line(from: impl Read, mut take: impl FnMut(&[u8])) {
    let mut from = BufReader::new(from);
    let mut line = Vec::new();
    while let Ok(1..) = from.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line) {
        take(&line);
        line.clear();
    }
}

fn await_ready(from: impl Read, ready: &AtomicBool) {
    for_each_line(from, |line| {
        if says_ready(line) {
            ready.store(true, Ordering::Release);
        }
    });
}

fn says_ready(line: &[u8]) -> bool {
    json_message(line).as_ref().map_or(line, String::as_bytes).starts_with(b"ready")
}

fn json_message(line: &[u8]) -> Option<String> {
    serde_json::from_slice::<Value>(line).ok()?["message"].as_str().map(str::to_owned)
}

/// Adds the name of the process to each line. Splits long lines.
fn copy_log(from: impl Read, process: &str, format: LogFormat, mut to: impl Write) {
    for_each_line(from, |line| {
        let text = String::from_utf8_lossy(line.trim_ascii_end());
        let with_field = |object: &str| object.replacen('{', &format!("{{\"process\":\"{process}\","), 1) + "\n";
        let named = match format {
            LogFormat::Text => format!("[{process}] {text}\n"),
            LogFormat::Json if json_message(line).is_some() => with_field(&text),
            LogFormat::Json => with_field(&format.line(tracing::Level::WARN, &text)),
        };
        // One write per line, so that lines of several nodes do not mix. Continues after a failed write.
        let _ = to.write_all(named.as_bytes());
    });
}

async fn in_processes(args: &DevArgs, configs: &[Config], mut signals: Signals) -> Result<(), CliError> {
    let begin = Instant::now();
    let mut processes = Processes::default();
    configs.iter().try_for_each(|config| processes.start(config))?;
    let pids: Vec<u32> = processes.all.iter().map(|p| p.pid).collect();
    say(show(configs, &pids));
    let result = tokio::select! {
        _ = signals.next() => Ok(()),
        result = watch(args, &mut processes, begin) => result,
    };
    tokio::select! {
        () = processes.stop() => result,
        _ = signals.next() => Err(CliError::Interrupted),
    }
}

/// Users may kill a node to try it, so this only prints its exit. It is an error before all nodes are ready, or if no
/// node is left.
async fn watch(args: &DevArgs, processes: &mut Processes, begin: Instant) -> Result<(), CliError> {
    let mut check = tokio::time::interval(CHECK_INTERVAL);
    check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut all_ready, mut explain_at) = (false, begin + EXPLAIN_INTERVAL);
    loop {
        check.tick().await;
        while let Some(Ok((node, ended))) = processes.running.try_join_next() {
            let status = ended.map_err(|e| CliError::Failed(format!("cannot wait for node {node}: {e}")))?;
            let text = format!("node {node} has stopped: {status}");
            if !all_ready {
                // The node's log has the reason. Exit code 2 means a wrong setting.
                return Err(if status.code() == Some(2) { CliError::Usage(text) } else { CliError::Failed(text) });
            }
            say(&text);
        }
        if processes.running.is_empty() {
            return Err(CliError::Failed("no node is left".to_owned()));
        }
        if all_ready {
            continue;
        }
        let explain = Instant::now() >= explain_at;
        let is_ready = |p: &Process| p.ready.load(Ordering::Acquire);
        if explain {
            for process in processes.all.iter().filter(|p| !is_ready(p)) {
                let addr = process.http_addr.clone();
                let answer =
                    tokio::task::spawn_blocking(move || http_get(&AdminEndpoint::open(addr), "/readyz", 64 * 1024))
                        .await;
                match answer {
                    Ok(Ok((_, body))) => {
                        tracing::info!("node {} is not ready: {}", process.node, body.trim())
                    }
                    Ok(Err(error)) => tracing::info!("node {} is not ready: {error}", process.node),
                    Err(_) => {}
                }
            }
        }
        if explain {
            explain_at += EXPLAIN_INTERVAL;
        }
        if processes.all.iter().all(is_ready) {
            all_ready = true;
            say_ready(args, begin);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use crate::cli::Command as CliCommand;
    use clap::Parser;

    fn args(line: &str) -> DevArgs {
        match Cli::try_parse_from(line.split_whitespace()).unwrap().command {
            CliCommand::Dev(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn node_i_adds_i_minus_one_to_each_port() {
        let configs = plan(&args("crema dev")).unwrap();
        assert_eq!(configs.len(), 3);
        let third = &configs[2];
        let ports = [third.redis_addr, third.redis_cluster_addr, third.gossip_addr, third.raft_addr, third.http_addr];
        assert_eq!(ports.map(|a| a.port()), [6381, 7381, 8003, 9003, 8082]);
        assert!(ports.iter().all(|a| a.ip().is_loopback()));
        for config in &configs {
            config.resolve().unwrap();
        }
        let one = plan(&args("crema dev --nodes 1")).unwrap();
        assert_eq!((one.len(), one[0].replicas), (1, 1));
    }

    #[test]
    fn ports_that_overlap_or_do_not_exist_are_usage_errors() {
        let error = plan(&args("crema dev --redis-cluster-port 6381")).unwrap_err();
        assert!(
            matches!(&error, CliError::Usage(text) if text.contains("--redis-port 6379 and --redis-cluster-port 6381")),
            "{error}"
        );
        plan(&args("crema dev --redis-cluster-port 6382")).unwrap();
        // Gossip also listens on TCP.
        let error = plan(&args("crema dev --gossip-port 9001")).unwrap_err();
        assert!(matches!(&error, CliError::Usage(text) if text.contains("--raft-port 9001")), "{error}");
        let error = plan(&args("crema dev --http-port 65534")).unwrap_err();
        assert!(matches!(&error, CliError::Usage(text) if text.contains("65535")), "{error}");
    }

    #[test]
    fn the_flags_of_a_child_contain_its_whole_configuration() {
        for config in
            plan(&args("crema dev --nodes 4 --shards 32 --log warn --log-format json --otlp-addr c:1")).unwrap()
        {
            let line = ["crema".to_owned(), "start".to_owned()].into_iter().chain(flags(&config));
            let CliCommand::Start(start) = Cli::try_parse_from(line).unwrap().command else { panic!("start") };
            let parsed = Config::from_layer(start.settings.with_fallback(ConfigLayer::default_values())).unwrap();
            assert_eq!(format!("{parsed:?}"), format!("{config:?}"));
        }
    }

    #[test]
    fn the_table_shows_every_address_and_pid() {
        let configs = plan(&args("crema dev")).unwrap();
        let text = show(&configs, &[11, 12, 13]);
        let rows: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        assert_eq!(
            rows[2],
            ["2", "127.0.0.1:6380", "127.0.0.1:7380", "127.0.0.1:8081", "127.0.0.1:9002", "127.0.0.1:8002", "12"]
        );
        assert!(text.contains("redis-cli -p 6379"));
        assert!(text.contains("http://127.0.0.1:8080/") && text.contains("crema top"));
        assert!(!show(&configs, &[]).contains("pid"));
        assert!(!text.lines().any(|l| l.starts_with("ready")), "scripts wait for that word");
    }

    #[test]
    fn only_a_line_that_starts_with_ready_means_ready() {
        let ready = AtomicBool::new(false);
        await_ready(&b"not ready\nalmost\n"[..], &ready);
        assert!(!ready.load(Ordering::Acquire));
        await_ready(&b"hello\nready: node 1\nbye"[..], &ready);
        assert!(ready.load(Ordering::Acquire));
    }

    #[test]
    fn free_ports_are_suggested_for_those_in_use() {
        let check = |line, taken: &[u16]| check_ports(&args(line), |p| taken.contains(&p)).map_err(|e| e.to_string());
        assert_eq!(check("crema dev", &[6378, 6382]), Ok(()));
        let error = check("crema dev", &[6379]).unwrap_err();
        assert_eq!(error, "port 6379 is in use by another process: stop it, or use --redis-port 6479");
        let error = check("crema dev --raft-port 6580", &[6381, 6480, 8080]).unwrap_err();
        assert!(error.ends_with("use --redis-port 6679 --http-port 8180"), "{error}");
        assert!(check("crema dev --http-port 65533", &[65535]).unwrap_err().ends_with("--http-port PORT"));
    }

    #[test]
    fn a_json_log_stays_json() {
        let ready = LogFormat::Json.line(tracing::Level::INFO, "ready: node 1");
        assert!(says_ready(ready.as_bytes()));
        let mut output = Vec::new();
        copy_log(format!("{ready}\n{{cut").as_bytes(), "n", LogFormat::Json, &mut output);
        let lines: Vec<Value> = output.lines().map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect();
        assert!(lines.iter().all(|line| line["process"] == "n"));
        assert_eq!([&lines[0]["message"], &lines[1]["message"]], ["ready: node 1", "{cut"]);
    }

    #[test]
    fn log_lines_have_a_prefix_and_a_maximum_length() {
        let long = vec![b'x'; MAX_LINE_BYTES as usize + 1];
        let input = [b"one\ntwo\n".as_slice(), &long, b"\nend"].concat();
        let mut output = Vec::new();
        copy_log(&input[..], "n", LogFormat::Text, &mut output);
        let text = String::from_utf8(output).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!((lines[0], lines[1], lines[3], lines[4]), ("[n] one", "[n] two", "[n] x", "[n] end"));
        assert_eq!(lines[2].len(), MAX_LINE_BYTES as usize + 4);
    }
}
