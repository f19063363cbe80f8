//! The locks of one shard, without a coordinator.

use super::*;
use crate::group::testing::at;
use crate::leader::tests::{Rig, int, ticket};

const STEPS: u64 = 99;

fn job(coordinator: u32, number: u64) -> TxnId {
    TxnId { coordinator: ShardId(coordinator), number, ..TxnId::default() }
}

fn step(participant: &mut Participant, rig: &mut Rig, job: TxnId, step: TxnStep) {
    participant.step(&mut rig.leader, &mut rig.group, (job, step), ticket(STEPS), at(0), &mut rig.out);
}

fn lock(participant: &mut Participant, rig: &mut Rig, job: TxnId) {
    step(participant, rig, job, TxnStep::Lock { room: 0, for_ms: 600 });
}

fn round(participant: &mut Participant, rig: &mut Rig) -> Granted {
    let granted = participant.propose_or_grant(&mut rig.leader, &mut rig.group, at(0), &mut rig.out);
    rig.commit();
    granted
}

#[test]
fn queued_writes_go_before_a_lock_and_the_lock_sees_them() {
    let (mut participant, mut rig) = (Participant::default(), Rig::new());
    rig.write(1, "incr k");
    lock(&mut participant, &mut rig, job(7, 1));
    assert!(round(&mut participant, &mut rig) == Granted::NoOne);
    assert_eq!(rig.answers(), [(1, int(1))]);
    assert!(round(&mut participant, &mut rig) == Granted::Transaction);
    assert!(participant.is_next(&rig.group, job(7, 1)));
}

#[test]
fn a_transaction_whose_lock_has_timed_out_gets_no_second_one() {
    let (mut participant, mut rig) = (Participant::default(), Rig::new());
    lock(&mut participant, &mut rig, job(7, 1));
    round(&mut participant, &mut rig);
    participant.tick(&mut rig.leader, &rig.group, at(599).mono, &mut rig.out);
    assert!(participant.is_locked());
    participant.tick(&mut rig.leader, &rig.group, at(600).mono, &mut rig.out);
    rig.answers();
    lock(&mut participant, &mut rig, job(7, 1));
    assert_eq!(rig.answers(), [(STEPS, Answer::report(job(7, 1), TxnReport::Failed))]);
    assert!(participant.is_idle());
}

#[test]
fn a_split_waits_in_line_with_the_transactions() {
    let (mut participant, mut rig) = (Participant::default(), Rig::new());
    lock(&mut participant, &mut rig, job(7, 1));
    participant.ask_for_split(&mut rig.leader, &mut rig.group, at(0).mono);
    lock(&mut participant, &mut rig, job(8, 1));
    assert!(round(&mut participant, &mut rig) == Granted::Transaction);
    step(&mut participant, &mut rig, job(7, 1), TxnStep::Finish { has_committed: false });
    assert!(round(&mut participant, &mut rig) == Granted::Split);
    assert!(round(&mut participant, &mut rig) == Granted::Transaction);
    assert!(participant.locked_by(job(8, 1)).is_some());
}
