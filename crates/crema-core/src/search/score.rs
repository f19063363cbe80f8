//! How well a document fits the words of a query. The counts are sums over all shards, so no score depends on the layout.

use super::document::Content;
use super::syntax::definition::{Definition, FieldId, Kind};
use super::syntax::query::{Class, Query};
use super::syntax::request::Scorer;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The constants of BM25.
const K1: f64 = 1.2;
const B: f64 = 0.75;
/// Frequencies are integers with this unit, so that their sums do not depend on the order.
const ONCE: f64 = 1024.0;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Counts {
    pub(crate) documents: u64,
    /// The sum of [`Size::length`].
    pub(crate) length: u64,
    /// The documents with each of [`Query::scored`], in any field.
    pub(crate) with_word: Vec<u64>,
}

impl Counts {
    pub(crate) fn add(&mut self, other: &Counts) {
        self.with_word.resize(other.with_word.len(), 0);
        let own = [&mut self.documents, &mut self.length].into_iter().chain(&mut self.with_word);
        own.zip([&other.documents, &other.length].into_iter().chain(&other.with_word))
            .for_each(|(sum, one)| *sum = sum.saturating_add(*one));
    }
}

/// Of the text of a document. A word counts with the whole part of its field's weight, and at least once.
#[derive(Clone, Copy, Default)]
pub(crate) struct Size {
    pub(crate) length: u32,
    /// The largest part of that for one word.
    most: u32,
}

impl Size {
    /// Call this once for each word of each field.
    pub(crate) fn add_word(&mut self, definition: &Definition, field: FieldId, count: u16) {
        let length = (weight(definition, field) as u32).max(1).saturating_mul(count.into());
        *self = Size { length: self.length.saturating_add(length), most: self.most.max(length) };
    }
}

/// How often a document has each term in each field.
pub(crate) type Occurrences = BTreeMap<(Vec<u8>, FieldId), u16>;

pub(crate) fn occurrences(definition: &Definition, contents: &[Content<'_>]) -> (Occurrences, Size) {
    let (mut all, mut size) = (Occurrences::new(), Size::default());
    for (content, id) in contents.iter().zip(0..) {
        content.terms(definition, id, &mut |term| {
            _ = all.entry((term, id)).and_modify(|count| *count = count.saturating_add(1)).or_insert(1)
        });
    }
    for ((_, field), count) in all.iter().take_while(|((term, _), _)| Class::is_word(term)) {
        size.add_word(definition, *field, *count);
    }
    (all, size)
}

fn weight(definition: &Definition, field: FieldId) -> f64 {
    if let Kind::Text { weight } = definition.field(field).kind { weight } else { 1.0 }
}

pub(crate) fn frequency(definition: &Definition, field: FieldId, count: u16) -> u64 {
    (weight(definition, field) * ONCE) as u64 * u64::from(count)
}

pub(crate) struct Scoring {
    scorer: Scorer,
    average_length: f64,
    /// For each of [`Query::scored`].
    factors: Vec<f64>,
    /// The score before any word is added.
    pub(crate) base: f64,
}

impl Scoring {
    pub(crate) fn new(scorer: Scorer, definition: &Definition, query: &Query, counts: &Counts) -> Scoring {
        let (all, with_word) = (counts.documents as f64, counts.with_word.iter().chain(std::iter::repeat(&0)));
        let rarity = |with: f64| match scorer {
            Scorer::Bm25 => libm::log(1.0 + (all - with + 0.5) / (with + 0.5)),
            Scorer::TfIdf => libm::log2(1.0 + (all + 1.0) / with.max(1.0)).floor(),
        };
        let factors = query
            .scored
            .iter()
            .zip(with_word)
            .map(|((_, weight), with)| definition.score * weight * rarity(*with as f64));
        let base = if query.scored.is_empty() { definition.score } else { 0.0 };
        Scoring { scorer, average_length: counts.length as f64 / all, factors: factors.collect(), base }
    }

    /// What one of [`Query::scored`] adds.
    pub(crate) fn of_word(&self, word: usize, frequency: u64, size: Size) -> f64 {
        let count = frequency as f64 / ONCE;
        self.factors[word]
            * match self.scorer {
                Scorer::Bm25 => {
                    count * (K1 + 1.0) / (count + K1 * (1.0 - B + B * f64::from(size.length) / self.average_length))
                }
                Scorer::TfIdf => count / f64::from(size.most),
            }
    }
}
