//! Slows the writes of a shard, so that a snapshot and the entries after it can arrive before the log is full. See
//! `docs/design/storage.md`.
//!
//! ```text
//!   allowed backlog:  an eighth of the log --the chunks arrive--> three quarters --the entries arrive--> an eighth
//! ```

use super::raft_node::{Backlog, RaftNode, SNAPSHOT_LOG};
use super::transfer::Outgoing;
use crema_core::MonoTime;
use std::time::Duration;

/// Writes do not wait for a member that has made no progress for so long.
const STALLED_AFTER: Duration = Duration::from_millis(500);
/// However slow the transfer is, writes get so many bytes in a second, or a sixteenth of a smaller log.
const LEAST_RATE: usize = 64 * 1024;

/// For one transfer.
pub(super) struct BacklogControl {
    /// Of the state. Its chunks have fewer.
    total_bytes: u64,
    /// The bytes of entries after the snapshot that writes could have at this time.
    granted: (f64, MonoTime),
    is_awaited: bool,
    /// The bytes of chunks that the member has, and its last entry.
    position: (u64, u64),
    /// `None` until it answers. Otherwise each new transfer to a stuck member would stop the writes again.
    moved_at: Option<MonoTime>,
    /// The bytes of the entries that it has got after the snapshot.
    entry_bytes: usize,
}

impl BacklogControl {
    pub(super) fn new(outgoing: &Outgoing, total_bytes: u64, began: MonoTime) -> BacklogControl {
        BacklogControl {
            total_bytes,
            granted: (0.0, began),
            is_awaited: false,
            position: (0, outgoing.point.index),
            moved_at: None,
            entry_bytes: 0,
        }
    }

    /// Call this before the log is truncated. `None`: writes do not wait.
    pub(super) fn allowed(&mut self, raft: &RaftNode, outgoing: &Outgoing, now: MonoTime) -> Option<Backlog> {
        let (member, log) = (outgoing.to.id, raft.consensus.store());
        let position = (outgoing.bytes() - outgoing.window_bytes(), raft.matched(member.0).max(self.position.1));
        if position != self.position {
            self.entry_bytes += log.bytes_behind(self.position.1) - log.bytes_behind(position.1);
            (self.position, self.moved_at) = (position, Some(now));
        }
        let least = SNAPSHOT_LOG * raft.max_log_bytes() / 8;
        let part =
            if outgoing.complete() { 1.0 } else { (position.0 as f64 / self.total_bytes.max(1) as f64).min(1.0) };
        let bytes = least + (((5 * least) as f64 * part) as usize).saturating_sub(self.entry_bytes / 2);
        let moves = self.moved_at.is_some_and(|at| now.since(at) < STALLED_AFTER);
        let (granted, at) = self.granted;
        let due = granted + now.since(at).as_secs_f64() * LEAST_RATE.min(raft.max_log_bytes() / 16) as f64;
        let granted = if std::mem::replace(&mut self.is_awaited, moves) {
            due
        } else {
            (self.entry_bytes + log.bytes_behind(position.1)) as f64
        };
        self.granted = (granted.max((self.entry_bytes + bytes) as f64), now);
        let bytes = (self.granted.0 as usize).saturating_sub(self.entry_bytes);
        moves.then_some(Backlog { member, point: outgoing.point.index, bytes })
    }
}
