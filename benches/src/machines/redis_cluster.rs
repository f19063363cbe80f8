//! A Redis Cluster in which each machine has a primary, and two asynchronous replicas of other primaries.

use crema_core::SLOT_COUNT;
use crema_tests::process::expectations::shown;
use crema_tests::process::ports::{self, Block, Use};
use crema_tests::process::resp::Client;
use crema_tests::process::{Context, Failure, Process, Result, Scratch, eventually};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);
const COPIES: u64 = 3;

/// Dropping it ends the processes.
pub(super) struct RedisCluster {
    /// Those of each machine, the primary first.
    processes: Vec<Vec<Process>>,
    /// One for each copy. The ports of a shard have its number.
    blocks: Vec<Block>,
    _scratch: Scratch,
}

impl RedisCluster {
    pub(super) fn start(program: &Path, machines: u64) -> Result<RedisCluster> {
        let blocks = (0..COPIES).map(|_| ports::reserve()).collect::<Result<Vec<_>>>()?;
        let scratch = Scratch::new()?;
        let spawn = |machine: u64, copy: u64| {
            let (shard, block) = ((machine + copy) % machines + 1, &blocks[copy as usize]);
            let [port, bus] = [Use::Redis, Use::Gossip].map(|purpose| block.port(shard, purpose));
            let flags = format!(
                "--bind 127.0.0.1 --port {port} --cluster-enabled yes --cluster-port {bus} --cluster-config-file {port}.conf \
                 --dbfilename {port}.rdb --repl-diskless-sync-delay 0 --save "
            );
            let flags = Vec::from_iter(flags.split(' ').map(str::to_owned));
            Process::spawn_program(program, &format!("redis-{port}"), &scratch, &flags, None)
        };
        let processes = (0..machines).map(|machine| (0..COPIES).map(|copy| spawn(machine, copy)).collect());
        let cluster = RedisCluster { processes: processes.collect::<Result<_>>()?, blocks, _scratch: scratch };
        cluster.form(machines)?;
        Ok(cluster)
    }

    fn form(&self, shards: u64) -> Result<()> {
        let servers = || (1..=shards).flat_map(|shard| (0..COPIES).map(move |copy| (shard, copy)));
        for (shard, copy) in servers() {
            if copy == 0 {
                let [first, end] = [shard - 1, shard].map(|cut| cut * u64::from(SLOT_COUNT) / shards);
                self.expect(shard, 0, &format!("CLUSTER SET-CONFIG-EPOCH {shard}"), "OK")?;
                self.expect(shard, 0, &format!("CLUSTER ADDSLOTSRANGE {first} {}", end - 1), "OK")?;
            }
            // Gossip alone would take many seconds.
            for (other, its_copy) in servers().take_while(|other| *other != (shard, copy)) {
                let [port, bus] = [Use::Redis, Use::Gossip].map(|of| self.blocks[its_copy as usize].port(other, of));
                self.expect(shard, copy, &format!("CLUSTER MEET 127.0.0.1 {port} {bus}"), "OK")?;
            }
        }
        for (shard, copy) in servers().filter(|(_, copy)| *copy > 0) {
            let primary = self.expect(shard, 0, "CLUSTER MYID", "")?;
            self.expect(shard, copy, &format!("CLUSTER REPLICATE {primary}"), "OK")?;
        }
        servers().try_for_each(|(shard, copy)| {
            self.expect(
                shard,
                copy,
                "INFO replication",
                ["role:master", "master_link_status:up"][usize::from(copy > 0)],
            )?;
            self.expect(shard, copy, "CLUSTER INFO", "cluster_state:ok").map(drop)
        })
    }

    /// Repeats the command until its reply has this text.
    fn expect(&self, shard: u64, copy: u64, command: &str, text: &str) -> Result<String> {
        eventually(command, PATIENCE, || {
            let addr = self.blocks[copy as usize].addr(shard, Use::Redis);
            let reply = shown(&Client::connect(addr, PATIENCE).and_then(|mut to| to.call(command)).context(addr)?);
            if reply.contains(text) { Ok(reply) } else { Err(Failure::new(reply)) }
        })
    }

    /// Of any server.
    pub(super) fn addr(&self) -> SocketAddr {
        self.blocks[0].addr(1, Use::Redis)
    }

    /// Those of each machine.
    pub(super) fn pids(&self) -> Vec<Vec<u32>> {
        self.processes.iter().map(|of_machine| of_machine.iter().map(Process::pid).collect()).collect()
    }
}
