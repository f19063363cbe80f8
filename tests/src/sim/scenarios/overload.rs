//! Far more requests than the cluster can serve within their deadlines. See `docs/design/overload.md`.
//!
//! Of four shards, b is in shard 0, c in 1, d in 2, and a in 3.

use super::cross_shard::Sent;
use super::merge_mutants::finds;
use super::*;
use crate::sim::collections::request::{bytes_of, send};
use crate::sim::scripts::run_job;
use crema_core::mutant::Mutant;

/// Each job runs one script in this time.
const SCRIPT_TIME: u64 = 150 * MS;

fn cluster(seed: u64) -> Scenario {
    Scenario::with_shards(Options { seed, shards: 4, ..Options::default() }, |world| {
        (world.worker, world.conditions.has_quick_jobs) = (run_job, true);
    })
}

impl Scenario {
    /// So many clients of each node send a pipeline.
    fn flood(&mut self, nodes: &[NodeId], clients: usize, depth: usize, line: &str) -> Vec<Sent> {
        let mut all = Vec::new();
        for node in nodes.iter().cycle().take(clients * nodes.len()) {
            let conn = self.world.connect();
            for _ in 0..depth {
                let (token, reply) = send(&mut self.world, *node, conn, line).unwrap();
                all.push((*node, (conn, token), reply));
            }
        }
        all
    }

    /// Slow processors, with 11 s of work for shard 3.
    fn flood_of_sets(&mut self) -> Vec<Sent> {
        self.world.conditions.nanos_per_byte = 150;
        self.flood(&self.world.ids(), 20, 100, &format!("set a {}", "x".repeat(12_000)))
    }

    /// Waits for all results. Returns the number of errors.
    fn errors_of(&mut self, all: Vec<Sent>) -> usize {
        let is_error = |(_, id, reply): Sent| bytes_of(reply, &self.answer(id, 60_000).expect("a result"))[0] == b'-';
        all.into_iter().map(is_error).filter(|is_error| *is_error).count()
    }

    fn millis_of(&mut self, node: NodeId, line: &str) -> u64 {
        let (began, reply) = (self.world.now(), self.reply_to(node, line));
        assert!(!reply.starts_with('-'), "{reply}");
        (self.world.now() - began) / MS
    }
}

#[test]
fn slow_processors_delay_pipelines_but_hardly_a_single_write() {
    finds(Mutant::QueueUsesDeadline, |seed| {
        let mut s = cluster(seed);
        let (terms, began, all) = (s.terms(), s.world.now(), s.flood_of_sets());
        s.run(3_000);
        for node in s.world.ids() {
            let millis = s.millis_of(node, "incr {a}n");
            assert!(millis <= 1_000, "seed {seed}: {millis} ms at {node:?}");
            assert!(s.world.host(node).unwrap().status().queue_delay >= Duration::from_secs(1));
        }
        let has_no_error = s.errors_of(all) == 0;
        assert!(!has_no_error || s.world.now() - began >= 8_000 * MS && s.terms() == terms);
        has_no_error
    });
}

#[test]
fn short_scripts_wait_for_any_number_of_others() {
    for (seed, line) in (1..).zip(["eval redis.call('incr','a') 1 a", "eval redis.call('incr','a') 2 a b"]) {
        let mut s = cluster(seed);
        s.world.conditions.job_time = SCRIPT_TIME;
        // The first node's scripts fill the leader's queue for longer than the deadline of the second one's.
        let mut all = s.flood(&[NodeId(1)], 50, 1, line);
        s.run(500);
        all.extend(s.flood(&[NodeId(2), NodeId(3)], 30, 1, line));
        assert_eq!((s.errors_of(all), s.reply_to(NodeId(1), "get a")), (0, "$3 110".to_owned()), "{line}");
    }
}

#[test]
fn a_shard_without_progress_fails_all_its_requests_in_time_and_delays_no_other() {
    let mut s = cluster(1);
    let all = s.flood_of_sets();
    s.run(6_000);
    // Its leader stays, and hears no further request.
    let leader = s.world.leader(ShardId(3)).unwrap();
    s.world.blocks.push(Block { to: Some(leader), kind: Some(KIND_REQUESTS), ..Block::default() });
    let node = s.others(leader)[0];
    let key =
        s.world.key_of(s.world.shards().into_iter().find(|shard| s.world.leader(*shard) != Some(leader)).unwrap(), "k");
    s.run(1_000);
    assert!(s.millis_of(node, &format!("incr {key}")) <= 1_000);
    s.run(5_000);
    let own = Vec::from_iter(all.into_iter().filter(|(at, ..)| *at == node));
    assert!(own.iter().all(|(_, id, _)| s.answers.contains_key(id)));
    assert!(s.errors_of(own) > 0);
}

#[test]
fn many_endless_scripts_end_within_one_deadline() {
    let mut s = cluster(1);
    s.world.conditions.endless_scripts = Some(ShardId(3));
    let all = s.flood(&s.world.ids(), 100, 1, "eval redis.call('incr','a') 1 a");
    s.run(5_500);
    assert!(all.iter().all(|(_, id, _)| s.answers.contains_key(id)));
    assert_eq!(s.errors_of(all), 300);
}
