//! Linearizable reads by ReadIndex (Ongaro 2014, section 6.4). One round confirms all reads queued before it.
//!
//! ```text
//!   queued --begin(context)--> round --confirmed(context, index)--> waiting --applied >= index--> ready
//!                                |-- timeout: queued again
//!                                \-- leadership lost: refused
//! ```
//!
//! A context is never reused, because raft-rs 0.7 matches acknowledgements only by context (etcd-io/raft 397).

use crate::message::Ticket;
use bytes::Bytes;
use crema_core::{LogTime, MonoTime, Op, OpsRef};
use std::collections::VecDeque;
use std::time::Duration;

/// An accepted read.
#[derive(Clone, Debug)]
pub struct Read {
    /// Where the answer goes.
    pub ticket: Ticket,
    /// The operations, without writes.
    pub ops: Bytes,
    /// Most bytes of values in the answer.
    pub room: u32,
    /// Whether it is a [`crate::message::RequestBody::LongRead`].
    pub is_long: bool,
    /// See [`crate::message::Request::splits`].
    pub splits: u32,
    /// The estimate of log time at which it reads, if an earlier attempt has fixed it.
    pub estimate: Option<LogTime>,
}

impl Read {
    /// A hash can have a field that expires in each millisecond. If each attempt had a new estimate, the log would never
    /// reach it.
    pub(super) fn waiting_for(mut self, estimate: LogTime) -> Read {
        let reads_fields = |op| matches!(op, Op::ReadCollections(_) | Op::Dump(_));
        if self.is_long || OpsRef::trusted(&self.ops).is_ok_and(|ops| ops.iter().any(reads_fields)) {
            self.estimate.get_or_insert(estimate);
        }
        self
    }
}

#[derive(Debug)]
struct Round {
    context: u64,
    issued: MonoTime,
    reads: Vec<Read>,
}

/// The reads of one replica.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    queued: Vec<Read>,
    round: Option<Round>,
    waiting: VecDeque<(u64, Vec<Read>)>,
    count: usize,
}

impl Rounds {
    /// Queues a read.
    pub(super) fn push(&mut self, read: Read) {
        self.count += 1;
        self.queued.push(read);
    }

    /// Whether to start a round. Reads that arrive during one share the next.
    pub(super) fn wants_round(&self) -> bool {
        !self.queued.is_empty() && self.round.is_none()
    }

    /// Whether a round is in flight.
    pub(super) fn in_round(&self) -> bool {
        self.round.is_some()
    }

    /// Starts a round for all queued reads.
    pub(super) fn begin(&mut self, context: u64, now: MonoTime) {
        debug_assert!(self.round.is_none());
        self.round = Some(Round { context, issued: now, reads: std::mem::take(&mut self.queued) });
    }

    /// A quorum confirmed this context: its reads wait for `index`. Returns when the round was issued, or `None` if it
    /// is not the current one.
    pub(super) fn confirmed(&mut self, context: u64, index: u64) -> Option<MonoTime> {
        let round = self.round.take_if(|r| r.context == context)?;
        if !round.reads.is_empty() {
            self.waiting.push_back((index, round.reads));
        }
        Some(round.issued)
    }

    /// Moves all reads to `into`, because a lease covers them. Confirmed reads too: otherwise a connection could get a
    /// newer state before an older one. The round in flight continues, to renew the lease.
    pub(super) fn take_all(&mut self, into: &mut Vec<Read>) {
        self.waiting.drain(..).for_each(|(_, reads)| into.extend(reads));
        if let Some(round) = &mut self.round {
            into.append(&mut round.reads);
        }
        into.append(&mut self.queued);
        self.count = 0;
    }

    /// Ends a round issued at least `limit` ago and queues its reads again.
    pub(super) fn expire(&mut self, now: MonoTime, limit: Duration) {
        if let Some(round) = self.round.take_if(|r| now.since(r.issued) >= limit) {
            let later = std::mem::replace(&mut self.queued, round.reads);
            self.queued.extend(later);
        }
    }

    /// Moves reads to `into` whose index is applied.
    pub(super) fn take_ready(&mut self, applied: u64, into: &mut Vec<Read>) {
        while self.waiting.front().is_some_and(|(index, _)| *index <= applied) {
            let (_, reads) = self.waiting.pop_front().expect("just seen");
            self.count -= reads.len();
            into.extend(reads);
        }
    }

    /// Takes all reads.
    pub(super) fn drain(&mut self) -> Vec<Read> {
        let mut all: Vec<Read> = self.waiting.drain(..).flat_map(|(_, reads)| reads).collect();
        all.extend(self.round.take().into_iter().flat_map(|round| round.reads));
        all.append(&mut self.queued);
        self.count = 0;
        all
    }

    /// Keeps only the reads that `keep` selects.
    pub(super) fn retain(&mut self, keep: impl Fn(&Read) -> bool) {
        self.queued.retain(&keep);
        let rounds = self.round.iter_mut().map(|r| &mut r.reads).chain(self.waiting.iter_mut().map(|(_, r)| r));
        rounds.for_each(|reads| reads.retain(&keep));
        let in_round = self.round.as_ref().map_or(0, |r| r.reads.len());
        self.count = self.queued.len() + in_round + self.waiting.iter().map(|(_, r)| r.len()).sum::<usize>();
    }

    /// Number of unanswered reads.
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Whether all reads are answered.
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::{NodeId, Process};

    fn read(id: u64) -> Read {
        let ticket = Ticket { origin: NodeId(1), process: Process::default(), id };
        Read { ticket, ops: Bytes::new(), room: 0, is_long: false, estimate: None, splits: 0 }
    }
    fn ids(reads: &[Read]) -> Vec<u64> {
        reads.iter().map(|r| r.ticket.id).collect()
    }

    #[test]
    fn a_read_of_fields_keeps_its_first_estimate() {
        use crema_core::command::{Caller, OwnedArgs, Parsed, parse};
        for name in ["hgetall", "dump"] {
            let args = OwnedArgs::new([name, "h"].into_iter().map(str::as_bytes));
            let Ok(Parsed::One(op)) = parse(args.args(), Caller::default()) else { panic!("{name}") };
            let read = Read { ops: crema_core::encode_ops(&[op]).unwrap(), ..read(1) };
            assert_eq!(read.waiting_for(LogTime(1)).waiting_for(LogTime(2)).estimate, Some(LogTime(1)), "{name}");
        }
    }

    #[test]
    fn a_round_confirms_only_reads_queued_before_it() {
        let mut r = Rounds::default();
        r.push(read(1));
        r.begin(100, MonoTime(0));
        r.push(read(2));
        assert!(!r.wants_round(), "one round at a time");
        r.confirmed(99, 5);
        r.confirmed(100, 5);
        let mut out = Vec::new();
        r.take_ready(4, &mut out);
        assert!(out.is_empty(), "not before the index is applied");
        r.take_ready(5, &mut out);
        assert_eq!(ids(&out), [1]);
        assert!(r.wants_round());
        assert_eq!(r.len(), 1);
    }

    #[test]
    fn a_lease_answers_all_reads_in_order_while_the_round_continues() {
        let mut r = Rounds::default();
        for id in 1..=3 {
            r.push(read(id));
            if id < 3 {
                r.begin(id, MonoTime(id));
            }
            if id == 1 {
                assert_eq!(r.confirmed(1, 5), Some(MonoTime(1)));
            }
        }
        let mut out = Vec::new();
        r.take_all(&mut out);
        assert_eq!(ids(&out), [1, 2, 3]);
        assert!(r.is_empty() && r.in_round());
        assert_eq!(r.confirmed(2, 9), Some(MonoTime(2)));
        r.take_ready(9, &mut out);
        assert_eq!(out.len(), 3);
    }

    #[test]
    fn an_expired_round_cannot_be_confirmed() {
        let mut r = Rounds::default();
        r.push(read(1));
        r.begin(7, MonoTime(0));
        r.push(read(2));
        r.expire(MonoTime(10), Duration::from_nanos(10));
        r.begin(8, MonoTime(10));
        r.confirmed(7, 3);
        let mut out = Vec::new();
        r.take_ready(100, &mut out);
        assert!(out.is_empty(), "the acknowledgement has the old context");
        assert_eq!(ids(&r.drain()), [1, 2]);
        assert!(r.is_empty());
    }
}
