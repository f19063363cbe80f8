//! Nodes that still run, but have a broken link or a stuck disk.

use super::pubsub::{MISSED, publish, received, subscribe};
use super::*;
use crate::sim::world::S;
use crema_shard::view::Outage;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

fn cluster(options: Options) -> Scenario {
    let mut s = Scenario::with_shards(Options { shards: 6, ..options }, |_| {});
    // Until the leaders are spread.
    s.run(3_500);
    s
}

/// Writes to every shard through each of `nodes` at once.
fn start_writes(s: &mut Scenario, nodes: &[NodeId]) -> Vec<(ConnId, Token)> {
    let mut asked = Vec::new();
    for node in nodes {
        for shard in s.world.shards() {
            let (conn, key) = (s.world.connect(), s.world.key_of(shard, "k"));
            asked.push(s.ask(*node, conn, &key, &set("v"), PATIENCE));
        }
    }
    asked
}

/// All writes must succeed in time.
#[track_caller]
fn write_everywhere(s: &mut Scenario, nodes: &[NodeId], within_ms: u64) {
    let asked = start_writes(s, nodes);
    s.run(within_ms);
    for asked in asked {
        assert_eq!(s.answer(asked, 0), Some(ClientResult::Reply(Reply::Ok)), "{}", s.world.trace.tail(60));
    }
}

fn relay(world: &World, from: NodeId, to: NodeId) -> Option<NodeId> {
    world.host(from)?.view().nodes.get(&to)?.relay
}

fn is_ready(world: &World, node: NodeId) -> bool {
    world.host(node).is_some_and(|host| host.view().not_ready.is_none())
}

fn led_by(world: &World, node: NodeId) -> usize {
    world.shards().into_iter().filter(|shard| world.leader(*shard) == Some(node)).count()
}

fn elections(world: &World) -> u64 {
    world.alive().into_iter().filter_map(|node| Some(world.host(node)?.replicas().counts().elections)).sum()
}

#[test]
fn commands_pass_a_broken_link_within_three_seconds_and_return_after_the_repair() {
    for seed in 1..=12 {
        // With one replica, no other node could take a leadership.
        let (nodes, replication) = [(3, 3), (3, 1), (5, 3)][seed as usize % 3];
        let mut s = cluster(Options { seed, nodes, replication, ..Options::default() });
        let all = s.world.ids();
        s.world.cut_one_way(ONE, TWO);
        if seed % 2 == 0 {
            s.world.cut_one_way(TWO, ONE);
        }
        write_everywhere(&mut s, &all, 3_000);
        // The connections break meanwhile.
        (0..50).for_each(|_| write_everywhere(&mut s, &all, 100));
        assert_eq!([relay(&s.world, ONE, TWO), relay(&s.world, TWO, ONE)], [Some(THREE); 2]);
        assert!(all.iter().all(|node| is_ready(&s.world, *node)));
        assert_eq!(s.world.host(THREE).unwrap().view().is_only_relay, nodes == 3);
        s.world.heal_cuts();
        (0..40).for_each(|_| write_everywhere(&mut s, &all, 100));
        assert_eq!([relay(&s.world, ONE, TWO), relay(&s.world, TWO, ONE)], [None; 2]);
    }
}

#[test]
fn messages_pass_a_broken_link_and_keep_their_order_when_the_path_changes() {
    let mut s = cluster(Options::default());
    let (subscriber, publisher) = (subscribe(&mut s, TWO, "news"), s.world.connect());
    s.world.cut(ONE, TWO);
    s.run(1_500);
    s.world.conditions.lags.insert((THREE, TWO), 100 * MS);
    s.world.heal_cuts();
    for number in 0..400 {
        publish(&mut s, ONE, publisher, &number.to_string());
        s.run(10);
    }
    assert_eq!(relay(&s.world, ONE, TWO), None);
    let got = received(&mut s, subscriber);
    let numbers: Vec<u32> = got.iter().filter(|text| *text != MISSED).map(|text| text.parse().unwrap()).collect();
    assert!(numbers.is_sorted() && numbers.len() > 380, "{numbers:?}");
    // The subscriber learns of the first gap.
    let before_gap = got.iter().take_while(|text| *text != MISSED).count();
    assert!(before_gap >= 100 && numbers[..before_gap] == Vec::from_iter(0..before_gap as u32), "{got:?}");
}

#[test]
fn a_node_that_lost_its_data_is_filled_through_a_relay() {
    let mut s = cluster(Options::default());
    write_everywhere(&mut s, &[ONE], 100);
    s.world.cut(ONE, TWO);
    s.run(5_000);
    for node in [ONE, TWO] {
        s.world.kill(node);
        s.world.start(node);
        s.wait(15_000, "its replicas vote", |world| is_ready(world, node));
        write_everywhere(&mut s, &[ONE, TWO, THREE], 3_000);
    }
}

#[test]
fn another_relay_takes_over() {
    let mut s = cluster(Options { nodes: 5, durable: 1_000, ..Options::default() });
    s.world.cut(ONE, TWO);
    s.run(5_000);
    s.world.isolate(THREE);
    write_everywhere(&mut s, &[ONE, TWO], 3_000);
    assert_eq!(relay(&s.world, ONE, TWO), Some(NodeId(4)));
}

#[test]
fn nodes_relay_nothing_before_the_cluster_version_allows_it() {
    let mut s = cluster(Options { knows_version: 8, ..Options::default() });
    s.world.cut(ONE, TWO);
    s.run(2_000);
    assert!(!s.world.host(ONE).unwrap().view().nodes[&TWO].live);
}

#[test]
fn only_an_isolated_node_reports_an_outage() {
    for replication in [1, 3] {
        let mut s = cluster(Options { replication, ..Options::default() });
        let outage = |world: &World, node| world.host(node).unwrap().view().outage();
        s.world.isolate(ONE);
        s.wait(5_000, "the outage", |world| outage(world, ONE) == Some(Outage::NoMajority));
        s.run(3_000);
        assert_eq!([outage(&s.world, TWO), outage(&s.world, THREE)], [None; 2]);
        s.world.heal_cuts();
        s.wait(3_000, "its end", |world| outage(world, ONE).is_none());
    }
}

#[test]
fn a_node_with_a_stuck_disk_hands_over_and_ends_after_ten_seconds() {
    for seed in 1..=6 {
        let mut s = cluster(Options { seed, durable: 1_000, ..Options::default() });
        assert!(led_by(&s.world, ONE) > 0);
        s.world.conditions.stuck_disks.insert(ONE, s.world.now() + 60 * S);
        write_everywhere(&mut s, &[ONE, TWO, THREE], 1_500);
        assert!(!is_ready(&s.world, ONE) && is_ready(&s.world, TWO));
        for _ in 0..80 {
            write_everywhere(&mut s, &[ONE, TWO, THREE], 100);
            assert_eq!(led_by(&s.world, ONE), 0);
        }
        s.wait(2_000, "its end", |world| world.host(ONE).is_none());
    }
}

#[test]
fn a_leader_hands_over_if_its_disk_stops_right_after_its_election() {
    let mut s = cluster(Options { durable: 1_000, ..Options::default() });
    let [next, other] = s.others(s.leader());
    s.world.conditions.persist = Some((5 * MS, 5 * MS));
    s.world.conditions.lags.extend([((s.leader(), next), 50 * MS), ((other, next), 50 * MS)]);
    s.world.transfer(s.leader(), SHARD, next);
    let term = replica(&s.world, other).unwrap().leadership().term;
    // It has stored its vote, and has not won yet.
    s.wait(1_000, "its campaign", |world| replica(world, other).unwrap().leadership().term > term);
    s.world.conditions.stuck_disks.insert(next, s.world.now() + 60 * S);
    s.wait(1_000, "its election", |world| world.leader(SHARD) == Some(next));
    write_everywhere(&mut s, &[other], 2_000);
}

#[test]
fn a_repaired_disk_gets_its_leaderships_back() {
    let mut s = cluster(Options { durable: 1_000, ..Options::default() });
    let before = led_by(&s.world, ONE);
    s.world.conditions.stuck_disks.insert(ONE, s.world.now() + 3 * S);
    write_everywhere(&mut s, &[TWO], 1_500);
    assert_eq!(led_by(&s.world, ONE), 0);
    s.wait(15_000, "the balance", |world| led_by(world, ONE) == before);
}

#[test]
fn equally_slow_disks_keep_their_leaders() {
    for (seed, fastest, slowest) in [(1, 600, 600), (2, 1_500, 1_500), (3, 700, 2_000)] {
        let mut s = cluster(Options { seed, durable: 1_000, ..Options::default() });
        // Nodes that start at different times also forget slow writes at different times.
        for node in [ONE, TWO] {
            s.world.kill(node);
            s.world.start(node);
            s.run(6_700);
        }
        let before = elections(&s.world);
        s.world.conditions.persist = Some((fastest * MS, slowest * MS));
        // Disks also rest, for longer than nodes remember.
        for pause in [0, 0, 0, 4_000, 0, 12_000, 0, 7_000, 0] {
            start_writes(&mut s, &[ONE, TWO]);
            s.run(3_000 + pause);
        }
        assert_eq!(elections(&s.world), before, "{fastest} to {slowest} ms");
        assert!(s.answers.values().any(|answer| *answer == ClientResult::Reply(Reply::Ok)));
    }
}

#[test]
fn a_pause_of_the_process_is_no_stuck_disk() {
    let mut s = cluster(Options { durable: 1_000, ..Options::default() });
    s.world.conditions.stuck_disks.insert(ONE, s.world.now() + 20_500 * MS);
    let conn = s.world.connect();
    s.ask(TWO, conn, "k", &set("v"), PATIENCE);
    s.run(200);
    s.world.pause(ONE);
    s.run(20_000);
    s.world.resume(ONE);
    s.run(5_000);
    assert!(is_ready(&s.world, ONE));
}
