//! The rules that split and merge shards, under changing loads and faults. See `docs/design/shard-count.md`.

use super::cross_shard::Sent;
use super::merges::has_shards;
use super::*;
use crate::sim::collections::request::bytes_of;
use crate::sim::scripts::run_job;

use crema_core::version::CLUSTER_VERSION;
use crema_shard::sim::rng::Rng;
use crema_shard::{Input, Measured, WaitSignal};
use std::collections::BTreeSet;

const NODES: u64 = 5;
/// Of each node.
const REQUESTS_PER_S: u32 = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    /// Reads of two shards, at nodes that are nearly idle.
    LightReads,
    /// Writes of two shards, at busy nodes.
    Pipelines,
    /// Clients that ask the leaders, and keep them busy.
    ClusterClients,
}

/// Its pipelines raise the counters a and b together.
struct Run {
    s: Scenario,
    /// `None`: no faults.
    faults: Option<Rng>,
    /// The node that a fault has stopped or isolated.
    away: Option<NodeId>,
    open: Vec<(Sent, bool)>,
    sent_writes: u64,
    acknowledged_writes: u64,
}

impl Load {
    fn request(self) -> &'static str {
        match self {
            Load::LightReads => "mget a b",
            Load::Pipelines => "incr a; incr b",
            Load::ClusterClients => "get a",
        }
    }

    /// The simulator has no processors and no Redis connections.
    fn measured(self) -> Measured {
        let none = Measured::default();
        match self {
            Load::LightReads => Measured { busy_percent: 3, ..none },
            Load::Pipelines => Measured { busy_percent: 90, wide: REQUESTS_PER_S, ..none },
            Load::ClusterClients => Measured { busy_percent: 90, direct: REQUESTS_PER_S, ..none },
        }
    }
}

impl Run {
    fn new(options: Options, has_faults: bool) -> Run {
        let faults = has_faults.then(|| Rng::new(options.seed));
        let options = Options { nodes: NODES, shards: NODES as u32, has_rules: true, durable: 1_000, ..options };
        let s = Scenario::with_shards(options, |world| {
            (world.worker, world.conditions.has_quick_jobs) = (run_job, true);
        });
        Run { s, faults, away: None, open: Vec::new(), sent_writes: 0, acknowledged_writes: 0 }
    }

    fn second_of(&mut self, load: Load) {
        self.change_faults();
        let is_ready = |node: &NodeId| self.s.world.host(*node).is_some_and(|host| host.view().not_ready.is_none());
        let nodes = Vec::from_iter(self.s.world.alive().into_iter().filter(is_ready));
        nodes.iter().for_each(|node| self.s.world.shell_input(*node, Input::Measured(load.measured())));
        for _ in 0..REQUESTS_PER_S {
            for node in &nodes {
                self.sent_writes += u64::from(load == Load::Pipelines);
                self.open.push((self.s.begin(*node, load.request()), load == Load::Pipelines));
            }
            self.s.run(1_000 / u64::from(REQUESTS_PER_S));
            self.check_replies();
        }
    }

    /// About once in 8 s, a node is away for about 2 s. Half of the time, that is the leader of the meta group.
    fn change_faults(&mut self) {
        let (Some(rng), world) = (&mut self.faults, &mut self.s.world) else { return };
        if let Some(node) = self.away.take_if(|_| rng.permille(500)) {
            world.heal_cuts();
            if world.host(node).is_none() {
                world.start(node);
            }
        } else if self.away.is_none() && rng.permille(150) {
            let any = *rng.pick(&world.ids());
            let node = *self.away.insert(world.leader(ShardId::META).filter(|_| rng.permille(500)).unwrap_or(any));
            if rng.permille(500) {
                world.kill(node);
                self.open.retain(|((gateway, ..), _)| *gateway != node);
            } else {
                world.isolate(node);
            }
        }
    }

    fn check_replies(&mut self) {
        let answers = std::mem::take(&mut self.s.answers);
        for ((node, id, pending), is_write) in self.open.extract_if(.., |((_, id, _), _)| answers.contains_key(id)) {
            self.s.world.signal(node, id.0, id.1, WaitSignal::Delivered);
            let reply = String::from_utf8(bytes_of(pending, &answers[&id]).to_vec()).unwrap();
            if let Some(pair) = reply.strip_prefix("*2\r\n") {
                let (a, b) = pair.split_at(pair.len() / 2);
                assert_eq!(a, b, "the counters differ");
                self.acknowledged_writes += u64::from(is_write);
            }
        }
    }

    /// The nodes that lead a shard, if all nodes agree on the shards.
    fn leaders(&self) -> usize {
        let (world, shards) = (&self.s.world, self.s.world.shards());
        let leaders = BTreeSet::from_iter(shards.iter().filter_map(|shard| world.leader(*shard)));
        if has_shards(world, shards.len()) && leaders.len() == shards.len() { leaders.len() } else { 0 }
    }

    #[track_caller]
    fn expect_leaders(&mut self, count: u64, load: Load, within_s: u32) {
        let has_them = (0..within_s).any(|_| {
            self.second_of(load);
            self.leaders() as u64 == count
        });
        let (seed, view) = (self.s.world.options().seed, self.s.world.newest_view().unwrap());
        assert!(
            has_them,
            "seed {seed}: {count} leaders under {load:?}: {} shards, {:?}",
            view.shards.len(),
            view.shape
        );
    }

    fn end_faults(&mut self) {
        self.faults = None;
        self.s.world.heal_cuts();
        if let Some(node) = self.away.take().filter(|node| self.s.world.host(*node).is_none()) {
            self.s.world.start(node);
        }
    }

    fn expect_all_writes(mut self) {
        self.s.run(10_000);
        self.check_replies();
        let reply = self.s.reply_to(NodeId(1), "incrby a 0; incrby b 0");
        let counters = Vec::from_iter(reply.split(" :").skip(1).map(|counter| counter.parse::<u64>().unwrap()));
        assert!(self.open.is_empty() && self.acknowledged_writes > 0 && counters[0] == counters[1], "{reply}");
        assert!((self.acknowledged_writes..=self.sent_writes).contains(&counters[0]), "{reply}");
    }
}

#[test]
fn light_reads_of_several_shards_leave_each_node_its_shard() {
    let mut run = Run::new(Options::default(), false);
    (0..15).for_each(|_| run.second_of(Load::LightReads));
    assert_eq!((run.leaders() as u64, run.s.world.newest_view().unwrap().lineage.ids()), (NODES, NODES as u32));
}

#[test]
fn the_shards_follow_the_load_although_nodes_fail() {
    for seed in 1..=4 {
        let mut run = Run::new(Options { seed, ..Options::default() }, true);
        run.expect_leaders(1, Load::Pipelines, 90);
        run.expect_leaders(NODES, Load::ClusterClients, 60);
        run.expect_leaders(1, Load::Pipelines, 120);
        // Each new leader of the meta group waits for the whole hold.
        run.end_faults();
        run.expect_leaders(NODES, Load::LightReads, 150);
        run.expect_all_writes();
    }
}

#[test]
fn loads_that_alternate_merge_the_shards_ever_more_rarely() {
    let (mut run, mut merges_at) = (Run::new(Options::default(), false), Vec::new());
    for second in 0..260 {
        let had_one = run.leaders() == 1;
        run.second_of(if second / 20 % 2 == 0 { Load::Pipelines } else { Load::ClusterClients });
        merges_at.extend((!had_one && run.leaders() == 1).then_some(second));
    }
    let pauses = Vec::from_iter(merges_at.windows(2).map(|pair| pair[1] - pair[0]));
    assert!(!pauses.is_empty() && (0..).zip(&pauses).all(|(n, pause)| *pause >= 30 << (2 * n)), "{merges_at:?}");
    run.expect_all_writes();
}

#[test]
fn a_cluster_that_has_merged_under_version_17_spreads_out_after_its_upgrade() {
    let mut run = Run::new(Options { knows_version: 17, ..Options::default() }, false);
    run.expect_leaders(1, Load::Pipelines, 60);
    run.s.run(6_000);
    run.check_replies();
    run.s.world.install_version(CLUSTER_VERSION);
    for node in run.s.world.ids() {
        run.s.world.kill(node);
        run.s.world.start(node);
        run.s.wait(10_000, "the node is ready", |w| w.host(node).is_some_and(|host| host.view().not_ready.is_none()));
    }
    run.expect_leaders(NODES, Load::LightReads, 60);
    run.expect_all_writes();
}
