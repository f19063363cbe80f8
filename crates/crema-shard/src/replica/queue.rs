//! Requests and commands that a leader has taken, until it proposes them.

use super::{MAX_QUEUED, Replica, only_op};
use crate::effect::Effects;
use crate::message::{Answer, Ticket};
use bytes::Bytes;
use crema_core::limits::PLAIN_REQUEST_BYTES;
use crema_core::operation::large::Stage;
use crema_core::operation::wide::Wide;
use crema_core::{Incarnation, MonoTime, Op, OpError, OpsRef, SessionTag};
use std::time::Duration;

const MAX_QUEUED_BYTES: usize = 4 * PLAIN_REQUEST_BYTES;

/// The queue that has the writes of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Source {
    #[default]
    Shard,
    Wide,
}

pub(super) enum Queued {
    Write(QueuedWrite),
    Open { ticket: Ticket, gateway: Incarnation },
    Command(Bytes),
}

pub(super) struct QueuedWrite {
    pub(super) ticket: Ticket,
    pub(super) tag: SessionTag,
    pub(super) ops: Bytes,
    pub(super) script: Option<QueuedScript>,
    /// The memory that is made free for it, before it is proposed.
    pub(super) room: u64,
    /// See [`crate::message::Request::splits`].
    splits: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct QueuedScript {
    pub(super) since: Duration,
    /// Set if its job was abandoned.
    pub(super) refusal: Option<OpError>,
    /// Whether a job has found that it uses other shards.
    pub(super) is_wide: bool,
}

impl Queued {
    pub(super) fn write(&self) -> Option<&QueuedWrite> {
        if let Queued::Write(write) = self { Some(write) } else { None }
    }
}

#[derive(Default)]
pub(super) struct Queue {
    items: Vec<Queued>,
    /// Bytes of the writes, and how many of them have a script.
    bytes: usize,
    scripts: usize,
    /// How many writes have left it.
    pub(super) taken: u64,
    /// The memory that the next hold waits for.
    pub(super) hold_room: u64,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) fn has_scripts(&self) -> bool {
        self.scripts > 0
    }

    pub(super) fn writes(&self) -> impl Iterator<Item = &QueuedWrite> {
        self.items.iter().filter_map(Queued::write)
    }

    pub(super) fn writes_mut(&mut self) -> impl Iterator<Item = &mut QueuedWrite> {
        self.items.iter_mut().filter_map(|item| if let Queued::Write(write) = item { Some(write) } else { None })
    }

    pub(super) fn first_room(&self) -> u64 {
        self.writes().next().map_or(0, |write| write.room).max(self.hold_room)
    }

    /// Whether its first write waits for a wide job.
    pub(super) fn begins_wide(&self) -> bool {
        self.has_scripts() && self.writes().next().and_then(|write| write.script).is_some_and(|script| script.is_wide)
    }

    pub(super) fn room(&self) -> u64 {
        self.writes().map(|write| write.room).sum::<u64>() + self.hold_room
    }

    /// Queues an entry without a client, even if the queue is full.
    pub(super) fn push_command(&mut self, entry: Bytes) {
        self.items.push(Queued::Command(entry));
    }

    /// The same, before the writes that need the entry.
    pub(super) fn push_command_first(&mut self, entry: Bytes) {
        self.items.insert(0, Queued::Command(entry));
    }

    pub(super) fn take_all(&mut self) -> Vec<Queued> {
        (self.taken, self.bytes, self.scripts) = (self.taken + self.items.len() as u64, 0, 0);
        std::mem::take(&mut self.items)
    }

    /// Takes the writes that know fewer splits.
    pub(super) fn take_outdated(&mut self, splits: u32) -> Vec<Queued> {
        let is_outdated = |item: &mut Queued| item.write().is_some_and(|write| write.splits < splits);
        let outdated = Vec::from_iter(self.items.extract_if(.., is_outdated));
        for write in outdated.iter().filter_map(Queued::write) {
            self.taken += 1;
            self.bytes -= write.ops.len();
            self.scripts -= usize::from(write.script.is_some());
        }
        outdated
    }

    /// Takes the first `writes` writes, and with `others` all items that are no writes.
    pub(super) fn take(&mut self, mut writes: usize, others: bool) -> Vec<Queued> {
        let goes = |item: &mut Queued| match item {
            Queued::Write(_) if writes == 0 => false,
            Queued::Write(write) => {
                writes -= 1;
                self.taken += 1;
                self.bytes -= write.ops.len();
                self.scripts -= usize::from(write.script.is_some());
                true
            }
            Queued::Open { .. } | Queued::Command(_) => others,
        };
        self.items.extract_if(.., goes).collect()
    }
}

/// Whether the request is a part of a large write.
fn is_for_stage(ops: &[u8]) -> bool {
    matches!(only_op(Wide::inner(ops)), Some(Op::Stage(_) | Op::Staged(_)))
}

impl Replica {
    /// Takes a write of a session. A refused write is certainly not executed.
    pub fn write(
        &mut self,
        ticket: Ticket,
        (tag, splits): (SessionTag, u32),
        ops: Bytes,
        now: MonoTime,
        out: &mut Effects,
    ) {
        let has_script = OpsRef::trusted(&ops).is_ok_and(|ops| ops.has_script());
        let is_wide = has_script && Wide::uses_wide_session(&ops);
        let source = if is_wide { Source::Wide } else { Source::Shard };
        // A tracker must get through: others may wait for it.
        let fits = self.has_room(source, ops.len()) || matches!(only_op(&ops), Some(Op::Track(_)));
        // The gateway's table may be newer than that of this node.
        let is_early = !self.versions.finalised.allows_large() && is_for_stage(&ops);
        if !self.admit_or_refuse(fits && !is_early, ticket, out) {
            return;
        }
        // These concern no slots of the shard.
        let splits = if is_wide || Stage::is_request(&ops) { u32::MAX } else { splits };
        if self.is_outdated(splits) {
            self.answer_outdated(ticket, tag, now, out);
        } else {
            let script = has_script.then(|| QueuedScript { since: self.scripts.clock(), refusal: None, is_wide });
            let room = if is_wide { 0 } else { self.room_for(tag, &ops) };
            let queue = self.queue_mut(source);
            queue.bytes += ops.len();
            queue.scripts += usize::from(has_script);
            queue.items.push(Queued::Write(QueuedWrite { ticket, tag, ops, script, room, splits }));
        }
    }

    /// Opens the session with this name.
    pub fn open_session(&mut self, ticket: Ticket, gateway: Incarnation, out: &mut Effects) {
        if self.admit_or_refuse(self.has_room(Source::Shard, 0), ticket, out) {
            self.leader.queue.items.push(Queued::Open { ticket, gateway });
        }
    }

    pub(super) fn queue(&self, source: Source) -> &Queue {
        if source == Source::Wide { &self.leader.wide_queue } else { &self.leader.queue }
    }

    pub(super) fn queue_mut(&mut self, source: Source) -> &mut Queue {
        if source == Source::Wide { &mut self.leader.wide_queue } else { &mut self.leader.queue }
    }

    /// Each queue has its own limit, because wide requests can wait for other shards.
    fn has_room(&self, source: Source, bytes: usize) -> bool {
        let queue = self.queue(source);
        queue.items.len() + self.leader.proposals.len() < MAX_QUEUED
            && queue.bytes + bytes <= MAX_QUEUED_BYTES
            && !self.tracking.is_full()
    }

    fn queued_bytes(&self) -> usize {
        self.leader.queue.bytes + self.leader.wide_queue.bytes
    }

    /// Whether the queue takes a request. If not, it is answered.
    pub(super) fn admit_or_refuse(&mut self, fits: bool, ticket: Ticket, out: &mut Effects) -> bool {
        let refusal = if !self.is_leader() {
            // The leader's replica may be gone while its node still runs. An awake replica finds out.
            self.wake_if_asleep();
            self.not_leader()
        } else if !fits {
            Answer::Busy
        } else {
            self.wake();
            return true;
        };
        out.host.answers.push((self.shard, ticket, refusal));
        false
    }

    /// Proposes an entry without a client. Returns whether it was taken.
    pub fn command(&mut self, payload: Bytes) -> bool {
        let takes = self.is_leader() && self.leader.queue.items.len() < MAX_QUEUED;
        if takes {
            self.wake();
            self.leader.queue.push_command(payload);
        }
        takes
    }

    /// Bytes of uncommitted writes that it took as the leader.
    pub fn backlog(&self) -> usize {
        if self.leads() && !self.failed { self.queued_bytes() + self.raw.raft.uncommitted_size() } else { 0 }
    }
}
