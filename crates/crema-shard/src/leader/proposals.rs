//! Requests that wait for log entries.
//!
//! Entries are matched by (term, index). Answering the oldest request, like raft-rs's five-node example, is wrong after
//! a change of leader.

use crate::message::Ticket;
use crema_core::MonoTime;
use std::collections::VecDeque;

#[derive(Debug)]
struct Proposal {
    term: u64,
    index: u64,
    at: MonoTime,
    tickets: Vec<Ticket>,
}

/// Ascending by index.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    waiting: VecDeque<Proposal>,
    tickets: usize,
}

/// The requests of a committed entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Settled {
    /// No request waits here.
    NoRequest,
    /// They proposed the entry, in its order, at this time.
    Ours(Vec<Ticket>, MonoTime),
    /// Another leader's entry replaced theirs.
    Lost(Vec<Ticket>),
}

impl Proposals {
    /// Records the requests of an appended entry.
    pub(super) fn push(&mut self, term: u64, index: u64, at: MonoTime, tickets: Vec<Ticket>) {
        debug_assert!(self.waiting.back().is_none_or(|p| p.index < index));
        self.tickets += tickets.len();
        self.waiting.push_back(Proposal { term, index, at, tickets });
    }

    /// Takes the requests of a committed entry.
    pub(super) fn settle(&mut self, term: u64, index: u64) -> Settled {
        match self.waiting.front() {
            Some(p) if p.index == index => {
                let p = self.waiting.pop_front().expect("just seen");
                self.tickets -= p.tickets.len();
                if p.term == term { Settled::Ours(p.tickets, p.at) } else { Settled::Lost(p.tickets) }
            }
            _ => Settled::NoRequest,
        }
    }

    /// Takes all requests. Their entries may still be committed.
    pub(super) fn drain(&mut self) -> Vec<Ticket> {
        self.tickets = 0;
        self.waiting.drain(..).flat_map(|p| p.tickets).collect()
    }

    pub(super) fn ticket(&self, index: u64, position: usize) -> Option<Ticket> {
        self.waiting.iter().find(|proposal| proposal.index == index)?.tickets.get(position).copied()
    }

    /// The oldest first.
    pub(super) fn tickets(&self) -> impl Iterator<Item = Ticket> {
        self.waiting.iter().flat_map(|proposal| &proposal.tickets).copied()
    }

    /// Number of waiting requests.
    pub(super) fn len(&self) -> usize {
        self.tickets
    }

    /// Whether no request waits.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::{NodeId, Process};

    fn ticket(id: u64) -> Ticket {
        Ticket { origin: NodeId(1), process: Process::default(), id }
    }

    #[test]
    fn entries_are_matched_by_term_and_index() {
        let mut p = Proposals::default();
        p.push(2, 10, MonoTime(7), vec![ticket(1), ticket(2)]);
        p.push(2, 11, MonoTime(7), vec![ticket(3)]);
        assert_eq!(p.settle(2, 9), Settled::NoRequest);
        assert_eq!(p.settle(2, 10), Settled::Ours(vec![ticket(1), ticket(2)], MonoTime(7)));
        assert_eq!(p.settle(3, 11), Settled::Lost(vec![ticket(3)]), "another leader's entry at our index");
        assert!(p.is_empty());
    }
}
