//! Rounds of `kill -9` under recorded load, for one node or all.
//!
//! No acknowledged write may be lost, and no read may be stale. That includes the keys of earlier rounds, and large
//! values.

use super::ballast::Ballast;
use super::cluster::{Cluster, Keeps};
use super::ledger::{self, Ledger};
use super::load::tag_per_shard;
use super::ports::Use;
use super::recorder::{Outcomes, Recorder, Spec};
use super::scenarios::{self, LONG_TIMEOUT, NODES, PROGRESS, READ_TIMEOUT, SHARDS, SHORT_TIMEOUT, SOON};
use super::{Context, Failure, Result};
use crema_shard::sim::rng::Rng;
use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Time limit for a restart.
pub const READY: Duration = Duration::from_secs(60);
/// Neighbouring shards for the clients of a round.
const TAGS: u64 = 3;
/// Large values fill such logs within a round. On disk, this causes checkpoints. In memory, slow replicas need
/// snapshots.
const SMALL_LOGS: &[&str] = &["--max-log-bytes=2mb"];
const SMALL_LOGS_ON_DISK: &[&str] = &["--max-log-bytes=2mb", "--checkpoint-log-bytes=16mb"];
/// More than the limit of a log on disk.
const BALLAST_BYTES: u64 = if cfg!(debug_assertions) { 8 << 20 } else { 20 << 20 };

/// The result of one round.
#[derive(Clone, Debug)]
pub struct Round {
    /// What happened.
    pub what: String,
    /// Outcomes of all commands.
    pub total: Outcomes,
    /// Time from the restart until every shard accepted a write.
    pub writable_after: Duration,
    /// The slowest of these writes.
    pub slowest: String,
    /// Time to judge the history.
    pub judged_in: Duration,
    /// Correct keys of this and earlier rounds.
    pub keys: usize,
    /// Bytes of large values written.
    pub ballast: u64,
    /// Time of the whole round.
    pub took: Duration,
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Round { what, total, writable_after, slowest, judged_in, keys, ballast, took } = self;
        write!(
            f,
            "{what}: {total}; writable after {writable_after:.1?} (slowest: {slowest}); judged in {judged_in:.1?}, "
        )?;
        write!(f, "{keys} keys correct, {} MiB of large values; took {took:.1?}", ballast >> 20)
    }
}

/// A cluster that is killed many times.
pub struct Drill {
    /// The cluster. All its nodes must run between rounds.
    pub cluster: Cluster,
    keeps: Keeps,
    /// Whether no client gives up early.
    is_patient: bool,
    ledger: Ledger,
    ballast: Ballast,
    rng: Rng,
    /// Number of commands.
    pub operations: u64,
    /// Keys that lost an acknowledged write.
    pub lost: u64,
    /// Keys with a wrong read.
    pub stale: u64,
}

impl Drill {
    /// `seed` chooses the victims and times of the kills.
    pub fn new(keeps: Keeps, seed: u64) -> Result<Drill> {
        Drill::with_shards(keeps, SHARDS, seed)
    }

    /// The same with another number of shards at the start.
    pub fn with_shards(keeps: Keeps, shards: u32, seed: u64) -> Result<Drill> {
        let flags = if keeps == Keeps::Disk { SMALL_LOGS_ON_DISK } else { SMALL_LOGS };
        Drill::with_flags(keeps, shards, seed, flags)
    }

    /// For changes during which no command may fail. Neither the nodes nor the clients give up early.
    pub fn patient(seed: u64) -> Result<Drill> {
        let drill = Drill::with_flags(Keeps::Memory, SHARDS, seed, &[SMALL_LOGS, &[super::NO_DEADLINE]].concat())?;
        Ok(Drill { is_patient: true, ..drill })
    }

    fn with_flags(keeps: Keeps, shards: u32, seed: u64, flags: &[&str]) -> Result<Drill> {
        let cluster = Cluster::ready_keeping(keeps, NODES, shards, flags)?;
        let (ledger, rng) = (Ledger::default(), Rng::new(seed));
        let ballast = Ballast::new(&tag_per_shard(SHARDS));
        Ok(Drill { cluster, keeps, is_patient: false, ledger, ballast, rng, operations: 0, lost: 0, stale: 0 })
    }

    /// Kills one node. In half of the rounds it is the one with the most leaders.
    pub fn single(&mut self, name: &str) -> Result<Round> {
        let most = self.rng.permille(500);
        let any = self.rng.range(1, NODES);
        let victim = if most { self.cluster.node_with_most_leaders()? } else { any };
        let (before, down) = (self.moment(500), self.down());
        // On disk, the next kill may come before this node has caught up.
        let wait = self.keeps == Keeps::Memory || self.rng.permille(500);
        self.kept_round(name, |cluster, _| {
            std::thread::sleep(before);
            cluster.kill(victim)?;
            std::thread::sleep(down);
            cluster.restart(victim)?;
            if wait {
                cluster.wait_ready(READY)?;
            }
            Ok(format!("node {victim} killed, restarted after {down:?}"))
        })
    }

    /// Kills all nodes at once. In half of the rounds, two serve before the third restarts: any two must have all
    /// acknowledged writes.
    pub fn whole(&mut self, name: &str) -> Result<Round> {
        let (before, down) = (self.moment(500), self.down());
        let late = self.rng.range(1, NODES);
        let late = self.rng.permille(500).then_some(late);
        self.kept_round(name, |cluster, _| {
            std::thread::sleep(before);
            cluster.kill_all()?;
            std::thread::sleep(down);
            if let Some(late) = late {
                (1..=NODES).filter(|node| *node != late).try_for_each(|node| cluster.restart(node))?;
                scenarios::wait_writable(cluster, &format!("{name}:two"))?;
            }
            cluster.restart_all()?;
            cluster.wait_ready(READY)?;
            let late = late.map_or(String::new(), |node| format!(", node {node} last"));
            Ok(format!("all killed, restarted after {down:?}{late}"))
        })
    }

    fn moment(&mut self, below_ms: u64) -> Duration {
        Duration::from_millis(self.rng.below(below_ms))
    }

    /// None, or long enough that the others may elect new leaders.
    fn down(&mut self) -> Duration {
        if self.rng.permille(300) { Duration::ZERO } else { self.moment(1_200) }
    }

    /// Also fails if a node finds damage on disk. Other nodes can hide such damage, but not after a kill of all nodes.
    fn kept_round(&mut self, name: &str, hit: impl FnOnce(&mut Cluster, &Recorder) -> Result<String>) -> Result<Round> {
        let found = |cluster: &Cluster| (1..=NODES).map(|n| cluster.damage_found(n)).collect::<Vec<_>>();
        let before = found(&self.cluster);
        let round = self.round(name, hit);
        let after = found(&self.cluster);
        if before == after {
            return round;
        }
        // Damage may be the cause of another failure.
        self.cluster.scratch().keep();
        let result = round.map_or_else(|e| e.to_string(), |round| format!("{name}: {round}"));
        Err(Failure::new(format!("{result}; damage found on disk by each node: {before:?} before, {after:?} after")))
    }

    /// Runs one round of load with the action `hit`, which returns its description. Each round needs a new `name`.
    pub fn round(&mut self, name: &str, hit: impl FnOnce(&mut Cluster, &Recorder) -> Result<String>) -> Result<Round> {
        let result = self.judged_round(name, hit).context(name);
        if result.is_err() {
            self.cluster.scratch().keep();
        }
        result
    }

    fn judged_round(
        &mut self,
        name: &str,
        hit: impl FnOnce(&mut Cluster, &Recorder) -> Result<String>,
    ) -> Result<Round> {
        let start = Instant::now();
        let tags = self.tags();
        let nodes = self.cluster.running();
        let gateways = self.gateways();
        // Without large values, a restarted node can catch up with the logs.
        let bytes = if self.rng.permille(500) { BALLAST_BYTES } else { 0 };
        let addrs = gateways.iter().map(|(_, addr)| *addr).collect();
        let before = self.ballast.bytes();
        let loading = self.ballast.clone().load(addrs, bytes)?;
        let recorder = Recorder::start(name, clients(&self.cluster, self.is_patient), tags)?;
        recorder.wait_answers(&nodes, PROGRESS, SOON).context("before the kill")?;
        let what = hit(&mut self.cluster, &recorder)?;
        let restarted = Instant::now();
        let writable = scenarios::wait_writable(&self.cluster, name).map(|slowest| (restarted.elapsed(), slowest));
        let progress = recorder.wait_answers(&self.cluster.running(), PROGRESS, SOON).context("after the restart");

        // Judged even after a timeout, because the history may show the cause.
        self.ballast = loading.finish()?;
        let recorded = recorder.finish(&gateways, SOON)?;
        let total = recorded.total();
        self.operations += total.answered + total.refused + total.unknown;
        let judging = Instant::now();
        let wrong = recorded.wrong()?;
        let judged_in = judging.elapsed();
        if !wrong.is_empty() {
            let lost = ledger::lost_keys(&recorded.operations);
            self.lost += lost;
            self.stale += (wrong.len() as u64).saturating_sub(lost).max(u64::from(lost == 0));
            let file = self.cluster.scratch().path().join(format!("history-{name}.jsonl"));
            recorded.write(&file)?;
            return Err(Failure::new(format!("{what}: history {}: {}", file.display(), wrong.join("\n"))));
        }
        // This round's keys have just been read.
        self.check_ledger()?;
        self.ledger.add(&recorded.operations)?;
        progress?;
        scenarios::healthy(&mut self.cluster)?;
        let (keys, took) = (self.ledger.keys(), start.elapsed());
        let ballast = self.ballast.bytes() - before;
        let (writable_after, slowest) = writable?;
        Ok(Round { what, total, writable_after, slowest, judged_in, keys, ballast, took })
    }

    /// Checks at the end that all nodes are equal, and the keys of all rounds.
    pub fn settle(&mut self) -> Result<()> {
        let result = self.cluster.wait_ready(READY).and_then(|()| self.cluster.wait_equal_digests(SOON));
        let result = result.and_then(|()| self.check_ledger()).and_then(|()| scenarios::healthy(&mut self.cluster));
        scenarios::keep_failed(&self.cluster, result)
    }

    fn check_ledger(&mut self) -> Result<()> {
        let gateways = self.gateways();
        let losses = self.ledger.check(&gateways, SOON)?;
        self.lost += losses.lost;
        self.stale += losses.stale;
        if !losses.messages.is_empty() {
            let (lost, stale, messages) = (losses.lost, losses.stale, losses.messages.join("\n"));
            return Err(Failure::new(format!("keys of earlier rounds: {lost} lost, {stale} stale: {messages}")));
        }
        let wrong = self.ballast.check(&gateways, SOON)?;
        self.lost += wrong.len() as u64;
        if wrong.is_empty() { Ok(()) } else { Err(Failure::new(format!("large values: {}", wrong.join("\n")))) }
    }

    fn gateways(&self) -> Vec<(u64, SocketAddr)> {
        let cluster = &self.cluster;
        cluster.running().into_iter().map(|node| (node, cluster.addr(node, Use::Redis))).collect()
    }

    /// Tags of neighbouring shards, from a random one on.
    fn tags(&mut self) -> Vec<String> {
        let first = self.rng.below(u64::from(SHARDS));
        let all = tag_per_shard(SHARDS);
        (first..first + TAGS).map(|shard| all[shard as usize % all.len()].clone()).collect()
    }
}

fn clients(cluster: &Cluster, is_patient: bool) -> Vec<Spec> {
    let kinds = [(true, LONG_TIMEOUT), (true, SHORT_TIMEOUT), (false, READ_TIMEOUT), (false, READ_TIMEOUT)];
    let kinds = kinds.map(|(writes, timeout)| (writes, if is_patient { SOON } else { timeout }));
    let at = |node| {
        let addr = cluster.addr(node, Use::Redis);
        kinds.into_iter().map(move |(writes, timeout)| Spec { gateway: node, addr, writes, timeout })
    };
    cluster.running().into_iter().flat_map(at).collect()
}
