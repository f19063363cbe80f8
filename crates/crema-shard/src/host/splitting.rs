//! The steps of a split between the table and the parent's leader, and what a node does when slots have moved. See
//! `docs/design/split.md`.

use super::Host;
use crate::cluster::table::{MetaCommand, MetaState};
use crate::message::Control;
use crate::slot_map::SlotMap;
use crema_core::version::SPLIT_VERSION;
use crema_core::{Now, ShardId, Slot};

impl Host {
    /// The meta group's leader proposes it. Other nodes `pass_on` an operator's request.
    pub(super) fn ask_for_split(&mut self, parent: ShardId, at: Slot, pass_on: bool) {
        // Earlier programs cannot decode these messages. Without a leader, a shard may have a child that the table lacks.
        let is_possible = |state: &MetaState| {
            state.split_error(parent, at).is_none() && state.groups().all(|id| self.router.claim(id).leader.is_some())
        };
        match self.state.as_deref().is_some_and(is_possible) {
            true if self.leads_meta() => {
                self.replicas.meta_command(MetaCommand::Split { parent, at }.encode().into(), &mut self.out);
            }
            true if pass_on => self.control_to_all(&Control::Split { parent, at }),
            _ => {}
        }
    }

    /// Call this with each tick, and when a table or a split has arrived. Each step is repeated until it shows.
    pub(super) fn advance_split(&mut self, now: Now) {
        let Some(state) = self.state.clone().filter(|state| state.cluster_version >= SPLIT_VERSION) else { return };
        if let Some(wanted) = state.wanted_split().filter(|(intent, _)| self.replicas.get(intent.parent).is_some()) {
            let ticket = self.config.ticket(0);
            self.replicas.input(wanted.0.parent, &mut self.out, |parent, _| parent.want_split(wanted, ticket, now));
        }
        let report = self.replicas.iter().find_map(|replica| replica.unreported_split(&state));
        if let Some(report) = report {
            match self.leads_meta() {
                true => self.take_divided(report),
                false => self.control_to_all(&Control::Divided(report)),
            }
        }
    }

    pub(super) fn take_divided(&mut self, report: crate::cluster::table::Divided) {
        if self.leads_meta() && self.state.as_ref().is_some_and(|state| state.lacks(report.parent, &report.birth.0)) {
            self.replicas.meta_command(MetaCommand::Divided(report).encode().into(), &mut self.out);
        }
    }

    /// Routes by the slots of the present table.
    pub(super) fn follow_slots(&mut self, now: Now) {
        let Some(state) = self.state.clone() else { return };
        let map = SlotMap::by_id(state.shards.iter().map(|shard| shard.range));
        if state.intent.is_some() || map != *self.dispatcher.map() {
            // Requests for the parent wait until all nodes have this table.
            self.replicas.input(ShardId::META, &mut self.out, |meta, _| meta.announce_commit());
        }
        if map == *self.dispatcher.map() {
            return self.advance_split(now);
        }
        let known = self.dispatcher.map().within(crema_core::SlotRange::ALL).len() as u32;
        self.gateway.set_shards(state.shards.len());
        self.router.set_shards(state.shards.len());
        self.dispatcher.set_map(map, state.epoch);
        self.expire_rounds(now, std::time::Duration::ZERO);
        for (shard, placement) in (0..).map(ShardId).zip(&state.shards) {
            self.gateway.set_splits(shard, placement.splits, &mut self.out.completions);
        }
        self.waits.set_map(self.dispatcher.map(), now.mono);
        self.send_for_waits();
        self.homes.end_waits();
        self.fail_backup(now, super::backup::HAS_SPLIT.to_owned());
        for child in (known..state.shards.len() as u32).map(ShardId).filter(|_| known > 0) {
            self.leadership_changed(child, now);
            // Its first leader is on the node of its parent's leader.
            let parent =
                state.shard(child).and_then(|child| child.origin).map(|origin| self.router.claim(origin.parent));
            if let Some(crate::gateway::router::Claim { leader: Some(leader), term }) = parent {
                self.leader_hint(now, crate::input::LeaderHint { shard: child, leader, term });
            }
            self.route_changed(child, now);
        }
        self.advance_split(now);
    }
}
