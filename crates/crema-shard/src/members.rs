//! The members of a group, and how they change.
//!
//! ```text
//!   placement: intent --leader compares--> ConfStep --entry, one at a time--> applied: Members (fact)
//!   a lost replica:      Remove(old)      ->  AddLearner(new)  ->  catch-up  ->  Promote(new)
//!   a moving replica:    AddLearner(new)  ->  catch-up  ->  Swap(new, old), joint  ->  Leave  ->  Remove(old)
//!   needed voters stop:  Demote(all), joint  ->  Leave  ->  a node returns  ->  catch-up  ->  Promote
//! ```
//!
//! A step changes one voter, so majorities before and after it overlap (Ongaro 2014, section 4.1). Or it enters a joint
//! configuration, where decisions need both majorities (section 4.3). So a swap never changes the number of voters. A
//! demoted voter stays a learner until it knows of its removal.
//!
//! A step names the new member's node and incarnation, so members find each other by the log alone. Replicas refuse a
//! step with an older placement epoch than the last one.

use crate::limits::MAX_REPLICAS;
use crema_core::wire::{decode_versioned, encode_versioned};
use crema_core::{CodecError, Epoch, Incarnation, NodeId, ReplicaId};
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};
use serde::{Deserialize, Serialize};

const VERSION: u8 = 2;
/// Most voters, and most learners: two placements.
pub const MAX_MEMBERS: usize = 2 * MAX_REPLICAS;

/// A replica and its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its replica id.
    pub id: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// Its incarnation. If the node has another one, the replica is lost.
    pub incarnation: Incarnation,
}

/// The members of a group at an applied index. The lists ascend by id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// Members with a vote.
    pub voters: Vec<Member>,
    /// In a joint configuration, the earlier voters, whose majority counts too.
    pub outgoing: Vec<Member>,
    /// Members without a vote.
    pub learners: Vec<Member>,
    /// Placement epoch of the last step.
    pub epoch: Epoch,
}

/// One change of the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfChangeKind {
    /// Adds a replica without a vote.
    AddLearner(Member),
    /// Makes a learner a voter.
    Promote(ReplicaId),
    /// Removes a member.
    Remove(ReplicaId),
    /// Replaces a voter by a learner, in a joint configuration.
    Swap {
        /// The learner.
        promote: ReplicaId,
        /// The voter. It becomes a learner.
        demote: ReplicaId,
    },
    /// Ends the joint configuration.
    Leave,
    /// Makes these voters learners, in a joint configuration. Needs cluster version 16.
    Demote([Option<ReplicaId>; MAX_MEMBERS]),
}

/// A change of members in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfStep {
    /// The change.
    pub change: ConfChangeKind,
    /// The placement epoch behind it.
    pub epoch: Epoch,
}

impl ConfStep {
    /// The context of a log entry. raft-rs expects protobuf as its data, which we never read from the network.
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(VERSION, self)
    }

    /// Decodes an entry's context.
    pub fn decode(bytes: &[u8]) -> Result<ConfStep, CodecError> {
        decode_versioned(VERSION, bytes)
    }

    /// The change for raft-rs.
    pub fn to_raft(self) -> ConfChangeV2 {
        let single = |kind, id: ReplicaId| {
            let mut one = ConfChangeSingle::default();
            (one.change_type, one.node_id) = (kind, id.0);
            one
        };
        let changes = match self.change {
            ConfChangeKind::AddLearner(member) => vec![single(ConfChangeType::AddLearnerNode, member.id)],
            ConfChangeKind::Promote(id) => vec![single(ConfChangeType::AddNode, id)],
            ConfChangeKind::Remove(id) => vec![single(ConfChangeType::RemoveNode, id)],
            ConfChangeKind::Swap { promote, demote } => {
                vec![single(ConfChangeType::AddNode, promote), single(ConfChangeType::AddLearnerNode, demote)]
            }
            ConfChangeKind::Leave => Vec::new(),
            ConfChangeKind::Demote(ids) => {
                ids.into_iter().flatten().map(|id| single(ConfChangeType::AddLearnerNode, id)).collect()
            }
        };
        let mut change = ConfChangeV2::default();
        if matches!(self.change, ConfChangeKind::Swap { .. } | ConfChangeKind::Demote(_)) {
            // raft-rs would end the joint configuration by an entry without a step.
            change.set_transition(ConfChangeTransition::Explicit);
        }
        change.set_changes(changes.into());
        change
    }
}

impl Members {
    /// The members of a new group.
    pub fn bootstrapped(replicas: &[Member], epoch: Epoch) -> Self {
        let mut voters: Vec<Member> = replicas.to_vec();
        voters.sort_by_key(|v| v.id);
        Members { voters, outgoing: Vec::new(), learners: Vec::new(), epoch }
    }

    /// A member by its id.
    pub fn get(&self, id: ReplicaId) -> Option<Member> {
        self.all().find(|m| m.id == id).copied()
    }

    /// Voters, then learners.
    pub fn all(&self) -> impl Iterator<Item = &Member> {
        self.voting().chain(&self.learners)
    }

    /// Replicas with a vote, in both lists.
    pub fn voting(&self) -> impl Iterator<Item = &Member> {
        self.voters.iter().chain(self.demoted())
    }

    /// Those that lose their vote with `Leave`.
    fn demoted(&self) -> impl Iterator<Item = &Member> {
        self.outgoing.iter().filter(|o| !self.voters.iter().any(|v| v.id == o.id))
    }

    fn voters_without(&self, ids: &[Option<ReplicaId>]) -> Vec<Member> {
        // LLVM 21 would copy a loop that searches the array for each combination of its options, which takes very long.
        let ids = Vec::from_iter(ids.iter().flatten());
        self.voters.iter().filter(|voter| !ids.contains(&&voter.id)).copied().collect()
    }

    /// Whether it has a vote.
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.voting().any(|v| v.id == id)
    }

    /// Whether there are two majorities.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the selected members can decide.
    pub fn has_quorum(&self, counts: impl Fn(&Member) -> bool) -> bool {
        let majority = |of: &[Member]| of.iter().filter(|m| counts(m)).count() > of.len() / 2;
        majority(&self.voters) && (self.outgoing.is_empty() || majority(&self.outgoing))
    }

    /// Why a step must not be applied. All replicas agree on this.
    pub fn objection(&self, step: &ConfStep) -> Option<&'static str> {
        if step.epoch < self.epoch {
            return Some("it follows an older placement");
        }
        let learner = |id| self.learners.iter().any(|l| l.id == id);
        match step.change {
            ConfChangeKind::Leave if !self.is_joint() => Some("not joint"),
            ConfChangeKind::Leave => None,
            _ if self.is_joint() => Some("joint"),
            ConfChangeKind::Swap { promote, .. } if !learner(promote) => Some("no learner"),
            ConfChangeKind::Demote(ids) if ids[0].is_none() || !ids.iter().flatten().all(|id| self.is_voter(*id)) => {
                Some("no voter")
            }
            ConfChangeKind::Demote(ids) if self.voters_without(&ids).is_empty() => Some("the last voter"),
            ConfChangeKind::Swap { demote, .. } if !self.is_voter(demote) => Some("no voter"),
            ConfChangeKind::AddLearner(m) if self.get(m.id).is_some() => Some("the replica is already a member"),
            // Ids ascend: this replica was a member before, or was skipped, and must not return.
            ConfChangeKind::AddLearner(m) if self.all().any(|o| o.id >= m.id && o.node == m.node) => Some("an old id"),
            ConfChangeKind::AddLearner(_) if self.all().count() >= MAX_MEMBERS => Some("too many members"),
            ConfChangeKind::Promote(id) if !learner(id) => Some("no learner"),
            ConfChangeKind::Remove(id) if self.get(id).is_none() => Some("no member"),
            ConfChangeKind::Remove(id) if self.voters.len() == 1 && self.is_voter(id) => Some("the last voter"),
            _ => None,
        }
    }

    /// Applies a step that has no [`Members::objection`].
    pub fn apply(&mut self, step: &ConfStep) {
        self.epoch = step.epoch;
        match step.change {
            ConfChangeKind::AddLearner(member) => self.learners.push(member),
            ConfChangeKind::Promote(id) => {
                if let Some(at) = self.learners.iter().position(|l| l.id == id) {
                    let member = self.learners.remove(at);
                    self.voters.push(member);
                }
            }
            ConfChangeKind::Remove(id) => {
                self.voters.retain(|v| v.id != id);
                self.learners.retain(|l| l.id != id);
            }
            ConfChangeKind::Swap { promote, demote } => {
                self.outgoing.clone_from(&self.voters);
                self.voters.retain(|v| v.id != demote);
                if let Some(at) = self.learners.iter().position(|l| l.id == promote) {
                    let member = self.learners.remove(at);
                    self.voters.push(member);
                }
            }
            ConfChangeKind::Leave => {
                let mut demoted: Vec<Member> = self.demoted().copied().collect();
                self.learners.append(&mut demoted);
                self.outgoing.clear();
            }
            ConfChangeKind::Demote(ids) => {
                self.outgoing.clone_from(&self.voters);
                self.voters = self.voters_without(&ids);
            }
        }
        self.voters.sort_by_key(|v| v.id);
        self.learners.sort_by_key(|l| l.id);
    }

    /// The members for raft-rs.
    pub fn to_raft(&self) -> ConfState {
        ConfState {
            voters: self.voters.iter().map(|v| v.id.0).collect(),
            learners: self.learners.iter().map(|l| l.id.0).collect(),
            voters_outgoing: self.outgoing.iter().map(|v| v.id.0).collect(),
            learners_next: self.demoted().map(|v| v.id.0).collect(),
            ..ConfState::default()
        }
    }

    /// A version, then postcard.
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(VERSION, self)
    }

    /// Decodes members. The lists ascend, no id occurs twice, and there is a voter.
    pub fn decode(bytes: &[u8]) -> Result<Members, CodecError> {
        let members: Members = decode_versioned(VERSION, bytes)?;
        let ascend = |list: &[Member]| list.windows(2).all(|w| w[0].id < w[1].id);
        let Members { voters, outgoing, learners, .. } = &members;
        let lists = [voters, outgoing, learners];
        let sound = lists.iter().all(|list| list.len() <= MAX_MEMBERS && ascend(list));
        let twice = learners.iter().any(|l| members.is_voter(l.id));
        // A voter in both lists must be the same replica.
        let torn = outgoing.iter().any(|o| voters.iter().any(|v| v.id == o.id && v != o));
        let zero = members.all().any(|m| m.id.0 == 0);
        if voters.is_empty() || !sound || twice || torn || zero {
            return Err(CodecError::Malformed);
        }
        Ok(members)
    }

    /// The next step towards `wanted`, the placement of `epoch`; `None` if none is possible now. `own` leads and never
    /// removes its own vote: it transfers the leadership first. `caught_up` selects learners with nearly all of the
    /// log, `alive` voters that answer. No step leaves a majority that does not answer.
    ///
    /// The order: lost replicas leave, since they count for the majority. Then unwanted learners leave, learners that
    /// caught up vote, new learners join, and unneeded voters leave.
    pub fn next_step(
        &self,
        wanted: &[Member],
        epoch: Epoch,
        own: ReplicaId,
        caught_up: impl Fn(ReplicaId) -> bool,
        alive: impl Fn(ReplicaId) -> bool,
    ) -> Option<ConfStep> {
        let step = |change| Some(ConfStep { change, epoch: epoch.max(self.epoch) });
        if self.is_joint() {
            return step(ConfChangeKind::Leave);
        }
        if epoch < self.epoch {
            return None;
        }
        let is_wanted = |m: &&Member| wanted.iter().any(|w| w.id == m.id);
        // The replica was lost with the memory of an earlier incarnation.
        let replaced = |m: &&Member| wanted.iter().any(|w| w.node == m.node && w.id > m.id);
        if let Some(gone) = self.all().find(|m| !is_wanted(m) && replaced(m)) {
            return step(ConfChangeKind::Remove(gone.id));
        }
        if let Some(learner) = self.learners.iter().find(|l| !is_wanted(l)) {
            return step(ConfChangeKind::Remove(learner.id));
        }
        // First those that do not answer: then more of the others may fail.
        let unwanted = self.voters.iter().filter(|v| !is_wanted(v));
        let goes = unwanted.clone().filter(|v| v.id != own).min_by_key(|v| (alive(v.id), v.id)).map(|v| v.id);
        let keeps_quorum = |without: ReplicaId, with: usize| {
            let rest = self.voters.iter().filter(|v| v.id != without);
            let (count, living) = (rest.clone().count() + with, rest.filter(|v| alive(v.id)).count() + with);
            living > count / 2
        };
        if let Some(learner) = self.learners.iter().find(|l| caught_up(l.id)) {
            match goes {
                // A group that lacks a voter gets one first. With two voters, a swap would need both.
                _ if self.voters.len() < wanted.len() => return step(ConfChangeKind::Promote(learner.id)),
                Some(demote) if keeps_quorum(demote, 1) => {
                    return step(ConfChangeKind::Swap { promote: learner.id, demote });
                }
                Some(_) => {}
                // Another replica will lead and demote this one, unless there is no other voter yet.
                None if unwanted.clone().next().is_some() && self.voters.len() > 1 => {}
                None => return step(ConfChangeKind::Promote(learner.id)),
            }
        }
        let missing = wanted.iter().filter(|w| self.get(w.id).is_none()).min_by_key(|w| w.id);
        if let Some(new) = missing {
            return step(ConfChangeKind::AddLearner(*new));
        }
        let replaceable = self.learners.is_empty() && self.voters.iter().any(|v| is_wanted(&v));
        match goes {
            Some(id) if replaceable && keeps_quorum(id, 0) => step(ConfChangeKind::Remove(id)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn placed(id: u64, node: u64, incarnation: u128) -> Member {
        Member { id: ReplicaId(id), node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    fn trio() -> Vec<Member> {
        vec![placed(1, 1, 1), placed(2, 2, 1), placed(3, 3, 1)]
    }

    fn step(m: &Members, wanted: &[Member], epoch: u64, caught_up: bool) -> Option<ConfStep> {
        let leads = m.voters.iter().find(|v| wanted.iter().any(|w| w.id == v.id)).unwrap_or(&m.voters[0]);
        m.next_step(wanted, Epoch(epoch), leads.id, |_| caught_up, |_| true)
    }

    fn settle(members: &mut Members, wanted: &[Member], epoch: Epoch) -> Vec<ConfChangeKind> {
        let mut steps = Vec::new();
        while let Some(step) = step(members, wanted, epoch.0, true) {
            assert_eq!(members.objection(&step), None, "{step:?}");
            members.apply(&step);
            assert_eq!(Members::decode(&members.encode()).as_ref(), Ok(&*members));
            steps.push(step.change);
            assert!(steps.len() < 40, "{steps:?}");
        }
        steps
    }

    fn ids(of: &[Member]) -> Vec<u64> {
        of.iter().map(|m| m.id.0).collect()
    }

    #[test]
    fn a_replica_moves_by_a_joint_configuration() {
        let mut m = Members::bootstrapped(&trio(), Epoch(1));
        let wanted = [placed(1, 1, 1), placed(2, 2, 1), placed(9, 4, 1)];
        let steps = settle(&mut m, &wanted, Epoch(2));
        let swap = ConfChangeKind::Swap { promote: ReplicaId(9), demote: ReplicaId(3) };
        let add = ConfChangeKind::AddLearner(wanted[2]);
        assert_eq!(steps, [add, swap, ConfChangeKind::Leave, ConfChangeKind::Remove(ReplicaId(3))]);
        assert_eq!((ids(&m.voters), m.outgoing.len(), m.learners.len()), (vec![1, 2, 9], 0, 0));
    }

    #[test]
    fn a_group_that_lacks_a_voter_adds_one_before_it_swaps() {
        let mut m = Members::bootstrapped(&trio()[..2], Epoch(1));
        let wanted = [placed(1, 1, 1), placed(8, 3, 1), placed(9, 4, 1)];
        let steps = settle(&mut m, &wanted, Epoch(2));
        assert_eq!(steps[1], ConfChangeKind::Promote(ReplicaId(8)));
        assert_eq!(steps[3], ConfChangeKind::Swap { promote: ReplicaId(9), demote: ReplicaId(2) });
        assert_eq!(ids(&m.voters), [1, 8, 9]);
    }

    #[test]
    fn in_a_joint_configuration_both_majorities_count() {
        let mut m = Members::bootstrapped(&trio(), Epoch(1));
        let wanted = [placed(1, 1, 1), placed(2, 2, 1), placed(9, 4, 1)];
        for _ in 0..2 {
            m.apply(&step(&m, &wanted, 2, true).unwrap());
        }
        assert_eq!((ids(&m.voters), ids(&m.outgoing)), (vec![1, 2, 9], vec![1, 2, 3]));
        assert_eq!(m.voting().map(|v| v.id.0).collect::<Vec<_>>(), [1, 2, 9, 3]);
        assert!(m.is_voter(ReplicaId(3)) && m.is_voter(ReplicaId(9)));
        let quorum = |of: &[u64]| m.has_quorum(|v| of.contains(&v.id.0));
        assert!(quorum(&[1, 2]) && quorum(&[1, 3, 9]) && !quorum(&[1, 9]) && !quorum(&[1, 3]) && !quorum(&[3, 9]));
        let raft = m.to_raft();
        assert_eq!((raft.voters, raft.voters_outgoing), (vec![1, 2, 9], vec![1, 2, 3]));
        assert_eq!((raft.learners, raft.learners_next, raft.auto_leave), (vec![], vec![3], false));
        let leave = ConfStep { change: ConfChangeKind::Leave, epoch: Epoch(2) };
        assert_eq!(step(&m, &trio(), 1, true), Some(leave));
        let remove = ConfStep { change: ConfChangeKind::Remove(ReplicaId(3)), epoch: Epoch(2) };
        assert!(m.objection(&remove).is_some());
        assert_eq!(m.objection(&leave), None);
        m.apply(&leave);
        assert_eq!((ids(&m.voters), ids(&m.learners)), (vec![1, 2, 9], vec![3]));
        assert!(m.objection(&leave).is_some());
    }

    #[test]
    fn a_cancelled_move_restores_the_old_members() {
        let mut m = Members::bootstrapped(&trio(), Epoch(1));
        let moved = [placed(1, 1, 1), placed(2, 2, 1), placed(9, 4, 1)];
        m.apply(&step(&m, &moved, 2, false).unwrap());
        assert_eq!(settle(&mut m, &trio(), Epoch(3)), [ConfChangeKind::Remove(ReplicaId(9))]);
        assert_eq!(ids(&m.voters), [1, 2, 3]);
        // Cancelled after the swap: another swap makes the old replica a voter again.
        for _ in 0..3 {
            m.apply(&step(&m, &[trio()[0], trio()[1], placed(12, 4, 1)], 4, true).unwrap());
        }
        assert_eq!((ids(&m.voters), ids(&m.learners)), (vec![1, 2, 12], vec![3]));
        let steps = settle(&mut m, &trio(), Epoch(5));
        assert_eq!(steps[0], ConfChangeKind::Swap { promote: ReplicaId(3), demote: ReplicaId(12) });
        assert_eq!((ids(&m.voters), m.learners.len()), (vec![1, 2, 3], 0));
    }

    #[test]
    fn a_leader_does_not_remove_its_own_vote() {
        let m = Members::bootstrapped(&trio(), Epoch(1));
        let two = &trio()[..2];
        let by = |own| m.next_step(two, Epoch(2), ReplicaId(own), |_| true, |_| true).map(|s| s.change);
        assert_eq!(by(3), None, "the leadership is transferred first");
        assert_eq!(by(1), Some(ConfChangeKind::Remove(ReplicaId(3))));
        let mut one = Members::bootstrapped(&trio()[..1], Epoch(1));
        let other = [placed(7, 2, 1)];
        let steps = settle(&mut one, &other, Epoch(2));
        let add = ConfChangeKind::AddLearner(other[0]);
        let promote = ConfChangeKind::Promote(ReplicaId(7));
        assert_eq!(steps, [add, promote, ConfChangeKind::Remove(ReplicaId(1))]);
    }

    #[test]
    fn no_step_leaves_the_group_without_a_live_majority() {
        let m = Members::bootstrapped(&trio(), Epoch(1));
        let two = &trio()[..2];
        let by = |m: &Members, wanted: &[Member], silent: &[u64]| {
            let alive = |id: ReplicaId| !silent.contains(&id.0);
            m.next_step(wanted, Epoch(2), ReplicaId(1), alive, alive).map(|s| s.change)
        };
        assert_eq!(by(&m, two, &[2]), None, "one of the two voters left would be down");
        assert_eq!(by(&m, two, &[3]), Some(ConfChangeKind::Remove(ReplicaId(3))));
        let mut m = m;
        let wanted = [placed(1, 1, 1), placed(8, 4, 1), placed(9, 5, 1)];
        m.apply(&ConfStep { change: ConfChangeKind::AddLearner(wanted[1]), epoch: Epoch(2) });
        let swap = |demote| Some(ConfChangeKind::Swap { promote: ReplicaId(8), demote: ReplicaId(demote) });
        assert_eq!(by(&m, &wanted, &[3]), swap(3));
        assert_eq!(by(&m, &wanted, &[]), swap(2));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_sequence_of_placements_ends_with_the_wanted_members(choices in prop::collection::vec(any::<u8>(), 200)) {
            let mut choices = choices.into_iter();
            let mut below = |n: u8| choices.next().unwrap_or(0) % n;
            let mut m = Members::bootstrapped(&trio(), Epoch(1));
            let (mut next_id, mut epoch) = (10, 1);
            let (mut wanted, mut known) = (trio(), trio());
            for _ in 0..below(14) {
                if below(3) == 0 {
                    epoch += 1;
                    let (mut next, count) = (Vec::new(), 1 + usize::from(below(4)));
                    for node in 1..=6 {
                        if next.len() < count && below(2) == 0 {
                            // A replica that is still a member keeps its id.
                            let kept = known.iter().find(|k| k.node.0 == node && m.get(k.id).is_some()).copied();
                            next_id += 1;
                            let new = kept.unwrap_or_else(|| placed(next_id, node, 1));
                            next.push(new);
                            known.retain(|k| k.node.0 != node);
                            known.push(new);
                        }
                    }
                    if !next.is_empty() {
                        wanted = next;
                    }
                }
                if let Some(s) = step(&m, &wanted, epoch, below(2) == 0) {
                    prop_assert_eq!(m.objection(&s), None, "{:?} {:?}", s, m);
                    m.apply(&s);
                }
            }
            settle(&mut m, &wanted, Epoch(epoch));
            let mut goal: Vec<u64> = wanted.iter().map(|w| w.id.0).collect();
            goal.sort_unstable();
            prop_assert_eq!((ids(&m.voters), m.learners.len(), m.is_joint()), (goal, 0, false));
        }
    }

    #[test]
    fn a_lost_replica_is_removed_before_its_replacement_is_added() {
        let mut m = Members::bootstrapped(&trio(), Epoch(1));
        let wanted = [placed(1, 1, 1), placed(9, 2, 2), placed(3, 3, 1)];
        let steps = settle(&mut m, &wanted, Epoch(2));
        let new = wanted[1];
        assert_eq!(
            steps,
            [
                ConfChangeKind::Remove(ReplicaId(2)),
                ConfChangeKind::AddLearner(new),
                ConfChangeKind::Promote(ReplicaId(9))
            ]
        );
        assert_eq!((m.voters.len(), m.learners.len(), m.epoch), (3, 0, Epoch(2)));
        assert_eq!(Members::decode(&m.encode()), Ok(m));
    }

    #[test]
    fn a_lost_replacement_is_replaced_again() {
        for caught_up in [false, true] {
            let mut m = Members::bootstrapped(&trio(), Epoch(1));
            let first = [placed(1, 1, 1), placed(9, 2, 2), placed(3, 3, 1)];
            for _ in 0..3 {
                if let Some(step) = step(&m, &first, 2, caught_up) {
                    m.apply(&step);
                }
            }
            assert_eq!(m.is_voter(ReplicaId(9)), caught_up);
            let second = [placed(1, 1, 1), placed(12, 2, 3), placed(3, 3, 1)];
            let steps = settle(&mut m, &second, Epoch(3));
            assert_eq!(steps[0], ConfChangeKind::Remove(ReplicaId(9)));
            assert_eq!(m.voters.iter().map(|v| v.id.0).collect::<Vec<_>>(), [1, 3, 12]);
        }
    }

    #[test]
    fn a_learner_waits_until_it_has_caught_up() {
        let mut m = Members::bootstrapped(&trio()[..2], Epoch(1));
        m.apply(&step(&m, &trio(), 1, false).unwrap());
        assert_eq!(m.learners.len(), 1);
        assert_eq!(step(&m, &trio(), 1, false), None);
        assert!(step(&m, &trio(), 1, true).is_some());
    }

    #[test]
    fn impossible_steps_are_refused() {
        let m = Members { epoch: Epoch(5), ..Members::bootstrapped(&trio(), Epoch(5)) };
        let no = |change, epoch| m.objection(&ConfStep { change, epoch: Epoch(epoch) }).is_some();
        let member = |id, node| Member { id: ReplicaId(id), node: NodeId(node), incarnation: Incarnation(9) };
        assert!(no(ConfChangeKind::Remove(ReplicaId(1)), 4), "an older placement");
        assert!(!no(ConfChangeKind::Remove(ReplicaId(1)), 5));
        assert!(no(ConfChangeKind::Remove(ReplicaId(7)), 5));
        assert!(no(ConfChangeKind::Promote(ReplicaId(1)), 5), "a voter already");
        assert!(no(ConfChangeKind::AddLearner(member(2, 2)), 5));
        assert!(no(ConfChangeKind::AddLearner(member(1, 3)), 5));
        assert!(!no(ConfChangeKind::AddLearner(member(8, 3)), 6));
        let one = Members::bootstrapped(&trio()[..1], Epoch(1));
        let last = ConfStep { change: ConfChangeKind::Remove(ReplicaId(1)), epoch: Epoch(1) };
        assert!(one.objection(&last).is_some());
    }

    #[test]
    fn invalid_members_and_steps_are_not_decoded() {
        let m = Members::bootstrapped(&trio(), Epoch(1));
        let twice = Members { learners: m.voters.clone(), ..m.clone() };
        let mixed = Members { voters: m.voters.iter().rev().copied().collect(), ..m.clone() };
        for bad in [twice, mixed, Members::default()] {
            assert_eq!(Members::decode(&bad.encode()), Err(CodecError::Malformed));
        }
        let bytes = m.encode();
        for cut in 0..bytes.len() {
            assert!(Members::decode(&bytes[..cut]).is_err());
        }
        let step = ConfStep { change: ConfChangeKind::Promote(ReplicaId(4)), epoch: Epoch(2) };
        assert_eq!(ConfStep::decode(&step.encode()), Ok(step));
        assert_eq!(ConfStep::decode(&[1, 0]), Err(CodecError::UnknownVersion(1)));
    }
}
