//! The last entry that may have changed each slot. A read over several shards compares them, see
//! `docs/design/transactions.md`.
//!
//! They are not replicated. A replica that starts from a snapshot knows only an upper limit, which is safe: two equal
//! versions still prove that the slot has not changed in between.

use crate::ids::LogIndex;
use crate::slot::{Slot, SlotRange};

#[derive(Debug)]
pub(crate) struct SlotVersions {
    first: u16,
    by_slot: Box<[LogIndex]>,
    of_all: LogIndex,
    /// The entry that is being applied.
    pub(crate) at: LogIndex,
}

impl SlotVersions {
    pub(super) fn new(range: SlotRange) -> SlotVersions {
        let by_slot = vec![LogIndex(0); range.len()].into();
        SlotVersions { first: range.start, by_slot, of_all: LogIndex(0), at: LogIndex(0) }
    }

    #[inline]
    pub(super) fn changed(&mut self, slot: Slot) {
        if let Some(version) = self.by_slot.get_mut(usize::from(slot.0.wrapping_sub(self.first))) {
            *version = self.at;
        }
    }

    pub(super) fn all_changed(&mut self) {
        self.of_all = self.at;
    }

    /// The history before this entry is not known.
    pub(crate) fn begin_at(&mut self, applied: LogIndex) {
        (self.at, self.of_all) = (applied, applied);
    }

    pub(crate) fn of(&self, slot: Slot) -> LogIndex {
        let own = self.by_slot.get(usize::from(slot.0.wrapping_sub(self.first)));
        own.map_or(self.at, |own| self.of_all.max(*own))
    }
}
