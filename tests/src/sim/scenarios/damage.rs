//! Damaged files of single replicas lose no acknowledged write (`docs/design/damage.md`).

use super::{Scenario, bulk, set};
use crate::sim::model::Command;
use crate::sim::world::{Damage, Options, World, checked};
use crema_core::{Incarnation, NodeId, ReplicaId, Reply, ShardId};
use std::time::Duration;

const KEYS: u32 = 60;
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const GROUPS: [ShardId; 3] = [ShardId(0), ShardId(1), ShardId::META];

fn all_ready(w: &World) -> bool {
    w.ids().into_iter().all(|n| w.whole(n) && w.host(n).is_some_and(|h| h.view().not_ready.is_none()))
}

fn with_checkpoints(seed: u64) -> Scenario {
    let options = Options {
        seed,
        durable: 1_000,
        checkpoint_log_bytes: 2_000,
        chunk_bytes: 100,
        shards: 2,
        ..Options::default()
    };
    let mut world = checked(options);
    assert!(world.run_until(Duration::from_secs(10), all_ready), "bootstrapped");
    let mut s = Scenario { world, answers: Default::default() };
    write(&mut s, 0..KEYS);
    s.run(1_000);
    s
}

fn write(s: &mut Scenario, keys: std::ops::Range<u32>) {
    for i in keys {
        s.expect(NODES[i as usize % 3], &format!("key{i}"), set(&format!("value {i}")), Reply::Ok);
    }
}

fn lengthen_log(s: &mut Scenario, shard: ShardId) {
    let long =
        |s: &Scenario| NODES.into_iter().all(|n| s.world.on_disk(n, shard).is_some_and(|(_, entries)| entries >= 3));
    for i in 0.. {
        s.run(300);
        if long(s) {
            break;
        }
        let key = s.world.key_of(shard, &format!("more{i}:"));
        s.expect(NODES[0], &key, set("x"), Reply::Ok);
    }
}

#[track_caller]
fn expect_all(s: &mut Scenario, keys: u32) {
    for i in 0..keys {
        s.expect(NODES[i as usize % 3], &format!("key{i}"), Command::Get, bulk(&format!("value {i}")));
    }
}

fn kill_all(s: &mut Scenario) {
    NODES.into_iter().for_each(|n| drop(s.world.kill(n)));
}

#[track_caller]
fn start_all(s: &mut Scenario) {
    s.world.heal_cuts();
    NODES.into_iter().for_each(|n| s.world.start(n));
    s.wait(15_000, "all ready", all_ready);
}

fn incarnations(s: &Scenario) -> Vec<Incarnation> {
    NODES.into_iter().map(|n| s.world.incarnation(n)).collect()
}

fn ids(s: &Scenario, node: NodeId) -> Vec<ReplicaId> {
    let host = s.world.host(node).expect("the node runs");
    GROUPS.into_iter().map(|g| host.replicas().get(g).expect("on every node").id()).collect()
}

#[test]
fn damaged_checkpoints_on_two_nodes_lose_no_write_and_no_replica_id() {
    let mut s = with_checkpoints(1);
    let (run, before) = (incarnations(&s), NODES.map(|n| ids(&s, n)));
    kill_all(&mut s);
    s.world.damage(NodeId(1), ShardId(0), Damage::State);
    s.world.damage(NodeId(2), ShardId(1), Damage::State);
    start_all(&mut s);
    expect_all(&mut s, KEYS);
    assert_eq!((incarnations(&s), NODES.map(|n| ids(&s, n))), (run, before));
    kill_all(&mut s);
    start_all(&mut s);
    expect_all(&mut s, KEYS);
}

/// The replicas with the newest logs lost their state, and the one with a state cannot be elected.
#[test]
fn a_follower_sends_its_state_to_replicas_with_newer_logs() {
    let mut tested = 0;
    for seed in 1..=8 {
        let mut s = with_checkpoints(seed);
        let (behind, shard) = (NodeId(1 + seed % 3), ShardId((seed % 2) as u32));
        s.world.isolate(behind);
        s.run(2_000);
        let gateway =
            NODES[seed as usize % 3..].iter().chain(&NODES).find(|n| **n != behind).copied().expect("two other nodes");
        let late = s.world.key_of(shard, "late");
        s.expect(gateway, &late, set("acknowledged"), Reply::Ok);
        let reaches = s
            .world
            .host(behind)
            .and_then(|h| h.replicas().get(shard))
            .expect("a replica")
            .group()
            .raft()
            .last_index()
            .0;
        kill_all(&mut s);
        let newer: Vec<NodeId> = NODES.into_iter().filter(|n| *n != behind).collect();
        if newer.iter().any(|n| s.world.on_disk(*n, shard).is_none_or(|(state, _)| state > reaches)) {
            // The logs no longer continue the old checkpoint.
            continue;
        }
        tested += 1;
        newer.into_iter().for_each(|n| s.world.damage(n, shard, Damage::State));
        start_all(&mut s);
        s.expect(behind, &late, Command::Get, bulk("acknowledged"));
        expect_all(&mut s, KEYS);
    }
    assert!(tested >= 3, "{tested} of 8 seeds");
}

/// Random faults rarely damage the same shard on two nodes.
#[test]
fn that_scenario_finds_the_mutant_states_from_leaders() {
    crema_core::mutant::plant(Some(crema_core::mutant::Mutant::StatesFromLeaders));
    let result = std::panic::catch_unwind(a_follower_sends_its_state_to_replicas_with_newer_logs);
    crema_core::mutant::plant(None);
    assert!(result.is_err());
}

#[test]
fn a_damaged_log_entry_replaces_only_its_own_replica() {
    let mut s = with_checkpoints(2);
    lengthen_log(&mut s, ShardId(1));
    let (run, before) = (incarnations(&s), ids(&s, NodeId(2)));
    s.world.kill(NodeId(2));
    s.world.damage(NodeId(2), ShardId(1), Damage::Entry);
    s.world.start(NodeId(2));
    s.run(500);
    s.wait(15_000, "all ready", all_ready);
    let after = ids(&s, NodeId(2));
    assert_eq!((incarnations(&s), after[0], after[2]), (run, before[0], before[2]));
    assert!(after[1] > before[1], "{after:?} {before:?}");
    kill_all(&mut s);
    start_all(&mut s);
    expect_all(&mut s, KEYS);
    assert_eq!(ids(&s, NodeId(2)), after);
}

/// Two nodes have a majority of the logs. The third has the only state, but a damaged log.
#[test]
fn a_retired_replica_sends_its_state_to_the_others() {
    let mut s = with_checkpoints(3);
    lengthen_log(&mut s, ShardId(0));
    kill_all(&mut s);
    s.world.damage(NodeId(1), ShardId(0), Damage::State);
    s.world.damage(NodeId(2), ShardId(0), Damage::State);
    s.world.damage(NodeId(3), ShardId(0), Damage::Entry);
    start_all(&mut s);
    expect_all(&mut s, KEYS);
}

/// No replica may vote, because no node can trust the end of its log.
#[test]
fn a_recovery_uses_logs_with_damaged_ends() {
    let mut s = with_checkpoints(4);
    // The last entries may be lost.
    for i in 0..4 {
        [ShardId(0), ShardId(1)].into_iter().for_each(|shard| {
            let key = s.world.key_of(shard, &format!("end{i}:"));
            s.expect(NodeId(1), &key, set("x"), Reply::Ok);
        });
    }
    s.run(500);
    let run = incarnations(&s);
    kill_all(&mut s);
    NODES.into_iter().for_each(|n| s.world.damage(n, ShardId(0), Damage::End));
    NODES.into_iter().for_each(|n| s.world.start(n));
    s.run(8_000);
    assert!(!all_ready(&s.world) && incarnations(&s).iter().zip(&run).all(|(a, b)| a != b));
    for attempt in 0.. {
        if s.world.recoveries.iter().any(|(_, r)| r.as_ref().is_ok_and(|r| r.done)) {
            break;
        }
        assert!(attempt < 4, "{:?}", s.world.recoveries);
        s.world.recover(NodeId(1), true, &[]);
        s.run(12_000);
    }
    s.wait(20_000, "all ready", all_ready);
    expect_all(&mut s, KEYS);
}
