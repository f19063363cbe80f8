//! Which replicas of a shard can search without a wait. See `docs/design/search.md`.

use super::Context;
use crate::replica::Replica;
use crema_core::version::SELECTION_VERSION;
use crema_core::{MonoTime, NodeId, ShardId};

/// All is empty for a shard without an index.
#[derive(Default)]
pub(crate) struct Searches {
    /// Whether searches would wait at this node's replica.
    pub(crate) own_lags: bool,
    /// The other live nodes whose replicas lag, and those whose replicas do not.
    pub(crate) lagging: Vec<NodeId>,
    pub(crate) others: Vec<NodeId>,
}

impl Context {
    pub(crate) fn searches(&self, shard: ShardId, now: MonoTime) -> Searches {
        let replica = self.replicas.get(shard).filter(|_| self.has_version(SELECTION_VERSION));
        let own = replica.and_then(|replica| replica.group().data()).map(|data| &data.indexes);
        let Some((own, state)) = own.filter(|indexes| !indexes.is_empty()).zip(self.state.as_ref()) else {
            return Searches::default();
        };
        let nodes = state.replicas(shard).iter().map(|member| member.node);
        let live = nodes.filter(|node| *node != self.config.node && self.links.is_live(*node));
        let (lagging, others) = live.partition(|node| self.lagging_indexes.has_from(*node, shard, now));
        Searches { own_lags: own.lags(), lagging, others }
    }

    /// The number of shards in which only this node can search, while another one catches up.
    pub(crate) fn shards_searched_only_here(&self, now: MonoTime) -> usize {
        let is_only = |all: &Searches| !all.own_lags && all.others.is_empty() && !all.lagging.is_empty();
        self.replicas.iter().map(Replica::shard).map(|shard| self.searches(shard, now)).filter(is_only).count()
    }
}
