//! The way of a linearizable read through a replica.
//!
//! ```text
//!   read --a round or the lease confirms it--> ready --> answer
//!                                                \--> parked: for room, for the log time, or for a change
//! ```

use super::long_polls::LongPolls;
use super::reads::{Read, Reads};
use super::{MAX_QUEUED, Machine, Replica, only_op};
use crate::effect::Effects;
use crate::link::Room;
use crate::message::{Answer, Ticket};
use crema_core::mutant::{Mutant, planted};
use crema_core::state_machine::ReadWork;
use crema_core::{LogTime, MonoTime, NodeId, Now, OpsRef, Outcome, ReadResult, Reply, encode_advance};
use std::collections::BTreeMap;

/// Room for answers: on the links to connected nodes, and in this poll for this node.
pub type AnswerRooms = BTreeMap<NodeId, Room>;

/// All unanswered reads.
#[derive(Default)]
pub(super) struct Reading {
    rounds: Reads,
    /// Upper and lower bits of the context of a round.
    context_prefix: u64,
    next_context: u64,
    /// Empty between calls. It keeps its capacity.
    ready: Vec<Read>,
    /// Confirmed reads that wait for room at their node, or for the outcome of prepared effects.
    awaiting_room: Vec<Read>,
    /// While it needs a pause, reads wait in `awaiting_room`.
    work: ReadWork,
    /// Such a pause has ended since the last flush.
    resumes: bool,
    /// Reads of keys that expire between the log time and the leader's estimate of it.
    awaiting_advance: Vec<Read>,
    /// Stamp of the unapplied `Advance` entry for them.
    advance_proposed: Option<LogTime>,
    long_polls: LongPolls,
}

impl Reading {
    pub(super) fn new(context_prefix: u64) -> Self {
        Reading { context_prefix, ..Reading::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.rounds.len() + self.parked()
    }

    fn parked(&self) -> usize {
        self.awaiting_advance.len() + self.awaiting_room.len() + self.long_polls.len()
    }

    pub(super) fn in_round(&self) -> bool {
        self.rounds.in_round()
    }

    pub(super) fn has_work(&self) -> bool {
        let unadvanced = !self.awaiting_advance.is_empty() && self.advance_proposed.is_none();
        self.rounds.wants_round() || unadvanced || self.resumes
    }

    pub(super) fn tick(&mut self) {
        self.resumes |= self.work.tick();
    }

    /// A quorum has confirmed a context. Returns when its round was issued, if that is the current one.
    pub(super) fn confirmed(&mut self, context: &[u8], index: u64) -> Option<MonoTime> {
        self.rounds.confirmed(u64::from_le_bytes(context.get(8..16)?.try_into().ok()?), index)
    }

    pub(super) fn restart_long_polls(&mut self) {
        Vec::from_iter(self.long_polls.drain()).into_iter().for_each(|read| self.rounds.push(read));
    }

    pub(super) fn advance_refused(&mut self) {
        self.advance_proposed = None;
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Ticket> + use<> {
        (self.advance_proposed, self.work, self.resumes) = Default::default();
        let mut reads = self.rounds.drain();
        reads.append(&mut self.awaiting_room);
        reads.append(&mut self.awaiting_advance);
        reads.extend(self.long_polls.drain());
        reads.into_iter().map(|read| read.ticket)
    }
}

impl Replica {
    /// Takes a linearizable read. Without operations it returns the applied index.
    pub fn read(&mut self, read: Read, out: &mut Effects) {
        if !self.is_leader() {
            self.wake_if_asleep();
            out.host.answers.push((self.shard, read.ticket, self.not_leader()));
        } else if (self.reading.len() >= MAX_QUEUED || self.tracking.is_full()) && self.tracker_of(&read).is_none() {
            out.host.answers.push((self.shard, read.ticket, Answer::Busy));
        } else {
            self.wake();
            self.reading.rounds.push(read);
        }
    }

    /// Whether reads wait for room for their answers.
    pub fn awaits_room(&self) -> bool {
        !self.reading.awaiting_room.is_empty() && !self.reading.work.needs_pause()
    }

    /// Drops reads whose client is gone.
    pub fn cancel(&mut self, gone: impl Fn(&Ticket) -> bool) {
        let keep = |read: &Read| !gone(&read.ticket);
        self.reading.rounds.retain(keep);
        self.reading.awaiting_room.retain(keep);
        self.reading.awaiting_advance.retain(keep);
        self.reading.long_polls.retain(keep);
    }

    /// Answers a read from the current state, however old; `None` if that cannot be trusted.
    pub fn observe(&self, ops: &[u8]) -> Option<Reply> {
        let machine = self.machine.data().filter(|machine| !machine.hides_keys())?;
        match machine.read(ops, LogTime(0)) {
            ReadResult::Reply(reply) if !self.cannot_serve() && !self.empty => Some(reply),
            _ => None,
        }
    }

    /// Waiting reads and lease, as text.
    pub fn reads_in_words(&self) -> String {
        let lease = if self.leader.lease.suspended() { "suspended" } else { "not suspended" };
        let round = if self.reading.rounds.in_round() { ", a round in flight" } else { "" };
        format!("reads {} + {}{round}, lease {lease}", self.reading.rounds.len(), self.reading.parked())
    }

    pub(super) fn begin_reads(&mut self, now: Now) {
        // raft-rs silently drops a ReadIndex before the first commit of the term.
        if self.leads() && self.reading.rounds.wants_round() && self.raw.raft.commit_to_current_term() {
            self.lease_used();
            self.begin_round(now);
        }
    }

    pub(super) fn begin_round(&mut self, now: Now) {
        self.counts.rounds += 1;
        if !planted(Mutant::ReusedReadContext) {
            self.reading.next_context += 1;
        }
        self.reading.rounds.begin(self.reading.next_context, now.mono);
        self.raw
            .read_index([self.reading.context_prefix.to_le_bytes(), self.reading.next_context.to_le_bytes()].concat());
    }

    pub(super) fn expire_reads(&mut self, now: Now, out: &mut Effects) {
        self.reading.rounds.expire(now.mono, self.timing.promise());
        // An answer without changes is harmless, even from an old leader.
        for (read, unchanged) in self.reading.long_polls.take_due(now.mono) {
            out.host.answers.push((self.shard, read.ticket, Answer::Outcome(Outcome::Reply(unchanged))));
        }
    }

    pub(super) fn answer_reads(&mut self, now: Now, rooms: &mut AnswerRooms, out: &mut Effects) {
        let applied = self.applied().0;
        self.reading.resumes = false;
        if let Machine::Data(machine) = &self.machine {
            // They start again: a leader must still be the leader when it answers them.
            self.reading.long_polls.take_changed(machine, |read| self.reading.rounds.push(read));
        }
        let mut ready = std::mem::take(&mut self.reading.ready);
        self.reading.rounds.take_ready(applied, &mut ready);
        self.counts.indexed += ready.len() as u64;
        if !self.reading.rounds.is_empty() && self.holds_lease(now) {
            let before = ready.len();
            self.reading.rounds.take_all(&mut ready);
            self.counts.leased += (ready.len() - before) as u64;
            self.lease_used();
        }
        if ready.is_empty() && self.reading.awaiting_advance.is_empty() && self.reading.awaiting_room.is_empty() {
            self.reading.ready = ready;
            return;
        }
        let estimate = self.stamp(now);
        // Waiting reads come first, to keep the order of each connection.
        let fresh = std::mem::replace(&mut ready, std::mem::take(&mut self.reading.awaiting_room));
        ready.append(&mut self.reading.awaiting_advance);
        ready.extend(fresh);
        for read in ready.drain(..) {
            let Machine::Data(machine) = &self.machine else { continue };
            // Long polls show no key. They must pass, because a job can wait for a tracker, and the others for the job.
            let is_held_back = machine.has_prepared_effects() || !self.reading.awaiting_advance.is_empty();
            let passes = is_held_back && only_op(&read.ops).is_some_and(|op| op.is_long_poll());
            // A sealed shard must renew no tracker's lease. And the table can have a merge before this replica.
            let is_early = self.is_splitting() && self.lacks_merge(read.splits);
            if machine.has_prepared_effects() && (!passes || machine.is_sealed()) || machine.hides_keys() || is_early {
                self.reading.awaiting_room.push(read);
                continue;
            }
            if read.ops.is_empty() {
                let index = Outcome::Reply(Reply::Int(applied as i64));
                out.host.answers.push((self.shard, read.ticket, Answer::Outcome(index)));
                continue;
            }
            debug_assert!(OpsRef::parse(&read.ops).is_ok_and(|ops| !ops.is_write()));
            if self.is_outdated(read.splits) {
                out.host.answers.push((self.shard, read.ticket, Replica::moved(machine)));
                continue;
            }
            // All reads behind a waiting one wait too.
            if !self.reading.awaiting_advance.is_empty() && !passes {
                self.reading.awaiting_advance.push(read.waiting_for(estimate));
                continue;
            }
            // The host limits the answers to long reads.
            let room = rooms.get_mut(&read.ticket.origin).filter(|_| !read.is_long);
            if self.reading.work.needs_pause() || room.as_ref().is_some_and(|room| !room.has(read.room as usize)) {
                self.reading.awaiting_room.push(read);
                continue;
            }
            let most = if planted(Mutant::UnreservedReplies) { usize::MAX } else { read.room as usize };
            let at = (read.estimate.unwrap_or(estimate), self.versions.finalised);
            let result = match read.is_long.then(|| machine.long_read(&read.ops, at)) {
                None => machine.read_within(&read.ops, at, most, &mut self.reading.work),
                Some(Err(result)) => result,
                Some(Ok(copies)) => {
                    out.host.long_reads.push((read.ticket, copies));
                    self.answer(read.ticket, Answer::Working, now.mono, out);
                    continue;
                }
            };
            // Its request tells how far it is, so it must not wait for itself.
            let tracker = self.tracker_of(&read);
            tracker.into_iter().for_each(|events| self.heard_tracker(events, now.mono));
            let answer = match result {
                ReadResult::Reply(reply) => Answer::Outcome(Outcome::Reply(reply)),
                ReadResult::Larger(bytes) => Answer::Larger(bytes as u32),
                ReadResult::Long => Answer::Long,
                ReadResult::NeedsLog => Answer::NeedsLog,
                ReadResult::Unchanged(reply) => {
                    self.reading.long_polls.push(read, reply, now.mono);
                    continue;
                }
                ReadResult::NeedsAdvance => {
                    self.reading.awaiting_advance.push(read.waiting_for(estimate));
                    continue;
                }
            };
            if let Some(room) = room {
                room.take(answer.size());
            }
            match tracker {
                Some(_) => out.host.answers.push((self.shard, read.ticket, answer)),
                None => self.answer(read.ticket, answer, now.mono, out),
            }
        }
        self.reading.ready = ready;
        if self.is_prepared() && !self.leads() {
            // It may not learn the outcome for a long time.
            let reads = std::mem::take(&mut self.reading.awaiting_room);
            self.refuse(reads.iter().map(|read| read.ticket), out);
        }
        if self.reading.awaiting_advance.is_empty() {
            self.reading.advance_proposed = None;
            return;
        }
        if !self.leads() {
            // Only a leader can advance the log time.
            let reads = std::mem::take(&mut self.reading.awaiting_advance);
            return self.refuse(reads.iter().map(|read| read.ticket), out);
        }
        // Later reads may need a later entry.
        self.reading.advance_proposed = self.reading.advance_proposed.filter(|stamp| *stamp > self.applied_time());
        if self.reading.advance_proposed.is_none() && self.command(encode_advance(estimate)) {
            self.reading.advance_proposed = Some(estimate);
        }
    }
}
