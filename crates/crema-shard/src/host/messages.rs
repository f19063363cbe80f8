//! Requests that go to nodes and not to a shard, such as PUBLISH. See [`crate::pubsub`].

use super::Host;
use crate::group::ReadMode;
use crate::input::ShardRequest;
use crate::message::{Answer, Control, InterestStep, NodeRequest, Ticket};
use crate::pubsub;
use bytes::Bytes;
use crema_core::version::INTEREST_VERSION;
use crema_core::{NodeId, Now, Outcome, ShardId};

/// A poll handles no further messages after so many deliveries.
const MAX_DELIVERIES_PER_POLL: usize = 16 * 1024;

/// A request about messages.
#[derive(Debug)]
pub(super) enum Messages {
    OfClient(ShardRequest),
    OfNode(Ticket, Bytes),
}

impl Messages {
    fn bytes(&self) -> &[u8] {
        match self {
            Messages::OfClient(request) => &request.ops,
            Messages::OfNode(_, request) => request,
        }
    }
}

impl Host {
    /// A few messages can have many receivers, so further ones wait for the next poll.
    pub(super) fn take_messages(&mut self, now: Now, request: Messages) {
        let is_full = !self.delayed.is_empty() || self.out.deliveries.len() >= MAX_DELIVERIES_PER_POLL;
        if is_full && matches!(NodeRequest::decode(request.bytes()), Ok(NodeRequest::Publish { .. })) {
            self.delayed.push_back(request);
        } else {
            self.handle_messages(now, request);
        }
    }

    /// Lists of channels are lent by the clock.
    fn uses_interests(&self) -> bool {
        self.config.read_mode == ReadMode::Lease
            && self.state.as_ref().is_some_and(|state| state.cluster_version >= INTEREST_VERSION)
    }

    pub(super) fn keep_interests(&mut self, now: Now) {
        let may_ask = self.uses_interests();
        let nodes = self.peers.iter().filter(|(_, peer)| may_ask && peer.live_since.is_some()).map(|(node, _)| *node);
        self.pubsub.keep_interests(nodes, &self.config.timing, now.mono);
    }

    pub(super) fn take_interest(&mut self, from: NodeId, step: InterestStep, now: Now) {
        if self.uses_interests() {
            self.pubsub.take_interest(from, step, &self.config.timing, now.mono);
        }
    }

    pub(super) fn handle_delayed_messages(&mut self, now: Now) {
        while let Some(request) = self.pubsub.next_subscription() {
            self.submit_pubsub(now, request);
        }
        for (node, step) in self.pubsub.take_steps() {
            self.control(node, &Control::Interest(step));
        }
        while self.out.deliveries.len() < MAX_DELIVERIES_PER_POLL
            && let Some(request) = self.delayed.pop_front()
        {
            self.handle_messages(now, request);
        }
    }

    fn handle_messages(&mut self, now: Now, request: Messages) {
        match request {
            Messages::OfClient(request) => self.submit_pubsub(now, request),
            Messages::OfNode(ticket, request) => {
                let reply = match kills_scripts(&request) {
                    true => self.kill_scripts(),
                    false => self.pubsub.serve(&request, &mut self.out.deliveries),
                };
                self.out.host.answers.push((ShardId::NODES, ticket, Answer::Outcome(Outcome::Reply(reply))));
            }
        }
    }

    pub(super) fn submit_pubsub(&mut self, now: Now, request: ShardRequest) {
        if let Ok(NodeRequest::Change(change)) = NodeRequest::decode(&request.ops) {
            return self.begin_change(&request, change, now);
        }
        let killed = kills_scripts(&request.ops).then(|| self.kill_scripts());
        // A new process can take our connection before it has opened its own.
        let has_spoken =
            |node, process| self.heard.get(&node).is_some_and(|all| all.iter().any(|h| h.process == process));
        let peers = self.peers.iter().map(|(&node, peer)| pubsub::Peer {
            node,
            answers: peer.live_since.is_some() && has_spoken(node, peer.process),
        });
        let at = pubsub::At { now: now.mono, account: self.gateway.account(request.conn) };
        let (deliveries, completions) = (&mut self.out.deliveries, &mut self.out.completions);
        match killed {
            Some(own) => self.pubsub.ask_others(&request, &NodeRequest::KillScripts, own, at, peers, completions),
            None => self.pubsub.submit(request, at, peers, deliveries, completions),
        }
    }

    /// Follows the changes of all shards, if clients of this node need that.
    pub(super) fn feed_clients(&mut self, now: Now) {
        if self.state.is_none() {
            return;
        }
        let (deliveries, completions) = (&mut self.out.deliveries, &mut self.out.completions);
        let (tracker, shards) = (self.config.process().tracker(), (self.dispatcher.map(), &*self.lineage));
        for request in self.pubsub.feed(tracker, shards, now.mono, deliveries, completions) {
            self.gateway.submit(request, completions);
        }
    }
}

/// The request has no arguments, so longer ones need not be decoded.
fn kills_scripts(request: &[u8]) -> bool {
    request.len() == 1 && NodeRequest::decode(request) == Ok(NodeRequest::KillScripts)
}
