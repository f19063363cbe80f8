//! A segment, and which of its documents still count.

use super::segment::{Doc, Segment};
use crate::slot::{SlotRange, slot_of};
use std::sync::Arc;

/// A document weighs at least so many bytes. So a limit of weight is one of documents, too.
pub(super) const LEAST_WEIGHT: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Valid,
    /// See [`Segment::invalid`].
    Invalid,
    Removed,
}

#[derive(Clone)]
pub(super) struct LiveSegment {
    pub(super) segment: Arc<Segment>,
    pub(super) states: Arc<[State]>,
    pub(super) valid: usize,
    pub(super) invalid: usize,
    /// Of the texts of its valid documents.
    pub(super) length: u64,
    /// After a split and a merge, an index can have a segment twice, for different slots.
    pub(super) slots: SlotRange,
    /// Whether documents of other slots are still to be removed.
    pub(super) has_foreign: bool,
}

impl LiveSegment {
    pub(super) fn new(segment: Segment) -> LiveSegment {
        let (mut states, invalid) = (vec![State::Valid; segment.sizes.len()], segment.invalid.len());
        segment.invalid.iter().for_each(|doc| states[usize::from(*doc)] = State::Invalid);
        let (valid, length) = (states.len() - invalid, segment.sizes.iter().map(|size| u64::from(size.length)).sum());
        LiveSegment {
            segment: segment.into(),
            states: states.into(),
            valid,
            invalid,
            length,
            slots: SlotRange::ALL,
            has_foreign: false,
        }
    }

    /// Without their removed documents.
    pub(super) fn combine(sources: &[LiveSegment]) -> LiveSegment {
        LiveSegment::new(Segment::combine(&Vec::from_iter(
            sources.iter().map(|one| (&*one.segment, one.kept().collect())),
        )))
    }

    #[inline]
    pub(super) fn state(&self, doc: Doc) -> State {
        self.states[usize::from(doc)]
    }

    pub(super) fn kept(&self) -> impl Iterator<Item = Doc> {
        self.segment.docs().filter(|doc| self.state(*doc) != State::Removed)
    }

    pub(super) fn valid_docs(&self) -> Vec<Doc> {
        let mut docs = Vec::from_iter(self.segment.docs());
        if self.valid < docs.len() {
            docs.retain(|doc| self.state(*doc) == State::Valid);
        }
        docs
    }

    pub(super) fn len(&self) -> usize {
        self.valid + self.invalid
    }

    pub(super) fn remove(&mut self, doc: Doc) {
        match self.state(doc) {
            State::Valid => self.valid -= 1,
            State::Invalid => self.invalid -= 1,
            State::Removed => return,
        }
        self.length -= u64::from(self.segment.sizes[usize::from(doc)].length);
        Arc::make_mut(&mut self.states)[usize::from(doc)] = State::Removed;
    }

    pub(super) fn remove_foreign(&mut self, db: u8) {
        if std::mem::take(&mut self.has_foreign) {
            let foreign =
                Vec::from_iter(self.kept().filter(|doc| !self.slots.contains(slot_of(db, self.segment.key(*doc)))));
            foreign.into_iter().for_each(|doc| self.remove(doc));
        }
    }

    /// Whether both are the same, except for removals.
    pub(super) fn is(&self, other: &LiveSegment) -> bool {
        Arc::ptr_eq(&self.segment, &other.segment) && self.slots == other.slots
    }

    /// The share of its remaining documents.
    pub(super) fn bytes(&self) -> usize {
        self.segment.bytes * self.len() / self.states.len().max(1) + self.len()
    }

    pub(super) fn weight(&self) -> usize {
        self.segment.bytes.max(self.states.len() * LEAST_WEIGHT)
    }

    /// Whether more than a fifth of it is removed.
    pub(super) fn is_sparse(&self) -> bool {
        self.len() * 5 < self.states.len() * 4
    }
}
