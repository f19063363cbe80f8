//! The servers of one sample, and what they report.

use super::wire::TIMEOUT;
use crate::compare::NODES;
use crate::large::wait_applied;
use crate::peers::redis_with_replicas;
use crate::servers::Servers;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Context, Failure, Result, eventually, http};
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;

pub(super) const SHARDS: u32 = 16;
const LONGEST_ROUND: &str = "crema_driver_longest_round_seconds ";
/// By default Redis disconnects a replica that is 256 MB behind, and waits 5 s before it sends the first copy.
const REDIS_FLAGS: [&str; 4] = ["--client-output-buffer-limit", "replica 0 0 0", "--repl-diskless-sync-delay", "0"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum System {
    /// Three nodes.
    Crema,
    /// Without replicas.
    Redis,
    /// With two replicas, and WAIT 1 after the command. Only for writes.
    RedisWait,
}

impl System {
    pub(super) fn name(self) -> &'static str {
        match self {
            System::Crema => "Crema",
            System::Redis => "Redis",
            System::RedisWait => "Redis, WAIT 1",
        }
    }
}

pub(super) struct Programs<'a> {
    pub crema: &'a Path,
    pub redis: &'a Path,
}

/// Dropping it ends the processes.
pub(super) enum Running {
    Crema(Box<Cluster>),
    Redis { primary: SocketAddr, replicas: u64, _servers: Box<Servers> },
}

/// The highest values that a node of Crema reports.
#[derive(Clone, Copy)]
pub(super) struct Health {
    /// The sum over all shards.
    pub terms: u64,
    /// Since the start of the nodes.
    pub longest_round_ms: f64,
}

impl Running {
    pub(super) fn start(system: System, programs: &Programs<'_>) -> Result<Running> {
        if system == System::Crema {
            let cluster = Cluster::ready_of(programs.crema, None, NODES, SHARDS, &[])?;
            cluster.settled_terms(1)?;
            return Ok(Running::Crema(Box::new(cluster)));
        }
        let replicas = if system == System::RedisWait { NODES - 1 } else { 0 };
        let (servers, primary) = redis_with_replicas(programs.redis, "Redis", replicas, &REDIS_FLAGS)?;
        Ok(Running::Redis { primary, replicas, _servers: Box::new(servers) })
    }

    pub(super) fn addrs(&self) -> Vec<SocketAddr> {
        match self {
            Running::Crema(cluster) => (1..=NODES).map(|node| cluster.addr(node, Use::Redis)).collect(),
            Running::Redis { primary, .. } => vec![*primary],
        }
    }

    /// The server for the command of this round, and its role for the shard.
    pub(super) fn entrance(&self, shard: usize, round: u32) -> Result<(SocketAddr, &'static str)> {
        let Running::Crema(cluster) = self else { return Ok((self.addrs()[0], "primary")) };
        let led = cluster.leaders(1)?.into_iter().find(|(_, shards)| shards.contains(&(shard as u32)));
        let (leader, _) = led.ok_or_else(|| Failure::new(format!("shard {shard} has no leader")))?;
        let node = (leader - 1 + u64::from(round)) % NODES + 1;
        Ok((cluster.addr(node, Use::Redis), if node == leader { "leader" } else { "another node" }))
    }

    fn waits(&self) -> bool {
        matches!(self, Running::Redis { replicas: 1.., .. })
    }

    /// Returns the number of commands that it has appended.
    pub(super) fn append_wait(&self, request: &mut Vec<u8>) -> usize {
        if self.waits() {
            encode(&[b"WAIT", b"1", b"0"], request);
        }
        usize::from(self.waits())
    }

    pub(super) fn check_wait(&self, replies: &[u8]) -> Result<()> {
        let is_confirmed = !self.waits() || replies.ends_with(b"\n:1\r\n") || replies.ends_with(b"\n:2\r\n");
        if is_confirmed { Ok(()) } else { Err(Failure::new("no replica has confirmed the command")) }
    }

    /// Waits until all replicas have applied the writes so far.
    pub(super) fn wait_for_replicas(&self, mut shards: Range<usize>) -> Result<()> {
        match self {
            // A node that applies a long command may not answer in time.
            Running::Crema(cluster) => shards
                .try_for_each(|shard| eventually("equal replicas", TIMEOUT, || wait_applied(cluster, shard as u32))),
            Running::Redis { replicas: 0, .. } => Ok(()),
            Running::Redis { primary, replicas, .. } => {
                let mut client = Client::connect(*primary, TIMEOUT).context("connecting")?;
                // WAIT concerns only the writes up to the last one of its connection.
                client.call("INCR barrier").context("INCR")?;
                match client.call(&format!("WAIT {replicas} 0")).context("waiting for the replicas")? {
                    Value::Int(_) => Ok(()),
                    other => Err(Failure::new(format!("WAIT: {other:?}"))),
                }
            }
        }
    }

    /// `None` for Redis.
    pub(super) fn health(&self) -> Result<Option<Health>> {
        let Running::Crema(cluster) = self else { return Ok(None) };
        let (mut terms, mut longest_round_ms) = ([0; SHARDS as usize], 0.0);
        for addr in (1..=NODES).map(|node| cluster.addr(node, Use::Http)) {
            let list = http::get_json(addr, "/v1/shards")?;
            for (shard, term) in terms.iter_mut().enumerate() {
                *term = list[shard]["term"].as_u64().unwrap_or(0).max(*term);
            }
            let (_, page) = http::get(addr, "/metrics")?;
            let seconds = page.lines().find_map(|line| line.strip_prefix(LONGEST_ROUND)?.trim().parse::<f64>().ok());
            let seconds = seconds.ok_or_else(|| Failure::new(format!("{LONGEST_ROUND}is missing")))?;
            longest_round_ms = f64::max(longest_round_ms, seconds * 1e3);
        }
        Ok(Some(Health { terms: terms.iter().sum(), longest_round_ms }))
    }
}
