//! Bounds the time for which a partition can hide messages. See `docs/design/pubsub.md`.
//!
//! Nodes *can serve* if they have a majority of any shard. Both sides of a partition ask this about the same nodes:
//!
//! ```text
//!   sender:    the nodes that it reaches cannot serve --> PUBLISH waits
//!   receiver:  the nodes that it misses can serve ------> a gap, every 10 s
//! ```

use super::silence::LONGEST_SILENCE;
use crate::cluster::table::MetaState;
use crema_core::{MonoTime, NodeId};
use std::collections::BTreeMap;

/// Nodes that stop as planned give up their votes, so they do not count.
pub(crate) fn can_serve(state: &MetaState, is_on_side: impl Fn(NodeId) -> bool) -> bool {
    let stays = |node: &NodeId| state.nodes.get(node).is_some_and(|record| !record.draining);
    let has_majority = |shard| {
        let nodes = || state.replicas(shard).iter().map(|replica| replica.node).filter(stays);
        2 * nodes().filter(|node| is_on_side(*node)).count() > nodes().count()
    };
    state.live().any(|(shard, _)| has_majority(shard))
}

/// Since when each missed node may have published without this one.
#[derive(Debug, Default)]
pub(crate) struct Partition(BTreeMap<NodeId, MonoTime>);

impl Partition {
    /// Returns whether the subscribers may have missed messages. A node that returns shows its gap itself.
    pub(crate) fn tick(&mut self, state: &MetaState, is_live: impl Fn(NodeId) -> bool, now: MonoTime) -> bool {
        let missed = Vec::from_iter(state.nodes.keys().copied().filter(|node| !is_live(*node)));
        self.0.retain(|node, _| missed.contains(node));
        let has_gap = self.0.values().any(|since| now.since(*since) >= LONGEST_SILENCE);
        if has_gap {
            self.0.clear();
        }
        if !missed.is_empty() && can_serve(state, |node| !is_live(node)) {
            missed.into_iter().for_each(|node| _ = self.0.entry(node).or_insert(now));
        }
        has_gap
    }
}
