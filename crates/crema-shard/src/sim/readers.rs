//! Reads without the driver, as in the connection tasks of crema-node. Anything may happen between their steps: begin,
//! value and finish, for each key. Later requests of the connection wait.

use super::{Event, Finished, MS, US, World};
use crate::{ClientRequest, ClientResult, ConnId, Input as HostInput, ReadLevel, Target, Token};
use crema_core::leased::together::Begun;
use crema_core::operation::cross_shard::CrossShard;
use crema_core::{Found, MonoTime, NodeId, Op, OpsRef, Published, Reply, Seen, SlotRange};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

enum Stage {
    Begin,
    /// Needs no lease, and only one step.
    Relaxed(Option<Duration>),
    Value(Seen),
    Finish(Seen, Found<Reply>),
    /// Of several keys: those that were read so far.
    Values(Vec<(Begun, Found<Reply>)>),
    /// Of several keys: the moment, and how many have passed.
    Checks(Vec<(Begun, Found<Reply>)>, MonoTime, usize),
}

enum Next {
    Stage(Stage),
    Done(Reply),
}

pub(super) struct Reader {
    node: NodeId,
    /// For each operation.
    replicas: Vec<Arc<Published>>,
    request: ClientRequest,
    stage: Stage,
}

impl Reader {
    /// `None` if the driver must answer.
    fn step(&mut self, clock: MonoTime) -> Option<Next> {
        let ops = Vec::from_iter(OpsRef::parse(&self.request.ops).ok()?.iter());
        let (replica, op) = (self.replicas.first()?, ops.first()?);
        Some(Next::Stage(match std::mem::replace(&mut self.stage, Stage::Begin) {
            Stage::Begin => Stage::Value(replica.begin(op)?),
            Stage::Value(seen) => Stage::Finish(seen, replica.observe(op, || clock)?),
            Stage::Relaxed(age) => return replica.read_relaxed(op, age, clock).map(Next::Done),
            Stage::Finish(seen, found) => {
                return replica.finish(seen, found.expire_at, clock).then_some(Next::Done(found.answer));
            }
            Stage::Values(all) if all.len() == ops.len() => Stage::Checks(all, clock, 0),
            Stage::Values(mut all) => {
                let (replica, op) = (&self.replicas[all.len()], &ops[all.len()]);
                all.push((replica.begin_among(op)?, replica.observe(op, || clock)?));
                Stage::Values(all)
            }
            Stage::Checks(all, _, passed) if passed == ops.len() => {
                return Some(Next::Done(Reply::Array(all.into_iter().map(|(_, found)| found.answer).collect())));
            }
            Stage::Checks(all, at, next) => {
                let is_valid = self.replicas[next].finish_among(&ops[next], all[next].0, all[next].1.expire_at, at);
                is_valid.then_some(Stage::Checks(all, at, next + 1))?
            }
        }))
    }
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
        match self.readable(node, &request) {
            Some(replicas) => {
                self.next_reader += 1;
                let id = self.next_reader;
                let stage = match request.level {
                    _ if replicas.len() > 1 => Stage::Values(Vec::new()),
                    ReadLevel::Linearizable => Stage::Begin,
                    ReadLevel::Bounded(age) => Stage::Relaxed(Some(age)),
                    ReadLevel::Local => Stage::Relaxed(None),
                };
                self.readers.insert(id, Reader { node, replicas, request, stage });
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
    fn readable(&self, node: NodeId, request: &ClientRequest) -> Option<Vec<Arc<Published>>> {
        let (shard, ops) = (self.only_shard(node, request), OpsRef::parse(&request.ops).ok()?);
        let fits = match request.target {
            Target::Keys | Target::ValidatedRead => ops.len() > 1 && request.level == ReadLevel::Linearizable,
            _ => ops.len() == 1 && shard.is_some(),
        };
        // Commands of one connection take effect in order within a shard.
        let is_next = !self.has_asked(request.conn, Some(shard.unwrap_or(SlotRange::ALL)));
        if request.write || !self.options.local_reads || !fits || !is_next {
            return None;
        }
        let view = self.host(node)?.view();
        let replica = |op: Op<'_>| {
            view.shard(view.shard_of(op.slot()?)?)?.readable().cloned().filter(|_| Published::answers(&op))
        };
        ops.iter().map(replica).collect()
    }

    pub(super) fn reader_step(&mut self, id: u64) {
        let Some(mut reader) = self.readers.remove(&id) else { return };
        if self.paused(reader.node) {
            let at = self.now + 3 * MS + self.rng.below(MS);
            self.readers.insert(id, reader);
            self.at(at, Event::Reader(id));
            return;
        }
        match reader.step(self.nodes[&reader.node].clock.now(self.now).mono) {
            Some(Next::Done(reply)) => self.read_done(&reader, reply),
            Some(Next::Stage(stage)) => {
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
