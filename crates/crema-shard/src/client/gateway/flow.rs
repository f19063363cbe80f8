//! The requests of this node to one shard: what to send next, and what to repeat.

use super::{Flow, PendingRead, Session, WriteState};
use crate::links::link::Room;
use crate::message::RequestBody;
use crema_core::limits::SESSION_WINDOW;
use crema_core::mutant::{Mutant, planted};
use crema_core::{MonoTime, OpsRef, Seq, SessionTag};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Doubles up to [`MAX_BACKOFF`].
pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// A flow without answers sends everything again after this time.
pub(super) const STALL: Duration = Duration::from_millis(1500);
/// Bytes per second. Large requests wait longer for a retry, so that such a link carries them only once.
const SLOWEST: usize = 4 * 1024 * 1024;
const READ_WINDOW: usize = 4096;

/// Request ids: two bits of kind, one for `flows.rs`, then lower bits of attempt and sequence number, or a counter.
pub(super) const KIND_SHIFT: u32 = 62;
const KIND_WRITE: u64 = 0;
pub(super) const KIND_READ: u64 = 1;
pub(super) const KIND_OPEN: u64 = 2;
/// Two attempts are confused only after two million rewinds while one message is in flight.
const ATTEMPT_BITS: u32 = 21;
const ATTEMPT_MASK: u64 = (1 << ATTEMPT_BITS) - 1;
/// At most a window of sequence numbers is open.
const SEQ_BITS: u32 = 40;
pub(super) const SEQ_MASK: u64 = (1 << SEQ_BITS) - 1;
/// In the id of a long read.
pub(super) const LONG_BIT: u64 = 1 << 60;

/// Whether a leader must answer the request with this id in the order of its other reads.
pub(crate) fn is_short_read(id: u64) -> bool {
    id >> KIND_SHIFT == KIND_READ && id & LONG_BIT == 0
}

/// Whether an answer with one id also completes the request with the other.
pub(crate) fn is_same_request(id: u64, other: u64) -> bool {
    id == other || id >> KIND_SHIFT == KIND_WRITE && (id ^ other) & !(ATTEMPT_MASK << SEQ_BITS) == 0
}

impl Flow {
    pub(super) fn new() -> Self {
        Flow {
            session: Session::None,
            low: 0,
            window: VecDeque::new(),
            sent: 0,
            ever_sent: 0,
            attempt: 0,
            target: None,
            reads: VecDeque::new(),
            reading: BTreeMap::new(),
            hold_until: MonoTime(0),
            backoff: MIN_BACKOFF,
            quiet_since: MonoTime(0),
            reads_quiet_since: MonoTime(0),
            unconfirmed_bytes: 0,
            pace: Default::default(),
            postponed: Duration::ZERO,
            postponed_at: MonoTime(0),
            splits: 0,
        }
    }

    pub(super) fn idle(&self) -> bool {
        self.window.is_empty() && self.reads.is_empty() && self.reading.is_empty()
    }

    pub(super) fn position(&self, id: u64) -> Option<usize> {
        let from_first = (id & SEQ_MASK).wrapping_sub(self.low + 1) & SEQ_MASK;
        usize::try_from(from_first).ok().filter(|i| *i < self.ever_sent)
    }

    /// Whether the id belongs to a write of the current attempt.
    pub(super) fn is_current(&self, id: u64) -> bool {
        id >> SEQ_BITS & ATTEMPT_MASK == self.attempt & ATTEMPT_MASK
    }

    pub(super) fn retry_after(&self) -> Duration {
        let bytes: usize = self.window.iter().take(self.sent).map(|w| w.ops.len()).sum();
        STALL + Duration::from_secs_f64(bytes as f64 / SLOWEST as f64)
    }

    pub(super) fn in_flight(&self) -> bool {
        self.sent > 0 || !self.reading.is_empty() || matches!(self.session, Session::Opening(_))
    }

    /// Sends queued reads, as far as `room` allows. Returns whether others wait for room.
    pub(super) fn send_reads(
        &mut self,
        last_id: &mut u64,
        room: &mut Room,
        mut send: impl FnMut(u64, RequestBody, u32),
    ) -> bool {
        // Large requests without room, and what follows them on their connections.
        let (mut aside, mut waiting) = (VecDeque::new(), BTreeSet::new());
        while self.reading.len() < READ_WINDOW
            && room.small > 0
            && let Some(read) = self.reads.pop_front()
        {
            if !room.has(read.ops.len()) || waiting.contains(&read.conn) {
                waiting.insert(read.conn);
                aside.push_back(read);
                continue;
            }
            *last_id += 1;
            let id = KIND_READ << KIND_SHIFT | *last_id;
            room.take(read.ops.len());
            send(id, RequestBody::Read { ops: read.ops.clone(), room: read.room }, self.splits);
            self.reading.insert(id, read);
        }
        aside.append(&mut self.reads);
        self.reads = aside;
        !self.reads.is_empty() && self.reading.len() < READ_WINDOW
    }

    /// Sends writes that are not sent in this attempt, or first opens a session. Returns whether some wait for room.
    pub(super) fn send_writes(
        &mut self,
        last_id: &mut u64,
        room: &mut Room,
        mut send: impl FnMut(u64, RequestBody, u32),
    ) -> bool {
        if self.window.is_empty() {
            return false;
        }
        let session = match self.session {
            Session::Open(id) => id,
            Session::Opening(_) => return false,
            Session::None => {
                *last_id += 1;
                let id = KIND_OPEN << KIND_SHIFT | *last_id;
                self.session = Session::Opening(id);
                send(id, RequestBody::OpenSession, 0);
                return false;
            }
        };
        let attempt = self.attempt & ATTEMPT_MASK;
        while self.sent < self.window.len().min(SESSION_WINDOW) {
            let w = &self.window[self.sent];
            if !room.has(w.ops.len()) {
                return true;
            }
            if w.state == WriteState::Abandoned {
                break;
            }
            let seq = self.low + 1 + self.sent as u64;
            if w.state == WriteState::Waiting {
                let tag = SessionTag { session, seq: Seq(seq), low: Seq(self.low) };
                let id = KIND_WRITE << KIND_SHIFT | attempt << SEQ_BITS | (seq & SEQ_MASK);
                room.take(w.ops.len());
                self.unconfirmed_bytes = 0;
                send(id, RequestBody::Write { tag, ops: w.ops.clone() }, w.splits);
            }
            self.sent += 1;
            self.ever_sent = self.ever_sent.max(self.sent);
        }
        false
    }

    /// Sends everything again, from the first unfinished write on.
    pub(super) fn rewind(&mut self, now: MonoTime, wait: bool) {
        self.rewind_reads();
        self.rewind_writes(now, wait);
    }

    pub(super) fn rewind_writes(&mut self, now: MonoTime, wait: bool) {
        self.attempt += 1;
        self.sent = 0;
        if matches!(self.session, Session::Opening(_)) {
            self.session = Session::None;
        }
        if planted(Mutant::ReorderedRetry) {
            // Unsent writes have no sequence number yet.
            self.window.make_contiguous()[self.ever_sent..].reverse();
        }
        if wait {
            self.wait(now);
        }
    }

    /// Whether an earlier read of the same connection has no answer. A leader answers in order, so a message was lost.
    pub(super) fn is_out_of_order(&self, id: u64) -> bool {
        let is_ordered =
            |read: &PendingRead| OpsRef::trusted(&read.ops).is_ok_and(|ops| !ops.iter().any(|op| op.is_long_poll()));
        let Some(read) = self.reading.get(&id).filter(|_| self.reading.keys().next() != Some(&id)) else {
            return false;
        };
        let mut earlier =
            self.reading.range(..id).map(|(_, other)| other).filter(|other| other.conn == read.conn).peekable();
        earlier.peek().is_some() && is_ordered(read) && earlier.any(is_ordered) && !planted(Mutant::ReadOvertakes)
    }

    /// Queues all sent reads again and ignores late answers. Otherwise a read could return an older state than an
    /// earlier read of its connection.
    pub(super) fn rewind_reads(&mut self) {
        for (_, read) in std::mem::take(&mut self.reading).into_iter().rev() {
            self.reads.push_front(read);
        }
    }

    /// Refusals during a back-off do not extend it.
    pub(super) fn wait(&mut self, now: MonoTime) {
        if now >= self.hold_until {
            self.hold_until = now.after(self.backoff);
            self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        }
    }

    pub(super) fn settle(&mut self) {
        while self.window.front().is_some_and(|w| w.state != WriteState::Waiting) {
            self.window.pop_front();
            (self.low, self.postponed) = (self.low + 1, Duration::ZERO);
            self.sent = self.sent.saturating_sub(1);
            self.ever_sent = self.ever_sent.saturating_sub(1);
        }
    }
}
