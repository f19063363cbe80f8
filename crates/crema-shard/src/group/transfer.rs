//! One snapshot transfer, to a member whose log ends before the sender's log starts.
//!
//! ```text
//!   sender:   wanted --start at (index, term)--> chunks, at most a window without an acknowledgement --> complete
//!                                                   |-- a gap: repeated from the missing chunk on
//!                                                   |-- disconnected: repeated from the last acknowledged chunk on
//!                                                   \-- silence: the last chunk again, which reveals a gap
//!                \-- complete: raft-rs may send MsgSnapshot, which is small and installs what has arrived
//!   receiver: chunk 0 --> restoring --every chunk in order--> prepared --MsgSnapshot of the same point--> installed
//! ```
//!
//! Chunks travel on their own stream, so heartbeats and requests never wait behind them. Only a MsgSnapshot with
//! exactly the prepared point installs the snapshot.
//!
//! A transfer survives a lost connection, but not the end of either process, or a change of leader.

use crate::members::{Member, Members};
use crate::message::Chunk;
use bytes::Bytes;
use crema_core::{MonoTime, ReplicaId, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// With chunks of 256 KiB this is 1 MiB: enough for a gigabyte per second at a round trip of 1 ms.
const WINDOW: usize = 4;
/// The last chunk is repeated after this silence (compare RFC 8985, tail loss probe). It reveals losses that cause
/// neither a gap nor a broken connection. On a slow network this costs only one chunk, so it can come early, and then
/// less often.
const PROBE: Duration = Duration::from_secs(1);
/// Several fit into [`GIVE_UP`].
const MOST_PROBE: Duration = Duration::from_secs(5);
/// The transfer ends after this time without an acknowledgement.
const GIVE_UP: Duration = Duration::from_secs(30);
/// MsgSnapshot is repeated after this time without an answer.
const ANNOUNCE_AGAIN: Duration = Duration::from_secs(1);
/// After this many, the transfer ends.
const ANNOUNCEMENTS: u32 = 8;

/// The log position of a snapshot or checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    /// Applied index.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// Members at that index.
    pub members: Members,
}

/// A transfer at the sender.
#[derive(Debug)]
pub struct Outgoing {
    /// The receiver.
    pub to: Member,
    /// Its id.
    pub id: u64,
    /// Its point.
    pub point: Point,
    /// Whether the receiver asked for it, not raft-rs. Then it installs the snapshot itself.
    pub asked: bool,
    window: VecDeque<Chunk>,
    next: u32,
    /// Chunks sent on this connection.
    sent: usize,
    whole: bool,
    complete: bool,
    progress: MonoTime,
    sent_at: MonoTime,
    /// Current delay, see [`PROBE`].
    probe: Duration,
    /// Gaps before this position were already repaired.
    mended: u32,
    announced: Option<MonoTime>,
    announcements: u32,
    bytes: u64,
}

/// The next step for a transfer without progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Nothing.
    Nothing,
    /// raft-rs has to send MsgSnapshot again.
    AnnounceAgain,
    /// End the transfer.
    GiveUp,
}

impl Outgoing {
    /// Starts a transfer.
    pub fn new(shard: ShardId, from: ReplicaId, to: Member, id: u64, point: Point, now: MonoTime) -> Self {
        let mut transfer = Outgoing {
            to,
            id,
            point,
            asked: false,
            window: VecDeque::new(),
            next: 0,
            sent: 0,
            whole: false,
            complete: false,
            progress: now,
            sent_at: now,
            probe: PROBE,
            mended: 0,
            announced: None,
            announcements: 0,
            bytes: 0,
        };
        let head = postcard::to_stdvec(&transfer.point).expect("derived serializers of plain data do not fail");
        transfer.push(shard, from, head.into(), false);
        transfer
    }

    /// Whether the window has room for a chunk.
    pub fn has_room(&self) -> bool {
        !self.whole && self.window.len() < WINDOW
    }

    /// Adds a chunk.
    pub fn push(&mut self, shard: ShardId, from: ReplicaId, data: Bytes, last: bool) {
        debug_assert!(!self.whole);
        self.bytes += data.len() as u64;
        let (to, transfer, seq) = (self.to.id, self.id, self.next);
        self.window.push_back(Chunk { shard, from, to, transfer, seq, last, data });
        self.next += 1;
        self.whole = last;
    }

    /// Takes the chunks to send, in order.
    pub fn take_unsent(&mut self, now: MonoTime) -> Vec<Chunk> {
        let unsent: Vec<Chunk> = self.window.iter().skip(self.sent).cloned().collect();
        if !unsent.is_empty() {
            self.sent = self.window.len();
            self.sent_at = now;
        }
        unsent
    }

    /// Whether [`Outgoing::take_unsent`] has something.
    pub fn has_unsent(&self) -> bool {
        self.sent < self.window.len()
    }

    /// The receiver has everything before `next`. Returns whether the transfer is complete.
    pub fn acknowledged(&mut self, next: u32, complete: bool, now: MonoTime) -> bool {
        let mut moved = false;
        while self.window.front().is_some_and(|c| c.seq < next) {
            self.window.pop_front();
            self.sent = self.sent.saturating_sub(1);
            moved = true;
        }
        let complete = complete && self.whole && self.window.is_empty() && next == self.next;
        if moved || (complete && !self.complete) {
            self.progress = now;
            self.probe = PROBE;
        }
        self.complete |= complete;
        self.complete
    }

    /// Unacknowledged chunks may be lost.
    pub fn interrupted(&mut self) {
        self.sent = 0;
        self.mended = 0;
    }

    /// The receiver lacks chunk `next`. Repeats from there, but only once, because every later chunk reports the same
    /// gap. Returns whether the receiver lost acknowledged chunks, which ends the transfer.
    pub fn gap(&mut self, next: u32) -> bool {
        let Some(first) = self.window.front().map(|c| c.seq) else { return next == 0 };
        if next < first {
            // An older position comes from a late frame, except 0: the receiver lost everything.
            return next == 0;
        }
        let before = (next - first) as usize;
        if next >= self.mended && before < self.sent {
            self.sent = before;
            self.mended = next + 1;
        }
        false
    }

    /// raft-rs has sent MsgSnapshot.
    pub fn announced(&mut self, now: MonoTime) {
        debug_assert!(self.complete, "the receiver would refuse it");
        self.announced = Some(now);
        self.announcements += 1;
    }

    /// Whether the receiver has all chunks.
    pub fn complete(&self) -> bool {
        self.complete
    }

    /// Bytes of all chunks so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Bytes without an acknowledgement.
    pub fn window_bytes(&self) -> u64 {
        self.window.iter().map(|c| c.data.len() as u64).sum()
    }

    /// Checks the progress.
    pub fn tick(&mut self, now: MonoTime) -> Due {
        if self.complete {
            if self.announced.is_some_and(|at| now.since(at) >= ANNOUNCE_AGAIN) {
                self.announced = None;
                return if self.announcements < ANNOUNCEMENTS { Due::AnnounceAgain } else { Due::GiveUp };
            }
            // raft-rs asks with the next answer to a heartbeat.
            return if now.since(self.progress) >= GIVE_UP && self.announced.is_none() {
                Due::GiveUp
            } else {
                Due::Nothing
            };
        }
        if now.since(self.progress) >= GIVE_UP {
            return Due::GiveUp;
        }
        if self.sent > 0 && now.since(self.sent_at.max(self.progress)) >= self.probe {
            self.sent -= 1;
            self.mended = 0;
            self.probe = (self.probe * 2).min(MOST_PROBE);
        }
        Due::Nothing
    }
}

/// A transfer at the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incoming {
    /// The sender.
    pub sender: Member,
    /// The sender's replica.
    pub from: ReplicaId,
    /// Id of the transfer.
    pub transfer: u64,
    /// Next expected chunk.
    pub next: u32,
    /// Whether all chunks have arrived.
    pub complete: bool,
    /// The file for it, if logs are on disk.
    pub file: Option<u64>,
    /// Index of the snapshot.
    pub index: u64,
    /// Chunks written to that file. It is durable when all are.
    pub written: u32,
    /// When the last chunk arrived.
    pub last_chunk: MonoTime,
}

impl Incoming {
    /// The position to acknowledge, and whether it is the end. On disk, only written chunks count.
    pub fn acknowledged(&self) -> (u32, bool) {
        match self.file {
            Some(_) => (self.written, self.complete && self.written == self.next),
            None => (self.next, self.complete),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::{Epoch, Incarnation, NodeId};

    fn at(ms: u64) -> MonoTime {
        MonoTime(ms * 1_000_000)
    }

    fn transfer() -> Outgoing {
        let to = Member { id: ReplicaId(9), node: NodeId(2), incarnation: Incarnation(1) };
        let members = Members { voters: vec![to], epoch: Epoch(1), ..Members::default() };
        Outgoing::new(ShardId(1), ReplicaId(8), to, 5, Point { index: 7, term: 2, members }, at(0))
    }

    fn push(t: &mut Outgoing, last: bool) {
        t.push(ShardId(1), ReplicaId(8), Bytes::from_static(b"x"), last);
    }

    fn seqs(chunks: &[Chunk]) -> Vec<u32> {
        chunks.iter().map(|c| c.seq).collect()
    }

    #[test]
    fn the_window_limits_chunks_in_flight() {
        let mut t = transfer();
        while t.has_room() {
            push(&mut t, false);
        }
        assert_eq!(seqs(&t.take_unsent(at(1))), [0, 1, 2, 3]);
        assert!(t.take_unsent(at(1)).is_empty());
        assert!(!t.acknowledged(2, false, at(2)));
        assert!(t.has_room());
        push(&mut t, false);
        push(&mut t, true);
        assert!(!t.has_room());
        assert_eq!(seqs(&t.take_unsent(at(2))), [4, 5]);
        assert!(!t.acknowledged(5, true, at(3)), "the acknowledgement does not cover all chunks");
        assert!(t.acknowledged(6, true, at(3)));
    }

    #[test]
    fn a_lost_connection_repeats_only_unacknowledged_chunks() {
        let mut t = transfer();
        push(&mut t, false);
        push(&mut t, false);
        t.take_unsent(at(0));
        t.acknowledged(1, false, at(1));
        assert!(!t.has_unsent());
        t.interrupted();
        assert_eq!(seqs(&t.take_unsent(at(2))), [1, 2]);
    }

    #[test]
    fn a_gap_repeats_the_missing_chunks_once() {
        let mut t = transfer();
        (0..3).for_each(|_| push(&mut t, false));
        t.take_unsent(at(0));
        t.acknowledged(1, false, at(1));
        push(&mut t, false);
        t.take_unsent(at(1));
        // 2 is lost; 3 and 4 arrive. 1 may be received but not written yet: it is not sent again.
        assert!(!t.gap(2));
        assert_eq!(seqs(&t.take_unsent(at(2))), [2, 3, 4]);
        assert!(!t.gap(2));
        assert!(!t.has_unsent(), "the next chunk after the gap reports the same gap");
        t.acknowledged(2, false, at(3));
        assert!(!t.gap(1), "late");
        assert!(!t.has_unsent());
        assert!(!t.gap(3), "another gap");
        assert_eq!(seqs(&t.take_unsent(at(4))), [3, 4]);
        assert!(!t.gap(9), "a chunk that does not exist cannot be missing");
        assert!(!t.has_unsent());
        t.interrupted();
        t.take_unsent(at(5));
        assert!(!t.gap(3));
        assert_eq!(seqs(&t.take_unsent(at(5))), [3, 4]);
    }

    #[test]
    fn a_receiver_that_lost_acknowledged_chunks_ends_the_transfer() {
        let mut t = transfer();
        push(&mut t, false);
        t.take_unsent(at(0));
        assert!(!t.gap(0), "the first chunk may be lost in flight");
        assert_eq!(seqs(&t.take_unsent(at(1))), [0, 1]);
        t.acknowledged(1, false, at(2));
        assert!(t.gap(0));
        t.acknowledged(2, false, at(3));
        assert!(t.gap(0));
    }

    #[test]
    fn the_last_chunk_is_repeated_with_growing_delays() {
        let mut t = transfer();
        push(&mut t, false);
        push(&mut t, false);
        t.take_unsent(at(0));
        t.acknowledged(1, false, at(100));
        let mut probes = Vec::new();
        for now in (101..30_100).step_by(1) {
            assert_eq!(t.tick(at(now)), Due::Nothing);
            if t.has_unsent() {
                assert_eq!(seqs(&t.take_unsent(at(now))), [2]);
                probes.push(now);
            }
        }
        assert_eq!(probes, [1_100, 3_100, 7_100, 12_100, 17_100, 22_100, 27_100]);
        assert!(!t.gap(1));
        assert_eq!(seqs(&t.take_unsent(at(30_000))), [1, 2]);
        assert_eq!(t.tick(at(30_100)), Due::GiveUp);
        t.acknowledged(2, false, at(30_100));
        assert_eq!(t.tick(at(31_099)), Due::Nothing);
        assert!(!t.has_unsent());
        assert_eq!(t.tick(at(31_100)), Due::Nothing);
        assert!(t.has_unsent(), "an answer resets the delay");
    }

    #[test]
    fn an_unanswered_announcement_is_repeated_before_the_transfer_ends() {
        let mut t = transfer();
        push(&mut t, true);
        t.take_unsent(at(0));
        assert!(t.acknowledged(2, true, at(1)));
        let mut now = 1;
        for i in 0..ANNOUNCEMENTS {
            t.announced(at(now));
            assert_eq!(t.tick(at(now + 999)), Due::Nothing);
            now += 1_000;
            let due = if i + 1 < ANNOUNCEMENTS { Due::AnnounceAgain } else { Due::GiveUp };
            assert_eq!(t.tick(at(now)), due);
        }
        let mut silent = transfer();
        push(&mut silent, true);
        assert!(silent.acknowledged(2, true, at(1)));
        assert_eq!(silent.tick(at(30_001)), Due::GiveUp, "raft-rs never asked for it");
    }
}
