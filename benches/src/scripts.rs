//! Lua scripts next to INCR. The loads take turns, so that a slow minute of the machine affects all of them.

use crate::dev::Dev;
use crate::load::{self, Operation, Plan, Target};
use crate::servers::Servers;
use crate::stats::{median, table, thousands};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Context, Failure, Result};
use std::time::Duration;

const RELEASE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
const LIMIT: &str = "local n = redis.call('incr', KEYS[1]) \
                     if redis.call('pttl', KEYS[1]) < 0 then redis.call('pexpire', KEYS[1], ARGV[1]) end return n";
const KEYS: u32 = 100_000;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    clients: u32,
    /// Commands that a client sends together.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pipeline: u32,
    /// Seconds per phase.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let dev = Dev::start(3, 16, &["--processes"])?;
    let nodes = dev.addrs(Use::Redis);
    let servers = Servers::Crema(dev);
    let mut client = Client::connect(nodes[0], Duration::from_secs(10)).context("connecting")?;
    let mut call_of = |source, rest| match client.words(&["SCRIPT", "LOAD", source]).context("SCRIPT LOAD")? {
        Value::Bulk(sha) => Ok(&*format!("EVALSHA {} 1 {rest}", String::from_utf8_lossy(&sha)).leak()),
        other => Err(Failure::new(format!("SCRIPT LOAD returned {other:?}"))),
    };
    let (release, limit) = (call_of(RELEASE, "lock:KEY owner")?, call_of(LIMIT, "limit:KEY 1000")?);
    // Name, number of keys, commands, and the load to compare it with.
    let loads: [(&str, u32, &[&str], usize); 5] = [
        ("INCR, random keys", KEYS, &["INCR KEY"], 0),
        ("release script, lock not held", KEYS, vec![release].leak(), 0),
        ("SET, then release script", KEYS, vec!["SET lock:KEY owner PX 30000", release].leak(), 0),
        ("INCR, one key", 1, &["INCR KEY"], 3),
        ("rate limiter script, one key", 1, vec![limit].leak(), 3),
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("a runtime")?;
    let mut rounds = Vec::new();
    for round in 1..=args.rounds {
        let mut samples = Vec::new();
        for (name, keys, commands, _) in loads {
            let (targets, duration) =
                (nodes.iter().copied().map(Target::anything).collect(), Duration::from_secs(args.seconds));
            let plan = Plan { targets, clients: args.clients, pipeline: args.pipeline, keys, value_bytes: 0, duration };
            let before = servers.usage()?.cpu;
            let measured = runtime.block_on(load::run(&plan, Operation::Commands(commands))).context(name)?;
            let cpu_us = (servers.usage()?.cpu - before).as_secs_f64() * 1e6 / (measured.per_second * measured.seconds);
            eprintln!("round {round}, {name}: {}/s", thousands(measured.per_second));
            samples.push((measured, cpu_us));
        }
        rounds.push(samples);
    }
    let row = |(i, (name, .., base)): (usize, (&str, u32, &[&str], usize))| {
        vec![
            name.to_owned(),
            thousands(median(rounds.iter().map(|r| r[i].0.per_second))),
            format!("{:.2}", median(rounds.iter().map(|r| r[i].0.per_second / r[base].0.per_second))),
            format!("{:.1} µs", median(rounds.iter().map(|r| r[i].1))),
            format!("{:.2} ms", median(rounds.iter().map(|r| r[i].0.p99_ms))),
        ]
    };
    println!("{} clients, pipeline {}, medians of {} rounds\n", args.clients, args.pipeline, args.rounds);
    let rows: Vec<_> = loads.into_iter().enumerate().map(row).collect();
    println!("{}", table(&["", "commands/s", "of INCR", "processor time", "p99"], &rows));
    Ok(())
}
