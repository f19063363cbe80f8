//! The records of one slot.
//!
//! ```text
//!   hash --upper bits--> entry of the directory --> segment --lower bits--> record
//! ```
//!
//! Segments follow extendible hashing (Fagin et al. 1979): a segment that grows too large splits in two, so no
//! operation rebuilds a whole slot.

use super::record::Record;
use super::usage::Usage;
use crate::store::packed::Packed;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

/// A segment splits when it exceeds this many records.
pub(super) const SEGMENT_RECORDS: usize = 1024;
/// Most bits of a slot's directory. Otherwise keys with equal hashes would split a segment forever.
const MAX_DEPTH: u32 = 20;
const LEAST_SHRUNK: usize = 8;

/// The segments of one slot. With its lock, it fits into two cache lines.
pub(super) struct Directory {
    first: Segment,
    /// `None` in most slots.
    others: Option<Box<Others>>,
    pub(super) keys: AtomicU32,
    pub(super) digest: AtomicU64,
    pub(super) slot: u16,
}

/// The segments of a large slot, without the first.
struct Others {
    /// Number of upper hash bits that select from `entries`.
    depth: u32,
    /// 0 for the first segment, else the index in `segments` plus one.
    entries: Vec<u32>,
    segments: Vec<Segment>,
}

impl Directory {
    pub(super) fn new(slot: u16) -> Self {
        Directory {
            slot,
            first: Segment::new(0, u64::MAX, Records::default()),
            others: None,
            keys: AtomicU32::new(0),
            digest: AtomicU64::new(0),
        }
    }

    pub(super) fn segment_index(&self, hash: u64) -> usize {
        match &self.others {
            Some(others) if others.depth > 0 => others.entries[(hash >> (64 - others.depth)) as usize] as usize,
            _ => 0,
        }
    }

    pub(super) fn segment(&self, hash: u64) -> &Segment {
        match (&self.others, self.segment_index(hash)) {
            (Some(others), index @ 1..) => &others.segments[index - 1],
            _ => &self.first,
        }
    }

    #[cfg(test)]
    pub(super) fn segments(&self) -> impl Iterator<Item = &Segment> {
        std::iter::once(&self.first).chain(self.others.iter().flat_map(|others| &others.segments))
    }

    /// If all records are in one half, the next key splits again.
    pub(super) fn split(&mut self, hash: u64, hash_of: impl Fn(&Record) -> u64) {
        let segment_index = self.segment_index(hash);
        let others =
            self.others.get_or_insert_with(|| Box::new(Others { depth: 0, entries: vec![0], segments: Vec::new() }));
        let segment = if segment_index == 0 { &mut self.first } else { &mut others.segments[segment_index - 1] };
        let (depth, earliest) = (segment.depth, segment.earliest.load(Relaxed));
        if depth >= MAX_DEPTH {
            return;
        }
        if depth == others.depth {
            others.entries = others.entries.iter().flat_map(|s| [*s, *s]).collect();
            others.depth += 1;
        }
        let depth = depth + 1;
        let bit = 64 - depth;
        let Records { table: old, base } =
            std::mem::take(segment.records.get_mut().unwrap_or_else(PoisonError::into_inner));
        let (mut halves, bit_of) = ([Vec::new(), Vec::new()], |r: &Record| (hash_of(r) >> bit & 1) as usize);
        halves.iter_mut().for_each(|half| half.reserve_exact(old.len() / 2 + old.len() / 8));
        old.into_items().for_each(|(record, usage)| halves[bit_of(&record)].push((record, usage)));
        let halves = halves.map(|half| {
            let mut table = Packed::with_capacity(half.len());
            for (record, usage) in half {
                table.insert(hash_of(&record), record, usage);
            }
            Records { table, base }
        });
        let [low, high] = halves;
        *segment = Segment::new(depth, earliest, low);
        others.segments.push(Segment::new(depth, earliest, high));
        // The entries of the upper half are contiguous.
        let shift = others.depth - depth;
        let first = ((hash >> bit | 1) << shift) as usize;
        others.entries[first..first + (1 << shift)].fill(others.segments.len() as u32);
    }
}

pub(super) struct Segment {
    /// All records agree in this many upper hash bits.
    depth: u32,
    /// No record or field expires before this time; `u64::MAX` if none expires.
    pub(super) earliest: AtomicU64,
    pub(super) records: RwLock<Records>,
}

impl Segment {
    fn new(depth: u32, earliest: u64, records: Records) -> Self {
        Segment { depth, earliest: AtomicU64::new(earliest), records: RwLock::new(records) }
    }

    /// Whether the segment must split.
    pub(super) fn is_overfull(&self, records: &Records) -> bool {
        records.len() > SEGMENT_RECORDS && self.depth < MAX_DEPTH
    }

    /// The first hash of the next segment.
    pub(super) fn end(&self, hash: u64) -> Option<u64> {
        if self.depth == 0 {
            return None;
        }
        let width = 64 - self.depth;
        Some((hash >> width) + 1).filter(|next| next >> self.depth == 0).map(|next| next << width)
    }

    /// Its records, for a reader that counts a use. It waits for no other reader: then the time has only its hour.
    #[inline]
    pub(super) fn records_at(&self, now: u32) -> RwLockReadGuard<'_, Records> {
        let records = self.records.read().unwrap_or_else(PoisonError::into_inner);
        if !records.has_old_base(now) {
            return records;
        }
        drop(records);
        self.records.try_write().into_iter().for_each(|mut records| records.keep_base(now));
        self.records.read().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
pub(super) struct Records {
    pub(super) table: Packed<Record>,
    /// The second from which the recent times of its [`Usage`]s count.
    pub(super) base: u32,
}

impl std::ops::Deref for Records {
    type Target = Packed<Record>;
    fn deref(&self) -> &Packed<Record> {
        &self.table
    }
}

impl Records {
    /// The key must be absent.
    pub(super) fn insert(&mut self, hash: u64, record: Record, now: u32) {
        if self.table.is_full() {
            self.refit(self.table.len() + 1);
        }
        self.table.insert(hash, record, Usage::new(self.base, now));
    }

    fn refit(&mut self, records: usize) {
        self.table = std::mem::take(&mut self.table).rebuilt(records);
    }

    pub(super) fn shrink(&mut self) {
        let (len, capacity) = (self.table.len(), self.table.capacity());
        if capacity >= LEAST_SHRUNK && len < capacity / 8 * 5 {
            self.refit(len + len / 4);
        }
    }

    #[inline]
    fn has_old_base(&self, now: u32) -> bool {
        now.saturating_sub(self.base) > Usage::TIME.into()
    }

    /// Makes room for the seconds from `now` on.
    #[inline]
    pub(super) fn keep_base(&mut self, now: u32) {
        if self.has_old_base(now) {
            let base = now - u32::from(Usage::TIME / 2);
            self.table.with_usages().for_each(|(_, usage)| usage.move_base(self.base, base));
            self.base = base;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::KeyRef;
    use crate::store::{read, write};
    use crate::value::Edit;

    #[test]
    #[cfg(target_os = "linux")]
    fn a_slot_fits_into_two_cache_lines() {
        assert!(size_of::<RwLock<Directory>>() <= 128);
    }

    #[test]
    fn equal_hashes_do_not_split_for_ever() {
        let mut d = Directory::new(0);
        // All records have the same hash, so each split moves them to one side, down to the limit.
        let hash = 0xDEAD_BEEF_0000_0001;
        for i in 0..50u8 {
            let key = [i];
            let record = Record::created(0, &KeyRef::new(0, &key).unwrap(), Edit::Write { at: 0, bytes: b"" }).unwrap();
            write(&d.first.records).insert(hash, record, 0);
        }
        for _ in 0..MAX_DEPTH + 5 {
            d.split(hash, |_| hash);
            assert_eq!(read(&d.segment(hash).records).len(), 50);
        }
        assert_eq!(d.segments().count(), 1 + MAX_DEPTH as usize);
        let (segments, others) = (d.segments().collect::<Vec<_>>(), d.others.as_deref().unwrap());
        assert_eq!((others.depth, others.entries.len()), (MAX_DEPTH, 1 << MAX_DEPTH));
        for i in 0..others.entries.len() {
            let shift = MAX_DEPTH - segments[others.entries[i] as usize].depth;
            let first = others.entries.iter().position(|e| *e == others.entries[i]).unwrap();
            assert_eq!(i >> shift, first >> shift, "a segment's entries share its prefix");
            if i > 4096 {
                break;
            }
        }
    }
}
