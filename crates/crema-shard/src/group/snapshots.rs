//! Transfers, checkpoints and backups all walk over the state, and only one of them can at a time. This part lets them
//! take turns. See `docs/design/storage.md`.

use super::backup::{BackupSource, MayBegin};
use super::disk::Disk;
use super::full_disks::FullDisks;
use super::machine::Machine;
use super::raft_node::RaftNode;
use super::snapshot_receiver::SnapshotReceiver;
use super::snapshot_sender::SnapshotSender;
use super::state::AppliedState;
use crate::effect::Effects;
use crate::message::{BackupEnd, BackupReport, BackupStep, ChunkAck};
use crema_core::log::snapshot::SnapshotStep;
use crema_core::{NodeId, Now};

/// The parts of a group that make or take snapshots.
pub(crate) struct Snapshots<'a> {
    pub(super) raft: &'a mut RaftNode,
    pub(super) state: &'a mut AppliedState,
    pub(super) disk: &'a mut Disk,
    pub(super) full_disks: &'a FullDisks,
    pub(super) sender: &'a mut SnapshotSender,
    pub(super) receiver: &'a mut SnapshotReceiver,
    pub(super) source: &'a mut BackupSource,
}

impl Snapshots<'_> {
    /// Ends what has stalled, and begins what is due.
    pub(super) fn tick(&mut self, may: MayBegin, now: Now, out: &mut Effects) {
        let Snapshots { raft, state, disk, sender, receiver, full_disks, .. } = self;
        receiver.expire(raft, state, disk, now.mono);
        disk.tick(state);
        let without_entries = raft.members().all().filter(|member| full_disks.withholds_entries(raft, member, disk));
        without_entries.for_each(|member| sender.postpone(member.id, now.mono));
        let gives_way =
            disk.yield_to_snapshot(raft, state, may.snapshot && sender.voter_awaits_snapshot(raft, now.mono));
        if !receiver.installing() && !receiver.incoming() {
            disk.drop_abandoned_file(raft, out);
            if may.checkpoint && !gives_way && !sender.sends() {
                disk.begin_due_checkpoint(raft, state, out);
            }
        }
        receiver.ask_for_state(raft, state, now.mono, out);
        sender.tick(raft, state, may.snapshot, now);
        debug_assert!(!(receiver.incoming() && disk.checkpoints()), "a replica writes one file at a time");
    }

    /// One chunk of a transfer and of a checkpoint, so that rounds stay short.
    #[inline]
    pub(super) fn make_chunks(&mut self, now: Now, out: &mut Effects) {
        self.sender.send_chunk(self.raft, self.state, now, out);
        self.disk.write_chunk(self.raft, self.state, self.sender.chunk_bytes(), out);
        // The next snapshot or checkpoint waits until an abandoned one is cleaned up.
        if let Machine::Data(machine) = &mut self.state.machine
            && machine.is_sweeping()
        {
            out.has_more |= matches!(machine.snapshot_step(0), SnapshotStep::Sweeping);
        }
    }

    pub(crate) fn chunk_acked(&mut self, from: NodeId, ack: ChunkAck, now: Now) {
        self.sender.chunk_acked(self.raft, self.state, from, ack, now);
    }

    /// Chunks to this node may be lost.
    pub(crate) fn interrupted(&mut self, node: NodeId) {
        self.sender.interrupted(node);
    }

    /// A chunk of a checkpoint or of a received snapshot is on disk. With `None`, the file was deleted for lack of room.
    pub(crate) fn checkpoint_written(&mut self, file: u64, seq: Option<u32>, out: &mut Effects) {
        match seq {
            _ if self.raft.has_failed() => {}
            Some(seq) => {
                self.receiver.chunk_written(self.raft, file, seq, out);
                self.disk.checkpoint_written(self.raft, file, seq, out);
            }
            None => {
                self.receiver.file_dropped(self.raft, file, out);
                self.disk.file_dropped(self.state, file);
            }
        }
    }

    /// So many replicas of the node are `reserved`.
    pub(crate) fn backup_step(&mut self, backup: u64, step: BackupStep, reserved: usize) -> Option<BackupReport> {
        self.source.step(self.raft, self.state, self.disk, self.sender, (backup, step), reserved)
    }

    pub(crate) fn end_backup(&mut self, why: BackupEnd) {
        self.source.end(self.state, why);
    }

    /// Ends all that reads a snapshot of the state.
    pub(crate) fn stop_walks(&mut self) {
        self.source.end(self.state, BackupEnd::Lost);
        self.disk.stop_checkpoint(self.state);
        if self.sender.reads() {
            self.sender.stop(self.raft, self.state);
        }
    }
}
