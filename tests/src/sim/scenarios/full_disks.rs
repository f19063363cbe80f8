//! Disks without room (`docs/design/full-disks.md`). Of the two shards, one has the key a, and the other one b.

use super::merge_mutants::finds;
use super::merges::filled;
use super::recovery::all_ready;
use super::*;
use crate::seeds::seeds;
use crema_core::mutant::Mutant;
use crema_shard::DiskRoom;

const FULL: &str = "-MISCONF";

fn cluster(seed: u64) -> Scenario {
    filled(Options { seed, durable: 1_000, checkpoint_log_bytes: 60_000, chunk_bytes: 4_096, ..Options::default() })
}

fn used_bytes(world: &World, node: NodeId) -> u64 {
    world.disk_state(node).unwrap().used_bytes
}

fn leave_free(s: &mut Scenario, nodes: &[NodeId], bytes: u64) {
    for node in nodes {
        let capacity = used_bytes(&s.world, *node) + bytes;
        s.world.conditions.disk_capacities.insert(*node, capacity);
    }
    s.run(500);
}

fn room(world: &World, node: NodeId) -> DiskRoom {
    world.host(node).unwrap().status().disk.map_or(DiskRoom::Enough, |disk| disk.room)
}

fn store(s: &mut Scenario, gateway: NodeId, key: u32) -> String {
    s.reply_to(gateway, &format!("set key{key} {}", "v".repeat(1_000)))
}

/// Frees the disks, and checks after an outage that all nodes have these replies.
#[track_caller]
fn expect_after_healing(s: &mut Scenario, line: &str, reply: &str) {
    s.world.conditions.disk_capacities.clear();
    s.wait(10_000, "all are ready", all_ready);
    s.run(1_000);
    assert_eq!(s.reply_to(NodeId(1), "mset c 1 d 2"), "+OK");
    s.world.ids().into_iter().for_each(|node| _ = s.world.kill(node));
    s.world.ids().into_iter().for_each(|node| s.world.start(node));
    s.wait(10_000, "all are ready again", all_ready);
    s.world.ids().into_iter().for_each(|node| assert_eq!(s.reply_to(node, line), reply));
}

#[test]
fn equal_disks_refuse_new_data_serve_reads_and_heal_by_deletions() {
    for seed in seeds(1..7) {
        let mut s = cluster(seed);
        let (all, gateway) = (s.world.ids(), NodeId(1 + seed % 3));
        leave_free(&mut s, &all, 150_000);
        let stored = (0..150).find(|key| store(&mut s, gateway, *key) != "+OK").unwrap();
        assert!(stored > 40, "seed {seed}: only {stored} keys fit");
        // A checkpoint can make room once more.
        leave_free(&mut s, &all, 25_000);
        for line in ["set new 1", "incr a", "mset a 5 b 6", "incr a; del b", "rpush list 1", "copy a d"] {
            let reply = s.reply_to(gateway, line);
            assert!(reply.contains("MISCONF"), "seed {seed}: {line}: {reply}");
        }
        assert_eq!(s.reply_to(gateway, "mget a b"), "*2 $1 1 $1 2");

        s.world.conditions.disk_capacities =
            all.iter().map(|node| (*node, used_bytes(&s.world, *node) + 60_000)).collect();
        (1..stored).for_each(|key| assert_eq!(s.reply_to(gateway, &format!("del key{key}")), ":1", "seed {seed}"));
        s.wait(10_000, "room", |w| all.iter().all(|node| !room(w, *node).is_full()));
        s.run(500);
        assert_eq!(s.reply_to(gateway, "incr a"), ":2", "seed {seed}");
        expect_after_healing(&mut s, "get a; strlen key0; exists key1 new", "*3 $1 2 :1000 :0");
    }
}

#[test]
fn a_full_node_gives_up_its_shards_and_only_lags() {
    finds(Mutant::FullFollowerGetsEntries, |seed| {
        let mut s = cluster(seed);
        let full = s.leader();
        leave_free(&mut s, &[full], 20_000);
        s.wait(3_000, "other leaders", |w| {
            w.shards().into_iter().all(|shard| w.leader(shard).is_some_and(|n| n != full))
        });
        (0..100).for_each(|key| assert_eq!(store(&mut s, full, key), "+OK"));
        assert_eq!(s.reply_to(full, "strlen key99"), ":1000");
        let has_reserve = room(&s.world, full) == DiskRoom::Reserve;
        expect_after_healing(&mut s, "strlen key99", ":1000");
        has_reserve
    });
}

#[test]
fn a_full_follower_helps_to_replace_a_lost_replica() {
    for seed in seeds(1..4) {
        let mut s = cluster(seed);
        let leader = s.leader();
        let [full, wiped] = s.others(leader);
        leave_free(&mut s, &[full], 25_000);
        s.run(2_000);
        s.world.kill(wiped);
        s.world.wipe(wiped);
        s.world.start(wiped);
        s.wait(20_000, "the replacement", |w| w.whole(wiped));
        assert_eq!(s.reply_to(leader, "incr a; incr b"), "*2 :2 :3", "seed {seed}");
    }
}

#[test]
fn a_script_adds_no_data_to_a_full_shard_of_other_nodes() {
    let mut s = filled(Options { nodes: 4, replication: 1, durable: 1_000, ..Options::default() });
    let [a, b] = ["a", "b"].map(|key| s.world.leader(s.world.shard_of(key).unwrap()).unwrap());
    assert_ne!(a, b);
    leave_free(&mut s, &[b], 20_000);
    assert!(s.reply_to(a, "eval redis.call('del','a')redis.call('incr','b') 1 a").starts_with(FULL));
    assert_eq!(s.reply_to(a, "incr a"), ":2");
}

#[test]
fn nodes_without_any_room_wait_and_serve_reads() {
    for seed in seeds(1..7) {
        let mut s = cluster(seed);
        let all = s.world.ids();
        leave_free(&mut s, &all, 0);
        // Longer than a node waits for a stuck disk.
        s.run(15_000);
        for node in all {
            assert!(s.reply_to(node, "del a").starts_with(FULL), "seed {seed}");
            assert_eq!(s.reply_to(node, "get a"), "$1 1", "seed {seed}");
        }
        expect_after_healing(&mut s, "mget a b", "*2 $1 1 $1 2");
    }
}

#[test]
fn the_reserve_takes_an_election() {
    for seed in seeds(1..7) {
        let mut s = cluster(seed);
        let (all, leader) = (s.world.ids(), s.leader());
        leave_free(&mut s, &all, 20_000);
        s.world.kill(leader);
        s.run(2_000);
        let [gateway, _] = s.others(leader);
        assert!(s.reply_to(gateway, "incr a").starts_with(FULL), "seed {seed}");
        assert_eq!(s.reply_to(gateway, "del a b"), ":2", "seed {seed}");
        s.world.start(leader);
        expect_after_healing(&mut s, "exists a b", ":0");
    }
}

#[test]
fn a_repeated_write_that_has_committed_is_not_refused() {
    finds(Mutant::RefusalSkipsLog, |seed| {
        let mut s = cluster(seed);
        let (all, leader) = (s.world.ids(), s.leader());
        let [gateway, _] = s.others(leader);
        assert_eq!(s.reply_to(gateway, "incr b"), ":3");
        s.world.cut_one_way(leader, gateway);
        let sent = s.begin(gateway, "incr b");
        s.run(50);
        leave_free(&mut s, &all, 20_000);
        s.world.heal_cuts();
        s.world.reset(gateway, leader);
        let reply = s.text_of(sent);
        assert_eq!(s.reply_to(gateway, "get b"), "$1 4");
        reply == ":4"
    });
}

#[test]
fn a_whole_snapshot_that_is_never_installed_frees_its_room() {
    for seed in seeds(1..4) {
        let options = Options { seed, durable: 1_000, max_log_bytes: 8_000, chunk_bytes: 4_096, ..Options::default() };
        let mut s = Scenario::with_options(options, |_| {});
        let leader = s.leader();
        let [behind, other] = s.others(leader);
        s.world.isolate(behind);
        (0..40).for_each(|key| assert_eq!(store(&mut s, leader, key), "+OK"));
        leave_free(&mut s, &[behind], 60_000);
        s.world.heal_cuts();
        let unnamed = |w: &World| w.disk_state(behind).unwrap().unnamed_files;
        s.wait(10_000, "the whole snapshot", |w| unnamed(w) > 0 && used_bytes(w, behind) > 40_000);
        s.world.isolate(behind);
        s.run(1_000);
        assert!(unnamed(&s.world) > 0 && room(&s.world, behind).is_full(), "seed {seed}");
        s.wait(8_000, "room", |w| unnamed(w) == 0 && !room(w, behind).is_full());
        s.world.heal_cuts();
        assert_eq!(s.reply_to(other, "strlen key39"), ":1000");
        expect_after_healing(&mut s, "strlen key39", ":1000");
    }
}
