//! Connections between nodes, their faults, and gossip.

use super::options::Block;
use super::{BREAK_AFTER, Event, Input, Link, MS, S, World};
use crate::message::{Envelope, KIND_RAFT, KIND_RELAYED, encode_envelope};
use crate::{Channel, Input as HostInput};
use bytes::Bytes;
use crema_core::NodeId;
use crema_core::ShardLeaderInfo;

/// Bytes per peer that a heartbeat or vote may wait for: the largest window of [`crate::links::link`] and one part.
const URGENT_BEHIND: u64 = crate::links::link::MAX_LARGE_WINDOW + crate::links::link::PART_BYTES as u64;
const URGENT_WAIT: u64 = 50 * MS;

impl World {
    pub(super) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.contains_key(&(from, to))
    }

    pub(super) fn send(&mut self, from: NodeId, to: NodeId, number: u64, channel: Channel, frame: Bytes) {
        let fits =
            |b: &Block| b.from.is_none_or(|n| n == from) && b.to.is_none_or(|n| n == to) && b.has_kind_of(&frame);
        let c = &self.conditions;
        let vanishes = !self.options.relays && frame.first() == Some(&KIND_RELAYED)
            || self.is_cut(from, to)
            || self.blocks.iter().any(fits)
            || (c.lost > 0 && self.rng.permille(c.lost));
        let link = self.links.entry((from, to)).or_default();
        if vanishes || !link.up || link.number != number {
            return;
        }
        self.nodes.get_mut(&from).expect("nodes stay").sent_bytes += frame.len() as u64;
        let lag = c.lags.get(&(from, to)).copied().unwrap_or(0);
        let peers = self.nodes.len() as u64 - 1;
        let wire = match c.bandwidth {
            // Snapshots have their own connection.
            Some(rate) if channel != Channel::Snapshot => {
                let sender = self.nodes.get_mut(&from).expect("nodes stay");
                let waits = sender.wire_free_at.saturating_sub(self.now);
                if channel == Channel::Urgent && waits > URGENT_WAIT + peers * URGENT_BEHIND * S / rate {
                    let text = format!("an urgent frame from {from:?} waits {} ms behind payloads", waits / MS);
                    self.violations.push(text);
                }
                sender.wire_free_at = self.now + waits + frame.len() as u64 * S / rate;
                sender.wire_free_at - self.now
            }
            _ => 0,
        };
        let mut delay = lag + wire + self.rng.range(c.delay.0, c.delay.1);
        if c.spikes > 0 && self.rng.permille(c.spikes) {
            delay += self.rng.below(c.spike);
        }
        let overtakes = c.reordered > 0 && self.rng.permille(c.reordered);
        let last = &mut link.last_at[channel as usize];
        let at = if overtakes { self.now + delay } else { (self.now + delay).max(*last) };
        if !overtakes {
            *last = at;
        }
        let twice = (c.duplicated > 0 && self.rng.permille(c.duplicated)).then(|| at + self.rng.below(50 * MS));
        let process = link.process;
        let sender = self.identity(from);
        for at in [Some(at), twice].into_iter().flatten() {
            let frame = frame.clone();
            self.at(at, Event::Arrive { from, sender, to, process, number, channel, frame });
        }
    }

    pub(super) fn dial(&mut self, from: NodeId, to: NodeId, process: u64) {
        if self.nodes[&from].process != process
            || self.nodes[&from].host.is_none()
            || self.links.get(&(from, to)).is_some_and(|l| l.up)
        {
            return;
        }
        let answers = self.nodes[&to].host.is_some() && !self.paused(to) && !self.paused(from);
        if !answers || self.is_cut(from, to) || self.is_cut(to, from) {
            let again = self.now + self.rng.range(50, 250) * MS;
            self.at(again, Event::Dial { from, to, process });
            return;
        }
        self.next_number += 1;
        let number = self.next_number;
        let process = self.nodes[&to].process;
        self.links.insert((from, to), Link { up: true, number, process, last_at: [self.now; 3] });
        self.accepted.insert((from, self.nodes[&from].incarnation, to), number);
        self.trace.note(self.now, format!("{from:?} -> {to:?} connected"));
        self.input(from, Input::Up { peer: to, process: self.identity(to), number });
    }

    pub(super) fn break_link(&mut self, from: NodeId, to: NodeId, number: u64) {
        let Some(link) = self.links.get_mut(&(from, to)).filter(|l| l.up && l.number == number) else { return };
        link.up = false;
        self.trace.note(self.now, format!("{from:?} -> {to:?} disconnected"));
        // Frames in flight are lost, or arrive until the next connection is accepted.
        if self.rng.permille(500) {
            self.lost.insert(number);
        }
        self.input(from, HostInput::PeerDown { peer: to });
        let process = self.nodes[&from].process;
        let again = self.now + self.rng.range(1, 100) * MS;
        self.at(again, Event::Dial { from, to, process });
    }

    /// Breaks a connection. The sender opens a new one.
    pub fn reset(&mut self, from: NodeId, to: NodeId) {
        if let Some(number) = self.links.get(&(from, to)).filter(|l| l.up).map(|l| l.number) {
            self.break_link(from, to, number);
        }
    }

    pub(super) fn watch(&mut self, from: NodeId, to: NodeId) {
        let at = self.now + BREAK_AFTER + self.rng.range(1, 200) * MS;
        for (a, b) in [(from, to), (to, from)] {
            if let Some(number) = self.links.get(&(a, b)).filter(|l| l.up).map(|l| l.number) {
                self.at(at, Event::Watch { from: a, to: b, number });
            }
        }
    }

    /// Drops frames in one direction.
    pub fn cut_one_way(&mut self, from: NodeId, to: NodeId) {
        if from != to && !self.is_cut(from, to) {
            self.trace.note(self.now, format!("cut {from:?} -> {to:?}"));
            self.cut.insert((from, to), self.now);
            self.watch(from, to);
        }
    }

    /// Drops all frames between two nodes.
    pub fn cut(&mut self, a: NodeId, b: NodeId) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Cuts a node off from all others.
    pub fn isolate(&mut self, node: NodeId) {
        for other in self.ids() {
            self.cut(node, other);
        }
    }

    /// Ends all cuts.
    pub fn heal_cuts(&mut self) {
        if !self.cut.is_empty() {
            self.trace.note(self.now, "all cuts end".into());
        }
        self.cut.clear();
    }

    /// Ends the cut in one direction.
    pub fn heal_one_way(&mut self, from: NodeId, to: NodeId) {
        if self.cut.remove(&(from, to)).is_some() {
            self.trace.note(self.now, format!("cut {from:?} -> {to:?} ends"));
        }
    }

    pub(super) fn gossip_claim(&mut self, hint: ShardLeaderInfo) {
        let Some((from, to)) = self.conditions.gossip else { return };
        for node in self.ids().into_iter().filter(|n| *n != hint.leader) {
            let at = self.now + self.rng.range(from, to);
            let process = self.nodes[&hint.leader].process;
            self.at(at, Event::Hint { to: node, process, hint });
        }
    }

    /// Delivers a message of a group, as if `peer` had sent it.
    pub fn hear_envelope(&mut self, to: NodeId, peer: NodeId, envelope: &Envelope) {
        let (mut frame, process) = (vec![KIND_RAFT], self.identity(peer));
        encode_envelope(&mut frame, envelope);
        self.input(to, HostInput::Frame { peer, process, channel: Channel::Urgent, frame: frame.into() });
    }

    /// Sends `to` gossip about a leader, which may be false.
    pub fn gossip_hint(&mut self, to: NodeId, hint: ShardLeaderInfo) {
        self.trace.note(self.now, format!("{to:?} receives invented gossip: {hint:?}"));
        self.input(to, HostInput::LeaderHint(hint));
    }

    /// Sends `to` gossip that `node` is gone.
    pub fn gossip_gone(&mut self, to: NodeId, node: NodeId) {
        self.input(to, HostInput::NodeGone(node));
    }
}
