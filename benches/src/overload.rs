//! Does a cluster keep its rate when far more clients ask than it can serve? Each node gets a part of a processor, as under
//! the limit of a container.
//!
//! ```text
//!   for each system and load: start --> prepare --> quotas --> few clients --> ... --> many clients
//! ```

mod clients;

use crate::compare::{self, Output};
use crate::findings::{Findings, Table, bold_if};
use crate::load::{Random, key_name};
use crate::plot::{self, Column, Panel, short};
use crate::programs::{crema_and_machine, required};
use crate::quota::{Controller, Machine};
use clients::Point;
use crema_tests::process::ports::{self, Block, Use};
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Context, Keeps, Process, Result, Scratch, eventually};
use serde_json::json;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// Of the best rate of a load, at each number of clients above that of the best one.
const GOAL: f64 = 0.7;
/// That of Docker and Kubernetes.
const PERIOD: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(60);
const KEYS: u32 = 100_000;
/// A client repeats its pipeline. With more keys, more clients would also have more data.
const LARGE_KEYS: u32 = 3_000;
const DOCUMENTS: u32 = 10_000;
/// It runs for a few milliseconds.
const SCRIPT: &str = "local n = 0 for i = 1, 300000 do n = n + i end return redis.call('INCR', KEYS[1])";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum System {
    /// Three nodes of Crema without a disk.
    Memory,
    /// The same with data directories.
    Disk,
    /// One Redis, without replicas and without a disk.
    Redis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum Load {
    /// Pipelines of 1,000 SETs of 1 KB, in one shard.
    Sets,
    /// One script of a few milliseconds at a time, in one shard.
    Scripts,
    /// Pipelines of 100 transactions with two keys, in three shards.
    Transactions,
    /// One search at a time that sorts 10,000 documents, in three shards.
    Searches,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Numbers of clients, ascending. Three fill the cluster.
    #[arg(long, value_delimiter = ',', default_values_t = [3, 15, 50, 150], value_parser = clap::value_parser!(u32).range(1..=9_000))]
    clients: Vec<u32>,
    #[arg(long, value_delimiter = ',', default_value = "memory,disk,redis")]
    systems: Vec<System>,
    #[arg(long, value_delimiter = ',', default_value = "sets,scripts,transactions,searches")]
    loads: Vec<Load>,
    /// The part of each 100 ms in which a node may run, in per cent.
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..=100))]
    percent: u32,
    /// Of each measurement, after 2 s that do not count for the rate.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[command(flatten)]
    output: Output,
}

impl System {
    fn name(self) -> &'static str {
        match self {
            System::Memory => "Crema",
            System::Disk => "Crema with disks",
            System::Redis => "one Redis",
        }
    }
}

impl Load {
    fn name(self) -> &'static str {
        match self {
            Load::Sets => "SETs",
            Load::Scripts => "Scripts",
            Load::Transactions => "Transactions",
            Load::Searches => "Searches",
        }
    }

    fn replies_per_success(self) -> u32 {
        if self == Load::Transactions { 4 } else { 1 }
    }

    /// What a client sends again and again, and the number of its replies.
    fn pipeline(self, random: &mut Random) -> (Vec<u8>, u32) {
        let (mut bytes, mut count, mut value) = (Vec::new(), 0, [0; 1_000]);
        let mut add = |words: &[&[u8]]| {
            encode(words, &mut bytes);
            count += 1;
        };
        let key = |random: &mut Random| key_name(random.below(KEYS)).into_bytes();
        match self {
            Load::Sets => (0..1_000).for_each(|_| {
                random.fill(&mut value);
                add(&[b"SET", key_name(random.below(LARGE_KEYS)).as_bytes(), &value]);
            }),
            Load::Scripts => add(&[b"EVAL", SCRIPT.as_bytes(), b"1", &key(random)]),
            Load::Transactions => (0..100).for_each(|_| {
                add(&[b"MULTI"]);
                (0..2).for_each(|_| add(&[b"INCR", &key(random)]));
                add(&[b"EXEC"]);
            }),
            Load::Searches => add(&[b"FT.SEARCH", b"items", b"common", b"SORTBY", b"price", b"NOCONTENT"]),
        }
        (bytes, count)
    }

    /// Returns `false` if the server cannot search.
    fn prepare(self, addr: SocketAddr) -> Result<bool> {
        let mut client = eventually("a connection", PATIENCE, || Client::connect(addr, PATIENCE).context(addr))?;
        if self != Load::Searches {
            return Ok(true);
        }
        let created = client.call("FT.CREATE items PREFIX 1 item: SCHEMA text TEXT price NUMERIC").context(addr)?;
        for item in (0..DOCUMENTS).filter(|_| created == Value::ok()) {
            client.call(&format!("HSET item:{item} text common price {}", item * 7_919 % DOCUMENTS)).context(addr)?;
        }
        Ok(created == Value::ok())
    }
}

/// The servers end before their control groups.
struct Running {
    _servers: Servers,
    addrs: Vec<SocketAddr>,
    machines: Vec<Machine>,
}

enum Servers {
    Crema { _cluster: Box<Cluster> },
    Redis { _process: Process, _block: Block, _scratch: Scratch },
}

impl Running {
    fn start(system: System, load: Load) -> Result<Running> {
        let (_servers, addrs, pids) = if system == System::Redis {
            let (block, scratch) = (ports::reserve()?, Scratch::new()?);
            let (addr, program) = (block.addr(1, Use::Redis), required("Redis", "redis-server")?);
            let flags = ["--bind", "127.0.0.1", "--port", &addr.port().to_string(), "--save", ""].map(str::to_owned);
            let process = Process::spawn_program(&program, "redis", &scratch, &flags, None)?;
            let pid = process.pid();
            (Servers::Redis { _process: process, _block: block, _scratch: scratch }, vec![addr], vec![pid])
        } else {
            let keeps = if system == System::Disk { Keeps::Disk } else { Keeps::Memory };
            let shards = if matches!(load, Load::Sets | Load::Scripts) { 1 } else { 3 };
            // A container with this quota would choose one thread, too.
            let mut cluster = Cluster::ready_keeping(keeps, 3, shards, &["--threads=1"])?;
            let (addrs, pids) =
                (1..=3).map(|node| (cluster.addr(node, Use::Redis), cluster.process(node).pid())).unzip();
            (Servers::Crema { _cluster: Box::new(cluster) }, addrs, pids)
        };
        let (mut running, controller) = (Running { _servers, addrs, machines: Vec::new() }, Controller::find()?);
        for pid in pids {
            running.machines.push(Machine::of(&controller, &[pid])?);
        }
        Ok(running)
    }
}

/// One point for each number of clients.
type Results = BTreeMap<(Load, System), Vec<Point>>;

/// Empty if the system cannot serve the load.
fn measure(args: &Args, system: System, load: Load, show: impl Fn(u32)) -> Result<Vec<Point>> {
    let running = Running::start(system, load)?;
    if !load.prepare(running.addrs[0])? {
        return Ok(Vec::new());
    }
    running.machines.iter().try_for_each(|machine| machine.limit_in(PERIOD, f64::from(args.percent) / 100.0))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("a runtime")?;
    let point = |clients: &u32| {
        show(*clients);
        runtime
            .block_on(clients::run(&running.addrs, load, *clients, Duration::from_secs(args.seconds)))
            .context("the load")
    };
    let points = args.clients.iter().map(point).collect();
    // Processes end sooner without a quota.
    running.machines.iter().try_for_each(|machine| machine.limit(None)).and(points)
}

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let (bar, mut results) = (compare::progress(), Results::new());
    bar.set_length((args.loads.len() * args.systems.len() * args.clients.len()) as u64);
    for (load, system) in args.loads.iter().flat_map(|load| args.systems.iter().map(move |system| (*load, *system))) {
        let show = |clients| {
            bar.set_message(format!("{}: {}, {clients} clients", load.name(), system.name()));
            bar.inc(1);
        };
        results.insert((load, system), measure(args, system, load, show)?);
    }
    bar.finish_and_clear();
    results.retain(|_, points| !points.is_empty());
    let conditions = format!(
        "{}.\nEach node, and Redis, may run for {} % of each 100 ms. Each point is one run of {} s.",
        crema_and_machine()?,
        args.percent,
        args.seconds
    );
    println!("{conditions}\n");
    let rows = results.iter().flat_map(|((load, system), points)| {
        args.clients.iter().zip(points).map(|(clients, point)| {
            json!({
                "system": system.name(), "load": load.name(), "clients": clients, "ops_per_s": point.per_second,
                "p99_ms": point.p99_ms, "single_p99_ms": point.single_p99_ms, "errors": point.errors,
            })
        })
    });
    let json = json!({ "conditions": conditions, "results": Vec::from_iter(rows) });
    args.output.write("overload", &json, |path| plot::save_on_one_scale(path, &panels(args, &results), &conditions))?;
    let of_crema = results.iter().filter(|((_, system), _)| *system != System::Redis);
    let failure = |((load, system), points): (&(Load, System), &Vec<Point>)| {
        let error = points.iter().find_map(|point| point.first_error.as_ref())?;
        Some(format!("{} at {}: {error}", load.name(), system.name()))
    };
    Ok(Findings { failures: of_crema.filter_map(failure).collect(), ..Findings::of([table(args, &results)]) })
}

/// The lowest rate behind the best one, divided by that. Fewer clients may not fill the cluster.
fn kept_part(points: &[Point]) -> f64 {
    let rates = || points.iter().map(|point| point.per_second);
    let best = rates().fold(f64::MIN_POSITIVE, f64::max);
    rates().skip_while(|rate| *rate < best).reduce(f64::min).unwrap_or(0.0) / best
}

fn table(args: &Args, results: &Results) -> Table {
    let further = ["Kept", "Errors", "p99 of a single client, ms"].map(str::to_owned);
    let mut table =
        Table::new("Successes per second", args.clients.iter().map(|n| format!("{n} clients")).chain(further));
    for ((load, system), points) in results {
        let (kept, errors) = (kept_part(points), points.iter().map(|point| point.errors).sum::<u64>());
        let further = [
            bold_if(kept < GOAL && *system != System::Redis, format!("{kept:.2}")),
            bold_if(errors > 0, errors.to_string()),
            format!("{:.0}", points.last().map_or(0.0, |point| point.single_p99_ms)),
        ];
        table.push(
            format!("{}: {}", load.name(), system.name()),
            points.iter().map(|point| short(point.per_second)).chain(further),
        );
    }
    table
}

fn panels(args: &Args, results: &Results) -> Vec<Panel> {
    let panel = |load: Load, title: &str, value: fn(&Point) -> f64| {
        let shown = Vec::from_iter(results.iter().filter(|((of, _), _)| *of == load));
        let column = |(at, clients): (usize, &u32)| {
            Column::new(&format!("{clients} clients"), shown.iter().map(|(_, points)| value(&points[at])))
        };
        Panel {
            title: format!("{}{title}", load.name()),
            rows: shown.iter().map(|((_, system), _)| (system.name().to_owned(), *system != System::Redis)).collect(),
            columns: args.clients.iter().enumerate().map(column).collect(),
        }
    };
    let both = |load: &Load| {
        [
            panel(*load, " per second: longer bars are better", |point| point.per_second),
            panel(*load, ", p99 in ms: shorter bars are better", |point| point.p99_ms),
        ]
    };
    args.loads.iter().flat_map(both).filter(|panel| !panel.rows.is_empty()).collect()
}
