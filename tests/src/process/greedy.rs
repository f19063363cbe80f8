//! Clients that ask for more memory than a node has, and one more client per node.

use super::ports::Use;
use super::resp::{Client, Value, encode};
use super::{Cluster, Context, Failure, Keeps, Result, eventually, http, resident};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Number of nodes.
pub const NODES: u64 = 3;
/// Memory limit of each node.
pub const MAX_MEMORY: u64 = 256 << 20;
/// As documented: 105 % of the limit plus 32 MB.
pub const MOST_RESIDENT: u64 = MAX_MEMORY / 100 * 105 + (32 << 20);
const VALUES: usize = 64;
const VALUE_BYTES: usize = 1 << 20;
const SET_BYTES: usize = 8 << 20;
const SENT_BYTES: usize = 7_900_000;
const READY: Duration = Duration::from_secs(60);
/// Longer than the request deadline.
const REPLY: Duration = Duration::from_secs(15);
/// Between two memory samples, and between two requests.
const PERIOD: Duration = Duration::from_millis(10);

/// What the greedy clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Greed {
    /// Request all large values ten times, and disconnect at once.
    AskAndLeave,
    /// Request all large values ten times, and read no reply.
    AskAndStay,
    /// Send a thousand `GET`s of large values, and read no reply.
    PlainGets,
    /// Send 7.9 of the 8 MB of a `SET`, and wait.
    HalfASet,
}

impl Greed {
    /// All variants.
    pub const ALL: [Greed; 4] = [Greed::AskAndLeave, Greed::AskAndStay, Greed::PlainGets, Greed::HalfASet];

    fn clients(self) -> usize {
        if self == Greed::HalfASet { 200 } else { 15 }
    }

    fn request(self, client: usize) -> Vec<u8> {
        let keys: Vec<Vec<u8>> = (0..VALUES).map(key).collect();
        let mut bytes = Vec::new();
        match self {
            Greed::AskAndLeave | Greed::AskAndStay => {
                let words: Vec<&[u8]> = [&b"MGET"[..]].into_iter().chain(keys.iter().map(Vec::as_slice)).collect();
                (0..10).for_each(|_| encode(&words, &mut bytes));
            }
            Greed::PlainGets => (0..1_000).for_each(|i| encode(&[b"GET", &keys[i % VALUES]], &mut bytes)),
            Greed::HalfASet => {
                let key = format!("half:{client}");
                bytes = format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${SET_BYTES}\r\n", key.len()).into_bytes();
                bytes.resize(SENT_BYTES, b'x');
            }
        }
        bytes
    }
}

fn key(i: usize) -> Vec<u8> {
    format!("large:{i}").into_bytes()
}

/// Results of one node.
#[derive(Clone, Debug)]
pub struct NodeFigures {
    /// Resident bytes before the load.
    pub before: u64,
    /// Most resident bytes during the load.
    pub most: u64,
    /// Latencies of another client, ascending.
    pub gets: Vec<Duration>,
    /// The same for `SET`.
    pub sets: Vec<Duration>,
    /// Clients that the node disconnected.
    pub evicted: u64,
}

/// Results of all nodes.
#[derive(Clone, Debug)]
pub struct Figures {
    /// Results by node.
    pub nodes: Vec<NodeFigures>,
    /// Shards whose leader or term changed.
    pub elections: usize,
    /// Errors of the other clients.
    pub failed: Vec<String>,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, node) in (1..).zip(&self.nodes) {
            let ms = |sorted: &[Duration], share: f64| {
                let at = (sorted.len() as f64 * share) as usize;
                sorted.get(at.min(sorted.len().saturating_sub(1))).map_or(f64::NAN, |d| d.as_secs_f64() * 1000.0)
            };
            writeln!(
                f,
                "node {number}: {} MB resident before, {} MB at most; another client's GET p50 {:.1} ms, p99 {:.1} ms, \
                 most {:.1} ms; SET p50 {:.1} ms, most {:.1} ms; {} clients disconnected",
                node.before >> 20,
                node.most >> 20,
                ms(&node.gets, 0.5),
                ms(&node.gets, 0.99),
                ms(&node.gets, 1.0),
                ms(&node.sets, 0.5),
                ms(&node.sets, 1.0),
                node.evicted,
            )?;
        }
        write!(
            f,
            "{} shards changed leader or term; {} failed requests of other clients",
            self.elections,
            self.failed.len()
        )?;
        self.failed.first().map_or(Ok(()), |first| write!(f, ", the first one: {first}"))
    }
}

/// Starts the cluster and stores the large values.
pub fn cluster(shards: u32) -> Result<Cluster> {
    let limit = format!("--max-memory={}mb", MAX_MEMORY >> 20);
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, NODES, shards, &[limit.as_str()])?;
    cluster.wait_ready(READY)?;
    let mut client = Client::connect(cluster.addr(1, Use::Redis), REPLY).context("connecting")?;
    for i in 0..VALUES {
        let mut bytes = Vec::new();
        encode(&[b"SET", &key(i), &vec![i as u8; VALUE_BYTES]], &mut bytes);
        client.send(&bytes).context("storing a large value")?;
        let reply = client.read().context("storing a large value")?;
        if reply != Value::ok() {
            return Err(Failure::new(format!("storing a large value: {reply:?}")));
        }
    }
    Ok(cluster)
}

/// Runs greedy clients, then waits until their memory is free.
pub fn run(cluster: &mut Cluster, greed: Greed, lasts: Duration) -> Result<Figures> {
    let before = terms(cluster)?;
    let evictions = |cluster: &Cluster| -> Result<Vec<u64>> {
        (1..=NODES).map(|node| gauge(cluster, node, "crema_clients_evicted_total")).collect()
    };
    let evicted = evictions(cluster)?;
    let end = Arc::new(AtomicBool::new(false));
    let pids: Vec<u32> = (1..=NODES).map(|node| cluster.process(node).pid()).collect();
    let addrs: Vec<SocketAddr> = (1..=NODES).map(|node| cluster.addr(node, Use::Redis)).collect();
    let others: Vec<JoinHandle<Other>> = addrs
        .iter()
        .map(|addr| {
            let (addr, end) = (*addr, end.clone());
            std::thread::spawn(move || Other::run(addr, &end))
        })
        .collect();
    let idle = pids.iter().map(|pid| resident::now(*pid)).collect::<Result<Vec<u64>>>()?;

    let greedy: Vec<JoinHandle<()>> = (0..greed.clients())
        .map(|client| {
            let (addr, request, end) = (addrs[client % addrs.len()], greed.request(client), end.clone());
            std::thread::spawn(move || {
                // The node may reject or close the connection.
                let Ok(mut client) = Client::connect(addr, lasts) else { return };
                let sent = client.send(&request).is_ok();
                while greed != Greed::AskAndLeave && sent && !end.load(Ordering::Relaxed) {
                    std::thread::sleep(PERIOD);
                }
            })
        })
        .collect();
    let mut most = idle.clone();
    let until = Instant::now() + lasts;
    let mut sampled: Result<()> = Ok(());
    while sampled.is_ok() && Instant::now() < until {
        sampled = pids.iter().zip(&mut most).try_for_each(|(pid, most)| {
            *most = (*most).max(resident::now(*pid)?);
            Ok(())
        });
        std::thread::sleep(PERIOD);
    }
    end.store(true, Ordering::Relaxed);
    greedy.into_iter().for_each(|client| client.join().expect("a greedy client does not panic"));
    let others: Vec<Other> = others.into_iter().map(|other| other.join().expect("no panic")).collect();
    for node in 1..=NODES {
        if let Some(status) = cluster.process(node).ended()? {
            return Err(Failure::new(format!("node {node} ended: {status}")));
        }
    }
    sampled?;
    eventually("free memory of closed connections", Duration::from_secs(10), || {
        let held = (1..=NODES).map(|node| gauge(cluster, node, "crema_clients_memory_bytes"));
        let held = held.collect::<Result<Vec<u64>>>()?;
        if held.iter().all(|bytes| *bytes < 1 << 20) { Ok(()) } else { Err(Failure::new(format!("{held:?} bytes"))) }
    })?;
    let after = terms(cluster)?;
    let elections = before.iter().zip(&after).filter(|(before, after)| before != after).count();
    let failed = others.iter().flat_map(|other| other.failed.clone()).collect();
    let evicted_now = evictions(cluster)?;
    let nodes = others.into_iter().enumerate().map(|(i, mut other)| {
        other.gets.sort_unstable();
        other.sets.sort_unstable();
        let evicted = evicted_now[i] - evicted[i];
        NodeFigures { before: idle[i], most: most[i], gets: other.gets, sets: other.sets, evicted }
    });
    Ok(Figures { nodes: nodes.collect(), elections, failed })
}

#[derive(Default)]
struct Other {
    gets: Vec<Duration>,
    sets: Vec<Duration>,
    failed: Vec<String>,
}

impl Other {
    fn run(addr: SocketAddr, end: &AtomicBool) -> Other {
        let mut other = Other::default();
        let mut client = None;
        for i in 0u64.. {
            if end.load(Ordering::Relaxed) {
                break;
            }
            let key = format!("small:{}:{}", addr.port(), i % 50);
            let commands =
                [(format!("SET {key} {i}"), Value::ok()), (format!("GET {key}"), Value::bulk(i.to_string()))];
            for (command, wanted) in commands {
                let began = Instant::now();
                let connected = match client.take() {
                    Some(client) => Ok(client),
                    None => Client::connect(addr, REPLY),
                };
                let reply = connected.and_then(|mut connected| {
                    let reply = connected.call(&command)?;
                    client = Some(connected);
                    Ok(reply)
                });
                let times = if command.starts_with("GET") { &mut other.gets } else { &mut other.sets };
                times.push(began.elapsed());
                match reply {
                    Ok(reply) if reply == wanted => {}
                    reply => other.failed.push(format!("{command}: {reply:?}")),
                }
            }
            std::thread::sleep(PERIOD);
        }
        other
    }
}

fn terms(cluster: &Cluster) -> Result<Vec<[Option<u64>; 2]>> {
    cluster.leaders(1)?;
    let list = http::get_json(cluster.addr(1, Use::Http), "/v1/shards")?;
    let shards = list.as_array().into_iter().flatten();
    Ok(shards.map(|shard| [shard["leader"].as_u64(), shard["term"].as_u64()]).collect())
}

fn gauge(cluster: &Cluster, node: u64, name: &str) -> Result<u64> {
    let (_, page) = http::get(cluster.addr(node, Use::Http), "/metrics")?;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<f64>().ok());
    value.map(|value| value as u64).ok_or_else(|| Failure::new(format!("node {node} has no metric {name}")))
}
