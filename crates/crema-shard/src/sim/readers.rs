//! Reads without the driver, as in the connection tasks of crema-node. Anything may happen between their three steps:
//! begin, value and finish. Later requests of the connection wait.

use super::{Event, Finished, MS, US, World};
use crate::{ClientRequest, ClientResult, ConnId, Input as HostInput, ReadLevel, Target, Token};
use crema_core::operation::cross_shard::CrossShard;
use crema_core::{Found, NodeId, OpsRef, Published, Reply, Seen, SlotRange};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

enum Stage {
    Begin,
    /// Needs no lease, and only one step.
    Relaxed(Option<Duration>),
    Value(Seen),
    Finish(Seen, Found<Reply>),
}

pub(super) struct Reader {
    node: NodeId,
    published: Arc<Published>,
    request: ClientRequest,
    stage: Stage,
}

impl World {
    fn step_pause(&mut self) -> u64 {
        if self.conditions.stalled > 0 && self.rng.permille(self.conditions.stalled) {
            return self.rng.below(1_500 * MS);
        }
        let most = if self.rng.permille(850) { 30 * US } else { 3 * MS };
        self.rng.below(most)
    }

    /// Tries a read without the driver first.
    pub(super) fn take_request(&mut self, node: NodeId, request: ClientRequest) {
        let conn = request.conn;
        if let Some(behind) = self.behind.get_mut(&conn) {
            behind.push_back(request);
            return;
        }
        let published = self.readable(node, &request);
        match published {
            Some(published) => {
                self.next_reader += 1;
                let id = self.next_reader;
                let stage = match request.level {
                    ReadLevel::Linearizable => Stage::Begin,
                    ReadLevel::Bounded(age) => Stage::Relaxed(Some(age)),
                    ReadLevel::Local => Stage::Relaxed(None),
                };
                self.readers.insert(id, Reader { node, published, request, stage });
                self.behind.insert(conn, VecDeque::new());
                let at = self.now + self.step_pause();
                self.at(at, Event::Reader(id));
            }
            None => {
                self.asked.insert((conn, request.token), self.only_shard(node, &request));
                self.input(node, HostInput::Request(request));
            }
        }
    }

    /// `None` unless the request is for one slot.
    pub(super) fn only_shard(&self, node: NodeId, request: &ClientRequest) -> Option<SlotRange> {
        let Target::Slot(slot) = request.target else { return None };
        self.host(node)?
            .view()
            .slots
            .owner(slot)
            .map(|(range, _)| range)
            .filter(|_| !CrossShard::uses_cross_shard_session(&request.ops))
    }

    /// Whether the driver may have a request of the connection for this shard.
    pub(super) fn has_asked(&self, conn: ConnId, shard: Option<SlotRange>) -> bool {
        let overlap = |a: SlotRange, b: SlotRange| a.start < b.end && b.start < a.end;
        self.asked
            .range((conn, Token(0))..=(conn, Token(u64::MAX)))
            .any(|(_, asked)| asked.is_none_or(|asked| shard.is_some_and(|shard| overlap(asked, shard))))
    }

    /// `None`: only the driver may answer.
    fn readable(&self, node: NodeId, request: &ClientRequest) -> Option<Arc<Published>> {
        if request.write || !self.options.local_reads {
            return None;
        }
        // Commands of one connection take effect in order within a shard.
        let shard = self.only_shard(node, request).filter(|shard| !self.has_asked(request.conn, Some(*shard)))?;
        let single =
            OpsRef::parse(&request.ops).is_ok_and(|ops| ops.len() == 1 && ops.iter().all(|op| Published::answers(&op)));
        let view = self.host(node)?.view();
        view.shard(view.shard_of(crema_core::Slot(shard.start))?)?.published.clone().filter(|_| single)
    }

    pub(super) fn reader_step(&mut self, id: u64) {
        let Some(mut reader) = self.readers.remove(&id) else { return };
        if self.paused(reader.node) {
            let at = self.now + 3 * MS + self.rng.below(MS);
            self.readers.insert(id, reader);
            self.at(at, Event::Reader(id));
            return;
        }
        let op = OpsRef::parse(&reader.request.ops).ok().and_then(|ops| ops.iter().next());
        let next = match std::mem::replace(&mut reader.stage, Stage::Begin) {
            Stage::Begin => op.and_then(|op| reader.published.begin(&op)).map(Stage::Value),
            Stage::Value(seen) => {
                op.and_then(|op| reader.published.observe(&op)).map(|found| Stage::Finish(seen, found))
            }
            Stage::Relaxed(age) => {
                let clock = self.nodes[&reader.node].clock.now(self.now).mono;
                if let Some(reply) = op.and_then(|op| reader.published.read_relaxed(&op, age, clock)) {
                    return self.read_done(&reader, reply);
                }
                None
            }
            Stage::Finish(seen, found) => {
                let clock = self.nodes[&reader.node].clock.now(self.now).mono;
                if reader.published.finish(seen, found.expire_at, clock) {
                    return self.read_done(&reader, found.answer);
                }
                None
            }
        };
        match next {
            Some(stage) => {
                reader.stage = stage;
                self.readers.insert(id, reader);
                let at = self.now + self.step_pause();
                self.at(at, Event::Reader(id));
            }
            None => {
                let (node, conn) = (reader.node, reader.request.conn);
                self.asked.insert((conn, reader.request.token), self.only_shard(node, &reader.request));
                self.input(node, HostInput::Request(reader.request));
                self.release(node, conn);
            }
        }
    }

    fn read_done(&mut self, reader: &Reader, reply: Reply) {
        let (conn, token) = (reader.request.conn, reader.request.token);
        self.local_reads += 1;
        self.trace
            .note(self.now, format!("{:?} answers {conn:?} {token:?} without the driver: {reply:?}", reader.node));
        if let Err(e) = self.ledger.completed(reader.node, conn, token) {
            self.violations.push(e);
        }
        self.finished.push(Finished { conn, token, result: ClientResult::Reply(reply) });
        self.release(reader.node, conn);
    }

    fn release(&mut self, node: NodeId, conn: ConnId) {
        for request in self.behind.remove(&conn).unwrap_or_default() {
            self.take_request(node, request);
        }
    }

    pub(super) fn forget_reads(&mut self, gone: impl Fn(NodeId, ConnId) -> bool) {
        let (readers, behind, asked) = (&mut self.readers, &mut self.behind, &mut self.asked);
        readers.retain(|_, r| {
            let hit = gone(r.node, r.request.conn);
            if hit {
                behind.remove(&r.request.conn);
                asked.retain(|(c, _), _| *c != r.request.conn);
            }
            !hit
        });
    }
}
