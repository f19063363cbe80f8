//! The Raft log of all replicas of a node, in segments.
//!
//! ```text
//!   write:    batches -> buffer -> the newest segment -> sync -> marker -> durable
//!   trim:     oldest segment: copy what is still needed to the newest one, then delete it
//!   recover:  segments, newest first -> the state of each replica -> the entries that it must have
//! ```
//!
//! Invariants:
//!
//! - A segment is only appended to, and only by the process that created it.
//! - The newest segment starts with the state of each replica. Older ones are only needed for their entries.
//! - A segment is deleted only when all copies of its needed entries are durable.
//!
//! `docs/design/storage.md` describes the rules of recovery, and `segment.rs` the format.

use super::marker::{self, Marker};
use super::segment::{self, Found, Head, State, fingerprint};
use super::{create_dir, create_file, open, sync_dir};
use bytes::Bytes;
use raft::eraftpb::{Entry, HardState};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Maximum bytes of `meta`.
pub const MAX_META_BYTES: usize = 9 * 1024 * 1024;
/// Each segment starts with a write of this id, so that it is never empty.
const RESERVED: u64 = u64::MAX;
/// A larger buffer is freed after its write.
const MAX_SPARE_BUFFER_BYTES: usize = 1 << 20;
const SUFFIX: &str = ".log";

/// Changes of one replica, stored completely or not at all.
#[derive(Clone, Debug, Default)]
pub struct LogWrite {
    /// The replica's id. Never reuse it after `remove`. `u64::MAX` is reserved.
    pub replica: u64,
    /// Consecutive entries that join the log. They replace all entries from their first index on. A new log starts
    /// after `compact_to`, or at 1.
    pub entries: Vec<Entry>,
    /// If changed. `commit` must not exceed the last index after this write.
    pub hard: Option<HardState>,
    /// Opaque data, at most [`MAX_META_BYTES`].
    pub meta: Option<Vec<u8>>,
    /// Deletes entries up to this index. Beyond the last index, the log becomes empty and continues after it, as after
    /// a snapshot. Lower values than before have no effect.
    pub compact_to: Option<u64>,
    /// Deletes the replica. All other fields must be empty.
    pub remove: bool,
    /// Marks the replica as [retired](RecoveredReplica::retired).
    pub retire: bool,
}

impl LogWrite {
    /// Approximate size on disk and in a queue.
    pub fn approximate_bytes(&self) -> usize {
        let entries: usize = self.entries.iter().map(|e| e.data.len() + e.context.len() + 32).sum();
        entries + self.meta.as_ref().map_or(0, Vec::len) + 128
    }
}

/// Writes that become durable together.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// Ascending, chosen by the caller.
    pub number: u64,
    /// The writes.
    pub writes: Vec<LogWrite>,
}

/// The recovered log of one replica.
#[derive(Clone, Debug, PartialEq)]
pub struct RecoveredReplica {
    /// The replica's id.
    pub id: u64,
    /// The last `meta`, or empty.
    pub meta: Vec<u8>,
    /// The last hard state, or zeros.
    pub hard: HardState,
    /// Index of the last compacted entry, or zero. `entries` starts after it.
    pub compacted_to: u64,
    /// The remaining entries, without gaps.
    pub entries: Vec<Entry>,
    /// Why the replica is retired: a vote or entries may be missing. Later openings return it too.
    pub retired: Option<String>,
}

impl RecoveredReplica {
    /// Index of the last entry, or of the last compacted one.
    pub fn last_index(&self) -> u64 {
        self.compacted_to + self.entries.len() as u64
    }
}

/// Sizes of the log in bytes.
#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// At this size, a new segment starts. The states at the start of a segment do not count. Default 16 MiB.
    pub segment_bytes: u64,
    /// The log can have this size beside twice the entries that are needed. Above it, the entries of old segments are
    /// copied. Default 256 MiB.
    pub spare_bytes: u64,
}

impl Default for LogOptions {
    fn default() -> Self {
        LogOptions { segment_bytes: 16 << 20, spare_bytes: 256 << 20 }
    }
}

/// Why the log cannot be opened or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The log was deleted or lost.
    #[error("the log in {dir} is missing: it was deleted or lost")]
    Missing {
        /// Its directory.
        dir: PathBuf,
    },
    /// Durable writes are missing.
    #[error("the end of the log is missing: {synced} writes were synced, but only {recovered} were found")]
    LostTail {
        /// The last synced sequence number, or a lower bound.
        synced: u64,
        /// The last sequence number found.
        recovered: u64,
    },
    /// The log is unreadable or inconsistent.
    #[error("the log is damaged: {0}")]
    Corrupt(String),
    /// The disk or the file system failed.
    #[error("cannot access the log: {0}")]
    Io(String),
    /// An invalid write: a bug in this program.
    #[error("invalid write to the log: {0}")]
    BadWrite(String),
    /// A write or sync failed and may be incomplete. Stop the node.
    #[error("the log has stopped: {0}")]
    Stopped(String),
}

impl LogError {
    /// Whether votes or acknowledged entries may be missing. Then end the incarnation, and use [`LogEngine::salvage`]
    /// or an empty log.
    pub fn is_lost(&self) -> bool {
        matches!(self, LogError::Missing { .. } | LogError::LostTail { .. } | LogError::Corrupt(_))
    }

    fn io(what: impl std::fmt::Display, e: &io::Error) -> Self {
        LogError::Io(format!("{what}: {e}"))
    }
}

/// A file of the log.
#[derive(Clone, Copy, Debug)]
struct Segment {
    /// Its name.
    first_write: u64,
    bytes: u64,
}

/// Entries of one replica in one segment: from this index to the next place.
#[derive(Clone, Copy, Debug)]
struct Place {
    first: u64,
    /// The segment's first write.
    segment: u64,
    /// The last write with some of these entries.
    last_write: u64,
    /// Approximate bytes of the entries.
    bytes: u64,
}

#[derive(Debug, Default)]
struct Replica {
    state: State,
    meta: Bytes,
    last_write: u64,
    /// The last write with entries that are no copies.
    entries_at: u64,
    /// Where the entries after `state.compacted` are, in ascending order.
    places: Vec<Place>,
}

impl Replica {
    fn compact(&mut self, to: u64) {
        self.state.compacted = to.max(self.state.compacted);
        self.state.last = self.state.last.max(to);
        let next = self.state.compacted + 1;
        let gone = self.places.partition_point(|p| p.first <= next).saturating_sub(1);
        self.places.drain(..gone);
        if next > self.state.last {
            self.places.clear();
        }
    }

    /// The entries from `new.first` to `last` replace all from `new.first` on.
    fn append(&mut self, new: Place, last: u64) {
        self.places.truncate(self.places.partition_point(|p| p.first < new.first));
        self.add_place(new);
        self.state.last = last;
    }

    fn add_place(&mut self, new: Place) {
        match self.places.last_mut().filter(|p| p.segment == new.segment) {
            Some(place) => {
                place.last_write = place.last_write.max(new.last_write);
                place.bytes += new.bytes;
            }
            None => self.places.push(new),
        }
    }

    fn place_of(&self, index: u64) -> Option<&Place> {
        let place = self.places.partition_point(|p| p.first <= index).checked_sub(1)?;
        (self.state.compacted < index && index <= self.state.last).then(|| &self.places[place])
    }
}

/// An open log with one writer.
pub struct LogEngine {
    dir: PathBuf,
    options: LogOptions,
    marker: Marker,
    replicas: HashMap<u64, Replica>,
    /// Oldest first. The last one is open.
    segments: VecDeque<Segment>,
    file: File,
    /// The end of the last segment, not written yet.
    buffer: Vec<u8>,
    /// Size of the states at the start of the last segment.
    states_bytes: u64,
    last_write: u64,
    synced: u64,
    /// See [`fingerprint`].
    fingerprint: u64,
    /// Bytes of new writes since old segments were trimmed last.
    since_trim: u64,
    stopped: Option<String>,
    #[cfg(test)]
    pub(super) faults: std::sync::Arc<super::testing::Faults>,
}

impl std::fmt::Debug for LogEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogEngine")
            .field("last_write", &self.last_write)
            .field("replicas", &self.replicas.len())
            .finish()
    }
}

impl LogEngine {
    /// Creates an empty log. [`LogEngine::open`] never does, because a missing log means lost data.
    pub fn create(dir: &Path) -> io::Result<()> {
        create_dir(dir)?;
        Marker::create(dir)
    }

    /// Opens the log. Returns all durable data, except of retired replicas.
    ///
    /// # Errors
    /// See [`LogError::is_lost`]. Later openings refuse such a log too.
    pub fn open(dir: &Path, options: LogOptions) -> Result<(LogEngine, Vec<RecoveredReplica>), LogError> {
        Self::open_as(dir, options, None)
    }

    /// Opens a log that [`LogEngine::open`] refuses for the reason `why`, and retires every replica.
    ///
    /// End the incarnation first, because later openings accept this log.
    pub fn salvage(dir: &Path, options: LogOptions, why: &str) -> Result<(LogEngine, Vec<RecoveredReplica>), LogError> {
        Self::open_as(dir, options, Some(why))
    }

    fn open_as(
        dir: &Path,
        options: LogOptions,
        salvage_reason: Option<&str>,
    ) -> Result<(LogEngine, Vec<RecoveredReplica>), LogError> {
        let io = |e: io::Error| LogError::io("the file `synced`", &e);
        let (marker, marked) = match Marker::open(dir).map_err(io)? {
            marker::Found::At(marker, number) => (marker, number),
            marker::Found::Missing => return Err(LogError::Missing { dir: dir.into() }),
            marker::Found::Damaged if salvage_reason.is_some() => {
                Marker::create(dir).map_err(io)?;
                return Self::open_as(dir, options, salvage_reason);
            }
            marker::Found::Damaged => return Err(LogError::Corrupt("the file `synced` is damaged".into())),
        };
        let mut recovery = Recovery::read(dir, marked)?;
        if salvage_reason.is_none() {
            recovery.check()?;
        }
        let (mut recovered, mut replicas, mut combined) = (Vec::new(), HashMap::new(), 0);
        for (id, reader) in recovery.replicas {
            let Some((found, replica)) = reader.finish(id, salvage_reason)? else { continue };
            combined ^= fingerprint(id, replica.last_write);
            replicas.insert(id, replica);
            recovered.push(found);
        }
        let last_write = recovery.end.max(recovery.synced);
        let mut segments = recovery.segments;
        // A segment without a durable write is created again.
        segments.retain(|segment| segment.first_write <= last_write);
        let mut engine = LogEngine {
            dir: dir.into(),
            options,
            marker,
            replicas,
            segments,
            file: create_segment(dir, last_write + 1)?,
            buffer: Vec::new(),
            states_bytes: 0,
            last_write,
            synced: last_write,
            fingerprint: combined,
            since_trim: options.segment_bytes,
            stopped: None,
            #[cfg(test)]
            faults: std::sync::Arc::default(),
        };
        engine.begin_segment();
        // Now a later opening cannot forget what is missing.
        engine.sync().map_err(|e| LogError::Io(e.to_string()))?;
        engine.marker.sync().map_err(io)?;
        // Each opening adds a segment. A node that always ends before its first write must not fill the disk.
        let trimmed = engine.try_trim().and_then(|()| if engine.buffer.is_empty() { Ok(()) } else { engine.sync() });
        trimmed.map_err(|e| LogError::Io(e.to_string()))?;
        Ok((engine, recovered))
    }

    /// Writes all batches and syncs once. On success, all are durable.
    ///
    /// After an error, parts may exist, and each later call returns [`LogError::Stopped`].
    pub fn write(&mut self, batches: &[Batch]) -> Result<(), LogError> {
        self.unless_stopped(|log| {
            let before = log.buffer.len();
            batches.iter().flat_map(|b| &b.writes).try_for_each(|write| log.add(write))?;
            log.since_trim += (log.buffer.len() - before) as u64;
            // A batch without writes needs no sync.
            if log.buffer.len() == before { Ok(()) } else { log.sync() }
        })
    }

    /// Starts a new segment if necessary, and deletes old ones. Call it after each write.
    pub fn trim(&mut self) -> Result<(), LogError> {
        self.unless_stopped(LogEngine::try_trim)
    }

    fn unless_stopped(&mut self, f: impl FnOnce(&mut Self) -> Result<(), LogError>) -> Result<(), LogError> {
        if let Some(why) = &self.stopped {
            return Err(LogError::Stopped(why.clone()));
        }
        let result = f(self);
        self.stopped = result.as_ref().err().map(LogError::to_string);
        result
    }

    fn add(&mut self, write: &LogWrite) -> Result<(), LogError> {
        let id = write.replica;
        let bad = |what: String| Err(LogError::BadWrite(format!("replica {id}: {what}")));
        if id == RESERVED {
            return bad("this id is reserved".into());
        }
        if write.remove {
            if !write.entries.is_empty() || write.hard.is_some() || write.meta.is_some() || write.compact_to.is_some() {
                return bad("a removed replica must not be written".into());
            }
            if let Some(gone) = self.replicas.remove(&id) {
                self.fingerprint ^= fingerprint(id, gone.last_write);
                self.append(id, Head::default(), &[]);
            }
            return Ok(());
        }
        let segment = self.newest_segment().first_write;
        let replica = self.replicas.entry(id).or_default();
        if let (Some(first), Some(to)) = (write.entries.first(), write.compact_to)
            && to > replica.state.last
            && first.index == to + 1
        {
            replica.compact(to);
        }
        if let [first, .., last] | [first @ last] = &write.entries[..] {
            let State { compacted, last: end, .. } = replica.state;
            if first.index <= compacted || first.index > end + 1 {
                return bad(format!("entries from {} on do not join the log of {compacted}+1..={end}", first.index));
            }
            if let Some(w) = write.entries.windows(2).find(|w| w[0].index + 1 != w[1].index) {
                return bad(format!("entry {} follows entry {}", w[1].index, w[0].index));
            }
            let (last_write, bytes) = (self.last_write + 1, write.approximate_bytes() as u64);
            replica.append(Place { first: first.index, segment, last_write, bytes }, last.index);
        }
        replica.compact(write.compact_to.unwrap_or(0));
        if write.retire {
            replica.state.retired.get_or_insert_with(|| "its disk went back in time".to_owned());
        }
        if let Some(hard) = &write.hard {
            (replica.state.term, replica.state.vote, replica.state.commit) = (hard.term, hard.vote, hard.commit);
        }
        let State { commit, last, .. } = replica.state;
        if commit > last {
            return bad(format!("commit index {commit} is beyond the last index {last}"));
        }
        if let Some(meta) = &write.meta {
            if meta.len() > MAX_META_BYTES {
                return bad(format!("meta has {} bytes, but at most {MAX_META_BYTES} are allowed", meta.len()));
            }
            replica.meta = meta.clone().into();
        }
        self.put(id, write.meta.is_some(), &write.entries, false);
        Ok(())
    }

    /// Adds the replica's state to the buffer, with these entries.
    fn put(&mut self, id: u64, with_meta: bool, entries: &[Entry], copied: bool) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let number = self.last_write + 1;
        let previous_entries_at = replica.entries_at;
        if !entries.is_empty() && !copied {
            replica.entries_at = number;
        }
        if with_meta {
            replica.state.meta_at = number;
        }
        self.fingerprint ^= fingerprint(id, replica.last_write) ^ fingerprint(id, number);
        replica.last_write = number;
        let (state, meta) = (Some(replica.state.clone()), with_meta.then(|| replica.meta.clone()));
        self.append(id, Head { state, meta, previous_entries_at, copied, ..Head::default() }, entries);
    }

    fn append(&mut self, replica: u64, head: Head, entries: &[Entry]) {
        self.last_write += 1;
        let head = Head { replica, synced: self.synced, fingerprint: self.fingerprint, ..head };
        let (before, start) = (self.buffer.len(), self.newest_segment().bytes);
        segment::append(&mut self.buffer, start, self.last_write, head, entries);
        self.newest_segment().bytes += (self.buffer.len() - before) as u64;
    }

    fn newest_segment(&mut self) -> &mut Segment {
        self.segments.back_mut().expect("one is open")
    }

    /// Makes the buffer durable.
    fn sync(&mut self) -> Result<(), LogError> {
        let failed = |what: &str, e: io::Error| LogError::Stopped(format!("{what} the log failed: {e}"));
        #[cfg(test)]
        self.faults.write(&self.file, &self.buffer).map_err(|e| failed("writing", e))?;
        self.file.write_all(&self.buffer).map_err(|e| failed("writing", e))?;
        #[cfg(test)]
        self.faults.sync().map_err(|e| failed("syncing", e))?;
        // Never repeat a failed sync: the kernel may have dropped the data and would report success.
        self.file.sync_data().map_err(|e| failed("syncing", e))?;
        self.marker.record(self.last_write).map_err(|e| failed("writing the end of", e))?;
        self.synced = self.last_write;
        self.buffer.clear();
        self.buffer.shrink_to(MAX_SPARE_BUFFER_BYTES);
        Ok(())
    }

    /// Adds the state of each replica to the buffer.
    fn begin_segment(&mut self) {
        self.segments.push_back(Segment { first_write: self.last_write + 1, bytes: 0 });
        self.append(RESERVED, Head::default(), &[]);
        self.replica_ids().into_iter().for_each(|id| self.put(id, true, &[], false));
        self.states_bytes = self.newest_segment().bytes;
    }

    fn try_trim(&mut self) -> Result<(), LogError> {
        if !self.buffer.is_empty() {
            // States or copies are not durable yet.
            return Ok(());
        }
        if self.newest_segment().bytes >= self.states_bytes + self.options.segment_bytes {
            self.file = create_segment(&self.dir, self.last_write + 1)?;
            self.begin_segment();
            // The states in older segments are needed until the next sync.
            return Ok(());
        }
        if self.since_trim < self.options.segment_bytes / 2 {
            return Ok(());
        }
        self.since_trim = 0;
        let mut needed: BTreeMap<u64, u64> = BTreeMap::new();
        for place in self.replicas.values().flat_map(|r| &r.places) {
            *needed.entry(place.segment).or_default() += place.bytes;
        }
        while let [oldest, _, ..] = self.segments.make_contiguous()
            && !needed.contains_key(&oldest.first_write)
        {
            let path = path(&self.dir, oldest.first_write);
            // In order, so that no segment is missing between others after a crash.
            let deleted = std::fs::remove_file(&path).and_then(|()| sync_dir(&self.dir));
            deleted.map_err(|e| LogError::io(path.display(), &e))?;
            self.segments.pop_front();
        }
        // Each start creates a segment. Without a minimum, there could be many small ones.
        let used: u64 = self.segments.iter().map(|s| s.bytes.max(self.options.segment_bytes / 16)).sum();
        if used > self.options.spare_bytes + 2 * needed.values().sum::<u64>() { self.copy_oldest() } else { Ok(()) }
    }

    /// Copies all needed entries of the oldest segment to the newest one.
    fn copy_oldest(&mut self) -> Result<(), LogError> {
        let [Segment { first_write: oldest, .. }, next, ..] = *self.segments.make_contiguous() else { return Ok(()) };
        let path = path(&self.dir, oldest);
        let bytes = open::with_retry(|| std::fs::read(&path)).map_err(|e| LogError::io(path.display(), &e))?;
        let mut entries: BTreeMap<(u64, u64), Entry> = BTreeMap::new();
        let mut older: HashMap<u64, OlderWrites> = HashMap::new();
        for write in segment::parse(&bytes, oldest..next.first_write).iter().rev() {
            let id = write.head.replica;
            let Some(replica) = self.replicas.get(&id) else { continue };
            let older = older.entry(id).or_insert_with(|| {
                let here = replica.places.iter().filter(|p| p.segment == oldest);
                OlderWrites::new(here.map(|p| p.last_write).max().unwrap_or(0))
            });
            let valid_before = older.visit(write);
            write.for_each_entry(&bytes, |index, entry| {
                if index < valid_before && replica.place_of(index).is_some_and(|p| p.segment == oldest) {
                    entries.entry((id, index)).or_insert_with(entry);
                }
            });
        }
        let newest_segment = self.newest_segment().first_write;
        for id in self.replica_ids() {
            let Some(replica) = self.replicas.get_mut(&id) else { continue };
            let last = replica.state.last;
            let ends: Vec<u64> = replica.places.iter().skip(1).map(|p| p.first - 1).chain([last]).collect();
            let mut runs = Vec::new();
            for (place, end) in replica.places.iter_mut().zip(ends).filter(|(place, _)| place.segment == oldest) {
                runs.push(place.first.max(replica.state.compacted + 1)..=end);
                // Each run becomes one write.
                (place.segment, place.last_write) = (newest_segment, self.last_write + runs.len() as u64);
            }
            for run in runs {
                let run: Option<Vec<Entry>> = run.map(|index| entries.remove(&(id, index))).collect();
                let damaged =
                    || LogError::Corrupt(format!("{}: entries of replica {id} are unreadable", path.display()));
                self.put(id, false, &run.ok_or_else(damaged)?, true);
            }
        }
        Ok(())
    }

    /// In ascending order, so that the same writes always give the same files.
    fn replica_ids(&self) -> Vec<u64> {
        let mut ids: Vec<u64> = self.replicas.keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    /// Number of the last write. It is durable, unless the log has stopped.
    pub fn last_write(&self) -> u64 {
        self.last_write
    }
}

/// Decides which entries count while the writes of a replica are read from the newest to the oldest.
#[derive(Debug, Default)]
struct OlderWrites {
    /// Newer writes have replaced all entries from this index on.
    replaced_from: u64,
    /// The next write that must be there, or 0.
    expected: u64,
}

impl OlderWrites {
    fn new(expected: u64) -> OlderWrites {
        OlderWrites { replaced_from: u64::MAX, expected }
    }

    /// The entries of this write count up to the returned index, exclusive.
    fn visit(&mut self, write: &Found) -> u64 {
        if write.number < self.expected {
            // The expected write may have replaced any older entry. It was not deleted, because segments are deleted in
            // order.
            self.replaced_from = 0;
        }
        self.expected = write.head.previous_entries_at;
        let valid_before = self.replaced_from;
        if write.head.replaces() {
            self.replaced_from = valid_before.min(write.head.first);
        }
        valid_before
    }
}

/// A replica, read from its newest write to its oldest.
#[derive(Debug, Default)]
struct Reader {
    /// `None` if the replica was removed.
    state: Option<State>,
    last_write: u64,
    entries_at: u64,
    meta: Option<Bytes>,
    retired: Option<String>,
    /// The entries after the compacted ones, each with its segment and write.
    entries: Vec<Option<(Entry, u64, u64)>>,
    missing: usize,
    older: OlderWrites,
}

impl Reader {
    fn read(&mut self, segment: u64, bytes: &[u8], write: &Found) {
        let Found { number, head, .. } = write;
        if self.last_write == 0 {
            self.last_write = *number;
            self.state.clone_from(&head.state);
            self.entries_at = if head.replaces() { *number } else { head.previous_entries_at };
            self.older = OlderWrites::new(0);
            if let Some(state) = &self.state {
                self.missing = (state.last - state.compacted) as usize;
                self.entries = vec![None; self.missing];
            }
        }
        let Some(state) = &self.state else { return };
        if self.meta.is_none() && head.meta.is_some() {
            self.meta.clone_from(&head.meta);
            if *number != state.meta_at {
                self.retired.get_or_insert_with(|| format!("write {} is missing", state.meta_at));
            }
        }
        let valid_before = self.older.visit(write);
        if self.missing == 0 {
            return;
        }
        write.for_each_entry(bytes, |index, entry| {
            if index > state.compacted
                && index < valid_before
                && let Some(slot @ None) = self.entries.get_mut((index - state.compacted - 1) as usize)
            {
                *slot = Some((entry(), segment, *number));
                self.missing -= 1;
            }
        });
    }

    /// Returns `None` if the replica was removed.
    fn finish(self, id: u64, salvage_reason: Option<&str>) -> Result<Option<(RecoveredReplica, Replica)>, LogError> {
        let Some(mut state) = self.state else { return Ok(None) };
        if self.meta.is_none() && state.meta_at > 0 && salvage_reason.is_none() {
            return Err(LogError::Corrupt(format!("write {} of replica {id} is missing", state.meta_at)));
        }
        state.retired = state.retired.or(salvage_reason.map(str::to_owned)).or(self.retired);
        let entries: Vec<(Entry, u64, u64)> = self.entries.into_iter().map_while(|e| e).collect();
        let found = state.compacted + entries.len() as u64;
        if found < state.last {
            state.retired.get_or_insert_with(|| format!("entry {} cannot be read", found + 1));
            state.last = found;
            state.commit = state.commit.min(found);
        }
        let State { term, vote, commit, compacted, .. } = state;
        let mut replica = Replica { last_write: self.last_write, entries_at: self.entries_at, ..Replica::default() };
        for (entry, segment, write) in &entries {
            let bytes = (entry.data.len() + entry.context.len() + 32) as u64;
            replica.add_place(Place { first: entry.index, segment: *segment, last_write: *write, bytes });
        }
        let meta = self.meta.unwrap_or_default();
        let recovered = RecoveredReplica {
            id,
            meta: meta.to_vec(),
            hard: HardState { term, vote, commit, ..HardState::default() },
            compacted_to: compacted,
            entries: entries.into_iter().map(|(entry, ..)| entry).collect(),
            retired: state.retired.clone(),
        };
        (replica.state, replica.meta) = (state, meta);
        Ok(Some((recovered, replica)))
    }
}

/// All segments, read from the newest to the oldest.
#[derive(Default)]
struct Recovery {
    segments: VecDeque<Segment>,
    replicas: BTreeMap<u64, Reader>,
    /// The last write that counts.
    end: u64,
    /// Writes up to this one were durable.
    synced: u64,
    /// The last write found.
    last_found: u64,
    /// The fingerprint in it.
    fingerprint: u64,
}

impl Recovery {
    fn read(dir: &Path, marked: u64) -> Result<Recovery, LogError> {
        let mut recovery = Recovery { synced: marked, ..Recovery::default() };
        let threads = std::thread::available_parallelism().map_or(2, |n| n.get()).min(8);
        let newest_first: Vec<u64> = segments(dir)?.into_iter().rev().collect();
        let ends = std::iter::once(u64::MAX).chain(newest_first.iter().copied());
        let numbers: Vec<Range<u64>> = newest_first.iter().zip(ends).map(|(first, end)| *first..end).collect();
        let is_newest = |segment: u64| newest_first.first() == Some(&segment);
        // A few at a time, because memory may be scarce.
        for some in numbers.chunks(threads) {
            let read: Vec<_> = std::thread::scope(|scope| {
                let spawn = |n: &Range<u64>| {
                    let (numbers, is_newest) = (n.clone(), is_newest(n.start));
                    scope.spawn(move || read_segment(dir, numbers, is_newest))
                };
                let threads: Vec<_> = some.iter().map(spawn).collect();
                threads.into_iter().map(|thread| thread.join()).collect()
            });
            for (numbers, read) in some.iter().zip(read) {
                let (bytes, mut writes) = read.map_err(|_| LogError::Corrupt("a thread panicked".into()))??;
                let first_write = numbers.start;
                if is_newest(first_write) {
                    let durable_before = writes.iter().map(|w| w.head.synced).max().unwrap_or(0);
                    // A new segment starts when everything before it is durable.
                    recovery.synced = recovery.synced.max(durable_before).max(first_write - 1);
                    recovery.end = drop_incomplete_end(&mut writes, first_write, recovery.synced);
                }
                for write in writes.iter().rev() {
                    if recovery.last_found == 0 {
                        (recovery.last_found, recovery.fingerprint) = (write.number, write.head.fingerprint);
                    }
                    if write.head.replica != RESERVED {
                        recovery.replicas.entry(write.head.replica).or_default().read(first_write, &bytes, write);
                    }
                }
                recovery.segments.push_front(Segment { first_write, bytes: bytes.len() as u64 });
            }
        }
        Ok(recovery)
    }

    /// Fails if the newest state of a replica is missing.
    fn check(&mut self) -> Result<(), LogError> {
        if self.end < self.synced {
            return Err(LogError::LostTail { synced: self.synced, recovered: self.end });
        }
        let fingerprint_since = |first: u64| {
            let alive = self.replicas.iter().filter(|(_, found)| found.state.is_some() && found.last_write >= first);
            alive.fold(0, |all, (id, found)| all ^ fingerprint(*id, found.last_write))
        };
        // The last segment starts with the state of every replica. So a replica without a state there was removed. If a
        // crash interrupted this first part, older segments count too.
        let newest_segment = self.segments.back().map_or(0, |segment| segment.first_write);
        let complete = |first: &u64| (self.last_found, self.fingerprint) == (self.end, fingerprint_since(*first));
        let first = [newest_segment, 0].into_iter().find(complete);
        let first = first.ok_or_else(|| LogError::Corrupt("the last write of a replica is missing".into()))?;
        self.replicas.retain(|_, found| found.last_write >= first);
        Ok(())
    }
}

/// Drops the first incomplete write after `synced`, and all writes behind it. Returns the number of the last one left.
fn drop_incomplete_end(writes: &mut Vec<Found>, first_write: u64, synced: u64) -> u64 {
    let mut next = first_write;
    let incomplete = writes.iter().position(|w| {
        let follows = w.number == next;
        next = w.number + 1;
        w.number > synced && (!follows || w.is_damaged())
    });
    writes.truncate(incomplete.unwrap_or(writes.len()));
    writes.last().map_or(first_write - 1, |w| w.number)
}

fn path(dir: &Path, segment: u64) -> PathBuf {
    dir.join(format!("{segment}{SUFFIX}"))
}

fn create_segment(dir: &Path, first: u64) -> Result<File, LogError> {
    let path = path(dir, first);
    create_file(&path).and_then(|file| sync_dir(dir).map(|()| file)).map_err(|e| LogError::io(path.display(), &e))
}

/// The first write of each segment, in order.
fn segments(dir: &Path) -> Result<Vec<u64>, LogError> {
    let io = |e: io::Error| LogError::io(dir.display(), &e);
    let names: io::Result<Vec<_>> = std::fs::read_dir(dir).map_err(io)?.map(|entry| Ok(entry?.file_name())).collect();
    let number =
        |name: &std::ffi::OsString| name.to_str()?.strip_suffix(SUFFIX)?.parse().ok().filter(|first| *first > 0);
    let mut segments: Vec<u64> = names.map_err(io)?.iter().filter_map(number).collect();
    segments.sort_unstable();
    Ok(segments)
}

fn read_segment(dir: &Path, numbers: Range<u64>, is_newest: bool) -> Result<(Vec<u8>, Vec<Found>), LogError> {
    let path = path(dir, numbers.start);
    let read = || {
        let file = File::open(&path)?;
        if is_newest {
            // Now its writes count as durable. After a failed sync, the page cache may differ from the disk.
            file.sync_data()?;
            #[cfg(any(target_os = "linux", target_os = "android"))]
            let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
        }
        std::fs::read(&path)
    };
    let bytes = read().map_err(|e| LogError::io(path.display(), &e))?;
    let writes = segment::parse(&bytes, numbers);
    Ok((bytes, writes))
}
