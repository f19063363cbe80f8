//! Finds the state of each replica in the segments of a log, and the places of its entries. It keeps no entry, because
//! the log can be larger than the memory. `docs/design/storage.md` has the rules.
//!
//! ```text
//!   segments, newest first -> the state of each replica -> the extents of entries that it must have
//! ```

use super::log_error::LogError;
use super::segment::{self, Found, RESERVED, State, entry_bytes, fingerprint};
use bytes::Bytes;
use crema_core::decode_entry;
use crema_core::log::codec::EntryBody;
use raft::eraftpb::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::ops::{Range, RangeInclusive};
use std::path::Path;

/// Only a block with a single write is larger. Tests need many blocks in small logs.
const BLOCK_BYTES: usize = if cfg!(test) { 2 << 10 } else { 256 << 10 };

/// Whole writes of one segment, which can be read at once.
#[derive(Clone, Debug)]
pub(super) struct Block {
    /// The segment's first write.
    pub(super) segment: u64,
    pub(super) bytes: Range<usize>,
    pub(super) writes: Range<u64>,
}

/// Consecutive entries of one replica and one term. They stand in one segment, in their order.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) term: u64,
    /// The segment's first write.
    pub(super) segment: u64,
    /// From the write with its first entry to the one with its last entry.
    pub(super) writes: RangeInclusive<u64>,
    /// A copied extent has one write.
    pub(super) is_copy: bool,
    /// Of a copy: the wall time of its first request in milliseconds, or 0. Its place says nothing about its age.
    pub(super) written_at: u64,
    pub(super) bytes: u64,
}

/// The state of one replica, and the places of its entries.
#[derive(Debug)]
pub(super) struct FoundReplica {
    pub(super) state: State,
    pub(super) meta: Bytes,
    pub(super) last_write: u64,
    /// The last write with entries that are no copies.
    pub(super) entries_at: u64,
    /// The entries after the compacted ones, without gaps.
    pub(super) extents: Vec<Extent>,
}

/// Decides which entries count while the writes of a replica are read from the newest to the oldest.
#[derive(Debug, Default)]
pub(super) struct OlderWrites {
    /// Newer writes have replaced all entries from this index on.
    replaced_from: u64,
    /// The next write that must be there, or 0.
    expected: u64,
}

impl OlderWrites {
    pub(super) fn new(expected: u64) -> OlderWrites {
        OlderWrites { replaced_from: u64::MAX, expected }
    }

    /// The entries of this write count up to the returned index, exclusive.
    pub(super) fn visit(&mut self, write: &Found) -> u64 {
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
pub(super) struct ReplicaScan {
    /// `None` if the replica was removed.
    state: Option<State>,
    last_write: u64,
    entries_at: u64,
    meta: Option<Bytes>,
    retired: Option<String>,
    /// By their last index.
    extents: BTreeMap<u64, Extent>,
    /// The number of needed entries that no extent has.
    missing: u64,
    older: OlderWrites,
}

impl ReplicaScan {
    fn read(&mut self, segment: u64, bytes: &Bytes, write: &Found) {
        let Found { number, head, .. } = write;
        if self.last_write == 0 {
            self.last_write = *number;
            self.state.clone_from(&head.state);
            self.entries_at = if head.replaces() { *number } else { head.previous_entries_at };
            self.older = OlderWrites::new(0);
            self.missing = self.state.as_ref().map_or(0, |state| state.last - state.compacted);
        }
        let Some(State { compacted, last, meta_at, .. }) = self.state else { return };
        if self.meta.is_none() && head.meta.is_some() {
            self.meta.clone_from(&head.meta);
            if *number != meta_at {
                self.retired.get_or_insert_with(|| format!("write {meta_at} is missing"));
            }
        }
        let needed = compacted + 1..self.older.visit(write).min(last + 1);
        if self.missing > 0 {
            for entry in write.entries_in(bytes).rev().filter(|entry| needed.contains(&entry.index)) {
                self.add(&entry, segment, write);
            }
        }
    }

    /// Does nothing if a newer write has this index.
    fn add(&mut self, entry: &Entry, segment: u64, write: &Found) {
        let (index, term, number, is_copy) = (entry.index, entry.term, write.number, write.head.copied);
        let bytes = entry_bytes(entry) as u64;
        let continues = |extent: &Extent| {
            (extent.first, extent.term, extent.segment) == (index + 1, term, segment)
                && (*extent.writes.start() == number || !extent.is_copy && !is_copy)
        };
        let written_at = || is_copy.then(|| wall_time_of(entry)).flatten();
        match self.extents.range_mut(index..).next().map(|(_, extent)| extent) {
            Some(extent) if extent.first <= index => return,
            Some(extent) if continues(extent) => {
                (extent.first, extent.writes) = (index, number..=*extent.writes.end());
                extent.written_at = written_at().unwrap_or(extent.written_at);
                extent.bytes += bytes;
            }
            _ => {
                let (first, last, writes, written_at) = (index, index, number..=number, written_at().unwrap_or(0));
                self.extents.insert(last, Extent { first, last, term, segment, writes, is_copy, written_at, bytes });
            }
        }
        self.missing -= 1;
    }

    /// Returns `None` if the replica was removed.
    pub(super) fn finish(self, id: u64, salvage_reason: Option<&str>) -> Result<Option<FoundReplica>, LogError> {
        let Some(mut state) = self.state else { return Ok(None) };
        if self.meta.is_none() && state.meta_at > 0 && salvage_reason.is_none() {
            return Err(LogError::Corrupt(format!("write {} of replica {id} is missing", state.meta_at)));
        }
        state.retired = state.retired.or(salvage_reason.map(str::to_owned)).or(self.retired);
        let (mut extents, mut found) = (Vec::new(), state.compacted);
        for extent in self.extents.into_values() {
            if extent.first != found + 1 {
                break;
            }
            found = extent.last;
            extents.push(extent);
        }
        if found < state.last {
            state.retired.get_or_insert_with(|| format!("entry {} cannot be read", found + 1));
            state.last = found;
            state.commit = state.commit.min(found);
        }
        let meta = self.meta.unwrap_or_default();
        Ok(Some(FoundReplica { state, meta, last_write: self.last_write, entries_at: self.entries_at, extents }))
    }
}

/// All segments, read from the newest to the oldest.
#[derive(Default)]
pub(super) struct Recovery {
    /// The first write and the size of each, oldest first.
    pub(super) segments: VecDeque<(u64, u64)>,
    /// Of the writes that count, oldest first.
    pub(super) blocks: Vec<Block>,
    pub(super) replicas: BTreeMap<u64, ReplicaScan>,
    /// The last write that counts.
    pub(super) end: u64,
    /// Writes up to this one were durable.
    pub(super) synced: u64,
    /// The last write found.
    last_found: u64,
    /// The fingerprint in it.
    fingerprint: u64,
}

impl Recovery {
    /// Has one segment in memory at a time.
    pub(super) fn read(dir: &Path, marked: u64) -> Result<Recovery, LogError> {
        let mut recovery = Recovery { synced: marked, ..Recovery::default() };
        let mut next_segment = None;
        for first_write in segment::list(dir).map_err(|e| LogError::io(dir.display(), &e))?.into_iter().rev() {
            let end = next_segment.replace(first_write);
            let bytes = read_segment(dir, first_write, end.is_none())?;
            let mut writes = segment::parse(&bytes, first_write..end.unwrap_or(u64::MAX));
            if end.is_none() {
                let durable_before = writes.iter().map(|w| w.head.synced).max().unwrap_or(0);
                // A new segment starts when everything before it is durable.
                recovery.synced = recovery.synced.max(durable_before).max(first_write - 1);
                recovery.end = drop_incomplete_end(&mut writes, first_write, recovery.synced);
            }
            for write in writes.iter().rev() {
                recovery.add(first_write, &bytes, write);
            }
            recovery.segments.push_front((first_write, bytes.len() as u64));
        }
        recovery.blocks.reverse();
        Ok(recovery)
    }

    fn add(&mut self, segment: u64, bytes: &Bytes, write: &Found) {
        if self.last_found == 0 {
            (self.last_found, self.fingerprint) = (write.number, write.head.fingerprint);
        }
        if write.head.replica != RESERVED {
            self.replicas.entry(write.head.replica).or_default().read(segment, bytes, write);
        }
        let (start, end, number) = (write.bytes.start, write.bytes.end.min(bytes.len()), write.number);
        match self.blocks.last_mut() {
            Some(block) if block.segment == segment && block.bytes.end - start <= BLOCK_BYTES => {
                (block.bytes.start, block.writes.start) = (start, number);
            }
            _ => self.blocks.push(Block { segment, bytes: start..end, writes: number..number + 1 }),
        }
    }

    /// Fails if the newest state of a replica is missing.
    pub(super) fn check(&mut self) -> Result<(), LogError> {
        if self.end < self.synced {
            return Err(LogError::LostTail { synced: self.synced, recovered: self.end });
        }
        let fingerprint_since = |first: u64| {
            let alive = self.replicas.iter().filter(|(_, found)| found.state.is_some() && found.last_write >= first);
            alive.fold(0, |all, (id, found)| all ^ fingerprint(*id, found.last_write))
        };
        // The last segment starts with the state of every replica. So a replica without a state there was removed. If a
        // crash interrupted this first part, older segments count too.
        let newest_segment = self.segments.back().map_or(0, |(first_write, _)| *first_write);
        let complete = |first: &u64| (self.last_found, self.fingerprint) == (self.end, fingerprint_since(*first));
        let first = [newest_segment, 0].into_iter().find(complete);
        let first = first.ok_or_else(|| LogError::Corrupt("the last write of a replica is missing".into()))?;
        self.replicas.retain(|_, found| found.last_write >= first);
        Ok(())
    }
}

/// Only entries with requests have one.
fn wall_time_of(entry: &Entry) -> Option<u64> {
    let view = decode_entry(&entry.data).ok().filter(|view| matches!(view.body, EntryBody::Batch(_)))?;
    Some(view.stamp.0.saturating_add_signed(view.wall_offset))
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

fn read_segment(dir: &Path, first_write: u64, is_newest: bool) -> Result<Bytes, LogError> {
    let path = segment::path(dir, first_write);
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
    read().map(Bytes::from).map_err(|e| LogError::io(path.display(), &e))
}
