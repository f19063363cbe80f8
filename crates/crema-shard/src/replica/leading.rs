//! Start and end of a leadership.

use super::holds::Holds;
use super::lease::Lease;
use super::proposals::Proposals;
use super::queue::{Queue, Queued, QueuedWrite};
use super::turns::Turns;
use super::{Leadership, Machine, Replica};
use crate::effect::{Effects, Note};
use crate::message::Answer;
use crema_core::log::codec::EntryBody;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogClock, LogTime, NodeId, Now, ReplicaId, decode_entry};
use raft::GetEntriesContext;
use raft::eraftpb::EntryType;

/// What a replica has only while it leads. It loses all of this when it steps down.
#[derive(Default)]
pub(super) struct Leader {
    pub(super) queue: Queue,
    /// The writes of the sessions for [`crema_core::ShardId::WIDE`]. Other writes pass them, but share their limit.
    pub(super) wide_queue: Queue,
    pub(super) holds: Holds,
    pub(super) turns: Turns,
    /// The number of its last wide job.
    pub(super) last_wide_job: u64,
    pub(super) proposals: Proposals,
    pub(super) unproposed: Option<super::chunks::Unproposed>,
    /// Ticks for which it has done long work without a break.
    pub(super) long_ticks: u32,
    pub(super) lease: Lease,
    pub(super) pacing: super::pacing::Pacing,
    /// No member needs the entries up to this index.
    pub(super) floor: u64,
    /// Until it has the hold for it.
    pub(super) wanted_split: Option<(crate::cluster::table::Intent, crema_core::extras::splits::Split)>,
    /// The last split or merge in its log.
    pub(super) split_at: crema_core::LogIndex,
    /// The last seal that it has proposed.
    pub(super) seal_at: crema_core::LogIndex,
}

impl Replica {
    /// Transfers leadership to `to` if that voter is nearly up to date. Returns whether it has started.
    pub fn transfer(&mut self, to: ReplicaId) -> bool {
        // Excludes voters that leave in a joint configuration.
        if !self.is_leader() || to == self.id || !self.members.voters.iter().any(|v| v.id == to) {
            return false;
        }
        if self.snapshots.lacks_state(to) {
            return false;
        }
        if self.raw.raft.lead_transferee.is_some() {
            return true;
        }
        // The pending change may remove the vote of `to`.
        if self.has_unapplied_change() {
            return false;
        }
        let last = self.raw.raft.raft_log.last_index();
        let close = self.raw.raft.prs().get(to.0).is_some_and(|p| p.recent_active && p.matched + 1024 >= last);
        // Also for the next attempt: a sleeping leader does not hear of the follower.
        self.wake();
        if close {
            // Before a TimeoutNow can leave: a forced vote ignores promises.
            if !planted(Mutant::TransferUnderLease) {
                self.leader.lease.suspend(last);
                self.close_cell();
            }
            self.send_deferred();
            self.raw.transfer_leader(to.0);
        }
        close
    }

    /// Whether a change of members waits in the log. raft-rs assumes so until a new leader has applied its whole log,
    /// which a leader with a stuck disk never does.
    fn has_unapplied_change(&self) -> bool {
        let (log, last) = (&self.raw.raft.raft_log, self.raw.raft.pending_conf_index);
        let entries = || log.slice(log.applied + 1, last + 1, None, GetEntriesContext::empty(false)).ok();
        self.raw.raft.has_pending_conf()
            && entries().is_none_or(|entries| entries.iter().any(|e| e.entry_type != EntryType::EntryNormal))
    }

    /// As the leader: the voter with the shortest log, and how many committed entries it lacks.
    pub fn lag(&self) -> Option<(NodeId, u64)> {
        let lacks = |id: ReplicaId| Some(self.committed().0.saturating_sub(self.raw.raft.prs().get(id.0)?.matched));
        let voters = self.members.voting().filter(|_| self.leads());
        voters.filter_map(|voter| Some((voter.node, lacks(voter.id)?))).max_by_key(|(_, lag)| *lag)
    }

    pub(super) fn note_leadership(&mut self, now: Now, out: &mut Effects) {
        let leader = self.node_of(self.raw.raft.leader_id);
        let present = Leadership { term: self.term(), leader, leads: self.leads() };
        let before = std::mem::replace(&mut self.leadership, present);
        if before == present {
            return;
        }
        out.host.roles.push(self.shard);
        if before.leads && (!present.leads || before.term != present.term) {
            self.step_down(out);
        }
        if present.leads && !(before.leads && before.term == present.term) {
            if self.clock.is_away() {
                self.clock.lead_after_absence(self.wall_clock(now));
            }
            self.counts.elections += 1;
            self.list_followers();
            self.grants = Default::default();
            self.count_unapplied_entries();
            self.find_unapplied_split();
            // The empty entry that starts a leadership counts as a proposal. None of its messages has left yet.
            self.leader.lease = Lease::default();
            self.leader.lease.proposed(self.raw.raft.raft_log.last_index(), now.mono);
            self.tracking_begins(now.mono);
            self.remove_dead_waiters(now);
        }
        self.publish(now);
    }

    /// Whether it leads, and has noted that.
    pub(super) fn is_leader(&self) -> bool {
        self.leads() && self.leadership.leads
    }

    /// For a vote. 0 if unknown.
    pub(super) fn time_by_wall_clock(&self, now: Now) -> u64 {
        self.wall_clock(now).estimate(now).max(self.applied_time()).0
    }

    /// The time of the last write in the log, plus the wall time since.
    fn wall_clock(&self, now: Now) -> LogClock {
        let Machine::Data(machine) = &self.machine else { return LogClock::new(LogTime(0), now) };
        let log = &self.raw.raft.raft_log;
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

    fn step_down(&mut self, out: &mut Effects) {
        self.send_deferred();
        let Leader { mut queue, mut wide_queue, mut proposals, unproposed, .. } = std::mem::take(&mut self.leader);
        out.host.answers.extend(proposals.drain().into_iter().map(|ticket| (self.shard, ticket, Answer::Lost)));
        self.scripts.stop_job();
        let queued = queue.take_all().into_iter().chain(wide_queue.take_all()).filter_map(|item| match item {
            Queued::Write(QueuedWrite { ticket, .. }) | Queued::Open { ticket, .. } => Some(ticket),
            Queued::Command(_) => None,
        });
        let reads = self.reading.take_all();
        self.digest_proposed = crema_core::LogIndex(0);
        self.waiter_leases.step_down();
        self.refuse(unproposed.into_iter().flat_map(|rest| rest.tickets).chain(queued).chain(reads), out);
        self.drop_held_answers(out);
        self.stop_snapshot();
        self.forget_leader_memory();
    }

    /// Stops the replica for good: its state cannot be trusted, or a part of it panicked.
    pub fn fail(&mut self, reason: String, out: &mut Effects) {
        if !self.failed {
            out.notes.push(Note::ReplicaFailed { shard: self.shard, reason });
            self.end(out);
        }
    }

    pub(super) fn end(&mut self, out: &mut Effects) {
        self.failed = true;
        self.leadership = Leadership { term: self.leadership.term, leader: None, leads: false };
        out.host.roles.push(self.shard);
        if let Some(published) = self.published() {
            published.retire();
        }
        self.step_down(out);
        self.unpersisted.clear();
    }
}
