//! Requests that several nodes answer, such as PUBSUB and CLIENT LIST. None is repeated.
//!
//! ```text
//!   ask --> waits for room --> sent --all have answered, are lost, or the deadline has come--> one reply
//! ```
//!
//! Nodes whose heartbeats are missed are left out. If any other node does not answer, the reply is an error. Only
//! [`Call::Quiesce`] lists both kinds in its reply.

use super::bulk;
use crate::cursors;
use crate::effect::{ClientResult, Completion};
use crate::input::{ClientRequest, ConnId};
use crate::links::link::Room;
use crate::memory::Account;
use crate::message::{Answer, Call, NodeRequest, Request};
use bytes::Bytes;
use crema_core::{MonoTime, NodeId, OpError, Outcome, Reply};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Larger replies need a reservation.
const SMALL_REPLY_BYTES: usize = 4096;
/// An answer counts as lost if it has been a node's next one for so long, and its link is not busy.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const PARTIAL_PAUSE: &[u8] = b"-UNKNOWN outcome partial: a node has not confirmed the pause. Repeat the command\r\n";
const PARTIAL_KILL: &[u8] = b"-UNKNOWN outcome partial: a node has not answered. Repeat the command\r\n";
const PARTIAL_ANSWER: &[u8] =
    b"-TRYAGAIN a node has not answered, so the reply would be incomplete; the command changed nothing\r\n";

/// The unanswered requests.
#[derive(Debug, Default)]
pub(crate) struct Questions {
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
    /// The replies that are not for a client.
    replies: Vec<(Asker, Reply)>,
}

/// A node that is asked. It can be this one.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// Its id.
    pub node: NodeId,
    /// False until its first frame has arrived, and while its heartbeats are missed.
    pub answers: bool,
}

/// Who gets the reply.
#[derive(Debug)]
pub(super) enum Asker {
    Client(ClientRequest, Option<Arc<Account>>),
    /// CLIENT TRACKING looks for the connection of its REDIRECT.
    Tracking(ClientRequest, Option<Arc<Account>>),
    /// The invalidations for the client with this id.
    Redirect(u64),
}

impl Asker {
    fn is_of(&self, conn: ConnId) -> bool {
        matches!(self, Asker::Client(request, _) | Asker::Tracking(request, _) if request.conn == conn)
    }
}

/// A request that misses the answers of some nodes.
#[derive(Debug)]
struct Open {
    asker: Asker,
    request: Bytes,
    deadline: MonoTime,
    missing: BTreeSet<NodeId>,
    found: Found,
    /// A live node has given no answer.
    is_incomplete: bool,
}

/// What the nodes have answered so far.
#[derive(Debug)]
enum Found {
    Sum(i64),
    Counts(Vec<i64>),
    Names(BTreeSet<Bytes>),
    Text(Vec<u8>),
    /// The first encoded reply.
    First(Option<Bytes>),
    /// The number of live nodes that have not confirmed a pause.
    Unconfirmed(usize),
    /// The nodes that have not replied with their ids. Those that do not answer count, too.
    Remaining(BTreeSet<NodeId>),
    Nothing,
    /// The highest reply about one client. It is absent only if all nodes say so, and otherwise the reply is nil.
    Client {
        presence: i64,
        unanswered: usize,
    },
    Failed(OpError),
}

impl Found {
    fn new(request: &NodeRequest<'_>, asked: &[Peer]) -> Found {
        match request {
            NodeRequest::List { .. } | NodeRequest::CountPatterns => Found::Names(BTreeSet::new()),
            NodeRequest::Count { channels, .. } => Found::Counts(vec![0; channels.len()]),
            NodeRequest::Call(Call::List { .. }) => Found::Text(Vec::new()),
            NodeRequest::Call(Call::Find { .. } | Call::Invalidate { .. }) => {
                Found::Client { presence: Call::ABSENT, unanswered: asked.len() }
            }
            NodeRequest::Call(Call::Pause { .. }) => {
                Found::Unconfirmed(asked.iter().filter(|peer| peer.answers).count())
            }
            NodeRequest::Call(Call::RunningFunction { .. } | Call::Cursor { .. }) => Found::First(None),
            NodeRequest::Call(Call::Quiesce { .. }) => Found::Remaining(asked.iter().map(|peer| peer.node).collect()),
            NodeRequest::Call(Call::Unpause) => Found::Nothing,
            _ => Found::Sum(0),
        }
    }

    /// Ignores an answer that does not fit.
    fn add(&mut self, reply: Reply) {
        match (self, reply) {
            (found, Reply::Packed(packed)) => found.add(packed.unpack()),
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
            (Found::First(first @ None), Reply::Encoded(reply)) => *first = Some(reply),
            (Found::Text(text), Reply::Bulk(lines)) => text.extend_from_slice(&lines),
            (Found::Client { presence, unanswered }, Reply::Int(found)) => {
                (*presence, *unanswered) = (found.max(*presence), unanswered.saturating_sub(1));
            }
            // A node without an agent has no clients.
            (Found::Unconfirmed(nodes), Reply::Ok | Reply::Int(Call::ABSENT)) => *nodes = nodes.saturating_sub(1),
            (Found::Remaining(nodes), Reply::Int(node)) => _ = nodes.remove(&NodeId(node as u64)),
            (found, Reply::Error(e)) => *found = Found::Failed(e),
            _ => {}
        }
    }

    fn reply(self, request: &[u8], is_incomplete: bool) -> Reply {
        let request = NodeRequest::decode(request);
        match (self, request) {
            (Found::First(None), Ok(NodeRequest::Call(Call::Cursor { .. }))) => {
                Reply::Encoded(Bytes::from_static(if is_incomplete { cursors::LOST } else { cursors::NOT_FOUND }))
            }
            (Found::Names(_) | Found::Counts(_) | Found::Text(_) | Found::First(None), _) if is_incomplete => {
                Reply::Encoded(Bytes::from_static(PARTIAL_ANSWER))
            }
            // The node may have the one script or client that was meant.
            (Found::Sum(0), Ok(NodeRequest::KillScripts | NodeRequest::Call(Call::Unblock { .. })))
            | (Found::Sum(_), Ok(NodeRequest::Call(Call::Kill { .. })))
                if is_incomplete =>
            {
                Reply::Encoded(Bytes::from_static(PARTIAL_KILL))
            }
            (Found::Names(names), Ok(NodeRequest::CountPatterns)) => Reply::Int(names.len() as i64),
            (Found::Names(names), _) => Reply::Array(names.into_iter().map(Reply::Bulk).collect()),
            (Found::Counts(counts), Ok(NodeRequest::Count { channels, .. })) => {
                let each = channels.iter().zip(counts);
                Reply::Array(each.flat_map(|(name, n)| [bulk(name), Reply::Int(n)]).collect())
            }
            (Found::Counts(_), _) => Reply::Array(Vec::new()),
            (Found::First(first), _) => first.map_or(Reply::Nil, Reply::Encoded),
            (Found::Sum(sum), _) => Reply::Int(sum),
            (Found::Text(text), _) => Reply::Bulk(text.into()),
            (Found::Client { presence: Call::ABSENT, unanswered: 1.. }, _) => Reply::Nil,
            (Found::Client { presence, .. }, _) => Reply::Int(presence),
            (Found::Unconfirmed(1..), _) => Reply::Encoded(Bytes::from_static(PARTIAL_PAUSE)),
            (Found::Unconfirmed(0) | Found::Nothing, _) => Reply::Ok,
            (Found::Remaining(nodes), _) => Reply::Array(nodes.iter().map(|node| Reply::Int(node.0 as i64)).collect()),
            (Found::Failed(e), _) => Reply::Error(e),
        }
    }
}

impl Questions {
    /// Returns a request that lists names, unless it must wait for another one.
    pub(super) fn admit_list(&mut self, request: ClientRequest) -> Option<ClientRequest> {
        if self.open.contains_key(&self.open_list_id) {
            self.waiting_lists.push_back(request);
            return None;
        }
        self.open_list_id = self.last_id + 1;
        Some(request)
    }

    /// Sends a request to `peers`, and combines their replies with `own`.
    pub(super) fn ask(
        &mut self,
        asker: Asker,
        (request, deadline): (Bytes, MonoTime),
        own: Reply,
        peers: &[Peer],
        done: &mut Vec<Completion>,
    ) {
        let parsed = NodeRequest::decode(&request);
        let mut found = parsed.as_ref().map_or(Found::Failed(OpError::TooLong), |parsed| Found::new(parsed, peers));
        found.add(own);
        self.last_id += 1;
        let id = self.last_id;
        // A node that only pauses keeps its subscribers, which would not learn of a gap.
        let is_message = matches!(parsed, Ok(NodeRequest::Publish { .. }));
        for peer in peers.iter().filter(|peer| peer.answers || is_message) {
            self.queues.entry(peer.node).or_default().push_back((id, request.clone()));
        }
        let missing = peers.iter().filter(|peer| peer.answers).map(|peer| peer.node).collect();
        self.open.insert(id, Open { asker, request, deadline, missing, found, is_incomplete: false });
        self.finish(id, false, done);
    }

    /// Drops the requests of a connection.
    pub(super) fn connection_closed(&mut self, conn: ConnId) {
        self.waiting_lists.retain(|request| request.conn != conn);
        self.replies.retain(|(asker, _)| !asker.is_of(conn));
        let closed = Vec::from_iter(self.open.iter().filter(|(_, open)| open.asker.is_of(conn)).map(|(id, _)| *id));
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
    /// client waits for the node. This node needs no room.
    pub(crate) fn poll(&mut self, this: NodeId, rooms: &mut BTreeMap<NodeId, Room>, send: &mut Vec<(NodeId, Request)>) {
        for (node, queue) in &mut self.queues {
            while let Some((id, request)) = queue.pop_front() {
                let room = rooms.get_mut(node).filter(|room| room.has(request.len()));
                if room.map(|room| room.take(request.len())).is_some() || *node == this {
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
    pub(crate) fn answered(&mut self, from: NodeId, id: u64, answer: Answer, done: &mut Vec<Completion>) {
        if let Some(open) = self.open.get_mut(&id)
            && open.missing.remove(&from)
        {
            match answer {
                Answer::Outcome(Outcome::Reply(reply)) => open.found.add(reply),
                _ => open.is_incomplete = true,
            }
            self.finish(id, false, done);
        }
    }

    /// A node is down. If it `is_live`, frames to or from it were lost.
    pub(crate) fn node_lost(&mut self, node: NodeId, is_live: bool, done: &mut Vec<Completion>) {
        let mut waiting = Vec::new();
        for (id, open) in self.open.iter_mut().filter(|(_, open)| open.missing.contains(&node)) {
            open.missing.remove(&node);
            open.is_incomplete |= is_live;
            waiting.push(*id);
        }
        waiting.into_iter().for_each(|id| self.finish(id, false, done));
    }

    /// Ends overdue requests. No request is repeated, so a lost answer never comes.
    pub(crate) fn tick(&mut self, now: MonoTime, is_busy: impl Fn(NodeId) -> bool, done: &mut Vec<Completion>) {
        let before = std::mem::take(&mut self.due);
        for (id, open) in &self.open {
            for node in open.missing.iter().filter(|node| !self.queues.contains_key(node) && !is_busy(**node)) {
                let known = before.get(node).copied().filter(|(next, _)| next == id);
                self.due.entry(*node).or_insert(known.unwrap_or((*id, now)));
            }
        }
        let lost = self.due.iter().filter(|(_, (_, since))| now.since(*since) >= ANSWER_TIMEOUT);
        for node in Vec::from_iter(lost.map(|(node, _)| *node)) {
            self.node_lost(node, true, done);
        }
        let overdue: Vec<u64> = self.open.iter().filter(|(_, open)| open.deadline <= now).map(|(id, _)| *id).collect();
        overdue.iter().for_each(|id| self.finish(*id, true, done));
        self.drop_unsent(&overdue);
    }

    /// Returns the next request that lists names, if none is open.
    pub(crate) fn next_list(&mut self) -> Option<ClientRequest> {
        if self.open.contains_key(&self.open_list_id) { None } else { self.waiting_lists.pop_front() }
    }

    /// Gives the reply if no answer is missing, or with `now` in any case.
    fn finish(&mut self, id: u64, now: bool, done: &mut Vec<Completion>) {
        if self.open.get(&id).is_none_or(|open| !now && !open.missing.is_empty()) {
            return;
        }
        let Some(Open { asker, request, found, missing, is_incomplete, .. }) = self.open.remove(&id) else { return };
        let (mut reply, mut reservation) = (found.reply(&request, is_incomplete || !missing.is_empty()), None);
        let Asker::Client(ClientRequest { conn, token, .. }, account) = asker else {
            return self.replies.push((asker, reply));
        };
        if let Some(account) = account.filter(|_| reply.size() > SMALL_REPLY_BYTES) {
            // The rows have left their cursor, so they must arrive.
            let has_rows = matches!(NodeRequest::decode(&request), Ok(NodeRequest::Call(Call::Cursor { .. })));
            let bytes = reply.size() as u64;
            reservation = if has_rows { Some(account.count(bytes)) } else { account.reserve(bytes) };
            if reservation.is_none() {
                reply = Reply::Error(OpError::ReplyTooLarge);
            }
        }
        done.push(Completion { conn, token, result: ClientResult::Reply(reply), reservation });
    }

    pub(super) fn take_replies(&mut self) -> Vec<(Asker, Reply)> {
        std::mem::take(&mut self.replies)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.waiting_lists.is_empty()
    }
}
