use super::*;
use crate::message::{decode_answers, decode_envelopes, decode_requests};
use crema_core::{Incarnation, Outcome, Process, Reply};
use raft::eraftpb::{Entry, Message as RaftMessage, MessageType};

const TO: NodeId = NodeId(2);
const DIRECT: Path = Path { process: Process { incarnation: Incarnation(1), boot: 0 }, relay: None };

fn at(ms: u64) -> MonoTime {
    MonoTime(ms * 1_000_000)
}

fn append(shard: u32, index: u64, bytes: usize) -> Message {
    let mut m = RaftMessage { msg_type: MessageType::MsgAppend, to: 5, from: 6, term: 3, index, ..Default::default() };
    let entry = Entry { term: 3, index: index + 1, data: vec![7; bytes].into(), ..Default::default() };
    m.set_entries(vec![entry].into());
    Message::Raft(Envelope { shard: ShardId(shard), log_time: 0, floor: 0, body: Body::Raft(m) })
}

fn answer(shard: u32, id: u64, bytes: usize) -> Message {
    let reply = Reply::Bulk(vec![8; bytes].into());
    Message::Answer { shard: ShardId(shard), id, answer: Answer::Outcome(Outcome::Reply(reply)) }
}

fn request(shard: u32, id: u64, bytes: usize) -> Message {
    let key = crema_core::KeyRef::new(0, b"k").unwrap();
    let value = vec![9; bytes];
    let set = crema_core::operation::string::Set::plain(key, &value);
    let ops = crema_core::encode_ops(&[set.into()]).unwrap();
    let tag =
        crema_core::SessionTag { session: crema_core::SessionId(1), seq: crema_core::Seq(id), low: crema_core::Seq(0) };
    Message::Request(Request {
        shard: ShardId(shard),
        id,
        body: RequestBody::Write { tag, ops, since: None, unsettled: Default::default() },
        splits: 0,
    })
}

/// Both ends of a link, and what arrived: (lane, shard, request id or log index).
struct Rig {
    link: Link,
    incoming: Incoming,
    now: MonoTime,
    seen: Vec<(Order, u32, u64)>,
    frames: Vec<usize>,
}

impl Rig {
    fn new() -> Rig {
        let (link, incoming) = (Link::new(4), Incoming::default());
        Rig { link, incoming, now: at(1), seen: Vec::new(), frames: Vec::new() }
    }

    fn push(&mut self, message: Message) {
        assert!(self.link.push(message));
    }

    fn send(&mut self) -> Vec<Send> {
        let mut out = Vec::new();
        self.link.send(TO, self.now, &mut out);
        out
    }

    fn take(&mut self, frame: &Bytes) {
        self.frames.push(frame.len());
        let Some(Received::Messages(kind, body)) = self.incoming.take(DIRECT, frame).unwrap() else { return };
        match kind {
            KIND_LOG => {
                for e in decode_envelopes(&body).unwrap() {
                    let Body::Raft(m) = e.body else { panic!("an append") };
                    self.seen.push((Order::Log, e.shard.0, m.index));
                }
            }
            KIND_REQUESTS => {
                self.seen.extend(decode_requests(&body).unwrap().iter().map(|r| (Order::Requests, r.shard.0, r.id)));
            }
            KIND_ANSWERS => {
                let answers = decode_answers(&body).unwrap();
                self.seen.extend(answers.iter().map(|(shard, id, _)| (Order::Answers, shard.0, *id)));
            }
            other => panic!("kind {other}"),
        }
    }

    fn run(&mut self) {
        loop {
            if let Some((link, taken)) = self.incoming.report() {
                self.link.credit(link, taken, self.now);
            }
            let frames = self.send();
            if frames.is_empty() {
                return;
            }
            frames.iter().for_each(|f| self.take(&f.frame));
        }
    }
}

#[test]
fn small_messages_pass_large_ones_of_other_shards() {
    let mut r = Rig::new();
    r.push(append(1, 10, 8_000_000));
    r.push(append(1, 11, 10));
    r.push(append(2, 20, 10));
    r.push(request(1, 5, 10));
    r.run();
    let order: Vec<_> = r.seen.iter().map(|(o, shard, n)| (*o as usize, *shard, *n)).collect();
    assert_eq!(order, [(0, 2, 20), (1, 1, 5), (0, 1, 10), (0, 1, 11)]);
    assert!(r.frames.iter().all(|bytes| *bytes <= PART_BYTES + 64), "{:?}", r.frames.iter().max());
    assert_eq!(r.link.waiting(), 0);
}

#[test]
fn large_messages_stop_when_the_window_is_full() {
    let mut r = Rig::new();
    r.push(answer(1, 1, 8_000_000));
    let sent: usize = r.send().iter().map(|s| s.frame.len()).sum();
    let most = LARGE_WINDOW as usize + PART_BYTES + 64;
    assert!((LARGE_WINDOW as usize..=most).contains(&sent), "{sent}");
    assert!(r.send().is_empty(), "nothing was reported as taken");
    r.push(request(3, 9, 100));
    assert_eq!(r.send().len(), 1, "small messages have their own window");
}

#[test]
fn a_message_whose_rest_is_lost_does_not_keep_the_link_busy() {
    for push in [|link: &mut Link, message| assert!(link.push(message)), Link::push_unordered] {
        let mut r = Rig::new();
        push(&mut r.link, answer(1, 1, 8_000_000));
        for part in r.send() {
            r.take(&part.frame);
            (0..PAUSE_TICKS).for_each(|_| r.incoming.tick());
            assert!(r.incoming.is_busy());
        }
        r.incoming.tick();
        assert!(!r.incoming.is_busy() && r.incoming.bytes() > 0);
        r.link = Link::new(4);
        r.push(append(2, 2, 100_000));
        r.run();
        assert!(r.seen.len() == 1 && !r.incoming.is_busy() && r.incoming.bytes() > 0);
    }
}

#[test]
fn lanes_with_large_messages_take_turns() {
    let mut r = Rig::new();
    r.push(answer(1, 1, 1_000_000));
    r.push(append(2, 2, 1_000_000));
    r.push(request(3, 3, 1_000_000));
    let kinds: Vec<u8> = r.send().iter().take(3).map(|s| s.frame[HEADER_BYTES]).collect();
    assert_eq!(kinds, [KIND_LOG, KIND_REQUESTS, KIND_ANSWERS]);
}

#[test]
fn entries_in_flight_are_not_sent_twice() {
    let mut r = Rig::new();
    r.push(append(1, 10, 100_000));
    r.push(append(1, 10, 100_000));
    let first = r.send();
    r.push(append(1, 10, 100_000));
    assert!(r.send().is_empty());
    first.iter().for_each(|f| r.take(&f.frame));
    assert_eq!(r.seen.len(), 1);
    // The receiver could not use them, so Raft sends them again.
    r.link.credit(4, r.link.sent, r.now);
    r.push(append(1, 10, 100_000));
    assert!(!r.send().is_empty());
}

#[test]
fn a_full_backlog_refuses_large_entries_but_not_small_ones_of_other_shards() {
    let mut r = Rig::new();
    (0..4).for_each(|i| r.push(append(1, 10 + i, 8_000_000)));
    assert!(!r.link.push(append(1, 14, 8_000_000)));
    assert!(!r.link.push(append(2, 14, 8_000_000)));
    r.push(append(3, 5, 100));
    assert_eq!(r.send().len(), 1 + LARGE_WINDOW as usize / PART_BYTES);
}

#[test]
fn replacing_a_queued_write_by_a_smaller_one_frees_room() {
    let mut r = Rig::new();
    r.push(request(1, 1, 4_000_000));
    r.push(request(1, 2, 4_000_000));
    assert!(!r.link.room(Order::Requests).has(SMALL_BYTES + 1));
    let Message::Request(Request { body: RequestBody::Write { ops, .. }, .. }) = request(1, 0, 1) else {
        panic!("a write")
    };
    r.link.replace_writes(|_, id| (id == 2).then(|| ops.clone()));
    r.run();
    assert_eq!(r.seen, [(Order::Requests, 1, 1), (Order::Requests, 1, 2)]);
    assert_eq!((r.link.waiting(), r.link.room(Order::Requests).large), (0, LARGE_BACKLOG_BYTES));
}

#[test]
fn sending_continues_one_second_after_a_lost_report() {
    let mut r = Rig::new();
    r.push(answer(1, 1, 4_000_000));
    r.send();
    r.now = at(900);
    r.link.tick(r.now);
    assert!(r.send().is_empty());
    r.now = at(1_100);
    r.link.tick(r.now);
    assert!(!r.send().is_empty());
}

#[test]
fn a_message_with_a_lost_part_is_dropped_and_the_next_one_arrives() {
    let mut r = Rig::new();
    r.push(answer(1, 1, 300_000));
    r.push(answer(1, 2, 300_000));
    let frames = r.send();
    frames.iter().enumerate().filter(|(i, _)| *i != 1).for_each(|(_, f)| r.take(&f.frame));
    r.run();
    assert_eq!(r.seen, [(Order::Answers, 1, 2)]);
}

#[test]
fn a_new_link_ignores_reports_of_the_old_one() {
    let mut r = Rig::new();
    r.push(answer(1, 1, 300_000));
    r.run();
    r.link = Link::new(5);
    r.push(answer(1, 2, 300_000));
    r.run();
    assert_eq!(r.seen.len(), 2);
    r.link.credit(4, 1_000_000, r.now);
    assert!(r.link.taken <= r.link.sent, "the report belongs to the old link");
}

#[test]
fn invalid_parts_are_rejected() {
    let mut r = Rig::new();
    r.push(answer(1, 1, 300_000));
    let frame = r.send()[0].frame.to_vec();
    let cases: [(usize, &[u8]); 4] = [
        (HEADER_BYTES, &[99]),                                           // no such lane
        (HEADER_BYTES + 5, &[1, 0, 0, 0]),                               // longer than the message
        (HEADER_BYTES + 5, &(MAX_FRAME_BYTES as u32 + 1).to_le_bytes()), // too long
        (HEADER_BYTES + 9, &[255; 4]),                                   // offset after the end
    ];
    for (at, bytes) in cases {
        let mut bad = frame.clone();
        bad[at..at + bytes.len()].copy_from_slice(bytes);
        assert!(Incoming::default().take(DIRECT, &bad.into()).is_err(), "byte {at}");
    }
    for cut in 0..HEADER_BYTES + PART_HEADER_BYTES {
        assert!(Incoming::default().take(DIRECT, &Bytes::copy_from_slice(&frame[..cut])).is_err(), "{cut} bytes");
    }
}

#[test]
fn the_messages_of_a_lane_and_shard_keep_their_order_whatever_their_sizes() {
    let sizes = [0, 100, SMALL_BYTES - 100, SMALL_BYTES, PART_BYTES - 100, PART_BYTES, 3 * PART_BYTES];
    for seed in 0..20 {
        let mut r = Rig::new();
        for id in 1..=200u64 {
            let random = xxhash_rust::xxh3::xxh3_64_with_seed(&id.to_le_bytes(), seed).to_le_bytes().map(usize::from);
            r.push([append, request, answer][random[0] % 3](random[1] as u32 % 2, id, sizes[random[2] % sizes.len()]));
            if random[3] % 20 == 0 {
                r.run();
            }
        }
        r.run();
        assert_eq!(r.seen.len(), 200);
        let mut last = BTreeMap::new();
        for (order, shard, id) in r.seen {
            assert!(last.insert((order as usize, shard), id) < Some(id), "seed {seed}: {order:?} {id} is late");
        }
    }
}
