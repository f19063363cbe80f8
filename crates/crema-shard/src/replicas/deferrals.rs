//! The deferred entries of all shards leave together, so that they share one frame.

use super::Replicas;
use crate::effect::Effects;
use crate::group::DEFERRAL;
use crema_core::{MonoTime, ShardId};

/// A node is busy from so many proposals in one period on.
const BUSY_PROPOSALS: u32 = 3;

#[derive(Default)]
pub(super) struct Deferrals {
    period_ends: MonoTime,
    /// In the previous period, and in this one.
    proposals: [u32; 2],
    /// With repetitions.
    shards: Vec<ShardId>,
}

impl Deferrals {
    pub(super) fn is_busy(&self) -> bool {
        self.proposals.iter().any(|count| *count >= BUSY_PROPOSALS)
    }

    /// A replica was flushed.
    pub(super) fn note(&mut self, shard: ShardId, has_proposed: bool, has_deferred: bool) {
        self.proposals[1] += u32::from(has_proposed);
        self.shards.extend(has_deferred.then_some(shard));
    }
}

impl Replicas {
    /// When the next poll must send deferred entries.
    pub fn next_due(&self) -> Option<MonoTime> {
        (!self.deferrals.shards.is_empty()).then_some(self.deferrals.period_ends)
    }

    pub(super) fn send_due_entries(&mut self, now: MonoTime, out: &mut Effects) {
        let Deferrals { period_ends, proposals, .. } = &mut self.deferrals;
        if now < *period_ends {
            return;
        }
        *proposals = [if now.since(*period_ends) < DEFERRAL { proposals[1] } else { 0 }, 0];
        *period_ends = now.after(DEFERRAL);
        while let Some(shard) = self.deferrals.shards.pop() {
            if self.get(shard).is_some_and(|replica| replica.group().has_deferred()) {
                self.input(shard, out, |replica, _| replica.group_mut().send_deferred());
            }
        }
    }
}
