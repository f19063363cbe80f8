//! Reads several keys at one moment, under the leases of their replicas. See `docs/design/follower-leases.md`.
//!
//! ```text
//!   each key: begin_among, observe        clock        each key: finish_among
//! ```
//!
//! A key passes the second round if its replica has begun no entry since the first, and has none for it in its tail. Then all
//! values were current when the clock was read.

use super::cell::Seen;
use super::published::{Found, Published};
use crate::mutant::{Mutant, planted};
use crate::operation::Op;
use crate::reply::Reply;
use crate::time::MonoTime;
use std::sync::atomic::Ordering::Acquire;

/// The driver reads more keys, and more bytes of values, because it limits their share of the time and their memory.
pub const MAX_KEYS: usize = 1024;
const MAX_BYTES: usize = 256 * 1024;

/// A replica when the read of one of its keys began.
#[derive(Clone, Copy, Debug)]
pub struct Begun {
    seen: Seen,
    entries: u64,
}

impl Published {
    /// As [`Published::begin`], for one of several keys.
    pub fn begin_among(&self, op: &Op<'_>) -> Option<Begun> {
        let entries = self.entries.load(Acquire);
        let seen = self.begin(op)?;
        entries.is_multiple_of(2).then_some(Begun { seen, entries })
    }

    /// As [`Published::finish`]. `clock` must be read after the values of all keys.
    pub fn finish_among(&self, op: &Op<'_>, Begun { seen, entries }: Begun, expire_at: u64, clock: MonoTime) -> bool {
        // In this order, because an entry leaves the tail after it was applied.
        let is_same = op.key().is_some_and(|key| !self.tail.may_write(key)) && self.entries.load(Acquire) == entries;
        (is_same || planted(Mutant::LeasedKeysReadOnce)) && self.finish(seen, expire_at, clock)
    }
}

/// All steps. Each operation has the replica of its key. `None` if the driver must answer.
pub fn read(reads: &[(&Published, &Op<'_>)], clock: impl Fn() -> MonoTime) -> Option<Vec<Reply>> {
    // Each replica counts the demand for its lease, so this does not stop at the first one without.
    let begun = Vec::from_iter(reads.iter().filter_map(|(replica, op)| replica.begin_among(op)));
    if begun.len() < reads.len() {
        return None;
    }
    Published::touch(reads.iter().filter_map(|(replica, op)| Some((*replica, op.key()?))));
    let (mut found, mut bytes) = (Vec::<Found<Reply>>::with_capacity(reads.len()), 0);
    for (replica, op) in reads {
        let one = replica.observe(op, &clock)?;
        bytes = Some(bytes + one.answer.size()).filter(|bytes| *bytes <= MAX_BYTES)?;
        found.push(one);
    }
    // The time also chooses the reads that a replica counts. A later one is safe.
    let mut steps = reads.iter().zip(begun).zip(&found).zip(clock().0..);
    let is_valid =
        steps.all(|((((replica, op), begun), one), at)| replica.finish_among(op, begun, one.expire_at, MonoTime(at)));
    is_valid.then(|| found.into_iter().map(|one| one.answer).collect())
}
