//! The leaders of the shards.
//!
//! The routing view knows which nodes answer, and drops wrong claims. Gossip cannot do that: a wrong claim with a high
//! term would hide the real leader. So gossip only adds leaders that the view does not know.

use crate::driver::client::Client;
use crate::driver::reshape::{Decided, Unchanged, child_at, middle, reshape};
use crate::embed::memberlist::ShardLeaderInfo;
use crate::embed::{NodeId, ShardId};
use crate::error::CacheError;
use crate::node::gossip::Membership;
use crema_core::Term;
use crema_gossip::LeaderEntry;
use crema_shard::RoutingView;
use crema_shard::shape::{Change, Goal, Objection};
use std::collections::BTreeMap;
use std::sync::Weak;

/// The number of shards and replicas. An existing cluster keeps its number of shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MultiRaftCacheConfig {
    /// Default: true. If false, there is only one shard, and no [`Coordinator`].
    pub enabled: bool,
    /// Number of data shards, 1 to 16,384. Default: 16.
    pub num_shards: u32,
    /// Replicas of each shard, 1 to 7. With fewer nodes, each node holds one. Default: 3.
    pub replicas: u32,
}

impl Default for MultiRaftCacheConfig {
    fn default() -> Self {
        MultiRaftCacheConfig { enabled: true, num_shards: 16, replicas: 3 }
    }
}

/// The shards that this node knows.
#[derive(Clone, Debug)]
pub struct Coordinator {
    tracker: ShardLeaderTracker,
}

impl Coordinator {
    pub(crate) fn new(client: Client, membership: Weak<Membership>) -> Self {
        Coordinator { tracker: ShardLeaderTracker { client, membership } }
    }

    /// The known leaders.
    pub fn shard_leader_tracker(&self) -> ShardLeaderTracker {
        self.tracker.clone()
    }

    /// Number of data shards. 0 until this node knows the cluster. After a merge, their ids have gaps.
    pub fn num_shards(&self) -> u32 {
        self.tracker.client.view().shards.len() as u32
    }

    /// Gives the slots of a shard from `at` on to a new shard, and returns its id. Without `at`, the shard splits in the
    /// middle. Clients can write meanwhile, and no data is copied.
    ///
    /// # Errors
    /// [`CacheError::Invalid`] says why the split is impossible. After [`CacheError::OutcomeUnknown`] it may still happen.
    pub async fn split_shard(&self, shard: ShardId, at: Option<u16>) -> Result<ShardId, CacheError> {
        let (client, shard) = (&self.tracker.client, crema_core::ShardId(shard));
        let at = at.map_or_else(|| middle(&client.view(), shard), crema_core::Slot);
        self.change(Change::Split(shard, at)).await?;
        child_at(&client.view(), at).map(|child| child.0).ok_or(CacheError::OutcomeUnknown)
    }

    /// Unites two shards with neighbouring slots. Returns the id of the one with the lower slots, which stays.
    ///
    /// # Errors
    /// As [`Coordinator::split_shard`].
    pub async fn merge_shards(&self, a: ShardId, b: ShardId) -> Result<ShardId, CacheError> {
        let [left, right] = self.tracker.client.view().by_slot([a, b].map(crema_core::ShardId));
        match self.change(Change::Merge(left, right)).await? {
            Decided::Done => Ok(left.0),
            Decided::Open => Err(CacheError::OutcomeUnknown),
        }
    }

    /// Lets the cluster split and merge until it has so many shards with equal slots, and turns its automatic rules off.
    /// This returns when the cluster has taken the goal, and [`Coordinator::is_reshaping`] shows the end.
    ///
    /// # Errors
    /// As [`Coordinator::split_shard`].
    pub async fn set_shard_count(&self, count: u32) -> Result<(), CacheError> {
        self.change(Change::Aim(Goal::Count(count))).await.map(drop)
    }

    /// Whether the cluster splits and merges its shards by its own rules. `false` also cancels an open merge.
    ///
    /// # Errors
    /// As [`Coordinator::split_shard`].
    pub async fn set_auto_shards(&self, is_on: bool) -> Result<(), CacheError> {
        self.change(Change::Aim(if is_on { Goal::Rules } else { Goal::Stay })).await.map(drop)
    }

    /// Whether a split or merge is open, or the cluster is on its way to a number of shards.
    pub fn is_reshaping(&self) -> bool {
        let shape = self.tracker.client.view().shape;
        shape.changing().is_some() || matches!(shape.goal, Goal::Count(_))
    }

    async fn change(&self, change: Change) -> Result<Decided, CacheError> {
        reshape(&self.tracker.client, change).await.map_err(|why| match why {
            Unchanged::Impossible(Objection::NotReady) | Unchanged::Unanswered => {
                CacheError::NotReady { reason: why.to_string() }
            }
            Unchanged::Impossible(_) => CacheError::Invalid(why.to_string()),
            Unchanged::Undecided => CacheError::OutcomeUnknown,
        })
    }

    /// The shard of `key`. `None` until this node knows the cluster.
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> Option<ShardId> {
        self.tracker.client.view().shard_of(crema_core::slot_of(0, key.as_ref())).map(|shard| shard.0)
    }
}

/// The shard leaders that this node knows. They are hints, because an election can change them.
#[derive(Clone, Debug)]
pub struct ShardLeaderTracker {
    client: Client,
    /// Weak, so that a tracker does not keep the gossip of a stopped node running.
    membership: Weak<Membership>,
}

impl ShardLeaderTracker {
    /// `None` if it is unknown or the shard does not exist.
    pub fn get_leader(&self, shard_id: ShardId) -> Option<NodeId> {
        self.leader_info(shard_id)?.leader
    }

    /// The known leaders of all data shards.
    pub fn all_leaders(&self) -> BTreeMap<ShardId, NodeId> {
        self.all_leader_infos().into_iter().filter_map(|info| Some((info.shard_id, info.leader?))).collect()
    }

    /// Leader and term of a data shard. `None` if nothing is known.
    pub fn leader_info(&self, shard_id: ShardId) -> Option<ShardLeaderInfo> {
        let gossip = self.membership.upgrade();
        let hint = gossip.and_then(|membership| membership.gossip().tracker().entry(crema_core::ShardId(shard_id)));
        select_leader(&self.client.view(), shard_id, hint)
    }

    /// The same for all data shards, in ascending order.
    pub fn all_leader_infos(&self) -> Vec<ShardLeaderInfo> {
        let hint = self.membership.upgrade().map(|membership| membership.gossip().tracker().entries());
        let hint = hint.unwrap_or_default();
        let view = self.client.view();
        let info = |shard: u32| select_leader(&view, shard, hint.get(&crema_core::ShardId(shard)).copied());
        if view.shards.is_empty() {
            return hint.keys().filter_map(|shard| info(shard.0)).collect();
        }
        view.shards.iter().filter_map(|shard| info(shard.id.0)).collect()
    }
}

/// Prefers the routing view. Without a leader there, uses gossip with a later term.
fn select_leader(view: &RoutingView, shard: ShardId, hint: Option<LeaderEntry>) -> Option<ShardLeaderInfo> {
    let id = crema_core::ShardId(shard);
    if id.is_meta() {
        return None;
    }
    let route = match view.shard(id) {
        Some(route) => Some(route),
        None if view.shards.is_empty() => None,
        None => return None,
    };
    let known = route.filter(|route| route.term > Term(0)).map(|route| (route.leader, route.term));
    let hint = hint.map(|entry| (entry.leader, entry.term));
    let (leader, term) = match (known, hint) {
        (Some((None, term)), Some(hint)) if hint.0.is_some() && hint.1 > term => hint,
        (Some(known), _) => known,
        (None, hint) => hint?,
    };
    Some(ShardLeaderInfo { shard_id: shard, leader: leader.map(|node| node.0), term: term.0 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::{Epoch, NodeId as Id, SlotRange};
    use crema_shard::ShardRoute;

    fn view(leader: Option<u64>, term: u64) -> RoutingView {
        let route = ShardRoute {
            range: SlotRange { start: 0, end: 16_384 },
            leader: leader.map(Id),
            term: Term(term),
            ..ShardRoute::default()
        };
        RoutingView::default().with_shards(vec![route])
    }

    fn hint(leader: Option<u64>, term: u64) -> Option<LeaderEntry> {
        Some(LeaderEntry { leader: leader.map(Id), term: Term(term), epoch: Epoch(1) })
    }

    #[test]
    fn gossip_is_used_if_the_view_knows_no_leader() {
        let leader = |view: &RoutingView, hint| select_leader(view, 0, hint).map(|info| (info.leader, info.term));
        for (known, gossip, expected) in [
            (view(Some(1), 5), None, Some((Some(1), 5))),
            (view(Some(1), 5), hint(Some(2), 4), Some((Some(1), 5))),
            // The view receives the same claim, which may be wrong.
            (view(Some(1), 5), hint(Some(2), 1_000_000), Some((Some(1), 5))),
            (view(None, 5), hint(Some(2), 6), Some((Some(2), 6))),
            // The node has left, but no later term has begun.
            (view(Some(1), 5), hint(None, 5), Some((Some(1), 5))),
            (view(None, 5), hint(Some(1), 5), Some((None, 5))),
            (view(Some(1), 5), hint(None, 6), Some((Some(1), 5))),
            (view(None, 5), hint(None, 1_000_000), Some((None, 5))),
            (view(None, 0), hint(Some(2), 1), Some((Some(2), 1))),
            (view(None, 0), None, None),
            (RoutingView::default(), hint(Some(2), 1), Some((Some(2), 1))),
            (RoutingView::default(), None, None),
        ] {
            assert_eq!(leader(&known, gossip), expected, "{known:?} and {gossip:?}");
        }
    }

    #[test]
    fn only_data_shards_that_exist_have_leaders() {
        let meta = crema_core::ShardId::META.0;
        assert_eq!(select_leader(&view(Some(1), 5), 1, hint(Some(2), 9)), None, "there is one shard");
        assert_eq!(select_leader(&RoutingView::default(), meta, hint(Some(2), 9)), None);
        assert_eq!(select_leader(&view(Some(1), 5), meta, hint(Some(2), 9)), None);
    }
}
