//! Hashes with many words or tags, and their index.

use super::resp::{Client, Value, encode};
use super::{Context, Failure, Result};
use crema_shard::sim::rng::Rng;
use std::fmt::Write;

/// It is called `docs`.
pub const CREATE: &str = "FT.CREATE docs PREFIX 1 doc: SCHEMA text TEXT tags TAG n NUMERIC";
/// Of each word, with its separator.
pub const WORD_BYTES: usize = 8;
/// Each loads rows, or passes all documents.
pub const SEARCHES: [&str; 4] = [
    "FT.SEARCH docs w000001|w000002 WITHSCORES",
    "FT.SEARCH docs * SORTBY n LIMIT 5000 10",
    "FT.AGGREGATE docs * APPLY @n%10 AS m GROUPBY 1 @m REDUCE AVG 1 @n",
    "FT.AGGREGATE docs * LOAD 1 @text FILTER @n==7",
];
/// A longer text has a larger vocabulary.
const LEAST_VOCABULARY: u64 = 50_000;
const PIPELINE: usize = 500;

/// The field of a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// Of the type `TEXT`.
    Text,
    /// Of the type `TAG`.
    Tags,
}

/// So many words, of which some are common. A query can have them, too.
pub fn words(seed: u64, count: usize, separator: char) -> String {
    let (mut rng, mut text) = (Rng::new(seed), String::with_capacity(count * WORD_BYTES));
    for _ in 0..count {
        let most = 1 + rng.below(LEAST_VOCABULARY.max(count as u64));
        let _ = write!(text, "w{:06x}{separator}", rng.below(most));
    }
    text.pop();
    text
}

impl Field {
    /// Appends the command that gives the document `number` so many words. They depend on `seed`.
    pub fn encode(self, number: u64, (seed, count): (u64, usize), into: &mut Vec<u8>) {
        let (name, separator) = if self == Field::Text { ("text", ' ') } else { ("tags", ',') };
        let (key, value) = (format!("doc:{number}"), words(seed << u32::BITS ^ number, count, separator));
        encode(&["HSET", &key, "n", &number.to_string(), name, &value].map(str::as_bytes), into);
    }

    /// Writes these documents in pipelines. Fails after an error reply.
    pub fn write(self, client: &mut Client, numbers: impl Iterator<Item = u64>, words: (u64, usize)) -> Result<()> {
        Vec::from_iter(numbers).chunks(PIPELINE).try_for_each(|numbers| {
            let mut bytes = Vec::new();
            numbers.iter().for_each(|number| self.encode(*number, words, &mut bytes));
            client.send(&bytes).context("sending")?;
            numbers.iter().try_for_each(|_| match client.read().context("reading a reply")? {
                Value::Error(text) => Err(Failure::new(text)),
                _ => Ok(()),
            })
        })
    }
}

/// Sends all [`SEARCHES`], and ends the connection before the last reply. Returns the others.
pub fn abandon_searches(mut client: Client) -> std::io::Result<Vec<Value>> {
    let mut bytes = Vec::new();
    SEARCHES.iter().for_each(|search| encode(&Vec::from_iter(search.split(' ').map(str::as_bytes)), &mut bytes));
    client.send(&bytes)?;
    SEARCHES[1..].iter().map(|_| client.read()).collect()
}

/// Whether the search has failed at one of its own bounds.
pub fn is_at_bound(error: &str) -> bool {
    error.starts_with("OOM the search") || error.starts_with("TRYAGAIN") && error.contains("during the search")
}
