//! Reads that take long, or have a large reply. A rewind of their flow does not restart them, and they delay only their
//! own lane. See `docs/design/large-values.md`.
//!
//! ```text
//!   Long --> LongRead with little room --Larger--> reserve the memory --> LongRead with this room --> the reply
//! ```

use super::flow::{KIND_READ, KIND_SHIFT, LONG_BIT, STALL};
use super::{Gateway, Long, Target, result_of};
use crate::client_memory::Grant;
use crate::message::{Answer, Request, RequestBody};
use crate::{ClientResult, Completion, ConnId};
use crema_core::limits::{MAX_POSTPONED, MAX_REPLY_BYTES};
use crema_core::mutant::{Mutant, planted};
use crema_core::{MonoTime, NodeId, OpError, Outcome, Reply, ShardId};
use std::time::Duration;

/// The leader keeps a read while the gateway repeats it.
const REPEAT: Duration = Duration::from_millis(400);
/// After a refusal.
const BACKOFF: Duration = Duration::from_millis(20);
/// A reply gets this part more room than it has needed, because its value may grow.
const SPARE_PARTS: u64 = 16;

#[derive(Default)]
pub(super) struct LongRead {
    /// Bytes that it must reserve first.
    needs: Option<u64>,
    grant: Option<Grant>,
    sent: Option<Sent>,
    hold_until: MonoTime,
    postponed: Duration,
}

struct Sent {
    id: u64,
    to: Target,
    /// When it was last repeated, and when the leader last confirmed it.
    at: MonoTime,
    heard: MonoTime,
    is_confirmed: bool,
}

impl LongRead {
    /// Returns the node and the id to cancel.
    pub(super) fn forget(&mut self) -> Option<(NodeId, u64)> {
        self.sent.take().map(|sent| (sent.to.node, sent.id))
    }

    /// Whether its deadline moves by this tick.
    pub(super) fn goes_on(&mut self, tick: Duration, now: MonoTime) -> bool {
        self.postponed += tick;
        self.postponed < MAX_POSTPONED
            && self.sent.as_ref().is_some_and(|sent| sent.is_confirmed && now.since(sent.heard) < STALL)
    }
}

impl Gateway {
    /// The leader has answered a read with [`Answer::Long`].
    pub(super) fn begin_long_read(&mut self, shard: ShardId, id: u64) {
        let Some((conn, lane)) = self.put_back(shard, id) else { return };
        if planted(Mutant::LongReadOvertaken) && lane.held.iter().any(|later| later.write) {
            lane.held.rotate_left(1);
            return self.release_held(conn, shard);
        }
        (lane.needs, lane.long) = (None, Some(Box::new(Long::Read(LongRead::default()))));
        self.long.insert((conn, shard));
    }

    pub(super) fn poll_long_reads(
        &mut self,
        now: MonoTime,
        send: &mut Vec<(NodeId, Request)>,
        done: &mut Vec<Completion>,
    ) {
        self.long.retain(|key| self.lanes.get(key).is_some_and(|lane| lane.long.is_some()));
        for key @ (conn, shard) in self.long.clone() {
            let Some(lane) = self.lanes.get_mut(&key).filter(|lane| lane.reads == 0) else { continue };
            let (Some(Long::Read(read)), Some(request)) = (lane.long.as_deref_mut(), lane.held.front_mut()) else {
                continue;
            };
            let (account, target) = (self.accounts.get(&conn), self.flows[shard].target);
            let most = account.map_or(MAX_REPLY_BYTES as u64, |account| account.memory().max_reply_bytes());
            if let Some(needs) = read.needs {
                if needs > most {
                    self.end_long(key, ClientResult::Reply(Reply::Error(OpError::ReplyTooLarge)), done);
                    continue;
                }
                let room = (needs + needs / SPARE_PARTS).min(most / 2).max(needs);
                read.grant = account.and_then(|account| account.reserve_large(room));
                if account.is_some() && read.grant.is_none() {
                    continue;
                }
                (read.needs, request.room) = (None, room as u32);
            }
            if read.sent.as_ref().is_some_and(|sent| Some(sent.to) != target || now.since(sent.heard) >= STALL) {
                self.retries += 1;
                self.cancelled.extend(read.forget().map(|(node, id)| (node, shard, vec![id])));
            }
            let (Some(to), true) = (target, now >= read.hold_until) else { continue };
            let id = match &mut read.sent {
                Some(sent) if now.since(sent.at) < REPEAT => continue,
                Some(sent) => {
                    sent.at = now;
                    sent.id
                }
                None => {
                    self.last_id += 1;
                    let id = KIND_READ << KIND_SHIFT | LONG_BIT | self.last_id;
                    read.sent.insert(Sent { id, to, at: now, heard: now, is_confirmed: false }).id
                }
            };
            let body = RequestBody::LongRead { ops: request.ops.clone(), room: request.room, most: most as u32 };
            send.push((to.node, Request { shard, id, body, splits: self.flows[shard].splits }));
        }
    }

    pub(super) fn long_read_answer(
        &mut self,
        shard: ShardId,
        id: u64,
        answer: Answer,
        now: MonoTime,
        done: &mut Vec<Completion>,
    ) {
        let Some(key) = self.long.iter().copied().find(|key| self.sent_id(*key) == Some(id)) else { return };
        let Some(lane) = self.lanes.get_mut(&key) else { return };
        let (Some(Long::Read(read)), Some(request)) = (lane.long.as_deref_mut(), lane.held.front_mut()) else { return };
        if let (Answer::Working, Some(sent)) = (&answer, &mut read.sent) {
            (sent.heard, sent.is_confirmed) = (now, true);
            return;
        }
        read.sent = None;
        match answer {
            Answer::Outcome(Outcome::Reply(reply)) => {
                let (grant, position) = (read.grant.take(), done.len());
                self.end_long(key, result_of(reply), done);
                done[position].grant = grant;
            }
            Answer::Larger(bytes) => (read.needs, read.grant) = (Some(bytes.into()), None),
            Answer::NeedsLog => {
                request.write = true;
                self.drop_long(key);
                self.release_held(key.0, shard);
            }
            _ => {
                self.retries += 1;
                read.hold_until = now.after(BACKOFF);
            }
        }
    }

    fn sent_id(&self, key: (ConnId, ShardId)) -> Option<u64> {
        let Long::Read(read) = self.lanes.get(&key)?.long.as_deref()? else { return None };
        read.sent.as_ref().map(|sent| sent.id)
    }
}
