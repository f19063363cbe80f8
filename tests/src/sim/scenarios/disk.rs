//! Nodes with logs on disk: the data and votes that a restart must keep.

use super::{SHARD, Scenario, bulk, replica, set};
use crate::sim::model::Command;
use crate::sim::world::{DiskError, MS, Options, World};
use crema_core::{NodeId, Reply, ShardId};
use crema_shard::ClientResult;

fn durable() -> Scenario {
    let options = Options { durable: 1_000, checkpoint_log_bytes: 3_000, chunk_bytes: 100, ..Options::default() };
    Scenario::with_options(options, |_| {})
}

fn fill(s: &mut Scenario, keys: std::ops::Range<u32>) {
    for i in keys {
        let gateway = s.world.ids()[i as usize % 3];
        s.expect(gateway, &format!("key{i}"), set(&format!("value {i}")), Reply::Ok);
    }
}

fn outage(s: &mut Scenario) {
    for node in s.world.ids() {
        s.world.kill(node);
    }
    s.run(500);
    for node in s.world.ids() {
        s.world.start(node);
    }
    s.wait(10_000, "all whole", |w| w.ids().into_iter().all(|n| w.whole(n)) && w.leader(SHARD).is_some());
}

fn equal(w: &World) -> bool {
    let states: Vec<_> =
        w.ids().iter().filter_map(|n| replica(w, *n)).map(|r| (r.applied(), r.group().state().digest())).collect();
    states.len() == 3 && states.windows(2).all(|p| p[0] == p[1])
}

#[test]
fn an_outage_of_all_nodes_loses_no_acknowledged_write() {
    let mut s = durable();
    for round in 0..4 {
        fill(&mut s, round * 50..round * 50 + 50);
        outage(&mut s);
        for i in 0..(round + 1) * 50 {
            let gateway = s.world.ids()[i as usize % 3];
            s.expect(gateway, &format!("key{i}"), Command::Get, bulk(&format!("value {i}")));
        }
        s.wait(3_000, "equal states", equal);
    }
}

#[test]
fn a_restart_keeps_only_the_end_of_a_long_log_in_memory() {
    let options = Options { durable: 1_000, checkpoint_log_bytes: 1 << 30, max_log_bytes: 8_000, ..Options::default() };
    let mut s = Scenario::with_options(options, |_| {});
    fill(&mut s, 0..300);
    let [node, _] = s.others(s.leader());
    s.world.kill(node);
    s.world.start(node);
    let restarted = s.replica(node).expect("it has started");
    let (applied, kept) = (restarted.applied().0, restarted.group().raft().log_entries());
    assert!(applied > 290 && kept < 50, "{applied} entries are applied, and {kept} in memory");
    outage(&mut s);
    for i in 0..300 {
        s.expect(node, &format!("key{i}"), Command::Get, bulk(&format!("value {i}")));
    }
    s.wait(3_000, "equal states", equal);
}

#[test]
fn a_write_is_not_acknowledged_before_it_is_durable() {
    let mut s = durable();
    fill(&mut s, 0..10);
    s.world.conditions.persist = Some((400 * MS, 401 * MS));
    let node = s.leader();
    let conn = s.world.connect();
    let write = s.ask(node, conn, "late", &set("v"), super::PATIENCE);
    s.run(350);
    assert!(!s.answers.contains_key(&write), "not durable yet");
    s.world.conditions.persist = None;
    assert_eq!(s.answer(write, 2_000), Some(ClientResult::Reply(Reply::Ok)));
    outage(&mut s);
    let gateway = s.world.ids()[0];
    s.expect(gateway, "late", Command::Get, bulk("v"));
}

/// tikv 15035: it does not remember its promise to the leader.
#[test]
fn a_restarted_voter_does_not_vote_while_an_old_promise_may_hold() {
    let mut s = durable();
    let leader = s.leader();
    fill(&mut s, 0..5);
    let [restarted, cut] = s.others(leader);
    s.world.isolate(cut);
    // Then the lease depends on the other follower alone.
    s.run(1_500);
    let term = s.replica(leader).expect("a leader").leadership().term;
    s.world.kill(restarted);
    s.world.start(restarted);
    s.world.heal_one_way(cut, restarted);
    s.world.heal_one_way(restarted, cut);
    s.world.cut(leader, restarted);
    for _ in 0..40 {
        s.run(10);
        assert!(s.replica(cut).is_some_and(|r| r.leadership().term <= term || !r.leadership().leads));
    }
    s.wait(5_000, "another leader", |w| replica(w, cut).is_some_and(|r| r.leadership().leads));
    s.world.heal_cuts();
    s.run(2_000);
    s.expect(leader, "key4", Command::Get, bulk("value 4"));
}

#[test]
fn a_node_with_a_wiped_disk_gets_its_data_from_the_others() {
    let mut s = durable();
    fill(&mut s, 0..60);
    for node in s.world.ids() {
        s.world.kill(node);
        s.world.wipe(node);
        s.world.start(node);
        s.wait(10_000, "whole", |w| w.whole(node));
    }
    outage(&mut s);
    for i in 0..60 {
        let gateway = s.world.ids()[i as usize % 3];
        s.expect(gateway, &format!("key{i}"), Command::Get, bulk(&format!("value {i}")));
    }
    s.wait(3_000, "equal states", equal);
}

#[test]
fn nodes_with_and_without_disks_restart_in_any_order() {
    let options =
        Options { seed: 3, durable: 500, checkpoint_log_bytes: 3_000, chunk_bytes: 100, ..Options::default() };
    let mut s = Scenario::with_options(options, |_| {});
    let kinds: Vec<bool> = s.world.ids().into_iter().map(|n| s.world.durable(n)).collect();
    assert!(kinds.contains(&true) && kinds.contains(&false), "{kinds:?}");
    fill(&mut s, 0..60);
    for _ in 0..2 {
        for node in s.world.ids() {
            s.world.kill(node);
            s.run(200);
            s.world.start(node);
            s.wait(10_000, "whole", |w| w.ids().into_iter().all(|n| w.whole(n)));
        }
    }
    for i in 0..60 {
        let gateway = s.world.ids()[i as usize % 3];
        s.expect(gateway, &format!("key{i}"), Command::Get, bulk(&format!("value {i}")));
    }
}

#[test]
fn a_flipped_bit_is_harmless_or_found_by_the_next_restart() {
    let mut s = durable();
    s.world.trace.keep_all();
    fill(&mut s, 0..60);
    let damaged = |s: &Scenario| s.world.trace.tail(usize::MAX).matches(" is damaged: ").count();
    let (mut noticed, mut harmless) = (0, 0);
    for round in 0..40 {
        let node = s.world.ids()[round % 3];
        s.world.flip_bit(node, true);
        let before = damaged(&s);
        s.world.kill(node);
        s.world.start(node);
        // The others may keep their connections to the old process for three seconds.
        s.run(3_500);
        let ready = |w: &World, n| w.host(n).is_some_and(|h| h.view().not_ready.is_none());
        s.wait(10_000, "all ready", |w| w.ids().into_iter().all(|n| ready(w, n)) && w.leader(SHARD).is_some());
        match damaged(&s) - before {
            0 => harmless += 1,
            _ => noticed += 1,
        }
        fill(&mut s, 60 + round as u32..61 + round as u32);
    }
    assert!(noticed > 5 && harmless > 0, "{noticed} and {harmless}");
    for i in 0..100 {
        let gateway = s.world.ids()[i as usize % 3];
        s.expect(gateway, &format!("key{i}"), Command::Get, bulk(&format!("value {i}")));
    }
}

#[test]
fn a_node_exits_when_its_disk_fails_and_keeps_acknowledged_writes() {
    for error in [DiskError::Write, DiskError::Sync] {
        for states_only in [false, true] {
            let mut s = durable();
            fill(&mut s, 0..10);
            let failing = s.leader();
            let [gateway, _] = s.others(failing);
            s.world.break_disk(failing, error, states_only);
            let mut written = 10;
            while s.world.host(failing).is_some() {
                s.expect(gateway, &format!("key{written}"), set(&format!("value {written}")), Reply::Ok);
                written += 1;
                assert!(written < 2_000, "the disk never fails");
            }
            assert_eq!(s.world.disk_failures, [error]);
            s.run(1_000);
            s.world.repair_disk(failing);
            s.world.start(failing);
            s.wait(10_000, "all whole", |w| w.ids().into_iter().all(|n| w.whole(n)));
            outage(&mut s);
            for i in 0..written {
                s.expect(gateway, &format!("key{i}"), Command::Get, bulk(&format!("value {i}")));
            }
        }
    }
}

/// A node without a replica of the meta group restarts without a table.
#[test]
fn a_node_that_is_elected_before_it_has_a_table_routes_to_its_own_replicas() {
    let mut s = Scenario::with_shards(Options { nodes: 9, shards: 27, durable: 1_000, ..Options::default() }, |_| {});
    s.run(3_000);
    let has_meta = |node: &NodeId| s.world.host(*node).unwrap().replicas().get(ShardId::META).is_some();
    let (keepers, others): (Vec<_>, Vec<_>) = s.world.ids().into_iter().partition(has_meta);
    s.world.ids().into_iter().for_each(|node| drop(s.world.kill(node)));

    others.into_iter().for_each(|node| s.world.start(node));
    let elected = |w: &World| (0..27).map(ShardId).find_map(|shard| Some((shard, w.leader(shard)?)));
    s.wait(5_000, "an election", |w| elected(w).is_some());
    let (shard, leader) = elected(&s.world).unwrap();

    keepers.into_iter().for_each(|node| s.world.start(node));
    let route = |w: &World| w.host(leader)?.view().shard(shard).map(|route| route.leader);
    s.wait(2_000, "the table", |w| route(w).is_some());
    assert_eq!(route(&s.world), Some(Some(leader)));
}
