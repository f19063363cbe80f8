//! Lease reads: plain raft-rs returns stale values, our replica in the same schedule does not.
//!
//! ```text
//!   F leads term 2, L leads term 3; then
//!   a rejection of a higher term:  C --AppendResponse(4)--> F    raft-rs: F elects C just after L's read round
//!   a late TimeoutNow:             L --(held)--> C               raft-rs: C is elected by force long after L continued
//!   an isolated old leader:        L --TimeoutNow--> C leads     raft-rs: L answers until its next quorum check
//! ```
//!
//! Without its protection, our replica must return stale values too.

use super::replica::OurReplica;
use super::stage::{Action, Answer, Id, Member, Schedule, between, campaigns_after, from, timing, to};
use crema_core::mutant::{Mutant, plant};
use crema_core::{Now, ShardId};
use crema_shard::message::{Body, Envelope};
use raft::eraftpb::{Message, MessageType};
use raft::storage::MemStorage;
use raft::{RawNode, ReadOnlyOption, StateRole};
use std::collections::{BTreeMap, BTreeSet};

/// Campaigns first in term 3.
pub(super) const C: Id = 1;
/// Leads term 3.
pub(super) const L: Id = 2;
/// Leads term 2.
pub(super) const F: Id = 3;

/// As documented: check_quorum, pre_vote, LeaseBased. Only the election timeouts are ours.
pub(super) struct PlainRaft {
    id: Id,
    of: u64,
    raw: RawNode<MemStorage>,
    store: MemStorage,
    number: u64,
    applied: u64,
    proposed: BTreeSet<u64>,
    ready: BTreeMap<u64, u64>,
}

impl PlainRaft {
    fn fix_timeout(&mut self) {
        let ticks = campaigns_after(self.id, self.of, self.raw.raft.term);
        self.raw.raft.set_randomized_election_timeout(ticks);
    }

    fn apply(&mut self, entries: Vec<raft::eraftpb::Entry>, answers: &mut Vec<Answer>) {
        for e in entries {
            self.applied = e.index;
            if let Ok(number) = e.data[..].try_into().map(u64::from_le_bytes) {
                self.number = number;
                if self.proposed.remove(&number) {
                    answers.push(Answer::Written(number));
                }
            }
        }
    }
}

impl Member for PlainRaft {
    fn new(id: Id, of: u64, first: bool, _: Now) -> Self {
        let store = MemStorage::new_with_conf_state(((1..=of).collect::<Vec<_>>(), vec![]));
        // As in our replica.
        store.wl().mut_hard_state().term = 1;
        let t = timing();
        let config = raft::Config {
            id,
            election_tick: t.election_ticks,
            heartbeat_tick: t.heartbeat_ticks,
            check_quorum: true,
            pre_vote: true,
            min_election_tick: t.campaign_ticks,
            max_election_tick: t.campaign_ticks + t.campaign_step_ticks * of as usize + 1,
            read_only_option: ReadOnlyOption::LeaseBased,
            ..raft::Config::default()
        };
        let raw = RawNode::new(&config, store.clone(), &crema_shard::group::raft_log::logger())
            .expect("a valid configuration");
        let (proposed, ready) = (BTreeSet::new(), BTreeMap::new());
        let mut member = PlainRaft { id, of, raw, store, number: 0, applied: 0, proposed, ready };
        member.fix_timeout();
        if first {
            member.raw.raft.election_elapsed = campaigns_after(id, of, 1) - 2;
        }
        member
    }

    fn tick(&mut self, _: Now) {
        self.raw.tick();
        self.fix_timeout();
    }

    fn receive(&mut self, e: Envelope, _: Now) {
        let Body::Raft(m) = e.body else { return };
        self.raw.step(m).expect("a message of a member");
        self.fix_timeout();
    }

    fn work(&mut self, _: Now) -> (Vec<Envelope>, Vec<Answer>) {
        let mut messages: Vec<Message> = Vec::new();
        let mut answers = Vec::new();
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();
            self.store.wl().append(ready.entries()).expect("a log without holes");
            if let Some(hard) = ready.hs() {
                self.store.wl().set_hardstate(hard.clone());
            }
            messages.extend(ready.take_messages());
            messages.extend(ready.take_persisted_messages());
            for state in ready.take_read_states() {
                let mark = u64::from_le_bytes(state.request_ctx[..].try_into().expect("eight bytes"));
                self.ready.insert(mark, state.index);
            }
            self.apply(ready.take_committed_entries(), &mut answers);
            let mut light = self.raw.advance(ready);
            messages.extend(light.take_messages());
            self.apply(light.take_committed_entries(), &mut answers);
            self.raw.advance_apply();
        }
        let (applied, found) = (self.applied, self.number);
        self.ready.retain(|mark, index| {
            let waits = applied < *index;
            if !waits {
                answers.push(Answer::Read { mark: *mark, found });
            }
            waits
        });
        let wrap = |m| Envelope { shard: ShardId(0), log_time: 0, floor: 0, body: Body::Raft(m) };
        (messages.into_iter().map(wrap).collect(), answers)
    }

    fn write(&mut self, number: u64) {
        self.raw.propose(vec![], number.to_le_bytes().to_vec()).expect("the member leads");
        self.proposed.insert(number);
    }

    fn read(&mut self, mark: u64) {
        self.raw.read_index(mark.to_le_bytes().to_vec());
    }

    fn transfer(&mut self, to: Id) {
        self.raw.transfer_leader(to);
    }

    fn standing(&self) -> (u64, Id) {
        (self.raw.raft.term, self.raw.raft.leader_id)
    }
    fn answers_alone(&self, _: Now) -> bool {
        self.raw.raft.state == StateRole::Leader && self.raw.raft.commit_to_current_term()
    }
    fn promised(&self, _: Now) -> bool {
        let raft = &self.raw.raft;
        raft.leader_id != 0 && raft.election_elapsed < raft.election_timeout()
    }
}

/// Enables a deliberate bug for one test.
pub(super) struct EnabledMutant;

impl EnabledMutant {
    pub(super) fn new(mutant: Mutant) -> EnabledMutant {
        plant(Some(mutant));
        EnabledMutant
    }
}

impl Drop for EnabledMutant {
    fn drop(&mut self) {
        plant(None);
    }
}

/// L has written 1 on all members. Its next quorum check is ten ticks away. One old heartbeat of F to C is held.
pub(super) fn l_leads<M: Member>() -> Schedule<M> {
    let mut s = Schedule::<M>::new(3, F);
    assert_eq!(s.term(F), 2);
    let late = between(F, C).only(MessageType::MsgHeartbeat);
    s.rule(late, Action::Hold);
    s.ticks_until(2, "a heartbeat is held", |s| s.held() > 0);
    s.remove_rule(late);
    assert_eq!(s.held(), 1);
    s.transfer(F, L);
    assert_eq!([s.leader(L), s.leader(F), s.leader(C)], [L; 3]);
    assert_eq!(s.term(L), 3);
    s.write(L, 1);
    s.ticks(10);
    assert_eq!(s.acknowledged, 1);
    assert_eq!(s.reads.last(), Some(&(L, 1)));
    s
}

/// C's rejection with a higher term reaches F, just after L's last round.
fn a_rejection_reaches_f<M: Member>() -> Schedule<M> {
    let mut s = l_leads::<M>();
    // F receives nothing from L until C has its pre-vote.
    s.rule(between(L, C), Action::Lose);
    s.rule(between(C, L), Action::Lose);
    assert_eq!((campaigns_after(C, 3, 3), timing().election_ticks), (12, 10));
    s.ticks(2);
    s.rule(between(L, F), Action::Lose);
    s.rule(between(F, L), Action::Lose);
    s.ticks(9);
    assert_eq!((s.term(C), s.leader(C)), (3, L));
    s.remove_rule(between(L, F));
    s.remove_rule(between(F, L));
    // C ticks before L. Its vote requests are lost.
    s.rule(from(C).only(MessageType::MsgRequestVote), Action::Lose);
    s.tick();
    assert_eq!(s.term(C), 4, "F's promise has ended: F granted the pre-vote, and C is a candidate");
    assert_eq!((s.term(F), s.leader(F), s.leader(L)), (3, L, L), "F follows L again and does not know term 4");
    let again = campaigns_after(C, 3, 4);
    s.ticks(again - 1);
    assert_eq!((s.term(C), s.term(F), s.leader(F)), (4, 3, L));
    assert!(s.answers_alone(L), "F renewed the lease");
    assert_eq!(s.reads.last(), Some(&(L, 1)));
    s.cut(L);
    s.remove_rule(from(C).only(MessageType::MsgRequestVote));
    s.release();
    s
}

#[test]
fn raft_alone_is_stale_after_a_rejection_of_a_higher_term() {
    let mut s = a_rejection_reaches_f::<PlainRaft>();
    assert_eq!((s.term(F), s.leader(F)), (4, 0), "check_quorum does not make F keep its leader");
    // C asks for pre-votes again, one tick after F received L's heartbeat.
    s.tick();
    assert_eq!((s.leader(C), s.leader(F)), (C, C));
    s.write(C, 2);
    assert_eq!(s.acknowledged, 2);
    s.read(L);
    assert_eq!(s.reads.last(), Some(&(L, 1)));
    assert_eq!(s.stale.len(), 1, "L returns a stale value one tick after a quorum confirmed it");
}

#[test]
fn our_replica_is_not_stale_after_a_rejection_of_a_higher_term() {
    let mut s = a_rejection_reaches_f::<OurReplica>();
    assert_eq!((s.term(F), s.leader(F)), (3, L), "F keeps its promise");
    let before = s.reads.len();
    let mut alone = 0;
    while s.leader(C) != C && s.leader(F) != F {
        s.tick();
        alone += u64::from(s.answers_alone(L));
        assert!(!s.answers_alone(L) || s.promised(F), "the lease ends before the promise that it depends on");
        assert!(s.reads.len() < before + 60, "no leader was elected");
    }
    assert!(alone > 4, "L used its lease to the end, {alone} ticks");
    let leader = if s.leader(C) == C { C } else { F };
    s.write(leader, 2);
    s.ticks(20);
    assert_eq!(s.acknowledged, 2);
    assert_eq!(s.reads.last(), Some(&(leader, 2)));
    assert!(s.stale.is_empty() && s.overlaps.is_empty(), "{:?} {:?}", s.stale, s.overlaps);
}

#[test]
fn without_its_promise_our_replica_is_as_stale_as_raft_alone() {
    let _mutant = EnabledMutant::new(Mutant::NoPromise);
    let mut s = a_rejection_reaches_f::<OurReplica>();
    s.tick();
    assert_eq!(s.leader(C), C);
    s.write(C, 2);
    s.read(L);
    assert_eq!((s.acknowledged, s.stale.len()), (2, 1));
    assert!(!s.overlaps.is_empty());
}

/// The TimeoutNow to C is held. The transfer times out, L writes 2, and is isolated.
fn l_continues_after_a_transfer<M: Member>(to_c: bool) -> Schedule<M> {
    let mut s = l_leads::<M>();
    s.release();
    let now = between(L, C).only(MessageType::MsgTimeoutNow);
    s.rule(now, Action::Hold);
    if !to_c {
        s.rule(between(L, C).only(MessageType::MsgAppend), Action::Lose);
    }
    s.transfer(L, C);
    assert_eq!(s.held(), 1);
    s.ticks(timing().election_ticks + 1);
    s.write(L, 2);
    s.tick();
    assert_eq!(s.acknowledged, 2);
    assert!(s.answers_alone(L), "a later entry is committed");
    assert_eq!(s.reads.last(), Some(&(L, 2)));
    s.cut(L);
    s.release();
    s
}

#[test]
fn raft_alone_is_stale_after_a_late_timeout_now() {
    let mut s = l_continues_after_a_transfer::<PlainRaft>(true);
    assert_eq!((s.leader(C), s.leader(F), s.leader(L)), (C, C, L), "forced votes ignore leases");
    s.write(C, 3);
    assert_eq!(s.acknowledged, 3);
    s.read(L);
    assert_eq!(s.reads.last(), Some(&(L, 2)));
    assert_eq!(s.stale.len(), 1);
}

fn another_member_leads(s: &mut Schedule<OurReplica>, number: u64) {
    s.ticks_until(60, "another leader", |s| s.leader(C) == C || s.leader(F) == F);
    let leader = if s.leader(C) == C { C } else { F };
    s.write(leader, number);
    s.ticks(20);
    assert_eq!(s.acknowledged, number);
    assert_eq!(s.reads.last(), Some(&(leader, number)));
    assert!(s.stale.is_empty() && s.overlaps.is_empty(), "{:?} {:?}", s.stale, s.overlaps);
}

#[test]
fn our_replica_ignores_an_outdated_timeout_now() {
    let mut s = l_continues_after_a_transfer::<OurReplica>(true);
    assert_eq!((s.term(C), s.leader(C)), (3, L));
    another_member_leads(&mut s, 3);
}

#[test]
fn without_the_index_check_our_replica_is_stale_after_a_late_timeout_now() {
    let _mutant = EnabledMutant::new(Mutant::LateTimeoutNow);
    let mut s = l_continues_after_a_transfer::<OurReplica>(true);
    assert_eq!((s.leader(C), s.leader(L)), (C, L));
    s.write(C, 3);
    s.read(L);
    assert_eq!((s.acknowledged, s.stale.len()), (3, 1));
}

#[test]
fn a_late_timeout_now_does_not_elect_a_replica_without_the_newest_entry() {
    let mut s = l_continues_after_a_transfer::<OurReplica>(false);
    assert_eq!(s.term(C), 4, "C has no entry after the transfer, so it accepts the message");
    assert_eq!((s.term(F), s.leader(F)), (4, 0), "F takes the new term but refuses the vote: its log is longer");
    assert!(s.promised(F) && s.answers_alone(L), "F's promise to L still holds");
    another_member_leads(&mut s, 3);
}

fn c_leads_and_l_does_not_know<M: Member>() -> Schedule<M> {
    let mut s = l_leads::<M>();
    s.rule(to(L), Action::Lose);
    s.transfer(L, C);
    assert_eq!((s.leader(C), s.leader(F), s.leader(L)), (C, C, L));
    s.write(C, 2);
    assert_eq!(s.acknowledged, 2);
    s
}

#[test]
fn raft_alone_is_stale_during_a_leader_transfer() {
    let mut s = c_leads_and_l_does_not_know::<PlainRaft>();
    s.read(L);
    assert_eq!(s.reads.last(), Some(&(L, 1)));
    assert_eq!(s.stale.len(), 1);
}

#[test]
fn our_replica_suspends_its_lease_before_a_leader_transfer() {
    let mut s = c_leads_and_l_does_not_know::<OurReplica>();
    assert!(!s.answers_alone(L));
    s.ticks(20);
    s.remove_rule(to(L));
    another_member_leads(&mut s, 3);
    assert_eq!(s.leader(L), C);
}

#[test]
fn without_a_suspended_lease_our_replica_is_stale() {
    let _mutant = EnabledMutant::new(Mutant::TransferUnderLease);
    let mut s = c_leads_and_l_does_not_know::<OurReplica>();
    s.read(L);
    assert_eq!(s.stale.len(), 1);
}

#[test]
fn a_read_round_does_not_restore_a_suspended_lease() {
    let mut s = l_leads::<OurReplica>();
    s.release();
    s.rule(between(L, C).only(MessageType::MsgTimeoutNow), Action::Hold);
    s.transfer(L, C);
    let before = s.reads.len();
    s.ticks(4);
    assert_eq!(s.reads[before..], [(L, 1); 4]);
    assert!(!s.answers_alone(L));
    s.cut(L);
    s.release();
    assert_eq!((s.leader(C), s.leader(L)), (C, L), "no change of leader since");
    s.write(C, 2);
    another_member_leads(&mut s, 3);
}

/// The failed vote raises two promised voters to a new term. Then a third member asks them for ordinary votes in the
/// same term, not in a higher one.
#[test]
fn a_failed_forced_vote_does_not_allow_an_ordinary_vote() {
    const D: Id = 3;
    const E: Id = 4;
    const FIRST: Id = 5;
    assert_eq!(campaigns_after(D, 5, 3), 12);
    let mut s = Schedule::<OurReplica>::new(5, FIRST);
    s.transfer(FIRST, L);
    s.write(L, 1);
    s.ticks(10);
    assert_eq!((s.acknowledged, s.term(L)), (1, 3));
    // C does not get the entries after the transfer.
    s.rule(between(L, C).only(MessageType::MsgTimeoutNow), Action::Hold);
    s.rule(between(L, C).only(MessageType::MsgAppend), Action::Lose);
    s.transfer(L, C);
    s.ticks(timing().election_ticks + 1);
    s.write(L, 2);
    s.tick();
    assert!(s.answers_alone(L));
    assert_eq!((s.acknowledged, s.held()), (2, 1));
    // D has the entry, and is isolated from L until its promise ends.
    s.rule(between(L, D), Action::Lose);
    s.rule(between(D, L), Action::Lose);
    s.ticks_until(20, "D asks for pre-votes", |s| s.leader(D) == 0);
    s.ticks(campaigns_after(D, 5, 3) - 1);
    assert!(!s.promised(D) && s.promised(E) && s.promised(FIRST) && s.answers_alone(L));
    assert_eq!((s.term(D), s.term(E), s.term(FIRST)), (3, 3, 3));
    s.cut(L);
    s.rule(between(C, D), Action::Lose);
    s.release();
    assert_eq!((s.term(C), s.term(E), s.term(FIRST)), (4, 4, 4), "C's forced vote failed but raised their terms");
    assert!(s.answers_alone(L));
    for _ in 0..8 {
        s.tick();
        assert!(s.overlaps.is_empty(), "{:?}", s.overlaps);
    }
    s.ticks_until(60, "another leader", |s| s.leader(D) == D || s.leader(E) == E || s.leader(FIRST) == FIRST);
    let leader = [D, E, FIRST].into_iter().find(|id| s.leader(*id) == *id).expect("a leader");
    s.write(leader, 3);
    s.ticks(20);
    assert_eq!(s.acknowledged, 3);
    assert!(s.stale.is_empty() && s.overlaps.is_empty(), "{:?} {:?}", s.stale, s.overlaps);
}
