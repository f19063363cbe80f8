//! Measures how long writes wait for this node's disk, and keeps what other nodes report about theirs. See
//! `docs/design/partial-failures.md`.
//!
//! Waits are counted in ticks, so a pause of the process does not look like a slow disk.

use crema_core::{MonoTime, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

/// From this wait on, other nodes should lead.
const SLOW: Duration = Duration::from_secs(1);
/// They must be so many times faster.
const FASTER: u32 = 4;
/// The node ends if no write finishes in this time.
pub const DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// A wait is remembered for at least this time, and at most for twice this time.
const WINDOW: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct DiskWatch {
    /// The sum of all ticks.
    clock: Duration,
    /// The last batch that waited at a tick, and that tick. The oldest comes first.
    waiting: VecDeque<(u64, Duration)>,
    /// The oldest batch that waits, and since when it is the oldest.
    oldest: Option<(u64, Duration)>,
    /// The longest waits in the previous and in the present window.
    longest: [Duration; 2],
    window_began: Duration,
    /// The waits of other nodes, and until when they count.
    others: BTreeMap<NodeId, (Duration, MonoTime)>,
}

impl DiskWatch {
    /// `batches` are not durable yet.
    pub(crate) fn tick(&mut self, length: Duration, batches: Option<RangeInclusive<u64>>, now: MonoTime) {
        self.clock += length;
        self.others.retain(|_, (_, until)| now < *until);
        let first = batches.as_ref().map(|batches| *batches.start());
        self.waiting.retain(|(last, _)| first.is_some_and(|first| first <= *last));
        if let Some(last) = batches.map(|batches| *batches.end())
            && self.waiting.back().is_none_or(|(known, _)| *known < last)
        {
            self.waiting.push_back((last, self.clock));
        }
        self.oldest = self.oldest.filter(|(known, _)| Some(*known) == first).or(first.map(|first| (first, self.clock)));
        if self.clock - self.window_began >= WINDOW {
            (self.longest, self.window_began) = ([self.longest[1], Duration::ZERO], self.clock);
        }
        self.longest[1] = self.longest[1].max(self.present_wait());
    }

    /// Call this after a tick. A write that waits for room is not stuck.
    pub(crate) fn forget_oldest_write(&mut self) {
        self.oldest = None;
    }

    pub(crate) fn reported(&mut self, node: NodeId, wait: Duration, until: MonoTime) {
        self.others.insert(node, (wait, until));
    }

    /// For the health report. Short waits decide nothing, and count as none.
    pub(crate) fn recent_wait(&self) -> Duration {
        Some(self.longest[0].max(self.longest[1])).filter(|wait| *wait >= SLOW / FASTER).unwrap_or_default()
    }

    /// What another node has reported.
    fn wait_of(&self, node: NodeId) -> Duration {
        self.others.get(&node).map_or(Duration::ZERO, |(wait, _)| *wait)
    }

    /// Whether writes have lately waited long, here or on one of these nodes.
    pub(crate) fn has_waits(&self, mut nodes: impl Iterator<Item = NodeId>) -> bool {
        !self.recent_wait().is_zero() || nodes.any(|node| !self.wait_of(node).is_zero())
    }

    /// Whether a write has waited too long right now. An earlier wait does not count: nodes forget at different times.
    pub(crate) fn is_slow(&self) -> bool {
        self.present_wait() >= SLOW
    }

    /// Whether the disk of `node` is good enough to take a leadership from this node.
    pub(crate) fn allows(&self, node: NodeId) -> bool {
        match self.is_slow() {
            true => self.wait_of(node) * FASTER <= self.present_wait(),
            false => self.wait_of(node) < SLOW / 2,
        }
    }

    /// Whether no write has finished for [`DISK_TIMEOUT`].
    pub(crate) fn is_stuck(&self) -> bool {
        self.oldest.is_some_and(|(_, since)| self.clock - since >= DISK_TIMEOUT)
    }

    fn present_wait(&self) -> Duration {
        self.waiting.front().map_or(Duration::ZERO, |(_, since)| self.clock - *since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(50);

    #[test]
    fn a_disk_that_falls_behind_is_slow_but_not_stuck() {
        let mut disk = DiskWatch::default();
        // Two batches arrive with each tick, and one finishes.
        for tick in 1..=600 {
            disk.tick(TICK, Some(tick..=2 * tick), MonoTime(0));
            assert_eq!(disk.is_slow(), tick >= 40, "{tick}");
            assert!(!disk.is_stuck());
        }
        assert_eq!(disk.recent_wait(), Duration::from_secs(15));
    }

    #[test]
    fn a_wait_is_remembered_for_a_while() {
        let mut disk = DiskWatch::default();
        (0..=20).for_each(|_| disk.tick(TICK, Some(1..=1), MonoTime(0)));
        assert!(disk.is_slow());
        (0..100).for_each(|_| disk.tick(TICK, None, MonoTime(0)));
        assert!(disk.recent_wait() >= SLOW && !disk.is_slow());
        (0..100).for_each(|_| disk.tick(TICK, None, MonoTime(0)));
        assert_eq!(disk.recent_wait(), Duration::ZERO);
    }
}
