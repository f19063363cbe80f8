//! Clocks that run while a process is paused.

use super::leases::{finish, readers};
use super::*;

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
