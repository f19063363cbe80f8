//! The sets of shards that recent requests connect, directly or through other shards: a union-find that forgets.

use crema_core::{MonoTime, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Older requests say nothing about the present ones.
pub(super) const RECENT: Duration = Duration::from_secs(1);

/// For each shard, one of its set that is not higher.
type Parents = BTreeMap<ShardId, ShardId>;

#[derive(Default)]
pub(super) struct Partners {
    /// The present period, and the one before.
    periods: [Parents; 2],
    period_began: MonoTime,
}

impl Partners {
    /// Unites the sets of these shards.
    pub(super) fn connect(&mut self, shards: &[ShardId], is_free: impl Fn(&ShardId) -> bool + Copy, now: MonoTime) {
        let age = now.since(self.period_began);
        if age >= RECENT {
            let [present, _] = std::mem::take(&mut self.periods);
            (self.periods[1], self.period_began) = (if age < 2 * RECENT { present } else { Parents::new() }, now);
        }
        // With the roots of the period before, sets would never part again.
        let Some(lowest) = shards.iter().map(|shard| root(&self.periods[..1], *shard, is_free)).min() else { return };
        for shard in shards {
            if self.periods[0].get(shard) != Some(&lowest) {
                let root = root(&self.periods[..1], *shard, is_free);
                self.periods[0].extend([(root, lowest), (*shard, lowest)]);
            }
        }
    }

    /// The lowest free shard of its set. A new set and one of the period before may share a shard and still differ.
    pub(super) fn lowest(&self, shard: ShardId, is_free: impl Fn(&ShardId) -> bool + Copy) -> ShardId {
        root(&self.periods, shard, is_free)
    }
}

fn root(periods: &[Parents], shard: ShardId, is_free: impl Fn(&ShardId) -> bool + Copy) -> ShardId {
    let parent = |shard: &ShardId| {
        let parents = periods.iter().filter_map(|parents| parents.get(shard).copied());
        parents.filter(|parent| parent < shard && is_free(parent)).min()
    };
    std::iter::successors(Some(shard), parent).last().unwrap_or(shard)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Connects the pairs in this second, while one shard is down. Returns the lowest partner of each pair.
    fn lowest(partners: &mut Partners, second: u32, down: u32, pairs: &[[u32; 2]]) -> Vec<u32> {
        let (is_free, now) = (|shard: &ShardId| shard.0 != down, MonoTime(0).after(second * RECENT));
        pairs.iter().for_each(|pair| partners.connect(&pair.map(ShardId), is_free, now));
        pairs.iter().map(|pair| partners.lowest(ShardId(pair[0]), is_free).0).collect()
    }

    const CHAIN: [[u32; 2]; 5] = [[2, 8], [1, 9], [8, 9], [0, 7], [7, 8]];

    #[test]
    fn shards_that_meet_only_through_higher_ones_have_one_coordinator() {
        assert_eq!(lowest(&mut Partners::default(), 0, 99, &CHAIN), [0; 5]);
    }

    #[test]
    fn a_set_parts_when_no_request_connects_it_any_more() {
        let mut partners = Partners::default();
        lowest(&mut partners, 0, 99, &CHAIN);
        assert_eq!([1, 2].map(|second| lowest(&mut partners, second, 99, &CHAIN[..2])), [[0, 0], [2, 1]]);
    }

    #[test]
    fn a_set_whose_lowest_shard_is_down_finds_the_next_one() {
        let mut partners = Partners::default();
        lowest(&mut partners, 0, 99, &CHAIN);
        assert_eq!(lowest(&mut partners, 0, 0, &CHAIN[..3]), [1; 3]);
    }
}
