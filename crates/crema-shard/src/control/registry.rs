//! A node's record in the table, and the table's way to the nodes.

use super::NewTable;
use super::placing::Placing;
use crate::cluster::table::{MetaCommand, MetaState};
use crate::context::{Context, ControlContext};
use crate::effect::Note;
use crate::limits::MAX_NODES;
use crate::message::{Control, NodeAddrs};
use crema_core::{Incarnation, MonoTime, NodeId, Now, ReplicaId, ShardId};
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

/// Period of reports that the node id is in use.
const NOTE_EVERY: Duration = Duration::from_secs(1);
/// Period of log messages about nodes that cannot register.
const LOG_DECLINED_EVERY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Registry {
    last_id_note: Option<MonoTime>,
    /// Why the meta group's leader does not register this node.
    declined: Option<String>,
    /// When this node last logged that it does not register a node.
    last_decline: Option<MonoTime>,
}

impl Registry {
    // ---- as the meta group's leader ------------------------------------------------------------------------------

    pub(super) fn register(
        &mut self,
        cx: &mut ControlContext<'_>,
        placing: &mut Placing,
        (node, incarnation): (NodeId, Incarnation),
        addrs: NodeAddrs,
        max_memory: u64,
        now: Now,
    ) {
        if !cx.leads_meta() {
            return;
        }
        let Some(state) = cx.state.clone() else { return };
        // Apply would ignore them, and the node would repeat its request for ever.
        if let Err(reason) = addrs.check() {
            return self.decline(cx, node, incarnation, reason, now);
        }
        if addrs.version < state.cluster_version {
            let (knows, version) = (addrs.version, state.cluster_version);
            let reason = format!("its program knows version {knows}, but the cluster uses version {version}");
            return self.decline(cx, node, incarnation, reason, now);
        }
        if state.nodes.len() >= MAX_NODES && !state.nodes.contains_key(&node) {
            let reason = placing.make_room(cx, &state, now);
            return self.decline(cx, node, incarnation, reason, now);
        }
        if let Some(record) = state.nodes.get(&node) {
            let known = record.incarnation == incarnation && record.addrs == addrs && record.max_memory == max_memory;
            if record.past.contains(&incarnation) || known {
                return;
            }
            let old = record.incarnation;
            let recent = |at: MonoTime| now.mono.since(at) < cx.config.timing.heartbeat_timeout;
            let answers = cx.links.heard(node).iter().any(|h| h.process.incarnation == old && !h.ended && recent(h.at));
            let connected = cx.links.peer(node).is_some_and(|p| p.process.incarnation == old && p.live_since.is_some());
            if old != incarnation && (answers || connected) {
                cx.control(node, &Control::RegisterRefused { refused: incarnation, by: old });
                return;
            }
        }
        // A late message of another incarnation would fence its successor.
        let connected = cx.links.peer(node).is_some_and(|p| p.process.incarnation == incarnation);
        if !connected && node != cx.config.node {
            return;
        }
        cx.propose(&MetaCommand::Register { node, incarnation, addrs, max_memory });
    }

    fn decline(&mut self, cx: &mut ControlContext<'_>, node: NodeId, refused: Incarnation, reason: String, now: Now) {
        if self.last_decline.is_none_or(|t| now.mono.since(t) >= LOG_DECLINED_EVERY) {
            self.last_decline = Some(now.mono);
            tracing::warn!("node {node} cannot be registered: {reason}");
        }
        cx.control(node, &Control::RegisterDeclined { refused, reason });
    }

    // ---- as the node that registers ------------------------------------------------------------------------------

    pub(super) fn id_in_use(&mut self, cx: &mut ControlContext<'_>, by: Incarnation, now: Now) {
        if self.last_id_note.is_none_or(|at| now.mono.since(at) >= NOTE_EVERY) {
            self.last_id_note = Some(now.mono);
            cx.notes().push(Note::IdInUse { by });
        }
    }

    pub(super) fn declined(&mut self, cx: &mut ControlContext<'_>, by: NodeId, reason: String) {
        if self.declined.as_ref() != Some(&reason) {
            tracing::warn!("node {by} does not register this node: {reason}");
            self.declined = Some(reason);
            cx.mark_view_stale();
        }
    }

    /// Why the meta group's leader did not register this node.
    pub(crate) fn last_refusal(&self) -> Option<&str> {
        self.declined.as_deref()
    }
}

/// Repeats this node's requests until the table shows them.
pub(super) fn repeat_requests(cx: &mut ControlContext<'_>) {
    let Some(state) = cx.state.clone() else { return };
    let (node, incarnation, draining) = (cx.config.node, cx.config.incarnation, cx.draining);
    let record = state.nodes.get(&node).filter(|record| record.incarnation == incarnation);
    if !cx.is_registered() && !state.is_fenced(node, incarnation) {
        let (addrs, max_memory) = (cx.config.addrs.clone(), cx.config.memory.max_memory);
        match record.is_some() && cx.leads_meta() {
            true => cx.propose(&MetaCommand::Register { node, incarnation, addrs, max_memory }),
            false => cx.control_to_all(&Control::Register { addrs, max_memory }),
        }
    }
    // This also cancels an earlier stop of the same incarnation.
    if record.is_some_and(|record| record.draining != draining) {
        set_draining(cx, node, incarnation, draining);
        cx.control_to_all(&Control::SetDraining { draining });
    }
    let retired = cx.replicas.retired(&state);
    if !retired.is_empty() {
        cx.control_to_all(&Control::Replace { replicas: retired.clone() });
        replace(cx, node, incarnation, retired);
    }
}

pub(super) fn set_draining(cx: &mut ControlContext<'_>, node: NodeId, incarnation: Incarnation, draining: bool) {
    let Some(record) = cx.state.as_ref().and_then(|s| s.nodes.get(&node)) else { return };
    if cx.leads_meta() && record.incarnation == incarnation && record.draining != draining {
        cx.propose(&MetaCommand::SetDraining { node, incarnation, draining });
    }
}

/// The meta group's leader proposes it. Other nodes `pass_on` an operator's request.
pub(crate) fn finalize(cx: &mut ControlContext<'_>, version: u32, pass_on: bool) {
    if cx.leads_meta() {
        cx.propose(&MetaCommand::Finalize { version });
    } else if pass_on {
        cx.control_to_all(&Control::Finalize { version });
    }
}

/// Gives new ids to replicas that lost a part of their logs.
pub(super) fn replace(cx: &mut ControlContext<'_>, node: NodeId, incarnation: Incarnation, replicas: Vec<ReplicaId>) {
    let due = cx.state.as_ref().is_some_and(|s| s.gives(node, incarnation, &replicas));
    if due && cx.leads_meta() {
        cx.propose(&MetaCommand::Replace { node, incarnation, replicas });
    }
}

/// Sends a newer table to a peer without a replica of the meta group.
pub(crate) fn push_placement(cx: &mut ControlContext<'_>, to: NodeId) {
    let (Some(state), true) = (&cx.state, cx.leads_meta()) else { return };
    let Some(peer) = cx.links.peer(to) else { return };
    // A learner does not know the table yet.
    if peer.epoch < state.epoch && !votes_in_meta(cx, to) {
        let c = Control::Placement { state: state.encode() };
        cx.control(to, &c);
    }
}

/// By this node's replica of the meta group.
pub(super) fn votes_in_meta(cx: &Context, peer: NodeId) -> bool {
    let (Some(meta), Some(known)) = (cx.replicas.get(ShardId::META), cx.links.peer(peer)) else { return false };
    meta.members().voting().any(|voter| (voter.node, voter.incarnation) == (peer, known.process.incarnation))
}

/// `fresh`: from the meta group's leader.
pub(super) fn take_placement(cx: &mut ControlContext<'_>, from: NodeId, bytes: &[u8], fresh: bool) -> Option<NewTable> {
    let mine = &cx.state.clone()?;
    let state = MetaState::decode(bytes).ok()?;
    if state.uuid != mine.uuid {
        // A node that was started by mistake must not stop a cluster that works.
        let weight = |table: &MetaState| (table.nodes.len(), Reverse(table.created_at));
        if weight(mine) <= weight(&state) {
            let (name, own, other) = (&state.cluster, mine.uuid, state.uuid);
            cx.notes().push(Note::Misfit(format!(
                "cluster {own} and cluster {other} share the name {name:?}. If this node replaces a lost one, it \
                     has created a cluster of its own: move its directory away, and start it with --join and --seeds. \
                     Otherwise give the clusters different names"
            )));
        } else {
            // The other node has to stop, and may not know our table.
            cx.control(from, &Control::Placement { state: mine.encode() });
        }
        return None;
    }
    let conflict = state.generation == mine.generation && state.recovery != mine.recovery;
    if conflict {
        let generation = state.generation;
        let note = format!("the cluster was recovered twice to generation {generation}: one of both has to go");
        cx.notes().push(Note::Misfit(note));
        return None;
    }
    let later = state.generation > mine.generation;
    // Even with a replica of the meta group: a removed member gets no messages.
    let newer = later || state.version() > mine.version();
    let awaited = fresh && cx.replicas.waits_for_table() && state.version() == mine.version();
    ((newer || awaited) && state.check().is_ok()).then(|| NewTable::of(Arc::new(state), fresh))
}
