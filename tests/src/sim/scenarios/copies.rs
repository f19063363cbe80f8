//! WAIT and WAITAOF count real copies. Of the two shards, one has the key a, and the other one b.

use super::merge_mutants::finds;
use super::merges::filled;
use super::*;
use crema_core::mutant::Mutant;
use crema_shard::NodeRequest;
use crema_shard::message::{AwaitCopies, ShardFilter};

fn begin_wait(s: &mut Scenario, gateway: NodeId, wanted: u32, timeout_ms: u64, on_disk: bool) -> (ConnId, Token) {
    let (conn, epoch) = (s.world.connect(), s.world.host(gateway).unwrap().view().epoch);
    let wait = AwaitCopies { shards: ShardFilter::ALL, epoch, wanted, most: u32::MAX, on_disk, timeout_ms };
    s.world.open_once(gateway, conn);
    (conn, s.world.pubsub(gateway, conn, &NodeRequest::AwaitCopies(wait), Duration::from_secs(60)))
}

fn copies(count: i64) -> Option<ClientResult> {
    Some(ClientResult::Reply(Reply::Int(count)))
}

#[test]
fn wait_ends_when_all_replicas_have_the_writes_also_if_it_names_more() {
    let mut s = filled(Options::default());
    for wanted in [2, 99] {
        assert_eq!(s.reply_to(NodeId(1), "incr a; del b").len(), 8);
        let wait = begin_wait(&mut s, NodeId(1), wanted, 0, false);
        assert_eq!(s.answer(wait, 30), copies(2));
    }
}

#[test]
fn a_replica_that_lacks_the_write_does_not_count() {
    finds(Mutant::WaitCountsReplicas, |seed| {
        let mut s = filled(Options { seed, durable: 1_000, ..Options::default() });
        let leaders = Vec::from_iter(s.world.shards().into_iter().filter_map(|shard| s.world.leader(shard)));
        let late = s.world.ids().into_iter().find(|node| !leaders.contains(node)).unwrap();
        s.world.conditions.stuck_disks.insert(late, s.world.now() + 800 * MS);
        assert_eq!(s.reply_to(late, "mset a 3 b 4"), "+OK");
        let (short, long) = (begin_wait(&mut s, late, 2, 100, false), begin_wait(&mut s, late, 2, 0, true));
        let is_right = s.answer(short, 200) == copies(1) && s.answer(long, 100).is_none();
        assert_eq!(s.answer(long, 2_000), Some(ClientResult::Reply(Reply::Array(vec![Reply::Int(1), Reply::Int(2)]))));
        is_right
    });
}

#[test]
fn a_sole_voter_counts_no_copy_until_another_node_returns() {
    let mut s = filled(Options { nodes: 2, durable: 1_000, ..Options::default() });
    s.world.stop(NodeId(2));
    s.wait(10_000, "its end", |w| w.host(NodeId(2)).is_none());
    assert_eq!(s.reply_to(NodeId(1), "mset a 3 b 4"), "+OK");
    let (short, long) = (begin_wait(&mut s, NodeId(1), 1, 500, false), begin_wait(&mut s, NodeId(1), 1, 0, false));
    assert_eq!((s.answer(short, 1_000), s.answer(long, 10_000)), (copies(0), None));
    s.world.start(NodeId(2));
    assert_eq!(s.answer(long, 10_000), copies(1));
}

#[test]
fn wait_fails_without_a_majority() {
    let mut s = filled(Options::default());
    s.world.kill(NodeId(2));
    let wait = begin_wait(&mut s, NodeId(1), 2, 0, false);
    assert_eq!(s.answer(wait, 2_000), None);
    s.world.kill(NodeId(3));
    assert!(matches!(s.answer(wait, 5_000), Some(ClientResult::NotApplied(crema_shard::Refusal::NoMajority(_)))));
}

#[test]
fn wait_survives_a_failover_and_a_merge() {
    for seed in crate::seeds::seeds(1..7) {
        let mut s = filled(Options { seed, durable: 1_000, ..Options::default() });
        let leader = s.leader();
        let [gateway, _] = s.others(leader);
        s.world.kill(leader);
        let wait = begin_wait(&mut s, gateway, 2, 0, false);
        assert_eq!(s.answer(wait, 3_000), None, "seed {seed}");
        s.world.reshape(gateway, super::merges::MERGE);
        s.world.start(leader);
        assert_eq!(s.answer(wait, 10_000), copies(2), "seed {seed}");
    }
}
