//! Planned stops: what the leaders here know of them, and when this node may end. See "Planned stop" in
//! `docs/design/membership.md`.

use super::Host;
use crate::attendance::{Attendance, Presence};
use crate::cluster::table::{MetaState, NodeRecord};
use crate::effect::Note;
use crate::members::Member;
use crate::replica::Replica;
use crema_core::{Epoch, NodeId, Process, ShardId};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Stops {
    /// The processes that have announced their stop. If all nodes stop at once, no table records that.
    announced: BTreeMap<NodeId, Process>,
    /// The nodes whose stop is in the table, and the processes that they had when this node saw it.
    recorded: BTreeMap<NodeId, Option<Process>>,
    /// Of the first table that has the stop of this node.
    recorded_in: Option<Epoch>,
    is_drained: bool,
}

impl Host {
    pub(super) fn hear_stop(&mut self, node: NodeId, stops: bool) {
        match self.newest_process(node).filter(|_| stops) {
            Some(process) => self.stops.announced.insert(node, process),
            None => self.stops.announced.remove(&node),
        };
    }

    /// The one that has spoken last. A new process is heard before this node has dialled it.
    fn newest_process(&self, node: NodeId) -> Option<Process> {
        self.heard.get(&node)?.iter().max_by_key(|heard| heard.at).map(|heard| heard.process)
    }

    /// Call this with each tick, and for each new table.
    pub(super) fn watch_stops(&mut self) {
        let Some(state) = &self.state else { return };
        let mut announced = std::mem::take(&mut self.stops.announced);
        announced.retain(|node, process| self.newest_process(*node) == Some(*process));
        self.stops.announced = announced;
        let stopping = state.nodes.iter().filter(|(_, record)| record.draining).map(|(node, _)| *node);
        let process = |node| self.stops.recorded.get(&node).copied().flatten().or_else(|| self.newest_process(node));
        self.stops.recorded = stopping.map(|node| (node, process(node))).collect();
        let presence = |(node, record): (&NodeId, &NodeRecord)| {
            let presence = match (self.is_usable(*node, record.incarnation), record.draining) {
                (true, false) => Presence::Stays,
                (true, true) => Presence::Stops,
                (false, true) => Presence::Stopped,
                (false, false) => Presence::Silent,
            };
            ((*node, record.incarnation), presence)
        };
        let attendance = match state.nodes.values().any(|record| record.draining && record.approved) {
            true => state.nodes.iter().map(presence).collect(),
            false => Attendance::default(),
        };
        self.replicas.set_attendance(attendance, &mut self.out);
    }

    /// Whether the node has stopped or is about to, as planned. One that has started again does not count.
    fn leaves(&self, state: &MetaState, node: NodeId) -> bool {
        let has_returned = |record: &NodeRecord| {
            let stopped = self.stops.recorded.get(&node).copied().flatten();
            self.newest_process(node)
                .is_some_and(|p| p.incarnation != record.incarnation || Some(p) != stopped && self.is_live(node))
        };
        let is_recorded = state.nodes.get(&node).is_some_and(|record| record.draining && !has_returned(record));
        node == self.config.node || is_recorded || self.stops.announced.contains_key(&node)
    }

    /// Unlike [`Presence`], by which leaders change members, this also counts what the table does not have yet.
    fn stays(&self, state: &MetaState, member: &Member) -> bool {
        !self.leaves(state, member.node) && self.is_usable(member.node, member.incarnation)
    }

    fn is_whole_stop(&self, state: &MetaState) -> bool {
        let mut concerned = state.nodes.iter().filter(|(node, record)| record.approved || self.is_live(**node));
        concerned.all(|(node, _)| self.leaves(state, *node))
    }

    fn needs_own_vote(&self, state: &MetaState, replica: &Replica) -> bool {
        let members = replica.members();
        members.is_voter(replica.id())
            && !replica.cannot_serve()
            && !members.has_quorum(|voter| self.stays(state, voter))
    }

    /// The groups that have no majority without this node. There are none if the whole cluster stops.
    pub fn shards_at_risk(&self) -> Vec<ShardId> {
        let Some(state) = self.state.as_deref().filter(|state| !self.is_whole_stop(state)) else { return Vec::new() };
        self.replicas.iter().filter(|replica| self.needs_own_vote(state, replica)).map(Replica::shard).collect()
    }

    /// Whether the group gains from waiting. `all_know_stop`: no leader will give this node a vote any more.
    fn is_worth_waiting(&self, state: &MetaState, replica: &Replica, all_know_stop: bool) -> bool {
        let (members, placed) = (replica.members(), state.replicas(replica.shard()));
        if replica.cannot_serve() || placed.iter().all(|member| self.leaves(state, member.node)) {
            return false;
        }
        // A node that has just returned should have the data before another copy goes.
        let voters = members.voters.iter().filter(|voter| self.stays(state, voter)).count();
        let is_catching_up = |member: &Member| self.stays(state, member) && !members.is_voter(member.id);
        let awaits_copy = voters <= placed.len() / 2 && !replica.has_no_state() && placed.iter().any(is_catching_up);
        let may_get_vote = !members.is_voter(replica.id()) && (!all_know_stop || replica.has_open_step());
        self.needs_own_vote(state, replica) || awaits_copy || may_get_vote
    }

    /// Call this with each tick of a node that drains. `leads`: it has leaderships that others could take.
    pub(super) fn end_drain(&mut self, state: &MetaState, leads: bool) {
        if self.stops.is_drained {
            return;
        }
        let own = state.nodes.get(&self.config.node);
        if own.is_none_or(|record| record.draining || record.incarnation != self.config.incarnation) {
            self.stops.recorded_in.get_or_insert(state.epoch);
        }
        let mut live = self.peers.values().filter(|peer| peer.live_since.is_some());
        let is_announced = self.stops.recorded_in.is_some() || live.clone().next().is_none();
        let all_know_stop = live.all(|peer| self.stops.recorded_in.is_some_and(|epoch| peer.epoch >= epoch));
        let waits = || self.replicas.iter().any(|replica| self.is_worth_waiting(state, replica, all_know_stop));
        if self.is_whole_stop(state) || is_announced && !leads && !waits() {
            self.stops.is_drained = true;
            self.out.notes.push(Note::Drained);
        }
    }
}
