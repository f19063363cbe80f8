//! Each read counts as a use of its key, at whichever replica it is answered.

use super::cross_shard::four_shards;
use super::merge_mutants::finds;
use super::*;
use crate::sim::scripts::run_job;
use crema_core::EvictionPolicy;
use crema_core::mutant::Mutant;
use crema_shard::MemoryOptions;

/// Room for about 300 keys.
pub(super) fn evicting(seed: u64, shards: u32, policy: EvictionPolicy) -> Scenario {
    let memory = MemoryOptions { max_memory: 96 * 1024, eviction: Some(policy) };
    Scenario::with_shards(Options { seed, shards, memory, ..Options::default() }, |world| world.worker = run_job)
}

/// Writes four times as many keys as fit, and calls `read` about ten times for each full turn.
fn flood(s: &mut Scenario, mut read: impl FnMut(&mut Scenario)) {
    for round in 0..40 {
        let pairs = String::from_iter((0..30).map(|i| format!(" flood{round}.{i} {}", "x".repeat(150))));
        assert_eq!(s.reply_to(s.leader(), &format!("mset{pairs}")), "+OK");
        read(s);
        s.run(100);
    }
}

#[test]
fn keys_that_one_request_reads_over_several_shards_stay() {
    finds(Mutant::UnreportedUses, |seed| {
        let (line, reply) = [
            ("sunion a b c d", "*1 $1 x"),
            ("scard a; scard b; scard c; scard d", "*4 :1 :1 :1 :1"),
            ("touch a b c d", ":4"),
        ][seed as usize % 3];
        let mut s = evicting(seed, 4, if seed <= 3 { EvictionPolicy::Lru } else { EvictionPolicy::S3Fifo });
        assert_eq!(s.reply_to(s.leader(), "sadd a x; sadd b x; sadd c x; sadd d x"), "*4 :1 :1 :1 :1");
        flood(&mut s, |s| (0..2).for_each(|_| _ = s.reply_to(s.leader(), line)));
        s.reply_to(s.leader(), line) == reply && s.reply_to(s.leader(), "exists a b c d flood0.0") == ":4"
    });
}

#[test]
fn keys_that_only_a_holder_reads_stay() {
    finds(Mutant::UnreportedUses, |seed| {
        let mut s = evicting(seed, 1, EvictionPolicy::Lru);
        let [holder, _] = s.others(s.leader());
        s.expect(holder, "k", set("used"), Reply::Ok);
        s.world.conditions.wanted_leases = 1_000;
        flood(&mut s, |s| {
            s.run(110);
            s.read_at(holder, "k");
        });
        s.reply_to(s.leader(), "get k") == "$4 used"
    });
}

#[test]
fn each_replica_knows_the_idle_times() {
    let mut s = four_shards(3, 3);
    let idle = |s: &mut Scenario, line: &str| -> Vec<u64> {
        let reply = s.reply_to(NodeId(1), line);
        reply.split(' ').filter_map(|word| word.strip_prefix(':')?.parse().ok()).collect()
    };
    let all = "object idletime a; object idletime b; object idletime c; object idletime d";
    assert_eq!(s.reply_to(NodeId(1), "mset a 1 b 1 c 1 d 1"), "+OK");
    s.run(20_000);
    for line in ["get a", "touch b", "exists c; type c; ttl c; object encoding c"] {
        s.reply_to(NodeId(2), line);
    }
    s.run(5_000);
    let is_near =
        |got: &[u64], want: &[u64]| got.len() == want.len() && got.iter().zip(want).all(|(a, b)| a.abs_diff(*b) <= 1);
    for round in 0..2 {
        let times = idle(&mut s, all);
        assert!(is_near(&times, &[5, 5, 25, 25]), "{times:?} in round {round}");
        assert!(is_near(&idle(&mut s, "object idletime c"), &[25]));
        for shard in s.world.shards() {
            let from = s.world.leader(shard).unwrap();
            s.world.transfer(from, shard, s.others(from)[0]);
        }
        s.run(50);
    }
    assert_eq!(s.reply_to(NodeId(1), "set c 2; object idletime c; object idletime none"), "*3 +OK :0 $-1");
}
