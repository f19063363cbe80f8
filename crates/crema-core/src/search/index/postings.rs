//! Sorted terms, each with the documents that have it.

use super::allocation::shrink;
use crate::search::syntax::definition::FieldId;
use crate::task::announce_memory;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

/// The position of a document in its segment.
pub(super) type Doc = u16;

/// A document has a term so often in a field.
#[derive(Clone, Copy, Default)]
pub(super) struct Posting {
    pub(super) doc: Doc,
    pub(super) field: FieldId,
    pub(super) count: u16,
}

impl Posting {
    /// Returns whether the other one is for the same field of the same document. Then this one counts both.
    pub(super) fn absorb(&mut self, other: Posting) -> bool {
        let is_same = (self.doc, self.field) == (other.doc, other.field);
        self.count = self.count.saturating_add(if is_same { other.count } else { 0 });
        is_same
    }
}

/// Many lists in one allocation.
#[derive(Default)]
pub(super) struct Lists<T> {
    pub(super) items: Vec<T>,
    pub(super) ends: Vec<u32>,
}

impl<T: Copy> Lists<T> {
    fn with_room_for<'a>(all: impl Iterator<Item = &'a Lists<T>> + Clone) -> Lists<T>
    where
        T: 'a,
    {
        let (items, ends) = (all.clone().map(|one| one.items.len()).sum(), all.map(Lists::len).sum());
        Lists { items: Vec::with_capacity(items), ends: Vec::with_capacity(ends) }
    }

    pub(super) fn push(&mut self, list: &[T]) {
        self.items.extend_from_slice(list);
        self.ends.push(self.items.len() as u32);
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn get(&self, position: usize) -> &[T] {
        self.joined(position..position + 1)
    }

    pub(super) fn joined(&self, positions: Range<usize>) -> &[T] {
        let start = |position: usize| position.checked_sub(1).map_or(0, |before| self.ends[before] as usize);
        &self.items[start(positions.start)..start(positions.end)]
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&self.items[..]) + size_of_val(&self.ends[..])
    }

    /// Returns its bytes.
    pub(super) fn shrink(&mut self) -> usize {
        shrink(&mut self.items) + shrink(&mut self.ends)
    }
}

#[derive(Default)]
pub(super) struct Postings {
    /// Sorted.
    pub(super) terms: Lists<u8>,
    /// Of each term, ascending.
    pub(super) lists: Lists<Posting>,
}

impl Postings {
    pub(super) fn bytes(&self) -> usize {
        self.terms.bytes() + self.lists.bytes()
    }

    /// `new` gets the position of a source and one of its documents. Its results ascend from source to source.
    pub(super) fn merge(sources: &[&Postings], new: impl Fn(usize, Doc) -> Option<Doc>) -> Postings {
        let (terms, lists) = (sources.iter().map(|one| &one.terms), sources.iter().map(|one| &one.lists));
        let mut all = Postings { terms: Lists::with_room_for(terms), lists: Lists::with_room_for(lists) };
        let term_at = |source: usize, at: usize| {
            (at < sources[source].terms.len()).then(|| Reverse((sources[source].terms.get(at), source, at)))
        };
        let mut next = BinaryHeap::from_iter((0..sources.len()).filter_map(|source| term_at(source, 0)));
        let (mut list, of_sources) = (Vec::<Posting>::new(), sources.iter().map(|one| one.bytes()).sum::<usize>());
        while let Some(Reverse((term, source, at))) = next.pop() {
            for old in sources[source].lists.get(at) {
                let Some(posting) = new(source, old.doc).map(|doc| Posting { doc, ..*old }) else { continue };
                if !list.last_mut().is_some_and(|last| last.absorb(posting)) {
                    list.push(posting);
                }
            }
            next.extend(term_at(source, at + 1));
            if !list.is_empty() && next.peek().is_none_or(|Reverse((other, ..))| *other != term) {
                let before = of_sources + all.bytes();
                all.terms.push(term);
                all.lists.push(list.drain(..).as_slice());
                // Its lists take memory only as they fill.
                announce_memory(before as u64, (of_sources + all.bytes()) as u64);
            }
        }
        all
    }
}
