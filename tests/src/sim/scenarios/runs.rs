//! Runs that stop in the middle, meet a split, or lose their leader. Of two shards, b and c are in the first one.

use super::cross_shard::{Sent, four_shards};
use super::follower_leases::with_holder;
use super::merge_mutants::finds;
use super::pubsub::{received, subscribe};
use super::tracking::cache;
use super::*;
use crate::sim::collections::request::batchable;
use crate::sim::scripts::run_job;
use crema_core::command::{Caller, OwnedArgs, prepare};
use crema_core::limits::{Allowance, RequestLimits, set_request_limits};
use crema_core::mutant::Mutant;
use crema_core::{EvictionPolicy, Slot};
use crema_shard::client::request::{Arrival, Pipeline, Planned, Routing, Rule, Sequencer};
use crema_shard::message::Kind;
use crema_shard::shape::Change;
use crema_shard::{Destination, MemoryOptions, NodeRequest, ReadLevel};

/// The commands, separated by `; `, as the request that a connection makes of them.
fn run_of(routing: Routing<'_>, conn: ConnId, text: &str) -> Planned {
    let (mut sequencer, mut shard) = (Sequencer::new(conn, PATIENCE), SHARD);
    let routing = Routing { pipeline: Pipeline { chain: sequencer.pipeline().chain, ..routing.pipeline }, ..routing };
    for (line, position) in text.split("; ").zip(0..) {
        let line = OwnedArgs::new(line.split(' ').map(str::as_bytes));
        let (batchable, op) = batchable(routing, &line).unwrap_or_else(|| {
            let (command, mut op) = (prepare(line.args(), Caller::default()).unwrap(), Vec::new());
            let (channel, payload) = (command.args.get(1), command.args.get(2));
            let message = NodeRequest::Publish { kind: Kind::Channel, channel, payload }.encode();
            (routing.batchable_message(&command, &message, shard, &mut op).unwrap(), op)
        });
        let (load, epoch) = (batchable.load, routing.view.epoch);
        shard = load.widened_from.or(load.to.and_then(Destination::shard)).unwrap();
        let arrival = Arrival { load, rule: Rule::Strict, position, began: Default::default(), may_delay: false };
        assert!(position == 0 || routing.pipeline.widens || sequencer.fits_run(&arrival, op.len(), epoch));
        sequencer.join(&batchable, &op, &arrival, epoch);
    }
    sequencer.take_run().unwrap().0
}

impl Scenario {
    pub(super) fn begin_run(&mut self, node: NodeId, text: &str) -> Sent {
        self.begin_any_run(node, text, false)
    }

    pub(super) fn begin_any_run(&mut self, node: NodeId, text: &str, widens: bool) -> Sent {
        let conn = self.world.connect();
        self.send_run(node, conn, text, widens)
    }

    fn send_run(&mut self, node: NodeId, conn: ConnId, text: &str, widens: bool) -> Sent {
        let view = self.world.host(node).unwrap().view();
        let routing = Routing { pipeline: Pipeline { widens, chain: None }, ..Routing::new(&view) };
        let Planned { request, reply } = run_of(routing, conn, text);
        let token = self.world.enter(node, conn, request, ReadLevel::Linearizable, PATIENCE).unwrap();
        (node, (conn, token), reply)
    }

    fn replies_to_run(&mut self, node: NodeId, text: &str) -> String {
        let sent = self.begin_run(node, text);
        self.text_of(sent)
    }
}

/// A session is full after a few replies, so each run stops then.
fn with_small_sessions(seed: u64) -> Scenario {
    set_request_limits(RequestLimits { session_bytes: 5, ..RequestLimits::REAL });
    Scenario::with_options(Options { seed, ..Options::default() }, |world| world.worker = run_job)
}

/// Counts in both halves of the slots, each time by another number. Also returns the right replies.
fn counting(rounds: u64) -> (String, String) {
    let commands = (1..=rounds).map(|i| format!("incrby a {i}; incrby b {i}"));
    let replies = (1..=rounds).map(|i| format!(":{0} :{0}", i * (i + 1) / 2));
    (Vec::from_iter(commands).join("; "), Vec::from_iter(replies).join(" "))
}

#[test]
fn the_runs_of_several_clients_share_an_entry_and_each_command_has_its_own_reply() {
    let mut s = Scenario::new();
    let [gateway, _] = s.others(s.leader());
    assert_eq!(s.replies_to_run(gateway, "set k v; incr k; get k; del k").split(' ').next(), Some("+OK"));
    let before = s.replica(s.leader()).unwrap().applied();
    let sent = ["hset h f 1; hincrby h f 2", "lpush l a", "zadd z 1 a; get h; xadd x 1 f v; sadd s a; zscore z a"]
        .map(|text| s.begin_run(gateway, text));
    let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value";
    assert_eq!(sent.map(|sent| s.text_of(sent)), [":1 :3", ":1", &format!(":1 {wrong} $3 1-0 :1 $1 1")]);
    assert!(s.replica(s.leader()).unwrap().applied().0 <= before.0 + 2);
}

#[test]
fn a_run_that_fills_its_session_goes_on_once_and_in_order() {
    finds(Mutant::RunRepeatsPrefix, |seed| {
        let (mut s, (commands, replies)) = (with_small_sessions(seed), counting(20));
        s.replies_to_run(NodeId(1 + seed % 3), &commands) == replies
    });
}

#[test]
fn a_run_goes_on_after_a_long_command() {
    set_request_limits(RequestLimits { short: Allowance { reply_bytes: 64, work: 300 }, ..RequestLimits::REAL });
    let (mut s, value) = (Scenario::new(), "v".repeat(1_000));
    for node in s.world.ids() {
        let text = format!("set k {value}; incr n{node}; getdel k; incr n{node}; get k");
        assert_eq!(s.replies_to_run(node, &text), format!("+OK :1 $1000 {value} :2 $-1"));
    }
}

#[test]
fn a_run_goes_on_after_eviction_has_made_room() {
    let memory = MemoryOptions { max_memory: 256 * 1024, eviction: Some(EvictionPolicy::VolatileLru) };
    let mut s = Scenario::with_options(Options { memory, ..Options::default() }, |_| {});
    s.run(500);
    for i in 0..20 {
        let text = format!("incr n; setrange k{i} 49999 v; expire k{i} 100; incr n");
        assert_eq!(s.replies_to_run(NodeId(1 + i % 3), &text), format!(":{} :50000 :1 :{}", 2 * i + 1, 2 * i + 2));
    }
}

#[test]
fn the_rest_of_a_run_follows_its_keys_through_a_split() {
    finds(Mutant::SplitRepeatsRun, |seed| {
        let (mut s, (commands, replies)) = (with_small_sessions(seed), counting(60));
        let (leader, [gateway, _]) = (s.leader(), s.others(s.leader()));
        s.world.conditions.lags.insert((gateway, leader), 20 * MS);
        let sent = s.begin_run(gateway, &commands);
        s.run(30 * seed);
        s.world.ids().into_iter().for_each(|node| s.world.reshape(node, Change::Split(SHARD, Slot(8_192))));
        s.wait(1_000, "the split", |w| w.shards().len() == 2);
        assert!(!s.answers.contains_key(&sent.1), "the run has not met the split");
        s.text_of(sent) == replies
    });
}

/// One connection sends these runs before its node knows of a split. Each round trip takes 100 ms. Returns the replies, and
/// their time in ms.
fn behind_a_split(runs: &[String]) -> (String, u64) {
    let mut s = Scenario::with_options(Options::default(), |world| world.worker = run_job);
    let leader = s.leader();
    let gateway = s.others(leader).into_iter().find(|node| s.world.leader(ShardId::META) != Some(*node)).unwrap();
    s.expect(gateway, "k", set("v"), Reply::Ok);
    let slow = s.others(gateway).map(|from| ((from, gateway), 100 * MS));
    s.world.conditions.lags.extend(slow);
    s.world.reshape(leader, Change::Split(SHARD, Slot(8_192)));
    s.wait(1_000, "the split", |w| w.host(leader).unwrap().view().shards.len() == 2);
    assert_eq!(s.world.host(gateway).unwrap().view().shards.len(), 1);
    let (began, conn) = (s.world.now(), s.world.connect());
    let sent = Vec::from_iter(runs.iter().map(|run| s.send_run(gateway, conn, run, false)));
    s.wait(60_000, "the replies", |w| w.unanswered() == 0);
    let took = (s.world.now() - began) / MS;
    (Vec::from_iter(sent.into_iter().map(|sent| s.text_of(sent))).join(" "), took)
}

#[test]
fn runs_that_a_split_has_separated_need_few_round_trips() {
    let (commands, replies) = counting(60);
    let (text, took) = behind_a_split(&[commands, "mset a 1 b 2; rename a c; publish news x; incr c; get b".into()]);
    assert_eq!(text, format!("{replies} +OK +OK :0 :2 $1 2"));
    assert!(took < 1_000, "{took} ms");
}

#[test]
fn scripts_that_a_split_has_separated_may_take_longer_than_their_deadline() {
    let both = ["a", "b"].map(|key| format!("eval return(redis.call('incr',KEYS[1])) 1 {key}")).join("; ");
    let (text, took) = behind_a_split(&vec![both; 40]);
    assert_eq!(text, Vec::from_iter((1..=40).map(|n| format!(":{n} :{n}"))).join(" "));
    assert!(Duration::from_millis(took) > PATIENCE, "{took} ms");
}

#[test]
fn a_run_that_is_repeated_after_a_failover_takes_effect_once() {
    for (stops, after_ms) in [(false, 0), (false, 1), (false, 50), (true, 1), (true, 5), (true, 20)] {
        set_request_limits(RequestLimits::REAL);
        let (mut s, (commands, replies)) = (if stops { with_small_sessions(1) } else { Scenario::new() }, counting(30));
        let (leader, [gateway, _]) = (s.leader(), s.others(s.leader()));
        s.expect(gateway, "k", set("v"), Reply::Ok);
        let sent = s.begin_run(gateway, &commands);
        s.run(if stops { after_ms } else { 0 });
        // The leader still executes, but its answers are lost.
        s.world.blocks.push(Block { from: Some(leader), to: Some(gateway), kind: Some(KIND_ANSWERS) });
        s.run(after_ms);
        assert!(!s.answers.contains_key(&sent.1));
        s.world.isolate(leader);
        assert_eq!(s.text_of(sent), replies, "{stops} {after_ms}");
        assert_eq!(s.reply_to(gateway, "mget a b"), "*2 $3 465 $3 465");
    }
}

#[test]
fn a_holder_of_a_lease_does_not_answer_for_the_keys_of_an_unapplied_run() {
    finds(Mutant::TailMissesRuns, |seed| {
        let (mut s, [leader, holder, _]) = with_holder(seed);
        s.begin_run(leader, "set first 1; set k new");
        s.wait(10, "the reply", |w| !w.finished.is_empty());
        assert_eq!(s.read_at(holder, "other"), Some(Reply::Nil));
        s.read_at(holder, "k") != Some(bulk("old"))
    });
}

/// One node sends runs that stop, and another one scripts. All count in one key. Returns whether no number was given twice.
fn runs_and_scripts_count_together(seed: u64) -> bool {
    let mut s = with_small_sessions(seed);
    let (leader, [near, far]) = (s.leader(), s.others(s.leader()));
    s.world.conditions.has_quick_jobs = true;
    // Jobs end before their predecessors commit.
    [near, far].into_iter().for_each(|to| _ = s.world.conditions.lags.insert((leader, to), 3 * MS));
    let mut sent = Vec::new();
    for round in 0..40 {
        sent.push(s.begin(leader, "eval return(redis.call('incr','n')) 1 n"));
        sent.extend((round % 8 == 0).then(|| s.begin_run(near, &["incr n"; 8].join("; "))));
        sent.push(s.begin(far, "eval return(redis.call('incr','n')) 1 n"));
        s.run(1 + seed % 4);
    }
    let texts = Vec::from_iter(sent.into_iter().map(|sent| s.text_of(sent))).join(" ");
    let mut numbers = Vec::from_iter(texts.split(' ').map(|reply| reply[1..].parse::<u64>().expect(&texts)));
    numbers.sort_unstable();
    numbers == Vec::from_iter(1..=120)
}

#[test]
fn a_script_behind_a_stopped_run_of_its_job_runs_again() {
    finds(Mutant::ScriptBehindStoppedRun, runs_and_scripts_count_together);
}

#[test]
fn a_job_runs_again_unless_its_predecessor_was_applied_whole() {
    finds(Mutant::JobIgnoresPredecessor, runs_and_scripts_count_together);
}

#[test]
fn messages_between_writes_keep_their_order_and_count_their_subscribers() {
    let mut s = Scenario::new();
    let subscribers = s.world.ids().into_iter().map(|node| subscribe(&mut s, node, "news")).collect::<Vec<_>>();
    for node in s.world.ids() {
        let text = "set k 1; publish news a; incr k; publish sports x; publish news b; get k";
        assert_eq!(s.replies_to_run(node, text), "+OK :3 :2 :0 :3 $1 2");
    }
    subscribers.into_iter().for_each(|subscriber| assert_eq!(received(&mut s, subscriber), ["a", "b"].repeat(3)));
}

#[test]
fn no_read_sees_a_write_before_the_message_that_precedes_it_in_its_run() {
    finds(Mutant::ReadBeforeMessage, |seed| {
        let mut s = four_shards(4, 3);
        let (leader, holders) = (s.leader(), s.world.holders(SHARD));
        let outsider = s.world.ids().into_iter().find(|node| !holders.contains(node)).unwrap();
        let subscriber = subscribe(&mut s, outsider, "news");
        s.world.conditions.lags.insert((leader, outsider), 100 * MS);
        s.begin_run(leader, "set b old; publish news changed; set b new");
        let reader = holders[seed as usize % 3];
        assert!((0..100).any(|_| s.reply_to(reader, "get b") == "$3 new"));
        received(&mut s, subscriber) == ["changed"]
    });
}

#[test]
fn a_message_waits_until_caches_know_of_the_write_before_it() {
    finds(Mutant::MessageBeforeInvalidation, |seed| {
        let mut s = Scenario::with_options(Options { seed, ..Options::default() }, |_| {});
        let (leader, [caching, _]) = (s.leader(), s.others(s.leader()));
        let subscriber = subscribe(&mut s, leader, "news");
        cache(&mut s, caching);
        // The leader cannot learn earlier that the caches are invalidated. It also knows that no other node subscribes.
        (0..300).for_each(|_| _ = s.replies_to_run(leader, "set k 0; publish sports x"));
        s.world.conditions.lags.insert((leader, caching), 100 * MS);
        let sent = s.begin_run(leader, "set k 1; publish news changed");
        s.run(50);
        let has_waited = received(&mut s, subscriber).is_empty();
        assert_eq!((s.text_of(sent).as_str(), received(&mut s, subscriber)), ("+OK :1", vec!["changed".to_owned()]));
        has_waited
    });
}

#[test]
fn runs_between_scripts_that_reach_other_shards_keep_their_order() {
    for session_bytes in [5, RequestLimits::REAL.session_bytes] {
        set_request_limits(RequestLimits { session_bytes, ..RequestLimits::REAL });
        let mut s = four_shards(3, 3);
        let script = "eval redis.call('incr','a')return(redis.call('incr','b')) 1 b";
        let pairs = Vec::from_iter(
            (0..10).map(|_| [s.begin(NodeId(1), script), s.begin_run(NodeId(1), "incr b; get b; incr b")]),
        );
        for (pair, first) in pairs.into_iter().zip((1..).step_by(3)) {
            let (second, third) = (first + 1, first + 2);
            let replies = [format!(":{first}"), format!(":{second} ${} {second} :{third}", second.to_string().len())];
            assert_eq!(pair.map(|sent| s.text_of(sent)), replies);
        }
    }
}

const COUNT: &str = "eval return(redis.call('incr',KEYS[1])) 1";

#[test]
fn each_script_of_a_run_has_its_own_outcome_and_may_reach_other_shards() {
    let mut s = four_shards(3, 3);
    let others = [
        "eval redis.call('incr','b')return(redis.call('nothing')) 1 b",
        "eval redis.call('incr','b')return(redis.call('incr','a')) 1 b",
        "evalsha ffffffffffffffffffffffffffffffffffffffff 1 b",
    ];
    let run = others.map(|other| format!("{COUNT} b; {other}")).join("; ") + &format!("; {COUNT} b");
    let replies = s.replies_to_run(NodeId(2), &run);
    let numbers = Vec::from_iter(replies.split(' ').filter(|word| word.starts_with([':', '-'])));
    assert_eq!(numbers, [":1", "-ERR", ":3", ":1", ":5", "-NOSCRIPT", ":6"], "{replies}");
}

#[test]
fn each_script_of_a_run_takes_effect_once_through_a_failover_or_a_split() {
    for (ms, splits) in (0..8).flat_map(|ms| [(ms, false), (ms, true)]) {
        let mut s = with_small_sessions(ms);
        let (leader, [gateway, _]) = (s.leader(), s.others(s.leader()));
        s.expect(gateway, "k", set("v"), Reply::Ok);
        s.world.conditions.lags.insert((gateway, leader), 20 * MS);
        let sent = s.begin_run(gateway, &[format!("{COUNT} a; {COUNT} b").as_str(); 8].join("; "));
        s.run(30 * ms);
        assert!(!s.answers.contains_key(&sent.1), "the run has ended before the fault");
        match splits {
            true => s.world.ids().into_iter().for_each(|node| s.world.reshape(node, Change::Split(SHARD, Slot(8_192)))),
            false => s.world.isolate(leader),
        }
        let replies = Vec::from_iter((1..=8).map(|i| format!(":{i} :{i}"))).join(" ");
        assert_eq!(s.text_of(sent), replies, "{ms} {splits}");
    }
}
