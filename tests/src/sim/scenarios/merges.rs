//! Two shards merge. Before that, b and c are in shard 0, and d and a in shard 1.

use super::recovery::{all_ready, recovered, says_lost};
use super::*;
use crate::sim::scripts::run_job;
use crema_shard::replica::WriteGate;
use crema_shard::shape::{Change, Goal, Objection, Reason};
use std::collections::BTreeSet;

pub(super) const RIGHT: ShardId = ShardId(1);
pub(super) const MERGE: Change = Change::Merge(SHARD, RIGHT);

pub(super) fn filled(options: Options) -> Scenario {
    let mut s = Scenario::with_shards(Options { shards: 2, ..options }, |world| world.worker = run_job);
    assert_eq!(s.reply_to(s.leader(), "mset a 1 b 2"), "+OK");
    s
}

pub(super) fn has_shards(world: &World, count: usize) -> bool {
    world.alive().into_iter().all(|node| world.host(node).is_some_and(|host| host.view().shards.len() == count))
}

fn is_paused(world: &World) -> bool {
    let pauses = |gate: WriteGate| gate.pauses_all() && !matches!(gate, WriteGate::Transfer | WriteGate::JobRunning);
    world.alive().into_iter().any(|node| replica(world, node).and_then(Replica::write_gate).is_some_and(pauses))
}

impl Scenario {
    pub(super) fn merge(&mut self) {
        self.world.reshape(self.leader(), MERGE);
        self.wait(5_000, "the merge ends", |w| has_shards(w, 1));
    }

    /// Returns so long after both shards have paused.
    pub(super) fn begin_merge(&mut self, micros: u64) {
        self.run(100);
        self.world.reshape(self.leader(), MERGE);
        self.wait(5_000, "the shards pause", is_paused);
        self.world.run_for(Duration::from_micros(micros));
    }
}

#[test]
fn requests_that_meet_a_merge_keep_their_replies_and_wait_only_briefly() {
    let requests = [
        ("incr a", ":2"),
        ("dbsize", ":2"),
        ("mget b a", "*2 $1 2 $1 1"),
        ("mset a 5 b 6", "+OK"),
        ("rename b d", "+OK"),
        ("incr a; incr b", "*2 :2 :3"),
        ("keys a", "*1 $1 a"),
        ("flushall", "+OK"),
    ];
    for (step, (line, reply)) in (0..).zip(requests.into_iter().cycle().take(160)) {
        let mut s = filled(Options { seed: step, ..Options::default() });
        let node = NodeId(1 + step % 3);
        s.world.conditions.has_quick_jobs = true;
        s.begin_merge(step * 40);
        let (began, sent) = (s.world.now(), s.begin(node, line));
        s.wait(1_000, "a reply", |w| w.unanswered() == 0);
        let took = (s.world.now() - began) / MS;
        assert_eq!(s.text_of(sent), reply, "{line}, step {step}");
        assert!(took < 50, "{line}, step {step}: {took} ms\n{}", s.world.trace.tail(150));
        s.wait(1_000, "the merge ends", |w| has_shards(w, 1));
        let keys = if line == "flushall" { ":0" } else { ":2" };
        assert_eq!(s.reply_to(node, "dbsize"), keys, "{line}, step {step}");
    }
}

#[test]
fn waiters_of_both_shards_go_on_in_their_order() {
    let mut s = filled(Options::default());
    let [one, two] = s.others(s.leader());
    let waits = [(one, "blpop d 0"), (two, "blpop d 0"), (one, "blpop c l{a} 0"), (two, "blpop x{a} 2")];
    let [first, second, spread, timed] = waits.map(|(node, line)| {
        let sent = s.begin(node, line);
        s.run(50);
        sent
    });
    s.merge();
    s.run(100);
    assert_eq!(s.reply_to(one, "rpush d x y z"), ":3");
    assert_eq!(s.reply_to(two, "rpush l{a} w"), ":1");
    let texts = [first, second, spread, timed].map(|sent| s.text_of(sent));
    assert_eq!(texts, ["*2 $1 d $1 x", "*2 $1 d $1 y", "*2 $4 l{a} $1 w", "*-1"]);
    s.run(8_000);
    assert_eq!(s.reply_to(one, "lrange d 0 -1; llen l{a}"), "*2 *1 $1 z :0");
}

#[test]
fn an_element_that_was_popped_before_a_merge_goes_back_to_the_merge_target() {
    let mut s = filled(Options::default());
    let node = s.leader();
    s.reply_to(node, "rpush d x");
    let (_, id, _) = s.begin(node, "blpop d 0");
    assert!(replied(&s.answer(id, 1_000)));
    s.merge();
    s.world.close(node, id.0);
    s.run(200);
    assert_eq!(s.reply_to(node, "lrange d 0 -1"), "*1 $1 x");
}

#[test]
fn all_nodes_can_lose_their_power_at_any_moment_of_a_merge() {
    for step in 0..60 {
        let mut s = filled(Options { durable: 1_000, seed: step, ..Options::default() });
        s.begin_merge(step * step * 30);
        let is_written = step % 2 == 0 && s.reply_to(s.leader(), "incr a") == ":2";
        s.world.ids().into_iter().for_each(|node| drop(s.world.kill(node)));
        // Any majority suffices.
        let nodes = s.others(NodeId(1 + step % 3));
        nodes.into_iter().for_each(|node| s.world.start(node));
        s.run(4_000);
        let expected = format!("*2 :{} :3", 2 + u8::from(is_written));
        assert_eq!(s.reply_to(nodes[0], "incr a; incr b"), expected, "step {step}");
    }
}

#[test]
fn any_node_can_die_at_any_moment_of_a_merge() {
    for step in 0..90 {
        let mut s = filled(Options { seed: step, ..Options::default() });
        s.begin_merge(step * 50);
        let victim = NodeId(1 + step % 3);
        let [node, _] = s.others(victim);
        drop(s.world.kill(victim));
        assert_eq!(s.reply_to(node, "incr a; incr b"), "*2 :2 :3", "step {step}");
        s.world.start(victim);
        s.wait(20_000, "the merge ends", |w| has_shards(w, 1) && all_ready(w));
        assert_eq!(s.reply_to(victim, "incr a; incr b"), "*2 :3 :4", "step {step}");
    }
}

#[test]
fn a_merge_that_lacks_a_node_is_cancelled_and_then_refused() {
    let mut s = filled(Options::default());
    let (node, [_, away]) = (s.leader(), s.others(s.leader()));
    s.world.pause(away);
    s.world.reshape(node, MERGE);
    let is_open = |w: &World| w.host(node).unwrap().view().shape.merge.is_some();
    s.wait(3_000, "the intent", is_open);
    drop(s.world.kill(away));
    s.wait(30_000, "the end of the intent", |w| !is_open(w));
    assert_eq!(s.world.host(node).unwrap().objection_to(MERGE, s.world.clock(node)), Some(Objection::Down(away)));
    assert_eq!(s.reply_to(node, "incr a; incr b"), "*2 :2 :3");
}

#[test]
fn a_recovery_keeps_the_keys_of_both_shards_whatever_the_survivor_knows() {
    for (step, durable) in (0..24).flat_map(|step| [(step, 0), (step, 1_000)]) {
        let mut s = filled(Options { seed: step, durable, ..Options::default() });
        let survivor = NodeId(1 + step % 3);
        s.run(300);
        s.begin_merge(step * step * 30);
        for node in s.others(survivor) {
            drop(s.world.kill(node));
            if s.world.durable(node) {
                s.world.wipe(node);
            }
            s.world.start(node);
        }
        let is_lost = |w: &World| w.shards().into_iter().any(|shard| says_lost(w, survivor, shard));
        let is_whole = |w: &World| all_ready(w) && w.host(survivor).is_some_and(|host| host.moves_open() == 0);
        s.run(2_000);
        s.wait(20_000, "lost or whole", |w| is_lost(w) || is_whole(w));
        if is_lost(&s.world) {
            recovered(&mut s, survivor, &[]);
        }
        s.wait(20_000, &format!("whole, step {step}, {durable}"), is_whole);
        assert_eq!(s.reply_to(survivor, "incr a; incr b"), "*2 :2 :3", "step {step}, {durable}");
    }
}

#[test]
fn five_nodes_go_from_4_to_16_to_3_shards() {
    for durable in [0, 1_000] {
        let mut s = Scenario::with_shards(Options { nodes: 5, shards: 4, durable, ..Options::default() }, |_| {});
        let keys = Vec::from_iter((0..40).map(|i| format!("key{i}")));
        keys.iter().for_each(|key| s.expect(NodeId(1), key, set(key), Reply::Ok));
        for count in [16, 3] {
            s.world.reshape(NodeId(2), Change::Aim(Goal::Count(count)));
            let is_there = |w: &World| w.newest_view().is_some_and(|view| view.has_even_shards(count));
            let is_done = |w: &World| is_there(w) && w.host(NodeId(1)).unwrap().moves_open() == 0;
            assert!(
                s.world.run_until(Duration::from_secs(60), is_done),
                "{:?}",
                s.world.host(NodeId(1)).unwrap().meta_state()
            );
            keys.iter().for_each(|key| s.expect(NodeId(5), key, Command::Get, bulk(key)));
        }
    }
}

#[test]
fn the_rules_give_each_new_node_a_shard_to_lead() {
    let mut s = Scenario::with_shards(Options { shards: 3, spares: 3, has_rules: true, ..Options::default() }, |_| {});
    let all = Vec::from_iter((1..=6).map(NodeId));
    s.world.change_voters(NodeId(1), &all[3..], true);
    let leaders = |w: &World| BTreeSet::from_iter(w.shards().into_iter().filter_map(|id| w.leader(id)));
    s.wait(60_000, "six leaders", |w| has_shards(w, 6) && leaders(w).len() == 6);
    assert_eq!(s.world.newest_view().unwrap().shape.reason, Reason::Nodes);
}

/// Nodes with room for about 480 of these keys.
fn with_keys(options: Options, keys: u32) -> Scenario {
    let memory = crema_shard::MemoryOptions { max_memory: 690_000, eviction: None };
    let mut s = Scenario::with_shards(Options { memory, chunk_bytes: 16_384, ..options }, |_| {});
    (0..keys).for_each(|i| s.expect(NodeId(1), &format!("key{i}"), set(&"v".repeat(1_000)), Reply::Ok));
    s.run(1_500);
    s
}

#[test]
fn a_number_of_shards_that_does_not_fit_is_refused() {
    let s = with_keys(Options { nodes: 6, shards: 6, ..Options::default() }, 600);
    let (host, now) = (s.world.host(NodeId(2)).unwrap(), s.world.clock(NodeId(2)));
    let objections = [1, 2].map(|count| host.objection_to(Change::Aim(Goal::Count(count)), now));
    assert_eq!(objections, [Some(Objection::Full(NodeId(1))), None]);
}

#[test]
fn a_full_cluster_makes_equal_ranges_before_it_moves_data_to_new_nodes() {
    for spares in [1, 2] {
        let mut s = with_keys(Options { shards: 3, spares, has_rules: true, ..Options::default() }, 430);
        s.world.change_voters(NodeId(1), &Vec::from_iter((4..4 + spares).map(NodeId)), true);
        let keys_on = |w: &World, node| -> u64 {
            w.host(node).unwrap().status().shards.iter().flat_map(|shard| &shard.own).map(|own| own.keys).sum()
        };
        s.wait(60_000, "the first move", |w| keys_on(w, NodeId(4)) > 0);
        let view = s.world.newest_view().unwrap();
        let is_for_size = |id| view.lineage.origin(id).is_some_and(|origin| origin.reason == Reason::Size);
        let starts = view.shards.iter().filter(|shard| !is_for_size(shard.id)).map(|shard| shard.range.start);
        let equal = crema_shard::cluster::placement::arcs(3 + spares as u32).into_iter().map(|range| range.start);
        assert_eq!(BTreeSet::from_iter(starts), BTreeSet::from_iter(equal));
        s.run(20_000);
        let shards = s.world.newest_view().unwrap().shards.len();
        assert!(has_shards(&s.world, shards) && s.world.host(NodeId(1)).unwrap().moves_open() == 0);
        let most = s.world.ids().into_iter().map(|node| keys_on(&s.world, node)).max().unwrap();
        assert!(most * (3 + spares) * 10 <= 430 * 3 * 12, "{most} keys on a node, in {shards} shards");
    }
}

#[test]
fn the_rules_begin_no_merge_while_a_disk_is_slow() {
    let mut s = Scenario::with_shards(Options { shards: 6, ..Options::default() }, |_| {});
    (s.world.conditions.persist_at, s.world.conditions.persist) = (Some(NodeId(3)), Some((400 * MS, 450 * MS)));
    for second in 0..30 {
        if second == 10 {
            s.world.reshape(NodeId(1), Change::Aim(Goal::Rules));
        }
        s.expect(NodeId(1), "k", set("v"), Reply::Ok);
        s.run(1_000);
        assert!(has_shards(&s.world, 6) && s.world.newest_view().unwrap().shape.merge.is_none());
    }
    s.world.conditions.persist = None;
    s.wait(30_000, "a shard for each node", |w| has_shards(w, 3));
}

#[test]
fn the_rules_merge_down_when_most_requests_are_cross_shard() {
    let options = Options { shards: 3, has_rules: true, ..Options::default() };
    let mut s = Scenario::with_shards(options, |world| world.worker = run_job);
    let (began, mut count) = (s.world.now(), 0);
    while !has_shards(&s.world, 1) {
        count += 1;
        assert_eq!(s.reply_to(NodeId(1 + count % 3), "incr a; incr b"), format!("*2 :{count} :{count}"));
        assert!(s.world.now() - began < 120_000 * MS, "{:?}", s.world.newest_view().unwrap().shape);
    }
    assert_eq!(s.world.newest_view().unwrap().shape.reason, Reason::CrossShard);
}

#[test]
fn an_operator_cancels_a_merge() {
    let mut s = filled(Options::default());
    let (node, [_, away]) = (s.leader(), s.others(s.leader()));
    s.world.isolate(away);
    s.reply_to(node, "incr a");
    s.world.reshape(node, MERGE);
    let is_open = |w: &World| w.host(node).unwrap().view().shape.merge.is_some();
    s.wait(3_000, "the intent", is_open);
    s.world.reshape(node, Change::Aim(Goal::Stay));
    s.wait(1_000, "the end of the intent", |w| !is_open(w));
    s.world.heal_cuts();
    s.run(5_000);
    assert!(has_shards(&s.world, 2));
    assert_eq!(s.reply_to(away, "incr a; incr b"), "*2 :3 :3");
}

#[test]
fn a_chain_of_merges_costs_no_replica_its_state_although_checkpoints_are_slow() {
    for seed in 0..12 {
        let mut s = filled(Options { durable: 1_000, seed, ..Options::default() });
        s.world.conditions.slow_checkpoints = Some((NodeId(1 + seed % 3), 3_000 * MS));
        let lacks_state = |w: &World| {
            w.ids().into_iter().any(|node| replica(w, node).is_some_and(|r| r.group().state().lacks_state()))
        };
        for count in [4, 1] {
            s.world.reshape(s.leader(), Change::Aim(Goal::Count(count)));
            s.wait(60_000, "the count", |w| has_shards(w, count as usize) || lacks_state(w));
        }
        assert!(!s.world.run_until(Duration::from_secs(10), lacks_state), "seed {seed}");
        assert_eq!(s.reply_to(s.leader(), "incr a; incr b"), "*2 :2 :3");
    }
}
