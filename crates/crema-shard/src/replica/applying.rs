//! Applies committed entries in order, and answers their requests. While a worker has a part of one, the others wait.
//! See `docs/design/large-values.md`.

use super::proposals::Settled;
use super::{Machine, Replica};
use crate::message::Answer;
use crate::{Effects, JobId, Note};
use crema_core::extras::splits::Merge;
use crema_core::task::Runner;
use crema_core::{CorruptEntry, LogIndex, LogTime, Now, Outcome, Progress, StateMachine, Term};
use raft::eraftpb::{Entry, EntryType};
use std::collections::VecDeque;

/// Snapshots begin only at a tick between two entries. After so many ticks without one, the next entry waits for it.
const MAX_BUSY_TICKS: u32 = 10;
/// One round begins waiting entries with so many bytes.
const ROUND_BYTES: usize = 256 * 1024;
/// With more, a follower takes no further entries.
const MAX_WAITING_BYTES: usize = 16 * 1024 * 1024;

fn weight(entry: &Entry) -> usize {
    entry.data.len() + size_of::<Entry>()
}

#[derive(Default)]
pub(super) struct Applying {
    /// Committed entries after the one that is being applied.
    waiting: VecDeque<Entry>,
    waiting_bytes: usize,
    /// The task of that entry, and whether it has ended.
    task: Option<(JobId, bool)>,
    /// Ticks in a row that have found an unfinished entry.
    busy_ticks: u32,
    last_task_number: u64,
    right: Right,
    /// Whether the last entry that has begun is a merge.
    is_merge: bool,
}

/// The state of the right shard, if the first waiting entry is a merge.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Right {
    #[default]
    NotNeeded,
    Needed,
    Offered,
}

impl Applying {
    fn may_begin(&self) -> bool {
        self.task.is_none() && self.busy_ticks < MAX_BUSY_TICKS && self.right != Right::Needed
    }

    pub(super) fn has_work(&self) -> bool {
        self.task.is_some_and(|(_, has_ended)| has_ended) || self.may_begin() && !self.waiting.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting_bytes > MAX_WAITING_BYTES
    }

    pub(super) fn tick(&mut self) {
        self.busy_ticks = if self.task.is_some() { self.busy_ticks.saturating_add(1) } else { 0 };
    }
}

impl Replica {
    /// Whether an entry is applied only in part.
    pub fn is_applying(&self) -> bool {
        self.machine.data().is_some_and(StateMachine::is_applying)
    }

    /// Bytes of the large requests whose chunks are arriving.
    pub fn staged_bytes(&self) -> u64 {
        self.machine.data().map_or(0, StateMachine::staged_bytes)
    }

    pub(super) fn next_job_id(&mut self) -> JobId {
        self.applying.last_task_number += 1;
        JobId { shard: self.shard, replica: self.id, number: self.applying.last_task_number }
    }

    /// Gives the shell work for another thread.
    pub(super) fn start_task(&mut self, runner: Runner, out: &mut Effects) -> JobId {
        let id = self.next_job_id();
        out.tasks.push((id, runner));
        id
    }

    /// Ignores a task whose result is no longer needed.
    pub fn task_done(&mut self, id: JobId, out: &mut Effects) {
        match &mut self.applying.task {
            Some((awaited, has_ended)) if *awaited == id => *has_ended = true,
            _ => self.draft_step_done(id, out),
        }
    }

    pub(super) fn applied_time(&self) -> LogTime {
        self.machine.data().map_or(LogTime(0), StateMachine::log_time)
    }

    /// Takes a committed entry.
    pub(super) fn apply(&mut self, entry: Entry, now: Now, out: &mut Effects) {
        if self.applying.may_begin() && self.applying.waiting.is_empty() {
            self.begin_entry(entry, now, out);
        } else {
            self.applying.waiting_bytes += weight(&entry);
            self.applying.waiting.push_back(entry);
        }
    }

    pub(super) fn continue_applying(&mut self, now: Now, out: &mut Effects) {
        if !self.is_applying() {
            // A snapshot may have replaced the state.
            self.applying.task = None;
        }
        if !self.applying.has_work() {
            return;
        }
        if self.applying.task.take().is_some() {
            self.hide_changes();
            let Machine::Data(machine) = &mut self.machine else { return };
            let progress = machine.resume();
            self.take_progress(progress, now, out);
        }
        let rest = self.applying.waiting_bytes.saturating_sub(ROUND_BYTES);
        while self.applying.may_begin()
            && !self.failed
            && self.applying.waiting_bytes > rest
            && let Some(entry) = self.applying.waiting.pop_front()
        {
            self.applying.waiting_bytes -= weight(&entry);
            self.begin_entry(entry, now, out);
        }
        self.note_applied(now);
    }

    /// The committed merge for which it needs the state of the right shard.
    #[inline]
    pub(crate) fn awaited_merge(&mut self) -> Option<Merge> {
        if self.applying.right != Right::Needed {
            return None;
        }
        // A snapshot may have passed it.
        let entry = self.applying.waiting.front().filter(|entry| entry.index > self.applied().0 && !self.failed);
        let merge = entry.and_then(|entry| Merge::of(&entry.data));
        self.applying.right = if merge.is_some() { Right::Needed } else { Right::NotNeeded };
        merge
    }

    /// Takes the state for [`Replica::awaited_merge`].
    pub(crate) fn take_right(&mut self, right: Box<StateMachine>, now: Now, out: &mut Effects) {
        if let Machine::Data(machine) = &mut self.machine {
            machine.offer_right(right);
            (self.applying.right, self.applying.busy_ticks) = (Right::Offered, 0);
            self.continue_applying(now, out);
        }
    }

    /// Drops the waiting entries, and returns the index of the last one.
    pub(super) fn drop_waiting_entries(&mut self) -> u64 {
        (self.applying.right, self.applying.waiting_bytes) = (Right::NotNeeded, 0);
        std::mem::take(&mut self.applying.waiting).back().map_or(0, |entry| entry.index)
    }

    pub(super) fn note_applied(&mut self, now: Now) {
        // raft-rs must not count more as applied than is durable.
        if !self.failed && !self.snapshots.installing() {
            self.raw.advance_apply_to(self.applied().0);
        }
        if !self.failed {
            self.clock.at_least(self.applied_time(), now);
        }
    }

    /// Other threads must not see a change before the caches are invalidated.
    fn hide_changes(&self) {
        if self.tracks() {
            self.close_cell();
        }
    }

    fn begin_entry(&mut self, e: Entry, now: Now, out: &mut Effects) {
        // A received snapshot contains it.
        if e.index <= self.applied().0 {
            return;
        }
        let is_merge = e.entry_type == EntryType::EntryNormal
            && Merge::of(&e.data)
                .is_some_and(|merge| self.machine.data().is_some_and(|data| data.allows_merge(&merge)));
        if is_merge && std::mem::take(&mut self.applying.right) != Right::Offered {
            (self.applying.right, self.applying.waiting_bytes) =
                (Right::Needed, self.applying.waiting_bytes + weight(&e));
            return self.applying.waiting.push_front(e);
        }
        self.apply_by_own_clock(now);
        self.hide_changes();
        self.applied_term = Term(e.term);
        if !self.apply_members(&e, out) {
            return;
        }
        // The state machine sees a change of members as an empty entry.
        let (index, data) =
            (LogIndex(e.index), if e.entry_type == EntryType::EntryNormal { e.data } else { Default::default() });
        match &mut self.machine {
            Machine::Data(machine) => {
                let progress = machine.begin(index, &data);
                self.applying.is_merge = is_merge;
                self.take_progress(progress, now, out);
            }
            Machine::Meta(machine) => match machine.apply(index, &data) {
                Ok(changed) => {
                    out.host.meta_changed |= changed;
                    self.answer_entry(Vec::new(), now, out);
                }
                Err(corrupt) => self.fail(corrupt.to_string(), out),
            },
            Machine::Missing(_) => self.fail("cannot apply an entry: the state before it is missing".to_owned(), out),
        }
    }

    fn take_progress(&mut self, progress: Result<Progress, CorruptEntry>, now: Now, out: &mut Effects) {
        match progress {
            Ok(Progress::Applied(applied)) => {
                if let Some(at) = applied.digest_mismatch {
                    out.notes.push(Note::DigestMismatch { shard: self.shard, index: at.0 });
                }
                if self.leadership.leads {
                    self.memory.delay(applied.need_memory);
                }
                // With a lease, most of these reads would not enter the log.
                let writes = applied.outcomes.len().saturating_sub(applied.reads);
                self.published().inspect(|published| published.count_cost(writes));
                self.take_cuts(&applied.cuts);
                if let Machine::Data(machine) = &mut self.machine
                    && let Some(child) = machine.take_child()
                {
                    self.take_child(child, now, out);
                }
                self.answer_entry(applied.outcomes, now, out);
                if self.applying.is_merge {
                    self.has_merged(now, out);
                }
            }
            Ok(Progress::Waits(runner)) => self.applying.task = Some((self.start_task(runner, out), false)),
            Err(corrupt) => self.fail(corrupt.to_string(), out),
        }
    }

    /// For the last applied entry.
    fn answer_entry(&mut self, outcomes: Vec<Outcome>, now: Now, out: &mut Effects) {
        let index = self.applied();
        match self.leader.proposals.settle(self.applied_term.0, index.0) {
            Settled::NoRequest => {}
            Settled::Ours(tickets, proposed) => {
                debug_assert_eq!(tickets.len(), outcomes.len());
                for (ticket, outcome) in tickets.iter().zip(outcomes) {
                    self.answer(*ticket, Answer::Outcome(outcome), now.mono, out);
                }
                self.counts.writes += tickets.len() as u64;
                out.host.committed.push((self.shard, proposed, tickets));
            }
            Settled::Lost(tickets) => {
                for ticket in tickets {
                    out.host.answers.push((self.shard, ticket, Answer::Lost));
                }
            }
        }
        self.report_logged(index, now.mono, out);
    }

    /// For [`crema_core::mutant::Mutant::LocalClockInApply`].
    #[cfg(feature = "mutants")]
    fn apply_by_own_clock(&mut self, now: Now) {
        use crema_core::mutant::{Mutant, planted};
        let time = self.clock.estimate(now);
        if let (true, Machine::Data(m)) = (planted(Mutant::LocalClockInApply), &mut self.machine) {
            m.set_log_time(time);
        }
    }

    #[cfg(not(feature = "mutants"))]
    fn apply_by_own_clock(&mut self, _: Now) {}
}
