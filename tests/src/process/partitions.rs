//! Cuts of gossip, of raft, and of both. Each side of a cut must keep the same cluster and the same voters.
//!
//! ```text
//!   gossip cut   the sides suspect each other         all gateways accept writes
//!   raft cut     gossip reports all nodes as alive    the majority accepts writes, the minority returns errors
//!   both cut     the sides suspect each other         the same
//! ```
//!
//! The minority is the node with the most leaders. In the last cut, it also restarts without memory. Then it must not
//! bootstrap, and joins after the cut.

use super::cluster::Cluster;
use super::load::{Load, check_acknowledged, tag_per_shard};
use super::netns::{Network, Traffic};
use super::ports::Use;
use super::resp::{Client, Value, encode};
use super::scenarios::{LONG_TIMEOUT, NODES, SHARDS, SOON, WRITABLE, healthy, keep_failed, wait_writable};
use super::{Context, Failure, Result, binary, eventually, http};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_millis(20);
const MOST_BATCHES: u64 = 3_000;
const PROGRESS: u64 = 20;
const WATCHED: Duration = Duration::from_secs(3);

/// The result of one cut.
#[derive(Clone, Debug)]
pub struct Cut {
    /// Its name, also used in keys.
    pub name: &'static str,
    /// The minority.
    pub victim: u64,
    /// Time until both sides suspected each other.
    pub noticed: Option<Duration>,
    /// Time until the majority accepted writes to every shard.
    pub writable: Duration,
    /// Errors of the minority's gateway, or the reasons why a restarted node is not ready.
    pub minority: BTreeMap<String, usize>,
    /// Acknowledged writes.
    pub acknowledged: usize,
    /// Failed requests.
    pub failed: u64,
    /// Time after the cut until every shard accepted writes.
    pub healed: Duration,
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cut { name, victim, noticed, writable, minority, acknowledged, failed, healed } = self;
        write!(f, "{name}: node {victim} cut off; ")?;
        if let Some(noticed) = noticed {
            write!(f, "suspected after {noticed:.1?}; ")?;
        }
        write!(f, "majority writable after {writable:.1?}, {acknowledged} acknowledged, {failed} failed; ")?;
        write!(f, "minority returned {minority:?}; all writable {healed:.1?} after the cut")
    }
}

/// No cut may change them.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Facts {
    uuid: String,
    approved: BTreeSet<u64>,
    /// Nodes and roles by shard.
    replicas: BTreeMap<u64, BTreeMap<u64, String>>,
}

/// Runs all cuts in one cluster. Check [`super::netns::available`] first.
pub fn drill(report: &mut (dyn FnMut(&Cut) + Send)) -> Result<()> {
    // A build may need the network of the machine.
    binary::crema()?;
    let net = Arc::new(Network::new(NODES)?);
    let inside = net.clone();
    net.within(move || {
        let mut cluster = Cluster::ready_in(inside.clone(), NODES, SHARDS, &[])?;
        let result = cuts(&mut cluster, &inside, report);
        keep_failed(&cluster, result)
    })?
}

fn cuts(cluster: &mut Cluster, net: &Network, report: &mut dyn FnMut(&Cut)) -> Result<()> {
    let facts = facts(cluster, 1)?;
    let mut drill = Drill { cluster, net, facts };
    for (name, traffic, restart) in [
        ("gossip-cut", Traffic::Gossip, false),
        ("raft-cut", Traffic::Raft, false),
        ("all-cut", Traffic::All, false),
        ("all-cut-and-restart", Traffic::All, true),
    ] {
        report(&drill.cut(name, traffic, restart).context(name)?);
    }
    drill.cluster.wait_equal_digests(SOON)?;
    healthy(drill.cluster)
}

struct Drill<'a> {
    cluster: &'a mut Cluster,
    net: &'a Network,
    facts: Facts,
}

impl Drill<'_> {
    fn cut(&mut self, name: &'static str, traffic: Traffic, restart: bool) -> Result<Cut> {
        let victim = self.cluster.node_with_most_leaders()?;
        let nodes = self.cluster.running();
        let majority: Vec<(u64, SocketAddr)> = self.gateways().into_iter().filter(|(n, _)| *n != victim).collect();
        let load = Load::start(name, &majority, SHARDS, PERIOD, MOST_BATCHES)?;
        load.wait_batches(PROGRESS, SOON).context("before")?;

        let began = Instant::now();
        self.net.isolate(victim, traffic)?;
        if restart {
            self.cluster.kill(victim)?;
            self.cluster.restart(victim)?;
        }
        // At once, while the old leaders do not know that they are deposed.
        let asked = self.cluster.addr(victim, Use::Redis);
        let refuses = traffic != Traffic::Gossip && !restart;
        let refusals = refuses.then(|| std::thread::spawn(move || refusals(asked)));
        let writing = if traffic == Traffic::Gossip { self.gateways() } else { majority };
        let within = Duration::from_secs(5) + WRITABLE;
        writing.iter().try_for_each(|(_, addr)| eventually("writes at the majority", within, || writes(*addr)))?;
        let writable = began.elapsed();
        let noticed = match traffic {
            // A restarted node does not know the others.
            _ if restart => None,
            Traffic::Gossip | Traffic::All => Some(self.wait_suspected(victim, began)?),
            Traffic::Raft | Traffic::Frames => None,
        };
        let minority = match refusals {
            Some(thread) => thread.join().map_err(|_| Failure::new("the minority's client panicked"))??,
            None if restart => self.stays_alone(victim)?,
            None => BTreeMap::new(),
        };
        if traffic == Traffic::Raft {
            nodes.iter().try_for_each(|node| self.expect_alive(*node))?;
        }
        load.wait_batches(PROGRESS, SOON).context("during")?;
        // Leaders have changed by now, so a wrong decision would be visible.
        for node in nodes.iter().filter(|node| !restart || **node != victim) {
            self.expect_facts(*node)?;
        }

        self.net.heal()?;
        let ended = Instant::now();
        self.cluster.wait_ready(Duration::from_secs(60))?;
        wait_writable(self.cluster, name)?;
        let healed = ended.elapsed();
        for node in &nodes {
            eventually(&format!("node {node} reports all nodes as alive"), SOON, || self.expect_alive(*node))?;
            eventually(&format!("node {node} reports the cluster as before"), SOON, || self.expect_facts(*node))?;
        }
        let reports = load.finish()?;
        for (_, addr) in self.gateways() {
            check_acknowledged(addr, &reports)?;
        }
        let acknowledged = reports.iter().map(|r| r.acknowledged.len()).sum();
        let failed = reports.iter().map(|r| r.failed).sum();
        if traffic == Traffic::Gossip && failed > 0 {
            let failures: Vec<&String> = reports.iter().flat_map(|r| &r.failures).collect();
            return Err(Failure::new(format!("requests failed although only gossip was cut: {failures:#?}")));
        }
        Ok(Cut { name, victim, noticed, writable, minority, acknowledged, failed, healed })
    }

    fn gateways(&self) -> Vec<(u64, SocketAddr)> {
        let running = self.cluster.running().into_iter();
        running.map(|node| (node, self.cluster.addr(node, Use::Redis))).collect()
    }

    fn expect_facts(&self, node: u64) -> Result<()> {
        let found = facts(self.cluster, node)?;
        let expected = &self.facts;
        if found == *expected {
            return Ok(());
        }
        Err(Failure::new(format!("the cluster was {expected:?}; node {node} reports {found:?}")))
    }

    fn expect_alive(&self, node: u64) -> Result<()> {
        let states = states(self.cluster, node)?;
        if states.len() == NODES as usize && states.values().all(|state| state == "alive") {
            return Ok(());
        }
        Err(Failure::new(format!("node {node} reports {states:?}")))
    }

    fn wait_suspected(&self, victim: u64, since: Instant) -> Result<Duration> {
        eventually("both sides suspect each other", SOON, || {
            for node in self.cluster.running() {
                let states = states(self.cluster, node)?;
                let across = states.iter().filter(|(other, _)| (**other == victim) != (node == victim));
                if across.clone().count() == 0 || across.clone().any(|(_, state)| state == "alive") {
                    return Err(Failure::new(format!("node {node} reports {states:?}")));
                }
            }
            Ok(since.elapsed())
        })
    }

    /// Fails if the node bootstraps or is ready. Returns its reasons.
    fn stays_alone(&self, victim: u64) -> Result<BTreeMap<String, usize>> {
        let addr = self.cluster.addr(victim, Use::Http);
        eventually("the restarted node answers", SOON, || http::get(addr, "/livez"))?;
        let until = Instant::now() + WATCHED;
        let mut reasons = BTreeMap::new();
        while Instant::now() < until {
            let status = http::get_json(addr, "/v1/status")?;
            let ready = http::get(addr, "/readyz")?;
            if !status["uuid"].is_null() || ready.0 == 200 {
                return Err(Failure::new(format!("node {victim} is cut off, but reports {status}")));
            }
            *reasons.entry(status["reason"].as_str().unwrap_or_default().to_string()).or_default() += 1;
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(reasons)
    }
}

fn facts(cluster: &Cluster, node: u64) -> Result<Facts> {
    let addr = cluster.addr(node, Use::Http);
    let none = |what: &str| Failure::new(format!("node {node}: no {what}"));
    let list = |path: &str| match http::get_json(addr, path)? {
        serde_json::Value::Array(list) => Ok(list),
        other => Err(Failure::new(format!("node {node}: {path}: {other}"))),
    };
    let uuid = http::get_json(addr, "/v1/status")?["uuid"].as_str().ok_or_else(|| none("uuid"))?.to_string();
    let approved = list("/v1/voters")?.iter().filter_map(|voter| voter["node_id"].as_u64()).collect();
    let mut replicas = BTreeMap::new();
    for shard in list("/v1/shards")? {
        let of = shard["replicas"].as_array().ok_or_else(|| none("replicas"))?;
        let role = |r: &serde_json::Value| Some((r["node"].as_u64()?, r["role"].as_str()?.to_string()));
        replicas.insert(shard["shard"].as_u64().ok_or_else(|| none("shard"))?, of.iter().filter_map(role).collect());
    }
    if replicas.len() != SHARDS as usize {
        return Err(none("list of all shards"));
    }
    Ok(Facts { uuid, approved, replicas })
}

fn states(cluster: &Cluster, node: u64) -> Result<BTreeMap<u64, String>> {
    let members = http::get_json(cluster.addr(node, Use::Http), "/v1/members")?;
    let of = |m: &serde_json::Value| Some((m["node_id"].as_u64()?, m["state"].as_str()?.to_string()));
    Ok(members.as_array().into_iter().flatten().filter_map(of).collect())
}

fn probe(addr: SocketAddr) -> Result<Vec<Value>> {
    let mut client = Client::connect(addr, LONG_TIMEOUT).context("connecting")?;
    let mut bytes = Vec::new();
    for tag in tag_per_shard(SHARDS) {
        encode(&[b"SET", format!("{{{tag}}}:probe").as_bytes(), b"x"], &mut bytes);
    }
    client.send(&bytes).context("sending")?;
    (0..SHARDS).map(|shard| client.read().context(format!("SET in shard {shard}"))).collect()
}

fn writes(addr: SocketAddr) -> Result<()> {
    let replies = probe(addr)?;
    match replies.iter().find(|reply| **reply != Value::ok()) {
        None => Ok(()),
        Some(other) => Err(Failure::new(format!("{addr}: {other:?}"))),
    }
}

/// All writes must fail. Counts the errors by code.
fn refusals(addr: SocketAddr) -> Result<BTreeMap<String, usize>> {
    let mut reasons = BTreeMap::new();
    for (shard, reply) in probe(addr)?.into_iter().enumerate() {
        let Value::Error(error) = reply else {
            return Err(Failure::new(format!("the minority answered a write to shard {shard} with {reply:?}")));
        };
        // The rest contains the shard.
        *reasons.entry(error.split(' ').next().unwrap_or_default().to_string()).or_default() += 1;
    }
    Ok(reasons)
}
