//! Connects the two parts of the order of messages with the links, leaders and subscribers of this node.

use crate::context::Context;
use crate::effect::{ClientResult, Completion, Effects, Refusal};
use crate::input::ConnId;
use crate::links::Heard;
use crate::links::link::Room;
use crate::message::{Answer, Control, Kind, NO_SHARD, NodeRequest, Offer, Ticket};
use crate::pubsub::inbox::Inbox;
use crate::pubsub::new_subscribers::{Lag, NewSubscribers};
use crate::pubsub::partition::{Partition, Reach, can_serve};
use crate::pubsub::sender::{Publisher, REPORT_TIME, Receiver, SILENT_AFTER, Sender};
use crate::pubsub::silence::Silence;
use crate::pubsub::succession::Succession;
use crate::pubsub::{MAX_DELIVERIES_PER_POLL, PubSub};
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::version::LOST_MESSAGE_VERSION;
use crema_core::{MonoTime, NodeId, Now, Outcome, Reply};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const RENEWAL: std::time::Duration = std::time::Duration::from_millis(250);

/// The messages on their way from and to this node.
#[derive(Default)]
pub(super) struct Channels {
    pub(super) sender: Sender,
    inbox: Inbox,
    silence: Silence,
    succession: Succession,
    partition: Partition,
    new_subscribers: NewSubscribers,
    /// They wait until the sender has room, and this process [is known](is_known_to_all). Those of clients also wait while
    /// it [is cut off](is_cut_off).
    waiting: VecDeque<(Publisher, Bytes)>,
    /// When a message last left that queue, and when its deadlines last moved.
    offered_at: MonoTime,
    renewed_at: MonoTime,
}

impl Channels {
    /// Takes an encoded [`NodeRequest::Publish`].
    pub(super) fn publish(&mut self, publisher: Publisher, request: Bytes) {
        self.waiting.push_back((publisher, request));
    }

    fn lag(&self, now: MonoTime) -> Lag {
        match () {
            () if planted(Mutant::OldMessagesForNewSubscriber) => Lag::None,
            () if self.new_subscribers.catches_up() && self.inbox.is_overdue(now) => Lag::CatchesUp,
            () => self.silence.lag(|_| true, now),
        }
    }

    /// Returns whether the client may subscribe now.
    pub(super) fn admit_subscriber<'a>(&mut self, conn: ConnId, new: impl Iterator<Item = &'a [u8]>, now: Now) -> bool {
        self.new_subscribers.admit(conn, new, self.lag(now.mono), now.mono)
    }

    pub(super) fn holds_subscribers(&mut self, now: MonoTime) -> bool {
        self.new_subscribers.follow(self.lag(now), now)
    }

    fn offer(&mut self, cx: &Context, pubsub: &mut PubSub, publisher: Publisher, request: &[u8], now: Now) {
        let leader =
            if let Publisher::Leader(message) = publisher { Some((message.shard, message.term)) } else { None };
        let is_lost = match publisher {
            Publisher::Client(..) => false,
            Publisher::Gone(deadline) => deadline <= now.mono,
            Publisher::Leader(message) => message.is_lost,
        };
        let empty =
            Offer { is_alone: false, is_lost, sent: now.wall, leader, kind: Kind::Channel, channel: b"", payload: b"" };
        let Ok(NodeRequest::Publish { kind, channel, payload }) = NodeRequest::decode(request) else {
            // No node logs such a message. Its publisher must still go on.
            return self.sender.publish(publisher, empty, &[]);
        };
        let has_own = pubsub.subscribers(kind, channel) > 0;
        let may_subscribe = pubsub.may_subscribe(channel, now.mono);
        let gets_it =
            |Receiver { node, .. }: &Receiver| if *node == cx.config.node { has_own } else { may_subscribe(node) };
        let receivers = Vec::from_iter(all_nodes(cx).filter(|receiver| kind == Kind::Pattern || gets_it(receiver)));
        let payload = if is_lost { b"" } else { payload };
        self.sender.publish(publisher, Offer { kind, channel, payload, ..empty }, &receivers);
    }

    /// Takes a request of a sender. Returns `false` for any other request.
    pub(super) fn serve(
        &mut self,
        cx: &mut Context,
        pubsub: &PubSub,
        ticket: Ticket,
        request: &Bytes,
        now: Now,
    ) -> bool {
        let reply = match NodeRequest::decode(request) {
            Ok(NodeRequest::Offer(offer @ Offer { kind: Kind::Pattern, .. })) => {
                pubsub.report_loss(None, &mut cx.out.deliveries);
                self.inbox.offer(ticket, (offer, request), 0, now.mono, now)
            }
            Ok(NodeRequest::Offer(offer)) => {
                let open_until = self.silence.lags_since(ticket.origin, now.mono).unwrap_or(now.mono);
                self.inbox.offer(
                    ticket,
                    (offer, request),
                    pubsub.subscribers(offer.kind, offer.channel),
                    open_until,
                    now,
                )
            }
            Ok(NodeRequest::Stamp { last, stamp }) => self.inbox.stamp(ticket, last, stamp, now.mono),
            _ => return false,
        };
        reply.into_iter().for_each(|reply| answer(&mut cx.out, ticket, reply));
        if self.inbox.take_gap() {
            pubsub.report_loss(None, &mut cx.out.deliveries);
        }
        self.deliver(cx, pubsub, now);
        true
    }

    /// Delivers the messages whose turn has come.
    pub(super) fn deliver(&mut self, cx: &mut Context, pubsub: &PubSub, now: Now) {
        while cx.out.deliveries.len() < MAX_DELIVERIES_PER_POLL {
            let Some(due) = self.inbox.next(|shard| cx.leaders.claim(shard).term, now.mono) else { return };
            let Ok(NodeRequest::Offer(Offer { kind, channel, payload, .. })) = NodeRequest::decode(&due.request) else {
                continue;
            };
            let (mut subscribers, first) = (0, cx.out.deliveries.len());
            match due.is_missed {
                true => pubsub.report_loss(Some((kind, channel)), &mut cx.out.deliveries),
                false => subscribers = pubsub.deliver(kind, channel, payload, &mut cx.out.deliveries),
            }
            if self.new_subscribers.catches_up() || self.silence.lags_since(due.sender, now.mono).is_some() {
                self.new_subscribers.disconnect_newer(due.open_until, &mut cx.out.deliveries[first..]);
            }
            self.inbox
                .delivered(&due, subscribers)
                .into_iter()
                .for_each(|(ticket, reply)| answer(&mut cx.out, ticket, reply));
        }
        cx.out.has_more = true;
    }

    /// Adds the requests that may leave now to those of the context.
    pub(super) fn collect_requests(
        &mut self,
        cx: &mut Context,
        pubsub: &mut PubSub,
        rooms: &mut BTreeMap<NodeId, Room>,
        now: Now,
    ) {
        for (message, request) in std::mem::take(&mut cx.out.host.messages) {
            self.publish(Publisher::Leader(message), request);
        }
        let may_offer = !self.waiting.is_empty() && is_known_to_all(cx);
        let only_logged = may_offer && is_cut_off(cx);
        let may_leave = |(publisher, _): &(Publisher, Bytes)| !only_logged || matches!(publisher, Publisher::Leader(_));
        while may_offer
            && !self.sender.is_full()
            && let Some((publisher, request)) =
                self.waiting.iter().position(may_leave).and_then(|i| self.waiting.remove(i))
        {
            if !only_logged {
                self.offered_at = now.mono;
            }
            self.offer(cx, pubsub, publisher, &request, now);
        }
        self.sender.poll(cx.config.node, rooms, now, &mut cx.requests);
        cx.out.has_more |= may_offer && self.waiting.iter().any(may_leave) && !self.sender.is_full();
        for (publisher, subscribers) in self.sender.take_finished(|node| needs_report(cx, node, now), now.mono) {
            match publisher {
                Publisher::Client(conn, token, _) => {
                    let result = ClientResult::Reply(Reply::Int(subscribers));
                    cx.out.completions.push(Completion { conn, token, result, reservation: None });
                }
                Publisher::Gone(_) => {}
                Publisher::Leader(message) => {
                    cx.replicas.lead(message.shard, &mut cx.out, |leading, group, out| {
                        leading.leader.message_delivered(group, message, subscribers, now.mono, out);
                    });
                }
            }
        }
    }

    /// The time in a queue that moves does not count for the deadlines.
    fn renew(&mut self, out: &mut Effects, now: MonoTime) {
        if now.since(self.renewed_at) < RENEWAL {
            return;
        }
        let (last, mut latest) = (std::mem::replace(&mut self.renewed_at, now), BTreeMap::new());
        for (publisher, _) in self.waiting.iter_mut().filter(|_| self.offered_at > last) {
            // No account counts the messages of a client that has left, so they get no more time.
            if let Publisher::Client(conn, _, deadline) = publisher {
                *deadline = deadline.after(now.since(last));
                latest.insert(*conn, *deadline);
            }
        }
        out.postponed.extend(latest);
    }

    pub(super) fn tick(&mut self, cx: &mut Context, pubsub: &mut PubSub, now: Now) {
        self.renew(&mut cx.out, now.mono);
        let mut dropped = Vec::new();
        self.waiting.retain(|(publisher, request)| match *publisher {
            Publisher::Client(conn, token, deadline) if deadline <= now.mono => {
                let result = ClientResult::NotApplied(Refusal::Busy(NO_SHARD));
                cx.out.completions.push(Completion { conn, token, result, reservation: None });
                false
            }
            Publisher::Gone(deadline) if deadline <= now.mono => {
                dropped.push((*publisher, request.clone()));
                false
            }
            _ => true,
        });
        // Their publishers cannot get an error any more.
        let mut channels = BTreeSet::new();
        for (publisher, request) in &dropped {
            if let Ok(NodeRequest::Publish { kind, channel, .. }) = NodeRequest::decode(request)
                && channels.insert((kind as u8, channel))
            {
                self.offer(cx, pubsub, *publisher, request, now);
            }
        }
        let nodes = Vec::from_iter(all_nodes(cx));
        for publisher in self.sender.tick(&nodes, |node| cx.links.is_busy(node), now.mono) {
            if let Publisher::Client(conn, token, _) = publisher {
                cx.out.completions.push(Completion { conn, token, result: ClientResult::Unknown, reservation: None });
            }
        }
        self.inbox.tick(|node| nodes.iter().any(|receiver| receiver.node == node), now.mono);
        let is_member = |node| cx.state.as_ref().is_some_and(|state| state.nodes.contains_key(&node));
        let others = nodes.into_iter().filter(|other| other.node != cx.config.node && is_member(other.node));
        let others = Vec::from_iter(others.map(|other| as_sender(cx, other.node, now)));
        for node in self.sender.note_lags(now.mono) {
            if reports_lags(cx) && cx.links.peer(node).is_some() {
                cx.control(node, &Control::LagsBehindMessages);
            }
        }
        let has_subscribers = pubsub.subscribed() != [0; 3];
        if has_subscribers {
            others.iter().for_each(|other| cx.links.watch(other.node, now.mono));
        }
        let mut has_gap = self.silence.tick(&others, now.mono);
        self.new_subscribers.follow(self.lag(now.mono), now.mono);
        if let Some(state) = &cx.state {
            has_gap |= self.partition.tick(state, has_subscribers, |node| reach(cx, node), now.mono)
                && !planted(Mutant::PartitionHidesMessages);
            self.succession.retain(|node| state.nodes.contains_key(&node));
            for (&node, record) in state.nodes.iter().filter(|(node, _)| **node != cx.config.node) {
                let reached = cx.links.peer(node).map(|peer| peer.process);
                has_gap |= self.succession.has_gap((node, record), reached, has_subscribers);
            }
        }
        if has_gap {
            pubsub.report_loss(None, &mut cx.out.deliveries);
        }
    }

    /// See [`Control::LagsBehindMessages`].
    pub(super) fn note_lag(&mut self, cx: &Context, sender: NodeId, now: Now) {
        if let Some(heard) = running(cx, sender) {
            self.silence.lags_behind(sender, heard.process, now.mono);
        }
    }

    /// The messages of the connection still reach their subscribers.
    pub(super) fn connection_closed(&mut self, conn: ConnId) {
        self.sender.connection_closed(conn);
        self.new_subscribers.connection_closed(conn);
        for (publisher, _) in &mut self.waiting {
            if let Publisher::Client(of, _, deadline) = *publisher
                && of == conn
            {
                *publisher = Publisher::Gone(deadline);
            }
        }
    }

    /// Frames to the node were dropped. If it is gone, it sends no stamps, either.
    pub(super) fn node_lost(&mut self, cx: &Context, node: NodeId) {
        self.sender.node_lost(node);
        if !cx.links.is_live(node) {
            self.inbox.node_lost(node);
        }
    }
}

/// Whether each node can learn of this process, also after its end: from the table, or from its own frames.
fn is_known_to_all(cx: &Context) -> bool {
    let Some(state) = &cx.state else { return false };
    let was_heard = |node: NodeId| node == cx.config.node || !cx.links.heard(node).is_empty();
    state.nodes.get(&cx.config.node).is_some_and(|record| record.incarnation == cx.config.incarnation)
        || state.nodes.iter().all(|(node, record)| record.declined || was_heard(*node))
}

fn reach(cx: &Context, node: NodeId) -> Reach {
    match () {
        () if !cx.links.is_live(node) => Reach::Missed,
        () if cx.links.is_direct(node) => Reach::Direct,
        () => Reach::Relayed,
    }
}

/// Whether this node reaches no majority of any shard, and misses a node that has not stopped as planned.
fn is_cut_off(cx: &Context) -> bool {
    let is_live = |node| cx.links.is_live(node);
    let Some(state) = cx.state.as_ref().filter(|_| !planted(Mutant::PartitionHidesMessages)) else { return false };
    !can_serve(state, |node| reach(cx, node))
        && state.nodes.iter().any(|(node, record)| !record.draining && !is_live(*node))
}

fn reports_lags(cx: &Context) -> bool {
    cx.has_version(LOST_MESSAGE_VERSION) && !planted(Mutant::SenderGoesOnSilently)
}

/// The last process of a node, unless it is known to have ended. A closed connection alone does not show that.
fn running(cx: &Context, node: NodeId) -> Option<&Heard> {
    let stays = cx.state.as_ref().and_then(|state| state.nodes.get(&node)).is_some_and(|record| !record.draining);
    let last = cx.links.heard(node).iter().max_by_key(|heard| heard.at);
    last.filter(|heard| !heard.ended && (stays || cx.links.peer(node).is_some()))
}

/// For [`Silence`].
fn as_sender(cx: &Context, node: NodeId, now: Now) -> Receiver {
    let heard = running(cx, node);
    let answers = heard.is_some_and(|heard| now.mono.since(heard.at) < SILENT_AFTER);
    Receiver { node, process: heard.map(|heard| heard.process), answers }
}

/// Whether the node may have subscribers, and may still take this one for healthy.
fn needs_report(cx: &Context, node: NodeId, now: Now) -> bool {
    let is_recent = |heard: &Heard| now.mono.since(heard.at) < cx.config.timing.heartbeat_timeout + REPORT_TIME;
    reports_lags(cx) && running(cx, node).is_some_and(is_recent)
}

pub(super) fn answer(out: &mut Effects, ticket: Ticket, reply: Reply) {
    out.host.answers.push((NO_SHARD, ticket, Answer::Outcome(Outcome::Reply(reply))));
}

/// This node, those to which it has a path, and the other ones of the table.
pub(super) fn all_nodes(cx: &Context) -> impl Iterator<Item = Receiver> {
    let this = Receiver { node: cx.config.node, process: Some(cx.config.process()), answers: true };
    // A new process can take our connection before it has opened its own.
    let has_spoken = |node, process| cx.links.heard(node).iter().any(|heard| heard.process == process);
    let peers = cx.links.peers().iter().map(move |(&node, peer)| Receiver {
        node,
        process: Some(peer.process),
        answers: peer.live_since.is_some() && has_spoken(node, peer.process),
    });
    let is_away = |node: &&NodeId| **node != cx.config.node && cx.links.peer(**node).is_none();
    let away = cx.state.iter().flat_map(|state| state.nodes.keys()).filter(is_away);
    [this].into_iter().chain(peers).chain(away.map(|&node| Receiver { node, process: None, answers: false }))
}
