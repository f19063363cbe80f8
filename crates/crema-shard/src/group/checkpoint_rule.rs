//! When a replica writes a checkpoint. See "Checkpoints" in `docs/design/storage.md`.

use crate::disk_room::DiskRoom;

/// The log of an empty state may have this part of the limit, but no less than [`LEAST_BYTES`].
const EMPTY_PARTS: u64 = 16;
const LEAST_BYTES: u64 = 256 * 1024;
/// A backup may delay a checkpoint until the log is so many times as large as the limit, or as the last checkpoint.
const OVERDUE_FACTOR: u64 = 8;

/// The sizes that decide it, in bytes.
#[derive(Debug, Default)]
pub(super) struct CheckpointRule {
    pub(super) limit: u64,
    /// Of the entries since the last checkpoint.
    pub(super) log: u64,
    /// Of that file, without compression.
    pub(super) file: u64,
    /// The memory of the state at the last tick, and its most since that checkpoint began.
    pub(super) state: u64,
    pub(super) peak: u64,
    pub(super) room: DiskRoom,
}

impl CheckpointRule {
    pub(super) fn measure(&mut self, state: u64) {
        (self.state, self.peak) = (state, self.peak.max(state));
    }

    /// Whether the log has grown enough, or the state has shrunk enough. The less room there is, the less that takes.
    pub(super) fn is_due(&self) -> bool {
        let least = (self.limit / EMPTY_PARTS).max(LEAST_BYTES).min(self.limit);
        let usual = self.limit.min(least + self.file).max(self.file);
        let (log, shrinkage) = match self.room {
            DiskRoom::Enough => (usual, least + self.peak / 2),
            DiskRoom::Low => (usual / 4, least / 4 + self.peak / 4),
            DiskRoom::Reserve | DiskRoom::Exhausted => (least / 16, least / 16 + self.peak / 32),
        };
        self.log > log || self.peak.saturating_sub(self.state) > shrinkage
    }

    /// Whether a backup must give way.
    pub(super) fn is_overdue(&self) -> bool {
        self.log / OVERDUE_FACTOR > self.limit.max(self.file) || self.room.is_full() && self.is_due()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    /// The megabytes of log with which a checkpoint is due.
    fn due_after(file_mb: u64, room: DiskRoom) -> u64 {
        let rule = |log| CheckpointRule { limit: 512 * MB, log, file: file_mb * MB, room, ..Default::default() };
        (1..).find(|mb| rule(mb * MB + 1).is_due()).unwrap()
    }

    #[test]
    fn the_log_follows_the_size_of_the_data_and_the_room() {
        assert_eq!([1, 100, 500, 2_000].map(|mb| due_after(mb, DiskRoom::Enough)), [33, 132, 512, 2_000]);
        assert_eq!([DiskRoom::Low, DiskRoom::Reserve].map(|room| due_after(100, room)), [33, 2]);
    }

    #[test]
    fn a_state_that_has_shrunk_needs_no_log_for_its_checkpoint() {
        let mut rule = CheckpointRule { limit: 512 * MB, file: 400 * MB, ..Default::default() };
        rule.measure(400 * MB);
        rule.measure(300 * MB);
        assert!(!rule.is_due());
        rule.room = DiskRoom::Reserve;
        assert!(rule.is_due() && rule.is_overdue());
        rule.room = DiskRoom::Enough;
        rule.measure(100 * MB);
        assert!(rule.is_due() && !rule.is_overdue());
    }
}
