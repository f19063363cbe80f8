//! One shard splits in the middle. Then b and c are in shard 0, and d and a in shard 1.

use super::recovery::{all_ready, recovered, says_lost};
use super::*;
use crate::sim::scripts::run_job;
use crema_core::Slot;
use crema_shard::shape::Change;

const CHILD: ShardId = ShardId(1);
const MIDDLE: Slot = Slot(8_192);

fn filled(options: Options) -> Scenario {
    let mut s = Scenario::with_options(options, |world| world.worker = run_job);
    assert_eq!(s.reply_to(s.leader(), "mset a 1 b 2"), "+OK");
    s
}

fn has_child(world: &World, node: NodeId) -> bool {
    world.host(node).is_some_and(|host| host.view().shards.len() == 2)
}

impl Scenario {
    fn split(&mut self) {
        self.world.reshape(self.leader(), Change::Split(SHARD, MIDDLE));
        self.wait(5_000, "the split ends", |w| has_child(w, w.leader(SHARD).unwrap()) && w.leader(CHILD).is_some());
    }
}

#[test]
fn requests_that_meet_a_split_keep_their_replies_and_wait_only_briefly() {
    let requests = [
        ("incr a", ":2"),
        ("dbsize", ":2"),
        ("mget b nothing{a}", "*2 $1 2 $-1"),
        ("mset a 5 b 6", "+OK"),
        ("rename b d", "+OK"),
        ("incr a; incr b", "*2 :2 :3"),
        ("keys a", "*1 $1 a"),
        ("flushall", "+OK"),
    ];
    for (step, (line, reply)) in (0..).zip(requests.into_iter().cycle().take(160)) {
        let mut s = filled(Options { seed: step, ..Options::default() });
        let node = s.others(s.leader())[0];
        s.world.reshape(s.leader(), Change::Split(SHARD, MIDDLE));
        s.world.conditions.has_quick_jobs = true;
        s.world.run_for(Duration::from_micros(step * 50));
        let (began, sent) = (s.world.now(), s.begin(node, line));
        s.wait(1_000, "a reply", |w| w.unanswered() == 0);
        let took = (s.world.now() - began) / MS;
        assert_eq!(s.text_of(sent), reply, "{line}, step {step}");
        assert!(took < 50, "{line}, step {step}: {took} ms\n{}", s.world.trace.tail(150));
        s.wait(1_000, "the split ends", |w| has_child(w, node));
        let keys = if line == "flushall" { ":0" } else { ":2" };
        assert_eq!(s.reply_to(node, "dbsize"), keys, "{line}, step {step}");
    }
}

#[test]
fn the_child_has_a_leader_at_once_even_if_the_table_or_a_tick_comes_before_its_birth() {
    for seed in 0..200 {
        let mut s = filled(Options { seed, ..Options::default() });
        (s.world.conditions.spikes, s.world.conditions.spike) = (300, 10 * MS);
        s.world.run_for(Duration::from_micros(seed * 250));
        s.world.reshape(s.leader(), Change::Split(SHARD, MIDDLE));
        s.wait(200, "the child has a leader", |w| w.leader(CHILD).is_some());
    }
}

#[test]
fn waiters_keep_their_order_and_those_on_both_sides_go_on() {
    let mut s = filled(Options::default());
    let [one, two] = s.others(s.leader());
    let waits = [(one, "blpop d 0"), (two, "blpop d 0"), (one, "blpop c l{a} 0"), (two, "blpop c{b} x{a} 1")];
    let [first, second, spread, timed] = waits.map(|(node, line)| {
        let sent = s.begin(node, line);
        s.run(50);
        sent
    });
    s.split();
    s.run(100);
    assert_eq!(s.reply_to(one, "rpush d x y z"), ":3");
    assert_eq!(s.reply_to(two, "rpush l{a} w"), ":1");
    let texts = [first, second, spread, timed].map(|sent| s.text_of(sent));
    assert_eq!(texts, ["*2 $1 d $1 x", "*2 $1 d $1 y", "*2 $4 l{a} $1 w", "*-1"]);
    // An element whose delivery is not confirmed would return with the end of its lease.
    s.run(8_000);
    assert_eq!(s.reply_to(one, "lrange d 0 -1; llen l{a}"), "*2 *1 $1 z :0");
}

#[test]
fn an_element_that_was_popped_before_a_split_goes_back_to_the_child() {
    let mut s = filled(Options::default());
    let node = s.leader();
    s.reply_to(node, "rpush d x");
    let (_, id, _) = s.begin(node, "blpop c d 0");
    assert!(replied(&s.answer(id, 1_000)));
    s.split();
    s.world.close(node, id.0);
    s.run(200);
    assert_eq!(s.reply_to(node, "lrange d 0 -1"), "*1 $1 x");
}

#[test]
fn all_nodes_can_lose_their_power_at_any_moment_of_a_split() {
    for step in 0..60 {
        let mut s = filled(Options { durable: 1_000, seed: step, ..Options::default() });
        s.world.reshape(s.leader(), Change::Split(SHARD, MIDDLE));
        s.world.run_for(Duration::from_micros(step * step * 100));
        let is_written = step % 2 == 0 && s.reply_to(s.leader(), "incr a") == ":2";
        s.world.ids().into_iter().for_each(|node| drop(s.world.kill(node)));
        // Any majority suffices.
        let nodes = s.others(NodeId(1 + step % 3));
        nodes.into_iter().for_each(|node| s.world.start(node));
        s.run(4_000);
        assert_eq!(
            s.reply_to(nodes[0], "incr a; incr b"),
            format!("*2 :{} :3", 2 + u8::from(is_written)),
            "step {step}"
        );
    }
}

#[test]
fn a_replica_that_passes_the_split_by_snapshot_votes_for_the_child() {
    let mut s = filled(Options { durable: 1_000, max_log_bytes: 4_000, ..Options::default() });
    let (leader, [late, lost]) = (s.leader(), s.others(s.leader()));
    drop(s.world.kill(late));
    s.run(2_000);
    s.split();
    (0..300).for_each(|i| s.expect(leader, "b", set(&format!("{i:0100}")), Reply::Ok));
    s.run(1_000);
    drop(s.world.kill(lost));
    s.world.start(late);
    s.run(8_000);
    assert_eq!(s.reply_to(late, "incr a"), ":2");
}

#[test]
fn a_recovery_keeps_the_keys_of_both_halves_whatever_the_survivor_knows() {
    for (step, durable) in (0..24).flat_map(|step| [(step, 0), (step, 1_000)]) {
        let mut s = filled(Options { seed: step, durable, ..Options::default() });
        let survivor = NodeId(1 + step % 3);
        s.run(300);
        s.world.reshape(s.leader(), Change::Split(SHARD, MIDDLE));
        s.world.run_for(Duration::from_micros(step * 300));
        for node in s.others(survivor) {
            drop(s.world.kill(node));
            if s.world.durable(node) {
                s.world.wipe(node);
            }
            s.world.start(node);
        }
        // The table may get the child only after the recovery of its parent.
        let is_lost = |w: &World| w.shards().into_iter().any(|shard| says_lost(w, survivor, shard));
        let is_whole = |w: &World| all_ready(w) && w.host(survivor).is_some_and(|host| host.moves_open() == 0);
        for _ in 0..2 {
            s.run(2_000);
            s.wait(20_000, "lost or whole", |w| is_lost(w) || is_whole(w));
            if is_lost(&s.world) {
                recovered(&mut s, survivor, &[]);
            }
        }
        s.wait(20_000, "whole", is_whole);
        assert_eq!(s.reply_to(survivor, "incr a; incr b"), "*2 :2 :3", "step {step}");
    }
}
