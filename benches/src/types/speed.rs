//! Three nodes next to one Redis without replicas. They take turns, so that a slow minute of the machine affects both.
//!
//! A phase has a fixed number of commands, and all phases draw the same keys. So both servers have the same data, and
//! RPOP never finds an empty list.

use super::{Data, Kind, SMALL, send, start_redis};
use crate::dev::Dev;
use crate::load::{self, Operation, Plan, Target, key_name};
use crate::servers::usage;
use crate::stats::{median, table, thousands};
use crema_tests::process::ports::Use;
use crema_tests::process::{Context, Failure, Result};
use std::net::SocketAddr;
use std::time::Duration;

const CLIENTS: u32 = 50;
/// The loads of each type, in their order. `None` stands for strings.
const LOADS: [(Option<Kind>, &[&str]); 6] = [
    (None, &["SET KEY value:##########", "GET KEY"]),
    (Some(Kind::Hash), &["HSET KEY field:# value:##########", "HGET KEY field:#"]),
    (Some(Kind::List), &["LPUSH KEY value:##########", "RPOP KEY"]),
    (Some(Kind::Set), &["SADD KEY value:##########"]),
    (Some(Kind::Zset), &["ZADD KEY 1##### value:##########", "ZRANGE KEY 0 9"]),
    (Some(Kind::Stream), &["XADD KEY * field value:##########"]),
];

#[derive(clap::Args)]
pub(super) struct SpeedArgs {
    /// Speed: keys. Each collection begins with ten elements.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    keys: u32,
    /// Speed: commands that a client sends together.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16], value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pipeline: Vec<u32>,
    /// Speed: commands of a phase. With a pipeline, five times as many.
    #[arg(long, default_value_t = 32_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    commands: u32,
    /// Speed: how often each phase runs.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

struct Server {
    pid: u32,
    addrs: Vec<SocketAddr>,
}

struct Sample {
    per_second: f64,
    cpu_us: f64,
}

/// One load in one round.
struct Pair {
    command: &'static str,
    crema: Sample,
    redis: Sample,
}

pub(super) fn run(args: &SpeedArgs, kinds: &[Kind]) -> Result<()> {
    let (other, dev) = (start_redis()?, Dev::start(3, 16, &["--processes"])?);
    let crema = Server { pid: dev.pid(), addrs: dev.addrs(Use::Redis) };
    let redis = Server { pid: other.pid(), addrs: vec![other.addr] };
    let loads = || LOADS.into_iter().filter(|(kind, _)| kind.is_none_or(|kind| kinds.contains(&kind)));
    for &pipeline in &args.pipeline {
        let mut pairs = Vec::new();
        for round in 1..=args.rounds {
            eprintln!("pipeline {pipeline}, round {round} of {}", args.rounds);
            for (kind, commands) in loads() {
                [&crema, &redis].iter().try_for_each(|server| server.reset(kind, args.keys))?;
                for command in commands {
                    let measure = |server: &Server| server.measure(args, pipeline, command);
                    pairs.push(Pair { command, crema: measure(&crema)?, redis: measure(&redis)? });
                }
            }
        }
        let rows: Vec<_> = loads().flat_map(|(_, commands)| commands).map(|command| row(command, &pairs)).collect();
        println!("{CLIENTS} clients, pipeline {pipeline}, medians of {} rounds\n", args.rounds);
        let head = ["", "Crema/s", "Redis/s", "of Redis", "range", "processor, 3 nodes", "processor, Redis"];
        println!("{}", table(&head, &rows));
    }
    dev.stop()
}

fn row(command: &str, all: &[Pair]) -> Vec<String> {
    let pairs = || all.iter().filter(|pair| pair.command == command);
    let ratios = || pairs().map(|pair| pair.crema.per_second / pair.redis.per_second);
    vec![
        command.split(' ').take(1).collect(),
        thousands(median(pairs().map(|pair| pair.crema.per_second))),
        thousands(median(pairs().map(|pair| pair.redis.per_second))),
        format!("{:.2}", median(ratios())),
        format!("{:.2}–{:.2}", ratios().fold(f64::MAX, f64::min), ratios().fold(0.0, f64::max)),
        format!("{:.1} µs", median(pairs().map(|pair| pair.crema.cpu_us))),
        format!("{:.1} µs", median(pairs().map(|pair| pair.redis.cpu_us))),
    ]
}

impl Server {
    fn reset(&self, kind: Option<Kind>, keys: u32) -> Result<()> {
        send(self.addrs[0], std::iter::once("flushall".to_owned()))?;
        match kind {
            Some(kind) => send(self.addrs[0], Data { kind, keys, elements: SMALL, integers: false }.commands()),
            None => send(self.addrs[0], (0..keys).map(|key| format!("set {} value:{key:010}", key_name(key)))),
        }
    }

    fn measure(&self, args: &SpeedArgs, pipeline: u32, command: &'static str) -> Result<Sample> {
        let per_client = args.commands.div_ceil(CLIENTS) * if pipeline > 1 { 5 } else { 1 };
        let targets = self.addrs.iter().copied().map(Target::anything).collect();
        let plan =
            Plan { targets, clients: CLIENTS, pipeline, keys: args.keys, value_bytes: 0, duration: Duration::ZERO };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("a runtime")?;
        let before = usage(vec![self.pid])?.cpu;
        let measured =
            runtime.block_on(load::run(&plan, Operation::Counted { command, per_client })).context(command)?;
        if measured.wrong > 0 {
            return Err(Failure::new(format!("{command}: {} wrong replies", measured.wrong)));
        }
        let cpu = usage(vec![self.pid])?.cpu.saturating_sub(before);
        Ok(Sample {
            per_second: measured.per_second,
            cpu_us: cpu.as_secs_f64() * 1e6 / f64::from(per_client * CLIENTS),
        })
    }
}
