//! Time and memory of `crema import`, beside the time in which Redis loads the same file.

use crate::stats::{median, table};
use crema_tests::compare::{NO_MODEL, Redis};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Process, Result};
use std::time::{Duration, Instant};

const NODES: u64 = 3;
const SHARDS: u32 = 16;
const PATIENCE: Duration = Duration::from_secs(1_800);
/// The type, the lengths and the name of a key in the file.
const KEY_BYTES: u64 = 15;
const SAMPLE_PERIOD: Duration = Duration::from_millis(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Sizes of the file in MB.
    #[arg(long, value_delimiter = ',', default_value = "100,1000", value_parser = clap::value_parser!(u64).range(1..=4_000))]
    megabytes: Vec<u64>,
    /// Bytes of each string.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(16..=1_000_000))]
    value_bytes: u64,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let mut rows = Vec::new();
    for megabytes in &args.megabytes {
        let keys = megabytes * 1_000_000 / (KEY_BYTES + args.value_bytes);
        let redis = Redis::start_model_with(&["--enable-debug-command", "yes", "--rdbcompression", "no"])?;
        let redis = redis.ok_or_else(|| Failure::new(NO_MODEL))?;
        let mut client = Client::connect(redis.addr, PATIENCE).context("connecting")?;
        for command in [&format!("DEBUG POPULATE {keys} key {}", args.value_bytes), "SAVE", "FLUSHALL"] {
            expect(&mut client, command, Value::ok())?;
        }
        let (mut loads, mut imports, mut most_resident) = (Vec::new(), Vec::new(), 0);
        for _ in 0..args.rounds {
            let began = Instant::now();
            expect(&mut client, "DEBUG RELOAD NOSAVE", Value::ok())?;
            loads.push(began.elapsed().as_secs_f64());
            expect(&mut client, "DBSIZE", Value::Int(keys as i64))?;
            expect(&mut client, "FLUSHALL", Value::ok())?;
            let (seconds, resident) = import(&redis.dir().join("dump.rdb").display().to_string(), keys)?;
            eprintln!("{megabytes} MB: Crema {seconds:.2} s, Redis {:.2} s", loads[loads.len() - 1]);
            imports.push(seconds);
            most_resident = most_resident.max(resident);
        }
        let (load, import) = (median(loads), median(imports));
        let figures = [import, load, import / load].map(|figure| format!("{figure:.1}"));
        rows.push(
            [&[megabytes.to_string(), keys.to_string()][..], &figures, &[(most_resident / 1_000_000).to_string()]]
                .concat(),
        );
    }
    println!("{NODES} nodes in memory, {SHARDS} shards, strings of {} bytes, medians", args.value_bytes);
    print!("{}", table(&["MB", "keys", "import s", "Redis loads s", "ratio", "MB of the command"], &rows));
    Ok(())
}

fn expect(client: &mut Client, command: &str, wanted: Value) -> Result<()> {
    let reply = client.call(command).context(command)?;
    if reply == wanted { Ok(()) } else { Err(Failure::new(format!("{command}: {reply:?}"))) }
}

/// Into a new cluster. Returns the seconds, and the most resident bytes of the command.
fn import(file: &str, keys: u64) -> Result<(f64, u64)> {
    let cluster = Cluster::ready_keeping(Keeps::Memory, NODES, SHARDS, &[])?;
    let addrs = Vec::from_iter((1..=NODES).map(|node| cluster.addr(node, Use::Http).to_string())).join(",");
    let (began, mut resident) = (Instant::now(), 0);
    let mut command =
        Process::spawn("import", cluster.scratch(), &["import", file, "--http-addr", &addrs].map(String::from))?;
    while command.ended()?.is_none() && began.elapsed() < PATIENCE {
        resident = peak_resident(command.pid()).unwrap_or(resident);
        std::thread::sleep(SAMPLE_PERIOD);
    }
    let seconds = began.elapsed().as_secs_f64();
    let mut client = Client::connect(cluster.addr(1, Use::Redis), PATIENCE).context("connecting")?;
    expect(&mut client, "DBSIZE", Value::Int(keys as i64)).context(command.stderr())?;
    Ok((seconds, resident))
}

fn peak_resident(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}
