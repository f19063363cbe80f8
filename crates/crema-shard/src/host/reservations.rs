//! The replicas of this node that backups have reserved, and for how long. See `docs/design/backup.md`.

use super::Host;
use crate::limits::WHOLE_SHARE;
use crate::message::{BackupEnd, BackupReport, BackupStep};
use crema_core::{MonoTime, ShardId};
use std::time::Duration;

/// A replica is free again after so long without a step.
const LEASE: Duration = Duration::from_secs(10);
/// Overwritten values may have this part of the node's memory limit.
const MEMORY_PARTS: u64 = 8;

impl Host {
    /// Takes a step of the backup of any node.
    pub(super) fn serve_backup(
        &mut self,
        now: MonoTime,
        backup: u64,
        shard: ShardId,
        step: BackupStep,
    ) -> Option<BackupReport> {
        let mut report = Some(BackupReport::Ended(BackupEnd::Lost));
        if !shard.is_meta() && self.replicas.get(shard).is_some() {
            self.replicas.input(shard, &mut self.out, |replica, _| {
                report = replica.group_mut().backup_step(backup, step);
                if replica.group().backup() == Some(backup) {
                    self.reservations.insert(shard, now.after(LEASE));
                }
            });
        }
        report.filter(|_| step != BackupStep::Release)
    }

    /// Replicas that sleep do not tick, so the host does this.
    pub(super) fn end_reservations(&mut self, now: MonoTime) {
        let replica = |shard: &ShardId| self.replicas.get(*shard).filter(|replica| replica.group().backup().is_some());
        self.reservations.retain(|shard, _| replica(shard).is_some());
        let all = self.reservations.keys().filter_map(replica).map(|replica| replica.group().backup_bytes());
        let (least, most) = all.fold((0, 0), |sum, bytes| (sum.0 + bytes.0, sum.1 + bytes.1));
        // Only the shell sees what large collections really share. It lowers the share when memory is short.
        let bytes: u64 = if self.share < WHOLE_SHARE { most } else { least };
        let limit = self.replicas.max_memory();
        let is_short = limit != 0 && bytes > limit / MEMORY_PARTS;
        for (shard, _) in self.reservations.iter().filter(|(_, until)| is_short || now >= **until) {
            let why = if is_short { BackupEnd::Memory } else { BackupEnd::Lost };
            self.replicas.input(*shard, &mut self.out, |replica, _| replica.group_mut().end_backup(why));
        }
    }
}
