//! A leader proposes the large entry of a job in chunks, a few at a time. It proposes nothing else in between, because
//! the job's effects need the state that the job has read. See `docs/design/large-values.md`.

use super::Replica;
use crate::Effects;
use crate::message::Ticket;
use crema_core::limits::request_limits;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LargeEntry, Now};

/// So many chunks may be uncommitted. More would delay the writes of other shards on disks.
const CHUNKS_IN_FLIGHT: usize = 16;

/// The rest of a large entry, and the requests that it answers.
pub(super) struct Unproposed {
    entry: LargeEntry,
    pub(super) tickets: Vec<Ticket>,
}

impl Replica {
    /// Returns whether the entry will follow the present end of the log, unless the leadership ends.
    pub(super) fn propose_job_entry(
        &mut self,
        entry: LargeEntry,
        tickets: Vec<Ticket>,
        now: Now,
        out: &mut Effects,
    ) -> bool {
        let (last, allows_large) =
            (self.last_index(), self.machine.data().is_some_and(|machine| machine.version().allows_large()));
        if allows_large && request_limits().is_large(entry.left()) {
            self.leader.unproposed = Some(Unproposed { entry, tickets });
            self.propose_chunks(now, out);
            return true;
        }
        self.propose_entries(vec![(entry.whole(), tickets)], now, out);
        self.last_index() > last
    }

    #[inline]
    pub(super) fn is_between_chunks(&self) -> bool {
        self.leader.unproposed.is_some() && !planted(Mutant::EntryBetweenChunks)
    }

    /// Returns whether chunks are left.
    pub(super) fn propose_chunks(&mut self, now: Now, out: &mut Effects) -> bool {
        let Some(mut rest) = self.leader.unproposed.take() else { return false };
        let in_flight = self.raw.raft.uncommitted_size() / request_limits().chunk_bytes;
        let (before, last) = (rest.entry.clone(), self.last_index());
        let chunks = rest.entry.by_ref().take(CHUNKS_IN_FLIGHT.saturating_sub(in_flight));
        let chunks = Vec::from_iter(chunks.map(|chunk| (chunk, Vec::new())));
        if !chunks.is_empty() {
            self.propose_entries(chunks, now, out);
        }
        if self.last_index() == last {
            rest.entry = before;
        }
        if rest.entry.left() > 0 {
            self.leader.unproposed = Some(rest);
            return self.is_between_chunks();
        }
        let last = self.last_index();
        if !rest.tickets.is_empty() {
            self.leader.proposals.push(self.term().0, last.0, now.mono, rest.tickets);
        }
        self.leader.holds.logs_at(last);
        false
    }
}
