//! The keys that an index must read again.

use super::document::indexing_work;
use super::syntax::definition::Definition;
use crate::operation::work::Work;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::{AddAssign, SubAssign};

/// Of a key that waits, beside its name.
const KEY_BYTES: u64 = 80;
/// The indexed fields of a larger document are often a small part of it. So the rest counts only when it is indexed.
const MOST_GUESSED_BYTES: i64 = 256 * 1024;
/// Taking so many keys one by one costs about a millisecond.
const MOST_TAKEN: usize = 8192;

/// The sizes of a document. They are 0 without one.
#[derive(Clone, Copy)]
pub(super) struct Change {
    pub(super) old_bytes: u32,
    pub(super) new_bytes: u32,
}

/// Of some changes.
#[derive(Clone, Copy, Default)]
pub(super) struct Sums {
    /// Of the documents.
    pub(super) growth: i64,
    /// The most that reading them, or keeping their old values, can take.
    pub(super) bytes: u64,
    /// See [`indexing_work`].
    pub(super) work: u64,
}

impl AddAssign for Sums {
    fn add_assign(&mut self, other: Sums) {
        *self =
            Sums { growth: self.growth + other.growth, bytes: self.bytes + other.bytes, work: self.work + other.work };
    }
}

impl SubAssign for Sums {
    fn sub_assign(&mut self, other: Sums) {
        *self =
            Sums { growth: self.growth - other.growth, bytes: self.bytes - other.bytes, work: self.work - other.work };
    }
}

impl Change {
    fn sums(self, key: &[u8], definition: &Definition) -> Sums {
        let Change { old_bytes, new_bytes } = self;
        Sums {
            growth: (i64::from(new_bytes) - i64::from(old_bytes)).min(MOST_GUESSED_BYTES),
            bytes: KEY_BYTES + key.len() as u64 + u64::from(old_bytes.max(new_bytes)),
            work: indexing_work(definition, new_bytes as usize).min(Work::MAX) as u64,
        }
    }
}

#[derive(Default)]
pub(super) struct Changes {
    keys: BTreeMap<Bytes, Change>,
    pub(super) sums: Sums,
    /// The next [`Changes::take`] begins here, so that each key gets its turn.
    next: Bytes,
}

impl Changes {
    pub(super) fn add(&mut self, key: Bytes, mut change: Change, definition: &Definition) {
        if let Some(earlier) = self.keys.get(&key) {
            change.old_bytes = earlier.old_bytes;
            self.sums -= earlier.sums(&key, definition);
        }
        self.sums += change.sums(&key, definition);
        self.keys.insert(key, change);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.keys()
    }

    /// All, if they have at most so many [`Sums::bytes`]. Otherwise at least one.
    pub(super) fn take(&mut self, most_bytes: u64, definition: &Definition) -> Changes {
        if self.sums.bytes <= most_bytes {
            return std::mem::take(self);
        }
        let mut taken = Changes::default();
        while taken.sums.bytes < most_bytes.max(1) && taken.keys.len() < MOST_TAKEN {
            let next = self.keys.range::<Bytes, _>(&self.next..).chain(&self.keys).next().map(|(key, _)| key.clone());
            let Some((key, change)) = next.and_then(|key| self.keys.remove_entry(&key)) else { break };
            self.next = key.clone();
            taken.add(key, change, definition);
        }
        self.sums -= taken.sums;
        taken
    }
}
