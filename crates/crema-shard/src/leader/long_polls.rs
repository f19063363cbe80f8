//! Reads that wait at the leader until their answer changes. See `docs/design/coordination.md`.
//!
//! Streams of changes and trackers read in this way, and nodes fetch the replies of blocking commands.

use super::rounds::Read;
use crate::message::only_op;
use bytes::Bytes;
use crema_core::operation::blocking::Served;
use crema_core::{LogIndex, MonoTime, Op, Reply, StateMachine};
use std::time::Duration;

/// A read gets an answer after this time, even if nothing has changed. Must be shorter than the time after which a
/// gateway repeats its reads.
const PATIENCE: Duration = Duration::from_secs(1);
/// The same for trackers, so that their leases do not end.
const TRACKER_PATIENCE: Duration = Duration::from_millis(300);

/// Reads that have seen all changes.
#[derive(Debug, Default)]
pub(super) struct LongPolls {
    waiting: Vec<LongPoll>,
    /// The last change that they have seen.
    seen: Option<LogIndex>,
}

#[derive(Debug)]
struct LongPoll {
    read: Read,
    wants: Wants,
    /// Its answer if nothing changes.
    unchanged: Reply,
    until: MonoTime,
}

#[derive(Debug)]
enum Wants {
    AnyChange,
    /// A change of a key in this database, with this prefix.
    Change(u8, Bytes),
    Replies(Served),
}

impl LongPolls {
    pub(super) fn push(&mut self, read: Read, unchanged: Reply, now: MonoTime) {
        let (wants, patience) = match only_op(&read.ops) {
            Some(Op::Changes(changes)) => (Wants::Change(changes.db, read.ops.slice_ref(changes.prefix)), PATIENCE),
            Some(Op::Served(served)) => (Wants::Replies(served), PATIENCE),
            Some(Op::Events(events)) if events.tracker != 0 => (Wants::AnyChange, TRACKER_PATIENCE),
            _ => (Wants::AnyChange, PATIENCE),
        };
        self.waiting.push(LongPoll { read, wants, unchanged, until: now.after(patience) });
    }

    /// Takes the reads whose answers have changed.
    pub(super) fn take_changed(&mut self, machine: &StateMachine, mut take: impl FnMut(Read)) {
        let last = machine.last_change();
        let before = std::mem::replace(&mut self.seen, last);
        if last == before && machine.waiters().is_empty() || self.waiting.is_empty() {
            return;
        }
        let after = before.unwrap_or(LogIndex(0));
        let changed = |poll: &mut LongPoll| match &poll.wants {
            Wants::AnyChange => last != before,
            Wants::Change(db, prefix) => last != before && machine.has_changed(after, *db, prefix),
            Wants::Replies(served) => !served.waits(machine.waiters()),
        };
        self.waiting.extract_if(.., changed).for_each(|poll| take(poll.read));
    }

    /// Takes the reads that have waited long enough, with their answers.
    pub(super) fn take_due(&mut self, now: MonoTime) -> impl Iterator<Item = (Read, Reply)> {
        self.waiting.extract_if(.., move |poll| now >= poll.until).map(|poll| (poll.read, poll.unchanged))
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Read> {
        self.waiting.drain(..).map(|poll| poll.read)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&Read) -> bool) {
        self.waiting.retain(|poll| keep(&poll.read));
    }
}
