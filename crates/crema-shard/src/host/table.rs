//! How a node learns the cluster's table, registers in it, and passes it on.

use super::Host;
use crate::cluster::bootstrap::Decision;
use crate::cluster::table::{MetaCommand, MetaState, NO_INCARNATION};
use crate::effect::{Note, Send};
use crate::limits::MAX_NODES;
use crate::message::{Channel, Control, NodeAddrs, encode_control};
use crate::operator::VoterError;
use crema_core::mutant::{Mutant, planted};
use crema_core::version::LARGE_VERSION;
use crema_core::{Epoch, Incarnation, MonoTime, NodeId, Now, ReplicaId, ShardId};
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

/// Period of reports that the node id is in use.
const NOTE_EVERY: Duration = Duration::from_secs(1);
/// Period of log messages about nodes that cannot register.
const LOG_DECLINED_EVERY: Duration = Duration::from_secs(10);

impl Host {
    pub(super) fn control(&mut self, to: NodeId, c: &Control) {
        self.out.sends.push(Send { to, channel: Channel::Urgent, frame: encode_control(c) });
    }

    pub(super) fn control_all(&mut self, sends: Vec<(NodeId, Control)>) {
        for (to, c) in sends {
            self.control(to, &c);
        }
    }

    pub(super) fn take_control(&mut self, now: Now, from: NodeId, incarnation: Incarnation, c: Control) {
        if let Control::Heartbeat { epoch, share } = c {
            return self.take_heartbeat(now, from, incarnation, epoch, share);
        }
        if let Control::Health(health) = c {
            return self.take_health(now, from, health);
        }
        if let Control::Credit { link, taken } = c {
            if let Some(p) = self.peers.get_mut(&from) {
                p.link.credit(link, taken, now.mono);
            }
            return;
        }
        let Some(c) = self.take_recovery(now, from, incarnation, c) else { return };
        let Some(state) = self.state.clone() else {
            let (sends, decision) = self.bootstrap.receive(from, c, now.wall);
            self.control_all(sends);
            if let Some(d) = decision {
                self.decided(d, now);
            }
            return;
        };
        match c {
            Control::Ask | Control::Propose { .. } => {
                let answer = Control::Answer { state: Some(state.encode()), addrs: self.config.addrs.clone() };
                self.control(from, &answer);
            }
            Control::Answer { state: Some(bytes), .. } => self.take_placement(from, &bytes, false, now),
            Control::Placement { state: bytes } => self.take_placement(from, &bytes, true, now),
            Control::Register { addrs, max_memory } => self.register(from, incarnation, addrs, max_memory, now),
            Control::RegisterRefused { refused, by } => {
                let mine = refused == self.config.incarnation;
                if mine && self.last_id_note.is_none_or(|t| now.mono.since(t) >= NOTE_EVERY) {
                    self.last_id_note = Some(now.mono);
                    self.out.notes.push(Note::IdInUse { by });
                }
            }
            Control::RegisterDeclined { refused, reason }
                if refused == self.config.incarnation && self.register_declined.as_ref() != Some(&reason) =>
            {
                tracing::warn!("node {from} does not register this node: {reason}");
                self.register_declined = Some(reason);
                self.view_stale = true;
            }
            Control::SetDraining { draining } => {
                self.hear_stop(from, draining);
                self.set_draining(from, incarnation, draining);
            }
            Control::MayIGo => self.answer_may_i_go(&state, from),
            Control::Go => _ = self.stops.let_go.insert(from),
            Control::Finalize { version } => self.finalize(version, false),
            Control::Edit { revision, edits } => self.propose_edits(revision, edits),
            Control::Reshape(change) => self.ask_for_change(change, false, now),
            Control::Divided(report) => self.take_divided(report),
            Control::United(report) => self.take_united(report),
            Control::Load(load) => self.shaping.rules.hear(from, load, now.mono),
            Control::Interest(step) => self.take_interest(from, step, now),
            Control::BacksUp(goes_on) => self.note_backup(from, goes_on, now),
            Control::Replace { replicas } => self.replace(from, incarnation, replicas),
            Control::Approve { round, nodes, approved } => self.take_approve(from, round, &nodes, approved, now),
            Control::Approved { round } => self.take_approve_answer(round, Ok(())),
            Control::ApproveRefused { round, reason } => {
                self.take_approve_answer(round, Err(VoterError::Refused(reason)));
            }
            Control::ApproveNotNow { round, reason } => {
                self.take_approve_answer(round, Err(VoterError::NotNow(reason)));
            }
            Control::ApproveNotJoined { round, node } => {
                self.take_approve_answer(round, Err(VoterError::NotJoined(node)));
            }
            Control::Settled { shard, epoch, members } => self.settle(shard, epoch, members),
            Control::AskLeaders { groups } => self.report_leaderships(from, &groups),
            Control::Leads { groups } => self.take_leaders(from, incarnation, groups, now),
            Control::BusyShards { shards } => self.busy_shards.reported(from, shards, now.mono),
            Control::LongWork { working, waiting } => self.long_work.reported(from, working, waiting, now.mono),
            Control::NodeReport { report } => self.receive_node_report(from, report, now),
            Control::Held { groups } => self.replicas.hear_usage(groups, now),
            Control::Usage { groups } => self.replicas.hear_usage(groups, now),
            // Messages of a finished bootstrap or recovery.
            _ => {}
        }
    }

    fn decided(&mut self, decision: Decision, now: Now) {
        let (state, bootstrapped) = match decision {
            Decision::Activate(s) => (Arc::new(*s), true),
            Decision::Join(s) => (Arc::new(*s), false),
        };
        if (bootstrapped || planted(Mutant::VoteAfterWipe))
            && let Err(reason) = self.replicas.bootstrap(&state, now, &mut self.out)
        {
            self.out.notes.push(Note::Misfit(reason));
            return;
        }
        self.join(state, bootstrapped, bootstrapped, now);
    }

    /// For `fresh` see [`Replicas::adopt`].
    pub(super) fn join(&mut self, state: Arc<MetaState>, bootstrapped: bool, fresh: bool, now: Now) {
        // Nodes that only the table names could not be heard before.
        self.listens_since = now.mono;
        let all_data_lost = state.recovery.is_some_and(|r| r.all_data_lost);
        self.out.notes.push(Note::Joined {
            uuid: state.uuid,
            generation: state.generation,
            bootstrapped,
            all_data_lost,
        });
        self.adopt(state, fresh, now);
        self.retarget_all(now);
    }

    /// `fresh`: from the meta group's leader.
    fn take_placement(&mut self, from: NodeId, bytes: &[u8], fresh: bool, now: Now) {
        let Some(mine) = &self.state else { return };
        let Ok(state) = MetaState::decode(bytes) else { return };
        if state.uuid != mine.uuid {
            // A node that was started by mistake must not stop a cluster that works.
            let weight = |table: &MetaState| (table.nodes.len(), Reverse(table.created_at));
            if weight(mine) <= weight(&state) {
                let (name, own, other) = (&state.cluster, mine.uuid, state.uuid);
                self.out.notes.push(Note::Misfit(format!(
                    "cluster {own} and cluster {other} share the name {name:?}. If this node replaces a lost one, it \
                     has created a cluster of its own: move its directory away, and start it with --join and --seeds. \
                     Otherwise give the clusters different names"
                )));
            } else {
                // The other node has to stop, and may not know our table.
                self.control(from, &Control::Placement { state: mine.encode() });
            }
            return;
        }
        let conflict = state.generation == mine.generation && state.recovery != mine.recovery;
        if conflict {
            let generation = state.generation;
            let note = format!("the cluster was recovered twice to generation {generation}: one of both has to go");
            self.out.notes.push(Note::Misfit(note));
            return;
        }
        let later = state.generation > mine.generation;
        // Even with a replica of the meta group: a removed member gets no messages.
        let newer = later || state.version() > mine.version();
        let awaited = fresh && self.replicas.waits_for_table() && state.version() == mine.version();
        if (newer || awaited) && state.check().is_ok() {
            self.adopt(Arc::new(state), fresh, now);
        }
    }

    pub(super) fn adopt(&mut self, state: Arc<MetaState>, fresh: bool, now: Now) {
        if let Some(reason) = state.refuses_program() {
            self.out.notes.push(Note::Misfit(reason));
            return;
        }
        self.follow_shared(&state.shared, now);
        if let Err(reason) = self.replicas.adopt(&state, fresh, now, &mut self.out) {
            self.out.notes.push(Note::Misfit(reason));
            return;
        }
        if state.is_fenced(self.config.node, self.config.incarnation) {
            let by = state.nodes.get(&self.config.node).map_or(NO_INCARNATION, |me| me.incarnation);
            self.out.notes.push(Note::Fenced { by });
        }
        if let Some(before) = self.state.take() {
            self.note_generation(&before, &state);
            for shard in state.groups().filter(|s| state.recreated(*s) != before.recreated(*s)) {
                self.gateway.recreated(shard, &mut self.out.completions);
            }
        }
        if state.cluster_version >= LARGE_VERSION {
            self.dispatcher.allow_large();
            self.gateway.allow_large(self.config.process().gateway());
        }
        self.heard.retain(|node, _| !state.departed.contains_key(node));
        self.partners = super::heartbeats::partners_of(self.config.node, &state);
        self.state = Some(state);
        self.watch_stops();
        self.follow_slots(now);
        self.gateway.set_first_shard(self.dispatcher.map().shard_of(crema_core::Slot::FIRST).unwrap_or_default());
        self.view_stale = true;
        self.next_ask = now.mono;
    }

    pub(super) fn leads_meta(&self) -> bool {
        self.replicas.get(ShardId::META).is_some_and(|r| r.leadership().leads)
    }

    /// Sends a newer table to a peer without a replica of the meta group.
    pub(super) fn push_placement(&mut self, to: NodeId) {
        let (Some(state), true) = (&self.state, self.leads_meta()) else { return };
        let Some(peer) = self.peers.get(&to) else { return };
        // A learner does not know the table yet.
        let has_replica = self
            .replicas
            .get(ShardId::META)
            .is_some_and(|r| r.members().voting().any(|v| v.node == to && v.incarnation == peer.process.incarnation));
        if peer.epoch < state.epoch && !has_replica {
            let c = Control::Placement { state: state.encode() };
            self.control(to, &c);
        }
    }

    pub(super) fn register(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        addrs: NodeAddrs,
        max_memory: u64,
        now: Now,
    ) {
        if !self.leads_meta() {
            return;
        }
        let Some(state) = self.state.clone() else { return };
        // Apply would ignore them, and the node would repeat its request for ever.
        if let Err(reason) = addrs.check() {
            return self.decline(node, incarnation, reason, now);
        }
        if addrs.version < state.cluster_version {
            let (knows, version) = (addrs.version, state.cluster_version);
            let reason = format!("its program knows version {knows}, but the cluster uses version {version}");
            return self.decline(node, incarnation, reason, now);
        }
        if state.nodes.len() >= MAX_NODES && !state.nodes.contains_key(&node) {
            let reason = self.make_room(&state, now);
            return self.decline(node, incarnation, reason, now);
        }
        if let Some(record) = state.nodes.get(&node) {
            let known = record.incarnation == incarnation && record.addrs == addrs && record.max_memory == max_memory;
            if record.past.contains(&incarnation) || known {
                return;
            }
            let old = record.incarnation;
            let recent = |at: MonoTime| now.mono.since(at) < self.config.timing.heartbeat_timeout;
            let answers = self
                .heard
                .get(&node)
                .is_some_and(|heard| heard.iter().any(|h| h.process.incarnation == old && !h.ended && recent(h.at)));
            let connected =
                self.peers.get(&node).is_some_and(|p| p.process.incarnation == old && p.live_since.is_some());
            if old != incarnation && (answers || connected) {
                self.control(node, &Control::RegisterRefused { refused: incarnation, by: old });
                return;
            }
        }
        // A late message of another incarnation would fence its successor.
        let connected = self.peers.get(&node).is_some_and(|p| p.process.incarnation == incarnation);
        if !connected && node != self.config.node {
            return;
        }
        self.replicas.meta_command(
            MetaCommand::Register { node, incarnation, addrs, max_memory }.encode().into(),
            &mut self.out,
        );
    }

    fn decline(&mut self, node: NodeId, refused: Incarnation, reason: String, now: Now) {
        if self.last_decline.is_none_or(|t| now.mono.since(t) >= LOG_DECLINED_EVERY) {
            self.last_decline = Some(now.mono);
            tracing::warn!("node {node} cannot be registered: {reason}");
        }
        self.control(node, &Control::RegisterDeclined { refused, reason });
    }

    pub(super) fn set_draining(&mut self, node: NodeId, incarnation: Incarnation, draining: bool) {
        let Some(record) = self.state.as_ref().and_then(|s| s.nodes.get(&node)) else { return };
        if self.leads_meta() && record.incarnation == incarnation && record.draining != draining {
            self.replicas
                .meta_command(MetaCommand::SetDraining { node, incarnation, draining }.encode().into(), &mut self.out);
        }
    }

    /// The meta group's leader proposes it. Other nodes `pass_on` an operator's request.
    pub(super) fn finalize(&mut self, version: u32, pass_on: bool) {
        if self.leads_meta() {
            self.replicas.meta_command(MetaCommand::Finalize { version }.encode().into(), &mut self.out);
        } else if pass_on {
            self.control_to_all(&Control::Finalize { version });
        }
    }

    /// Gives new ids to replicas that lost a part of their logs.
    fn replace(&mut self, node: NodeId, incarnation: Incarnation, replicas: Vec<ReplicaId>) {
        let due = self.state.as_ref().is_some_and(|s| s.gives(node, incarnation, &replicas));
        if due && self.leads_meta() {
            self.replicas
                .meta_command(MetaCommand::Replace { node, incarnation, replicas }.encode().into(), &mut self.out);
        }
    }

    /// Whether the table has the present incarnation, addresses and memory.
    pub(super) fn is_registered(&self) -> bool {
        let me = self.state.as_ref().and_then(|state| state.nodes.get(&self.config.node));
        me.is_some_and(|r| {
            let max_memory = self.config.memory.max_memory;
            r.incarnation == self.config.incarnation && r.addrs == self.config.addrs && r.max_memory == max_memory
        })
    }

    /// Repeats requests to the meta group's leader until the table shows them, and asks for unknown leaders.
    pub(super) fn ask(&mut self, now: Now) {
        let Some(state) = self.state.clone() else {
            self.bootstrap.set_only_listens(now.mono.since(self.started) < self.config.timing.listen_first);
            let (sends, decision) = self.bootstrap.tick(now.wall);
            self.control_all(sends);
            if let Some(d) = decision {
                self.decided(d, now);
            }
            if let Some(refusal) = self.bootstrap.take_lasting_refusal() {
                self.out.notes.push(Note::Misfit(refusal));
            }
            self.view_stale = true;
            self.repeat_recovery();
            return;
        };
        self.repeat_recovery();
        let me = state.nodes.get(&self.config.node);
        let max_memory = self.config.memory.max_memory;
        let registered = self.is_registered();
        let fenced = state.is_fenced(self.config.node, self.config.incarnation);
        if !registered && !fenced {
            let addrs = self.config.addrs.clone();
            if me.is_some_and(|r| r.incarnation == self.config.incarnation) && self.leads_meta() {
                let (node, incarnation) = (self.config.node, self.config.incarnation);
                let command = MetaCommand::Register { node, incarnation, addrs, max_memory };
                self.replicas.meta_command(command.encode().into(), &mut self.out);
            } else {
                self.control_to_all(&Control::Register { addrs, max_memory });
            }
        }
        // This also cancels an earlier stop of the same incarnation.
        let draining = self.draining;
        if me.is_some_and(|r| r.incarnation == self.config.incarnation && r.draining != draining) {
            self.set_draining(self.config.node, self.config.incarnation, draining);
            self.control_to_all(&Control::SetDraining { draining });
        }
        let retired = self.replicas.retired(&state);
        if !retired.is_empty() {
            self.control_to_all(&Control::Replace { replicas: retired.clone() });
            self.replace(self.config.node, self.config.incarnation, retired);
        }
        self.ask_for_leaders();
    }

    pub(super) fn control_to_all(&mut self, c: &Control) {
        let frame = encode_control(c);
        for to in self.peers.keys() {
            self.out.sends.push(Send { to: *to, channel: Channel::Urgent, frame: frame.clone() });
        }
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.state.as_ref().map_or(Epoch(0), |s| s.epoch)
    }

    /// 0 while this node waits for an up to date table.
    pub(super) fn announced_epoch(&self) -> Epoch {
        if self.replicas.waits_for_table() { Epoch(0) } else { self.epoch() }
    }
}
