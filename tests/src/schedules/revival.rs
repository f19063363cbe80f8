//! A lease that was suspended for a transfer must return.

use super::raft_alone::{C, F, L};
use super::replica::OurReplica;
use super::stage::{Action, Member, Schedule, between, from};
use crema_core::ShardId;
use crema_shard::message::{Body, Envelope};
use raft::eraftpb::{Message, MessageType};

/// Ticks until a transfer is aborted and reads ask for the lease again.
const ABORTED: usize = 12;

fn l_leads() -> Schedule<OurReplica> {
    let mut s = Schedule::<OurReplica>::new(3, L);
    s.write(L, 1);
    s.ticks(3);
    assert!(s.answers_alone(L));
    // Every transfer fails.
    s.rule(between(L, C).only(MessageType::MsgTimeoutNow), Action::Lose);
    s
}

#[test]
fn the_lease_returns_soon_after_an_aborted_transfer() {
    let mut s = l_leads();
    s.transfer(L, C);
    assert!(!s.answers_alone(L));
    s.ticks(ABORTED + 3);
    assert!(s.answers_alone(L), "reads alone restore the lease");
    assert_eq!((&s.stale[..], &s.overlaps[..]), (&[][..], &[][..]));
}

#[test]
fn the_lease_returns_after_two_transfers_in_quick_succession() {
    let mut s = l_leads();
    s.transfer(L, C);
    // The entry that should restore the lease is late.
    s.rule(from(L).only(MessageType::MsgAppend), Action::Hold);
    s.ticks_until(3 * ABORTED, "an entry is on its way", |s| s.held() > 0);
    s.transfer(L, C);
    s.remove_rule(from(L).only(MessageType::MsgAppend));
    while s.held() > 0 {
        s.release();
    }
    s.ticks(2 * ABORTED);
    assert!(s.answers_alone(L), "the first entry was older than the second transfer, so the leader proposed another");
    assert_eq!((&s.stale[..], &s.overlaps[..]), (&[][..], &[][..]));
}

/// The leader is elected and replaced between two rounds of its driver.
#[test]
fn a_briefly_elected_leader_keeps_no_requests() {
    let mut s = Schedule::<OurReplica>::new(3, F);
    s.rule(between(C, L).only(MessageType::MsgRequestVoteResponse), Action::Hold);
    s.cut(F);
    s.ticks_until(40, "a vote is on its way to L", |s| s.held() > 0);
    let (vote, now) = (s.take_held(), s.now());
    let l = s.member_mut(L);
    l.receive(vote, now);
    l.read(1);
    l.write(1);
    assert_eq!(l.replica().reads_in_words(), "reads 1 + 0", "it leads and accepts reads");
    let (msg_type, term) = (MessageType::MsgHeartbeat, l.standing().0 + 2);
    let m = Message { msg_type, from: C, to: L, term, ..Message::default() };
    l.receive(Envelope { shard: ShardId(0), log_time: 0, floor: 0, body: Body::Raft(m) }, now);
    l.work(now);
    assert_eq!(l.replica().reads_in_words(), "no reads");
    assert!(!l.replica().has_work());
}
