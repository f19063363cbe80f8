//! Everything that changes the state: committed entries, and states from elsewhere.

use super::Group;
use super::applying::Need;
use super::loan::{Loan, Returned};
use super::machine::Machine;
use super::snapshot_receiver::Prepared;
use crate::effect::{Effects, Note};
use crate::input::{JobId, TaskId};
use crate::members::ConfStep;
use crate::message::BackupEnd;
use crema_core::mutant::{Mutant, planted};
use crema_core::{CorruptEntry, LogIndex, Now, Outcome, Progress, SessionTag, StateMachine, Supply, Term};
use raft::eraftpb::{Entry, EntryType};
use raft::{GetEntriesContext, StateRole};
use std::collections::VecDeque;

/// Why the state cannot be trusted any more.
pub(crate) struct Failure(pub(crate) String);

/// The result of the last applied entry.
#[derive(Default)]
pub(crate) struct AppliedEntry {
    /// One for each request.
    pub(crate) outcomes: Vec<Outcome>,
    /// See [`crema_core::Applied::messages`].
    pub(crate) messages: Vec<bytes::Bytes>,
    /// See [`crema_core::Applied::need_memory`].
    pub(crate) need_memory: Vec<(SessionTag, u64)>,
    /// The state that it has split off.
    pub(crate) child: Option<Box<StateMachine>>,
    /// Whether it has added the state of another shard.
    pub(crate) is_merge: bool,
}

/// Gets each entry directly after it was applied.
pub(crate) trait OnApplied: FnMut(&mut Group, AppliedEntry, &mut Effects) {}
impl<F: FnMut(&mut Group, AppliedEntry, &mut Effects)> OnApplied for F {}

impl Group {
    /// Takes the committed entries of a Ready, or those that have waited for a missing state.
    pub(crate) fn apply(
        &mut self,
        entries: Vec<Entry>,
        mut on_applied: impl OnApplied,
        now: Now,
        out: &mut Effects,
    ) -> Result<(), Failure> {
        if let Some(leading) = self.leading.as_mut().filter(|_| self.raft.leads()) {
            leading.lease.committed(self.raft.committed().0, self.raft.timing());
        }
        let may_lend = self.lending.least_work.is_some();
        for entry in entries {
            if self.state.lacks_state() {
                self.receiver.withhold(entry.index);
            } else if may_lend {
                self.applying.queue(entry);
            } else if let Some(entry) = self.applying.admit(entry) {
                self.begin_entry(entry, &mut on_applied, now, out)?;
            }
        }
        if may_lend && !self.state.is_applying() {
            self.continue_applying(on_applied, now, out)?;
        }
        self.note_applied(now);
        Ok(())
    }

    /// Goes on with the entries that have waited for a worker.
    pub(crate) fn continue_applying(
        &mut self,
        mut on_applied: impl OnApplied,
        now: Now,
        out: &mut Effects,
    ) -> Result<(), Failure> {
        if !self.state.is_applying() {
            // A snapshot may have replaced the state.
            self.applying.forget_task();
        }
        if !self.applying.has_work() {
            return Ok(());
        }
        if self.applying.forget_task() {
            self.state.hide_changes(self.raft.leads());
            let Some(progress) = self.data_mut().map(StateMachine::resume) else { return Ok(()) };
            self.take_progress(progress, &mut on_applied, out)?;
        }
        // Entries that are worth a loan wait for the end of the round.
        let left = if self.entries_to_lend() == 0 { self.applying.left_after_round() } else { usize::MAX };
        while let Some(entry) = self.applying.next(left) {
            self.begin_entry(entry, &mut on_applied, now, out)?;
        }
        self.note_applied(now);
        Ok(())
    }

    // ---- apply threads -----------------------------------------------------------------------------------------

    fn entries_to_lend(&self) -> usize {
        // A holder marks the keys of new entries before it acknowledges them, and that needs the machine.
        let is_needed = self.lending.least_work.is_none()
            || self.leases.is_holder() && !planted(Mutant::HolderLends)
            || self.receiver.incoming()
            || self.receiver.installs(&self.raft);
        let (false, Machine::Data(machine)) = (is_needed, &self.state.machine) else { return 0 };
        self.lending.choose(machine, &self.raft, self.applying.ready())
    }

    /// The last step of a round. Until [`Group::reclaim`], only Raft may work.
    pub(crate) fn lend(&mut self, now: Now, out: &mut Effects) {
        let entries = VecDeque::from_iter((0..self.entries_to_lend()).map_while(|_| self.applying.next(0)));
        if entries.is_empty() {
            out.has_more |= self.lending.least_work.is_some() && self.applying.has_work();
        } else if let Machine::Data(data) = std::mem::replace(&mut self.state.machine, Machine::Missing(LogIndex(0))) {
            let ((loan, runner), id) = (Loan::new(data, entries, now), self.next_job_id());
            self.state.machine = Machine::Lent(Box::new(loan));
            self.applying.wait_for_task(id);
            out.tasks.push((TaskId::Loan(id), runner));
        }
    }

    /// Waits for a lent machine. `on_applied` gets the time at which it has left.
    pub(crate) fn reclaim<F: OnApplied>(
        &mut self,
        on_applied: impl FnOnce(Now) -> F,
        out: &mut Effects,
    ) -> Result<(), Failure> {
        let Machine::Lent(loan) = &mut self.state.machine else { return Ok(()) };
        let mut on_applied = on_applied(loan.began);
        let Some(Returned { machine, mut results, rest }) = loan.end() else {
            loan.outline.published.retire();
            self.state.machine = Machine::Missing(loan.outline.applied);
            return Err(Failure("panicked while an entry was applied".to_owned()));
        };
        self.applying.forget_task();
        rest.into_iter().rev().for_each(|entry| self.applying.put_back(entry));
        let last = results.pop();
        // The outline shows the index of each earlier entry.
        for (term, progress) in results {
            if let Machine::Lent(loan) = &mut self.state.machine {
                loan.outline.applied.0 += 1;
            }
            self.raft.set_applied_term(term);
            self.take_progress(progress, &mut on_applied, out)?;
        }
        self.state.machine = Machine::Data(machine);
        if let Some((term, progress)) = last {
            self.raft.set_applied_term(term);
            self.take_progress(progress, &mut on_applied, out)?;
        }
        self.raft.consensus.applied_to(self.state.applied().0);
        Ok(())
    }

    /// Returns whether an entry has waited for this task.
    pub(crate) fn task_done(&mut self, id: JobId) -> bool {
        self.applying.task_done(id)
    }

    fn note_applied(&mut self, now: Now) {
        // raft-rs must not count more as applied than is durable.
        if !self.receiver.installing() {
            self.raft.consensus.applied_to(self.state.applied().0);
        }
        self.state.catch_up(now);
    }

    fn begin_entry(
        &mut self,
        mut entry: Entry,
        on_applied: &mut impl OnApplied,
        now: Now,
        out: &mut Effects,
    ) -> Result<(), Failure> {
        // A received snapshot contains it.
        if entry.index <= self.applied().0 {
            return Ok(());
        }
        debug_assert!(
            entry.index == self.applied().0 + 1 && entry.index <= self.raft.committed().0,
            "committed entries, in order"
        );
        let is_normal = entry.entry_type == EntryType::EntryNormal;
        let need = self.data().filter(|_| is_normal).and_then(|data| {
            Need::of(&entry.data).filter(|need| !matches!(need, Need::State(merge) if !data.allows_merge(merge)))
        });
        let is_merge = matches!(need, Some(Need::State(_)));
        if need.is_some() {
            let Some(ready) = self.applying.admit_needy(entry) else { return Ok(()) };
            entry = ready;
        }
        self.state.apply_by_own_clock(now);
        self.state.hide_changes(self.raft.leads());
        self.raft.set_applied_term(Term(entry.term));
        self.apply_members(&entry, out)?;
        // The state machine sees a change of members as an empty entry.
        let (index, data) = (LogIndex(entry.index), if is_normal { entry.data } else { Default::default() });
        match &mut self.state.machine {
            Machine::Data(machine) => {
                let progress = machine.begin(index, &data);
                self.is_merging = is_merge;
                self.take_progress(progress, on_applied, out)
            }
            Machine::Meta(machine) => {
                out.host.meta_changed |= machine.apply(index, &data).map_err(|corrupt| Failure(corrupt.to_string()))?;
                on_applied(self, AppliedEntry::default(), out);
                Ok(())
            }
            Machine::Lent(_) | Machine::Missing(_) => {
                Err(Failure("cannot apply an entry: the state before it is missing".to_owned()))
            }
        }
    }

    fn take_progress(
        &mut self,
        progress: Result<Progress, CorruptEntry>,
        on_applied: &mut impl OnApplied,
        out: &mut Effects,
    ) -> Result<(), Failure> {
        match progress.map_err(|corrupt| Failure(corrupt.to_string()))? {
            Progress::Applied(applied) => {
                out.notes.extend(
                    applied.digest_mismatch.map(|at| Note::DigestMismatch { shard: self.shard(), index: at.0 }),
                );
                // With a lease, most of these reads would not enter the log.
                let writes = (applied.outcomes.len() + applied.further_commands).saturating_sub(applied.reads);
                self.lending.learn(writes + applied.reads, applied.work);
                self.published()
                    .inspect(|published| published.count_cost(if applied.is_decision { 1 } else { writes }));
                self.source.take_cuts(&mut self.state, &applied.cuts);
                if !applied.pins.is_empty()
                    && self.leads()
                    && let Some(machine) = self.data_mut()
                {
                    let table = machine.table().clone();
                    machine.indexes.pin(&applied.pins, &table);
                }
                self.undelivered.note(self.applied(), &applied.messages, applied.last_message);
                let (child, is_merge) =
                    (self.data_mut().and_then(StateMachine::take_child), std::mem::take(&mut self.is_merging));
                on_applied(
                    self,
                    AppliedEntry {
                        outcomes: applied.outcomes,
                        messages: applied.messages,
                        need_memory: applied.need_memory,
                        child,
                        is_merge,
                    },
                    out,
                );
            }
            Progress::Waits(runner) => {
                let id = self.start_task(runner, out);
                self.applying.wait_for_task(id);
            }
        }
        Ok(())
    }

    /// Applies the change of members in a committed entry, if it has one.
    fn apply_members(&mut self, entry: &Entry, out: &mut Effects) -> Result<(), Failure> {
        if entry.entry_type == EntryType::EntryNormal {
            return Ok(());
        }
        let step = ConfStep::decode(&entry.context)
            .map_err(|error| Failure(format!("entry {} changes members: {error}", entry.index)))?;
        if self.raft.change_members(&step) {
            self.members_changed();
            if self.leads() && !self.raft.members().is_voter(self.raft.id()) {
                // Elected while a step that removes its vote was in flight (Ongaro 2014, section 4.2.2).
                self.raft.consensus.become_follower();
            }
            self.disk.write_members(&self.raft, entry.index, out);
            out.host.roles.push(self.shard());
        }
        Ok(())
    }

    fn members_changed(&mut self) {
        let raft = &mut self.raft;
        self.leading.iter_mut().for_each(|leading| leading.pacing.list_followers(raft));
        self.leases().members_changed();
        self.sender.members_changed(self.raft.members());
    }

    // ---- states from elsewhere ---------------------------------------------------------------------------------

    /// The received snapshot replaces everything. Returns the index of the state before it.
    pub(super) fn install(
        &mut self,
        index: u64,
        term: u64,
        ready: u64,
        out: &mut Effects,
    ) -> Result<LogIndex, Failure> {
        let unknown = || Failure(format!("raft-rs accepted a snapshot at {index} that this replica does not have"));
        let Prepared { point, machine } = self.receiver.take_accepted(index, term, ready).ok_or_else(unknown)?;
        self.sender.forget_state();
        self.snapshots().end_backup(BackupEnd::Lost);
        self.raft.consensus.store_mut().restore(index, term);
        let before = if self.state.is_blank { LogIndex(index) } else { self.applied() };
        match (&mut self.state.machine, machine) {
            // Freeing a million keys takes longer than a round may.
            (Machine::Data(own), Machine::Data(new)) => out.garbage.push(own.install(*new)),
            (Machine::Meta(own), Machine::Meta(new)) => {
                *own = new;
                out.host.meta_changed = true;
            }
            (own @ Machine::Missing(_), new) => {
                out.host.meta_changed |= matches!(new, Machine::Meta(_));
                *own = new;
            }

            _ => return Err(Failure("the snapshot is of another kind of group".to_owned())),
        }
        self.state.is_blank = false;
        self.raft.set_applied_term(Term(term));
        self.raft.replace_members(point.members);
        self.members_changed();
        out.host.roles.push(self.shard());
        Ok(before)
    }

    /// Installs a requested snapshot once this log has its entry. Votes, entries and acknowledgements stay. Returns
    /// the index of the missing state, and the entries for [`Group::apply`].
    pub(crate) fn install_requested(&mut self, out: &mut Effects) -> Result<Option<(LogIndex, Vec<Entry>)>, Failure> {
        let Some((Prepared { point, machine }, entries)) = self.receiver.take_requested(&mut self.raft, &self.state)
        else {
            return Ok(None);
        };
        let (missing, index) = (self.applied(), point.index);
        let (before, behind): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.index <= index);
        before.iter().try_for_each(|entry| self.apply_members(entry, out))?;
        if *self.raft.members() != point.members {
            return Err(Failure(format!("the snapshot at {index} and the log have different members")));
        }
        tracing::info!(shard = %self.shard(), index, "got the missing state from another replica");
        out.host.meta_changed |= self.shard().is_meta();
        self.state.machine = machine;
        self.raft.set_applied_term(Term(point.term));
        let bytes = self.data().map_or(0, StateMachine::bytes);
        self.disk.stands_on(&self.raft, point, bytes, out);
        out.host.roles.push(self.shard());
        Ok(Some((missing, behind)))
    }

    /// Takes the missing state from another group on this node. Its log and its vote stay. Returns the entries for
    /// [`Group::apply`].
    pub(crate) fn regain_state(&mut self, machine: Box<StateMachine>, out: &mut Effects) -> Option<Vec<Entry>> {
        let fits = self.state.lacks_state() && self.applied() == machine.applied();
        if !fits || self.raft.has_failed() || self.receiver.installs(&self.raft) {
            out.garbage.push(machine.table().clone());
            return None;
        }
        let (from, to) = (self.applied().0 + 1, self.receiver.end_wait().max(self.applied().0) + 1);
        let withheld = self.raft.consensus.log().slice(from, to, None, GetEntriesContext::empty(false)).ok()?;
        self.state.machine = Machine::Data(machine);
        self.disk.owe_checkpoint();
        out.host.roles.push(self.shard());
        Some(withheld)
    }

    /// What its next committed entry needs from another shard.
    #[inline]
    pub(crate) fn need(&mut self) -> Option<Need> {
        self.applying.need(self.state.applied()).filter(|_| !self.raft.has_failed())
    }

    /// Takes that. [`Group::continue_applying`] uses it.
    pub(crate) fn supply(&mut self, supply: Supply) {
        if let Some(machine) = self.data_mut() {
            machine.supply(supply);
            self.applying.supplied();
        }
    }

    /// It goes on like a member with a damaged checkpoint.
    pub(crate) fn lose_state(&mut self, out: &mut Effects) {
        self.snapshots().stop_walks();
        if self.raft.consensus.role() != StateRole::Follower {
            self.raft.consensus.become_follower();
        }
        self.receiver.withhold(self.applying.drop_waiting());
        out.garbage.extend(self.take_state().map(|state| state.table().clone() as _));
        out.host.roles.push(self.shard());
    }

    /// Gives its state to another group, after its end.
    pub(crate) fn be_absorbed(&mut self) -> Option<Box<StateMachine>> {
        self.raft.be_absorbed();
        self.take_state()
    }

    /// Its readers end.
    pub(crate) fn take_state(&mut self) -> Option<Box<StateMachine>> {
        let missing = Machine::Missing(self.state.applied());
        self.state.machine.data()?.published().retire();
        if let Machine::Data(data) = std::mem::replace(&mut self.state.machine, missing) { Some(data) } else { None }
    }
}
