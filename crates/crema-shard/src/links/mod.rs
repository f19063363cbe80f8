//! The other nodes: who is there, on which path, and what travels to and from them. It knows no shards or requests.
//!
//! ```text
//!   connections, arrivals, health reports --> Paths --> a Peer appears, changes its path, or disappears
//!   message --> the peer's Link --flush--> frames, directly or through a relay
//! ```
//!
//! A peer is *live* while its heartbeats arrive. Only live nodes get requests and leaderships.

mod heartbeats;
pub mod link;
pub mod paths;
#[cfg(test)]
mod tests;
mod traffic;

pub(crate) use heartbeats::Own;

use crate::effect::Send;
use crate::message::Relayed;
use crate::timing::Timing;
use crema_core::{Epoch, Incarnation, MonoTime, NodeId, Process};
use heartbeats::Attention;
use link::{Incoming, Link};
use paths::{Path, Paths};
use std::collections::{BTreeMap, BTreeSet};

/// How many processes of a node are remembered.
const PROCESSES_HEARD: usize = 4;

/// A node to which this one has a path.
pub(crate) struct Peer {
    pub(crate) process: Process,
    /// The node that passes our frames on, if the direct path is broken.
    pub(crate) relay: Option<NodeId>,
    pub(crate) live_since: Option<MonoTime>,
    /// Of its table.
    pub(crate) epoch: Epoch,
    last_heard: MonoTime,
    attention: Attention,
    link: Link,
}

/// A process that has sent something.
pub(crate) struct Heard {
    pub(crate) process: Process,
    /// When its last message arrived.
    pub(crate) at: MonoTime,
    /// Whether its parent process has reported its end.
    pub(crate) ended: bool,
}

/// What has become of the path to a node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PathChange {
    None,
    /// The same process has another relay, or none any more. Frames on the old path may be lost.
    Rerouted,
    /// The same path has a new connection. Call [`Links::add`].
    Reconnected(Path),
    /// Call [`Links::remove`], and then [`Links::add`] if there is a path.
    Replaced(Option<Path>),
}

/// What the arrival of a frame means.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    /// The frames of its process do not count.
    Ignored,
    Usual,
    /// Its node is live again.
    Back,
}

/// This node's ends of all links.
pub(crate) struct Links {
    this: NodeId,
    process: Process,
    timing: Timing,
    peers: BTreeMap<NodeId, Peer>,
    paths: Paths,
    /// The latest processes of each node. This detects duplicate node ids, and late messages of ended processes.
    heard: BTreeMap<NodeId, Vec<Heard>>,
    /// Since when this node could hear the others without interruption.
    listens_since: MonoTime,
    last_link: u32,
    incoming: BTreeMap<NodeId, Incoming>,
    /// The links that may have something to send, a report that is due, or another room. A poll looks only at these, so
    /// that its work does not grow with the cluster.
    used: BTreeSet<NodeId>,
    /// Frames that already have their path: heartbeats, and the frames of other nodes.
    routed: Vec<Send>,
    /// The nodes that have a group in common with this one.
    partners: BTreeSet<NodeId>,
    /// At the last heartbeat.
    is_only_relay: bool,
    /// Whether the last heartbeat needed no health report.
    was_well: bool,
}

impl Links {
    /// The ids of its links follow `unique`.
    pub(crate) fn new((this, process): (NodeId, Process), timing: Timing, unique: u32, now: MonoTime) -> Links {
        Links {
            this,
            process,
            timing,
            peers: BTreeMap::new(),
            paths: Paths::new(this, timing.heartbeat_timeout),
            heard: BTreeMap::new(),
            listens_since: now,
            last_link: unique,
            incoming: BTreeMap::new(),
            used: BTreeSet::new(),
            routed: Vec::new(),
            partners: BTreeSet::new(),
            is_only_relay: false,
            was_well: true,
        }
    }

    // ---- who is there ------------------------------------------------------------------------------------------

    pub(crate) fn peers(&self) -> &BTreeMap<NodeId, Peer> {
        &self.peers
    }

    pub(crate) fn peer(&self, node: NodeId) -> Option<&Peer> {
        self.peers.get(&node)
    }

    pub(crate) fn heard(&self, node: NodeId) -> &[Heard] {
        self.heard.get(&node).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        node == self.this || self.peers.get(&node).is_some_and(|p| p.live_since.is_some())
    }

    pub(crate) fn is_usable(&self, node: NodeId, incarnation: Incarnation) -> bool {
        if node == self.this {
            return incarnation == self.process.incarnation;
        }
        self.peers.get(&node).is_some_and(|p| p.live_since.is_some() && p.process.incarnation == incarnation)
    }

    fn has_ended(&self, node: NodeId, process: Process) -> bool {
        self.heard.get(&node).is_some_and(|all| all.iter().any(|h| h.process == process && h.ended))
    }

    /// When the node was last heard, or could first have been heard.
    pub(crate) fn last_contact(&self, node: NodeId, incarnation: Incarnation) -> MonoTime {
        let heard = self.heard.get(&node).into_iter().flatten().filter(|h| h.process.incarnation == incarnation);
        heard.map(|h| h.at).fold(self.listens_since, MonoTime::max)
    }

    /// Whether two other nodes reach each other only through this one.
    pub(crate) fn is_only_relay(&self) -> bool {
        self.is_only_relay
    }

    /// Other nodes had no chance to be heard until now.
    pub(crate) fn listen_from(&mut self, now: MonoTime) {
        self.listens_since = now;
    }

    /// Takes what a new table says about the nodes.
    pub(crate) fn set_nodes(&mut self, partners: BTreeSet<NodeId>, has_departed: impl Fn(NodeId) -> bool) {
        self.heard.retain(|node, _| !has_departed(*node));
        self.partners = partners;
    }

    // ---- paths -------------------------------------------------------------------------------------------------

    /// The connection to a node is open, or with `None` closed.
    pub(crate) fn set_connection(&mut self, node: NodeId, process: Option<Process>, now: MonoTime) -> PathChange {
        if node == self.this || process.is_some_and(|process| self.has_ended(node, process)) {
            return PathChange::None;
        }
        self.paths.set_connection(node, process, now);
        match process.filter(|_| self.is_direct(node)) {
            Some(process) => PathChange::Reconnected(Path { process, relay: None }),
            None => self.choose_path(node, now),
        }
    }

    /// Also true without a path.
    pub(crate) fn is_direct(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_none_or(|peer| peer.relay.is_none())
    }

    pub(crate) fn choose_path(&mut self, node: NodeId, now: MonoTime) -> PathChange {
        let chosen = self.paths.choose(node, now).filter(|path| !self.has_ended(node, path.process));
        match (self.peers.get_mut(&node), chosen) {
            (Some(peer), Some(path)) if peer.process == path.process => {
                let is_same = std::mem::replace(&mut peer.relay, path.relay) == path.relay;
                if is_same { PathChange::None } else { PathChange::Rerouted }
            }
            _ => PathChange::Replaced(chosen),
        }
    }

    /// The frames of an earlier connection are lost.
    pub(crate) fn add(&mut self, node: NodeId, Path { process, relay }: Path, now: MonoTime) {
        self.last_link = self.last_link.wrapping_add(1);
        let (link, attention) = (Link::new(self.last_link), Attention::new(now));
        self.peers.insert(
            node,
            Peer { process, relay, live_since: Some(now), epoch: Epoch(0), last_heard: now, attention, link },
        );
        self.used.insert(node);
    }

    /// Returns whether the node was a peer.
    pub(crate) fn remove(&mut self, node: NodeId) -> bool {
        let was_peer = self.peers.remove(&node).is_some();
        if was_peer {
            // Parts of a message whose rest may never arrive.
            self.incoming.remove(&node);
        }
        was_peer
    }

    /// No thread of the process runs any more. `None` if that is known, or if it has sent nothing: then nothing needs to
    /// be forgotten.
    pub(crate) fn process_ended(&mut self, node: NodeId, process: Process, now: MonoTime) -> Option<PathChange> {
        self.heard.get_mut(&node)?.iter_mut().find(|heard| heard.process == process && !heard.ended)?.ended = true;
        if self.paths.connection(node) == Some(process) {
            self.paths.set_connection(node, None, now);
        }
        let is_peer = self.peers.get(&node).is_some_and(|peer| peer.process == process);
        Some(if is_peer { PathChange::Replaced(None) } else { PathChange::None })
    }

    /// The peers whose frames use the connection to this node.
    pub(crate) fn reached_through(&self, node: NodeId) -> Vec<NodeId> {
        let behind = self.peers.iter().filter(|(_, peer)| peer.relay == Some(node)).map(|(behind, _)| *behind);
        behind.chain(self.is_direct(node).then_some(node)).collect()
    }

    // ---- arrivals ----------------------------------------------------------------------------------------------

    /// A frame has arrived from an incarnation that is not fenced.
    pub(crate) fn record_contact(&mut self, node: NodeId, path: Path, now: MonoTime) -> Contact {
        let process = path.process;
        if node == self.this || self.has_ended(node, process) {
            return Contact::Ignored;
        }
        self.paths.heard(node, path, now);
        let heard = self.heard.entry(node).or_default();
        match heard.iter_mut().find(|heard| heard.process == process) {
            Some(known) => known.at = now,
            None => {
                if heard.len() >= PROCESSES_HEARD {
                    heard.remove(0);
                }
                heard.push(Heard { process, at: now, ended: false });
            }
        }
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.process == process) else {
            return Contact::Usual;
        };
        peer.last_heard = now;
        if peer.live_since.is_some() {
            return Contact::Usual;
        }
        peer.live_since = Some(now);
        Contact::Back
    }

    /// Refuses relayed frames of an earlier process of the sender, and for another process of this node. For direct
    /// frames, the shell does this.
    pub(crate) fn accepts(&self, &Relayed { from, sender, receiver, .. }: &Relayed) -> bool {
        let is_later =
            |heard: &Heard| heard.process.incarnation == sender.incarnation && heard.process.boot > sender.boot;
        !self.heard(from).iter().any(is_later) && receiver.is_none_or(|receiver| receiver == self.process)
    }
}
