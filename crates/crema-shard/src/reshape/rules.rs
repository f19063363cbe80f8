//! The rules by which a cluster splits and merges its shards. See `docs/design/shard-count.md`.
//!
//! ```text
//!             memory has room, a node is busy, and one shard would clearly relieve it
//!   spread ---------------------------------------------------------------------------> merged
//!     | ^  <---------------------------------------------------------------------------
//!     | |     memory gets short, spreading would clearly relieve the leader, or the load has ended
//!     \-/  an equal range for each voter, and further splits for a full or a busy node
//! ```
//!
//! The table shows the state: a cluster is merged while its last change was a merge for wide commands or at a home.

use super::homes::Homes;
use super::hot_shards::HotShards;
use super::reports::{IDLE_PER_S, LEAST_AGE, Reports, WINDOW};
use super::sizes::Sizes;
use super::traffic::Traffic;
use crate::cluster::table::MetaState;
use crate::message::Load;
use crate::shape::{Change, Reason, has_few_ids};
use crema_core::version::RUN_VERSION;
use crema_core::{MonoTime, NodeId, Now, ShardId, WallTime};
use std::time::Duration;

const MAX_REPORTS: usize = 32;
/// Shards merge while one shard would fill less than this part of the smallest node. They return at twice as much.
const LITTLE_DATA: f64 = 0.25;
/// The hold after the first merge of a cluster. It is four times as long after each further one, up to 34 hours.
const FIRST_HOLD: Duration = Duration::from_secs(30);
const MAX_HOLD_STEPS: u32 = 6;
/// With this part of wide commands, more shards are slower.
const MANY_WIDE: f64 = 0.05;
const MAX_SHARDS_PER_NODE: usize = 4;
/// Two shards with fewer bytes are small.
const SMALL_BYTES: u64 = 64 << 20;

/// A change, and why the rules want it.
pub(crate) type Wanted = (Change, Reason);

/// What the meta group's leader has heard.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    reports: Reports,
    sizes: Sizes,
    pub(crate) homes: Homes,
    /// When it has first decided.
    since: Option<MonoTime>,
    /// The traffic for which this node has merged the shards.
    before_merge: Option<Traffic>,
    /// When that merge was last needed.
    needed_at: MonoTime,
}

/// What the rules see at one moment.
struct Moment<'a> {
    state: &'a MetaState,
    /// Whether all replicas are where they belong.
    is_settled: bool,
    now: Now,
    traffic: Traffic,
    /// For how long this node has heard the reports.
    heard_for: Duration,
}

impl Moment<'_> {
    fn age(&self, then: WallTime) -> Duration {
        Duration::from_millis(self.now.wall.0.abs_diff(then.0))
    }

    fn may_have_homes(&self) -> bool {
        self.is_settled && allows_homes(self.state)
    }
}

/// Earlier programs know no homes, and would move the leaders back. In a spread cluster with more voters than replicas,
/// each voter must lead.
pub(crate) fn allows_homes(state: &MetaState) -> bool {
    state.cluster_version >= RUN_VERSION && (state.shape.is_merged() || !state.has_more_voters_than_replicas())
}

impl Rules {
    /// Takes the report of a node.
    pub(crate) fn hear(&mut self, node: NodeId, load: Load, now: MonoTime) {
        let reports = self.reports.entry(node).or_default();
        reports.push_back((now, load));
        reports.drain(..reports.len().saturating_sub(MAX_REPORTS));
    }

    /// The changes that the rules want while none is open, the most urgent first. `is_settled`: all replicas are where
    /// they belong.
    pub(crate) fn decide(&mut self, state: &MetaState, is_settled: bool, now: Now) -> Vec<Wanted> {
        self.reports.retain(|_, reports| {
            reports.retain(|(at, _)| now.mono.since(*at) < WINDOW);
            !reports.is_empty()
        });
        self.sizes.follow(state, &self.reports, now.mono);
        let traffic = Traffic::of(&self.reports, state, now.mono);
        let heard_for = now.mono.since(*self.since.get_or_insert(now.mono));
        let moment = Moment { state, is_settled, now, traffic, heard_for };
        if moment.may_have_homes() {
            self.homes.follow(state, &self.reports, now.mono);
        }
        if state.shape.is_merged() { Vec::from_iter(self.while_merged(&moment)) } else { self.while_spread(&moment) }
    }

    fn while_spread(&mut self, moment: &Moment<'_>) -> Vec<Wanted> {
        let state = moment.state;
        self.before_merge = None;
        let may_merge = episodes(state) == 0 || moment.age(state.shape.merged_at) >= hold(state);
        if may_merge && let Some(merge) = self.merge(moment) {
            return vec![merge];
        }
        let mut wanted = Vec::from_iter(self.equal_ranges(moment).into_iter().map(|change| (change, Reason::Nodes)));
        if state.has_more_voters_than_replicas() && may_split_further(state) {
            wanted.extend(self.sizes.split_for_fullest_node(state).map(|split| (split, Reason::Size)));
        }
        wanted.extend(self.split_for_load(moment).map(|split| (split, Reason::Load)));
        wanted.extend(self.merge_idle(moment).map(|merge| (merge, Reason::Idle)));
        wanted
    }

    fn while_merged(&mut self, moment: &Moment<'_>) -> Option<Wanted> {
        let Moment { state, traffic, now, .. } = *moment;
        if traffic.needs_merge(self.before_merge.as_ref()) {
            self.needed_at = now.mono;
        }
        let unneeded_for = now.mono.since(self.needed_at).min(moment.heard_for).min(moment.age(state.shape.merged_at));
        let must_return = self.sizes.fill_if_merged(state).is_some_and(|fill| fill >= 2.0 * LITTLE_DATA)
            || traffic.gains_by_spreading(self.before_merge.as_ref())
            || state.has_more_voters_than_replicas() && unneeded_for >= hold(state).min(LEAST_AGE);
        let for_load = self.split_for_load(moment).map(|split| (split, Reason::Load));
        if must_return || for_load.is_some() {
            // Any change ends the merged state, and the other equal ranges follow.
            let first = steps_to_equal_ranges(state).into_iter().next();
            let for_size = || Some((self.sizes.split_for_fullest_node(state)?, Reason::Size));
            return first.map(|change| (change, Reason::Nodes)).or(for_load).or_else(for_size);
        }
        self.merge(moment)
    }

    /// The steps to equal ranges that need not wait.
    fn equal_ranges(&self, moment: &Moment<'_>) -> Vec<Change> {
        let state = moment.state;
        let follows_operator = state.shape.reason == Reason::Operator && moment.age(state.shape.merged_at) < LEAST_AGE;
        // A child would inherit the replica that must leave.
        let is_voter = |node| state.nodes.get(&node).is_some_and(|record| record.approved);
        let needs_repair =
            state.live().any(|(_, placed)| placed.replicas.iter().any(|replica| !is_voter(replica.node)));
        let is_due = |step: &Change| match *step {
            _ if follows_operator || needs_repair => false,
            // Old nodes must not fill up while a new one is empty.
            Change::Merge(left, right) => moment.is_settled || !self.sizes.merge_fills_a_node(state, [left, right]),
            _ => true,
        };
        steps_to_equal_ranges(state).into_iter().filter(is_due).collect()
    }

    /// The next step towards one shard.
    fn merge(&mut self, moment: &Moment<'_>) -> Option<Wanted> {
        let Moment { state, traffic, now, .. } = *moment;
        if has_few_ids(state.shards.len()) || self.sizes.fill_if_merged(state)? >= LITTLE_DATA {
            return None;
        }
        // With as many voters as replicas, a merge moves no data and leaves no node unused. So it may serve latency.
        let is_free = !state.has_more_voters_than_replicas();
        let has_begun = self.before_merge.is_some_and(|before| traffic.needs_merge(Some(&before)));
        if has_begun || traffic.gains_by_merge() && (is_free || traffic.has_busy_node()) {
            // The first shard stays where it is, so the data of each other one moves once.
            let [left, right] = pairs(state).next()?;
            self.before_merge.get_or_insert(traffic);
            return Some((Change::Merge(left, right), Reason::CrossShard));
        }
        if !is_free || !moment.may_have_homes() || traffic.gains_by_spreading(None) {
            return None;
        }
        let are_together = |pair: &[ShardId; 2]| {
            !is_kept_apart(state, pair[1]) && self.homes.are_together(state, *pair, &self.reports, now.mono)
        };
        let [left, right] = pairs(state).find(are_together)?;
        self.homes.keep(state, left);
        Some((Change::Merge(left, right), Reason::Home))
    }

    fn split_for_load(&self, moment: &Moment<'_>) -> Option<Change> {
        let (state, shape) = (moment.state, moment.state.shape);
        // The window must show the present shards.
        let unchanged_for = moment.heard_for.min(moment.age(shape.split_at)).min(moment.age(shape.merged_at));
        if !moment.is_settled || unchanged_for < WINDOW || moment.traffic.wide_share() > MANY_WIDE {
            return None;
        }
        let hot = HotShards::new(state, &self.reports);
        // The node at which the requests enter would still serve their clients.
        let is_helped = |shard: &ShardId| may_split_further(state) && !self.homes.nodes().contains_key(shard);
        hot.of_saturated_node()
            .filter(is_helped)
            .into_iter()
            .chain(hot.of_full_threads())
            .find_map(|shard| hot.split(shard))
    }

    /// Reverses a split for size or load whose reason has ended.
    fn merge_idle(&self, moment: &Moment<'_>) -> Option<Change> {
        let state = moment.state;
        let is_due = moment.is_settled && moment.heard_for >= WINDOW && moment.age(state.shape.split_at) >= LEAST_AGE;
        if !is_due || has_few_ids(state.shards.len()) || self.sizes.fill_if_merged(state)? >= LITTLE_DATA {
            return None;
        }
        let is_idle = |pair: &[ShardId; 2]| {
            let ranges = pair.iter().filter_map(|shard| Some(state.shard(*shard)?.range));
            matches!(origin_of(state, pair[1]), Some(Reason::Size | Reason::Load))
                && !state.begins_equal_range(pair[1], state.approved().len() as u32)
                && self.sizes.of(*pair).is_some_and(|bytes| bytes < SMALL_BYTES)
                && ranges.map(|range| HotShards::new(state, &self.reports).rate_in(range)).sum::<f64>() < IDLE_PER_S
        };
        pairs(state).find(is_idle).map(|[left, right]| Change::Merge(left, right))
    }
}

/// How often the cluster has merged down. The table keeps the ended shards, so a new leader knows it, too.
fn episodes(state: &MetaState) -> u32 {
    let merges = state.shards.iter().filter(|shard| shard.end.is_some_and(|end| end.reason.merges_down())).count();
    merges.div_ceil(state.approved().len().saturating_sub(1).max(1)) as u32
}

/// The least time between two merges down. A merged cluster also waits so long for its load to return, up to a limit.
fn hold(state: &MetaState) -> Duration {
    FIRST_HOLD * 4u32.pow(episodes(state).saturating_sub(1).min(MAX_HOLD_STEPS))
}

fn may_split_further(state: &MetaState) -> bool {
    state.live().count() < MAX_SHARDS_PER_NODE * state.approved().len()
}

/// Each shard with its right neighbour, in the order of their slots.
fn pairs(state: &MetaState) -> impl Iterator<Item = [ShardId; 2]> + use<> {
    let ids = Vec::from_iter(state.by_slot().into_iter().map(|(id, _)| id));
    (1..ids.len()).map(move |right| [ids[right - 1], ids[right]])
}

fn origin_of(state: &MetaState, shard: ShardId) -> Option<Reason> {
    Some(state.shard(shard)?.origin?.reason)
}

/// Whether the shard has split from its left neighbour for another reason than the number of voters.
fn is_kept_apart(state: &MetaState, shard: ShardId) -> bool {
    matches!(origin_of(state, shard), Some(Reason::Operator | Reason::Size | Reason::Load))
}

/// The splits that give each voter an equal range, and then the merges that join the parts of each range.
fn steps_to_equal_ranges(state: &MetaState) -> Vec<Change> {
    let may_merge = !has_few_ids(state.shards.len());
    let is_wanted = |step: &Change| match step {
        Change::Merge(_, right) => may_merge && !is_kept_apart(state, *right),
        _ => may_merge || may_split_further(state),
    };
    state.steps_to(state.approved().len().max(1) as u32).into_iter().filter(is_wanted).collect()
}

#[cfg(test)]
mod tests;
