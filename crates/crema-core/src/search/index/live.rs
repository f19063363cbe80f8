//! A segment, and which of its documents still count.

use super::postings::Doc;
use super::segment::Segment;
use crate::mutant::{Mutant, planted};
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
    /// The [weights](Segment::weights) of its remaining documents, and of all.
    weights: (u64, u64),
    /// After a split and a merge, an index can have a segment twice, for different slots.
    pub(super) slots: SlotRange,
    /// The [number of the moment](super::Index::moment) at which its index has got it.
    pub(super) since: u64,
    /// Whether documents of other slots are still to be removed.
    has_foreign: bool,
}

impl LiveSegment {
    pub(super) fn new(segment: Segment) -> LiveSegment {
        let (mut states, invalid) = (vec![State::Valid; segment.sizes.len()], segment.invalid.len());
        segment.invalid.iter().for_each(|doc| states[usize::from(*doc)] = State::Invalid);
        let (valid, length) = (states.len() - invalid, segment.sizes.iter().map(|size| u64::from(size.length)).sum());
        let weight = segment.weights.iter().copied().map(u64::from).sum();
        LiveSegment {
            weights: (weight, weight),
            segment: segment.into(),
            states: states.into(),
            valid,
            invalid,
            length,
            slots: SlotRange::ALL,
            since: 0,
            has_foreign: false,
        }
    }

    /// Without their removed documents.
    pub(super) fn combine(sources: &[LiveSegment]) -> LiveSegment {
        let kept = Vec::from_iter(sources.iter().map(|one| (&*one.segment, one.kept().collect())));
        LiveSegment::new(Segment::combine(&kept, sources.iter().map(LiveSegment::document_bytes).sum()))
    }

    /// The same for fewer slots. [`LiveSegment::remove_foreign`] must follow.
    pub(super) fn within(&self, slots: SlotRange) -> LiveSegment {
        let has_foreign = !planted(Mutant::SplitKeepsDocuments);
        LiveSegment { slots: self.slots.intersection(slots), since: 0, has_foreign, ..self.clone() }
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
        self.weights.0 -= u64::from(self.segment.weights[usize::from(doc)]);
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
    pub(super) fn bytes(&self) -> u64 {
        self.remaining(self.segment.bytes as u64) + self.len() as u64
    }

    pub(super) fn document_bytes(&self) -> u64 {
        self.remaining(self.segment.document_bytes)
    }

    fn remaining(&self, bytes: u64) -> u64 {
        (u128::from(bytes) * u128::from(self.weights.0) / u128::from(self.weights.1.max(1))) as u64
    }

    pub(super) fn weight(&self) -> usize {
        self.segment.bytes.max(self.states.len() * LEAST_WEIGHT)
    }

    /// Whether more than a fifth of it is removed.
    pub(super) fn is_sparse(&self) -> bool {
        self.len() * 5 < self.states.len() * 4 || self.weights.0 * 5 < self.weights.1 * 4
    }
}
