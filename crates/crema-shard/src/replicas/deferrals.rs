//! The deferred entries of all shards leave together, so that they share one frame.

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

    /// When the next poll must send deferred entries.
    pub(super) fn next_due(&self) -> Option<MonoTime> {
        (!self.shards.is_empty()).then_some(self.period_ends)
    }

    /// The shards whose entries must leave now.
    pub(super) fn take_due(&mut self, now: MonoTime) -> Vec<ShardId> {
        if now < self.period_ends {
            return Vec::new();
        }
        self.proposals = [if now.since(self.period_ends) < DEFERRAL { self.proposals[1] } else { 0 }, 0];
        self.period_ends = now.after(DEFERRAL);
        std::mem::take(&mut self.shards)
    }
}
