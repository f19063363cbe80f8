//! Loads records into the processor's cache before they are used.
//!
//! A lookup waits for memory three times in a row: for the slot, for its places, and for the record. Here each of these
//! steps is done for a group of keys at once, so that their waits overlap.

use super::record::Record;
use super::{Table, TableWriter};
use crate::key::KeyRef;
use std::array::from_fn;
use std::hint::black_box;
use std::sync::atomic::Ordering::Relaxed;

/// About as many loads as a processor keeps in flight.
const GROUP: usize = 16;

impl TableWriter {
    /// Makes the next edits of these keys faster, and changes nothing.
    pub(crate) fn touch<'a>(&self, keys: impl Iterator<Item = KeyRef<'a>>) {
        let keys = keys.inspect(|key| _ = black_box(self.versions.of(key.slot)));
        Table::touch_all(keys.map(|key| (&*self.table, key)));
    }
}

impl Table {
    /// Makes the next lookups of these keys faster, and changes nothing.
    pub(crate) fn touch_all<'t, 'a>(keys: impl Iterator<Item = (&'t Table, KeyRef<'a>)>) {
        let slots = keys
            .filter_map(|(table, key)| Some((table.database(key.db)?.slot(key.slot)?, table.hash(key.db, key.bytes))));
        let mut slots = slots.fuse().peekable();
        while slots.peek().is_some() {
            let group: [_; GROUP] = from_fn(|_| slots.next());
            for (slot, _) in group.iter().flatten() {
                black_box(slot.is_poisoned());
            }
            // Taking a lock waits for all earlier loads, so the locks come first. A group may have one lock twice.
            let directories = group.map(|slot| slot.and_then(|(slot, hash)| Some((slot.try_read().ok()?, hash))));
            let segments = directories.each_ref().map(|directory| {
                let (directory, hash) = directory.as_ref()?;
                // A write updates the digest, which can be in another cache line.
                black_box(directory.digest.load(Relaxed));
                Some((directory.segment(*hash).records.try_read().ok()?, *hash))
            });
            for (records, hash) in segments.iter().flatten() {
                records.table.touch(*hash, Record::flat_len);
            }
            // A search has branches that the processor cannot predict. Between the loads, they would keep those apart.
            let records = segments.each_ref().map(|segment| {
                let (records, hash) = segment.as_ref()?;
                records.table.find(*hash, |_| true).map(|index| records.table.item(index))
            });
            records.into_iter().flatten().for_each(Record::touch);
        }
    }
}
