//! Tasks that choose a random key for each call, and wait for its reply, as those of a program do.
//!
//! The connections of [`crate::load`] stay at one node each, so each node always has the same number of commands to batch.
//! Here that number varies, and a node wakes more often.

use crate::load::{Measured, Operation, Plan, Random, key_name};
use crema_node::{DistributedCache, connect};
use crema_tests::process::resp;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// A handle runs at most 64 calls at a time.
const TASKS_OF_HANDLE: u32 = 48;
/// The clients open their connections in this time, which is not measured.
const WARM_UP: Duration = Duration::from_secs(1);

#[derive(Clone)]
enum Client {
    Handle(DistributedCache),
    /// The pool of each key's leader.
    Pools(Arc<[Arc<Pool>]>),
}

struct Pool {
    addr: SocketAddr,
    idle: Mutex<Vec<BufReader<TcpStream>>>,
}

/// With `crema_node::connect`. It measures only the rate.
pub(super) async fn with_handles(plan: &Plan, operation: Operation) -> io::Result<Measured> {
    let addrs = Vec::from_iter(plan.targets.iter().map(|target| target.addr.to_string())).join(",");
    let mut handles = Vec::new();
    for _ in 0..plan.clients.div_ceil(TASKS_OF_HANDLE) {
        handles.push(Client::Handle(connect(format!("redis://{addrs}")).await.map_err(io::Error::other)?));
    }
    run(&handles, plan, operation).await
}

/// As the libraries for Redis Cluster do it. Each key of the plan must have a target.
pub(super) async fn with_pools(plan: &Plan, operation: Operation) -> io::Result<Measured> {
    let mut pools = Vec::new();
    for target in &plan.targets {
        let pool = Arc::new(Pool { addr: target.addr, idle: Mutex::default() });
        pools.extend(target.keys.iter().flat_map(|keys| keys.iter()).map(|key| (*key, pool.clone())));
    }
    pools.sort_by_key(|(key, _)| *key);
    run(&[Client::Pools(pools.into_iter().map(|(_, pool)| pool).collect())], plan, operation).await
}

async fn run(clients: &[Client], plan: &Plan, operation: Operation) -> io::Result<Measured> {
    let (start, mut tasks) = (Instant::now() + WARM_UP, JoinSet::new());
    for (number, client) in (0..plan.clients).zip(clients.iter().cycle()) {
        tasks.spawn(calls(client.clone(), plan.clone(), operation, number, start));
    }
    let counts = tasks.join_all().await.into_iter().collect::<io::Result<Vec<u64>>>()?;
    let seconds = plan.duration.as_secs_f64();
    Ok(Measured { per_second: counts.iter().sum::<u64>() as f64 / seconds, seconds, ..Measured::default() })
}

/// Counts those that end within the plan's duration from `start` on.
async fn calls(client: Client, plan: Plan, operation: Operation, number: u32, start: Instant) -> io::Result<u64> {
    let (mut random, mut count) = (Random::new(u64::from(number) + 1), 0);
    loop {
        let key = random.below(plan.keys);
        let mut value = (operation != Operation::Get).then(|| vec![0; plan.value_bytes as usize]);
        value.iter_mut().for_each(|value| random.fill(value));
        client.call(key, value).await?;
        match Instant::now().checked_duration_since(start) {
            Some(time) if time > plan.duration => return Ok(count),
            time => count += u64::from(time.is_some()),
        }
    }
}

impl Client {
    /// A SET with a value, and otherwise a GET.
    async fn call(&self, key: u32, value: Option<Vec<u8>>) -> io::Result<()> {
        let name = key_name(key);
        match (self, value) {
            (Client::Handle(cache), Some(value)) => cache.put(name, value).await.map_err(io::Error::other),
            (Client::Handle(cache), None) => {
                let value = cache.get(name).await.map_err(io::Error::other)?;
                value.map(drop).ok_or_else(|| io::Error::other("a key is missing"))
            }
            (Client::Pools(pools), Some(value)) => pools[key as usize].call(&[b"SET", name.as_bytes(), &value]).await,
            (Client::Pools(pools), None) => pools[key as usize].call(&[b"GET", name.as_bytes()]).await,
        }
    }
}

impl Pool {
    async fn call(&self, words: &[&[u8]]) -> io::Result<()> {
        let idle = self.idle.lock().expect("no panic while held").pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => BufReader::new(TcpStream::connect(self.addr).await?),
        };
        let (mut bytes, mut line) = (Vec::new(), String::new());
        resp::encode(words, &mut bytes);
        connection.write_all(&bytes).await?;
        connection.read_line(&mut line).await?;
        match line.strip_prefix('$').and_then(|len| len.trim_end().parse::<usize>().ok()) {
            Some(len) => connection.read_exact(&mut vec![0; len + 2]).await.map(drop)?,
            None if line == "+OK\r\n" => {}
            None => return Err(io::Error::other(format!("a wrong reply: {line}"))),
        }
        self.idle.lock().expect("no panic while held").push(connection);
        Ok(())
    }
}
