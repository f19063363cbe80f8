//! A replica as the source of a backup. See `docs/design/backup.md`.
//!
//! ```text
//!   Reserve --> Waiting --no other snapshot--> Ready --the cut is applied--> Reading --Release-->
//! ```

use super::{Machine, MayBegin, Replica};
use crate::message::{BackupEnd, BackupReport, BackupStep};
use bytes::Bytes;
use crema_core::MonoTime;
use crema_core::log::snapshot::SnapshotStep;
use crema_core::mutant::{Mutant, planted};
use std::time::Duration;

/// Limits the work of a pull that finds only records which were written after the cut.
const STEPS_OF_PULL: usize = 8;
/// A learner may replace a lost replica, so it must not wait for a slow backup.
const MAX_DELAY: Duration = Duration::from_secs(30);

pub(super) struct Source {
    backup: u64,
    stage: Stage,
    /// For so long a learner has waited for a snapshot.
    delayed_ticks: u32,
}

enum Stage {
    /// For the end of a checkpoint or a transfer.
    Waiting,
    Ready,
    /// With the last chunk, in case it gets lost.
    Reading {
        number: u32,
        data: Bytes,
        is_last: bool,
    },
    Ended(BackupEnd),
}

impl Replica {
    /// The backup for which it is reserved.
    pub fn backup(&self) -> Option<u64> {
        self.source.as_ref().filter(|source| !matches!(source.stage, Stage::Ended(_))).map(|source| source.backup)
    }

    /// Takes a step of a backup.
    pub fn backup_step(&mut self, backup: u64, step: BackupStep) -> Option<BackupReport> {
        if self.cannot_serve() || self.has_no_state() || self.begins() {
            self.end_backup(BackupEnd::Lost);
            return Some(BackupReport::Ended(BackupEnd::Lost));
        }
        match (step, self.backup()) {
            (BackupStep::Reserve, None) => {
                self.source = Some(Source { backup, stage: Stage::Waiting, delayed_ticks: 0 });
                // They may be from before its sleep. Members that still need a snapshot ask again.
                self.forget_snapshot_requests();
            }
            (BackupStep::Reserve, Some(other)) if other != backup => {
                return Some(BackupReport::Ended(BackupEnd::Occupied));
            }
            _ => {}
        }
        match (self.source.as_ref().filter(|source| source.backup == backup).map(|source| &source.stage), step) {
            (None, _) => Some(BackupReport::Ended(BackupEnd::Lost)),
            (Some(Stage::Ended(why)), _) => Some(BackupReport::Ended(*why)),
            (_, BackupStep::Reserve) => self.become_ready(backup),
            (_, BackupStep::Keep) => None,
            (_, BackupStep::Pull(number)) => self.pull(number),
            (_, BackupStep::Release) => {
                self.end_backup(BackupEnd::Lost);
                None
            }
        }
    }

    fn become_ready(&mut self, backup: u64) -> Option<BackupReport> {
        let machine = self.machine.data()?;
        let (keys, is_busy) = (machine.keys(), machine.has_snapshot() || self.checkpoints() || self.snapshots.reads());
        let owes_checkpoint = self.is_checkpoint_overdue();
        if let stage @ Stage::Waiting = &mut self.source.as_mut()?.stage {
            if is_busy || owes_checkpoint {
                return None;
            }
            *stage = Stage::Ready;
        }
        if planted(Mutant::BackupWithoutCut) {
            self.take_cuts(&[backup]);
        }
        Some(BackupReport::Reserved { keys })
    }

    /// Call this directly after an entry with cuts.
    pub(super) fn take_cuts(&mut self, cuts: &[u64]) {
        let Some(source) = self.source.as_mut().filter(|source| cuts.contains(&source.backup)) else { return };
        if let (Stage::Ready, Machine::Data(machine)) = (&source.stage, &mut self.machine) {
            let reading = |data| Stage::Reading { number: 0, data, is_last: false };
            source.stage = machine.begin_snapshot().map_or(Stage::Ended(BackupEnd::Lost), reading);
        }
    }

    fn pull(&mut self, wanted: u32) -> Option<BackupReport> {
        let (Stage::Reading { number, data, is_last }, Machine::Data(machine)) =
            (&mut self.source.as_mut()?.stage, &mut self.machine)
        else {
            return Some(BackupReport::NotYet);
        };
        if wanted == number.wrapping_add(1) && !*is_last {
            let mut steps = (0..STEPS_OF_PULL).map(|_| machine.snapshot_step(self.snapshots.chunk_bytes()));
            (*data, *is_last) = match steps.find(|step| *step != SnapshotStep::Sweeping) {
                Some(SnapshotStep::Chunk(chunk)) => (chunk, false),
                Some(SnapshotStep::Done(chunk)) => (chunk, true),
                Some(_) => return Some(BackupReport::Ended(BackupEnd::Lost)),
                None => return Some(BackupReport::NotYet),
            };
            *number = wanted;
        }
        (wanted == *number).then(|| BackupReport::Chunk { number: wanted, data: data.clone(), is_last: *is_last })
    }

    /// Frees the replica, and what its snapshot keeps.
    pub fn end_backup(&mut self, why: BackupEnd) {
        let Some(source) = self.source.as_mut().filter(|source| !matches!(source.stage, Stage::Ended(_))) else {
            return;
        };
        let before = std::mem::replace(&mut source.stage, Stage::Ended(why));
        if let (Stage::Reading { is_last: false, .. }, Machine::Data(machine)) = (before, &mut self.machine) {
            machine.abandon_snapshot();
        }
    }

    /// The least and the most bytes of the values that only its backup keeps.
    pub fn backup_bytes(&self) -> (u64, u64) {
        self.machine.data().filter(|_| self.backup().is_some()).map_or((0, 0), |machine| machine.snapshot_old_bytes())
    }

    /// A state has one snapshot at a time, so checkpoints and transfers wait for a backup. It gives way to urgent ones.
    pub(super) fn beside_backup(&mut self, may: MayBegin, now: MonoTime) -> MayBegin {
        if self.backup().is_none() {
            return may;
        }
        let learner_waits = may.snapshot && self.raw.store().is_wanted_by(|_| true);
        let Some(source) = &mut self.source else { return may };
        source.delayed_ticks += u32::from(learner_waits);
        let has_delayed_too_long = self.timing.tick * source.delayed_ticks > MAX_DELAY;
        let has_begun = !matches!(source.stage, Stage::Waiting);
        if has_delayed_too_long || self.voter_awaits_snapshot(now) || self.snapshots.is_asked() {
            self.end_backup(BackupEnd::Snapshot);
        } else if self.is_checkpoint_overdue() && has_begun {
            self.end_backup(BackupEnd::Checkpoint);
        } else {
            return MayBegin { snapshot: false, checkpoint: may.checkpoint && self.is_checkpoint_overdue() };
        }
        may
    }
}
