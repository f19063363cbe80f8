//! Messages into the links, and frames out of them.

use super::Links;
use super::link::{Incoming, Link, Message, Order, Received, Room};
use super::paths::Path;
use crate::effect::Send;
use crate::message::{Channel, Control, Relayed, encode_control, encode_relayed};
use bytes::Bytes;
use crema_core::{CodecError, MonoTime, NodeId, Process, ShardId};

impl Links {
    /// The link to a peer, for a message. The next [`Links::flush`] looks at it.
    pub(crate) fn link_to(&mut self, node: NodeId) -> Option<&mut Link> {
        let peer = self.peers.get_mut(&node)?;
        self.used.insert(node);
        Some(&mut peer.link)
    }

    /// The same, unless the node has another process by now.
    pub(crate) fn link_to_process(&mut self, node: NodeId, process: Process) -> Option<&mut Link> {
        self.peers.get(&node).filter(|peer| peer.process == process)?;
        self.link_to(node)
    }

    /// The same for a request. From now on, this node depends on the peer.
    pub(crate) fn link_for_request(&mut self, node: NodeId, now: MonoTime) -> Option<&mut Link> {
        self.watch(node, now);
        self.link_to(node)
    }

    /// For changes of the messages that wait. These need no flush.
    pub(crate) fn each_link(&mut self) -> impl Iterator<Item = &mut Link> {
        self.peers.values_mut().map(|peer| &mut peer.link)
    }

    /// Returns whether the node is a peer, and has room for the message.
    pub(crate) fn push(&mut self, node: NodeId, message: Message) -> bool {
        self.link_to(node).is_some_and(|link| link.push(message))
    }

    /// The room for requests and for answers on the links where it may have changed.
    pub(crate) fn rooms(&self) -> impl Iterator<Item = (NodeId, Room, Room)> {
        let used = self.used.iter().filter_map(|node| self.peers.get_key_value(node));
        used.map(|(node, peer)| (*node, peer.link.room(Order::Requests), peer.link.room(Order::Answers)))
    }

    /// The receiver, the shard, the id and the bytes of each message with a large payload that has not left.
    pub(crate) fn bulky(&self) -> impl Iterator<Item = (NodeId, ShardId, u64, usize)> {
        self.peers.iter().flat_map(|(node, peer)| peer.link.bulky().map(|(shard, id, bytes)| (*node, shard, id, bytes)))
    }

    /// Whether requests or answers may wait behind other bytes. Then a missing answer does not mean a loss.
    pub(crate) fn is_busy(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.link.is_busy())
            || self.incoming.get(&node).is_some_and(Incoming::is_busy)
    }

    /// Frames of [`Channel::Data`] to this peer were dropped.
    pub(crate) fn dropped(&mut self, node: NodeId) {
        self.peers.get_mut(&node).into_iter().for_each(|peer| peer.link.dropped());
    }

    /// The peer has taken the bytes of a link up to `taken`.
    pub(crate) fn credit(&mut self, node: NodeId, link: u32, taken: u64, now: MonoTime) {
        self.peers.get_mut(&node).into_iter().for_each(|peer| peer.link.credit(link, taken, now));
    }

    /// Takes a frame of [`Channel::Data`].
    pub(crate) fn take(&mut self, node: NodeId, path: Path, frame: &Bytes) -> Result<Option<Received>, CodecError> {
        self.used.insert(node);
        self.incoming.entry(node).or_default().take(path, frame)
    }

    /// Takes a frame between two other nodes. Returns whether it has a connection to the receiver.
    pub(crate) fn pass_on(&mut self, to: NodeId, channel: Channel, frame: &Bytes) -> bool {
        let is_connected = self.paths.connection(to).is_some();
        self.routed.extend(is_connected.then(|| Send { to, channel, frame: frame.clone() }));
        is_connected
    }

    pub(crate) fn tick(&mut self, now: MonoTime) {
        self.incoming.values_mut().for_each(Incoming::tick);
        self.peers.values_mut().for_each(|peer| peer.link.tick(now));
        // An answer can take room without reaching its link.
        self.used.extend(self.peers.keys());
    }

    /// The last step of a poll: adds the frames of the links. Frames for nodes with a broken direct path go to their relays.
    pub(crate) fn flush(&mut self, now: MonoTime, sends: &mut Vec<Send>) {
        self.used.retain(|node| {
            let Some(peer) = self.peers.get_mut(node) else { return false };
            if let Some((link, taken)) = self.incoming.get_mut(node).and_then(Incoming::report) {
                let frame = encode_control(&Control::Credit { link, taken });
                sends.push(Send { to: *node, channel: Channel::Urgent, frame });
            }
            // Sending makes room, which the next poll must see.
            let stays = !peer.link.is_empty();
            peer.link.send(*node, now, sends);
            stays
        });
        debug_assert!(self.peers.iter().all(|(node, peer)| self.used.contains(node) || peer.link.is_empty()));
        for send in sends.iter_mut() {
            let Some((process, relay)) = self.peers.get(&send.to).and_then(|peer| Some((peer.process, peer.relay?)))
            else {
                continue;
            };
            let header = Relayed { from: self.this, sender: self.process, to: send.to, receiver: Some(process) };
            (send.frame, send.to) = (encode_relayed(&header, &send.frame), relay);
        }
        sends.append(&mut self.routed);
    }
}
