//! Snapshot transfers to replicas that the log alone cannot update.

use super::{SHARD, Scenario, bulk, replica, set};
use crate::sim::model::Command;
use crate::sim::world::{Block, MS, Options, World};
use crema_core::{NodeId, Reply};
use crema_shard::Standing;
use crema_shard::group::Machine;
use crema_shard::message::{KIND_CHUNK, KIND_CHUNK_ACK};
use crema_shard::replica::WriteGate;

fn small_log() -> Scenario {
    Scenario::with_options(Options { max_log_bytes: 2_000, chunk_bytes: 100, ..Options::default() }, |_| {})
}

fn fill(s: &mut Scenario, node: NodeId, keys: std::ops::Range<u32>) {
    for i in keys {
        s.expect(node, &format!("key{i}"), set(&format!("value {i}")), Reply::Ok);
    }
}

fn equal(w: &World) -> bool {
    let states: Vec<_> =
        w.ids().iter().filter_map(|n| replica(w, *n)).map(|r| (r.applied(), r.group().state().digest())).collect();
    states.len() == 3 && states.windows(2).all(|p| p[0] == p[1])
}

fn chunks(s: &Scenario) -> usize {
    s.world.trace.tail(usize::MAX).lines().filter(|l| l.contains(" chunk ") && !l.contains("ack")).count()
}

#[test]
fn a_follower_behind_the_kept_log_gets_a_snapshot() {
    let mut s = small_log();
    s.world.trace.keep_all();
    let leader = s.leader();
    let [behind, _] = s.others(leader);
    fill(&mut s, leader, 0..5);
    s.world.isolate(behind);
    s.run(100);
    fill(&mut s, leader, 5..60);
    let kept = s.replica(leader).expect("a leader").group().raft().log_entries();
    assert!(kept < 40, "the log is bounded while a voter lags: {kept} entries");
    assert_eq!(chunks(&s), 0);
    s.world.heal_cuts();
    s.wait(8_000, "equal states", equal);
    assert!(chunks(&s) > 10, "chunks: {}", chunks(&s));
    s.expect(behind, "key59", Command::Get, bulk("value 59"));
}

/// Each of eight clients writes as fast as it can.
fn write_until(s: &mut Scenario, node: NodeId, limit_ms: u64, mut is_done: impl FnMut(&World) -> bool) -> Option<u32> {
    let (mut open, mut written) = (Vec::new(), 0);
    for _ in 0..limit_ms / 5 {
        while open.len() < 8 {
            let (conn, key) = (s.world.connect(), format!("key{}", (written + open.len() as u32) % 1_000));
            open.push(s.ask(node, conn, &key, &set(&"x".repeat(100)), super::PATIENCE));
        }
        s.run(5);
        for asked in open.extract_if(.., |asked| s.answers.contains_key(asked)) {
            assert_eq!(s.answers[&asked], crema_shard::ClientResult::Reply(Reply::Ok));
            written += 1;
        }
        if is_done(&s.world) {
            return Some(written);
        }
    }
    None
}

/// The shard has 1,000 keys, and a transfer takes long enough for writes to fill the log.
fn busy(max_memory: u64) -> Scenario {
    let memory = crema_shard::MemoryOptions { max_memory, eviction: None };
    let options = Options { max_log_bytes: 8_000, chunk_bytes: 100, memory, ..Options::default() };
    let mut s = Scenario::with_options(options, |_| {});
    let leader = s.leader();
    let has_all = |w: &World| matches!(replica(w, leader).unwrap().machine(), Machine::Data(m) if m.keys() == 1_000);
    assert!(write_until(&mut s, leader, 5_000, has_all).is_some());
    s
}

#[test]
fn a_replica_catches_up_although_writes_are_faster_than_its_snapshot() {
    let mut s = busy(0);
    let leader = s.leader();
    let [lost, _] = s.others(leader);
    s.world.kill(lost);
    s.world.start(lost);
    assert!(write_until(&mut s, leader, 8_000, |w| w.whole(lost)) > Some(500));
    s.wait(3_000, "equal states", equal);
}

#[test]
fn writes_do_not_wait_for_a_transfer_that_has_stalled() {
    let mut s = busy(0);
    let leader = s.leader();
    let [lost, _] = s.others(leader);
    s.world.kill(lost);
    s.world.start(lost);
    let waits = |w: &World| replica(w, leader).unwrap().write_gate() == Some(WriteGate::Backlog { room: 0 });
    assert!(write_until(&mut s, leader, 8_000, waits).is_some());
    for kind in [KIND_CHUNK, crema_shard::message::KIND_RELAYED] {
        s.world.blocks.push(Block { kind: Some(kind), ..Block::default() });
    }
    let until = s.world.now() + 2_000 * MS;
    assert!(write_until(&mut s, leader, 3_000, |w| w.now() > until) > Some(1_000));
}

#[test]
fn a_replica_keeps_its_old_data_beside_a_snapshot_only_if_both_fit() {
    for (max_memory, leader_dies) in [(1_000_000, false), (300_000, false), (300_000, true)] {
        let mut s = busy(max_memory);
        let leader = s.leader();
        let [behind, other] = s.others(leader);
        s.world.isolate(behind);
        fill(&mut s, leader, 0..100);
        s.world.heal_cuts();
        let has_a_part = |w: &World| replica(w, behind).unwrap().group().transfer_status().held_bytes > 20_000;
        s.wait(8_000, "a transfer", has_a_part);
        assert_eq!(s.replica(behind).unwrap().has_no_state(), max_memory == 300_000);
        if leader_dies {
            s.world.kill(leader);
            s.run(3_000);
            s.expect(other, "key100", set("by two"), Reply::Ok);
            s.world.start(leader);
        }
        s.wait(15_000, "equal states", equal);
        s.expect(behind, "key99", Command::Get, bulk("value 99"));
    }
}

#[test]
fn killing_all_nodes_in_turn_loses_nothing() {
    let mut s = small_log();
    let gateway = s.leader();
    fill(&mut s, gateway, 0..40);
    for node in s.world.ids() {
        s.world.kill(node);
        s.run(100);
        s.world.start(node);
        s.wait(10_000, "ready again", |w| w.host(node).is_some_and(|h| h.view().not_ready.is_none()));
    }
    for node in s.world.ids() {
        (0..40).for_each(|i| s.expect(node, &format!("key{i}"), Command::Get, bulk(&format!("value {i}"))));
    }
    s.wait(3_000, "equal states", equal);
}

#[test]
fn a_replica_is_shown_as_a_learner_until_it_is_a_voter() {
    let mut s = small_log();
    let leader = s.leader();
    fill(&mut s, leader, 0..60);
    let [lost, other] = s.others(leader);
    let standing = |w: &World, at: NodeId| {
        let route = w.host(at)?.view().shards.get(SHARD.0 as usize)?.clone();
        route.replicas.iter().find(|(node, ..)| *node == lost).map(|(_, _, standing)| *standing)
    };
    assert!([leader, other, lost].iter().all(|at| standing(&s.world, *at) == Some(Standing::Voter)));
    s.world.kill(lost);
    s.world.start(lost);
    s.wait(5_000, "a transfer", |w| replica(w, lost).is_some_and(|r| r.group().transfer_status().held_bytes > 200));
    for at in [leader, lost] {
        assert_eq!(standing(&s.world, at), Some(Standing::Learner), "on node {at}");
    }
    s.wait(10_000, "a voter on every node", |w| {
        [leader, other, lost].iter().all(|at| standing(w, *at) == Some(Standing::Voter))
    });
    assert!(s.world.whole(lost));
}

#[test]
fn a_snapshot_transfer_continues_after_its_connections_break() {
    let mut s = small_log();
    let leader = s.leader();
    fill(&mut s, leader, 0..60);
    let [lost, _] = s.others(leader);
    s.world.kill(lost);
    s.world.start(lost);
    s.world.trace.keep_all();
    s.wait(5_000, "a transfer", |w| replica(w, lost).is_some_and(|r| r.group().transfer_status().held_bytes > 500));
    let before = chunks(&s);
    for (from, to) in [(leader, lost), (lost, leader)] {
        s.world.reset(from, to);
    }
    s.wait(10_000, "whole", |w| w.whole(lost));
    let transfers: std::collections::BTreeSet<String> = s
        .world
        .trace
        .tail(usize::MAX)
        .lines()
        .filter(|l| l.contains(&format!("[{SHARD:?} chunk ")) && !l.contains("ack"))
        .filter_map(|l| l.split("chunk ").nth(1)?.split('.').next().map(str::to_owned))
        .collect();
    assert!(before > 0);
    assert_eq!(transfers.len(), 1, "one transfer: {transfers:?}");
}

#[test]
fn lost_chunks_and_acknowledgements_are_sent_again() {
    for kind in [KIND_CHUNK, KIND_CHUNK_ACK] {
        let mut s = small_log();
        let leader = s.leader();
        fill(&mut s, leader, 0..30);
        let [lost, _] = s.others(leader);
        s.world.kill(lost);
        s.world.start(lost);
        s.wait(5_000, "a transfer", |w| replica(w, lost).is_some_and(|r| r.group().transfer_status().held_bytes > 200));
        s.world.blocks.push(Block { kind: Some(kind), ..Block::default() });
        s.run(2_500);
        assert!(!s.world.whole(lost));
        s.world.blocks.clear();
        s.wait(10_000, "whole", |w| w.whole(lost));
        s.wait(3_000, "equal states", equal);
    }
}

/// Later chunks show the sender that one was lost. If none follows, it asks after a second.
#[test]
fn a_short_loss_delays_a_transfer_by_at_most_a_second() {
    for kind in [KIND_CHUNK, KIND_CHUNK_ACK] {
        let mut s = small_log();
        let leader = s.leader();
        fill(&mut s, leader, 0..60);
        let [lost, _] = s.others(leader);
        s.world.kill(lost);
        s.world.start(lost);
        s.wait(5_000, "a transfer", |w| replica(w, lost).is_some_and(|r| r.group().transfer_status().held_bytes > 200));
        s.world.blocks.push(Block { kind: Some(kind), ..Block::default() });
        s.run(5);
        s.world.blocks.clear();
        assert!(!s.world.whole(lost));
        s.wait(2_500, "whole", |w| w.whole(lost));
    }
}

#[test]
fn a_replica_gets_its_data_if_sender_or_receiver_fails() {
    for leader_dies in [false, true] {
        for step in 0..24 {
            let mut s = small_log();
            let leader = s.leader();
            fill(&mut s, leader, 0..30);
            let [lost, _] = s.others(leader);
            s.world.kill(lost);
            s.run(50);
            s.world.start(lost);
            // The replica is registered after about 700 ms, and complete about 100 ms later.
            s.run(600 + 15 * step);
            if leader_dies && !s.world.whole(lost) {
                // Its memory is needed, so it only pauses, for longer than an election.
                s.world.pause(leader);
                s.run(3_000);
                s.world.resume(leader);
            } else {
                let victim = if leader_dies { leader } else { lost };
                s.world.kill(victim);
                s.run(700);
                s.world.start(victim);
            }
            s.wait(15_000, "all whole", |w| w.ids().into_iter().all(|n| w.whole(n)));
            s.wait(5_000, "equal states", equal);
            s.expect(lost, "key29", Command::Get, bulk("value 29"));
        }
    }
}

/// tikv 10533: a delayed vote request reaches a new replica without data.
#[test]
fn an_empty_replica_accepts_messages_of_leaders_only() {
    let mut s = small_log();
    let leader = s.leader();
    fill(&mut s, leader, 0..10);
    let [lost, other] = s.others(leader);
    // Keeps the replica empty. Chunks can also come through the third node.
    for kind in [KIND_CHUNK, crema_shard::message::KIND_RELAYED] {
        s.world.blocks.push(Block { kind: Some(kind), ..Block::default() });
    }
    s.world.kill(lost);
    s.world.start(lost);
    s.wait(5_000, "an empty replica", |w| replica(w, lost).is_some_and(|r| r.has_no_state()));
    s.run(500);
    // Two voters are left. Without one there is no election, even if the other asks the empty replica.
    s.world.isolate(leader);
    let term = s.replica(other).expect("a voter").leadership().term;
    for _ in 0..50 {
        s.run(100);
        assert!(s.replica(other).is_some_and(|r| !r.leadership().leads));
        assert!(s.replica(lost).is_some_and(|r| r.has_no_state()));
    }
    let after = s.replica(other).expect("a voter").leadership().term;
    assert_eq!(term, after, "not even a pre-vote was granted");
    s.world.heal_cuts();
    s.world.blocks.clear();
    s.wait(15_000, "whole", |w| w.whole(lost));
    s.expect(lost, "key9", Command::Get, bulk("value 9"));
}

#[test]
fn a_replica_counts_for_the_majority_after_a_snapshot() {
    let mut s = small_log();
    let leader = s.leader();
    fill(&mut s, leader, 0..10);
    let [lost, other] = s.others(leader);
    s.world.kill(lost);
    s.world.start(lost);
    s.wait(10_000, "whole", |w| w.whole(lost));
    s.world.isolate(other);
    s.run(1_500);
    s.expect(lost, "k", set("kept by two"), Reply::Ok);
    // Only the new replica has the write: the third one returns without it, and the leader is paused.
    s.world.heal_cuts();
    s.world.conditions.delay = (MS, 2 * MS);
    let leading = s.leader();
    s.world.pause(leading);
    s.run(3_000);
    let gateway = [lost, other].into_iter().find(|n| *n != leading).expect("another");
    s.expect(gateway, "k", Command::Get, bulk("kept by two"));
    s.world.resume(leading);
    s.run(2_000);
}

#[test]
fn a_database_can_be_flushed_during_a_snapshot_transfer() {
    for durable in [0, 1_000] {
        for flushed in [0u8, 1] {
            let options = Options { max_log_bytes: 2_000, chunk_bytes: 100, durable, ..Options::default() };
            let mut s = Scenario::with_options(options, |_| {});
            let leader = s.leader();
            let key = |db: u8, i: u32| if db == 0 { format!("key{i}") } else { format!("key{i}@{db}") };
            for i in 0..120 {
                s.expect(leader, &key((i % 3) as u8, i), set("before"), Reply::Ok);
            }
            let [behind, _] = s.others(leader);
            s.world.kill(behind);
            if durable > 0 {
                s.world.wipe(behind);
            }
            s.world.start(behind);
            s.wait(8_000, "a transfer", |w| {
                replica(w, leader).is_some_and(|r| r.group().transfer_status().sent_bytes > 500)
            });
            s.expect(leader, &key(flushed, 0), Command::Flush, Reply::Ok);
            for i in 0..30 {
                s.expect(leader, &key((i % 3) as u8, i + 90), set("after"), Reply::Ok);
            }
            s.wait(15_000, "equal states", equal);
            for node in s.world.ids() {
                for i in 0..120 {
                    let found = match (i, (i % 3) as u8 == flushed) {
                        (90.., _) => bulk("after"),
                        (_, true) => Reply::Nil,
                        (_, false) => bulk("before"),
                    };
                    s.expect(node, &key((i % 3) as u8, i), Command::Get, found);
                }
            }
        }
    }
}

#[test]
fn a_checkpoint_gives_way_to_a_snapshot_that_the_majority_needs() {
    let options = Options { durable: 1_000, max_log_bytes: 2_000, checkpoint_log_bytes: 2_000, ..Options::default() };
    let mut s = Scenario::with_options(Options { chunk_bytes: 100, ..options }, |_| {});
    let leader = s.leader();
    let [behind, other] = s.others(leader);
    s.world.isolate(behind);
    fill(&mut s, leader, 0..300);
    s.wait(2_000, "no checkpoint runs", |w| !replica(w, leader).unwrap().group().disk().checkpoints());
    s.world.conditions.slow_checkpoints = Some((leader, 2_000 * MS));
    for key in 300..600 {
        fill(&mut s, leader, key..key + 1);
        if s.replica(leader).unwrap().group().disk().checkpoints() {
            break;
        }
    }
    assert!(s.replica(leader).unwrap().group().disk().checkpoints());
    s.world.heal_cuts();
    s.run(200);
    s.world.kill(other);
    s.expect(leader, "key0", set("new"), Reply::Ok);
}

#[test]
fn with_limited_memory_writes_wait_for_a_slow_follower_but_not_for_a_stopped_one() {
    let mut s = busy(1 << 30);
    let leader = s.leader();
    let [slow, _] = s.others(leader);
    s.world.conditions.lags.insert((leader, slow), 100 * MS);
    let until = s.world.now() + 2_000 * MS;
    let keeps_up = |w: &World| {
        let [first, last] = [leader, slow].map(|node| replica(w, node).unwrap().applied().0);
        assert!(first - last <= 16, "it lacks {} entries", first - last);
        w.now() > until
    };
    assert!(write_until(&mut s, leader, 3_000, keeps_up) > Some(400));

    s.world.pause(slow);
    let until = s.world.now() + 2_000 * MS;
    assert!(write_until(&mut s, leader, 3_000, |w| w.now() > until) > Some(2_000));
}

#[test]
fn writes_keep_a_least_rate_beside_a_very_slow_transfer() {
    let mut s = busy(0);
    let leader = s.leader();
    let [lost, _] = s.others(leader);
    s.world.kill(lost);
    s.world.start(lost);
    let waits = |w: &World| replica(w, leader).unwrap().write_gate() == Some(WriteGate::Backlog { room: 0 });
    assert!(write_until(&mut s, leader, 8_000, waits).is_some());
    s.world.conditions.lags.insert((leader, lost), 400 * MS);
    let until = s.world.now() + 20_000 * MS;
    let written = write_until(&mut s, leader, 21_000, |w| w.now() > until);
    // 500 bytes in a second are about two entries.
    assert!(written > Some(35), "{written:?}");
}
