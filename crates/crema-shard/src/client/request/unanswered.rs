//! The shards at which a connection has open requests. It must not answer a read of these shards itself.

use crate::effect::Destination;
use crema_core::Epoch;

/// Shards share these counters. If another shard with the same counter is busy, a read goes through the driver, which
/// is slower but correct.
const PLACES: usize = 64;

/// A connection's open requests. A fixed array needs no hashing or allocation for each read.
#[derive(Debug)]
pub struct Unanswered {
    /// Then one counts the requests with several destinations, and one those for cross-shard transactions.
    places: [u32; PLACES + 2],
    open: u32,
    /// The placement when the oldest request was sent. Under another one, its slots can be anywhere.
    epoch: Epoch,
}

impl Default for Unanswered {
    fn default() -> Self {
        Unanswered { places: [0; PLACES + 2], open: 0, epoch: Epoch::default() }
    }
}

impl Unanswered {
    fn place(to: Option<Destination>) -> usize {
        to.map_or(PLACES, |to| to.shard().map_or(PLACES + 1, |shard| shard.0 as usize % PLACES))
    }

    /// Call this when or before the driver gets a request for `to`, or for several.
    pub(super) fn sent(&mut self, to: Option<Destination>, epoch: Epoch) {
        if self.open == 0 {
            self.epoch = epoch;
        }
        self.open += 1;
        self.places[Self::place(to)] += 1;
    }

    pub(super) fn answered(&mut self, to: Option<Destination>) {
        self.open -= 1;
        self.places[Self::place(to)] -= 1;
    }

    /// Whether no request for `to`, or for any, is open. May wrongly return `false`, but never wrongly `true`.
    pub(super) fn allows(&self, to: Option<Destination>, epoch: Epoch) -> bool {
        self.open == 0 || to.is_some() && epoch == self.epoch && self.places[PLACES] + self.places[Self::place(to)] == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_closed_until_each_request_that_may_concern_it_is_answered() {
        let (mut u, epoch) = (Unanswered::default(), Epoch(1));
        let [a, b, like_a] = [3, 4, 3 + PLACES as u32].map(|shard| Some(crema_core::ShardId(shard).into()));
        let allowed = |u: &Unanswered| [a, b, like_a, None].map(|shard| u.allows(shard, epoch));
        [a, a, like_a].into_iter().for_each(|shard| u.sent(shard, epoch));
        assert!(!u.allows(b, Epoch(2)), "its slots may have come from a");
        for answered in [like_a, a, a] {
            assert_eq!(allowed(&u), [false, true, false, false]);
            u.answered(answered);
        }
        assert_eq!(allowed(&u), [true; 4]);
        u.sent(None, epoch);
        assert_eq!(allowed(&u), [false; 4]);
    }
}
