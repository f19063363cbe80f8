//! Planned stops: what this node knows of them, and when it may end itself. See "Planned stop" in
//! `docs/design/membership.md`.

use crate::attendance::{Attendance, Presence};
use crate::cluster::table::{MetaState, NodeRecord};
use crate::context::{Context, ControlContext};
use crate::effect::Note;
use crate::members::Member;
use crate::message::Control;
use crate::message::shared::Setting;
use crate::replica::Replica;
use crema_core::version::DEMOTE_VERSION;
use crema_core::{Incarnation, NodeId, Process, ShardId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]

pub(crate) struct Stops {
    /// The processes that have announced their stop. If all nodes stop at once, no table records that.
    announced: BTreeMap<NodeId, Process>,
    /// The nodes whose stop is in the table, and the processes that they had when this node saw it.
    recorded: BTreeMap<NodeId, Option<Process>>,
    /// The nodes that have sent [`Control::Go`].
    let_go: BTreeSet<NodeId>,
    is_drained: bool,
}

impl Stops {
    pub(super) fn hear_stop(&mut self, cx: &mut ControlContext<'_>, node: NodeId, stops: bool) {
        match Self::newest_process(cx, node).filter(|_| stops) {
            Some(process) => self.announced.insert(node, process),
            None => self.announced.remove(&node),
        };
        self.watch(cx);
    }

    pub(super) fn take_go(&mut self, from: NodeId) {
        self.let_go.insert(from);
    }

    /// The one that has spoken last. A new process is heard before this node has dialled it.
    fn newest_process(cx: &Context, node: NodeId) -> Option<Process> {
        cx.links.heard(node).iter().max_by_key(|heard| heard.at).map(|heard| heard.process)
    }

    /// The connection to a process can seem alive while its successor speaks already.
    fn runs(cx: &Context, node: NodeId, incarnation: Incarnation) -> bool {
        let is_dialled = |newest| cx.links.peer(node).is_some_and(|peer| peer.process == newest);
        cx.links.is_usable(node, incarnation) && Self::newest_process(cx, node).is_none_or(is_dialled)
    }

    /// Call this with each tick, and for each new table.
    pub(crate) fn watch(&mut self, cx: &mut ControlContext<'_>) {
        let Some(state) = &cx.state else { return };
        let mut announced = std::mem::take(&mut self.announced);
        announced.retain(|node, process| Self::newest_process(cx, *node) == Some(*process));
        self.announced = announced;
        let stopping = state.nodes.iter().filter(|(_, record)| record.draining).map(|(node, _)| *node);
        let process = |node| self.recorded.get(&node).copied().flatten().or_else(|| Self::newest_process(cx, node));
        self.recorded = stopping.map(|node| (node, process(node))).collect();
        let presence = |(node, record): (&NodeId, &NodeRecord)| {
            let presence = match (Self::runs(cx, *node, record.incarnation), self.leaves(cx, state, *node)) {
                (true, false) => Presence::Stays,
                (true, true) => Presence::Stops,
                (false, true) => Presence::Stopped,
                (false, false) => Presence::Silent,
            };
            ((*node, record.incarnation), presence)
        };
        let stops = |(node, record): (&NodeId, &NodeRecord)| {
            record.approved && (record.draining || self.leaves(cx, state, *node))
        };
        let min_replicas = state.shared.number(Setting::MinReplicas).or(cx.config.min_replicas_to_write);
        let has_disk = cx.config.checkpoint_log_bytes.is_some();
        let attendance = match state.nodes.iter().any(stops) {
            true => Attendance::new(state.nodes.iter().map(presence), min_replicas, has_disk),
            false => Attendance::default(),
        };
        cx.set_attendance(attendance);
    }

    /// Whether the node has stopped or is about to, as planned. One that has started again does not count.
    fn leaves(&self, cx: &Context, state: &MetaState, node: NodeId) -> bool {
        if node == cx.config.node {
            return cx.draining;
        }
        let has_returned = |record: &NodeRecord| {
            let stopped = self.recorded.get(&node).copied().flatten();
            Self::newest_process(cx, node).is_some_and(|p| p.incarnation != record.incarnation || Some(p) != stopped)
        };
        self.announced.contains_key(&node)
            || state.nodes.get(&node).is_some_and(|record| record.draining && !has_returned(record))
    }

    fn stays(&self, cx: &Context, state: &MetaState, member: &Member) -> bool {
        !self.leaves(cx, state, member.node) && Self::runs(cx, member.node, member.incarnation)
    }

    /// Whether all nodes stop that answer. Those that do not must be a minority, or they might go on.
    fn is_whole_stop(&self, cx: &Context, state: &MetaState) -> bool {
        let voters = state.approved();
        let leaving = voters.iter().filter(|(node, _)| self.leaves(cx, state, *node)).count();
        let runs = |node: NodeId| cx.links.is_live(node) || self.recorded.contains_key(&node);
        2 * leaving > voters.len() && state.nodes.keys().all(|node| self.leaves(cx, state, *node) || !runs(*node))
    }

    /// Whether the group has no majority after the planned stops, and `node` is one of its voters.
    fn needs_vote(&self, cx: &Context, state: &MetaState, replica: &Replica, node: NodeId) -> bool {
        let members = replica.members();
        members.voting().any(|voter| voter.node == node)
            && !replica.cannot_serve()
            && !members.has_quorum(|voter| voter.node != node && self.stays(cx, state, voter))
    }

    /// The groups that have no majority without this node. There are none if the whole cluster stops.
    pub(crate) fn shards_at_risk(&self, cx: &Context) -> Vec<ShardId> {
        let Some(state) = cx.state.as_deref().filter(|state| !self.is_whole_stop(cx, state)) else { return Vec::new() };
        let at_risk = cx.replicas.iter().filter(|replica| self.needs_vote(cx, state, replica, cx.config.node));
        at_risk.map(Replica::shard).collect()
    }

    /// The replicas here whose groups have a node that does not stop. For the others, no waiting helps.
    fn lasting_replicas<'a>(&'a self, cx: &'a Context, state: &'a MetaState) -> impl Iterator<Item = &'a Replica> {
        cx.replicas.iter().filter(move |replica| {
            // The table learns of a child after its birth.
            let mut members = state.replicas(replica.shard()).iter().chain(replica.members().all());
            let has_ended = state.end_of(replica.shard()).is_some();
            !replica.cannot_serve() && !has_ended && members.any(|member| !self.leaves(cx, state, member.node))
        })
    }

    /// A node that has just returned should have the data before another copy goes.
    fn awaits_copy(&self, cx: &Context, state: &MetaState, replica: &Replica) -> bool {
        let (members, placed) = (replica.members(), state.replicas(replica.shard()));
        let voters = members.voters.iter().filter(|voter| self.stays(cx, state, voter)).count();
        let is_catching_up = |member: &Member| self.stays(cx, state, member) && !members.is_voter(member.id);
        voters <= placed.len() / 2 && !replica.has_no_state() && placed.iter().any(is_catching_up)
    }

    /// From now on, no replica here promotes the sender. The answer waits for the steps that are under way.
    pub(super) fn answer_may_i_go(&mut self, cx: &mut ControlContext<'_>, state: &MetaState, from: NodeId) {
        self.hear_stop(cx, from, true);
        let is_needed = |replica: &Replica| {
            let is_member = replica.members().all().any(|member| member.node == from);
            is_member
                && (replica.group().raft().has_change_after(replica.applied())
                    || self.needs_vote(cx, state, replica, from))
        };
        if !self.lasting_replicas(cx, state).any(is_needed) {
            cx.control(from, &Control::Go);
        }
    }

    /// Call this with each tick of a node that drains. `has_leaders`: it has leaderships that others could take.
    pub(super) fn end_drain(&mut self, cx: &mut ControlContext<'_>, state: &MetaState, has_leaders: bool) {
        if !self.is_drained && (self.is_whole_stop(cx, state) || !has_leaders && self.may_go(cx, state)) {
            self.is_drained = true;
            cx.notes().push(Note::Drained);
        }
    }

    fn may_go(&self, cx: &mut ControlContext<'_>, state: &MetaState) -> bool {
        let mut live = Vec::from_iter(cx.links.peers().keys().copied().filter(|node| cx.links.is_live(*node)));
        let own = state.nodes.get(&cx.config.node);
        let is_recorded = own.is_none_or(|record| record.draining || record.incarnation != cx.config.incarnation);
        let is_needed = |r: &Replica| self.needs_vote(cx, state, r, cx.config.node) || self.awaits_copy(cx, state, r);
        if !is_recorded && !live.is_empty() || self.lasting_replicas(cx, state).any(is_needed) {
            return false;
        }
        // A leader may have given a vote to a learner that does not know it yet.
        let has_learner = self.lasting_replicas(cx, state).any(|replica| !replica.members().is_voter(replica.id()));
        let asks = has_learner && state.cluster_version >= DEMOTE_VERSION;
        live.retain(|node| asks && !self.let_go.contains(node));
        live.iter().for_each(|node| cx.control(*node, &Control::MayIGo));
        live.is_empty()
    }
}
