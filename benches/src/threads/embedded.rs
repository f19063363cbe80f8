//! One embedded node whose work is mostly `apply`. Without replicas and sockets, two cores can show real time.

use crema_node::{CacheConfig, Command, DistributedCache};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const SHARDS: u32 = 4;
const SETS: u64 = 8;
const MEMBERS: u64 = 100_000;
const MEMBERS_PER_COMMAND: u64 = 10;
const WRITERS: u64 = 256;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// For each round: changed members per second with one thread, and with two.
pub(super) fn rates(rounds: u32, each: Duration) -> Result<Vec<[f64; 2]>> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (one, two, mut rates) = (filled(1).await?, filled(2).await?, Vec::new());
        for round in 0..rounds.into() {
            rates.push([rate(&one, round, each).await?, rate(&two, round, each).await?]);
        }
        Ok(rates)
    })
}

fn zadd(set: u64, numbers: impl Iterator<Item = u64>) -> Command {
    let member = |number: u64| [(number / MEMBERS).to_string(), format!("member:{}", number % MEMBERS)];
    Command::new("ZADD").arg(format!("set:{set}")).args(numbers.flat_map(member))
}

async fn filled(threads: usize) -> Result<DistributedCache> {
    let config = CacheConfig::new(1, ([127, 0, 0, 1], 0).into()).with_shards(SHARDS).with_threads(threads);
    let cache = DistributedCache::new(config).await?;
    cache.wait_until_ready(Duration::from_secs(30)).await?;
    for (set, first) in (0..SETS).flat_map(|set| (0..MEMBERS).step_by(1_000).map(move |first| (set, first))) {
        cache.call::<u64>(zadd(set, first..first + 1_000)).await?;
    }
    Ok(cache)
}

async fn rate(cache: &DistributedCache, round: u64, duration: Duration) -> Result<f64> {
    let (began, mut writers) = (Instant::now(), JoinSet::new());
    for writer in 0..WRITERS {
        let cache = cache.clone();
        writers.spawn(async move {
            let (first, mut count) = ((round * WRITERS + writer) << 32, 0);
            while began.elapsed() < duration {
                let scatter = |n: u64| (first + n).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24;
                cache.call::<u64>(zadd(writer % SETS, (count..count + MEMBERS_PER_COMMAND).map(scatter))).await?;
                count += MEMBERS_PER_COMMAND;
            }
            Result::Ok(count)
        });
    }
    Ok(writers.join_all().await.into_iter().sum::<Result<u64>>()? as f64 / began.elapsed().as_secs_f64())
}
