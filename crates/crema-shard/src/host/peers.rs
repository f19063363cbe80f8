//! The other nodes: their connections and paths, and the frames that they send.
//!
//! ```text
//!   PeerUp, PeerDown, relayed frames --> Paths --> a Peer appears, changes its path, or disappears
//!   frame --for another node--> passed on
//!         --for this node-----> replicas, gateway, table
//! ```

use super::Host;
use super::heartbeats::Attention;
use crate::effect::Send;
use crate::limits::WHOLE_SHARE;
use crate::links::link::{Link, Received};
use crate::links::paths::Path;
use crate::message::{
    Channel, Control, KIND_ANSWERS, KIND_BACKUP, KIND_CHUNK, KIND_CHUNK_ACK, KIND_CONTROL, KIND_LOG, KIND_RAFT,
    KIND_REQUESTS, Relayed, decode_answers, decode_backup, decode_bulky_answer, decode_bulky_request, decode_chunk,
    decode_chunk_ack, decode_control, decode_envelopes, decode_relayed, decode_requests, encode_relayed,
};
use bytes::Bytes;
use crema_core::{CodecError, Epoch, Incarnation, MonoTime, NodeId, Now, Process, ShardId, Term};
use std::time::Duration;

/// How many processes of a node are remembered.
const PROCESSES_HEARD: usize = 4;

pub(super) struct Peer {
    pub(super) process: Process,
    /// The node that passes our frames on, if the direct path is broken.
    pub(super) relay: Option<NodeId>,
    pub(super) last_heard: MonoTime,
    pub(super) attention: Attention,
    pub(super) live_since: Option<MonoTime>,
    pub(super) epoch: Epoch,
    pub(super) link: Link,
}

/// A process that has sent something.
pub(super) struct Heard {
    pub(super) process: Process,
    /// When its last message arrived.
    pub(super) at: MonoTime,
    /// Whether its parent process has reported its end.
    pub(super) ended: bool,
}

impl Host {
    /// The connection to a node is open, or with `None` closed.
    pub(super) fn set_connection(&mut self, now: Now, node: NodeId, process: Option<Process>) {
        if node == self.config.node || process.is_some_and(|process| self.has_ended(node, process)) {
            return;
        }
        self.paths.set_connection(node, process, now.mono);
        match process {
            // The frames of an earlier connection are lost.
            Some(process) if self.peers.get(&node).is_none_or(|peer| peer.relay.is_none()) => {
                self.peer_up(now, node, Path { process, relay: None });
            }
            _ => self.choose_path(now, node),
        }
    }

    pub(super) fn choose_path(&mut self, now: Now, node: NodeId) {
        let chosen = self.paths.choose(node, now.mono).filter(|path| !self.has_ended(node, path.process));
        match (self.peers.get_mut(&node), chosen) {
            (Some(peer), Some(path)) if peer.process == path.process => {
                if std::mem::replace(&mut peer.relay, path.relay) != path.relay {
                    Channel::ALL.into_iter().for_each(|channel| self.frames_lost(now, node, channel));
                    self.view_stale = true;
                }
            }
            _ => {
                self.peer_down(now, node);
                chosen.into_iter().for_each(|path| self.peer_up(now, node, path));
            }
        }
    }

    fn peer_up(&mut self, now: Now, peer: NodeId, Path { process, relay }: Path) {
        self.next_link = self.next_link.wrapping_add(1);
        let link = Link::new(self.next_link);
        let (live_since, attention) = (Some(now.mono), Attention::new(now.mono));
        self.peers
            .insert(peer, Peer { process, relay, last_heard: now.mono, attention, live_since, epoch: Epoch(0), link });
        self.used_links.insert(peer);
        self.replicas.set_connected(peer, Some(process.incarnation), &mut self.out);
        if self.state.is_none() {
            let sends = self.bootstrap.peer_up(peer, process.incarnation);
            self.control_all(sends);
        }
        let epoch = self.announced_epoch();
        self.control(peer, &Control::Heartbeat { epoch, share: self.share });
        self.node_back(now, peer);
    }

    fn peer_down(&mut self, now: Now, peer: NodeId) {
        if self.peers.remove(&peer).is_none() {
            return;
        }
        // Parts of a message whose rest may never arrive.
        self.incoming.remove(&peer);
        self.rooms.remove(&peer);
        self.observing.reports.remove(&peer);
        self.bootstrap.peer_down(peer);
        self.replicas.set_connected(peer, None, &mut self.out);
        self.node_lost(now, peer);
    }

    /// No thread of the process runs any more. Of a process that sent nothing, nothing needs to be forgotten.
    pub(super) fn process_ended(&mut self, now: Now, node: NodeId, process: Process) {
        let heard = self.heard.get_mut(&node).and_then(|all| all.iter_mut().find(|h| h.process == process));
        let Some(heard) = heard.filter(|h| !h.ended) else { return };
        heard.ended = true;
        if self.paths.connection(node) == Some(process) {
            self.paths.set_connection(node, None, now.mono);
        }
        if self.peers.get(&node).is_some_and(|p| p.process == process) {
            self.peer_down(now, node);
        }
        self.replicas.process_ended(node, process, now, &mut self.out);
    }

    fn has_ended(&self, node: NodeId, process: Process) -> bool {
        self.heard.get(&node).is_some_and(|all| all.iter().any(|h| h.process == process && h.ended))
    }

    /// A node does not answer.
    pub(super) fn node_lost(&mut self, now: Now, node: NodeId) {
        self.replicas.node_down(node, &mut self.out);
        // If it is short of memory, it will report that again.
        self.replicas.set_share(node, WHOLE_SHARE);
        self.router.node_gone(node);
        self.gateway.peer_lost(node, now.mono);
        self.pubsub.node_lost(node, &mut self.out.completions);
        // Rounds at this node get no answer. Repeating the others costs little.
        self.expire_rounds(now, Duration::ZERO);
        self.retarget_all(now);
        self.view_stale = true;
    }

    /// Takes a frame from the connection of `peer`.
    pub(super) fn take_frame(
        &mut self,
        now: Now,
        peer: NodeId,
        process: Process,
        channel: Channel,
        frame: &Bytes,
    ) -> Result<(), CodecError> {
        let direct = Path { process, relay: None };
        if !self.record_contact(now, peer, direct) {
            return Ok(());
        }
        let Some((Relayed { from, sender, to, receiver }, inner)) = decode_relayed(frame)? else {
            return self.take_own_frame(now, peer, direct, channel, frame);
        };
        if to != self.config.node {
            if (from, sender) != (peer, process) {
                return Err(CodecError::Malformed);
            }
            if self.paths.connection(to).is_some() {
                self.observing.counters.frames_relayed += 1;
                self.routed.push(Send { to, channel, frame: frame.clone() });
            }
            return Ok(());
        }
        // Drops frames of an earlier process of the sender, and for another process of this node. For direct frames, the
        // shell does this.
        let is_later = |h: &Heard| h.process.incarnation == sender.incarnation && h.process.boot > sender.boot;
        let is_outdated = self.heard.get(&from).is_some_and(|all| all.iter().any(is_later));
        let is_for_us = receiver.is_none_or(|receiver| receiver == self.config.process());
        let path = Path { process: sender, relay: Some(peer) };
        if is_outdated || !is_for_us || !self.record_contact(now, from, path) {
            return Ok(());
        }
        if self.peers.get(&from).is_none_or(|known| known.relay.is_none()) {
            self.choose_path(now, from);
        }
        self.take_own_frame(now, from, path, channel, &inner)
    }

    fn take_own_frame(
        &mut self,
        now: Now,
        peer: NodeId,
        path: Path,
        channel: Channel,
        frame: &Bytes,
    ) -> Result<(), CodecError> {
        let (process, incarnation) = (path.process, path.process.incarnation);
        let (kind, body) = if channel == Channel::Data {
            self.used_links.insert(peer);
            match self.incoming.entry(peer).or_default().take(path, frame)? {
                Some(Received::Messages(kind, body)) => (kind, body),
                Some(Received::Bulky(KIND_REQUESTS, head, payload)) => {
                    self.serve(now, peer, process, decode_bulky_request(&head, payload)?);
                    return Ok(());
                }
                Some(Received::Bulky(_, head, payload)) => {
                    let (shard, id, answer) = decode_bulky_answer(&head, payload)?;
                    self.take_answer(now, peer, shard, id, answer);
                    return Ok(());
                }
                None => return Ok(()),
            }
        } else {
            (frame.first().copied().ok_or(CodecError::Malformed)?, frame.slice(1..))
        };
        match (channel, kind) {
            (Channel::Data, KIND_LOG) => {
                let envelopes = decode_envelopes(&body)?;
                self.replicas.step(peer, process, envelopes, now, &mut self.out);
            }
            (Channel::Urgent, KIND_RAFT) => {
                let envelopes = decode_envelopes(&body)?;
                self.replicas.step(peer, process, envelopes, now, &mut self.out);
            }
            (Channel::Urgent, KIND_CONTROL) => {
                let control = decode_control(&body)?;
                self.take_control(now, peer, incarnation, control);
            }
            (Channel::Snapshot, KIND_CHUNK) => {
                let chunk = decode_chunk(&body)?;
                self.replicas.take_chunk(peer, incarnation, &chunk, now, &mut self.out);
            }
            (Channel::Snapshot, KIND_CHUNK_ACK) => {
                let ack = decode_chunk_ack(&body)?;
                self.replicas.chunk_acked(peer, ack, now, &mut self.out);
            }
            (Channel::Snapshot, KIND_BACKUP) => self.take_backup_message(now, peer, decode_backup(&body)?),
            (Channel::Data, KIND_REQUESTS) => {
                for r in decode_requests(&body)? {
                    self.serve(now, peer, process, r);
                }
            }
            (Channel::Data, KIND_ANSWERS) => {
                for (shard, id, answer) in decode_answers(&body)? {
                    self.take_answer(now, peer, shard, id, answer);
                }
            }
            _ => return Err(CodecError::Malformed),
        }
        Ok(())
    }

    /// Returns whether the frames of this process count.
    pub(super) fn record_contact(&mut self, now: Now, node: NodeId, path: Path) -> bool {
        let process = path.process;
        if node == self.config.node || self.is_fenced(node, process.incarnation) || self.has_ended(node, process) {
            return false;
        }
        self.paths.heard(node, path, now.mono);
        let heard = self.heard.entry(node).or_default();
        match heard.iter_mut().find(|h| h.process == process) {
            Some(h) => h.at = now.mono,
            None => {
                if heard.len() >= PROCESSES_HEARD {
                    heard.remove(0);
                }
                heard.push(Heard { process, at: now.mono, ended: false });
            }
        }
        let Some(p) = self.peers.get_mut(&node).filter(|p| p.process == process) else { return true };
        p.last_heard = now.mono;
        if p.live_since.is_none() {
            p.live_since = Some(now.mono);
            self.node_back(now, node);
        }
        true
    }

    /// A node answers again: routes groups there if our replica follows it.
    fn node_back(&mut self, now: Now, node: NodeId) {
        self.pubsub.node_back(node);
        let incarnation = self.peers.get(&node).map(|p| p.process.incarnation);
        let follow: Vec<(ShardId, Term)> = self
            .replicas
            .iter()
            .filter(|r| r.leadership().leader == Some(node))
            // A new incarnation leads nothing that the earlier one led.
            .filter(|r| r.members().all().any(|v| v.node == node && Some(v.incarnation) == incarnation))
            .map(|r| (r.shard(), r.leadership().term))
            .collect();
        for (shard, term) in follow {
            self.router.learn(shard, Some(node), term);
        }
        self.retarget_all(now);
        self.view_stale = true;
    }

    /// Frames on the connection to a node were dropped, also those that it should pass on.
    pub(super) fn send_dropped(&mut self, now: Now, node: NodeId, channel: Channel) {
        let behind = self.peers.iter().filter(|(_, peer)| peer.relay == Some(node)).map(|(behind, _)| *behind);
        let direct = self.peers.get(&node).is_none_or(|peer| peer.relay.is_none()).then_some(node);
        for node in behind.chain(direct).collect::<Vec<NodeId>>() {
            self.frames_lost(now, node, channel);
        }
    }

    fn frames_lost(&mut self, now: Now, peer: NodeId, channel: Channel) {
        match channel {
            Channel::Urgent => self.replicas.unreachable(peer, &mut self.out),
            Channel::Data => {
                if let Some(p) = self.peers.get_mut(&peer) {
                    p.link.dropped();
                }
                self.replicas.unreachable(peer, &mut self.out);
                self.gateway.peer_lost(peer, now.mono);
                self.pubsub.node_lost(peer, &mut self.out.completions);
            }
            Channel::Snapshot => self.replicas.snapshot_interrupted(peer, &mut self.out),
        }
    }

    /// The last step of a poll: hands frames for nodes with a broken direct path to their relays.
    pub(super) fn route_sends(&mut self) {
        for send in &mut self.out.sends {
            let Some(&Peer { process, relay: Some(relay), .. }) = self.peers.get(&send.to) else { continue };
            let (from, sender) = (self.config.node, self.config.process());
            send.frame = encode_relayed(&Relayed { from, sender, to: send.to, receiver: Some(process) }, &send.frame);
            send.to = relay;
        }
        self.out.sends.append(&mut self.routed);
    }

    pub(super) fn is_live(&self, node: NodeId) -> bool {
        node == self.config.node || self.peers.get(&node).is_some_and(|p| p.live_since.is_some())
    }

    pub(super) fn is_usable(&self, node: NodeId, incarnation: Incarnation) -> bool {
        if node == self.config.node {
            return incarnation == self.config.incarnation;
        }
        self.peers.get(&node).is_some_and(|p| p.live_since.is_some() && p.process.incarnation == incarnation)
    }

    pub(super) fn is_fenced(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.state.as_ref().is_some_and(|s| s.is_fenced(node, incarnation))
    }
}
