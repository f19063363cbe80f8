//! Loads records into the processor's cache before they are used.
//!
//! A lookup waits for memory three times in a row: for the slot, for its places, and for the record. Here each of these
//! steps is done for a group of keys at once, so that their waits overlap.

use super::directory::Directory;
use super::record::Record;
use super::{Table, TableWriter};
use crate::key::KeyRef;
use crate::slot::Slot;
use std::hint::black_box;
use std::sync::RwLock;
use std::sync::atomic::Ordering::Relaxed;

/// About as many loads as a processor keeps in flight.
pub const TOUCHED_AT_ONCE: usize = 16;

impl TableWriter {
    /// Makes the next edits of these keys faster, and changes nothing.
    pub(crate) fn touch<'a>(&self, keys: impl Iterator<Item = KeyRef<'a>>) {
        let (mut slots, mut count) = ([Slot(0); TOUCHED_AT_ONCE], 0);
        let mut load_versions = |key: &KeyRef<'_>| {
            (slots[count % TOUCHED_AT_ONCE], count) = (key.slot, count + 1);
            if count % TOUCHED_AT_ONCE == 0 {
                black_box(slots.map(|slot| self.versions.of(slot)));
            }
        };
        Table::touch_all(keys.inspect(|key| load_versions(key)).map(|key| (&*self.table, key)));
        black_box(slots[..count % TOUCHED_AT_ONCE].iter().map(|slot| self.versions.of(*slot)).max());
    }
}

impl Table {
    /// Makes the next lookups of these keys faster, and changes nothing.
    pub(crate) fn touch_all<'t, 'a>(keys: impl Iterator<Item = (&'t Table, KeyRef<'a>)>) {
        let (mut group, mut len) = ([None; TOUCHED_AT_ONCE], 0);
        for (table, key) in keys {
            let Some(slot) = table.database(key.db).and_then(|database| database.slot(key.slot)) else { continue };
            group[len] = Some((slot, table.hash(key.db, key.bytes)));
            len += 1;
            if len == TOUCHED_AT_ONCE {
                touch_group(&group);
                len = 0;
            }
        }
        if len > 0 {
            touch_group(&group[..len]);
        }
    }
}

/// Takes the slot and the hash of each key.
fn touch_group(group: &[Option<(&RwLock<Directory>, u64)>]) {
    for (slot, _) in group.iter().flatten() {
        black_box(slot.is_poisoned());
    }
    // Taking a lock waits for all earlier loads, so the locks come first. A group may have one lock twice.
    let mut directories = [const { None }; TOUCHED_AT_ONCE];
    for (locked, (slot, hash)) in directories.iter_mut().zip(group.iter().flatten()) {
        *locked = slot.try_read().ok().map(|directory| (directory, *hash));
    }
    let mut segments = [const { None }; TOUCHED_AT_ONCE];
    for (locked, (directory, hash)) in segments.iter_mut().zip(directories.iter().flatten()) {
        *locked = directory.segment(*hash).records.try_read().ok().map(|records| (records, *hash));
    }
    for (directory, _) in directories.iter().flatten() {
        // A write updates the digest, which can be in another cache line.
        black_box(directory.digest.load(Relaxed));
    }
    for (records, hash) in segments.iter().flatten() {
        records.table.touch(*hash, Record::flat_len);
    }
    // A search has branches that the processor cannot predict. Between the loads, they would keep those apart.
    let mut found = [None; TOUCHED_AT_ONCE];
    for (record, (records, hash)) in found.iter_mut().zip(segments.iter().flatten()) {
        *record = records.table.find(*hash, |_| true).map(|index| records.table.item(index));
    }
    found.into_iter().flatten().for_each(Record::touch);
}
