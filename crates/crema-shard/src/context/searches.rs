//! Which replicas of a shard can search without a wait. See `docs/design/search.md`.

use super::Context;
use crate::message::HELD_AT_ONCE;
use crate::replica::Replica;
use crema_core::version::SELECTION_VERSION;
use crema_core::{MonoTime, NodeId, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A node that builds can be slow. So its report holds for longer than a silent node counts as live.
const REPORT_HOLDS: Duration = Duration::from_secs(3);

/// The last [`crate::message::Control::IndexesLag`] of each node, with its time.
#[derive(Debug, Default)]
pub(crate) struct LagReports(BTreeMap<NodeId, (Vec<ShardId>, MonoTime)>);

impl LagReports {
    pub(crate) fn reported(&mut self, node: NodeId, shards: Vec<ShardId>, now: MonoTime) {
        self.0.insert(node, (shards, now));
        self.0.retain(|_, (shards, at)| !shards.is_empty() && now.since(*at) < REPORT_HOLDS);
    }

    fn has_from(&self, node: NodeId, shard: ShardId, now: MonoTime) -> bool {
        let Some((shards, _)) = self.0.get(&node).filter(|(_, at)| now.since(*at) < REPORT_HOLDS) else { return false };
        // A full list has only the lowest ones.
        shards.contains(&shard) || shards.len() == HELD_AT_ONCE && shards.last() < Some(&shard)
    }
}

/// All is empty for a shard without an index.
#[derive(Default)]
pub(crate) struct Searches {
    /// Whether searches would wait at this node's replica.
    pub(crate) own_lags: bool,
    /// The same without new indexes, whose builds the other replicas may not have reported yet.
    pub(crate) own_lags_alone: bool,
    /// The other live nodes whose replicas lag, and those whose replicas do not.
    pub(crate) lagging: Vec<NodeId>,
    pub(crate) others: Vec<NodeId>,
}

impl Searches {
    pub(crate) fn of(cx: &Context, shard: ShardId, now: MonoTime) -> Searches {
        let replica = cx.replicas.get(shard).filter(|_| cx.has_version(SELECTION_VERSION));
        let own = replica.and_then(|replica| replica.group().data()).map(|data| &data.indexes);
        let Some((own, state)) = own.filter(|indexes| !indexes.is_empty()).zip(cx.state.as_ref()) else {
            return Searches::default();
        };
        let nodes = state.replicas(shard).iter().map(|member| member.node);
        let live = nodes.filter(|node| *node != cx.config.node && cx.links.is_live(*node));
        let (lagging, others) = live.partition(|node| cx.lagging_indexes.has_from(*node, shard, now));
        Searches { own_lags: own.lags(), own_lags_alone: own.lags_alone(), lagging, others }
    }

    /// The number of shards in which only this node can search, while another one catches up.
    pub(crate) fn count_only_here(cx: &Context, now: MonoTime) -> usize {
        let is_only = |all: &Searches| !all.own_lags && all.others.is_empty() && !all.lagging.is_empty();
        cx.replicas.iter().map(Replica::shard).map(|shard| Searches::of(cx, shard, now)).filter(is_only).count()
    }
}
