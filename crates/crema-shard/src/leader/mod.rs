//! What exists only while a replica leads: the requests that it has taken, and what decides when they enter the log.
//!
//! ```text
//!   write --> Queue --Memory has room, a job has run its scripts--> Group::propose --> Proposals --applied--> answer
//!   read ---> Reading --the lease or a round confirms it--------------------------------------------------> answer
//!                                                       each answer waits until Tracking has invalidated the caches,
//!                                                       and that of a write until Publishing has no earlier message
//! ```
//!
//! `Leader` connects the parts in this folder. It knows no locks: `replica::WriteGate` and `txn` decide when it may propose.
//!
//! Invariants:
//!
//! - A request is answered after apply, matched by (term, index).
//! - A read is answered under a valid lease, or after a quorum confirmed its round and the round's index is applied.

mod databases;
mod full_disks;
mod jobs;
mod long_polls;
mod memory;
mod progress;
mod proposals;
mod proposing;
mod publishing;
mod queue;
mod reading;
mod rounds;
mod scripts;
mod share;
mod tracking;
mod waiters;
mod work;

pub(crate) use jobs::{Batch, NextJob, Progress};
pub use reading::AnswerRooms;
pub use rounds::Read;
pub(crate) use share::MemoryShare;
pub use share::{MemoryOptions, bytes_to_evict};
pub(crate) use tracking::TRACKER_LEASE;
pub(crate) use waiters::EndedProcesses;

use crate::effect::{Effects, LoggedMessage};
use crate::group::Group;
use crate::message::{Answer, IncomingWrite, Ticket, Usage, only_op};
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::operation::cross_shard::CrossShard;
use crema_core::operation::large::UploadChunk;
use crema_core::shard_state::splits::{Merge, Split};
use crema_core::version::RUN_VERSION;
use crema_core::{Incarnation, LogIndex, LogVersion, MonoTime, Now, Op, OpsRef, Outcome, Process, Run, SessionTag};
use memory::Memory;
use proposals::{Proposals, Settled};
use publishing::Publishing;
use queue::{MAX_QUEUED, Queued, QueuedScript, QueuedWrite, Queues, Source};
use reading::{Answering, Reading};
use tracking::Tracking;

/// Shorter work is not reported.
const LONG_TICKS: u32 = 2;

/// The requests of one leadership.
pub(crate) struct Leader {
    queues: Queues,
    proposals: Proposals,
    /// The rest of a large entry.
    unproposed: Option<proposing::Unproposed>,
    progress: progress::ProgressReports,
    reading: Reading,
    scripts: scripts::JobScheduler,
    memory: Memory,
    publishing: Publishing,
    tracking: Tracking,
    waiters: waiters::WaiterLeases,
    /// The last split or merge in its log.
    slots_change_at: LogIndex,
    proposed_version: Option<LogVersion>,
    digest_proposed: LogIndex,
    /// Ticks for which it has done long work without a break.
    long_ticks: u32,
    long_write: Option<work::LongWrite>,
}

impl Leader {
    // ---- start and end -----------------------------------------------------------------------------------------

    pub(crate) fn new(group: &mut Group, share: MemoryShare, ended: &EndedProcesses, now: Now) -> Leader {
        let unapplied = group.raft().entries_after(group.applied());
        let changes_slots = |data: &[u8]| group.data().is_some() && (Split::is_in(data) || Merge::of(data).is_some());
        let mut leader = Leader {
            queues: Queues::default(),
            proposals: Proposals::default(),
            unproposed: None,
            progress: Default::default(),
            reading: Reading::default(),
            scripts: Default::default(),
            memory: Memory::new(group, share),
            publishing: Publishing::default(),
            tracking: Tracking::new(group, now.mono),
            waiters: Default::default(),
            slots_change_at: LogIndex(
                unapplied.iter().rfind(|entry| changes_slots(&entry.data)).map_or(0, |entry| entry.index),
            ),
            proposed_version: None,
            digest_proposed: LogIndex(0),
            long_ticks: 0,
            long_write: None,
        };
        ended.remove_waiters(group, &mut leader.queues.shard, now);
        leader
    }

    /// Answers all requests. Those in the log may still commit.
    pub(crate) fn step_down(mut self, group: &Group, out: &mut Effects) {
        let (shard, refusal) = (group.shard(), group.raft().not_leader());
        out.host.answers.extend(self.proposals.drain().into_iter().map(|ticket| (shard, ticket, Answer::Lost)));
        let queued = self.queues.shard.take_all().into_iter().chain(self.queues.cross_shard.take_all());
        let queued = queued.filter_map(|item| match item {
            Queued::Write(QueuedWrite { ticket, .. }) | Queued::Open { ticket, .. } => Some(ticket),
            Queued::Command(_) => None,
        });
        let refused =
            self.unproposed.into_iter().flat_map(|rest| rest.tickets).chain(queued).chain(self.reading.into_tickets());
        out.host.answers.extend(refused.map(|ticket| (shard, ticket, refusal.clone())));
        self.tracking.drop_held_answers(group, out);
        out.host.answers.extend(self.publishing.into_tickets().map(|ticket| (shard, ticket, Answer::Lost)));
    }

    // ---- requests ----------------------------------------------------------------------------------------------

    /// Takes a write of a session. A refused write is certainly not executed.
    #[inline]
    pub(crate) fn write(
        &mut self,
        group: &mut Group,
        ticket: Ticket,
        IncomingWrite { tag, ops, splits, unsettled }: IncomingWrite,
        now: MonoTime,
        out: &mut Effects,
    ) {
        let (has_script, count) = OpsRef::trusted(&ops).map_or((false, 0), |ops| (ops.has_script(), ops.len()));
        let run = Run::of_request(&ops);
        let has_messages = Run::within(&ops).is_some_and(|run| run.has_messages);
        self.publishing.is_possible |= has_script || count > 1 || has_messages;
        self.publishing.expects_run |= has_messages;
        let is_cross_shard = has_script && CrossShard::uses_cross_shard_session(&ops);
        let source = if is_cross_shard { Source::CrossShard } else { Source::Shard };
        // A tracker must get through: others may wait for it.
        let fits = self.has_room(source, ops.len()) && !full_disks::is_exhausted(group)
            || matches!(only_op(&ops), Some(Op::Track(_)));
        // The gateway's table may be newer than that of this node.
        let version = group.raft().version();
        let is_early =
            !version.allows_large() && is_for_upload(&ops) || !version.at_least(RUN_VERSION) && run.is_some();
        if !admit(group, fits && !is_early, ticket, out) {
            return;
        }
        // These concern no slots of the shard.
        let splits = if is_cross_shard || UploadChunk::is_request(&ops) { u32::MAX } else { splits };
        if group.state().is_outdated(splits) {
            return self.answer_outdated(group, ticket, tag, now, out);
        }
        let script = has_script.then(|| QueuedScript { since: self.scripts.clock(), refusal: None, is_cross_shard });
        let room = if is_cross_shard { 0 } else { self.memory.room_for(group, tag, &ops) };
        let mut write = QueuedWrite { ticket, tag, ops, script, room, splits, unsettled };
        if full_disks::is_full(group) {
            if planted(Mutant::RefusalSkipsLog) {
                let error = crema_core::Outcome::Reply(crema_core::Reply::Error(crema_core::OpError::DiskFull));
                return out.host.answers.push((group.shard(), ticket, Answer::Outcome(error)));
            }
            full_disks::refuse_new_data(group, &mut write);
        }
        self.queues[source].push(Queued::Write(write));
    }

    /// Opens the session with this name.
    pub(crate) fn open_session(&mut self, group: &mut Group, ticket: Ticket, gateway: Incarnation, out: &mut Effects) {
        if admit(group, self.has_room(Source::Shard, 0), ticket, out) {
            self.queues.shard.push(Queued::Open { ticket, gateway });
        }
    }

    /// Proposes an entry without a client. Returns whether it was taken.
    pub(crate) fn command(&mut self, group: &mut Group, entry: Bytes) -> bool {
        self.queues.shard.command(group, entry)
    }

    /// Takes a linearizable read. Without operations it returns the applied index.
    #[inline]
    pub(crate) fn read(&mut self, group: &mut Group, read: Read, out: &mut Effects) {
        let fits = self.reading.len() < MAX_QUEUED && !self.tracking.is_full() && !self.publishing.holds_much();
        if admit(group, fits || Tracking::tracker_of(group, &read).is_some(), read.ticket, out) {
            self.reading.push(read);
        }
    }

    /// Drops reads whose client is gone.
    pub(crate) fn cancel(&mut self, gone: impl Fn(&Ticket) -> bool) {
        self.reading.cancel(gone);
    }

    fn has_room(&self, source: Source, bytes: usize) -> bool {
        self.queues[source].has_room(bytes, self.proposals.len())
            && !self.tracking.is_full()
            && !self.publishing.is_full()
    }

    // ---- answers -----------------------------------------------------------------------------------------------

    /// Answers now, or when all messages are delivered and all caches are invalidated.
    #[inline]
    pub(crate) fn answer(&mut self, group: &Group, ticket: Ticket, answer: Answer, now: MonoTime, out: &mut Effects) {
        if let Some(answer) = self.publishing.pass(ticket, answer) {
            self.tracking.answer(group, ticket, answer, now, out);
        }
    }

    /// A message of one of its entries has reached so many subscribers.
    pub(crate) fn message_delivered(
        &mut self,
        group: &mut Group,
        message: LoggedMessage,
        subscribers: i64,
        now: MonoTime,
        out: &mut Effects,
    ) {
        if message.term == group.term() {
            for (ticket, answer) in self.publishing.delivered((message.index, message.position), subscribers) {
                self.tracking.answer(group, ticket, answer, now, out);
            }
            self.note_delivered(group, now);
        }
    }

    #[inline]
    fn note_delivered(&self, group: &mut Group, now: MonoTime) {
        if self.publishing.has_taken_over {
            group.undelivered.confirm(self.publishing.delivered_until(group.applied()));
        }
        self.limit_shown(group, now);
    }

    #[inline]
    fn limit_shown(&self, group: &mut Group, now: MonoTime) {
        let (last, invalidated) = (self.publishing.last_shown(group.applied()), self.tracking.behind_at(group, now));
        group.leases().show_until(last, invalidated);
    }

    pub(crate) fn release_answers(&mut self, group: &mut Group, now: MonoTime, out: &mut Effects) {
        self.tracking.release_answers(group, now, out);
        self.limit_shown(group, now);
    }

    #[inline]
    pub(crate) fn answer_reads(&mut self, group: &mut Group, rooms: &mut AnswerRooms, now: Now, out: &mut Effects) {
        let is_reshaping = self.is_reshaping(group);
        let with =
            Answering { is_reshaping, publishing: &mut self.publishing, tracking: &mut self.tracking, rooms, now };
        self.reading.answer(group, &mut self.queues.shard, with, out);
    }

    pub(crate) fn begin_reads(&mut self, group: &mut Group, now: MonoTime) {
        self.reading.begin_round(group, now);
    }

    /// A majority has answered a round.
    pub(crate) fn round_confirmed(&mut self, group: &mut Group, (context, index): (u64, u64), now: MonoTime) {
        self.reading
            .confirmed(context, index)
            .into_iter()
            .for_each(|issued| group.leases().round_confirmed(issued, now));
    }

    /// Answers the requests of the last applied entry.
    pub(crate) fn settle(
        &mut self,
        group: &mut Group,
        (outcomes, messages): (Vec<Outcome>, Vec<Bytes>),
        need_memory: Vec<(SessionTag, u64)>,
        now: MonoTime,
        out: &mut Effects,
    ) {
        self.memory.delay(need_memory);
        self.time_long_write(group, now, out);
        if !self.publishing.has_taken_over && group.raft().applied_term() == group.term() {
            self.take_over_messages(group, now, out);
        }
        match self.proposals.settle(group.raft().applied_term().0, group.applied().0) {
            Settled::NoRequest => {}
            Settled::Ours(tickets, proposed) => {
                debug_assert_eq!(tickets.len(), outcomes.len());
                let index = group.applied();
                self.publish(group, index, messages, false, now, out);
                let executed =
                    |outcome: &Outcome| if let Outcome::Reply(reply) = outcome { reply.commands() } else { 0 };
                self.scripts.applied(index, outcomes.iter().map(executed).sum());
                for (ticket, outcome) in tickets.iter().zip(outcomes) {
                    let commands = if let Outcome::Reply(reply) = &outcome { reply.commands() } else { 1 };
                    group.counts.writes += u64::from(commands);
                    if matches!(&outcome, Outcome::Reply(reply) if !reply.is_drop()) {
                        self.progress.note(Source::of(*ticket));
                        self.scripts.note_progress(Source::of(*ticket));
                    }
                    self.answer(group, *ticket, Answer::Outcome(outcome), now, out);
                }
                out.host.committed.push((group.shard(), proposed, tickets));
            }
            Settled::Lost(tickets) => {
                out.host.answers.extend(tickets.into_iter().map(|ticket| (group.shard(), ticket, Answer::Lost)))
            }
        }
        self.note_delivered(group, now);
    }

    /// All entries of earlier leaders are applied. No write is answered before subscribers know what they may have missed.
    #[cold]
    fn take_over_messages(&mut self, group: &Group, now: MonoTime, out: &mut Effects) {
        self.publishing.has_taken_over = true;
        let gaps = if planted(Mutant::SilentMessageLoss) { Vec::new() } else { group.undelivered.gaps() };
        self.publish(group, LogIndex(group.undelivered.delivered().0 + 1), gaps, true, now, out);
    }

    #[inline]
    fn publish(
        &mut self,
        group: &Group,
        index: LogIndex,
        messages: Vec<Bytes>,
        is_lost: bool,
        now: MonoTime,
        out: &mut Effects,
    ) {
        let (shard, term) = (group.shard(), group.term());
        self.publishing.begin(index, &messages);
        let logged = (0..).map(|position| LoggedMessage { shard, term, index, position, is_lost });
        logged.zip(messages).for_each(|message| self.tracking.publish(group, message, now, out));
    }

    // ---- changes of its slots ------------------------------------------------------------------------------------

    /// Whether its log has an unapplied split or merge.
    #[inline]
    pub(crate) fn is_reshaping(&self, group: &Group) -> bool {
        self.slots_change_at > group.applied()
    }

    /// The last entry of its log is a split or a merge.
    pub(crate) fn expect_other_slots(&mut self, group: &Group) {
        self.slots_change_at = group.last_index();
    }

    /// The last applied entry was a split or a merge.
    pub(crate) fn follow_slots(&mut self, group: &Group, is_merge: bool, now: MonoTime, out: &mut Effects) {
        if is_merge {
            self.tracking.restart(group, now);
        }
        for item in self.queues.shard.take_outdated(group.data().map_or(0, |data| data.splits().count())) {
            if let Queued::Write(QueuedWrite { ticket, tag, .. }) = item {
                self.answer_outdated(group, ticket, tag, now, out);
            }
        }
        self.reading.restart_long_polls();
    }

    /// No leader proposes such a write after the split. So it was executed before the split, or never will be.
    fn answer_outdated(&mut self, group: &Group, ticket: Ticket, tag: SessionTag, now: MonoTime, out: &mut Effects) {
        let Some(data) = group.data() else { return };
        match data.earlier_outcome(tag).filter(|_| !planted(Mutant::RetryAtChild)) {
            // A later leader may have opened its session.
            _ if tag.session.0 > group.applied().0 => out.host.answers.push((group.shard(), ticket, Answer::Busy)),
            Some(outcome) => self.answer(group, ticket, Answer::Outcome(outcome), now, out),
            None => out.host.answers.push((group.shard(), ticket, Answer::moved(data))),
        }
    }

    // ---- time and other inputs -----------------------------------------------------------------------------------

    /// Call this with each tick, also while the group tries to fall asleep.
    pub(crate) fn resume_reads(&mut self) {
        self.reading.tick();
    }

    /// The work of a tick for its requests. `is_executing`: whether a worker executes a step of a transaction.
    pub(crate) fn tick(&mut self, group: &mut Group, is_executing: bool, now: Now, out: &mut Effects) {
        self.reading.expire(group, now, out);
        self.publishing.tick(group.raft().is_transferring());
        self.release_answers(group, now.mono, out);
        self.reading.renew_lease(group, &mut self.queues.shard, now);
        let has_long_job = self.scripts.advance(group.raft().timing());
        let works = has_long_job || group.state().is_applying() || self.is_between_chunks() || is_executing;
        self.long_ticks = if works { self.long_ticks.saturating_add(1) } else { 0 };
        self.scripts.enforce_limits(&mut self.queues);
        let queued = self.queues.shard.writes().chain(self.queues.cross_shard.writes()).map(|write| write.ticket);
        self.progress.tick(group, self.proposals.tickets().chain(queued), out);
    }

    /// The work of a tick for its state: expiry, eviction, waiters and digests.
    pub(crate) fn keep_state(&mut self, group: &mut Group, ended: &EndedProcesses, now: Now) {
        self.memory.tick(group, &mut self.queues.shard, now);
        self.waiters.tick(group, &mut self.queues.shard, now);
        ended.remove_waiters(group, &mut self.queues.shard, now);
        self.propose_digest_check(group, now);
    }

    /// `ended` has the process already.
    pub(crate) fn process_ended(&mut self, group: &mut Group, process: Process, ended: &EndedProcesses, now: Now) {
        self.tracking.tracker_ended(group, process);
        ended.remove_waiters(group, &mut self.queues.shard, now);
    }

    /// Its shard waits for long work. So the queued scripts and the leases of waiters get one more tick.
    pub(crate) fn postpone(&mut self, group: &Group) {
        self.scripts.postpone(group, &mut self.queues);
        self.waiters.spare(group);
    }

    pub(crate) fn set_share(&mut self, share: MemoryShare) {
        self.memory.set_share(share);
    }

    pub(crate) fn measure_usage(&mut self, group: &mut Group, now: Now) -> Option<Usage> {
        self.memory.measure_usage(group, &self.queues.shard, now)
    }

    // ---- what it is doing --------------------------------------------------------------------------------------

    /// Whether it has no request, and no work that no message would trigger.
    pub(crate) fn is_idle(&self, group: &Group) -> bool {
        !self.has_queued()
            && self.queues.cross_shard.is_empty()
            && self.proposals.is_empty()
            && self.publishing.is_idle()
            && !self.is_between_chunks()
            && self.reading.len() == 0
            && group.data().is_none_or(|data| data.waiters().is_empty())
            && !self.wants_other_limits(group)
    }

    pub(crate) fn has_queued(&self) -> bool {
        !self.queues.shard.is_empty()
    }

    /// Those of clients, also in a job or a transaction.
    pub(crate) fn has_queued_writes(&self) -> bool {
        self.queues.shard.writes().chain(self.queues.cross_shard.writes()).next().is_some()
    }

    /// Whether a read can go on.
    pub(crate) fn has_reads_to_do(&self) -> bool {
        self.reading.has_work()
    }

    /// Whether reads wait for room for their answers.
    pub(crate) fn awaits_room(&self) -> bool {
        self.reading.awaits_room()
    }

    /// Bytes of the writes that are not committed.
    pub(crate) fn backlog(&self, group: &Group) -> usize {
        self.queues.shard.bytes() + self.queues.cross_shard.bytes() + group.raft().uncommitted_bytes()
    }

    /// Whether the log should get other limits of memory.
    pub(crate) fn wants_other_limits(&self, group: &Group) -> bool {
        self.memory.wants_other_limits(group)
    }

    /// Whether the first queued write, or the next lock, waits for memory.
    pub(crate) fn waits_for_memory(&self, group: &Group) -> bool {
        self.memory.is_awaited(group, &self.queues.shard)
    }

    /// Whether it has expired keys or replies to remove.
    pub(crate) fn has_expired(group: &Group, now: Now) -> bool {
        Memory::has_expired(group, now)
    }

    /// Whether it has worked on large values for some ticks. Its requests then get more time.
    pub(crate) fn does_long_work(&self) -> bool {
        self.long_ticks >= LONG_TICKS
    }

    /// Whether messages of its entries are on their way.
    pub(crate) fn is_publishing(&self) -> bool {
        !self.publishing.is_idle() && !planted(Mutant::LockOvertakesMessages)
    }

    /// Whether the next leader must wait for such messages.
    pub(crate) fn holds_transfer(&self) -> bool {
        self.publishing.holds_transfer(!self.proposals.is_empty()) && !planted(Mutant::TransferOvertakesMessages)
    }

    /// Whether all caches of clients are as new as the state.
    pub(crate) fn caches_are_current(&self, group: &Group, now: MonoTime) -> bool {
        self.tracking.caches_are_current(group, now)
    }

    /// See [`Tracking::awaits_trackers`].
    pub(crate) fn awaits_trackers(&self, now: MonoTime) -> bool {
        self.tracking.awaits_trackers(now)
    }

    /// Its waiting reads, as text.
    pub(crate) fn reads_in_words(&self) -> String {
        let (in_rounds, parked, is_in_round) = self.reading.counts();
        format!("reads {in_rounds} + {parked}{}", if is_in_round { ", a round in flight" } else { "" })
    }
}

/// Returns `fits`, and answers a request that does not.
#[inline]
fn admit(group: &mut Group, fits: bool, ticket: Ticket, out: &mut Effects) -> bool {
    match fits {
        true => group.raft_mut().wake(),
        false => out.host.answers.push((group.shard(), ticket, Answer::Busy)),
    }
    fits
}

/// Whether the request is a part of a large write.
fn is_for_upload(ops: &[u8]) -> bool {
    matches!(only_op(CrossShard::inner(ops)), Some(Op::UploadChunk(_) | Op::Uploaded(_)))
}

#[cfg(test)]
pub(crate) mod tests;
