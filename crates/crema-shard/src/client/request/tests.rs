//! From the words of a command to the bytes of its reply, with results that the test chooses.

use super::order::Order;
use super::*;
use crate::compat::script_messages::put_script_message;
use crate::{
    ClientRequest, ClientResult, Completion, ConnId, Destination, Ledger, Refusal, RoutingView, ShardRoute, SlotMap,
    Token,
};
use bytes::{Bytes, BytesMut};
use crema_core::command::{Caller, OwnedArgs, prepare};
use crema_core::resp::encode::{self, Proto};
use crema_core::{MonoTime, Op, OpError, OpsRef, Reply, ShardId, SlotRange, Term};
use std::sync::Arc;

mod cross_shard;
mod moved_slots;
mod order;
mod sequencer;

/// Shard 0 has b and bar, shard 1 has c, and shard 2 has a and foo.
const THREE: [u16; 4] = [0, 5462, 10923, 16384];
const ONE: [u16; 2] = [0, 16384];
const DEADLINE: MonoTime = MonoTime(100);
const WRONG_SHARD: ClientResult = ClientResult::NotApplied(Refusal::WrongShard);
const NO_LEADER: ClientResult = ClientResult::NotApplied(Refusal::NoLeader(ShardId(2)));
const NO_LEADER_TEXT: &str = "-CLUSTERDOWN shard 2 has no leader; the command was not executed\r\n";
const OK: ClientResult = ClientResult::Reply(Reply::Ok);

/// What the dispatcher has sent.
#[derive(Clone, Debug)]
struct Part {
    token: Token,
    /// `None` for the nodes.
    to: Option<Destination>,
    write: bool,
    ops: Bytes,
    deadline: MonoTime,
}

impl Part {
    fn of(routed: Routed) -> Part {
        match routed {
            Routed::ToShard(r) => {
                Part { token: r.token, to: Some(r.to), write: r.write, ops: r.ops, deadline: r.deadline }
            }
            Routed::ToNodes(r) => Part { token: r.token, to: None, write: r.write, ops: r.ops, deadline: r.deadline },
        }
    }
}

struct Rig {
    view: RoutingView,
    dispatcher: Dispatcher,
    account: Arc<crate::Account>,
    /// By token.
    replies: Vec<Pending>,
    reservations: Vec<crate::Reservation>,
    caller: Caller,
}

impl Rig {
    fn new(bounds: &[u16]) -> Rig {
        let (view, dispatcher, replies, reservations, caller) = Default::default();
        let mut rig = Rig { view, dispatcher, account: Ledger::new(1 << 20).open(), replies, reservations, caller };
        rig.place(bounds);
        rig
    }

    fn place(&mut self, bounds: &[u16]) {
        let route = |ends: &[u16]| {
            let (range, term) = (SlotRange { start: ends[0], end: ends[1] }, Term(1));
            ShardRoute {
                range,
                leader: None,
                term,
                published: None,
                has_unknown_write: false,
                own_term: term,
                replicas: Vec::new(),
                down: None,
                disk_room: Default::default(),
                id: Default::default(),
            }
        };
        self.view = RoutingView::default().with_shards(bounds.windows(2).map(route).collect());
        self.dispatcher.set_map(self.view.slots.clone(), crema_core::Epoch(bounds.len() as u64));
    }

    /// Lines that are separated or ended by `; ` are a transaction.
    fn plan(&self, text: &str) -> Planned {
        let lines: Vec<_> =
            text.split_terminator("; ").map(|line| OwnedArgs::new(line.split(' ').map(str::as_bytes))).collect();
        let commands: Vec<_> = lines.iter().map(|line| prepare(line.args(), self.caller).unwrap()).collect();
        let routing = Routing::new(&self.view);
        if let [command] = commands[..]
            && !text.ends_with("; ")
        {
            routing.plan(&command, command.parse().unwrap()).unwrap()
        } else {
            let mut transaction =
                Transaction::new(routing.check_keys_of_all(commands.iter().copied(), std::iter::empty()).unwrap(), []);
            for command in &commands {
                match transaction.add(command, command.parse().unwrap()) {
                    true => {}
                    false if command.row.name == "publish" => transaction.add_message(&routing, "message".into()),
                    false => transaction.add_reply("+PONG\r\n".into()),
                }
            }
            transaction.finish(&routing, Proto::Resp2, &mut BytesMut::new()).unwrap()
        }
    }

    fn send(&mut self, text: &str) -> Vec<Part> {
        self.send_with(text, |request| request)
    }

    fn send_with(&mut self, text: &str, change: impl FnOnce(ClientRequest) -> ClientRequest) -> Vec<Part> {
        let Planned { request, reply } = self.plan(text);
        self.dispatcher.submit(change(request.of(ConnId(1), Token(self.replies.len() as u64), 0, DEADLINE)));
        self.replies.push(reply);
        self.poll(Vec::new())
    }

    fn answer(&mut self, part: &Part, result: ClientResult) -> Vec<Part> {
        self.poll(vec![Completion { conn: ConnId(1), token: part.token, result, reservation: None }])
    }

    fn tick(&mut self, now: MonoTime) -> Vec<Part> {
        self.dispatcher.set_time(now);
        self.dispatcher.tick(now);
        self.poll(Vec::new())
    }

    fn poll(&mut self, mut done: Vec<Completion>) -> Vec<Part> {
        self.dispatcher.take_results(&mut done, |_| Some(&self.account));
        self.dispatcher.take_done(&mut done);
        for Completion { token, result, reservation, .. } in done {
            let (reply, size) = (&mut self.replies[token.0 as usize], result_size(&result));
            assert!(reply.is_open(), "{token:?} has a second result");
            reply.complete(result, size);
            self.reservations.extend(reservation);
        }
        std::iter::from_fn(|| self.dispatcher.next_request()).map(Part::of).collect()
    }

    /// Of the last request. Also returns the largest size of the buffer.
    fn in_steps(&mut self, most: usize) -> (Vec<u8>, usize) {
        let (reply, mut sent, mut out, mut largest) =
            (self.replies.last_mut().unwrap(), Vec::new(), BytesMut::new(), 0);
        assert!(!reply.is_open());
        loop {
            let step = reply.write(&mut out, most);
            largest = largest.max(out.len());
            sent.extend(out.split());
            match step {
                Step::Done => return (sent, largest),
                Step::More => {}
                Step::Value(value) => sent.extend(value),
            }
        }
    }

    fn text(&mut self) -> String {
        String::from_utf8(self.in_steps(usize::MAX).0).unwrap()
    }
}

/// The reply if the parts get these results.
fn reply_to(line: &str, results: impl IntoIterator<Item = ClientResult>) -> String {
    let mut rig = Rig::new(&THREE);
    let mut parts = rig.send(line);
    for result in results {
        let part = parts.remove(0);
        parts.extend(rig.answer(&part, result));
    }
    assert!(parts.is_empty(), "{parts:?}");
    rig.text()
}

fn bulk(text: &'static str) -> Reply {
    Reply::Bulk(text.into())
}

fn array<const N: usize>(replies: [Reply; N]) -> ClientResult {
    ClientResult::Reply(Reply::Array(replies.into()))
}

fn encoded(text: &'static str) -> ClientResult {
    ClientResult::Reply(Reply::Encoded(text.into()))
}

/// The shard and the keys of each part.
fn described(parts: &[Part]) -> Vec<String> {
    let keys = |part: &Part| -> String {
        let keys = OpsRef::parse(&part.ops).unwrap().iter().filter_map(|op| op.key());
        keys.map(|key| format!(" {}", key.bytes.escape_ascii())).collect()
    };
    parts.iter().map(|part| format!("{}{}", part.to.and_then(Destination::shard).unwrap().0, keys(part))).collect()
}

#[test]
fn a_scattered_read_is_gathered_in_the_order_of_the_keys() {
    let mut rig = Rig::new(&THREE);
    let parts = rig.send("mget a b c bar");
    assert_eq!(described(&parts), ["0 b bar", "1 c", "2 a"]);
    rig.answer(&parts[2], ClientResult::Reply(bulk("A")));
    rig.answer(&parts[0], array([bulk("B"), Reply::Nil]));
    assert!(rig.replies[0].is_open());
    rig.answer(&parts[1], ClientResult::Reply(bulk("C")));
    assert_eq!(rig.text(), "*4\r\n$1\r\nA\r\n$1\r\nB\r\n$1\r\nC\r\n$-1\r\n");
}

#[test]
fn a_partly_executed_command_is_not_reported_as_failed() {
    use ClientResult::Unknown;
    let full = || ClientResult::Reply(Reply::Error(OpError::OutOfMemory));
    for (line, results, wanted) in [
        ("mset b 1 a 1", [OK, OK], "+OK\r\n"),
        ("mset b 1 a 1", [NO_LEADER, NO_LEADER], NO_LEADER_TEXT),
        ("mset b 1 a 1", [full(), full()], "-OOM "),
        ("mset b 1 a 1", [OK, NO_LEADER], "-UNKNOWN outcome partial"),
        ("mset b 1 a 1", [full(), OK], "-UNKNOWN outcome partial"),
        ("mset b 1 a 1", [Unknown, NO_LEADER], "-UNKNOWN outcome unknown"),
        ("mset b 1 a 1", [NO_LEADER, Unknown], "-UNKNOWN outcome unknown"),
        ("mset b 1 bar 1 a 1", [array([Reply::Ok]), OK], "-UNKNOWN outcome unknown"),
        ("mget b a", [ClientResult::Reply(Reply::Nil), NO_LEADER], NO_LEADER_TEXT),
        ("mget b a", [ClientResult::Reply(Reply::Error(OpError::WrongType)), NO_LEADER], NO_LEADER_TEXT),
        ("mget b a", [ClientResult::Reply(Reply::Nil), Unknown], "-TRYAGAIN the read"),
    ] {
        let reply = reply_to(line, results.clone());
        assert!(reply.starts_with(wanted), "{line}, {results:?}: {reply}");
    }
}

#[test]
fn commands_on_scripts_need_one_shard_or_all() {
    assert_eq!(reply_to("script load x", [ClientResult::Unknown, encoded("+sha\r\n"), NO_LEADER]), "+sha\r\n");
    assert_eq!(reply_to("function delete x", ["+OK\r\n"; 3].map(encoded)), "+OK\r\n");
    assert_eq!(reply_to("function delete x", ["-ERR no\r\n"; 3].map(encoded)), "-ERR no\r\n");
    assert!(reply_to("function delete x", ["-ERR\r\n", "+OK\r\n", "-ERR\r\n"].map(encoded)).contains("partial"));
}

#[test]
fn a_transaction_is_an_array_or_refused_as_a_whole() {
    let error = |error| [ClientResult::Reply(Reply::Error(error))];
    assert_eq!(reply_to("get a; ping", [ClientResult::Reply(Reply::Nil)]), "*2\r\n$-1\r\n+PONG\r\n");
    assert_eq!(reply_to("get a; ping", [NO_LEADER]), NO_LEADER_TEXT);
    assert!(reply_to("incr a; ping", error(OpError::NotInteger)).starts_with("*2\r\n-ERR value is not"));
    assert!(reply_to("incr a; ping", error(OpError::OutOfMemory)).starts_with("-EXECABORT "));
    assert_eq!(reply_to("incr a; incr a", error(OpError::WatchedKeyChanged)), "*-1\r\n");
}

#[test]
fn a_scan_in_a_transaction_is_one_step_only_before_version_16() {
    let part = Rig::new(&ONE).send("scan 0; ").remove(0);
    assert!(matches!(OpsRef::parse(&part.ops).unwrap().iter().next(), Some(Op::RunScript(_))));
    let mut rig = Rig::new(&ONE);
    rig.caller.version = 15;
    let part = rig.send(&format!("scan 0 match a*; scan {}", u64::MAX)).remove(0);
    assert!(!part.write && matches!(OpsRef::parse(&part.ops).unwrap().iter().next(), Some(Op::Scan(_))));
    rig.answer(&part, ClientResult::Reply(Reply::Scan { next: Some(7), keys: Vec::new() }));
    assert_eq!(rig.text(), "*2\r\n*2\r\n$1\r\n7\r\n*0\r\n*2\r\n$1\r\n0\r\n*0\r\n");
}

#[test]
fn the_places_of_replies_count_as_the_clients_memory() {
    let mut rig = Rig::new(&THREE);
    rig.send(&format!("del{}", " a".repeat(1000)));
    assert!(rig.replies[0].held > 1000 * size_of::<Reply>());
}

#[test]
fn the_result_of_a_part_is_dropped_after_its_connection_has_closed() {
    let mut rig = Rig::new(&THREE);
    let part = rig.send("del a b").remove(0);
    rig.dispatcher.connection_closed(ConnId(1));
    assert!(rig.answer(&part, OK).is_empty() && rig.replies[0].is_open());
}

#[test]
fn messages_follow_only_operations_that_have_succeeded() {
    let heard = || ClientResult::Reply(Reply::Int(7));
    assert_eq!(reply_to("publish c m; set a 1", [OK, heard()]), "*2\r\n:7\r\n+OK\r\n");
    assert_eq!(reply_to("publish c m; ping", [heard()]), "*2\r\n:7\r\n+PONG\r\n");
    assert_eq!(reply_to("publish c m; set a 1", [NO_LEADER]), NO_LEADER_TEXT);
    assert!(reply_to("publish c m; set a 1", [OK, NO_LEADER]).contains("partial"));
    let mut of_script = BytesMut::new();
    ["first", "second"].iter().for_each(|message| put_script_message(&mut of_script, message.as_bytes()));
    encode::int(&mut of_script, 1);
    let of_script = ClientResult::Reply(Reply::Encoded(of_script.freeze()));
    assert_eq!(reply_to("eval x 1 a", [of_script, heard(), NO_LEADER]), ":1\r\n");
}

#[test]
fn after_a_move_the_requests_of_a_connection_keep_their_order() {
    let mut rig = Rig::new(&ONE);
    let first = [rig.send("mset a 1 b 1 c 1 bar 1"), rig.send("incr a")].concat();
    rig.place(&THREE);
    assert!(rig.send("mget a b").is_empty(), "it would overtake");
    assert!(rig.answer(&first[1], WRONG_SHARD).is_empty());
    let again = rig.answer(&first[0], WRONG_SHARD);
    assert_eq!(described(&again), ["0 b bar", "1 c", "2 a", "2 a", "0 b", "2 a"]);
    assert_eq!(again.iter().map(|part| part.write).collect::<Vec<_>>(), [true, true, true, true, false, false]);
    rig.answer(&again[5], ClientResult::Reply(bulk("2")));
    rig.answer(&again[4], ClientResult::Reply(bulk("1")));
    assert_eq!(rig.text(), "*2\r\n$1\r\n2\r\n$1\r\n1\r\n");
}

#[test]
fn a_refused_request_does_not_wait_for_later_ones_and_is_not_overtaken() {
    let mut rig = Rig::new(&THREE);
    let first = [rig.send("lpush a x"), rig.send("blpop b 0")].concat();
    rig.answer(&first[0], WRONG_SHARD);
    assert!(rig.send("get a").is_empty());
    assert_eq!(described(&rig.tick(MonoTime(1))), ["2 a"]);
}

#[test]
fn a_flush_of_the_only_shard_stays_atomic_after_its_split() {
    let mut rig = Rig::new(&ONE);
    let request = rig.plan("flushall").request.of(ConnId(1), Token(0), 0, DEADLINE);
    rig.dispatcher.submit(ClientRequest { planned_in: crema_core::Epoch(2), ..request });
    let part = rig.poll(Vec::new()).remove(0);
    rig.place(&THREE);
    assert_eq!(
        Vec::from_iter(rig.answer(&part, WRONG_SHARD).iter().map(|part| part.to)),
        [Some(Destination::CrossShard)]
    );
}

#[test]
fn a_part_that_is_split_again_keeps_its_positions() {
    let mut rig = Rig::new(&[0, 5462, 16384]);
    let parts = rig.send("mget a b c");
    rig.answer(&parts[0], ClientResult::Reply(bulk("B")));
    assert!(rig.answer(&parts[1], WRONG_SHARD).is_empty(), "the same route would fail again");
    rig.place(&THREE);
    for (part, value) in rig.poll(Vec::new()).iter().zip(["C", "A"]) {
        rig.answer(part, ClientResult::Reply(bulk(value)));
    }
    assert_eq!(rig.text(), "*3\r\n$1\r\nA\r\n$1\r\nB\r\n$1\r\nC\r\n");

    let mut rig = Rig::new(&ONE);
    let part = rig.send("dbsize").remove(0);
    rig.place(&THREE);
    rig.answer(&part, WRONG_SHARD).iter().for_each(|part| _ = rig.answer(part, ClientResult::Reply(Reply::Int(5))));
    assert_eq!(rig.text(), ":15\r\n");
}

#[test]
fn a_refused_request_is_repeated_until_its_deadline_and_never_split_if_it_is_atomic() {
    let mut rig = Rig::new(&ONE);
    let mut parts = rig.send("set a 1");
    for now in [1, 2, DEADLINE.0] {
        rig.answer(&parts[0], WRONG_SHARD);
        parts = rig.tick(MonoTime(now));
    }
    assert!(parts.is_empty() && rig.text().starts_with("-TRYAGAIN the slot is moving"));
    for line in ["set a 1; set b 1", "rename a b"] {
        let mut rig = Rig::new(&ONE);
        let part = rig.send(line).remove(0);
        rig.place(&THREE);
        let [cross_shard] = &rig.answer(&part, WRONG_SHARD)[..] else { panic!("one part") };
        assert!(
            cross_shard.to == Some(Destination::CrossShard)
                && crema_core::operation::cross_shard::CrossShard::inner(&cross_shard.ops) == &part.ops[..]
        );
    }
}

#[test]
fn a_search_goes_from_shard_to_shard_and_its_keys_count_as_the_clients_memory() {
    let page = |next, key: &'static str| ClientResult::Reply(Reply::Scan { next, keys: vec![key.into()] });
    // The short cursor of slot 10923.
    let cursor = "46913927774935";
    let wanted = format!("*2\r\n${}\r\n{cursor}\r\n*2\r\n$1\r\nb\r\n$1\r\nc\r\n", cursor.len());
    assert_eq!(reply_to("scan 0 count 2", [page(None, "b"), page(None, "c")]), wanted);
    assert_eq!(reply_to(&format!("scan {}", u64::MAX), []), "*2\r\n$1\r\n0\r\n*0\r\n");
    assert_eq!(reply_to("randomkey", [page(None, "b"), NO_LEADER, page(None, "a")]), NO_LEADER_TEXT);
    let mut rig = Rig::new(&ONE);
    rig.view.cluster_version = 15;
    let first = rig.send("keys *").remove(0);
    let second = rig.answer(&first, page(Some(7), "a")).remove(0);
    assert!(rig.account.bytes() > 0);
    rig.answer(&second, page(None, "b"));
    assert_eq!(rig.text(), "*2\r\n$1\r\na\r\n$1\r\nb\r\n");
    rig.reservations.clear();
    assert_eq!(rig.account.bytes(), 0);
}

#[test]
fn a_large_reply_is_written_in_steps_and_freed_meanwhile() {
    let value = |i: usize| Bytes::from(vec![i as u8; if i % 10 == 9 { LARGE_VALUE } else { 5_000 }]);
    let bulks = |range: std::ops::Range<usize>| {
        let mut out = BytesMut::new();
        range.for_each(|i| encode::bulk(&mut out, &value(i)));
        out.to_vec()
    };
    let all = || Reply::Array((0..40).map(|i| Reply::Bulk(value(i))).collect());
    let in_exec = [b"*3\r\n".into(), bulks(0..1), b"*39\r\n".into(), bulks(1..40), b"+PONG\r\n".into()];
    for (line, reply, wanted) in [
        (format!("mget{}", " a".repeat(40)), all(), [b"*40\r\n".into(), bulks(0..40)].concat()),
        (format!("get a; mget{}; ping", " a".repeat(39)), all(), in_exec.concat()),
        ("get a".into(), Reply::Bulk(value(9)), bulks(9..10)),
    ] {
        let mut rig = Rig::new(&ONE);
        let part = rig.send(&line).remove(0);
        rig.answer(&part, ClientResult::Reply(reply));
        let (sent, largest) = rig.in_steps(10_000);
        assert!(sent == wanted, "{} bytes, not {}", sent.len(), wanted.len());
        assert!(largest < 16_000, "{largest} bytes were copied at once");
        assert!(rig.replies[0].held < 5_000, "{} bytes count although they are written", rig.replies[0].held);
    }
}

#[test]
fn the_ids_of_shards_need_not_follow_their_slots() {
    let map = SlotMap::by_id([SlotRange { start: 100, end: 200 }, SlotRange { start: 0, end: 100 }]);
    assert_eq!(
        [99, 100, 200].map(|slot| map.shard_of(crema_core::Slot(slot))),
        [Some(ShardId(1)), Some(ShardId(0)), None]
    );
    assert_eq!(
        [(99, 101), (100, 101), (200, 300)].map(|(start, end)| map.within(SlotRange { start, end }).len()),
        [2, 1, 0]
    );
}
