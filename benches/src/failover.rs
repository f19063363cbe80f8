//! The longest pause in writes to a shard after one node ends.
//!
//! The node with the most leaders is killed, or stopped with `--graceful`, while writers use the other two. At the end,
//! these must return every acknowledged write.
//!
//! Only the node's process is killed, so its parent reports the end. `--parent` kills the process that the user has
//! started. With `--machine`, the node falls silent: its connections stay open, as after the loss of a machine.

use crate::stats::{median, table};
use crema_tests::process::load::check_acknowledged;
use crema_tests::process::ports::Use;
use crema_tests::process::{Cluster, Failure, Keeps, Load, Result, WITH_PARENT, WriterReport};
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
}

struct Pause {
    longest: Duration,
    failed: u64,
    written: usize,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let mut pauses = Vec::new();
    for number in 1..=args.kills {
        let pause = measure(args).map_err(|e| Failure::new(format!("kill {number}: {e}")))?;
        eprintln!(
            "kill {number}: longest pause {} ms, {} failed, {} acknowledged writes all readable",
            pause.longest.as_millis(),
            pause.failed,
            pause.written
        );
        pauses.push(pause);
    }
    let ms = |p: &Pause| p.longest.as_secs_f64() * 1e3;
    let fold = |f: fn(f64, f64) -> f64, from: f64| pauses.iter().map(ms).fold(from, f);
    let failed: u64 = pauses.iter().map(|p| p.failed).sum();
    let how = match args {
        Args { graceful: true, .. } => "SIGTERM",
        Args { machine: true, .. } => "loss of the machine",
        Args { parent: true, .. } => "kill -9 of the parent",
        _ => "kill -9",
    };
    println!(
        "{how} of the node with most leaders, {} shards, 3 processes, writes each 10 ms; pauses in ms",
        args.shards
    );
    let row = vec![
        pauses.len().to_string(),
        format!("{:.0}", fold(f64::min, f64::INFINITY)),
        format!("{:.0}", median(pauses.iter().map(ms))),
        format!("{:.0}", fold(f64::max, 0.0)),
        failed.to_string(),
        "0".into(), // A lost write ends the benchmark above.
    ];
    print!("{}", table(&["kills", "min", "median", "max", "failed requests", "lost writes"], &[row]));
    if failed > 0 { Err(Failure::new(format!("{failed} requests failed at surviving gateways"))) } else { Ok(()) }
}

fn measure(args: &Args) -> Result<Pause> {
    // Without a parent, the process is the node.
    let flags: &[&str] = if args.machine { &[] } else { &[WITH_PARENT] };
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, args.shards, flags)?;
    let victim = cluster.node_with_most_leaders()?;
    let survivors = cluster.running().into_iter().filter(|node| *node != victim);
    let gateways: Vec<(u64, SocketAddr)> = survivors.map(|node| (node, cluster.addr(node, Use::Redis))).collect();
    let load = Load::start("load", &gateways, args.shards, PERIOD, MOST_BATCHES)?;
    load.wait_batches(BEFORE, PROGRESS_WITHIN)?;
    if args.graceful {
        let status = cluster.terminate(victim, STOP_WITHIN)?;
        if !status.success() {
            return Err(Failure::new(format!("node {victim} ended with {status}")));
        }
    } else if args.machine {
        cluster.process(victim).signal(Signal::STOP)?;
    } else if args.parent {
        cluster.process(victim).kill()?;
    } else {
        cluster.kill(victim)?;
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
