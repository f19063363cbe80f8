//! Follows the changes of all shards while a client of this node needs them: for notifications, or for its cache.
//!
//! ```text
//!   off --needed--> Watch or Track (a write: replicas record events) --> Events(after) <--> next batch
//!                                                      \-- no answer for a while: the shard is not fresh
//! ```
//!
//! The feed sends its requests through the gateway, like a client.

use crate::cluster::table::{Origin, ShardPlacement};
use crate::input::{ConnId, ReadLevel, ShardRequest, Token};
use crate::replica::TRACKER_LEASE;
use crate::slot_map::SlotMap;
use bytes::Bytes;
use crema_core::extras::changes::{EventBatch, Position};
use crema_core::operation::change_feed::{Events, Track, Watch};
use crema_core::{MonoTime, Op, Reply, ShardId, Slot, SlotRange, encode_ops};
use std::time::Duration;

/// The feed's connections. No client has these ids. On a single one, reads would wait for writes.
const ASKS: ConnId = ConnId(u64::MAX);
const RECORDS: ConnId = ConnId(u64::MAX - 1);

/// How long replicas record events, and after which time the feed asks again.
const RECORD_FOR: Duration = Duration::from_secs(90);
const RECORD_AGAIN: Duration = Duration::from_secs(30);
/// Before a failed request is repeated.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Leaders answer after a second at the latest.
const DEADLINE: Duration = Duration::from_secs(3);
/// Most bytes of a batch, apart from a single entry. Writes wait for this node, so a busy shard needs large batches.
const BATCH_BYTES: u32 = 128 * 1024;

/// Whether a result is for the feed.
pub(super) fn is_of_feed(conn: ConnId) -> bool {
    conn == ASKS || conn == RECORDS
}

/// What clients of this node need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    #[default]
    Nothing,
    Notifications,
    /// Clients cache values, so leaders wait for this node.
    Caches,
}

#[derive(Debug, Default)]
pub(super) struct Feed {
    need: Need,
    /// By shard.
    shards: Vec<Followed>,
    /// The owners of the slots, as in `shards`.
    map: SlotMap,
    last_token: u64,
    /// Requests without a result.
    open: usize,
}

#[derive(Debug)]
struct Followed {
    range: SlotRange,
    /// Everything up to here is delivered. `None` until replicas record events.
    after: Option<Position>,
    /// The open requests, and when they were sent.
    recording: Option<(Token, MonoTime)>,
    asking: Option<(Token, MonoTime)>,
    record_at: MonoTime,
    retry_at: MonoTime,
    /// Since when, and until when, the shard knows this node as a tracker.
    tracked: (MonoTime, MonoTime),
    /// Until then, leaders wait for this node before they show a change.
    fresh_until: MonoTime,
    /// For the child of a split, until the earlier changes of its keys are delivered.
    waits_for: Option<Origin>,
}

impl Followed {
    fn new(range: SlotRange, after: Option<Position>) -> Followed {
        let never = MonoTime(0);
        Followed {
            range,
            after,
            recording: None,
            asking: None,
            record_at: never,
            retry_at: never,
            tracked: (never, never),
            fresh_until: never,
            waits_for: None,
        }
    }
}

/// The result of a request.
pub(super) enum FeedResult {
    Nothing,
    /// An encoded [`EventBatch`] without a gap.
    Events(Bytes),
    /// Events are missing.
    Missed,
}

impl Feed {
    /// Whether it does anything, or expects a result.
    pub(super) fn is_on(&self) -> bool {
        self.need != Need::Nothing || self.open > 0
    }

    /// Whether all new events will be reported, and clients can cache values of all shards, if they need that.
    pub(super) fn is_complete(&self, need: Need, now: MonoTime) -> bool {
        let complete = |shard: &Followed| shard.after.is_some() && (need < Need::Caches || now < shard.fresh_until);
        need == Need::Nothing || need <= self.need && !self.shards.is_empty() && self.shards.iter().all(complete)
    }

    /// Whether the leader of this slot waits for this node before it shows a change.
    pub(super) fn is_fresh(&self, slot: Slot, now: MonoTime) -> bool {
        let shard = self.map.shard_of(slot).and_then(|shard| self.shards.get(shard.0 as usize));
        shard.is_some_and(|shard| now < shard.fresh_until)
    }

    /// Whether a shard has just stopped to be fresh. Then all keys must leave the caches.
    pub(super) fn take_stale(&mut self, now: MonoTime) -> bool {
        let mut stale = false;
        for shard in &mut self.shards {
            if shard.fresh_until > MonoTime(0) && now >= shard.fresh_until {
                shard.fresh_until = MonoTime(0);
                stale = true;
            }
        }
        stale
    }

    /// Returns the requests to send now.
    pub(super) fn poll(
        &mut self,
        need: Need,
        tracker: u64,
        placed: &[ShardPlacement],
        now: MonoTime,
    ) -> Vec<ShardRequest> {
        let mut requests = Vec::new();
        let before = std::mem::replace(&mut self.need, need);
        if need == Need::Nothing && before == Need::Nothing {
            return requests;
        }
        if self.shards.len() < placed.len() {
            self.add_shards(placed);
        }
        if before != need {
            for shard in &mut self.shards {
                // The position stays, so no event is lost.
                *shard = Followed { waits_for: shard.waits_for, ..Followed::new(shard.range, shard.after) };
            }
        }
        if before == Need::Caches && need != before {
            // Otherwise the next leaders would wait for this node.
            for i in 0..self.shards.len() {
                let end = Track { slot: Slot(self.shards[i].range.start), tracker, for_ms: 0 };
                requests.push(self.request(ShardId(i as u32), end.into(), now));
            }
        }
        if need == Need::Nothing {
            self.shards.clear();
        }
        for i in 0..self.shards.len() {
            if self.shards[i].waits_for.is_some_and(|origin| !self.has_delivered(origin)) {
                continue;
            }
            let followed = &mut self.shards[i];
            followed.waits_for = None;
            // Should not happen: the gateway answers every request.
            let lost = |open: &mut (Token, MonoTime)| now.since(open.1) > 2 * DEADLINE;
            followed.recording.take_if(lost);
            followed.asking.take_if(lost);
            let (shard, slot) = (ShardId(i as u32), Slot(followed.range.start));
            if now < followed.retry_at {
                continue;
            }
            let for_ms = RECORD_FOR.as_millis() as u64;
            let (records, after) = (followed.recording.is_none() && now >= followed.record_at, followed.after);
            if records {
                let op = match need {
                    Need::Caches => Track { slot, tracker, for_ms }.into(),
                    _ => Watch { slot, for_ms }.into(),
                };
                let request = self.request(shard, op, now);
                self.shards[i].recording = Some((request.token, now));
                requests.push(request);
            }
            if let Some(after) = after.filter(|_| self.shards[i].asking.is_none()) {
                let tracker = if need == Need::Caches { tracker } else { 0 };
                let request = self.request(shard, Events { slot, after, tracker }.into(), now);
                self.shards[i].asking = Some((request.token, now));
                requests.push(request);
            }
        }
        requests
    }

    /// A child continues where its parent's entry has split, and has its trackers.
    fn add_shards(&mut self, placed: &[ShardPlacement]) {
        for ShardPlacement { range, origin, .. } in &placed[self.shards.len()..] {
            let parent = origin.and_then(|origin| self.shards.get(origin.parent.0 as usize));
            let mut child = Followed::new(*range, None);
            if let Some((origin, parent)) = origin.zip(parent.filter(|parent| parent.after.is_some())) {
                child.after = Some(Position { epoch: origin.log_epoch, index: origin.index });
                (child.tracked, child.fresh_until, child.waits_for) =
                    (parent.tracked, parent.fresh_until, Some(origin));
            }
            self.shards.push(child);
        }
        // The parents have refused their requests, and the children wait for them.
        self.shards.iter_mut().for_each(|shard| shard.retry_at = MonoTime(0));
        self.map = SlotMap::by_id(placed.iter().map(|shard| shard.range));
    }

    fn has_delivered(&self, Origin { parent, log_epoch: epoch, index, .. }: Origin) -> bool {
        let parent = &self.shards[parent.0 as usize];
        parent.waits_for.is_none() && parent.after >= Some(Position { epoch, index })
    }

    fn request(&mut self, shard: ShardId, op: Op<'_>, now: MonoTime) -> ShardRequest {
        self.last_token += 1;
        self.open += 1;
        let token = Token(self.last_token << 32 | u64::from(shard.0));
        let (write, ops) = (op.is_write(), encode_ops(&[op]).expect("a small operation"));
        let (level, deadline) = (ReadLevel::Linearizable, now.after(DEADLINE));
        ShardRequest {
            conn: if write { RECORDS } else { ASKS },
            token,
            target: shard,
            write,
            level,
            ops,
            room: BATCH_BYTES,
            deadline,
            planned_in: crate::ANY_EPOCH,
        }
    }

    /// Takes the result of a request; `None` if it failed.
    pub(super) fn completed(&mut self, token: Token, reply: Option<Reply>, now: MonoTime) -> FeedResult {
        self.open = self.open.saturating_sub(1);
        let Some(shard) = self.shards.get_mut(token.0 as u32 as usize) else { return FeedResult::Nothing };
        let reply = if let Some(Reply::Bulk(reply)) = reply { Some(reply) } else { None };
        let batch = reply.as_ref().and_then(|reply| EventBatch::decode(reply).ok());
        if let Some((_, sent)) = shard.recording.take_if(|(open, _)| *open == token) {
            match batch {
                Some(batch) => {
                    shard.record_at = sent.after(RECORD_AGAIN);
                    let since = if now < shard.tracked.1 { shard.tracked.0 } else { now };
                    shard.tracked = (since, sent.after(RECORD_FOR * 85 / 100));
                    shard.after.get_or_insert(batch.next);
                }
                None => shard.retry_at = now.after(RETRY_AFTER),
            }
            return FeedResult::Nothing;
        }
        let Some((_, sent)) = shard.asking.take_if(|(open, _)| *open == token) else { return FeedResult::Nothing };
        let Some(batch) = batch else {
            shard.retry_at = now.after(RETRY_AFTER);
            return FeedResult::Nothing;
        };
        // The position stays in any case: the leader may hold the answer to `Track` until this node confirms it.
        shard.after = Some(batch.next);
        if batch.missed {
            // Perhaps the shard records nothing any more, and does not wait for this node.
            (shard.fresh_until, shard.record_at, shard.tracked) = (MonoTime(0), now, (MonoTime(0), MonoTime(0)));
            return FeedResult::Missed;
        }
        // A leader waits only for a tracker that has asked after it was registered.
        let (since, until) = shard.tracked;
        if sent >= since {
            // Less than the leader waits, by more than the rates of two clocks may differ.
            shard.fresh_until = sent.after(TRACKER_LEASE * 85 / 100).min(until);
        }
        let has_events = !batch.changes.is_empty();
        reply.filter(|_| has_events).map_or(FeedResult::Nothing, FeedResult::Events)
    }
}
