//! When the requests of a connection leave, and which reads it answers itself.

use super::*;
use crema_core::Epoch;
use std::collections::BTreeMap;
use std::time::Duration;

const EPOCH: Epoch = Epoch(1);
const PATIENCE: Duration = Duration::from_secs(8);
const SECOND: u64 = 1_000_000_000;

struct Connection {
    rig: Rig,
    sequencer: Sequencer,
    replies: BTreeMap<u64, Pending>,
}

impl Connection {
    /// Tokens begin with 1. The node has a lease for each GET.
    fn with(commands: &[&str]) -> Connection {
        let sequencer = Sequencer::new(ConnId(1), PATIENCE);
        let mut connection = Connection { rig: Rig::new(&THREE), sequencer, replies: BTreeMap::new() };
        commands.iter().zip(1..).for_each(|(text, token)| connection.push(token, text, PATIENCE));
        connection
    }

    fn push(&mut self, token: u64, text: &str, time: Duration) {
        let (Planned { request, reply }, began) = (self.rig.plan(text), MonoTime(0));
        let (load, may_delay) = (request.load, text.starts_with("get"));
        let request =
            ClientRequest { planned_in: EPOCH, ..request.of(ConnId(1), Token(token), 100, began.after(time)) };
        self.sequencer.push(request, Arrival { load, rule: Rule::Queues, position: token, began, may_delay });
        self.replies.insert(token, reply);
    }

    fn close(&mut self, token: u64, result: ClientResult) -> bool {
        self.sequencer.close(Token(token), &self.replies[&token], &result).is_some()
    }

    fn sent(&mut self) -> Vec<u64> {
        self.sequencer.take_outgoing().iter().map(|request| request.token.0).collect()
    }

    fn refused(&mut self) -> Vec<(u64, Refusal)> {
        std::iter::from_fn(|| self.sequencer.next_refusal()).map(|(token, refusal)| (token.0, refusal)).collect()
    }

    /// The view has no lease, so a read whose turn has come is sent.
    fn sent_at(&mut self, now: u64) -> Vec<u64> {
        assert_eq!(self.sequencer.next_read(&self.rig.view, || MonoTime(now)), None);
        self.sent()
    }
}

#[test]
fn a_script_waits_for_a_write_at_another_shard_and_then_has_its_whole_time() {
    let mut c = Connection::with(&["hset a f v"]);
    c.push(2, "eval x 1 b", 3 * PATIENCE);
    c.sequencer.resume(|| MonoTime(SECOND));
    assert_eq!((c.sent(), c.sequencer.is_waiting()), (vec![1], true));
    c.close(1, OK);
    c.sequencer.resume(|| MonoTime(2 * SECOND));
    let wanted = [(Token(2), MonoTime(26 * SECOND))];
    assert_eq!(Vec::from_iter(c.sequencer.take_outgoing().iter().map(|r| (r.token, r.deadline))), wanted);
    assert_eq!(Vec::from_iter(c.sequencer.deadlines()), wanted);
}

#[test]
fn after_a_failed_write_only_the_pushes_that_had_arrived_are_refused() {
    let mut c = Connection::with(&["hset a f v", "lpush b x"]);
    c.close(1, NO_LEADER);
    c.sequencer.limit_refusals(2, || 3);
    c.sequencer.resume(|| MonoTime(0));
    assert_eq!(c.refused(), [(2, Refusal::AfterFailure)]);
    c.close(2, ClientResult::NotApplied(Refusal::AfterFailure));
    c.push(3, "lpush b y", PATIENCE);
    assert_eq!((c.sent(), c.refused()), (vec![1, 3], vec![]));
}

#[test]
fn only_the_failure_of_a_request_begins_a_new_chain() {
    let mut c = Connection::with(&["set a 1"]);
    let chain = c.sequencer.pipeline().chain;
    c.sequencer.fail();
    c.sequencer.limit_refusals(2, || 3);
    // The first write can still fail, and must then stop this one.
    c.push(3, "del a", PATIENCE);
    let named = Vec::from_iter(c.sequencer.take_outgoing().iter().map(|request| Some(request.follows?.chain)));
    assert_eq!(named, [chain, chain]);
    c.close(1, NO_LEADER);
    assert_ne!(c.sequencer.pipeline().chain, chain);
}

#[test]
fn a_delayed_read_leaves_before_a_later_request_to_its_shard() {
    let mut c = Connection::with(&["set a 1", "get a", "set b 1", "get b", "set foo 1"]);
    assert_eq!(c.sent(), [1, 3, 2, 5]);
}

#[test]
fn a_delayed_read_has_its_turn_when_all_earlier_requests_are_closed() {
    let mut c = Connection::with(&["set a 1", "set b 1", "get a", "get b"]);
    c.close(2, OK);
    assert_eq!(c.sent_at(0), [1, 2]);
    c.close(1, OK);
    assert_eq!(c.sent_at(0), [3, 4]);
}

#[test]
fn delayed_reads_wait_for_an_eighth_of_the_time() {
    let mut c = Connection::with(&["set a 1", "get a"]);
    assert_eq!(c.sequencer.delays_end(), Some(MonoTime(SECOND)));
    assert_eq!([c.sent_at(SECOND - 1), c.sent_at(SECOND)], [[1], [2]]);
    assert_eq!(c.sequencer.delays_end(), None);
}

#[test]
fn an_unknown_write_refuses_the_delayed_reads_of_its_shard() {
    let mut c = Connection::with(&["set a 1", "set b 1", "get a", "get b"]);
    c.close(1, ClientResult::Unknown);
    assert_eq!(c.refused(), [(3, Refusal::Busy(ShardId(2)))]);
}

#[test]
fn a_shard_can_be_read_again_when_its_requests_are_closed() {
    let mut c = Connection::with(&["set a 1"]);
    let may_read = |c: &Connection| [0, 2].map(|shard| c.sequencer.may_read(Rule::Queues, Some(ShardId(shard)), EPOCH));
    assert_eq!(may_read(&c), [true, false]);
    c.close(1, OK);
    assert_eq!(may_read(&c), [true, true]);
}

#[test]
fn each_request_is_closed_once_also_with_gaps_between_tokens() {
    let mut c = Connection::with(&[]);
    [5, 6, 8, 9, 20].into_iter().for_each(|token| c.push(token, "set a 1", PATIENCE));
    for unknown in [4, 7, 21, u64::MAX] {
        assert_eq!(c.sequencer.close(Token(unknown), &c.replies[&5], &OK), None);
    }
    for token in [8, 20, 5, 9, 6] {
        assert_eq!([c.close(token, OK), c.close(token, OK)], [true, false], "{token}");
    }
    assert_eq!((c.sequencer.open(), c.sequencer.has_writes()), (0, false));
}

#[test]
fn without_a_host_the_waiting_request_is_refused() {
    let mut c = Connection::with(&["hset a f v", "lpush b x"]);
    c.sequencer.abandon();
    assert_eq!((c.sent(), c.refused()), (vec![1], vec![(2, Refusal::ShuttingDown)]));
    assert!(c.close(2, ClientResult::NotApplied(Refusal::ShuttingDown)) && c.close(1, ClientResult::Unknown));
}
