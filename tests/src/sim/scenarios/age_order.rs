//! A client gives up on taking a lock, and releases it through another node. The lock must not stay.

use super::merge_mutants::finds;
use super::*;
use crema_core::mutant::Mutant;

fn cluster(seed: u64) -> Scenario {
    let mut s = Scenario::with_options(Options { seed, ..Options::default() }, |_| {});
    s.world.conditions.delay = (MS / 10, MS / 2);
    s
}

fn with_sessions(seed: u64) -> Scenario {
    let mut s = cluster(seed);
    s.world.ids().into_iter().for_each(|node| assert_eq!(s.reply_to(node, "del lock"), ":0"));
    s
}

/// A stall has begun. `end` ends it.
fn is_released(s: &mut Scenario, [taker, releaser]: [NodeId; 2], end: impl FnOnce(&mut World)) -> bool {
    let take = s.begin(taker, "set lock x nx");
    s.run(50);
    s.world.shell_input(taker, crema_shard::Input::ClientLeft);
    let release = s.begin(releaser, "del lock");
    s.run(250);
    end(&mut s.world);
    assert_eq!(s.text_of(take), "+OK");
    s.text_of(release) == ":1"
}

#[test]
fn a_leader_that_has_paused_takes_the_oldest_write_first() {
    finds(Mutant::BacklogByArrival, |seed| {
        let mut s = with_sessions(seed);
        let leader = s.leader();
        let [a, b] = s.others(leader);
        [[a, b], [b, a], [leader, a], [a, leader]].into_iter().all(|nodes| {
            s.run(200);
            s.world.pause(leader);
            is_released(&mut s, nodes, |world| world.resume(leader))
        })
    });
}

#[test]
fn a_new_leader_takes_the_oldest_write_first() {
    finds(Mutant::BacklogByArrival, |seed| {
        [false, true].into_iter().all(|is_swapped| {
            let mut s = with_sessions(seed);
            let leader = s.leader();
            let [a, b] = s.others(leader);
            s.world.isolate(leader);
            is_released(&mut s, if is_swapped { [b, a] } else { [a, b] }, |_| {})
        })
    });
}

#[test]
fn a_write_keeps_its_place_while_its_gateway_waits_for_a_session_behind_a_script() {
    finds(Mutant::BacklogByArrival, |seed| {
        let mut s = cluster(seed);
        let leader = s.leader();
        let [taker, releaser] = s.others(leader);
        assert_eq!(s.reply_to(releaser, "del lock"), ":0");
        s.world.worker = crate::sim::scripts::run_job;
        s.world.conditions.endless_scripts = Some(SHARD);
        s.begin(releaser, "eval return(1) 1 lock");
        s.run(20);
        is_released(&mut s, [taker, releaser], |world| world.conditions.endless_scripts = None)
    });
}

#[test]
fn a_wrong_clock_delays_no_write() {
    let mut s = with_sessions(1);
    let [node, _] = s.others(s.leader());
    s.world.jump_wall(node, -3_600_000);
    s.run(500);
    for _ in 0..20 {
        let (_, asked, _) = s.begin(node, "incr n");
        s.run(8);
        assert!(s.answers.contains_key(&asked));
    }
}
