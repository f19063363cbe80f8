//! A random operator restores old directories, restarts nodes with wrong clocks, fills disks, and changes shards and
//! voters meanwhile.

#![allow(clippy::print_stdout, reason = "a failed test shows the steps of the operator")]

use crate::restores::{snapshot, start_with};
use crate::{REPLY, client, dialogue, shown, until_reply_has};
use crema_shard::sim::rng::Rng;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::wrong_clock::WrongClock;
use crema_tests::process::{Cluster, Context, Failure, Keeps, Result, cluster, eventually, http, small_disk, turn};
use crema_tests::seeds::seeds;
use crema_tests::skip::skip;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

const NODES: [u64; 4] = [1, 2, 3, 4];
const STEPS: u32 = 12;
const SETTLED: Duration = Duration::from_secs(180);
/// The operator goes on without an answer.
const GLANCE: Duration = Duration::from_secs(1);

struct Operator {
    cluster: Cluster,
    rng: Rng,
    copies: BTreeMap<u64, PathBuf>,
    /// A careful one restores a directory only while all other nodes are intact.
    is_careful: bool,
    acknowledged: Vec<String>,
}

impl Operator {
    fn get(&self, node: u64, path: &str) -> Result<Vec<serde_json::Value>> {
        Ok(http::get_json(self.cluster.addr(node, Use::Http), path)?.as_array().cloned().unwrap_or_default())
    }

    /// The cluster may refuse it.
    fn order(&self, node: u64, words: &str) {
        let line = format!("{words} --http-addr {}", self.cluster.addr(node, Use::Http));
        println!("crema {line}");
        let _ = cluster::run("order", self.cluster.scratch(), &Vec::from_iter(line.split(' ').map(String::from)));
    }

    fn act(&mut self) {
        let (node, at) = (*self.rng.pick(&NODES), *self.rng.pick(&NODES));
        let mut shards = self.get(at, "/v1/shards").unwrap_or_default();
        shards.sort_by_key(|shard| shard["first_slot"].as_u64());
        let from = self.rng.below(shards.len().max(1) as u64) as usize;
        match (self.rng.below(10), &shards[from..]) {
            (0, _) => _ = self.copies.insert(node, snapshot(&mut self.cluster, node)),
            (1 | 2, _) => self.restore(node),
            (3, _) => self.restart_some(),
            (8, _) => self.fill_some_disks(),
            (9, _) => self.free_disks(),
            (4, [shard, ..]) => self.order(at, &format!("shards split {}", shard["shard"])),
            (5, [left, right, ..]) => self.order(at, &format!("shards merge {} {}", left["shard"], right["shard"])),
            _ => {
                let is_full = self.get(at, "/v1/voters").is_ok_and(|voters| voters.len() == NODES.len());
                self.order(at, &if is_full { format!("voters remove {node}") } else { format!("voters add {node}") });
            }
        }
        for node in NODES {
            let keys = [0, 1].map(|_| format!("k{}", self.rng.next_u64()));
            let write = format!("MSET {} v {} v", keys[0], keys[1]);
            let reply = Client::connect(self.cluster.addr(node, Use::Redis), GLANCE).and_then(|mut c| c.call(&write));
            if reply.is_ok_and(|reply| reply == Value::ok()) {
                self.acknowledged.extend(keys);
            }
        }
    }

    fn restore(&mut self, node: u64) {
        let Some(copy) = self.copies.get(&node).cloned() else { return };
        println!("restore node {node}");
        if self.is_careful {
            self.settle();
        }
        self.cluster.kill(node).unwrap();
        self.cluster.disk(node).free();
        start_with(&mut self.cluster, node, &copy);
        if self.is_careful {
            self.settle();
        }
    }

    fn fill_some_disks(&mut self) {
        for node in NODES {
            if let Some(free) = *self.rng.pick(&[None, Some(0), Some(4 << 20)]) {
                println!("leave {free} bytes to node {node}");
                self.cluster.disk(node).fill_up_to(free).unwrap();
            }
        }
    }

    fn free_disks(&self) {
        println!("free all disks");
        NODES.into_iter().for_each(|node| self.cluster.disk(node).free());
    }

    fn restart_some(&mut self) {
        let mut nodes = Vec::from_iter(NODES.into_iter().filter(|_| self.rng.permille(700)));
        let signal = *self.rng.pick(&[Signal::TERM, Signal::KILL]);
        println!("restart {nodes:?} after {signal:?}");
        nodes.iter().for_each(|node| self.cluster.process(*node).signal(signal).unwrap());
        for node in &nodes {
            self.cluster.process(*node).wait(REPLY).unwrap();
            self.cluster.kill(*node).unwrap();
        }
        while !nodes.is_empty() {
            let node = nodes.swap_remove(self.rng.below(nodes.len() as u64) as usize);
            self.cluster.set_clock(node, WrongClock::new(*self.rng.pick(&[0, 120, -120, 86_400])).unwrap());
            self.cluster.restart(node).unwrap();
        }
    }

    /// Does what this node tells its operator to.
    fn follow_advice(&mut self, node: u64) -> Result<()> {
        if self.cluster.process(node).ended()?.is_some() {
            let log = self.cluster.process(node).stderr();
            let says = |text| log.lines().last().is_some_and(|line| line.contains(text));
            let is_outvoted = says("Move the data directory away") && !self.is_careful;
            assert!(is_outvoted || says("move this directory away"), "node {node} has ended");
            println!("replace node {node}");
            self.copies.remove(&node);
            self.cluster.kill(node)?;
            std::fs::remove_dir_all(self.cluster.data_dir(node)).unwrap();
            self.cluster.restart(node)?;
        }
        let status = http::get_json(self.cluster.addr(node, Use::Http), "/v1/status")?;
        if status["down"].as_array().is_some_and(|down| down.iter().any(|group| group["lost"] == true)) {
            assert!(!self.is_careful, "a shard with an intact majority is lost: {status}");
            self.order(node, "recover --accept-data-loss");
        }
        Ok(())
    }

    /// All nodes are ready and have the same table, no change is open, and the replicas of each shard are equal.
    fn check(&self) -> Result<()> {
        let mut first = BTreeMap::new();
        for node in NODES {
            let status = http::get_json(self.cluster.addr(node, Use::Http), "/v1/status")?;
            let moves = http::get_json(self.cluster.addr(node, Use::Http), "/v1/moves")?;
            let shards = self.get(node, "/v1/shards")?;
            let own = shards.iter().filter(|shard| shard["digest"].is_string());
            let mut states =
                own.map(|shard| (shard["shard"].as_u64(), &shard["digest"])).chain([(None, &status["epoch"])]);
            let is_equal = states.all(|(of, state)| first.entry(of).or_insert_with(|| state.clone()) == state);
            if status["ready"] != true || moves["open"] != 0 || !is_equal {
                return Err(Failure::new(format!("node {node}: {status}, {moves}, {shards:?}")));
            }
        }
        Ok(())
    }

    fn settle(&mut self) {
        self.free_disks();
        eventually("a cluster at rest", SETTLED, || {
            NODES.map(|node| self.follow_advice(node)).into_iter().collect::<Result<()>>()?;
            // It writes to each shard. A replica that lacks entries cannot follow.
            let all = Vec::from_iter((0..64).map(|key| format!("probe{key} {}", self.rng.next_u64()))).join(" ");
            let mut writer = Client::connect(self.cluster.addr(1, Use::Redis), REPLY).context("node 1")?;
            match writer.call(&format!("MSET {all}")).context("MSET")? {
                reply if reply == Value::ok() => eventually("equal replicas", GLANCE, || self.check()),
                reply => Err(Failure::new(shown(&reply))),
            }
        })
        .unwrap();
    }
}

/// With an odd seed, the operator is careful.
#[test]
fn a_random_operator_ends_with_a_working_cluster() {
    if WrongClock::new(0).is_none() {
        return skip("an operator with wrong clocks", "libfaketime is not installed");
    }
    if let Err(why) = small_disk::available() {
        return skip("an operator with full disks", why);
    }
    for seed in seeds(1..2) {
        println!("CREMA_SEED={seed}");
        let _turn = turn().unwrap();
        let mut cluster = Cluster::ready_keeping(Keeps::SmallDisk(64), NODES.len() as u64, 2, &[]).unwrap();
        let copies = NODES.map(|node| (node, snapshot(&mut cluster, node))).into();
        let (rng, is_careful) = (Rng::new(seed), seed % 2 == 1);
        let mut operator = Operator { cluster, rng, copies, is_careful, acknowledged: Vec::new() };
        (0..STEPS).for_each(|_| operator.act());
        operator.settle();
        let mut reader = client(&operator.cluster, 2);
        for key in operator.acknowledged.iter().filter(|_| is_careful) {
            until_reply_has(&mut reader, &format!("STRLEN {key}"), "1");
        }
    }
}

#[test]
fn after_a_restart_with_one_wrong_clock_lifetimes_stay_and_shards_merge() {
    let Some(ahead) = WrongClock::new(86_400) else { return skip("a wrong clock", "libfaketime is not installed") };
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 2, &[crate::NO_DEADLINE]).unwrap();
    dialogue(&mut client(&cluster, 1), "SET a 1 EX 20000 -> OK\nSET b 2 EX 20000 -> OK");
    cluster.kill_all().unwrap();
    cluster.set_clock(1, ahead);
    cluster.restart_all().unwrap();
    cluster.wait_ready(REPLY).unwrap();
    let info = shown(&client(&cluster, 1).call("INFO server").unwrap());
    let its_time: u128 = info.lines().find_map(|line| line.strip_prefix("server_time_usec:")).unwrap().parse().unwrap();
    assert!(its_time > SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros() + 80_000_000_000, "the clock is wrong");
    cluster.reshape(2, "merge 0 1").unwrap();
    dialogue(&mut client(&cluster, 2), "TTL a -> 19\nTTL b -> 19");
}
