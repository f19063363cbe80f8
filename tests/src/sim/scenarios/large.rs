//! Large values and long commands, with chunks of 64 bytes. Of four shards, b is in shard 0, c in 1, d in 2, and a in 3.

use super::cross_shard::four_shards;
use super::merge_mutants::finds;
use super::*;
use crate::sim::world::S;
use crema_core::limits::{Allowance, RequestLimits, set_request_limits};
use crema_core::mutant::Mutant;

fn with_small_chunks() -> Scenario {
    let short = Allowance { reply_bytes: 512, work: 500 };
    set_request_limits(RequestLimits { chunk_bytes: 64, short, ..RequestLimits::REAL });
    let mut s = four_shards(3, 3);
    assert_eq!(s.reply_to(NodeId(1), "set b old"), "+OK");
    s
}

fn value() -> String {
    (0..20_000).map(|i| format!("{i},")).collect()
}

fn uploaded(world: &World) -> Vec<u64> {
    world
        .alive()
        .into_iter()
        .filter_map(|node| replica(world, node))
        .map(|r| r.group().state().uploaded_bytes())
        .collect()
}

fn wait_for_chunks(s: &mut Scenario) {
    s.wait(1_000, "all replicas have chunks", |world| uploaded(world).iter().all(|bytes| *bytes > 100_000));
}

#[test]
fn other_writes_pass_between_chunks_which_survive_their_leader() {
    let mut s = with_small_chunks();
    let (leader, value) = (s.leader(), value());
    let [gateway, other] = s.others(leader);
    let set = s.begin(gateway, &format!("set b {value}"));
    wait_for_chunks(&mut s);
    assert_eq!(s.reply_to(gateway, "incr {b}n; get b"), "*2 :1 $3 old");
    assert!(!s.answers.contains_key(&set.1));
    s.world.kill(leader);
    assert_eq!(s.text_of(set), "+OK");
    assert!(s.reply_to(other, "get b") == format!("${} {value}", value.len()));
    s.wait(1_000, "the upload has ended", |world| uploaded(world) == [0, 0]);
}

#[test]
fn chunks_disappear_with_their_connection_and_with_their_gateway() {
    let mut s = with_small_chunks();
    let [gateway, other] = s.others(s.leader());
    let (_, (conn, _), _) = s.begin(gateway, &format!("set b {}", value()));
    wait_for_chunks(&mut s);
    s.world.close(gateway, conn);
    s.wait(200, "the gateway drops its upload", |world| uploaded(world) == [0, 0, 0]);
    s.begin(gateway, &format!("set b {}", value()));
    wait_for_chunks(&mut s);
    s.world.kill(gateway);
    s.wait(20_000, "the upload expires", |world| uploaded(world) == [0, 0]);
    assert_eq!(s.reply_to(other, "get b"), "$3 old");
}

#[test]
fn a_long_write_delays_only_the_writes_of_its_shard_and_none_fails() {
    let mut s = with_small_chunks();
    let (leader, members) = (s.leader(), String::from_iter((0..40).map(|i| format!(" m{i}"))));
    let [gateway, other] = s.others(leader);
    assert_eq!(s.reply_to(gateway, &format!("sadd {{b}}s{members}")), ":40");
    s.run(100);
    let term = s.replica(leader).unwrap().leadership().term;
    s.world.conditions.task_time = 4 * PATIENCE.as_secs() * S;
    let long = s.begin(gateway, &format!("sunionstore b{}", " {b}s".repeat(20)));
    s.wait(1_000, "workers have it", |world| {
        world.ids().iter().all(|n| replica(world, *n).unwrap().group().state().is_applying())
    });
    s.world.conditions.task_time = 0;
    let later = s.begin(other, "scard b; del b");
    s.run(15_000);
    assert_eq!([s.reply_to(other, "get b"), s.reply_to(other, "incr c")], ["$3 old", ":1"]);
    assert!(!s.answers.contains_key(&long.1) && !s.answers.contains_key(&later.1));
    assert_eq!([s.text_of(long), s.text_of(later)], [":40", "*2 :40 :1"]);
    assert_eq!((s.leader(), s.replica(leader).unwrap().leadership().term), (leader, term));
}

#[test]
fn a_large_reply_has_one_version_although_its_leader_dies() {
    let mut s = with_small_chunks();
    let (leader, value) = (s.leader(), value());
    let [gateway, _] = s.others(leader);
    assert_eq!(s.reply_to(leader, &format!("set b {value}")), "+OK");
    s.world.conditions.bandwidth = Some(50_000);
    let get = s.begin(gateway, "get b");
    s.run(1_000);
    assert!(!s.answers.contains_key(&get.1));
    s.world.conditions.bandwidth = None;
    assert!(s.text_of(get) == format!("${} {value}", value.len()));
    s.world.conditions.task_time = S;
    let get = s.begin(gateway, "get b");
    s.run(100);
    assert_eq!(s.reply_to(leader, "setrange b 0 x; exists b"), format!("*2 :{} :1", value.len()));
    s.world.conditions.task_time = 0;
    s.world.kill(leader);
    assert!(s.text_of(get) == format!("${} x{}", value.len(), &value[1..]));
}

#[test]
fn the_huge_reply_of_a_write_comes_from_the_own_replica_unless_that_lags() {
    use crema_shard::message::{KIND_BULK, KIND_LOG, KIND_RAFT};
    for blocked in [&[KIND_BULK][..], &[KIND_LOG, KIND_RAFT]] {
        let mut s = with_small_chunks();
        let (leader, value) = (s.leader(), value());
        let [gateway, _] = s.others(leader);
        assert_eq!(s.reply_to(gateway, &format!("set b {value}")), "+OK");
        s.run(500);
        s.world.blocks.extend(blocked.iter().map(|kind| Block { from: None, to: Some(gateway), kind: Some(*kind) }));
        assert!(s.reply_to(gateway, "get b; del b") == format!("*2 ${} {value} :1", value.len()), "{blocked:?}");
    }
}

#[test]
fn large_values_cross_shards_in_scripts_and_for_waiters() {
    let (mut s, value) = (with_small_chunks(), value());
    let bulk = format!("${} {value}", value.len());
    for node in s.world.ids() {
        let waiter = s.begin(node, "blpop c 0");
        s.run(50);
        assert_eq!(s.reply_to(node, &format!("mset a {value} b {value}")), "+OK");
        assert!(s.reply_to(node, "mget a b") == format!("*2 {bulk} {bulk}"));
        assert!(s.reply_to(node, "rename a d; getdel d") == format!("*2 +OK {bulk}"));
        assert_eq!(s.reply_to(node, "eval return(redis.call('rpush','c',redis.call('get','b'))) 1 b"), ":1");
        assert!(s.text_of(waiter) == format!("*2 $1 c {bulk}"));
    }
}

#[test]
fn workers_move_the_large_elements_of_waiters_and_give_them_back() {
    let (mut s, value) = (with_small_chunks(), value());
    let (leader, bulk) = (s.leader(), format!("${} {value}", value.len()));
    let [gateway, other] = s.others(leader);
    assert_eq!(s.reply_to(leader, &format!("rpush {{b}}1 {value}")), ":1");
    let waiter = s.begin(other, "blmove {b}2 {b}3 left left 0");
    s.run(100);
    s.world.conditions.task_time = 200 * MS;
    let at_once = s.begin(gateway, "blmove {b}1 {b}2 left left 0");
    for (source, next) in [("{b}1", at_once), ("{b}2", waiter)] {
        s.wait(1_000, "a worker has it", |world| replica(world, leader).unwrap().group().state().is_applying());
        assert_eq!(s.reply_to(leader, &format!("llen {source}")), ":1");
        assert!(s.text_of(next) == bulk);
        // Only the next move takes long.
        s.world.conditions.task_time = if source == "{b}1" { 200 * MS } else { 0 };
    }
    let (_, popped, _) = s.begin(gateway, "blpop {b}3 0");
    assert!(replied(&s.answer(popped, 1_000)));
    s.world.kill(gateway);
    s.run(10_000);
    assert!(s.reply_to(other, "lindex {b}3 0") == bulk);
}

#[test]
fn a_read_of_several_shards_outlasts_its_deadline_behind_long_work() {
    let (mut s, value) = (with_small_chunks(), value());
    assert_eq!(s.reply_to(NodeId(1), &format!("set c {value}")), "+OK");
    s.world.conditions.task_time = 4 * S;
    let read = s.begin(NodeId(2), "mget b c");
    s.run(7_000);
    s.world.conditions.task_time = 0;
    assert!(s.text_of(read) == format!("*2 $3 old ${} {value}", value.len()));
}

#[test]
fn a_waiter_gets_an_element_that_travels_longer_than_its_lease() {
    let (mut s, value) = (four_shards(3, 3), "x".repeat(4_000_000));
    let (leader, expected) = (s.leader(), format!("*2 $1 b ${} {value}", value.len()));
    let [gateway, _] = s.others(leader);
    assert_eq!(s.reply_to(leader, &format!("rpush b {value}")), ":1");
    s.run(500);
    s.world.conditions.bandwidth = Some(400_000);
    let pop = s.begin(gateway, "blpop b 0");
    s.run(9_000);
    assert!(!s.answers.contains_key(&pop.1), "it is still on its way");
    assert!(s.text_of(pop) == expected);
    assert_eq!(s.reply_to(leader, "llen b"), ":0");
}

#[test]
fn no_read_sees_a_part_of_a_long_write() {
    finds(Mutant::ReadWhileMerging, |seed| {
        let mut s = with_small_chunks();
        s.world.conditions.task_time = seed * 5 * MS;
        let (leader, pairs) = (s.leader(), String::from_iter((0..200).map(|i| format!(" {{b}}{i} value"))));
        let (write, mut counts) = (s.begin(leader, &format!("mset{pairs}")), Vec::new());
        while !s.answers.contains_key(&write.1) {
            counts.push(s.reply_to(leader, "exists {b}0 {b}50 {b}100 {b}199"));
        }
        assert_eq!(s.text_of(write), "+OK");
        counts.iter().all(|count| count == ":0" || count == ":4")
    });
}

#[test]
fn huge_uploads_take_turns_also_if_their_gateways_lack_the_replicas() {
    for seed in 1..=6 {
        set_request_limits(RequestLimits { chunk_bytes: 256, ..RequestLimits::REAL });
        let memory = crema_shard::MemoryOptions { max_memory: 1 << 20, ..Options::default().memory };
        let mut s = Scenario::with_shards(Options { seed, nodes: 7, shards: 2, memory, ..Options::default() }, |_| {});
        s.run(1_000);
        let (holders, mut gateways) = (s.world.holders(SHARD), s.world.ids());
        gateways.retain(|node| !holders.contains(node));
        s.world.conditions.bandwidth = Some(1 << 20);
        let sent =
            Vec::from_iter(gateways.into_iter().map(|node| s.begin(node, &format!("set b {}", "x".repeat(70_000)))));
        let running = |w: &World| {
            let data = replica(w, holders[0]).and_then(|replica| replica.machine().data());
            data.map_or(0, |data| data.uploads().filter(|upload| upload.arrived > 256).count())
        };
        s.wait(20_000, "all are stored", |w| running(w) > 1 || w.unanswered() == 0);
        assert!(running(&s.world) <= 1, "seed {seed}");
        sent.into_iter().for_each(|sent| assert_eq!(s.text_of(sent), "+OK"));
    }
}
