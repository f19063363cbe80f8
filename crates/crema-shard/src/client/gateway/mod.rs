//! Sends client requests to their shard's leader, repeats them during elections, and answers each exactly once.
//!
//! ```text
//!   submit --lane (conn, shard)--> flow (shard): window of writes, queue of reads --send--> Requests for a leader
//!   answer(attempt, seq) --> completion     refusal, lost peer, stall --> rewind: next attempt, from the first unfinished
//! ```
//!
//! **Exactly once.** All writes of this node to one shard form one session. A write keeps its sequence number in all
//! attempts, and apply executes each number once and in order. So a rewind may repeat everything unfinished.
//!
//! **Memory.** A read limits the bytes of its answer (`room`). For a larger reply the leader returns only the size.
//! Then the read, and everything after it on its connection, waits until the client's account has room. A flow sends
//! only what the link to the leader has room for.
//!
//! `lane` keeps the order of a connection's requests, `flow` sends them, and `retries` repeats them. `uploads` has
//! the large writes, and `long_reads` the large replies.
//!
//! See `docs/design/sessions.md` for order, deadlines and lost sessions.

use crate::client_memory::{Account, Grant};
use crate::effect::{ClientResult, Completion, Refusal};
use crate::input::{ConnId, ShardRequest, Token};
use crate::links::link::Room;
use crate::message::{Answer, CANCELLED_AT_ONCE, Request, RequestBody};
use crate::router::Target;
use bytes::Bytes;
use crema_core::error::Unavailable;
use crema_core::limits::PLAIN_OPS;
use crema_core::mutant::{Mutant, planted};
use crema_core::{IdMap, MonoTime, NodeId, OpError, Outcome, Reply, SessionId, ShardId, Term};
use flow::{KIND_OPEN, KIND_READ, KIND_SHIFT, MIN_BACKOFF};
use lane::{is_large, must_wait};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

mod chains;
mod flow;
mod flows;
mod lane;
mod long_reads;
mod moved;
mod retries;
mod uploads;

pub(crate) use chains::Chains;
pub(crate) use flow::{is_same_request, is_short_read};
pub(crate) use lane::empty_write;
pub(crate) use moved::ENDED;

/// It has no lane, so its writes get no completion.
const CONFIRMS: ConnId = ConnId(u64::MAX - 4);
/// Has the chunks of uploads. Their token is the number of their stage.
const UPLOADS: ConnId = ConnId(u64::MAX - 8);

/// Unanswered client requests of one node.
#[derive(Default)]
pub struct Gateway {
    flows: flows::Flows,
    pending: BTreeSet<ShardId>,
    active: BTreeSet<ShardId>,
    /// Flows that a poll has found in a back-off.
    backing_off: BTreeSet<ShardId>,
    /// See [`Gateway::ended`].
    ended: Vec<ShardId>,
    lanes: IdMap<(ConnId, ShardId), Lane>,
    /// The longest waiting first.
    waiting_for_memory: VecDeque<(ConnId, ShardId)>,
    /// Reads to cancel at these nodes.
    cancelled: Vec<(NodeId, ShardId, Vec<u64>)>,
    accounts: IdMap<ConnId, Arc<Account>>,
    /// The lanes whose first held request is a long read, or a large write.
    long: BTreeSet<(ConnId, ShardId)>,
    uploads: uploads::Uploads,
    chains: Chains,
    last_id: u64,
    in_flight: usize,
    retries: u64,
}

/// Order of one connection's requests to one shard.
#[derive(Default)]
struct Lane {
    writes: usize,
    reads: usize,
    /// Reads that may wait at the leader for room. Smaller ones must not overtake them.
    large: usize,
    held: VecDeque<ShardRequest>,
    /// Bytes that the first held request waits for.
    needs: Option<u32>,
    /// What the first held request does meanwhile.
    long: Option<Box<Long>>,
}

/// Later requests of its lane wait for it, but those of other connections pass.
enum Long {
    Read(long_reads::LongRead),
    Upload(uploads::Upload),
}

/// The requests of this node to one shard.
struct Flow {
    session: Session,
    /// Writes up to this number are finished.
    low: u64,
    window: VecDeque<Write>,
    /// Writes sent in this attempt.
    sent: usize,
    /// Writes sent in any attempt of this session. Their outcome may be unknown.
    ever_sent: usize,
    attempt: u64,
    target: Option<Target>,
    reads: VecDeque<PendingRead>,
    reading: BTreeMap<u64, PendingRead>,
    hold_until: MonoTime,
    backoff: Duration,
    /// Since when no sent write has finished. Answers to reads do not count.
    quiet_since: MonoTime,
    /// The same for reads.
    reads_quiet_since: MonoTime,
    /// Bytes of the replies since the last write was sent. The session keeps them until the next one.
    unconfirmed_bytes: usize,
    pace: uploads::Pace,
    /// For how long its deadlines have moved since a write was finished or the long work began, and when they last did.
    postponed: Duration,
    postponed_at: MonoTime,
    /// See [`Request::splits`].
    splits: u32,
}

#[derive(Debug)]
enum Session {
    None,
    Opening(u64),
    Open(SessionId),
}

#[derive(Debug)]
struct Write {
    conn: ConnId,
    token: Token,
    ops: Bytes,
    deadline: MonoTime,
    state: WriteState,
    /// That of its flow when it was routed.
    splits: u32,
}

/// A write stays in the window until all before it are finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteState {
    Waiting,
    /// Answered after apply, so every leader's log contains it.
    Answered,
    /// It has missed a split, or its deadline passed after it was sent. It is not sent again. Later writes wait until everything before it is
    /// finished: only then does the low watermark tell apply to skip it.
    Abandoned,
}

#[derive(Debug)]
struct PendingRead {
    conn: ConnId,
    token: Token,
    ops: Bytes,
    deadline: MonoTime,
    room: u32,
    /// For a large reply.
    grant: Option<Grant>,
}

impl Gateway {
    /// Sets the number of shards.
    pub fn set_shards(&mut self, shards: usize) {
        self.flows.set_shards(shards);
    }

    /// Sets the shard that gets the requests for [`ShardId::WIDE`].
    pub fn set_first_shard(&mut self, shard: ShardId) {
        self.flows.first = shard;
    }

    /// The shard that gets the requests with this target.
    #[inline]
    pub fn receiver_of(&self, target: ShardId) -> ShardId {
        self.flows.receiver_of(target)
    }

    /// Unanswered requests.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Retries so far.
    pub fn retries(&self) -> u64 {
        self.retries
    }

    /// Takes a request. Refuses it if the shard does not exist, or has ended.
    pub fn submit(&mut self, request: ShardRequest, done: &mut Vec<Completion>) {
        let (conn, shard) = (request.conn, request.target);
        if self.flows.get(shard).is_none_or(|flow| flow.splits == ENDED) {
            let result = ClientResult::NotApplied(Refusal::WrongShard);
            done.push(Completion::of(&request, result));
            return;
        }
        self.in_flight += 1;
        let lane = self.lanes.entry((conn, shard)).or_default();
        let overtakes = planted(Mutant::StagedWriteOvertaken) && matches!(lane.long.as_deref(), Some(Long::Upload(_)));
        let is_large = self.uploads.is_for(&request);
        if is_large || !lane.held.is_empty() && !overtakes || must_wait(&request, lane.writes, lane.reads, lane.large) {
            lane.held.push_back(request);
            self.active.insert(shard);
            if is_large {
                self.release_held(conn, shard);
            }
            return;
        }
        self.admit(request, None);
    }

    /// A read after writes of its connection is sent like a write.
    fn admit(&mut self, r: ShardRequest, grant: Option<Grant>) {
        let lane = self.lanes.entry((r.conn, r.target)).or_default();
        let flow = &mut self.flows[r.target];
        if r.write || lane.writes > 0 {
            lane.writes += 1;
            let ShardRequest { conn, token, ops, deadline, .. } = r;
            flow.window.push_back(Write {
                conn,
                token,
                ops,
                deadline,
                state: WriteState::Waiting,
                splits: flow.splits,
            });
        } else {
            lane.reads += 1;
            lane.large += usize::from(is_large(r.room));
            let room = grant.as_ref().map_or(r.room, |g| g.bytes() as u32);
            let ShardRequest { conn, token, ops, deadline, .. } = r;
            flow.reads.push_back(PendingRead { conn, token, ops, deadline, room, grant });
        }
        self.pending.insert(r.target);
        self.active.insert(r.target);
    }

    /// Returns the requests to send now, within `rooms`, which it reduces. Nodes without an entry have no limit.
    pub fn poll(
        &mut self,
        now: MonoTime,
        rooms: &mut BTreeMap<NodeId, Room>,
        send: &mut Vec<(NodeId, Request)>,
        done: &mut Vec<Completion>,
    ) {
        if !self.long.is_empty() || self.uploads.has_work() {
            self.poll_uploads(now, done);
            self.poll_long_reads(now, send, done);
        }
        for (node, shard, mut ids) in self.cancelled.drain(..) {
            while !ids.is_empty() {
                let some = ids.split_off(ids.len().saturating_sub(CANCELLED_AT_ONCE));
                send.push((node, Request { shard, id: 0, body: RequestBody::Cancel { ids: some }, splits: 0 }));
            }
        }
        if !self.waiting_for_memory.is_empty() {
            self.retry_large_reads(done);
        }
        self.refuse_dependent_writes(done);
        let mut no_room = Vec::new();
        while let Some(shard) = self.pending.pop_first() {
            let (receiver, flow) = (self.flows.receiver_of(shard), &mut self.flows[shard]);
            self.backing_off.extend((flow.hold_until > MonoTime(0)).then_some(shard));
            let Some(target) = flow.target.filter(|_| now >= flow.hold_until) else {
                // Continues when a leader is known, or at the next tick.
                continue;
            };
            let mut own = Room { small: usize::MAX, large: usize::MAX };
            let room = rooms.get_mut(&target.node).unwrap_or(&mut own);
            if flow.sent == 0 && !matches!(flow.session, Session::Opening(_)) {
                flow.quiet_since = now;
            }
            if flow.reading.is_empty() {
                flow.reads_quiet_since = now;
            }
            let mut send =
                |id, body, splits| send.push((target.node, flows::request((shard, receiver), id, body, splits)));
            let reads_wait = flow.send_reads(&mut self.last_id, room, &mut send);
            if flow.send_writes(&mut self.last_id, room, &mut send) || reads_wait {
                no_room.push(shard);
            }
        }
        self.pending.extend(no_room);
    }

    /// Takes an answer. Returns what a refusal reports about the leader.
    pub fn answer(
        &mut self,
        shard: ShardId,
        id: u64,
        answer: Answer,
        now: MonoTime,
        done: &mut Vec<Completion>,
    ) -> Option<(Option<NodeId>, Term)> {
        let (shard, id) = flows::sender_of(shard, id);
        let flow = self.flows.get_mut(shard)?;
        let hint = match &answer {
            Answer::NotLeader { leader, term } => Some((*leader, *term)),
            _ => None,
        };
        let opening = matches!(flow.session, Session::Opening(_));
        let before = (flow.attempt, flow.low, opening, flow.reading.keys().next().copied());
        match id >> KIND_SHIFT {
            KIND_READ if !is_short_read(id) => {
                self.long_read_answer(shard, id, answer, now, done);
                return hint;
            }
            KIND_READ if !flow.reading.contains_key(&id) => return hint,
            KIND_READ => self.read_answer(shard, id, answer, now, done),
            KIND_OPEN if !matches!(flow.session, Session::Opening(requested) if requested == id) => return hint,
            KIND_OPEN => match answer {
                Answer::Outcome(Outcome::Reply(Reply::Int(session))) => {
                    flow.session = Session::Open(SessionId(session as u64));
                    flow.sent = 0;
                    flow.ever_sent = 0;
                    flow.backoff = MIN_BACKOFF;
                }
                _ => {
                    self.retries += 1;
                    flow.rewind(now, true);
                }
            },
            _ => self.write_answer(shard, id, answer, now, done),
        }
        let flow = &mut self.flows[shard];
        if before.0 != flow.attempt || before.1 != flow.low || before.2 != matches!(flow.session, Session::Opening(_)) {
            flow.quiet_since = now;
        }
        if before.3 != flow.reading.keys().next().copied() {
            flow.reads_quiet_since = now;
        }
        if !flow.idle() {
            self.pending.insert(shard);
        }
        hint
    }

    fn read_answer(&mut self, shard: ShardId, id: u64, answer: Answer, now: MonoTime, done: &mut Vec<Completion>) {
        let flow = &mut self.flows[shard];
        let reply = match answer {
            Answer::Outcome(Outcome::Reply(reply)) if !flow.is_out_of_order(id) => reply,
            // Too large to send: asking again would not help.
            Answer::Outcome(Outcome::Unknown) => Reply::Error(OpError::ReplyTooLarge),
            Answer::Larger(bytes) => return self.needs_room(shard, id, bytes),
            Answer::Long => return self.begin_long_read(shard, id),
            // Reads can be repeated.
            _ => {
                self.retries += 1;
                flow.rewind_reads();
                return flow.wait(now);
            }
        };
        flow.backoff = MIN_BACKOFF;
        if let Some(PendingRead { conn, token, room, grant, .. }) = flow.reading.remove(&id) {
            self.complete(shard, Some(room), Completion { conn, token, result: result_of(reply), grant }, done);
        }
    }

    fn write_answer(&mut self, shard: ShardId, id: u64, answer: Answer, now: MonoTime, done: &mut Vec<Completion>) {
        let flow = &mut self.flows[shard];
        let current = flow.is_current(id);
        let position = flow.position(id);
        match answer {
            Answer::Outcome(Outcome::Reply(reply)) => {
                flow.backoff = MIN_BACKOFF;
                flow.unconfirmed_bytes += reply.size();
                self.finish_write(shard, position, result_of(reply), done);
            }
            // The answer of an earlier copy is lost.
            Answer::Outcome(Outcome::Unknown) => self.finish_write(shard, position, ClientResult::Unknown, done),
            Answer::Outcome(Outcome::NoSession) => {
                if current && position.is_some() {
                    self.session_lost(shard, done);
                }
            }
            Answer::Outcome(Outcome::Gap)
            | Answer::NotLeader { .. }
            | Answer::Lost
            | Answer::Larger(_)
            | Answer::Long
            | Answer::Working
            | Answer::NeedsLog
            | Answer::Wide(_) => {
                if current && position.is_some() {
                    self.retries += 1;
                    flow.rewind(now, true);
                }
            }
            // The leader may be full because it waits for this node's tracker. So the answers to reads must still count.
            Answer::Busy => {
                if current && position.is_some() {
                    self.retries += 1;
                    flow.rewind_writes(now, true);
                }
            }
        }
    }

    fn finish_write(
        &mut self,
        shard: ShardId,
        position: Option<usize>,
        result: ClientResult,
        done: &mut Vec<Completion>,
    ) {
        let flow = &mut self.flows[shard];
        let Some(w) = position.and_then(|i| flow.window.get_mut(i)) else { return };
        let waiting = w.state == WriteState::Waiting;
        // The shard has not used the number of a write that has missed a split.
        let is_moved = result == ClientResult::NotApplied(Refusal::WrongShard);
        w.state = if is_moved { WriteState::Abandoned } else { WriteState::Answered };
        w.ops = Bytes::new();
        if !waiting {
            // The caller already has an answer.
            flow.settle();
            return;
        }
        let (conn, token) = (w.conn, w.token);
        flow.settle();
        self.complete(shard, None, Completion { conn, token, result, grant: None }, done);
    }

    /// Answers one request and releases those that waited for it. `read_room` is `None` for a write.
    fn complete(&mut self, shard: ShardId, read_room: Option<u32>, completion: Completion, done: &mut Vec<Completion>) {
        let conn = completion.conn;
        self.in_flight -= 1;
        if self.uploads.is_active() {
            self.upload_write_ended(shard, &completion);
        }
        // A closed connection gets no answer. Its write may have broken a chain since.
        let Some(lane) = self.lanes.get_mut(&(conn, shard)) else { return self.chains.connection_closed(conn) };
        match read_room {
            None => lane.writes -= 1,
            Some(room) => {
                lane.reads -= 1;
                lane.large -= usize::from(is_large(room));
            }
        }
        done.push(completion);
        self.release_held(conn, shard);
    }

    /// Shards with unanswered requests.
    pub fn waiting(&self) -> Vec<ShardId> {
        self.active
            .iter()
            .chain(self.long.iter().map(|(_, flow)| flow))
            .map(|flow| self.flows.receiver_of(*flow))
            .collect()
    }
}

pub(crate) fn result_of(reply: Reply) -> ClientResult {
    match reply {
        // Apply refused it, so nothing was written.
        Reply::Error(OpError::WrongSlot { .. }) => ClientResult::NotApplied(Refusal::WrongShard),
        Reply::Error(OpError::Unavailable { shard, why }) => ClientResult::NotApplied(match why {
            Unavailable::Busy => Refusal::Busy(shard),
            Unavailable::LongScript => Refusal::LongScript(shard),
            Unavailable::NoMajority => Refusal::NoMajority(shard),
            Unavailable::Lost => Refusal::Lost(shard),
        }),
        Reply::Error(OpError::AfterFailure) => ClientResult::NotApplied(Refusal::AfterFailure),
        // The client's task unpacks more.
        Reply::Packed(packed) if packed.len as usize <= PLAIN_OPS => ClientResult::Reply(packed.unpack()),
        reply => ClientResult::Reply(reply),
    }
}

#[cfg(test)]
mod tests;
