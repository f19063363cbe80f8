//! Follows and changes the members of a group.

use super::Replica;
use crate::attendance::{Attendance, Presence};
use crate::effect::Effects;
use crate::members::{ConfStep, Member};
use crema_core::mutant::{Mutant, planted};
use crema_core::version::DEMOTE_VERSION;
use crema_core::{Epoch, NodeId, Now, ReplicaId};
use raft::ProgressState;
use raft::eraftpb::{Entry, EntryType};

const MAX_UNKNOWN_MEMBERS: usize = 8;
/// A learner that lacks at most this many entries becomes a voter. A busy leader has as many in flight.
const CAUGHT_UP: u64 = 256;

/// What a replica knows about members, apart from its log.
#[derive(Default)]
pub(super) struct Expected {
    /// The members that placement wants, and its epoch.
    wanted: Vec<Member>,
    epoch: Epoch,
    /// Senders that the log does not name yet.
    senders: Vec<Member>,
    attendance: Attendance,
}

impl Expected {
    pub(super) fn wanted(&self) -> &[Member] {
        &self.wanted
    }
}

impl Replica {
    pub(super) fn member(&self, id: u64) -> Option<Member> {
        let id = ReplicaId(id);
        self.members.get(id).or_else(|| self.expected.senders.iter().find(|s| s.id == id).copied())
    }

    pub(super) fn node_of(&self, id: u64) -> Option<NodeId> {
        self.member(id).map(|v| v.node)
    }

    /// Sets the members that placement wants. Ignores older epochs.
    pub fn set_intent(&mut self, wanted: &[Member], epoch: Epoch) {
        if epoch < self.expected.epoch || (epoch == self.expected.epoch && self.expected.wanted == wanted) {
            return;
        }
        (self.expected.wanted, self.expected.epoch) = (wanted.to_vec(), epoch);
        // A sleeping leader would never change the members.
        if self.asleep() && self.wants_change() {
            self.wake();
        }
    }

    pub(crate) fn set_attendance(&mut self, attendance: &Attendance) {
        let before = std::mem::replace(&mut self.expected.attendance, attendance.clone());
        let mut has_returned = false;
        for learner in self.members.learners.iter().filter(|learner| before.of(learner) != Presence::Stays) {
            // Only an answer of the new process counts for its promotion.
            self.raw.raft.mut_prs().get_mut(learner.id.0).into_iter().for_each(|p| p.recent_active = false);
            has_returned |= attendance.of(learner) == Presence::Stays;
        }
        if self.asleep() && (self.wants_change() || has_returned && self.leads()) {
            self.wake();
        }
    }

    /// Whether its log has a change of members that it has not applied.
    pub(crate) fn has_open_step(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let entries = log.entries(self.applied().0 + 1, None, raft::GetEntriesContext::empty(false));
        entries.is_ok_and(|entries| entries.iter().any(|e| e.entry_type != EntryType::EntryNormal))
    }

    pub(super) fn wants_change(&self) -> bool {
        self.leads() && self.next_step().is_some()
    }

    fn next_step(&self) -> Option<ConfStep> {
        let Expected { wanted, epoch, attendance, .. } = &self.expected;
        let stays = |id| self.members.get(id).is_some_and(|member| attendance.of(&member) == Presence::Stays);
        let (caught_up, alive) = (|id| self.caught_up(id) && stays(id), |id| self.answers(id) && stays(id));
        self.members.next_step(wanted, *epoch, self.id, caught_up, alive).or_else(|| {
            let may_demote = self.versions.finalised.at_least(DEMOTE_VERSION) && !planted(Mutant::StopKeepsVote);
            let change = attendance.demotion(&self.members, self.id).filter(|_| may_demote)?;
            Some(ConfStep { change, epoch: self.members.epoch })
        })
    }

    pub(super) fn caught_up(&self, id: ReplicaId) -> bool {
        let last = self.raw.raft.raft_log.last_index();
        self.raw.raft.prs().get(id.0).is_some_and(|p| {
            p.state != ProgressState::Snapshot && p.recent_active && p.matched > 0 && p.matched + CAUGHT_UP >= last
        })
    }

    /// raft-rs resets this once in each election time.
    fn answers(&self, id: ReplicaId) -> bool {
        id == self.id || self.raw.raft.prs().get(id.0).is_some_and(|p| p.recent_active)
    }

    /// Whether it leads and has applied all committed entries of earlier leaders.
    pub fn leads_with_all_applied(&self) -> bool {
        self.leads() && self.leadership.leads && self.applied_term == self.term() && !self.failed
    }

    /// Whether the group has exactly the wanted members.
    pub fn is_settled(&self) -> bool {
        let m = &self.members;
        let wanted = |id: &ReplicaId| self.expected.wanted.iter().any(|w| w.id == *id);
        !self.empty
            && !m.is_joint()
            && m.learners.is_empty()
            && m.voters.len() == self.expected.wanted.len()
            && m.voters.iter().all(|v| wanted(&v.id))
    }

    /// Entries of earlier leaders must be applied first. Otherwise raft-rs silently replaces the step by an empty
    /// entry.
    pub(super) fn change_members(&mut self, now: Now) {
        let raft = &self.raw.raft;
        if raft.has_pending_conf() || raft.lead_transferee.is_some() || !raft.commit_to_current_term() {
            return;
        }
        // The merge needs a replica beside each one of the heir.
        if self.is_sealed() || self.leader.holds.logging.is_some_and(|(_, index, _)| index == self.leader.seal_at) {
            return;
        }
        let Some(step) = self.next_step().filter(|s| self.members.objection(s).is_none()) else { return };
        self.sleep.postpone();
        // Refused while too much is uncommitted. The next tick tries again.
        if self.raw.propose_conf_change(step.encode(), step.to_raft()).is_ok() {
            self.leader.lease.proposed(self.raw.raft.raft_log.last_index(), now.mono);
        }
    }

    /// Applies the change of members in a committed entry, if it has one. Returns false if the replica fails at it.
    pub(super) fn apply_members(&mut self, e: &Entry, out: &mut Effects) -> bool {
        e.entry_type == EntryType::EntryNormal
            || ConfStep::decode(&e.context)
                .map(|step| self.apply_step(&step, e.index, out))
                .map_err(|error| self.fail(format!("entry {} changes members: {error}", e.index), out))
                .is_ok()
    }

    /// Applies a committed step, or refuses it as all replicas do.
    fn apply_step(&mut self, step: &ConfStep, index: u64, out: &mut Effects) {
        let ignored = planted(Mutant::IgnoredConfChange) && !self.leads();
        if ignored || self.members.objection(step).is_some() || self.raw.apply_conf_change(&step.to_raft()).is_err() {
            return;
        }
        self.members.apply(step);
        self.members_changed();
        if self.leads() && !self.members.is_voter(self.id) {
            // Elected while a step that removes its vote was in flight (Ongaro 2014, section 4.2.2).
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, 0);
            self.fix_election_timeout();
        }
        self.write_members(index, out);
        out.host.roles.push(self.shard);
    }

    pub(super) fn members_changed(&mut self) {
        self.expected.senders.retain(|s| self.members.get(s.id).is_none());
        self.list_followers();
        self.forget_lease();
        self.forget_removed_holders();
        self.snapshots.keep_if(|to| self.members.get(to).is_some());
        self.fix_election_timeout();
    }

    /// A member must have the incarnation that the log names. An unknown sender may be a leader or candidate whose
    /// entry has not arrived here. But ids ascend in the order of joining, so a lower unknown id belongs to a removed
    /// replica.
    pub(super) fn hears(&mut self, sender: Member) -> bool {
        if let Some(known) = self.member(sender.id.0) {
            return known.node == sender.node
                && (known.incarnation == sender.incarnation || planted(Mutant::VoteAfterWipe));
        }
        // After a cancelled removal, a replica keeps its id.
        let wanted = self.expected.wanted.contains(&sender);
        if !wanted && self.members.all().any(|m| m.id > sender.id) {
            return false;
        }
        if self.expected.senders.len() >= MAX_UNKNOWN_MEMBERS {
            self.expected.senders.remove(0);
        }
        self.expected.senders.push(sender);
        true
    }
}
