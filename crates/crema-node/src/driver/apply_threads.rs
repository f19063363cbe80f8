//! The threads to which shards lend their state machines. See `docs/design/threads.md`.

use crate::clock;
use crate::driver::{DriverStats, Input, Inputs};
use crema_core::ShardId;
use crema_core::task::Runner;
use crema_shard::{JobId, TaskId};
use crossbeam::channel::{Sender, unbounded};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Nanoseconds of work since the node's start.
#[derive(Clone, Debug, Default)]
pub struct ApplyTimes {
    /// For each thread that has started.
    pub by_thread: Vec<u64>,
    /// For each shard that has lent its machine.
    pub by_shard: BTreeMap<ShardId, u64>,
}

/// A thread starts when all others are busy, and ends with the driver.
pub(super) struct ApplyThreads {
    most: usize,
    threads: Vec<ApplyThread>,
    /// The thread of each shard's last loan. Its cache has the shard's hot keys.
    last: BTreeMap<ShardId, usize>,
    results: Inputs,
    stats: Arc<DriverStats>,
}

struct ApplyThread {
    /// A shard has one loan at a time.
    queue: Sender<(JobId, Runner)>,
    unfinished: Arc<AtomicUsize>,
}

impl ApplyThreads {
    pub(super) fn new(most: usize, results: Inputs, stats: Arc<DriverStats>) -> ApplyThreads {
        ApplyThreads { most, threads: Vec::new(), last: BTreeMap::new(), results, stats }
    }

    /// Returns whether a thread has taken it.
    pub(super) fn start(&mut self, id: JobId, runner: Runner) -> bool {
        let Some(number) = self.choose(id.shard) else { return false };
        self.last.insert(id.shard, number);
        let thread = &self.threads[number];
        thread.unfinished.fetch_add(1, Relaxed);
        thread.queue.send((id, runner)).is_ok()
    }

    fn choose(&mut self, shard: ShardId) -> Option<usize> {
        let (last, unfinished) = (self.last.get(&shard).copied(), |n: usize| self.threads[n].unfinished.load(Relaxed));
        let best = last.into_iter().chain(0..self.threads.len()).min_by_key(|number| unfinished(*number));
        let needs_more = best.is_none_or(|number| unfinished(number) > 0) && self.threads.len() < self.most;
        needs_more.then(|| self.add_thread()).flatten().or(best)
    }

    fn add_thread(&mut self) -> Option<usize> {
        let ((queue, loans), number) = (unbounded::<(JobId, Runner)>(), self.threads.len());
        let thread = ApplyThread { queue, unfinished: Arc::default() };
        let (unfinished, results, stats) = (thread.unfinished.clone(), self.results.clone(), self.stats.clone());
        let work = move || {
            for (id, runner) in loans {
                let began = clock::mono();
                runner.run();
                let nanos = clock::mono().since(began).as_nanos() as u64;
                stats.apply_times.lock().expect("no panic while held").add(number, id.shard, nanos);
                unfinished.fetch_sub(1, Relaxed);
                // An error means that the node stops.
                let _ = results.send(Input::TaskDone(TaskId::Loan(id)));
            }
        };
        if let Err(error) = std::thread::Builder::new().name("crema-apply".to_owned()).spawn(work) {
            tracing::error!(%error, "cannot start an apply thread: raise the limit of threads");
            self.most = number;
            return None;
        }
        self.threads.push(thread);
        Some(number)
    }
}

impl ApplyTimes {
    fn add(&mut self, thread: usize, shard: ShardId, nanos: u64) {
        self.by_thread.resize(self.by_thread.len().max(thread + 1), 0);
        self.by_thread[thread] += nanos;
        *self.by_shard.entry(shard).or_default() += nanos;
    }
}
