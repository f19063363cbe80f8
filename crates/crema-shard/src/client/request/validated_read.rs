//! Reads keys of several shards at one moment, without pausing any. See `docs/design/transactions.md`.
//!
//! ```text
//!   read versions and values --> read the versions again --equal--> done
//!             ^-------------------- once more ------------/  \--they differ again--> a cross-shard transaction
//! ```
//!
//! The second round begins after the last answer of the first. If no version has changed, all values were current then.

use bytes::Bytes;
use crema_core::limits::PLAIN_REPLY_BYTES;
use crema_core::mutant::{Mutant, planted};
use crema_core::operation::cross_shard::{CrossShard, Version};
use crema_core::{Op, OpsRef, Reply, encode_each};

/// A cross-shard transaction always succeeds, but pauses the writes of its shards.
const TRIES: u32 = 2;

#[derive(Debug)]
pub(super) struct ValidatedRead {
    /// Reads of one key each.
    ops: Bytes,
    /// Whether a cross-shard transaction can have a reply that is not plain.
    allows_large: bool,
    tries: u32,
    round: Round,
}

#[derive(Debug)]
enum Round {
    None,
    First,
    /// With the versions and then the values of the first.
    Second(Vec<Reply>),
}

pub(super) enum Next {
    /// Send so many operations to their shards.
    Read(Bytes, usize),
    /// Send this cross-shard request. It has the result.
    Job(Bytes),
    Done(Vec<Reply>),
}

impl ValidatedRead {
    pub(super) fn new(ops: Bytes, allows_large: bool) -> ValidatedRead {
        ValidatedRead { ops, allows_large, tries: 0, round: Round::None }
    }

    pub(super) fn keys(&self) -> usize {
        OpsRef::trusted(&self.ops).map_or(0, |ops| ops.len())
    }

    pub(super) fn has_values(&self) -> bool {
        !matches!(self.round, Round::First) && self.tries <= TRIES
    }

    /// Takes the replies of the last round.
    pub(super) fn take(&mut self, mut replies: Vec<Reply>) -> Next {
        let keys = self.keys();
        match std::mem::replace(&mut self.round, Round::None) {
            Round::First if planted(Mutant::MgetReadsOnce) => return Next::Done(replies.split_off(keys)),
            Round::First => {
                self.round = Round::Second(replies);
                return self.read(false);
            }
            Round::Second(mut first) => {
                let is_same = |(before, after): (&Reply, &Reply)| before == after && matches!(after, Reply::Int(_));
                // A cross-shard transaction would refuse such a reply.
                let is_split =
                    || !self.allows_large && first.iter().map(Reply::size).sum::<usize>() > PLAIN_REPLY_BYTES;
                if first.iter().zip(&replies).all(is_same) || is_split() {
                    return Next::Done(first.split_off(keys));
                }
            }
            Round::None => {}
        }
        self.tries += 1;
        if self.tries > TRIES {
            return Next::Job(CrossShard::of(&self.ops).request().expect("its plan has checked the size"));
        }
        self.round = Round::First;
        self.read(true)
    }

    /// The versions come first, so that none is newer than its value.
    fn read(&self, with_values: bool) -> Next {
        let reads = || OpsRef::trusted(&self.ops).into_iter().flat_map(|ops| ops.iter());
        let versions = reads().filter_map(|op| Some(Op::from(Version { key: op.key()? })));
        let ops = Vec::from_iter(versions.chain(reads().filter(|_| with_values)));
        Next::Read(encode_each(&ops).expect("the keys are checked"), ops.len())
    }
}
