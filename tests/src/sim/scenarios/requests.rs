//! Requests take effect once, and in the order of their connection.

use super::merge_mutants::finds;
use super::*;
use crema_core::mutant::Mutant;

#[test]
fn a_retried_increment_applies_once() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [gateway, other] = s.others(leader);
    s.expect(gateway, "n", Command::Incr, Reply::Int(1));
    // The leader executes the command, but its answers are lost.
    s.world.blocks.push(Block { from: Some(leader), to: Some(gateway), kind: Some(KIND_ANSWERS) });
    let conn = s.world.connect();
    let asked = s.ask(gateway, conn, "n", &Command::Incr, PATIENCE);
    s.run(300);
    assert!(!s.answers.contains_key(&asked));
    let applied = |s: &Scenario, n| s.world.host(n).and_then(|h| h.replicas().get(SHARD)).map(|r| r.applied());
    let before = applied(&s, leader);
    s.world.isolate(leader);
    assert_eq!(s.answer(asked, 5_000), Some(ClientResult::Reply(Reply::Int(2))), "{}", s.world.trace.tail(40));
    assert_ne!(s.leader(), leader);
    assert!(applied(&s, other) > before, "another copy went through the log");
    s.expect(gateway, "n", Command::Get, bulk("2"));
    s.world.blocks.clear();
    s.world.heal_cuts();
    s.run(3_000);
    s.expect(leader, "n", Command::Incr, Reply::Int(3));
}

#[test]
fn a_connection_keeps_its_order_when_the_leader_changes() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [gateway, _] = s.others(leader);
    s.expect(gateway, "k", set("0"), Reply::Ok);
    s.world.blocks.push(Block { from: Some(leader), to: Some(gateway), kind: Some(KIND_ANSWERS) });
    let conn = s.world.connect();
    let mut asked = Vec::new();
    for i in 1..=20 {
        let v = i.to_string();
        asked.push((s.ask(gateway, conn, "k", &set(&v), PATIENCE), Reply::Ok));
        asked.push((s.ask(gateway, conn, "k", &Command::Get, PATIENCE), bulk(&v)));
        if i == 10 {
            s.run(20);
            // From now on, requests are lost too.
            s.world.blocks.push(Block { from: Some(gateway), to: Some(leader), kind: Some(KIND_REQUESTS) });
        }
    }
    s.run(20);
    s.world.kill(leader);
    for (request, reply) in asked {
        assert_eq!(s.answer(request, 5_000), Some(ClientResult::Reply(reply)), "{}", s.world.trace.tail(40));
    }
    assert_ne!(s.leader(), leader);
    s.expect(gateway, "k", Command::Get, bulk("20"));
}

#[test]
fn a_read_returns_nothing_older_than_the_lost_read_before_it() {
    finds(Mutant::ReadOvertakes, |seed| {
        let mut s = Scenario::with_options(Options { seed, ..Options::default() }, |_| {});
        let leader = s.leader();
        let ([gateway, _], conn) = (s.others(leader), s.world.connect());
        s.expect(gateway, "k", set("old"), Reply::Ok);
        s.world.blocks.push(Block { from: Some(gateway), to: Some(leader), kind: Some(KIND_REQUESTS) });
        let first = s.ask(gateway, conn, "k", &Command::Get, PATIENCE);
        s.run(10);
        s.world.blocks.clear();
        let second = s.ask(gateway, conn, "k", &Command::Get, PATIENCE);
        s.run(50);
        s.expect(leader, "k", set("new"), Reply::Ok);
        let [first, second] = [first, second].map(|asked| s.answer(asked, 5_000));
        assert!(replied(&first) && replied(&second));
        first == second || first == Some(ClientResult::Reply(bulk("old")))
    });
}
