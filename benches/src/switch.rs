//! The pause of a job queue that moves from Redis by the steps of `docs/moving.md`, beside keys with lifetimes.

use crate::stats::{median, table};
use crema_tests::compare::{NO_MODEL, Redis};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Process, Result};
use rustix::process::Signal;
use std::net::SocketAddr;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(600);
const WORKERS: usize = 2;
/// The queue runs so long before and after the switch.
const RUN: Duration = Duration::from_secs(2);
const THINK: Duration = Duration::from_micros(200);
const LOOK: Duration = Duration::from_millis(1);
const FILL: &str = "for i = 1, tonumber(ARGV[1]) do redis.call('set', 'session:' .. i, 'v', 'ex', 9999) end";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Numbers of other keys, each with a lifetime.
    #[arg(long, value_delimiter = ',', default_value = "0,10000,1000000")]
    keys: Vec<u32>,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let mut rows = Vec::new();
    for keys in &args.keys {
        let pauses = (0..args.rounds).map(|_| switch(*keys)).collect::<Result<Vec<f64>>>()?;
        let longest = pauses.iter().copied().fold(0.0, f64::max);
        rows.push(vec![keys.to_string(), format!("{:.0}", median(pauses)), format!("{longest:.0}")]);
    }
    print!("{}", table(&["keys with a lifetime", "median pause ms", "longest ms"], &rows));
    Ok(())
}

/// Returns the milliseconds of the pause. Fails unless each job was done once, or still waits.
fn switch(keys: u32) -> Result<f64> {
    let redis = Redis::start_model_with(&["--repl-backlog-size", "256mb", "--repl-diskless-sync-delay", "0"])?;
    let redis = redis.ok_or_else(|| Failure::new(NO_MODEL))?;
    let connect = |addr| Client::connect(addr, PATIENCE).context("connecting");
    connect(redis.addr)?.words(&["EVAL", FILL, "0", &keys.to_string()]).context("filling Redis")?;
    let cluster = Cluster::ready_keeping(Keeps::Memory, 3, 16, &[])?;
    let (source, http) = (format!("redis://{}", redis.addr), cluster.addr(1, Use::Http).to_string());
    let words = ["import", &source, "--follow", "--http-addr", &http].map(String::from);
    let mut import = Process::spawn("import", cluster.scratch(), &words)?;
    let (server, stops, made) = (RwLock::new(redis.addr), AtomicBool::new(false), AtomicI64::new(0));
    let client = |is_producer: bool| -> Result<Vec<Value>> {
        let (mut connection, mut done) = (None::<(SocketAddr, Client)>, Vec::new());
        while !stops.load(Relaxed) {
            std::thread::sleep(THINK);
            let addr = server.read().expect("no panic while held");
            let client = match &mut connection {
                Some((to, client)) if *to == *addr => client,
                other => &mut other.insert((*addr, connect(*addr)?)).1,
            };
            if is_producer {
                client.call(&format!("LPUSH queue {}", made.fetch_add(1, Relaxed))).context("LPUSH")?;
            } else if let job @ Value::Bulk(_) = client.call("LMOVE queue active RIGHT LEFT").context("LMOVE")? {
                client.call(&format!("LREM active 1 {}", number(&job))).context("LREM")?;
                done.push(job);
            }
        }
        Ok(done)
    };
    let (pause, mut jobs) = std::thread::scope(|scope| {
        let clients = Vec::from_iter((0..=WORKERS).map(|i| scope.spawn(move || client(i == 0))));
        let mut steps = || {
            wait_for(&mut import, "To switch")?;
            std::thread::sleep(RUN);
            let (began, mut addr) = (Instant::now(), server.write().expect("no panic while held"));
            import.signal(Signal::INT)?;
            wait_for(&mut import, "Switch now:")?;
            *addr = cluster.addr(2, Use::Redis);
            Ok(began.elapsed())
        };
        let pause: Result<Duration> = steps().inspect(|_| std::thread::sleep(RUN));
        stops.store(true, Relaxed);
        let done = clients.into_iter().map(|client| client.join().expect("a client does not panic"));
        Ok::<_, Failure>((pause?, done.collect::<Result<Vec<_>>>()?.concat()))
    })?;
    if let Value::Array(rest) = connect(cluster.addr(1, Use::Redis))?.call("LRANGE queue 0 -1").context("LRANGE")? {
        jobs.extend(rest);
    }
    let mut jobs = Vec::from_iter(jobs.iter().map(number));
    jobs.sort_unstable();
    if !jobs.iter().copied().eq(0..made.load(Relaxed)) {
        return Err(Failure::new("a job is lost or repeated"));
    }
    eprintln!("{keys} keys: {pause:.0?}, {} jobs", jobs.len());
    Ok(pause.as_secs_f64() * 1e3)
}

fn number(job: &Value) -> i64 {
    let Value::Bulk(digits) = job else { return -1 };
    String::from_utf8_lossy(digits).parse().unwrap_or(-1)
}

fn wait_for(import: &mut Process, text: &str) -> Result<()> {
    let began = Instant::now();
    loop {
        let has_ended = import.ended()?.is_some();
        if import.stdout().contains(text) {
            return Ok(());
        }
        if has_ended || began.elapsed() > PATIENCE {
            return Err(Failure::new(format!("crema import: {}", import.stderr())));
        }
        std::thread::sleep(LOOK);
    }
}
