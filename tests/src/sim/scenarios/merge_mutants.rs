//! The rare moments of a merge. Each scenario must pass, and must fail with its mutant.

use super::merges::{MERGE, RIGHT, filled, has_shards};
use super::*;
use crate::sim::mutants::IN_SCENARIOS;
use crate::sim::scripts::run_job;
use crema_core::encode_ops;
use crema_core::mutant::{Mutant, plant};
use crema_core::operation::lock::Acquire;
use crema_shard::group::Machine;
use crema_shard::sim::key_ref;

/// `holds` gets a seed.
#[track_caller]
pub(super) fn finds(mutant: Mutant, holds: impl Fn(u64) -> bool) {
    assert!(IN_SCENARIOS.contains(&mutant));
    assert!((1..=6).all(&holds), "without the mutant");
    plant(Some(mutant));
    assert!(!(1..=6).all(&holds), "the mutant survives");
    plant(None);
}

fn any_replica(world: &World, shard: ShardId, is: impl Fn(&Replica) -> bool) -> bool {
    world.alive().into_iter().any(|node| world.host(node).and_then(|host| host.replicas().get(shard)).is_some_and(&is))
}

/// Returns when the right shard is sealed, but not on one node.
fn sealed_without_one(seed: u64) -> Scenario {
    let mut s = filled(Options { seed, ..Options::default() });
    s.begin_merge(0);
    s.world.isolate(s.others(s.leader())[0]);
    let leader = s.leader();
    s.wait(50, "the seal", |w| {
        w.host(leader).and_then(|host| host.replicas().get(RIGHT)).is_some_and(|r| r.group().state().is_sealed())
    });
    s
}

#[test]
fn a_sealed_shard_answers_no_read() {
    finds(Mutant::SealedShardReads, |seed| {
        let mut s = sealed_without_one(seed);
        let sent = s.begin(s.leader(), "get a");
        let has_waited = s.answer(sent.1, 30).is_none();
        assert_eq!(s.text_of(sent), "$1 1");
        has_waited
    });
}

#[test]
fn a_replica_that_misses_the_seal_keeps_its_state() {
    finds(Mutant::AbsorbAfterMajority, |seed| {
        let mut s = sealed_without_one(seed);
        s.run(4_000);
        s.world.heal_cuts();
        let loses_state =
            s.world.run_until(Duration::from_secs(10), |w| any_replica(w, SHARD, |r| r.group().state().lacks_state()));
        assert!(has_shards(&s.world, 1) || loses_state);
        !loses_state
    });
}

#[test]
fn a_participant_learns_the_outcome_from_the_merge_target_of_its_coordinator() {
    finds(Mutant::MergeDropsDecisions, |seed| {
        let options = Options { seed, shards: 3, replication: 1, ..Options::default() };
        let mut s = Scenario::with_shards(options, |world| world.worker = run_job);
        let third = ShardId(2);
        let (away, node) = (s.world.leader(third).unwrap(), s.leader());
        let [own, other] = [RIGHT, third].map(|shard| s.world.key_of(shard, "k"));
        let script = format!("redis.call('set',KEYS[1],1)return(redis.call('set','{other}',1))");
        let sent = s.begin(node, &format!("eval {script} 1 {own}"));
        let is_prepared =
            |replica: &Replica| matches!(replica.machine(), Machine::Data(data) if data.prepared().is_some());
        s.wait(1_000, "the prepare", |w| any_replica(w, third, is_prepared));
        s.others(away).into_iter().for_each(|from| s.world.cut_one_way(from, away));
        assert_eq!(s.text_of(sent), "+OK");
        let is_merged = |w: &World| w.host(node).is_some_and(|host| host.view().shards.len() == 2);
        for _ in 0..20 {
            s.world.reshape(node, MERGE);
            s.world.run_until(Duration::from_millis(500), is_merged);
        }
        let is_in_doubt =
            |replica: &Replica| matches!(replica.machine(), Machine::Data(data) if !data.in_doubt().is_empty());
        assert!(is_merged(&s.world) && any_replica(&s.world, third, is_in_doubt));
        s.world.heal_cuts();
        s.run(2_000);
        s.reply_to(node, &format!("get {other}")) == "$1 1"
    });
}

#[test]
fn no_lifetime_ends_early_although_the_shards_have_different_times() {
    finds(Mutant::MergeJumpsTime, |seed| {
        let mut s = filled(Options { seed, drift_ppm: 20_000, ..Options::default() });
        s.run(40_000);
        let (node, began) = (s.leader(), s.world.now());
        assert_eq!(s.reply_to(node, "pexpire a 3000; pexpire b 3000"), "*2 :1 :1");
        s.world.reshape(node, MERGE);
        s.run(2_900 - (s.world.now() - began) / MS);
        let has_both = s.reply_to(node, "exists a b") == ":2";
        s.wait(20_000, "the merge ends", |w| has_shards(w, 1));
        has_both
    });
}

#[test]
fn fencing_tokens_rise_also_if_they_are_ahead_of_the_time() {
    finds(Mutant::MergeKeepsLeftToken, |seed| {
        let mut s = filled(Options { seed, ..Options::default() });
        // Returns the token of the last lock.
        let take = |s: &mut Scenario, locks: std::ops::Range<u32>| {
            let (conn, node) = (s.world.connect(), s.leader());
            let mut submit = |lock| {
                let name = format!("{{a}}{lock}");
                let acquire = Acquire { key: key_ref(&name), owner: "owner", most: 1, for_ms: 60_000 };
                s.world.submit(node, conn, &name, true, encode_ops(&[acquire.into()]).unwrap(), PATIENCE).unwrap()
            };
            let last = locks.fold(Token(0), |_, lock| submit(lock));
            let Some(ClientResult::Reply(Reply::Int(token))) = s.answer((conn, last), 1_000) else {
                panic!("no token")
            };
            token
        };
        let before = take(&mut s, 0..3_000);
        s.merge();
        take(&mut s, 3_000..3_001) > before
    });
}
