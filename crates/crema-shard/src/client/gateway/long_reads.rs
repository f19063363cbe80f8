//! A read that takes long, or has a large reply. A rewind of its flow does not restart it, and it delays only its own
//! lane. See `docs/design/large-values.md`.
//!
//! ```text
//!   Long --> LongRead with little room --Larger--> reserve the memory --> LongRead with this room --> the reply
//! ```

use super::flow::STALL;
use super::flows::Flows;
use super::reply_memory::Need;
use super::write::result_of;
use crate::effect::{ClientResult, Destination, ShardRequest};
use crate::memory::plan::with_spare_room;
use crate::memory::{Account, Reservation};
use crate::message::{Answer, Request, RequestBody};
use crate::tracker::Target;
use crema_core::limits::{MAX_POSTPONED, MAX_REPLY_BYTES};
use crema_core::{MonoTime, NodeId, OpError, Outcome};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// The leader keeps a read while the gateway repeats it.
const REPEAT: Duration = Duration::from_millis(400);
/// After a refusal.
const BACKOFF: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct LongRead {
    /// What it must reserve first.
    needs: Option<Need>,
    /// The limit of its reply.
    most: u64,
    reservation: Option<Reservation>,
    sent: Option<Sent>,
    retry_at: MonoTime,
    postponed: Duration,
    pub(super) is_search: bool,
}

struct Sent {
    id: u64,
    to: Target,
    /// When it was last repeated, and when the leader last confirmed it.
    at: MonoTime,
    heard: MonoTime,
    is_confirmed: bool,
}

/// What an answer means for the read.
pub(super) enum Next {
    Wait,
    End(ClientResult, Option<Reservation>),
    /// Only the log can execute it.
    Write,
}

impl LongRead {
    pub(super) fn new(is_search: bool) -> LongRead {
        LongRead { is_search, ..LongRead::default() }
    }

    /// Whether the leader has it.
    pub(super) fn is_confirmed(&self) -> bool {
        self.sent.as_ref().is_some_and(|sent| sent.is_confirmed)
    }

    /// Reserves its memory, and sends or repeats it. Fails if the reply can never fit.
    pub(super) fn poll(
        &mut self,
        request: &mut ShardRequest,
        account: Option<&Arc<Account>>,
        delays_part: bool,
        flows: &mut Flows,
        now: MonoTime,
    ) -> Result<Option<(NodeId, Request)>, OpError> {
        self.most = account.map_or(MAX_REPLY_BYTES as u64, |account| account.ledger().max_reply_bytes());
        if let Some(need) = &mut self.needs {
            let Poll::Ready(reservation) = need.poll(account, request.token, delays_part) else { return Ok(None) };
            (request.room, self.reservation, self.needs) = (need.bytes, reservation?, None);
        }
        let target = flows.target(request.to);
        if self.sent.as_ref().is_some_and(|sent| Some(sent.to) != target || now.since(sent.heard) >= STALL) {
            flows.count_retry();
            self.cancel(request.to, flows);
        }
        let Some(to) = target.filter(|_| now >= self.retry_at) else { return Ok(None) };
        let id = match &mut self.sent {
            Some(sent) if now.since(sent.at) < REPEAT => return Ok(None),
            Some(sent) => {
                sent.at = now;
                sent.id
            }
            None => {
                self.sent.insert(Sent { id: flows.long_read_id(), to, at: now, heard: now, is_confirmed: false }).id
            }
        };
        let body = RequestBody::LongRead { ops: request.ops.clone(), room: request.room, most: self.most as u32 };
        Ok(Some((to.node, Request { shard: request.to.receiver(), id, body, splits: flows.splits(request.to) })))
    }

    pub(super) fn lacks_memory(&self) -> bool {
        self.needs.is_some()
    }

    pub(super) fn awaits(&self, id: u64) -> bool {
        self.sent.as_ref().is_some_and(|sent| sent.id == id)
    }

    pub(super) fn take_answer(&mut self, answer: Answer, flows: &mut Flows, now: MonoTime) -> Next {
        if let (Answer::Working, Some(sent)) = (&answer, &mut self.sent) {
            (sent.heard, sent.is_confirmed) = (now, true);
            return Next::Wait;
        }
        self.sent = None;
        match answer {
            Answer::Outcome(Outcome::Reply(reply)) => return Next::End(result_of(reply), self.reservation.take()),
            Answer::NeedsLog => return Next::Write,
            Answer::Larger(bytes) => {
                let room = with_spare_room(bytes.into()).min(self.most / 2) as u32;
                (self.needs, self.reservation) = (Some(Need::new(room.max(bytes))), None);
            }
            _ => {
                flows.count_retry();
                self.retry_at = now.after(BACKOFF);
            }
        }
        Next::Wait
    }

    /// The leader need not go on with it.
    pub(super) fn cancel(&mut self, to: Destination, flows: &mut Flows) {
        self.sent.take().into_iter().for_each(|sent| flows.cancel(sent.to.node, to, vec![sent.id]));
    }

    /// Whether its deadline moves by this tick.
    pub(super) fn goes_on(&mut self, tick: Duration, now: MonoTime) -> bool {
        self.postponed += tick;
        self.postponed < MAX_POSTPONED
            && self.sent.as_ref().is_some_and(|sent| sent.is_confirmed && now.since(sent.heard) < STALL)
    }
}
