//! Keeps the requests of a connection to one shard in order, also while a large reply waits for memory.

use super::chains::is_linked;
use super::{Gateway, Lane, Long, PendingRead, WriteState, flows};
use crate::client_memory::Account;
use crate::effect::{ClientResult, Completion};
use crate::input::{ConnId, ReadLevel, ShardRequest};
use crate::links::link::SMALL_BYTES;
use bytes::Bytes;
use crema_core::operation::keys::Exists;
use crema_core::operation::wide::Wide;
use crema_core::{KeyRef, Op, OpError, Reply, ShardId, encode_ops};
use std::collections::VecDeque;
use std::sync::Arc;

/// A read with a larger reply waits for earlier writes of its connection: every replica computes the replies of logged
/// reads.
const LOGGED_READ_ROOM: u32 = 4 * 1024;

impl Gateway {
    pub(super) fn release_held(&mut self, conn: ConnId, shard: ShardId) {
        let Some(lane) = self.lanes.get_mut(&(conn, shard)) else { return };
        if lane.needs.is_some() || lane.long.is_some() {
            return;
        }
        let mut released = Vec::new();
        let (mut writes, mut reads, mut large) = (lane.writes, lane.reads, lane.large);
        while let Some(next) = lane.held.front()
            && !must_wait(next, writes, reads, large)
        {
            if self.uploads.is_for(next) {
                lane.long = Some(Box::new(Long::Upload(self.uploads.begin())));
                self.long.insert((conn, shard));
                break;
            }
            if next.write || writes > 0 {
                writes += 1
            } else {
                reads += 1;
                large += usize::from(is_large(next.room));
            }
            released.extend(lane.held.pop_front());
        }
        if writes == 0 && reads == 0 && lane.held.is_empty() {
            self.lanes.remove(&(conn, shard));
        }
        for r in released {
            self.admit(r, None);
        }
    }

    /// The reply is too large: holds the read and the later requests of its connection until there is memory.
    pub(super) fn needs_room(&mut self, shard: ShardId, id: u64, bytes: u32) {
        if let Some((conn, lane)) = self.put_back(shard, id)
            && lane.needs.replace(bytes).is_none()
        {
            self.waiting_for_memory.push_back((conn, shard));
        }
    }

    /// Makes a sent read the first held request of its lane again. The later reads of its connection follow it.
    pub(super) fn put_back(&mut self, shard: ShardId, id: u64) -> Option<(ConnId, &mut Lane)> {
        let flow = &mut self.flows[shard];
        let conn = flow.reading.get(&id)?.conn;
        let later: Vec<u64> = flow.reading.range(id..).filter(|(_, r)| r.conn == conn).map(|(id, _)| *id).collect();
        let mut back: Vec<PendingRead> = later.iter().filter_map(|id| flow.reading.remove(id)).collect();
        let (own, others) = std::mem::take(&mut flow.reads).into_iter().partition(|r| r.conn == conn);
        flow.reads = others;
        back.extend::<VecDeque<PendingRead>>(own);
        let Some(lane) = self.lanes.get_mut(&(conn, shard)) else {
            self.in_flight -= back.len();
            return None;
        };
        // A later read of the lane may be long. It is not sent before this one is answered, and begins again.
        lane.long = None;
        lane.reads -= back.len();
        lane.large -= back.iter().filter(|r| is_large(r.room)).count();
        for r in back.into_iter().rev() {
            let PendingRead { conn, token, ops, deadline, room, grant } = r;
            // Its reservation ends here, and with it the room.
            let room = if grant.is_some() { 0 } else { room };
            let level = ReadLevel::Linearizable;
            lane.held.push_front(ShardRequest {
                conn,
                token,
                target: shard,
                write: false,
                level,
                ops,
                room,
                deadline,
                planned_in: crate::ANY_EPOCH,
            });
        }
        Some((conn, lane))
    }

    pub(super) fn retry_large_reads(&mut self, done: &mut Vec<Completion>) {
        for (conn, shard) in std::mem::take(&mut self.waiting_for_memory) {
            let Some(lane) = self.lanes.get_mut(&(conn, shard)) else { continue };
            let Some(needs) = lane.needs else { continue };
            if lane.reads > lane.large {
                // Small and large replies can overtake each other.
                self.waiting_for_memory.push_back((conn, shard));
                continue;
            }
            let account = self.accounts.get(&conn).cloned();
            if account.as_ref().is_some_and(|a| u64::from(needs) > a.memory().limit()) {
                // The reply can never fit.
                lane.needs = None;
                self.end_held(conn, shard, ClientResult::Reply(Reply::Error(OpError::ReplyTooLarge)), done);
                continue;
            }
            let mut grant = account.as_ref().and_then(|a| a.reserve(needs.into()));
            if account.is_some() && grant.is_none() {
                self.waiting_for_memory.push_back((conn, shard));
                continue;
            }
            lane.needs = None;
            // The next replies probably have the same size. Reserves memory for them within a fair share.
            while let Some(lane) = self.lanes.get_mut(&(conn, shard))
                && lane.held.front().is_some_and(|next| !next.write)
                && let Some(read) = lane.held.pop_front()
            {
                self.admit(ShardRequest { room: needs, ..read }, grant.take());
                let fair = |a: &&Arc<Account>| a.bytes() + u64::from(needs) <= a.memory().fair_share() / 2;
                grant = account.as_ref().filter(fair).and_then(|a| a.reserve(needs.into()));
                if grant.is_none() {
                    break;
                }
            }
            self.release_held(conn, shard);
        }
    }

    pub(super) fn end_held(&mut self, conn: ConnId, shard: ShardId, result: ClientResult, done: &mut Vec<Completion>) {
        let Some(lane) = self.lanes.get_mut(&(conn, shard)) else { return };
        let Some(first) = lane.held.pop_front() else { return };
        self.in_flight -= 1;
        if result.is_failure() {
            self.chains.fail(conn, &first.ops);
        }
        done.push(Completion::of(&first, result));
        self.release_held(conn, shard);
    }

    /// Ends the long read or the upload of a lane. Its request stays the first held one.
    pub(super) fn drop_long(&mut self, (conn, shard): (ConnId, ShardId)) {
        self.long.remove(&(conn, shard));
        match self.lanes.get_mut(&(conn, shard)).and_then(|lane| lane.long.take()).map(|long| *long) {
            Some(Long::Read(mut read)) => {
                self.cancelled.extend(read.forget().map(|(node, id)| (node, shard, vec![id])))
            }
            Some(Long::Upload(upload)) => self.uploads.abandon(self.flows.receiver_of(shard), upload),
            None => {}
        }
    }

    /// The same, and its request gets this result.
    pub(super) fn end_long(&mut self, key: (ConnId, ShardId), result: ClientResult, done: &mut Vec<Completion>) {
        self.drop_long(key);
        self.end_held(key.0, key.1, result, done);
    }

    /// Sets the account for the connection's large replies.
    pub fn connection_opened(&mut self, conn: ConnId, account: Arc<Account>) {
        self.accounts.insert(conn, account);
    }

    /// The account of a connection.
    pub fn account(&self, conn: ConnId) -> Option<&Arc<Account>> {
        self.accounts.get(&conn)
    }

    /// Drops unsent requests, cancels sent reads, and empties writes with a sequence number, because the session needs
    /// every number. Writes of a chain stay, because a late copy of one must not run without the others.
    pub fn connection_closed(&mut self, conn: ConnId) {
        self.accounts.remove(&conn);
        self.waiting_for_memory.retain(|(c, _)| *c != conn);
        for key in Vec::from_iter(self.long.iter().copied().filter(|(of, _)| *of == conn)) {
            self.drop_long(key);
        }
        self.uploads.connection_closed(conn);
        self.chains.connection_closed(conn);
        let mut shards = Vec::new();
        self.lanes.retain(|(c, shard), lane| {
            if *c == conn {
                self.in_flight -= lane.held.len();
                shards.push(*shard);
            }
            *c != conn
        });
        // The order of messages must not depend on a hash table.
        shards.sort_unstable();
        for shard in shards {
            let flow = &mut self.flows[shard];
            let before = flow.reads.len() + flow.window.len();
            flow.reads.retain(|r| r.conn != conn);
            let mut position = 0;
            flow.window.retain(|w| {
                position += 1;
                w.conn != conn || position <= flow.ever_sent
            });
            self.in_flight -= before - flow.reads.len() - flow.window.len();
            for w in flow
                .window
                .iter_mut()
                .filter(|w| w.conn == conn && w.state == WriteState::Waiting && !is_linked(&w.ops))
            {
                w.ops = empty_write(shard);
            }
            let gone: Vec<u64> = flow.reading.iter().filter(|(_, r)| r.conn == conn).map(|(id, _)| *id).collect();
            gone.iter().for_each(|id| _ = flow.reading.remove(id));
            self.in_flight -= gone.len();
            if let (false, Some(target)) = (gone.is_empty(), flow.target) {
                self.cancelled.push((target.node, shard, gone));
            }
        }
    }

    /// Replaces a queued write whose client is gone.
    pub fn replacement(&self, shard: ShardId, id: u64) -> Option<Bytes> {
        let (shard, id) = flows::sender_of(shard, id);
        let flow = self.flows.get(shard)?;
        let write = flow.window.get(flow.position(id)?)?;
        (write.state == WriteState::Waiting && !self.lanes.contains_key(&(write.conn, shard)))
            .then(|| write.ops.clone())
    }
}

/// Writes wait for reads. Reads with a possibly large reply wait for writes. Other reads wait for reads with large
/// replies.
pub(super) fn must_wait(next: &ShardRequest, writes: usize, reads: usize, large: usize) -> bool {
    match next.write {
        true => reads > 0,
        false => (writes > 0 && next.room > LOGGED_READ_ROOM) || (large > 0 && !is_large(next.room)),
    }
}

pub(super) fn is_large(room: u32) -> bool {
    room as usize > SMALL_BYTES
}

/// Changes nothing, but uses a number of the session.
pub(crate) fn empty_write(flow: ShardId) -> Bytes {
    let key = KeyRef::new(0, b"").expect("an empty key is a key");
    let ops = encode_ops(&[Op::Exists(Exists { key })]).expect("one small operation");
    if flow == ShardId::WIDE { Wide::of(&ops).request().expect("one small operation") } else { ops }
}
