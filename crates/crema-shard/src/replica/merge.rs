//! A replica as the left and as the right shard of a merge. See `docs/design/merge.md`.
//!
//! ```text
//!   both leaders, on one node:  hold both --> the right one logs Seal --each replica has it--> the left one logs Merge
//!   each left replica:          reaches Merge --Handover--> takes the state of the right replica on its node
//! ```

use super::{Machine, Replica};
use crate::cluster::table::MetaState;
use crate::effect::Effects;
use crate::message::{Ticket, United};
use crema_core::extras::changes::Position;
use crema_core::extras::splits::Merge;
use crema_core::mutant::{Mutant, planted};
use crema_core::version::SHIFT_VERSION;
use crema_core::{LogClock, LogIndex, LogTime, Now, ReplicaId, StateMachine, WideId};
use std::collections::BTreeSet;
use std::time::Duration;

/// Both shards pause for the rest of the difference between their times.
const MAX_TIME_APART: Duration = Duration::from_millis(1);

/// The answer of a right replica to a committed merge.
pub(crate) enum Handover {
    /// It has ended.
    State(Box<StateMachine>),
    /// It has entries to apply now.
    Applies,
    /// It waits for its disk or its parent.
    Later,
    Never,
}

impl Replica {
    // ---- both leaders ------------------------------------------------------------------------------------------

    /// Its log time, without a wait for another shard.
    pub fn running_clock(&self) -> LogClock {
        self.clock.running()
    }

    /// Lets its log time stand still for up to `most`, if it is ahead of `other`. It stays awake.
    pub(crate) fn slow_down(&mut self, other: LogClock, most: Duration, now: Now) {
        self.wake();
        if self.leads() && !planted(Mutant::MergeJumpsTime) {
            self.clock.wait_for(other, most, now);
        }
    }

    /// What the merge adds to the times of `right`.
    pub(crate) fn shift_of(&self, right: &Replica) -> i64 {
        let may_shift = self.versions.finalised.at_least(SHIFT_VERSION) && !planted(Mutant::MergeWaitsForTime);
        if may_shift && !planted(Mutant::MergeJumpsTime) { self.clock.shift_of(&right.clock) } else { 0 }
    }

    /// How far their times are apart, unless the merge shifts them.
    pub(crate) fn time_to_wait(&self, right: &Replica) -> Duration {
        let (own, other) = (self.clock.running(), right.clock.running());
        if self.shift_of(right) == 0 { own.lead_over(other).max(other.lead_over(own)) } else { Duration::ZERO }
    }

    /// Whether a merge of both would probably succeed at once.
    pub(crate) fn can_merge_with(&self, right: &Replica, state: &MetaState) -> bool {
        (self.time_to_wait(right) <= MAX_TIME_APART || planted(Mutant::MergeJumpsTime))
            && self.leads_beside(right)
            && [self, right].into_iter().all(|replica| replica.has_slots_of(state))
            && self.machine.data().zip(right.machine.data()).is_some_and(|(own, other)| own.has_room_for(other))
            && right.members.voters.iter().all(|voter| right.is_close(voter.id))
            && right.unsaved_birth().is_none()
            && !right.is_sealed()
    }

    /// Whether the table has all its splits and merges. No replica could report those after its end.
    pub(crate) fn has_slots_of(&self, state: &MetaState) -> bool {
        let splits = state.shard(self.shard).map(|placed| placed.splits);
        self.machine.data().map(|data| data.splits().count()) == splits && !self.is_splitting()
    }

    fn is_close(&self, id: ReplicaId) -> bool {
        id == self.id || self.caught_up(id) && !self.snapshots.lacks_state(id) || planted(Mutant::AbsorbAfterMajority)
    }

    /// Whether both lead, and have their members on the same nodes.
    pub(crate) fn leads_beside(&self, right: &Replica) -> bool {
        let nodes =
            |of: &Replica| BTreeSet::from_iter(of.members.all().map(|member| (member.node, member.incarnation)));
        [self, right].iter().all(|replica| replica.leads_with_all_applied() && replica.is_settled())
            && nodes(self) == nodes(right)
    }

    /// Whether the job holds it, and the log ends there.
    pub(crate) fn is_held_by(&self, job: WideId) -> bool {
        let hold = self.leader.holds.hold.as_ref();
        hold.is_some_and(|hold| hold.asked.job == job && hold.held.position.index == self.last_index())
    }

    /// The entry for this shard, if both are held and `right` can be sealed now. No tracker may lag, because the heir
    /// answers for the writes of `right` without waiting.
    pub(crate) fn merge_with(&self, right: &Replica, job: WideId, now: Now) -> Option<Merge> {
        let (own, other) = self.machine.data().zip(right.machine.data())?;
        let seal = Position { index: LogIndex(right.last_index().0 + 1), epoch: other.epoch() };
        let (number, range) = (own.splits().count() + 1, other.table().range());
        let (seal_term, shift_ms) = (right.term(), self.shift_of(right));
        let merge = Merge { number, right: right.shard, range, job, seal, seal_term, shift_ms };
        let is_ready = self.is_held_by(job) && right.is_held_by(job) && right.caches_are_current(now.mono);
        (is_ready && own.allows_merge(&merge) && own.has_room_for(other)).then_some(merge)
    }

    /// As the right shard. Returns whether Raft has taken the entry.
    pub(crate) fn propose_seal(&mut self, merge: &Merge, ticket: Ticket, now: Now, out: &mut Effects) -> bool {
        self.leader.seal_at = merge.seal.index;
        self.log_step(merge.job, (Merge::encode_seal(merge.job).into(), Vec::new()), ticket, now, out)
    }

    /// Whether each replica of `right` has its state and has stored the seal, and the time here has reached that of both logs.
    pub(crate) fn may_absorb(&self, right: &Replica, merge: &Merge, now: Now) -> bool {
        let has_seal = |(id, progress): (&u64, &raft::Progress)| {
            progress.matched >= merge.seal.index.0 && !right.snapshots.lacks_state(ReplicaId(*id))
        };
        let right_time = LogTime(right.applied_time().0.saturating_add_signed(merge.shift_ms));
        right.sealed_for() == Some(merge.job)
            && right.term() == merge.seal_term
            && (right.raw.raft.prs().iter().all(has_seal) || planted(Mutant::AbsorbAfterMajority))
            && (self.clock.has_passed(right_time, now) || planted(Mutant::MergeJumpsTime))
    }

    /// As the left shard. If this returns `false`, the merge will never commit.
    pub(crate) fn propose_merge(&mut self, merge: &Merge, ticket: Ticket, now: Now, out: &mut Effects) -> bool {
        let is_taken = self.is_held_by(merge.job)
            && self.leads_job(merge.job)
            && self.log_step(merge.job, (merge.encode().into(), Vec::new()), ticket, now, out);
        if is_taken {
            self.leader.split_at = self.last_index();
        }
        is_taken
    }

    // ---- each right replica ------------------------------------------------------------------------------------

    /// Whether it waits for the outcome of a merge that takes it.
    #[inline]
    pub fn is_sealed(&self) -> bool {
        self.machine.data().is_some_and(StateMachine::is_sealed)
    }

    fn sealed_for(&self) -> Option<WideId> {
        self.machine.data().filter(|data| data.is_sealed())?.prepared()
    }

    /// Whether a merge has taken its state.
    pub fn is_absorbed(&self) -> bool {
        self.is_absorbed
    }

    /// `gets_state`: whether its parent on this node will apply their split again.
    pub(crate) fn give_state(&mut self, merge: &Merge, gets_state: bool, out: &mut Effects) -> Handover {
        let (seal, is_sealed) = (merge.seal.index, self.sealed_for() == Some(merge.job));
        let has_seal = self.raw.raft.raft_log.match_term(seal.0, merge.seal_term.0) && self.applied() < seal;
        if self.failed || self.empty || !is_sealed && !has_seal || self.lacks_state() && !gets_state {
            return Handover::Never;
        }
        self.wake_if_asleep();
        if self.committed() < seal {
            self.raw.raft.raft_log.commit_to(seal.0);
            return Handover::Applies;
        }
        // Otherwise its parent's log would have to stay until the heir has a checkpoint.
        let needs_checkpoint = self.unsaved_birth().is_some() && !self.retired;
        if !is_sealed || needs_checkpoint {
            return Handover::Later;
        }
        self.stop_walks();
        self.dissolve(out);
        self.is_absorbed = true;
        self.take_state().map_or(Handover::Never, Handover::State)
    }

    /// Its readers end.
    pub(super) fn take_state(&mut self) -> Option<Box<StateMachine>> {
        let missing = Machine::Missing(self.applied());
        self.machine.data()?.published().retire();
        if let Machine::Data(data) = std::mem::replace(&mut self.machine, missing) { Some(data) } else { None }
    }

    // ---- each left replica -------------------------------------------------------------------------------------

    /// Whether a request that knows so many splits and merges may expect more slots than it has.
    pub(crate) fn lacks_merge(&self, splits: u32) -> bool {
        self.machine.data().is_some_and(|data| data.splits().count() < splits)
    }

    /// The last entry was a merge.
    pub(super) fn has_merged(&mut self, now: Now, out: &mut Effects) {
        self.tracking_restarts(now.mono);
        self.follow_slots(now, out);
        out.host.has_split = true;
    }

    /// The right state is not on this node. So it goes on like a replica with a damaged checkpoint.
    pub(crate) fn lose_state(&mut self, out: &mut Effects) {
        tracing::warn!(shard = %self.shard, "the shard that this replica must absorb is missing here");
        self.stop_walks();
        if self.raw.raft.state != raft::StateRole::Follower {
            self.raw.raft.become_follower(self.raw.raft.term, 0);
            self.fix_election_timeout();
        }
        let last = self.drop_waiting_entries();
        self.snapshots.withhold(last);
        out.garbage.extend(self.take_state().map(|state| state.table().clone() as _));
        out.host.roles.push(self.shard);
    }

    /// Its merge that this table should get next. A follower reports it, too, because its right replica has ended.
    pub(crate) fn unreported_merge(&self, state: &MetaState) -> Option<United> {
        let data = self.machine.data().filter(|_| !self.failed)?;
        let report = |&(merge, index)| United { heir: self.shard, at: Position { epoch: data.epoch(), index }, merge };
        data.splits().merges().iter().map(report).find(|report| state.lacks_merge(report))
    }
}
