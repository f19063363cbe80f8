//! No write runs after an earlier one of its lane was dropped.

use super::batches::{ops_of, run};
use super::*;
use crema_core::{Op, OpsRef, Run};

const REFUSED: ClientResult = ClientResult::NotApplied(Refusal::AfterFailure);

fn rig() -> Rig {
    let mut r = Rig::new();
    r.g.allow_replacing();
    r
}

/// For each command: whether a refusal has taken its place.
fn refusals(ops: &Bytes) -> Vec<bool> {
    let is_refusal = |op| matches!(op, Op::Refuse(refuse) if refuse.error == OpError::AfterFailure);
    match Run::of_request(ops) {
        Some(run) => run.commands().map(|(op, _)| is_refusal(op.unwrap())).collect(),
        None => OpsRef::trusted(ops).unwrap().iter().map(is_refusal).collect(),
    }
}

#[test]
fn an_unsent_write_that_expires_ends_the_later_writes_of_its_connection() {
    let mut r = rig();
    r.g.set_target(S, None);
    r.submit_in_chain(S.into(), 9, 1, run(0..1));
    r.later(1_000);
    r.submit_in_chain(S.into(), 8, 2, run(1..2));
    r.submit_in_chain(S.into(), 9, 3, run(2..3));
    r.later(4_000);
    assert_eq!(r.finished(), [(1, ClientResult::NotApplied(Refusal::NoLeader(S))), (3, REFUSED)]);
    assert_eq!(r.g.next_dropped(), Some((Requester::Client(ConnId(9)), Token(1))));
    r.g.set_target(S, Some(L1));
    r.open();
    assert_eq!((ops_of(&r.sent()), r.g.in_flight()), (vec![run(1..2)], 1));
}

#[test]
fn a_drop_also_ends_the_writes_that_wait_in_the_lane() {
    let mut r = rig();
    r.submit_in_chain(S.into(), 9, 1, run(0..1));
    r.open();
    r.sent();
    r.later(1_000);
    r.g.submit(ShardRequest { room: 1 << 20, ..r.request(S.into(), 9, 2, false, "read".into()) }, &mut r.done);
    r.submit_in_chain(S.into(), 9, 3, run(1..2));
    r.later(4_000);
    assert_eq!(r.finished(), [(1, ClientResult::Unknown), (3, REFUSED)]);
    assert!(matches!(&r.sent()[..], [(_, read)] if is_read(read)));
}

#[test]
fn refusals_take_the_numbers_of_sent_writes_and_other_connections_go_on() {
    let mut r = rig();
    r.submit_in_chain(S.into(), 9, 1, run(0..1));
    r.open();
    r.later(1_000);
    r.submit_in_chain(S.into(), 8, 2, run(1..2));
    r.submit_in_chain(S.into(), 9, 3, run(2..4));
    r.submit_in_chain(S.into(), 7, 4, run(4..5));
    r.submit_in_chain(S.into(), 9, 5, empty_write(S.into()));
    assert_eq!(tags(&r.sent()), [(1, 1, 0), (1, 2, 0), (1, 6, 0)]);
    r.later(4_000);
    assert_eq!(r.finished(), [(1, ClientResult::Unknown)]);
    let again = r.sent();
    assert_eq!(tags(&again), [(1, 2, 1), (1, 6, 1)]);
    assert_eq!(Vec::from_iter(ops_of(&again).iter().map(refusals)), [vec![false, true, true, false], vec![true]]);
}

#[test]
fn only_a_write_that_its_shard_has_dropped_stops_the_next_one() {
    for (error, stops) in [(OpError::ScriptsBusy, true), (OpError::OutOfMemory, false), (OpError::WrongType, false)] {
        let mut r = rig();
        (1..=2).for_each(|token| r.submit_in_chain(S.into(), 9, token, empty_write(S.into())));
        r.open();
        let sent = r.sent();
        r.answer(sent[0].1.id, Answer::Outcome(Outcome::Reply(Reply::Error(error))));
        r.answer(sent[1].1.id, Answer::Outcome(Outcome::Gap));
        r.later(10);
        assert_eq!(refusals(&ops_of(&r.sent())[0]), [stops], "{error:?}");
    }
}
