//! The requests of a connection that have no answer yet.

use super::inflight::{AnsweredBy, InFlight};
use crate::resp::client::unanswered::Unanswered;
use crate::resp::shared::watches::WatchGuard;
use bytes::Bytes;
use crema_core::{Epoch, MonoTime};
use crema_shard::client::request::{Load, Order, Planned, Request, Rule};
use crema_shard::{ClientRequest, ClientResult, ConnId, Target, Token};

pub(super) struct Asked {
    conn: ConnId,
    /// Not sent yet.
    pub batch: Vec<ClientRequest>,
    pub by_shard: Unanswered,
    pub order: Order,
    /// The last request, until [`Order`] lets it go.
    pub waiting: Option<Waiting>,
    /// Requests whose replies can hold values and cannot be refused: writes, and reads that follow writes in the log.
    pub values: usize,
    pub room: usize,
    /// The sum of `Load::reach`.
    pub reach: usize,
}

pub(super) struct Waiting {
    pub request: ClientRequest,
    pub load: Load,
    pub rule: Rule,
    pub epoch: Epoch,
    pub position: u64,
    /// A read that this node could answer, if no earlier request were open at its shard.
    pub may_delay: bool,
}

/// What the connection adds to a request.
pub(super) struct Sending {
    pub number: u64,
    pub room: usize,
    pub began: MonoTime,
    pub deadline: MonoTime,
    pub rule: Rule,
    /// Of the view that it was planned with.
    pub epoch: Epoch,
    /// Where its command begins in the input.
    pub position: u64,
    pub watch: Option<Box<WatchGuard>>,
    /// See [`Waiting::may_delay`].
    pub may_delay: bool,
}

impl Asked {
    pub(super) fn new(conn: ConnId) -> Asked {
        let ((batch, by_shard), order) = (Default::default(), Order::new(conn));
        Asked { conn, batch, by_shard, order, waiting: None, values: 0, room: 0, reach: 0 }
    }

    /// Counts a request, and makes it the waiting one.
    pub(super) fn push(&mut self, Planned { request, reply }: Planned, sending: Sending) -> InFlight {
        let Sending { number, room, began, deadline, rule, epoch, position, watch, may_delay } = sending;
        let answered_by = match request.target {
            Target::Nodes => AnsweredBy::Nodes,
            Target::Search(_) => AnsweredBy::Search,
            _ => AnsweredBy::Keys,
        };
        let mut load = request.load;
        let room = if load.write && !load.answers_values { 0 } else { room as u32 };
        if answered_by != AnsweredBy::Nodes {
            load.answers_values |= !load.write && self.order.has_writes() && !self.by_shard.allows(load.shard, epoch);
            self.by_shard.sent(load.shard, epoch);
        }
        self.values += usize::from(load.answers_values);
        self.room += room as usize * load.width.max(1) as usize;
        self.reach += load.reach as usize;
        self.order.arrive(rule, load, epoch);
        self.waiting = Some(Waiting {
            request: ClientRequest { planned_in: epoch, ..request.of(self.conn, Token(number), room, deadline) },
            load,
            rule,
            epoch,
            position,
            // After a wait for other shards, no later result may come that would end the delay.
            may_delay: may_delay && !self.order.delays(rule, load, epoch),
        });
        InFlight { reply, began, deadline, is_silent: false, load, epoch, room, answered_by, watch }
    }

    /// Ends the wait. The caller sends the request, or completes it.
    #[inline]
    pub(super) fn take_waiting(&mut self) -> Option<ClientRequest> {
        let Waiting { request, load, epoch, .. } = self.waiting.take()?;
        self.order.open(load, epoch);
        Some(request)
    }

    /// Sends a request to the host that has no result.
    pub(super) fn report(&mut self, ops: Bytes, deadline: MonoTime) {
        self.batch.push(Request::to_nodes(ops).of(self.conn, Token(u64::MAX), 0, deadline));
    }

    pub(super) fn answered(&mut self, command: &InFlight, result: &ClientResult) {
        let load = command.load;
        if command.answered_by != AnsweredBy::Nodes {
            self.by_shard.answered(load.shard);
        }
        self.order.close(load, &command.reply, result);
        self.values -= usize::from(load.answers_values);
        self.room -= command.room as usize * load.width.max(1) as usize;
        self.reach -= load.reach as usize;
    }
}
