//! Restores the replicas of a node from its disk, within its memory. See "Restart" in `docs/design/storage.md`.
//!
//! ```text
//!   a replica for each record, without state and entries
//!   for each batch of entries:  read the replica's state, if it is the first --> append --> apply --> drop old entries
//!   read the states that no entry has needed
//! ```
//!
//! No message, tick or request arrives meanwhile, so no other node sees an incomplete log.

use super::Replicas;
use crate::effect::Effects;
use crate::group::durable::{Recovered, StoredData};
use crate::group::{Group, GroupInit, Machine, Need};
use crate::input::TaskId;
use crate::replica::Replica;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogTime, Now, ReplicaId, ShardId, StateMachine};
use raft::eraftpb::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// The table comes after the restart. Each entry is applied under the cluster version of its own log.
const UNKNOWN_VERSION: u32 = 0;

/// A restart in progress.
pub(crate) struct Restart<'a> {
    replicas: &'a mut Replicas,
    disk: &'a mut dyn StoredData,
    /// A copy of a directory has the name of its original until its next checkpoint.
    cluster: &'a str,
    now: Now,
    out: &'a mut Effects,
    stored: BTreeMap<ReplicaId, Recovered>,
    /// The replicas whose states are still on the disk.
    unread: BTreeSet<ReplicaId>,
}

impl<'a> Restart<'a> {
    /// `replicas` must be empty. The writes that the restart causes stay in `out`.
    pub(crate) fn new(
        replicas: &'a mut Replicas,
        disk: &'a mut dyn StoredData,
        cluster: &'a str,
        now: Now,
        out: &'a mut Effects,
    ) -> Restart<'a> {
        Restart { replicas, disk, cluster, now, out, stored: BTreeMap::new(), unread: BTreeSet::new() }
    }

    /// Afterwards, each replica has applied the committed entries for which this node has all that they need.
    pub(crate) fn run(mut self, recovered: Vec<Recovered>) -> Result<(), String> {
        self.create_replicas(recovered)?;
        // No apply thread runs yet.
        let least_lent_work = self.replicas.options.least_lent_work.take();
        self.replicas.is_restarting = true;
        while let Some((id, entries)) = self.ready_disk().next_entries()? {
            self.read_state(id)?;
            let Some(shard) = self.append(id, entries) else { continue };
            self.apply()?;
            self.truncate(shard);
        }
        while let Some(id) = self.unread.first().copied() {
            self.read_state(id)?;
        }
        self.apply()?;
        // A merge without its right shard still waits. The table may re-create its target, which then needs its state.
        (self.replicas.is_restarting, self.replicas.options.least_lent_work) = (false, least_lent_work);
        for shard in Vec::from_iter(self.replicas.iter().map(Replica::shard)) {
            self.truncate(shard);
            // The first poll of the host sets the replica's cluster version.
            self.replicas.dirty.insert(shard);
        }
        Ok(())
    }

    /// All must exist before the first entry is applied. A split would create a missing child, without its votes.
    fn create_replicas(&mut self, recovered: Vec<Recovered>) -> Result<(), String> {
        self.stored = recovered.into_iter().map(|replica| (replica.record.id, replica)).collect();
        self.unread = self.stored.keys().copied().collect();
        let data_shards = self.stored.values().map(|replica| replica.record.shard).filter(|shard| !shard.is_meta());
        self.replicas.grow(data_shards.map(|shard| shard.0 as usize + 1).max().unwrap_or(0));
        self.replicas.shards = self.stored.len().saturating_sub(1);
        for stored in Vec::from_iter(self.stored.values().cloned()) {
            // The disk may also have the previous replica of a re-created group. It has the lower id.
            let before = self.replicas.take(stored.record.shard).map(|old| old.on_disk());
            self.replicas.delete_replicas(before.unwrap_or_default(), self.out);
            if stored.record.shard.is_meta() {
                self.replicas.meta_log_end = stored.last_index;
            }
            self.put(&stored, stored.record.missing_state())?;
        }
        Ok(())
    }

    fn put(&mut self, stored: &Recovered, machine: Machine) -> Result<(), String> {
        let (shard, id, members) = (stored.record.shard, stored.record.id, stored.record.begins_at().members);
        let log_time = machine.data().map_or(LogTime(0), StateMachine::log_time);
        let init = GroupInit { members, log_time, ..self.replicas.init(shard, id, machine) };
        let group = Group::recovered(init, stored, self.now);
        let mut group = group.map_err(|e| format!("the replica of shard {shard} cannot be restored: {e}"))?;
        if stored.retired.is_some() && !planted(Mutant::VoteAfterDamage) {
            group.raft_mut().retire();
        }
        self.replicas.put(group)
    }

    /// Lets the shell make room for the next read.
    fn ready_disk(&mut self) -> &mut dyn StoredData {
        self.disk.before_read(&mut self.replicas.iter().filter_map(|replica| replica.machine().data()));
        &mut *self.disk
    }

    /// `None` if a newer replica has replaced this one, or if it has ended.
    fn running(&self, id: ReplicaId) -> Option<(&Recovered, &Replica)> {
        let stored = self.stored.get(&id)?;
        let replica = self.replicas.get(stored.record.shard)?;
        (replica.id() == id && !replica.group().raft().has_failed()).then_some((stored, replica))
    }

    /// Call this as late as possible. The checkpoints are of different times, so together they can exceed the memory.
    fn read_state(&mut self, id: ReplicaId) -> Result<(), String> {
        if !self.unread.remove(&id) {
            return Ok(());
        }
        // A split may already have given this replica its state.
        let Some((stored, _)) = self.running(id).filter(|(_, replica)| replica.has_no_state()) else { return Ok(()) };
        let stored = stored.clone();
        let mut machine = self.ready_disk().state(&stored.record)?;
        if let Machine::Meta(table) = &mut machine {
            table.rename(self.cluster);
        }
        self.put(&stored, machine)
    }

    /// Returns the replica's shard, or `None` if the replica was replaced or has ended.
    fn append(&mut self, id: ReplicaId, mut entries: Vec<Entry>) -> Option<ShardId> {
        let (stored, replica) = self.running(id)?;
        let (shard, commit) = (stored.record.shard, stored.commit);
        let needed = replica.group().last_index().0 + 1..=stored.last_index;
        entries.retain(|entry| needed.contains(&entry.index));
        self.replicas.input(shard, self.out, |replica, _| {
            replica.group_mut().disk_mut().count_entries(&entries);
            replica.group_mut().raft_mut().append_stored(entries, commit);
        });
        Some(shard)
    }

    /// Applies committed entries until each replica has applied all, or waits for another one.
    fn apply(&mut self) -> Result<(), String> {
        loop {
            self.replicas.poll(self.now, UNKNOWN_VERSION, self.out);
            self.out.garbage.clear();
            // The owner of a task does the work itself if no thread has done it.
            for (task, _) in std::mem::take(&mut self.out.tasks) {
                let TaskId::OfReplica(id) = task else { unreachable!("a restart has no loans and no reads") };
                self.replicas.input(id.shard, self.out, |replica, out| replica.task_done(id, out));
            }
            for shard in Vec::from_iter(self.replicas.needy.keys().copied()) {
                self.read_needed_state(shard)?;
            }
            if self.replicas.dirty.is_empty() {
                return Ok(());
            }
        }
    }

    /// A merge or an offer can need the state of a shard that has no entries after its checkpoint.
    fn read_needed_state(&mut self, shard: ShardId) -> Result<(), String> {
        let other = match self.replicas.with(shard, self.out, |replica, _| replica.group_mut().need()).flatten() {
            Some(Need::State(merge)) => merge.right,
            Some(Need::Value(offer)) => offer.shard,
            None => return Ok(()),
        };
        self.replicas.get(other).map(Replica::id).map_or(Ok(()), |id| self.read_state(id))
    }

    /// The last entries stay for members that lag.
    fn truncate(&mut self, shard: ShardId) {
        let kept = self.replicas.log_share();
        self.replicas.with(shard, self.out, |replica, _| replica.group_mut().raft_mut().keep_last(kept));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::Context;
    use crate::group::durable::{GroupRecord, Start};
    use crate::members::{ConfChangeKind, ConfStep, Member, Members};
    use crate::{HostConfig, message};
    use crema_core::{Epoch, Incarnation, MonoTime, NodeId, SlotRange, WallTime};
    use raft::eraftpb::HardState;
    use std::collections::VecDeque;
    use std::ops::RangeInclusive;

    /// Notes the replica of each read.
    struct Spy {
        replicas: Vec<Recovered>,
        batches: VecDeque<(ReplicaId, Vec<Entry>)>,
        reads: Vec<(&'static str, u64)>,
    }

    impl StoredData for Spy {
        fn replicas(&mut self) -> Result<Vec<Recovered>, String> {
            Ok(self.replicas.clone())
        }

        fn state(&mut self, record: &GroupRecord) -> Result<Machine, String> {
            self.reads.push(("state", record.id.0));
            record.read_state(std::iter::empty())
        }

        fn next_entries(&mut self) -> Result<Option<(ReplicaId, Vec<Entry>)>, String> {
            Ok(self.batches.pop_front().inspect(|(id, _)| self.reads.push(("entries", id.0))))
        }
    }

    fn member(id: u64) -> Member {
        Member { id: ReplicaId(id), node: NodeId(id), incarnation: Incarnation(1) }
    }

    /// A replica of the shard with the same number.
    fn stored(id: u64, commit: u64, last: u64) -> Recovered {
        let members = Members { voters: vec![member(id)], epoch: Epoch(1), ..Members::default() };
        let range = SlotRange { start: 0, end: 9 };
        let start = Start::NewShard { members, range, epoch: Epoch(1), secret: 5, log_time: LogTime(7) };
        let record = GroupRecord { shard: ShardId(id as u32), id: ReplicaId(id), start };
        Recovered::new(record, &HardState { term: 1, commit, ..HardState::default() }, [(2..=last, 1)], None)
    }

    fn batch(id: u64, indexes: RangeInclusive<u64>) -> (ReplicaId, Vec<Entry>) {
        (ReplicaId(id), indexes.map(|index| Entry { index, term: 1, ..Entry::default() }).collect())
    }

    /// The logs in memory can have ten empty entries together.
    fn restart(replicas: Vec<Recovered>, batches: Vec<(ReplicaId, Vec<Entry>)>) -> (Context, Spy) {
        let (max_log_bytes, checkpoint_log_bytes) = (10 * size_of::<Entry>(), Some(1 << 30));
        let config =
            HostConfig { max_log_bytes, checkpoint_log_bytes, ..HostConfig::for_tests(1, Incarnation(1), 1, 4) };
        let now = Now { mono: MonoTime(0), wall: WallTime(7) };
        let (mut cx, mut disk) =
            (Context::new(config, now.mono), Spy { replicas, batches: batches.into(), reads: Vec::new() });
        let recovered = disk.replicas().unwrap();
        Restart::new(&mut cx.replicas, &mut disk, "t", now, &mut cx.out).run(recovered).unwrap();
        (cx, disk)
    }

    #[test]
    fn committed_entries_are_applied_and_only_the_end_of_the_log_stays() {
        for (commit, kept) in [(995, 10), (900, 101)] {
            let batches = (0..111).map(|n| batch(1, 9 * n + 2..=9 * n + 10)).collect();
            let (cx, _) = restart(vec![stored(1, commit, 1_000)], batches);
            let group = cx.replicas.get(ShardId(1)).unwrap().group();
            assert_eq!((group.applied().0, group.last_index().0), (commit, 1_000));
            assert_eq!(group.raft().log_entries(), kept);
        }
    }

    #[test]
    fn a_state_is_read_when_its_first_entry_has_come() {
        let recovered = vec![stored(1, 1, 1), stored(2, 2, 2), stored(3, 3, 3)];
        let (_, disk) = restart(recovered, vec![batch(3, 2..=2), batch(3, 3..=3), batch(2, 2..=2)]);
        let expected = [("entries", 3), ("state", 3), ("entries", 3), ("entries", 2), ("state", 2), ("state", 1)];
        assert_eq!(disk.reads, expected);
    }

    #[test]
    fn a_repeated_change_of_members_does_not_lower_the_commit_index_on_disk() {
        let step = ConfStep { change: ConfChangeKind::AddLearner(member(2)), epoch: Epoch(2) };
        let change = message::entry_of(2, 1, 2, step.encode().into()).unwrap();
        let (cx, _) = restart(vec![stored(1, 9, 9)], vec![(ReplicaId(1), vec![change]), batch(1, 3..=9)]);
        let writes = cx.out.persist.iter().flat_map(|batch| &batch.writes);
        assert_eq!(Vec::from_iter(writes.map(|write| write.hard.as_ref().unwrap().commit)), [9]);
    }
}
