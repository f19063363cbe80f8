//! Hit ratio of a cluster that is full of unused keys, when clients begin to use others. Memory must flow to their
//! shards.
//!
//! Each access reads a key, and writes it if it is absent. Redis gets as much memory as Crema has for data.

use crate::evict::zipf;
use crate::stats::table;
use crema_tests::compare::Redis;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Result};
use std::net::SocketAddr;
use std::time::Duration;

const VALUE: [u8; 10_000] = [b'v'; 10_000];
const AT_ONCE: usize = 20;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The memory limit of each node, in MiB.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(16..=65_536))]
    megabytes: u32,
    /// The eviction policy.
    #[arg(long, default_value = "allkeys-lru")]
    policy: String,
}

/// Its name, the database, and the keys in the order of their use.
type Case = (&'static str, u8, Vec<String>);

pub(crate) fn run(args: &Args) -> Result<()> {
    let room = args.megabytes * 3 / 4;
    let fit = room * 1024 * 1024 / VALUE.len() as u32;
    let keys = |numbers: Vec<u32>, name: fn(u32) -> String| numbers.into_iter().map(name).collect();
    let cases: [Case; 3] = [
        ("database 1, a fifth of the memory", 1, keys(zipf(fit / 5, 3 * fit, 0.0), |i| format!("k{i}"))),
        ("Zipf 0.9, all shards", 0, keys(zipf(3 * fit, 8 * fit, 0.9), |i| format!("k{i}"))),
        (
            "Zipf 0.9, three quarters in one shard",
            0,
            keys(zipf(3 * fit, 8 * fit, 0.9), |i| format!("{{{}}}k{i}", if i % 4 > 0 { 1 } else { i })),
        ),
    ];
    let mut rows = Vec::new();
    for case in &cases {
        let limit = format!("--max-memory={}mb", args.megabytes);
        let crema = Cluster::ready_keeping(Keeps::Memory, 3, 16, &[&limit, &format!("--eviction={}", args.policy)])?;
        let (ratio, keys) = measure(crema.addr(1, Use::Redis), &[], fit, case)?;
        drop(crema);
        let redis = Redis::start()?.ok_or_else(|| Failure::new("there is no redis-server in the PATH; install it"))?;
        let settings =
            [format!("CONFIG SET maxmemory {room}mb"), format!("CONFIG SET maxmemory-policy {}", args.policy)];
        let (of_redis, keys_of_redis) = measure(redis.addr, &settings, fit, case)?;
        let megabytes = |keys: i64| format!("{} MB", keys * VALUE.len() as i64 / (1 << 20));
        let percent = |ratio: f64| format!("{:.1} %", 100.0 * ratio);
        rows.push(vec![
            case.0.to_owned(),
            percent(ratio),
            percent(of_redis),
            megabytes(keys),
            megabytes(keys_of_redis),
        ]);
    }
    print!("{}", table(&["used keys", "hits: Crema", "Redis", "values: Crema", "Redis"], &rows));
    Ok(())
}

/// Returns the hit ratio in the second half of the accesses, and the number of keys at the end.
fn measure(addr: SocketAddr, settings: &[String], fit: u32, (_, db, keys): &Case) -> Result<(f64, i64)> {
    let mut client = Client::connect(addr, Duration::from_secs(30)).context("connecting")?;
    settings.iter().try_for_each(|line| client.call(line).map(drop)).context("setting the limit")?;
    access(&mut client, &(0..fit * 3 / 2).map(|i| format!("unused{i}")).collect::<Vec<_>>())?;
    client.call(&format!("SELECT {db}")).context("SELECT")?;
    let (warming, measured) = keys.split_at(keys.len() / 2);
    access(&mut client, warming)?;
    let ratio = access(&mut client, measured)? as f64 / measured.len() as f64;
    let mut count = 0;
    for db in 0..2 {
        client.call(&format!("SELECT {db}")).context("SELECT")?;
        if let Value::Int(keys) = client.call("DBSIZE").context("DBSIZE")? {
            count += keys;
        }
    }
    Ok((ratio, count))
}

/// Returns the number of hits.
fn access(client: &mut Client, keys: &[String]) -> Result<usize> {
    let mut hits = 0;
    for keys in keys.chunks(AT_ONCE) {
        let found = each(client, keys.iter().map(|key| vec![b"GET", key.as_bytes()]))?;
        let missing: Vec<_> = keys.iter().zip(found).filter(|(_, value)| *value == Value::Nil).collect();
        hits += keys.len() - missing.len();
        each(client, missing.iter().map(|(key, _)| vec![b"SET", key.as_bytes(), &VALUE]))?;
    }
    Ok(hits)
}

fn each<'a>(client: &mut Client, commands: impl ExactSizeIterator<Item = Vec<&'a [u8]>>) -> Result<Vec<Value>> {
    let (count, mut bytes) = (commands.len(), Vec::new());
    commands.for_each(|command| encode(&command, &mut bytes));
    client.send(&bytes).context("sending")?;
    let reply = |_| match client.read().context("reading")? {
        Value::Error(text) => Err(Failure::new(text)),
        value => Ok(value),
    };
    (0..count).map(reply).collect()
}
