//! A *segment* is the index of some documents. It never changes.

use super::codes::{Codes, shrink};
use crate::search::document::Document;
use crate::search::score::{Size, occurrences};
use crate::search::syntax::definition::{FieldId, Kind};
use crate::search::syntax::query::Terms;
use std::collections::BTreeMap;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// The position of a document in its segment.
pub(super) type Doc = u16;

/// A document has a term so often in a field.
#[derive(Clone, Copy, Default)]
pub(super) struct Posting {
    pub(super) doc: Doc,
    pub(super) field: FieldId,
    pub(super) count: u16,
}

/// Many lists in one allocation.
#[derive(Default)]
pub(super) struct Lists<T> {
    items: Vec<T>,
    ends: Vec<u32>,
}

impl<T: Copy> Lists<T> {
    fn push(&mut self, list: &[T]) {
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

    /// Returns its bytes.
    fn shrink(&mut self) -> usize {
        shrink(&mut self.items) + shrink(&mut self.ends)
    }
}

#[derive(Default)]
pub(super) struct Segment {
    keys: Lists<u8>,
    pub(super) sizes: Vec<Size>,
    /// Sorted: the hash of each key, with its document in the lowest bits.
    by_hash: Vec<u64>,
    /// Sorted.
    pub(super) expiries: Vec<(u64, Doc)>,
    /// The documents with a value that does not fit its field. They have no terms.
    pub(super) invalid: Vec<Doc>,
    /// Sorted.
    pub(super) terms: Lists<u8>,
    /// Of each term, ascending.
    pub(super) postings: Lists<Posting>,
    pub(super) vectors: BTreeMap<FieldId, Codes>,
    pub(super) bytes: usize,
}

pub(super) fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key) << Doc::BITS
}

impl Segment {
    pub(super) fn docs(&self) -> Range<Doc> {
        0..self.sizes.len() as Doc
    }

    pub(super) fn key(&self, doc: Doc) -> &[u8] {
        self.keys.get(doc.into())
    }

    pub(super) fn find(&self, key: &[u8], hash: u64) -> Option<Doc> {
        let equal = self.by_hash[self.by_hash.partition_point(|other| *other < hash)..].iter();
        equal.map_while(|other| Doc::try_from(other - hash).ok()).find(|doc| self.key(*doc) == key)
    }

    /// The positions of the terms in the range.
    pub(super) fn positions(&self, terms: &Terms) -> Range<usize> {
        let first_from = |mut low: usize, wanted: &[u8]| {
            let mut high = self.terms.len();
            // Most ranges end at once.
            let mut middle = (low + 1).min(high.saturating_sub(1));
            while low < high {
                if self.terms.get(middle) < wanted {
                    low = middle + 1
                } else {
                    high = middle
                }
                middle = low.midpoint(high);
            }
            low
        };
        let start = first_from(0, &terms.range.start);
        start..first_from(start, &terms.range.end)
    }

    fn push(&mut self, key: &[u8], size: Size) -> Doc {
        let doc = self.docs().end;
        self.keys.push(key);
        self.sizes.push(size);
        self.by_hash.push(key_hash(key) | u64::from(doc));
        doc
    }

    fn finish(mut self) -> Segment {
        self.by_hash.sort_unstable();
        self.expiries.sort_unstable();
        let of_documents =
            self.keys.shrink() + shrink(&mut self.sizes) + shrink(&mut self.by_hash) + shrink(&mut self.expiries);
        let of_vectors: usize = self.vectors.values_mut().map(Codes::finish).sum();
        Segment {
            bytes: size_of::<Segment>() + of_documents + self.terms.shrink() + self.postings.shrink() + of_vectors,
            ..self
        }
    }

    /// Of these documents, in this order.
    pub(super) fn combine(sources: &[(&Segment, Vec<Doc>)]) -> Segment {
        let (mut all, mut readers) = (Segment::default(), Vec::new());
        for (source, kept) in sources {
            let mut new = vec![None; source.sizes.len()];
            kept.iter().for_each(|doc| {
                new[usize::from(*doc)] = Some(all.push(source.key(*doc), source.sizes[usize::from(*doc)]))
            });
            let new = move |doc: Doc| new[usize::from(doc)];
            all.expiries.extend(source.expiries.iter().filter_map(|(at, doc)| Some((*at, new(*doc)?))));
            all.invalid.extend(source.invalid.iter().copied().filter_map(&new));
            for (field, codes) in &source.vectors {
                all.vectors.entry(*field).or_insert_with(|| Codes::new(codes.space)).append(codes, &new);
            }
            readers.push((
                (0..source.terms.len()).map(|at| (source.terms.get(at), source.postings.get(at))).peekable(),
                new,
            ));
        }
        let mut list = Vec::new();
        while let Some(term) = readers.iter_mut().filter_map(|(terms, _)| Some(terms.peek()?.0)).min() {
            for (terms, new) in &mut readers {
                let (_, postings) = terms.next_if(|(next, _)| *next == term).unwrap_or_default();
                list.extend(postings.iter().filter_map(|posting| Some(Posting { doc: new(posting.doc)?, ..*posting })));
            }
            if !list.is_empty() {
                all.terms.push(term);
                all.postings.push(list.drain(..).as_slice());
            }
        }
        all.finish()
    }
}

#[derive(Default)]
pub(super) struct Builder {
    segment: Segment,
    terms: BTreeMap<Vec<u8>, Vec<Posting>>,
    /// About its memory.
    pub(super) bytes: usize,
}

impl Builder {
    /// Of an entry in `terms`, beside its content.
    const TERM_BYTES: usize = 96;

    pub(super) fn len(&self) -> usize {
        self.segment.sizes.len()
    }

    pub(super) fn add(&mut self, key: &[u8], document: &Document<'_>) {
        let (contents, segment) = (document.contents(), &mut self.segment);
        let (terms, size) = occurrences(document.definition, contents.as_deref().unwrap_or_default());
        let doc = segment.push(key, size);
        segment.expiries.extend(document.next_expiry().map(|at| (at, doc)));
        segment.invalid.extend(contents.is_err().then_some(doc));
        self.bytes += key.len() + terms.len() * size_of::<Posting>();
        for ((term, field), count) in terms {
            let (bytes, postings) = (Self::TERM_BYTES + term.len(), self.terms.entry(term).or_default());
            self.bytes += if postings.is_empty() { bytes } else { 0 };
            postings.push(Posting { doc, field, count });
        }
        for (content, field) in contents.iter().flatten().zip(0..).filter(|(content, _)| !content.vector.is_empty()) {
            if let Kind::Vector(space) = document.definition.field(field).kind {
                segment.vectors.entry(field).or_insert_with(|| Codes::new(space)).push(doc, &content.vector);
                self.bytes += space.dimensions;
            }
        }
    }

    pub(super) fn finish(mut self) -> Segment {
        for (term, postings) in self.terms {
            self.segment.terms.push(&term);
            self.segment.postings.push(&postings);
        }
        self.segment.finish()
    }
}
