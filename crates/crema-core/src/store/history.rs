//! Shows some keys as they were at a *moment*, on any thread, while writes go on. See `docs/design/search.md`.
//!
//! Before a key first changes after a moment, the writer saves a *before-image*. Without moments, it saves nothing.

use super::Table;
use super::scan::{SCAN_SLOT_SHIFT, ScanQuery, ScanStep};
use super::uses::Access;
use crate::collection::Collection;
use crate::key::KeyRef;
use crate::limits::MAX_SCAN_COUNT;
use crate::slot::{SlotRange, slots_of};
use crate::value::{Entry, ValueType};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Selects keys by their database, type and name.
#[derive(Clone, Debug)]
pub(crate) struct KeyFilter {
    pub(crate) db: u8,
    pub(crate) kind: ValueType,
    pub(crate) prefixes: Vec<Bytes>,
}

/// The value of a selected key. A large one shares its tree.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub(crate) items: Collection,
    pub(crate) expire_at: u64,
}

impl KeyFilter {
    pub(crate) fn has_name(&self, db: u8, key: &[u8]) -> bool {
        db == self.db && self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// `None` for another type.
    pub(crate) fn copy(&self, entry: Option<Entry<'_>>) -> Option<Stored> {
        let Entry { value, expire_at } = entry.filter(|entry| entry.value.kind == self.kind)?;
        Some(Stored { items: Collection::open(value)?, expire_at })
    }

    /// The keys of a shard with these slots, also expired ones.
    pub(crate) fn keys(&self, range: SlotRange, scan: impl Fn(u64, ScanQuery<'_>) -> ScanStep) -> Vec<Bytes> {
        let (db, kind) = (self.db, Some(self.kind));
        let query = ScanQuery { db, count: MAX_SCAN_COUNT, now: 0, pattern: None, kind, is_round: false };
        let (mut next, mut keys) =
            (Some(u64::from(range.intersection(slots_of(db)).start) << SCAN_SLOT_SHIFT), Vec::new());
        while let Some(cursor) = next {
            let step = scan(cursor, query);
            keys.extend(step.keys.into_iter().filter(|key| self.has_name(db, key)));
            next = step.next;
        }
        keys
    }
}

/// The before-images of the keys of one filter.
#[derive(Debug)]
pub(crate) struct History {
    filter: KeyFilter,
    images: Mutex<Images>,
    is_closed: AtomicBool,
}

/// A key, and the number of the newest moment before its change.
type ImageId = (Bytes, u64);

#[derive(Debug, Default)]
struct Images {
    all: BTreeMap<ImageId, Option<Stored>>,
    /// Each moment, with the images that no later one needs.
    moments: BTreeMap<u64, Vec<ImageId>>,
    last_number: u64,
}

impl Images {
    /// The first image of a key after a moment.
    fn after(&self, id: &ImageId) -> Option<(&ImageId, &Option<Stored>)> {
        self.all.range(id..).next().filter(|((key, _), _)| *key == id.0)
    }
}

impl History {
    fn images(&self) -> MutexGuard<'_, Images> {
        self.images.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call this between two writes.
    pub(crate) fn moment(self: &Arc<Self>, table: &Arc<Table>) -> Moment {
        let images = &mut *self.images();
        images.last_number += 1;
        images.moments.insert(images.last_number, Vec::new());
        Moment { history: self.clone(), table: table.alone(self.filter.db), number: images.last_number }
    }

    /// Shows each key as it is when it is read, and so needs no images.
    pub(crate) fn present(self: &Arc<Self>, table: &Arc<Table>) -> Moment {
        Moment { history: self.clone(), table: table.alone(self.filter.db), number: u64::MAX }
    }

    /// All its moments are lost.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, SeqCst);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(SeqCst)
    }

    fn save(&self, key: &Bytes, present: Option<Entry<'_>>) {
        let mut images = self.images();
        let Some(id) = images.moments.last_key_value().map(|(newest, _)| (key.clone(), *newest)) else { return };
        if images.after(&id).is_none() && !crate::mutant::planted(crate::mutant::Mutant::SearchSeesLaterWrites) {
            images.moments.entry(id.1).or_default().push(id.clone());
            images.all.insert(id, self.filter.copy(present));
        }
    }
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct Moment {
    history: Arc<History>,
    table: Table,
    number: u64,
}

impl Moment {
    pub(crate) fn get(&self, key: &[u8]) -> Option<Stored> {
        let filter = &self.history.filter;
        // In this order, because the writer saves an image before it changes the table.
        let present = self.table.look(KeyRef::new(filter.db, key)?, Access::Peek, |entry| filter.copy(entry));
        let images = self.history.images();
        if images.all.is_empty() {
            return present;
        }
        images.after(&(Bytes::copy_from_slice(key), self.number)).map_or(present, |(_, image)| image.clone())
    }

    /// All its keys, in no order. Some come twice, and some were absent.
    pub(crate) fn keys(&self) -> Vec<Bytes> {
        let mut keys = self.history.filter.keys(self.table.range(), |cursor, query| self.table.scan(cursor, query));
        // One at a time, so that the writer does not wait.
        let first_from = |id: ImageId| self.history.images().all.range(id..).next().map(|((key, _), _)| key.clone());
        keys.extend(std::iter::successors(first_from(ImageId::default()), |key| first_from((key.clone(), u64::MAX))));
        keys
    }

    /// If so, what it has shown may be wrong. Ask this after the last read.
    pub(crate) fn is_lost(&self) -> bool {
        self.history.is_closed()
    }
}

/// Passes each image on to an earlier moment that needs it, or frees it.
impl Drop for Moment {
    fn drop(&mut self) {
        let owned = self.history.images().moments.remove(&self.number).unwrap_or_default();
        for id in owned {
            let mut images = self.history.images();
            let needs_it = |number: &u64| images.after(&(id.0.clone(), *number)).is_some_and(|(first, _)| *first == id);
            match images.moments.range(..=id.1).next_back().map(|(number, _)| *number).filter(needs_it) {
                Some(earlier) => images.moments.entry(earlier).or_default().push(id),
                None => {
                    // A large tree is freed after the lock has ended.
                    let _image = images.all.remove(&id);
                    drop(images);
                }
            }
        }
    }
}

/// A key that may have changed.
#[derive(Debug)]
pub(crate) struct Edited {
    /// The position in [`Histories::all`].
    pub(crate) history: usize,
    pub(crate) key: Bytes,
    /// Whether it had the type of the filter before.
    pub(crate) had_type: bool,
}

/// The histories of a table's writer.
#[derive(Debug, Default)]
pub(crate) struct Histories {
    pub(crate) all: Vec<Arc<History>>,
    /// Until the owner of the histories takes them.
    pub(crate) edited: Vec<Edited>,
    /// Whether a flush has closed one of them.
    pub(crate) has_closed: bool,
}

impl Histories {
    pub(crate) fn begin(&mut self, filter: KeyFilter) -> Arc<History> {
        let history = Arc::new(History { filter, images: Mutex::default(), is_closed: AtomicBool::new(false) });
        self.all.push(history.clone());
        history
    }

    #[inline]
    pub(super) fn before_edit(&mut self, table: &Table, key: KeyRef<'_>) {
        if !self.all.is_empty() {
            self.note(table, key);
        }
    }

    #[inline(never)]
    fn note(&mut self, table: &Table, key: KeyRef<'_>) {
        for (position, history) in self.all.iter().enumerate().filter(|(_, one)| one.filter.has_name(key.db, key.bytes))
        {
            let name = Bytes::copy_from_slice(key.bytes);
            let had_type = table.look(key, Access::Peek, |entry| {
                history.save(&name, entry);
                entry.is_some_and(|entry| entry.value.kind == history.filter.kind)
            });
            self.edited.push(Edited { history: position, key: name, had_type });
        }
    }

    /// Call this before the keys of these databases leave the table all at once.
    pub(super) fn close(&mut self, is_affected: impl Fn(&u8) -> bool) {
        for history in self.all.iter().filter(|history| is_affected(&history.filter.db)) {
            history.close();
            self.has_closed = true;
        }
    }
}
