//! What job queues send, under each value of `pipeline_order`. The three clusters take turns, so that a slow minute of the
//! machine affects all of them.

use crate::findings::Findings;
use crate::load::{self, Operation, Plan, Target};
use crate::stats::{median, table, thousands};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Result};
use std::net::SocketAddr;
use std::time::Duration;

/// The first one is the base of the ratios.
const ORDERS: [&str; 3] = ["shard", "queues", "strict"];
const KEYS: u32 = 10_000;
const TIMEOUT: Duration = Duration::from_secs(10);
/// Adds a job, takes it and finishes it.
pub(crate) const QUEUE_SCRIPT: &str = "local id = redis.call('incr', KEYS[1]) redis.call('hset', KEYS[2], id, ARGV[1]) \
    redis.call('lpush', KEYS[3], id) redis.call('lmove', KEYS[3], KEYS[4], 'right', 'left') \
    redis.call('set', KEYS[5], id) redis.call('lrem', KEYS[4], 1, id) redis.call('zadd', KEYS[6], id, 'last') \
    redis.call('xadd', KEYS[7], 'maxlen', 100, '*', 'id', id) redis.call('hdel', KEYS[2], id) \
    return redis.call('incr', KEYS[8])";
pub(crate) const QUEUE_KEYS: &str = "{q}:id {q}:jobs {q}:wait {q}:active {q}:lock {q}:done {q}:events {q}:count";

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    shards: u32,
    /// Seconds per phase.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

struct Load {
    name: &'static str,
    clients: u32,
    /// Commands that a client sends together.
    pipeline: u32,
    commands: &'static [&'static str],
}

fn loads(script: &'static str) -> [Load; 6] {
    const PAIR: &[&str] = &["HSET job:KEY data 1", "LPUSH queue KEY"];
    const MIX: &[&str] = &["SET page:KEY 1", "INCR count:KEY", "EXISTS session:KEY", "ZADD scores:KEY 1 a"];
    let load = |name, clients, pipeline, commands| Load { name, clients, pipeline, commands };
    [
        load("`SET` and `INCR`", 50, 16, &MIX[..2]),
        load("`LPUSH` to many keys", 50, 16, &["LPUSH list:KEY 1"]),
        load("a queue's script on eight keys of one slot", 50, 1, vec![script].leak()),
        load("`HSET` and `LPUSH`, one pair", 50, 2, PAIR),
        load("`HSET` and `LPUSH`, eight pairs", 50, 16, PAIR),
        load("one shared connection, every fourth command `ZADD`", 1, 64, MIX),
    ]
}

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let start = |order| Cluster::ready_keeping(Keeps::Memory, 3, args.shards, &["--pipeline-order", order]);
    let clusters = ORDERS.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    let mut sha = String::new();
    for cluster in &clusters {
        sha = load_script(cluster.addr(1, Use::Redis), QUEUE_SCRIPT)?;
    }
    let (mut rows, mut least, mut most) = (Vec::new(), f64::INFINITY, 0.0_f64);
    for load in loads(format!("EVALSHA {sha} 8 {QUEUE_KEYS} KEY").leak()) {
        eprintln!("{}", load.name);
        let round = |_| clusters.iter().map(|cluster| measure(cluster, &load, args)).collect::<Result<Vec<f64>>>();
        let rounds = (0..args.rounds).map(round).collect::<Result<Vec<_>>>()?;
        let [queues, strict] = [1, 2].map(|i| median(rounds.iter().map(|rates| rates[i] / rates[0])));
        (least, most) = (least.min(strict), most.max(strict));
        let base = thousands(median(rounds.iter().map(|rates| rates[0])));
        rows.push(vec![
            load.name.to_owned(),
            load.clients.to_string(),
            load.pipeline.to_string(),
            base,
            format!("{queues:.2}"),
            format!("{strict:.2}"),
        ]);
    }
    println!("3 nodes, {} shards, medians of {} rounds\n", args.shards, args.rounds);
    println!("{}", table(&["", "clients", "pipeline", "`shard`, commands/s", "`queues`", "`strict`"], &rows));
    Ok(Findings::summary(format!("`strict` has {least:.2} to {most:.2} of the rate of `shard`")))
}

pub(crate) fn call(addr: SocketAddr, words: &[&str]) -> Result<Value> {
    Client::connect(addr, TIMEOUT).and_then(|mut client| client.words(words)).context(words[0])
}

/// Returns its SHA-1.
pub(crate) fn load_script(addr: SocketAddr, source: &str) -> Result<String> {
    match call(addr, &["SCRIPT", "LOAD", source])? {
        Value::Bulk(sha) => Ok(String::from_utf8_lossy(&sha).into_owned()),
        other => Err(Failure::new(format!("SCRIPT LOAD returned {other:?}"))),
    }
}

/// Commands per second.
fn measure(cluster: &Cluster, load: &Load, args: &Args) -> Result<f64> {
    call(cluster.addr(1, Use::Redis), &["FLUSHALL"])?;
    let targets = (1..=3).map(|node| Target::anything(cluster.addr(node, Use::Redis))).collect();
    let duration = Duration::from_secs(args.seconds);
    let plan = Plan { targets, clients: load.clients, pipeline: load.pipeline, keys: KEYS, value_bytes: 0, duration };
    Ok(load::without_errors(load::run(&plan, Operation::Commands(load.commands)))?.per_second)
}
