//! How long requests wait while a shard splits, with little and with much data.

use crate::stats::{median, table};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Result};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(60);
/// With its name and its place in the table.
const KEY_BYTES: u64 = 200;
const VALUE_BYTES: usize = 150;
const KEYS_PER_COMMAND: u64 = 1_000;
/// Each window begins with a split, or with nothing.
const WINDOW: Duration = Duration::from_secs(2);
/// The shards that split, in this order. So one shard becomes eight.
const PARENTS: [u32; 7] = [0, 0, 1, 0, 1, 2, 3];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Sizes of the data in MB.
    #[arg(long, value_delimiter = ',', default_value = "1,1000", value_parser = clap::value_parser!(u64).range(1..=4_000))]
    megabytes: Vec<u64>,
    /// Keep the data on disk.
    #[arg(long)]
    disk: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let mut rows = Vec::new();
    for megabytes in &args.megabytes {
        let cluster = Cluster::ready_keeping(if args.disk { Keeps::Disk } else { Keeps::Memory }, 3, 1, &[])?;
        let keys = megabytes * 1_000_000 / KEY_BYTES;
        fill(&cluster, keys)?;
        let (without, with): (Vec<f64>, Vec<f64>) = waits(&cluster, keys)?.into_iter().unzip();
        let longest = |all: &[f64]| all.iter().copied().fold(0.0, f64::max);
        let figures = [median(with.clone()), longest(&with), median(without.clone()), longest(&without)];
        rows.push([&[megabytes.to_string()][..], &figures.map(|ms| format!("{ms:.0}"))].concat());
    }
    println!("The longest wait for a SET in each window, in ms");
    print!("{}", table(&["MB", "with a split: median", "most", "without: median", "most"], &rows));
    Ok(())
}

fn fill(cluster: &Cluster, keys: u64) -> Result<()> {
    let mut client = Client::connect(cluster.addr(1, Use::Redis), PATIENCE).context("connecting")?;
    let value = "v".repeat(VALUE_BYTES);
    for first in (0..keys).step_by(KEYS_PER_COMMAND as usize) {
        let pairs = (first..first + KEYS_PER_COMMAND).map(|key| format!(" key:{key} {value}"));
        expect_ok(&mut client, &format!("MSET{}", String::from_iter(pairs)))?;
    }
    Ok(())
}

fn expect_ok(client: &mut Client, command: &str) -> Result<()> {
    let reply = client.call(command).context("writing")?;
    if reply == Value::ok() { Ok(()) } else { Err(Failure::new(format!("a write has failed: {reply:?}"))) }
}

/// For each split: the longest wait of one writer at each node, in the window before it and in its own.
fn waits(cluster: &Cluster, keys: u64) -> Result<Vec<(f64, f64)>> {
    let (stops, longest_us) = (AtomicBool::new(false), AtomicU64::new(0));
    let write = |node: u64| {
        let mut client = Client::connect(cluster.addr(node, Use::Redis), PATIENCE).context("connecting")?;
        let value = "w".repeat(VALUE_BYTES);
        (0..keys).cycle().take_while(|_| !stops.load(Relaxed)).try_for_each(|key| {
            let began = Instant::now();
            expect_ok(&mut client, &format!("SET key:{key} {value}"))?;
            longest_us.fetch_max(began.elapsed().as_micros() as u64, Relaxed);
            Ok(())
        })
    };
    let window = || {
        std::thread::sleep(WINDOW);
        longest_us.swap(0, Relaxed) as f64 / 1e3
    };
    let split = |parent: &u32| {
        let (without, addr) = (window(), cluster.addr(1, Use::Http).to_string());
        let words = ["shards", "split", &parent.to_string(), "--http-addr", &addr].map(String::from);
        let (status, _, error) = crema_tests::process::cluster::run("split", cluster.scratch(), &words)?;
        let with = window();
        eprintln!("{keys} keys, shard {parent}: {with:.1} ms, and {without:.1} ms before");
        if status.success() { Ok((without, with)) } else { Err(Failure::new(error)) }
    };
    std::thread::scope(|scope| {
        let writers = [1, 2, 3].map(|node| scope.spawn(move || write(node)));
        window();
        let all = PARENTS.iter().map(split).collect();
        stops.store(true, Relaxed);
        writers.into_iter().try_for_each(|writer| writer.join().expect("a writer does not panic")).and(all)
    })
}
