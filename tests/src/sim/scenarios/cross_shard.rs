//! Requests over several shards. Of four shards, b is in shard 0, c in 1, d in 2, and a in 3.

use super::merge_mutants::finds;
use super::*;
use crate::sim::collections::request::{bytes_of, send, send_split};
use crate::sim::scripts::run_job;
use crema_core::mutant::Mutant;
use crema_shard::WaitSignal;
use crema_shard::client::request::Pending;
use crema_shard::group::Machine;

pub(super) type Sent = (NodeId, (ConnId, Token), Pending);

pub(super) fn four_shards(nodes: u64, replication: u32) -> Scenario {
    Scenario::with_shards(Options { nodes, replication, shards: 4, ..Options::default() }, |world| {
        world.worker = run_job
    })
}

impl Scenario {
    pub(super) fn begin(&mut self, node: NodeId, line: &str) -> Sent {
        let conn = self.world.connect();
        let (token, reply) = send(&mut self.world, node, conn, line).unwrap();
        (node, (conn, token), reply)
    }

    /// With spaces for line ends.
    pub(super) fn text_of(&mut self, (node, id, reply): Sent) -> String {
        let result = self.answer(id, 6_000).expect("a result");
        self.world.signal(node, id.0, id.1, WaitSignal::Delivered);
        String::from_utf8_lossy(&bytes_of(reply, &result)).replace("\r\n", " ").trim_end().to_owned()
    }

    pub(super) fn reply_to(&mut self, node: NodeId, line: &str) -> String {
        let sent = self.begin(node, line);
        self.text_of(sent)
    }
}

#[test]
fn values_and_lifetimes_travel_with_and_without_a_replica_at_the_coordinator() {
    for (nodes, replication) in [(3, 3), (4, 1)] {
        let mut s = four_shards(nodes, replication);
        for (line, reply) in [
            ("hset a f 1 g 2; hexpire a 100 fields 1 g; expire a 200; sadd c x y", "*4 :2 *1 :1 :1 :2"),
            ("rename a d", "+OK"),
            ("httl d fields 2 f g; ttl d; exists a", "*3 *2 :-1 :100 :200 :0"),
            ("move d 5", ":1"),
            ("copy c a db 5", ":1"),
            ("smove c a x", ":1"),
            ("sunionstore d a c", ":2"),
            ("msetnx b 1 d 2", ":0"),
            (
                "lmove b d left left; rpush b 1; lmove b d left left; llen b",
                "*4 $-1 :1 -WRONGTYPE Operation against a key holding the wrong kind of value :1",
            ),
            ("eval return(redis.call('scard','d')+redis.call('llen','b')) 1 c", ":3"),
            ("dbsize; flushall; dbsize", "*3 :4 +OK :0"),
        ] {
            assert_eq!(s.reply_to(NodeId(2), line), reply, "{line} on {nodes} nodes");
        }
    }
}

#[test]
fn lmovem_gives_the_same_lists_between_two_shards_as_in_one() {
    let mut s = four_shards(3, 3);
    for ends in ["left left", "left right", "right left", "right right"] {
        for options in ["", " count 2 obo", " count 9 bulk", " exactly 2 bulk", " exactly 4 obo", " count 0 obo"] {
            let [across, within] = ["d", "{b}d"].map(|to| {
                let moved = format!("lmovem b {to} {ends}{options}; lrange b 0 -1; lrange {to} 0 -1");
                s.reply_to(NodeId(2), &format!("rpush b 1 2 3; rpush {to} x; {moved}; del b {to}"))
            });
            assert!(across == within && across.starts_with("*6 :3 :1 "), "{ends}{options}: {across} and {within}");
        }
    }
}

#[test]
fn a_lost_shard_fails_only_the_requests_that_need_it() {
    let mut s = four_shards(4, 1);
    let (coordinator, lost) = (s.leader(), s.world.leader(ShardId(3)).unwrap());
    s.world.kill(lost);
    let [first, script, last] =
        ["mset b 1 c 1 a 1", "eval redis.call('set','c',2)redis.pcall('get','a') 1 c", "incr b; incr d"]
            .map(|line| s.begin(coordinator, line));
    for text in [s.text_of(first), s.text_of(script)] {
        assert!(text.starts_with('-') && text.contains("shard 3") && text.contains("not executed"), "{text}");
    }
    assert_eq!(s.text_of(last), "*2 :1 :1");
    assert_eq!(s.reply_to(coordinator, "mget b c d"), "*3 $1 1 $-1 $1 1");
}

#[test]
fn a_split_write_of_which_one_part_is_refused_is_not_reported_as_refused() {
    finds(Mutant::PartialAsRefused, |_| {
        let mut s = four_shards(4, 1);
        let (node, conn) = (s.leader(), s.world.connect());
        s.world.kill(s.world.leader(ShardId(3)).unwrap());
        let (token, reply) = send_split(&mut s.world, node, conn, "mset b 1 a 1").unwrap();
        let text = s.text_of((node, (conn, token), reply));
        assert_eq!(s.reply_to(node, "get b"), "$1 1");
        text.starts_with("-UNKNOWN outcome partial")
    });
}

#[test]
fn a_waiter_ignores_a_key_that_gets_another_type() {
    let mut s = four_shards(3, 3);
    let waiter = s.begin(NodeId(1), "blpop a b 0");
    s.run(100);
    assert_eq!(s.reply_to(NodeId(2), "set a 1; rpush b job"), "*2 +OK :1");
    assert_eq!(s.text_of(waiter), "*2 $1 b $3 job");
}

#[test]
fn a_long_stream_hides_no_later_one() {
    let mut s = four_shards(3, 3);
    s.reply_to(NodeId(1), &format!("xadd a 1 f {}; xadd b 2 f last", ".".repeat(600_000)));
    assert!(s.reply_to(NodeId(1), "xread streams a b 0 0").ends_with("last"));
}

#[test]
fn sort_with_one_hash_tag_needs_only_its_shard() {
    let mut s = four_shards(4, 1);
    let node = s.world.leader(ShardId(3)).unwrap();
    s.reply_to(node, "rpush {a}list x y; mset {a}x 2 {a}y 1 by:x 1 by:y 2");
    assert_eq!(s.reply_to(node, "sort {a}list by by:*"), "*2 $1 x $1 y");
    assert_eq!(s.reply_to(node, "sort {a}list by {a}* store b; lindex b 0"), "*2 :2 $1 y");
    s.world.kill(s.leader());
    assert_eq!(s.reply_to(node, "sort {a}list by {a}*"), "*2 $1 y $1 x");
}

#[test]
fn each_element_wakes_one_waiter_and_the_others_time_out() {
    let mut s = four_shards(3, 3);
    let waiters = ["blpop a c 0", "blpop d c 0", "blmove c d left left 0", "blpop a c 2"].map(|line| {
        let sent = s.begin(NodeId(1), line);
        s.run(100);
        sent
    });
    assert_eq!(s.reply_to(NodeId(2), "rpush c 1 2 3"), ":3");
    assert_eq!(waiters.map(|sent| s.text_of(sent)), ["*2 $1 c $1 1", "*2 $1 c $1 2", "$1 3", "*-1"]);
    assert_eq!(s.reply_to(NodeId(2), "llen c; llen d"), "*2 :0 :1");
}

#[test]
fn a_long_script_makes_all_its_shards_busy() {
    let mut s = four_shards(3, 3);
    s.world.conditions.endless_scripts = Some(ShardId(1));
    let script = s.begin(s.world.leader(ShardId(1)).unwrap(), "eval return(1) 2 c a");
    s.run(1_500);
    assert_eq!(s.reply_to(NodeId(2), "incr b; incr {d}other"), "*2 :1 :1");
    for key in ["c", "a"] {
        assert!(s.reply_to(NodeId(2), &format!("incr {key}")).starts_with("-BUSY shard "), "{key}");
    }
    assert_eq!(s.reply_to(NodeId(2), "incr d"), ":1");
    s.world.conditions.endless_scripts = None;
    assert_eq!(s.text_of(script), ":1");
    assert_eq!(s.reply_to(NodeId(1), "incr a"), ":1");
}

#[test]
fn a_slow_script_ends_although_one_of_its_shards_was_late() {
    finds(Mutant::SlowJobRestarts, |seed| {
        let (mut s, keys) = (four_shards(4, 1), if seed % 2 == 0 { "1 b" } else { "2 b a" });
        let (coordinator, participant) = (s.leader(), s.world.leader(ShardId(3)).unwrap());
        s.world.conditions.lags.insert((participant, coordinator), 160 * MS);
        let script = ["redis.call('incr','a')"; 3].join("+");
        s.reply_to(coordinator, &format!("eval return({script}) {keys}")) == ":6"
    });
}

#[test]
fn a_long_script_is_not_repeated_for_a_participant_that_prepares_slowly() {
    let mut s = four_shards(4, 1);
    let (coordinator, participant) = (s.leader(), s.world.leader(ShardId(3)).unwrap());
    s.world.conditions.endless_scripts = Some(ShardId(0));
    let script = s.begin(coordinator, "eval return(redis.call('incr','a')) 2 b a");
    s.run(2_500);
    s.world.conditions.lags.insert((participant, coordinator), 250 * MS);
    s.world.conditions.endless_scripts = None;
    assert_eq!(s.text_of(script), ":1");
    assert_eq!(s.world.host(coordinator).unwrap().status().cross_shard.aborts, 0);
}

#[test]
fn a_long_script_that_is_repeated_does_not_find_its_own_shards_busy() {
    for ms in [1_200, 1_250, 1_300, 1_350] {
        let mut s = four_shards(3, 3);
        (s.world.conditions.endless_scripts, s.world.conditions.scripts_ignore_stop) = (Some(ShardId(0)), true);
        let script = s.begin(NodeId(1), "eval return(redis.call('incr','a')) 2 c a");
        s.run(ms);
        s.world.end_locks(s.world.leader(ShardId(3)).unwrap());
        s.run(400);
        s.world.conditions.endless_scripts = None;
        assert_eq!(s.text_of(script), ":1", "after {ms} ms");
    }
}

#[test]
fn a_request_for_whole_databases_keeps_a_shard_busy_until_the_coordinator_returns() {
    let mut s = four_shards(4, 1);
    let (coordinator, participant) = (s.leader(), s.world.leader(ShardId(3)).unwrap());
    s.begin(coordinator, "mset b 1 a 1; dbsize");
    s.wait(1_000, "the Prepare", |world| {
        let replica = world.host(participant).and_then(|host| host.replicas().get(ShardId(3)));
        replica.is_some_and(|replica| matches!(replica.machine(), Machine::Data(data) if data.prepared().is_some()))
    });
    s.world.isolate(coordinator);
    s.run(3_500);
    let refusal = s.reply_to(participant, "set a 2");
    assert!(refusal.starts_with("-BUSY shard 3 ") && refusal.contains("without a majority"), "{refusal}");
    s.world.heal_cuts();
    s.run(3_000);
    let values = s.reply_to(participant, "mget a b");
    assert!(["*2 $1 1 $1 1", "*2 $-1 $-1"].contains(&&*values), "{values}");
    assert_eq!(s.reply_to(participant, "set a 2"), "+OK");
}
