//! The entries that a gateway knows to be applied. They spare a read over several shards its second round. See
//! `docs/design/transactions.md`.

use crate::slot_map::SlotMap;
use crema_core::operation::cross_shard::KeyVersion;
use crema_core::{Epoch, IdMap, LogIndex, Reply, ShardId, Slot};

/// The newest version that each shard has sent.
#[derive(Debug, Default)]
pub(super) struct KnownEntries {
    map: SlotMap,
    /// Of the table. In another one, a slot can have another log with the same indexes.
    epoch: Epoch,
    newest: IdMap<ShardId, Entry>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    /// See [`KeyVersion::log`].
    log: u16,
    index: LogIndex,
}

/// What the gateway knew of the shard of each key when a read began.
#[derive(Debug, Default)]
pub(super) struct KnownAtStart {
    epoch: Epoch,
    entries: Vec<(ShardId, Entry)>,
}

impl KnownEntries {
    pub(super) fn set_map(&mut self, map: &SlotMap, epoch: Epoch) {
        if epoch != self.epoch || *map != self.map {
            *self = KnownEntries { map: map.clone(), epoch, newest: IdMap::default() };
        }
    }

    /// For a read of these slots that begins now.
    pub(super) fn at_start(&self, slots: impl Iterator<Item = Slot>) -> KnownAtStart {
        let shards = slots.map_while(|slot| self.map.shard_of(slot));
        let entries = shards.map(|shard| (shard, self.newest.get(&shard).copied().unwrap_or_default()));
        KnownAtStart { epoch: self.epoch, entries: entries.collect() }
    }

    /// Learns from the versions of that read. Returns whether each of its values was already current when it began.
    pub(super) fn take(&mut self, start: &KnownAtStart, versions: &[Reply]) -> bool {
        if start.epoch != self.epoch || start.entries.len() != versions.len() {
            return false;
        }
        let mut were_current = true;
        for ((shard, known), reply) in start.entries.iter().zip(versions) {
            let Some(KeyVersion { log: log @ 1.., index, has_expired }) = KeyVersion::of(reply) else {
                were_current = false;
                continue;
            };
            if log != known.log || index > known.index {
                were_current = false;
                let newest = self.newest.entry(*shard).or_default();
                *newest = Entry { log, index: if log == newest.log { index.max(newest.index) } else { index } };
            }
            were_current &= !has_expired;
        }
        were_current
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::placement::arcs;

    fn version(log: i64, index: i64, has_expired: bool) -> Reply {
        Reply::Int((log << 50 | index) << 1 | i64::from(has_expired))
    }

    #[test]
    fn only_versions_that_were_known_at_the_start_spare_the_second_round() {
        let (mut known, map) = (KnownEntries::default(), SlotMap::by_id(arcs(2)));
        known.set_map(&map, Epoch(1));
        let start = |known: &KnownEntries| known.at_start([Slot(1), Slot(9_000)].into_iter());
        let read = |known: &mut KnownEntries, versions: [Reply; 2]| known.take(&start(known), &versions);
        let (old, early) = ([version(1, 70, false), version(1, 5, false)], start(&known));
        assert!(!read(&mut known, old.clone()) && read(&mut known, old.clone()));
        assert!(!known.take(&early, &old), "it began before the gateway knew them");
        for second in
            [version(1, 6, false), version(1, 5, true), Reply::Nil, version(0, 1, false), version(2, 1, false)]
        {
            assert!(!read(&mut known, [old[0].clone(), second.clone()]), "{second:?}");
        }
        let of_new_log = [version(1, 3, false), version(2, 1, false)];
        let early = start(&known);
        assert!(read(&mut known, of_new_log.clone()));
        known.set_map(&map, Epoch(2));
        assert!(!known.take(&early, &of_new_log) && !read(&mut known, of_new_log));
    }
}
