//! Bounds the time for which a partition can hide messages. See `docs/design/pubsub.md`.
//!
//! Nodes *can serve* if they have a majority of any shard. The tables of two sides can differ, so a receiver assumes
//! more of the other side than a sender of its own.
//!
//! ```text
//!   sender:    its direct neighbours cannot serve --> PUBLISH waits for missed nodes
//!   receiver:  the other nodes may serve -----------> missed nodes are a gap, every 10 s
//! ```

use super::silence::LONGEST_SILENCE;
use crate::cluster::table::MetaState;
use crema_core::{MonoTime, NodeId};
use std::collections::BTreeMap;

/// What this node knows of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    Direct,
    /// Frames pass only one relay, so this node cannot be a further one.
    Relayed,
    Missed,
}

fn stays(state: &MetaState, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|record| !record.draining)
}

/// Whether these nodes are a majority of the `voters` of any shard. While replicas move, any one may be the only voter.
fn has_majority(state: &MetaState, is_on_side: impl Fn(NodeId) -> bool, is_voter: impl Fn(NodeId) -> bool) -> bool {
    state.live().any(|(shard, placed)| {
        let all = placed.replicas.iter().chain(state.leaving(shard)).map(|replica| replica.node);
        let voters = all.filter(|node| is_voter(*node));
        let count = voters.clone().filter(|node| is_on_side(*node)).count();
        if placed.moving.is_some() { count > 0 } else { 2 * count > voters.count() }
    })
}

/// Nodes that stop as planned give up their votes, so they do not count.
pub(crate) fn can_serve(state: &MetaState, reach: impl Fn(NodeId) -> Reach) -> bool {
    has_majority(state, |node| reach(node) == Reach::Direct, |node| stays(state, node))
}

/// Since when each missed node may have published without this one.
#[derive(Debug, Default)]
pub(crate) struct Partition(BTreeMap<NodeId, MonoTime>);

impl Partition {
    /// Returns whether the subscribers may have missed messages. A node that returns shows its gap itself.
    pub(crate) fn tick(
        &mut self,
        state: &MetaState,
        has_subscribers: bool,
        reach: impl Fn(NodeId) -> Reach,
        now: MonoTime,
    ) -> bool {
        let is_missed = |node| has_subscribers && reach(node) == Reach::Missed;
        let is_apart = |node| reach(node) != Reach::Direct;
        let missed = Vec::from_iter(state.nodes.keys().copied().filter(|node| is_missed(*node)));
        // A node that has stopped as planned may have returned to the other side.
        let may_serve = missed.iter().any(|node| stays(state, *node))
            && has_majority(state, is_apart, |node| stays(state, node) || is_apart(node));
        self.0.retain(|node, _| missed.contains(node));
        for node in missed.iter().filter(|_| may_serve) {
            self.0.entry(*node).or_insert(now);
        }
        let has_gap = self.0.values().any(|since| now.since(*since) >= LONGEST_SILENCE);
        if has_gap {
            self.0.clear();
        }
        has_gap
    }
}
