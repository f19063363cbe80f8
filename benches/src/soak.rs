//! Nodes at their limit over time, with mass expiry, subscribers, searches, backups and kills.
//!
//! Value sizes change with each cycle: the worst case for an allocator. The run fails if a node exceeds its memory, if a
//! write gets `OOM`, if a running node ends a connection, or if a full node has too little data.

mod beside;

use crate::load::Random;
use crate::stats::{median, table, thousands};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Result, Scratch, WITH_PARENT, http};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const NODES: u64 = 3;
/// Beyond the base, in percent of the limit.
const ALLOWED_PERCENT: f64 = 105.0;
/// Of a full node, in percent of the limit. The median of each phase counts.
const LEAST_DATA_PERCENT: f64 = 60.0;
/// As `BASE` in `crema-node/src/node/memory.rs`.
const BASE: u64 = 32 << 20;
const SETTLE: Duration = Duration::from_secs(3);
const READY_WITHIN: Duration = Duration::from_secs(120);
const EQUAL_WITHIN: Duration = Duration::from_secs(60);
/// Longer than the request deadline.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
const RECONNECT_AFTER: Duration = Duration::from_millis(200);
/// Keys of the phase `expire` expire together, at the next multiple of this.
const EXPIRY_PERIOD: Duration = Duration::from_secs(5);
/// The newest keys: about as many as fit by default.
const RECENT_KEYS: u32 = 100_000;
/// Smallest and largest value of each cycle. `overwrite` uses the sizes of the next cycle.
const SIZES: [(u32, u32); 3] = [(16, LARGEST), (16, 256), (4_096, LARGEST)];
const LARGEST: u32 = 16_384;
/// Seconds in the phase `restart`.
const KILL_AT: u64 = 2;
const RESTART_AT: u64 = 4;
const MOST_ERRORS: usize = 20;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Minutes of load.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=10_080))]
    minutes: u64,
    /// Memory limit of each node, with the unit kb, mb or gb.
    #[arg(long, default_value = "256mb")]
    max_memory: String,
    #[arg(long, default_value = "allkeys-lfu")]
    eviction: String,
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    shards: u32,
    /// Connections, spread over all nodes.
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    clients: u32,
    /// Further connections, which read bursts of messages.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(0..=1_000))]
    subscribers: u32,
    /// Requests in flight per connection.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pipeline: u32,
    /// Most pipelines per second of each connection. 0: unlimited.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pace: u32,
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = PHASES)]
    phases: Vec<Phase>,
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(10..=3_600))]
    phase_seconds: u64,
    /// Keep logs and data on disk.
    #[arg(long)]
    disk: bool,
    /// File for a line per second: time, phase, and the resident bytes, their peak and the data of each node.
    #[arg(long)]
    samples: Option<PathBuf>,
    /// Additional flag for every node.
    #[arg(long = "node-flag", value_name = "FLAG", allow_hyphen_values = true)]
    node_flags: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Phase {
    /// SET of new keys.
    Fill,
    /// SET of recent keys, with values of other sizes.
    Overwrite,
    /// SET of new keys that all expire at the same time.
    Expire,
    /// GET of recent keys.
    Read,
    /// All of the above, while a node is killed and restarts.
    Restart,
}

const PHASES: [Phase; 5] = [Phase::Fill, Phase::Overwrite, Phase::Expire, Phase::Read, Phase::Restart];

struct Shared {
    started: Instant,
    // Index into PHASES.
    phase: AtomicUsize,
    cycle: AtomicU32,
    end: AtomicBool,
    next_key: AtomicU64,
    answered: AtomicU64,
    delivered: AtomicU64,
    /// Those with a result.
    searches: AtomicU64,
    /// Messages that did not follow the one before.
    gaps: AtomicU64,
    /// Saved, and failed.
    backups: [AtomicU64; 2],
    /// For each node: grows before its kill, and again when it is ready. So it is odd in between.
    kill_steps: [AtomicU64; NODES as usize],
    /// Connections that ended with their node.
    broken: AtomicU64,
    /// Those that a running node has ended, or has not answered in time.
    disconnected: AtomicU64,
    out_of_memory: AtomicU64,
    errors: Mutex<BTreeMap<String, u64>>,
}

impl Shared {
    fn count(&self, reply: Value) {
        let Value::Error(text) = reply else {
            self.answered.fetch_add(1, Relaxed);
            return;
        };
        self.out_of_memory.fetch_add(text.starts_with("OOM").into(), Relaxed);
        let mut errors = self.errors.lock().expect("no panic while held");
        if errors.len() < MOST_ERRORS || errors.contains_key(&text) {
            *errors.entry(text).or_default() += 1;
        }
    }
}

#[derive(Default)]
struct Node {
    base: u64,
    resident: Vec<u64>,
    maximum_by_phase: [u64; PHASES.len()],
    last: Status,
}

/// In bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Status {
    resident: u64,
    peak: u64,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let limit = parse_size(&args.max_memory).ok_or_else(|| Failure::new("--max-memory needs a size like 256mb"))?;
    let (memory, eviction) = (format!("--max-memory={}", args.max_memory), format!("--eviction={}", args.eviction));
    let backups = Scratch::new()?;
    let backup_dir = format!("--backup-dir={}", backups.path().display());
    let mut flags = vec![memory.as_str(), eviction.as_str(), &backup_dir, "--backup-keep=1", WITH_PARENT];
    flags.extend(args.node_flags.iter().map(String::as_str));
    let keeps = if args.disk { Keeps::Disk } else { Keeps::Memory };
    let mut cluster = Cluster::ready_keeping(keeps, NODES, args.shards, &flags)?;
    let mut soak = Soak::new(args)?;
    std::thread::sleep(SETTLE);
    for node in 1..=NODES {
        let status = status(cluster.node_pid(node)?).context(format!("node {node} at the start"))?;
        soak.nodes[node as usize - 1].base = status.resident;
    }
    let addrs: Vec<SocketAddr> = (1..=NODES).map(|node| cluster.addr(node, Use::Redis)).collect();
    let clients = (0..args.clients).map(|number| {
        let (shared, addrs, pipeline, pace) = (soak.shared.clone(), addrs.clone(), args.pipeline, args.pace);
        std::thread::spawn(move || client(&shared, &addrs, number, pipeline, pace))
    });
    let mut clients: Vec<JoinHandle<()>> = clients.collect();
    for number in 0..args.subscribers + 3 {
        let (shared, addrs) = (soak.shared.clone(), addrs.clone());
        clients.push(std::thread::spawn(move || match number {
            0 => beside::publish(&shared, &addrs),
            1 => beside::back_up(&shared, &addrs),
            2 => beside::search(&shared, &addrs),
            _ => beside::subscribe(&shared, &addrs, number),
        }));
    }
    let went = soak.go(args, limit, &mut cluster);
    soak.shared.end.store(true, Relaxed);
    clients.into_iter().for_each(|client| {
        // A panic has been printed already.
        let _ = client.join();
    });
    soak.print(args, limit);
    went.inspect_err(|_| cluster.scratch().keep())?;
    cluster.wait_equal_digests(EQUAL_WITHIN).inspect_err(|_| cluster.scratch().keep())?;
    soak.judge(limit)
}

struct Soak {
    shared: Arc<Shared>,
    nodes: Vec<Node>,
    samples: Option<std::fs::File>,
    restarts: Vec<Duration>,
    /// For each phase: the data of full nodes in percent of the limit, once a second.
    data: [Vec<f64>; PHASES.len()],
    ticks: u64,
    minutes: u64,
}

impl Soak {
    fn new(args: &Args) -> Result<Soak> {
        let open =
            |path: &PathBuf| std::fs::File::options().create(true).append(true).open(path).context(path.display());
        let samples = args.samples.as_ref().map(open).transpose()?;
        let shared = Arc::new(Shared {
            started: Instant::now(),
            phase: AtomicUsize::new(0),
            cycle: AtomicU32::new(0),
            end: AtomicBool::new(false),
            next_key: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            delivered: AtomicU64::new(0),
            searches: AtomicU64::new(0),
            gaps: AtomicU64::new(0),
            backups: Default::default(),
            kill_steps: Default::default(),
            broken: AtomicU64::new(0),
            disconnected: AtomicU64::new(0),
            out_of_memory: AtomicU64::new(0),
            errors: Mutex::default(),
        });
        let nodes = (0..NODES).map(|_| Node::default()).collect();
        Ok(Soak { shared, nodes, samples, restarts: Vec::new(), data: Default::default(), ticks: 0, minutes: 0 })
    }

    /// The last phase may end early.
    fn go(&mut self, args: &Args, limit: u64, cluster: &mut Cluster) -> Result<()> {
        let total = Duration::from_secs(args.minutes * 60);
        let started = Instant::now();
        for cycle in 0.. {
            self.shared.cycle.store(cycle, Relaxed);
            for phase in &args.phases {
                self.shared.phase.store(*phase as usize, Relaxed);
                let victim = u64::from(cycle) % NODES + 1;
                let mut restarted = None;
                for second in 0..args.phase_seconds {
                    // A killed node is always restarted before the end.
                    if started.elapsed() >= total && (*phase != Phase::Restart || second < KILL_AT) {
                        return Ok(());
                    }
                    if *phase == Phase::Restart && second == KILL_AT {
                        self.shared.kill_steps[victim as usize - 1].fetch_add(1, Relaxed);
                        cluster.kill(victim)?;
                    }
                    if *phase == Phase::Restart && second == RESTART_AT {
                        cluster.restart(victim)?;
                        restarted = Some(Instant::now());
                    }
                    self.tick(limit, cluster)?;
                    self.note_ready(&mut restarted, cluster, victim)?;
                }
                while restarted.is_some() {
                    self.tick(limit, cluster)?;
                    self.note_ready(&mut restarted, cluster, victim)?;
                }
            }
        }
        Ok(())
    }

    fn note_ready(&mut self, restarted: &mut Option<Instant>, cluster: &Cluster, node: u64) -> Result<()> {
        let Some(since) = *restarted else { return Ok(()) };
        if http::get(cluster.addr(node, Use::Http), "/readyz").is_ok_and(|(status, _)| status == 200) {
            self.shared.kill_steps[node as usize - 1].fetch_add(1, Relaxed);
            self.restarts.push(since.elapsed());
            *restarted = None;
        } else if since.elapsed() > READY_WITHIN {
            return Err(Failure::new(format!("a node is not ready {} s after its restart", READY_WITHIN.as_secs())));
        }
        Ok(())
    }

    fn tick(&mut self, limit: u64, cluster: &mut Cluster) -> Result<()> {
        self.ticks += 1;
        let at = self.shared.started + SETTLE + Duration::from_secs(self.ticks);
        std::thread::sleep(at.saturating_duration_since(Instant::now()));
        let phase = self.shared.phase.load(Relaxed);
        let mut line = format!("{:.1} {:?}", self.shared.started.elapsed().as_secs_f64(), PHASES[phase]);
        for node in cluster.running() {
            if let Some(status) = cluster.process(node).ended()? {
                return Err(Failure::new(format!("node {node} ended: {status}")));
            }
            let now = status(cluster.node_pid(node)?).context(format!("node {node}"))?;
            let seen = &mut self.nodes[node as usize - 1];
            // `peak` counts since the start of the process. Only a new peak belongs to this phase.
            let high = if now.peak > seen.last.peak || now.peak < seen.last.resident { now.peak } else { now.resident };
            seen.maximum_by_phase[phase] = seen.maximum_by_phase[phase].max(high);
            seen.resident.push(now.resident);
            seen.last = now;
            let [used, data] = used_and_data(cluster.addr(node, Use::Redis)).unwrap_or_default();
            self.data[phase].extend((used > limit / 10 * 9).then(|| percent(data, limit)));
            let _ = write!(line, " {node}:{}:{}:{data}", now.resident, now.peak);
        }
        if let Some(file) = &mut self.samples {
            writeln!(file, "{line}").context("writing the samples")?;
        }
        let minutes = self.shared.started.elapsed().as_secs() / 60;
        if minutes > self.minutes {
            self.minutes = minutes;
            self.print_minute(limit, cluster);
        }
        Ok(())
    }

    fn print_minute(&self, limit: u64, cluster: &Cluster) {
        let mut line = format!(
            "minute {}, {:?}: {} answers, {} broken connections;",
            self.minutes,
            PHASES[self.shared.phase.load(Relaxed)],
            thousands(self.shared.answered.load(Relaxed) as f64),
            self.shared.broken.load(Relaxed)
        );
        for (node, seen) in (1..).zip(&self.nodes) {
            let data = http::get(cluster.addr(node, Use::Http), "/metrics").ok();
            let data = data.as_ref().and_then(|(_, page)| gauge(page, "crema_data_bytes"));
            let _ = write!(
                line,
                " node {node} {} MB now, {} MB at most ({:.1} %), {} MB of data;",
                mb(seen.last.resident),
                mb(seen.maximum()),
                of_limit(seen.maximum(), limit),
                data.map_or("–".into(), |bytes| mb(bytes as u64))
            );
        }
        eprintln!("{}", line.trim_end_matches(';'));
    }

    fn print(&self, args: &Args, limit: u64) {
        println!(
            "{} nodes, limit {} each, {}, {} shards, {} clients, pipeline {}, {} minutes, {} s per phase, {} restarts \
             (ready after at most {:.0} s); {} answers; MB of 2^20 bytes; % of the limit, after {} MB of base",
            NODES,
            args.max_memory,
            args.eviction,
            args.shards,
            args.clients,
            args.pipeline,
            self.minutes,
            args.phase_seconds,
            self.restarts.len(),
            self.restarts.iter().max().map_or(0.0, Duration::as_secs_f64),
            thousands(self.shared.answered.load(Relaxed) as f64),
            BASE >> 20,
        );
        let of = |bytes: u64| format!("{} ({:.1} %)", mb(bytes), of_limit(bytes, limit));
        let mut rows = Vec::new();
        for (number, node) in (1..).zip(&self.nodes) {
            let mut sorted = node.resident.clone();
            sorted.sort_unstable();
            let at = |share: f64| sorted.get(((sorted.len() as f64 * share) as usize).min(sorted.len() - 1)).copied();
            let quantile = |share| if sorted.is_empty() { 0 } else { at(share).unwrap_or(0) };
            let mut row = vec![number.to_string(), mb(node.base)];
            row.extend([quantile(0.5), quantile(0.99), node.maximum()].map(of));
            row.extend(node.maximum_by_phase.map(mb));
            rows.push(row);
        }
        let head = ["node", "empty", "median", "p99", "maximum", "in fill", "overwrite", "expire", "read", "restart"];
        print!("{}", table(&head, &rows));
        for (phase, data) in PHASES.iter().zip(&self.data).filter(|(_, data)| !data.is_empty()) {
            let (middle, least) = (median(data.iter().copied()), data.iter().copied().fold(f64::MAX, f64::min));
            println!("data of a full node in {phase:?}: median {middle:.1} % of the limit, least {least:.1} %");
        }
        let Shared { delivered, backups: [saved, failed], broken, disconnected, .. } = &*self.shared;
        let [delivered, saved, failed, broken, disconnected] =
            [delivered, saved, failed, broken, disconnected].map(|count| thousands(count.load(Relaxed) as f64));
        println!("{delivered} messages for {} subscribers; {saved} backups, {failed} failed", args.subscribers);
        println!("{} searches", thousands(self.shared.searches.load(Relaxed) as f64));
        println!("connections: {broken} ended with their node, {disconnected} while it ran");
        for (text, count) in self.shared.errors.lock().expect("no panic while held").iter() {
            println!("error replies: {count} × {text}");
        }
    }

    fn judge(&self, limit: u64) -> Result<()> {
        for (number, node) in (1..).zip(&self.nodes) {
            let used = of_limit(node.maximum(), limit);
            if used > ALLOWED_PERCENT {
                let what = format!(
                    "node {number} used {used:.1} % of its limit beyond the base; allowed are {ALLOWED_PERCENT} %"
                );
                return Err(Failure::new(what));
            }
        }
        let has_little_data = self.data.iter().any(|data| median(data.iter().copied()) < LEAST_DATA_PERCENT);
        let faults = [
            (self.shared.out_of_memory.load(Relaxed) > 0, "commands got OOM".to_owned()),
            (self.shared.disconnected.load(Relaxed) > 0, "running nodes have lost connections".to_owned()),
            (
                self.shared.backups[0].load(Relaxed) < self.shared.backups[1].load(Relaxed),
                "most backups failed".to_owned(),
            ),
            (self.data.iter().all(Vec::is_empty), "no node became full".to_owned()),
            (self.shared.gaps.load(Relaxed) > 0, "subscribers have missed messages".to_owned()),
            (self.shared.searches.load(Relaxed) == 0, "no search had a result".to_owned()),
            (has_little_data, format!("less than {LEAST_DATA_PERCENT} % of a full node was data")),
        ];
        let faults = Vec::from_iter(faults.into_iter().filter_map(|(holds, what)| holds.then_some(what)));
        if faults.is_empty() { Ok(()) } else { Err(Failure::new(faults.join("; "))) }
    }
}

impl Node {
    fn maximum(&self) -> u64 {
        self.maximum_by_phase.iter().copied().max().unwrap_or(0)
    }
}

fn client(shared: &Shared, addrs: &[SocketAddr], number: u32, pipeline: u32, pace: u32) {
    let mut random = Random::new(u64::from(number) + 1);
    let noise: Vec<u8> = (0..2 * LARGEST).map(|_| random.below(256) as u8).collect();
    connected(shared, addrs, number, |client| {
        while !shared.end.load(Relaxed) {
            let began = Instant::now();
            batch(shared, client, &mut random, &noise, pipeline)?;
            if let Some(period) = Duration::from_secs(1).checked_div(pace) {
                std::thread::sleep(period.saturating_sub(began.elapsed()));
            }
        }
        Ok(())
    });
}

/// Runs `work` until the end. After an error, it continues at the next node.
fn connected(
    shared: &Shared,
    addrs: &[SocketAddr],
    number: u32,
    mut work: impl FnMut(&mut Client) -> std::io::Result<()>,
) {
    for node in (number as usize..).map(|attempt| attempt % addrs.len()).take_while(|_| !shared.end.load(Relaxed)) {
        let step = shared.kill_steps[node].load(Relaxed);
        let Err(error) = Client::connect(addrs[node], REPLY_TIMEOUT).and_then(|mut client| work(&mut client)) else {
            return;
        };
        if step.is_multiple_of(2) && step == shared.kill_steps[node].load(Relaxed) && !shared.end.load(Relaxed) {
            shared.disconnected.fetch_add(1, Relaxed);
            shared.count(Value::Error(format!("connection: {error}")));
        } else {
            shared.broken.fetch_add(1, Relaxed);
        }
        std::thread::sleep(RECONNECT_AFTER);
    }
}

fn info(client: &mut Client, section: &str) -> std::io::Result<String> {
    match client.call(&format!("INFO {section}"))? {
        Value::Bulk(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
        other => Err(std::io::Error::other(format!("INFO: {other:?}"))),
    }
}

fn used_and_data(addr: SocketAddr) -> Option<[u64; 2]> {
    let info = info(&mut Client::connect(addr, REPLY_TIMEOUT).ok()?, "memory").ok()?;
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name))?.parse().ok();
    Some([field("used_memory:")?, field("used_memory_dataset:")?])
}

fn batch(
    shared: &Shared,
    client: &mut Client,
    random: &mut Random,
    noise: &[u8],
    pipeline: u32,
) -> std::io::Result<()> {
    let cycle = shared.cycle.load(Relaxed) as usize;
    let phase = match PHASES[shared.phase.load(Relaxed)] {
        Phase::Restart => [Phase::Fill, Phase::Overwrite, Phase::Expire, Phase::Read][random.below(4) as usize],
        phase => phase,
    };
    let mut bytes = Vec::new();
    for _ in 0..pipeline {
        let key = match phase {
            Phase::Fill | Phase::Expire => shared.next_key.fetch_add(1, Relaxed),
            _ => shared.next_key.load(Relaxed).saturating_sub(u64::from(random.below(RECENT_KEYS))),
        };
        let key = format!("key:{key:012}");
        if phase == Phase::Read {
            encode(&[b"GET", key.as_bytes()], &mut bytes);
            continue;
        }
        let (least, most) = match phase {
            Phase::Fill => SIZES[cycle % SIZES.len()],
            Phase::Overwrite => SIZES[(cycle + 1) % SIZES.len()],
            _ => SIZES[0],
        };
        let from = random.below(LARGEST) as usize;
        let value = &noise[from..from + size(random, least, most)];
        if phase == Phase::Expire {
            let each = EXPIRY_PERIOD.as_millis();
            // Never zero, which is not allowed.
            let left = (each - shared.started.elapsed().as_millis() % each).to_string();
            encode(&[b"SET", key.as_bytes(), value, b"PX", left.as_bytes()], &mut bytes);
        } else {
            encode(&[b"SET", key.as_bytes(), value], &mut bytes);
        }
    }
    client.send(&bytes)?;
    (0..pipeline).try_for_each(|_| client.read().map(|reply| shared.count(reply)))
}

/// A random size. Its logarithm is uniform.
fn size(random: &mut Random, least: u32, most: u32) -> usize {
    let share = f64::from(random.below(1 << 20)) / f64::from(1 << 20);
    (f64::from(least) * (f64::from(most) / f64::from(least)).powf(share)) as usize
}

/// The most anonymous bytes that a process has had.
pub(crate) fn peak(pid: u32) -> Result<u64> {
    Ok(status(pid)?.peak)
}

fn status(pid: u32) -> Result<Status> {
    let path = format!("/proc/{pid}/status");
    let text = std::fs::read_to_string(&path).context(&path)?;
    parse_status(&text).ok_or_else(|| Failure::new(format!("{path} has no resident memory")))
}

fn parse_status(text: &str) -> Option<Status> {
    let field = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name))?;
        Some(value.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
    };
    // The promise does not count the code.
    Some(Status { resident: field("RssAnon:")?, peak: field("VmHWM:")? - field("RssFile:")? })
}

/// A metric without labels.
fn gauge(page: &str, name: &str) -> Option<f64> {
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).and_then(|value| value.trim().parse().ok())
}

/// Parses a size like `256mb`.
pub(crate) fn parse_size(text: &str) -> Option<u64> {
    let units = [("kb", 1 << 10), ("mb", 1 << 20), ("gb", 1 << 30)];
    units.iter().find_map(|(unit, bytes)| text.strip_suffix(unit)?.trim().parse::<u64>().ok()?.checked_mul(*bytes))
}

pub(crate) fn mb(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / f64::from(1 << 20))
}

/// Beyond the base, in percent.
fn of_limit(resident: u64, limit: u64) -> f64 {
    percent(resident.saturating_sub(BASE), limit)
}

fn percent(part: u64, whole: u64) -> f64 {
    part as f64 * 100.0 / whole as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!(parse_size("256mb"), Some(256 << 20));
        assert_eq!(parse_size("1gb"), Some(1 << 30));
        assert_eq!((parse_size("256"), parse_size("mb"), parse_size("-1mb")), (None, None, None));
    }

    #[test]
    fn resident_memory_is_read() {
        let text = "Name:\tcrema\nVmHWM:\t   31744 kB\nRssFile:\t 1024 kB\nRssAnon:\t   20480 kB\nThreads:\t9\n";
        assert_eq!(parse_status(text), Some(Status { resident: 20 << 20, peak: 30 << 20 }));
        assert_eq!(parse_status("Name:\tcrema\n"), None);
    }

    #[test]
    fn random_sizes_stay_within_their_limits() {
        let mut random = Random::new(1);
        let sizes: Vec<usize> = (0..10_000).map(|_| size(&mut random, 16, LARGEST)).collect();
        assert!(sizes.iter().all(|size| (16..=LARGEST as usize).contains(size)));
        let small = sizes.iter().filter(|size| **size < 512).count();
        assert!((4_500..5_500).contains(&small), "{small}");
    }
}
