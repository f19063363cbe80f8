//! The longest pause in writes to a shard after one node ends.
//!
//! The node with the most leaders is killed, or stopped with `--graceful`, while writers use the other two. At the end,
//! these must return every acknowledged write.
//!
//! Only the node's process is killed, so its parent reports the end. `--parent` kills the process that the user has
//! started. With `--machine`, the node falls silent: its connections stay open, as after the loss of a machine.

use crate::findings::{Findings, Table};
use crate::stats::{median, thousands};
use crema_tests::process::load::check_acknowledged;
use crema_tests::process::ports::Use;
use crema_tests::process::{Cluster, Context, Failure, Keeps, Load, Result, WITH_PARENT, WriterReport};
use rustix::process::Signal;
use std::net::SocketAddr;
use std::time::Duration;

const PERIOD: Duration = Duration::from_millis(10);
/// Batches of both writers: about 0.5 s before and 1.5 s after the kill.
const BEFORE: u64 = 100;
const AFTER: u64 = 300;
const MOST_BATCHES: u64 = 6_000;
const PROGRESS_WITHIN: Duration = Duration::from_secs(60);
const STOP_WITHIN: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of runs.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    kills: u32,
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    shards: u32,
    /// Use SIGTERM instead of kill -9, so that the node transfers its leaders first.
    #[arg(long, conflicts_with = "machine")]
    graceful: bool,
    /// Stop the node with SIGSTOP, so that it falls silent as after the loss of its machine.
    #[arg(long)]
    machine: bool,
    /// Kill the process of `crema start` instead of its child, so that no process reports the end.
    #[arg(long, conflicts_with_all = ["graceful", "machine"])]
    parent: bool,
    /// Measure all four cases in turns.
    #[arg(long, conflicts_with_all = ["graceful", "machine", "parent"])]
    all: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Graceful,
    Child,
    Parent,
    Machine,
}

impl End {
    fn name(self) -> &'static str {
        match self {
            End::Graceful => "`SIGTERM`",
            End::Child => "`kill -9` of the child process",
            End::Parent => "`kill -9` of `crema start`",
            End::Machine => "Lost machine",
        }
    }
}

struct Pause {
    longest: Duration,
    failed: u64,
    written: usize,
}

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let ends: &[End] = match args {
        Args { all: true, .. } => &[End::Graceful, End::Child, End::Parent, End::Machine],
        Args { graceful: true, .. } => &[End::Graceful],
        Args { machine: true, .. } => &[End::Machine],
        Args { parent: true, .. } => &[End::Parent],
        _ => &[End::Child],
    };
    let mut cases = Vec::from_iter(ends.iter().map(|end| (*end, Vec::new())));
    for number in 1..=args.kills {
        for (end, pauses) in &mut cases {
            let run = format!("{}, run {number}", end.name());
            let pause = measure(args, *end).context(&run)?;
            eprintln!("{run}: {:.0?}, all {} acknowledged writes are readable", pause.longest, pause.written);
            pauses.push(pause);
        }
    }
    let mut table = Table::new("Pause, ms", ["Minimum", "Median", "Maximum", "Failed requests"]);
    let mut failures = Vec::new();
    for (end, pauses) in cases {
        let ms = || pauses.iter().map(|pause| pause.longest.as_secs_f64() * 1e3);
        let failed: u64 = pauses.iter().map(|pause| pause.failed).sum();
        let figures = [ms().fold(f64::INFINITY, f64::min), median(ms()), ms().fold(0.0, f64::max), failed as f64];
        table.push(end.name(), figures.map(thousands));
        failures.extend((failed > 0).then(|| format!("{}: {failed} requests failed at other nodes", end.name())));
    }
    Ok(Findings { failures, ..Findings::of([table]) })
}

fn measure(args: &Args, end: End) -> Result<Pause> {
    // Without a parent, the process is the node.
    let flags: &[&str] = if end == End::Machine { &[] } else { &[WITH_PARENT] };
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, args.shards, flags)?;
    let victim = cluster.node_with_most_leaders()?;
    let survivors = cluster.running().into_iter().filter(|node| *node != victim);
    let gateways: Vec<(u64, SocketAddr)> = survivors.map(|node| (node, cluster.addr(node, Use::Redis))).collect();
    let load = Load::start("load", &gateways, args.shards, PERIOD, MOST_BATCHES)?;
    load.wait_batches(BEFORE, PROGRESS_WITHIN)?;
    match end {
        End::Graceful => {
            let status = cluster.terminate(victim, STOP_WITHIN)?;
            if !status.success() {
                return Err(Failure::new(format!("node {victim} ended with {status}")));
            }
        }
        End::Machine => cluster.process(victim).signal(Signal::STOP)?,
        End::Parent => {
            cluster.process(victim).kill()?;
        }
        End::Child => {
            cluster.kill(victim)?;
        }
    }
    load.wait_batches(AFTER, PROGRESS_WITHIN)?;
    let reports = load.finish()?;
    for &(_, addr) in &gateways {
        check_acknowledged(addr, &reports)?;
    }
    for failure in reports.iter().flat_map(|r| &r.failures) {
        eprintln!("failed: {failure}");
    }
    Ok(Pause {
        longest: reports.iter().map(|r| r.longest_gap).max().unwrap_or_default(),
        failed: reports.iter().map(|r: &WriterReport| r.failed).sum(),
        written: reports.iter().map(|r| r.acknowledged.len()).sum(),
    })
}
