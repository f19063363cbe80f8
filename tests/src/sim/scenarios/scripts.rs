//! Scripts that are slow, lose their leader, or need memory.

use super::*;
use crate::sim::scripts::{as_plain, for_leader, run_job};
use crema_core::{EvictionPolicy, OpError};
use crema_shard::{MemoryOptions, NodeRequest, Refusal};

const INCR: &str = "return redis.call('incr', KEYS[1])";

fn start(options: Options) -> Scenario {
    Scenario::with_shards(options, |world| world.worker = run_job)
}

fn eval(s: &mut Scenario, node: NodeId, key: &str, source: &str) -> (ConnId, Token) {
    let (conn, ops) = (s.world.connect(), for_leader(key, &[b"eval", source.as_bytes(), b"1", key.as_bytes()]));
    (conn, s.world.submit(node, conn, key, true, ops, PATIENCE).expect("the gateway knows the placement"))
}

#[track_caller]
fn reply(s: &mut Scenario, asked: (ConnId, Token), within_ms: u64) -> Reply {
    match s.answer(asked, within_ms) {
        Some(ClientResult::Reply(reply)) => as_plain(reply),
        other => panic!("{other:?}\n{}", s.world.trace.tail(40)),
    }
}

fn kill(s: &mut Scenario, node: NodeId) -> Reply {
    let conn = s.world.connect();
    let token = s.world.pubsub(node, conn, &NodeRequest::KillScripts, PATIENCE);
    reply(s, (conn, token), 100)
}

#[test]
fn a_long_script_stops_only_the_writes_of_its_shard_until_it_is_killed() {
    let mut s = start(Options { shards: 2, ..Options::default() });
    let (key, elsewhere) = (s.world.key_of(SHARD, "k"), s.world.key_of(ShardId(1), "k"));
    let leader = s.leader();
    let ([a, b], term) = (s.others(leader), s.replica(leader).unwrap().leadership().term);
    assert_eq!(kill(&mut s, b), Reply::Int(0));
    s.world.conditions.endless_scripts = Some(SHARD);
    let script = eval(&mut s, a, &key, INCR);
    s.run(100);
    let conn = s.world.connect();
    let early = s.ask(a, conn, &key, &Command::Incr, PATIENCE);
    s.run(2_000);
    for node in [leader, a, b] {
        let conn = s.world.connect();
        let late = s.ask(node, conn, &key, &Command::Incr, PATIENCE);
        assert_eq!(s.answer(late, 10), Some(ClientResult::NotApplied(Refusal::LongScript(SHARD))));
        s.expect(node, &key, Command::Get, Reply::Nil);
        s.expect(node, &elsewhere, set("v"), Reply::Ok);
    }
    assert_eq!(kill(&mut s, b), Reply::Int(1));
    s.world.conditions.endless_scripts = None;
    assert_eq!(reply(&mut s, script, 100), Reply::Error(OpError::ScriptKilled));
    assert_eq!(reply(&mut s, early, 500), Reply::Int(1));
    s.expect(b, &key, Command::Incr, Reply::Int(2));
    assert_eq!(s.replica(leader).unwrap().leadership().term, term);
}

#[test]
fn endless_scripts_get_certain_errors_before_their_deadlines() {
    for ignore_stop in [false, true] {
        let mut s = start(Options { shards: 1, ..Options::default() });
        let [node, _] = s.others(s.leader());
        s.world.conditions.endless_scripts = Some(SHARD);
        s.world.conditions.scripts_ignore_stop = ignore_stop;
        let [first, second] = [0, 1].map(|_| eval(&mut s, node, "k", INCR));
        s.run(600);
        let later = eval(&mut s, node, "k", INCR);
        assert_eq!(reply(&mut s, first, 5_000), Reply::Error(OpError::ScriptTooSlow));
        assert!(matches!(reply(&mut s, second, 5_000), Reply::Error(OpError::ScriptsBusy | OpError::ScriptTooSlow)));
        assert_eq!(reply(&mut s, later, 5_000), Reply::Error(OpError::ScriptTooSlow));
        s.expect(node, "k", Command::Incr, Reply::Int(1));
    }
}

#[test]
fn a_script_that_works_through_keys_gets_a_minute_and_can_be_killed() {
    let ends = [(20_000, None), (20_000, Some(OpError::ScriptKilled)), (59_000, Some(OpError::ScriptTooSlow))];
    for (ms, error) in ends {
        let mut s = start(Options { shards: 1, ..Options::default() });
        let [a, b] = s.others(s.leader());
        (s.world.conditions.endless_scripts, s.world.conditions.scripts_work) = (Some(SHARD), true);
        let script = eval(&mut s, a, "k", INCR);
        s.run(2_000);
        let conn = s.world.connect();
        let write = s.ask(b, conn, "k", &Command::Incr, PATIENCE);
        assert_eq!((s.answer(script, ms - 2_000), s.answer(write, 0)), (None, None));
        match error {
            None => s.world.conditions.endless_scripts = None,
            Some(OpError::ScriptKilled) => assert_eq!(kill(&mut s, b), Reply::Int(1)),
            Some(_) => {}
        }
        assert_eq!(reply(&mut s, script, 2_000), error.map_or(Reply::Int(1), Reply::Error));
        assert_eq!(reply(&mut s, write, 500), Reply::Int(1 + i64::from(error.is_none())));
    }
}

#[test]
fn a_script_whose_leader_is_deposed_takes_effect_once_on_the_new_state() {
    let mut s = start(Options { shards: 1, ..Options::default() });
    let old = s.leader();
    let [other, _] = s.others(old);
    s.expect(old, "k", Command::Incr, Reply::Int(1));
    s.world.isolate(old);
    let script = eval(&mut s, old, "k", INCR);
    s.expect(other, "k", Command::Incr, Reply::Int(2));
    s.world.heal_cuts();
    assert_eq!(reply(&mut s, script, 4_000), Reply::Int(3));
    s.expect(other, "k", Command::Get, bulk("3"));
}

#[test]
fn a_full_shard_evicts_keys_for_a_script_that_writes_much() {
    let memory = MemoryOptions { max_memory: 256 * 1024, eviction: Some(EvictionPolicy::Lru) };
    let mut s = start(Options { shards: 1, memory, ..Options::default() });
    s.run(500);
    let leader = s.leader();
    for i in 0..20 {
        let script = eval(&mut s, leader, &format!("k{i}"), "return redis.call('set', KEYS[1], ('v'):rep(30000))");
        assert_eq!(reply(&mut s, script, 2_000), Reply::Ok, "script {i}");
    }
    let script = eval(&mut s, leader, "huge", "return redis.call('set', KEYS[1], ('v'):rep(300000))");
    assert_eq!(reply(&mut s, script, 2_000), Reply::Error(OpError::OutOfMemory));
}
