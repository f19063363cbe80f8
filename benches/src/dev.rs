//! A `crema dev` cluster in its own process.

use crema_tests::process::cluster::AUTO_SHARDS;
use crema_tests::process::ports::{self, Block, Use};
use crema_tests::process::{Context, Failure, Process, Result, Scratch, binary, eventually, http};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

const READY_WITHIN: Duration = Duration::from_secs(120);

/// Dropping it kills the process.
pub(crate) struct Dev {
    process: Process,
    block: Block,
    nodes: u64,
    // Dropped last, because the process writes its logs there.
    _scratch: Scratch,
}

impl Dev {
    /// Returns when the cluster is ready. `more` are flags.
    pub(crate) fn start(nodes: u64, shards: u32, more: &[&str]) -> Result<Dev> {
        Dev::start_program(binary::crema()?, nodes, shards, more)
    }

    /// Like [`Dev::start`], with another `crema` program.
    pub(crate) fn start_program(program: &Path, nodes: u64, shards: u32, more: &[&str]) -> Result<Dev> {
        // Nodes run in other directories.
        let program = program.canonicalize().context(format!("the program {}", program.display()))?;
        let scratch = Scratch::new()?;
        let block = ports::reserve()?;
        let bases = [
            ("redis-port", Use::Redis),
            ("redis-cluster-port", Use::RedisCluster),
            ("gossip-port", Use::Gossip),
            ("raft-port", Use::Raft),
            ("http-port", Use::Http),
        ];
        let mut flags = vec!["dev".to_string(), format!("--nodes={nodes}")];
        flags.extend((shards != AUTO_SHARDS).then(|| format!("--shards={shards}")));
        flags.extend(bases.map(|(flag, purpose)| format!("--{flag}={}", block.port(1, purpose))));
        flags.extend(more.iter().map(|flag| flag.to_string()));
        let process = Process::spawn_program(&program, "dev", &scratch, &flags, None)?;
        let mut dev = Dev { process, block, nodes, _scratch: scratch };
        eventually("a ready cluster", READY_WITHIN, || {
            if let Some(status) = dev.process.ended()? {
                return Ok(Err(Failure::new(format!("crema dev ended: {status}\n{}", dev.last_lines()))));
            }
            let ready = dev.process.stdout().lines().any(|line| line.starts_with("ready"));
            if ready { Ok(Ok(())) } else { Err(Failure::new(dev.last_lines())) }
        })??;
        Ok(dev)
    }

    /// The process of `crema dev`, the parent of the nodes.
    pub(crate) fn pid(&self) -> u32 {
        self.process.pid()
    }

    fn last_lines(&self) -> String {
        crema_tests::process::scratch::tail(&self.process.stderr(), 5)
    }

    pub(crate) fn addrs(&self, purpose: Use) -> Vec<SocketAddr> {
        (1..=self.nodes).map(|node| self.block.addr(node, purpose)).collect()
    }

    /// The sum of a counter over all nodes.
    pub(crate) fn counter(&self, name: &str) -> Result<u64> {
        let mut sum = 0;
        for addr in self.addrs(Use::Http) {
            let (_, page) = http::get(addr, "/metrics")?;
            let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            let value = value.ok_or_else(|| Failure::new(format!("{addr} has no metric {name}")))?;
            sum += value.trim().parse::<u64>().context(name)?;
        }
        Ok(sum)
    }
}
