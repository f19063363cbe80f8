//! A replica as the parent and as the child of a split. See `docs/design/split.md`.
//!
//! ```text
//!   parent's leader:  intent --a hold of its own--> proposes Split, and nothing else until it is applied
//!   each parent:      applies Split, or passes it by snapshot --Newborn--> the child's replica on the same node
//! ```

use super::queue::{Queued, QueuedWrite};
use super::{GroupClock, Machine, Replica, ReplicaInit};
use crate::cluster::table::{Divided, InitialMembers, Intent, MetaState};
use crate::effect::{Effects, LogWrite};
use crate::group::durable::{GroupRecord, Start};
use crate::group::log_store::MemLog;
use crate::group::transfer::Point;
use crate::members::Members;
use crate::message::{Answer, BackupEnd, Ticket};
use crema_core::extras::splits::{Birth, Merge, Split};
use crema_core::mutant::{Mutant, planted};
use crema_core::{
    LogIndex, MonoTime, Now, OpError, Outcome, ReplicaId, Reply, SessionTag, ShardId, SlotRange, StateMachine, Term,
};
use raft::GetEntriesContext;
use raft::eraftpb::HardState;

/// What a parent has for its child's replica on the same node.
pub(crate) struct Newborn {
    pub(crate) shard: ShardId,
    pub(crate) id: ReplicaId,
    pub(crate) point: Point,
    /// `None` if the parent has passed the split by snapshot.
    pub(crate) machine: Option<Box<StateMachine>>,
    parent: ShardId,
    clock: GroupClock,
    campaigns: bool,
}

/// Of a parent.
#[derive(Default)]
pub(super) struct Children {
    newborn: Vec<Newborn>,
    /// A child here has no checkpoint yet. After a restart, only this replica's checkpoint and log have its state.
    pub(super) is_one_unsaved: bool,
}

impl Replica {
    // ---- the parent's leader -----------------------------------------------------------------------------------

    /// Call this again and again while the table has the intent.
    pub(crate) fn want_split(&mut self, (intent, split): (Intent, Split), ticket: Ticket, now: Now) {
        let is_next = self.machine.data().is_some_and(|data| data.splits().count() + 1 == split.number);
        if is_next && self.leads_with_all_applied() && self.is_settled() && !self.is_splitting() {
            self.wake();
            self.leader.wanted_split = Some((intent, split));
            self.hold_for_split(ticket, now);
        }
    }

    /// The whole log is applied, and no job runs.
    pub(super) fn propose_split(&mut self, now: Now, out: &mut Effects) {
        let wanted = self.leader.wanted_split.take().filter(|_| self.is_settled());
        let Some((Intent { first_replica, .. }, split)) = wanted else { return };
        let (term, epoch, parents) = (self.term(), self.members.epoch, self.members.voters.clone());
        let split = Split { group: InitialMembers { first_replica, term, epoch, parents }.encode(), ..split };
        if self.machine.data().is_some_and(|data| data.allows(&split)) {
            self.propose_entries(vec![(split.encode(self.stamp(now)), Vec::new())], now, out);
            self.leader.split_at = self.last_index();
        }
    }

    /// Whether its log has an unapplied split or merge. It then proposes no request, because the request may miss that.
    #[inline]
    pub(super) fn is_splitting(&self) -> bool {
        self.leader.split_at > self.applied()
    }

    /// Call this when a leadership begins.
    pub(super) fn find_unapplied_split(&mut self) {
        let (log, from) = (&self.raw.raft.raft_log, self.applied().0 + 1);
        let entries = log.entries(from, None, GetEntriesContext::empty(false)).unwrap_or_default();
        let changes_slots = |data: &[u8]| Split::is_in(data) || Merge::of(data).is_some();
        let last = entries.iter().rfind(|entry| self.machine.data().is_some() && changes_slots(&entry.data));
        self.leader.split_at = LogIndex(last.map_or(0, |entry| entry.index));
    }

    /// As the leader: its split that this table should get next.
    pub(crate) fn unreported_split(&self, state: &MetaState) -> Option<Divided> {
        let data = self.machine.data().filter(|_| self.leads_with_all_applied())?;
        let birth = data.splits().births().iter().find(|(split, _)| state.lacks(self.shard, split))?;
        Some(Divided { parent: self.shard, log_epoch: data.epoch(), birth: birth.clone() })
    }

    /// Followers would otherwise learn of a commit only with the next entry or heartbeat.
    pub(crate) fn announce_commit(&mut self) {
        if self.leads() && !self.failed {
            self.raw.raft.bcast_append();
        }
    }

    // ---- requests that have missed a split -----------------------------------------------------------------------

    /// Whether a request that knows so many splits was meant for other slots than the shard has.
    #[inline]
    pub(crate) fn is_outdated(&self, splits: u32) -> bool {
        self.machine.data().is_some_and(|data| splits < data.splits().count()) && !planted(Mutant::ParentServesStale)
    }

    /// For such a read, and for such a write that was not executed.
    pub(crate) fn moved(data: &StateMachine) -> Answer {
        Answer::Outcome(Outcome::Reply(Reply::Error(OpError::WrongSlot { epoch: data.epoch() })))
    }

    /// No leader proposes such a write after the split. So it was executed before the split, or never will be.
    pub(super) fn answer_outdated(&mut self, ticket: Ticket, tag: SessionTag, now: MonoTime, out: &mut Effects) {
        let Some(data) = self.machine.data() else { return };
        match data.earlier_outcome(tag).filter(|_| !planted(Mutant::RetryAtChild)) {
            // A later leader may have opened its session.
            _ if tag.session.0 > self.applied().0 => out.host.answers.push((self.shard, ticket, Answer::Busy)),
            Some(outcome) => self.answer(ticket, Answer::Outcome(outcome), now, out),
            None => out.host.answers.push((self.shard, ticket, Replica::moved(data))),
        }
    }

    // ---- each parent -------------------------------------------------------------------------------------------

    /// The last entry was a split.
    pub(super) fn take_child(&mut self, machine: Box<StateMachine>, now: Now, out: &mut Effects) {
        if let Some(birth) = self.machine.data().and_then(|data| data.splits().births().last().cloned()) {
            self.bear(&birth, Some(machine), out);
        }
        if self.is_durable() {
            // A restart must reach the split without other nodes, because the child depends on it.
            self.write_commit(out);
            self.children.is_one_unsaved = true;
        }
        self.follow_slots(now, out);
    }

    /// Ends all that reads a snapshot of the state.
    pub(super) fn stop_walks(&mut self) {
        self.end_backup(BackupEnd::Lost);
        self.stop_checkpoint();
        if self.snapshots.reads() {
            self.stop_snapshot();
        }
    }

    /// The last entry was a split or a merge.
    pub(super) fn follow_slots(&mut self, now: Now, out: &mut Effects) {
        self.stop_walks();
        self.disk.iter_mut().for_each(|disk| disk.owe_checkpoint());
        let count = self.machine.data().map_or(0, |data| data.splits().count());
        for item in self.leader.queue.take_outdated(count) {
            if let Queued::Write(QueuedWrite { ticket, tag, .. }) = item {
                self.answer_outdated(ticket, tag, now.mono, out);
            }
        }
        self.reading.restart_long_polls();
        self.announce_commit();
        out.host.has_split = true;
    }

    /// Its state came from a snapshot, and replaces one at this index.
    pub(super) fn pass_splits(&mut self, before: LogIndex, out: &mut Effects) {
        let births = self.machine.data().map_or(&[][..], |data| data.splits().births());
        for birth in Vec::from_iter(births.iter().filter(|(_, index)| *index > before).cloned()) {
            self.bear(&birth, None, out);
        }
    }

    /// Whether a snapshot must wait, because it would replace the only source of a child's state on this node.
    pub(super) fn needs_own_log(&mut self, snapshot: &[Birth]) -> bool {
        let (applied, has_state) = (self.applied(), !self.has_no_state());
        let log = &mut self.raw.raft.raft_log;
        let is_here = |(split, index): &&Birth| {
            *index > applied && InitialMembers::of(split).is_some_and(|initial| log.match_term(index.0, initial.term.0))
        };
        let unapplied = snapshot.iter().rfind(is_here).filter(|_| has_state).map(|(_, index)| index.0);
        unapplied.inspect(|index| log.commit_to(*index));
        unapplied.is_some() || self.children.is_one_unsaved
    }

    fn bear(&mut self, (split, index): &Birth, machine: Option<Box<StateMachine>>, out: &mut Effects) {
        let initial = InitialMembers::of(split);
        let own = initial.as_ref().and_then(|all| all.members().zip(&all.parents).find(|(_, of)| of.id == self.id));
        let (Some((own, _)), Some(initial)) = (own, &initial) else {
            return out.garbage.extend(machine.map(|machine| machine.table().clone() as _));
        };
        let members = Members::bootstrapped(&Vec::from_iter(initial.members()), initial.epoch);
        let point = Point { index: index.0, term: initial.term.0, members };
        let (shard, parent, clock, campaigns) = (split.child, self.shard, self.clock, self.leads());
        self.children.newborn.push(Newborn { shard, id: own.id, point, machine, parent, clock, campaigns });
    }

    #[inline]
    pub(crate) fn take_newborn(&mut self) -> Option<Newborn> {
        self.children.newborn.pop()
    }

    /// Whether it could apply the split or merge at this index again, after a restart.
    pub(crate) fn may_repeat(&self, split: LogIndex) -> bool {
        self.may_reach(split) || self.bears() && self.disk.as_ref().is_some_and(|disk| disk.start < split.0)
    }

    /// Whether it has still to apply or pass this entry.
    pub(crate) fn may_reach(&self, split: LogIndex) -> bool {
        self.bears() && !self.failed && self.applied() < split
    }

    /// A retired replica may have lost the record of its child, too.
    pub(crate) fn bears(&self) -> bool {
        !self.empty && !self.retired
    }

    pub(crate) fn set_unsaved_child(&mut self, has_one: bool) {
        self.children.is_one_unsaved = has_one;
    }

    pub(crate) fn has_unsaved_child(&self) -> bool {
        self.children.is_one_unsaved
    }

    // ---- the child ---------------------------------------------------------------------------------------------

    /// Without a state, it votes and asks the others for a snapshot.
    pub(crate) fn born(
        init: ReplicaInit,
        Newborn { point, parent, clock, campaigns, .. }: Newborn,
        logger: &slog::Logger,
        now: Now,
        out: &mut Effects,
    ) -> Result<Self, raft::Error> {
        let hard = HardState { term: point.term, commit: point.index, ..HardState::default() };
        let log = MemLog::recovered(point.index, point.term, point.members.to_raft(), hard.clone(), Vec::new());
        let mut child =
            Replica::new(ReplicaInit { members: point.members.clone(), ..init }, log, point.index, logger, now)?;
        (child.applied_term, child.clock) = (Term(point.term), clock);
        child.clock.at_least(child.applied_time(), now);
        if let Some(disk) = &mut child.disk {
            let (replica, compact_to) = (child.id, Some(point.index));
            (disk.start, disk.parent) = (point.index, Some(parent));
            disk.owe_checkpoint();
            let record =
                Some(GroupRecord { shard: child.shard, id: replica, start: Start::Born(point, parent) }.encode());
            let write = LogWrite { replica, clear: true, record, hard: Some(hard), compact_to, ..LogWrite::default() };
            out.host.writes.push(write);
        }
        if campaigns && !child.lacks_state() {
            child.raw.campaign()?;
            child.fix_election_timeout();
        }
        Ok(child)
    }

    /// After a restart, its parent has applied the split again. Its log and its vote stay.
    pub(crate) fn regain_state(&mut self, machine: Box<StateMachine>, now: Now, out: &mut Effects) {
        if !self.lacks_state() || self.applied() != machine.applied() || self.failed || self.installs() {
            return out.garbage.push(machine.table().clone());
        }
        let (from, to) = (self.applied().0 + 1, self.snapshots.end_wait().max(self.applied().0) + 1);
        let withheld = self.raw.raft.raft_log.slice(from, to, None, GetEntriesContext::empty(false));
        let Ok(withheld) = withheld else { return };
        self.machine = Machine::Data(machine);
        self.disk.iter_mut().for_each(|disk| disk.owe_checkpoint());
        self.apply_withheld(withheld, now, out);
    }

    /// It is re-created with slots that the old replica of this shard had.
    pub(crate) fn inherit_from(&mut self, parent: ShardId) {
        self.disk.iter_mut().for_each(|disk| disk.parent = Some(parent));
    }

    /// After a restart: whether this replica is about to give it its state again.
    pub(crate) fn awaits(&self, parent: &Replica) -> bool {
        let split = self.unsaved_birth().filter(|(shard, _)| *shard == parent.shard).map(|(_, index)| index);
        split.is_some_and(|split| parent.may_reach(split) && parent.committed() >= split && !parent.has_no_state())
    }

    /// The parent that has its state, and the index of the split, until its first checkpoint.
    pub(crate) fn unsaved_birth(&self) -> Option<(ShardId, LogIndex)> {
        self.disk.as_ref().and_then(|disk| Some((disk.parent?, LogIndex(disk.start))))
    }

    /// Whether its state has slots that the table gives to later shards.
    pub(crate) fn has_slots_beyond(&self, range: SlotRange) -> bool {
        self.machine.data().is_some_and(|data| data.table().range().end > range.end)
    }

    /// The shard whose checkpoint must wait for one of this replica.
    pub(crate) fn depends_on(&self) -> Option<ShardId> {
        let parent = self.disk.as_ref()?.parent;
        parent.filter(|_| !self.has_no_state() && !self.cannot_serve() && !planted(Mutant::ParentCutEarly))
    }
}
