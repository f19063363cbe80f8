//! A read must not overtake the connection's earlier requests at its shard. If this node has a lease, the read waits here
//! for their results. That costs no round trip, and much less than the way through the log.
//!
//! ```text
//!   delayed --all earlier commands have their results--> read under the lease --it fails--> sent, with all others
//!           --a later request must follow it----------------------------------------------> sent before that request
//!           --an earlier command takes long-----------------------------------------------> sent, with all others
//! ```

use super::Connection;
use crate::clock;
use crema_core::reply::ReplyRef;
use crema_core::{Epoch, OpsRef, Reply, ShardId};
use crema_shard::{ClientRequest, ClientResult, Refusal, RoutingView};
use std::time::Duration;

/// Reads wait only for commands that have used less than this part of their time. So a slow shard does not use up the
/// time of reads at other shards.
const DEADLINE_PARTS: u32 = 8;

/// They are answered without a yield.
pub(super) const MAX_DELAYED: usize = 128;

pub(super) struct DelayedRead {
    shard: ShardId,
    request: ClientRequest,
}

impl DelayedRead {
    /// `None` if the driver must answer. That includes replies beyond the reserved room.
    fn answer(&self, view: &RoutingView) -> Option<Reply> {
        let published = view.shard(self.shard)?.published.as_deref()?;
        let op = OpsRef::trusted(&self.request.ops).ok()?.iter().next()?;
        let (seen, room) = (published.begin(&op)?, self.request.room as usize);
        let found = published.look(&op, |reply| match reply {
            Ok(ReplyRef::Bulk(text)) if text.len() > room => None,
            Ok(ReplyRef::Encoded(bytes)) if bytes.len() > room => None,
            reply => Some(reply.map_or_else(Reply::Error, ReplyRef::to_reply)),
        })?;
        found.answer.filter(|_| published.finish(seen, found.expire_at, clock::mono()))
    }
}

impl Connection {
    /// Takes a read of one key behind an open request.
    pub(super) fn delay(&mut self, shard: ShardId, request: ClientRequest) {
        self.delayed.push_back(DelayedRead { shard, request });
    }

    /// How long the delayed reads may still wait. `None` without any.
    pub(super) fn delay_left(&self) -> Option<Duration> {
        self.delayed.front()?;
        let oldest = self.queue.iter().find(|command| !command.is_finished())?;
        Some(oldest.began.after(self.link.front.deadline / DEADLINE_PARTS).since(clock::mono()))
    }

    /// Call this after new results, and after [`Connection::delay_left`].
    pub(super) fn answer_delayed(&mut self, view: &RoutingView) {
        let mut finished = 0;
        while let Some(read) = self.delayed.front() {
            finished += self.queue.range(finished..).take_while(|command| command.is_finished()).count();
            let number = self.first + finished as u64;
            if read.request.token.0 != number {
                break;
            }
            // If one read fails, all are sent, so that they share one round trip.
            let Some(reply) = read.answer(view) else { return self.send_delayed(|_| true) };
            self.delayed.pop_front();
            self.tally.of(self.queue[finished].reply.name, &self.link.front.stats).leased += 1;
            self.complete(number, ClientResult::Reply(reply));
        }
        if self.delay_left() == Some(Duration::ZERO) {
            self.send_delayed(|_| true);
        }
    }

    /// A write to a shard, or with `None` to several, may still take effect. The reads behind it must not come first.
    #[cold]
    pub(super) fn refuse_delayed(&mut self, place: Option<(ShardId, Epoch)>) {
        for read in std::mem::take(&mut self.delayed) {
            match place.is_none_or(|(shard, epoch)| shard == read.shard || epoch != read.request.planned_in) {
                true => self.complete(read.request.token.0, ClientResult::NotApplied(Refusal::Busy(read.shard))),
                false => self.delayed.push_back(read),
            }
        }
    }

    /// Sends the reads that `later` must not overtake. `shard` is that of `later`, or `None` for several.
    pub(super) fn send_delayed_before(&mut self, later: &ClientRequest, shard: Option<ShardId>) {
        let Some(first) = self.delayed.front() else { return };
        // A shard can have other slots in another epoch.
        let shard = shard.filter(|_| first.request.planned_in == later.planned_in);
        self.send_delayed(|read| shard.is_none_or(|shard| shard == read.shard));
    }

    fn send_delayed(&mut self, must_leave: impl Fn(&DelayedRead) -> bool) {
        self.asked.batch.extend(self.delayed.iter().filter(|read| must_leave(read)).map(|read| read.request.clone()));
        self.delayed.retain(|read| !must_leave(read));
    }
}
