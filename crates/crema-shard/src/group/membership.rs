//! Changes the members of a group towards those that placement wants, one step at a time.

use super::raft_node::RaftNode;
use crate::attendance::{Attendance, Presence};
use crate::members::{ConfChangeKind, ConfStep, Member};
use crema_core::mutant::{Mutant, planted};
use crema_core::version::DEMOTE_VERSION;
use crema_core::{Epoch, ReplicaId};

/// What decides the next step, apart from the log.
#[derive(Default)]
pub(super) struct Membership {
    /// Of the placement.
    epoch: Epoch,
    attendance: Attendance,
}

impl Membership {
    /// Sets the members that placement wants. Ignores older epochs.
    pub(super) fn set_intent(&mut self, raft: &mut RaftNode, wanted: &[Member], epoch: Epoch) {
        if epoch < self.epoch || (epoch == self.epoch && raft.placed() == wanted) {
            return;
        }
        raft.place(wanted);
        self.epoch = epoch;
        // A sleeping leader would never change the members.
        if raft.asleep() && self.wants_change(raft) {
            raft.wake();
        }
    }

    pub(super) fn set_attendance(&mut self, raft: &mut RaftNode, attendance: &Attendance) {
        let before = std::mem::replace(&mut self.attendance, attendance.clone());
        let mut has_returned = false;
        for learner in raft.members().learners.clone().iter().filter(|learner| before.of(learner) != Presence::Stays) {
            // Only an answer of the new process counts for its promotion.
            raft.consensus.forget_activity(learner.id.0);
            has_returned |= attendance.of(learner) == Presence::Stays;
        }
        if raft.asleep() && (self.wants_change(raft) || has_returned && raft.leads()) {
            raft.wake();
        }
    }

    pub(super) fn wants_change(&self, raft: &RaftNode) -> bool {
        raft.leads() && self.next_step(raft, false).is_some()
    }

    fn next_step(&self, raft: &RaftNode, only_demotes: bool) -> Option<ConfStep> {
        let (wanted, Membership { epoch, attendance }) = (raft.placed(), self);
        let stays = |id| raft.members().get(id).is_some_and(|member| attendance.of(&member) == Presence::Stays);
        let (caught_up, alive) = (|id| raft.caught_up(id) && stays(id), |id| Self::answers(raft, id) && stays(id));
        let is_allowed = |step: &ConfStep| !only_demotes || step.change == ConfChangeKind::Leave;
        raft.members().next_step(wanted, *epoch, raft.id(), caught_up, alive).filter(is_allowed).or_else(|| {
            let may_demote = raft.version().at_least(DEMOTE_VERSION) && !planted(Mutant::StopKeepsVote);
            // The table learns of a child after its birth.
            let replicas = if wanted.is_empty() { raft.members().all().count() } else { wanted.len() };
            let change = attendance.demotion(raft.members(), raft.id(), replicas).filter(|_| may_demote)?;
            Some(ConfStep { change, epoch: raft.members().epoch })
        })
    }

    /// raft-rs resets this once in each election time.
    fn answers(raft: &RaftNode, id: ReplicaId) -> bool {
        id == raft.id() || raft.consensus.progress(id.0).is_some_and(|p| p.recent_active)
    }

    /// Returns whether it has proposed a step. Entries of earlier leaders must be applied first. Otherwise raft-rs
    /// silently replaces the step by an empty entry.
    pub(super) fn propose_step(&self, raft: &mut RaftNode, only_demotes: bool) -> bool {
        if !raft.consensus.takes_change() {
            return false;
        }
        let Some(step) = self.next_step(raft, only_demotes).filter(|step| raft.members().objection(step).is_none())
        else {
            return false;
        };
        raft.postpone_sleep();
        // Refused while too much is uncommitted. The next tick tries again.
        raft.consensus.propose_change(&step)
    }
}
