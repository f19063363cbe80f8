//! One database of a table: its slots and totals.

use super::directory::{Directory, Segment};
use super::read;
use super::record::{Record, Sums};
use crate::slot::{Slot, SlotRange};
use crate::value::{TypeTotals, ValueType};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, RwLock};

#[derive(Default)]
pub(super) struct Sizes {
    pub(super) bytes: AtomicU64,
    /// Keys and bytes as in [`TypeTotals`], without the strings. Most slots have nothing else.
    collections: OnceLock<Box<[[AtomicU64; 2]; ValueType::ALL.len() - 1]>>,
    pub(super) expiring: AtomicU64,
    pub(super) expiring_bytes: AtomicU64,
}

impl Sizes {
    fn change(&self, new: Sums, old: Sums) {
        add(&self.bytes, new.bytes.wrapping_sub(old.bytes));
        self.add_to_type(new.kind, 1, new.bytes);
        self.add_to_type(old.kind, 1u64.wrapping_neg(), old.bytes.wrapping_neg());
        if new.expires || old.expires {
            let expiring = |sums: Sums| if sums.expires { (1, sums.bytes) } else { (0, 0) };
            let ((new_keys, new_bytes), (old_keys, old_bytes)) = (expiring(new), expiring(old));
            add(&self.expiring, u64::wrapping_sub(new_keys, old_keys));
            add(&self.expiring_bytes, new_bytes.wrapping_sub(old_bytes));
        }
    }

    fn add_to_type(&self, kind: Option<ValueType>, keys: u64, bytes: u64) {
        if let Some(index) = kind.and_then(|kind| kind.position()?.checked_sub(1)) {
            let [all_keys, all_bytes] = &self.collections.get_or_init(Box::default)[index];
            add(all_keys, keys);
            add(all_bytes, bytes);
        }
    }

    fn add_all(&self, other: &Sizes) {
        if other.collections.get().is_some() {
            self.collections.get_or_init(Box::default);
        }
        self.counters().zip(other.counters()).for_each(|(own, other)| add(own, other.load(Relaxed)));
    }

    fn counters(&self) -> impl Iterator<Item = &AtomicU64> {
        let collections = self.collections.get().into_iter().flat_map(|all| all.as_flattened());
        [&self.bytes, &self.expiring, &self.expiring_bytes].into_iter().chain(collections)
    }
}

pub(super) struct Database {
    pub(super) range: SlotRange,
    pub(super) slots: Box<[RwLock<Directory>]>,
    pub(super) keys: AtomicU64,
    pub(super) digest: AtomicU64,
    pub(super) sizes: Sizes,
    /// The same for each slot, so that a split need not look at records. Lookups do not load them.
    slot_sizes: Box<[Sizes]>,
    /// As [`Segment::earliest`].
    pub(super) earliest: AtomicU64,
    /// The same for records that [`super::TableWriter::expired`] has passed in this round, or that were written since
    /// it began.
    pub(super) earliest_passed: AtomicU64,
}

impl Database {
    pub(super) fn new(range: SlotRange) -> Self {
        Database {
            range,
            slots: (range.start..range.end).map(|slot| RwLock::new(Directory::new(slot))).collect(),
            keys: AtomicU64::new(0),
            digest: AtomicU64::new(0),
            sizes: Sizes::default(),
            slot_sizes: (0..range.len()).map(|_| Sizes::default()).collect(),
            earliest: AtomicU64::new(u64::MAX),
            earliest_passed: AtomicU64::new(u64::MAX),
        }
    }

    /// Moves the records of these slots into a new database. The totals of the sources are wrong afterwards.
    pub(super) fn gather(range: SlotRange, sources: &[&Arc<Database>]) -> Database {
        let mut all = Database::new(range);
        for source in sources {
            let shared = source.range.intersection(range);
            for slot in shared.start..shared.end {
                let (to, from) = (usize::from(slot - range.start), usize::from(slot - source.range.start));
                let directory = all.slots[to].get_mut().unwrap_or_else(std::sync::PoisonError::into_inner);
                std::mem::swap(directory, &mut *super::write(&source.slots[from]));
                add(&all.keys, directory.keys.load(Relaxed).into());
                add(&all.digest, directory.digest.load(Relaxed));
                [&all.sizes, &all.slot_sizes[to]].into_iter().for_each(|to| to.add_all(&source.slot_sizes[from]));
            }
            // The next round of `expired` raises them.
            [&all.earliest, &all.earliest_passed].into_iter().for_each(|to| lower(to, source.earliest.load(Relaxed)));
        }
        all
    }

    pub(super) fn slot_bytes(&self, slot: Slot) -> u64 {
        let index = slot.0.checked_sub(self.range.start).map(usize::from);
        index.and_then(|index| self.slot_sizes.get(index)).map_or(0, |sizes| sizes.bytes.load(Relaxed))
    }

    #[inline]
    pub(super) fn slot(&self, slot: Slot) -> Option<&RwLock<Directory>> {
        self.range.contains(slot).then(|| &self.slots[usize::from(slot.0 - self.range.start)])
    }

    /// Shows the segment at a position, if there is one, and returns the next position.
    pub(super) fn pass(&self, at: Position, show: impl FnOnce(&Segment)) -> Option<Position> {
        let directory = read(self.slot(Slot(at.slot))?);
        let segment = directory.segment(at.hash);
        if directory.keys.load(Relaxed) > 0 {
            show(segment);
        }
        let next = segment.end(at.hash);
        match next {
            Some(hash) => Some(Position { hash, ..at }),
            None => Some(Position { slot: at.slot + 1, hash: 0, ..at }).filter(|next| next.slot < self.range.end),
        }
    }

    /// Updates the totals for a new record with its hash, and for a removed one.
    pub(super) fn account(
        &self,
        directory: &Directory,
        segment: &Segment,
        comes: Option<(&Record, u64)>,
        goes: Option<Sums>,
    ) {
        if let Some(at) = comes.and_then(|(record, _)| record.first_expiry()) {
            [&segment.earliest, &self.earliest, &self.earliest_passed].into_iter().for_each(|b| lower(b, at));
        }
        let keys = u64::from(comes.is_some()).wrapping_sub(u64::from(goes.is_some()));
        let new = comes.map_or_else(Sums::default, |(record, hash)| record.sums(hash, true));
        let old = goes.unwrap_or_default();
        let digest = new.digest.wrapping_sub(old.digest);
        add(&self.keys, keys);
        add(&self.digest, digest);
        if (new.kind, new.bytes, new.expires) != (old.kind, old.bytes, old.expires) {
            self.sizes.change(new, old);
            self.slot_sizes[usize::from(directory.slot - self.range.start)].change(new, old);
        }
        directory.keys.store(directory.keys.load(Relaxed).wrapping_add(keys as u32), Relaxed);
        add(&directory.digest, digest);
    }

    pub(super) fn types(&self) -> TypeTotals {
        let mut totals = TypeTotals::default();
        let [strings, collections @ ..] = &mut totals.0;
        *strings = (self.keys.load(Relaxed), self.sizes.bytes.load(Relaxed));
        for (total, counters) in
            collections.iter_mut().zip(self.sizes.collections.get().iter().flat_map(|all| all.iter()))
        {
            *total = counters.each_ref().map(|counter| counter.load(Relaxed)).into();
            *strings = (strings.0.saturating_sub(total.0), strings.1.saturating_sub(total.1));
        }
        totals
    }
}

/// A position in a pass over all records, ordered by its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) db: u8,
    pub(super) slot: u16,
    pub(super) hash: u64,
}

/// For bounds that only one thread changes.
pub(super) fn lower(bound: &AtomicU64, at: u64) {
    if at < bound.load(Relaxed) {
        bound.store(at, Relaxed);
    }
}

/// For counters that only one thread changes. Cheaper than an atomic addition.
fn add(counter: &AtomicU64, change: u64) {
    counter.store(counter.load(Relaxed).wrapping_add(change), Relaxed);
}
