//! Measures caches inside one program, in turns. Prints one line of JSON for each measurement: `{"phase", "system",
//! "round", "per_second"}`.
//!
//! All systems have their default settings. So Crema and moka keep everything in memory, and a second cluster of Crema has
//! data directories. That one waits for the disk. hiqlite writes its log to disk without waiting for it; with its log in
//! memory, a node panicked in this benchmark (0.14.0).
//!
//! Arguments: rounds, and seconds of each measurement.

use bytes::Bytes;
use crema_node::{CacheConfig, DistributedCache, ReadLevel};
use std::convert::Infallible;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

mod raft_alone;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const KEYS: usize = 10_000;
const VALUE: &[u8] = &[7; 128];
const READERS: usize = 4;
const WRITERS: usize = 256;
const TTL: Duration = Duration::from_secs(3600);

#[derive(Debug)]
struct Only;

impl hiqlite::CacheVariants for Only {
    fn hiqlite_cache_variants() -> &'static [(usize, &'static str)] {
        &[(0, "Only")]
    }
    fn hiqlite_cache_index(&self) -> usize {
        0
    }
}

struct Systems {
    crema: Vec<DistributedCache>,
    on_disk: Vec<DistributedCache>,
    /// Keys that the first node leads.
    led: Arc<Vec<String>>,
    keys: Arc<Vec<String>>,
    hiqlite: Vec<hiqlite::Client>,
    moka: moka::future::Cache<String, Bytes>,
}

/// Runs `operation` in many tasks, and returns its number for each second.
async fn measure<F>(
    tasks: usize,
    duration: Duration,
    operation: impl Fn(usize, usize) -> F + Clone + Send + 'static,
) -> Result<f64, Failure>
where
    F: Future<Output = Result<(), Failure>> + Send,
{
    let done = Arc::new(AtomicU64::new(0));
    let begin = Instant::now();
    let mut running = tokio::task::JoinSet::new();
    for task in 0..tasks {
        let (operation, done) = (operation.clone(), done.clone());
        running.spawn(async move {
            let mut i = task * 7919;
            while begin.elapsed() < duration {
                for _ in 0..16 {
                    operation(task, i).await?;
                    i += 1;
                }
                done.fetch_add(16, Ordering::Relaxed);
            }
            Ok::<(), Failure>(())
        });
    }
    while let Some(ended) = running.join_next().await {
        ended??;
    }
    Ok(done.load(Ordering::Relaxed) as f64 / begin.elapsed().as_secs_f64())
}

fn free_addrs(count: usize) -> Result<Vec<std::net::SocketAddr>, Failure> {
    let held = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    Ok(held.iter().map(|listener| listener.local_addr()).collect::<Result<_, _>>()?)
}

async fn start_crema(dir: Option<&std::path::Path>) -> Result<Vec<DistributedCache>, Failure> {
    let nodes: Vec<_> = (1..).zip(free_addrs(3)?).collect();
    let mut caches = Vec::new();
    for (id, addr) in &nodes {
        let mut config = CacheConfig::new(*id, *addr).with_seed_nodes(nodes.clone());
        if let Some(dir) = dir {
            config = config.with_data_dir(dir.join(format!("crema-{id}")));
        }
        caches.push(DistributedCache::new(config).await?);
    }
    for cache in &caches {
        cache.wait_until_ready(Duration::from_secs(60)).await?;
    }
    Ok(caches)
}

async fn start_hiqlite(dir: &std::path::Path) -> Result<Vec<hiqlite::Client>, Failure> {
    let addrs: Vec<String> = free_addrs(6)?.iter().map(ToString::to_string).collect();
    let node = |id: u64| {
        let at = 2 * (id as usize - 1);
        hiqlite::Node { id, addr_raft: addrs[at].clone(), addr_api: addrs[at + 1].clone() }
    };
    let mut starting = Vec::new();
    for node_id in 1..=3 {
        let data_dir = dir.join(node_id.to_string());
        std::fs::create_dir_all(&data_dir)?;
        let config = hiqlite::NodeConfig {
            node_id,
            nodes: (1..=3).map(node).collect(),
            listen_addr_api: "127.0.0.1".into(),
            listen_addr_raft: "127.0.0.1".into(),
            data_dir: data_dir.to_string_lossy().into_owned().into(),
            secret_raft: "a secret of the benchmark".to_owned(),
            secret_api: "a secret of the benchmark".to_owned(),
            health_check_delay_secs: 0,
            ..hiqlite::NodeConfig::default()
        };
        starting.push(tokio::spawn(hiqlite::start_node_with_cache::<Only>(config)));
    }
    let mut clients = Vec::new();
    for client in starting {
        let client = client.await??;
        client.wait_until_healthy_cache().await;
        clients.push(client);
    }
    Ok(clients)
}

async fn start(dir: &std::path::Path) -> Result<Systems, Failure> {
    let (crema, on_disk) = (start_crema(None).await?, start_crema(Some(dir)).await?);
    let (hiqlite, moka) = (start_hiqlite(dir).await?, moka::future::Cache::new(1 << 20));
    let keys: Vec<String> = (0..KEYS).map(|i| format!("key:{i}")).collect();
    crema[0].put_many(keys.iter().map(|key| (key, VALUE))).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    for key in &keys {
        hiqlite[0].put_bytes(Only, key.clone(), VALUE.to_vec(), None).await?;
        moka.insert(key.clone(), Bytes::from_static(VALUE)).await;
    }
    let coordinator = crema[0].multiraft_coordinator().ok_or("no shards")?;
    let leaders = coordinator.shard_leader_tracker().all_leaders();
    let led = keys.iter().filter(|key| coordinator.shard_of(key).and_then(|shard| leaders.get(&shard)) == Some(&1));
    Ok(Systems { led: Arc::new(led.cloned().collect()), keys: Arc::new(keys), crema, on_disk, hiqlite, moka })
}

fn report(phase: &str, system: &str, round: usize, per_second: f64) {
    println!("{}", serde_json::json!({ "phase": phase, "system": system, "round": round, "per_second": per_second }));
}

fn found(value: bool) -> Result<(), Failure> {
    if value { Ok(()) } else { Err("a value is missing".into()) }
}

async fn round(s: &Systems, round: usize, duration: Duration) -> Result<(), Failure> {
    let (cache, keys) = (s.crema[0].clone(), s.led.clone());
    let get = move |_, i: usize| {
        let (cache, keys) = (cache.clone(), keys.clone());
        async move { found(cache.get(&keys[i % keys.len()]).await?.is_some()) }
    };
    report("get", "Crema, keys led here", round, measure(READERS, duration, get).await?);
    let (cache, keys) = (s.crema[0].clone(), s.keys.clone());
    let get = move |_, i: usize| {
        let (cache, keys) = (cache.clone(), keys.clone());
        async move { found(cache.get_with(&keys[i % KEYS], ReadLevel::Local).await?.is_some()) }
    };
    report("get", "Crema, local copy", round, measure(READERS, duration, get).await?);
    let (client, keys) = (s.hiqlite[0].clone(), s.keys.clone());
    let get = move |_, i: usize| {
        let (client, keys) = (client.clone(), keys.clone());
        async move { found(client.get_bytes(Only, &*keys[i % KEYS]).await?.is_some()) }
    };
    report("get", "hiqlite, local copy", round, measure(READERS, duration, get).await?);
    let (cache, keys) = (s.moka.clone(), s.keys.clone());
    let get = move |_, i: usize| {
        let (cache, keys) = (cache.clone(), keys.clone());
        async move { found(cache.get(&keys[i % KEYS]).await.is_some()) }
    };
    report("get", "moka, one process", round, measure(READERS, duration, get).await?);

    let (cache, keys) = (s.crema[0].clone(), s.led.clone());
    let load = move |_, i: usize| {
        let (cache, keys) = (cache.clone(), keys.clone());
        async move {
            let loader = || async { Ok::<_, Infallible>(VALUE) };
            found(!cache.get_or_load(keys[i % keys.len()].clone(), TTL, loader).await?.is_empty())
        }
    };
    report("load", "Crema, keys led here", round, measure(READERS, duration, load).await?);
    let (cache, keys) = (s.moka.clone(), s.keys.clone());
    let load = move |_, i: usize| {
        let (cache, keys) = (cache.clone(), keys.clone());
        async move {
            let loader = async { Bytes::from_static(VALUE) };
            found(!cache.get_with(keys[i % KEYS].clone(), loader).await.is_empty())
        }
    };
    report("load", "moka, one process", round, measure(READERS, duration, load).await?);

    for (system, caches) in [("Crema, three nodes", &s.crema), ("Crema, on disk", &s.on_disk)] {
        let (caches, keys) = (caches.clone(), s.keys.clone());
        let put = move |task: usize, i: usize| {
            let (cache, keys) = (caches[task % 3].clone(), keys.clone());
            async move { Ok(cache.put(keys[i % KEYS].clone(), Bytes::from_static(VALUE)).await?) }
        };
        report("put", system, round, measure(WRITERS, duration, put).await?);
    }
    let (clients, keys) = (s.hiqlite.clone(), s.keys.clone());
    let put = move |task: usize, i: usize| {
        let (client, keys) = (clients[task % 3].clone(), keys.clone());
        async move { Ok(client.put_bytes(Only, keys[i % KEYS].clone(), VALUE.to_vec(), None).await?) }
    };
    report("put", "hiqlite, on disk", round, measure(WRITERS, duration, put).await?);
    let alone = tokio::task::spawn_blocking(move || raft_alone::measure(VALUE, duration)).await??;
    report("put", "raft-rs alone", round, alone);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let args: Vec<u64> = std::env::args().skip(1).map(|arg| arg.parse()).collect::<Result<_, _>>()?;
    let (rounds, seconds) = (args.first().copied().unwrap_or(5), args.get(1).copied().unwrap_or(1));
    let dir = tempfile::tempdir()?;
    let systems = start(dir.path()).await?;
    for number in 0..rounds as usize {
        round(&systems, number, Duration::from_secs(seconds)).await?;
    }
    // hiqlite would wait for its nodes to leave.
    std::process::exit(0);
}
