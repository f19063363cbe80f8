//! Clients that send [`Pipelines`] to real nodes with the default order.

use super::resp::{self, Client};
use super::{Context, Failure, Result, eventually};
use crate::pipelines::{End, Pipelines, Request, all_answered};
use crema_shard::sim::rng::Rng;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Between two pipelines of a client. Slow enough for an unoptimised build.
const PACE: Duration = Duration::from_millis(20);
const MOST_PIPELINES: usize = 10_000;

struct Shared {
    pipelines: Mutex<Pipelines>,
    start: Instant,
    stop: AtomicBool,
}

/// Running client threads.
pub struct Pipelining {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// For each client its address, and its pipelines with all answers.
    answered: Vec<(SocketAddr, Arc<AtomicU64>)>,
}

impl Pipelining {
    /// Starts a client for each address, with its timeout. See [`Pipelines::new`] for `name` and `tags`.
    pub fn start(name: &str, clients: Vec<(SocketAddr, Duration)>, tags: Vec<String>) -> Result<Pipelining> {
        let pipelines = Mutex::new(Pipelines::new(Rng::new(1), name, tags, true));
        let shared = Arc::new(Shared { pipelines, start: Instant::now(), stop: AtomicBool::new(false) });
        let mut all = Pipelining { shared, threads: Vec::new(), answered: Vec::new() };
        for (addr, timeout) in clients {
            let (shared, answered) = (all.shared.clone(), Arc::<AtomicU64>::default());
            all.answered.push((addr, answered.clone()));
            let thread = std::thread::Builder::new().spawn(move || shared.run(addr, timeout, &answered));
            all.threads.push(thread.context("a client's thread")?);
        }
        Ok(all)
    }

    /// Waits until `more` pipelines of each client of `gateways` have got all their answers.
    pub fn wait_answers(&self, gateways: &[SocketAddr], more: u64, within: Duration) -> Result<()> {
        let clients = || self.answered.iter().filter(|(addr, _)| gateways.contains(addr));
        let goals: Vec<u64> = clients().map(|(_, answered)| answered.load(Ordering::Relaxed) + more).collect();
        eventually("progress of pipelines", within, || {
            let slow = clients().zip(&goals).find(|((_, answered), goal)| answered.load(Ordering::Relaxed) < **goal);
            slow.map_or(Ok(()), |((addr, _), _)| Err(Failure::new(format!("a client of {addr} gets no answers"))))
        })
    }

    /// Stops the clients, reads all keys through each of `gateways`, and checks the history. Returns the number of answered
    /// transactions.
    pub fn finish(mut self, gateways: &[SocketAddr], within: Duration) -> Result<u64> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).try_for_each(|thread| thread.join().map_err(|_| Failure::new("a client panicked")))?;
        let is_answered = |addr: &SocketAddr| {
            let mut client = Client::connect(*addr, within).context("connecting")?;
            let reads = self.shared.pipelines().last_reads();
            let ends = self.shared.exchange(&mut client, &reads);
            if all_answered(&ends) { Ok(()) } else { Err(Failure::new(format!("{ends:?}"))) }
        };
        let answered =
            gateways.iter().try_for_each(|addr| eventually("the last pipelines", within, || is_answered(addr)));
        let pipelines = self.shared.pipelines();
        pipelines.check().context("pipelines").and(answered).map(|()| pipelines.outcomes()[0])
    }
}

impl Drop for Pipelining {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn pipelines(&self) -> MutexGuard<'_, Pipelines> {
        self.pipelines.lock().expect("no panic while locked")
    }

    fn now(&self) -> u64 {
        self.start.elapsed().as_nanos() as u64
    }

    fn run(&self, addr: SocketAddr, timeout: Duration, answered: &AtomicU64) {
        let mut open = None;
        for _ in (0..MOST_PIPELINES).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            if let Some(mut client) = open.take().or_else(|| Client::connect(addr, timeout).ok()) {
                let pipeline = self.pipelines().draw();
                let ends = self.exchange(&mut client, &pipeline);
                answered.fetch_add(all_answered(&ends).into(), Ordering::Relaxed);
                // A late reply must not count for the next pipeline.
                open = ends.iter().all(Option::is_some).then_some(client);
            }
            std::thread::sleep(PACE);
        }
    }

    /// Also records the pipeline.
    fn exchange(&self, client: &mut Client, pipeline: &[Request]) -> Vec<End> {
        let (call, mut ends) = (self.now(), Vec::new());
        // After an error, the other outcomes are unknown.
        let _ = self.send(client, pipeline, &mut ends);
        ends.resize(pipeline.len(), None);
        self.pipelines().record(call, pipeline, &ends);
        ends
    }

    /// One short write reaches the node in one piece.
    fn send(&self, client: &mut Client, pipeline: &[Request], ends: &mut Vec<End>) -> std::io::Result<()> {
        let (mut bytes, mut counts) = (Vec::new(), Vec::new());
        for mut commands in pipeline.iter().map(Request::commands) {
            if commands.len() > 1 {
                commands.insert(0, vec!["MULTI".to_owned()]);
                commands.push(vec!["EXEC".to_owned()]);
            }
            commands
                .iter()
                .for_each(|words| resp::encode(&Vec::from_iter(words.iter().map(String::as_bytes)), &mut bytes));
            counts.push(commands.len());
        }
        client.send(&bytes)?;
        for count in counts {
            (1..count).try_for_each(|_| client.read().map(drop))?;
            let reply = client.read()?;
            ends.push(Some((self.now(), reply)));
        }
        Ok(())
    }
}
