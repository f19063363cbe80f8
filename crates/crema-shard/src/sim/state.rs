//! What tests see of the cluster.

use super::World;
use super::key_ref;
use super::options::Options;
use crate::Host;
use crate::members::Member;
use crema_core::{Incarnation, NodeId, Now, Process, ShardId};

impl World {
    /// Simulated nanoseconds.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// The configuration.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// All nodes, including dead ones.
    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Nodes with a running process.
    pub fn alive(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|(_, n)| n.host.is_some()).map(|(id, _)| *id).collect()
    }

    /// Whether the node is paused.
    pub fn paused(&self, node: NodeId) -> bool {
        self.nodes[&node].paused_since.is_some()
    }

    /// Counted from 1. A restart from disk only keeps the incarnation.
    pub fn process(&self, node: NodeId) -> u64 {
        self.nodes[&node].process
    }

    /// The node's latest process.
    pub fn identity(&self, node: NodeId) -> Process {
        let n = &self.nodes[&node];
        // As in crema-node, only a log on disk continues an incarnation.
        Process { incarnation: n.incarnation, boot: if n.disk.is_some() { n.process } else { 0 } }
    }

    /// The node's incarnation.
    pub fn incarnation(&self, node: NodeId) -> Incarnation {
        self.nodes[&node].incarnation
    }

    /// The node's host.
    pub fn host(&self, node: NodeId) -> Option<&Host> {
        self.nodes.get(&node)?.host.as_deref()
    }

    /// The time on its clocks.
    pub fn clock(&self, node: NodeId) -> Now {
        self.nodes[&node].clock.now(self.now)
    }

    /// The zone of the node.
    pub fn zone(&self, node: NodeId) -> Option<String> {
        (self.options.zones > 0).then(|| format!("zone{}", node.0 % self.options.zones))
    }

    /// The data shards.
    pub fn shards(&self) -> Vec<ShardId> {
        match self.newest_view().filter(|view| !view.shards.is_empty()) {
            Some(view) => view.shards.iter().map(|shard| shard.id).collect(),
            None => (0..self.options.shards).map(ShardId).collect(),
        }
    }

    /// The leader with the highest term.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        let led = |id: &NodeId| {
            let l = self.host(*id)?.replicas().get(shard)?.leadership();
            l.leads.then_some((l.term, *id))
        };
        self.alive().iter().filter_map(led).max().map(|(_, id)| id)
    }

    /// Nodes with the data of `shard`.
    pub fn holders(&self, shard: ShardId) -> Vec<NodeId> {
        let holds = |id: &NodeId| self.host(*id).is_some_and(|h| h.replicas().get(shard).is_some());
        self.alive().into_iter().filter(holds).collect()
    }

    /// Whether the node runs and is a voter wherever placement wants it.
    pub fn whole(&self, node: NodeId) -> bool {
        self.host(node).is_some_and(|h| h.meta_state().is_some() && h.unfilled() == 0 && !h.view().shards.is_empty())
    }

    /// Nodes that may hold replicas.
    pub fn approved(&self) -> Vec<NodeId> {
        let tables = self.alive().into_iter().filter_map(|n| self.host(n)?.meta_state().cloned());
        let newest = tables.max_by_key(|s| s.version());
        newest.map_or(Vec::new(), |s| s.approved().into_iter().map(|(n, _)| n).collect())
    }

    /// Whether every group keeps a majority with data without `node`, for all known member lists.
    pub fn bears_loss(&self, node: NodeId) -> bool {
        let groups = self.shards().into_iter().chain([ShardId::META]);
        groups.into_iter().all(|shard| {
            let replica =
                |n: NodeId| self.host(n)?.replicas().get(shard).filter(|r| !r.has_no_state() && !r.cannot_serve());
            let whole = |m: &Member| m.node != node && replica(m.node).is_some_and(|r| r.id() == m.id);
            self.alive().into_iter().filter_map(replica).all(|r| r.members().has_quorum(whole))
        })
    }

    /// The shard of a key.
    pub fn shard_of(&self, key: &str) -> Option<ShardId> {
        self.newest_view()?.shard_of(key_ref(key).slot)
    }

    /// Whether any split or merge was requested.
    pub fn has_split(&self) -> bool {
        self.has_split || self.options.has_rules
    }

    /// The view with the most splits and merges.
    pub fn newest_view(&self) -> Option<std::sync::Arc<crate::RoutingView>> {
        let views = self.nodes.values().filter_map(|node| Some(node.host.as_ref()?.view()));
        views.max_by_key(|view| 2 * view.lineage.ids() as usize - view.shards.len())
    }

    /// A key of `shard`. Panics if no node knows the placement.
    pub fn key_of(&self, shard: ShardId, prefix: &str) -> String {
        (0..)
            .map(|i| format!("{prefix}{i}"))
            .find(|k| self.shard_of(k).expect("the cluster is bootstrapped") == shard)
            .expect("the search has no end")
    }

    /// Bytes sent since the first start.
    pub fn sent_bytes(&self, node: NodeId) -> u64 {
        self.nodes[&node].sent_bytes
    }

    /// Unanswered requests on live nodes.
    pub fn unanswered(&self) -> usize {
        self.alive().iter().map(|n| self.ledger.open_at(*n).len()).sum()
    }
}
