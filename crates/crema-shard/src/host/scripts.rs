//! Long scripts: all gateways refuse writes to their shards, and SCRIPT KILL stops them. See `docs/design/scripts.md`.

use super::Host;
use crate::message::{Control, HELD_AT_ONCE};
use crate::txn::Led;
use crema_core::{MonoTime, NodeId, Now, Reply, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A report holds for this long, in case the next one is lost.
const REPORT_HOLDS: Duration = Duration::from_millis(300);

/// Shards, by the nodes that have reported them, with the time of each report.
#[derive(Debug, Default)]
pub(super) struct BusyShards(BTreeMap<NodeId, (Vec<ShardId>, MonoTime)>);

impl BusyShards {
    #[inline]
    pub(super) fn contains(&self, shard: ShardId, now: MonoTime) -> bool {
        self.0.values().any(|(shards, at)| now.since(*at) < REPORT_HOLDS && shards.contains(&shard))
    }

    pub(super) fn all(&self, now: MonoTime) -> impl Iterator<Item = ShardId> {
        self.0.values().filter(move |(_, at)| now.since(*at) < REPORT_HOLDS).flat_map(|(shards, _)| shards).copied()
    }

    pub(super) fn reported(&mut self, node: NodeId, shards: Vec<ShardId>, now: MonoTime) {
        self.0.insert(node, (shards, now));
        self.0.retain(|_, (shards, at)| !shards.is_empty() && now.since(*at) < REPORT_HOLDS);
    }
}

/// A shard that stays prepared for longer than a failover counts as busy, too. Its home has probably lost its majority.
const STUCK: Duration = Duration::from_secs(3);

impl Host {
    /// Sends nothing while no script is long, because nodes before cluster version 5 do not know the message.
    pub(super) fn report_busy_shards(&mut self, now: Now) {
        let mut shards = Vec::new();
        for Led { group, leader, participant } in self.replicas.led() {
            if leader.is_busy_with_script() {
                shards.push(group.shard());
                shards.extend(self.homes.participants_of(group.shard()));
            } else if let Some(job) = participant.overdue_job(group, now.mono, STUCK)
                && !self.long_work.delays(job.home, now.mono)
            {
                shards.push(group.shard());
            }
        }
        shards.truncate(HELD_AT_ONCE);
        if !shards.is_empty() || self.busy_shards.0.contains_key(&self.config.node) {
            self.busy_shards.reported(self.config.node, shards.clone(), now.mono);
            self.control_to_all(&Control::BusyShards { shards });
        }
    }

    /// This node's part of SCRIPT KILL. Returns how many scripts it has stopped.
    pub(super) fn kill_scripts(&mut self) -> Reply {
        // All other nodes stop theirs, too.
        self.busy_shards.0.clear();
        Reply::Int(self.replicas.led().filter(|led| led.leader.kill_script()).count() as i64)
    }
}
