//! Crema next to what its users would use instead, on their own machine.

use crate::compare::{self, Clients, Load, NODES, Outcome, Output, Phase, Ratio, Sample, Way};
use crate::dev::Dev;
use crate::findings::{Findings, Table, bold_if};
use crate::load::Target;
use crate::plot;
use crate::programs::{installed, version_of};
use crate::protocol::{BUCKET, Protocol};
use crate::servers::Servers;
use crate::stats::median;
use crema_tests::process::cluster::AUTO_SHARDS;
use crema_tests::process::ports::{self, Use};
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Context, Failure, Process, Result, Scratch, binary, eventually};
use indicatif::ProgressBar;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

const START: Duration = Duration::from_secs(30);
const ANSWER: Duration = Duration::from_secs(10);
/// The other systems are compared with this one, unless there is a baseline.
const REFERENCE: &str = "Redis, 2 replicas, WAIT 1";
const BASELINE: &str = "Baseline";

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    load: Load,
    /// Shards of Crema. By default, the cluster chooses their number.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    shards: Option<u32>,
    /// Crema keeps its data on disk, and Redis and Valkey use `appendfsync always`. Measures only writes. The files are
    /// in TMPDIR.
    #[arg(long)]
    disk: bool,
    /// SET per second in the phase with a fixed rate, which shows the latency without full load.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    /// Measures only these systems. The default is all that are installed.
    #[arg(long, value_delimiter = ',', value_name = "SYSTEM")]
    only: Vec<System>,
    /// Another `crema` program, for example of an earlier commit. It runs beside the present one, and ratios refer to it.
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum System {
    Crema,
    Redis,
    Valkey,
    Etcd,
    Nats,
}

type Start = fn(PathBuf, &Args, &mut Vec<Servers>, &mut Vec<Way>) -> Result<()>;

const OTHERS: [(System, &str, Start); 4] = [
    (System::Redis, "redis-server", |program, args, servers, ways| start_redis(program, "Redis", args, servers, ways)),
    (System::Valkey, "valkey-server", |program, args, servers, ways| {
        start_redis(program, "Valkey", args, servers, ways)
    }),
    (System::Etcd, "etcd", start_etcd),
    (System::Nats, "nats-server", start_nats),
];

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let bar = compare::progress();
    let (servers, mut ways) = start(args, &bar)?;
    if args.baseline.is_none() {
        ways.iter_mut().for_each(|way| way.reference = Some(REFERENCE.to_owned()));
    }
    let mut phases = args.load.phases();
    phases.extend(args.load.pipelines.iter().copied().map(Phase::MostlyGet));
    let lacks_scripts = |way: &Way| matches!(&way.clients, Clients::Of(targets) if matches!(targets[0].protocol, Protocol::Etcd | Protocol::Nats));
    match ways.iter().any(lacks_scripts) {
        true => eprintln!("etcd and NATS have no scripts. To measure one, use --only crema,redis"),
        false => phases.push(Phase::Script),
    }
    phases.push(Phase::SetAtRate(args.rate));
    phases.retain(|phase| !args.disk || matches!(phase, Phase::Set(_)));
    compare::fill(&args.load, &servers, &ways, &bar)?;
    compare::settle(&args.load, &servers, ways.iter(), &bar)?;
    let outcomes = compare::run(&args.load, &servers, &ways, &phases, &bar)?;
    bar.finish_and_clear();

    let place = if args.disk { ". Data on disk, synced for each write" } else { "" };
    let conditions = format!("{}\n{}{place}", args.load.conditions()?, versions(args));
    let reference = if args.baseline.is_some() { "the baseline" } else { REFERENCE };
    println!("{conditions}\nCPU: processor time of all servers for each operation. ×: against {reference}\n");
    let mut rows = Vec::new();
    for phase in &phases {
        println!("{}\n\n{}", phase.heading(), compare::phase_table(*phase, &ways, &outcomes));
        rows.extend(ways.iter().enumerate().map(|(i, way)| outcomes[&(*phase, i)].json(*phase, way, json!({}))));
    }
    let results = json!({ "conditions": conditions, "results": rows });
    let panels = compare::panels(&phases, &ways, &outcomes);
    args.output.write("peers", &results, |path| plot::save(path, &panels, &conditions))?;
    Ok(Findings::of(tables(&phases, &ways, &outcomes).into_iter().flatten()))
}

/// A row of the tables.
struct Row {
    name: String,
    phase: Phase,
    pick: fn(&Sample) -> f64,
}

impl Row {
    fn of(phase: Phase) -> Vec<Row> {
        let row = |name: &str, pick: fn(&Sample) -> f64| Row { name: name.to_owned(), phase, pick };
        match phase {
            Phase::SetAtRate(_) => vec![
                row(&format!("{}: p50, ms", phase.heading()), |round| round.measured.p50_ms),
                row("The same: p99, ms", |round| round.measured.p99_ms),
                row("The same: processor time, µs", |round| round.cpu_us),
            ],
            _ => vec![row(&phase.heading(), |round| round.measured.per_second)],
        }
    }

    fn is_lost(&self, ratio: Ratio) -> bool {
        if let Phase::SetAtRate(_) = self.phase { ratio.median > 1.0 } else { ratio.median < 1.0 }
    }
}

/// The ratios of Crema to the other systems, and the figures of all. `None` unless both were measured.
fn tables(phases: &[Phase], ways: &[Way], outcomes: &BTreeMap<(Phase, usize), Outcome>) -> Option<[Table; 2]> {
    let one_address = ways.iter().position(|way| way.ours && matches!(way.clients, Clients::OneAddress))?;
    let others = ways.iter().position(|way| matches!(way.clients, Clients::Of(_)))?..ways.len();
    let name = |i: usize| ways[i].name.replace("2 replicas, ", "");
    let mut pairs = Vec::from_iter(others.map(|other| (name(other), one_address, other)));
    let any_node = ways.iter().position(|way| way.ours && matches!(way.clients, Clients::AnyNode))?;
    let reference = ways.iter().position(|way| way.name == REFERENCE);
    pairs.extend(reference.map(|other| (format!("*Any node* ÷ {}", name(other)), any_node, other)));

    let mut ratios = Table::new("Crema at one address ÷", pairs.iter().map(|(name, ..)| name));
    let mut figures = Table::new("Commands per second, or the named unit", (one_address..ways.len()).map(name));
    for row in phases.iter().copied().flat_map(Row::of) {
        let rounds = |i: usize| &outcomes[&(row.phase, i)].rounds;
        let all = pairs.iter().map(|&(_, own, other)| Ratio::of(rounds(own), rounds(other), row.pick));
        ratios.push(&row.name, all.map(|ratio| bold_if(row.is_lost(ratio), ratio.to_string())));
        figures.push(&row.name, (one_address..ways.len()).map(|i| plot::short(median(rounds(i).iter().map(row.pick)))));
    }
    Some([ratios, figures])
}

fn start(args: &Args, bar: &ProgressBar) -> Result<(Vec<Servers>, Vec<Way>)> {
    let (mut servers, mut ways) = (Vec::new(), Vec::new());
    let selected = |system| args.only.is_empty() || args.only.contains(&system);
    if selected(System::Crema) {
        if let Some(baseline) = &args.baseline {
            bar.set_message("starting the baseline");
            start_crema(baseline, BASELINE, args, &mut servers, &mut ways)?;
        }
        bar.set_message("starting Crema");
        let before = ways.len();
        start_crema(binary::crema()?, "Crema", args, &mut servers, &mut ways)?;
        for i in before..ways.len() {
            ways[i].ours = true;
            // The baseline has the same ways.
            ways[i].reference = args.baseline.is_some().then(|| ways[i - before].name.clone());
        }
    } else if args.baseline.is_some() {
        return Err(Failure::new("--baseline compares two programs of Crema: add crema to --only"));
    }
    for (system, program, start) in OTHERS {
        if !selected(system) {
            continue;
        }
        bar.set_message(format!("starting {program}"));
        match installed(program) {
            Some(path) => start(path, args, &mut servers, &mut ways)?,
            None if args.only.is_empty() => eprintln!("{program} is not installed, so it is not measured"),
            None => return Err(Failure::new(format!("{program} is not on the PATH: install it, or change --only"))),
        }
    }
    Ok((servers, ways))
}

/// The versions of the other systems.
fn versions(args: &Args) -> String {
    let measured = OTHERS.iter().filter(|(system, ..)| args.only.is_empty() || args.only.contains(system));
    measured.filter_map(|(_, program, _)| version_of(program)).collect::<Vec<_>>().join(", ")
}

fn start_crema(program: &Path, name: &str, args: &Args, servers: &mut Vec<Servers>, ways: &mut Vec<Way>) -> Result<()> {
    // It runs in a temporary directory.
    let flags: &[&str] = if args.disk { &["--processes", "--data-dir=data"] } else { &["--processes"] };
    let start = || Dev::start_program(program, NODES, args.shards.unwrap_or(AUTO_SHARDS), flags).map(Servers::Crema);
    // Each way needs a cluster of its own, because the rules fit the shards and the leaders to the clients.
    let all =
        [("one address", Clients::OneAddress), ("any node", Clients::AnyNode), ("cluster client", Clients::AtLeaders)];
    for (how, clients) in all {
        servers.push(start()?);
        ways.push(way(format!("{name}, {how}"), servers, clients));
    }
    Ok(())
}

/// A way to use the last servers.
fn way(name: String, servers: &[Servers], clients: Clients) -> Way {
    Way { name, servers: servers.len() - 1, clients, ours: false, reference: None }
}

fn start_redis(
    program: PathBuf,
    name: &str,
    args: &Args,
    servers: &mut Vec<Servers>,
    ways: &mut Vec<Way>,
) -> Result<()> {
    let flags: &[&str] = if args.disk { &["--appendonly", "yes", "--appendfsync", "always"] } else { &[] };
    let (redis, primary) = redis_with_replicas(&program, name, NODES - 1, flags)?;
    servers.push(redis);
    for (how, protocol) in [("asynchronous", Protocol::Redis), ("WAIT 1", Protocol::RedisWait)] {
        let targets = vec![Target { protocol, ..Target::anything(primary) }];
        ways.push(way(format!("{name}, 2 replicas, {how}"), servers, Clients::Of(targets)));
    }
    Ok(())
}

/// Also returns the address of the primary.
pub(crate) fn redis_with_replicas(
    program: &Path,
    name: &str,
    replicas: u64,
    more_flags: &[&str],
) -> Result<(Servers, SocketAddr)> {
    let (scratch, block) = (Scratch::new()?, ports::reserve()?);
    let primary = block.addr(1, Use::Redis);
    let mut processes = Vec::new();
    for node in 1..=1 + replicas {
        let dir = scratch.path().join(node.to_string());
        std::fs::create_dir_all(&dir).context("a directory")?;
        let port = block.port(node, Use::Redis).to_string();
        let mut flags = ["--port", &port, "--bind", "127.0.0.1", "--save", "", "--appendonly", "no", "--dir"]
            .map(str::to_owned)
            .to_vec();
        flags.push(dir.display().to_string());
        flags.extend(["--repl-diskless-sync-delay", "0"].map(str::to_owned));
        flags.extend(more_flags.iter().map(|flag| flag.to_string()));
        if node > 1 {
            flags.extend(["--replicaof".to_owned(), "127.0.0.1".to_owned(), primary.port().to_string()]);
        }
        processes.push(Process::spawn_program(program, &format!("{name}-{node}"), &scratch, &flags, None)?);
    }
    eventually("Redis and its replicas", START, || {
        let mut client = Client::connect(primary, ANSWER).context("connecting")?;
        client.call("SET ready 1").context("SET")?;
        match client.call(&format!("WAIT {replicas} 100")).context("WAIT")? {
            Value::Int(count) if count as u64 == replicas => Ok(()),
            other => Err(Failure::new(format!("{other:?}"))),
        }
    })?;
    Ok((Servers::others(processes, block, scratch), primary))
}

fn start_etcd(program: PathBuf, _: &Args, servers: &mut Vec<Servers>, ways: &mut Vec<Way>) -> Result<()> {
    let (scratch, block) = (Scratch::new()?, ports::reserve()?);
    let url = |node, purpose| format!("http://{}", block.addr(node, purpose));
    let members: Vec<String> = (1..=NODES).map(|node| format!("n{node}={}", url(node, Use::Raft))).collect();
    let mut processes = Vec::new();
    for node in 1..=NODES {
        let dir = scratch.path().join(node.to_string()).display().to_string();
        let flags = [
            format!("--name=n{node}"),
            format!("--data-dir={dir}"),
            format!("--listen-client-urls={}", url(node, Use::Http)),
            format!("--advertise-client-urls={}", url(node, Use::Http)),
            format!("--listen-peer-urls={}", url(node, Use::Raft)),
            format!("--initial-advertise-peer-urls={}", url(node, Use::Raft)),
            format!("--initial-cluster={}", members.join(",")),
            "--log-level=error".to_owned(),
        ];
        processes.push(Process::spawn_program(&program, &format!("etcd-{node}"), &scratch, &flags, None)?);
    }
    let addrs: Vec<SocketAddr> = (1..=NODES).map(|node| block.addr(node, Use::Http)).collect();
    eventually("a healthy etcd", START, || {
        let (status, body) = crema_tests::process::http::get(addrs[0], "/health")?;
        if status == 200 && body.contains("true") { Ok(()) } else { Err(Failure::new(body)) }
    })?;
    let target = |addr| Target { protocol: Protocol::Etcd, ..Target::anything(addr) };
    let targets = addrs.into_iter().map(target).collect();
    servers.push(Servers::others(processes, block, scratch));
    ways.push(way("etcd, on disk, HTTP".to_owned(), servers, Clients::Of(targets)));
    Ok(())
}

fn start_nats(program: PathBuf, _: &Args, servers: &mut Vec<Servers>, ways: &mut Vec<Way>) -> Result<()> {
    let (scratch, block) = (Scratch::new()?, ports::reserve()?);
    let routes: Vec<String> = (1..=NODES).map(|node| format!("nats://{}", block.addr(node, Use::Raft))).collect();
    let mut processes = Vec::new();
    for node in 1..=NODES {
        let file = scratch.path().join(format!("{node}.conf"));
        let config = format!(
            "server_name: n{node}\nlisten: \"{}\"\njetstream {{ store_dir: \"{}\" }}\n\
             cluster {{ name: bench, listen: \"{}\", routes: [{}] }}\n",
            block.addr(node, Use::Redis),
            scratch.path().join(node.to_string()).display(),
            block.addr(node, Use::Raft),
            routes.join(", ")
        );
        std::fs::write(&file, config).context("a configuration")?;
        let flags = ["-c".to_owned(), file.display().to_string()];
        processes.push(Process::spawn_program(&program, &format!("nats-{node}"), &scratch, &flags, None)?);
    }
    let addrs: Vec<SocketAddr> = (1..=NODES).map(|node| block.addr(node, Use::Redis)).collect();
    eventually("a bucket of NATS", START, || create_bucket(addrs[0]))?;
    let target = |addr| Target { protocol: Protocol::Nats, ..Target::anything(addr) };
    let targets = addrs.into_iter().map(target).collect();
    servers.push(Servers::others(processes, block, scratch));
    ways.push(way("NATS key-value, in memory".to_owned(), servers, Clients::Of(targets)));
    Ok(())
}

fn create_bucket(addr: SocketAddr) -> Result<()> {
    let stream = TcpStream::connect(addr).context("connecting")?;
    stream.set_read_timeout(Some(ANSWER)).context("a time limit")?;
    let config = format!(
        "{{\"name\":\"KV_{BUCKET}\",\"subjects\":[\"$KV.{BUCKET}.>\"],\"num_replicas\":{NODES},\"storage\":\"memory\",\
         \"max_msgs_per_subject\":1,\"allow_direct\":true,\"discard\":\"new\"}}"
    );
    let request = format!(
        "CONNECT {{\"verbose\":false}}\r\nSUB r 1\r\nPUB $JS.API.STREAM.CREATE.KV_{BUCKET} r {}\r\n{config}\r\n",
        config.len()
    );
    (&stream).write_all(request.as_bytes()).context("creating the bucket")?;
    for line in BufReader::new(&stream).lines() {
        let line = line.context("an answer")?;
        if line.starts_with('{') {
            return if line.contains("\"error\"") { Err(Failure::new(line)) } else { Ok(()) };
        }
    }
    Err(Failure::new("no answer"))
}
