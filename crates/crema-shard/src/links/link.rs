//! Flow control for [`Channel::Data`] between two nodes: order, parts of large messages, and bytes in flight.
//! `Links` asks it for frames.
//!
//! ```text
//!   append, request, answer --push--> Lane: small messages, in batches --first--> frames, while in flight < WINDOW
//!     (one lane each)                       large messages ---------------then--> parts, while in flight < Link::window
//!   a large payload ----push_unordered--> `bulk` -----------------------------------^
//!
//!   frame --Incoming::take--> complete messages        every CREDIT_STEP bytes: Control::Credit back to the sender
//! ```
//!
//! Urgent messages, such as heartbeats, have their own channel but share the wire. They wait at most for the bytes in
//! flight here. While these are few, urgent messages of groups use this channel, too.
//!
//! Invariants:
//!
//! - Messages of one lane and shard stay in order. A small message waits for a large one only if both belong to the
//!   same shard.
//! - Nothing is dropped to make room: callers check [`Link::room`] first. Only log entries beyond [`LOG_BACKLOG_BYTES`]
//!   are refused, because Raft sends them again.

use crate::effect::Send;
use crate::links::paths::Path;
use crate::message::{
    Answer, Body, Channel, Envelope, KIND_ANSWERS, KIND_BULK, KIND_LOG, KIND_PART, KIND_RAFT, KIND_REQUESTS,
    MAX_FRAME_BYTES, Request, RequestBody, encode_answer, encode_envelope, encode_request,
};
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::{CodecError, MonoTime, NodeId, ReplicaId, ShardId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

mod bulk;

/// Longest small message. Larger ones are sent in parts.
pub const SMALL_BYTES: usize = 16 * 1024;
/// Longest part of a large message: 3 ms at 100 Mbit/s.
pub const PART_BYTES: usize = 32 * 1024;
/// Smallest window for parts: no part is sent while this many bytes are in flight. At 100 Mbit/s it delays a heartbeat
/// by 10 ms. It grows up to [`MAX_LARGE_WINDOW`] while the link shows no queue.
pub const LARGE_WINDOW: u64 = 128 * 1024;
/// Largest window for parts: 64 MB/s at a round trip of 16 ms.
pub const MAX_LARGE_WINDOW: u64 = 1024 * 1024;
/// Most bytes in flight.
pub const WINDOW: u64 = 4 * 1024 * 1024;
/// If a full window takes this much longer than the fastest one, the window shrinks.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(10);
/// The receiver reports its progress after this many bytes.
pub const CREDIT_STEP: u64 = 32 * 1024;
/// Most bytes of large messages that wait in a lane.
const LARGE_BACKLOG_BYTES: usize = 1024 * 1024;
/// The same for small messages.
const SMALL_BACKLOG_BYTES: usize = 4 * 1024 * 1024;
/// Most bytes of log entries that wait for one peer. The log shares their memory.
pub const LOG_BACKLOG_BYTES: usize = 32 * 1024 * 1024;
const USES_BACKLOG_BYTES: usize = 1024 * 1024;
/// After this time without a report, the bytes in flight no longer count. A lost report would otherwise block the link
/// for ever.
const LOST_AFTER: Duration = Duration::from_secs(1);
/// A message counts as arriving for so many ticks after its last part. This is longer than [`LOST_AFTER`].
const PAUSE_TICKS: u32 = 40;
/// Allocated for a batch at first.
const FIRST_BATCH_BYTES: usize = 1024;
/// A batch of small messages is closed at this size.
const BATCH_BYTES: usize = 256 * 1024;

/// Kind, link id, position.
const HEADER_BYTES: usize = 1 + 4 + 8;
/// Kind, message number, message length, offset of the part.
const PART_HEADER_BYTES: usize = 1 + 4 + 4 + 4;

/// Messages keep their order only within a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub enum Order {
    /// Raft messages: log entries, and while the link is calm all others.
    Log = 0,
    /// Requests for leaders.
    Requests = 1,
    /// Their answers.
    Answers = 2,
}

impl Order {
    const ALL: [Order; 3] = [Order::Log, Order::Requests, Order::Answers];

    fn kind(self) -> u8 {
        [KIND_LOG, KIND_REQUESTS, KIND_ANSWERS][self as usize]
    }
}

/// Bytes that a lane can still take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// For messages up to [`SMALL_BYTES`].
    pub small: usize,
    /// For larger messages. The last one may exceed it.
    pub large: usize,
}

impl Room {
    /// Whether a message fits.
    pub fn has(&self, bytes: usize) -> bool {
        if bytes > SMALL_BYTES { self.large > 0 } else { self.small > 0 }
    }

    /// Counts a message.
    pub fn take(&mut self, bytes: usize) {
        let room = if bytes > SMALL_BYTES { &mut self.large } else { &mut self.small };
        *room = room.saturating_sub(bytes);
    }
}

/// A message to send. It shares its payload with the log or the request.
#[derive(Clone, Debug)]
pub enum Message {
    /// A message of a group. Those without log entries are urgent.
    Raft(Envelope),
    /// A request for a leader.
    Request(Request),
    /// An answer to a request of the peer.
    Answer {
        /// The shard.
        shard: ShardId,
        /// The request's id.
        id: u64,
        /// The answer.
        answer: Answer,
    },
}

impl Message {
    fn order(&self) -> Order {
        match self {
            Message::Raft(_) => Order::Log,
            Message::Request(_) => Order::Requests,
            Message::Answer { .. } => Order::Answers,
        }
    }

    fn shard(&self) -> ShardId {
        match self {
            Message::Raft(e) => e.shard,
            Message::Request(r) => r.shard,
            Message::Answer { shard, .. } => *shard,
        }
    }

    fn size(&self) -> usize {
        match self {
            Message::Raft(e) => e.size(),
            Message::Request(r) => r.size(),
            Message::Answer { answer, .. } => answer.size(),
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Message::Raft(e) => _ = encode_envelope(out, e),
            Message::Request(r) => encode_request(out, r),
            Message::Answer { shard, id, answer } => {
                let before = out.len();
                encode_answer(out, *shard, *id, answer);
                if out.len() - before > MAX_FRAME_BYTES - HEADER_BYTES {
                    // The command was executed, but its reply is too large to send.
                    out.truncate(before);
                    encode_answer(out, *shard, *id, &Answer::Outcome(crema_core::Outcome::Unknown));
                }
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entries {
    shard: ShardId,
    to: ReplicaId,
    term: u64,
    /// Index before the first entry.
    after: u64,
    last: u64,
}

impl Entries {
    fn of(message: &Message) -> Option<Entries> {
        let Message::Raft(Envelope { shard, body: Body::Raft(m), .. }) = message else { return None };
        let last = m.entries.last()?.index;
        Some(Entries { shard: *shard, to: ReplicaId(m.to), term: m.term, after: m.index, last })
    }

    fn covers(&self, other: &Entries) -> bool {
        (self.shard, self.to, self.term, self.after) == (other.shard, other.to, other.term, other.after)
            && other.last <= self.last
    }
}

#[derive(Debug)]
struct LargeMessage {
    shard: ShardId,
    entries: Option<Entries>,
    number: u32,
    body: Bytes,
    sent: usize,
}

#[derive(Debug, Default)]
struct Lane {
    /// Encoded small messages. Each batch starts with space for the header.
    batches: VecDeque<Vec<u8>>,
    batch_bytes: usize,
    waiting: VecDeque<Message>,
    waiting_bytes: usize,
    /// Number of messages in `waiting` and `large`, by shard. Later messages of these shards wait behind them.
    behind: BTreeMap<ShardId, usize>,
    large: Option<LargeMessage>,
}

impl Lane {
    fn bytes(&self) -> usize {
        self.batch_bytes + self.waiting_bytes + self.large.as_ref().map_or(0, |c| c.body.len() - c.sent)
    }

    fn batch(&mut self, message: &Message) {
        if self.batches.back().is_none_or(|b| b.len() >= BATCH_BYTES) {
            let mut batch = Vec::with_capacity(FIRST_BATCH_BYTES);
            batch.resize(HEADER_BYTES, 0);
            self.batches.push_back(batch);
        }
        let batch = self.batches.back_mut().expect("just made");
        let before = batch.len();
        message.encode(batch);
        self.batch_bytes += batch.len() - before;
    }

    fn finish_waiting(&mut self, shard: ShardId) {
        if let Some(count) = self.behind.get_mut(&shard) {
            *count -= 1;
            if *count == 0 {
                self.behind.remove(&shard);
            }
        }
    }

    /// Prepares the next large message if none is being sent. Moves small messages before it to the batches.
    fn prepare_large(&mut self, last_number: &mut u32) {
        while self.large.is_none()
            && let Some(message) = self.waiting.pop_front()
        {
            let size = message.size();
            self.waiting_bytes -= size;
            if size <= SMALL_BYTES {
                self.batch(&message);
                self.finish_waiting(message.shard());
                continue;
            }
            let mut body = Vec::with_capacity(size + 64);
            message.encode(&mut body);
            *last_number = last_number.wrapping_add(1);
            let entries = Entries::of(&message);
            self.large = Some(LargeMessage {
                shard: message.shard(),
                entries,
                number: *last_number,
                body: body.into(),
                sent: 0,
            });
        }
    }
}

/// The sending side. New connections need a new link.
#[derive(Debug)]
pub struct Link {
    id: u32,
    sent: u64,
    /// Bytes that the peer reported as taken.
    taken: u64,
    /// Last report, or first send after silence.
    last_progress: MonoTime,
    /// Most bytes in flight before a part.
    window: u64,
    /// Position and time at which the window was full. The report for it measures the delay.
    probe: Option<(u64, MonoTime)>,
    /// The shortest measured delay.
    fastest: Duration,
    lanes: [Lane; 3],
    bulk: bulk::Sender,
    /// The bulky messages come after the lanes.
    next_lane: usize,
    last_number: u32,
    /// Large log entries in flight, with the position after them.
    entries_in_flight: VecDeque<(u64, Entries)>,
    /// A frame for [`Channel::Urgent`].
    urgent: Vec<u8>,
}

impl Link {
    /// `id` must differ from earlier links to this peer.
    pub fn new(id: u32) -> Link {
        Link {
            id,
            sent: 0,
            taken: 0,
            last_progress: MonoTime(0),
            window: LARGE_WINDOW,
            probe: None,
            fastest: Duration::MAX,
            lanes: Default::default(),
            bulk: bulk::Sender::default(),
            next_lane: 0,
            last_number: 0,
            entries_in_flight: VecDeque::new(),
            urgent: Vec::new(),
        }
    }

    /// The room in a lane. Log entries do not need it.
    pub fn room(&self, order: Order) -> Room {
        let lane = &self.lanes[order as usize];
        Room {
            small: SMALL_BACKLOG_BYTES.saturating_sub(lane.batch_bytes),
            large: LARGE_BACKLOG_BYTES.saturating_sub(lane.bytes() - lane.batch_bytes),
        }
    }

    /// Bytes sent and not yet reported as taken.
    pub fn in_flight(&self) -> u64 {
        self.sent - self.taken
    }

    /// Bytes that wait to be sent.
    pub fn waiting(&self) -> usize {
        self.lanes.iter().map(Lane::bytes).sum()
    }

    /// Whether no message waits.
    pub fn is_empty(&self) -> bool {
        self.urgent.is_empty()
            && self.bulk.is_empty()
            && self.lanes.iter().all(|lane| lane.batches.is_empty() && lane.behind.is_empty())
    }

    /// Whether requests may wait here. Then a missing answer does not mean a lost request.
    pub fn is_busy(&self) -> bool {
        self.lanes[Order::Requests as usize].bytes() > 0 || self.in_flight() >= self.window
    }

    /// As [`Link::push`], for a request or an answer of any size that others may overtake. Needs cluster version 13.
    pub fn push_unordered(&mut self, message: Message) {
        self.bulk.push(message).map(|small| self.push(small));
    }

    /// The shard, the id and the bytes of each such message with a large payload, until its last part has left.
    pub fn bulky(&self) -> impl Iterator<Item = (ShardId, u64, usize)> {
        self.bulk.messages()
    }

    /// Drops such answers, because their clients are gone.
    pub fn cancel(&mut self, shard: ShardId, ids: &[u64]) {
        self.bulk.cancel(shard, ids);
    }

    /// Queues a message. Returns `false` if too many log entries wait.
    pub fn push(&mut self, message: Message) -> bool {
        // Reports of uses may be lost, and must not delay entries.
        if matches!(&message, Message::Raft(Envelope { body: Body::Uses { .. }, .. }))
            && self.waiting() > USES_BACKLOG_BYTES
        {
            return true;
        }
        if let Message::Raft(envelope) = &message
            && envelope.is_urgent()
            && !self.is_calm()
        {
            if self.urgent.is_empty() {
                self.urgent.push(KIND_RAFT);
            }
            encode_envelope(&mut self.urgent, envelope);
            return true;
        }
        let (order, shard, size) = (message.order(), message.shard(), message.size());
        let large = size > SMALL_BYTES;
        if large && order == Order::Log && self.is_queued_or_in_flight(&message) {
            return true;
        }
        let lane = &mut self.lanes[order as usize];
        let waits = large || lane.behind.contains_key(&shard);
        // Separate limits: large entries of one shard do not block small entries of others.
        let before = if waits { lane.bytes() - lane.batch_bytes } else { lane.batch_bytes };
        if order == Order::Log && before > 0 && before + size > LOG_BACKLOG_BYTES {
            return false;
        }
        if waits {
            *lane.behind.entry(shard).or_default() += 1;
            lane.waiting_bytes += size;
            lane.waiting.push_back(message);
        } else {
            lane.batch(&message);
        }
        true
    }

    /// Whether urgent messages can travel with the others, which saves the system calls for another connection.
    fn is_calm(&self) -> bool {
        self.in_flight() + (self.waiting() as u64) < LARGE_WINDOW
            && self.lanes.iter().all(|lane| lane.behind.is_empty())
            && self.bulk.is_empty()
    }

    /// Raft repeats entries until they arrive.
    fn is_queued_or_in_flight(&self, message: &Message) -> bool {
        let Some(new) = Entries::of(message) else { return false };
        let lane = &self.lanes[Order::Log as usize];
        self.entries_in_flight.iter().any(|(_, old)| old.covers(&new))
            || lane.large.as_ref().and_then(|c| c.entries).is_some_and(|old| old.covers(&new))
            || lane.waiting.iter().filter_map(Entries::of).any(|old| old.covers(&new))
    }

    /// Replaces the operations of queued writes where `other` returns new ones.
    pub fn replace_writes(&mut self, other: impl Fn(ShardId, u64) -> Option<Bytes>) {
        let lane = &mut self.lanes[Order::Requests as usize];
        for message in &mut lane.waiting {
            let before = message.size();
            if let Message::Request(Request { shard, id, body: RequestBody::Write { ops, .. }, .. }) = message
                && let Some(new) = other(*shard, *id)
            {
                *ops = new;
                lane.waiting_bytes = lane.waiting_bytes - before + message.size();
            }
        }
    }

    /// The peer has taken the bytes of link `id` up to `taken`.
    pub fn credit(&mut self, id: u32, taken: u64, now: MonoTime) {
        if id == self.id && taken > self.taken && taken <= self.sent {
            if let Some((_, since)) = self.probe.take_if(|(position, _)| *position <= taken) {
                let took = now.since(since);
                self.fastest = self.fastest.min(took);
                self.window = match took - self.fastest <= MAX_QUEUE_DELAY {
                    true => (self.window + LARGE_WINDOW / 2).min(MAX_LARGE_WINDOW),
                    false => LARGE_WINDOW,
                };
            }
            self.taken = taken;
            self.last_progress = now;
            while self.entries_in_flight.front().is_some_and(|(position, _)| *position <= taken) {
                self.entries_in_flight.pop_front();
            }
        }
    }

    /// Restarts unfinished large messages, because frames were dropped.
    pub fn dropped(&mut self) {
        self.bulk.restart();
        self.entries_in_flight.clear();
        for large in self.lanes.iter_mut().filter_map(|lane| lane.large.as_mut()) {
            self.last_number = self.last_number.wrapping_add(1);
            (large.number, large.sent) = (self.last_number, 0);
        }
    }

    /// Stops waiting for an overdue report.
    pub fn tick(&mut self, now: MonoTime) {
        if self.in_flight() > 0 && now.since(self.last_progress) >= LOST_AFTER {
            self.taken = self.sent;
            self.probe = None;
            self.entries_in_flight.clear();
        }
    }

    /// Adds the frames that may be sent now: small messages first, then parts from each lane in turn.
    pub fn send(&mut self, to: NodeId, now: MonoTime, out: &mut Vec<Send>) {
        if !self.urgent.is_empty() {
            out.push(Send { to, channel: Channel::Urgent, frame: std::mem::take(&mut self.urgent).into() });
        }
        loop {
            self.send_batches(to, now, out);
            if self.in_flight() >= self.window && !planted(Mutant::NoLinkWindow) {
                self.probe.get_or_insert((self.sent, now));
                return;
            }
            let turn = self.next_lane;
            let ready = (turn..turn + 4).map(|i| i % 4).find(|i| {
                let Some(lane) = self.lanes.get_mut(*i) else { return !self.bulk.is_empty() };
                lane.prepare_large(&mut self.last_number);
                lane.large.is_some()
            });
            let Some(i) = ready else {
                // `prepare_large` may have added to the batches.
                return self.send_batches(to, now, out);
            };
            // `prepare_large` has put the small messages before it into the batches, and one part can be all of it.
            if self.lanes.get(i).is_some_and(|lane| !lane.batches.is_empty()) && self.in_flight() < WINDOW {
                continue;
            }
            self.next_lane = (i + 1) % 4;
            if i < self.lanes.len() {
                self.send_part(i, to, now, out);
            } else {
                let mut frame = vec![0; HEADER_BYTES];
                self.bulk.write_part(&mut frame);
                self.frame(KIND_BULK, frame, to, now, out);
            }
        }
    }

    fn send_batches(&mut self, to: NodeId, now: MonoTime, out: &mut Vec<Send>) {
        for order in Order::ALL {
            while self.in_flight() < WINDOW
                && let Some(batch) = self.lanes[order as usize].batches.pop_front()
            {
                let lane = &mut self.lanes[order as usize];
                lane.batch_bytes -= batch.len() - HEADER_BYTES;
                self.frame(order.kind(), batch, to, now, out);
            }
        }
    }

    fn send_part(&mut self, i: usize, to: NodeId, now: MonoTime, out: &mut Vec<Send>) {
        let Some(large) = &mut self.lanes[i].large else { return };
        let kind = Order::ALL[i].kind();
        let part = large.body.slice(large.sent..large.body.len().min(large.sent + PART_BYTES));
        let mut frame = Vec::with_capacity(HEADER_BYTES + PART_HEADER_BYTES + part.len());
        frame.resize(HEADER_BYTES, 0);
        // A message that fits into one part is a normal frame.
        let whole = part.len() == large.body.len();
        if !whole {
            frame.push(kind);
            for n in [large.number, large.body.len() as u32, large.sent as u32] {
                frame.extend_from_slice(&n.to_le_bytes());
            }
        }
        frame.extend_from_slice(&part);
        large.sent += part.len();
        let done = large.sent == large.body.len();
        self.frame(if whole { kind } else { KIND_PART }, frame, to, now, out);
        if done && let Some(large) = self.lanes[i].large.take() {
            self.lanes[i].finish_waiting(large.shard);
            self.entries_in_flight.extend(large.entries.map(|entries| (self.sent, entries)));
        }
    }

    fn frame(&mut self, kind: u8, mut frame: Vec<u8>, to: NodeId, now: MonoTime, out: &mut Vec<Send>) {
        if self.in_flight() == 0 {
            self.last_progress = now;
        }
        self.sent += frame.len() as u64;
        frame[0] = kind;
        frame[1..5].copy_from_slice(&self.id.to_le_bytes());
        frame[5..HEADER_BYTES].copy_from_slice(&self.sent.to_le_bytes());
        out.push(Send { to, channel: Channel::Data, frame: frame.into() });
    }
}

/// Returns link id, position and body.
pub fn split_header(frame: &Bytes) -> Result<(u32, u64, Bytes), CodecError> {
    let header = frame.first_chunk::<HEADER_BYTES>().ok_or(CodecError::Malformed)?;
    let link = u32::from_le_bytes(header[1..5].try_into().expect("four bytes"));
    let position = u64::from_le_bytes(header[5..].try_into().expect("eight bytes"));
    Ok((link, position, frame.slice(HEADER_BYTES..)))
}

#[derive(Debug)]
struct Partial {
    number: u32,
    total: usize,
    body: Vec<u8>,
    idle_ticks: u64,
}

/// The receiving side.
#[derive(Debug, Default)]
pub struct Incoming {
    /// Of the newest frame.
    path: Option<Path>,
    link: u32,
    taken: u64,
    reported: u64,
    partial: [Option<Partial>; 3],
    bulk: bulk::Receiver,
}

/// What a frame has completed.
#[derive(Debug, PartialEq, Eq)]
pub enum Received {
    /// The kind and the body of some messages.
    Messages(u8, Bytes),
    /// The kind, the head and the payload of one message from [`Link::push_unordered`].
    Bulky(u8, Bytes, Bytes),
}

impl Incoming {
    /// Returns the messages that the frame completes. Drops a part if an earlier one is missing,
    /// and a frame that was overtaken on another path.
    pub fn take(&mut self, path: Path, frame: &Bytes) -> Result<Option<Received>, CodecError> {
        let (link, position, body) = split_header(frame)?;
        // The links of a process have ascending ids, which may wrap.
        let is_older = (link.wrapping_sub(self.link).cast_signed(), position) <= (0, self.taken);
        if is_older && self.path.is_some_and(|newest| newest.process == path.process && newest.relay != path.relay) {
            return Ok(None);
        }
        if link != self.link {
            *self = Incoming { link, ..Incoming::default() };
        }
        self.path = Some(path);
        self.taken = self.taken.max(position);
        match frame[0] {
            KIND_PART => Ok(self.take_part(&body)?.map(|(kind, body)| Received::Messages(kind, body))),
            KIND_BULK => Ok(self.bulk.take(&body)?.map(|(kind, head, payload)| Received::Bulky(kind, head, payload))),
            kind => Ok(Some(Received::Messages(kind, body))),
        }
    }

    /// Ages the incomplete messages, and frees unordered ones whose rest is lost.
    pub fn tick(&mut self) {
        self.partial.iter_mut().flatten().for_each(|partial| partial.idle_ticks += 1);
        self.bulk.tick();
    }

    /// Whether a large message is arriving. Answers may wait behind it.
    pub fn is_busy(&self) -> bool {
        self.bulk.is_busy() || self.partial.iter().flatten().any(|partial| partial.idle_ticks <= u64::from(PAUSE_TICKS))
    }

    fn take_part(&mut self, body: &Bytes) -> Result<Option<(u8, Bytes)>, CodecError> {
        let header = body.first_chunk::<PART_HEADER_BYTES>().ok_or(CodecError::Malformed)?;
        let number = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("four bytes"));
        let (kind, message, total, offset) = (header[0], number(1), number(5) as usize, number(9) as usize);
        let part = &body[PART_HEADER_BYTES..];
        let order = Order::ALL.into_iter().find(|o| o.kind() == kind).ok_or(CodecError::Malformed)?;
        if total > MAX_FRAME_BYTES || part.is_empty() || offset + part.len() > total {
            return Err(CodecError::Malformed);
        }
        let slot = &mut self.partial[order as usize];
        let begun = slot.as_ref().filter(|p| (p.number, p.total) == (message, total));
        if begun.is_some_and(|p| offset < p.body.len()) {
            return Ok(None);
        }
        if offset == 0 {
            let body = Vec::with_capacity(total.min(4 * PART_BYTES));
            *slot = Some(Partial { number: message, total, body, idle_ticks: 0 });
        }
        let Some(p) = slot.as_mut().filter(|p| (p.number, p.total, p.body.len()) == (message, total, offset)) else {
            *slot = None;
            return Ok(None);
        };
        p.body.extend_from_slice(part);
        p.idle_ticks = 0;
        let whole = slot.take_if(|p| p.body.len() == p.total);
        Ok(whole.map(|p| (kind, p.body.into())))
    }

    /// The link id and the bytes taken, if a report is due.
    pub fn report(&mut self) -> Option<(u32, u64)> {
        (self.taken - self.reported >= CREDIT_STEP).then(|| {
            self.reported = self.taken;
            (self.link, self.taken)
        })
    }

    /// Memory of incomplete messages.
    pub fn bytes(&self) -> usize {
        self.partial.iter().flatten().map(|p| p.body.capacity()).sum::<usize>() + self.bulk.bytes()
    }
}

#[cfg(test)]
mod tests;
