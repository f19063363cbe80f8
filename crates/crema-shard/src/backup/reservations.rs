//! The replicas of this node that backups have reserved, and for how long. See `docs/design/backup.md`.

use crate::context::DataContext;
use crate::limits::WHOLE_SHARE;
use crate::message::{BackupEnd, BackupReport, BackupStep};
use crema_core::{MonoTime, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A replica is free again after so long without a step.
const LEASE: Duration = Duration::from_secs(10);
/// Overwritten values may have this part of the node's memory limit.
const MEMORY_PARTS: u64 = 8;
/// From this part of the limit on, the backup hurries.
const URGENT_PARTS: u64 = 128;

#[derive(Default)]
pub(super) struct Reservations {
    /// When each reserved replica is free again.
    until: BTreeMap<ShardId, MonoTime>,
    is_urgent: bool,
}

impl Reservations {
    /// Whether overwritten values have piled up at the last tick.
    pub(super) fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// Takes a step of the backup of any node.
    pub(super) fn serve(
        &mut self,
        cx: &mut DataContext<'_>,
        now: MonoTime,
        backup: u64,
        shard: ShardId,
        step: BackupStep,
    ) -> Option<BackupReport> {
        let mut report = Some(BackupReport::Ended(BackupEnd::Lost));
        if !shard.is_meta() && cx.replicas.get(shard).is_some() {
            cx.replicas.input(shard, cx.out, |replica, _| {
                report = replica.group_mut().snapshots().backup_step(backup, step, self.until.len());
                if replica.group().source.backup() == Some(backup) {
                    self.until.insert(shard, now.after(LEASE));
                }
            });
        }
        report.filter(|_| step != BackupStep::Release)
    }

    /// Replicas that sleep do not tick, so `Backups` does this.
    pub(super) fn tick(&mut self, cx: &mut DataContext<'_>, now: MonoTime) {
        let replica =
            |shard: &ShardId| cx.replicas.get(*shard).filter(|replica| replica.group().source.backup().is_some());
        self.until.retain(|shard, _| replica(shard).is_some());
        let all = self
            .until
            .keys()
            .filter_map(replica)
            .map(|replica| replica.group().source.kept_bytes(replica.group().state()));
        let (least, most) = all.fold((0, 0), |sum, bytes| (sum.0 + bytes.0, sum.1 + bytes.1));
        // Only the shell sees what large collections really share. It lowers the share when memory is short.
        let bytes: u64 = if cx.share < WHOLE_SHARE { most } else { least };
        let limit = cx.replicas.max_memory();
        self.is_urgent = limit != 0 && bytes > limit / URGENT_PARTS;
        let is_short = limit != 0 && bytes > limit / MEMORY_PARTS;
        for (shard, _) in self.until.iter().filter(|(_, until)| is_short || now >= **until) {
            let why = if is_short { BackupEnd::Memory } else { BackupEnd::Lost };
            cx.replicas.input(*shard, cx.out, |replica, _| replica.group_mut().snapshots().end_backup(why));
        }
    }
}
