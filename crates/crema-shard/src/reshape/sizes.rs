//! The memory of the fullest node: as it is, and as it would be with other shards. See `docs/design/shard-count.md`.

use super::reports::{RECENT, REPORT_PERIOD, Reports};
use crate::cluster::placement::assign_to;
use crate::cluster::table::MetaState;
use crate::memory::plan::data_limit;
use crate::message::Size;
use crate::shape::Change;
use crema_core::{MonoTime, NodeId, ShardId};
use std::collections::{BTreeMap, VecDeque};

/// One shard must also hold what the data gains in so many seconds, because shards need time to return and to move.
const GROWTH_SECONDS: f64 = 30.0;
/// A node with more than this times its even share has too much.
const UNEVEN_BYTES: f64 = 1.1;
/// Splitting a shard with a smaller part of a node's excess would not relieve the node.
const PART_OF_EXCESS: f64 = 0.25;
/// For a node without `max_memory`.
const ASSUMED_MEMORY: u64 = 4 << 30;

/// The last sizes that the leaders have reported.
#[derive(Debug, Default)]
pub(super) struct Sizes {
    of_shards: BTreeMap<ShardId, Size>,
    /// The numbers of all ids and of the live ones. Each split and each merge changes them.
    shape: (usize, usize),
    shape_since: MonoTime,
    /// The recent sums of these shards.
    sums: VecDeque<(MonoTime, u64)>,
    growth_per_s: f64,
}

impl Sizes {
    pub(super) fn follow(&mut self, state: &MetaState, reports: &Reports, now: MonoTime) {
        let shape = (state.shards.len(), state.live().count());
        if std::mem::replace(&mut self.shape, shape) != shape {
            self.shape_since = now;
            self.sums.clear();
        }
        // An earlier leader's last report must not hide that of its successor.
        let mut newest = Vec::from_iter(reports.values().filter_map(VecDeque::back));
        newest.sort_by_key(|(at, _)| *at);
        self.of_shards = newest.iter().flat_map(|(_, load)| &load.sizes).map(|size| (size.shard, *size)).collect();

        // Until each leader has reported again, a merge would look like a loss, and then like growth.
        let Some(sum) = self.of_all(state).filter(|_| now.since(self.shape_since) >= 2 * REPORT_PERIOD) else { return };
        self.sums.retain(|(at, _)| now.since(*at) <= RECENT);
        self.sums.push_back((now, sum));
        let (since, before) = self.sums[0];
        if now.since(since) >= REPORT_PERIOD {
            self.growth_per_s = sum.saturating_sub(before) as f64 / now.since(since).as_secs_f64();
        }
    }

    /// `None` unless each of them has reported.
    pub(super) fn of(&self, shards: impl IntoIterator<Item = ShardId>) -> Option<u64> {
        shards.into_iter().try_fold(0u64, |sum, shard| Some(sum.saturating_add(self.of_shards.get(&shard)?.bytes)))
    }

    fn of_all(&self, state: &MetaState) -> Option<u64> {
        self.of(state.live().map(|(id, _)| id))
    }

    /// The part of the smallest node that one shard with all data would soon fill. It is 0 if each node has all data
    /// anyway, and `None` while a size is unknown.
    pub(super) fn fill_if_merged(&self, state: &MetaState) -> Option<f64> {
        if !state.has_more_voters_than_replicas() {
            return Some(0.0);
        }
        let least = state.approved().into_iter().map(|(node, _)| memory(state, node)).min()?;
        Some((self.of_all(state)? as f64 + self.growth_per_s * GROWTH_SECONDS) / least as f64)
    }

    /// Whether the right shard would move to a node that is then half full. A new shard still counts with its parent.
    pub(super) fn merge_fills_a_node(&self, state: &MetaState, [left, right]: [ShardId; 2]) -> bool {
        let holds = |shard, node| state.replicas(shard).iter().any(|replica| replica.node == node);
        let fills = |node: NodeId| {
            let held = state.live().map(|(id, _)| id).filter(|id| *id == right || holds(*id, node));
            held.filter_map(|id| self.of([id])).sum::<u64>() >= memory(state, node) / 2
        };
        state.replicas(left).iter().any(|replica| !holds(right, replica.node) && fills(replica.node))
    }

    /// Divides the largest shard of a node that would be half full, and have too much, after all moves.
    pub(super) fn split_for_fullest_node(&self, state: &MetaState) -> Option<Change> {
        let (all, voters) = (self.of_all(state)?, state.approved());
        let even = all as f64 * f64::from(state.replication) / voters.len() as f64;
        let ids = Vec::from_iter(state.live().map(|(id, _)| id));
        let places = assign_to(ids.clone(), state.replication, &voters);
        let largest_on = |(node, _): &(NodeId, _)| {
            let held = || ids.iter().zip(&places).filter(|(_, nodes)| nodes.contains(node)).map(|(id, _)| *id);
            let bytes = self.of(held())?;
            let has_too_much = bytes >= memory(state, *node) / 2 && bytes as f64 > even * UNEVEN_BYTES;
            let helps = |size: &Size| has_too_much && size.bytes as f64 >= (bytes as f64 - even) * PART_OF_EXCESS;
            let sizes = held().map(|id| self.of_shards[&id]);
            sizes.filter(helps).filter_map(|size| Some((size.bytes, size.shard, size.middle?))).max()
        };
        let (_, shard, at) = voters.iter().filter_map(largest_on).max()?;
        // The middle can be from before the shard's last split.
        state.shard(shard)?.range.can_split_at(at).then_some(Change::Split(shard, at))
    }
}

/// What the node has for data.
fn memory(state: &MetaState, node: NodeId) -> u64 {
    let limit = state.nodes.get(&node).map_or(0, |record| state.shared.node_memory(record.max_memory));
    data_limit(if limit == 0 { ASSUMED_MEMORY } else { limit }).max(1)
}
