//! The result of the applied log: the state machine, and the estimate of its log time.

use super::clock::GroupClock;
use super::loan::Outline;
use super::machine::Machine;
use super::raft_node::RaftNode;
use crema_core::log::codec::EntryBody;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogClock, LogIndex, LogTime, Now, Published, StateMachine, decode_entry};
use raft::GetEntriesContext;
use std::sync::Arc;

/// The state of one replica.
pub struct AppliedState {
    pub(super) machine: Machine,
    /// The machine is a placeholder until the first snapshot.
    pub(super) is_blank: bool,
    pub(super) clock: GroupClock,
}

impl AppliedState {
    /// Its state machine.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Whether placement has created it, and no snapshot has arrived yet.
    pub(crate) fn is_blank(&self) -> bool {
        self.is_blank
    }

    /// Whether it has no state.
    pub fn has_no_state(&self) -> bool {
        self.is_blank || self.lacks_state()
    }

    /// Whether it has its log, but not the state before it.
    pub fn lacks_state(&self) -> bool {
        matches!(self.machine, Machine::Missing(_))
    }

    /// Applied index.
    pub fn applied(&self) -> LogIndex {
        match &self.machine {
            Machine::Data(m) => m.applied(),
            Machine::Lent(loan) => loan.outline.applied,
            Machine::Meta(m) => m.applied(),
            Machine::Missing(index) => *index,
        }
    }

    /// Digest of the applied state; 0 without one, and while [`AppliedState::is_applying`].
    pub fn digest(&self) -> u64 {
        match &self.machine {
            Machine::Data(m) if m.is_applying() => 0,
            Machine::Data(m) => m.digest(),
            Machine::Meta(m) => m.digest(),
            Machine::Lent(_) | Machine::Missing(_) => 0,
        }
    }

    /// Whether an apply thread has its machine.
    #[inline]
    pub fn is_lent(&self) -> bool {
        self.outline().is_some()
    }

    #[inline]
    fn outline(&self) -> Option<&Outline> {
        if let Machine::Lent(loan) = &self.machine { Some(&loan.outline) } else { None }
    }

    #[inline]
    pub(super) fn published(&self) -> Option<&Arc<Published>> {
        self.outline().map(|outline| &outline.published).or_else(|| Some(self.machine.data()?.published()))
    }

    /// Whether an entry may be applied only in part.
    pub fn is_applying(&self) -> bool {
        self.is_lent() || self.machine.data().is_some_and(StateMachine::is_applying)
    }

    /// Bytes of the large requests whose chunks are arriving.
    pub fn uploaded_bytes(&self) -> u64 {
        self.machine.data().map_or(0, |data| data.uploads().map(|upload| upload.total).sum())
    }

    #[inline]
    pub(crate) fn is_prepared(&self) -> bool {
        self.machine.data().is_some_and(|machine| machine.prepared().is_some())
    }

    /// Whether it waits for the outcome of a merge that takes it.
    #[inline]
    pub fn is_sealed(&self) -> bool {
        self.machine.data().is_some_and(StateMachine::is_sealed)
    }

    #[inline]
    pub(crate) fn tracks(&self) -> bool {
        matches!(&self.machine, Machine::Data(machine) if !machine.trackers().is_empty())
    }

    /// Whether a request that knows so many splits was meant for other slots than the shard has.
    #[inline]
    pub(crate) fn is_outdated(&self, splits: u32) -> bool {
        let own = self.outline().map(|outline| outline.splits).or_else(|| Some(self.machine.data()?.splits().count()));
        own.is_some_and(|own| splits < own) && !planted(Mutant::ParentServesStale)
    }

    /// Whether a request that knows so many splits and merges may expect more slots than it has.
    pub(crate) fn lacks_merge(&self, splits: u32) -> bool {
        self.machine.data().is_some_and(|data| data.splits().count() < splits)
    }

    /// Readers on other threads must not use the keys any more.
    pub(super) fn close_cell(&self) {
        self.published().inspect(|published| published.cell().close());
    }

    /// Other threads must not see a change before the caches are invalidated. A holder applies it only then.
    pub(super) fn hide_changes(&self, leads: bool) {
        if leads && self.tracks() {
            self.close_cell();
        }
    }

    /// For [`Mutant::LocalClockInApply`].
    #[cfg(feature = "mutants")]
    pub(super) fn apply_by_own_clock(&mut self, now: Now) {
        if let (true, Machine::Data(data)) = (planted(Mutant::LocalClockInApply), &mut self.machine) {
            data.set_log_time(self.clock.estimate(now));
        }
    }

    #[cfg(not(feature = "mutants"))]
    pub(super) fn apply_by_own_clock(&mut self, _: Now) {}

    // ---- time --------------------------------------------------------------------------------------------------

    pub(crate) fn clock(&self) -> GroupClock {
        self.clock
    }

    /// Its log time, without a wait for another shard.
    pub fn running_clock(&self) -> LogClock {
        self.clock.running()
    }

    pub(crate) fn applied_time(&self) -> LogTime {
        let lent = self.outline().map(|outline| outline.log_time);
        lent.or_else(|| self.machine.data().map(StateMachine::log_time)).unwrap_or(LogTime(0))
    }

    /// The time for an entry that is proposed now.
    pub(crate) fn stamp(&self, now: Now) -> LogTime {
        self.clock.estimate(now).max(self.applied_time())
    }

    /// Takes the clock of an earlier replica.
    pub(super) fn continue_clock(&mut self, clock: GroupClock, now: Now) {
        self.clock = clock;
        self.catch_up(now);
    }

    /// The estimate must not be before an applied entry.
    pub(super) fn catch_up(&mut self, now: Now) {
        self.clock.at_least(self.applied_time(), now);
    }

    /// For a vote. 0 if unknown.
    pub(super) fn time_by_wall_clock(&self, raft: &RaftNode, now: Now) -> u64 {
        self.wall_clock(raft, now).estimate(now).max(self.applied_time()).0
    }

    /// The time of the last write in the log, plus the wall time since.
    pub(super) fn wall_clock(&self, raft: &RaftNode, now: Now) -> LogClock {
        let Some(machine) = self.machine.data() else { return LogClock::new(LogTime(0), now) };
        let log = raft.consensus.log();
        let unapplied = (machine.applied().0 + 1..=log.last_index()).rev().find_map(|index| {
            let entry = log.slice(index, index + 1, None, GetEntriesContext::empty(false)).ok()?.pop()?;
            let view = decode_entry(&entry.data).ok()?;
            matches!(view.body, EntryBody::Batch(_)).then_some(view.wall_offset)
        });
        let offset = unapplied.unwrap_or(machine.wall_offset());
        // Both readings are rounded down, so their difference may be almost 1 ms too long.
        let log_time = i128::from(now.wall.0) - i128::from(offset) - 1;
        LogClock::new(LogTime(u64::try_from(log_time.max(0)).unwrap_or(u64::MAX)), now)
    }
}
