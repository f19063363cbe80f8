//! Cuts a large write into many small writes of its session, so that the writes of other connections pass in between.
//! See `docs/design/large-values.md`.
//!
//! ```text
//!   UploadChunk .. UploadChunk --> Uploaded: has the result of the request --> an empty chunk, if the chunks are still there
//! ```
//!
//! Chunks change no key. So an upload that fails is *not executed*, whatever has become of its chunks.

use super::huge_uploads::{HugeUploads, KnownUploads};
use crate::effect::{ClientResult, Refusal, Requester, ShardRequest};
use crate::input::Token;
use bytes::Bytes;
use crema_core::limits::request_limits;
use crema_core::operation::large::{UploadChunk, Uploaded};
use crema_core::{Incarnation, MonoTime, OpError, Reply, ShardId, UploadId};
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

/// Chunks in flight to one shard. The writes of other connections wait behind them.
const WINDOW: RangeInclusive<usize> = 2..=32;
/// The window shrinks if a chunk takes so much longer than the fastest one.
const MAX_DELAY: Duration = Duration::from_millis(15);
/// An upload waits for the memory of others for at most so many ticks.
const MAX_REFUSALS: u32 = 200;
/// A worker still needs the memory of an upload that has left the replicas. So it is forgotten only by this part in
/// each tick without long work.
const FADE_PARTS: u64 = 16;
/// Other uploads with less than this part of its size do not explain why an upload has no room.
const RIVAL_PARTS: u64 = 4;
/// A huge upload waits for those that make progress for at most so many ticks.
const MAX_BIDDING_TICKS: u32 = 1200;

/// What the uploads of a node share.
#[derive(Default)]
pub(super) struct Uploads {
    /// Names them. `None` before cluster version 13.
    owner: Option<Incarnation>,
    last_number: u64,
    last_turn: u64,
    /// Bytes of the recent uploads in replicas.
    in_replicas: u64,
    huge: HugeUploads,
    paces: BTreeMap<ShardId, Pace>,
    /// The requests that follow their chunks, until they have a result.
    sent: Vec<((Requester, Token), ShardId, UploadId)>,
    /// Uploads that the shards can drop.
    ended: Vec<(ShardId, UploadId)>,
}

pub(super) struct Upload {
    id: UploadId,
    /// Bytes in the flow.
    sent: usize,
    /// Chunks without a result.
    open: usize,
    /// Uploads to one shard take turns.
    turn: u64,
    failure: Option<ClientResult>,
    /// The shard had no memory for its first chunk. The next tick decides whether it begins again.
    is_refused: bool,
    refusals: u32,
    /// It is huge, and must win a bid, or wait for so many more ticks.
    bids_for: u32,
    /// Ticks since the shard has taken its bid.
    bid_age: u32,
}

/// The next step of an upload.
pub(super) enum Step {
    /// A write of [`Requester::Chunks`].
    Chunk(Token, Bytes),
    /// All chunks are sent. These operations replace those of the request.
    Request(Bytes),
    Fail(ClientResult),
}

/// Adapts the window to the link and the disks of a shard.
#[derive(Default)]
struct Pace {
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

impl Upload {
    /// Takes the result of any chunk for `shard`.
    pub(super) fn chunk_ended(&mut self, shard: ShardId, token: Token, result: &ClientResult) {
        if self.id.number == token.0 {
            self.open -= 1;
            self.is_refused = self.sent <= request_limits().chunk_bytes
                && *result == ClientResult::Reply(Reply::Error(OpError::OutOfMemory));
            self.failure = self.failure.take().or(match result {
                ClientResult::Reply(Reply::Ok) => None,
                ClientResult::Unknown => Some(ClientResult::NotApplied(Refusal::Busy(shard))),
                failure => Some(failure.clone()),
            });
        }
    }
}

impl Uploads {
    pub(super) fn allow(&mut self, owner: Incarnation) {
        self.owner = Some(owner);
    }

    /// Whether the request needs one.
    #[inline]
    pub(super) fn is_for(&self, request: &ShardRequest) -> bool {
        request.write && Uploaded::is_needed(&request.ops, true) && self.owner.is_some()
    }

    pub(super) fn begin(&mut self, request: &ShardRequest) -> Upload {
        let bids_for = if self.huge.is_huge(request.ops.len() as u64) { MAX_BIDDING_TICKS } else { 0 };
        Upload {
            id: self.next_id(),
            sent: 0,
            open: 0,
            turn: 0,
            failure: None,
            is_refused: false,
            refusals: 0,
            bids_for,
            bid_age: 0,
        }
    }

    fn next_id(&mut self) -> UploadId {
        self.last_number += 1;
        UploadId { gateway: self.owner.unwrap_or(Incarnation(0)), number: self.last_number }
    }

    /// Replicas hold these uploads, which eviction cannot free.
    pub(super) fn tick(&mut self, known: &KnownUploads) {
        let bytes: u64 = known.all.iter().map(|upload| upload.total).sum();
        let forgotten = if known.has_long_work { 0 } else { self.in_replicas.div_ceil(FADE_PARTS) };
        self.in_replicas = bytes.max(self.in_replicas - forgotten);
        self.huge.tick(known);
    }

    /// Decides the bid of a huge upload to `shard`. Call this with each tick.
    pub(super) fn admit(&mut self, upload: &mut Upload, shard: ShardId) {
        upload.bids_for = upload.bids_for.saturating_sub(1);
        if upload.bids_for == 0 || upload.sent == 0 || upload.open > 0 || upload.failure.is_some() {
            return;
        }
        upload.bid_age += 1;
        if upload.bid_age < self.huge.bid_ticks() {
            return;
        }
        if self.huge.decide(upload.id) {
            upload.bids_for = 0;
        } else {
            self.ended.push((shard, upload.id));
            (upload.id, upload.sent, upload.bid_age) = (self.next_id(), 0, 0);
        }
    }

    /// Call this with each tick.
    pub(super) fn retry_if_refused(&self, upload: &mut Upload, request: &ShardRequest) {
        let has_rivals = self.in_replicas > request.ops.len() as u64 / RIVAL_PARTS;
        if std::mem::take(&mut upload.is_refused) && has_rivals && upload.refusals < MAX_REFUSALS {
            (upload.sent, upload.failure, upload.refusals) = (0, None, upload.refusals + 1);
        }
    }

    /// Its place among the uploads that can take a step now. `shard` gets the request.
    pub(super) fn turn(
        &mut self,
        upload: &Upload,
        request: &ShardRequest,
        shard: ShardId,
        now: MonoTime,
    ) -> Option<u64> {
        let can_step = match upload.sent {
            _ if upload.failure.is_some() => !upload.is_refused,
            sent if upload.bids_for > 0 && (sent > 0 || !self.huge.takes_bids()) => false,
            sent if sent == request.ops.len() && self.huge.is_crowded(upload.id) => false,
            // The request of another session must not pass its chunks.
            sent if sent == request.ops.len() => upload.open == 0 || request.to == shard.into(),
            // The shard may refuse the first chunk for lack of memory.
            sent if sent <= request_limits().chunk_bytes && upload.open > 0 => false,
            _ => self.paces.entry(shard).or_default().has_room(now),
        };
        can_step.then_some(upload.turn)
    }

    pub(super) fn step(&mut self, upload: &mut Upload, request: &ShardRequest, shard: ShardId, now: MonoTime) -> Step {
        let (id, total, at) = (upload.id, request.ops.len(), upload.sent);
        if let Some(failure) = upload.failure.take() {
            return Step::Fail(failure);
        }
        if at == total {
            self.sent.push((request.id(), shard, id));
            return Step::Request(Uploaded::replace(&request.ops, id));
        }
        let bytes = &request.ops[at..total.min(at + request_limits().chunk_bytes)];
        self.last_turn += 1;
        (upload.sent, upload.open, upload.turn) = (at + bytes.len(), upload.open + 1, self.last_turn);
        self.paces.entry(shard).or_default().began.push_back(now);
        Step::Chunk(Token(id.number), UploadChunk { id, total: total as u64, at: at as u64, bytes }.request())
    }

    pub(super) fn chunk_ended(&mut self, shard: ShardId) {
        self.paces.entry(shard).or_default().finished += 1;
    }

    /// Call this for the requests that have a result, or whose requester is gone.
    #[inline]
    pub(super) fn end_requests(&mut self, has_ended: impl Fn((Requester, Token)) -> bool) {
        if !self.sent.is_empty() {
            self.ended.extend(self.sent.extract_if(.., |sent| has_ended(sent.0)).map(|(_, shard, id)| (shard, id)));
        }
    }

    pub(super) fn abandon(&mut self, shard: ShardId, upload: Upload) {
        self.ended.extend((upload.sent > 0).then_some((shard, upload.id)));
    }

    #[inline]
    pub(super) fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// The writes that drop the chunks of ended uploads.
    pub(super) fn take_ended(&mut self) -> Vec<(ShardId, Bytes)> {
        self.ended
            .drain(..)
            .map(|(shard, id)| (shard, UploadChunk { id, total: 0, at: 0, bytes: &[] }.request()))
            .collect()
    }
}
