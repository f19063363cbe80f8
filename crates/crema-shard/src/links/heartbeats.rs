//! Heartbeats between nodes. A node *watches* the nodes that it depends on. Other pairs *rest*, and exchange few
//! heartbeats. See `docs/design/partial-failures.md`.
//!
//! ```text
//!   rests --a common group, a request, another epoch, a gap, or a late heartbeat--> watched --silence--> lost
//! ```

use super::Links;
use super::paths::Path;
use crate::effect::Send;
use crate::limits::WHOLE_SHARE;
use crate::message::{Channel, Control, Gaps, Health, Relayed, encode_control, encode_relayed};
use bytes::Bytes;
use crema_core::{Epoch, Incarnation, MonoTime, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// The share in a heartbeat whose sender does not watch the receiver. Programs that watch all nodes read it as
/// [`WHOLE_SHARE`], so it needs no cluster version.
const RESTING_SHARE: u8 = u8::MAX;
/// Between two heartbeats of a pair that rests. With a longer one, a broken link could stop commands for three seconds.
const REST: Duration = Duration::from_millis(1500);
/// A node is watched for so long after the last reason. A gateway repeats an open request earlier.
const WATCH: Duration = Duration::from_secs(2);

/// Whether this node and a peer watch each other.
pub(super) struct Attention {
    last_reason: MonoTime,
    /// What the last heartbeat to the peer has said, and when it left.
    watches: bool,
    sent: MonoTime,
    /// The same for the last heartbeat from the peer.
    peer_watches: bool,
    arrived: MonoTime,
}

impl Attention {
    pub(super) fn new(now: MonoTime) -> Attention {
        Attention { last_reason: now, watches: true, sent: now, peer_watches: true, arrived: now }
    }

    fn watch(&mut self, now: MonoTime) {
        self.last_reason = now;
    }
}

/// What heartbeats say about their sender.
#[derive(Clone, Copy)]
pub(crate) struct Own {
    /// Of its table.
    pub(crate) epoch: Epoch,
    /// The usable part of its memory.
    pub(crate) share: u8,
    /// How long its disk has lately waited. `None` while the cluster knows no health reports and relayed frames.
    pub(crate) disk_wait: Option<Duration>,
}

impl Links {
    /// This node depends on the peer.
    pub(crate) fn watch(&mut self, node: NodeId, now: MonoTime) {
        self.peers.get_mut(&node).into_iter().for_each(|peer| peer.attention.watch(now));
    }

    /// Returns the peers that are no longer live.
    pub(crate) fn check_heartbeats(
        &mut self,
        is_fenced: impl Fn(NodeId, Incarnation) -> bool,
        now: MonoTime,
    ) -> Vec<NodeId> {
        // A resting peer counts as heard, so its silence begins when this node watches it.
        let resting = self.peers.iter().filter(|(_, peer)| !peer.attention.watches && peer.live_since.is_some());
        for (node, process) in Vec::from_iter(resting.map(|(node, peer)| (*node, peer.process))) {
            if !is_fenced(node, process.incarnation) {
                self.record_contact(node, Path { process, relay: None }, now);
            }
        }
        let silent =
            self.peers.iter_mut().filter(|(_, peer)| now.since(peer.last_heard) >= self.timing.heartbeat_timeout);
        silent.filter_map(|(node, peer)| peer.live_since.take().map(|_| *node)).collect()
    }

    /// The nodes of which anything is known. Choose their paths before [`Links::send_heartbeats`].
    pub(crate) fn known_nodes(&mut self, now: MonoTime) -> BTreeSet<NodeId> {
        BTreeSet::from_iter(self.paths.forget_old(now))
    }

    /// Sends the heartbeats that are due, with a health report while something is wrong.
    pub(crate) fn send_heartbeats(&mut self, nodes: &BTreeSet<NodeId>, own: Own, now: MonoTime) {
        self.is_only_relay = self.paths.is_only_relay(now);
        let (mut report, mut has_gaps, may_relay) = (None, self.paths.has_reported_gaps(), own.disk_wait.is_some());
        if let Some(wait) = own.disk_wait {
            let disk_wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
            let health = Health { gaps: self.paths.gaps(nodes.iter().copied(), now), disk_wait_ms };
            has_gaps |= !health.gaps.missed.is_empty();
            let is_well = health == Health::default();
            // One report says that the trouble is over.
            if !std::mem::replace(&mut self.was_well, is_well) || !is_well {
                report = Some(encode_control(&Control::Health(health)));
            }
        }

        let watches_all = has_gaps || !may_relay || own.share < WHOLE_SHARE || own.epoch == Epoch(0);
        for &node in nodes {
            let relay = self.paths.probe(node, now).filter(|_| may_relay);
            let heartbeat = self.next_heartbeat_to(node, own, watches_all || relay.is_some(), now);
            let header = Relayed { from: self.this, sender: self.process, to: node, receiver: None };
            for frame in heartbeat.iter().chain(&report) {
                let direct = self.paths.connection(node).map(|_| (node, frame.clone()));
                let relayed = relay.map(|relay| (relay, encode_relayed(&header, frame)));
                let sends = direct.into_iter().chain(relayed);
                self.routed.extend(sends.map(|(to, frame)| Send { to, channel: Channel::Urgent, frame }));
            }
        }
    }

    /// `None` while the pair rests.
    fn next_heartbeat_to(
        &mut self,
        node: NodeId,
        Own { epoch, share, .. }: Own,
        must_watch: bool,
        now: MonoTime,
    ) -> Option<Bytes> {
        let heartbeat = |share| encode_control(&Control::Heartbeat { epoch, share });
        let Some(peer) = self.peers.get_mut(&node) else { return Some(heartbeat(share)) };
        let (attention, is_live) = (&mut peer.attention, peer.live_since.is_some());
        let pause = if attention.peer_watches { Duration::ZERO } else { REST };
        let is_late = now.since(attention.arrived) >= pause + self.timing.heartbeat_timeout / 2;
        if must_watch || is_late || !is_live || peer.epoch != epoch || self.partners.contains(&node) {
            attention.watch(now);
        }
        // Only a node that answers may begin to rest. Otherwise its silence so far would be forgotten.
        let is_silent = now.since(peer.last_heard) >= 2 * self.timing.heartbeat;
        let watches = now.since(attention.last_reason) < WATCH || attention.watches && is_silent;
        let has_watched = std::mem::replace(&mut attention.watches, watches);
        let is_due = watches || has_watched || attention.peer_watches || now.since(attention.sent) >= REST;
        if is_due {
            attention.sent = now;
        }
        is_due.then(|| heartbeat(if watches { share } else { RESTING_SHARE }))
    }

    /// Returns the sender's share of memory, unless another incarnation is the peer.
    pub(crate) fn take_heartbeat(
        &mut self,
        (from, incarnation): (NodeId, Incarnation),
        epoch: Epoch,
        share: u8,
        now: MonoTime,
    ) -> Option<u8> {
        let peer = self.peers.get_mut(&from).filter(|peer| peer.process.incarnation == incarnation)?;
        peer.epoch = epoch;
        (peer.attention.peer_watches, peer.attention.arrived) = (share != RESTING_SHARE, now);
        Some(share.clamp(1, WHOLE_SHARE))
    }

    pub(crate) fn take_gaps(&mut self, from: NodeId, gaps: Gaps, now: MonoTime) {
        self.paths.reported(from, gaps, now);
    }
}
