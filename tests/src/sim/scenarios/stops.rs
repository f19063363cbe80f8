//! Planned stops leave a cluster that goes on (`docs/design/membership.md`).

use super::merge_mutants::finds;
use super::merges::filled;
use super::recovery::all_ready;
use super::*;
use crema_core::mutant::Mutant;

fn cluster(seed: u64, nodes: u64, on_disk: bool) -> Scenario {
    let durable = if on_disk { 1_000 } else { 0 };
    filled(Options { seed, nodes, durable, end_when_drained: false, ..Options::default() })
}

/// Each node ends at the moment when it may. Returns whether all did so in time, and no shard needed them.
fn stop(s: &mut Scenario, nodes: &[NodeId]) -> bool {
    nodes.iter().for_each(|node| s.world.stop(*node));
    (0..nodes.len()).all(|_| {
        s.world.run_until(Duration::from_secs(10), |w| !w.drained.is_empty()) && {
            let node = s.world.drained.remove(0);
            let at_risk = s.world.host(node).unwrap().shards_at_risk();
            s.world.kill(node);
            at_risk.is_empty()
        }
    })
}

fn start(s: &mut Scenario, nodes: &[NodeId]) {
    nodes.iter().for_each(|node| s.world.start(*node));
    s.wait(15_000, "all are voters again", all_ready);
}

#[test]
fn two_nodes_survive_their_deploys() {
    finds(Mutant::StopKeepsVote, |seed| {
        let mut s = cluster(seed, 2, seed % 2 == 0);
        [(1, 2), (2, 1), (1, 2)].into_iter().zip(2..).all(|((node, other), count)| {
            stop(&mut s, &[NodeId(node)]) && {
                s.run(seed * 300);
                assert_eq!(s.reply_to(NodeId(other), "incr a; get b"), format!("*2 :{count} $1 2"));
                start(&mut s, &[NodeId(node)]);
                true
            }
        })
    });
}

#[test]
fn one_of_three_nodes_goes_on_when_the_others_stop_in_turn_or_at_once() {
    for seed in 1..=12 {
        let (durable, min_replicas_to_write) = if seed % 2 == 0 { (1_000, Some(0)) } else { (0, None) };
        let mut s =
            filled(Options { seed, durable, min_replicas_to_write, end_when_drained: false, ..Options::default() });
        let last = NodeId(1 + seed % 3);
        let others = s.others(last);
        assert!(others.chunks(1 + seed as usize / 7).all(|nodes| stop(&mut s, nodes)), "seed {seed}");
        s.run(3_000);
        assert_eq!(s.reply_to(last, "incr a; incr b"), "*2 :2 :3", "seed {seed}");
        start(&mut s, &others);
        s.world.kill(last);
        s.run(2_000);
        assert_eq!(s.reply_to(others[0], "mget a b"), "*2 $1 2 $1 3", "seed {seed}");
    }
}

#[test]
fn after_three_nodes_with_disks_have_stopped_in_turn_any_two_serve() {
    for seed in 1..=6 {
        let mut s = cluster(seed, 3, true);
        let [first, second, last] = [1, 2, 3].map(NodeId);
        if seed % 2 == 0 {
            s.world.kill(first);
        } else {
            assert!(stop(&mut s, &[first]));
        }
        s.run(2_000);
        assert_eq!(s.reply_to(last, "incr a; incr b"), "*2 :2 :3", "seed {seed}");
        assert!(!stop(&mut s, &[second]), "seed {seed}: the shards need it");
        s.world.kill(second);
        s.run(3_000);
        assert!(s.reply_to(last, "incr a").starts_with("-CLUSTERDOWN"), "seed {seed}: it would have the only copy");
        stop(&mut s, &[last]);
        s.world.kill(last);

        let two = s.others(NodeId(1 + seed % 3));
        two.into_iter().for_each(|node| s.world.start(node));
        s.run(8_000);
        assert_eq!(s.reply_to(two[0], "incr a; incr b"), "*2 :3 :4", "seed {seed}");
    }
}

#[test]
fn a_deploy_that_does_not_wait_for_the_new_program_loses_nothing() {
    for seed in 1..=12 {
        let mut s = cluster(seed, 2, seed > 6);
        assert!(stop(&mut s, &[NodeId(1)]));
        s.world.start(NodeId(1));
        s.run(100);
        assert!(stop(&mut s, &[NodeId(2)]), "seed {seed}");
        assert_eq!(s.reply_to(NodeId(1), "mget a b"), "*2 $1 1 $1 2", "seed {seed}");
    }
}

#[test]
fn a_whole_cluster_stops_at_once_and_returns_from_disk() {
    for seed in 1..=6 {
        let at_once = 1 + seed as usize % 3;
        let min_replicas_to_write = (at_once < 3).then_some(0);
        let mut s = filled(Options {
            seed,
            durable: 1_000,
            min_replicas_to_write,
            end_when_drained: false,
            ..Options::default()
        });
        let (all, began) = (s.world.ids(), s.world.now());
        assert!(all.chunks(at_once).all(|nodes| stop(&mut s, nodes)), "seed {seed}");
        assert!(s.world.now() - began < 2_000 * MS, "seed {seed}");
        start(&mut s, &all);
        assert_eq!(s.reply_to(all[0], "mget a b"), "*2 $1 1 $1 2");
    }
}

#[test]
fn a_node_knows_when_no_other_can_take_its_shard() {
    let mut s = filled(Options { replication: 1, end_when_drained: false, ..Options::default() });
    let node = s.leader();
    s.world.stop(node);
    s.wait(1_000, "waiting does not help", |w| w.drained == [node]);
    assert_eq!(s.world.host(node).unwrap().shards_at_risk(), [SHARD]);
}

#[test]
fn stopped_nodes_can_be_removed() {
    let mut s = cluster(1, 3, false);
    assert!(stop(&mut s, &[NodeId(2), NodeId(3)]));
    s.run(1_000);
    s.world.change_voters(NodeId(1), &[NodeId(2), NodeId(3)], false);
    s.wait(5_000, "the removal", |w| w.approved() == [NodeId(1)] && w.host(NodeId(1)).unwrap().moves_open() == 0);
}

#[test]
fn a_node_that_stops_again_while_it_regains_its_votes_leaves_a_cluster_that_goes_on() {
    for seed in crate::seeds::seeds(1..17) {
        let mut s = cluster(seed, 2, seed % 2 == 0);
        assert!(stop(&mut s, &[NodeId(2)]));
        s.world.start(NodeId(2));
        s.wait(5_000, "it has joined", |w| w.host(NodeId(2)).unwrap().meta_state().is_some());
        s.run(seed * seed * 3 % 1_500);
        assert!(stop(&mut s, &[NodeId(2)]), "seed {seed}");
        s.run(2_000);
        assert_eq!(s.reply_to(NodeId(1), "incr a; incr b"), "*2 :2 :3", "seed {seed}");
    }
}

#[test]
fn the_last_two_nodes_stop_together_after_a_crash_of_the_third() {
    let mut s = cluster(1, 3, false);
    s.world.kill(NodeId(1));
    s.run(2_000);
    assert!(stop(&mut s, &[NodeId(2), NodeId(3)]));
}
