//! A *segment* is the index of some documents. It never changes.

use super::allocation::shrink;
use super::codes::Codes;
use super::postings::{Doc, Lists, Postings};
use crate::search::score::Size;
use crate::search::syntax::definition::FieldId;
use crate::search::syntax::query::Terms;
use std::collections::BTreeMap;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// Of a segment, beside the content of its lists.
const EMPTY_BYTES: usize = 640;

#[derive(Default)]
pub(super) struct Segment {
    keys: Lists<u8>,
    pub(super) sizes: Vec<Size>,
    /// Each document has this share of the segment's bytes.
    pub(super) weights: Vec<u32>,
    /// Sorted: the hash of each key, with its document in the lowest bits.
    by_hash: Vec<u64>,
    /// Sorted.
    pub(super) expiries: Vec<(u64, Doc)>,
    /// The documents with a value that does not fit its field. They have no terms.
    pub(super) invalid: Vec<Doc>,
    pub(super) postings: Postings,
    pub(super) vectors: BTreeMap<FieldId, Codes>,
    pub(super) bytes: usize,
    /// Of the values of its documents.
    pub(super) document_bytes: u64,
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
            let mut high = self.postings.terms.len();
            // Most ranges end at once.
            let mut middle = (low + 1).min(high.saturating_sub(1));
            while low < high {
                if self.postings.terms.get(middle) < wanted {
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

    pub(super) fn push(&mut self, key: &[u8], size: Size, weight: u32) -> Doc {
        let doc = self.docs().end;
        self.keys.push(key);
        self.sizes.push(size);
        self.weights.push(weight);
        self.by_hash.push(key_hash(key) | u64::from(doc));
        doc
    }

    pub(super) fn finish(mut self) -> Segment {
        self.by_hash.sort_unstable();
        self.expiries.sort_unstable();
        let of_keys = self.keys.shrink() + shrink(&mut self.by_hash) + shrink(&mut self.expiries);
        let of_documents = shrink(&mut self.sizes) + shrink(&mut self.weights);
        let of_terms = self.postings.terms.shrink() + self.postings.lists.shrink();
        let of_vectors: usize = self.vectors.values_mut().map(Codes::finish).sum();
        Segment { bytes: EMPTY_BYTES + of_keys + of_documents + of_terms + of_vectors, ..self }
    }

    /// Of these documents, in this order. They have so many `document_bytes`.
    pub(super) fn combine(sources: &[(&Segment, Vec<Doc>)], document_bytes: u64) -> Segment {
        let (mut all, mut positions) = (Segment { document_bytes, ..Segment::default() }, Vec::new());
        for (source, kept) in sources {
            let mut of_source = vec![None; source.sizes.len()];
            for (doc, at) in kept.iter().map(|doc| (*doc, usize::from(*doc))) {
                of_source[at] = Some(all.push(source.key(doc), source.sizes[at], source.weights[at]));
            }
            let new = |doc: Doc| of_source[usize::from(doc)];
            all.expiries.extend(source.expiries.iter().filter_map(|(at, doc)| Some((*at, new(*doc)?))));
            all.invalid.extend(source.invalid.iter().copied().filter_map(new));
            for (field, codes) in &source.vectors {
                all.vectors.entry(*field).or_insert_with(|| Codes::new(codes.space)).append(codes, new);
            }
            positions.push(of_source);
        }
        let postings = Vec::from_iter(sources.iter().map(|(source, _)| &source.postings));
        all.postings = Postings::merge(&postings, |source, doc| positions[source][usize::from(doc)]);
        all.finish()
    }
}
