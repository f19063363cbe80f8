//! A full cache under a realistic load, beside Redis and Valkey.
//!
//! All systems get the same requests. They take turns, one part of the trace at a time. The first parts fill them.

mod trace;

use crate::compare::{self, NODES, Output};
use crate::findings::{Findings, Table, bold_if};
use crate::peers::redis_with_replicas;
use crate::plot::{self, Column, Panel};
use crate::programs::{PEERS, crema_and_machine, installed, peer_versions};
use crate::servers::usage;
use crate::soak::{mb, parse_size};
use crate::stats::{median, thousands};
use crema_tests::process::cluster::AUTO_SHARDS;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Result};
use hdrhistogram::Histogram;
use serde_json::json;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use trace::{Action, MAX_VALUE_BYTES, Request, Trace};

const PARTS: usize = 10;
const FILLING_PARTS: usize = 5;
const ANSWER: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Replays this file. A line is `KEY[,VALUE_BYTES[,LIFETIME_S]]` for a read, or is one of Twitter's traces.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Requests for each system. The first half fills it.
    #[arg(long, default_value_t = 4_000_000, value_parser = clap::value_parser!(u32).range(100..=200_000_000))]
    requests: u32,
    /// Keys of the generated load.
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    keys: u32,
    /// `maxmemory` of Redis, with the unit kb, mb or gb. Crema runs with the same, and with twice as much.
    #[arg(long, default_value = "64mb")]
    max_memory: String,
    #[arg(long, default_value = "allkeys-lru")]
    eviction: String,
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    clients: u32,
    /// Requests that a client sends at once.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pipeline: u32,
    #[command(flatten)]
    output: Output,
}

struct System {
    name: String,
    is_ours: bool,
    addrs: Vec<SocketAddr>,
    pids: Vec<u32>,
    /// Dropping it ends them.
    _processes: Box<dyn std::any::Any>,
    parts: Vec<Part>,
}

/// The result of one part of the trace.
struct Part {
    per_second: f64,
    p99_ms: f64,
    reads: u64,
    hits: u64,
    resident: u64,
}

struct Tally {
    reads: u64,
    hits: u64,
    latency_us: Histogram<u32>,
}

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let limit = parse_size(&args.max_memory).ok_or_else(|| Failure::new("--max-memory needs a size like 64mb"))?;
    let bar = compare::progress();
    bar.set_message("preparing the requests");
    let trace = match &args.trace {
        Some(path) => Trace::read(path, args.requests)?,
        None => Trace::generate(args.keys, args.requests),
    };
    if trace.requests.len() < PARTS {
        return Err(Failure::new(format!("a trace needs at least {PARTS} requests")));
    }
    bar.set_message("starting the servers");
    let mut systems = start(args, limit)?;
    bar.set_length((PARTS * systems.len()) as u64);
    for part in 0..PARTS {
        let requests = &trace.requests[trace.requests.len() * part / PARTS..trace.requests.len() * (part + 1) / PARTS];
        for system in &mut systems {
            bar.set_message(system.name.clone());
            let result = replay(args, system, &trace.keys, requests).context(&system.name)?;
            system.parts.extend((part >= FILLING_PARTS).then_some(result));
            bar.inc(1);
        }
    }
    bar.finish_and_clear();
    report(args, &trace, &systems)
}

fn start(args: &Args, limit: u64) -> Result<Vec<System>> {
    let mut systems = Vec::new();
    for (limit, nodes, how) in
        [(2 * limit, 1, "one address"), (2 * limit, NODES, "any node"), (limit, 1, "one address")]
    {
        let flags = [format!("--max-memory={limit}"), format!("--eviction={}", args.eviction)];
        let mut cluster = Cluster::ready_keeping(Keeps::Memory, NODES, AUTO_SHARDS, &[&flags[0], &flags[1]])?;
        systems.push(System {
            name: format!("Crema, {} MB, {how}", limit >> 20),
            is_ours: true,
            addrs: (1..=nodes).map(|node| cluster.addr(node, Use::Redis)).collect(),
            pids: (1..=NODES).map(|node| cluster.process(node).pid()).collect(),
            _processes: Box::new(cluster),
            parts: Vec::new(),
        });
    }
    for (name, program) in PEERS {
        let Some(path) = installed(program) else {
            eprintln!("{program} is not installed, so it is not measured");
            continue;
        };
        let flags = ["--maxmemory", &limit.to_string(), "--maxmemory-policy", &args.eviction];
        let (servers, primary) = redis_with_replicas(&path, name, NODES - 1, &flags)?;
        let (name, pids) = (format!("{name}, {} MB, WAIT 1", limit >> 20), servers.pids());
        let (addrs, _processes) = (vec![primary], Box::new(servers));
        systems.push(System { name, is_ours: false, addrs, pids, _processes, parts: Vec::new() });
    }
    Ok(systems)
}

fn replay(args: &Args, system: &System, keys: &[String], requests: &[Request]) -> Result<Part> {
    let batches = Mutex::new(requests.chunks(args.pipeline as usize));
    let (value, waits, began) = (vec![b'v'; MAX_VALUE_BYTES as usize], !system.is_ours, Instant::now());
    let work = |addr: SocketAddr| -> Result<Tally> {
        let (mut client, mut tally) = (Client::connect(addr, ANSWER).context("connecting")?, Tally::new()?);
        while let Some(batch) = batches.lock().ok().and_then(|mut batches| batches.next()) {
            let began = Instant::now();
            let missed = exchange(&mut client, batch, keys, &value, waits)?;
            exchange(&mut client, &missed, keys, &value, waits)?;
            let reads = batch.iter().filter(|request| request.action == Action::Read).count() as u64;
            (tally.reads, tally.hits) = (tally.reads + reads, tally.hits + reads - missed.len() as u64);
            tally.latency_us.saturating_record(began.elapsed().as_micros() as u64);
        }
        Ok(tally)
    };
    let mut all = Tally::new()?;
    std::thread::scope(|scope| {
        let addrs = system.addrs.iter().cycle().take(args.clients as usize);
        Vec::from_iter(addrs.map(|addr| scope.spawn(|| work(*addr)))).into_iter().try_for_each(|client| {
            let tally = client.join().map_err(|_| Failure::new("a client has panicked"))??;
            (all.reads, all.hits) = (all.reads + tally.reads, all.hits + tally.hits);
            all.latency_us.add(tally.latency_us).context("adding latencies")
        })
    })?;
    Ok(Part {
        per_second: requests.len() as f64 / began.elapsed().as_secs_f64(),
        p99_ms: all.latency_us.value_at_quantile(0.99) as f64 / 1000.0,
        reads: all.reads,
        hits: all.hits,
        resident: usage(system.pids.clone())?.rss_bytes,
    })
}

impl Tally {
    fn new() -> Result<Tally> {
        Ok(Tally {
            reads: 0,
            hits: 0,
            latency_us: Histogram::new_with_bounds(1, 60_000_000, 3).context("a histogram")?,
        })
    }
}

/// Sends the requests at once. Returns the writes that their misses cause.
fn exchange(
    client: &mut Client,
    batch: &[Request],
    keys: &[String],
    value: &[u8],
    waits: bool,
) -> Result<Vec<Request>> {
    let (mut bytes, mut missed) = (Vec::new(), Vec::new());
    for request in batch {
        let (key, value) = (keys[request.key as usize].as_bytes(), &value[..request.value_bytes as usize]);
        match (request.action, request.lifetime_s) {
            (Action::Read, _) => encode(&[b"GET", key], &mut bytes),
            (Action::Delete, _) => encode(&[b"DEL", key], &mut bytes),
            (Action::Write, 0) => encode(&[b"SET", key, value], &mut bytes),
            (Action::Write, seconds) => {
                encode(&[b"SET", key, value, b"EX", seconds.to_string().as_bytes()], &mut bytes)
            }
        }
    }
    let waits = waits && batch.iter().any(|request| request.action != Action::Read);
    if waits {
        encode(&[b"WAIT", b"1", b"0"], &mut bytes);
    }
    client.send(&bytes).context("sending")?;
    for request in batch.iter().map(Some).chain(waits.then_some(None)) {
        match client.read().context("reading")? {
            Value::Error(text) => return Err(Failure::new(text)),
            Value::Nil => missed.extend(request.map(|read| Request { action: Action::Write, ..*read })),
            _ => {}
        }
    }
    Ok(missed)
}

impl System {
    /// Requests per second, p99 in ms, hits in percent, and resident MB of all its processes.
    fn figures(&self) -> [f64; 4] {
        let middle = |of: fn(&Part) -> f64| median(self.parts.iter().map(of));
        let sum = |of: fn(&Part) -> u64| self.parts.iter().map(of).sum::<u64>() as f64;
        [
            middle(|part| part.per_second),
            middle(|part| part.p99_ms),
            100.0 * sum(|part| part.hits) / sum(|part| part.reads).max(1.0),
            middle(|part| part.resident as f64) / f64::from(1 << 20),
        ]
    }
}

fn report(args: &Args, trace: &Trace, systems: &[System]) -> Result<Findings> {
    let conditions = format!(
        "{} with {} requests for {} keys, {}. {NODES} processes each, {} clients with {} requests at once.\n{}\n{}",
        if args.trace.is_some() { "A trace file" } else { "Generated load" },
        thousands(trace.requests.len() as f64),
        thousands(trace.keys.len() as f64),
        args.eviction,
        args.clients,
        args.pipeline,
        crema_and_machine()?,
        peer_versions()
    );
    let titles = ["Requests per second", "p99 of a pipeline, ms", "Hit ratio, %", "Resident MB, all nodes"];
    let (mut table, mut results) = (Table::new("", titles), Vec::new());
    // The last Crema has the same limit as the other systems.
    let crema = systems.iter().rfind(|system| system.is_ours).map(System::figures).unwrap_or_default();
    for system in systems {
        let [rate, p99, hits, resident] = system.figures();
        let cells = [thousands(rate), format!("{p99:.1}"), format!("{hits:.2}"), format!("{resident:.0}")];
        let wins = [rate > crema[0], p99 < crema[1], hits >= crema[2] + 0.01, resident <= crema[3] - 1.0];
        table
            .push(&system.name, cells.into_iter().zip(wins).map(|(cell, wins)| bold_if(wins && !system.is_ours, cell)));
        let parts = system.parts.iter().map(|part| json!([part.per_second.round(), part.p99_ms, mb(part.resident)]));
        results.push(json!({
            "system": system.name, "per_second": rate, "p99_ms": p99, "hit_percent": hits, "resident_mb": resident,
            "parts": Vec::from_iter(parts),
        }));
    }
    println!("{conditions}\n");
    let panel = |title: &str, columns: [usize; 2]| Panel {
        title: title.to_owned(),
        rows: systems.iter().map(|system| (system.name.clone(), system.is_ours)).collect(),
        columns: columns.map(|i| Column::new(titles[i], systems.iter().map(|system| system.figures()[i]))).into(),
    };
    let panels =
        [panel("A full cache: longer bars are better", [0, 2]), panel("Its cost: shorter bars are better", [1, 3])];
    let results = json!({ "conditions": conditions, "results": results });
    args.output.write("cache", &results, |path| plot::save(path, &panels, &conditions))?;
    Ok(Findings::of([table]))
}
