//! What a search asks of each shard, and the *part* that the shard answers. A shard that cannot show the wanted moment
//! answers `Nil`.

use super::index::Figures;
use super::score::Counts;
use super::value::Properties;
use crate::ids::{Epoch, LogIndex};
use crate::reply::Reply;
use crate::slot::SlotRange;
use crate::time::LogTime;
use crate::wire::{put, take};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Round {
    pub(crate) at: At,
    pub(crate) wants: Wants,
}

/// The moment of a search.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum At {
    Now,
    /// Now, if the shard's documents are as they were at its stamp.
    Unchanged(Vec<Stamp>),
    /// At the [`crate::operation::search_index::PinIndex`] with this id.
    Pin(u128),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Wants {
    Counts,
    /// Without counts, the shard uses its own.
    Result(Option<Counts>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub(crate) range: SlotRange,
    /// No later entry has changed a document or a definition. `None` during such an entry.
    pub(crate) version: Option<(Epoch, LogIndex)>,
    pub(crate) cutoff: LogTime,
}

pub(crate) struct Part {
    pub(crate) range: SlotRange,
    pub(crate) outcome: Outcome,
    /// Each an encoded [`Row`], ascending.
    pub(crate) rows: Bytes,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The whole error, in RESP.
    Failed(Bytes),
    Counted(Stamp, Counts),
    Found(Found),
    /// With the arguments of the definition.
    Described(Vec<Bytes>, Figures),
    /// The names of the indexes, ascending.
    Listed(Vec<Bytes>),
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Found {
    /// Also those without a row.
    pub(crate) matches: usize,
    /// Only so many of the rows of all shards count: the nearest ones.
    pub(crate) nearest: Option<usize>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Row {
    /// Sorts the rows. It ends with the key.
    pub(crate) order: Bytes,
    pub(crate) key: Bytes,
    pub(crate) score: f64,
    pub(crate) distance: f64,
    pub(crate) properties: Properties,
}

impl Round {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut out, self);
        out
    }
}

impl Part {
    pub(crate) fn encode(self) -> Reply {
        let mut head = Vec::new();
        put(&mut head, &(self.range, self.outcome));
        Reply::Bulk([&head[..], &self.rows].concat().into())
    }

    pub(crate) fn decode(reply: &Reply) -> Option<Part> {
        let Reply::Bulk(bytes) = reply else { return None };
        let mut rest = &bytes[..];
        let (range, outcome) = take(&mut rest).ok()?;
        Some(Part { range, outcome, rows: bytes.slice_ref(rest) })
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = Row> {
        let mut rest = &self.rows[..];
        std::iter::from_fn(move || take(&mut rest).ok())
    }
}
