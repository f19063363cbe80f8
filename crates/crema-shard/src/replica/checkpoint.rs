//! A replica's writes to disk: log and checkpoints.
//!
//! ```text
//!   log beyond the limit --start--> pieces, a few at a time --file durable--> record names it, log before it is deleted
//!   snapshot from a leader -------> pieces, acknowledged once written ------> durable: it may be installed
//! ```

use super::{Machine, MayBegin, Replica};
use crate::effect::{CheckpointWrite, Effects, LogWrite};
use crate::group::durable::{GroupRecord, Start};
use crate::group::log_store::BOOTSTRAP_INDEX;
use crate::group::transfer::Point;
use bytes::Bytes;
use crema_core::log::snapshot::SnapshotStep;
use crema_core::mutant::{Mutant, planted};
use crema_core::{MonoTime, ReplicaId, ShardId, ShardInit, StateMachine};
use raft::eraftpb::{Entry, HardState};

/// Pieces in flight.
const WINDOW: u32 = 4;
/// After so many ticks without a commit, a leader assumes that it lacks a majority.
const STALLED_TICKS: u32 = 10;
/// A backup may delay a checkpoint until the log is so many times as large as at other checkpoints.
const OVERDUE_FACTOR: u64 = 8;
/// A log of this size needs a checkpoint at once.
const DUE: u64 = u64::MAX / 2;

#[derive(Debug)]
struct Checkpoint {
    file: u64,
    point: Point,
    made: u32,
    written: u32,
    whole: bool,
    bytes: u64,
    meta_rest: Bytes,
    head: Option<Bytes>,
}

#[derive(Debug, Default)]
pub(super) struct Disk {
    limit: u64,
    /// Bytes of log since the last checkpoint, and its size.
    log_bytes: u64,
    state_bytes: u64,
    files: u64,
    checkpoint: Option<Checkpoint>,
    /// The commit index at the last tick, and for how many ticks further entries have waited for it to move.
    committed: u64,
    stalled_ticks: u32,
    /// See [`Replica::gives_way`].
    gives_way: bool,
    /// Last change of members whose commit is not durable yet.
    members_at: Option<u64>,
    begins: bool,
    supersedes: Vec<ReplicaId>,
    /// The index at which its record starts the log; 0 for the first record of a group.
    pub(super) start: u64,
    /// See [`Start::Born`].
    pub(super) parent: Option<ShardId>,
}

impl Disk {
    pub(super) fn new(limit: u64) -> Self {
        Disk { limit, ..Disk::default() }
    }

    /// For a replica that re-creates its group.
    pub(super) fn beginning(limit: u64, index: u64) -> Self {
        Disk { log_bytes: DUE, members_at: Some(index), begins: true, ..Disk::new(limit) }
    }

    pub(super) fn owe_checkpoint(&mut self) {
        self.log_bytes = self.log_bytes.max(DUE);
    }

    pub(super) fn next_file(&mut self) -> u64 {
        self.files += 1;
        self.files
    }

    pub(super) fn has_work(&self) -> bool {
        self.checkpoint.as_ref().is_some_and(|c| !c.whole && c.made - c.written < WINDOW)
    }

    fn remove_superseded(&mut self, out: &mut Effects) {
        let remove = |replica| LogWrite { replica, remove: true, ..LogWrite::default() };
        out.host.writes.extend(self.supersedes.drain(..).map(remove));
    }
}

impl Replica {
    /// Its first durable state replaces those replicas.
    pub fn supersedes(&mut self, before: Vec<ReplicaId>) {
        if let Some(disk) = &mut self.disk {
            disk.supersedes = before;
        }
    }

    /// The replicas with logs on disk here: this one, and those not replaced yet.
    pub fn on_disk(&self) -> Vec<ReplicaId> {
        self.disk.iter().flat_map(|d| d.supersedes.iter().copied().chain([self.id])).collect()
    }

    /// Whether it re-creates its group, and its first state is not durable yet.
    pub fn begins(&self) -> bool {
        self.disk.as_ref().is_some_and(|d| d.begins)
    }

    /// Whether it keeps its log on disk.
    pub fn is_durable(&self) -> bool {
        self.disk.is_some()
    }

    pub(super) fn recover_disk(&mut self, record: &GroupRecord, log_bytes: u64) {
        if let Some(disk) = &mut self.disk {
            disk.start = record.begins_at().index;
            disk.parent = if let Start::Born(_, parent) = record.start { Some(parent) } else { None };
            disk.log_bytes = log_bytes;
            disk.state_bytes = self.machine.data().map_or(0, StateMachine::bytes);
        }
    }

    /// The first record in a new cluster.
    pub fn bootstrap_write(&self) -> LogWrite {
        let members = self.members.clone();
        let start = match &self.machine {
            Machine::Data(m) => {
                let ShardInit { range, epoch, secret, log_time, .. } = m.init();
                Start::NewShard { members, range, epoch, secret, log_time }
            }
            Machine::Meta(m) => Start::NewMeta { members, state: m.state().encode() },
            Machine::Missing(index) => Start::At(Point { index: index.0, term: self.applied_term.0, members }),
        };
        let record = GroupRecord { shard: self.shard, id: self.id, start };
        LogWrite {
            replica: self.id,
            clear: true,
            record: Some(record.encode()),
            hard: Some(self.raw.raft.hard_state()),
            compact_to: Some(BOOTSTRAP_INDEX),
            ..LogWrite::default()
        }
    }

    /// `installed` is the index of an installed snapshot, whose file is already durable.
    pub(super) fn write_log(&mut self, installed: Option<u64>, entries: &[Entry], out: &mut Effects) {
        let (term, members) = (self.applied_term.0, &self.members);
        let Some(disk) = &mut self.disk else { return };
        let record = installed.map(|index| {
            let start = Start::At(Point { index, term, members: members.clone() });
            (disk.log_bytes, disk.start, disk.parent) = (0, index, None);
            disk.checkpoint = None;
            GroupRecord { shard: self.shard, id: self.id, start }.encode()
        });
        disk.log_bytes += entries.iter().map(|e| (e.data.len() + 64) as u64).sum::<u64>();
        out.host.writes.push(LogWrite {
            replica: self.id,
            clear: installed.is_some(),
            record,
            entries: entries.to_vec(),
            // Includes the commit index, which a restart needs.
            hard: Some(match planted(Mutant::ForgottenVote) {
                false => self.raw.raft.hard_state(),
                true => HardState { vote: 0, ..self.raw.raft.hard_state() },
            }),
            compact_to: None,
            remove: false,
            retire: false,
            state: installed,
        });
        if installed.is_some() {
            disk.remove_superseded(out);
        }
    }

    /// The commit of a change of members must be durable before anything relies on it. Otherwise the group might wait
    /// for votes of former members after a restart.
    pub(super) fn write_members(&mut self, index: u64, out: &mut Effects) {
        let Some(disk) = &mut self.disk else { return };
        disk.members_at = Some(index);
        self.write_commit(out);
        out.host.members_written.push((self.shard, index));
    }

    /// Makes the commit of the applied entries durable. Later ones may be committed, but not written yet.
    pub(super) fn write_commit(&self, out: &mut Effects) {
        let (hard, log) = (self.raw.raft.hard_state(), &self.raw.raft.raft_log);
        let hard = Some(HardState { commit: hard.commit.min(log.persisted), ..hard });
        out.host.writes.push(LogWrite { replica: self.id, hard, ..LogWrite::default() });
    }

    /// The members at this index are durable.
    pub fn members_durable(&mut self, index: u64) {
        if let Some(disk) = &mut self.disk {
            disk.members_at.take_if(|at| *at <= index);
            disk.begins &= disk.members_at.is_some();
        }
    }

    /// Whether a restart would keep its members.
    pub fn knows_members_for_good(&self) -> bool {
        self.disk.as_ref().is_none_or(|d| d.members_at.is_none())
    }

    /// Whether it writes a checkpoint.
    pub fn checkpoints(&self) -> bool {
        self.disk.as_ref().is_some_and(|d| d.checkpoint.is_some())
    }

    /// Whether a split or a recovery needs a checkpoint of it.
    pub fn owes_checkpoint(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.log_bytes >= DUE)
    }

    pub(super) fn is_checkpoint_overdue(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.log_bytes / OVERDUE_FACTOR > disk.limit.max(disk.state_bytes))
            && !self.checkpoints()
    }

    /// A checkpoint is due when the log exceeds the limit and the size of the last one.
    pub(super) fn keep_checkpoint(&mut self, may: MayBegin, now: MonoTime, out: &mut Effects) {
        if self.yield_to_snapshot(may.snapshot && self.voter_awaits_snapshot(now)) {
            return;
        }
        let (applied, shard, empty) = (self.applied(), self.shard, self.has_no_state());
        let Some(disk) = self.disk.as_mut().filter(|d| d.checkpoint.is_none()) else { return };
        let due = disk.log_bytes > disk.limit.max(disk.state_bytes);
        let busy = self.snapshots.sends() || self.snapshots.installing() || self.snapshots.incoming();
        let is_skipped = planted(Mutant::ParentCutEarly) && disk.parent.is_some();
        if !due || empty || busy || !may.checkpoint || self.children.is_one_unsaved || is_skipped {
            return;
        }
        let Ok(term) = self.raw.raft.raft_log.term(applied.0) else { return };
        let Some((head, meta_rest)) = self.machine.begin_snapshot() else { return };
        tracing::debug!(%shard, index = applied.0, "writing a checkpoint");
        let file = disk.next_file();
        let point = Point { index: applied.0, term, members: self.members.clone() };
        if planted(Mutant::CutBeforeState) {
            out.host.writes.push(start_at(shard, self.id, point.clone()));
        }
        disk.checkpoint =
            Some(Checkpoint { file, point, made: 0, written: 0, whole: false, bytes: 0, meta_rest, head });
    }

    /// A snapshot cannot begin during a checkpoint. So the checkpoint stops if commits wait while a voter awaits one.
    /// Call this once in each tick. Returns whether no checkpoint may begin.
    fn yield_to_snapshot(&mut self, is_awaited: bool) -> bool {
        let (committed, waits) = (self.committed().0, self.leads() && self.committed() < self.last_index());
        let Some(disk) = self.disk.as_mut().filter(|disk| !disk.begins) else { return false };
        if std::mem::replace(&mut disk.committed, committed) != committed || !waits {
            (disk.stalled_ticks, disk.gives_way) = (0, false);
            return false;
        }
        disk.stalled_ticks = disk.stalled_ticks.saturating_add(1);
        disk.gives_way |= disk.stalled_ticks >= STALLED_TICKS && is_awaited;
        let gives_way = disk.gives_way;
        if gives_way && disk.checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.whole) {
            self.stop_checkpoint();
        }
        gives_way
    }

    pub(super) fn stop_checkpoint(&mut self) {
        let stopped = self.disk.as_mut().and_then(|d| d.checkpoint.take());
        if stopped.is_some_and(|c| !c.whole)
            && let Machine::Data(m) = &mut self.machine
        {
            m.abandon_snapshot();
        }
    }

    /// Only one piece at a time, to keep rounds short.
    pub(super) fn checkpoint(&mut self, out: &mut Effects) {
        let Some(disk) = self.disk.as_mut().filter(|d| d.has_work()) else { return };
        let Some(c) = &mut disk.checkpoint else { return };
        let chunk_bytes = self.snapshots.chunk_bytes();
        let step = match c.made {
            0 => SnapshotStep::Chunk(postcard::to_stdvec(&c.point).expect("plain data always encodes").into()),
            _ => c
                .head
                .take()
                .map_or_else(|| self.machine.snapshot_step(&mut c.meta_rest, chunk_bytes), SnapshotStep::Chunk),
        };
        let (chunk, last) = match step {
            SnapshotStep::Chunk(chunk) => (chunk, false),
            SnapshotStep::Done(chunk) => (chunk, true),
            SnapshotStep::Sweeping => return,
            // A snapshot has replaced the state machine.
            SnapshotStep::Idle => {
                disk.checkpoint = None;
                return;
            }
        };
        c.bytes += chunk.len() as u64;
        let (file, index, seq) = (c.file, c.point.index, c.made);
        (c.made, c.whole) = (seq + 1, last);
        out.checkpoints.push(CheckpointWrite { shard: self.shard, replica: self.id, file, index, seq, chunk, last });
    }

    /// With the last piece, the whole file is durable.
    pub fn checkpoint_written(&mut self, file: u64, seq: u32, out: &mut Effects) {
        if self.failed {
            return;
        }
        self.snapshot_chunk_written(file, seq, out);
        let Some(disk) = &mut self.disk else { return };
        let Some(c) = disk.checkpoint.as_mut().filter(|c| c.file == file) else { return };
        c.written = c.written.max(seq + 1);
        if !c.whole || c.written < c.made {
            return;
        }
        let Some(c) = disk.checkpoint.take() else { return };
        self.stands_on(c.point, c.bytes, out);
    }

    /// The state at `point` is durable.
    pub(super) fn stands_on(&mut self, point: Point, bytes: u64, out: &mut Effects) {
        let Some(disk) = &mut self.disk else { return };
        (disk.state_bytes, disk.start, disk.parent) = (bytes, point.index, None);
        // The log written in the meantime is small and not counted.
        disk.log_bytes = 0;
        if disk.begins {
            out.host.members_written.push((self.shard, point.index));
        }
        out.host.writes.push(start_at(self.shard, self.id, point));
        disk.remove_superseded(out);
    }
}

/// Lets the record name the file of `point`, and deletes the log before it.
fn start_at(shard: ShardId, id: ReplicaId, point: Point) -> LogWrite {
    let index = Some(point.index);
    let record = Some(GroupRecord { shard, id, start: Start::At(point) }.encode());
    LogWrite { replica: id, record, compact_to: index, state: index, ..LogWrite::default() }
}
