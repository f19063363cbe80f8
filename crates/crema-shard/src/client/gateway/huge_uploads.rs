//! Which *huge* upload may run. A replica has memory for the copies of only one.
//!
//! The first chunk of such an upload is a *bid*, which the other gateways see in their replicas, or in the reports of
//! leaders. The first of the bids goes on, and the others are withdrawn. This only saves memory: no result depends on it.

use crate::limits::HUGE_UPLOAD_PARTS;
use crema_core::limits::request_limits;
use crema_core::{UploadId, UploadProgress};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// After so many ticks without a chunk, its gateway may be dead or its shard stuck. Others no longer wait for it.
const STALLED_TICKS: u32 = 60;
/// In so many ticks, the reports show each earlier bid, and whether it has won.
const REPORT_TICKS: u32 = 4;
/// The budgets of shards can count a bid for so many ticks after it was withdrawn.
const BUDGET_TICKS: u32 = 5;

/// `max_memory` is 0 without a limit.
pub(crate) fn is_huge(bytes: u64, max_memory: u64) -> bool {
    max_memory > 0 && bytes > max_memory / HUGE_UPLOAD_PARTS
}

/// The uploads that a node knows of at a tick.
#[derive(Default)]
pub(crate) struct KnownUploads {
    pub(crate) all: Vec<UploadProgress>,
    pub(crate) max_memory: u64,
    /// Whether some nodes have no replica of some shards.
    pub(crate) needs_reports: bool,
    /// Whether any shard does long work, which may be the request of an upload.
    pub(crate) has_long_work: bool,
}

#[derive(Default)]
pub(super) struct HugeUploads {
    needs_reports: bool,
    /// 0 for no limit.
    max_memory: u64,
    /// The arrived bytes of those in the replicas, and the ticks since they have changed.
    seen: BTreeMap<UploadId, (u64, u32)>,
    /// The others wait for it.
    first: Option<UploadId>,
    /// Ticks until the bids that have lost no longer take its room.
    crowded_for: u32,
}

impl HugeUploads {
    pub(super) fn is_huge(&self, bytes: u64) -> bool {
        is_huge(bytes, self.max_memory)
    }

    /// A bid waits so long for its rivals.
    pub(super) fn bid_ticks(&self) -> u32 {
        if self.needs_reports { REPORT_TICKS } else { 1 }
    }

    pub(super) fn tick(&mut self, known: &KnownUploads) {
        (self.max_memory, self.needs_reports) = (known.max_memory, known.needs_reports);
        let see = |&UploadProgress { id, arrived, total }: &UploadProgress| {
            let may_run = arrived == total && known.has_long_work;
            let same = self.seen.get(&id).filter(|(before, _)| *before == arrived);
            (id, (arrived, same.map_or(0, |(_, ticks)| ticks.saturating_add(u32::from(!may_run)))))
        };
        self.seen = known.all.iter().filter(|upload| self.is_huge(upload.total)).map(see).collect();
        let mut live = self.seen.iter().filter(|(_, (_, ticks))| *ticks < STALLED_TICKS);
        let is_bid = |arrived: u64| arrived <= request_limits().chunk_bytes as u64;
        self.first = live.clone().min_by_key(|(id, (arrived, _))| (is_bid(*arrived), rank(**id))).map(|(id, _)| *id);
        let has_losers = live.any(|(id, (arrived, _))| is_bid(*arrived) && Some(*id) != self.first);
        self.crowded_for = if has_losers { BUDGET_TICKS } else { self.crowded_for.saturating_sub(1) };
    }

    /// Whether the request of this upload could get `OOM` because of bids. Each takes the memory of its whole upload.
    pub(super) fn is_crowded(&self, id: UploadId) -> bool {
        self.crowded_for > 0 && self.first == Some(id)
    }

    pub(super) fn takes_bids(&self) -> bool {
        self.first.is_none()
    }

    /// Returns whether this bid wins.
    pub(super) fn decide(&mut self, bid: UploadId) -> bool {
        *self.first.get_or_insert(bid) == bid
    }
}

/// Each bid has a new number, so no gateway loses all the time.
fn rank(id: UploadId) -> u64 {
    xxh3_64_with_seed(&id.gateway.0.to_le_bytes(), id.number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::Incarnation;

    fn bid(gateway: u128, number: u64) -> UploadProgress {
        UploadProgress { id: UploadId { gateway: Incarnation(gateway), number }, total: 1 << 30, arrived: 1 }
    }

    #[test]
    fn the_winner_waits_until_the_budgets_have_forgotten_the_other_bids_but_not_for_a_stalled_one() {
        let own = UploadProgress { arrived: 1 << 30, ..bid(1, 1) };
        for (rival_ticks, waits) in [(0, 0), (3, 2 + BUDGET_TICKS), (u32::MAX, STALLED_TICKS)] {
            let mut huge = HugeUploads::default();
            let goes_on = |tick: &u32| {
                let all = [own].into_iter().chain((*tick < rival_ticks).then(|| bid(2, 1))).collect();
                huge.tick(&KnownUploads { all, max_memory: 1 << 32, ..KnownUploads::default() });
                !huge.is_crowded(own.id)
            };
            assert_eq!((0..1_000).find(goes_on), Some(waits));
        }
    }

    #[test]
    fn each_round_has_one_winner_and_each_gateway_wins_some() {
        let mut wins = [0; 3];
        for round in 0..90 {
            let bids = [1, 2, 3].map(|gateway| bid(gateway, round));
            for (own, wins) in bids.iter().zip(&mut wins) {
                let mut huge = HugeUploads::default();
                huge.tick(&KnownUploads { all: bids.into(), max_memory: 1 << 32, ..KnownUploads::default() });
                *wins += u64::from(huge.decide(own.id));
            }
            assert_eq!(wins.iter().sum::<u64>(), round + 1);
        }
        assert!(wins.iter().all(|wins| *wins > 15), "{wins:?}");
    }
}
