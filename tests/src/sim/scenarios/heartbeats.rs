//! Nodes without a common group exchange few heartbeats, and still notice failures.

use super::*;

/// Neither has a replica.
const GATEWAY: NodeId = NodeId(7);
const OTHER: NodeId = NodeId(8);

/// The failure comes at another time of the rest for each seed. Gossip does not help.
fn resting(seed: u64) -> Scenario {
    let mut s = Scenario::with_options(Options { seed, spares: 5, ..Options::default() }, |world| {
        world.conditions.gossip = None
    });
    s.run(6_000 + seed * 250);
    assert!(s.replica(GATEWAY).is_none() && s.replica(OTHER).is_none());
    s
}

fn is_live(world: &World, at: NodeId, node: NodeId) -> bool {
    world.host(at).unwrap().view().nodes[&node].live
}

fn bytes_in_three_seconds(s: &mut Scenario) -> u64 {
    let before = s.world.sent_bytes(GATEWAY);
    s.run(3_000);
    s.world.sent_bytes(GATEWAY) - before
}

#[test]
fn resting_nodes_send_little_and_stay_live_through_each_change() {
    let mut s = resting(1);
    let few = bytes_in_three_seconds(&mut s);
    // A node that is short of memory watches all others.
    s.world.shell_input(GATEWAY, crema_shard::Input::MemoryShare(1));
    let many = bytes_in_three_seconds(&mut s);
    assert!(few > 0 && few * 10 < many, "{few} and {many} bytes");
    s.world.shell_input(GATEWAY, crema_shard::Input::MemoryShare(crema_shard::limits::WHOLE_SHARE));
    s.world.conditions.lost = 20;
    for pause in (1_500..5_000).step_by(250) {
        s.expect(GATEWAY, "k", set("v"), Reply::Ok);
        let is_any_lost =
            |w: &World| w.ids().iter().any(|node| !is_live(w, GATEWAY, *node) || !is_live(w, *node, GATEWAY));
        assert!(!s.world.run_until(Duration::from_millis(pause), is_any_lost));
    }
}

#[test]
fn a_request_after_a_rest_waits_only_for_the_failover_or_the_relay() {
    for seed in 1..=16 {
        let mut s = resting(seed);
        let (leader, conn) = (s.leader(), s.world.connect());
        if seed > 8 {
            s.world.cut(GATEWAY, leader)
        } else {
            s.world.isolate(leader)
        }
        let asked = s.ask(GATEWAY, conn, "k", &set("v"), PATIENCE);
        assert_eq!(s.answer(asked, 1_200), Some(ClientResult::Reply(Reply::Ok)), "seed {seed}");
    }
}

#[test]
fn a_resting_node_notices_each_loss() {
    for seed in 1..=8 {
        for (lost, within_ms) in [(NodeId(1), 1_500), (OTHER, 2_600)] {
            let mut s = resting(seed);
            s.world.pause(lost);
            s.wait(within_ms, "the loss", |world| !is_live(world, GATEWAY, lost));
            assert!(!s.world.run_until(Duration::from_secs(3), |world| is_live(world, GATEWAY, lost)));
        }
    }
}

#[test]
fn a_link_that_breaks_in_one_direction_is_passed_although_only_one_side_watches() {
    for seed in 1..=8 {
        let mut s = resting(seed);
        let (leader, conn) = (s.leader(), s.world.connect());
        s.expect(GATEWAY, "k", set("v"), Reply::Ok);
        s.run(300);
        s.world.cut_one_way(GATEWAY, leader);
        let asked = s.ask(GATEWAY, conn, "k", &set("v"), PATIENCE);
        assert_eq!(s.answer(asked, 1_500), Some(ClientResult::Reply(Reply::Ok)), "seed {seed}");
    }
}

#[test]
fn a_resting_node_that_is_cut_off_refuses_a_read_after_about_a_second() {
    for seed in 1..=8 {
        let mut s = resting(seed);
        s.world.isolate(GATEWAY);
        let conn = s.world.connect();
        let asked = s.ask(GATEWAY, conn, "k", &Command::Get, PATIENCE);
        assert_eq!(s.answer(asked, 1_200), Some(ClientResult::NotApplied(crema_shard::Refusal::NoMajority(SHARD))));
    }
}

#[test]
fn a_short_pause_loses_no_resting_node() {
    for seed in 1..=8 {
        let mut s = resting(seed);
        s.world.pause(GATEWAY);
        s.run(700);
        s.world.resume(GATEWAY);
        assert!(!s.world.run_until(Duration::from_secs(1), |world| !is_live(world, GATEWAY, OTHER)));
    }
}
