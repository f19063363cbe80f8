//! A node returns with an older copy of its disk (`docs/design/damage.md`).

use super::merge_mutants::finds;
use super::merges::has_shards;
use super::recovery::{all_ready, says_lost};
use super::*;
use crate::sim::scripts::run_job;
use crema_core::Slot;
use crema_core::mutant::Mutant;
use crema_shard::Note;
use crema_shard::shape::Change;
use crema_shard::sim::Block;

/// Without the invariants of Raft, which a restore breaks.
pub(super) fn on_disk(options: Options) -> Scenario {
    let mut s = Scenario { world: World::new(Options { durable: 1_000, ..options }), answers: BTreeMap::new() };
    s.world.worker = run_job;
    s.wait(10_000, "ready", all_ready);
    s
}

pub(super) fn reporters(world: &World, is: impl Fn(&Note) -> bool) -> Vec<NodeId> {
    let all = world.restores.iter().flatten().filter(|(_, note)| is(note));
    Vec::from_iter(std::collections::BTreeSet::from_iter(all.map(|(node, _)| *node)))
}

#[test]
fn a_node_whose_disk_has_missed_a_split_is_replaced() {
    finds(Mutant::ShortLogStays, |seed| {
        let mut s = on_disk(Options { seed, shards: 2, ..Options::default() });
        let node = s.leader();
        let other = s.others(node)[0];
        assert_eq!(s.reply_to(node, "mset a 1 b 2"), "+OK");
        let copy = s.world.copy_disk(node);
        s.world.reshape(node, Change::Split(SHARD, Slot(4_000)));
        s.wait(5_000, "the split", |w| has_shards(w, 3));
        assert_eq!(s.reply_to(node, "mset a 3 c 4"), "+OK");
        s.run(3_000);
        s.world.stop(node);
        s.wait(5_000, "the stop", |w| w.host(node).is_none());
        s.world.restore_disk(&copy);
        s.world.start(node);
        if !s.world.run_until(Duration::from_secs(15), |w| all_ready(w) && has_shards(w, 3)) {
            return false;
        }
        s.run(5_000);
        assert_eq!(reporters(&s.world, |note| matches!(note, Note::ShortLog { .. })), [node]);
        assert_eq!(s.reply_to(other, "mset b 5 d 6"), "+OK");
        s.world.kill(other);
        s.run(2_000);
        s.reply_to(node, "mget a b c d") == "*4 $1 3 $1 5 $1 4 $1 6"
    });
}

#[test]
fn a_restart_does_not_give_a_restored_replica_its_vote_back() {
    let mut s = on_disk(Options { seed: 1, shards: 1, ..Options::default() });
    let [node, other] = s.others(s.leader());
    let copy = s.world.copy_disk(node);
    assert_eq!(s.reply_to(node, "set a 1"), "+OK");
    s.run(100);
    s.world.kill(node);
    s.world.restore_disk(&copy);
    s.world.start(node);
    s.wait(5_000, "it is found", |w| replica(w, node).is_some_and(Replica::is_retired));
    s.world.isolate(node);
    s.world.isolate(other);
    s.run(200);
    s.world.kill(node);
    s.world.start(node);
    assert!(s.replica(node).is_some_and(Replica::is_retired));
}

/// `away` is down while the others acknowledge writes. It then meets only the node that has forgotten them.
fn is_fork_reported(seed: u64, later_writes: u32, options: Options) -> bool {
    let meets_all = options.relays;
    let mut s = on_disk(Options { seed, shards: 1, ..options });
    let mut nodes = [NodeId(1), NodeId(2), NodeId(3)];
    nodes.rotate_left(seed as usize % 3);
    nodes.swap(0, seed as usize / 3 % 2);
    let [witness, away, restored] = nodes;
    assert_eq!(s.reply_to(witness, "set k 0"), "+OK");
    let copy = s.world.copy_disk(restored);
    s.world.kill(away);
    s.run(2_000);
    (0..20).for_each(|_| assert!(s.reply_to(witness, "incr k").starts_with(':')));
    [witness, restored].into_iter().for_each(|node| drop(s.world.kill(node)));
    s.world.restore_disk(&copy);
    [away, restored].into_iter().for_each(|node| s.world.start(node));
    s.run(4_000);
    assert_eq!(s.reply_to(away, "get k"), "$1 0", "no protocol can prevent this");
    (0..later_writes).for_each(|_| assert!(s.reply_to(away, "incr later").starts_with(':')));
    if !meets_all {
        let follower = if s.leader() == away { restored } else { away };
        s.world.cut(witness, follower);
    }
    s.world.start(witness);
    s.run(8_000);
    let outvoted = reporters(&s.world, |note| matches!(note, Note::Outvoted { .. }));
    if outvoted.is_empty() {
        // Without later writes, the witness may have been elected in time.
        return later_writes == 0 && nodes.into_iter().all(|node| s.reply_to(node, "get k") == "$2 20");
    }
    assert_eq!(outvoted, [witness]);
    assert!(reporters(&s.world, |note| matches!(note, Note::Fork { .. })).len() > 1, "a node that stays reports it");
    s.reply_to(away, "incr later") == format!(":{}", later_writes + 1)
}

#[test]
fn a_node_with_writes_that_the_others_have_lost_says_so_and_stops() {
    finds(Mutant::ForkUnnoticed, |seed| {
        [0, 3, 40].into_iter().all(|writes| is_fork_reported(seed, writes, Options::default()))
    });
}

#[test]
fn it_does_so_although_it_meets_only_one_of_them() {
    for seed in 1..=6 {
        assert!(is_fork_reported(seed, 3, Options { relays: false, ..Options::default() }), "seed {seed}");
    }
}

#[test]
fn it_does_so_before_a_snapshot_replaces_them() {
    let options = || Options { max_log_bytes: 2_000, checkpoint_log_bytes: 4_000, ..Options::default() };
    for seed in 1..=6 {
        assert!(is_fork_reported(seed, 200, options()), "seed {seed}");
    }
}

/// The copy is of a moment at which its node was the only voter. So it needs no other node to lead again.
#[test]
fn a_restored_sole_voter_does_not_go_on_beside_the_others() {
    for (seed, nodes) in (1..=4).zip([2, 3].into_iter().cycle()) {
        let mut s = on_disk(Options { seed, nodes, shards: 1, min_replicas_to_write: Some(0), ..Options::default() });
        let (node, others) = (NodeId(1), s.world.ids().split_off(1));
        let stop = |s: &mut Scenario, nodes: &[NodeId]| {
            nodes.iter().for_each(|node| s.world.stop(*node));
            s.wait(10_000, "the stop", |w| nodes.iter().all(|node| w.host(*node).is_none()));
        };
        stop(&mut s, &others);
        let copy = s.world.copy_disk(node);
        others.iter().for_each(|node| s.world.start(*node));
        s.wait(15_000, "all are voters again", all_ready);
        stop(&mut s, &[node]);
        assert_eq!(s.reply_to(others[0], "set k others"), "+OK");
        s.world.restore_disk(&copy);
        s.world.isolate(node);
        s.world.start(node);
        s.run(3_000);
        assert_eq!(s.reply_to(node, "set k restored"), "+OK", "no protocol can prevent this");
        s.world.heal_cuts();
        s.run(8_000);
        assert_eq!(reporters(&s.world, |note| matches!(note, Note::Outvoted { .. })), [node], "seed {seed}");
        assert_eq!(s.reply_to(others[0], "get k"), "$6 others");
    }
}

#[test]
fn a_node_that_cannot_get_the_present_table_neither_leads_nor_serves() {
    // The meta group has five replicas.
    let mut s = on_disk(Options { nodes: 6, shards: 6, ..Options::default() });
    s.run(5_000);
    let holders = s.world.holders(ShardId::META);
    let leads = |w: &World, node| w.shards().into_iter().any(|shard| w.leader(shard) == Some(node));
    let node = s.world.ids().into_iter().find(|node| !holders.contains(node) && leads(&s.world, *node)).unwrap();
    let elsewhere = s.world.shards().into_iter().find(|shard| !s.world.holders(*shard).contains(&node)).unwrap();
    let range = s.world.host(node).unwrap().view().shards.iter().find(|shard| shard.id == elsewhere).unwrap().range;
    s.world.blocks.push(Block { to: Some(node), kind: Some(Block::TABLES), from: None });
    s.world.reshape(holders[0], Change::Split(elsewhere, Slot(range.start.midpoint(range.end))));
    let view = |w: &World| w.host(node).unwrap().view().clone();
    s.wait(8_000, "it hands over", |w| view(w).is_behind && view(w).not_ready.is_some() && !leads(w, node));
    assert!(!s.world.run_until(Duration::from_secs(5), |w| leads(w, node)), "it gets no leadership back");
    s.world.blocks.clear();
    s.wait(10_000, "it has the table", |w| !view(w).is_behind && leads(w, node));
}

#[test]
fn learners_report_that_their_only_voter_went_back_in_time() {
    let mut s = on_disk(Options { shards: 1, min_replicas_to_write: Some(0), ..Options::default() });
    let (copy, all) = (s.world.copy_disk(NodeId(3)), s.world.ids());
    assert_eq!(s.reply_to(NodeId(1), "set k v"), "+OK");
    for nodes in all.chunks(2) {
        nodes.iter().for_each(|node| s.world.stop(*node));
        s.wait(10_000, "the stop", |w| nodes.iter().all(|node| w.host(*node).is_none()));
    }
    s.world.restore_disk(&copy);
    all.iter().for_each(|node| s.world.start(*node));
    s.wait(20_000, "the report", |w| says_lost(w, NodeId(1), SHARD));
    s.world.recover(NodeId(1), true, &[]);
    s.wait(20_000, "the recovery", all_ready);
    assert_eq!(s.reply_to(NodeId(3), "get k"), "$1 v");
}

/// All voters return with older disks, while a node without replicas keeps running. Returns that node.
fn restore_beside_a_gateway(seed: u64, meanwhile: impl FnOnce(&mut Scenario)) -> (Scenario, NodeId) {
    let mut s = on_disk(Options { seed, shards: 1, spares: 1, ..Options::default() });
    s.run(3_000);
    let (voters, gateway) = ([1, 2, 3].map(NodeId), NodeId(4));
    let copies = voters.map(|node| s.world.copy_disk(node));
    meanwhile(&mut s);
    voters.into_iter().for_each(|node| drop(s.world.kill(node)));
    copies.iter().for_each(|copy| s.world.restore_disk(copy));
    voters.into_iter().for_each(|node| s.world.start(node));
    s.run(10_000);
    (s, gateway)
}

#[test]
fn a_node_with_a_table_that_the_meta_group_has_lost_says_so_and_stops() {
    finds(Mutant::ForkUnnoticed, |seed| {
        let (mut s, gateway) = restore_beside_a_gateway(seed, |s| {
            s.world.reshape(NodeId(1), Change::Split(SHARD, Slot(4_000)));
            s.wait(5_000, "the split", |w| has_shards(w, 2));
        });
        if reporters(&s.world, |note| matches!(note, Note::Outvoted { .. })) != [gateway] {
            return false;
        }
        assert!(!reporters(&s.world, |note| matches!(note, Note::Fork { .. })).is_empty(), "the leader reports it");
        s.world.wipe(gateway);
        s.world.start(gateway);
        s.wait(10_000, "it has the present table", all_ready);
        s.reply_to(gateway, "mset a 1 b 2") == "+OK"
    });
}

#[test]
fn it_does_so_although_the_meta_group_has_reached_the_same_epoch() {
    let split = |s: &mut Scenario, slot| {
        s.world.reshape(NodeId(1), Change::Split(SHARD, Slot(slot)));
        s.run(3_000);
    };
    finds(Mutant::ForkUnnoticed, |seed| {
        let (mut s, gateway) = restore_beside_a_gateway(seed, |s| {
            split(s, 4_000);
            s.world.isolate(NodeId(4));
        });
        split(&mut s, 12_000);
        let [own, present] = [gateway, NodeId(1)].map(|node| s.world.host(node).unwrap().view().clone());
        assert_eq!(own.epoch, present.epoch);
        assert_ne!(own.shards[0].range, present.shards[0].range);
        s.world.heal_cuts();
        s.run(8_000);
        reporters(&s.world, |note| matches!(note, Note::Outvoted { .. })) == [gateway]
    });
}

#[test]
fn a_node_finds_a_leader_whose_term_went_back() {
    let route = |s: &Scenario| s.world.host(NodeId(4)).unwrap().view().shards[0].clone();
    let mut lost_term = None;
    let (mut s, gateway) = restore_beside_a_gateway(1, |s| {
        for _ in 0..8 {
            s.transfer_leadership(s.others(s.leader())[0]);
            s.run(500);
        }
        // Only an answer confirms the term. Gossip would give a hint.
        s.world.kill(NodeId(4));
        s.world.start(NodeId(4));
        s.wait(10_000, "the restart", all_ready);
        lost_term = Some(route(s).term);
        assert_eq!(s.reply_to(NodeId(4), "set k lost"), "+OK");
    });
    assert_eq!(route(&s).leader, Some(s.leader()));
    assert!(Some(route(&s).term) < lost_term);
    assert_eq!(s.reply_to(gateway, "exists k"), ":0");
    assert!(s.reply_to(gateway, "set other v").starts_with("-UNKNOWN"), "the restore has lost the session, too");
    assert_eq!(s.reply_to(gateway, "incr k"), ":1");
}
