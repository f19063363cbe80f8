//! How long requests wait while shards split and merge, with little and with much data.

use crate::compare::Output;
use crate::plot::{self, Curve};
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
/// Of the plot.
const STEP: Duration = Duration::from_millis(100);
/// Each window begins with a change, or with nothing.
const STEPS_PER_WINDOW: usize = 20;
/// One shard becomes eight, and one again.
const SPLITS: [&str; 7] = ["split 0", "split 0", "split 1", "split 0", "split 1", "split 2", "split 3"];
const MERGES: [&str; 7] = ["merge 3 7", "merge 2 6", "merge 1 5", "merge 0 4", "merge 1 3", "merge 0 2", "merge 0 1"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Sizes of the data in MB.
    #[arg(long, value_delimiter = ',', default_value = "1,1000", value_parser = clap::value_parser!(u64).range(1..=4_000))]
    megabytes: Vec<u64>,
    /// Keep the data on disk.
    #[arg(long)]
    disk: bool,
    #[command(flatten)]
    output: Output,
}

/// The writes that have ended in one step.
#[derive(Clone, Copy)]
struct Step {
    per_s: f64,
    longest_ms: f64,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let (mut rows, mut curves) = (Vec::new(), Vec::new());
    let most = |all: &mut dyn Iterator<Item = f64>| all.fold(0.0, f64::max);
    for megabytes in &args.megabytes {
        let mut cluster = Cluster::ready_keeping(if args.disk { Keeps::Disk } else { Keeps::Memory }, 3, 1, &[])?;
        let keys = megabytes * 1_000_000 / KEY_BYTES;
        fill(&cluster, keys)?;
        let steps = write_through_changes(&mut cluster, keys)?;
        let longest = |window: &[Step]| most(&mut window.iter().map(|step| step.longest_ms));
        let windows = Vec::from_iter(steps.chunks(STEPS_PER_WINDOW).map(longest));
        let [without, with] = [0, 1].map(|first| Vec::from_iter(windows.iter().copied().skip(first).step_by(2)));
        let (splits, merges) = with.split_at(SPLITS.len());
        let cell = |all: &[f64]| format!("{:.0} / {:.0}", median(all.to_vec()), most(&mut all.iter().copied()));
        rows.push(vec![megabytes.to_string(), cell(splits), cell(merges), cell(&without)]);
        let curve = |what: &str, value: fn(&Step) -> f64| Curve {
            title: format!("{megabytes} MB: {what}"),
            values: steps.iter().map(value).collect(),
        };
        curves.push(curve("SETs per second", |step| step.per_s));
        curves.push(curve("longest wait in ms", |step| step.longest_ms));
    }
    println!("The longest wait for a SET in a window, in ms: median / most");
    print!("{}", table(&["MB", "with a split", "with a merge", "without a change"], &rows));
    let names = SPLITS.iter().chain(&MERGES).map(|words| &words[..5]);
    let marks = Vec::from_iter(names.zip((STEPS_PER_WINDOW..).step_by(2 * STEPS_PER_WINDOW)));
    let caption =
        "One shard on three nodes becomes eight, and one again. A change begins every 4 s. Each value is for 0.1 s.";
    args.output.write("split", &serde_json::json!(rows), |path| plot::save_curves(path, &curves, &marks, caption))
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

/// With one writer at each node. Each change has a window without a change before its own.
fn write_through_changes(cluster: &mut Cluster, keys: u64) -> Result<Vec<Step>> {
    let (stops, count, longest_us) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    let write = |addr| {
        let mut client = Client::connect(addr, PATIENCE).context("connecting")?;
        let value = "w".repeat(VALUE_BYTES);
        (0..keys).cycle().take_while(|_| !stops.load(Relaxed)).try_for_each(|key| {
            let began = Instant::now();
            expect_ok(&mut client, &format!("SET key:{key} {value}"))?;
            longest_us.fetch_max(began.elapsed().as_micros() as u64, Relaxed);
            count.fetch_add(1, Relaxed);
            Ok(())
        })
    };
    let step = |_| {
        let began = Instant::now();
        std::thread::sleep(STEP);
        let per_s = count.swap(0, Relaxed) as f64 / began.elapsed().as_secs_f64();
        Step { per_s, longest_ms: longest_us.swap(0, Relaxed) as f64 / 1e3 }
    };
    let window = || Vec::from_iter((0..STEPS_PER_WINDOW).map(step));
    std::thread::scope(|scope| {
        let writers = [1, 2, 3].map(|node| cluster.addr(node, Use::Redis)).map(|addr| scope.spawn(move || write(addr)));
        let mut steps = Vec::new();
        window();
        let changed = SPLITS.iter().chain(&MERGES).try_for_each(|words| {
            steps.extend(window());
            let during = scope.spawn(window);
            let changed = cluster.reshape(1, words);
            steps.extend(during.join().expect("a timer does not panic"));
            changed
        });
        stops.store(true, Relaxed);
        writers.into_iter().try_for_each(|writer| writer.join().expect("a writer does not panic"))?;
        changed.map(|()| steps)
    })
}
