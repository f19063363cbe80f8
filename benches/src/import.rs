//! Time and memory of `crema import`, beside the time in which Redis loads the same file. Then the same of `crema
//! backup`, and what it costs the writers.

use crate::findings::{Findings, bold_if};
use crate::stats::{median, table};
use crema_tests::compare::{NO_MODEL, Redis};
use crema_tests::process::cluster::AUTO_SHARDS;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Process, Result};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(1_800);
/// The type, the lengths and the name of a key in the file.
const KEY_BYTES: u64 = 15;
const WRITERS: u64 = 6;
const PIPELINE: u64 = 16;
/// The writers also run alone for so long, before and after the backup.
const ALONE: Duration = Duration::from_secs(2);
const SAMPLE_PERIOD: Duration = Duration::from_millis(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Sizes of the file in MB.
    #[arg(long, value_delimiter = ',', default_value = "100,1000", value_parser = clap::value_parser!(u64).range(1..=4_000))]
    megabytes: Vec<u64>,
    /// Bytes of each string.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(16..=1_000_000))]
    value_bytes: u64,
    /// Each has a replica of all data.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=3))]
    nodes: u64,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let (mut rows, mut backup_rows, mut summaries) = (Vec::new(), Vec::new(), Vec::new());
    for megabytes in &args.megabytes {
        let keys = megabytes * 1_000_000 / (KEY_BYTES + args.value_bytes);
        let redis = Redis::start_model_with(&["--enable-debug-command", "yes", "--rdbcompression", "no"])?;
        let redis = redis.ok_or_else(|| Failure::new(NO_MODEL))?;
        let mut client = Client::connect(redis.addr, PATIENCE).context("connecting")?;
        for command in [&format!("DEBUG POPULATE {keys} key {}", args.value_bytes), "SAVE", "FLUSHALL"] {
            expect(&mut client, command, Value::ok())?;
        }
        let (mut loads, mut imports, mut most_resident) = (Vec::new(), Vec::new(), 0);
        let mut backups = Vec::new();
        for _ in 0..args.rounds {
            let began = Instant::now();
            expect(&mut client, "DEBUG RELOAD NOSAVE", Value::ok())?;
            loads.push(began.elapsed().as_secs_f64());
            expect(&mut client, "DBSIZE", Value::Int(keys as i64))?;
            expect(&mut client, "FLUSHALL", Value::ok())?;
            let cluster = Cluster::ready_keeping(Keeps::Memory, args.nodes, AUTO_SHARDS, &[])?;
            let (seconds, resident) = command(&cluster, "import", &redis.dir().join("dump.rdb"))?;
            let mut imported = Client::connect(cluster.addr(1, Use::Redis), PATIENCE).context("connecting")?;
            expect(&mut imported, "DBSIZE", Value::Int(keys as i64))?;
            backups.push(backup(&cluster, keys, args.value_bytes)?);
            eprintln!("{megabytes} MB: Crema {seconds:.2} s, Redis {:.2} s", loads[loads.len() - 1]);
            imports.push(seconds);
            most_resident = most_resident.max(resident);
        }
        let column = |i: usize| median(backups.iter().map(|figures: &[f64; 4]| figures[i]));
        let figures = [
            format!("{:.1}", column(0)),
            format!("{:.1}", column(1)),
            format!("{:.2}", column(2)),
            format!("{:.0}", column(3)),
        ];
        backup_rows.push([&[megabytes.to_string()][..], &figures].concat());
        let (load, import) = (median(loads), median(imports));
        summaries.push(format!(
            "{megabytes} MB: import {} s (one Redis: {load:.1} s), backup {:.1} s, \
             writers keep {:.2} of their rate",
            bold_if(import > load, format!("{import:.1}")),
            column(0),
            column(2)
        ));
        let figures = [import, load, import / load].map(|figure| format!("{figure:.1}"));
        rows.push(
            [&[megabytes.to_string(), keys.to_string()][..], &figures, &[(most_resident / 1_000_000).to_string()]]
                .concat(),
        );
    }
    println!("nodes in memory: {}, strings of {} bytes, medians", args.nodes, args.value_bytes);
    print!("{}", table(&["MB", "keys", "import s", "Redis loads s", "ratio", "MB of the command"], &rows));
    let header = ["MB", "backup s", "s beside writers", "their rate", "MB of the command"];
    print!("\n{}", table(&header, &backup_rows));
    Ok(Findings::summary(summaries.join("; ")))
}

fn expect(client: &mut Client, command: &str, wanted: Value) -> Result<()> {
    let reply = client.call(command).context(command)?;
    if reply == wanted { Ok(()) } else { Err(Failure::new(format!("{command}: {reply:?}"))) }
}

/// Returns the seconds, and the most resident bytes of the command.
fn command(cluster: &Cluster, name: &str, file: &Path) -> Result<(f64, u64)> {
    let addrs =
        Vec::from_iter(cluster.running().into_iter().map(|node| cluster.addr(node, Use::Http).to_string())).join(",");
    let (began, mut resident) = (Instant::now(), 0);
    let words = [name, &file.display().to_string(), "--http-addr", &addrs].map(String::from);
    let mut command = Process::spawn(name, cluster.scratch(), &words)?;
    while command.ended()?.is_none() && began.elapsed() < PATIENCE {
        resident = crate::soak::peak(command.pid()).unwrap_or(resident);
        std::thread::sleep(SAMPLE_PERIOD);
    }
    match command.ended()? {
        Some(status) if status.success() => Ok((began.elapsed().as_secs_f64(), resident)),
        _ => Err(Failure::new(format!("crema {name}: {}", command.stderr()))),
    }
}

/// Its seconds alone and beside writers, the part of their rate that they keep, and the MB of the command.
fn backup(cluster: &Cluster, keys: u64, value_bytes: u64) -> Result<[f64; 4]> {
    let file = cluster.scratch().path().join("backup.rdb");
    let (alone, resident) = command(cluster, "backup", &file)?;
    let (stop, writes) = (AtomicBool::new(false), AtomicU64::new(0));
    let overwrite = |writer: u64| -> std::io::Result<()> {
        let mut client =
            Client::connect(cluster.addr(1 + writer % cluster.running().len() as u64, Use::Redis), PATIENCE)?;
        let (value, mut key) = (vec![b'w'; value_bytes as usize], writer * keys / WRITERS);
        while !stop.load(Relaxed) {
            let mut bytes = Vec::new();
            for _ in 0..PIPELINE {
                key = (key + 1) % keys;
                encode(&[b"SET", format!("key:{key}").as_bytes(), &value], &mut bytes);
            }
            client.send(&bytes)?;
            for _ in 0..PIPELINE {
                writes.fetch_add(u64::from(client.read()? == Value::ok()), Relaxed);
            }
        }
        Ok(())
    };
    let rate = |during: &dyn Fn() -> Result<()>| {
        let (began, before) = (Instant::now(), writes.load(Relaxed));
        during()
            .map(|()| (writes.load(Relaxed) - before) as f64 / began.elapsed().as_secs_f64())
            .map(|rate| (rate, began.elapsed()))
    };
    let wait = || {
        std::thread::sleep(ALONE);
        Ok(())
    };
    std::thread::scope(|scope| {
        let writers = Vec::from_iter((0..WRITERS).map(|writer| scope.spawn(move || overwrite(writer))));
        let phases = [rate(&wait), rate(&wait), rate(&|| command(cluster, "backup", &file).map(drop)), rate(&wait)];
        stop.store(true, Relaxed);
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().expect("a writer does not panic"))
            .context("writing")?;
        let [_warming, before, during, after] = phases;
        let ((before, _), (during, took), (after, _)) = (before?, during?, after?);
        eprintln!("backup: {alone:.2} s, {took:.2?} beside writers. SET/s: {before:.0}, {during:.0}, {after:.0}");
        Ok([alone, took.as_secs_f64(), 2.0 * during / (before + after), resident as f64 / 1e6])
    })
}
