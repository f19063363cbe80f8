//! The deadline of a read that waits for the memory of its reply.

use super::*;
use crate::Ledger;

const PATIENCE: u64 = lanes::MEMORY_PATIENCE.as_secs();
const REFUSED: (u64, ClientResult) = (1, ClientResult::NotApplied(Refusal::Busy(S)));

/// The results of a pipeline. For each read, another client has the turn for so many `seconds`.
fn results(is_long: bool, seconds: &[u64]) -> Vec<(u64, ClientResult)> {
    let (mut r, memory, mut results) = (Rig::new(), Ledger::new(150_000), Vec::new());
    let account = memory.open();
    r.g.connection_opened(ConnId(9), account);
    (1..=seconds.len()).for_each(|token| r.submit(9, token as u64, false));
    for seconds in seconds {
        let taken = take_turn(&memory.open());
        for answer in is_long.then_some(Answer::Long).into_iter().chain([Answer::Larger(100_000)]) {
            let id = r.sent()[0].1.id;
            r.answer(id, answer);
        }
        for _ in 0..10 * seconds {
            r.later(100);
            r.g.postpone(&BTreeSet::new(), Duration::from_millis(100), r.now, &mut Vec::new());
            assert!(r.sent().is_empty());
        }
        drop(taken);
        r.sent().into_iter().for_each(|(_, read)| r.answer(read.id, int(1)));
        results.extend(r.finished());
    }
    results
}

#[test]
fn each_read_waits_beyond_its_deadline_but_not_for_ever() {
    for is_long in [false, true] {
        assert_eq!(results(is_long, &[PATIENCE, PATIENCE]), [ok(1, 1), ok(2, 1)]);
        assert_eq!(results(is_long, &[PATIENCE + 6]), [REFUSED]);
    }
}

#[test]
fn replies_do_not_pile_up_behind_an_open_request() {
    let (mut r, account) = (Rig::new(), Ledger::new(150_000).open());
    r.g.connection_opened(ConnId(9), account.clone());
    account.set_held(100_000);
    r.submit(9, 3, false);
    let id = r.sent()[0].1.id;
    r.answer(id, Answer::Larger(100_000));
    for (first_open, sent) in [(1, 0), (3, 1)] {
        account.set_first_open(Token(first_open));
        assert_eq!((r.sent().len(), account.ledger().queued()), (sent, sent));
    }
}

#[test]
fn a_reply_does_not_wait_for_a_request_whose_next_round_is_behind_it() {
    let (mut r, account) = (Rig::new(), Ledger::new(150_000).open());
    r.g.connection_opened(ConnId(9), account.clone());
    account.set_held(100_000);
    account.set_first_open(Token(1));
    r.submit(9, 3, false);
    let id = r.sent()[0].1.id;
    r.answer(id, Answer::Larger(100_000));
    assert!(r.sent().is_empty());
    r.submit(9, Token::OF_HOST | 7, false);
    assert!(!r.sent().is_empty());
}
