//! The part of a shard's state that operations read and write.

use super::collections::Work;
use super::expiry::EntryTime;
use crate::changes::{Changes, Event, Events, Position};
use crate::command::catalog::Catalog;
use crate::error::OpError;
use crate::key::KeyRef;
use crate::limits::{MAX_REPLY_BYTES, MemoryLimits};
use crate::mutant::{Mutant, planted};
use crate::reply::{Reply, ReplyRef};
use crate::store::{Reader, Writer, entry_bytes, record_bytes};
use crate::time::{EntryClock, LogTime, has_expired};
use crate::trackers::Trackers;
use crate::value::{Edit, Entry};
use crate::version::LogVersion;
use crate::waiters::Waiters;
use crate::watches::Watches;
use bytes::Bytes;
use std::sync::Arc;

/// What operations read and write beside keys and values.
#[derive(Debug, Default)]
pub(crate) struct Extras {
    /// Of the entry that is being applied.
    pub(crate) version: LogVersion,
    /// The last fencing token.
    pub(crate) last_token: u64,
    pub(crate) trackers: Trackers,
    pub(crate) watches: Watches,
    pub(crate) waiters: Waiters,
    /// A job shares it.
    pub(crate) catalog: Arc<Catalog>,
    /// Not replicated.
    pub(crate) changes: Changes,
}

impl Extras {
    /// Bytes of the shard that count against `limits`.
    pub(crate) fn used(&self, store: Reader<'_>, limits: MemoryLimits) -> u64 {
        let (keys, bytes) = store.keys_and_bytes();
        limits.used(keys, bytes) + self.catalog.used()
    }
}

#[derive(Clone, Copy)]
pub(crate) struct View<'s> {
    pub(crate) store: Reader<'s>,
    pub(crate) log_time: LogTime,
    /// Log time, or the leader's later estimate.
    pub(crate) now: LogTime,
    /// Wall time less log time in milliseconds, at the last write.
    pub(crate) wall_offset: i64,
    pub(crate) extras: &'s Extras,
    /// The last applied entry, or the one that is being applied.
    pub(crate) position: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unread {
    /// The key expires between log time and the leader's estimate.
    Undecided,
    Write,
    Failed(OpError),
}

impl Unread {
    pub(crate) fn at_log_time(self) -> Result<Reply, OpError> {
        match self {
            Unread::Failed(e) => Err(e),
            Unread::Undecided | Unread::Write => {
                debug_assert!(false, "a read at log time has a reply");
                Ok(Reply::Nil)
            }
        }
    }
}

impl From<OpError> for Unread {
    fn from(e: OpError) -> Self {
        Unread::Failed(e)
    }
}

impl View<'_> {
    pub(crate) fn clock(self) -> EntryClock {
        EntryClock { now: self.now, wall_offset: self.wall_offset }
    }

    pub(crate) fn entry<R>(
        self,
        key: KeyRef<'_>,
        show: impl FnOnce(Option<Entry<'_>>) -> Result<R, OpError>,
    ) -> Result<R, Unread> {
        self.store.get(key, |entry| {
            let live = entry.filter(|e| !has_expired(e.expire_at, self.now.0));
            if live.is_none() && entry.is_some_and(|e| !has_expired(e.expire_at, self.log_time.0)) {
                return Err(Unread::Undecided);
            }
            Ok(show(live)?)
        })
    }
}

pub(crate) struct State<'s> {
    pub(crate) store: Writer<'s>,
    pub(crate) extras: &'s mut Extras,
    pub(crate) time: EntryTime,
    pub(crate) limits: MemoryLimits,
    /// Of the operation that is being executed.
    pub(crate) events: Events,
    pub(crate) position: Position,
}

impl State<'_> {
    pub(crate) fn view(&self) -> View<'_> {
        View {
            store: self.store.reader(),
            log_time: self.time.log_time,
            now: self.time.log_time,
            wall_offset: self.time.wall_offset,
            extras: self.extras,
            position: self.position,
        }
    }

    /// Shows a key, or `None` if it is absent or has expired.
    pub(crate) fn live<R>(&self, key: KeyRef<'_>, show: impl FnOnce(Option<Entry<'_>>) -> R) -> R {
        let now = self.time.log_time.0;
        self.store.reader().get(key, |entry| show(entry.filter(|e| !has_expired(e.expire_at, now))))
    }

    /// Larger than every token that was used. Log time is a lower limit, so that tokens also grow after the shard has
    /// lost its data.
    pub(crate) fn next_token(&self) -> u64 {
        (self.extras.last_token + 1).max(self.time.log_time.0)
    }

    pub(crate) fn use_token(&mut self, token: u64) {
        self.extras.last_token = token;
    }

    /// Bytes of memory that are left; `u64::MAX` without a limit.
    pub(crate) fn room(&self) -> u64 {
        let most = self.limits.most();
        if most == u64::MAX { most } else { most.saturating_sub(self.extras.used(self.store.reader(), self.limits)) }
    }

    /// Reports the change of a key to WATCH, waiters, notifications and the caches of clients.
    #[inline]
    pub(crate) fn report(&mut self, key: KeyRef<'_>, event: Event) {
        if event.ends_watches() {
            self.end_watches(key);
        }
        self.extras.waiters.changed(key.db, key.bytes);
        self.extras.changes.record(key.db, event, key.bytes);
    }

    #[inline]
    pub(crate) fn end_watches(&mut self, key: KeyRef<'_>) {
        if !self.extras.watches.is_empty() && !planted(Mutant::WatchMissesChange) {
            self.extras.watches.changed(self.store.reader().hash(key));
        }
    }

    /// An expired key is shown as absent, and its record removed.
    pub(crate) fn edit<'v, R>(
        &mut self,
        key: KeyRef<'_>,
        decide: impl FnOnce(Option<Entry<'_>>) -> (R, Edit<'v>),
    ) -> R {
        let now = self.time.log_time.0;
        let (mut change, mut expires, mut replaces_expired) = (None, false, false);
        let answer = self.store.edit(key, |entry| {
            let live = entry.filter(|e| !has_expired(e.expire_at, now));
            let (answer, edit) = decide(live);
            let stale = live.is_none() && entry.is_some();
            let edit = if stale && edit == Edit::Keep { Edit::Delete } else { edit };
            change = match edit {
                Edit::Keep => None,
                Edit::Put { .. } | Edit::Append(_) => Some(self.events.put),
                Edit::Expiry(0) => live.map(|_| Event::Persist),
                Edit::Expiry(_) => live.map(|_| Event::Expire),
                Edit::Delete if stale => Some(Event::Expired),
                Edit::Delete => live.map(|_| self.events.delete),
            };
            replaces_expired = stale && change != Some(Event::Expired);
            expires = matches!(edit, Edit::Put { expire_at, .. } if expire_at != 0) && self.events.reports_expiry;
            (answer, edit)
        });
        if replaces_expired {
            self.extras.changes.record(key.db, Event::Expired, key.bytes);
        }
        if let Some(event) = change {
            self.report(key, event);
            if expires {
                self.extras.changes.record(key.db, Event::SetWithExpiry, key.bytes);
            }
        }
        answer
    }

    /// As [`State::edit`]. A failed operation changes nothing. An edit fails if it needs more memory than is left.
    pub(crate) fn try_edit<'v>(
        &mut self,
        key: KeyRef<'_>,
        decide: impl FnOnce(Option<Entry<'_>>) -> Result<(Reply, Edit<'v>), OpError>,
    ) -> Result<Reply, OpError> {
        let (room, each) = (self.room(), self.limits.bytes_per_key());
        self.edit(key, |entry| match decide(entry) {
            Ok((_, edit)) if room < u64::MAX && growth(key, entry, edit, each) > room => {
                (Err(OpError::OutOfMemory), Edit::Keep)
            }
            Ok((reply, edit)) => (Ok(reply), edit),
            Err(e) => (Err(e), Edit::Keep),
        })
    }
}

/// Edits without a value never fail for lack of memory.
fn growth(key: KeyRef<'_>, old: Option<Entry<'_>>, edit: Edit<'_>, each: u64) -> u64 {
    let bytes = |len, expire_at| record_bytes(key.bytes.len(), len, expire_at != 0) + each;
    let before = old.map_or(0, |e| entry_bytes(key, e) + each);
    let after = match edit {
        Edit::Put { value, expire_at } => entry_bytes(key, Entry { value, expire_at }) + each,
        Edit::Append(tail) => {
            old.map_or(bytes(tail.len(), 0), |e| bytes(e.value.bytes.len() + tail.len(), e.expire_at))
        }
        Edit::Keep | Edit::Delete | Edit::Expiry(_) => 0,
    };
    after.saturating_sub(before)
}

/// Bytes and time that a request has for its replies and its execution.
pub(crate) struct Budget {
    left: usize,
    /// The client's limit. Replies beyond it are counted, but not copied.
    room: usize,
    /// Left for operations that take long for their size.
    steps: usize,
    /// Of commands on collections.
    pub(crate) work: Work,
}

/// Some milliseconds, in which each replica does nothing else. Enough for LCS of two values with 1,024 bytes.
const MAX_STEPS: usize = 1025 * 1025;

impl Budget {
    pub(crate) fn new(room: usize) -> Self {
        Budget { left: MAX_REPLY_BYTES, room, steps: MAX_STEPS, work: Work::new(Work::MAX) }
    }

    /// Operations fail beyond these lower limits.
    pub(crate) fn limited(reply_bytes: usize, work: usize) -> Self {
        Budget { left: reply_bytes, work: Work::new(work), ..Budget::new(MAX_REPLY_BYTES) }
    }

    pub(crate) fn used(&self) -> usize {
        MAX_REPLY_BYTES - self.left
    }

    /// The client's limit.
    pub(crate) fn room(&self) -> usize {
        self.room
    }

    pub(crate) fn left(&self) -> usize {
        self.left
    }

    pub(crate) fn take(&mut self, bytes: usize) -> Result<(), OpError> {
        self.left = self.left.checked_sub(bytes).ok_or(OpError::ReplyTooLarge)?;
        Ok(())
    }

    /// The counted time so far, in steps of about 2 ns.
    pub(crate) fn steps_used(&self) -> usize {
        MAX_STEPS - self.steps + 8 * self.work.used()
    }

    /// Call this before the steps.
    pub(crate) fn take_steps(&mut self, steps: usize) -> Result<(), OpError> {
        self.steps = self.steps.checked_sub(steps).ok_or(OpError::TooMuchWork)?;
        Ok(())
    }

    /// Counts bytes even beyond the limit.
    pub(crate) fn take_found(&mut self, bytes: usize) {
        self.left = self.left.saturating_sub(bytes);
    }

    pub(crate) fn copy(&mut self, reply: ReplyRef<'_>) -> Result<Reply, OpError> {
        let ReplyRef::Bulk(value) = reply else { return Ok(reply.to_reply()) };
        self.take(value.len())?;
        let fits = self.used() <= self.room;
        Ok(if fits { Reply::Bulk(Bytes::copy_from_slice(value)) } else { Reply::Nil })
    }
}
