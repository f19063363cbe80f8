//! Writes with several threads. A machine with few cores cannot run them at once, so the processor time of the busiest
//! thread shows where a larger one would stop.

mod embedded;

use crate::compare::{self, Clients, Load, NODES, Outcome, Output, Phase, Way};
use crate::dev::Dev;
use crate::load::Target;
use crate::peers::redis_with_replicas;
use crate::plot::{self, Column, Panel};
use crate::programs::required;
use crate::servers::Servers;
use crate::stats::{median, table, thousands};
use crema_tests::process::cluster::AUTO_SHARDS;
use crema_tests::process::{Context, Result};
use indicatif::ProgressBar;
use serde_json::json;
use std::time::Duration;

const PIPELINED: Phase = Phase::Set(16);

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// Each number of shards with each number of threads.
    Shards,
    /// The fewest and the most threads, next to Redis with four I/O threads.
    Redis,
    /// One node in this process, with `ZADD` on large sets.
    Embedded,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// What to measure.
    #[arg(long, value_delimiter = ',', default_value = "shards,redis,embedded")]
    parts: Vec<Part>,
    /// Numbers of shards.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 4, 16, 64, 256, 1_024], value_parser = clap::value_parser!(u32).range(1..=16_384))]
    counts: Vec<u32>,
    /// Values of the setting `threads`, ascending.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 2, 4, 8], value_parser = clap::value_parser!(u32).range(1..=256))]
    threads: Vec<u32>,
    #[command(flatten)]
    load: Load,
    #[command(flatten)]
    output: Output,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    args.parts.iter().try_for_each(|part| match part {
        Part::Shards => by_shards(args),
        Part::Redis => beside_redis(args),
        Part::Embedded => in_this_process(&args.load),
    })
}

fn counted(count: u32, what: &str) -> String {
    format!("{} {what}{}", thousands(count.into()), if count == 1 { "" } else { "s" })
}

/// Clusters that take turns.
#[derive(Default)]
struct Systems {
    servers: Vec<Servers>,
    ways: Vec<Way>,
}

impl Systems {
    fn add(&mut self, name: String, servers: Servers, clients: Clients) {
        let ours = matches!(servers, Servers::Crema(_));
        self.ways.push(Way { name, servers: self.servers.len(), clients, ours, reference: None });
        self.servers.push(servers);
    }

    fn add_crema(&mut self, shards: u32, threads: u32, bar: &ProgressBar) -> Result<()> {
        let (name, clients) = match shards {
            AUTO_SHARDS => ("one address".to_owned(), Clients::OneAddress),
            _ => (counted(shards, "shard"), Clients::AtLeaders),
        };
        let name = format!("{name}, {}", counted(threads, "thread"));
        bar.set_message(format!("starting {name}"));
        let dev = Dev::start(NODES, shards, &["--processes", &format!("--threads={threads}")])?;
        self.add(name, Servers::Crema(dev), clients);
        Ok(())
    }

    /// For each phase in their order, the outcome of each system.
    fn measure(&self, load: &Load, phases: &[Phase], bar: &ProgressBar) -> Result<Vec<Outcome>> {
        compare::fill(load, &self.servers, &self.ways, bar)?;
        // The others have a fixed number of shards.
        let adapting = self.ways.iter().filter(|way| matches!(way.clients, Clients::OneAddress));
        compare::settle(load, &self.servers, adapting, bar)?;
        Ok(compare::run(load, &self.servers, &self.ways, phases, bar)?.into_values().collect())
    }
}

fn by_shards(args: &Args) -> Result<()> {
    let (bar, mut outcomes, mut rows, mut results) = (compare::progress(), Vec::new(), Vec::new(), Vec::new());
    for &shards in &args.counts {
        let mut systems = Systems::default();
        args.threads.iter().try_for_each(|threads| systems.add_crema(shards, *threads, &bar))?;
        let measured = systems.measure(&args.load, &[PIPELINED], &bar)?;
        for ((way, own), threads) in systems.ways.iter().zip(&measured).zip(&args.threads) {
            rows.push(row(way, own));
            let more = json!({ "shards": shards, "threads": threads, "busiest_thread_us": own.busiest_us });
            results.push(own.json(PIPELINED, way, more));
        }
        outcomes.push(measured);
    }
    bar.finish_and_clear();
    let conditions = format!("SET with 16 in flight, at the leader of each key.\n{}", args.load.conditions()?);
    println!("{conditions}\n\n{}", table(&HEAD, &rows));
    let panel = |title: &str, pick: fn(&Outcome) -> f64| {
        let column = |(i, threads): (usize, &u32)| {
            Column::new(&counted(*threads, "thread"), outcomes.iter().map(|of_count| pick(&of_count[i])))
        };
        let rows = args.counts.iter().map(|shards| (counted(*shards, "shard"), true)).collect();
        Panel { title: title.to_owned(), rows, columns: args.threads.iter().enumerate().map(column).collect() }
    };
    let panels = [
        panel("Commands per second on this machine: longer bars are better", |own| own.per_second),
        panel("Microseconds of the busiest thread for each command: shorter bars are better", |own| own.busiest_us),
    ];
    let results = json!({ "conditions": conditions, "results": results });
    args.output.write("threads", &results, |path| plot::save_on_one_scale(path, &panels, &conditions))
}

const HEAD: [&str; 4] = ["", "per second", "µs, all threads", "µs, busiest"];

fn row(way: &Way, own: &Outcome) -> Vec<String> {
    vec![way.name.clone(), thousands(own.per_second), format!("{:.2}", own.cpu_us), format!("{:.2}", own.busiest_us)]
}

fn beside_redis(args: &Args) -> Result<()> {
    let program = required("Redis", "redis-server")?;
    let (bar, mut systems) = (compare::progress(), Systems::default());
    let (redis, primary) = redis_with_replicas(&program, "Redis", NODES - 1, &["--io-threads", "4"])?;
    systems.add("Redis, asynchronous".to_owned(), redis, Clients::Of(vec![Target::anything(primary)]));
    for shards in [12, AUTO_SHARDS] {
        let mut ends = args.threads.first().into_iter().chain(args.threads.last());
        ends.try_for_each(|threads| systems.add_crema(shards, *threads, &bar))?;
    }
    let phases = [Phase::Set(1), PIPELINED];
    let outcomes = systems.measure(&args.load, &phases, &bar)?;
    bar.finish_and_clear();
    for (phase, outcomes) in phases.iter().zip(outcomes.chunks(systems.ways.len())) {
        let rows = Vec::from_iter(systems.ways.iter().zip(outcomes).map(|(way, own)| row(way, own)));
        println!("{}\n\n{}", phase.heading(), table(&HEAD, &rows));
    }
    Ok(())
}

fn in_this_process(load: &Load) -> Result<()> {
    let rounds = embedded::rates(load.rounds, Duration::from_secs(load.seconds)).context("the embedded nodes")?;
    let [one, two] = [0, 1].map(|i| thousands(median(rounds.iter().map(|rates| rates[i]))));
    let ratio = median(rounds.iter().map(|[one, two]| two / one));
    println!(
        "One embedded node, members per second with ZADD: {one} with one thread, {two} with two ({ratio:.2} times)"
    );
    Ok(())
}
