//! Linearizable reads with leases, with ReadIndex, and with Redis.
//!
//! The servers get load in turns, so that a slow minute of the machine affects all of them.

use crate::dev::Dev;
use crate::load::{self, Measured, Operation, Plan, Target};
use crate::stats::{median, table, thousands};
use crema_core::slot_of;
use crema_tests::compare::Redis;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Context, Failure, Result};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

const NODES: u64 = 3;
/// Reads that do not count. They wake sleeping groups and start leases.
const WARM_UP: Duration = Duration::from_millis(400);
const ATTEMPTS: usize = 3;
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Requests in flight per connection. Each value is a phase.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16], value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pipelines: Vec<u32>,
    /// Connections, spread over all nodes.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=5_000))]
    clients: u32,
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    shards: u32,
    /// Seconds per phase.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    value_bytes: u32,
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    keys: u32,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Run all nodes of a cluster in one process.
    #[arg(long)]
    one_process: bool,
}

/// In the order of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    LeaseAtLeader,
    IndexAtLeader,
    LeaseAnywhere,
    IndexAnywhere,
    Redis,
}

impl Way {
    fn name(self) -> &'static str {
        match self {
            Way::LeaseAtLeader => "lease, its leader",
            Way::IndexAtLeader => "read index, its leader",
            Way::LeaseAnywhere => "lease, any node",
            Way::IndexAnywhere => "read index, any node",
            Way::Redis => "Redis",
        }
    }

    fn without_lease(self) -> Option<Way> {
        match self {
            Way::LeaseAtLeader => Some(Way::IndexAtLeader),
            Way::LeaseAnywhere => Some(Way::IndexAnywhere),
            _ => None,
        }
    }
}

enum Server {
    Crema { dev: Dev, at_leader: Way, anywhere: Way },
    Redis(Redis),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Variant {
    pipeline: u32,
    way: Way,
}

struct Sample {
    measured: Measured,
    /// Share of reads without the driver. `None` for Redis.
    local: Option<f64>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new().context("starting the client runtime")?;
    let mut servers = Vec::new();
    for (mode, at_leader, anywhere) in
        [("lease", Way::LeaseAtLeader, Way::LeaseAnywhere), ("read_index", Way::IndexAtLeader, Way::IndexAnywhere)]
    {
        let reads = format!("--reads={mode}");
        let flags = if args.one_process { vec![reads.as_str()] } else { vec![reads.as_str(), "--processes"] };
        servers.push(Server::Crema { dev: Dev::start(NODES, args.shards, &flags)?, at_leader, anywhere });
    }
    match Redis::start()? {
        Some(redis) => servers.push(Server::Redis(redis)),
        None => println!("redis-server is not installed, so it is not measured"),
    }
    for server in &servers {
        let addrs = match server {
            Server::Crema { dev, .. } => dev.addrs(Use::Redis),
            Server::Redis(redis) => vec![redis.addr],
        };
        let plan = plan(args, addrs.into_iter().map(Target::anything).collect(), 16, Duration::ZERO);
        let fill = runtime.block_on(load::run(&plan, Operation::Fill)).context("filling")?;
        if fill.wrong > 0 {
            return Err(Failure::new(format!("{} keys could not be set", fill.wrong)));
        }
    }
    let mut samples: BTreeMap<Variant, Vec<Sample>> = BTreeMap::new();
    for round in 1..=args.rounds {
        for &pipeline in &args.pipelines {
            for server in &servers {
                for (way, sample) in measure(args, server, pipeline, &runtime)? {
                    let m = sample.measured;
                    let local = sample.local.map_or(String::new(), |l| format!(", {:.1} % local", l * 100.0));
                    eprintln!(
                        "round {round}, pipeline {pipeline}, {}: {}/s p50 {:.2} ms p99 {:.2} ms{local}",
                        way.name(),
                        thousands(m.per_second),
                        m.p50_ms,
                        m.p99_ms
                    );
                    samples.entry(Variant { pipeline, way }).or_default().push(sample);
                }
            }
        }
    }
    println!(
        "GET, {NODES} nodes{}, {} shards, {} clients, {}-byte values, {} keys, {} s a phase, medians of {} rounds; ms. \
         Ratios: medians of the ratios per round",
        if args.one_process { " in one process" } else { ", a process each" },
        args.shards,
        args.clients,
        args.value_bytes,
        args.keys,
        args.seconds,
        args.rounds
    );
    let head = ["pipeline", "asked", "GET/s", "p50", "p99", "local %", "× read index", "× Redis"];
    let rows: Vec<Vec<String>> = samples.iter().map(|(v, own)| row(*v, own, &samples)).collect();
    print!("{}", table(&head, &rows));
    for server in servers {
        if let Server::Crema { dev, .. } = server {
            dev.stop()?;
        }
    }
    Ok(())
}

fn row(variant: Variant, own: &[Sample], all: &BTreeMap<Variant, Vec<Sample>>) -> Vec<String> {
    let of = |pick: fn(&Sample) -> f64| median(own.iter().map(pick));
    let ratio = |way: Option<Way>| {
        let other = way.and_then(|way| all.get(&Variant { way, ..variant }));
        let Some(other) = other else { return "–".to_owned() };
        let ratios = own.iter().zip(other).map(|(a, b)| a.measured.per_second / b.measured.per_second);
        format!("{:.2}", median(ratios))
    };
    vec![
        variant.pipeline.to_string(),
        variant.way.name().to_owned(),
        thousands(of(|s| s.measured.per_second)),
        format!("{:.2}", of(|s| s.measured.p50_ms)),
        format!("{:.2}", of(|s| s.measured.p99_ms)),
        own[0].local.map_or("–".to_owned(), |_| format!("{:.1}", of(|s| s.local.unwrap_or(0.0) * 100.0))),
        ratio(variant.way.without_lease()),
        ratio((variant.way != Way::Redis).then_some(Way::Redis)),
    ]
}

fn plan(args: &Args, targets: Vec<Target>, pipeline: u32, duration: Duration) -> Plan {
    Plan { targets, clients: args.clients, pipeline, keys: args.keys, value_bytes: args.value_bytes, duration }
}

fn measure(
    args: &Args,
    server: &Server,
    pipeline: u32,
    runtime: &tokio::runtime::Runtime,
) -> Result<Vec<(Way, Sample)>> {
    let phase = |targets: Vec<Target>, duration| {
        runtime.block_on(load::run(&plan(args, targets, pipeline, duration), Operation::Get)).context("reading")
    };
    let seconds = Duration::from_secs(args.seconds);
    let (dev, at_leader, anywhere) = match server {
        Server::Redis(redis) => {
            phase(vec![Target::anything(redis.addr)], WARM_UP)?;
            let measured = phase(vec![Target::anything(redis.addr)], seconds)?;
            return Ok(vec![(Way::Redis, Sample { measured, local: None })]);
        }
        Server::Crema { dev, at_leader, anywhere } => (dev, *at_leader, *anywhere),
    };
    let mut samples = Vec::new();
    for way in [at_leader, anywhere] {
        let mut attempt = 1;
        let sample = loop {
            let targets = match way == at_leader {
                true => leaders(dev, args.keys)?,
                false => dev.addrs(Use::Redis).into_iter().map(Target::anything).collect(),
            };
            phase(targets.clone(), WARM_UP)?;
            let before = dev.counter("crema_reads_leased_direct_total")?;
            let measured = phase(targets, seconds)?;
            let local = dev.counter("crema_reads_leased_direct_total")? - before;
            if measured.wrong == 0 {
                let all = measured.per_second * measured.seconds;
                break Sample { measured, local: Some(local as f64 / all.max(1.0)) };
            }
            if attempt == ATTEMPTS {
                return Err(Failure::new(format!("{}: {} wrong replies", way.name(), measured.wrong)));
            }
            attempt += 1;
        };
        samples.push((way, sample));
    }
    Ok(samples)
}

/// The keys that each node leads, according to `CLUSTER SLOTS`.
pub(crate) fn leaders(dev: &Dev, keys: u32) -> Result<Vec<Target>> {
    let arcs = arcs(dev)?;
    let mut by_addr: BTreeMap<SocketAddr, Vec<u32>> = BTreeMap::new();
    for key in 0..keys {
        by_addr.entry(owner(&arcs, &load::key_name(key))?).or_default().push(key);
    }
    Ok(by_addr
        .into_iter()
        .map(|(addr, keys)| Target { keys: Some(Arc::from(keys)), ..Target::anything(addr) })
        .collect())
}

pub(crate) fn leader_of(dev: &Dev, key: &str) -> Result<Target> {
    owner(&arcs(dev)?, key).map(Target::anything)
}

fn arcs(dev: &Dev) -> Result<Vec<(u16, u16, SocketAddr)>> {
    let addrs = dev.addrs(Use::RedisCluster);
    let mut client = Client::connect(addrs[0], ANSWER_WITHIN).context("connecting to the cluster port")?;
    let slots = client.call("CLUSTER SLOTS").context("CLUSTER SLOTS")?;
    parse_slots(&slots).ok_or_else(|| Failure::new(format!("wrong answer to CLUSTER SLOTS: {slots:?}")))
}

fn owner(arcs: &[(u16, u16, SocketAddr)], key: &str) -> Result<SocketAddr> {
    let slot = slot_of(0, key.as_bytes()).0;
    let arc = arcs.iter().find(|(start, end, _)| (*start..=*end).contains(&slot));
    arc.map(|(.., addr)| *addr).ok_or_else(|| Failure::new(format!("slot {slot} has no leader")))
}

fn parse_slots(answer: &Value) -> Option<Vec<(u16, u16, SocketAddr)>> {
    let Value::Array(arcs) = answer else { return None };
    let arc = |value: &Value| {
        let Value::Array(parts) = value else { return None };
        let [Value::Int(start), Value::Int(end), Value::Array(leader), ..] = &parts[..] else { return None };
        let [Value::Bulk(host), Value::Int(port), ..] = &leader[..] else { return None };
        let ip = std::str::from_utf8(host).ok()?.parse().ok()?;
        let addr = SocketAddr::new(ip, u16::try_from(*port).ok()?);
        Some((u16::try_from(*start).ok()?, u16::try_from(*end).ok()?, addr))
    };
    arcs.iter().map(arc).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_of_an_arc_stands_first() {
        let node = |port| Value::Array(vec![Value::bulk("127.0.0.1"), Value::Int(port), Value::bulk("id")]);
        let arc = |from, to, port| Value::Array(vec![Value::Int(from), Value::Int(to), node(port), node(9)]);
        let answer = Value::Array(vec![arc(0, 8191, 7001), arc(8192, 16383, 7002)]);
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        assert_eq!(parse_slots(&answer), Some(vec![(0, 8191, addr(7001)), (8192, 16383, addr(7002))]));
        assert_eq!(parse_slots(&Value::Nil), None);
        assert_eq!(parse_slots(&Value::Array(vec![Value::Int(1)])), None);
    }
}
