//! Lets a request wait for the earlier ones at other shards, as [`crema_shard::client::request::Order`] decides. Meanwhile the
//! connection plans nothing.

use super::Connection;
use super::asked::Waiting;
use super::delayed::MAX_DELAYED;
use crate::clock;
use crate::resp::stream::Reader;
use crema_core::ShardId;
use crema_core::command::{Cmd, Command};
use crema_shard::{ClientResult, Refusal};

impl Connection {
    /// Sends or refuses the waiting request, unless it must wait longer. Returns whether it was sent or delayed.
    #[inline]
    pub(super) fn try_send(&mut self) -> bool {
        let Some(Waiting { load, rule, epoch, position, may_delay, .. }) = self.asked.waiting else { return false };
        if self.asked.order.refuses(rule, load, position) {
            self.refuse_waiting(Refusal::AfterFailure);
        } else if !self.asked.order.delays(rule, load, epoch)
            && let Some(request) = self.asked.take_waiting()
        {
            match load.shard.filter(|shard| may_delay && self.delayed.len() < MAX_DELAYED && *shard != ShardId::WIDE) {
                Some(shard) => self.delay(shard, request),
                None => {
                    self.send_delayed_before(&request, load.shard);
                    self.asked.batch.push(request);
                }
            }
            return true;
        }
        false
    }

    /// Call this after new results. The deadline of a request starts after its wait.
    pub(super) fn end_wait(&mut self) {
        if self.try_send()
            && let Some(request) = self.asked.batch.last_mut()
        {
            request.deadline = clock::mono().after(self.link.front.deadline);
            self.queue[(request.token.0 - self.first) as usize].deadline = request.deadline;
        }
    }

    pub(super) fn refuse_waiting(&mut self, refusal: Refusal) {
        if let Some(request) = self.asked.take_waiting() {
            self.complete(request.token.0, ClientResult::NotApplied(refusal));
        }
    }

    /// After a write has failed, only the commands that have arrived are refused. Call this before replies are written.
    pub(super) fn limit_refusals(&mut self, rd: &Reader<'_>) {
        // With TLS, the first position can be too high. Later calls correct it.
        if self.asked.order.refusals_end() > self.buffered {
            self.asked.order.end_refusals_at(self.buffered + (self.ahead.len() + rd.unread()) as u64);
        }
    }
}

/// Whether `LOADING` as its reply counts as the failure of a write.
pub(super) fn may_write(command: Command<'_>) -> bool {
    command.row.may_write() || matches!(command.row.cmd, Cmd::Exec)
}
