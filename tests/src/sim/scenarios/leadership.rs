//! Elections, votes, and leaders without a quorum.

use super::*;

#[test]
fn a_leader_without_followers_acknowledges_nothing() {
    let mut s = Scenario::new();
    let leader = s.leader();
    s.expect(leader, "k", set("before"), Reply::Ok);
    s.world.isolate(leader);
    let conn = s.world.connect();
    let write = s.ask(leader, conn, "k", &set("alone"), PATIENCE);
    s.run(4_900);
    assert!(!s.answers.contains_key(&write), "not acknowledged, and before its deadline");
    // The entry is in the leader's log, so the write must not be reported as refused.
    assert_eq!(s.answer(write, 300), Some(ClientResult::Unknown));
    let [other, _] = s.others(leader);
    s.expect(other, "k", Command::Get, bulk("before"));
    s.expect(other, "k", set("after"), Reply::Ok);
    s.world.heal_cuts();
    s.run(3_000);
    for node in s.world.ids() {
        s.expect(node, "k", Command::Get, bulk("after"));
    }
}

fn without_leases() -> Scenario {
    Scenario::with_options(Options { read_index: 1_000, ..Options::default() }, |_| {})
}

#[test]
fn a_stale_leader_in_a_minority_never_answers_a_linearizable_read() {
    let mut s = without_leases();
    let leader = s.leader();
    s.expect(leader, "k", set("old"), Reply::Ok);
    s.world.isolate(leader);
    let [other, _] = s.others(leader);
    let mut reads = Vec::new();
    for _ in 0..30 {
        let conn = s.world.connect();
        reads.push(s.ask(leader, conn, "k", &Command::Get, Duration::from_secs(2)));
        s.run(100);
        for r in &reads {
            assert!(!replied(&s.answers.get(r).cloned()), "a read was answered in a minority");
        }
    }
    s.expect(other, "k", set("new"), Reply::Ok);
    s.run(2_500);
    for r in &reads {
        assert!(matches!(s.answers.get(r), Some(ClientResult::NotApplied(_))), "{:?}", s.answers.get(r));
    }
    s.world.heal_cuts();
    // It refuses reads until it is connected.
    s.run(1_000);
    s.expect(leader, "k", Command::Get, bulk("new"));
}

#[test]
fn a_leader_in_a_minority_answers_only_until_its_lease_ends() {
    let mut s = Scenario::new();
    let leader = s.leader();
    s.expect(leader, "k", set("old"), Reply::Ok);
    let lease = s.published(leader).cell().begin().expect("the write renewed the lease").bound;
    s.world.isolate(leader);
    let [other, _] = s.others(leader);
    let mut reads = Vec::new();
    let mut last_leased = None;
    for i in 0..30 {
        let leased = s.world.clock(leader).mono.0 < lease;
        let conn = s.world.connect();
        reads.push(s.ask(leader, conn, "k", &Command::Get, Duration::from_secs(2)));
        s.run(20);
        // A read just before the end of the lease may finish too late.
        let near = s.world.clock(leader).mono.0 >= lease;
        match s.answers.get(&reads[i]) {
            Some(ClientResult::Reply(r)) if leased => assert_eq!(*r, bulk("old")),
            Some(ClientResult::NotApplied(_)) => assert!(!leased),
            Some(other) => panic!("{other:?} without a lease"),
            None => assert!(!leased || near, "the lease was not used"),
        }
        if leased && !near {
            last_leased = Some(i);
        }
        s.run(80);
    }
    let last_leased = last_leased.expect("it had a lease");
    s.expect(other, "k", set("new"), Reply::Ok);
    s.run(2_500);
    for r in &reads[last_leased + 2..] {
        assert!(matches!(s.answers.get(r), Some(ClientResult::NotApplied(_))), "{:?}", s.answers.get(r));
    }
    s.world.heal_cuts();
    s.run(1_000);
    s.expect(leader, "k", Command::Get, bulk("new"));
}

#[test]
fn a_read_that_waits_at_a_stale_leader_sees_later_writes() {
    for mut s in [Scenario::new(), without_leases()] {
        let leader = s.leader();
        s.expect(leader, "k", set("old"), Reply::Ok);
        s.world.isolate(leader);
        // A lease would have ended by now; a read under a lease would not wait.
        s.run(430);
        let conn = s.world.connect();
        let read = s.ask(leader, conn, "k", &Command::Get, PATIENCE);
        s.run(50);
        let [other, _] = s.others(leader);
        s.expect(other, "k", set("new"), Reply::Ok);
        assert!(!s.answers.contains_key(&read));
        s.world.heal_cuts();
        assert_eq!(s.answer(read, 5_000), Some(ClientResult::Reply(bulk("new"))));
    }
}

#[test]
fn a_restarted_node_never_votes() {
    let mut s = Scenario::new();
    let leader = s.leader();
    s.expect(leader, "k", set("kept"), Reply::Ok);
    let [lost, cut] = s.others(leader);
    let term = s.world.host(leader).and_then(|h| h.replicas().get(SHARD)).map(|r| r.leadership().term);
    s.world.kill(lost);
    s.world.isolate(cut);
    s.run(1_000);
    s.world.start(lost);
    let conn = s.world.connect();
    let write = s.ask(leader, conn, "k", &set("forged"), PATIENCE);
    for _ in 0..100 {
        s.run(100);
        assert!(s.world.host(lost).is_some_and(|h| h.replicas().get(SHARD).is_none()), "it holds no replica");
        let led = s.world.leader(SHARD).and_then(|n| s.world.host(n)).and_then(|h| h.replicas().get(SHARD));
        assert!(led.is_none_or(|r| Some(r.leadership().term) == term), "no election");
        assert!(!replied(&s.answers.get(&write).cloned()), "no quorum, no acknowledgement");
    }
    assert!(s.world.leader(SHARD).is_none(), "the old leader has stepped down");
    s.world.heal_cuts();
    s.run(3_000);
    s.expect(lost, "k", set("again"), Reply::Ok);
    s.expect(cut, "k", Command::Get, bulk("again"));
}

/// tikv 15035.
#[test]
fn a_restarted_follower_does_not_allow_a_second_lease() {
    // As a relay, the restarted node would join the two voters again.
    let mut s = Scenario::with_options(Options { relays: false, ..Options::default() }, |_| {});
    let leader = s.leader();
    s.expect(leader, "k", set("old"), Reply::Ok);
    let [restarted, cut] = s.others(leader);
    s.world.isolate(cut);
    s.run(100);
    s.world.kill(restarted);
    s.world.start(restarted);
    // The restarted follower would complete the quorum of the isolated one.
    let mut most = 0;
    for i in 0..300 {
        s.run(10);
        let holders = lease_holders(&s.world);
        most = most.max(holders.len());
        assert!(holders.iter().all(|n| *n == leader), "{holders:?}");
        if i == 100 {
            s.world.heal_one_way(cut, restarted);
            s.world.heal_one_way(restarted, cut);
        }
    }
    assert_eq!(most, 1, "the old leader had a lease");
    assert_eq!(lease_holders(&s.world), [], "the lease ended");
    assert!(s.replica(restarted).is_none());
    assert_eq!(s.world.leader(SHARD), None);
    let conn = s.world.connect();
    let read = s.ask(leader, conn, "k", &Command::Get, Duration::from_millis(500));
    assert!(matches!(s.answer(read, 1_000), Some(ClientResult::NotApplied(_))));
    s.world.heal_cuts();
    s.run(2_000);
    s.expect(restarted, "k", set("new"), Reply::Ok);
    s.expect(cut, "k", Command::Get, bulk("new"));
}

/// Like dragonboat 256 and curvine 1551.
#[test]
fn a_node_is_a_new_voter_each_time_it_loses_its_memory() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [wiped, other] = s.others(leader);
    s.expect(leader, "k", set("0"), Reply::Ok);
    let mut seen = std::collections::BTreeSet::from([s.replica(wiped).expect("a replica").id()]);
    for restart in 1..=2 {
        s.world.kill(wiped);
        s.run(200);
        s.world.start(wiped);
        s.wait(5_000, "whole again", |w| w.whole(wiped));
        assert!(seen.insert(s.replica(wiped).expect("a replica").id()), "an id is used once");
        let value = restart.to_string();
        s.expect(wiped, "k", set(&value), Reply::Ok);
    }
    s.world.isolate(other);
    s.run(3_000);
    s.expect(wiped, "k", Command::Get, bulk("2"));
}

/// etcd 14370.
#[test]
fn a_single_voter_acknowledges_nothing_before_it_is_durable() {
    let mut s = Scenario::with_options(Options { nodes: 1, replication: 1, ..Options::default() }, |_| {});
    let only = s.leader();
    s.expect(only, "k", set("a"), Reply::Ok);
    s.world.conditions.persist = Some((300 * MS, 301 * MS));
    let conn = s.world.connect();
    let write = s.ask(only, conn, "k", &set("b"), PATIENCE);
    s.run(290);
    assert!(!s.answers.contains_key(&write));
    s.expect(only, "k", Command::Get, bulk("a"));
    assert_eq!(s.answer(write, 100), Some(ClientResult::Reply(Reply::Ok)));
    s.expect(only, "k", Command::Get, bulk("b"));
}
