//! Points the open requests at the leaders and slots that this node knows.

use super::Clients;
use super::gateway::ENDED;
use crate::cluster::table::{Lineage, MetaState};
use crate::context::Context;
use crate::message::{ASKED_AT_ONCE, Control};
use crema_core::version::LARGE_VERSION;
use crema_core::{MonoTime, NodeId, Now, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

impl Clients {
    // ---- leaders -----------------------------------------------------------------------------------------------

    pub(crate) fn route_changed(&mut self, cx: &mut Context, shard: ShardId) {
        cx.view_stale = true;
        cx.clear_down(shard);
        if !shard.is_meta() {
            let target = cx.target(shard);
            if target.is_none() {
                // A sleeping replica would never learn the leader.
                cx.replicas.wake(shard, &mut cx.out);
            }
            self.gateway.set_target(shard, target);
            self.route_to_merge_targets(cx);
        }
    }

    /// For the open writes of absorbed shards. Their old leaders have refused them, so they need not wait any longer.
    fn route_to_merge_targets(&mut self, cx: &Context) {
        for shard in self.gateway.ended() {
            self.gateway.set_target(shard, None);
            self.gateway.set_target(shard, cx.target(shard));
        }
    }

    pub(crate) fn retarget_all(&mut self, cx: &mut Context) {
        let Some(state) = cx.state.clone() else { return };
        state.live().for_each(|(shard, _)| self.route_changed(cx, shard));
    }

    /// Asks the holders of groups without a known leader. Requests are not enough: a correct guess is not refused, and
    /// a group may have no requests. Gossip is optional.
    pub(crate) fn ask_for_leaders(&mut self, cx: &mut Context) {
        let Some(state) = cx.state.clone() else { return };
        let groups: Vec<ShardId> = state.groups().collect();
        let mut unknown: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
        let mut asked = 0;
        let from = self.next_asked % groups.len();
        for i in (from..groups.len()).chain(0..from) {
            let group = groups[i];
            if cx.leaders.claim(group).leader.is_some() {
                continue;
            }
            if asked == ASKED_AT_ONCE {
                self.next_asked = i;
                break;
            }
            asked += 1;
            for replica in state.replicas(group).iter().chain(state.leaving(group)) {
                if replica.node != cx.config.node && cx.links.is_usable(replica.node, replica.incarnation) {
                    unknown.entry(replica.node).or_default().push(group);
                }
            }
        }
        for (node, groups) in unknown {
            cx.control(node, &Control::AskLeaders { groups });
        }
    }

    // ---- other nodes -------------------------------------------------------------------------------------------

    /// Requests for this node, or their answers, may be lost.
    pub(crate) fn frames_lost(&mut self, cx: &mut Context, node: NodeId, now: MonoTime) {
        self.gateway.peer_lost(node, now);
        self.messages.node_lost(cx, node);
    }

    /// Requests for this node have found no link.
    pub(crate) fn requests_dropped(&mut self, node: NodeId, now: MonoTime) {
        self.gateway.peer_lost(node, now);
    }

    /// A node does not answer.
    pub(crate) fn node_lost(&mut self, cx: &mut Context, node: NodeId, now: Now) {
        if cx.links.peer(node).is_none() {
            self.rooms.remove(&node);
        }
        self.frames_lost(cx, node, now.mono);
        // Rounds at this node get no answer. Repeating the others costs little.
        self.expire_rounds(cx, now, Duration::ZERO);
        self.retarget_all(cx);
    }

    pub(crate) fn node_back(&mut self, cx: &mut Context, node: NodeId) {
        self.messages.node_back(node);
        self.retarget_all(cx);
    }

    // ---- tables ------------------------------------------------------------------------------------------------

    /// Call this before the context gets the table.
    pub(crate) fn follow_table(&mut self, cx: &mut Context, state: &MetaState) {
        let is_recreated = |shard: &ShardId| {
            cx.state.as_ref().is_some_and(|before| state.recreated(*shard) != before.recreated(*shard))
        };
        for shard in Vec::from_iter(state.groups().filter(is_recreated)) {
            self.messages.copies.recreated(&mut cx.out, shard);
            self.gateway.recreated(shard, &mut cx.out.host.results);
        }
        if state.shared.standby().is_some() && cx.state.as_ref().is_none_or(|before| before.shared.standby().is_none())
        {
            self.dispatcher.note_standby(state.epoch);
        }
        self.dispatcher.set_cluster_version(state.cluster_version);
        if state.cluster_version >= LARGE_VERSION {
            self.gateway.allow_large(cx.config.process().gateway());
        }
        if state.cluster_version >= crema_core::version::CHAIN_VERSION {
            self.gateway.allow_replacing();
        }
        if state.cluster_version >= crema_core::version::FENCE_VERSION {
            self.gateway.remember_unknown_writes(cx.config.process().tracker());
        }
    }

    /// Routes by the slots of the present table. `before` belongs to the previous one.
    pub(crate) fn follow_slots(&mut self, cx: &mut Context, state: &MetaState, before: &Lineage, now: Now) {
        let has_ended = |shard| state.end_of(shard).is_some();
        let has_merged =
            before.ids() > 0 && (0..cx.lineage.ids()).map(ShardId).any(|id| has_ended(id) && before.end(id).is_none());
        self.dispatcher.set_map(state.slots(), state.epoch);
        self.gateway.set_shards(state.shards.len(), self.dispatcher.map());
        if has_merged {
            self.dispatcher.note_merge(state.epoch);
        }
        self.expire_rounds(cx, now, Duration::ZERO);
        for (shard, placement) in (0..).map(ShardId).zip(&state.shards) {
            let splits = if has_ended(shard) { ENDED } else { placement.splits };
            self.gateway.set_splits(shard, splits, &mut cx.out.host.results);
        }
        self.route_to_merge_targets(cx);
        self.waits.set_map(self.dispatcher.map(), has_merged, now.mono);
        self.send_for_waits(cx);
    }
}
