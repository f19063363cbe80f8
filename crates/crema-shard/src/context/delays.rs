//! What nodes report as slow: long scripts, work on large values, and huge uploads. See
//! `docs/design/scripts.md` and `large-values.md`.

use crema_core::{MonoTime, NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A report holds for this long, in case the next one is lost.
const REPORT_HOLDS: Duration = Duration::from_millis(300);

/// The last report of each node, with its time.
#[derive(Debug)]
pub(crate) struct Reported<T>(BTreeMap<NodeId, (Vec<T>, MonoTime)>);

impl<T> Default for Reported<T> {
    fn default() -> Self {
        Reported(BTreeMap::new())
    }
}

impl<T: Copy + PartialEq> Reported<T> {
    #[inline]
    pub(crate) fn contains(&self, item: T, now: MonoTime) -> bool {
        self.0.values().any(|(items, at)| now.since(*at) < REPORT_HOLDS && items.contains(&item))
    }

    pub(crate) fn all(&self, now: MonoTime) -> impl Iterator<Item = T> {
        self.0.values().filter(move |(_, at)| now.since(*at) < REPORT_HOLDS).flat_map(|(items, _)| items).copied()
    }

    pub(crate) fn has_report_of(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    pub(crate) fn reported(&mut self, node: NodeId, items: Vec<T>, now: MonoTime) {
        self.0.insert(node, (items, now));
        self.0.retain(|_, (items, at)| !items.is_empty() && now.since(*at) < REPORT_HOLDS);
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Work on large values can take longer than the deadlines of requests. So the requests that wait for it get more time.
#[derive(Debug, Default)]
pub(crate) struct LongWork {
    pub(crate) working: Reported<ShardId>,
    /// A transaction connects them with a working one.
    waiting: Reported<ShardId>,
}

impl LongWork {
    pub(crate) fn delays(&self, shard: ShardId, now: MonoTime) -> bool {
        self.working.contains(shard, now) || self.waiting.contains(shard, now)
    }

    /// The same while any shard works. Two that wait for each other would otherwise renew their reports for ever.
    pub(crate) fn is_behind_work(&self, shard: ShardId, now: MonoTime) -> bool {
        self.delays(shard, now) && self.working.all(now).next().is_some()
    }

    pub(crate) fn delayed(&self, now: MonoTime) -> BTreeSet<ShardId> {
        self.working.all(now).chain(self.waiting.all(now)).collect()
    }

    pub(crate) fn reported(&mut self, node: NodeId, working: Vec<ShardId>, waiting: Vec<ShardId>, now: MonoTime) {
        self.working.reported(node, working, now);
        self.waiting.reported(node, waiting, now);
    }
}
