//! The last [`ShardLeaderInfo`] of each present member for each shard. The node's `ShardLeaderTracker` decides which counts.
//!
//! Gossip's task and the node's driver write it, while other tasks read it.

use crema_core::{NodeId, ShardId, ShardLeaderInfo, Term};
use dashmap::DashMap;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// See the module documentation.
#[derive(Debug, Default)]
pub struct LeaderClaims {
    shards: DashMap<ShardId, BTreeMap<NodeId, Term>>,
    conflicts: AtomicU64,
}

fn latest_of(shard: ShardId, terms: &BTreeMap<NodeId, Term>) -> Option<ShardLeaderInfo> {
    terms.iter().map(|(&leader, &term)| ShardLeaderInfo { shard, leader, term }).max_by_key(|info| info.term)
}

impl LeaderClaims {
    /// Returns whether it is newer than the last claim of its member.
    pub(crate) fn record(&self, ShardLeaderInfo { shard, leader, term }: ShardLeaderInfo) -> bool {
        let mut terms = self.shards.entry(shard).or_default();
        if terms.get(&leader) >= Some(&term) {
            return false;
        }
        if terms.values().any(|other| *other == term) {
            self.conflicts.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(%shard, %term, claimant = %leader, "two nodes claim this shard in one term");
        }
        terms.insert(leader, term);
        true
    }

    /// The node is dead, has left or has restarted.
    pub(crate) fn remove_node(&self, node: NodeId) {
        self.shards.iter_mut().for_each(|mut terms| _ = terms.remove(&node));
    }

    /// The claim with the highest term.
    pub fn latest(&self, shard: ShardId) -> Option<ShardLeaderInfo> {
        latest_of(shard, self.shards.get(&shard)?.value())
    }

    /// The same for each shard, and for the meta group.
    pub fn all_latest(&self) -> Vec<ShardLeaderInfo> {
        self.shards.iter().filter_map(|terms| latest_of(*terms.key(), terms.value())).collect()
    }

    /// Claims of a second leader for one term. Should stay 0.
    pub fn conflicts(&self) -> u64 {
        self.conflicts.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_has_its_last_claim_until_it_is_gone() {
        let (claims, shard) = (LeaderClaims::default(), ShardId(1));
        let info = |node, term| ShardLeaderInfo { shard, leader: NodeId(node), term: Term(term) };
        let are_new = [(1, 9), (1, 9), (1, 8), (2, 5)].map(|(node, term)| claims.record(info(node, term)));
        assert_eq!((are_new, claims.latest(shard)), ([true, false, false, true], Some(info(1, 9))));
        claims.remove_node(NodeId(1));
        assert_eq!((claims.all_latest(), claims.conflicts()), (vec![info(2, 5)], 0));
        assert!(claims.record(info(3, 5)) && claims.conflicts() == 1);
    }
}
