//! Undoes the changes of a request that reaches a limit. See `docs/design/limits.md`.
//!
//! The journal copies a record before its first change. That is cheap: a large value is a tree, which shares its nodes.

use super::record::Record;
use super::{Table, TableWriter};
use crate::ids::IdMap;
use crate::key::KeyRef;
use crate::slot::Slot;
use crate::value::{Edit, Entry};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct Journal {
    steps: Vec<Step>,
    /// Positions in `steps` by the hash of the key, since the last flush.
    saved: IdMap<u64, usize>,
}

enum Step {
    Change {
        slot: Slot,
        /// Only holds the key, if that was absent.
        before: Record,
        existed: bool,
    },
    Flush {
        before: Arc<Table>,
        /// A bit for each database that was replaced.
        databases: u16,
    },
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal").field("steps", &self.steps.len()).finish_non_exhaustive()
    }
}

impl Journal {
    /// Call this before a key changes.
    pub(super) fn save(&mut self, key: &KeyRef<'_>, hash: u64, present: Option<Entry<'_>>) {
        let position = *self.saved.entry(hash).or_insert(self.steps.len());
        // Keys with equal hashes may be saved again. The first copy is restored last.
        if matches!(self.steps.get(position), Some(Step::Change { before, .. }) if before.is(key)) {
            return;
        }
        let before = Record::edited(0, key, present, Edit::Keep).unwrap_or_else(|| Record::without_value(key));
        self.steps.push(Step::Change { slot: key.slot, before, existed: present.is_some() });
    }

    pub(super) fn flushed(&mut self, before: Arc<Table>, databases: u16) {
        self.saved.clear();
        self.steps.push(Step::Flush { before, databases });
    }
}

impl TableWriter {
    /// [`TableWriter::commit`] or [`TableWriter::roll_back`] must follow, before a walk continues.
    pub(crate) fn begin(&mut self) {
        self.journal = Some(Journal::default());
    }

    pub(crate) fn commit(&mut self) {
        for step in self.journal.take().into_iter().flat_map(|journal| journal.steps) {
            if let Step::Flush { before, databases } = step {
                self.release_flushed(before, databases);
            }
        }
    }

    pub(crate) fn roll_back(&mut self) {
        for step in self.journal.take().into_iter().flat_map(|journal| journal.steps).rev() {
            match step {
                Step::Change { slot, before, existed } => {
                    let Entry { value, expire_at } = before.entry();
                    let edit = if existed { Edit::Put { value, expire_at } } else { Edit::Delete };
                    self.edit(KeyRef { slot, db: before.db(), bytes: before.key() }, |_| ((), edit));
                }
                Step::Flush { before, .. } => {
                    let emptied: Arc<Table> = std::mem::replace(&mut self.table, before);
                    self.garbage.push(emptied);
                }
            }
        }
    }
}
