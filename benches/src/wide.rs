//! Requests over several shards, beside database 1 and Redis. All servers run at the same time and take turns, so that a
//! slow minute of the machine affects all of them.

use crate::compare::Output;
use crate::load::{self, Measured, Operation, Plan, Target};
use crate::plot::{self, Column, Panel};
use crate::queues::{QUEUE_KEYS, QUEUE_SCRIPT, call, load_script};
use crate::stats::{median, table, thousands};
use crema_core::slot_of;
use crema_tests::compare::Redis;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{self, Client, Value};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Result};
use serde_json::json;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const KEYS: u32 = 10_000;
const CLIENTS: u32 = 50;
/// Of the clusters for database 1, for five nodes, and for the costs.
const DEFAULT_SHARDS: u32 = 16;
const TRANSFER_SCRIPT: &str = "redis.call('decrby', KEYS[1], ARGV[1]) return redis.call('incrby', KEYS[2], ARGV[1])";
const MGET: &str = "MGET KEY:0 KEY:1 KEY:2 KEY:3 KEY:4 KEY:5 KEY:6 KEY:7 KEY:8 KEY:9";
const MSET: &str = "MSET KEY:0 0 KEY:1 1 KEY:2 2 KEY:3 3 KEY:4 4 KEY:5 5 KEY:6 6 KEY:7 7 KEY:8 8 KEY:9 9";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// One cluster of three nodes for each number.
    #[arg(long, value_delimiter = ',', default_value = "1,3,4,16,64", value_parser = clap::value_parser!(u32).range(1..=1_024))]
    shards: Vec<u32>,
    /// Seconds per phase.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    output: Output,
}

/// A row of the plot.
struct System {
    name: String,
    targets: Vec<Target>,
    /// Whether it is there for comparison.
    is_baseline: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    rates(args)?;
    costs(args)
}

fn start(nodes: u64, shards: u32, flags: &[&str]) -> Result<(Cluster, Vec<Target>)> {
    let cluster = Cluster::ready_keeping(Keeps::Memory, nodes, shards, flags)?;
    let targets = (1..=nodes).map(|node| Target::anything(cluster.addr(node, Use::Redis))).collect();
    Ok((cluster, targets))
}

/// A queue's script and transfers, for each system.
fn rates(args: &Args) -> Result<()> {
    let redis = Redis::start()?.ok_or_else(|| Failure::new("there is no redis-server in the PATH: install it"))?;
    let (of_database, mut targets) = start(3, DEFAULT_SHARDS, &[])?;
    targets.iter_mut().for_each(|target| target.db = 1);
    let (mut clusters, mut systems) =
        (vec![of_database], vec![System { name: "database 1".to_owned(), targets, is_baseline: true }]);
    for (nodes, shards) in args.shards.iter().map(|shards| (3, *shards)).chain([(5, DEFAULT_SHARDS)]) {
        let (cluster, targets) = start(nodes, shards, &[])?;
        let name = format!(
            "{shards} shard{}{}",
            if shards == 1 { "" } else { "s" },
            if nodes == 5 { ", five nodes" } else { "" }
        );
        clusters.push(cluster);
        systems.push(System { name, targets, is_baseline: false });
    }
    let name = format!("Redis {}, no replica", version_of(redis.addr)?);
    systems.push(System { name, targets: vec![Target::anything(redis.addr)], is_baseline: true });

    let mut columns = Vec::new();
    for (title, script, rest) in [
        ("a queue's script on eight hot keys", QUEUE_SCRIPT, format!("8 {} KEY", QUEUE_KEYS.replace("{q}", "q"))),
        ("transfers between random keys", TRANSFER_SCRIPT, "2 KEY OTHER 5".to_owned()),
    ] {
        eprintln!("{title}");
        let shas =
            systems.iter().map(|system| load_script(system.targets[0].addr, script)).collect::<Result<Vec<_>>>()?;
        let command = Operation::Commands(vec![&*format!("EVALSHA {} {rest}", shas[0]).leak()].leak());
        let round =
            |_| systems.iter().map(|system| measure(&system.targets, command, args)).collect::<Result<Vec<_>>>();
        columns.push((title, (0..args.rounds).map(round).collect::<Result<Vec<_>>>()?));
    }

    let (mut rows, mut results) = (Vec::new(), Vec::new());
    for (i, System { name, .. }) in systems.iter().enumerate() {
        let mut row = vec![name.clone()];
        for (title, rounds) in &columns {
            let (per_second, p99_ms) =
                (median(rounds.iter().map(|r| r[i].per_second)), median(rounds.iter().map(|r| r[i].p99_ms)));
            let ratio = median(rounds.iter().map(|r| r[i].per_second / r[0].per_second));
            row.extend([thousands(per_second), format!("{ratio:.2}"), format!("{p99_ms:.1} ms")]);
            results.push(
                json!({ "system": name, "load": title, "per_second": per_second, "ratio": ratio, "p99_ms": p99_ms }),
            );
        }
        rows.push(row);
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let conditions = format!(
        "Three nodes, three replicas, no hash tags. {CLIENTS} clients without pipelining. Medians of {} rounds. \
         Servers and clients share {cores} cores.",
        args.rounds
    );
    let head = ["", "queue, scripts/s", "of database 1", "p99", "transfers/s", "of database 1", "p99"];
    println!("{conditions}\n\n{}", table(&head, &rows));
    let column = |(title, rounds): &(&str, Vec<Vec<Measured>>)| {
        Column::new(title, (0..systems.len()).map(|i| median(rounds.iter().map(|round| round[i].per_second))))
    };
    let panel = Panel {
        title: "Scripts per second: longer bars are better".to_owned(),
        rows: systems.iter().map(|system| (system.name.clone(), !system.is_baseline)).collect(),
        columns: columns.iter().map(column).collect(),
    };
    let results = json!({ "conditions": conditions, "results": results });
    args.output.write("wide", &results, |path| plot::save(path, &[panel], &conditions))
}

fn version_of(addr: SocketAddr) -> Result<String> {
    let Value::Bulk(info) = call(addr, &["INFO", "server"])? else { return Err(Failure::new("INFO has failed")) };
    let info = String::from_utf8_lossy(&info);
    Ok(info.lines().find_map(|line| line.strip_prefix("redis_version:")).unwrap_or_default().to_owned())
}

/// What atomic commands cost, and what they cost others.
fn costs(args: &Args) -> Result<()> {
    let ((_atomic, atomic), (_split, split)) =
        (start(3, DEFAULT_SHARDS, &[])?, start(3, DEFAULT_SHARDS, &["--split-commands"])?);
    let mut rows = Vec::new();
    let mut compare = |name: &str, against: &str, ratio: &dyn Fn() -> Result<f64>| -> Result<()> {
        eprintln!("{name}");
        let ratios = (0..args.rounds).map(|_| ratio()).collect::<Result<Vec<_>>>()?;
        rows.push(vec![name.to_owned(), against.to_owned(), format!("{:.2}", median(ratios))]);
        Ok(())
    };
    for (name, command) in [("rate of `MSET` of ten keys", &[MSET]), ("rate of `MGET` of ten keys", &[MGET])] {
        let rate = |targets| measure(targets, Operation::Commands(command), args).map(|measured| measured.per_second);
        compare(name, "`split_commands`", &|| Ok(rate(&atomic)? / rate(&split)?))?;
    }
    measure(&atomic, Operation::Fill, args)?;
    for (name, operation) in [("`SET`", Operation::Set), ("`GET`", Operation::Get)] {
        let ratio =
            || Ok(beside_wide_writes(&atomic, operation, args)? / measure(&atomic, operation, args)?.per_second);
        compare(&format!("rate of {name} beside 100 `MSET` of two keys per second"), "without them", &ratio)?;
    }
    compare("latency of `MULTI` over two shards, one client", "`SET`", &|| latency_ratio(&atomic))?;
    println!("\n{DEFAULT_SHARDS} shards\n\n{}", table(&["", "against", "ratio"], &rows));
    Ok(())
}

fn plan(targets: &[Target], args: &Args) -> Plan {
    let duration = Duration::from_secs(args.seconds);
    Plan { targets: targets.to_vec(), clients: CLIENTS, pipeline: 1, keys: KEYS, value_bytes: 64, duration }
}

fn measure(targets: &[Target], operation: Operation, args: &Args) -> Result<Measured> {
    load::without_errors(load::run(&plan(targets, args), operation))
}

/// Operations per second.
fn beside_wide_writes(targets: &[Target], operation: Operation, args: &Args) -> Result<f64> {
    let (plan, wide) = (plan(targets, args), Operation::Commands(&["MSET wide:KEY 1 wide:OTHER 2"]));
    let few = Plan { clients: 3, ..plan.clone() };
    let both = async {
        let (measured, wide) = tokio::try_join!(load::run(&plan, operation), load::run_at(&few, wide, Some(100.0)))?;
        Ok(Measured { wrong: measured.wrong + wide.wrong, ..measured })
    };
    Ok(load::without_errors(both)?.per_second)
}

/// The median time of a transaction, divided by that of a `SET`. They take turns at each node.
fn latency_ratio(targets: &[Target]) -> Result<f64> {
    let shard_of =
        |key: &str| u32::from(slot_of(0, key.as_bytes()).0) * DEFAULT_SHARDS / u32::from(crema_core::SLOT_COUNT);
    let (mut sets, mut transactions) = (Vec::new(), Vec::new());
    for target in targets {
        let mut client = Client::connect(target.addr, Duration::from_secs(10)).context("connecting")?;
        let pairs = (0..).map(|n| [format!("from:{n}"), format!("to:{n}")]).filter(|[a, b]| shard_of(a) != shard_of(b));
        for [from, to] in pairs.take(200) {
            sets.push(seconds_for(&mut client, &[&["SET", &from, "1"]])?);
            transactions.push(seconds_for(&mut client, &[&["MULTI"], &["DECR", &from], &["INCR", &to], &["EXEC"]])?);
        }
    }
    Ok(median(transactions) / median(sets))
}

fn seconds_for(client: &mut Client, pipeline: &[&[&str]]) -> Result<f64> {
    let mut bytes = Vec::new();
    pipeline
        .iter()
        .for_each(|words| resp::encode(&Vec::from_iter(words.iter().map(|word| word.as_bytes())), &mut bytes));
    let start = Instant::now();
    client.send(&bytes).context("sending")?;
    for words in pipeline {
        if let Value::Error(error) = client.read().context(words[0])? {
            return Err(Failure::new(format!("{}: {error}", words[0])));
        }
    }
    Ok(start.elapsed().as_secs_f64())
}
