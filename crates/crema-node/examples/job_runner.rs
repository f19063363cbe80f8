//! Three processes share a list of jobs. One is killed in the middle of a job. Another one repeats that job, and every job
//! has one result.
//!
//! `cargo run -p crema-node --example job_runner`

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

mod common;

use common::{MAX_ATTEMPTS, Outcome, free_nodes, within};
use crema_node::{CacheConfig, DistributedCache, NodeId};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

const JOBS: u32 = 12;
/// How long the job of a killed process waits.
const LEASE: Duration = Duration::from_secs(1);

/// Runs jobs until all have a result.
async fn work(worker: NodeId, cache: &DistributedCache) -> Outcome {
    let results = cache.typed::<(NodeId, u64)>("result");
    while results.get_many(0..JOBS).await.into_iter().any(|result| !matches!(result, Ok(Some(_)))) {
        for job in 0..JOBS {
            let lock = cache.lock(format!("job:{job}")).with_lease(LEASE);
            let Some(lock) = lock.try_acquire().await? else { continue };
            if results.get(job).await?.is_some() {
                continue;
            }
            println!("worker {worker} begins job {job}");
            tokio::select! {
                // Another worker may have the job now.
                () = lock.lost() => continue,
                () = tokio::time::sleep(Duration::from_millis(100)) => {}
            }
            results.put(job, &(worker, lock.token())).await?;
            println!("worker {worker} has finished job {job}");
        }
    }
    Ok(())
}

async fn run_worker(id: NodeId, addrs: &[String]) -> Outcome {
    let mut nodes = Vec::new();
    for (id, addr) in (1..).zip(addrs) {
        nodes.push((id, addr.parse()?));
    }
    let config = CacheConfig::new(id, nodes[id as usize - 1].1).with_seed_nodes(nodes);
    let cache = DistributedCache::new(config).await?;
    cache.wait_until_ready(Duration::from_secs(60)).await?;
    println!("worker {id} is ready");
    // The end of its input lets it begin.
    tokio::task::spawn_blocking(|| std::io::stdin().lines().count()).await?;
    work(id, &cache).await?;
    // The last two processes need each other, so the first one waits.
    std::future::pending().await
}

fn start(id: NodeId, addrs: &[String]) -> std::io::Result<Child> {
    let this_program = std::env::args_os().next().unwrap_or_default();
    let mut command = Command::new(this_program);
    command.arg(id.to_string()).args(addrs).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()
}

/// Waits until all are ready. Tries other ports if a worker ends, because another process has taken its port.
async fn start_all() -> Outcome<([Child; 3], [Lines<BufReader<ChildStdout>>; 3])> {
    for _ in 0..MAX_ATTEMPTS {
        let addrs: Vec<String> = free_nodes(1..=3).into_iter().map(|(_, addr)| addr.to_string()).collect();
        let mut workers = [start(1, &addrs)?, start(2, &addrs)?, start(3, &addrs)?];
        let mut output = workers.each_mut().map(|worker| BufReader::new(worker.stdout.take().expect("piped")).lines());
        let [first, second, third] =
            output.each_mut().map(async |lines| lines.next_line().await.ok().flatten().ok_or(()));
        if within("the workers", async { tokio::try_join!(first, second, third) }).await.is_ok() {
            return Ok((workers, output));
        }
    }
    Err("the workers do not start".into())
}

#[tokio::main]
async fn main() -> Outcome {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let Some((id, addrs)) = args.split_first() {
        return run_worker(id.parse()?, addrs).await;
    }
    let (mut workers, mut output) = start_all().await?;

    // Worker 3 begins first, so that it gets a job.
    workers[2].stdin = None;
    let line = within("a job of worker 3", output[2].next_line()).await?.ok_or("worker 3 has ended")?;
    workers[2].kill().await?;
    workers.iter_mut().for_each(|worker| worker.stdin = None);
    println!("{line}, and is killed");

    let mut finished = 0;
    while let Some(line) = output[2].next_line().await? {
        finished += u32::from(line.contains("finished"));
    }
    while finished < JOBS {
        let [first, second, _] = &mut output;
        let line = within("the other workers", async {
            tokio::select! { line = first.next_line() => line, line = second.next_line() => line }
        });
        let line = line.await?.ok_or("a worker has ended")?;
        finished += u32::from(line.contains("finished"));
        println!("{line}");
    }
    println!("{finished} jobs have one result each");
    Ok(())
}
