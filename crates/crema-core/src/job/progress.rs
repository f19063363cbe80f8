//! Tells a script that works through data from one that only repeats itself.

use crate::operation::Op;
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64;

/// A loop over so many different operations looks like progress.
const KNOWN_OPERATIONS: usize = 1024;

/// What a long script has done lately.
#[derive(Default)]
pub(super) struct Progress {
    hashes: BTreeSet<u64>,
    bytes: u64,
}

impl Progress {
    /// Whether the operation has other keys or arguments than the recent ones, or the size of the data has changed.
    pub(super) fn is_made_by(&mut self, op: &Op<'_>, bytes: u64) -> bool {
        if self.hashes.len() >= KNOWN_OPERATIONS {
            self.hashes.clear();
        }
        let mut encoded = Vec::new();
        op.encode(&mut encoded);
        let is_new = !matches!(op, Op::Message(_)) && self.hashes.insert(xxh3_64(&encoded));
        std::mem::replace(&mut self.bytes, bytes) != bytes || is_new
    }
}
