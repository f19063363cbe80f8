//! A replica's writes to disk: log and checkpoints.
//!
//! ```text
//!   a checkpoint is due ---start--> pieces, a few at a time --file durable--> record names it, log before it is deleted
//!   snapshot from a leader -------> pieces, acknowledged once written ------> durable: it may be installed
//! ```

use super::checkpoint_rule::CheckpointRule;
use super::durable::{GroupRecord, Recovered, Start};
use super::log_store::BOOTSTRAP_INDEX;
use super::machine::Machine;
use super::raft_node::RaftNode;
use super::state::AppliedState;
use super::transfer::Point;
use crate::disk_room::DiskRoom;
use crate::effect::{CheckpointChange, CheckpointWrite, Effects, LogWrite};
use bytes::Bytes;
use crema_core::log::snapshot::SnapshotStep;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogIndex, ReplicaId, ShardId, ShardInit};
use raft::eraftpb::{Entry, HardState};

/// Pieces in flight.
const WINDOW: u32 = 4;
/// After so many ticks without a commit, a leader assumes that it lacks a majority.
const STALLED_TICKS: u32 = 10;
/// After a checkpoint has found no room, the next one waits for so many ticks.
const RETRY_TICKS: u32 = 20;
/// A checkpoint is delayed if it has been due for so many ticks.
const DELAYED_TICKS: u32 = 10;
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
    /// The memory of its state. The file has about as many bytes, or fewer.
    state_bytes: u64,
    /// The log that it replaces.
    log_bytes: u64,
    meta_rest: Bytes,
    head: Option<Bytes>,
}

/// What a replica has on disk. Without a data directory, it does nothing.
#[derive(Debug, Default)]
pub struct Disk(Option<Files>);

#[derive(Debug, Default)]
struct Files {
    rule: CheckpointRule,
    files: u64,
    checkpoint: Option<Checkpoint>,
    /// Until the next checkpoint may begin.
    pause_ticks: u32,
    /// Since the next checkpoint is due.
    due_ticks: u32,
    /// The last file has begun, and the record does not name it.
    has_open_file: bool,
    /// The commit index at the last tick, and for how many ticks further entries have waited for it to move.
    committed: u64,
    stalled_ticks: u32,

    /// See [`Disk::want_checkpoint`].
    is_wanted: bool,
    /// See [`Disk::yield_to_snapshot`].
    gives_way: bool,
    /// Last change of members whose commit is not durable yet.
    members_at: Option<u64>,
    begins: bool,
    supersedes: Vec<ReplicaId>,
    /// The index at which its record starts the log; 0 for the first record of a group.
    start: u64,
    /// See [`Start::Born`].
    parent: Option<ShardId>,
    /// The commit index that the restart has found. Raft knows a lower one until the log is read.
    recovered_commit: u64,
}

impl Files {
    pub(super) fn has_work(&self) -> bool {
        self.checkpoint.as_ref().is_some_and(|c| !c.whole && c.made - c.written < WINDOW)
    }

    /// Returns its number.
    fn begin_file(&mut self, replica: ReplicaId, out: &mut Effects) -> u64 {
        self.discard_open_file(replica, out);
        (self.files, self.has_open_file) = (self.files + 1, true);
        self.files
    }

    fn discard_open_file(&mut self, replica: ReplicaId, out: &mut Effects) {
        if std::mem::take(&mut self.has_open_file) {
            out.checkpoints.push(CheckpointChange::Discard { replica, after: self.start });
        }
    }

    fn remove_superseded(&mut self, out: &mut Effects) {
        let remove = |replica| LogWrite { replica, remove: true, ..LogWrite::default() };
        out.host.writes.extend(self.supersedes.drain(..).map(remove));
    }
}

impl Disk {
    /// See [`super::GroupInit::checkpoint_log_bytes`].
    pub(super) fn new(limit: Option<u64>) -> Disk {
        Disk(limit.map(|limit| Files { rule: CheckpointRule { limit, ..Default::default() }, ..Files::default() }))
    }

    /// The number of shards has changed.
    pub(crate) fn set_limit(&mut self, limit: u64) {
        self.0.iter_mut().for_each(|disk| disk.rule.limit = limit);
    }

    /// Of the node's disk.
    pub(crate) fn set_room(&mut self, room: DiskRoom) {
        self.0.iter_mut().for_each(|disk| disk.rule.room = room);
    }

    /// Call this with each tick. It keeps the size of the state, because another thread may have the machine later.
    pub(super) fn tick(&mut self, state: &AppliedState) {
        if let Some(disk) = &mut self.0 {
            disk.rule.measure(state.machine.data().map_or(0, |data| data.bytes()));
            disk.pause_ticks = disk.pause_ticks.saturating_sub(1);
            let is_due = disk.rule.is_due() && disk.checkpoint.is_none();
            disk.due_ticks = if is_due { disk.due_ticks.saturating_add(1) } else { 0 };
        }
    }

    /// The memory of its state at the last tick. It is the estimate for the next checkpoint.
    pub(crate) fn state_bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |disk| disk.rule.state)
    }

    /// The bytes that its running checkpoint has written, and about how many will follow.
    pub(crate) fn checkpoint_progress(&self) -> Option<(u64, u64)> {
        let Checkpoint { bytes, state_bytes, whole, .. } = *self.0.as_ref()?.checkpoint.as_ref()?;
        Some((bytes, if whole { 0 } else { state_bytes.saturating_sub(bytes) }))
    }

    /// For a replica that re-creates its group at this index.
    pub(super) fn begin_at(&mut self, index: u64) {
        if let Some(disk) = &mut self.0 {
            (disk.rule.log, disk.members_at, disk.begins) = (DUE, Some(index), true);
        }
    }

    /// For a replica whose first state is in the files of `parent`.
    pub(super) fn derive(
        &mut self,
        raft: &RaftNode,
        point: Point,
        parent: ShardId,
        hard: HardState,
        out: &mut Effects,
    ) {
        let Some(disk) = &mut self.0 else { return };
        let (replica, compact_to) = (raft.id(), Some(point.index));
        (disk.start, disk.parent, disk.rule.log) = (point.index, Some(parent), DUE);
        let record = Some(GroupRecord { shard: raft.shard(), id: replica, start: Start::Born(point, parent) }.encode());
        out.host.writes.push(LogWrite {
            replica,
            clear: true,
            record,
            hard: Some(hard),
            compact_to,
            ..LogWrite::default()
        });
    }

    pub(super) fn recover(&mut self, state: &AppliedState, stored: &Recovered) {
        if let Some(disk) = &mut self.0 {
            (disk.start, disk.recovered_commit) = (stored.record.begins_at().index, stored.commit);
            disk.parent = if let Start::Born(_, parent) = stored.record.start { Some(parent) } else { None };
            disk.rule.file = state.machine.data().map_or(0, |data| data.bytes());
            disk.rule.measure(disk.rule.file);
        }
    }

    /// These entries are in the log since the last checkpoint.
    pub(crate) fn count_entries(&mut self, entries: &[Entry]) {
        if let Some(disk) = &mut self.0 {
            disk.rule.log += entries.iter().map(|e| (e.data.len() + 64) as u64).sum::<u64>();
        }
    }

    /// The next tick begins a checkpoint.
    pub(crate) fn owe_checkpoint(&mut self) {
        self.0.iter_mut().for_each(|disk| disk.rule.log = disk.rule.log.max(DUE));
    }

    /// The same, but it waits for a backup.
    pub(crate) fn want_checkpoint(&mut self) {
        self.0.iter_mut().for_each(|disk| disk.is_wanted = disk.checkpoint.is_none());
    }

    /// For a snapshot that arrives. It takes the place of an earlier one, or of a running checkpoint.
    pub(super) fn next_file(&mut self, raft: &RaftNode, state: &mut AppliedState, out: &mut Effects) -> Option<u64> {
        self.stop_checkpoint(state);
        Some(self.0.as_mut()?.begin_file(raft.id(), out))
    }

    /// Call this while no snapshot arrives, or waits for its installation.
    pub(super) fn drop_abandoned_file(&mut self, raft: &RaftNode, out: &mut Effects) {
        if let Some(disk) = self.0.as_mut().filter(|disk| disk.checkpoint.is_none()) {
            disk.discard_open_file(raft.id(), out);
        }
    }

    /// Whether the node's disk is full.
    pub(super) fn is_full(&self) -> bool {
        self.0.as_ref().is_some_and(|disk| disk.rule.room.is_full())
    }

    pub(super) fn has_work(&self) -> bool {
        self.0.as_ref().is_some_and(Files::has_work)
    }

    /// Whether a restart would apply this entry again.
    pub(crate) fn replays(&self, index: LogIndex) -> bool {
        self.0.as_ref().is_some_and(|disk| disk.start < index.0)
    }

    /// It is re-created with slots that the old replica of this shard had.
    pub(crate) fn inherit_from(&mut self, parent: ShardId) {
        self.0.iter_mut().for_each(|disk| disk.parent = Some(parent));
    }

    /// The parent that has its state, and the index of the split, until its first checkpoint.
    pub(crate) fn unsaved_birth(&self) -> Option<(ShardId, LogIndex)> {
        self.0.as_ref().and_then(|disk| Some((disk.parent?, LogIndex(disk.start))))
    }

    /// Its first durable state replaces those replicas.
    pub fn supersedes(&mut self, before: Vec<ReplicaId>) {
        if let Some(disk) = &mut self.0 {
            disk.supersedes = before;
        }
    }

    /// The replicas with logs on disk here: this one, and those not replaced yet.
    pub(crate) fn replicas(&self, raft: &RaftNode) -> Vec<ReplicaId> {
        self.0.iter().flat_map(|d| d.supersedes.iter().copied().chain([raft.id()])).collect()
    }

    /// Whether it re-creates its group, and its first state is not durable yet.
    pub fn begins(&self) -> bool {
        self.0.as_ref().is_some_and(|d| d.begins)
    }

    /// Whether it keeps its log on disk.
    pub fn is_durable(&self) -> bool {
        self.0.is_some()
    }

    /// The first record in a new cluster.
    pub(crate) fn bootstrap_write(raft: &RaftNode, state: &AppliedState) -> LogWrite {
        let members = raft.members().clone();
        let start = match &state.machine {
            Machine::Data(m) => {
                let ShardInit { range, epoch, secret, log_time, .. } = m.init();
                Start::NewShard { members, range, epoch, secret, log_time }
            }
            Machine::Meta(m) => Start::NewMeta { members, state: m.state().encode() },
            Machine::Lent(_) => unreachable!("a new group has applied no entry"),
            Machine::Missing(index) => Start::At(Point { index: index.0, term: raft.applied_term().0, members }),
        };
        let record = GroupRecord { shard: raft.shard(), id: raft.id(), start };
        LogWrite {
            replica: raft.id(),
            clear: true,
            record: Some(record.encode()),
            hard: Some(raft.consensus.hard_state()),
            compact_to: Some(BOOTSTRAP_INDEX),
            ..LogWrite::default()
        }
    }

    /// `installed` is the index of an installed snapshot, whose file is already durable.
    pub(super) fn write_log(&mut self, raft: &RaftNode, installed: Option<u64>, entries: &[Entry], out: &mut Effects) {
        let (term, members) = (raft.applied_term().0, raft.members());
        let Some(disk) = &mut self.0 else { return };
        let record = installed.map(|index| {
            debug_assert!(index >= disk.start && disk.has_open_file, "the file of the snapshot must still exist");
            let start = Start::At(Point { index, term, members: members.clone() });
            (disk.rule.log, disk.rule.peak, disk.start, disk.parent) = (0, 0, index, None);
            (disk.checkpoint, disk.has_open_file) = (None, false);
            GroupRecord { shard: raft.shard(), id: raft.id(), start }.encode()
        });
        out.host.writes.push(LogWrite {
            replica: raft.id(),
            clear: installed.is_some(),
            record,
            entries: entries.to_vec(),
            // Includes the commit index, which a restart needs.
            hard: Some(match planted(Mutant::ForgottenVote) {
                false => raft.consensus.hard_state(),
                true => HardState { vote: 0, ..raft.consensus.hard_state() },
            }),
            compact_to: None,
            remove: false,
            retire: false,
            state: installed,
        });
        if installed.is_some() {
            disk.remove_superseded(out);
        }
        self.count_entries(entries);
    }

    /// The commit of a change of members must be durable before anything relies on it. Otherwise the group might wait
    /// for votes of former members after a restart.
    pub(super) fn write_members(&mut self, raft: &RaftNode, index: u64, out: &mut Effects) {
        let Some(disk) = &mut self.0 else { return };
        disk.members_at = Some(index);
        self.write_commit(raft, out);
        out.host.members_written.push((raft.shard(), index));
    }

    /// Makes the commit of the applied entries durable. Later ones may be committed, but not written yet.
    pub(crate) fn write_commit(&self, raft: &RaftNode, out: &mut Effects) {
        let Some(disk) = &self.0 else { return };
        let (hard, log) = (raft.consensus.hard_state(), raft.consensus.log());
        let hard = Some(HardState { commit: hard.commit.min(log.persisted).max(disk.recovered_commit), ..hard });
        out.host.writes.push(LogWrite { replica: raft.id(), hard, ..LogWrite::default() });
    }

    /// The members at this index are durable.
    pub fn members_durable(&mut self, index: u64) {
        if let Some(disk) = &mut self.0 {
            disk.members_at.take_if(|at| *at <= index);
            disk.begins &= disk.members_at.is_some();
        }
    }

    /// Whether a restart would keep its members.
    pub fn knows_members_for_good(&self) -> bool {
        self.0.as_ref().is_none_or(|d| d.members_at.is_none())
    }

    /// Whether it writes a checkpoint.
    pub fn checkpoints(&self) -> bool {
        self.0.as_ref().is_some_and(|d| d.checkpoint.is_some())
    }

    /// Whether a split or a recovery needs a checkpoint of it.
    pub fn owes_checkpoint(&self) -> bool {
        self.0.as_ref().is_some_and(|disk| disk.rule.log >= DUE)
    }

    pub(super) fn is_checkpoint_overdue(&self) -> bool {
        self.0.as_ref().is_some_and(|disk| disk.rule.is_overdue()) && !self.checkpoints()
    }

    /// Whether a checkpoint should begin. That needs a tick, so the replica must not sleep.
    pub(crate) fn is_checkpoint_due(&self) -> bool {
        self.0.as_ref().is_some_and(|disk| disk.rule.is_due()) && !self.checkpoints()
    }

    pub(crate) fn is_checkpoint_delayed(&self) -> bool {
        self.0.as_ref().is_some_and(|disk| disk.due_ticks >= DELAYED_TICKS) && !self.checkpoints()
    }

    /// Whether this leader's entries have waited too long for a majority.
    pub(super) fn commits_stall(&self) -> bool {
        self.0.as_ref().is_some_and(|disk| disk.stalled_ticks >= STALLED_TICKS)
    }

    /// Begins a checkpoint if one is due or wanted.
    pub(super) fn begin_due_checkpoint(&mut self, raft: &RaftNode, state: &mut AppliedState, out: &mut Effects) {
        let Some(disk) = self.0.as_mut().filter(|disk| disk.checkpoint.is_none() && disk.pause_ticks == 0) else {
            return;
        };
        let is_skipped = planted(Mutant::ParentCutEarly) && disk.parent.is_some();
        let is_due = disk.rule.is_due() || std::mem::take(&mut disk.is_wanted) && state.applied().0 > disk.start;
        if !is_due || state.has_no_state() || is_skipped {
            return;
        }
        let index = state.applied().0;
        let Ok(term) = raft.consensus.log().term(index) else { return };
        let Some((head, meta_rest)) = state.machine.begin_snapshot() else { return };
        tracing::debug!(shard = %raft.shard(), index, "writing a checkpoint");
        let (file, point) = (disk.begin_file(raft.id(), out), Point { index, term, members: raft.members().clone() });
        if planted(Mutant::CutBeforeState) {
            out.host.writes.push(start_at(raft.shard(), raft.id(), point.clone()));
        }
        let ((made, written, whole, bytes), state_bytes, log_bytes) =
            (Default::default(), disk.rule.state, disk.rule.log);
        disk.checkpoint =
            Some(Checkpoint { file, point, made, written, whole, bytes, state_bytes, log_bytes, meta_rest, head });
    }

    /// A snapshot cannot begin during a checkpoint. So the checkpoint stops if commits wait while a voter awaits one.
    /// Call this once in each tick. Returns whether no checkpoint may begin.
    pub(super) fn yield_to_snapshot(&mut self, raft: &RaftNode, state: &mut AppliedState, is_awaited: bool) -> bool {
        let (committed, waits) = (raft.committed().0, raft.leads() && raft.committed() < raft.last_index());
        let Some(disk) = self.0.as_mut().filter(|disk| !disk.begins) else { return false };
        if std::mem::replace(&mut disk.committed, committed) != committed || !waits {
            (disk.stalled_ticks, disk.gives_way) = (0, false);
            return false;
        }
        disk.stalled_ticks = disk.stalled_ticks.saturating_add(1);
        disk.gives_way |= disk.stalled_ticks >= STALLED_TICKS && is_awaited;
        let gives_way = disk.gives_way;
        if gives_way && disk.checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.whole) {
            self.stop_checkpoint(state);
        }
        gives_way
    }

    pub(super) fn stop_checkpoint(&mut self, state: &mut AppliedState) {
        let stopped = self.0.as_mut().and_then(|d| d.checkpoint.take());
        if stopped.is_some_and(|c| !c.whole)
            && let Machine::Data(m) = &mut state.machine
        {
            m.abandon_snapshot();
        }
    }

    /// Only one piece at a time, to keep rounds short.
    pub(super) fn write_chunk(
        &mut self,
        raft: &RaftNode,
        state: &mut AppliedState,
        chunk_bytes: usize,
        out: &mut Effects,
    ) {
        let Some(disk) = self.0.as_mut().filter(|d| d.has_work()) else { return };
        let Some(c) = &mut disk.checkpoint else { return };
        let step = match c.made {
            0 => SnapshotStep::Chunk(postcard::to_stdvec(&c.point).expect("plain data always encodes").into()),
            _ => c
                .head
                .take()
                .map_or_else(|| state.machine.snapshot_step(&mut c.meta_rest, chunk_bytes), SnapshotStep::Chunk),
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
        let write = CheckpointWrite { shard: raft.shard(), replica: raft.id(), file, index, seq, chunk, last };
        out.checkpoints.push(CheckpointChange::Write(write));
    }

    /// With the last piece, the whole file is durable.
    pub(super) fn checkpoint_written(&mut self, raft: &RaftNode, file: u64, seq: u32, out: &mut Effects) {
        let Some(disk) = &mut self.0 else { return };
        let Some(c) = disk.checkpoint.as_mut().filter(|c| c.file == file) else { return };
        debug_assert!(seq < c.made);
        c.written = c.written.max(seq + 1);
        if !c.whole || c.written < c.made {
            return;
        }
        let Some(c) = disk.checkpoint.take() else { return };
        disk.rule.peak = c.state_bytes;
        let later_log = Some(disk.rule.log.saturating_sub(c.log_bytes)).filter(|bytes| *bytes < DUE / 2);
        self.stands_on(raft, c.point, c.bytes, out);
        self.0.iter_mut().for_each(|disk| disk.rule.log = later_log.unwrap_or(0));
    }

    /// The disk had no room for this file.
    pub(super) fn file_dropped(&mut self, state: &mut AppliedState, file: u64) {
        if let Some(disk) = self.0.as_mut().filter(|disk| disk.checkpoint.as_ref().is_some_and(|c| c.file == file)) {
            disk.pause_ticks = RETRY_TICKS;
            self.stop_checkpoint(state);
        }
    }

    /// The state at `point` is durable.
    pub(super) fn stands_on(&mut self, raft: &RaftNode, point: Point, bytes: u64, out: &mut Effects) {
        let Some(disk) = &mut self.0 else { return };
        debug_assert!(point.index >= disk.start, "older checkpoints may be deleted");
        (disk.rule.file, disk.start, disk.parent) = (bytes, point.index, None);
        (disk.rule.log, disk.has_open_file) = (0, false);
        if disk.begins {
            out.host.members_written.push((raft.shard(), point.index));
        }
        out.host.writes.push(start_at(raft.shard(), raft.id(), point));
        disk.remove_superseded(out);
    }
}

/// Lets the record name the file of `point`, and deletes the log before it.
fn start_at(shard: ShardId, id: ReplicaId, point: Point) -> LogWrite {
    let index = Some(point.index);
    let record = Some(GroupRecord { shard, id, start: Start::At(point) }.encode());
    LogWrite { replica: id, record, compact_to: index, state: index, ..LogWrite::default() }
}
