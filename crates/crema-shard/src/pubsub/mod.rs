//! Messages between clients of any nodes. See `docs/design/pubsub.md`.
//!
//! `PubSub` has the subscriptions, and asks all nodes about theirs. `sender.rs` and `inbox.rs` bring messages to the nodes in
//! one order. Before cluster version 16, a message is just such a question.
//!
//! `interests.rs` leaves out nodes without subscribers. Notifications and invalidations of caches come from the log, see `feed.rs`.

use crate::client_memory::Account;
use crate::effect::{ClientResult, Completion, Content, Delivery, ShardRequest, ShardResult};
use crate::input::{ClientRequest, ConnId, Token};
use crate::links::link::Room;
use crate::message::{Answer, EventClasses, InterestStep, Kind, MAX_CHANNEL_BYTES, NodeRequest, Request};
use crate::timing::Timing;
use bytes::Bytes;
use crema_core::extras::changes::{Event, EventBatch, KeyEvent};
use crema_core::glob::glob_match;
use crema_core::{IdMap, MonoTime, NodeId, OpError, Outcome, Reply, slot_of};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

mod feed;
pub(crate) mod inbox;
mod interests;
pub(crate) mod sender;
mod subscriptions;
#[cfg(test)]
mod tests;

use feed::{Feed, FeedResult, Need, is_of_feed};
use subscriptions::Subscriptions;

/// Most bytes of names in a reply of one node.
const MAX_LIST_BYTES: usize = 1024 * 1024;
/// Larger replies need a reservation.
const SMALL_REPLY_BYTES: usize = 4096;
/// Channels of notifications begin with this.
const NOTIFICATIONS: &[u8] = b"__key";
/// The channels on which only the node itself publishes begin with these.
const OWN_CHANNELS: [&[u8]; 3] = [NOTIFICATIONS, b"__redis__:", b"+switch-master"];
/// Patterns that match notifications by default. Most subscribers of `*` do not expect notifications.
const NOTIFICATION_PATTERNS: &[u8] = b"__";
/// After the limit of cached keys was lowered, each read invalidates at most this many further keys.
const MAX_EVICTED_AT_ONCE: usize = 1000;
/// How long a SUBSCRIBE to notifications, or CLIENT TRACKING, waits until the feed follows all shards.
const FEED_START_TIMEOUT: Duration = Duration::from_secs(1);
/// The feed ends this long after the last client that needs it.
const FEED_STOP_DELAY: Duration = Duration::from_secs(2);
/// An answer counts as lost if it has been a node's next one for so long, and its link is not busy.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The subscriptions of this node's clients, and their unanswered requests to all nodes.
#[derive(Debug, Default)]
pub struct PubSub {
    subscriptions: Subscriptions,
    open: BTreeMap<u64, Open>,
    last_id: u64,
    /// Requests that wait for room on the link to a node.
    queues: BTreeMap<NodeId, VecDeque<(u64, Bytes)>>,
    /// The id of the next answer of each node, and since when it is due.
    due: BTreeMap<NodeId, (u64, MonoTime)>,
    /// Of the requests that [list names](NodeRequest::lists_names), only one is open at a time, because its replies can be
    /// large. The others wait here.
    waiting_lists: VecDeque<ClientRequest>,
    open_list_id: u64,
    interests: interests::Interests,
    /// They wait until no other node uses the list of channels.
    waiting_subscriptions: VecDeque<ClientRequest>,
    feed: Feed,
    /// Clients that cache values.
    caching: IdMap<ConnId, Caching>,
    /// Most different keys in their caches; 0 means no limit.
    max_cached_keys: u64,
    last_evicted: Bytes,
    /// The notifications that a client has chosen for this node. Until then, all are sent.
    classes: Option<EventClasses>,
    /// What clients needed at last, and until when the feed continues without them.
    needed: (Need, MonoTime),
    /// Replies that wait for the feed, and until when.
    waiting: Vec<(Need, MonoTime, Completion)>,
}

#[derive(Clone, Copy, Debug)]
struct Caching {
    /// The connection that gets the invalidations.
    to: ConnId,
    by_prefix: bool,
}

/// When a request came, and from which client.
#[derive(Clone, Copy, Debug)]
pub struct At<'a> {
    /// The time.
    pub now: MonoTime,
    /// Counts the memory of the client.
    pub account: Option<&'a Arc<Account>>,
}

/// Another node, to which this one has a path.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// Its id.
    pub node: NodeId,
    /// False until its first frame has arrived, and while its heartbeats are missed.
    pub answers: bool,
}

/// A request that misses the answers of some nodes.
#[derive(Debug)]
struct Open {
    conn: ConnId,
    token: Token,
    account: Option<Arc<Account>>,
    request: Bytes,
    deadline: MonoTime,
    missing: BTreeSet<NodeId>,
    found: Found,
}

/// What the nodes have answered so far.
#[derive(Debug)]
enum Found {
    Sum(i64),
    Counts(Vec<i64>),
    Names(BTreeSet<Bytes>),
    Failed(OpError),
}

impl Found {
    fn new(request: &NodeRequest<'_>) -> Found {
        match request {
            NodeRequest::List { .. } | NodeRequest::CountPatterns => Found::Names(BTreeSet::new()),
            NodeRequest::Count { channels, .. } => Found::Counts(vec![0; channels.len()]),
            _ => Found::Sum(0),
        }
    }

    /// Ignores an answer that does not fit.
    fn add(&mut self, reply: Reply) {
        match (self, reply) {
            (Found::Sum(sum), Reply::Int(n)) => *sum += n,
            (Found::Counts(counts), Reply::Array(found)) => {
                for (count, reply) in counts.iter_mut().zip(found) {
                    *count += if let Reply::Int(n) = reply { n } else { 0 };
                }
            }
            (Found::Names(names), Reply::Array(found)) => {
                names.extend(
                    found.into_iter().filter_map(|r| if let Reply::Bulk(name) = r { Some(name) } else { None }),
                );
            }
            (found, Reply::Error(e)) => *found = Found::Failed(e),
            _ => {}
        }
    }

    fn reply(self, request: &[u8]) -> Reply {
        let request = NodeRequest::decode(request);
        match (self, request) {
            (Found::Names(names), Ok(NodeRequest::CountPatterns)) => Reply::Int(names.len() as i64),
            (Found::Names(names), _) => Reply::Array(names.into_iter().map(Reply::Bulk).collect()),
            (Found::Counts(counts), Ok(NodeRequest::Count { channels, .. })) => {
                let each = channels.iter().zip(counts);
                Reply::Array(each.flat_map(|(name, n)| [bulk(name), Reply::Int(n)]).collect())
            }
            (Found::Counts(_), _) => Reply::Array(Vec::new()),
            (Found::Sum(sum), _) => Reply::Int(sum),
            (Found::Failed(e), _) => Reply::Error(e),
        }
    }
}

fn bulk(bytes: &[u8]) -> Reply {
    Reply::Bulk(Bytes::copy_from_slice(bytes))
}

impl PubSub {
    /// Takes a request of a client.
    pub fn submit(
        &mut self,
        request: ClientRequest,
        at: At<'_>,
        peers: impl Iterator<Item = Peer>,
        deliveries: &mut Vec<Delivery>,
        done: &mut Vec<Completion>,
    ) {
        let ClientRequest { conn, token, ops, .. } = &request;
        let (conn, token) = (*conn, *token);
        let mut finish = |reply| {
            done.push(Completion { conn, token, result: ClientResult::Reply(reply), grant: None });
        };
        let Ok(parsed) = NodeRequest::decode(ops) else {
            debug_assert!(false, "the connection checks the limits");
            return finish(Reply::Error(OpError::TooLong));
        };
        if self.take_report(conn, parsed, at, deliveries) {
            return;
        }
        if let NodeRequest::Subscribe { kind, names } = parsed
            && names.iter().any(|name| self.subscriptions.subscribers(kind, name) == 0)
        {
            self.interests.revoke(at.now);
            if self.interests.has_lent() {
                return self.waiting_subscriptions.push_back(request);
            }
        }
        if !parsed.is_for_all_nodes() {
            let reply = self.execute_here(conn, &parsed, at, deliveries);
            let need = self.need_of(&parsed);
            if !self.feed.is_complete(need, at.now) {
                let done = Completion { conn, token, result: ClientResult::Reply(reply), grant: None };
                self.waiting.push((need, at.now.after(FEED_START_TIMEOUT), done));
                return;
            }
            return finish(reply);
        }
        if parsed.lists_names() {
            if self.open.contains_key(&self.open_list_id) {
                self.waiting_lists.push_back(request);
                return;
            }
            self.open_list_id = self.last_id + 1;
        }
        let own = self.execute(&parsed, deliveries);
        self.ask_others(&request, &parsed, own, at, peers, done);
    }

    /// Executes a request that has no reply. Returns `false` for all others.
    fn take_report(
        &mut self,
        conn: ConnId,
        request: NodeRequest<'_>,
        at: At<'_>,
        deliveries: &mut Vec<Delivery>,
    ) -> bool {
        match request {
            NodeRequest::WillRead { db, keys } => {
                keys.iter().for_each(|key| self.will_read(conn, db, key, at, deliveries));
                self.evict_cached_keys(keys.len() + MAX_EVICTED_AT_ONCE, deliveries);
            }
            NodeRequest::LimitCachedKeys(most) => {
                self.max_cached_keys = most;
                self.evict_cached_keys(MAX_EVICTED_AT_ONCE, deliveries);
            }
            NodeRequest::PublishHere { channel, payload } => {
                self.subscriptions.publish(Kind::Channel, channel, payload, b"", deliveries);
            }
            NodeRequest::Notify(classes) => self.classes = Some(classes),
            _ => return false,
        }
        true
    }

    /// Sends a request to `peers`, and combines their replies with this node's `own`.
    pub fn ask_others(
        &mut self,
        request: &ClientRequest,
        parsed: &NodeRequest<'_>,
        own: Reply,
        at: At<'_>,
        peers: impl Iterator<Item = Peer>,
        done: &mut Vec<Completion>,
    ) {
        let ClientRequest { conn, token, ref ops, deadline, .. } = *request;
        let mut found = Found::new(parsed);
        found.add(own);
        self.last_id += 1;
        let id = self.last_id;
        let receivers: Vec<Peer> = match parsed {
            NodeRequest::Publish { channel, .. } | NodeRequest::CountReceivers { channel, .. } => {
                let may_subscribe = self.interests.receivers(channel, at.now);
                peers.filter(|peer| may_subscribe(&peer.node)).collect()
            }
            _ => peers.collect(),
        };
        // A node that only pauses keeps its subscribers, which would not learn of a gap.
        let is_message = matches!(parsed, NodeRequest::Publish { .. });
        for peer in receivers.iter().filter(|peer| peer.answers || is_message) {
            self.queues.entry(peer.node).or_default().push_back((id, ops.clone()));
        }
        let missing = receivers.iter().filter(|peer| peer.answers).map(|peer| peer.node).collect();
        let (account, request) = (at.account.cloned(), ops.clone());
        self.open.insert(id, Open { conn, token, account, request, deadline, missing, found });
        self.finish(id, false, done);
    }

    /// Executes a request of another node, which was [checked](NodeRequest::check_from_node).
    pub fn serve(&self, request: &[u8], deliveries: &mut Vec<Delivery>) -> Reply {
        NodeRequest::decode(request).map_or(Reply::Nil, |request| self.execute(&request, deliveries))
    }

    fn execute(&self, request: &NodeRequest<'_>, deliveries: &mut Vec<Delivery>) -> Reply {
        match request {
            NodeRequest::Publish { kind, channel, payload } => {
                Reply::Int(self.deliver(*kind, channel, payload, deliveries) as i64)
            }
            NodeRequest::List { kind, pattern } => {
                let pattern = pattern.and_then(|p| p.iter().next());
                self.list(*kind, |name| pattern.is_none_or(|pattern| glob_match(pattern, name)))
            }
            NodeRequest::CountReceivers { kind, channel } => Reply::Int(self.subscribers(*kind, channel) as i64),
            NodeRequest::CountPatterns => self.list(Kind::Pattern, |_| true),
            NodeRequest::Count { kind, channels } => {
                let count = |name| Reply::Int(self.subscriptions.subscribers(*kind, name) as i64);
                Reply::Array(channels.iter().map(count).collect())
            }
            _ => Reply::Nil,
        }
    }

    /// Gives a message to the subscribers of this node. Returns their number.
    pub(crate) fn deliver(&self, kind: Kind, channel: &[u8], payload: &[u8], deliveries: &mut Vec<Delivery>) -> usize {
        self.subscriptions.publish(kind, channel, payload, b"", deliveries)
    }

    /// The number of those that would get a message.
    pub(crate) fn subscribers(&self, kind: Kind, channel: &[u8]) -> usize {
        self.subscriptions.receivers(kind, channel, b"").map(|(conns, _)| conns.len()).sum()
    }

    /// Counts a message. Returns whether another node may have a subscriber.
    pub(crate) fn may_subscribe(&mut self, channel: &[u8], now: MonoTime) -> impl Fn(&NodeId) -> bool {
        self.interests.receivers(channel, now)
    }

    /// Reports a lost message to its subscribers. Without its channel, it concerns all that expect messages of clients.
    pub(crate) fn report_loss(&self, of: Option<(Kind, &[u8])>, deliveries: &mut Vec<Delivery>) {
        let conns: BTreeSet<ConnId> = match of {
            Some((kind, channel)) => {
                self.subscriptions.receivers(kind, channel, b"").flat_map(|(conns, _)| conns).copied().collect()
            }
            None => self.subscriptions.listeners(|name| !OWN_CHANNELS.iter().any(|own| name.starts_with(own))),
        };
        deliveries.extend(conns.into_iter().map(|conn| Delivery { conn, content: Content::Missed }));
    }

    fn list(&self, kind: Kind, fits: impl Fn(&[u8]) -> bool) -> Reply {
        let (mut names, mut bytes) = (Vec::new(), 0);
        for name in self.subscriptions.names(kind).filter(|name| fits(name)) {
            bytes += 32 + name.len();
            if bytes > MAX_LIST_BYTES {
                return Reply::Error(OpError::ReplyTooLarge);
            }
            names.push(Reply::Bulk(name.clone()));
        }
        Reply::Array(names)
    }

    fn execute_here(
        &mut self,
        conn: ConnId,
        request: &NodeRequest<'_>,
        at: At<'_>,
        deliveries: &mut Vec<Delivery>,
    ) -> Reply {
        let mut replies = Vec::new();
        match request {
            NodeRequest::Subscribe { kind, names } => {
                let mut new = Vec::new();
                for name in names.iter() {
                    match self.subscriptions.add(conn, *kind, name, at.account) {
                        Ok(is_new) => new.extend(is_new.then_some(name)),
                        Err(e) => {
                            new.into_iter().for_each(|name| self.subscriptions.remove(conn, *kind, name));
                            return Reply::Error(e);
                        }
                    }
                    replies.extend([bulk(name), self.count(conn, *kind)]);
                }
            }
            NodeRequest::Unsubscribe { kind, names } if names.is_empty() => {
                let removed = self.subscriptions.remove_kind(conn, *kind);
                let Reply::Int(left) = self.count(conn, *kind) else { return Reply::Nil };
                if removed.is_empty() {
                    replies.extend([Reply::Nil, Reply::Int(left)]);
                }
                let last = left + removed.len() as i64 - 1;
                for (i, name) in removed.into_iter().enumerate() {
                    replies.extend([Reply::Bulk(name), Reply::Int(last - i as i64)]);
                }
            }
            NodeRequest::Unsubscribe { kind, names } => {
                for name in names.iter() {
                    self.subscriptions.remove(conn, *kind, name);
                    replies.extend([bulk(name), self.count(conn, *kind)]);
                }
            }
            NodeRequest::TrackingOn { redirect, prefixes } => {
                // The client may have cached keys already.
                let to = redirect.map_or(conn, ConnId);
                if prefixes.is_none() {
                    self.subscriptions.remove_kind(conn, Kind::KeyPrefix);
                }
                for prefix in prefixes.iter().flat_map(|prefixes| prefixes.iter()) {
                    if let Err(e) = self.subscriptions.add(conn, Kind::KeyPrefix, prefix, at.account) {
                        self.stop_caching(conn);
                        deliveries.push(Delivery { conn: to, content: Content::InvalidateAll });
                        return Reply::Error(e);
                    }
                }
                self.caching.insert(conn, Caching { to, by_prefix: prefixes.is_some() });
                return Reply::Ok;
            }
            NodeRequest::TrackingOff => {
                self.stop_caching(conn);
                return Reply::Ok;
            }
            NodeRequest::UnsubscribeAll => {
                self.forget_client(conn);
                return Reply::Ok;
            }
            // `submit` handles them.
            NodeRequest::Publish { .. }
            | NodeRequest::List { .. }
            | NodeRequest::Count { .. }
            | NodeRequest::CountPatterns
            | NodeRequest::CountReceivers { .. }
            | NodeRequest::KillScripts
            | NodeRequest::Notify(_)
            | NodeRequest::PublishHere { .. }
            | NodeRequest::LimitCachedKeys(_)
            | NodeRequest::Change(_)
            | NodeRequest::Offer(_)
            | NodeRequest::Stamp { .. }
            | NodeRequest::WillRead { .. } => return Reply::Nil,
        }
        Reply::Array(replies)
    }

    /// Redis counts channels and patterns together.
    fn count(&self, conn: ConnId, kind: Kind) -> Reply {
        let count = |kind| self.subscriptions.count(conn, kind);
        Reply::Int(match kind {
            Kind::Channel | Kind::Pattern => count(Kind::Channel) + count(Kind::Pattern),
            Kind::ShardChannel | Kind::Key | Kind::KeyPrefix => count(kind),
        } as i64)
    }

    fn stop_caching(&mut self, conn: ConnId) {
        self.caching.remove(&conn);
        self.subscriptions.remove_kind(conn, Kind::Key);
        self.subscriptions.remove_kind(conn, Kind::KeyPrefix);
    }

    /// Remembers that the client may cache this key. If nothing would follow a change, invalidates it at once.
    fn will_read(&mut self, conn: ConnId, db: u8, key: &[u8], at: At<'_>, deliveries: &mut Vec<Delivery>) {
        let Some(Caching { to, by_prefix }) = self.caching.get(&conn).copied() else { return };
        let is_fresh = self.feed.is_fresh(slot_of(db, key), at.now);
        if is_fresh && (by_prefix || self.subscriptions.add(conn, Kind::Key, key, at.account).is_ok()) {
            return;
        }
        let content = Content::Invalidate(Bytes::copy_from_slice(key));
        deliveries.push(Delivery { conn: to, content });
    }

    /// Invalidates up to `most` keys beyond the limit. It goes round in the order of the keys, so each gets its turn.
    fn evict_cached_keys(&mut self, most: usize, deliveries: &mut Vec<Delivery>) {
        if self.max_cached_keys == 0 {
            return;
        }
        let excess = (self.subscriptions.names(Kind::Key).len() as u64).saturating_sub(self.max_cached_keys);
        for _ in 0..excess.min(most as u64) {
            let Some(key) = self.subscriptions.name_after(Kind::Key, &self.last_evicted) else { return };
            let conns = self.subscriptions.take(Kind::Key, &key);
            self.invalidate(&conns, &key, deliveries);
            self.last_evicted = key;
        }
    }

    fn invalidate(&self, conns: &BTreeSet<ConnId>, key: &[u8], deliveries: &mut Vec<Delivery>) {
        let key = Bytes::copy_from_slice(if conns.is_empty() { &[] } else { key });
        let to = conns.iter().filter_map(|conn| Some(self.caching.get(conn)?.to));
        deliveries.extend(to.map(|conn| Delivery { conn, content: Content::Invalidate(key.clone()) }));
    }

    fn invalidate_all(&mut self, deliveries: &mut Vec<Delivery>) {
        for (conn, Caching { to, .. }) in &self.caching {
            self.subscriptions.remove_kind(*conn, Kind::Key);
            deliveries.push(Delivery { conn: *to, content: Content::InvalidateAll });
        }
    }

    /// Reports events to caches and subscribers.
    fn report(&mut self, events: &EventBatch<'_>, deliveries: &mut Vec<Delivery>) {
        if events.changes.iter().any(|change| matches!(change.event, Event::Flushed | Event::PreparedFlush)) {
            self.invalidate_all(deliveries);
        }
        for KeyEvent { db, event, key } in &events.changes {
            if !self.caching.is_empty() {
                let mut conns = self.subscriptions.take(Kind::Key, key);
                conns.extend(self.subscriptions.with_prefix_of(Kind::KeyPrefix, key));
                self.invalidate(&conns, key, deliveries);
            }
            if let Some(name) = event.name().filter(|_| self.notifies()) {
                let keyspace = [format!("__keyspace@{db}__:").as_bytes(), key].concat();
                let keyevent = format!("__keyevent@{db}__:{name}");
                let channels = [(b'K', &keyspace[..], name.as_bytes()), (b'E', keyevent.as_bytes(), key)];
                for (letter, channel, payload) in channels {
                    if channel.len() <= MAX_CHANNEL_BYTES && self.classes.is_none_or(|set| set.allows(letter, name)) {
                        let patterns = if self.classes.is_some() { b"" } else { NOTIFICATION_PATTERNS };
                        self.subscriptions.publish(Kind::Channel, channel, payload, patterns, deliveries);
                    }
                }
            }
        }
    }

    fn notifies(&self) -> bool {
        self.subscriptions.has_prefix(Kind::Channel, NOTIFICATIONS)
            || self.notified_patterns().iter().any(|start| self.subscriptions.has_prefix(Kind::Pattern, start))
    }

    /// The beginnings of the patterns that need the feed.
    fn notified_patterns(&self) -> &'static [&'static [u8]] {
        if self.classes.is_some() { &[b"_", b"*", b"?", b"[", b"\\"] } else { &[NOTIFICATION_PATTERNS] }
    }

    /// What the client of this request needs from now on.
    fn need_of(&self, request: &NodeRequest<'_>) -> Need {
        let (starts, names) = match request {
            NodeRequest::TrackingOn { .. } => return Need::Caches,
            NodeRequest::Subscribe { kind: Kind::Channel, names } => (&[NOTIFICATIONS][..], names),
            NodeRequest::Subscribe { kind: Kind::Pattern, names } => (self.notified_patterns(), names),
            _ => return Need::Nothing,
        };
        let is_notified = |name: &[u8]| starts.iter().any(|start| name.starts_with(start));
        if names.iter().any(is_notified) { Need::Notifications } else { Need::Nothing }
    }

    fn need(&self) -> Need {
        match () {
            () if !self.caching.is_empty() => Need::Caches,
            () if self.notifies() => Need::Notifications,
            () => Need::Nothing,
        }
    }

    /// Whether some of these are for [`PubSub::feed`].
    pub fn has_feed_results(&self, results: &[ShardResult]) -> bool {
        self.feed.is_on() && results.iter().any(is_of_feed)
    }

    /// Takes the results of the feed's requests out of `results`, and returns its next requests for the gateway.
    pub fn feed(
        &mut self,
        tracker: u64,
        shards: (&crate::slot_map::SlotMap, &crate::cluster::table::Lineage),
        now: MonoTime,
        deliveries: &mut Vec<Delivery>,
        results: &mut Vec<ShardResult>,
        done: &mut Vec<Completion>,
    ) -> Vec<ShardRequest> {
        let present = self.need();
        if present == Need::Nothing && !self.feed.is_on() {
            return Vec::new();
        }
        if present >= self.needed.0 || now >= self.needed.1 {
            self.needed = (present, now.after(FEED_STOP_DELAY));
        }
        let need = self.needed.0;
        for completion in results.extract_if(.., |result| is_of_feed(result)).collect::<Vec<_>>() {
            let reply = if let ClientResult::Reply(reply) = completion.result { Some(reply) } else { None };
            match self.feed.completed(completion.token, reply, now) {
                FeedResult::Nothing => {}
                FeedResult::Missed => self.invalidate_all(deliveries),
                FeedResult::Events(batch) => {
                    if let Ok(events) = EventBatch::decode(&batch) {
                        self.report(&events, deliveries);
                    }
                }
            }
        }
        let requests = self.feed.poll(need, tracker, shards, now);
        if self.feed.take_stale(now) {
            self.invalidate_all(deliveries);
        }
        let feed = &self.feed;
        let ready = self.waiting.extract_if(.., |(need, until, _)| feed.is_complete(*need, now) || now >= *until);
        done.extend(ready.map(|(.., done)| done));
        requests
    }

    fn forget_client(&mut self, conn: ConnId) {
        for kind in Kind::ALL {
            self.subscriptions.remove_kind(conn, kind);
        }
        self.caching.remove(&conn);
    }

    /// Ends the subscriptions of a connection. Its unsent requests are dropped.
    pub fn connection_closed(&mut self, conn: ConnId, deliveries: &mut Vec<Delivery>) {
        self.forget_client(conn);
        let owners = self.caching.iter().filter(|(_, caching)| caching.to == conn).map(|(owner, _)| *owner);
        for owner in owners.collect::<Vec<_>>() {
            self.stop_caching(owner);
            deliveries.push(Delivery { conn: owner, content: Content::RedirectClosed(conn) });
        }
        self.waiting.retain(|(.., done)| done.conn != conn);
        self.waiting_lists.retain(|request| request.conn != conn);
        self.waiting_subscriptions.retain(|request| request.conn != conn);
        let closed: Vec<u64> = self.open.iter().filter(|(_, open)| open.conn == conn).map(|(id, _)| *id).collect();
        closed.iter().for_each(|id| _ = self.open.remove(id));
        self.drop_unsent(&closed);
    }

    /// `ids` are sorted.
    fn drop_unsent(&mut self, ids: &[u64]) {
        if !ids.is_empty() {
            self.queues.values_mut().for_each(|queue| queue.retain(|(id, _)| ids.binary_search(id).is_err()));
        }
    }

    /// Returns the requests to send now, within `rooms`, which it reduces. A request waits for room only while its
    /// client waits for this node.
    pub fn poll(&mut self, rooms: &mut BTreeMap<NodeId, Room>, send: &mut Vec<(NodeId, Request)>) {
        for (node, queue) in &mut self.queues {
            while let Some((id, request)) = queue.pop_front() {
                if let Some(room) = rooms.get_mut(node).filter(|room| room.has(request.len())) {
                    room.take(request.len());
                    send.push((*node, Request::to_node(id, request)));
                } else if self.open.get(&id).is_some_and(|open| open.missing.contains(node)) {
                    queue.push_front((id, request));
                    break;
                }
            }
        }
        self.queues.retain(|_, queue| !queue.is_empty());
    }

    /// Takes the answer of a node.
    pub fn answered(&mut self, from: NodeId, id: u64, answer: Answer, done: &mut Vec<Completion>) {
        if let Some(open) = self.open.get_mut(&id)
            && open.missing.remove(&from)
        {
            if let Answer::Outcome(Outcome::Reply(reply)) = answer {
                open.found.add(reply);
            }
            self.finish(id, false, done);
        }
    }

    /// A node does not answer, or frames to it were dropped.
    pub fn node_lost(&mut self, node: NodeId, done: &mut Vec<Completion>) {
        let waiting = self.open.iter_mut().filter_map(|(id, open)| open.missing.remove(&node).then_some(*id));
        for id in waiting.collect::<Vec<_>>() {
            self.finish(id, false, done);
        }
    }

    /// Answers overdue requests with what is known. No request is repeated, so a lost answer never comes.
    pub fn tick(&mut self, now: MonoTime, is_busy: impl Fn(NodeId) -> bool, done: &mut Vec<Completion>) {
        let before = std::mem::take(&mut self.due);
        for (id, open) in &self.open {
            for node in open.missing.iter().filter(|node| !self.queues.contains_key(node) && !is_busy(**node)) {
                let known = before.get(node).copied().filter(|(next, _)| next == id);
                self.due.entry(*node).or_insert(known.unwrap_or((*id, now)));
            }
        }
        let lost = self.due.iter().filter(|(_, (_, since))| now.since(*since) >= ANSWER_TIMEOUT);
        for node in Vec::from_iter(lost.map(|(node, _)| *node)) {
            self.node_lost(node, done);
        }
        let overdue: Vec<u64> = self.open.iter().filter(|(_, open)| open.deadline <= now).map(|(id, _)| *id).collect();
        overdue.iter().for_each(|id| self.finish(*id, true, done));
        self.drop_unsent(&overdue);
    }

    /// Answers the client if no answer is missing, or with `now` in any case.
    fn finish(&mut self, id: u64, now: bool, done: &mut Vec<Completion>) {
        if self.open.get(&id).is_none_or(|open| !now && !open.missing.is_empty()) {
            return;
        }
        if let Some(Open { conn, token, account, request, found, .. }) = self.open.remove(&id) {
            let mut reply = found.reply(&request);
            let mut grant = None;
            if let Some(account) = account.filter(|_| reply.size() > SMALL_REPLY_BYTES) {
                grant = account.reserve(reply.size() as u64);
                if grant.is_none() {
                    reply = Reply::Error(OpError::ReplyTooLarge);
                }
            }
            done.push(Completion { conn, token, result: ClientResult::Reply(reply), grant });
        }
    }

    /// Call this with each tick. `nodes` are the live ones that can lend their lists of channels.
    pub fn keep_interests(&mut self, nodes: impl Iterator<Item = NodeId>, timing: &Timing, now: MonoTime) {
        self.interests.tick(nodes, timing, now);
    }

    /// Takes a message about such a list.
    pub fn take_interest(&mut self, from: NodeId, step: InterestStep, timing: &Timing, now: MonoTime) {
        let names = |kind| self.subscriptions.names(kind).map(|name| &name[..]);
        let may_lend = names(Kind::Pattern).len() == 0 && self.waiting_subscriptions.is_empty();
        let channels = may_lend.then(|| names(Kind::Channel).chain(names(Kind::ShardChannel)));
        self.interests.take(from, step, channels, timing, now);
    }

    /// The node answers again. Another process may have lent its list.
    pub fn node_back(&mut self, node: NodeId) {
        self.interests.forget(node);
    }

    /// Returns the messages about lists that must be sent.
    pub fn take_steps(&mut self) -> Vec<(NodeId, InterestStep)> {
        std::mem::take(&mut self.interests.steps)
    }

    /// Returns a subscription that need not wait any more.
    pub fn next_subscription(&mut self) -> Option<ClientRequest> {
        if self.interests.has_lent() { None } else { self.waiting_subscriptions.pop_front() }
    }

    /// Returns the next request that lists names, if none is open.
    pub fn next_list(&mut self) -> Option<ClientRequest> {
        if self.open.contains_key(&self.open_list_id) { None } else { self.waiting_lists.pop_front() }
    }
}
