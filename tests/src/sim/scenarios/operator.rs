//! A random operator restores old disks, restarts nodes with wrong clocks, and changes shards and voters meanwhile.

use super::recovery::{all_ready, says_lost};
use super::restores::{on_disk, reporters};
use super::*;
use crema_core::Slot;
use crema_shard::Note;
use crema_shard::shape::Change;
use crema_shard::sim::DiskCopy;
use crema_shard::sim::rng::Rng;

const STEPS: u32 = 16;

struct Operator {
    s: Scenario,
    rng: Rng,
    copies: BTreeMap<NodeId, DiskCopy>,
    /// A careful one restores a disk only while all other nodes are intact.
    is_careful: bool,
    acknowledged: Vec<String>,
    restores: u32,
}

impl Operator {
    fn act(&mut self) {
        if self.s.world.alive().len() <= 1 {
            self.settle();
        }
        let (w, rng) = (&mut self.s.world, &mut self.rng);
        let (node, at) = (*rng.pick(&w.ids()), *rng.pick(&w.alive()));
        let shards = Vec::from_iter(w.host(at).unwrap().view().shards.iter().map(|shard| (shard.range, shard.id)));
        let shard = (!shards.is_empty()).then(|| *rng.pick(&shards));
        match (rng.below(8), shard) {
            (0, _) if w.host(node).is_some() => _ = self.copies.insert(node, w.copy_disk(node)),
            (1 | 2, _) => self.restore(node),
            (3, _) => self.restart_some(),
            (4, Some((range, id))) => w.reshape(at, Change::Split(id, Slot(range.start.midpoint(range.end)))),
            (5, Some((range, id))) => {
                let right = shards.iter().find(|(other, _)| other.start == range.end);
                right.into_iter().for_each(|(_, right)| w.reshape(at, Change::Merge(id, *right)));
            }
            _ => {
                let approved = w.approved();
                w.change_voters(at, &[node], !approved.contains(&node) || approved.len() <= 3);
            }
        }
        for _ in 0..3 {
            self.write();
        }
        let pause = self.rng.range(0, 1_500);
        self.s.run(pause);
    }

    fn write(&mut self) {
        let (key, node) = (format!("k{}", self.rng.next_u64()), *self.rng.pick(&self.s.world.alive()));
        let (conn, command, patience) = (self.s.world.connect(), set("v"), Duration::from_millis(500));
        if let Some(token) = self.s.world.submit(node, conn, &key, true, command.encode(&key), patience)
            && self.s.answer((conn, token), 600) == Some(ClientResult::Reply(Reply::Ok))
        {
            self.acknowledged.push(key);
        }
    }

    fn restore(&mut self, node: NodeId) {
        let Some(copy) = self.copies.get(&node).cloned() else { return };
        if self.is_careful {
            self.settle();
        }
        self.restores += 1;
        self.s.world.kill(node);
        self.s.world.restore_disk(&copy);
        self.s.world.start(node);
        if self.is_careful {
            self.s.run(3_000);
            self.settle();
        }
    }

    fn restart_some(&mut self) {
        let mut nodes = self.s.world.alive();
        nodes.retain(|_| self.rng.permille(700));
        if self.rng.permille(500) {
            nodes.iter().for_each(|node| self.s.world.stop(*node));
            self.s.world.run_until(Duration::from_secs(3), |w| nodes.iter().all(|node| w.host(*node).is_none()));
            // A snapshot can be of a moment at which one node has all votes.
            let node = *self.rng.pick(&self.s.world.ids());
            self.copies.extend((!self.is_careful).then(|| (node, self.s.world.copy_disk(node))));
        }
        nodes.iter().for_each(|node| drop(self.s.world.kill(*node)));
        while !nodes.is_empty() {
            let node = nodes.swap_remove(self.rng.below(nodes.len() as u64) as usize);
            self.s.world.jump_wall(node, *self.rng.pick(&[0, 120_000, -120_000, 86_400_000]));
            self.s.world.start(node);
            let pause = self.rng.range(0, 1_000);
            self.s.run(pause);
        }
    }

    /// Does only what the nodes tell it to, until all are ready and no change is open.
    fn settle(&mut self) {
        let is_settled =
            |w: &World| all_ready(w) && w.ids().iter().all(|n| w.host(*n).is_some_and(|h| h.moves_open() == 0));
        for _ in 0..8 {
            if self.s.world.run_until(Duration::from_secs(10), is_settled) {
                return;
            }
            self.s.collect_answers();
            let w = &mut self.s.world;
            for node in w.ids().into_iter().filter(|node| w.host(*node).is_none()).collect::<Vec<_>>() {
                assert!(!self.is_careful && reporters(w, |note| matches!(note, Note::Outvoted { .. })).contains(&node));
                self.copies.remove(&node);
                w.wipe(node);
                w.start(node);
            }
            let groups = Vec::from_iter(w.shards().into_iter().chain([ShardId::META]));
            let mut reporting = w.alive();
            reporting.retain(|node| groups.iter().any(|shard| says_lost(w, *node, *shard)));
            if !reporting.is_empty() {
                assert!(!self.is_careful, "a shard with an intact majority is lost\n{}", w.trace.tail(60));
                w.recover(*self.rng.pick(&reporting), true, &[]);
            }
        }
        let w = &self.s.world;
        let states = w
            .alive()
            .into_iter()
            .filter_map(|n| w.host(n))
            .map(|h| (h.view().not_ready.clone(), h.status().open_changes));
        panic!("it does not settle: {:#?}\n{}", Vec::from_iter(states), w.trace.tail(40));
    }
}

/// Returns the number of restores.
fn operate(seed: u64, is_careful: bool) -> u32 {
    let mut s = on_disk(Options { seed, shards: 2, spares: 1, checkpoint_log_bytes: 4_000, ..Options::default() });
    let copies = s.world.ids().into_iter().map(|node| (node, s.world.copy_disk(node))).collect();
    let mut operator = Operator { s, rng: Rng::new(seed), copies, is_careful, acknowledged: Vec::new(), restores: 0 };
    (0..STEPS).for_each(|_| operator.act());
    operator.s.run(3_000);
    operator.settle();
    let Operator { mut s, acknowledged, restores, .. } = operator;
    for shard in s.world.shards() {
        let key = s.world.key_of(shard, "last");
        s.expect(NodeId(1), &key, set("v"), Reply::Ok);
    }
    for key in acknowledged.iter().filter(|_| is_careful) {
        s.expect(NodeId(2), key, Command::Get, bulk("v"));
    }
    restores
}

fn operate_with_seeds(is_careful: bool) {
    let run = |seed| (seed, std::panic::catch_unwind(|| operate(seed, is_careful)).ok());
    let results = Vec::from_iter(crate::seeds::seeds(1..7).map(run));
    let failed = Vec::from_iter(results.iter().filter(|(_, restores)| restores.is_none()).map(|(seed, _)| seed));
    assert!(failed.is_empty(), "CREMA_SEED: {failed:?}");
    assert!(results.iter().any(|(_, restores)| *restores > Some(0)), "no disk was restored");
}

#[test]
fn a_careful_operator_loses_nothing_and_needs_no_recovery() {
    operate_with_seeds(true);
}

#[test]
fn a_careless_operator_gets_a_working_cluster_by_doing_what_the_nodes_say() {
    operate_with_seeds(false);
}
