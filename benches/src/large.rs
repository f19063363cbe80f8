//! Effect of large values between nodes on other clients.
//!
//! ```text
//!   replies: three nodes on loopback               200 pipelined GETs of 1 MB -> the leader | another node
//!   writes:  three nodes on links of 100 Mbit/s    SET of 8 MB             -> the leader | another node | five times
//!   meanwhile: a small request every 50 ms for every shard through every node, each on its own connection
//! ```
//!
//! The time of a small request counts from the moment when it was due, so a pause delays every request in it. A case
//! ends when every replica has applied the large writes. Clients do not use the slow links.

use crate::load::Random;
use crate::stats::{median, table};
use crema_tests::process::load::tag_per_shard;
use crema_tests::process::netns::Network;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Context, Failure, Result, binary, eventually, http};
use hdrhistogram::Histogram;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

const NODES: u64 = 3;
const SHARDS: u32 = 16;
const LARGE_SHARD: u32 = 0;
const READ_VALUES: usize = 16;
const READ_BYTES: usize = 1_000_000;
const GETS: usize = 200;
const WRITTEN_BYTES: usize = 8_000_000;
const IN_A_ROW: usize = 5;
const PERIOD: Duration = Duration::from_millis(50);
const IDLE: Duration = Duration::from_secs(2);
/// Longer than the request deadline.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
const EQUAL_WITHIN: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// A second `crema` program for comparison. Both take turns.
    #[arg(long, value_name = "PATH")]
    against: Option<PathBuf>,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Run only this part. Writes need network namespaces: Linux, root, `ip` and `tc`.
    #[arg(long)]
    only: Option<Part>,
    /// Bandwidth of each node's link during writes, in Mbit/s.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    mbit: u32,
    /// Also write the table and every sample to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum Part {
    Replies,
    Writes,
}

/// The node that gets the large requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Case {
    Idle,
    Leader,
    Other,
    /// Several requests to the leader.
    Row,
}

/// The fields define the order of the table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Variant {
    part: Part,
    case: Case,
    /// Counted from 1.
    program: usize,
}

/// Wrong replies by text.
pub(crate) type Errors = BTreeMap<String, u64>;

struct Sample {
    /// Time until the last large reply.
    seconds: f64,
    errors: Errors,
    /// To other shards.
    small: Small,
    /// To the shard of the large values. They wait behind these in the log.
    same_shard: Small,
    elections: usize,
}

pub(crate) struct Small {
    pub latency_us: Histogram<u32>,
    pub errors: Errors,
}

struct Repeater {
    client: Client,
    shard: u32,
    request: Vec<u8>,
    expected: Value,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let mut programs = vec![binary::crema()?.to_path_buf()];
    if let Some(path) = &args.against {
        programs.push(path.canonicalize().context(path.display())?);
    }
    let mut samples = BTreeMap::<Variant, Vec<Sample>>::new();
    for round in 1..=args.rounds {
        for part in args.only.map_or(vec![Part::Replies, Part::Writes], |part| vec![part]) {
            for (program, path) in (1..).zip(&programs) {
                let measured = match part {
                    Part::Replies => replies(path),
                    Part::Writes => writes(path, args.mbit),
                };
                for (case, sample) in measured.context(format!("round {round}, {}", path.display()))? {
                    let variant = Variant { part, case, program };
                    eprintln!("round {round}, program {program}, {}: {}", variant.name(), sample.in_words());
                    samples.entry(variant).or_default().push(sample);
                }
            }
        }
    }
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    println!(
        "{NODES} processes and clients on {cores} cores, {SHARDS} shards; links of {} Mbit/s for writes. Medians of {} \
         rounds; small requests in ms; the longest, errors and elections of all rounds",
        args.mbit, args.rounds
    );
    let command = command();
    println!("repeat: {command}");
    for (program, path) in (1..).zip(&programs) {
        println!("program {program}: {}", path.display());
    }
    let head = [
        "large requests",
        "program",
        "s",
        "× leader",
        "errors",
        "small p50",
        "small p99",
        "small max",
        "longest",
        "same shard max",
        "longest, all shards",
        "small errors",
        "elections",
    ];
    let rows: Vec<Vec<String>> = samples.iter().map(|(variant, own)| row(*variant, own, &samples)).collect();
    print!("{}", table(&head, &rows));
    for (variant, own) in &samples {
        for (text, count) in sum(own.iter().flat_map(Sample::all_errors)) {
            println!("{}, program {}: {count} × {text}", variant.name(), variant.program);
        }
    }
    if let Some(path) = &args.json {
        let object = |row: &Vec<String>| head.into_iter().map(str::to_owned).zip(row.iter().map(cell)).collect();
        let table: Vec<serde_json::Value> = rows.iter().map(object).collect();
        let samples = samples.iter().flat_map(|(variant, own)| own.iter().map(|sample| sample.json(*variant)));
        let samples: Vec<serde_json::Value> = samples.collect();
        let all = json!({
            "command": command, "cores": cores, "programs": programs, "table": table, "samples": samples,
        });
        std::fs::write(path, format!("{all:#}\n")).context(path.display())?;
    }
    Ok(())
}

pub(crate) fn command() -> String {
    let program = std::env::var("CREMA_BIN").map_or(String::new(), |path| format!("CREMA_BIN={path} "));
    let flags: Vec<String> = std::env::args().skip(1).collect();
    format!("{program}cargo run -p crema-benches --profile {} -- {}", binary::profile(), flags.join(" "))
}

fn row(variant: Variant, own: &[Sample], all: &BTreeMap<Variant, Vec<Sample>>) -> Vec<String> {
    let of = |pick: fn(&Sample) -> f64| median(own.iter().map(pick));
    let ms = |pick: fn(&Sample) -> f64| format!("{:.1}", of(pick));
    let leader = all.get(&Variant { case: Case::Leader, ..variant }).filter(|_| variant.case == Case::Other);
    let ratio = leader.map(|leader| median(own.iter().zip(leader).map(|(a, b)| a.seconds / b.seconds)));
    let count = |errors: Errors| errors.values().sum::<u64>().to_string();
    vec![
        variant.name(),
        variant.program.to_string(),
        format!("{:.2}", of(|s| s.seconds)),
        ratio.map_or("–".to_owned(), |ratio| format!("{ratio:.2}")),
        count(sum(own.iter().map(|s| &s.errors))),
        ms(|s| s.small.ms(0.5)),
        ms(|s| s.small.ms(0.99)),
        ms(|s| s.small.ms(1.0)),
        format!("{:.1}", own.iter().map(|s| s.small.ms(1.0)).fold(0.0, f64::max)),
        ms(|s| s.same_shard.ms(1.0)),
        format!("{:.1}", own.iter().flat_map(|s| [s.small.ms(1.0), s.same_shard.ms(1.0)]).fold(0.0, f64::max)),
        count(sum(own.iter().flat_map(|s| [&s.small.errors, &s.same_shard.errors]))),
        own.iter().map(|s| s.elections).sum::<usize>().to_string(),
    ]
}

pub(crate) fn cell(text: &String) -> serde_json::Value {
    text.parse::<f64>().map_or_else(|_| json!(text), |number| json!(number))
}

pub(crate) fn sum<'a>(all: impl IntoIterator<Item = &'a Errors>) -> Errors {
    let mut sums = Errors::new();
    for (text, count) in all.into_iter().flatten() {
        *sums.entry(text.clone()).or_default() += count;
    }
    sums
}

impl Variant {
    fn name(self) -> String {
        let large = match (self.part, self.case) {
            (_, Case::Idle) => return format!("none ({:?})", self.part).to_lowercase(),
            (Part::Replies, _) => format!("{GETS} GETs of {} MB", READ_BYTES / 1_000_000),
            (Part::Writes, Case::Row) => format!("{IN_A_ROW} SETs of {} MB", WRITTEN_BYTES / 1_000_000),
            (Part::Writes, _) => format!("SET of {} MB", WRITTEN_BYTES / 1_000_000),
        };
        format!("{large}, {}", if self.case == Case::Other { "another node" } else { "leader" })
    }
}

impl Sample {
    fn all_errors(&self) -> [&Errors; 3] {
        [&self.errors, &self.small.errors, &self.same_shard.errors]
    }

    fn in_words(&self) -> String {
        format!(
            "{:.2} s; small requests p50 {:.1} p99 {:.1} max {:.1} ms, same shard {:.1} ms; errors {:?}; {} elections",
            self.seconds,
            self.small.ms(0.5),
            self.small.ms(0.99),
            self.small.ms(1.0),
            self.same_shard.ms(1.0),
            sum(self.all_errors()),
            self.elections
        )
    }

    fn json(&self, variant: Variant) -> serde_json::Value {
        json!({
            "large requests": variant.name(),
            "program": variant.program,
            "seconds": self.seconds,
            "errors": self.errors,
            "small": self.small.json(),
            "same shard": self.same_shard.json(),
            "elections": self.elections,
        })
    }
}

impl Small {
    pub(crate) fn new() -> Self {
        let latency_us = Histogram::new_with_bounds(1, 60_000_000, 3).expect("valid bounds");
        Small { latency_us, errors: Errors::new() }
    }

    pub(crate) fn ms(&self, quantile: f64) -> f64 {
        self.latency_us.value_at_quantile(quantile) as f64 / 1e3
    }

    pub(crate) fn json(&self) -> serde_json::Value {
        let (p50, p99, max) = (self.ms(0.5), self.ms(0.99), self.ms(1.0));
        json!({ "requests": self.latency_us.len(), "p50": p50, "p99": p99, "max": max, "errors": self.errors })
    }
}

fn replies(program: &Path) -> Result<Vec<(Case, Sample)>> {
    let mut bench = Bench::start(program, None, Part::Replies)?;
    let keys: Vec<String> = (0..READ_VALUES).map(|i| bench.large_key(i)).collect();
    let values: Vec<Value> = (0..READ_VALUES).map(|i| Value::Bulk(random_bytes(i, READ_BYTES))).collect();
    let mut client = bench.client(bench.leader()?)?;
    for (key, value) in keys.iter().zip(&values) {
        let Value::Bulk(bytes) = value else { continue };
        if set(&mut client, key, bytes)? != Value::ok() {
            return Err(Failure::new(format!("{key} could not be set")));
        }
    }
    let mut requests = Vec::new();
    (0..GETS).for_each(|i| encode(&[b"GET", keys[i % READ_VALUES].as_bytes()], &mut requests));
    bench.cases(&[Case::Idle, Case::Leader, Case::Other], |client, _, errors| {
        client.send(&requests).context("sending GETs")?;
        for i in 0..GETS {
            let reply = client.read().context(format!("reply {} of {GETS}", i + 1))?;
            expect(&reply, &values[i % READ_VALUES], errors);
        }
        Ok(())
    })
}

fn writes(program: &Path, mbit: u32) -> Result<Vec<(Case, Sample)>> {
    let net = Arc::new(Network::new(NODES)?);
    net.limit_links(mbit)?;
    let inside = net.clone();
    net.within(move || {
        let mut bench = Bench::start(program, Some(inside), Part::Writes)?;
        let (key, value) = (bench.large_key(0), random_bytes(0, WRITTEN_BYTES));
        bench.cases(&[Case::Idle, Case::Leader, Case::Other, Case::Row], |client, case, errors| {
            for _ in 0..if case == Case::Row { IN_A_ROW } else { 1 } {
                expect(&set(client, &key, &value)?, &Value::ok(), errors);
            }
            Ok(())
        })
    })?
}

fn random_bytes(number: usize, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    Random::new(number as u64 + 1).fill(&mut bytes);
    bytes
}

fn set(client: &mut Client, key: &str, value: &[u8]) -> Result<Value> {
    let mut request = Vec::new();
    encode(&[b"SET", key.as_bytes(), value], &mut request);
    client.send(&request).context("sending a SET")?;
    client.read().context("the reply to a SET")
}

pub(crate) fn expect(reply: &Value, expected: &Value, errors: &mut Errors) {
    if reply != expected {
        let text = match reply {
            Value::Error(text) => text.clone(),
            Value::Bulk(bytes) => format!("a wrong value of {} bytes", bytes.len()),
            other => format!("{other:?}"),
        };
        *errors.entry(text).or_default() += 1;
    }
}

struct Bench {
    repeaters: Vec<Repeater>,
    tags: Vec<String>,
    cluster: Cluster,
    net: Option<Arc<Network>>,
}

impl Bench {
    /// The small requests are GETs during large replies, and SETs during large writes.
    fn start(program: &Path, net: Option<Arc<Network>>, part: Part) -> Result<Bench> {
        let cluster = Cluster::ready_of(program, net.clone(), NODES, SHARDS, &[])?;
        let mut bench = Bench { repeaters: Vec::new(), tags: tag_per_shard(SHARDS), cluster, net };
        for node in 1..=NODES {
            for shard in 0..SHARDS {
                let mut client = bench.client(node)?;
                let key = format!("{{{}}}:small:{node}", bench.tags[shard as usize]);
                let value = [b'x'; 100];
                let reply = set(&mut client, &key, &value)?;
                if reply != Value::ok() {
                    return Err(Failure::new(format!("SET {key}: {reply:?}")));
                }
                let mut request = Vec::new();
                let expected = match part {
                    Part::Replies => {
                        encode(&[b"GET", key.as_bytes()], &mut request);
                        Value::bulk(value)
                    }
                    Part::Writes => {
                        encode(&[b"SET", key.as_bytes(), &value], &mut request);
                        Value::ok()
                    }
                };
                bench.repeaters.push(Repeater { client, shard, request, expected });
            }
        }
        Ok(bench)
    }

    fn large_key(&self, number: usize) -> String {
        format!("{{{}}}:large:{number}", self.tags[LARGE_SHARD as usize])
    }

    fn client(&self, node: u64) -> Result<Client> {
        let addr = self.cluster.addr(node, Use::Redis);
        let connect = || Client::connect(addr, REPLY_TIMEOUT);
        let client = match &self.net {
            Some(net) => net.within_node(node, connect)?,
            None => connect(),
        };
        client.context(format!("connecting to node {node}"))
    }

    fn leader(&self) -> Result<u64> {
        self.cluster.settled_terms(1)?;
        let led = self.cluster.leaders(1)?;
        let leader = led.into_iter().find(|(_, shards)| shards.contains(&LARGE_SHARD));
        leader.map(|(node, _)| node).ok_or_else(|| Failure::new("the shard of the large values has no leader"))
    }

    /// `ask` sends the large requests of a case.
    fn cases(
        &mut self,
        cases: &[Case],
        ask: impl Fn(&mut Client, Case, &mut Errors) -> Result<()>,
    ) -> Result<Vec<(Case, Sample)>> {
        let measured = cases.iter().map(|&case| Ok((case, self.measure(case, &ask)?))).collect::<Result<_>>();
        measured.inspect_err(|_| self.cluster.scratch().keep())
    }

    fn measure(&mut self, case: Case, ask: &impl Fn(&mut Client, Case, &mut Errors) -> Result<()>) -> Result<Sample> {
        let leader = self.leader()?;
        let mut client = self.client(if case == Case::Other { leader % NODES + 1 } else { leader })?;
        let before = self.cluster.settled_terms(1)?;
        let Bench { cluster, repeaters, .. } = self;
        // These requests wake sleeping shards, so they do not count.
        for repeater in &mut *repeaters {
            repeater.ask()?;
        }
        let (mut seconds, mut errors, end) = (0.0, Errors::new(), AtomicBool::new(false));
        let (asked, tallies) = std::thread::scope(|scope| {
            let (start, count, end) = (Instant::now(), repeaters.len() as u32, &end);
            let spawned = (0u32..).zip(&mut *repeaters).map(|(i, repeater)| {
                let due = start + PERIOD * i / count;
                scope.spawn(move || repeater.repeat(due, end))
            });
            let threads: Vec<_> = spawned.collect();
            let asked_at = Instant::now();
            let asked = if case == Case::Idle {
                std::thread::sleep(IDLE);
                Ok(())
            } else {
                ask(&mut client, case, &mut errors)
            };
            seconds = asked_at.elapsed().as_secs_f64();
            let asked = asked.and_then(|()| wait_applied(cluster, LARGE_SHARD));
            end.store(true, Relaxed);
            let join = |thread: std::thread::ScopedJoinHandle<'_, Result<(u32, Small)>>| {
                thread.join().unwrap_or_else(|_| Err(Failure::new("a client panicked")))
            };
            (asked, threads.into_iter().map(join).collect::<Result<Vec<_>>>())
        });
        asked?;
        let (mut small, mut same_shard) = (Small::new(), Small::new());
        for (shard, own) in tallies? {
            let all = if shard == LARGE_SHARD { &mut same_shard } else { &mut small };
            all.latency_us.add(&own.latency_us).context("adding latencies")?;
            all.errors = sum([&all.errors, &own.errors]);
        }
        let after = self.cluster.settled_terms(1)?;
        let elections = before.iter().filter(|(shard, term)| after[shard] > **term).count();
        Ok(Sample { seconds, errors, small, same_shard, elections })
    }
}

impl Repeater {
    fn ask(&mut self) -> Result<Value> {
        self.client.send(&self.request).context("sending a small request")?;
        self.client.read().context("the reply to a small request")
    }

    fn repeat(&mut self, mut due: Instant, end: &AtomicBool) -> Result<(u32, Small)> {
        let mut small = Small::new();
        // Also sends requests that were due before the end. Otherwise the longest pauses would not count.
        while !end.load(Relaxed) || due <= Instant::now() {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let reply = self.ask()?;
            small.latency_us.saturating_record(u64::try_from(due.elapsed().as_micros()).unwrap_or(u64::MAX));
            expect(&reply, &self.expected, &mut small.errors);
            due += PERIOD;
        }
        Ok((self.shard, small))
    }
}

/// Waits until all replicas of the shard have applied the large values.
pub(crate) fn wait_applied(cluster: &Cluster, shard: u32) -> Result<()> {
    let applied = |node| {
        let list = http::get_json(cluster.addr(node, Use::Http), "/v1/shards")?;
        let applied = list[shard as usize]["applied"].as_u64();
        applied.ok_or_else(|| Failure::new(format!("node {node} has no replica of the shard")))
    };
    let all = (1..=NODES).map(applied).collect::<Result<Vec<u64>>>()?;
    let newest = all.into_iter().max().unwrap_or(0);
    eventually("the large values on every node", EQUAL_WITHIN, || {
        (1..=NODES).try_for_each(|node| match applied(node)? {
            own if own >= newest => Ok(()),
            own => Err(Failure::new(format!("node {node} has applied {own} of {newest} entries"))),
        })
    })
}
