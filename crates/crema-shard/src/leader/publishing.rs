//! The messages of scripts and transactions leave in the order of the log. See `docs/design/pubsub.md`.
//!
//! ```text
//!   an entry with messages is applied --> answers of writes are held --all are delivered--> they leave
//! ```
//!
//! Another node's messages could overtake them. So the shard gets no other writer meanwhile: no lock, and no leader.

use crate::message::{Answer, Ticket};
use bytes::Bytes;
use crema_core::LogIndex;
use std::collections::VecDeque;

/// With more bytes on their way, the leader takes no further writes.
const MAX_BYTES: usize = 32 * 1024 * 1024;
/// A transfer waits for so many ticks. Raft would give it up after ten.
const TRANSFER_TICKS: u32 = 6;

/// What a leader waits for after it has published.
#[derive(Debug, Default)]
pub(super) struct Publishing {
    /// Ascending.
    entries: VecDeque<Entry>,
    bytes: usize,
    /// With the last entry that they wait for.
    held: VecDeque<(LogIndex, Ticket, Answer)>,
    /// A write of this leadership could publish.
    pub(super) is_possible: bool,
    transfer_ticks: u32,
}

#[derive(Debug)]
struct Entry {
    index: LogIndex,
    undelivered: usize,
    bytes: usize,
}

impl Publishing {
    /// The messages of an entry are on their way.
    pub(super) fn begin(&mut self, index: LogIndex, messages: &[Bytes]) {
        let bytes = messages.iter().map(Bytes::len).sum();
        self.bytes += bytes;
        self.entries.extend((!messages.is_empty()).then_some(Entry { index, undelivered: messages.len(), bytes }));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > MAX_BYTES
    }

    /// Returns the answer, unless it must wait.
    #[inline]
    pub(super) fn pass(&mut self, ticket: Ticket, answer: Answer) -> Option<Answer> {
        let Some(last) = self.entries.back() else { return Some(answer) };
        self.held.push_back((last.index, ticket, answer));
        None
    }

    /// One message of this entry is delivered. Returns the answers that need not wait any more.
    pub(super) fn delivered(&mut self, index: LogIndex) -> Vec<(Ticket, Answer)> {
        if let Ok(at) = self.entries.binary_search_by_key(&index, |entry| entry.index) {
            self.entries[at].undelivered -= 1;
        }
        let done = self.entries.iter().take_while(|entry| entry.undelivered == 0).count();
        self.bytes -= self.entries.drain(..done).map(|entry| entry.bytes).sum::<usize>();
        let first = self.entries.front().map_or(LogIndex(u64::MAX), |entry| entry.index);
        let ready = self.held.partition_point(|(needed, ..)| *needed < first);
        self.held.drain(..ready).map(|(_, ticket, answer)| (ticket, answer)).collect()
    }

    pub(super) fn tick(&mut self, is_transferring: bool) {
        self.transfer_ticks = if is_transferring { self.transfer_ticks + 1 } else { 0 };
    }

    /// Whether a leader transfer must wait. `has_proposals`: whether writes wait in the log.
    pub(super) fn holds_transfer(&self, has_proposals: bool) -> bool {
        self.transfer_ticks < TRANSFER_TICKS && (!self.is_idle() || self.is_possible && has_proposals)
    }

    /// The requests whose answers it holds.
    pub(super) fn into_tickets(self) -> impl Iterator<Item = Ticket> {
        self.held.into_iter().map(|(_, ticket, _)| ticket)
    }
}
