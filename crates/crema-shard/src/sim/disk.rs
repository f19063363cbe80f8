//! The simulated disk of a node.
//!
//! A crash keeps the first of the unsynced log writes, perhaps only a part of a batch. Checkpoints are separate files:
//! either a file or earlier log writes may be lost. After a failed write or sync, the process exits.
//!
//! On a full disk, the log waits for room, and a checkpoint is deleted.
//!
//! A restart finds a flipped bit, if the data is still needed. In a state: the replica gets another state. In an entry:
//! the replica is retired. At the end of the log: all replicas are retired, and the incarnation ends. Checksums are
//! assumed to find all damage in the log. The tests of the real engine check that.

use super::observer::raft_body;
use super::rng::Rng;
use crate::group::durable::{DataInMemory, GroupRecord, Recovered};
use crate::message::{Body, decode_envelopes};
use crate::{CheckpointChange, CheckpointWrite, DiskSpace, Input, LogWrite, PersistBatch};
use bytes::Bytes;
use crema_core::{ReplicaId, ShardId};
use raft::eraftpb::{Entry, HardState, MessageType};
use std::collections::{BTreeMap, VecDeque};

/// How a disk operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskError {
    /// Nothing is stored.
    Write,
    /// Data since the last sync may be stored in part.
    Sync,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Trap {
    error: DiskError,
    /// Waits for the write of a state, which is rarer.
    states_only: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Written {
    Fine,
    Failed(DiskError),
    /// There was no room for this part of a checkpoint.
    Dropped,
    /// Ignored, because an earlier one failed.
    Dead,
}

/// A flipped bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rot {
    /// In the last log write, so missing entries are unknown.
    End,
    Log {
        replica: ReplicaId,
        index: u64,
        term: u64,
    },
    State {
        replica: ReplicaId,
        index: u64,
        chunk: usize,
        bit: usize,
    },
}

/// What to damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The checkpoint.
    State,
    /// The last log entry.
    Entry,
    /// The end of the node's shared log.
    End,
}

#[derive(Default)]
pub(super) struct Found {
    pub(super) data: DataInMemory,
    /// The damaged replicas, with the reasons.
    pub(super) damage: Vec<(ShardId, String)>,
    /// The end of the log is damaged, so the incarnation ends.
    pub(super) end_lost: bool,
}

#[derive(Clone, Default)]
struct Log {
    record: Option<Bytes>,
    entries: BTreeMap<u64, Entry>,
    hard: HardState,
    retired: bool,
}

impl Log {
    fn record(&self) -> Option<GroupRecord> {
        self.record.as_ref().and_then(|bytes| GroupRecord::decode(bytes).ok())
    }
}

#[derive(Clone, Default)]
pub(super) struct Disk {
    logs: BTreeMap<ReplicaId, Log>,
    /// The last votes of removed replicas, whose messages can still be on their way out.
    removed: BTreeMap<ReplicaId, HardState>,
    /// Complete files, by replica and index.
    states: BTreeMap<(ReplicaId, u64), Vec<Bytes>>,
    /// Number and chunks.
    files: BTreeMap<ReplicaId, (u64, Vec<Bytes>)>,
    waiting: VecDeque<PersistBatch>,
    used: bool,
    trap: Option<Trap>,
    /// Under the running process.
    log_failed: bool,
    states_failed: bool,
    rot: Option<Rot>,
    /// Bytes that other files leave for the node. `None` without a limit.
    capacity: Option<u64>,
    /// The last batch that should be durable, while an earlier one waits for room.
    stalled: Option<u64>,
    /// The last report to the running process.
    reported: Option<DiskSpace>,
    /// The last file of each replica that had no room.
    dropped: BTreeMap<ReplicaId, u64>,
}

/// The size of a disk that can be full. Other files take the rest of it.
pub const DISK_SIZE: u64 = 256 * 1024;
/// Of a write and of an entry, beside the payload.
const HEAD_BYTES: u64 = 32;

fn size_of_entries<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> u64 {
    entries.into_iter().map(|entry| HEAD_BYTES + entry.data.len() as u64).sum()
}

impl Disk {
    /// Whether the next process continues an incarnation.
    pub(super) fn is_used(&self) -> bool {
        self.used
    }

    /// Stores the incarnation.
    pub(super) fn use_it(&mut self) {
        self.used = true;
    }

    pub(super) fn set_trap(&mut self, error: DiskError, states_only: bool) {
        self.trap = Some(Trap { error, states_only });
    }

    /// Returns whether the running process has seen a failure.
    pub(super) fn repair(&mut self) -> bool {
        self.trap = None;
        self.has_failed()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.log_failed || self.states_failed
    }

    pub(super) fn is_failing(&self) -> bool {
        self.trap.is_some() || self.has_failed()
    }

    pub(super) fn write(&mut self, batch: PersistBatch) -> Written {
        if self.log_failed {
            return Written::Dead;
        }
        let Some(Trap { error, .. }) = self.trap.take_if(|t| !t.states_only) else {
            self.waiting.push_back(batch);
            return Written::Fine;
        };
        self.log_failed = true;
        if error == DiskError::Sync {
            self.waiting.push_back(batch);
        }
        Written::Failed(error)
    }

    /// Makes batches up to `number` durable. Returns whether they are.
    pub(super) fn sync(&mut self, number: u64) -> bool {
        if self.log_failed {
            return false;
        }
        while let Some(batch) = self.waiting.front().filter(|b| b.number <= number) {
            let bytes = || batch.writes.iter().map(|w| HEAD_BYTES + size_of_entries(&w.entries)).sum::<u64>();
            if self.space().is_some_and(|space| space.free < bytes()) {
                self.stalled = Some(number);
                return false;
            }
            let batch = self.waiting.pop_front().expect("just seen");
            batch.writes.into_iter().for_each(|w| self.apply(w));
        }
        true
    }

    /// Of all its files.
    pub(super) fn used_bytes(&self) -> u64 {
        let chunks = self.states.values().chain(self.files.values().map(|(_, chunks)| chunks)).flatten();
        size_of_entries(self.logs.values().flat_map(|log| log.entries.values()))
            + chunks.map(|chunk| chunk.len() as u64).sum::<u64>()
    }

    fn space(&self) -> Option<DiskSpace> {
        Some(DiskSpace { free: self.capacity?.saturating_sub(self.used_bytes()), size: DISK_SIZE })
    }

    /// Call this in each round. Returns what the shell would report.
    pub(super) fn set_capacity(&mut self, capacity: Option<u64>) -> impl Iterator<Item = Input> + use<> {
        self.capacity = capacity;
        let persisted = self.stalled.take().filter(|number| self.sync(*number));
        let space = match self.space() {
            Some(space) if self.stalled.is_some() => Some(DiskSpace { free: 0, ..space }),
            None => self.reported.map(|_| DiskSpace { free: 1 << 50, size: 1 << 50 }),
            space => space,
        };
        let news = space.filter(|_| std::mem::replace(&mut self.reported, space) != space);
        persisted.map(Input::Persisted).into_iter().chain(news.map(Input::DiskSpace))
    }

    /// A vote is durable before it is sent (Raft, figure 2).
    pub(super) fn check_votes(&self, frame: &Bytes, bad: &mut Vec<String>) {
        let Some(body) = raft_body(frame) else { return };
        // The invariants report invalid frames.
        for e in decode_envelopes(&body).unwrap_or_default() {
            let Body::Raft(m) = e.body else { continue };
            if m.msg_type != MessageType::MsgRequestVoteResponse || m.reject {
                continue;
            }
            let hard = self.logs.get(&ReplicaId(m.from)).map(|log| &log.hard).or(self.removed.get(&ReplicaId(m.from)));
            let kept = hard.map(|hard| (hard.term, hard.vote)).unwrap_or_default();
            // A later term must not contradict earlier votes.
            if kept.0 < m.term || kept.0 == m.term && kept.1 != m.to {
                bad.push(format!(
                    "{:?}: replica {} votes for {} in term {}, but its disk keeps term {} and a vote for {}",
                    e.shard, m.from, m.to, m.term, kept.0, kept.1
                ));
            }
        }
    }

    fn apply(&mut self, w: LogWrite) {
        if w.remove {
            self.removed.extend(self.logs.remove(&w.replica).map(|log| (w.replica, w.hard.unwrap_or(log.hard))));
            self.states.retain(|(replica, _), _| *replica != w.replica);
            return;
        }
        let log = self.logs.entry(w.replica).or_default();
        log.retired |= w.retire;
        if w.clear {
            *log = Log { retired: log.retired, ..Log::default() };
        }
        // The real log refuses it.
        if let (Some(hard), Some((last, _)), []) = (&w.hard, log.entries.last_key_value(), &w.entries[..]) {
            assert!(
                hard.commit <= *last || w.record.is_some(),
                "commit {} is beyond the last index {last}",
                hard.commit
            );
        }
        log.record = w.record.or(log.record.take());
        if let Some(first) = w.entries.first() {
            log.entries.split_off(&first.index);
        }
        log.entries.extend(w.entries.into_iter().map(|e| (e.index, e)));
        if let Some(hard) = w.hard {
            log.hard = hard;
        }
        if let Some(index) = w.compact_to {
            log.entries = log.entries.split_off(&(index + 1));
        }
        if let Some(index) = w.state {
            self.states.retain(|(replica, i), _| *replica != w.replica || *i >= index);
        }
    }

    fn write_state(&mut self, w: CheckpointWrite) -> Written {
        if self.states_failed {
            return Written::Dead;
        }
        if let Some(Trap { error, .. }) = self.trap.take_if(|t| t.error == DiskError::Write || w.last) {
            self.states_failed = true;
            return Written::Failed(error);
        }
        if self.dropped.get(&w.replica) == Some(&w.file) {
            return Written::Dead;
        }
        if self.space().is_some_and(|space| !space.fits_chunk(w.chunk.len() as u64)) {
            self.files.remove(&w.replica);
            self.dropped.insert(w.replica, w.file);
            return Written::Dropped;
        }
        let file = self.files.entry(w.replica).or_insert((w.file, Vec::new()));
        assert_eq!((file.0, file.1.len()), (w.file, w.seq as usize), "chunks arrive in order, for one file at a time");
        file.1.push(w.chunk);
        if w.last {
            let (_, chunks) = self.files.remove(&w.replica).expect("just there");
            self.states.insert((w.replica, w.index), chunks);
            let new =
                |r: &Rot| matches!(r, Rot::State { replica, index, .. } if (*replica, *index) == (w.replica, w.index));
            self.rot.take_if(|r| new(r));
        }
        Written::Fine
    }

    /// Returns what the shell would report.
    pub(super) fn change_checkpoint(&mut self, change: CheckpointChange) -> Option<Result<Input, DiskError>> {
        match change {
            CheckpointChange::Write(write @ CheckpointWrite { shard, replica, file, seq, .. }) => {
                match self.write_state(write) {
                    Written::Fine => Some(Ok(Input::CheckpointWritten { shard, replica, file, seq })),
                    Written::Dropped => Some(Ok(Input::CheckpointDropped { shard, replica, file })),
                    Written::Failed(error) => Some(Err(error)),
                    Written::Dead => None,
                }
            }
            CheckpointChange::Discard { replica, after } => {
                self.discard_states(replica, after);
                None
            }
        }
    }

    fn discard_states(&mut self, replica: ReplicaId, after: u64) {
        if !self.states_failed {
            self.files.remove(&replica);
            self.states.retain(|(of, index), _| *of != replica || *index <= after);
        }
    }

    pub(super) fn unnamed_states(&self) -> Vec<(ReplicaId, u64)> {
        let named = |replica: &ReplicaId| Some(self.logs.get(replica)?.record()?.point()?.index);
        self.states.keys().copied().filter(|(replica, index)| named(replica) != Some(*index)).collect()
    }

    pub(super) fn crash(&mut self, rng: &mut Rng) {
        let mut writes: Vec<LogWrite> = self.waiting.drain(..).flat_map(|batch| batch.writes).collect();
        writes.truncate(rng.range(0, writes.len() as u64) as usize);
        writes.into_iter().for_each(|w| self.apply(w));
        self.files.clear();
        self.dropped.clear();
        (self.log_failed, self.states_failed, self.stalled, self.reported) = (false, false, None, None);
    }

    pub(super) fn holds(&self, shard: ShardId) -> Option<(u64, usize)> {
        let of_group = |log: &&Log| log.record().is_some_and(|r| r.shard == shard);
        let log = self.logs.values().find(of_group)?;
        Some((log.record()?.point()?.index, log.entries.len()))
    }

    /// Returns whether there was any data.
    pub(super) fn damage(&mut self, shard: ShardId, what: Damage) -> bool {
        let of_group = |(id, log): (&ReplicaId, &Log)| Some((*id, log.record().filter(|r| r.shard == shard)?));
        let Some((replica, record)) = self.logs.iter().find_map(of_group) else { return false };
        self.rot = match what {
            Damage::End => Some(Rot::End),
            Damage::Entry => {
                let last = self.logs[&replica].entries.values().next_back();
                last.map(|e| Rot::Log { replica, index: e.index, term: e.term })
            }
            Damage::State => record.point().map(|p| Rot::State { replica, index: p.index, chunk: 0, bit: 0 }),
        };
        self.rot.is_some()
    }

    /// Flips a bit and returns where: only in states that `may_lose` allows, and in the log if `log`.
    pub(super) fn flip(&mut self, rng: &mut Rng, log: bool, may_lose: impl Fn(ShardId) -> bool) -> String {
        let entries: Vec<Rot> = self
            .logs
            .iter()
            .filter(|_| log)
            .flat_map(|(id, log)| log.entries.values().map(|e| (*id, e.index, e.term)))
            .map(|(replica, index, term)| Rot::Log { replica, index, term })
            .collect();
        let group = |id: &ReplicaId| self.logs.get(id).and_then(Log::record).map(|record| record.shard);
        let states: Vec<_> = self
            .states
            .iter()
            .filter(|((id, _), chunks)| group(id).is_none_or(&may_lose) && chunks.iter().any(|p| !p.is_empty()))
            .collect();
        let rot = if log && rng.permille(100) {
            Some(Rot::End)
        } else if !states.is_empty() && (entries.is_empty() || rng.permille(500)) {
            let ((replica, index), chunks) = *rng.pick(&states);
            let full: Vec<usize> = (0..chunks.len()).filter(|i| !chunks[*i].is_empty()).collect();
            let chunk = *rng.pick(&full);
            let bit = rng.below(8 * chunks[chunk].len() as u64) as usize;
            Some(Rot::State { replica: *replica, index: *index, chunk, bit })
        } else if !entries.is_empty() {
            Some(*rng.pick(&entries))
        } else {
            None
        };
        // Some stored data is not needed any more.
        let rot = rot.filter(|_| !rng.permille(250));
        // Damage in the log is permanent.
        self.rot = if self.is_rotten() { self.rot } else { rot.or(self.rot) };
        rot.map_or("garbage".to_owned(), |rot| format!("{rot:?}"))
    }

    /// Such damage costs votes.
    pub(super) fn is_rotten(&self) -> bool {
        self.rot.is_some_and(|rot| match rot {
            Rot::End => true,
            Rot::Log { replica, index, term } => {
                self.logs.get(&replica).and_then(|log| log.entries.get(&index)).is_some_and(|e| e.term == term)
            }
            Rot::State { .. } => false,
        })
    }

    /// Whether a restart restores the group's state at `least` or later.
    pub(super) fn keeps_state(&self, shard: ShardId, least: u64) -> bool {
        let damaged = match self.rot {
            Some(Rot::State { replica, index, .. }) => Some((replica, index)),
            _ => None,
        };
        // The next restart retires such a replica.
        let retires = |id: &ReplicaId| match self.rot {
            Some(Rot::Log { replica, .. }) => replica == *id && self.is_rotten(),
            Some(Rot::End) => true,
            _ => false,
        };
        self.logs.iter().any(|(id, log)| {
            let record = log.record().filter(|r| r.shard == shard && !log.retired && !retires(id));
            record.is_some_and(|r| {
                let begins = r.point().map_or(0, |p| p.index);
                begins.max(log.hard.commit) >= least && damaged != Some((*id, begins))
            })
        })
    }

    /// Marks damage as the shell does. Fails if the code under test misses damage.
    pub(super) fn recover(&mut self) -> Result<Found, String> {
        let rot = self.rot.take_if(|rot| !matches!(rot, Rot::State { .. }));
        match rot {
            Some(Rot::Log { replica, index, term }) => {
                if let Some(log) = self.logs.get_mut(&replica)
                    && log.entries.get(&index).is_some_and(|e| e.term == term)
                {
                    log.entries.split_off(&index);
                    log.retired = true;
                }
            }
            Some(Rot::End) => {
                for log in self.logs.values_mut() {
                    log.entries.pop_last();
                    log.retired = true;
                }
            }
            _ => {}
        }
        for file in self.unnamed_states() {
            self.states.remove(&file);
        }
        let mut found = Found { end_lost: rot == Some(Rot::End), ..Found::default() };
        for (id, log) in &self.logs {
            let Some(record) = &log.record else { continue };
            let record = GroupRecord::decode(record).map_err(|e| e.to_string())?;
            let named = record.point().map(|p| (*id, p.index));
            let mut chunks: Vec<Bytes> = named.and_then(|n| self.states.get(&n)).cloned().unwrap_or_default();
            let shard: ShardId = record.shard;
            let mut rotten = None;
            if let Some(Rot::State { replica, index, chunk, bit }) = self.rot
                && named == Some((replica, index))
            {
                let mut bytes = chunks[chunk].to_vec();
                bytes[bit / 8] ^= 1 << (bit % 8);
                chunks[chunk] = bytes.into();
                rotten = Some(chunk);
            }
            // Only the file's own checksum covers the position and the meta group's table.
            let by_file = rotten.filter(|chunk| *chunk == 0 || shard.is_meta());
            let chunks = chunks.into_iter().enumerate().map(|(i, chunk)| match by_file {
                Some(bad) if bad == i => Err("a checksum does not fit".to_owned()),
                _ => Ok(chunk),
            });
            let state = match (record.read_state(chunks), rotten) {
                (Ok(state), None) => state,
                (Err(why), Some(_)) => {
                    found.damage.push((shard, why));
                    record.missing_state()
                }
                (Ok(_), Some(chunk)) => {
                    return Err(format!("{shard:?}: a flipped bit in chunk {chunk} of a state was not found"));
                }
                (Err(why), None) => return Err(format!("{shard:?}: {why}")),
            };
            let terms = log.entries.values().map(|entry| (entry.index..=entry.index, entry.term));
            let lost = log.retired.then(|| "a part of the log is lost".to_owned());
            let recovered = Recovered::new(record, &log.hard, terms, lost);
            if recovered.retired.is_some() != log.retired {
                return Err(format!("{shard:?}: {:?}", recovered.retired));
            }
            found.damage.extend(recovered.retired.clone().map(|why| (shard, why)));
            found.data.states.insert(*id, state);
            found.data.replicas.push(recovered);
        }
        found.data.entries = self.mixed_entries();
        Ok(found)
    }

    /// The entries of all replicas in small batches. Their order has nothing to do with that of the writes, because a
    /// restart must cope with any order.
    fn mixed_entries(&self) -> VecDeque<(ReplicaId, Vec<Entry>)> {
        let mut rng = Rng::new(self.logs.values().map(|log| log.hard.commit).fold(0, u64::wrapping_add));
        let mut unread = Vec::from_iter(self.logs.iter().map(|(id, log)| (*id, log.entries.values())));
        let mut batches = VecDeque::new();
        while !unread.is_empty() {
            let chosen = rng.below(unread.len() as u64) as usize;
            let (id, entries) = &mut unread[chosen];
            match Vec::from_iter(entries.take(rng.range(1, 16) as usize).cloned()) {
                batch if batch.is_empty() => _ = unread.swap_remove(chosen),
                batch => batches.push_back((*id, batch)),
            }
        }
        batches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ReplicaId = ReplicaId(1);

    fn batch(number: u64) -> PersistBatch {
        let write = |replica| LogWrite {
            replica,
            entries: vec![Entry { index: number, term: 1, ..Entry::default() }],
            ..LogWrite::default()
        };
        PersistBatch { number, writes: vec![write(ONE), write(ReplicaId(2))] }
    }

    /// Writes of each replica that are left after crashes.
    fn left(before: impl Fn(&mut Disk)) -> Vec<(usize, usize)> {
        let mut seen: Vec<(usize, usize)> = (0..200)
            .map(|seed| {
                let mut disk = Disk::default();
                before(&mut disk);
                disk.crash(&mut Rng::new(seed));
                let count = |id| disk.logs.get(&ReplicaId(id)).map_or(0, |log| log.entries.len());
                (count(1), count(2))
            })
            .collect();
        seen.sort_unstable();
        seen.dedup();
        seen
    }

    #[test]
    fn a_crash_keeps_synced_writes_and_may_split_later_batches() {
        let seen = left(|disk| {
            (1..=3).for_each(|n| assert_eq!(disk.write(batch(n)), Written::Fine));
            assert!(disk.sync(1));
        });
        assert_eq!(seen, [(1, 1), (2, 1), (2, 2), (3, 2), (3, 3)]);
    }

    #[test]
    fn nothing_is_written_or_acknowledged_after_a_failure() {
        for (error, most) in [(DiskError::Write, (2, 2)), (DiskError::Sync, (3, 3))] {
            let seen = left(|disk| {
                (1..=2).for_each(|n| assert_eq!(disk.write(batch(n)), Written::Fine));
                assert!(disk.sync(1));
                disk.set_trap(error, false);
                assert_eq!(disk.write(batch(3)), Written::Failed(error));
                assert_eq!(disk.write(batch(4)), Written::Dead);
                assert!(!disk.sync(4));
            });
            assert_eq!((seen.first(), seen.last()), (Some(&(1, 1)), Some(&most)));
        }
    }

    fn chunk(seq: u32, last: bool) -> CheckpointWrite {
        CheckpointWrite {
            shard: ShardId(0),
            replica: ONE,
            file: 1,
            index: 9,
            seq,
            chunk: Bytes::from_static(b"x"),
            last,
        }
    }

    #[test]
    fn a_failed_checkpoint_leaves_no_file_and_does_not_stop_the_log() {
        for error in [DiskError::Write, DiskError::Sync] {
            let mut disk = Disk::default();
            disk.set_trap(error, true);
            let first = disk.write_state(chunk(0, false));
            if error == DiskError::Sync {
                assert_eq!(first, Written::Fine, "synced only after the last chunk");
                assert_eq!(disk.write_state(chunk(1, true)), Written::Failed(error));
            } else {
                assert_eq!(first, Written::Failed(error));
            }
            assert_eq!(disk.write_state(chunk(2, true)), Written::Dead);
            assert_eq!(disk.write(batch(1)), Written::Fine);
            assert!(disk.sync(1) && disk.has_failed() && disk.states.is_empty());
            disk.crash(&mut Rng::new(1));
            assert!(!disk.is_failing(), "a new process starts without failures");
        }
    }

    #[test]
    fn a_crash_may_keep_a_checkpoint_or_the_log_without_the_other() {
        let mut disk = Disk::default();
        disk.write(batch(1));
        disk.write_state(chunk(0, true));
        let log_lost = (0..50).any(|seed| {
            let mut disk = Disk { waiting: disk.waiting.clone(), states: disk.states.clone(), ..Disk::default() };
            disk.crash(&mut Rng::new(seed));
            disk.logs.is_empty() && !disk.states.is_empty()
        });
        assert!(log_lost, "the file is newer and was kept");
        let mut disk = Disk::default();
        disk.write_state(chunk(0, false));
        disk.write(batch(1));
        disk.sync(1);
        disk.crash(&mut Rng::new(1));
        assert!(disk.states.is_empty() && !disk.logs.is_empty(), "the file is older and was lost");
    }
}
