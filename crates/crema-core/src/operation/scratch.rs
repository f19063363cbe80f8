//! *Scratch memory* holds the intermediate results of a command, and the copies of a job's writes. A shard cannot evict
//! while they run. So a request that needs more stops, and runs again when there is room. See `docs/design/memory.md`.

use crate::error::OpError;
use crate::task::announce_memory;

/// A request may use this part of its shard's memory beyond the limit.
const SPARE_PARTS: u64 = 8;
const LEAST_SPARE_BYTES: u64 = 8 << 20;

/// The scratch memory of one command, or of one request of a job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scratch {
    held: u64,
    most: u64,
}

impl Default for Scratch {
    fn default() -> Self {
        Scratch::limited_to(u64::MAX)
    }
}

impl Scratch {
    pub(crate) fn limited_to(most: u64) -> Scratch {
        Scratch { held: 0, most }
    }

    /// For a shard that can get so much memory.
    pub(crate) fn spare_bytes(memory: u64) -> u64 {
        (memory / SPARE_PARTS).max(LEAST_SPARE_BYTES)
    }

    /// The room to make for a request that has stopped at `reached` bytes. `None` if its shard's `room` is all that a
    /// guess may cost: about three quarters of the keys that can be evicted.
    pub(crate) fn next_room(reached: u64, room: u64, headroom: u64) -> Option<u64> {
        let most = headroom - headroom / 4;
        let wanted = reached.saturating_add(reached / 2).min(most).max(reached);
        (wanted > room && wanted <= headroom && room < most - most / 8).then_some(wanted)
    }

    pub(crate) fn held(self) -> u64 {
        self.held
    }

    pub(crate) fn left(self) -> u64 {
        self.most.saturating_sub(self.held)
    }

    /// The bytes at which it has stopped.
    #[inline]
    pub(crate) fn exceeded_at(self) -> Option<u64> {
        (self.held > self.most).then_some(self.held)
    }

    /// For the next command.
    pub(crate) fn release(&mut self) {
        self.held = 0;
    }

    /// Call this before the allocation. The bytes must not depend on the build, as `size_of` does.
    #[inline]
    pub(crate) fn hold(&mut self, bytes: usize) -> Result<(), OpError> {
        self.resize(self.held.saturating_add(bytes as u64))
    }

    pub(crate) fn free(&mut self, bytes: usize) {
        self.held = self.held.saturating_sub(bytes as u64);
    }

    /// As [`Scratch::hold`], with the new sum.
    #[inline]
    pub(crate) fn resize(&mut self, bytes: u64) -> Result<(), OpError> {
        let before = std::mem::replace(&mut self.held, bytes);
        (bytes <= self.most).then(|| announce_memory(before, bytes)).ok_or(OpError::OutOfMemory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_never_fits_runs_only_a_few_times() {
        let rooms = std::iter::successors(Some(0), |room| Scratch::next_room(room + 25, *room, 200));
        assert_eq!(Vec::from_iter(rooms), [0, 37, 93, 150]);
    }
}
