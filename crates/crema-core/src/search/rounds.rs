//! How the client's node gets one moment of all shards.
//!
//! ```text
//!   counts and stamps --> rows, if unchanged --> done        One shard needs only the second round.
//!                              \--> a transaction pins all shards --> counts --> rows --> done
//!                                                                         \--lost again and again--> a job
//! ```
//!
//! The second round begins after the last answer of the first. If no shard has changed, all rows were current then.

use super::part::{At, Outcome, Part, Round, Stamp, Wants};
use super::score::Counts;
use crate::error::OpError;
use crate::log::codec::{OpsRef, encode_trusted};
use crate::operation::Op;
use crate::operation::search_index::{AskIndex, IndexCall, PinIndex};
use crate::reply::Reply;
use crate::slot::{SlotRange, slots_of};
use bytes::Bytes;

/// A failover, a split, a merge or an unfinished build loses a pin.
const MAX_PINS: u8 = 4;

/// See the module documentation.
#[derive(Debug)]
pub struct Rounds {
    request: Bytes,
    /// Its pins have the next numbers.
    id: u128,
    pins: u8,
    /// Whether a round for counts must follow a pin.
    needs_counts: bool,
    /// Whether any such round has ended.
    is_counted: bool,
    awaited: Awaited,
}

#[derive(Debug)]
enum Awaited {
    Nothing,
    Counts,
    Rows,
    Pin,
    Job,
}

/// What a search needs next.
#[derive(Debug)]
pub enum Next {
    /// Send this read to each owner of these slots.
    Ask(Bytes, SlotRange),
    /// Execute this operation in a cross-shard transaction.
    Transaction(Bytes),
    /// The reply, or an array of parts for [`super::unite`].
    Done(Reply),
}

/// Why a round has no parts.
pub(super) enum Missed {
    Moment,
    /// With this reply.
    Failed(Reply),
}

/// Fails unless the parts have each slot of the database once.
pub(super) fn parts_of(replies: &[Reply], db: u8) -> Result<Vec<Part>, Missed> {
    let mut parts = Vec::new();
    for reply in replies {
        match (Part::decode(reply), reply) {
            (Some(Part { outcome: Outcome::Failed(text), .. }), _) => return Err(Missed::Failed(Reply::Encoded(text))),
            (Some(part), _) => parts.push(part),
            (None, Reply::Nil | Reply::Error(OpError::WrongSlot { .. })) => return Err(Missed::Moment),
            (None, error) => return Err(Missed::Failed(error.clone())),
        }
    }
    parts.sort_by_key(|part| part.range.start);
    let mut ranges = parts.iter().map(|part| part.range.intersection(slots_of(db)));
    let end = ranges.try_fold(slots_of(db).start, |next, range| (range.start == next).then_some(range.end));
    if end == Some(slots_of(db).end) { Ok(parts) } else { Err(Missed::Moment) }
}

pub(super) fn sum(parts: &[Part]) -> (Vec<Stamp>, Counts) {
    let (mut stamps, mut all) = (Vec::new(), Counts::default());
    for part in parts {
        if let Outcome::Counted(stamp, counts) = &part.outcome {
            stamps.push(*stamp);
            all.add(counts);
        }
    }
    (stamps, all)
}

fn block<'a>(op: impl Into<Op<'a>>) -> Bytes {
    encode_trusted(1, [op.into()].into_iter())
}

impl Rounds {
    /// What the client's task gives to its host.
    pub fn request(call: IndexCall<'_>) -> Bytes {
        block(AskIndex { call, round: &[] })
    }

    /// The call in such a request.
    pub fn call(request: &[u8]) -> Option<IndexCall<'_>> {
        if let Op::AskIndex(ask) = OpsRef::trusted(request).ok()?.iter().next()? { Some(ask.call) } else { None }
    }

    /// No other search may have this `process` and this `number`.
    pub fn new(request: Bytes, (process, number): (u64, u64), has_one_shard: bool) -> Rounds {
        let id = u128::from(process) << 64 | u128::from(number << u8::BITS);
        Rounds { request, id, pins: 0, needs_counts: !has_one_shard, is_counted: false, awaited: Awaited::Nothing }
    }

    /// Takes the replies to the last [`Next`].
    pub fn take(&mut self, mut replies: Vec<Reply>) -> Next {
        let request = self.request.clone();
        let Some(call) = Rounds::call(&request) else { return Next::Done(Reply::Error(OpError::EngineFailed)) };
        let pin = (self.pins > 0).then_some(At::Pin(self.id + u128::from(self.pins)));
        let (at, wants) = match (&self.awaited, parts_of(&replies, call.db)) {
            (Awaited::Job, _) => return Next::Done(replies.pop().unwrap_or(Reply::Nil)),
            (Awaited::Nothing | Awaited::Pin, _) => {
                (At::Now, if self.needs_counts { Wants::Counts } else { Wants::Result(None) })
            }
            (_, Err(Missed::Failed(reply))) => return Next::Done(reply),
            (_, Err(Missed::Moment)) => return self.again(call),
            (Awaited::Counts, Ok(parts)) => {
                let (stamps, counts) = sum(&parts);
                self.needs_counts = !counts.with_word.is_empty();
                self.is_counted = true;
                (At::Unchanged(stamps), Wants::Result(Some(counts)))
            }
            // The one shard has split.
            (Awaited::Rows, Ok(parts)) if parts.len() > 1 && !self.is_counted => {
                self.needs_counts = true;
                return self.again(call);
            }
            (Awaited::Rows, Ok(_)) => return Next::Done(Reply::Array(replies)),
        };
        self.awaited = if let Wants::Counts = wants { Awaited::Counts } else { Awaited::Rows };
        Next::Ask(block(AskIndex { call, round: &Round { at: pin.unwrap_or(at), wants }.encode() }), slots_of(call.db))
    }

    fn again(&mut self, call: IndexCall<'_>) -> Next {
        self.pins += 1;
        if self.pins > MAX_PINS {
            self.awaited = Awaited::Job;
            return Next::Transaction(block(call.in_job()));
        }
        self.awaited = Awaited::Pin;
        Next::Transaction(block(PinIndex { db: call.db, name: call.name(), id: self.id + u128::from(self.pins) }))
    }
}
