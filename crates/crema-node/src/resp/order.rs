//! Keeps a connection's commands in order per shard: can the next read of a shard be answered at once?

use crema_core::ShardId;

/// Shards share these counters. If another shard with the same counter is busy, a read goes through the driver, which
/// is slower but correct.
const PLACES: usize = 64;

/// A connection's open requests. A fixed array needs no hashing or allocation for each read.
#[derive(Debug)]
pub struct Unanswered {
    places: [u32; PLACES],
}

impl Default for Unanswered {
    fn default() -> Self {
        Unanswered { places: [0; PLACES] }
    }
}

impl Unanswered {
    fn place(shard: ShardId) -> usize {
        shard.0 as usize % PLACES
    }

    /// Call this when or before the driver gets a request to `shard`.
    pub(crate) fn sent(&mut self, shard: ShardId) {
        self.places[Self::place(shard)] += 1;
    }

    pub(crate) fn answered(&mut self, shard: ShardId) {
        let place = &mut self.places[Self::place(shard)];
        debug_assert!(*place > 0, "shard {shard} has answered more than it was asked");
        *place = place.saturating_sub(1);
    }

    /// No more results will come.
    pub(crate) fn give_up(&mut self) {
        *self = Unanswered::default();
    }

    /// Whether no request to `shard` is open. May wrongly return `false`, but never wrongly `true`.
    pub(crate) fn allows(&self, shard: ShardId) -> bool {
        self.places[Self::place(shard)] == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_closed_until_its_last_request_is_answered() {
        let mut u = Unanswered::default();
        let (a, b) = (ShardId(3), ShardId(4));
        assert!(u.allows(a));
        u.sent(a);
        u.sent(a);
        assert!(!u.allows(a) && u.allows(b));
        u.answered(a);
        assert!(!u.allows(a));
        u.answered(a);
        assert!(u.allows(a));
    }

    #[test]
    fn a_shared_place_never_opens_a_busy_shard() {
        let mut u = Unanswered::default();
        let (a, other) = (ShardId(1), ShardId(1 + PLACES as u32));
        u.sent(a);
        assert!(!u.allows(other), "a shared counter blocks both shards");
        u.sent(other);
        u.answered(other);
        assert!(!u.allows(a), "the other shard's answer is not its own");
        u.give_up();
        assert!(u.allows(a) && u.allows(other));
    }

    #[test]
    fn any_order_of_many_shards_comes_back_to_nothing() {
        let mut u = Unanswered::default();
        (0..16_384).for_each(|s| u.sent(ShardId(s)));
        (0..16_384).rev().skip(1).for_each(|s| u.answered(ShardId(s)));
        assert!((0..16_384).all(|s| u.allows(ShardId(s)) == (s % PLACES as u32 != 16_383 % PLACES as u32)));
        u.answered(ShardId(16_383));
        assert!((0..16_384).all(|s| u.allows(ShardId(s))));
    }
}
