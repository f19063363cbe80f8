//! Writes while clients of other nodes cache values.

use super::cross_shard::four_shards;
use super::merge_mutants::finds;
use super::*;
use crema_core::mutant::Mutant;
use crema_shard::NodeRequest;

pub(super) fn cache(s: &mut Scenario, node: NodeId) -> ConnId {
    let conn = s.world.connect();
    let request = NodeRequest::TrackingOn { redirect: None, prefixes: None, no_loop: false };
    let token = s.world.pubsub(node, conn, &request, PATIENCE);
    assert_eq!(s.answer((conn, token), 1_000), Some(ClientResult::Reply(Reply::Ok)));
    s.run(100);
    conn
}

/// In milliseconds.
fn time_of_write(s: &mut Scenario, node: NodeId, value: &str) -> u64 {
    let (conn, began) = (s.world.connect(), s.world.now());
    let asked = s.ask(node, conn, "k", &set(value), PATIENCE);
    while !s.answers.contains_key(&asked) {
        s.run(1);
        assert!(s.world.now() < began + 5_000 * MS, "{}", s.world.trace.tail(60));
    }
    assert_eq!(s.answers[&asked], ClientResult::Reply(Reply::Ok));
    (s.world.now() - began) / MS
}

#[test]
fn a_write_waits_for_one_more_round_trip() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [other, _] = s.others(leader);
    // Random delays differ by more than a round trip.
    s.world.conditions.delay = (MS, MS);
    // The first write opens a session.
    let [_, before] = ["0", "1"].map(|value| time_of_write(&mut s, leader, value));
    cache(&mut s, other);
    let times: Vec<u64> = (0..5).map(|_| time_of_write(&mut s, leader, "2")).collect();
    assert!(
        times.iter().all(|time| (before + 1..=before + 10).contains(time)),
        "{before} ms, then {times:?}\n{}",
        s.world.trace.tail(40)
    );
}

#[test]
fn a_lost_node_with_caches_delays_writes_for_a_second_at_most() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [other, _] = s.others(leader);
    cache(&mut s, other);
    s.world.isolate(other);
    let time = time_of_write(&mut s, leader, "1");
    assert!((100..1_200).contains(&time), "{time} ms");
    assert!(time_of_write(&mut s, leader, "2") < 20, "the leader does not wait for it any more");
}

#[test]
fn the_return_of_a_leadership_does_not_let_a_write_wait_for_a_lost_node_twice() {
    for phase in [0, 250, 500, 750] {
        let mut s = Scenario::new();
        let leader = s.leader();
        let [lost, other] = s.others(leader);
        // It opens the session.
        time_of_write(&mut s, other, "0");
        cache(&mut s, lost);
        s.run(3_000 + phase);
        s.world.isolate(lost);
        s.world.transfer(leader, SHARD, other);
        s.wait(1_000, "the transfer", |w| w.leader(SHARD) == Some(other));
        let time = time_of_write(&mut s, other, "1");
        assert!((100..1_200).contains(&time), "{time} ms");
        s.wait(5_000, "the return", |w| w.leader(SHARD) == Some(leader));
    }
}

/// The next leader gives up its open reads as soon as it campaigns.
#[test]
fn the_return_of_a_leadership_does_not_overtake_the_answer_to_a_read() {
    // The answer and the transfer must leave in the same tick, and arrive apart.
    for (seed, phase) in (1..=4).flat_map(|seed| (0..1_100).step_by(50).map(move |phase| (seed, phase))) {
        let mut s = Scenario::with_options(Options { seed, ..Options::default() }, |_| {});
        let leader = s.leader();
        let [lost, other] = s.others(leader);
        cache(&mut s, lost);
        time_of_write(&mut s, other, "0");
        s.run(3_000 + phase);
        s.world.isolate(lost);
        s.transfer_leadership(other);
        let conn = s.world.connect();
        let read = s.ask(leader, conn, "k", &Command::Get, PATIENCE);
        assert_eq!(s.answer(read, 1_200), Some(ClientResult::Reply(bulk("0"))), "{seed} {phase}");
        s.wait(5_000, "the return", |w| w.leader(SHARD) == Some(leader));
    }
}

#[test]
fn no_shard_shows_a_cross_shard_write_while_a_cache_may_have_an_old_value_of_its_coordinator() {
    finds(Mutant::FinishBeforeInvalidation, |seed| {
        let mut s = four_shards(3, 3);
        s.world.conditions.has_quick_jobs = true;
        let [coordinator, participant, caching] = [0, 1, 2].map(|shard| s.world.leader(ShardId(shard)).unwrap());
        assert!(caching != coordinator && caching != participant);
        assert_eq!(s.reply_to(coordinator, "mset b old c old"), "+OK");
        cache(&mut s, caching);
        s.world.conditions.lags.insert((coordinator, caching), 300 * MS);
        s.begin(coordinator, "mset b new c new");
        s.run(20 + seed * 10);
        let read = s.begin(participant, "get c");
        let waits = s.answer(read.1, 150).is_none();
        assert_eq!(s.text_of(read), "$3 new");
        waits
    });
}

/// A client with `BCAST` and `NOLOOP`.
fn without_own_writes(s: &mut Scenario, node: NodeId) -> ConnId {
    let conn = s.world.connect();
    let all = crema_core::command::List::Bytes(b"\0\0\0\0");
    let token = s.world.pubsub(
        node,
        conn,
        &NodeRequest::TrackingOn { redirect: None, prefixes: Some(all), no_loop: true },
        PATIENCE,
    );
    assert_eq!(s.answer((conn, token), 1_000), Some(ClientResult::Reply(Reply::Ok)));
    conn
}

fn invalidated(s: &mut Scenario, conn: ConnId) -> std::collections::BTreeSet<String> {
    let key = |(_, delivery): (_, crema_shard::Delivery)| match delivery.content {
        crema_shard::Content::Invalidate(key) => String::from_utf8_lossy(&key).into_owned(),
        other => format!("{other:?}"),
    };
    s.world.deliveries.extract_if(.., |(_, delivery)| delivery.conn == conn).map(key).collect()
}

#[test]
fn a_leader_transfer_empties_no_cache() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [node, other] = s.others(leader);
    let conn = cache(&mut s, node);
    for phase in (0..300).step_by(20) {
        s.run(2_000 + phase);
        s.world.transfer(leader, SHARD, other);
        s.wait(1_000, "the transfer", |w| w.leader(SHARD) == Some(other));
        s.wait(10_000, "the return", |w| w.leader(SHARD) == Some(leader));
        s.run(1_000);
        assert_eq!(invalidated(&mut s, conn), [].into(), "{phase} ms");
    }
}

#[test]
fn with_noloop_a_client_learns_of_all_writes_but_its_own() {
    let writes = [
        ("incr {a}#", "{a}#"),
        ("hincrby {b}h# f 1; incr {b}#", "{b}h# {b}#"),
        ("eval redis.call('incr',KEYS[1]) 1 {c}#", "{c}#"),
        ("eval redis.call('incr','{d}#') 1 {c}#", "{d}#"),
        ("mset {a}# 1 {b}# 2 {d}# 3", "{a}# {b}# {d}#"),
        ("copy {a}# {c}# replace", "{c}#"),
    ];
    for (nodes, replication) in [(3, 3), (4, 1)] {
        let mut s = four_shards(nodes, replication);
        let clients = [1, 1, 1, 2].map(NodeId).map(|node| (node, without_own_writes(&mut s, node)));
        s.run(500);
        s.world.deliveries.clear();
        for (line, keys) in writes {
            // They share entries and transactions.
            for (node, conn) in clients {
                let line = line.replace('#', &conn.0.to_string());
                crate::sim::collections::request::send(&mut s.world, node, conn, &line).unwrap();
            }
            s.run(1_000);
            for (_, conn) in clients {
                let others = clients.iter().filter(|(_, other)| *other != conn);
                let wanted =
                    others.flat_map(|(_, other)| keys.split(' ').map(|key| key.replace('#', &other.0.to_string())));
                assert_eq!(invalidated(&mut s, conn), wanted.collect(), "{line}, {nodes} nodes");
            }
        }
    }
}

#[test]
fn with_noloop_a_client_learns_nothing_of_its_command_that_has_blocked() {
    let mut s = four_shards(3, 3);
    let [own, other] = [1, 2].map(|node| without_own_writes(&mut s, NodeId(node)));
    for target in ["{a}done", "b"] {
        let line = format!("blmove a {target} left left 0");
        crate::sim::collections::request::send(&mut s.world, NodeId(1), own, &line).unwrap();
        s.run(500);
        s.world.deliveries.clear();
        assert_eq!(s.reply_to(NodeId(3), "rpush a job"), ":1");
        s.run(1_000);
        assert_eq!(invalidated(&mut s, own), ["a".to_owned()].into(), "{target}");
        assert_eq!(invalidated(&mut s, other), ["a", target].map(String::from).into());
    }
}

#[test]
fn with_noloop_a_client_learns_of_the_pop_and_the_expiry_that_follow_its_write() {
    let (mut s, node) = (four_shards(3, 3), NodeId(1));
    let conn = without_own_writes(&mut s, node);
    s.begin(node, "blpop a 0");
    s.run(500);
    s.world.deliveries.clear();
    for line in ["rpush a 1", "set b 1 px 100"] {
        crate::sim::collections::request::send(&mut s.world, node, conn, line).unwrap();
    }
    s.run(2_000);
    assert_eq!(invalidated(&mut s, conn), ["a", "b"].map(String::from).into());
}
