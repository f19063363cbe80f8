//! The leader of a shard moves to the node at which its requests enter: its *home*. See `docs/design/shard-count.md`.
//!
//! Only the meta group's leader knows the homes. The table shows them as the order of each shard's replicas.

use super::reports::{IDLE_PER_S, LASTING_REPORTS, LEAST_AGE, RECENT, Reports, recent};
use crate::cluster::placement::assign_to;
use crate::cluster::table::{MetaState, ShardPlacement};
use crate::message::Load;
use crate::shape::Reason;
use crema_core::{MonoTime, NodeId, Now, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A node with this part of a shard's requests becomes its home.
const MOST: f64 = 0.75;
/// A home ends when no node has this part.
const MANY: f64 = 0.5;
/// Fewer samples could be at one node by chance.
const LEAST_SAMPLES: usize = 16;
/// Neighbours merge after one of them has had its home for so long.
const MERGE_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Homes {
    nodes: BTreeMap<ShardId, NodeId>,
    /// When each shard has last got a home.
    changed: BTreeMap<ShardId, MonoTime>,
    /// The homes that only the table has suggested, and since when. The order of replicas can have other reasons.
    unconfirmed: BTreeMap<ShardId, MonoTime>,
    has_adopted: bool,
}

/// The node at which the most requests for some slots have entered in the last seconds.
struct BusiestNode {
    node: NodeId,
    /// Its part of all requests for these slots. Those of clients that ask the leaders count for no node.
    share: f64,
    /// It has reported some in each of these seconds.
    has_lasted: bool,
    /// Before cluster version 18, clients that ask the leaders look like others. So only requests at other nodes are a
    /// reason to move.
    has_led: bool,
}

impl BusiestNode {
    /// `None` if there were too few requests to tell.
    fn of(shard: ShardId, placed: &ShardPlacement, reports: &Reports, now: MonoTime) -> Option<BusiestNode> {
        let last = |node: &NodeId| recent(&reports[node], now);
        let samples = |load: &Load| load.samples.iter().filter(|sample| placed.range.contains(sample.first)).count();
        let in_shard = |load: &Load| samples(load) as f64 / load.samples.len().max(1) as f64;
        let requests = |load: &Load| f64::from(load.requests) * in_shard(load);
        let entering = |load: &Load| f64::from(load.requests.saturating_sub(load.detail.direct)) * in_shard(load);
        let rates = reports.keys().map(|node| (last(node).map(entering).sum::<f64>(), node));
        let (most, node) = rates.max_by(|a, b| a.0.total_cmp(&b.0))?;
        let all = reports.keys().flat_map(last).map(requests).sum::<f64>();
        let is_enough = all >= IDLE_PER_S * LASTING_REPORTS as f64
            && reports.keys().flat_map(last).map(samples).sum::<usize>() >= LEAST_SAMPLES;
        is_enough.then(|| BusiestNode {
            node: *node,
            share: most / all,
            has_lasted: last(node).filter(|load| samples(load) > 0).count() == LASTING_REPORTS,
            has_led: last(node).flat_map(|load| &load.sizes).any(|size| size.shard == shard),
        })
    }
}

impl Homes {
    pub(crate) fn nodes(&self) -> &BTreeMap<ShardId, NodeId> {
        &self.nodes
    }

    /// A new leader of the meta group takes the homes that the table shows. Call this before it moves anything.
    pub(crate) fn adopt(&mut self, state: &MetaState, now: Now) {
        let age = Duration::from_millis(now.wall.0.abs_diff(state.shape.split_at.0));
        // A new shard has the order of its parent, until it is moved.
        if std::mem::replace(&mut self.has_adopted, true) || age < RECENT || state.shape.changing().is_some() {
            return;
        }
        let usual = assign_to(state.live().map(|(id, _)| id).collect(), state.replication, &state.approved());
        for ((shard, placed), usual) in state.live().zip(usual) {
            let is_placed =
                placed.replicas.len() == usual.len() && placed.replicas.iter().all(|r| usual.contains(&r.node));
            let first = preferred_leader(placed).filter(|first| is_placed && Some(first) != usual.first());
            self.nodes.extend(first.map(|node| (shard, node)));
            self.unconfirmed.extend(first.map(|_| (shard, now.mono)));
        }
    }

    /// Ends all homes.
    pub(crate) fn clear(&mut self) {
        self.nodes.clear();
        self.unconfirmed.clear();
    }

    /// Gives and takes homes by the last reports.
    pub(super) fn follow(&mut self, state: &MetaState, reports: &Reports, now: MonoTime) {
        let has_replica = |shard, node| state.replicas(shard).iter().any(|replica| replica.node == node);
        let is_stale = |shard| self.unconfirmed.get(&shard).is_some_and(|since| now.since(*since) >= LEAST_AGE);
        self.nodes.retain(|shard, home| has_replica(*shard, *home) && !is_stale(*shard) && !is_for_load(state, *shard));
        self.unconfirmed.retain(|shard, _| self.nodes.contains_key(shard));
        self.changed.retain(|_, at| now.since(*at) < LEAST_AGE);
        for (shard, placed) in state.live() {
            let Some(BusiestNode { node, share, has_lasted, has_led }) = BusiestNode::of(shard, placed, reports, now)
            else {
                continue;
            };
            let home = self.nodes.get(&shard).copied();
            // If the home has stopped, its clients may have gone to the node that leads now.
            let would_move = preferred_leader(placed) != Some(node) && (!has_led || home.is_some());
            let may_move = has_replica(shard, node) && !self.changed.contains_key(&shard) && !is_for_load(state, shard);
            if share < MANY {
                self.nodes.remove(&shard);
            } else if home == Some(node) {
                self.unconfirmed.remove(&shard);
            } else if share >= MOST && has_lasted && would_move && may_move {
                tracing::info!(%shard, %node, "most requests of a shard enter at one node, so its leader moves there");
                self.nodes.insert(shard, node);
                self.changed.insert(shard, now);
                self.unconfirmed.remove(&shard);
            }
        }
    }

    /// Whether two neighbours gain nothing from being two: their requests enter at their common home.
    pub(super) fn are_together(&self, state: &MetaState, pair: [ShardId; 2], reports: &Reports, now: MonoTime) -> bool {
        let [Some(left), Some(right)] = pair.map(|shard| state.shard(shard)) else { return false };
        let is_home = |shard: &ShardId| {
            self.nodes.get(shard).copied() == preferred_leader(left)
                && self.changed.get(shard).is_none_or(|at| now.since(*at) >= MERGE_AFTER)
        };
        let enters_there = |(shard, placed)| {
            BusiestNode::of(shard, placed, reports, now).map(|busiest| {
                Some(busiest.node) == preferred_leader(left) && busiest.share >= MOST && busiest.has_lasted
            })
        };
        let verdicts = [(pair[0], left), (pair[1], right)].map(enters_there);
        preferred_leader(left) == preferred_leader(right)
            && left.replicas.len() == right.replicas.len()
            && left.replicas.iter().all(|own| right.replicas.iter().any(|other| other.node == own.node))
            && pair.iter().any(is_home)
            && verdicts.contains(&Some(true))
            && !verdicts.contains(&Some(false))
    }

    /// The shard is about to absorb its neighbour. Afterwards its usual leader can be another one.
    pub(super) fn keep(&mut self, state: &MetaState, shard: ShardId) {
        self.nodes.extend(state.shard(shard).and_then(preferred_leader).map(|node| (shard, node)));
    }
}

/// Whether it is a half of a split for load, whose leaders should differ.
fn is_for_load(state: &MetaState, shard: ShardId) -> bool {
    let origins = state.live().filter_map(|(child, placed)| Some((child, placed.origin?)));
    origins
        .filter(|(_, origin)| origin.reason == Reason::Load)
        .any(|(child, origin)| [child, origin.parent].contains(&shard))
}

/// The node that should lead.
fn preferred_leader(placed: &ShardPlacement) -> Option<NodeId> {
    placed.replicas.first().map(|replica| replica.node)
}
