//! Clocks that run while a process is paused, or at different speeds.

use super::leases::{finish, readers};
use super::merge_mutants::finds;
use super::*;
use crema_core::mutant::Mutant;

/// The leader's readers resume before its driver.
#[test]
fn readers_of_a_paused_leader_return_no_stale_values() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [other, _] = s.others(leader);
    s.expect(leader, "k", set("old"), Reply::Ok);
    let p = s.published(leader);
    let held = readers(&p);
    let mut crowd = Vec::new();
    for _ in 0..100 {
        let conn = s.world.connect();
        crowd.push(s.ask(leader, conn, "k", &Command::Get, PATIENCE));
    }
    s.world.run_for(Duration::from_micros(20));
    s.world.pause(leader);
    s.collect_answers();
    crowd.retain(|r| !s.answers.contains_key(r));
    assert!(crowd.len() > 10, "some readers have started");
    // Shorter than the lease, so the old value is correct.
    s.run(200);
    assert_eq!(s.leader(), leader);
    assert_eq!(finish(&s, leader, &p, &held[1]), Some(bulk("old")));
    s.wait(5_000, "another leader", |w| w.leader(SHARD).is_some_and(|n| n != leader));
    s.expect(other, "k", set("new"), Reply::Ok);
    // Only the clock shows the end of the lease.
    assert!(p.cell().begin().is_some(), "the driver is paused");
    for r in held.iter().chain(&readers(&p)) {
        assert_eq!(finish(&s, leader, &p, r), None);
    }
    s.world.resume(leader);
    for _ in 0..10 {
        let conn = s.world.connect();
        crowd.push(s.ask(leader, conn, "k", &Command::Get, PATIENCE));
    }
    for r in crowd {
        assert_eq!(s.answer(r, 5_000), Some(ClientResult::Reply(bulk("new"))));
    }
}

#[test]
fn a_follower_with_a_fast_clock_lets_no_key_expire_early_when_it_leads() {
    finds(Mutant::ForwardClock, |seed| {
        let mut s = Scenario::with_options(Options { seed, drift_ppm: 50_000, ..Options::default() }, |_| {});
        let began = BTreeMap::from_iter(s.world.ids().into_iter().map(|node| (node, s.world.clock(node).mono)));
        for _ in 0..300 {
            s.expect(NodeId(1), "awake", set("v"), Reply::Ok);
            s.run(100);
        }
        let fastest =
            s.world.ids().into_iter().max_by_key(|node| s.world.clock(*node).mono.since(began[node])).unwrap();
        s.expect(s.leader(), "k", Command::SetPx { value: b"v".to_vec(), px: 500 }, Reply::Ok);
        if fastest != s.leader() {
            s.transfer_leadership(fastest);
        }
        s.run(200);
        let conn = s.world.connect();
        let asked = s.ask(fastest, conn, "k", &Command::Get, PATIENCE);
        s.answer(asked, 1_000) == Some(ClientResult::Reply(bulk("v")))
    });
}
