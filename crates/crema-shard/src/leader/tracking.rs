//! Answers and messages wait until the caches of clients are invalidated. See `docs/design/tracking.md`.
//!
//! ```text
//!   entry changes a key --> its answers, and later reads, are held
//!   Events(after) of each tracker: it has invalidated everything up to `after` --> answers leave
//! ```

use super::rounds::Read;
use crate::effect::{Effects, LoggedMessage};
use crate::group::Group;
use crate::message::{Answer, Ticket, only_op};
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::operation::change_feed::Events;
use crema_core::{LogIndex, MonoTime, Op, Process};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A leader waits for a tracker until this time after its last request. Shorter than the time after which a gateway
/// repeats its requests.
pub(crate) const TRACKER_LEASE: Duration = Duration::from_secs(1);

/// What a leader knows about the trackers of its shard.
#[derive(Debug, Default)]
pub(super) struct Tracking {
    heard: BTreeMap<u64, Heard>,
    /// Start and first entry of this leadership. For the child of a split, the start is its first answer: its parent may
    /// have heard a tracker until then.
    began: (Option<MonoTime>, LogIndex),
    /// Whether an answer or a message has waited in this leadership.
    has_held: bool,
    /// With the entry that all trackers must know. Ascending.
    held: VecDeque<(LogIndex, Ticket, Answer)>,
    /// The same for messages: a subscriber may read its cache next.
    messages: VecDeque<(LogIndex, (LoggedMessage, Bytes))>,
}

/// Most held answers. Clients may send as much as usual while the leader waits for a tracker: refused requests would come
/// again and again.
const MAX_HELD: usize = 256 * 1024;

#[derive(Clone, Copy, Debug)]
struct Heard {
    /// The tracker has invalidated everything up to here.
    done: LogIndex,
    at: MonoTime,
    /// Its process has ended, and the connections of its clients with it.
    ended: bool,
}

impl Tracking {
    pub(super) fn new(group: &Group, now: MonoTime) -> Tracking {
        let is_used = group.data().is_some_and(|machine| machine.has_sessions());
        Tracking { began: (is_used.then_some(now), group.last_index()), ..Tracking::default() }
    }

    pub(super) fn is_full(&self) -> bool {
        self.held.len() >= MAX_HELD
    }

    /// The last entry was a merge. The leader of the absorbed shard may have heard each tracker a moment ago.
    pub(super) fn restart(&mut self, group: &Group, now: MonoTime) {
        self.heard.retain(|_, heard| heard.ended);
        self.began = (Some(now), LogIndex(group.applied().0 + 1));
    }

    /// The request of a read, if its sender is a tracker.
    pub(super) fn tracker_of(group: &Group, read: &Read) -> Option<Events> {
        if !group.state().tracks() {
            return None;
        }
        let Some(Op::Events(events)) = only_op(&read.ops) else { return None };
        (events.tracker != 0).then_some(events)
    }

    /// A tracker asks for events. Those of an absorbed shard say nothing about this one.
    /// Returns whether this is its first request in this leadership.
    pub(super) fn heard_tracker(&mut self, group: &Group, events: Events, now: MonoTime) -> bool {
        let Events { slot, after, tracker } = events;
        let Some(machine) = group.data().filter(|machine| machine.table().range().start == slot.0) else {
            return false;
        };
        // A position of another log says nothing about this one.
        let done = if after.epoch == machine.epoch() { after.index } else { LogIndex(0) };
        self.heard.insert(tracker, Heard { done, at: now, ended: false }).is_none()
    }

    pub(super) fn tracker_ended(&mut self, group: &Group, process: Process) {
        let ended = Heard { done: LogIndex(0), at: MonoTime(0), ended: true };
        if group.state().tracks() {
            self.heard.insert(process.tracker(), ended);
        }
    }

    /// Whether all caches are as new as the state.
    pub(super) fn caches_are_current(&self, group: &Group, now: MonoTime) -> bool {
        !group.state().tracks() || group.leads() && Self::needed(group) <= self.invalidated(group, now)
    }

    /// The last entry that all caches know, unless they are as new as the state.
    #[inline]
    pub(super) fn behind_at(&self, group: &Group, now: MonoTime) -> Option<LogIndex> {
        group.state().tracks().then(|| self.invalidated(group, now)).filter(|done| *done < Self::needed(group))
    }

    /// Whether answers wait because this leadership is new, or may still be on their way. The next leader would let their
    /// requests wait again.
    pub(super) fn awaits_trackers(&self, now: MonoTime) -> bool {
        self.has_held && self.began.0.is_some_and(|at| now.since(at) <= 2 * TRACKER_LEASE)
    }

    /// The entry that trackers must know before the state may be seen.
    fn needed(group: &Group) -> LogIndex {
        if let Some(machine) = group.data() { machine.unchanged_since() } else { LogIndex(0) }
    }

    /// Every tracker has invalidated everything up to this entry.
    fn invalidated(&self, group: &Group, now: MonoTime) -> LogIndex {
        let Some(machine) = group.data() else { return LogIndex(u64::MAX) };
        let (began, first) = self.began;
        let done = |(tracker, since): (u64, LogIndex)| match self.heard.get(&tracker) {
            Some(heard) => (!heard.ended && now.since(heard.at) < TRACKER_LEASE).then_some(heard.done),
            // An earlier leader may have heard it a moment ago.
            None => (since < first && now.since(began.unwrap_or(now)) < TRACKER_LEASE).then_some(LogIndex(0)),
        };
        machine.trackers().at(machine.log_time()).filter_map(done).min().unwrap_or(LogIndex(u64::MAX))
    }

    /// Answers now, or when all caches are invalidated.
    pub(super) fn answer(&mut self, group: &Group, ticket: Ticket, answer: Answer, now: MonoTime, out: &mut Effects) {
        self.began.0.get_or_insert(now);
        if planted(Mutant::StaleCaches) || self.held.is_empty() && self.caches_are_current(group, now) {
            out.host.answers.push((group.shard(), ticket, answer));
        } else if !group.leads() {
            // The trackers talk to another leader now.
            out.host.answers.push((group.shard(), ticket, Answer::Lost));
        } else {
            self.has_held = true;
            self.held.push_back((Self::needed(group), ticket, answer));
        }
    }

    /// The same for a message of the last applied entry.
    pub(super) fn publish(&mut self, group: &Group, message: (LoggedMessage, Bytes), now: MonoTime, out: &mut Effects) {
        let is_free = self.messages.is_empty() && self.caches_are_current(group, now);
        self.has_held |= !is_free;
        match is_free || planted(Mutant::MessageBeforeInvalidation) {
            true => out.host.messages.push(message),
            false => self.messages.push_back((Self::needed(group), message)),
        }
    }

    pub(super) fn release_answers(&mut self, group: &Group, now: MonoTime, out: &mut Effects) {
        if self.held.is_empty() && self.messages.is_empty() {
            return;
        }
        let done = self.invalidated(group, now);
        let ready = self.messages.partition_point(|(needed, _)| *needed <= done);
        out.host.messages.extend(self.messages.drain(..ready).map(|(_, message)| message));
        let ready = self.held.partition_point(|(needed, ..)| *needed <= done);
        for (_, ticket, answer) in self.held.drain(..ready) {
            out.host.answers.push((group.shard(), ticket, answer));
        }
    }

    /// The next leader answers instead: it waits for the trackers, too. But no one else would send the messages.
    pub(super) fn drop_held_answers(&mut self, group: &Group, out: &mut Effects) {
        out.host.messages.extend(self.messages.drain(..).map(|(_, message)| message));
        for (_, ticket, ..) in self.held.drain(..) {
            out.host.answers.push((group.shard(), ticket, Answer::Lost));
        }
    }
}
