//! Keys and values of one shard.
//!
//! ```text
//!   database --> slot --top bits of the key's hash--> segment (about a thousand records) --hash--> record
//!    Arc          RwLock: the directory                RwLock: its records                          one allocation
//! ```
//!
//! A lookup mostly waits for memory, so a slot's first segment lies in the directory, and the directory in the array of
//! slots.
//!
//! A flush replaces a database by an empty one. The new [`Table`] shares the other databases with the old one.
//!
//! [`TableWriter`] is the only writer. Readers lock a slot's directory and one segment. The writer locks the directory
//! exclusively only to create, split or remove a segment.
//!
//! Digests are sums over records, so they do not depend on order or segments.
//!
//! `database`, `directory` and `record` are the levels above. `scan`, `walk` and `victims` pass over all records in
//! small steps. `overlay` keeps the changes of scripts that are not committed yet. `journal` undoes a request.
//! `reshape` divides and unites tables. `uses` records when keys were used. `compaction` moves records.
//! `history` shows earlier values to searches, and `changed` records keys for feeds. Each database that may evict by its `rules` has a `chooser` of victims.

use crate::collection::Garbage;
use crate::key::KeyRef;
use crate::limits::DATABASES;
use crate::slot::{Slot, SlotRange, slots_of};
use crate::value::{Edit, Entry, TypeTotals};
use chooser::Chooser;
use database::{Database, Position};
use directory::{Directory, Segment};
use journal::Journal;
use record::{Record, SPREAD};
use rules::{ByDatabase, DatabaseSize};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use uses::Uses;
use versions::SlotVersions;
use walk::Walk;
use xxhash_rust::xxh3::xxh3_64_with_seed;

mod ages;
pub(crate) mod changed;
mod chooser;
mod compaction;
mod database;
mod directory;
pub mod eviction;
pub(crate) mod history;
mod journal;
mod opened;
mod overlay;
mod packed;
pub(crate) mod prefixes;
mod record;
mod reshape;
pub mod rules;
mod scan;
mod touch;
mod usage;
mod uses;
mod versions;
mod victims;
mod walk;

pub use compaction::CompactionPass;
pub(crate) use opened::Opened;
pub(crate) use overlay::{Name, Overlay, Portion, Reader, Writer};
pub use record::record_bytes;
pub(crate) use record::{RecordBytes, RecordView, entry_bytes};
pub(crate) use scan::SCAN_COMPARISONS;
pub use scan::{ROUND_CURSOR_BITS, SCAN_BYTES, SCAN_SLOT_SHIFT, ScanQuery, ScanStep};
pub use touch::TOUCHED_AT_ONCE;
pub(crate) use uses::Access;
pub use uses::{KeyUses, REPORTED_KEY_BYTES, Reporting};
pub use victims::VictimRequest;

/// The keys and values of one shard, for readers.
pub struct Table {
    range: SlotRange,
    seed: u64,
    /// `None` for databases that have no slot here.
    databases: [Option<Arc<Database>>; DATABASES as usize],
    uses: Arc<Uses>,
}

impl std::fmt::Debug for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Table").field("range", &self.range).field("keys", &self.keys()).finish_non_exhaustive()
    }
}

impl Table {
    fn new(range: SlotRange, seed: u64) -> Self {
        let database = |db: usize| Some(range.intersection(slots_of(db as u8))).filter(|own| !own.is_empty());
        let databases = std::array::from_fn(|db| database(db).map(|own| Arc::new(Database::new(own))));
        Table { range, seed, databases, uses: Arc::default() }
    }

    /// Shows a key, even if it has expired. The value cannot change while `f` runs. It counts as a use at this replica.
    pub fn get<R>(&self, key: KeyRef<'_>, f: impl FnOnce(Option<Entry<'_>>) -> R) -> R {
        self.look(key, Access::Logged, f)
    }

    /// As [`Table::get`].
    pub(crate) fn look<R>(&self, key: KeyRef<'_>, access: Access, f: impl FnOnce(Option<Entry<'_>>) -> R) -> R {
        let Some(slot) = self.database(key.db).and_then(|d| d.slot(key.slot)) else { return f(None) };
        let (hash, now) = (self.hash(key.db, key.bytes), self.uses.now());
        let directory = read(slot);
        let records = directory.segment(hash).records_at(now);
        let Some(index) = records.find(hash, |r| r.is(&key)) else { return f(None) };
        if access != Access::Peek {
            let before = records.usage(index).count(records.base, now);
            if access == Access::Local {
                self.uses.report(key.db, before, || eviction::Name::new(key.slot, hash));
            }
        }
        f(Some(records.item(index).entry()))
    }

    /// Number of keys of a database. Expired keys count until their records are removed.
    pub fn len(&self, db: u8) -> u64 {
        self.database(db).map_or(0, |d| d.keys.load(Relaxed))
    }

    /// The totals of a database.
    pub fn size(&self, db: u8) -> DatabaseSize {
        self.database(db).map_or_else(DatabaseSize::default, |d| DatabaseSize {
            keys: d.keys.load(Relaxed),
            bytes: d.sizes.bytes.load(Relaxed),
            expiring: d.sizes.expiring.load(Relaxed),
            expiring_bytes: d.sizes.expiring_bytes.load(Relaxed),
        })
    }

    /// Number of keys of all databases.
    pub fn keys(&self) -> u64 {
        self.present().map(|d| d.keys.load(Relaxed)).sum()
    }

    /// Accounted bytes of all keys.
    pub fn bytes(&self) -> u64 {
        self.present().map(|d| d.sizes.bytes.load(Relaxed)).sum()
    }

    /// [`Table::keys`] and [`Table::bytes`] by type.
    pub fn types(&self) -> TypeTotals {
        self.present().map(|d| d.types()).sum()
    }

    pub(crate) fn has_collections(&self) -> bool {
        let [_strings, collections @ ..] = self.types().0;
        collections.iter().any(|(keys, _)| *keys > 0)
    }

    /// Keys that expire, and their bytes.
    pub fn expiring(&self) -> (u64, u64) {
        self.present().fold((0u64, 0u64), |(keys, bytes), d| {
            (keys + d.sizes.expiring.load(Relaxed), bytes + d.sizes.expiring_bytes.load(Relaxed))
        })
    }

    /// The wrapping sum of [`Table::slot_digest`] over all slots.
    pub fn digest(&self) -> u64 {
        self.present().fold(0u64, |sum, d| sum.wrapping_add(d.digest.load(Relaxed)))
    }

    /// Digest of the records of one slot.
    pub fn slot_digest(&self, slot: Slot) -> u64 {
        self.directories(slot).fold(0u64, |sum, d| sum.wrapping_add(read(d).digest.load(Relaxed)))
    }

    /// [`Segment::earliest`] for each database.
    pub(crate) fn earliest_expiries(&self) -> impl Iterator<Item = (u8, u64)> {
        (0..).zip(&self.databases).filter_map(|(db, d)| Some((db, d.as_ref()?.earliest.load(Relaxed))))
    }

    /// The cluster's secret, which seeds the key hash.
    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    /// The range of slots.
    pub fn range(&self) -> SlotRange {
        self.range
    }

    /// A table with only one of the databases.
    pub(crate) fn alone(&self, db: u8) -> Table {
        let databases = std::array::from_fn(|i| self.databases[i].clone().filter(|_| i == usize::from(db)));
        Table { databases, uses: self.uses.clone(), ..*self }
    }

    #[inline]
    pub(crate) fn hash(&self, db: u8, key: &[u8]) -> u64 {
        key_hash(self.seed, db, key)
    }

    fn hash_of(&self, r: &Record) -> u64 {
        self.hash(r.db(), r.key())
    }

    #[inline]
    fn database(&self, db: u8) -> Option<&Arc<Database>> {
        self.databases.get(usize::from(db))?.as_ref()
    }

    fn present(&self) -> impl Iterator<Item = &Database> {
        self.databases.iter().filter_map(|d| d.as_deref())
    }

    /// Database 0, and in some slots one other.
    fn directories(&self, slot: Slot) -> impl Iterator<Item = &RwLock<Directory>> {
        self.present().filter_map(move |d| d.slot(slot))
    }

    fn begin(&self, db: u8) -> Option<Position> {
        let first = (db..DATABASES).find_map(|db| Some((db, self.database(db)?)));
        first.map(|(db, database)| Position { db, slot: database.range.start, hash: 0 })
    }

    fn pass(&self, at: Position, show: impl FnOnce(&Segment)) -> Option<Position> {
        self.database(at.db).and_then(|database| database.pass(at, show)).or_else(|| self.begin(at.db + 1))
    }
}

/// The only writer of a table.
#[derive(Debug)]
pub struct TableWriter {
    table: Arc<Table>,
    parity: u8,
    walk: Option<Walk>,
    expiry_cursor: Option<Position>,
    /// `None` until victims are needed.
    choosers: ByDatabase<Option<Box<Chooser>>>,
    /// Replaced tables and trees, which take long to free.
    garbage: Vec<Garbage>,
    /// While changes may be undone.
    journal: Option<Journal>,
    pub(crate) versions: SlotVersions,
    pub(crate) histories: history::Histories,
    /// While a feed exists.
    pub(crate) recorder: Option<Box<changed::Recorder>>,
}

impl TableWriter {
    /// Lets a key count as changed.
    pub(crate) fn mark_changed(&mut self, key: KeyRef<'_>) {
        let TableWriter { table, recorder: Some(recorder), .. } = self else { return };
        table.look(key, Access::Peek, |entry| recorder.note(table, &key, table.hash(key.db, key.bytes), entry));
    }

    /// Creates an empty table. `seed` is the cluster's secret.
    pub fn new(range: SlotRange, seed: u64) -> Self {
        TableWriter {
            table: Arc::new(Table::new(range, seed)),
            parity: 0,
            walk: None,
            expiry_cursor: None,
            choosers: Default::default(),
            garbage: Vec::new(),
            journal: None,
            versions: SlotVersions::new(range),
            histories: Default::default(),
            recorder: None,
        }
    }

    /// The table, for readers.
    pub fn table(&self) -> &Arc<Table> {
        &self.table
    }

    /// Shows a key and performs the returned edit, under one lock. Never writes to a slot that is not in this table.
    pub fn edit<'v, R>(&mut self, key: KeyRef<'_>, decide: impl FnOnce(Option<Entry<'_>>) -> (R, Edit<'v>)) -> R {
        self.edit_at(key, None, decide)
    }

    /// The same for a key that may be [open](Opened).
    #[inline]
    fn edit_at<'v, R>(
        &mut self,
        key: KeyRef<'_>,
        opened: Option<Opened>,
        decide: impl FnOnce(Option<Entry<'_>>) -> (R, Edit<'v>),
    ) -> R {
        self.versions.changed(key.slot);
        if opened.is_none_or(|opened| !opened.is_noted) {
            self.histories.before_edit(&self.table, key);
        }
        let (t, parity) = (&*self.table, self.parity);
        let Some((database, slot)) = t.database(key.db).and_then(|d| Some((d, d.slot(key.slot)?))) else {
            debug_assert!(false, "slots are checked before keys are written");
            return decide(None).0;
        };
        let hash = opened.map_or_else(|| t.hash(key.db, key.bytes), |opened| opened.hash);
        let directory = read(slot);
        let segment = directory.segment(hash);
        let (mut records, now) = (write(&segment.records), t.uses.now());
        records.keep_base(now);
        let (mut overfull, mut emptied, mut created, mut begins_to_expire) = (false, false, false, false);
        let answer = match opened.map_or_else(|| records.find(hash, |r| r.is(&key)), |opened| opened.index) {
            Some(index) => {
                let found = records.item(index);
                let (answer, edit) = decide(Some(found.entry()));
                if let Some(journal) = self.journal.as_mut().filter(|_| edit != Edit::Keep) {
                    journal.save(&key, hash, Some(found.entry()));
                }
                if let Some(recorder) = self.recorder.as_mut().filter(|_| edit != Edit::Keep) {
                    recorder.note(t, &key, hash, Some(found.entry()));
                }
                let before = found.sums(hash, edit != Edit::Keep);
                if let (Some(tree), Edit::Delete | Edit::Put { .. }) = (found.tree(), edit) {
                    self.garbage.extend(tree.garbage());
                }
                // Records of the old parity exist only during a walk.
                let walk = self.walk.as_mut().filter(|_| found.parity() != parity);
                match edit {
                    Edit::Keep => {}
                    Edit::Delete => {
                        let record = records.table.remove(index);
                        if let Some(walk) = walk {
                            walk.displaced(record);
                        }
                        records.shrink();
                        database.account(&directory, segment, None, Some(before));
                        emptied = directory.keys.load(Relaxed) == 0;
                    }
                    Edit::Put { .. } | Edit::Write { .. } | Edit::Expiry(_) => {
                        let record = records.table.item_mut(index);
                        if let Some(walk) = walk
                            && let Some(new) = Record::edited(parity, &key, Some(record.entry()), edit)
                        {
                            walk.displaced(std::mem::replace(record, new));
                        } else {
                            record.change(edit);
                        }
                        begins_to_expire = record.expires() && !before.expires;
                        database.account(&directory, segment, Some((record, hash)), Some(before));
                    }
                }
                if edit != Edit::Delete {
                    records.usage(index).count(records.base, now);
                }
                answer
            }
            None => {
                let (answer, edit) = decide(None);
                if let Some(record) = Record::created(parity, &key, edit) {
                    if let Some(journal) = &mut self.journal {
                        journal.save(&key, hash, None);
                    }
                    if let Some(recorder) = &mut self.recorder {
                        recorder.note(t, &key, hash, None);
                    }
                    database.account(&directory, segment, Some((&record, hash)), None);
                    (created, begins_to_expire) = (true, record.expires());
                    records.insert(hash, record, now);
                    overfull = segment.is_overfull(&records);
                }
                answer
            }
        };
        drop(records);
        drop(directory);
        // Only this writer changes directories, so the segment is still in place.
        if overfull {
            write(slot).split(hash, |r| t.hash_of(r));
        }
        if emptied {
            *write(slot) = Directory::new(key.slot.0);
        }
        if created || begins_to_expire {
            self.entered(&key, hash, created, begins_to_expire);
        }
        answer
    }

    /// Deletes all keys of one database, or of all, in constant time. Readers of the old table can finish.
    pub fn flush(&mut self, db: Option<u8>) {
        self.versions.all_changed();
        let t = &*self.table;
        let goes = |i: &u8| db.is_none_or(|db| db == *i) && t.len(*i) > 0;
        let replaced = (0..DATABASES).filter(goes).fold(0, |bits, i| bits | 1 << i);
        if replaced == 0 {
            return;
        }
        self.histories.close(goes);
        let databases = std::array::from_fn(|i| {
            let database = t.databases[i].as_ref()?;
            Some(if goes(&(i as u8)) { Arc::new(Database::new(database.range)) } else { database.clone() })
        });
        let table = Arc::new(Table { databases, uses: t.uses.clone(), ..*t });
        let old = std::mem::replace(&mut self.table, table);
        match &mut self.journal {
            Some(journal) => journal.flushed(old, replaced),
            None => self.release_flushed(old, replaced),
        }
    }

    /// `replaced` has a bit for each database of `old` that a flush has replaced.
    fn release_flushed(&mut self, old: Arc<Table>, replaced: u16) {
        self.recorder.iter_mut().for_each(|recorder| recorder.flushed(replaced));
        if let Some(walk) = &mut self.walk {
            walk.flushed(&old, |db| replaced >> db & 1 == 1);
        }
        self.garbage.push(old);
        self.end_walk();
    }

    /// Replaced tables and trees. Drop them on another thread, because it takes time.
    pub(crate) fn take_garbage(&mut self) -> Vec<Garbage> {
        std::mem::take(&mut self.garbage)
    }

    pub(crate) fn discard(&mut self, garbage: impl IntoIterator<Item = Garbage>) {
        self.garbage.extend(garbage);
    }
}

#[inline]
pub(crate) fn key_hash(seed: u64, db: u8, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, seed ^ (u64::from(db) + 1).wrapping_mul(SPREAD))
}

/// If the writer panicked, its replica has stopped. Readers see the state as it is.
fn read<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn write<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
