//! The parts that a replica has only while it leads.

use super::gate::WriteGate;
use crate::effect::Effects;
use crate::group::{Activity, Group};
use crate::leader::{EndedProcesses, Leader};
use crate::reshape::merge::Seal;
use crate::reshape::split::WantedSplit;
use crate::txn::{Granted, Led, Participant};
use crema_core::{Now, Term};

/// It ends as a whole with the leadership.
pub(crate) struct Leading {
    pub(super) term: Term,
    pub(crate) leader: Leader,
    pub(crate) participant: Participant,
    pub(crate) split: WantedSplit,
    pub(crate) seal: Seal,
}

impl Leading {
    pub(super) fn new(term: Term, leader: Leader) -> Leading {
        Leading {
            term,
            leader,
            participant: Participant::default(),
            split: WantedSplit::default(),
            seal: Seal::default(),
        }
    }

    #[inline]
    pub(super) fn gate(&self, group: &Group) -> WriteGate {
        WriteGate::of(&self.participant, &self.leader, group)
    }

    /// Proposes what the gate lets through.
    pub(super) fn propose(&mut self, group: &mut Group, now: Now, out: &mut Effects) {
        let Leading { leader, participant, split, .. } = self;
        // Raft takes no entry then, not even a chunk or an outcome.
        if group.raft().is_transferring() {
            group.hold_transfer(leader.holds_transfer());
            return;
        }
        leader.propose_chunks(group, now, out);
        participant.note_chunks(leader, group);
        if leader.is_between_chunks() {
            return;
        }
        participant.propose_finish(leader, group, now, out);
        if WriteGate::pause(participant, leader, group).is_none()
            && participant.propose_or_grant(leader, group, now, out) == Granted::Split
        {
            split.propose(leader, group, now, out);
        }
    }

    pub(super) fn tick(&mut self, group: &mut Group, ended: &EndedProcesses, now: Now, out: &mut Effects) {
        self.leader.tick(group, self.participant.is_executing(), now, out);
        self.participant.tick(&mut self.leader, group, now.mono, out);
        if !self.seal.fixes_members(&self.participant, group) {
            group.change_members(self.participant.keeps_replicas(group), now);
        }
        self.leader.keep_state(group, ended, now);
        group.invite_to_sleep(self.activity(group), out);
    }

    /// Scripts and transactions need the machine in each round.
    pub(super) fn has_only_plain_writes(&self) -> bool {
        self.participant.is_idle() && self.leader.has_only_plain_writes()
    }

    pub(super) fn activity(&self, group: &Group) -> Activity {
        let is_idle = Led { group, leader: &self.leader, participant: &self.participant }.is_idle();
        if is_idle { Activity::Idle } else { Activity::Busy }
    }

    /// Whether a round has something to do.
    pub(super) fn has_work(&self, group: &Group) -> bool {
        self.leader.has_queued() && WriteGate::may_open_in_round(&self.participant, &self.leader, group)
            || self.participant.has_work(group)
            || self.leader.has_reads_to_do()
    }
}
