//! Heartbeats between nodes. A node *watches* the nodes that it depends on. Other pairs *rest*, and exchange few
//! heartbeats. See `docs/design/partial-failures.md`.
//!
//! ```text
//!   rests --a common group, a request, another epoch, a gap, or a late heartbeat--> watched --silence--> lost
//! ```

use super::Host;
use crate::cluster::table::MetaState;
use crate::effect::Send;
use crate::limits::WHOLE_SHARE;
use crate::links::paths::Path;
use crate::message::{Channel, Control, Health, Relayed, encode_control, encode_relayed};
use bytes::Bytes;
use crema_core::{Epoch, Incarnation, MonoTime, NodeId, Now};
use std::collections::BTreeSet;
use std::time::Duration;

/// The first cluster version whose nodes know health reports and relayed frames.
const HEALTH_VERSION: u32 = 9;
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

    /// This node depends on the peer.
    pub(super) fn watch(&mut self, now: MonoTime) {
        self.last_reason = now;
    }
}

/// The nodes that have a group in common with `this`.
pub(super) fn partners_of(this: NodeId, state: &MetaState) -> BTreeSet<NodeId> {
    let nodes = |group| state.replicas(group).iter().chain(state.leaving(group)).map(|replica| replica.node);
    state.groups().filter(|group| nodes(*group).any(|node| node == this)).flat_map(nodes).collect()
}

impl Host {
    /// A request can need each replica of its shard. Call this before the gateway's tick, which forgets idle flows.
    pub(super) fn watch_used_shards(&mut self, now: Now) {
        let Some(state) = &self.state else { return };
        for replica in self.gateway.waiting().into_iter().flat_map(|shard| state.replicas(shard)) {
            self.peers.get_mut(&replica.node).into_iter().for_each(|peer| peer.attention.watch(now.mono));
        }
    }

    pub(super) fn check_heartbeats(&mut self, now: Now) {
        // A resting peer counts as heard, so its silence begins when this node watches it.
        let resting = self.peers.iter().filter(|(_, peer)| !peer.attention.watches && peer.live_since.is_some());
        for (node, process) in Vec::from_iter(resting.map(|(node, peer)| (*node, peer.process))) {
            self.record_contact(now, node, Path { process, relay: None });
        }
        let timeout = self.config.timing.heartbeat_timeout;
        let mut lost = Vec::new();
        for (node, p) in &mut self.peers {
            if p.live_since.is_some() && now.mono.since(p.last_heard) >= timeout {
                p.live_since = None;
                lost.push(*node);
            }
        }
        for node in lost {
            self.node_lost(now, node);
        }
    }

    /// Sends the heartbeats that are due, with a health report while something is wrong, and chooses the paths.
    pub(super) fn send_heartbeats(&mut self, now: Now) {
        let mut nodes = BTreeSet::from_iter(self.paths.forget_old(now.mono));
        nodes.iter().for_each(|node| self.choose_path(now, *node));
        self.is_only_relay = self.paths.is_only_relay(now.mono);
        self.view_stale |= self.is_only_relay != self.view.is_only_relay;
        let (mut report, mut has_gaps) = (None, self.paths.has_reported_gaps());
        let state = self.state.as_ref().filter(|state| state.cluster_version >= HEALTH_VERSION);
        let may_relay = state.is_some();
        if let Some(state) = state {
            nodes.extend(state.nodes.keys().filter(|node| **node != self.config.node));
            let disk_wait_ms = u32::try_from(self.disks.recent_wait().as_millis()).unwrap_or(u32::MAX);
            let health = Health { gaps: self.paths.gaps(nodes.iter().copied(), now.mono), disk_wait_ms };
            has_gaps |= !health.gaps.missed.is_empty();
            let is_well = health == Health::default();
            // One report says that the trouble is over.
            if !std::mem::replace(&mut self.was_well, is_well) || !is_well {
                report = Some(encode_control(&Control::Health(health)));
            }
        }
        let watches_all = has_gaps || !may_relay || self.share < WHOLE_SHARE || self.announced_epoch() == Epoch(0);
        for node in nodes {
            let relay = self.paths.probe(node, now.mono).filter(|_| may_relay);
            let heartbeat = self.next_heartbeat_to(node, watches_all || relay.is_some(), now);
            let header = Relayed { from: self.config.node, sender: self.config.process(), to: node, receiver: None };
            for frame in heartbeat.iter().chain(&report) {
                let direct = self.paths.connection(node).map(|_| (node, frame.clone()));
                let relayed = relay.map(|relay| (relay, encode_relayed(&header, frame)));
                let sends = direct.into_iter().chain(relayed);
                self.routed.extend(sends.map(|(to, frame)| Send { to, channel: Channel::Urgent, frame }));
            }
        }
    }

    /// `None` while the pair rests.
    fn next_heartbeat_to(&mut self, node: NodeId, must_watch: bool, now: Now) -> Option<Bytes> {
        let (epoch, share) = (self.announced_epoch(), self.share);
        let heartbeat = |share| encode_control(&Control::Heartbeat { epoch, share });
        let Some(peer) = self.peers.get_mut(&node) else { return Some(heartbeat(share)) };
        let (attention, is_live) = (&mut peer.attention, peer.live_since.is_some());
        let pause = if attention.peer_watches { Duration::ZERO } else { REST };
        let is_late = now.mono.since(attention.arrived) >= pause + self.config.timing.heartbeat_timeout / 2;
        if must_watch || is_late || !is_live || peer.epoch != epoch || self.partners.contains(&node) {
            attention.watch(now.mono);
        }
        // Only a node that answers may begin to rest. Otherwise its silence so far would be forgotten.
        let is_silent = now.mono.since(peer.last_heard) >= 2 * self.config.timing.heartbeat;
        let watches = now.mono.since(attention.last_reason) < WATCH || attention.watches && is_silent;
        let has_watched = std::mem::replace(&mut attention.watches, watches);
        let is_due = watches || has_watched || attention.peer_watches || now.mono.since(attention.sent) >= REST;
        if is_due {
            attention.sent = now.mono;
        }
        is_due.then(|| heartbeat(if watches { share } else { RESTING_SHARE }))
    }

    pub(super) fn take_heartbeat(&mut self, now: Now, from: NodeId, incarnation: Incarnation, epoch: Epoch, share: u8) {
        if let Some(peer) = self.peers.get_mut(&from).filter(|peer| peer.process.incarnation == incarnation) {
            peer.epoch = epoch;
            (peer.attention.peer_watches, peer.attention.arrived) = (share != RESTING_SHARE, now.mono);
            self.replicas.set_share(from, share.clamp(1, WHOLE_SHARE));
        }
        self.push_placement(from);
    }

    pub(super) fn take_health(&mut self, now: Now, node: NodeId, health: Health) {
        let until = now.mono.after(self.config.timing.heartbeat_timeout);
        self.disks.reported(node, Duration::from_millis(health.disk_wait_ms.into()), until);
        self.paths.reported(node, health.gaps, now.mono);
    }
}
