//! Replicas move while other threads take most of the processors' time.

use super::cluster::run;
use super::ports::Use;
use super::resp::{Client, Value};
use super::{Cluster, Context, Failure, Result};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

const SPINNERS_PER_PROCESSOR: usize = 4;
/// The spinners also end if a move hangs.
const LONGEST: Duration = Duration::from_secs(120);

/// The victim gives all its replicas away, and gets them back. No request over several shards may fail meanwhile.
pub(super) fn move_replicas(cluster: &mut Cluster, victim: u64) -> Result<()> {
    let (is_done, began) = (AtomicBool::new(false), Instant::now());
    let goes_on = &|| !is_done.load(Relaxed) && began.elapsed() < LONGEST;
    let others = Vec::from_iter(cluster.running().into_iter().filter(|node| *node != victim));
    std::thread::scope(|scope| {
        for _ in 0..SPINNERS_PER_PROCESSOR * std::thread::available_parallelism().map_or(1, |count| count.get()) {
            scope.spawn(|| while goes_on() {});
        }
        let addrs = others.iter().map(|node| cluster.addr(*node, Use::Redis));
        let writers = Vec::from_iter(addrs.map(|addr| scope.spawn(move || write(addr, goes_on))));
        let moved = ["remove", "add"].into_iter().try_for_each(|change| {
            let line = format!("voters {change} {victim} --wait --http-addr={}", cluster.addr(others[0], Use::Http));
            let (status, _, error) =
                run(change, cluster.scratch(), &Vec::from_iter(line.split(' ').map(str::to_owned)))?;
            if status.success() { Ok(()) } else { Err(Failure::new(format!("voters {change}: {error}"))) }
        });
        is_done.store(true, Relaxed);
        moved.and(writers.into_iter().try_for_each(|writer| writer.join().expect("a writer does not panic")))
    })
}

fn write(addr: SocketAddr, goes_on: impl Fn() -> bool) -> Result<()> {
    let mut client = Client::connect(addr, LONGEST).context("connecting")?;
    (0u64..).take_while(|_| goes_on()).try_for_each(|n| {
        match client.call(&format!("MSET starved:a{n} 1 starved:b{n} 1 starved:c{n} 1")).context("MSET")? {
            Value::Error(text) => Err(Failure::new(format!("MSET during the moves: {text}"))),
            _ => Ok(()),
        }
    })
}
