//! The requests of a connection that have no answer yet.

use super::PART_BITS;
use crate::resp::inflight::{InFlight, Part};
use crate::resp::order::Unanswered;
use bytes::Bytes;
use crema_core::{MonoTime, ShardId};
use crema_shard::{ClientRequest, ConnId, Token};

pub(super) struct Asked {
    pub conn: ConnId,
    /// Not sent yet.
    pub batch: Vec<ClientRequest>,
    pub by_shard: Unanswered,
    pub writes: usize,
    /// Requests whose replies can hold values and cannot be refused: writes, and reads that follow writes in the log.
    pub values: usize,
    pub room: usize,
    /// The sum of `Part::reach`.
    pub reach: usize,
}

impl Asked {
    pub(super) fn push(&mut self, number: u64, index: u32, room: usize, command: &mut InFlight) {
        let deadline = command.deadline;
        let Some(part) = command.part_mut(index) else { return };
        part.answers_values |= !part.write && self.writes > 0 && !self.by_shard.allows(part.shard);
        part.room = if part.write && !part.answers_values { 0 } else { room as u32 };
        self.by_shard.sent(part.shard);
        self.writes += usize::from(part.write);
        self.values += usize::from(part.answers_values);
        self.room += part.room as usize;
        self.reach += part.reach as usize;
        self.batch.push(ClientRequest {
            conn: self.conn,
            token: Token(number << PART_BITS | u64::from(index)),
            shard: part.shard,
            write: part.write,
            level: crema_shard::ReadLevel::Linearizable,
            ops: part.ops.clone(),
            room: part.room,
            deadline,
        });
    }

    /// Sends a request to the host that has no result.
    pub(super) fn report(&mut self, ops: Bytes, deadline: MonoTime) {
        self.batch.push(ClientRequest {
            conn: self.conn,
            token: Token(u64::MAX),
            shard: ShardId::NODES,
            write: false,
            level: crema_shard::ReadLevel::Linearizable,
            ops,
            room: 0,
            deadline,
        });
    }

    pub(super) fn answered(&mut self, part: &Part) {
        self.by_shard.answered(part.shard);
        self.writes = self.writes.saturating_sub(usize::from(part.write));
        self.values = self.values.saturating_sub(usize::from(part.answers_values));
        self.room = self.room.saturating_sub(part.room as usize);
        self.reach = self.reach.saturating_sub(part.reach as usize);
    }

    pub(super) fn give_up(&mut self) {
        self.by_shard.give_up();
        (self.writes, self.values, self.room, self.reach) = (0, 0, 0, 0);
    }
}
