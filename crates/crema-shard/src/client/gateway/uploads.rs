//! Sends a large write as many small writes of its session, so that the writes of other connections pass in between.
//! See `docs/design/large-values.md`.
//!
//! ```text
//!   Stage, Stage, .. Stage --> Staged: has the result of the request --> an empty Stage, if the chunks are still there
//! ```
//!
//! Chunks change no key. So an upload that fails is *not executed*, whatever has become of its chunks.

use super::flow::STALL;
use super::{CONFIRMS, Gateway, Long, UPLOADS, Write, WriteState};
use crate::{ClientResult, Completion, ConnId, Refusal, ShardRequest, Token};
use bytes::Bytes;
use crema_core::limits::request_limits;
use crema_core::operation::large::{Stage, Staged};
use crema_core::{Incarnation, MonoTime, Reply, ShardId, StageId};
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Chunks of one flow in flight. The writes of other connections wait behind them.
const WINDOW: RangeInclusive<usize> = 2..=32;
/// The window shrinks if a chunk takes so much longer than the fastest one.
const MAX_DELAY: Duration = Duration::from_millis(15);

#[derive(Default)]
pub(super) struct Uploads {
    /// Names the stages. `None` before cluster version 13.
    owner: Option<Incarnation>,
    last_number: u64,
    last_turn: u64,
    chunks_in_flight: usize,
    /// The requests that follow their chunks, until they have a result.
    sent: Vec<(ConnId, Token, ShardId, StageId)>,
    /// Stages to drop.
    ended: Vec<(ShardId, StageId)>,
}

pub(super) struct Upload {
    id: StageId,
    /// Bytes in the flow.
    sent: usize,
    /// Chunks without a result.
    open: usize,
    /// Uploads to one shard take turns.
    turn: u64,
    failure: Option<ClientResult>,
}

/// Adapts the window of a flow to its link and its disks.
#[derive(Default)]
pub(super) struct Pace {
    /// When each chunk in flight entered the flow. The first `finished` have a result.
    began: VecDeque<MonoTime>,
    finished: usize,
    /// In half chunks, so that it shrinks by half in one round trip.
    halves: usize,
    fastest: Option<Duration>,
}

impl Pace {
    fn has_room(&mut self, now: MonoTime) -> bool {
        for began in self.began.drain(..std::mem::take(&mut self.finished)) {
            let took = now.since(began);
            // It rises slowly, so that it follows a leader that has moved further away.
            let fastest = self.fastest.map_or(took, |fastest| took.min(fastest + fastest / 256));
            let halves = if took - fastest <= MAX_DELAY { self.halves + 2 } else { self.halves.saturating_sub(1) };
            (self.fastest, self.halves) = (Some(fastest), halves.clamp(2 * WINDOW.start(), 2 * WINDOW.end()));
        }
        self.began.len() < (self.halves / 2).max(*WINDOW.start())
    }
}

impl Uploads {
    /// Whether the request needs one.
    #[inline]
    pub(super) fn is_for(&self, request: &ShardRequest) -> bool {
        request.write && Staged::is_needed(&request.ops, true) && self.owner.is_some()
    }

    pub(super) fn begin(&mut self) -> Upload {
        self.last_number += 1;
        let id = StageId { gateway: self.owner.unwrap_or(Incarnation(0)), number: self.last_number };
        Upload { id, sent: 0, open: 0, turn: 0, failure: None }
    }

    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.chunks_in_flight > 0 || !self.sent.is_empty()
    }

    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.ended.is_empty()
    }

    pub(super) fn abandon(&mut self, shard: ShardId, upload: Upload) {
        self.ended.extend((upload.sent > 0).then_some((shard, upload.id)));
    }

    pub(super) fn connection_closed(&mut self, conn: ConnId) {
        self.ended.extend(self.sent.extract_if(.., |sent| sent.0 == conn).map(|(.., shard, id)| (shard, id)));
    }
}

impl Gateway {
    /// From now on, it stages large writes under this name.
    pub fn allow_large(&mut self, owner: Incarnation) {
        self.uploads.owner = Some(owner);
    }

    pub(super) fn poll_uploads(&mut self, now: MonoTime, done: &mut Vec<Completion>) {
        while self.advance_upload(now, done) {}
        for (shard, id) in std::mem::take(&mut self.uploads.ended) {
            let ops = Stage { id, total: 0, at: 0, bytes: &[] }.request();
            self.push_own_write(shard, (CONFIRMS, Token(0)), ops, now.after(4 * STALL));
        }
    }

    /// Sends a chunk, or ends an upload. Returns whether it has.
    fn advance_upload(&mut self, now: MonoTime, done: &mut Vec<Completion>) -> bool {
        let can_advance = |key: &(ConnId, ShardId)| {
            let lane = self.lanes.get(key)?;
            let (Long::Upload(upload), len) = (lane.long.as_deref()?, lane.held.front()?.ops.len()) else {
                return None;
            };
            let receiver = self.flows.receiver_of(key.1);
            let can = match upload.sent {
                _ if upload.failure.is_some() => true,
                // The request of another session must not pass its chunks.
                sent if sent == len => upload.open == 0 || receiver == key.1,
                // The shard may refuse the first chunk for lack of memory.
                sent if sent <= request_limits().chunk_bytes && upload.open > 0 => false,
                _ => self.flows[receiver].pace.has_room(now),
            };
            can.then_some((upload.turn, *key, receiver))
        };
        let Some((_, key, receiver)) = self.long.iter().filter_map(can_advance).min() else { return false };
        let Some(lane) = self.lanes.get_mut(&key) else { return false };
        let (Some(Long::Upload(upload)), Some(request)) = (lane.long.as_deref_mut(), lane.held.front_mut()) else {
            return false;
        };
        let (id, total, at) = (upload.id, request.ops.len(), upload.sent);
        if let Some(failure) = upload.failure.take() {
            self.end_long(key, failure, done);
        } else if at == total {
            let request = ShardRequest { ops: Staged::replace(&request.ops, id), ..request.clone() };
            lane.held.pop_front();
            lane.long = None;
            self.uploads.sent.push((request.conn, request.token, receiver, id));
            self.admit(request, None);
            self.release_held(key.0, key.1);
        } else {
            let bytes = &request.ops[at..total.min(at + request_limits().chunk_bytes)];
            let (ops, deadline) = (Stage { id, total: total as u64, at: at as u64, bytes }.request(), request.deadline);
            self.uploads.last_turn += 1;
            (upload.sent, upload.open, upload.turn) = (at + bytes.len(), upload.open + 1, self.uploads.last_turn);
            self.uploads.chunks_in_flight += 1;
            self.flows[receiver].pace.began.push_back(now);
            self.push_own_write(receiver, (UPLOADS, Token(id.number)), ops, deadline);
        }
        true
    }

    /// A write without a lane.
    pub(super) fn push_own_write(
        &mut self,
        shard: ShardId,
        (conn, token): (ConnId, Token),
        ops: Bytes,
        deadline: MonoTime,
    ) {
        let flow = &mut self.flows[shard];
        flow.window.push_back(Write { conn, token, ops, deadline, state: WriteState::Waiting, splits: flow.splits });
        self.in_flight += 1;
        self.pending.insert(shard);
        self.active.insert(shard);
    }

    /// Takes the result of any request of the flow.
    pub(super) fn upload_write_ended(&mut self, shard: ShardId, Completion { conn, token, result, .. }: &Completion) {
        let Uploads { sent, ended, chunks_in_flight, .. } = &mut self.uploads;
        if *conn != UPLOADS {
            return ended.extend(
                sent.extract_if(.., |sent| (sent.0, sent.1) == (*conn, *token)).map(|(.., shard, id)| (shard, id)),
            );
        }
        *chunks_in_flight -= 1;
        self.flows[shard].pace.finished += 1;
        for key in &self.long {
            if let Some(Long::Upload(upload)) = self.lanes.get_mut(key).and_then(|lane| lane.long.as_deref_mut())
                && upload.id.number == token.0
            {
                upload.open -= 1;
                upload.failure = upload.failure.take().or(match result {
                    ClientResult::Reply(Reply::Ok) => None,
                    ClientResult::Unknown => Some(ClientResult::NotApplied(Refusal::Busy(shard))),
                    failure => Some(failure.clone()),
                });
            }
        }
    }
}
