//! The steps of splits and merges between the table and the shards, and what a node does when slots have moved. See
//! `docs/design/split.md` and `merge.md`.

use super::Host;
use crate::client::gateway::ENDED;
use crate::cluster::table::{Lineage, MetaCommand};
use crate::message::{Answer, Control, RequestBody, United, WideReport, WideStep};
use crate::replica::Leading;
use crate::reshape::split;
use crema_core::version::SPLIT_VERSION;
use crema_core::{Now, ShardId};
use std::sync::Arc;

impl Host {
    /// Call this with each tick, and when a table, a split or a merge has arrived. Each step is repeated until it shows.
    pub(super) fn advance_split(&mut self, now: Now) {
        let Some(state) = self.state.clone().filter(|state| state.cluster_version >= SPLIT_VERSION) else { return };
        let wanted = state.wanted_split().filter(|_| !self.waits_for_backup());
        if let Some(wanted) = wanted.filter(|(intent, _)| self.replicas.get(intent.parent).is_some()) {
            self.replicas.lead(
                wanted.0.parent,
                &mut self.out,
                |Leading { split, participant, leader, .. }, group, _| {
                    split.want(participant, leader, group, wanted, now)
                },
            );
        }
        let report = self.replicas.iter().find_map(|replica| split::unreported(replica.group(), &state));
        if let Some(report) = report {
            match self.leads_meta() {
                true => self.take_divided(report),
                false => self.control_to_all(&Control::Divided(report)),
            }
        }
        match self.replicas.unreported_merge(&state) {
            Some(report) if self.leads_meta() => self.take_united(report),
            Some(report) => self.control_to_all(&Control::United(report)),
            None => {}
        }
    }

    pub(super) fn take_united(&mut self, report: United) {
        if self.leads_meta() && self.state.as_ref().is_some_and(|state| state.lacks_merge(&report)) {
            self.replicas.meta_command(MetaCommand::United(report).encode().into(), &mut self.out);
        }
    }

    /// Answers a request for a shard that has ended. Any replica of its heir can, because the answers never change.
    pub(super) fn answer_for_absorbed(&self, shard: ShardId, request: RequestBody) -> Option<Answer> {
        let state = self.state.as_ref()?;
        let heir = state.heir_of(shard);
        let data = self.replicas.get(heir).filter(|replica| !replica.cannot_serve() && !replica.has_no_state());
        let data = data.and_then(|replica| replica.machine().data());
        let splits = state.shard(heir)?.splits;
        let data = data.filter(|data| data.splits().count() >= splits && !data.is_applying());
        match (request, data) {
            (RequestBody::Wide(step), data) => match *step {
                (job, WideStep::Ask { participant }) => {
                    // The heir does not know the merges of the shards that it has absorbed.
                    let has_committed = state.end_of(participant).is_some() || data?.has_committed(job, participant);
                    Some(Answer::Wide(Box::new((job, WideReport::Outcome { participant, has_committed }))))
                }
                // The new table ends the attempt.
                _ => None,
            },
            (RequestBody::Cancel { .. }, _) => None,
            (RequestBody::Write { tag, .. }, Some(data)) => {
                Some(data.inherited_outcome(shard, tag).map_or_else(|| Answer::moved(data), Answer::Outcome))
            }
            (RequestBody::Read { .. }, Some(data)) => Some(Answer::moved(data)),
            _ => Some(Answer::Busy),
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
        let (map, lineage) = (state.slots(), Lineage::of(&state));
        let has_changed = map != *self.dispatcher.map() || lineage != *self.lineage;
        if state.shape.changing().is_some() || has_changed {
            // Requests for the changed shards wait until all nodes have this table.
            self.replicas.input(ShardId::META, &mut self.out, |meta, _| meta.group_mut().raft_mut().announce_commit());
        }
        if !has_changed {
            return self.advance_split(now);
        }
        let before = std::mem::replace(&mut self.lineage, Arc::new(lineage));
        let (known, has_ended) = (before.ids(), |shard| state.end_of(shard).is_some());
        let has_merged =
            known > 0 && (0..self.lineage.ids()).map(ShardId).any(|id| has_ended(id) && before.end(id).is_none());
        self.gateway.set_shards(state.shards.len());
        self.router.set_shards(state.shards.len());
        self.dispatcher.set_map(map, state.epoch);
        if has_merged {
            self.dispatcher.note_merge(state.epoch);
        }
        self.expire_rounds(now, std::time::Duration::ZERO);
        for (shard, placement) in (0..).map(ShardId).zip(&state.shards) {
            let splits = if has_ended(shard) { ENDED } else { placement.splits };
            self.gateway.set_splits(shard, splits, &mut self.out.completions);
        }
        self.route_to_heirs(now);
        self.waits.set_map(self.dispatcher.map(), has_merged, now.mono);
        self.send_for_waits();
        self.homes.follow_slots(has_ended);
        self.restart_backup(now);
        for child in (known..state.shards.len() as u32).map(ShardId).filter(|id| known > 0 && !has_ended(*id)) {
            self.leadership_changed(child, now);
            // Its first leader is on the node of its parent's leader.
            let parent =
                state.shard(child).and_then(|child| child.origin).map(|origin| self.router.claim(origin.parent));
            if let Some(crate::router::Claim { leader: Some(leader), term }) = parent {
                self.leader_hint(now, crate::input::LeaderHint { shard: child, leader, term });
            }
            self.route_changed(child, now);
        }
        self.advance_split(now);
    }
}
