//! The rules by which a cluster splits and merges its shards. See `docs/design/shard-count.md`.
//!
//! ```text
//!   Load of each node, each second --> the last 20 s --> split for nodes, size or load --else--> merge
//! ```

use super::homes::{self, Homes};
use super::reports::{HOLD, IDLE_PER_S, LASTING_REPORTS, RECENT, Reports, SATURATED_PERCENT};
use crate::cluster::placement::assign_to;
use crate::cluster::table::{MetaState, ShardPlacement};
use crate::memory::plan::data_limit;
use crate::message::{Load, Sample, Size};
use crate::shape::{Change, Reason, has_few_ids};
use crema_core::version::RUN_VERSION;
use crema_core::{MonoTime, NodeId, Now, ShardId, Slot, SlotRange, WallTime};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Between two reports of a node.
pub(crate) const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// A load counts after it has lasted so long.
const WINDOW: Duration = Duration::from_secs(20);
const MAX_REPORTS: usize = 32;
const MAX_DOUBLINGS: usize = 7;
const SPARE_PERCENT: u8 = 50;
/// A split for load may let this part of the requests become cross-shard.
const FEW_CROSS_SHARD: f64 = 0.01;
/// With this part of cross-shard requests and waits for order, one shard is faster. See the design page.
const COSTLY_CROSS_SHARD: f64 = 0.05;
/// Shards that have merged for cross-shard requests return below this part.
const SOME_CROSS_SHARD: f64 = COSTLY_CROSS_SHARD / 2.0;
/// A node with more than this times its even share has too much.
const UNEVEN_BYTES: f64 = 1.1;
const UNEVEN_REQUESTS: f64 = 1.5;
/// Splitting a shard with a smaller part of a node's excess would not relieve the node.
const PART_OF_EXCESS: f64 = 0.25;
const MAX_SHARDS_PER_NODE: usize = 4;
/// Two shards with fewer bytes are small.
const SMALL_BYTES: u64 = 64 << 20;
/// For a node without `max_memory`.
const ASSUMED_MEMORY: u64 = 4 << 30;

/// What the meta group's leader has heard.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    reports: Reports,
    pub(crate) homes: Homes,
    /// When it has first decided.
    since: Option<MonoTime>,
    /// When a split would last have made many requests cross-shard.
    spread_at: MonoTime,
}

/// One look at the cluster.
struct Seen<'a> {
    state: &'a MetaState,
    /// In the order of their slots.
    shards: Vec<(ShardId, &'a ShardPlacement)>,
    nodes: Vec<NodeId>,
    sizes: BTreeMap<ShardId, Size>,
    /// Each with the requests in a second for which it stands.
    samples: Vec<(Sample, f64)>,
    requests_per_s: f64,
    cross_shard_per_s: f64,
    /// The last reports of a node all have some, and they are costly now.
    has_lasting_cross_shard: bool,
    /// The least and the most of each node.
    busy_percent: BTreeMap<NodeId, (u8, u8)>,
    /// Each has filled an apply thread of a node for most of the window.
    full_shards: Vec<ShardId>,
    /// Merges for cross-shard requests so far.
    cross_shard_merges: usize,
}

impl Rules {
    /// Takes the report of a node.
    pub(crate) fn hear(&mut self, node: NodeId, load: Load, now: MonoTime) {
        let reports = self.reports.entry(node).or_default();
        reports.push_back((now, load));
        reports.drain(..reports.len().saturating_sub(MAX_REPORTS));
    }

    /// The next change, while none is open. `is_settled`: all replicas are where they belong.
    pub(crate) fn decide(&mut self, state: &MetaState, is_settled: bool, now: Now) -> Option<(Change, Reason)> {
        self.reports.retain(|_, reports| {
            reports.retain(|(at, _)| now.mono.since(*at) < WINDOW);
            !reports.is_empty()
        });
        // Earlier programs know no homes, and would move the leaders back.
        let has_homes = is_settled && state.cluster_version >= RUN_VERSION;
        if has_homes {
            self.homes.follow(state, &self.reports, now.mono);
        }
        let (seen, since) = (Seen::new(state, &self.reports, now.mono), *self.since.get_or_insert(now.mono));
        if seen.share(|sample| sample.first != sample.last) > SOME_CROSS_SHARD {
            self.spread_at = now.mono;
        }
        let age = |then: WallTime| Duration::from_millis(now.wall.0.abs_diff(then.0));
        let (since_split, since_merge) = (age(state.shape.split_at), age(state.shape.merged_at));
        let has_window = now.mono.since(since) >= WINDOW;
        // The window must show the present shards.
        let is_steady = is_settled && has_window && since_split.min(since_merge) >= WINDOW;

        let doublings = seen.cross_shard_merges.div_ceil(seen.nodes.len().saturating_sub(1).max(1));
        let hold = HOLD * (1 << doublings.saturating_sub(1).min(MAX_DOUBLINGS));
        let is_plain_again =
            seen.requests_per_s >= IDLE_PER_S && since_merge.min(now.mono.since(self.spread_at.max(since))) >= hold;
        let is_merged_down = state.shape.reason == Reason::CrossShard;
        let wants_speed = since_merge >= HOLD && !seen.has_costly_cross_shard() && (!is_merged_down || is_plain_again);

        let for_size = seen.split_for_size().map(|change| (change, Reason::Size));
        // More leaders would only move to the same home.
        let has_one_home = || {
            !self.homes.nodes().is_empty()
                || state.shape.reason == Reason::Home && !homes::is_spread(state, &self.reports, now.mono)
        };
        let for_nodes =
            || seen.split_for_nodes().filter(|_| wants_speed && !has_one_home()).map(|change| (change, Reason::Nodes));
        // A burst at one node must not leave it overloaded for the whole hold.
        let may_spread = wants_speed || state.shape.reason == Reason::Home && !seen.has_costly_cross_shard();
        let for_load = || {
            seen.split_for_load()
                .or_else(|| seen.split_for_threads())
                .filter(|_| may_spread && is_steady)
                .map(|change| (change, Reason::Load))
        };
        if let Some(split) = for_nodes().or(for_size).or_else(for_load) {
            return Some(split);
        }
        if has_few_ids(state.shards.len()) {
            return None;
        }
        // A split for nodes had no load as its reason. The hold after the merge keeps it from being repeated.
        let may_reverse =
            since_split >= HOLD || matches!(state.shape.reason, Reason::Nodes | Reason::CrossShard | Reason::Home);
        let for_cross_shard = seen.merge_for_cross_shard().filter(|_| may_reverse);
        let for_idle = || seen.merge_idle().filter(|_| is_settled && has_window && since_split >= HOLD);
        let merge =
            for_cross_shard.map(|change| (change, Reason::CrossShard)).or_else(|| Some((for_idle()?, Reason::Idle)));
        if merge.is_some() || !may_reverse || !has_homes {
            return merge;
        }
        let at_home = seen.merge_at_home(|pair| self.homes.are_together(state, pair, &self.reports, now.mono))?;
        if let Change::Merge(left, _) = at_home {
            self.homes.keep(state, left);
        }
        Some((at_home, Reason::Home))
    }
}

impl<'a> Seen<'a> {
    fn new(state: &'a MetaState, reports: &Reports, now: MonoTime) -> Seen<'a> {
        let all = || reports.values().flatten().map(|(_, load)| load);
        let per_s = |count: u32| f64::from(count) / WINDOW.as_secs_f64();
        let weighted = |load: &Load| {
            let weight = per_s(load.requests) / load.samples.len() as f64;
            Vec::from_iter(load.samples.iter().map(|sample| (*sample, weight)))
        };
        let extremes = |(node, reports): (&NodeId, &VecDeque<(MonoTime, Load)>)| {
            let percents = || reports.iter().map(|(_, load)| load.busy_percent);
            Some((*node, percents().min().zip(percents().max())?))
        };
        let full_shard = |reports: &VecDeque<(MonoTime, Load)>| {
            let full = reports.iter().filter(|(_, load)| load.full_shard.is_some()).count() as u32;
            reports.back()?.1.full_shard.filter(|_| REPORT_PERIOD * full >= WINDOW * 3 / 4)
        };
        let newest = reports.values().filter_map(VecDeque::back).flat_map(|(_, load)| &load.sizes);
        Seen {
            state,
            shards: state.by_slot(),
            nodes: state.approved().into_iter().map(|(node, _)| node).collect(),
            sizes: newest.map(|size| (size.shard, *size)).collect(),
            samples: all().flat_map(weighted).collect(),
            requests_per_s: all().map(|load| per_s(load.requests)).sum(),
            cross_shard_per_s: all().map(|load| per_s(load.cross_shard)).sum(),
            has_lasting_cross_shard: has_lasting_cross_shard(reports, now),
            busy_percent: reports.iter().filter_map(extremes).collect(),
            full_shards: reports.values().filter_map(full_shard).collect(),
            cross_shard_merges: state
                .shards
                .iter()
                .filter_map(|shard| shard.end)
                .filter(|end| end.reason == Reason::CrossShard)
                .count(),
        }
    }

    fn rate(&self, is_counted: impl Fn(&Sample) -> bool) -> f64 {
        self.samples.iter().filter(|(sample, _)| is_counted(sample)).map(|(_, weight)| weight).sum()
    }

    fn share(&self, is_counted: impl Fn(&Sample) -> bool) -> f64 {
        self.rate(is_counted) / self.requests_per_s.max(IDLE_PER_S)
    }

    fn rate_in(&self, range: SlotRange) -> f64 {
        self.rate(|sample| range.contains(sample.first))
    }

    fn has_costly_cross_shard(&self) -> bool {
        self.has_lasting_cross_shard || is_costly(self.cross_shard_per_s, self.requests_per_s)
    }

    /// Only a job shows which keys a script uses. So scripts count as cross-shard where requests have been cross-shard
    /// before.
    fn makes_few_cross_shard(&self, at: Slot) -> bool {
        let may_cross = |sample: &Sample| sample.has_undeclared_keys && self.cross_shard_merges > 0;
        self.share(|sample| sample.first < at && at <= sample.last || may_cross(sample)) <= FEW_CROSS_SHARD
    }

    /// `None` unless each of them has reported.
    fn bytes(&self, shards: impl IntoIterator<Item = ShardId>) -> Option<u64> {
        shards.into_iter().try_fold(0u64, |sum, shard| Some(sum.saturating_add(self.sizes.get(&shard)?.bytes)))
    }

    fn all_bytes(&self) -> Option<u64> {
        self.bytes(self.shards.iter().map(|(id, _)| *id))
    }

    fn memory(&self, node: NodeId) -> u64 {
        let limit = self.state.nodes.get(&node).map_or(0, |record| self.state.shared.node_memory(record.max_memory));
        data_limit(if limit == 0 { ASSUMED_MEMORY } else { limit })
    }

    /// Otherwise each node has all data, however many shards there are.
    fn can_spread(&self) -> bool {
        self.nodes.len() > self.state.replication as usize
    }

    fn has_most_shards(&self) -> bool {
        self.shards.len() >= MAX_SHARDS_PER_NODE * self.nodes.len()
    }

    fn split_for_nodes(&self) -> Option<Change> {
        let (shard, placed) = self.shards.iter().rev().max_by_key(|(_, placed)| placed.range.len())?;
        let at = Slot(placed.range.start.midpoint(placed.range.end));
        (self.shards.len() < self.nodes.len()).then_some(Change::Split(*shard, at))
    }

    /// The largest shard that a split would divide, of a node that would be half full and have too much after all moves.
    /// So the splits come before the moves, and data moves once.
    fn split_for_size(&self) -> Option<Change> {
        let all = self.all_bytes().filter(|_| self.can_spread() && !self.has_most_shards())?;
        let even = all as f64 * f64::from(self.state.replication) / self.nodes.len() as f64;
        let ids = Vec::from_iter(self.state.live().map(|(id, _)| id));
        let places = assign_to(ids.clone(), self.state.replication, &self.state.approved());
        let largest_on = |node: &NodeId| {
            let sizes =
                || ids.iter().zip(&places).filter(|(_, nodes)| nodes.contains(node)).map(|(id, _)| self.sizes[id]);
            let bytes = self.bytes(sizes().map(|size| size.shard))?;
            let has_too_much = bytes >= self.memory(*node) / 2 && bytes as f64 > even * UNEVEN_BYTES;
            let helps = |size: &Size| has_too_much && size.bytes as f64 >= (bytes as f64 - even) * PART_OF_EXCESS;
            sizes().filter(helps).filter_map(|size| Some((size.bytes, size.shard, size.middle?))).max()
        };
        let (_, shard, at) = self.nodes.iter().filter_map(largest_on).max()?;
        Some(Change::Split(shard, at))
    }

    /// The busiest shard of a saturated node.
    fn split_for_load(&self) -> Option<Change> {
        let percents = |node: &NodeId| self.busy_percent.get(node).copied();
        self.nodes.iter().filter_map(percents).find(|(_, most)| *most < SPARE_PERCENT && !self.has_most_shards())?;
        let led_by = |node: NodeId| {
            let leads = move |placed: &ShardPlacement| placed.replicas.first().is_some_and(|first| first.node == node);
            self.shards
                .iter()
                .filter(move |(_, placed)| leads(placed))
                .map(|(id, placed)| (self.rate_in(placed.range), *id))
        };
        let even = self.rate(|_| true) / self.nodes.len() as f64;
        let is_saturated = |node: &&NodeId| {
            percents(node).is_some_and(|(least, _)| least >= SATURATED_PERCENT)
                && led_by(**node).map(|(rate, _)| rate).sum::<f64>() > even * UNEVEN_REQUESTS
        };
        let busiest = self.nodes.iter().filter(is_saturated).flat_map(|node| led_by(*node));
        self.split_requests_of(busiest.max_by(|a, b| a.0.total_cmp(&b.0))?.1)
    }

    /// The free threads of the nodes limit these splits.
    fn split_for_threads(&self) -> Option<Change> {
        self.full_shards.iter().find_map(|shard| self.split_requests_of(*shard))
    }

    /// Where it divides the requests. No split divides those of one hot key.
    fn split_requests_of(&self, shard: ShardId) -> Option<Change> {
        let range = self.shards.iter().find(|(id, _)| *id == shard)?.1.range;
        let (rate, mut by_slot) = (self.rate_in(range), BTreeMap::new());
        for (sample, weight) in self.samples.iter().filter(|(sample, _)| range.contains(sample.first)) {
            *by_slot.entry(sample.first).or_insert(0.0) += weight;
        }
        let smaller_side = |left: &mut f64, (at, weight): (Slot, f64)| {
            let before = std::mem::replace(left, *left + weight);
            Some((before.min(rate - before), at))
        };
        let (smaller, at) = by_slot.into_iter().scan(0.0, smaller_side).max_by(|a, b| a.0.total_cmp(&b.0))?;
        (smaller > rate / 3.0 && self.makes_few_cross_shard(at)).then_some(Change::Split(shard, at))
    }

    /// Whether no rule would split for size afterwards, even with twice the data.
    fn is_far_from_full(&self) -> bool {
        let least = self.nodes.iter().map(|node| self.memory(*node)).min().unwrap_or(0);
        !self.can_spread() || self.all_bytes().is_some_and(|bytes| bytes < least / 4)
    }

    /// The allowed pair of neighbours with the fewest slots.
    fn smallest_pair(&self, allows: impl Fn([ShardId; 2], SlotRange) -> bool) -> Option<Change> {
        let pairs = self.shards.iter().zip(&self.shards[1..]).map(|((left, first), (right, second))| {
            ([*left, *right], SlotRange { start: first.range.start, end: second.range.end })
        });
        let allowed = pairs.filter(|(pair, range)| allows(*pair, *range));
        allowed.min_by_key(|(_, range)| range.len()).map(|([left, right], _)| Change::Merge(left, right))
    }

    fn merge_for_cross_shard(&self) -> Option<Change> {
        (self.has_lasting_cross_shard && self.is_far_from_full()).then(|| self.smallest_pair(|_, _| true)).flatten()
    }

    /// What has split for its size or its load, or for an operator, stays apart.
    fn merge_at_home(&self, are_together: impl Fn([ShardId; 2]) -> bool) -> Option<Change> {
        let allows = |pair: [ShardId; 2], _| {
            let origin = self.state.shard(pair[1]).and_then(|right| right.origin);
            origin.is_none_or(|origin| matches!(origin.reason, Reason::Nodes | Reason::Count)) && are_together(pair)
        };
        self.is_far_from_full().then(|| self.smallest_pair(allows)).flatten()
    }

    /// What an operator has split stays apart.
    fn merge_idle(&self) -> Option<Change> {
        let is_idle = |pair: [ShardId; 2], range| {
            let origin = self.state.shard(pair[1]).and_then(|right| right.origin);
            origin.is_none_or(|origin| origin.reason != Reason::Operator)
                && self.bytes(pair).is_some_and(|bytes| bytes < SMALL_BYTES)
                && self.rate_in(range) < IDLE_PER_S
        };
        (self.shards.len() > self.nodes.len() && self.is_far_from_full()).then(|| self.smallest_pair(is_idle)).flatten()
    }
}

fn is_costly(cross_shard_per_s: f64, requests_per_s: f64) -> bool {
    cross_shard_per_s >= IDLE_PER_S / 2.0 && cross_shard_per_s > requests_per_s * COSTLY_CROSS_SHARD
}

fn has_lasting_cross_shard(reports: &Reports, now: MonoTime) -> bool {
    let (mut cross_shard, mut requests, mut has_lasted) = (0.0, 0.0, false);
    for of_node in reports.values() {
        let last = of_node.iter().rev().take(LASTING_REPORTS).filter(|(at, _)| now.since(*at) < RECENT);
        has_lasted |= last.clone().filter(|(_, load)| load.cross_shard > 0).count() == LASTING_REPORTS;
        for (_, load) in last {
            cross_shard += f64::from(load.cross_shard) / LASTING_REPORTS as f64;
            requests += f64::from(load.requests) / LASTING_REPORTS as f64;
        }
    }
    has_lasted && is_costly(cross_shard, requests)
}

#[cfg(test)]
mod tests;
