//! The space on this node's disk: its reserve, how full it is, and which checkpoints may begin. See
//! `docs/design/full-disks.md`.

use crate::disk_room::{DiskRoom, DiskSpace};
use crate::group::Disk;
use crema_core::ShardId;

/// Bounds the queue for the disk, and old versions of overwritten records.
const CHECKPOINTS_AT_ONCE: usize = 2;
/// The same for re-created groups. There may be thousands, and they serve no requests before.
const BEGINNINGS_AT_ONCE: usize = 16;

/// What the replicas of a node have and write. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskNeeds {
    /// Of all states, and of the largest one.
    states: u64,
    largest: u64,
    /// Of the largest state whose checkpoint is delayed, for example by a snapshot transfer.
    delayed: u64,
    /// The running checkpoints, what they have written, and what they will write.
    checkpoints: usize,
    written: u64,
    coming: u64,
}

impl DiskNeeds {
    pub(crate) fn of<'a>(disks: impl Iterator<Item = &'a Disk>) -> DiskNeeds {
        disks.fold(DiskNeeds::default(), |mut needs, disk| {
            (needs.states, needs.largest) = (needs.states + disk.state_bytes(), needs.largest.max(disk.state_bytes()));
            needs.delayed = needs.delayed.max(if disk.is_checkpoint_delayed() { disk.state_bytes() } else { 0 });
            needs.add_checkpoint(disk);
            needs
        })
    }

    fn add_checkpoint(&mut self, disk: &Disk) {
        if let Some((written, coming)) = disk.checkpoint_progress() {
            self.checkpoints += 1;
            (self.written, self.coming) = (self.written + written, self.coming + coming);
        }
    }

    /// The free space that takes no new data. A running checkpoint uses its part of it.
    pub(crate) fn reserve(&self, space: DiskSpace) -> u64 {
        space.fixed_reserve() + self.coming.max(self.largest.saturating_sub(self.written))
    }

    pub(crate) fn room(&self, space: DiskSpace) -> DiskRoom {
        let reserve = self.reserve(space);
        // The log must not take the room of a checkpoint that still fits. Below that, only deletions can help.
        let just_fits = self.delayed + space.floor() / 2..self.delayed + space.fixed_reserve() / 2;
        match space.free {
            free if self.delayed > 0 && just_fits.contains(&free) => DiskRoom::Exhausted,
            free if free <= self.coming + space.floor() => DiskRoom::Exhausted,
            free if free < reserve => DiskRoom::Reserve,
            // The log can grow by about so much before the usual checkpoints.
            free if free < reserve + 2 * space.fixed_reserve() + self.states => DiskRoom::Low,
            _ => DiskRoom::Enough,
        }
    }
}

/// Admits the checkpoints of one tick.
pub(super) struct CheckpointTurns {
    needs: DiskNeeds,
    /// `None` until the shell has measured it.
    space: Option<DiskSpace>,
    /// Earlier shards have had their turn. Otherwise busy ones could keep the later ones waiting for ever.
    first: ShardId,
    last_begun: Option<ShardId>,
}

impl CheckpointTurns {
    pub(super) fn new(needs: DiskNeeds, space: Option<DiskSpace>, first: ShardId) -> CheckpointTurns {
        CheckpointTurns { needs, space, first, last_begun: None }
    }

    /// Only one checkpoint at a time may use the fixed part of the reserve.
    pub(super) fn allow(&self, shard: ShardId, disk: &Disk) -> bool {
        let DiskNeeds { checkpoints, coming, .. } = self.needs;
        let fits = |space: DiskSpace| {
            let left = if checkpoints == 0 { space.floor() / 2 } else { space.fixed_reserve() };
            space.free >= coming + disk.state_bytes() + left
        };
        let has_turn = match disk.begins() {
            true => checkpoints < BEGINNINGS_AT_ONCE,
            false => checkpoints < CHECKPOINTS_AT_ONCE && shard >= self.first,
        };
        (shard.is_meta() || has_turn) && self.space.is_none_or(fits)
    }

    pub(super) fn has_begun(&mut self, shard: ShardId, disk: &Disk) {
        self.needs.add_checkpoint(disk);
        self.last_begun = Some(shard).filter(|shard| !shard.is_meta()).or(self.last_begun);
    }

    /// The shard with which the next tick goes on.
    pub(super) fn next_first(&self) -> ShardId {
        match self.last_begun {
            Some(last) => ShardId(last.0 + 1),
            None if self.needs.checkpoints == 0 => ShardId(0),
            None => self.first,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    fn room(needs: DiskNeeds, free_mb: u64) -> DiskRoom {
        needs.room(DiskSpace { free: free_mb * MB, size: 8_000 * MB })
    }

    #[test]
    fn the_reserve_has_room_for_the_largest_checkpoint() {
        let needs = DiskNeeds { states: 300 * MB, largest: 100 * MB, ..DiskNeeds::default() };
        let rooms = [496, 495, 132, 131, 5, 4].map(|free| room(needs, free));
        use DiskRoom::*;
        assert_eq!(rooms, [Enough, Low, Low, Reserve, Reserve, Exhausted]);
    }

    #[test]
    fn a_checkpoint_does_not_fill_the_disk_but_stops_writes_that_would_take_its_room() {
        let needs = DiskNeeds {
            states: 100 * MB,
            largest: 100 * MB,
            checkpoints: 1,
            written: 60 * MB,
            coming: 40 * MB,
            delayed: 0,
        };
        assert_eq!([72, 71, 44].map(|free| room(needs, free)), [DiskRoom::Low, DiskRoom::Reserve, DiskRoom::Exhausted]);
    }

    #[test]
    fn a_delayed_checkpoint_keeps_its_room() {
        let needs = DiskNeeds { states: 100 * MB, largest: 100 * MB, delayed: 100 * MB, ..DiskNeeds::default() };
        use DiskRoom::*;
        assert_eq!([116, 115, 102, 101].map(|free| room(needs, free)), [Reserve, Exhausted, Exhausted, Reserve]);
    }
}
