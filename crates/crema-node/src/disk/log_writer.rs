//! The thread that writes the log, with one sync for all waiting batches (group commit).
//!
//! Invariants:
//!
//! - Completions come in order. Each one covers all earlier batches.
//! - A failure is reported once. After it, nothing is written or reported.

use super::log_engine::{Batch, LogEngine};
use super::log_error::LogError;
use crate::clock;
use crate::observe::SharedHistogram;
use crema_core::MonoTime;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Maximum waiting batches. A node with a stuck disk serves its clients until the queue is full.
pub const MAX_QUEUED_BATCHES: usize = 64 * 1024;
/// Maximum bytes of waiting batches. An empty queue accepts a batch of any size.
pub const MAX_QUEUED_BYTES: usize = 64 << 20;
/// Maximum bytes written before a sync. One batch may exceed it.
pub const MAX_SYNC_BYTES: usize = 8 << 20;
/// So often, the writer deletes what checkpoints have made useless, and measures the free space.
const SHRINK_PERIOD: Duration = Duration::from_millis(200);

/// A batch was not accepted and is returned.
#[derive(Debug, thiserror::Error)]
pub enum SubmitError {
    /// The queue is full. Try again after a completion.
    #[error("the log's queue is full")]
    Full(Batch),
    /// The writer was closed or has reported a failure. Do not retry.
    #[error("the log is closed")]
    Closed(Batch),
}

/// Counters of the log.
#[derive(Debug, Default)]
pub struct LogStats {
    /// Syncs.
    pub syncs: AtomicU64,
    /// Batches written.
    pub batches: AtomicU64,
    /// Entries in them.
    pub entries: AtomicU64,
    /// About how many bytes they have.
    pub bytes: AtomicU64,
    /// Bytes that wait for the disk.
    pub waiting: AtomicUsize,
    /// Of each write with its sync.
    pub(crate) sync_times: SharedHistogram,
    longest_sync_nanos: AtomicU64,
    /// When the present write began, in monotonic time; 0 without one.
    writing_since: AtomicU64,
}

impl LogStats {
    /// The longest sync since the last call. One that has not ended counts, too.
    pub(crate) fn take_longest_sync(&self, now: MonoTime) -> Duration {
        let since = self.writing_since.load(Ordering::Relaxed);
        let present = if since == 0 { 0 } else { now.0.saturating_sub(since) };
        Duration::from_nanos(self.longest_sync_nanos.swap(0, Ordering::Relaxed).max(present))
    }
}

struct Job {
    batch: Batch,
    bytes: usize,
}

/// Writes batches in order. Dropping it writes the waiting ones first.
#[derive(Debug)]
pub struct LogWriter {
    queue: Option<Sender<Job>>,
    stats: Arc<LogStats>,
    thread: Option<JoinHandle<()>>,
}

impl LogWriter {
    /// Starts the thread. After each sync, it passes the number of the last durable batch to `done`, or once a failure.
    /// Stop the node then. `done` must not block for long.
    pub fn start(engine: LogEngine, done: impl Fn(Result<u64, String>) + Send + 'static) -> io::Result<LogWriter> {
        // `submit` keeps the limits. A bounded channel would allocate all its places at once.
        let (queue, jobs) = unbounded();
        let stats = Arc::new(LogStats::default());
        let mut worker = Worker { engine, jobs, stats: stats.clone() };
        let thread = std::thread::Builder::new().name("crema-log".into()).spawn(move || {
            let ended = catch_unwind(AssertUnwindSafe(|| worker.run(&done)));
            match ended {
                Ok(Ok(())) => {}
                Ok(Err(LogError::Stopped(why))) => done(Err(why)),
                Ok(Err(e)) => done(Err(e.to_string())),
                Err(_) => done(Err("the log thread panicked".into())),
            }
        })?;
        Ok(LogWriter { queue: Some(queue), stats, thread: Some(thread) })
    }

    /// Queues a batch, or returns it if the queue is full or closed.
    pub fn submit(&self, batch: Batch) -> Result<(), SubmitError> {
        self.submit_within(batch, MAX_QUEUED_BYTES, MAX_QUEUED_BATCHES)
    }

    /// The same with twice the limits, for the last batches of a node that has found its disk full.
    pub fn submit_extra(&self, batch: Batch) -> Result<(), SubmitError> {
        self.submit_within(batch, 2 * MAX_QUEUED_BYTES, 2 * MAX_QUEUED_BATCHES)
    }

    fn submit_within(&self, batch: Batch, max_bytes: usize, max_batches: usize) -> Result<(), SubmitError> {
        let Some(queue) = &self.queue else { return Err(SubmitError::Closed(batch)) };
        let bytes: usize = 64 + batch.writes.iter().map(|w| w.approximate_bytes()).sum::<usize>();
        let before = self.stats.waiting.fetch_add(bytes, Ordering::Relaxed);
        if before > 0 && before + bytes > max_bytes || queue.len() >= max_batches {
            self.stats.waiting.fetch_sub(bytes, Ordering::Relaxed);
            return Err(SubmitError::Full(batch));
        }
        queue.send(Job { batch, bytes }).map_err(|e| {
            self.stats.waiting.fetch_sub(bytes, Ordering::Relaxed);
            SubmitError::Closed(e.0.batch)
        })
    }

    /// The counters.
    pub fn stats(&self) -> &Arc<LogStats> {
        &self.stats
    }

    /// Writes all waiting batches, then closes the log.
    pub fn close(mut self) {
        self.end();
    }

    fn end(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            // The thread has already reported a panic.
            let _ = thread.join();
        }
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        self.end();
    }
}

struct Worker {
    engine: LogEngine,
    jobs: Receiver<Job>,
    stats: Arc<LogStats>,
}

impl Worker {
    fn run(&mut self, done: &impl Fn(Result<u64, String>)) -> Result<(), LogError> {
        let mut shrunk_at = clock::mono();
        loop {
            if clock::mono().since(shrunk_at) >= SHRINK_PERIOD {
                self.engine.shrink()?;
                shrunk_at = clock::mono();
            }
            let first = match self.jobs.recv_timeout(SHRINK_PERIOD) {
                Ok(first) => first,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            let mut bytes = first.bytes;
            let mut batches = vec![first.batch];
            while bytes < MAX_SYNC_BYTES
                && let Ok(job) = self.jobs.try_recv()
            {
                bytes += job.bytes;
                batches.push(job.batch);
            }
            let began = clock::mono();
            self.stats.writing_since.store(began.0, Ordering::Relaxed);
            let written = self.engine.write(&batches);
            self.stats.writing_since.store(0, Ordering::Relaxed);
            self.stats.waiting.fetch_sub(bytes, Ordering::Relaxed);
            written?;
            self.count(&batches, bytes, clock::mono().since(began).as_nanos() as u64);
            done(Ok(batches.last().map_or(0, |b| b.number)));
            self.engine.trim()?;
        }
    }

    fn count(&self, batches: &[Batch], bytes: usize, nanos: u64) {
        // A batch without writes needs no sync.
        let written = batches.iter().filter(|batch| !batch.writes.is_empty());
        let entries = written.clone().flat_map(|batch| &batch.writes).map(|w| w.entries.len() as u64).sum();
        let written = written.count() as u64;
        if written == 0 {
            return;
        }
        self.stats.syncs.fetch_add(1, Ordering::Relaxed);
        self.stats.sync_times.add(nanos, 1);
        self.stats.longest_sync_nanos.fetch_max(nanos, Ordering::Relaxed);
        self.stats.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.stats.batches.fetch_add(written, Ordering::Relaxed);
        self.stats.entries.fetch_add(entries, Ordering::Relaxed);
    }
}
