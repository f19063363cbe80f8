//! The sender's part of the order of messages, by Skeen's algorithm. See `docs/design/pubsub.md`.
//!
//! ```text
//!   publish --Offer to each node--> all proposals --Stamp--> all confirmations --> finished
//!          \--Offer to the only node-------------------------/
//! ```
//!
//! The requests to a node have numbers without gaps, so that it notices a loss. No request is repeated.

use crate::effect::LoggedMessage;
use crate::input::{ConnId, Token};
use crate::links::link::Room;
use crate::message::{NodeRequest, Offer, Request};
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::{MonoTime, NodeId, Now, Process, Reply};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Marks the id of a request. The other bits are its number.
pub(crate) const OF_SENDER: u64 = 1 << 61;
/// A node's next answer counts as lost after this time, or after the longer one if its link is busy.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// A node learns that it lags after so long without an answer. Behind a busy link, it does when messages stop waiting for it.
const LAGS_AFTER: Duration = Duration::from_millis(200);
/// A receiver doubts a sender after so long without a frame.
pub(crate) const SILENT_AFTER: Duration = Duration::from_millis(300);
/// Within this time, a node that lags has the report of that, or misses the heartbeats of this one.
pub(crate) const REPORT_TIME: Duration = SILENT_AFTER.saturating_add(Duration::from_millis(100));
/// With more unsent bytes for a node, further messages wait. A stamp must not stand behind many offers.
const MAX_UNSENT_BYTES: usize = 256 * 1024;

/// Who waits until a message is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Publisher {
    /// With its deadline.
    Client(ConnId, Token, MonoTime),
    /// A client that has left, with its deadline.
    Gone(MonoTime),
    Leader(LoggedMessage),
}

/// A node that may have subscribers. It can be this one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Receiver {
    pub(crate) node: NodeId,
    /// `None` without a path to it.
    pub(crate) process: Option<Process>,
    /// Otherwise it gets the message, but no one waits for it.
    pub(crate) answers: bool,
}

/// The messages that this node has not finished.
#[derive(Debug, Default)]
pub(crate) struct Sender {
    open: BTreeMap<u64, Open>,
    last_id: u64,
    /// The ids of those that need a stamp, ascending.
    unstamped: VecDeque<u64>,
    /// The highest proposal or stamp so far.
    clock: u64,
    streams: BTreeMap<NodeId, Stream>,
    /// With the number of subscribers.
    finished: Vec<(Publisher, i64)>,
}

#[derive(Debug)]
struct Open {
    /// `None` if no one waits any more.
    publisher: Option<Publisher>,
    subscribers: i64,
    /// Proposals before its stamp, and confirmations after it.
    missing: usize,
    needs_stamp: bool,
}

/// The requests to one process.
#[derive(Debug, Default)]
struct Stream {
    process: Process,
    answers: bool,
    is_link_busy: bool,
    last_number: u64,
    unsent: VecDeque<(u64, Bytes)>,
    unsent_bytes: usize,
    /// The ids of the messages that wait for each request.
    awaited: BTreeMap<u64, Vec<u64>>,
    /// Since when it has not answered, while requests are awaited.
    silent_since: Option<MonoTime>,
    /// The number of the offer of each message that the node may hold.
    unstamped: BTreeMap<u64, u64>,
    /// The last request may be lost. Only a further one would show that.
    needs_probe: bool,
    /// The last message had no path. The node's next process may have had subscribers already.
    has_skipped: bool,
    /// The last request for which no message has waited, until the node answers it or a later one.
    unawaited: Option<u64>,
    /// Since when the node may lack messages that get acknowledged.
    lags_since: Option<MonoTime>,
}

impl Stream {
    /// Returns the number of the request. `ids` wait for its answer, if the node answers.
    fn push(&mut self, request: Bytes, ids: Vec<u64>, open: &mut BTreeMap<u64, Open>) -> u64 {
        self.last_number += 1;
        self.unsent_bytes += request.len();
        self.unsent.push_back((self.last_number, request));
        if self.answers && !ids.is_empty() {
            ids.iter().for_each(|id| _ = open.entry(*id).and_modify(|message| message.missing += 1));
            self.awaited.insert(self.last_number, ids);
        } else if !ids.is_empty() {
            self.unawaited = Some(self.last_number);
        }
        self.last_number
    }

    /// Returns since when the node lags.
    fn note_lag(&mut self, now: MonoTime) -> Option<MonoTime> {
        let lags = self.unawaited.is_some()
            || !self.is_link_busy && self.silent_since.is_some_and(|since| now.since(since) >= LAGS_AFTER);
        self.lags_since = self.lags_since.or(Some(now)).filter(|_| lags);
        self.lags_since
    }

    /// Its open messages may be acknowledged without it.
    fn stop_awaiting(&mut self) {
        self.unawaited = self.unawaited.max(self.awaited.keys().next_back().copied());
    }
}

impl Sender {
    /// Whether further messages must wait.
    pub(crate) fn is_full(&self) -> bool {
        self.streams.values().any(|stream| stream.unsent_bytes > MAX_UNSENT_BYTES)
    }

    /// Sends a message to these nodes.
    pub(crate) fn publish(&mut self, publisher: Publisher, offer: Offer<'_>, receivers: &[Receiver]) {
        self.last_id += 1;
        // Only the wait for its delivery keeps a message without a stamp in its place.
        let is_awaited_alone = matches!(receivers, [] | [Receiver { answers: true, .. }]);
        let (id, is_alone) = (self.last_id, is_awaited_alone || planted(Mutant::MessagesWithoutStamps));
        self.open.insert(id, Open { publisher: Some(publisher), subscribers: 0, missing: 1, needs_stamp: !is_alone });
        self.unstamped.extend((!is_alone).then_some(id));
        let request = NodeRequest::Offer(Offer { is_alone, ..offer }).encode();
        for receiver in receivers {
            if !self.follow(*receiver) {
                continue;
            }
            let Some(stream) = self.streams.get_mut(&receiver.node) else { continue };
            let number = stream.push(request.clone(), vec![id], &mut self.open);
            stream.unstamped.extend((!is_alone).then_some((id, number)));
        }
        self.count_answer(id);
    }

    /// Returns whether the node can get a request. Otherwise it will see a gap, if it returns.
    fn follow(&mut self, Receiver { node, process, answers }: Receiver) -> bool {
        let Some(process) = process else {
            let stream = self.streams.entry(node).or_default();
            (stream.last_number, stream.needs_probe, stream.has_skipped) = (stream.last_number + 1, true, true);
            stream.unawaited = Some(stream.last_number);
            return false;
        };
        if self.streams.get(&node).is_none_or(|stream| stream.process != process) {
            self.node_lost(node);
            let needs_probe = self.streams.get(&node).is_some_and(|stream| stream.has_skipped);
            self.streams
                .insert(node, Stream { process, last_number: needs_probe.into(), needs_probe, ..Stream::default() });
        }
        self.streams.entry(node).and_modify(|stream| (stream.answers, stream.has_skipped) = (answers, false));
        true
    }

    fn count_answer(&mut self, id: u64) {
        debug_assert!(self.open.get(&id).is_some_and(|message| message.missing > 0), "each answer counts once");
        self.open.entry(id).and_modify(|message| message.missing -= 1);
        if self.open.get(&id).is_some_and(|message| message.missing == 0 && !message.needs_stamp)
            && let Some(Open { publisher: Some(publisher), subscribers, .. }) = self.open.remove(&id)
        {
            self.finished.push((publisher, subscribers));
        }
    }

    /// Takes a node's answer to the request with this id.
    pub(crate) fn answered(&mut self, from: NodeId, id: u64, reply: &Reply) {
        let Some(stream) = self.streams.get_mut(&from) else { return };
        stream.unawaited.take_if(|last| *last <= id & !OF_SENDER);
        let Some(ids) = stream.awaited.remove(&(id & !OF_SENDER)) else { return };
        stream.silent_since = None;
        let subscribers = match reply {
            Reply::Int(subscribers) => *subscribers,
            Reply::Array(pair) => match pair[..] {
                [Reply::Int(subscribers), Reply::Int(proposal)] => {
                    self.clock = self.clock.max(proposal as u64);
                    subscribers
                }
                _ => 0,
            },
            _ => 0,
        };
        if *reply == Reply::Nil {
            ids.iter().for_each(|id| _ = stream.unstamped.remove(id));
        }
        // Clients have come or gone between the proposals and the delivery.
        let corrections = match reply {
            Reply::Bulk(all) if all.len() == ids.len() * size_of::<i32>() => all.as_chunks().0,
            _ => &[],
        };
        for (i, id) in ids.into_iter().enumerate() {
            let correction = corrections.get(i).map_or(0, |bytes| i32::from_le_bytes(*bytes));
            self.open.entry(id).and_modify(|message| message.subscribers += subscribers + i64::from(correction));
            self.count_answer(id);
        }
    }

    /// Gives one stamp to the first messages that have all their proposals.
    fn stamp(&mut self, now: Now) {
        let is_ready = |id: &&u64| self.open.get(id).is_some_and(|message| message.missing == 0);
        let count = self.unstamped.iter().take_while(is_ready).count();
        let ids = Vec::from_iter(self.unstamped.drain(..count));
        let Some(&last_id) = ids.last() else { return };
        // With the wall time, a node that has paused need not learn what the others have delivered meanwhile.
        self.clock = (self.clock + 1).max(now.wall.0.saturating_mul(1_000));
        ids.iter().for_each(|id| _ = self.open.entry(*id).and_modify(|m| (m.missing, m.needs_stamp) = (1, false)));
        for stream in self.streams.values_mut() {
            let later = stream.unstamped.split_off(&(last_id + 1));
            let held = std::mem::replace(&mut stream.unstamped, later);
            if let Some(&last) = held.values().next_back() {
                let request = NodeRequest::Stamp { last, stamp: self.clock }.encode();
                stream.push(request, held.into_keys().collect(), &mut self.open);
            }
        }
        ids.into_iter().for_each(|id| self.count_answer(id));
    }

    /// Returns the requests to send now, within `rooms`, which it reduces. This node has no room, and needs none. A request
    /// waits for room only while it is awaited.
    pub(crate) fn poll(
        &mut self,
        this: NodeId,
        rooms: &mut BTreeMap<NodeId, Room>,
        now: Now,
        send: &mut Vec<(NodeId, Request)>,
    ) {
        self.stamp(now);
        for (node, stream) in &mut self.streams {
            while let Some((number, request)) = stream.unsent.pop_front() {
                stream.unsent_bytes -= request.len();
                let room = rooms.get_mut(node).filter(|room| room.has(request.len()));
                if room.map(|room| room.take(request.len())).is_some() || *node == this {
                    send.push((*node, Request::to_node(OF_SENDER | number, request)));
                } else if stream.awaited.contains_key(&number) {
                    stream.unsent_bytes += request.len();
                    stream.unsent.push_front((number, request));
                    break;
                } else {
                    stream.needs_probe = true;
                }
            }
        }
    }

    /// A node does not answer, or frames to it were dropped. No message waits for it any more.
    pub(crate) fn node_lost(&mut self, node: NodeId) {
        let Some(stream) = self.streams.get_mut(&node) else { return };
        (stream.answers, stream.silent_since, stream.needs_probe) = (false, None, true);
        stream.stop_awaiting();
        std::mem::take(&mut stream.awaited).into_values().flatten().for_each(|id| self.count_answer(id));
    }

    /// `nodes` are all nodes of the cluster. Returns the overdue publishers whose messages no node can deliver yet.
    pub(crate) fn tick(
        &mut self,
        nodes: &[Receiver],
        is_busy: impl Fn(NodeId) -> bool,
        now: MonoTime,
    ) -> Vec<Publisher> {
        for node in Vec::from_iter(self.streams.keys().copied()) {
            self.streams.entry(node).and_modify(|stream| stream.is_link_busy = is_busy(node));
            let (receiver, stream) = (nodes.iter().find(|receiver| receiver.node == node), &self.streams[&node]);
            let timeout = if stream.is_link_busy { BUSY_TIMEOUT } else { ANSWER_TIMEOUT };
            if receiver.is_none() || stream.silent_since.is_some_and(|since| now.since(since) >= timeout) {
                self.node_lost(node);
            }
            match receiver {
                None => _ = self.streams.remove(&node),
                Some(receiver) if receiver.answers && self.follow(*receiver) => self.watch(node, now),
                Some(_) => {}
            }
        }
        let mut unknown = Vec::new();
        for message in self.open.values_mut() {
            let is_overdue = |publisher: &mut Publisher| matches!(publisher, Publisher::Client(.., at) if *at <= now);
            match message.publisher.take_if(is_overdue) {
                Some(client) if message.needs_stamp => unknown.push(client),
                Some(client) => {
                    self.streams.values_mut().for_each(Stream::stop_awaiting);
                    self.finished.push((client, message.subscribers));
                }
                None => {}
            }
        }
        unknown
    }

    fn watch(&mut self, node: NodeId, now: MonoTime) {
        let Some(stream) = self.streams.get_mut(&node) else { return };
        stream.silent_since = stream.silent_since.or(Some(now)).filter(|_| !stream.awaited.is_empty());
        // Its answer can be lost, too.
        if std::mem::take(&mut stream.needs_probe) || stream.unawaited.is_some() && stream.awaited.is_empty() {
            stream.push(NodeRequest::Stamp { last: 0, stamp: 0 }.encode(), Vec::new(), &mut self.open);
        }
    }

    /// The messages of the connection still reach their subscribers.
    pub(crate) fn connection_closed(&mut self, conn: ConnId) {
        let is_its = |publisher: &mut Publisher| matches!(publisher, Publisher::Client(of, ..) if *of == conn);
        self.open.values_mut().for_each(|message| _ = message.publisher.take_if(is_its));
        self.finished.retain_mut(|(publisher, _)| !is_its(publisher));
    }

    /// The nodes that need a report with each tick. If this process ends, they assume a gap.
    pub(crate) fn note_lags(&mut self, now: MonoTime) -> Vec<NodeId> {
        self.streams.iter_mut().filter_map(|(node, stream)| stream.note_lag(now).map(|_| *node)).collect()
    }

    /// Returns the publishers of the delivered messages, each with the number of subscribers. They wait while a node may not
    /// know that it lags, if it `needs_report`.
    pub(crate) fn take_finished(
        &mut self,
        needs_report: impl Fn(NodeId) -> bool,
        now: MonoTime,
    ) -> Vec<(Publisher, i64)> {
        let may_not_know = |(node, stream): (&NodeId, &mut Stream)| {
            stream.unawaited.is_some()
                && stream.note_lag(now).is_some_and(|since| now.since(since) < REPORT_TIME)
                && needs_report(*node)
        };
        if self.finished.is_empty() || self.streams.iter_mut().any(may_not_know) {
            return Vec::new();
        }
        std::mem::take(&mut self.finished)
    }
}
