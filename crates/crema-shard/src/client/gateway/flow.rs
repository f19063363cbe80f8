//! The requests of this node to one destination: what to send next, what to repeat, and when each has ended.

use super::congestion::{Admitted, Congestion};
use super::ids::{self, Ids};
use super::progress::Progress;
use super::write::{Dropped, Ended, Kind, MOVED, NextCommand, Write, WriteState, result_of};
use crate::effect::{ClientResult, Destination, Refusal, Requester, ShardRequest, ShardResult};
use crate::input::Token;
use crate::links::link::Room;
use crate::memory::Reservation;
use crate::memory::has_spare_room;
use crate::message::{Answer, RequestBody};
use crate::tracker::Target;
use bytes::Bytes;
use crema_core::limits::{IDLE_SESSION_BYTES, MAX_POSTPONED, SESSION_WINDOW, SINGLE_ENTRY_REPLY_BYTES};
use crema_core::mutant::{Mutant, planted};
use crema_core::operation::cross_shard::{CrossShard, Link};
use crema_core::operation::keys::Exists;
use crema_core::{
    KeyRef, MonoTime, Op, OpError, OpsRef, Outcome, Reply, Seq, SessionId, SessionTag, WallTime, encode_ops,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The splits of a shard that another one has absorbed. Its flow takes no further request.
pub(crate) const ENDED: u32 = u32::MAX;

/// Doubles up to [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// A flow without answers sends everything again after this time.
pub(super) const STALL: Duration = Duration::from_millis(1500);
/// Bytes per second. Large requests wait longer for a retry, so that such a link carries them only once.
const SLOWEST: usize = 4 * 1024 * 1024;
const READ_WINDOW: usize = 4096;

/// See the module documentation.
#[derive(Default)]
pub(super) struct Flow {
    session: Session,
    /// The last number that it has given to a write.
    numbered: u64,
    window: VecDeque<Write>,
    /// Writes sent in this attempt.
    sent: usize,
    /// Writes sent in any attempt of this session. Their outcome may be unknown.
    ever_sent: usize,
    attempt: u64,
    /// The replica of this node has lacked a reply. So the leader must send those of the writes up to this number.
    whole_replies_until: u64,
    pub(super) writes: WindowState,
    pub(super) reads: WindowState,
    /// They travel beside the flow.
    pub(super) long_reads: Progress,
    /// No copy of a write up to this number can run any more.
    settled: u64,
    /// The writes that have just ended as unknown. See [`Write::as_unknown`].
    pub(super) unknown: Vec<(u64, Bytes)>,
    target: Option<Target>,
    unsent_reads: VecDeque<Read>,
    sent_reads: BTreeMap<u64, Read>,
    /// The end of its back-off.
    retry_at: Option<MonoTime>,
    /// `None` until a refusal. It doubles with each further one.
    backoff: Option<Duration>,
    /// Since when no sent write has finished. Answers to reads do not count.
    quiet_since: MonoTime,
    /// The same for reads.
    reads_quiet_since: MonoTime,
    /// Bytes of the replies since the last write was sent. The session keeps them until the next one.
    unconfirmed_bytes: usize,
    /// For how long its deadlines have moved since a write was finished or the long work began, and when they last did.
    postponed: Duration,
    postponed_at: MonoTime,
    /// See [`crate::message::Request::splits`].
    splits: u32,
}

/// How quickly the shard answers the writes of a flow, or its reads.
#[derive(Default)]
pub(super) struct WindowState {
    pub(super) congestion: Congestion,
    pub(super) progress: Progress,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Session {
    #[default]
    None,
    Opening(u64),
    Open(SessionId),
}

#[derive(Debug)]
pub(super) struct Read {
    pub(super) requester: Requester,
    pub(super) token: Token,
    pub(super) ops: Bytes,
    pub(super) deadline: MonoTime,
    /// As in [`ShardRequest`], like the next field.
    pub(super) arrived: MonoTime,
    pub(super) patience: Duration,
    admitted: Admitted,
    pub(super) room: u32,
    /// For a large reply.
    pub(super) reservation: Option<Reservation>,
}

/// What an answer has caused.
pub(super) enum Event {
    Nothing,
    /// The flow sends its requests again.
    Repeats,
    Ended(Ended),
    /// The requests of a write, or of all writes of a lost session.
    WritesEnded(Vec<Ended>),
    /// The first read needs so many bytes. The others are the later reads of its requester. All have left the flow.
    Larger(Vec<Read>, u32),
    /// The same, but the first read takes long.
    Long(Vec<Read>),
}

impl Read {
    fn fail(&self, result: ClientResult) -> Ended {
        Ended(ShardResult::new((self.requester, self.token), result), Kind::Read { room: self.room })
    }
}

impl Flow {
    // ---- sending -----------------------------------------------------------------------------------------------

    #[inline]
    pub(super) fn push_write(&mut self, request: ShardRequest, units: u32, now: MonoTime, since: Option<WallTime>) {
        let admitted = self.writes.congestion.admit(units, now);
        self.window.push_back(Write::new(request, admitted, since, self.splits));
    }

    #[inline]
    pub(super) fn push_read(
        &mut self,
        request: ShardRequest,
        units: u32,
        now: MonoTime,
        reservation: Option<Reservation>,
    ) {
        let ShardRequest { requester, token, ops, deadline, arrived, patience, room, .. } = request;
        let room = reservation.as_ref().map_or(room, |reservation| reservation.bytes() as u32);
        let admitted = self.reads.congestion.admit(units, now);
        let read = Read { requester, token, ops, deadline, arrived, patience, admitted, room, reservation };
        self.unsent_reads.push_back(read);
    }

    /// Sends what `room` allows. Returns whether further requests wait for room.
    #[inline]
    pub(super) fn send(
        &mut self,
        ids: &mut Ids,
        room: &mut Room,
        now: MonoTime,
        mut send: impl FnMut(u64, RequestBody, u32),
    ) -> bool {
        if self.sent == 0 && !self.is_opening() {
            self.quiet_since = now;
        }
        if self.sent_reads.is_empty() {
            self.reads_quiet_since = now;
        }
        self.send_reads(ids, room, &mut send) | self.send_writes(ids, room, &mut send)
    }

    fn send_reads(&mut self, ids: &mut Ids, room: &mut Room, mut send: impl FnMut(u64, RequestBody, u32)) -> bool {
        // Large requests without room, and what follows them from their requesters.
        let (mut aside, mut waiting) = (VecDeque::new(), BTreeSet::new());
        while self.sent_reads.len() < READ_WINDOW
            && room.small > 0
            && let Some(read) = self.unsent_reads.pop_front()
        {
            if !room.has(read.ops.len()) || waiting.contains(&read.requester) {
                waiting.insert(read.requester);
                aside.push_back(read);
                continue;
            }
            let id = ids.read();
            room.take(read.ops.len());
            send(id, RequestBody::Read { ops: read.ops.clone(), room: read.room }, self.splits);
            self.sent_reads.insert(id, read);
        }
        aside.append(&mut self.unsent_reads);
        self.unsent_reads = aside;
        !self.unsent_reads.is_empty() && self.sent_reads.len() < READ_WINDOW
    }

    /// Sends writes that are not sent in this attempt, or first opens a session.
    fn send_writes(&mut self, ids: &mut Ids, room: &mut Room, mut send: impl FnMut(u64, RequestBody, u32)) -> bool {
        if self.window.is_empty() {
            return false;
        }
        let session = match self.session {
            Session::Open(id) => id,
            Session::Opening(_) => return false,
            Session::None => {
                let id = ids.open();
                self.session = Session::Opening(id);
                send(id, RequestBody::OpenSession, 0);
                return false;
            }
        };
        debug_assert!(self.sent <= self.ever_sent && self.ever_sent <= self.window.len());
        let low = Seq(self.low());
        let mut allowed = self.writes.congestion.room(|| self.sent_bytes());
        while self.sent < self.window.len().min(SESSION_WINDOW) && allowed > 0 {
            if !room.has(self.window[self.sent].ops.len()) {
                return true;
            }
            if self.sent == self.ever_sent {
                Write::join(&mut self.window, self.sent);
                let new = &mut self.window[self.sent];
                (new.seq, self.numbered) = (self.numbered + 1, self.numbered + u64::from(new.numbers));
                self.ever_sent += 1;
            }
            let write = &self.window[self.sent];
            if write.state == WriteState::Abandoned {
                break;
            }
            if write.state == WriteState::Waiting {
                let (tag, ops) = (SessionTag { session, seq: Seq(write.seq), low }, write.ops.clone());
                debug_assert!(low < tag.seq && write.seq <= self.numbered, "the session would skip the write");
                room.take(ops.len());
                allowed = allowed.saturating_sub(ops.len());
                self.unconfirmed_bytes = 0;
                send(
                    ids::of_write(self.attempt, write.seq, write.seq <= self.whole_replies_until),
                    RequestBody::Write { tag, ops, since: write.since, unsettled: write.unsettled.clone() },
                    write.splits,
                );
            }
            self.sent += 1;
        }
        false
    }

    // ---- answers -----------------------------------------------------------------------------------------------

    /// Takes the answer to a write, a short read or a request for a session. `None` if it awaits no such answer.
    #[inline]
    pub(super) fn answer(&mut self, id: u64, answer: Answer, now: MonoTime) -> Option<Event> {
        let first_read = |flow: &Flow| flow.sent_reads.keys().next().copied();
        let (writes_before, read_before) = ((self.attempt, self.low(), self.is_opening()), first_read(self));
        let event = if ids::is_short_read(id) {
            self.sent_reads.contains_key(&id).then(|| self.take_read_answer(id, answer, now))?
        } else if ids::is_open(id) {
            (self.session == Session::Opening(id)).then(|| self.take_session(answer, now))?
        } else {
            self.take_write_answer(id, answer, now)
        };
        if writes_before != (self.attempt, self.low(), self.is_opening()) {
            self.quiet_since = now;
        }
        if read_before != first_read(self) {
            self.reads_quiet_since = now;
        }
        Some(event)
    }

    fn take_session(&mut self, answer: Answer, now: MonoTime) -> Event {
        let Answer::Outcome(Outcome::Reply(Reply::Int(session))) = answer else {
            self.rewind();
            return self.back_off(now);
        };
        self.writes.congestion.note_round_trip(now.since(self.quiet_since));
        (self.session, self.sent, self.ever_sent, self.backoff) =
            (Session::Open(SessionId(session as u64)), 0, 0, None);
        Event::Nothing
    }

    #[inline]
    fn take_read_answer(&mut self, id: u64, answer: Answer, now: MonoTime) -> Event {
        let reply = match answer {
            Answer::Outcome(Outcome::Reply(reply)) if !self.is_out_of_order(id) => reply,
            // Too large to send: asking again would not help.
            Answer::Outcome(Outcome::Unknown) => Reply::Error(OpError::ReplyTooLarge),
            Answer::Larger(bytes) => return Event::Larger(self.take_reads_from(id), bytes),
            Answer::Long => return Event::Long(self.take_reads_from(id)),
            // Reads can be repeated.
            _ => {
                self.rewind_reads();
                return self.back_off(now);
            }
        };
        self.backoff = None;
        let Some(Read { requester, token, room, reservation, admitted, .. }) = self.sent_reads.remove(&id) else {
            return Event::Nothing;
        };
        // A leader answers long polls also while its other reads wait.
        if admitted.units > 0 {
            self.reads.congestion.answered(admitted, now);
            self.reads.progress.note(now);
        }
        Event::Ended(Ended(
            ShardResult { requester, token, result: result_of(reply), reservation },
            Kind::Read { room },
        ))
    }

    /// Whether an earlier read of the same requester has no answer. A leader answers in order, so a message was lost.
    fn is_out_of_order(&self, id: u64) -> bool {
        let is_ordered =
            |read: &Read| OpsRef::trusted(&read.ops).is_ok_and(|ops| !ops.iter().any(|op| op.is_long_poll()));
        let Some(read) = self.sent_reads.get(&id).filter(|_| self.sent_reads.keys().next() != Some(&id)) else {
            return false;
        };
        let earlier = self.sent_reads.range(..id).map(|(_, other)| other);
        let mut earlier = earlier.filter(|other| other.requester == read.requester).peekable();
        earlier.peek().is_some() && is_ordered(read) && earlier.any(is_ordered) && !planted(Mutant::ReadOvertakes)
    }

    /// Removes a sent read, and the later reads of its requester.
    fn take_reads_from(&mut self, id: u64) -> Vec<Read> {
        let requester = self.sent_reads.get(&id).map(|read| read.requester);
        let is_own = |read: &Read| Some(read.requester) == requester;
        let later = Vec::from_iter(self.sent_reads.range(id..).filter(|(_, read)| is_own(read)).map(|(id, _)| *id));
        let (own, others): (VecDeque<_>, _) = std::mem::take(&mut self.unsent_reads).into_iter().partition(is_own);
        self.unsent_reads = others;
        let taken = Vec::from_iter(later.iter().filter_map(|id| self.sent_reads.remove(id)).chain(own));
        taken.iter().for_each(|read| self.reads.congestion.release(read.admitted));
        taken
    }

    #[inline]
    fn take_write_answer(&mut self, id: u64, answer: Answer, now: MonoTime) -> Event {
        let position = self.position(id);
        match answer {
            Answer::Outcome(Outcome::Reply(reply)) => {
                (self.backoff, self.unconfirmed_bytes) = (None, self.unconfirmed_bytes + reply.size());
                self.finish_write(position, Some(reply), now)
            }
            // The answer of an earlier copy is lost.
            Answer::Outcome(Outcome::Unknown) => self.finish_write(position, None, now),
            // The leader works through the writes of other gateways, which are before ours.
            Answer::Working => {
                if position.is_none_or(|position| position == 0) {
                    self.writes.progress.note(now);
                }
                if position == Some(0) {
                    self.quiet_since = now;
                }
                Event::Nothing
            }
            // Our replica lacks the reply. Ask the leader for all of it.
            Answer::Kept(_) if position.is_some_and(|at| self.window[at].seq > self.whole_replies_until) => {
                self.whole_replies_until = self.numbered;
                self.rewind_writes();
                Event::Repeats
            }
            Answer::Kept(_) => Event::Nothing,
            _ if position.is_none() || !ids::is_of_attempt(id, self.attempt) => Event::Nothing,
            Answer::Outcome(Outcome::NoSession) => Event::WritesEnded(self.lose_session()),
            // The leader may be full because it waits for this node's tracker. So the answers to reads must still count.
            Answer::Busy => {
                self.writes.congestion.refused(self.sent_bytes());
                self.rewind_writes();
                self.back_off(now)
            }
            Answer::Outcome(Outcome::Gap)
            | Answer::NotLeader { .. }
            | Answer::Lost
            | Answer::Larger(_)
            | Answer::Long
            | Answer::NeedsLog
            | Answer::Worked { .. }
            | Answer::Txn(_) => {
                self.rewind();
                self.back_off(now)
            }
        }
    }

    /// Writes up to this number are finished.
    #[inline]
    fn low(&self) -> u64 {
        self.window.front().filter(|_| self.ever_sent > 0).map_or(self.numbered, |first| first.seq - 1)
    }

    /// In the window.
    #[inline]
    fn position(&self, write: u64) -> Option<usize> {
        let first = self.low() + 1;
        let seq = Some(first + ids::distance(write, first)).filter(|seq| *seq <= self.numbered)?;
        let number = |write: &Write| if write.seq == 0 { u64::MAX } else { write.seq };
        if seq == first { Some(0) } else { self.window.binary_search_by_key(&seq, number).ok() }
    }

    /// `reply` is `None` if it is lost.
    #[inline]
    fn finish_write(&mut self, position: Option<usize>, reply: Option<Reply>, now: MonoTime) -> Event {
        let Some(write) = position.and_then(|position| self.window.get_mut(position)) else { return Event::Nothing };
        self.writes.congestion.finished(write.ops.len());
        match &reply {
            // It has not entered the log.
            Some(Reply::Error(OpError::WrongSlot { .. })) => {}
            Some(reply) => {
                self.settled = self.settled.max(write.seq);
                if !reply.is_drop() {
                    self.writes.progress.note(now);
                }
            }
            None => self.unknown.extend(write.as_unknown()),
        }
        let mut ended = Vec::with_capacity(write.requesters().count());
        match reply.map(|reply| write.take_reply(reply, &mut ended)) {
            // The later writes have found a gap.
            Some(true) => self.rewind_writes(),
            Some(false) => self.writes.congestion.answered(std::mem::take(&mut write.admitted), now),
            None => write.take_lost_reply(&mut ended),
        }
        self.settle();
        Event::WritesEnded(ended)
    }

    #[inline]
    fn settle(&mut self) {
        while let Some(write) = self.window.front().filter(|write| write.state != WriteState::Waiting) {
            self.writes.congestion.release(write.admitted);
            self.window.pop_front();
            self.postponed = Duration::ZERO;
            self.sent = self.sent.saturating_sub(1);
            self.ever_sent = self.ever_sent.saturating_sub(1);
        }
    }

    // ---- repeating ---------------------------------------------------------------------------------------------

    /// Returns whether it sends requests again. `None` if the target is the same.
    pub(super) fn set_target(&mut self, target: Option<Target>) -> Option<bool> {
        let before = Some(std::mem::replace(&mut self.target, target)).filter(|before| *before != target)?;
        let is_elsewhere = before.map(|t| t.node) != target.map(|t| t.node);
        let is_later = before.is_some_and(|before| target.is_some_and(|new| new.term > before.term));
        let repeats = (is_elsewhere || is_later) && self.has_sent();
        if repeats {
            self.rewind();
        }
        if is_elsewhere {
            [&mut self.writes, &mut self.reads].into_iter().for_each(|pace| pace.congestion.forget_leader());
        }
        (self.retry_at, self.backoff) = (None, None);
        Some(repeats)
    }

    /// Sends everything again, from the first unfinished write on.
    pub(super) fn rewind(&mut self) {
        self.rewind_reads();
        self.rewind_writes();
    }

    fn rewind_writes(&mut self) {
        (self.attempt, self.sent) = (self.attempt + 1, 0);
        if self.is_opening() {
            self.session = Session::None;
        }
        if planted(Mutant::ReorderedRetry) {
            // Unsent writes have no sequence number yet.
            self.window.make_contiguous()[self.ever_sent..].reverse();
        }
    }

    /// Queues all sent reads again and ignores late answers. Otherwise a read could return an older state than an
    /// earlier read of its requester.
    fn rewind_reads(&mut self) {
        for (_, read) in std::mem::take(&mut self.sent_reads).into_iter().rev() {
            self.unsent_reads.push_front(read);
        }
    }

    /// Refusals during a back-off do not extend it.
    pub(super) fn back_off(&mut self, now: MonoTime) -> Event {
        if self.retry_at <= Some(now) {
            let backoff = self.backoff.unwrap_or(MIN_BACKOFF);
            (self.retry_at, self.backoff) = (Some(now.after(backoff)), Some((backoff * 2).min(MAX_BACKOFF)));
        }
        Event::Repeats
    }

    /// When its back-off ends, until [`Flow::end_back_off`] has seen that.
    #[inline]
    pub(super) fn retry_at(&self) -> Option<MonoTime> {
        self.retry_at
    }

    /// Returns whether it has just ended.
    pub(super) fn end_back_off(&mut self, now: MonoTime) -> bool {
        self.retry_at.take_if(|at| *at <= now).is_some()
    }

    /// Rewinds if answers are overdue, and returns whether it has. A link that `is_busy` gets more time.
    pub(super) fn repeat_if_stalled(&mut self, is_busy: impl Fn(Target) -> bool, now: MonoTime) -> bool {
        let is_late = |since: MonoTime, after: Duration| {
            let silent = now.since(since);
            silent >= after && (silent >= 4 * after || !self.target.is_some_and(&is_busy))
        };
        let for_bytes = || Duration::from_secs_f64(self.sent_bytes() as f64 / SLOWEST as f64);
        let has_late_writes = (self.sent > 0 || self.is_opening())
            && is_late(self.quiet_since, STALL)
            && is_late(self.quiet_since, STALL + for_bytes());
        let is_stalled = has_late_writes || !self.sent_reads.is_empty() && is_late(self.reads_quiet_since, STALL);
        if is_stalled {
            (self.quiet_since, self.reads_quiet_since) = (now, now);
            self.rewind();
        }
        is_stalled
    }

    /// Its shard waits for long work. Shows the deadlines that move by `tick`, and returns whether they still do.
    pub(super) fn postpone(
        &mut self,
        tick: Duration,
        now: MonoTime,
        postpone: &mut impl FnMut(Requester, &mut MonoTime),
    ) -> bool {
        let is_new_work = now.since(std::mem::replace(&mut self.postponed_at, now)) >= STALL;
        self.postponed = if self.is_idle() || is_new_work { Duration::ZERO } else { self.postponed + tick };
        if self.postponed >= MAX_POSTPONED {
            return false;
        }
        [&mut self.writes, &mut self.reads].into_iter().for_each(|pace| pace.progress.pause(now));
        for write in &mut self.window {
            write.requesters().skip(1).for_each(|requester| postpone(requester, &mut { write.deadline }));
            postpone(write.requester(), &mut write.deadline);
        }
        let reads = self.unsent_reads.iter_mut().chain(self.sent_reads.values_mut());
        reads.for_each(|read| postpone(read.requester, &mut read.deadline));
        // A lost request is still sent again, but less often.
        self.quiet_since = self.quiet_since.after(tick * 3 / 4).min(now);
        // The large reply of a read would begin again.
        let awaits_large = self.sent_reads.values().any(|read| read.room as usize > SINGLE_ENTRY_REPLY_BYTES);
        self.reads_quiet_since = self.reads_quiet_since.after(if awaits_large { tick } else { tick * 3 / 4 }).min(now);
        true
    }

    /// Moves the deadlines as far as the shard has made progress, and shows them. Call this with each tick.
    pub(super) fn renew(&mut self, now: MonoTime, show: &mut impl FnMut(Requester, MonoTime)) {
        for write in self.window.iter_mut().filter(|write| write.state == WriteState::Waiting) {
            if self.writes.progress.renew_if_due(&mut write.deadline, write.patience, now) {
                write.requesters().for_each(|requester| show(requester, write.deadline));
            }
        }
        for read in self.unsent_reads.iter_mut().chain(self.sent_reads.values_mut()) {
            if read.admitted.units > 0 && self.reads.progress.renew_if_due(&mut read.deadline, read.patience, now) {
                show(read.requester, read.deadline);
            }
        }
    }

    /// Call this after requests have left without an answer.
    fn recount(&mut self) {
        self.writes.congestion.recount(self.window.iter().map(|write| write.admitted));
        let reads = self.unsent_reads.iter().chain(self.sent_reads.values());
        self.reads.congestion.recount(reads.map(|read| read.admitted));
    }

    // ---- ends without an answer ----------------------------------------------------------------------------------

    /// Ends the requests whose deadline has passed. Those that were certainly not executed get `refusal`.
    pub(super) fn expire(&mut self, refusal: Refusal, now: MonoTime) -> Vec<Ended> {
        let (mut ended, refusal) = (Vec::new(), ClientResult::NotApplied(refusal));
        if has_spare_room(self.window.len(), self.window.capacity()) {
            self.window.shrink_to(2 * self.window.len());
        }
        if has_spare_room(self.unsent_reads.len(), self.unsent_reads.capacity()) {
            self.unsent_reads.shrink_to(2 * self.unsent_reads.len());
        }
        let mut position = 0;
        self.window.retain_mut(|write| {
            position += 1;
            let (is_late, is_sent) =
                (write.state == WriteState::Waiting && write.deadline <= now, position <= self.ever_sent);
            if is_late {
                self.unknown.extend(is_sent.then(|| write.as_unknown()).flatten());
                write.abandon(if is_sent { ClientResult::Unknown } else { refusal.clone() }, &mut ended);
            }
            is_sent || !is_late
        });
        self.settle();
        let mut stays = |read: &Read| {
            ended.extend((read.deadline <= now).then(|| read.fail(refusal.clone())));
            read.deadline > now
        };
        self.sent_reads.retain(|_, read| stays(read));
        self.unsent_reads.retain(|read| stays(read));
        self.recount();
        ended
    }

    /// For a cross-shard session, before sent writes end at their deadline. The low mark will skip them, and no copy of a
    /// dependent write may run then. So those end now, too, with all writes between: the mark passes them in one step.
    pub(super) fn expire_dependent_writes(&mut self, now: MonoTime) {
        let (sent, mut last) = (&mut self.window.make_contiguous()[..self.ever_sent], None);
        for at in 0..sent.len() {
            if Some(at) <= last {
                sent[at].deadline = now;
            }
            let is_late = sent[at].state == WriteState::Waiting && sent[at].deadline <= now;
            if let Some(dropped) = sent[at].as_dropped().filter(|_| is_late) {
                last = last.max(sent.iter().rposition(|write| write.depends_on(dropped)));
            }
        }
    }

    /// Ends all reads, and the writes that were never sent.
    pub(super) fn refuse_unsent(&mut self, refusal: Refusal) -> Vec<Ended> {
        let (refusal, mut writes) = (ClientResult::NotApplied(refusal), Vec::new());
        self.window.drain(self.ever_sent..).for_each(|mut write| write.abandon(refusal.clone(), &mut writes));
        let reads = std::mem::take(&mut self.sent_reads).into_values().chain(self.unsent_reads.drain(..));
        writes.extend(reads.map(|read| read.fail(refusal.clone())));
        self.recount();
        writes
    }

    /// Ends the writes that were never sent, and depend on that one.
    pub(super) fn refuse_dependent(&mut self, dropped: Dropped) -> Vec<Ended> {
        let (mut unsent, mut ended) = (self.window.split_off(self.ever_sent), Vec::new());
        for write in unsent.iter_mut().filter(|write| write.depends_on(dropped)) {
            write.abandon(ClientResult::NotApplied(Refusal::AfterFailure), &mut ended);
        }
        self.window.extend(unsent.into_iter().filter(|write| write.state == WriteState::Waiting));
        self.recount();
        ended
    }

    /// Call this before it sends a low mark that has passed the dropped write.
    pub(super) fn replace_dependent(&mut self, dropped: Dropped) {
        self.window.range_mut(..self.ever_sent).for_each(|write| write.replace_dependent(dropped));
    }

    /// Its shard was re-created without its sessions. `None` if it had none.
    pub(super) fn recreated(&mut self) -> Option<Vec<Ended>> {
        (self.session != Session::None).then(|| {
            self.rewind_reads();
            self.lose_session()
        })
    }

    /// Sent writes have an unknown outcome. The others continue.
    fn lose_session(&mut self) -> Vec<Ended> {
        let mut lost = Vec::new();
        self.window.drain(..self.ever_sent).for_each(|mut write| write.abandon(ClientResult::Unknown, &mut lost));
        // Numbers are never reused, not even in another session: a late answer must not match a new write. A session
        // may start with any number.
        (self.session, self.attempt, self.sent, self.ever_sent) = (Session::None, self.attempt + 1, 0, 0);
        self.settled = self.numbered;
        self.recount();
        lost
    }

    /// Ends all reads and unsent writes with [`MOVED`]. `None` if it has this number already.
    pub(super) fn set_splits(&mut self, splits: u32) -> Option<Vec<Ended>> {
        if std::mem::replace(&mut self.splits, splits) == splits {
            return None;
        }
        self.rewind_reads();
        let unsent = self.window.split_off(self.ever_sent);
        // Chunks concern no slots, and their request can belong to another flow.
        let stays = |write: &Write| write.requester() == Requester::Chunks && splits != ENDED;
        let (chunks, writes): (Vec<_>, Vec<_>) = unsent.into_iter().partition(stays);
        if splits == ENDED && self.window.is_empty() {
            self.session = Session::None;
        }
        self.window.extend(chunks);
        let mut moved = Vec::from_iter(self.unsent_reads.drain(..).map(|read| read.fail(MOVED)));
        writes.into_iter().for_each(|mut write| write.abandon(MOVED, &mut moved));
        self.recount();
        Some(moved)
    }

    /// Drops the unsent requests and the sent reads of a requester. Returns their number, and the ids of those reads.
    ///
    /// Its sent writes become `empty`, because the session needs every number. Writes of a chain stay, because a late copy
    /// of one must not run without the others. Runs stay, too, and so do the writes before them.
    pub(super) fn forget(&mut self, gone: Requester, empty: impl Fn() -> Bytes) -> (usize, Vec<u64>) {
        let (before, mut position) = (self.len(), 0);
        self.unsent_reads.retain(|read| read.requester != gone);
        let is_own_run = |write: &Write| write.is_run() && write.requesters().any(|requester| requester == gone);
        let kept = self.window.range(..self.ever_sent).rposition(is_own_run).map_or(0, |last| last + 1);
        self.window.retain_mut(|write| {
            position += 1;
            let (is_own, is_sent) = (write.requester() == gone && position > kept, position <= self.ever_sent);
            if is_own && is_sent && write.state == WriteState::Waiting && !is_linked(&write.ops) {
                write.ops = empty();
            }
            !is_own || is_sent
        });
        let reads =
            Vec::from_iter(self.sent_reads.iter().filter(|(_, read)| read.requester == gone).map(|(id, _)| *id));
        reads.iter().for_each(|id| _ = self.sent_reads.remove(id));
        self.recount();
        (before - self.len(), reads)
    }

    // ---- its state ---------------------------------------------------------------------------------------------

    #[inline]
    pub(super) fn target(&self) -> Option<Target> {
        self.target
    }

    #[inline]
    pub(super) fn splits(&self) -> u32 {
        self.splits
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.window.is_empty() && self.unsent_reads.is_empty() && self.sent_reads.is_empty()
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.window.is_empty()
    }

    /// Whether no copy of a write up to this number can run any more. An absorbed shard executes nothing.
    pub(super) fn has_settled(&self, last: u64) -> bool {
        last <= self.settled || self.splits == ENDED
    }

    /// The first and the last number of each series of writes that it will not send again.
    pub(super) fn ended_numbers(&self) -> Vec<(u64, u64)> {
        let mut all = vec![(0, self.low())];
        for write in self.window.range(..self.ever_sent).filter(|write| write.state != WriteState::Waiting) {
            match all.last_mut().filter(|(_, last)| *last + 1 == write.seq) {
                Some((_, last)) => *last = write.last_number(),
                None => all.push((write.seq, write.last_number())),
            }
        }
        all
    }

    /// Whether it waits for an answer.
    pub(super) fn has_sent(&self) -> bool {
        self.sent > 0 || !self.sent_reads.is_empty() || self.is_opening()
    }

    /// Whether the session keeps large replies that no write will confirm. It says so once.
    pub(super) fn needs_confirmation(&mut self) -> bool {
        self.window.is_empty()
            && std::mem::take(&mut self.unconfirmed_bytes) > IDLE_SESSION_BYTES
            && self.splits != ENDED
    }

    /// The requester and the operations of a sent write without a result, unless it is a run.
    pub(super) fn waiting_write(&self, id: u64) -> Option<(Requester, &Bytes)> {
        let write = self.window.get(self.position(id)?).filter(|write| write.state == WriteState::Waiting)?;
        (!write.is_run()).then(|| (write.requester(), &write.ops))
    }

    /// Of a sent write without a result.
    pub(super) fn next_command(&self, id: u64) -> Option<NextCommand<'_>> {
        self.window.get(self.position(id)?).filter(|write| write.state == WriteState::Waiting).map(Write::next_command)
    }

    /// The same.
    pub(super) fn tag_of(&self, id: u64) -> Option<SessionTag> {
        let Session::Open(session) = self.session else { return None };
        let write = self.window.get(self.position(id)?).filter(|write| write.state == WriteState::Waiting)?;
        Some(SessionTag { session, seq: Seq(write.seq), low: Seq(self.low()) })
    }

    /// Of a sent command without a result.
    pub(super) fn requester_of(&self, session: SessionId, Seq(seq): Seq) -> Option<Requester> {
        let position = self.window.partition_point(|write| (1..=seq).contains(&write.seq)).checked_sub(1)?;
        self.window[position].requester_of(seq).filter(|_| self.session == Session::Open(session))
    }

    #[inline]
    fn is_opening(&self) -> bool {
        matches!(self.session, Session::Opening(_))
    }

    fn sent_bytes(&self) -> usize {
        self.window.iter().take(self.sent).map(|write| write.ops.len()).sum()
    }

    fn len(&self) -> usize {
        self.window.len() + self.unsent_reads.len() + self.sent_reads.len()
    }

    /// As if so many writes were finished.
    #[cfg(test)]
    pub(super) fn skip_to(&mut self, low: u64) {
        self.numbered = low;
    }
}

/// Whether it is a cross-shard write of a chain.
fn is_linked(ops: &[u8]) -> bool {
    CrossShard::of_request(ops).is_some_and(|cross_shard| cross_shard.link != Link::None)
}

/// Changes nothing, but uses a number of the session.
pub(crate) fn empty_write(to: Destination) -> Bytes {
    let key = KeyRef::new(0, b"").expect("an empty key is a key");
    let op = if to.shard().is_none() { CrossShard::nothing() } else { Op::Exists(Exists { key }) };
    let ops = encode_ops(&[op]).expect("one small operation");
    if to.shard().is_none() { CrossShard::of(&ops).request().expect("one small operation") } else { ops }
}
