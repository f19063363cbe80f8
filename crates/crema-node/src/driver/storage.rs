//! Opens the data directory and runs the threads that write to it.
//!
//! ```text
//!   start:   data dir -> identity -> log -> DataOnDisk, for the restart of the host
//!
//!   driver --batch--> LogWriter (one write and one sync for all queued batches) --durable up to n--> driver
//!          --chunk--> checkpoint thread (one file per replica) ----------------------CheckpointWritten--> driver
//! ```
//!
//! `docs/design/damage.md` describes what happens after damage.
//!
//! The driver waits only while the queue of the log writer is full, never for a sync. The log writer never waits for
//! the driver. The checkpoint thread may, so the driver never waits for that thread.
//!
//! A failed write stops the node: the file contents are unknown, and a second fsync may not report the error again. On a
//! full disk, the log waits for room, and a checkpoint is deleted.

use crate::clock;
use crate::disk::checkpoint::{self, CheckpointError, CheckpointWriter};
use crate::disk::{
    Batch, CheckpointId, DataDir, DirError, Identity, LogEngine, LogError, LogOptions, LogStats, LogWriter, Mode,
    SpaceMeter, SubmitError, space,
};
use crate::driver::data_on_disk::DataOnDisk;
use crate::driver::{Input, Inputs};
use crema_core::{NodeId, ReplicaId};
use crema_shard::host::DISK_TIMEOUT;
use crema_shard::{CheckpointChange, CheckpointWrite, DiskSpace, PersistBatch};
use crossbeam::channel::{Receiver, Sender, unbounded};
use std::collections::{HashMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

/// A small disk has smaller segments than usual: this part of it, but at least [`LEAST_SEGMENT_BYTES`].
const SEGMENT_PARTS: u64 = 32;
const LEAST_SEGMENT_BYTES: u64 = 256 * 1024;
const QUEUE_WAIT: Duration = Duration::from_micros(200);

/// An open data directory.
#[derive(Debug)]
pub struct Opened {
    dir: DataDir,
    engine: LogEngine,
    stored: Option<DataOnDisk>,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The operator must act.
    #[error("{0}")]
    Directory(#[from] DirError),
    /// The disk failed.
    #[error("the data directory {path} cannot be used: {reason}")]
    Disk {
        /// The directory.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
}

impl Opened {
    /// Opens or creates the data directory and checks its log, which can take minutes. `log_bytes` is the setting
    /// `checkpoint_log_bytes`.
    ///
    /// Damage is logged and is not an error. If the log is damaged, `draw` returns the node's new incarnation.
    pub fn open(
        path: &Path,
        node: NodeId,
        cluster: &str,
        log_bytes: u64,
        draw: impl Fn() -> Result<u128, String>,
    ) -> Result<Opened, StorageError> {
        let disk = |reason: String| StorageError::Disk { path: path.to_owned(), reason };
        let (mut dir, _) = DataDir::open(path, node.0, cluster, Mode::Durable)?;
        let of_disk = space::measure(path).map_or(u64::MAX, |space| space.size / SEGMENT_PARTS);
        let segment_bytes =
            LogOptions::default().segment_bytes.min(of_disk.min(log_bytes / 2).max(LEAST_SEGMENT_BYTES));
        let options = LogOptions { segment_bytes, spare_bytes: 2 * segment_bytes };
        let missing = || disk("it contains no log".to_owned());
        let (log, checkpoints) = (dir.log_dir().ok_or_else(missing)?, dir.checkpoint_dir().ok_or_else(missing)?);
        let failed = |e: LogError| disk(e.to_string());
        let (engine, recovered) = match LogEngine::open(&log, options) {
            Err(e) if e.is_lost() => {
                let why = e.to_string();
                tracing::error!(
                    path = %path.display(), %why,
                    "this node's log is damaged: the node gets a new incarnation, and its replicas are replaced"
                );
                // Must come first: the log may lack votes of the old incarnation.
                dir.end_incarnation(draw().map_err(disk)?)?;
                match LogEngine::salvage(&log, options, &why) {
                    Err(e) if e.is_lost() => {
                        tracing::error!(
                            path = %path.display(), why = %e,
                            "the damaged log is unreadable: the node starts with an empty log"
                        );
                        dir.start_empty(draw().map_err(disk)?)?;
                        LogEngine::open(&log, options).map_err(failed)?
                    }
                    salvaged => salvaged.map_err(failed)?,
                }
            }
            opened => opened.map_err(failed)?,
        };
        let stored = Some(DataOnDisk::open(checkpoints, recovered).map_err(disk)?);
        Ok(Opened { dir, engine, stored })
    }

    /// The data on disk. Read it before [`Opened::start`].
    pub fn take_stored(&mut self) -> Option<DataOnDisk> {
        self.stored.take()
    }

    /// The node's identity.
    pub fn identity(&self) -> Identity {
        self.dir.identity()
    }

    /// Starts the disk threads, which report to the driver through `inputs`.
    ///
    /// # Errors
    /// The system cannot start a thread.
    pub fn start(mut self, inputs: Inputs) -> Result<(Storage, Arc<Mutex<DataDir>>), String> {
        let dir = self.dir.checkpoint_dir().ok_or("the data directory has no checkpoints")?;
        let shared = Arc::new(Shared::default());
        let (results, wake) = (shared.clone(), inputs.clone());
        let done = move |result: Result<u64, String>| {
            match result {
                Ok(number) => results.durable.store(number, Ordering::Release),
                Err(why) => results.fail(format!("the log cannot be written: {why}")),
            }
            // If the channel is full, the driver is awake and checks the results in each round.
            let _ = wake.try_send(Input::StorageUpdated);
        };
        let wake = inputs.clone();
        let meter = Arc::new(SpaceMeter::new(dir.clone(), move || _ = wake.try_send(Input::StorageUpdated)));
        self.engine.set_meter(meter.clone());
        let log = LogWriter::start(self.engine, done).map_err(|e| e.to_string())?;
        let (checkpoints, jobs) = unbounded();
        let worker =
            CheckpointThread { dir, files: HashMap::new(), shared: shared.clone(), meter: meter.clone(), inputs };
        let thread = std::thread::Builder::new()
            .name("crema-checkpoints".to_owned())
            .spawn(move || worker.run(&jobs))
            .map_err(|e| e.to_string())?;
        let storage = Storage {
            log: Some(log),
            checkpoints: Some(checkpoints),
            thread: Some(thread),
            shared,
            meter,
            reported: 0,
            new_checkpoints: VecDeque::new(),
            removed_replicas: VecDeque::new(),
        };
        Ok((storage, Arc::new(Mutex::new(self.dir))))
    }
}

#[derive(Debug, Default)]
struct Shared {
    /// The last durable batch.
    durable: AtomicU64,
    failure: Mutex<Option<String>>,
}

impl Shared {
    /// Only the first failure counts.
    fn fail(&self, why: String) {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(why);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Updates {
    /// Batches up to this number are durable. `None` if unchanged.
    pub durable: Option<u64>,
    /// `None` if unchanged.
    pub space: Option<DiskSpace>,
    pub failure: Option<String>,
}

/// Queues writes for the disk threads.
#[derive(Debug)]
pub struct Storage {
    log: Option<LogWriter>,
    checkpoints: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
    shared: Arc<Shared>,
    meter: Arc<SpaceMeter>,
    reported: u64,
    /// Once the batch is durable, older checkpoints of the replica can be deleted.
    new_checkpoints: VecDeque<(u64, CheckpointId)>,
    /// Once the batch is durable, all checkpoints of the replica can be deleted.
    removed_replicas: VecDeque<(u64, u64)>,
}

enum Job {
    Change(CheckpointChange),
    DeleteOlder(CheckpointId),
    DeleteAll(u64),
}

impl Storage {
    /// The log's metrics. `None` after [`Storage::give_up`].
    pub(crate) fn log_stats(&self) -> Option<Arc<LogStats>> {
        self.log.as_ref().map(|log| log.stats().clone())
    }

    /// Waits while the queue is full, up to [`DISK_TIMEOUT`]. Meanwhile the driver serves no requests.
    pub(crate) fn persist(&mut self, batch: PersistBatch) {
        let mut writes = Vec::with_capacity(batch.writes.len());
        for w in batch.writes {
            let replica = w.replica.0;
            if let Some(index) = w.state {
                self.new_checkpoints.push_back((batch.number, CheckpointId { replica, index }));
            }
            writes.push(crate::disk::LogWrite {
                replica,
                entries: w.entries,
                hard: w.hard,
                meta: w.record.map(|r| r.to_vec()),
                // A leader's snapshot replaces the log. Later entries were never committed: see `Recovered::new`.
                compact_to: w.compact_to.max(w.state.filter(|_| w.clear)),
                remove: w.remove,
                retire: w.retire,
            });
            if w.remove {
                self.removed_replicas.push_back((batch.number, replica));
            }
        }
        self.queue(Batch { number: batch.number, writes }, DISK_TIMEOUT);
    }

    fn queue(&mut self, mut batch: Batch, timeout: Duration) {
        let began = clock::mono();
        while let Some(log) = &self.log {
            // The host must learn of a full disk. Then it takes no further entries.
            match if self.meter.log_waits() { log.submit_extra(batch) } else { log.submit(batch) } {
                Ok(()) => return,
                Err(SubmitError::Full(back)) => batch = back,
                // The log writer reports its own failure.
                Err(SubmitError::Closed(_)) => return,
            }
            if clock::mono().since(began) >= timeout {
                return self.give_up();
            }
            std::thread::sleep(QUEUE_WAIT);
        }
    }

    /// Reports that the disk is stuck, and writes nothing more.
    pub(crate) fn give_up(&mut self) {
        self.shared.fail(format!("no write has finished for {DISK_TIMEOUT:?}"));
        // The threads are stuck: do not join them.
        if let Some(log) = self.log.take() {
            std::mem::forget(log);
        }
        self.thread = None;
    }

    /// Replicas wait for acknowledgements, so each has only a few chunks in this queue.
    pub(crate) fn change_checkpoint(&mut self, change: CheckpointChange) {
        if let Some(checkpoints) = &self.checkpoints {
            let _ = checkpoints.send(Job::Change(change));
        }
    }

    pub(crate) fn take_updates(&mut self) -> Updates {
        let mut updates = Updates { space: self.meter.take_change(), ..Updates::default() };
        let durable = self.shared.durable.load(Ordering::Acquire);
        if durable > self.reported {
            self.reported = durable;
            updates.durable = Some(durable);
            while let Some((_, replica)) = self.removed_replicas.front().copied().filter(|(n, _)| *n <= durable) {
                self.removed_replicas.pop_front();
                if let Some(checkpoints) = &self.checkpoints {
                    let _ = checkpoints.send(Job::DeleteAll(replica));
                }
            }
            while let Some((_, id)) = self.new_checkpoints.front().copied().filter(|(n, _)| *n <= durable) {
                self.new_checkpoints.pop_front();
                if let Some(checkpoints) = &self.checkpoints {
                    let _ = checkpoints.send(Job::DeleteOlder(id));
                }
            }
        }
        if let Ok(mut failure) = self.shared.failure.try_lock() {
            updates.failure = failure.take();
        }
        updates
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.meter.stop_waiting();
        // Writes and syncs all queued batches.
        if let Some(log) = self.log.take() {
            log.close();
        }
        self.checkpoints = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct CheckpointThread {
    dir: PathBuf,
    files: HashMap<ReplicaId, (u64, CheckpointWriter)>,
    shared: Arc<Shared>,
    meter: Arc<SpaceMeter>,
    inputs: Inputs,
}

impl CheckpointThread {
    fn run(mut self, jobs: &Receiver<Job>) {
        for job in jobs {
            let done = match job {
                Job::Change(CheckpointChange::Write(w)) => self.take_chunk(&w).map(Some),
                Job::Change(CheckpointChange::Discard { replica, after }) => {
                    // Dropping an unfinished writer deletes its file.
                    self.files.remove(&replica);
                    checkpoint::keep_until(&self.dir, CheckpointId { replica: replica.0, index: after }).map(|()| None)
                }
                Job::DeleteOlder(id) => checkpoint::keep_from(&self.dir, id).map(|()| None),
                Job::DeleteAll(replica) => {
                    self.files.remove(&ReplicaId(replica));
                    checkpoint::remove_replica(&self.dir, replica).map(|()| None)
                }
            };
            match done {
                Ok(None) => _ = self.meter.measure(),
                Ok(Some(report)) => {
                    if self.inputs.send(report).is_err() {
                        return;
                    }
                }
                Err(e) => {
                    self.shared.fail(format!("a checkpoint cannot be written: {e}"));
                    let _ = self.inputs.try_send(Input::StorageUpdated);
                    return;
                }
            }
        }
    }

    /// Returns the report for the host.
    fn take_chunk(&mut self, w: &CheckpointWrite) -> Result<Input, CheckpointError> {
        let CheckpointWrite { shard, replica, file, seq, .. } = *w;
        match self.meter.measure().fits_chunk(w.chunk.len() as u64).then(|| self.write(w)) {
            Some(Ok(true)) => return Ok(Input::CheckpointWritten { shard, replica, file, seq }),
            Some(Err(CheckpointError::Io { source, .. })) if space::is_no_room(&source) => {}
            Some(Err(error)) => return Err(error),
            Some(Ok(false)) | None => {}
        }
        self.files.retain(|of, (number, _)| (*of, *number) != (replica, file));
        self.meter.measure();
        Ok(Input::CheckpointDropped { shard, replica, file })
    }

    /// Returns whether the file still exists.
    fn write(&mut self, w: &CheckpointWrite) -> Result<bool, CheckpointError> {
        if w.seq == 0 {
            let writer = CheckpointWriter::create(&self.dir, w.replica.0, w.index)?;
            self.files.insert(w.replica, (w.file, writer));
        }
        let Some((_, writer)) = self.files.get_mut(&w.replica).filter(|(file, _)| *file == w.file) else {
            return Ok(false);
        };
        writer.chunk(&w.chunk)?;
        if w.last
            && let Some((_, writer)) = self.files.remove(&w.replica)
        {
            writer.finish()?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crossbeam::channel::bounded;

    #[test]
    fn discarding_deletes_only_the_later_and_the_unfinished_files_of_its_replica() {
        let dir = tempfile::tempdir().unwrap();
        let write = |replica, index, last| {
            let (shard, replica, chunk) = (crema_core::ShardId(0), ReplicaId(replica), "state".into());
            CheckpointChange::Write(CheckpointWrite { shard, replica, file: index, index, seq: 0, chunk, last })
        };
        let ((jobs, queue), (inputs, reports)) = (unbounded(), crate::driver::input_channel());
        let meter = Arc::new(SpaceMeter::new(dir.path().into(), || {}));
        let worker =
            CheckpointThread { dir: dir.path().into(), files: HashMap::new(), shared: Arc::default(), meter, inputs };
        std::thread::spawn(move || worker.run(&queue));
        let discard = CheckpointChange::Discard { replica: ReplicaId(1), after: 5 };
        let before = [write(1, 3, true), write(1, 5, true), write(1, 7, true), write(2, 7, true), write(1, 9, false)];
        before
            .into_iter()
            .chain([discard, write(3, 1, true)])
            .for_each(|change| jobs.send(Job::Change(change)).unwrap());
        assert_eq!(reports.iter().take(6).count(), 6);
        let mut names = Vec::from_iter(dir.path().read_dir().unwrap().map(|file| file.unwrap().file_name()));
        names.sort();
        assert_eq!(names, ["1-3.ckpt", "1-5.ckpt", "2-7.ckpt", "3-1.ckpt"]);
    }

    #[test]
    fn a_stuck_disk_stops_the_node_and_no_later_batch_becomes_durable() {
        let dir = tempfile::tempdir().unwrap();
        LogEngine::create(dir.path()).unwrap();
        let (engine, _) = LogEngine::open(dir.path(), LogOptions::default()).unwrap();
        let shared = Arc::new(Shared::default());
        let (go, gate) = bounded::<()>(0);
        let (written, batches) = unbounded();
        let results = shared.clone();
        // The writer blocks after its first batch until `go` is dropped.
        let done = move |result: Result<u64, String>| {
            let number = result.unwrap();
            written.send(number).unwrap();
            let _ = gate.recv();
            results.durable.store(number, Ordering::Release);
        };
        let log = LogWriter::start(engine, done).unwrap();
        let log = Some(log);
        let mut storage = Storage {
            log,
            checkpoints: None,
            thread: None,
            shared: shared.clone(),
            meter: Arc::new(SpaceMeter::new(dir.path().into(), || {})),
            reported: 0,
            new_checkpoints: VecDeque::new(),
            removed_replicas: VecDeque::new(),
        };
        let batch = |number| Batch { number, writes: Vec::new() };
        let mut lost = None;
        for number in 1.. {
            storage.queue(batch(number), Duration::ZERO);
            if storage.log.is_none() {
                lost = Some(number);
                break;
            }
        }
        let lost = lost.expect("the queue is bounded");
        let why = storage.take_updates().failure.expect("a failure");
        assert!(why.contains("no write has finished"), "{why}");
        storage.queue(batch(lost + 1), Duration::ZERO);
        // Must return although the writer is stuck.
        drop(storage);
        drop(go);
        let last = batches.iter().inspect(|number| assert!(*number < lost)).find(|number| *number == lost - 1);
        assert!(last.is_some(), "all batches queued before are written");
    }
}
