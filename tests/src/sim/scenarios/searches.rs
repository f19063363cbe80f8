//! Searches over four shards.

use super::cross_shard::four_shards;
use super::merge_mutants::finds;
use super::*;
use crate::sim::collections::request::{Outcome, bytes_of, texts_of};
use crate::sim::collections::searches::Searches;
use crate::sim::scripts::run_job;
use crema_core::mutant::Mutant;
use crema_core::{EvictionPolicy, Slot};
use crema_shard::MemoryOptions;
use crema_shard::shape::Change;
use crema_shard::sim::rng::Rng;

/// Whether all replies are those of the oracle, through a split, a merge and a failover.
fn searches_are_legal(seed: u64) -> bool {
    let options = Options { seed, shards: 4, nodes: 3 + seed % 2 * 2, ..Options::default() };
    let mut s = Scenario::with_shards(options, |world| world.worker = run_job);
    let (rng, mut searches, mut open, mut answered) = (&mut Rng::new(seed), Searches::default(), [None, None], [0; 2]);
    let (victim, nodes) = (s.leader(), s.others(s.leader()));
    for ms in 0..4_000 {
        match ms {
            400 => s.world.reshape(nodes[0], Change::Split(ShardId(3), Slot(14_000))),
            1_400 => s.world.reshape(nodes[0], Change::Merge(ShardId(0), ShardId(1))),
            2_400 => _ = s.world.kill(victim),
            _ => {}
        }
        for (client, open) in open.iter_mut().enumerate() {
            if open.is_none() && rng.permille(300) {
                let next = if client == 0 { Some(searches.step(rng)) } else { searches.search(rng) };
                *open = next.map(|(line, command)| (s.begin(nodes[client], &line), command));
            }
            if let Some(((_, id, reply), command)) = open.take_if(|((_, id, _), _)| s.answers.contains_key(id)) {
                let reply = bytes_of(reply, &s.answers[&id]);
                assert!(reply[0] != b'-', "at {ms} ms: {reply:?}");
                if let Err(violation) = searches.ended(command, &Outcome::Replied(texts_of(&reply))) {
                    eprintln!("{violation}");
                    return false;
                }
                answered[client] += 1;
            }
        }
        s.run(1);
    }
    assert!(answered.iter().all(|count| *count > 30), "{answered:?}");
    true
}

#[test]
fn a_search_sees_one_moment_of_all_shards() {
    finds(Mutant::SearchReadsOnce, searches_are_legal);
}

#[test]
fn a_pinned_search_sees_no_later_write() {
    finds(Mutant::SearchSeesLaterWrites, |seed| searches_are_legal(seed + 6));
}

#[test]
fn a_split_doubles_no_match() {
    finds(Mutant::SplitKeepsDocuments, |seed| searches_are_legal(seed + 12));
}

#[test]
fn an_expired_key_is_not_found_before_its_removal() {
    finds(Mutant::SearchFindsExpired, |seed| {
        let mut s = four_shards(3, 3);
        assert_eq!(s.reply_to(NodeId(1), "ft.create i schema n numeric; hset a n 1; hset b n 2"), "*3 +OK :1 :1");
        s.run(seed * 9);
        assert_eq!(s.reply_to(NodeId(1), "pexpire a 1"), ":1");
        s.reply_to(NodeId(2), "ft.search i * nocontent") == "*2 :1 $1 b"
    });
}

#[test]
fn a_search_needs_no_log_and_fails_without_a_shard() {
    let mut s = four_shards(4, 1);
    let node = s.leader();
    assert_eq!(
        s.reply_to(node, "hset a n 1; ft.create i schema n numeric; hset b n 2; ft.search i * limit 0 0"),
        "*4 :1 +OK :1 *1 :2"
    );
    s.run(500);
    let before = s.replica(node).unwrap().applied();
    assert_eq!(s.reply_to(node, "ft.search i * nocontent"), "*3 :2 $1 a $1 b");
    assert_eq!(s.replica(node).unwrap().applied(), before);
    s.world.isolate(s.world.leader(ShardId(3)).unwrap());
    let reply = s.reply_to(node, "ft.search i * nocontent");
    assert!(reply.starts_with("-CLUSTERDOWN shard 3"), "{reply}");
}

#[test]
fn an_index_takes_its_memory_from_the_keys_and_follows_eviction() {
    for eviction in [None, EvictionPolicy::by_name("allkeys-lru").unwrap()] {
        let keys = ["other", "d"].map(|prefix| {
            let memory = MemoryOptions { max_memory: 300_000, eviction };
            let mut s = Scenario::with_shards(Options { shards: 2, memory, ..Options::default() }, |world| {
                world.worker = run_job
            });
            s.run(2_000);
            assert_eq!(s.reply_to(NodeId(1), &format!("ft.create i prefix 1 {prefix} schema t tag")), "+OK");
            (0..300).for_each(|i| _ = s.reply_to(NodeId(1), &format!("hset d{i} t {i:01000}")));
            s.run(2_000);
            let (keys, found) = (s.reply_to(NodeId(1), "dbsize"), s.reply_to(NodeId(1), "ft.search i * limit 0 0"));
            assert_eq!(found, format!("*1 {}", if prefix == "d" { &keys } else { ":0" }));
            assert!(eviction.is_some() || s.reply_to(NodeId(1), "ft.create more schema t tag").starts_with("-OOM"));
            keys[1..].parse::<u64>().unwrap()
        });
        assert!((keys[0] / 3..keys[0] * 2 / 3).contains(&keys[1]), "{keys:?} with {eviction:?}");
    }
}
