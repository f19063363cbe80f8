//! A busy leader sends new entries at once only to the followers that a majority needs. The others get them in larger
//! messages, a little later. See `docs/design/consensus.md`.
//!
//! ```text
//!   proposal --> the fastest followers
//!            \-> deferred --the node's period ends, or enough bytes wait--> the others
//! ```

use super::raft_node::RaftNode;
use crema_core::MonoTime;
use raft::ProgressState;
use std::time::Duration;

/// The longest time for which an entry is deferred.
pub(crate) const DEFERRAL: Duration = Duration::from_millis(10);
/// With more, a message would no longer be [small](crate::links::link::SMALL_BYTES).
const MAX_DEFERRED_BYTES: usize = 8 * 1024;
/// Of an entry in a message, beside its payload.
const ENTRY_BYTES: usize = 32;
/// Cross-shard transactions read followers. So nothing is deferred for this time after a lock.
const REST: Duration = Duration::from_secs(1);
/// A longer sample raises a delay by this part of the difference.
const RISE_PARTS: u32 = 8;
/// A delay loses this part with each tick, because an idle shard has no samples.
const DECAY_PARTS: u32 = 32;

#[derive(Default)]
pub(super) struct Pacing {
    /// The other voters. The one on the next node comes first, so that all shards of a node prefer the same link.
    followers: Vec<Follower>,
    deferred_bytes: usize,

    rests_until: MonoTime,
}

#[derive(Default)]
struct Follower {
    id: u64,
    is_deferred: bool,
    /// From a message with entries to its acknowledgement.
    delay: Duration,
    /// The entry that measures the next delay, and when it was sent.
    probe: Option<(u64, MonoTime)>,
}

impl Follower {
    fn delay(&self, now: MonoTime) -> Duration {
        let overdue = self.probe.map(|(_, sent)| now.since(sent)).filter(|age| *age >= DEFERRAL);
        self.delay.max(overdue.unwrap_or_default())
    }
}

impl Pacing {
    pub(super) fn sent(&mut self, to: u64, last: u64, now: MonoTime) {
        if let Some(follower) = self.followers.iter_mut().find(|follower| follower.id == to) {
            follower.probe.get_or_insert((last, now));
        }
    }

    pub(super) fn acknowledged(&mut self, from: u64, index: u64, now: MonoTime) {
        if let Some(follower) = self.followers.iter_mut().find(|follower| follower.id == from)
            && let Some((_, sent)) = follower.probe.take_if(|(probed, _)| *probed <= index)
        {
            let sample = now.since(sent);
            follower.delay = sample.min(follower.delay + sample.saturating_sub(follower.delay) / RISE_PARTS);
        }
    }

    /// How much longer this follower needs than the fastest one.
    pub(super) fn extra_delay(&self, id: u64, now: MonoTime) -> Duration {
        let own = self.followers.iter().find(|follower| follower.id == id).map(|follower| follower.delay(now));
        let least = self.followers.iter().map(|follower| follower.delay(now)).min();
        own.zip(least).map_or(Duration::ZERO, |(own, least)| own - least)
    }

    pub(super) fn tick(&mut self) {
        self.followers.iter_mut().for_each(|follower| follower.delay -= follower.delay / DECAY_PARTS);
    }

    /// Call this when the members change, and when a leadership begins.
    pub(super) fn list_followers(&mut self, raft: &mut RaftNode) {
        self.send_deferred(raft);
        let own = raft.node_of(raft.id().0);
        let mut others = Vec::from_iter(raft.members().voters.iter().filter(|voter| voter.id != raft.id()));
        others.sort_by_key(|voter| (Some(voter.node) < own, voter.node));
        self.followers = others.iter().map(|voter| Follower { id: voter.id.0, ..Follower::default() }).collect();
    }

    pub(super) fn has_deferred(&self) -> bool {
        self.deferred_bytes > 0
    }

    /// Call this before a proposal with so many bytes.
    pub(super) fn pace(&mut self, raft: &mut RaftNode, bytes: usize, may_defer: bool, now: MonoTime) {
        let bytes = self.deferred_bytes + bytes + ENTRY_BYTES;
        let needs_all = now < self.rests_until || raft.shard().is_meta() || raft.members().is_joint();
        if !may_defer || needs_all || bytes > MAX_DEFERRED_BYTES {
            self.send_deferred(raft);
        } else if self.has_deferred() || self.defer_slowest(raft, now) {
            self.deferred_bytes = bytes;
        }
    }

    /// Returns whether it has found followers that a majority does not need.
    fn defer_slowest(&mut self, raft: &mut RaftNode, now: MonoTime) -> bool {
        let (followers, consensus) = (&mut self.followers, &mut raft.consensus);
        let keeps_up = |follower: &Follower| {
            consensus.progress(follower.id).is_some_and(|progress| {
                progress.state == ProgressState::Replicate && progress.next_idx > consensus.log().last_index()
            })
        };
        let (needed, spare) = (followers.len().div_ceil(2), followers.len() / 2);
        if spare == 0 || !followers.iter().all(keeps_up) {
            return false;
        }
        for _ in 0..spare {
            // A preferred follower loses its place only to one that is twice as fast.
            let cost = |place: usize, follower: &Follower| follower.delay(now) * if place < needed { 1 } else { 2 };
            let others = followers.iter_mut().enumerate().filter(|(_, follower)| !follower.is_deferred);
            if let Some((_, slowest)) = others.max_by_key(|(place, follower)| cost(*place, follower)) {
                slowest.is_deferred = true;
                consensus.set_deferred(slowest.id, true);
            }
        }
        true
    }

    /// Lets raft-rs send to all followers again.
    pub(super) fn send_deferred(&mut self, raft: &mut RaftNode) {
        if std::mem::take(&mut self.deferred_bytes) == 0 {
            return;
        }
        let leads = raft.leads() && !raft.has_failed();
        for follower in self.followers.iter_mut().filter(|follower| follower.is_deferred) {
            follower.is_deferred = false;
            raft.consensus.set_deferred(follower.id, false);
            if leads {
                raft.consensus.send_append(follower.id);
            }
        }
    }

    pub(super) fn rest(&mut self, raft: &mut RaftNode, now: MonoTime) {
        self.rests_until = now.after(REST);
        self.send_deferred(raft);
    }
}
