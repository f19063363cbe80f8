//! A new table reaches each part of the node.

use super::Host;
use crate::cluster::table::{Lineage, MetaState, NO_INCARNATION};
use crate::control::{self, NewTable};
use crate::effect::Note;
use crate::replica::Leading;
use crate::tracker::{Claim, Source};
use crema_core::version::SPLIT_VERSION;
use crema_core::{NodeId, Now, ShardId, ShardLeaderInfo};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Host {
    /// With its first table, the node joins the cluster.
    pub(super) fn take_table(&mut self, NewTable { state, is_fresh, is_bootstrapped }: NewTable, now: Now) {
        if self.cx.state.is_some() {
            return self.adopt(state, is_fresh, now);
        }
        // Nodes that only the table names could not be heard before.
        self.cx.links.listen_from(now.mono);
        self.cx.out.notes.push(joined(&state, is_bootstrapped));
        self.adopt(state, is_fresh, now);
        self.clients.retarget_all(&mut self.cx);
    }

    pub(super) fn adopt_recovered(&mut self, state: Arc<MetaState>, now: Now) {
        self.take_table(NewTable::of(state, true), now);
        self.clients.retarget_all(&mut self.cx);
    }

    /// Takes the table of this node's replica of the meta group, if that has changed.
    pub(super) fn follow_meta_replica(&mut self, now: Now) {
        let cx = &mut self.cx;
        let Some(state) = std::mem::take(&mut cx.out.host.meta_changed).then(|| cx.replicas.meta_state()).flatten()
        else {
            return;
        };
        // A replica that installed a snapshot may know less than this node.
        if cx.state.as_ref().is_none_or(|mine| state.version() >= mine.version()) {
            // Without a table, the disk had only the replica.
            let is_fresh = cx.state.is_some() && cx.replicas.keeps_meta();
            self.take_table(NewTable::of(state, is_fresh), now);
            let peers = Vec::from_iter(self.cx.links.peers().keys().copied());
            peers.into_iter().for_each(|peer| control::push_placement(&mut self.cx.for_control(), peer));
            self.clients.retarget_all(&mut self.cx);
        }
    }

    /// For the replicas that could not follow the table at once.
    pub(super) fn adopt_again(&mut self, now: Now) {
        let replicas = &self.cx.replicas;
        let is_awaited = replicas.waits_for_table() && replicas.keeps_meta() && replicas.knows_table();
        if let Some(state) = self.cx.state.clone().filter(|_| is_awaited || replicas.needs_table_again()) {
            self.adopt(state, is_awaited, now);
        }
    }

    fn adopt(&mut self, state: Arc<MetaState>, is_fresh: bool, now: Now) {
        let cx = &mut self.cx;
        if let Some(reason) = state.refuses_program() {
            return cx.out.notes.push(Note::Misfit(reason));
        }
        if cx.state.as_ref().map_or(state.shared.revision > 0, |before| before.shared != state.shared) {
            if let Some(bytes) = cx.config.container_memory {
                cx.config.memory.max_memory = if state.shared.fits_containers() { bytes } else { 0 };
            }
            cx.replicas.tune(&state.shared, &cx.config, &mut cx.out);
            // The node of the change waits for it.
            self.due.heartbeat = now.mono;
        }
        if let Err(reason) = cx.replicas.adopt(&state, is_fresh, now, &mut cx.out) {
            return cx.out.notes.push(Note::Misfit(reason));
        }
        if state.is_fenced(cx.config.node, cx.config.incarnation) {
            let by = state.nodes.get(&cx.config.node).map_or(NO_INCARNATION, |me| me.incarnation);
            cx.out.notes.push(Note::Fenced { by });
        }
        if cx.state.as_ref().is_some_and(|before| before.generation < state.generation) {
            cx.out.notes.push(joined(&state, false));
        }
        self.clients.follow_table(cx, &state);
        cx.links.set_nodes(partners_of(cx.config.node, &state), |node| state.departed.contains_key(&node));
        (cx.state, cx.view_stale, self.due.ask) = (Some(state.clone()), true, now.mono);
        self.control.stops.watch(&mut cx.for_control());
        self.follow_slots(&state, now);
        self.advance_reshaping(now);
    }

    fn follow_slots(&mut self, state: &MetaState, now: Now) {
        let (cx, lineage) = (&mut self.cx, Lineage::of(state));
        let has_changed = state.slots() != *self.clients.slots() || lineage != *cx.lineage;
        if state.shape.changing().is_some() || has_changed {
            // Requests for the changed shards wait until all nodes have this table.
            cx.replicas.input(ShardId::META, &mut cx.out, |meta, _| meta.group_mut().raft_mut().announce_commit());
        }
        if !has_changed {
            return;
        }
        let before = std::mem::replace(&mut cx.lineage, Arc::new(lineage));
        let (known, has_ended) = (before.ids(), |shard| state.end_of(shard).is_some());
        cx.leaders.set_shards(state.shards.len());
        self.clients.follow_slots(cx, state, &before, now);
        self.transactions.follow_slots(has_ended);
        self.with_backups(now, |backups, cx| backups.slots_changed(cx, now));
        for child in (known..state.shards.len() as u32).map(ShardId).filter(|id| !has_ended(*id)) {
            // The tracker had no place for a leader that was elected before this table.
            self.leadership_changed(child, now);
            if known == 0 {
                continue;
            }
            // Its first leader is on the node of its parent's leader.
            let parent =
                state.shard(child).and_then(|child| child.origin).map(|origin| self.cx.leaders.claim(origin.parent));
            if let Some(Claim { leader: Some(leader), term }) = parent {
                self.leader_hint(ShardLeaderInfo { shard: child, leader, term }, Source::Split);
            }
            self.clients.route_changed(&mut self.cx, child);
        }
    }

    /// Call this with each tick, and when a table, a split or a merge has arrived. Each step is repeated until it shows.
    pub(super) fn advance_reshaping(&mut self, now: Now) {
        let cx = &mut self.cx;
        let Some(state) = cx.state.clone().filter(|state| state.cluster_version >= SPLIT_VERSION) else { return };
        let wanted = state.wanted_split().filter(|_| !self.backups.is_any_running());
        if let Some(wanted) = wanted.filter(|(intent, _)| cx.replicas.get(intent.parent).is_some()) {
            cx.replicas.lead(wanted.0.parent, &mut cx.out, |Leading { split, participant, leader, .. }, group, _| {
                split.want(participant, leader, group, wanted, now)
            });
        }
        control::report_changes(&mut cx.for_control(), &state);
    }

    /// Repeats the requests that the table does not show yet, and asks for unknown leaders.
    pub(super) fn ask(&mut self, now: Now) {
        let is_member = self.cx.state.is_some();
        if !is_member && let Some(table) = self.control.ask_for_table(&mut self.cx.for_control(), now) {
            self.take_table(table, now);
        }
        self.control.repeat_recovery(&mut self.cx.for_control());
        if is_member {
            self.control.repeat_requests(&mut self.cx.for_control());
            if self.view.not_ready.is_some() {
                self.clients.ask_for_leaders(&mut self.cx);
            }
        }
    }
}

fn joined(state: &MetaState, bootstrapped: bool) -> Note {
    let all_data_lost = state.recovery.is_some_and(|recovery| recovery.all_data_lost);
    Note::Joined { uuid: state.uuid, generation: state.generation, bootstrapped, all_data_lost }
}

/// The nodes that have a group in common with `this`.
fn partners_of(this: NodeId, state: &MetaState) -> BTreeSet<NodeId> {
    let nodes = |group| state.replicas(group).iter().chain(state.leaving(group)).map(|replica| replica.node);
    state.groups().filter(|group| nodes(*group).any(|node| node == this)).flat_map(nodes).collect()
}
