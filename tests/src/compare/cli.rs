//! `crema-tests redis`: compares random commands with a real Redis.

use super::{Comparison, NO_MODEL, Redis, compare};
use crate::process::cluster::Cluster;
use crate::process::ports::Use;
use crate::process::{Failure, Result};
use std::hash::{BuildHasher, RandomState};
use std::io::Write;

/// Help text.
pub const USAGE: &str = "usage: crema-tests redis [--commands N] [--db N] [--shards N] [--seed SEED] [--history N]
  Sends N random commands (default: 300000) to a redis-server 8.8 and to a cluster, half of them in RESP2
  and half in RESP3. Exit code 0: all replies are equal, apart from the intended differences.
  --db chooses the database (default: 0, which is spread over all shards).
  --shards is their number (default: 16).
  --history prints up to N commands before each difference.
";

const MOST_SHOWN: usize = 40;

/// Returns whether there is no difference.
pub fn run(args: &[String], out: &mut impl Write) -> Result<bool> {
    let (mut count, mut db, mut history, mut seed) = (300_000, 0, 0, RandomState::new().hash_one(0) >> 16);
    let mut shards = 16;
    for pair in args.chunks(2) {
        let number = pair.get(1).and_then(|n| n.parse::<u64>().ok());
        let number = number.ok_or_else(|| Failure::new(format!("{} needs a number", pair[0])))?;
        match pair[0].as_str() {
            "--commands" => count = number as usize,
            "--db" if number < 16 => db = number as u8,
            "--db" => return Err(Failure::new("--db needs a number from 0 to 15")),
            "--shards" if (1..=1_024).contains(&number) => shards = number as u32,
            "--shards" => return Err(Failure::new("--shards needs a number from 1 to 1024")),
            "--history" => history = number as usize,
            "--seed" => seed = number,
            other => return Err(Failure::new(format!("unknown option {other}"))),
        }
    }
    let redis = Redis::start_model()?.ok_or_else(|| Failure::new(format!("{NO_MODEL}. Run .ci/install")))?;
    let cluster = Cluster::ready(3, shards).inspect_err(Failure::keep_logs)?;
    let compared = compare(redis.addr, cluster.addr(1, Use::Redis), db, seed, count);
    let Comparison { differences: all, coverage } = compared.inspect_err(Failure::keep_logs)?;
    let mut print = |text: String| writeln!(out, "{text}").map_err(|e| Failure::new(e.to_string()));
    for difference in all.iter().take(MOST_SHOWN) {
        difference.history.iter().rev().take(history).rev().try_for_each(|line| print(format!("    {line}")))?;
        print(difference.to_string())?;
    }
    for (kind, of) in coverage {
        let [hits, large, errors] = [of.hits, of.large, of.errors].map(|part| 100 * part / of.commands);
        let shares = format!("{hits} % on a key of this type, {large} % on one above 8 KiB, {errors} % errors");
        print(format!("{kind}: {} commands measured, {shares}", of.commands))?;
    }
    print(format!("{} commands, {} differences, --seed {seed}", count, all.len()))?;
    Ok(all.is_empty())
}
