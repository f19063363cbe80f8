//! Leases, and reads in progress when a lease ends.

use super::*;
use crema_core::operation::string::Get;
use crema_core::{Found, KeyRef, Op, Reply, Seen, ShardLeaderInfo, Term};
use crema_shard::ReadLevel;
use crema_shard::message::KIND_RAFT;

/// A reader between two of its steps.
pub(super) enum Reader {
    Begun(Seen),
    Found(Seen, Found<Reply>),
}

fn get() -> Op<'static> {
    Op::Get(Get { key: KeyRef::new(0, b"k").expect("a short key") })
}

/// One before and one after it read the value.
pub(super) fn readers(p: &Published) -> [Reader; 2] {
    let begin = || p.begin(&get()).expect("the cell is open");
    [
        Reader::Begun(begin()),
        Reader::Found(begin(), p.observe(&get(), crema_core::MonoTime::default).expect("a key of the shard")),
    ]
}

pub(super) fn finish(s: &Scenario, node: NodeId, p: &Published, reader: &Reader) -> Option<Reply> {
    let (seen, found) = match reader {
        Reader::Begun(seen) => (*seen, p.observe(&get(), crema_core::MonoTime::default)?),
        Reader::Found(seen, found) => (*seen, found.clone()),
    };
    p.finish(seen, found.expire_at, s.world.clock(node).mono).then_some(found.answer)
}

/// tikv 8034: readers outside the driver must notice a transfer before any other node can act on it.
#[test]
fn readers_from_before_a_leader_transfer_return_no_values() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [to, _] = s.others(leader);
    s.expect(leader, "k", set("old"), Reply::Ok);
    let p = s.published(leader);
    let held = readers(&p);
    for r in &held {
        assert_eq!(finish(&s, leader, &p, r), Some(bulk("old")), "before the transfer");
    }
    // Both followers have all entries, so TimeoutNow leaves immediately.
    s.run(20);
    // Only the old leader's own step can close the cell.
    s.world.blocks.push(Block { from: None, to: Some(leader), kind: Some(KIND_RAFT) });
    s.world.transfer(leader, SHARD, to);
    s.wait(100, "the transfer", |w| w.leader(SHARD) == Some(to));
    for r in &held {
        assert_eq!(finish(&s, leader, &p, r), None);
    }
    assert!(p.begin(&get()).is_none());
    assert!(s.replica(leader).is_some_and(|r| r.leadership().leads), "it does not know yet that another leads");
    s.world.blocks.clear();
    s.expect(to, "k", set("new"), Reply::Ok);
    // The old leader's cell is open again, but not for earlier readers.
    s.run(150);
    s.transfer_leadership(leader);
    s.expect(leader, "k", set("newer"), Reply::Ok);
    assert!(p.begin(&get()).is_some());
    for r in &held {
        assert_eq!(finish(&s, leader, &p, r), None);
    }
}

/// tikv 9208: a new leader does not know yet which entries its predecessor committed.
#[test]
fn a_read_index_after_a_transfer_covers_all_acknowledged_writes() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [next, third] = s.others(leader);
    s.expect(leader, "k", set("old"), Reply::Ok);
    s.run(300);
    // The next leader gets the entry, but does not learn that it is committed.
    s.world.blocks.push(Block { from: Some(leader), to: Some(third), kind: Some(KIND_RAFT) });
    s.expect(leader, "k", set("new"), Reply::Ok);
    assert_eq!(
        s.replica(next).map(|r| r.group().raft().committed()),
        s.replica(third).map(|r| r.group().raft().committed())
    );
    s.world.transfer(leader, SHARD, next);
    s.wait(100, "the transfer", |w| w.leader(SHARD) == Some(next));
    // Its commit index is still from the previous term.
    s.world.blocks = vec![
        Block { from: None, to: Some(next), kind: Some(KIND_RAFT) },
        Block { from: None, to: Some(third), kind: Some(KIND_RAFT) },
    ];
    let term = s.replica(next).map_or(Term(0), |r| r.leadership().term);
    s.world.gossip_hint(third, ShardLeaderInfo { shard: SHARD, leader: next, term });
    s.run(10);
    s.world.trace.keep_all();
    let before = s.world.trace.events();
    let conn = s.world.connect();
    let ops = Command::Get.encode("k");
    let asked = s.world.submit_read(third, conn, "k", ops, ReadLevel::Bounded(Duration::from_secs(60)), PATIENCE);
    let asked = (conn, asked.expect("a placement"));
    s.run(200);
    let trace = s.world.trace.tail((s.world.trace.events() - before) as usize);
    assert!(trace.contains(&format!("{third:?} > {next:?} [{SHARD:?} #")) && trace.contains("ReadIndex]"), "{trace}");
    assert_eq!(s.answers.get(&asked), None, "no node knows an index");
    s.world.blocks.clear();
    assert_eq!(s.answer(asked, 3_000), Some(ClientResult::Reply(bulk("new"))));
}

/// tikv 12046: two nodes that each believe the other leads.
#[test]
fn a_read_index_request_is_not_forwarded() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [a, b] = s.others(leader);
    s.expect(a, "k", set("v"), Reply::Ok);
    s.world.conditions.gossip = None;
    s.world.kill(leader);
    // Prevents elections.
    s.world.blocks.push(Block { from: None, to: None, kind: Some(KIND_RAFT) });
    s.run(100);
    let lie = |leader| ShardLeaderInfo { shard: SHARD, leader, term: Term(50) };
    s.world.gossip_hint(a, lie(b));
    s.world.gossip_hint(b, lie(a));
    s.run(5);
    s.world.trace.keep_all();
    let before = s.world.trace.events();
    let conn = s.world.connect();
    let ops = Command::Get.encode("k");
    let level = ReadLevel::Bounded(Duration::from_secs(60));
    let asked = (conn, s.world.submit_read(a, conn, "k", ops, level, Duration::from_secs(1)).expect("a placement"));
    assert!(matches!(s.answer(asked, 1_500), Some(ClientResult::NotApplied(_))), "{:?}", s.answers.get(&asked));
    let trace = s.world.trace.tail((s.world.trace.events() - before) as usize);
    assert_eq!(trace.matches("ReadIndex]").count(), 1, "sent once, not forwarded\n{trace}");
    let reads = trace.matches(" Read]").count();
    assert!(reads <= 15, "{reads} attempts of the gateway\n{trace}");
}
