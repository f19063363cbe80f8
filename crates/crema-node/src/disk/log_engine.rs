//! The Raft log of all replicas of a node, in segments.
//!
//! ```text
//!   write:    batches -> buffer -> the newest segment -> sync -> marker -> durable
//!   trim:     oldest segment: copy what is still needed to the newest one, then delete it
//! ```
//!
//! Invariants:
//!
//! - A segment is only appended to, and only by the process that created it.
//! - The newest segment starts with the state of each replica. Older ones are only needed for their entries.
//! - A segment is deleted only when all copies of its needed entries are durable.
//!
//! `recovery.rs` finds what the segments have, and `segment.rs` describes their format.

use super::log_error::LogError;
use super::log_reader::LogReader;
use super::marker::{self, Marker};
use super::recovery::{FoundReplica, OlderWrites, Recovery};
use super::segment::{self, Head, RESERVED, State, entry_bytes, fingerprint, path};
use super::space::SpaceMeter;
use super::{create_dir, create_file, open, sync_dir};
use bytes::Bytes;
use raft::eraftpb::{Entry, HardState};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fs::File;
use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum bytes of `meta`.
pub const MAX_META_BYTES: usize = 9 * 1024 * 1024;
/// A larger buffer is freed after its write.
const MAX_SPARE_BUFFER_BYTES: usize = 1 << 20;
/// The free space is measured after this part of a segment.
const MEASURED_PARTS: u64 = 32;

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
        let entries: usize = self.entries.iter().map(entry_bytes).sum();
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

/// The recovered log of one replica. [`LogReader`] has its entries.
#[derive(Clone, Debug, PartialEq)]
pub struct RecoveredReplica {
    /// The replica's id.
    pub id: u64,
    /// The last `meta`, or empty.
    pub meta: Vec<u8>,
    /// The last hard state, or zeros.
    pub hard: HardState,
    /// Index of the last compacted entry, or zero.
    pub compacted_to: u64,
    /// The indexes of the entries after it, without gaps, and their terms.
    pub terms: Vec<(RangeInclusive<u64>, u64)>,
    /// Why the replica is retired: a vote or entries may be missing. Later openings return it too.
    pub retired: Option<String>,
}

impl RecoveredReplica {
    fn of(id: u64, found: &FoundReplica) -> RecoveredReplica {
        let State { term, vote, commit, compacted, .. } = found.state;
        RecoveredReplica {
            id,
            meta: found.meta.to_vec(),
            hard: HardState { term, vote, commit, ..HardState::default() },
            compacted_to: compacted,
            terms: found.extents.iter().map(|extent| (extent.first..=extent.last, extent.term)).collect(),
            retired: found.state.retired.clone(),
        }
    }
}

/// The content of a log at its opening.
#[derive(Debug)]
pub struct RecoveredLog {
    /// In the order of their ids.
    pub replicas: Vec<RecoveredReplica>,
    /// Their entries. Read them before the engine trims the log.
    pub entries: LogReader,
}

/// Sizes of the log in bytes.
#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// At this size, a new segment starts. The states at the start of a segment do not count. Default 8 MiB.
    pub segment_bytes: u64,
    /// The log can have this size beside twice the entries that are needed. Above it, the entries of old segments are
    /// copied. Default 16 MiB.
    pub spare_bytes: u64,
}

impl Default for LogOptions {
    fn default() -> Self {
        LogOptions { segment_bytes: 8 << 20, spare_bytes: 16 << 20 }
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
    fn of(found: &FoundReplica) -> Replica {
        let mut replica = Replica {
            state: found.state.clone(),
            meta: found.meta.clone(),
            last_write: found.last_write,
            entries_at: found.entries_at,
            places: Vec::new(),
        };
        for extent in &found.extents {
            let (first, last_write) = (extent.first, *extent.writes.end());
            replica.add_place(Place { first, segment: extent.segment, last_write, bytes: extent.bytes });
        }
        replica
    }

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
    /// Without it, a full disk is an error.
    meter: Option<Arc<SpaceMeter>>,
    /// Bytes that were written since the meter last measured.
    unmeasured: u64,
    #[cfg(test)]
    pub(super) faults: Arc<super::testing::Faults>,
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
    pub fn open(dir: &Path, options: LogOptions) -> Result<(LogEngine, RecoveredLog), LogError> {
        Self::open_as(dir, options, None)
    }

    /// Opens a log that [`LogEngine::open`] refuses for the reason `why`, and retires every replica.
    ///
    /// End the incarnation first, because later openings accept this log.
    pub fn salvage(dir: &Path, options: LogOptions, why: &str) -> Result<(LogEngine, RecoveredLog), LogError> {
        Self::open_as(dir, options, Some(why))
    }

    fn open_as(
        dir: &Path,
        options: LogOptions,
        salvage_reason: Option<&str>,
    ) -> Result<(LogEngine, RecoveredLog), LogError> {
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
        let (mut recovered, mut replicas, mut extents, mut combined) = (Vec::new(), HashMap::new(), BTreeMap::new(), 0);
        for (id, scan) in recovery.replicas {
            let Some(found) = scan.finish(id, salvage_reason)? else { continue };
            combined ^= fingerprint(id, found.last_write);
            replicas.insert(id, Replica::of(&found));
            recovered.push(RecoveredReplica::of(id, &found));
            extents.insert(id, found.extents);
        }
        let recovered = RecoveredLog { replicas: recovered, entries: LogReader::new(dir, recovery.blocks, extents) };
        let last_write = recovery.end.max(recovery.synced);
        // A segment without a durable write is created again.
        let durable = recovery.segments.into_iter().filter(|(first_write, _)| *first_write <= last_write);
        let segments = durable.map(|(first_write, bytes)| Segment { first_write, bytes }).collect();
        let mut engine = LogEngine {
            dir: dir.into(),
            options,
            marker,
            replicas,
            segments,
            file: create_segment(dir, last_write + 1, None)?,
            buffer: Vec::new(),
            states_bytes: 0,
            last_write,
            synced: last_write,
            fingerprint: combined,
            since_trim: options.segment_bytes,
            stopped: None,
            meter: None,
            unmeasured: 0,
            #[cfg(test)]
            faults: Arc::default(),
        };
        engine.begin_segment();
        // Now a later opening cannot forget what is missing.
        engine.sync().map_err(|e| LogError::Io(e.to_string()))?;
        engine.marker.sync().map_err(io)?;
        // Each opening adds a segment. A node that always ends before its first write must not fill the disk.
        engine.try_trim().and_then(|()| engine.sync_if_needed()).map_err(|e| LogError::Io(e.to_string()))?;
        Ok((engine, recovered))
    }

    /// From now on, writes wait for room, and the meter gets the free space.
    pub fn set_meter(&mut self, meter: Arc<SpaceMeter>) {
        meter.measure();
        self.meter = Some(meter);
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

    /// As [`LogEngine::trim`], but it needs no new writes. Call it some times a second.
    pub fn shrink(&mut self) -> Result<(), LogError> {
        self.unless_stopped(|log| {
            log.sync_if_needed()?;
            log.since_trim = log.options.segment_bytes;
            log.try_trim()?;
            log.meter.iter().for_each(|meter| _ = meter.measure());
            Ok(())
        })
    }

    fn sync_if_needed(&mut self) -> Result<(), LogError> {
        if self.buffer.is_empty() { Ok(()) } else { self.sync() }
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
        let (meter, mut unwritten) = (self.meter.as_deref(), &self.buffer[..]);
        while !unwritten.is_empty() {
            match with_room(meter, || self.file.write(unwritten)) {
                Ok(0) => return Err(failed("writing", io::ErrorKind::WriteZero.into())),
                Ok(bytes) => unwritten = &unwritten[bytes..],
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(failed("writing", e)),
            }
        }
        #[cfg(test)]
        self.faults.sync().map_err(|e| failed("syncing", e))?;
        // Never repeat a failed sync: the kernel may have dropped the data and would report success.
        self.file.sync_data().map_err(|e| failed("syncing", e))?;
        with_room(meter, || self.marker.record(self.last_write)).map_err(|e| failed("writing the end of", e))?;
        self.synced = self.last_write;
        self.unmeasured += self.buffer.len() as u64;
        if let Some(meter) = meter.filter(|_| self.unmeasured >= self.options.segment_bytes / MEASURED_PARTS) {
            meter.measure();
            self.unmeasured = 0;
        }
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
            self.file = create_segment(&self.dir, self.last_write + 1, self.meter.as_deref())?;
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
        let is_too_large = used > self.options.spare_bytes + 2 * needed.values().sum::<u64>();
        // A copy that waits for room would delay votes.
        let copied = needed.values().next().copied().unwrap_or(0);
        let fits = || super::space::measure(&self.dir).is_none_or(|space| space.fits_chunk(copied));
        if is_too_large && fits() { self.copy_oldest() } else { Ok(()) }
    }

    /// Copies all needed entries of the oldest segment to the newest one.
    fn copy_oldest(&mut self) -> Result<(), LogError> {
        let [Segment { first_write: oldest, .. }, next, ..] = *self.segments.make_contiguous() else { return Ok(()) };
        let path = path(&self.dir, oldest);
        let bytes = open::with_retry(|| std::fs::read(&path)).map_err(|e| LogError::io(path.display(), &e))?;
        let bytes = Bytes::from(bytes);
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
            for entry in write.entries_in(&bytes).take_while(|entry| entry.index < valid_before) {
                if replica.place_of(entry.index).is_some_and(|p| p.segment == oldest) {
                    entries.entry((id, entry.index)).or_insert(entry);
                }
            }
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

fn with_room<T>(meter: Option<&SpaceMeter>, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    match meter {
        Some(meter) => meter.with_room(write),
        None => write(),
    }
}

fn create_segment(dir: &Path, first: u64, meter: Option<&SpaceMeter>) -> Result<File, LogError> {
    let path = path(dir, first);
    let file = with_room(meter, || create_file(&path));
    file.and_then(|file| sync_dir(dir).map(|()| file)).map_err(|e| LogError::io(path.display(), &e))
}
