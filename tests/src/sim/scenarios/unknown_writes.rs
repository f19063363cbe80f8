//! After an unknown write, a read at its node waits until it has run or never can. See `docs/design/unknown-writes.md`.
//!
//! Of four shards, b is in shard 0, c in 1, d in 2, and a in 3.

use super::merge_mutants::finds;
use super::merges::has_shards;
use super::*;
use crate::sim::scripts::run_job;
use crema_core::mutant::Mutant;
use crema_core::operation::fences::SetFences;
use crema_core::shard_state::fences::{FencedWrites, MAX_FENCES, MAX_FENCES_OF_PROCESS};
use crema_core::{Slot, encode_ops};
use crema_shard::shape::Change;

/// It belongs to shard 3, and raises a key of shard 0.
const UNDECLARED: &str = "eval redis.call('incr','b') 1 a";

fn cluster(options: Options) -> Scenario {
    Scenario::with_shards(options, |world| {
        (world.worker, world.conditions.has_quick_jobs, world.conditions.wanted_leases) = (run_job, true, 1_000);
    })
}

impl Scenario {
    /// Opens the sessions of the write, and sends it again while these nodes are paused. They stay paused.
    fn lose(&mut self, node: NodeId, write: &str, paused: &[NodeId]) {
        assert!(!self.reply_to(node, write).starts_with('-'));
        paused.iter().for_each(|node| self.world.pause(*node));
        let text = self.reply_to(node, write);
        assert!(text.starts_with("-UNKNOWN"), "{write}: {text}");
    }

    /// The write becomes unknown while it waits in the network, and so does what follows it to that node.
    fn delay(&mut self, node: NodeId, to: NodeId, write: &str) {
        // If a heartbeat is delayed with it, the node finds a relay.
        let is_unknown = (0..3).any(|_| {
            self.run(17);
            self.world.conditions.lags.insert((node, to), 5_000 * MS);
            let write = self.begin(node, write);
            self.run(5);
            self.world.conditions.lags.clear();
            self.text_of(write).starts_with("-UNKNOWN")
        });
        assert!(is_unknown);
    }

    /// As a client that follows the manual. It reads under the lease if it may.
    fn first_answer(&mut self, node: NodeId, key: &str) -> ClientResult {
        let mut answers = (0..200).map(|_| {
            let conn = self.world.connect();
            let asked = self.ask(node, conn, key, &Command::Get, PATIENCE);
            self.answer(asked, 6_000)
        });
        answers.find(replied).flatten().expect("an answer")
    }

    fn stays(&mut self, node: NodeId, key: &str, first: &ClientResult) -> bool {
        self.run(3_000);
        self.first_answer(node, key) == *first
    }

    /// Other processes set as many fences in shard 0 as it can have.
    fn fill_with_fences(&mut self, node: NodeId) {
        let fence = |last| FencedWrites { shard: ShardId(2), is_cross_shard_session: false, first: last, last };
        let fences = Vec::from_iter((0..MAX_FENCES_OF_PROCESS as u64).map(fence));
        let list = &SetFences::list_of(&fences);
        for process in 1..=(MAX_FENCES / MAX_FENCES_OF_PROCESS) as u64 {
            let (conn, ops) = (self.world.connect(), encode_ops(&[SetFences { slot: Slot(0), process, list }.into()]));
            let token = self.world.submit(node, conn, "b", true, ops.unwrap(), PATIENCE).unwrap();
            assert!(replied(&self.answer((conn, token), 1_000)));
        }
    }

    /// How many fences all replicas have against shard 3.
    fn fences(&self) -> usize {
        let hosts = self.world.alive().into_iter().filter_map(|node| self.world.host(node));
        let states = hosts.flat_map(|host| host.replicas().iter()).filter_map(|replica| replica.machine().data());
        states.map(|state| state.clock_and_fences_for(ShardId(3)).1.len()).sum()
    }
}

/// Shard 3 has a copy of the script, and its only node is paused. Returns the gateway, which leads shard 0, and that node.
fn with_paused_script(seed: u64) -> (Scenario, NodeId, NodeId) {
    let mut s = cluster(Options { seed, nodes: 4, replication: 1, ..Options::default() });
    let (node, paused) = (s.leader(), s.world.leader(ShardId(3)).unwrap());
    s.lose(node, UNDECLARED, &[paused]);
    (s, node, paused)
}

#[test]
fn the_first_read_after_a_pause_of_the_majority_is_final() {
    for (write, key) in
        [("incr a", "a"), ("incr a; incr b", "b"), ("eval redis.call('incr','d') 2 a d", "d"), (UNDECLARED, "b")]
    {
        let holds = |seed| {
            let mut s = cluster(Options { seed, ..Options::default() });
            let node = s.others(s.world.leader(ShardId(3)).unwrap())[seed as usize % 2];
            let paused = s.others(node);
            s.lose(node, write, &paused);
            paused.into_iter().for_each(|node| s.world.resume(node));
            let first = s.first_answer(node, key);
            s.stays(node, key, &first)
        };
        assert!((1..=6).all(holds), "{write}");
    }
}

#[test]
fn a_read_waits_for_a_write_that_slow_disks_have_not_committed() {
    // The keys a and e share their shard, but not their slot.
    for (write, read) in [("incr a", "get a"), ("rename a e", "get e")] {
        finds(Mutant::ReadBeforeUnknownWrite, |seed| {
            let mut s = cluster(Options { seed, durable: 1_000, ..Options::default() });
            let node = NodeId(1 + seed % 3);
            assert_eq!(s.reply_to(node, "incr a"), ":1");
            // The leader can still answer reads.
            s.world.conditions.persist = Some((3_500 * MS, 3_500 * MS));
            let write = s.begin(node, write);
            s.run(100);
            s.world.conditions.persist = None;
            assert!(s.text_of(write).starts_with("-UNKNOWN"));
            let first = s.reply_to(node, read);
            s.run(3_000);
            s.reply_to(node, read) == first
        });
    }
}

#[test]
fn a_healthy_shard_answers_at_once_and_then_refuses_the_script() {
    for mutant in [Mutant::FenceIgnored, Mutant::LeaseBeforeUnknownWrite] {
        finds(mutant, |seed| {
            let (mut s, node, paused) = with_paused_script(seed);
            let began = s.world.now();
            let first = s.first_answer(node, "b");
            assert!(s.world.now() - began <= 100 * MS);
            assert_eq!(s.reply_to(node, "incr c"), ":1");
            s.world.resume(paused);
            s.stays(node, "b", &first)
        });
    }
}

#[test]
fn the_fences_of_other_processes_displace_none() {
    let (mut s, node, paused) = with_paused_script(1);
    let first = s.first_answer(node, "b");
    s.fill_with_fences(node);
    s.world.resume(paused);
    assert!(s.stays(node, "b", &first));
}

#[test]
fn a_read_waits_for_the_write_itself_if_its_shard_has_no_room_for_a_fence() {
    let (mut s, node, paused) = with_paused_script(1);
    s.fill_with_fences(s.world.leader(ShardId(1)).unwrap());
    assert!(s.reply_to(node, "get b").contains("not executed"));
    s.world.resume(paused);
    let first = s.first_answer(node, "b");
    assert!(s.stays(node, "b", &first));
}

#[test]
fn a_shard_that_was_down_when_the_write_was_settled_loses_its_fence_later() {
    let (mut s, node, paused) = with_paused_script(1);
    let fenced = s.world.leader(ShardId(1)).unwrap();
    s.first_answer(node, "c");
    s.world.isolate(fenced);
    s.world.resume(paused);
    s.run(10_000);
    assert!(s.fences() > 0);
    s.world.heal_cuts();
    s.run(5_000);
    assert_eq!(s.fences(), 0);
}

#[test]
fn a_fence_stays_through_a_restart_of_its_node() {
    let holds = |seed| {
        let mut s = cluster(Options { seed, nodes: 4, replication: 1, durable: 1_000, ..Options::default() });
        let [fenced, node, paused] = [0, 1, 3].map(|shard| s.world.leader(ShardId(shard)).unwrap());
        s.lose(node, UNDECLARED, &[paused]);
        let first = s.first_answer(node, "b");
        s.world.kill(node);
        s.world.start(node);
        s.run(3_000);
        // The new process settles this write by sending its own fences.
        s.lose(node, "incr {b}x", &[fenced]);
        s.world.resume(fenced);
        s.first_answer(node, "{b}x");
        s.world.resume(paused);
        s.stays(node, "b", &first)
    };
    assert!((1..=3).all(holds));
}

#[test]
fn a_fence_follows_its_slots_through_a_split() {
    finds(Mutant::ChildForgetsFences, |seed| {
        let mut s = cluster(Options { seed, nodes: 4, replication: 1, ..Options::default() });
        let (node, coordinator) = (s.leader(), s.world.leader(ShardId(3)).unwrap());
        assert_eq!(s.reply_to(node, "incr a"), ":1");
        // A split needs all leaders, so the script waits in the network.
        s.delay(node, coordinator, UNDECLARED);
        let first = s.first_answer(node, "b");
        s.world.reshape(node, Change::Split(SHARD, Slot(100)));
        s.wait(500, "the split", |world| has_shards(world, 5));
        s.stays(node, "b", &first) && s.fences() == 0
    });
}

#[test]
fn only_the_keys_of_a_plain_write_wait_and_fences_end_with_their_writes() {
    let (mut s, node, paused) = with_paused_script(1);
    s.first_answer(node, "b");
    assert!(s.fences() > 0);
    s.world.resume(paused);
    s.run(3_000);
    assert_eq!(s.fences(), 0);

    s.lose(node, "incr a", &[paused]);
    let view = s.world.host(node).unwrap().view();
    assert_eq!(Vec::from_iter(view.shards.iter().map(|shard| shard.has_unknown_write)), [false, false, false, true]);
    assert!(s.reply_to(node, "get a").contains("not executed"));
    s.world.resume(paused);
    s.run(3_000);
    assert!(s.world.host(node).unwrap().view().shards.iter().all(|shard| !shard.has_unknown_write));
}

#[test]
fn a_script_that_reads_an_undeclared_key_does_not_pass_its_unknown_write() {
    finds(Mutant::ScriptBeforeUnknownWrite, |seed| {
        let mut s = cluster(Options { seed, nodes: 4, replication: 1, ..Options::default() });
        let [node, owner] = [1, 3].map(|shard| s.world.leader(ShardId(shard)).unwrap());
        assert_eq!(s.reply_to(node, "incr a"), ":1");
        // The coordinator of the script, shard 0, has a quick way to shard 3.
        s.delay(node, owner, "incr a");
        let read = "eval return(redis.call('get','a')) 1 b";
        let mut answers = (0..400).map(|_| (s.reply_to(node, read), s.run(10)).0);
        let first = answers.find(|text| !text.contains("not executed")).expect("an answer");
        s.run(3_000);
        s.reply_to(node, read) == first
    });
}

#[test]
fn sort_by_a_pattern_does_not_pass_an_unknown_write() {
    finds(Mutant::ReadBeforeUnknownWrite, |seed| {
        let mut s = cluster(Options { seed, nodes: 4, replication: 1, ..Options::default() });
        let [node, owner] = [1, 3].map(|shard| s.world.leader(ShardId(shard)).unwrap());
        assert_eq!([s.reply_to(node, "rpush b a"), s.reply_to(node, "incr a")], [":1", ":1"]);
        s.delay(node, owner, "incr a");
        let read = "sort b by nosort get *";
        let first = (0..9).map(|_| s.reply_to(node, read)).find(|text| text.starts_with('*')).expect("an answer");
        s.run(3_000);
        s.reply_to(node, read) == first
    });
}

#[test]
fn scripts_go_on_in_the_healthy_shards() {
    for write in ["incr a", UNDECLARED, "blpop a 0"] {
        let mut s = cluster(Options { nodes: 4, replication: 1, ..Options::default() });
        let (node, paused) = (s.leader(), s.world.leader(ShardId(3)).unwrap());
        if write.starts_with("blpop") {
            assert_eq!(s.reply_to(node, "rpush a 1 2"), ":2");
        }
        s.lose(node, write, &[paused]);
        let began = s.world.now();
        assert_eq!(s.reply_to(node, "eval return(1) 1 c"), ":1", "{write}");
        assert!(s.world.now() - began <= 100 * MS, "{write}");
        assert_eq!(s.reply_to(node, "eval return(redis.call('incr','d')) 1 c"), ":1", "{write}");
    }
}

#[test]
fn a_read_waits_until_an_unknown_pop_has_given_its_element_back() {
    finds(Mutant::ReadBeforeUnknownPop, |seed| {
        ["blpop a 0", "blpop b a 0"].into_iter().all(|pop| {
            let mut s = cluster(Options { seed, ..Options::default() });
            let node = s.others(s.world.leader(ShardId(3)).unwrap())[seed as usize % 2];
            assert_eq!(s.reply_to(node, "rpush a 1 2"), ":2");
            let paused = s.others(node);
            s.lose(node, pop, &paused);
            paused.into_iter().for_each(|node| s.world.resume(node));
            let first = (0..9).map(|_| s.reply_to(node, "llen a")).find(|text| text.starts_with(':'));
            first.expect("an answer") == ":1"
        })
    });
}

#[test]
fn an_unknown_pop_over_shards_keeps_no_key_of_a_healthy_shard() {
    let mut s = cluster(Options { nodes: 4, replication: 1, ..Options::default() });
    let [paused, node] = [0, 1].map(|shard| s.world.leader(ShardId(shard)).unwrap());
    assert_eq!(s.reply_to(node, "rpush a 1 2"), ":2");
    s.lose(node, "blpop b a 0", &[paused]);
    let began = s.world.now();
    assert_eq!(s.reply_to(node, "llen a"), ":1");
    assert!(s.world.now() - began <= 100 * MS);
    s.world.resume(paused);
    s.run(3_000);
    assert_eq!(s.reply_to(node, "llen a"), ":1");
}

#[test]
fn a_fence_stays_through_a_merge() {
    finds(Mutant::MergeForgetsFences, |seed| {
        let mut s = cluster(Options { seed, nodes: 5, ..Options::default() });
        let [node, coordinator] = [1, 3].map(|shard| s.world.leader(ShardId(shard)).unwrap());
        assert_eq!(s.reply_to(node, "incr a"), ":1");
        s.run(3_000);
        s.delay(node, coordinator, "eval redis.call('incr','c') 1 a");
        // Only the right shard gets the fence.
        let first = s.first_answer(node, "c");
        s.world.reshape(node, Change::Merge(SHARD, ShardId(1)));
        s.wait(1_900, "the merge", |world| has_shards(world, 3));
        s.stays(node, "c", &first) && s.fences() == 0
    });
}
