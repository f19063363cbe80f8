//! All nodes restart from disk, and wall clocks are wrong (`docs/design/time.md`).

use super::merge_mutants::finds;
use super::merges::{MERGE, RIGHT, filled, has_shards};
use super::recovery::all_ready;
use super::*;
use crema_core::encode_ops;
use crema_core::mutant::Mutant;
use crema_core::operation::lock::{Acquire, Throttle};
use crema_shard::sim::key_ref;

const AHEAD_MS: i64 = 120_000;

fn restart_with_wrong_clock(s: &mut Scenario, node: NodeId) {
    s.world.ids().into_iter().for_each(|node| drop(s.world.kill(node)));
    s.world.jump_wall(node, AHEAD_MS);
    s.world.ids().into_iter().for_each(|node| s.world.start(node));
    s.wait(10_000, "ready", all_ready);
}

fn number(s: &mut Scenario, line: &str) -> i64 {
    s.reply_to(NodeId(1), line).rsplit(':').next().unwrap().parse().expect(line)
}

#[test]
fn one_clock_that_is_ahead_ends_no_lifetime() {
    finds(Mutant::OwnWallClock, |seed| {
        let mut s = filled(Options { seed, durable: 1_000, ..Options::default() });
        assert_eq!(s.reply_to(NodeId(1), "expire a 60; expire b 60"), "*2 :1 :1");
        restart_with_wrong_clock(&mut s, NodeId(1 + seed % 3));
        ["ttl a", "ttl b"].into_iter().all(|line| (50..=60).contains(&number(&mut s, line)))
    });
}

/// Returns the reply of the lock and of the rate limit in each shard.
fn take_all(s: &mut Scenario, owner: &str) -> Vec<i64> {
    let mut replies = Vec::new();
    for name in ["{a}lock", "{a}limit", "{b}lock", "{b}limit"] {
        let (key, conn) = (key_ref(name), s.world.connect());
        let op = match name.ends_with("lock") {
            true => Acquire { key, owner, most: 1, for_ms: 60_000 }.into(),
            false => Throttle { key, burst: 1, interval_us: 60_000_000, take: 1 }.into(),
        };
        let token = s.world.submit(NodeId(1), conn, name, true, encode_ops(&[op]).unwrap(), PATIENCE).unwrap();
        let Some(ClientResult::Reply(Reply::Int(reply))) = s.answer((conn, token), 1_000) else { panic!("{name}") };
        replies.push(reply);
    }
    replies
}

#[test]
fn a_merge_does_not_wait_for_distant_log_times_and_keeps_all_lifetimes() {
    finds(Mutant::MergeWaitsForTime, |seed| {
        // With one replica, no other clock corrects the wrong one.
        let mut s = filled(Options { seed, durable: 1_000, replication: 1, ..Options::default() });
        let ahead = s.world.leader([SHARD, RIGHT][seed as usize % 2]).unwrap();
        restart_with_wrong_clock(&mut s, ahead);
        s.world.jump_wall(ahead, -AHEAD_MS);
        let began = s.world.now();
        for tag in ["{a}", "{b}"] {
            let line = format!(
                "set {tag}k v ex 60; hset {tag}h f v; hexpire {tag}h 60 fields 1 f; xadd {tag}s 1 f v; \
                 xgroup create {tag}s g 0; xreadgroup group g c streams {tag}s >; set {tag}gone v px 1"
            );
            assert!(s.reply_to(NodeId(1), &line).starts_with("*7"));
        }
        assert!(take_all(&mut s, "first").iter().all(|reply| *reply >= 0));
        s.world.reshape(NodeId(1), MERGE);
        if !s.world.run_until(Duration::from_secs(5), |w| has_shards(w, 1)) {
            return false;
        }
        s.run(1_000);
        for is_restarted in [false, true] {
            if is_restarted {
                s.world.ids().into_iter().for_each(|node| drop(s.world.kill(node)));
                s.world.ids().into_iter().for_each(|node| s.world.start(node));
                s.wait(10_000, "ready", all_ready);
            }
            let mut rests = Vec::from_iter(take_all(&mut s, "second").into_iter().map(|wait| -wait));
            for tag in ["{a}", "{b}"] {
                rests.push(number(&mut s, &format!("pttl {tag}k")));
                rests.push(number(&mut s, &format!("hpttl {tag}h fields 1 f")));
                let idle = s.reply_to(NodeId(1), &format!("xpending {tag}s g - + 1"));
                rests.push(60_000 - idle.split(':').nth(1).unwrap().trim().parse::<i64>().unwrap());
                assert_eq!(number(&mut s, &format!("exists {tag}gone")), 0);
            }
            let least = 60_000 - ((s.world.now() - began) / MS) as i64 - 10;
            assert!(rests.iter().all(|rest| (least..least + 1_000).contains(rest)), "{rests:?}, at least {least}");
        }
        true
    });
}

#[test]
fn a_change_that_cannot_go_on_names_the_node_that_it_waits_for() {
    let mut s = filled(Options { nodes: 4, ..Options::default() });
    let leader = s.world.leader(ShardId::META).unwrap();
    let holders = s.world.holders(SHARD);
    let mut others = holders.into_iter().filter(|node| *node != leader);
    let (leaving, silent) =
        (others.next().unwrap(), s.world.ids().into_iter().find(|n| s.replica(*n).is_none()).unwrap());
    s.world.change_voters(leader, &[leaving], false);
    s.wait(1_000, "the move begins", |w| w.host(leader).unwrap().meta_state().unwrap().moving(SHARD).is_some());
    s.world.kill(silent);
    s.run(5_000);
    let changes = s.world.host(s.world.leader(ShardId::META).unwrap()).unwrap().status().open_changes;
    let change = changes.iter().find(|change| change.name == "The move of shard 0").expect("it is open");
    assert_eq!(change.waits_for, format!("an answer of node {silent}"));
}

#[test]
fn a_merge_that_cannot_go_on_names_the_node_that_it_waits_for() {
    let mut s = filled(Options::default());
    let leader = s.world.leader(ShardId::META).unwrap();
    let silent = s.others(leader)[0];
    s.world.reshape(leader, MERGE);
    s.wait(1_000, "the intent", |w| w.host(leader).unwrap().meta_state().unwrap().shape.merge.is_some());
    s.world.kill(silent);
    s.run(4_000);
    let changes = s.world.host(leader).unwrap().status().open_changes;
    let texts = Vec::from_iter(changes.iter().map(|change| format!("{}: {}", change.name, change.waits_for)));
    assert_eq!(texts, [format!("The merge of shards 0 and 1: an answer of node {silent}")]);
}
