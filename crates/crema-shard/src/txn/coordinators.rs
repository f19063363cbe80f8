//! The coordinators of the shards that one node leads.

use super::Shards;
use super::coordinator::Coordinator;
use super::counts::TxnCounts;
use crate::input::JobId;
use crate::message::TxnReport;
use crema_core::job::Question;
use crema_core::{MonoTime, Now, ShardId, TxnId};
use std::collections::BTreeMap;

/// One for each shard that has coordinated a transaction here.
#[derive(Default)]
pub(crate) struct Coordinators {
    by_shard: BTreeMap<ShardId, Coordinator>,
    /// Those with requests or an attempt.
    active: Vec<ShardId>,
    counts: TxnCounts,
}

impl Coordinators {
    /// Lets each one go as far as it can. `called` have new requests. `reserved` must begin no further transaction.
    /// Returns whether any has new work for this node.
    #[inline]
    pub(crate) fn advance(
        &mut self,
        node: &mut impl Shards,
        mut called: Vec<ShardId>,
        reserved: Option<ShardId>,
        now: Now,
    ) -> bool {
        if self.active.is_empty() && called.is_empty() {
            return false;
        }
        self.active.append(&mut called);
        self.active.sort_unstable();
        self.active.dedup();
        let mut has_moved = false;
        self.active.retain(|shard| {
            let coordinator = self.by_shard.entry(*shard).or_insert_with(|| Coordinator::new(*shard));
            has_moved |= coordinator.advance(node, reserved != Some(*shard), now);
            self.counts.add_all(coordinator.take_counts());
            coordinator.is_active()
        });
        has_moved
    }

    /// When one of them stops waiting for further requests.
    pub(crate) fn next_due(&self) -> Option<MonoTime> {
        self.active.iter().filter_map(|shard| self.by_shard.get(shard)?.next_due()).min()
    }

    pub(crate) fn tick(&mut self, node: &mut impl Shards, now: Now) {
        for shard in &self.active {
            self.by_shard.get_mut(shard).into_iter().for_each(|coordinator| coordinator.tick(node, now));
        }
    }

    pub(crate) fn take_question(&mut self, node: &mut impl Shards, id: JobId, question: Question, now: Now) {
        if let Some(coordinator) = self.by_shard.get_mut(&id.shard) {
            coordinator.take_question(id, question, node, now);
        }
    }

    /// Takes the answer of the leader of `shard`, for a transaction that [runs](Coordinators::runs).
    pub(crate) fn take_report(&mut self, job: TxnId, shard: ShardId, report: TxnReport, now: Now) {
        if let Some(coordinator) = self.by_shard.get_mut(&job.coordinator) {
            coordinator.take_report(shard, report, now);
        }
    }

    /// Attempts that have met a split or merge can continue.
    pub(crate) fn follow_slots(&mut self, has_ended: impl Fn(ShardId) -> bool) {
        self.by_shard.values_mut().for_each(|coordinator| coordinator.follow_slots(&has_ended));
    }

    pub(crate) fn runs(&self, job: TxnId) -> bool {
        self.by_shard.get(&job.coordinator).is_some_and(|coordinator| coordinator.runs(job))
    }

    pub(crate) fn has_attempt(&self, shard: ShardId) -> bool {
        self.by_shard.get(&shard).is_some_and(Coordinator::has_attempt)
    }

    /// Each active one, with the other shards that it waits for.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = (ShardId, Vec<(ShardId, bool)>)> {
        self.active.iter().filter_map(|shard| Some((*shard, self.by_shard.get(shard)?.awaited())))
    }

    /// The other shards that the present transaction of this one has locked.
    pub(crate) fn participants_of(&self, own: ShardId) -> impl Iterator<Item = ShardId> {
        self.by_shard.get(&own).into_iter().flat_map(Coordinator::locked_shards).filter(move |shard| *shard != own)
    }

    pub(crate) fn counts(&self) -> &TxnCounts {
        &self.counts
    }
}
