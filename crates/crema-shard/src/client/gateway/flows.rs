//! One [`Flow`] for each destination, and which of them have something to do. They know nothing of the lanes.

use super::flow::{ENDED, Event, Flow, empty_write};
use super::ids::{self, Ids};
use super::progress::Progress;
use super::turns::{WindowId, WindowKind};
use super::write::{Dropped, Ended, NextCommand};
use crate::effect::{Destination, Refusal, Requester, ShardRequest};
use crate::input::Token;
use crate::links::link::Room;
use crate::memory::Reservation;
use crate::message::{Answer, CANCELLED_AT_ONCE, Request, RequestBody};
use crate::tracker::Target;
use bytes::Bytes;
use crema_core::{MonoTime, NodeId, Seq, SessionId, SessionTag, ShardId, WallTime};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Default)]
pub(super) struct Flows {
    all: ByDestination,
    /// Those that may have requests to send.
    pending: BTreeSet<Destination>,
    /// Those with requests. They get the ticks.
    active: BTreeSet<Destination>,
    /// Those that a poll has found in a back-off.
    backing_off: BTreeSet<Destination>,
    /// See [`Flows::ended`].
    ended: Vec<ShardId>,
    /// Reads to cancel at these nodes.
    cancelled: Vec<(NodeId, ShardId, Vec<u64>)>,
    ids: Ids,
    retries: u64,
    /// See [`crema_core::version::CHAIN_VERSION`].
    may_replace: bool,
    /// For new writes. `None` while leaders would not understand it.
    pub(super) wall_time: Option<WallTime>,
    /// Of the gateway's latest input.
    pub(super) now: MonoTime,
}

/// For each shard: its own requests, and those that it coordinates.
#[derive(Default)]
struct ByDestination(Vec<[Flow; 2]>);

impl ByDestination {
    #[inline]
    fn get(&self, to: Destination) -> Option<&Flow> {
        Some(&self.0.get(to.receiver().0 as usize)?[usize::from(to.shard().is_none())])
    }

    #[inline]
    fn get_mut(&mut self, to: Destination) -> Option<&mut Flow> {
        Some(&mut self.0.get_mut(to.receiver().0 as usize)?[usize::from(to.shard().is_none())])
    }
}

impl Flows {
    // ---- requests and answers ------------------------------------------------------------------------------------

    /// Check this before a push.
    #[inline]
    pub(super) fn takes_requests(&self, to: Destination) -> bool {
        self.all.get(to).is_some_and(|flow| flow.splits() != ENDED)
    }

    #[inline]
    pub(super) fn push_write(&mut self, request: ShardRequest, units: u32) {
        let to = request.to;
        if let Some(flow) = self.all.get_mut(to) {
            flow.push_write(request, units, self.now, self.wall_time);
        }
        self.pending.insert(to);
        self.active.insert(to);
    }

    /// A write of the gateway itself.
    pub(super) fn push_own_write(&mut self, to: Destination, id: (Requester, Token), ops: Bytes, deadline: MonoTime) {
        self.push_write(
            ShardRequest { patience: deadline.since(self.now), ..ShardRequest::write(id, to, ops, deadline) },
            0,
        );
    }

    #[inline]
    pub(super) fn push_read(&mut self, request: ShardRequest, units: u32, reservation: Option<Reservation>) {
        let to = request.to;
        if let Some(flow) = self.all.get_mut(to) {
            flow.push_read(request, units, self.now, reservation);
        }
        self.pending.insert(to);
        self.active.insert(to);
    }

    /// The lanes count long reads.
    #[inline]
    pub(super) fn is_full(&self, window: WindowId) -> bool {
        self.all.get(window.to).is_some_and(|flow| match window.kind {
            WindowKind::Writes => flow.writes.congestion.is_full(),
            WindowKind::Reads => flow.reads.congestion.is_full(),
            WindowKind::LongReads { .. } => false,
        })
    }

    pub(super) fn progress(&self, window: WindowId) -> Progress {
        self.all.get(window.to).map_or(Progress::default(), |flow| match window.kind {
            WindowKind::Writes => flow.writes.progress,
            WindowKind::Reads => flow.reads.progress,
            WindowKind::LongReads { .. } => flow.long_reads,
        })
    }

    /// Returns the requests to send now, within `rooms`, which it reduces.
    pub(super) fn send(
        &mut self,
        now: MonoTime,
        rooms: &mut BTreeMap<NodeId, Room>,
        send: &mut Vec<(NodeId, Request)>,
    ) {
        let mut no_room = Vec::new();
        while let Some(to) = self.pending.pop_first() {
            let Some(flow) = self.all.get_mut(to) else { continue };
            self.backing_off.extend(flow.retry_at().map(|_| to));
            // Otherwise it continues when a leader is known, or with the next tick.
            let Some(Target { node, .. }) = flow.target().filter(|_| flow.retry_at() <= Some(now)) else { continue };
            let mut own = Room { small: usize::MAX, large: usize::MAX };
            let send = |id, body, splits| send.push((node, ids::request(to, id, body, splits)));
            if flow.send(&mut self.ids, rooms.get_mut(&node).unwrap_or(&mut own), now, send) {
                no_room.push(to);
            }
        }
        self.pending.extend(no_room);
    }

    /// `None` if there is no such shard.
    #[inline]
    pub(super) fn answer(&mut self, to: Destination, id: u64, answer: Answer, now: MonoTime) -> Option<Event> {
        let flow = self.all.get_mut(to)?;
        let Some(event) = flow.answer(id, answer, now) else { return Some(Event::Nothing) };
        self.retries += u64::from(matches!(event, Event::Repeats));
        if !flow.is_idle() {
            self.pending.insert(to);
        }
        Some(event)
    }

    pub(super) fn requester_of(&self, to: Destination, session: SessionId, seq: Seq) -> Option<Requester> {
        self.all.get(to)?.requester_of(session, seq)
    }

    pub(super) fn tag_of(&self, to: Destination, id: u64) -> Option<SessionTag> {
        self.all.get(to)?.tag_of(id)
    }

    pub(super) fn next_command(&self, to: Destination, id: u64) -> Option<NextCommand<'_>> {
        self.all.get(to)?.next_command(id)
    }

    pub(super) fn waiting_write(&self, to: Destination, id: u64) -> Option<(Requester, &Bytes)> {
        self.all.get(to)?.waiting_write(id)
    }

    // ---- reads that travel beside their flow ---------------------------------------------------------------------

    pub(super) fn long_read_id(&mut self) -> u64 {
        self.ids.long_read()
    }

    pub(super) fn long_progress(&self, to: Destination) -> Progress {
        self.all.get(to).map(|flow| flow.long_reads).unwrap_or_default()
    }

    /// The leader has answered a long read, works on one, or is full of them.
    pub(super) fn note_long_progress(&mut self, to: Destination, now: MonoTime) {
        self.all.get_mut(to).into_iter().for_each(|flow| flow.long_reads.note(now));
    }

    pub(super) fn count_retry(&mut self) {
        self.retries += 1;
    }

    /// The answers to these reads are not needed any more.
    pub(super) fn cancel(&mut self, node: NodeId, to: Destination, reads: Vec<u64>) {
        self.cancelled.push((node, to.receiver(), reads));
    }

    #[inline]
    pub(super) fn send_cancellations(&mut self, send: &mut Vec<(NodeId, Request)>) {
        for (node, shard, mut ids) in self.cancelled.drain(..) {
            while !ids.is_empty() {
                let some = ids.split_off(ids.len().saturating_sub(CANCELLED_AT_ONCE));
                send.push((node, Request { shard, id: 0, body: RequestBody::Cancel { ids: some }, splits: 0 }));
            }
        }
    }

    // ---- ends without an answer ----------------------------------------------------------------------------------

    pub(super) fn expire(&mut self, to: Destination, now: MonoTime) -> Vec<Ended> {
        let (refusal, Some(flow)) = (self.refusal_at_deadline(to), self.all.get_mut(to)) else { return Vec::new() };
        if to.shard().is_none() {
            flow.expire_dependent_writes(now);
        }
        flow.expire(refusal, now)
    }

    /// For a request that was certainly not executed.
    pub(super) fn refusal_at_deadline(&self, to: Destination) -> Refusal {
        if self.target(to).is_some() { Refusal::Busy(to.receiver()) } else { Refusal::NoLeader(to.receiver()) }
    }

    /// The last number and the operations of each write that has ended as unknown since the last call.
    #[inline]
    pub(super) fn take_unknown(&mut self, to: Destination) -> Vec<(u64, Bytes)> {
        self.all.get_mut(to).map(|flow| std::mem::take(&mut flow.unknown)).unwrap_or_default()
    }

    /// See [`Flow::has_settled`].
    pub(super) fn has_settled(&self, to: Destination, last: u64) -> bool {
        self.all.get(to).is_none_or(|flow| flow.has_settled(last))
    }

    /// See [`Flow::ended_numbers`].
    pub(super) fn ended_numbers(&self, to: Destination) -> Vec<(u64, u64)> {
        self.all.get(to).map(Flow::ended_numbers).unwrap_or_default()
    }

    pub(super) fn refuse_unsent(&mut self, to: Destination, refusal: Refusal) -> Vec<Ended> {
        self.all.get_mut(to).map_or_else(Vec::new, |flow| flow.refuse_unsent(refusal))
    }

    pub(super) fn allow_replacing(&mut self) {
        self.may_replace = true;
    }

    /// No write that depends on that one will run. Returns those that were never sent.
    pub(super) fn drop_dependent(&mut self, to: Destination, dropped: Dropped) -> Vec<Ended> {
        let Some(flow) = self.all.get_mut(to) else { return Vec::new() };
        // A coordinator refuses them itself, unless they have ended with the dropped one.
        if self.may_replace && to.shard().is_some() {
            flow.replace_dependent(dropped);
        }
        flow.refuse_dependent(dropped)
    }

    pub(super) fn recreated(&mut self, to: Destination) -> Vec<Ended> {
        let lost = self.all.get_mut(to).and_then(Flow::recreated);
        self.pending.extend(lost.is_some().then_some(to));
        lost.unwrap_or_default()
    }

    /// See [`Flow::set_splits`].
    pub(super) fn set_splits(&mut self, to: Destination, splits: u32) -> Option<Vec<Ended>> {
        // A coordinator needs no slots, so only its end concerns it.
        let moved = self.all.get_mut(to).filter(|_| splits == ENDED || to.shard().is_some())?.set_splits(splits)?;
        self.ended.extend(to.shard().filter(|_| splits == ENDED));
        Some(moved)
    }

    /// Returns how many requests it has dropped. See [`Flow::forget`].
    pub(super) fn forget(&mut self, to: Destination, gone: Requester) -> usize {
        let Some(flow) = self.all.get_mut(to) else { return 0 };
        let (dropped, reads) = flow.forget(gone, || empty_write(to));
        if let Some(target) = flow.target().filter(|_| !reads.is_empty()) {
            self.cancel(target.node, to, reads);
        }
        dropped
    }

    // ---- shards and their leaders --------------------------------------------------------------------------------

    pub(super) fn set_shards(&mut self, shards: usize) {
        self.all.0.resize_with(shards.max(self.all.0.len()), Default::default);
    }

    /// The destinations whose requests a shard gets.
    pub(super) fn to(shard: ShardId) -> impl Iterator<Item = Destination> {
        [Destination::Shard(shard), Destination::Coordinator(shard)].into_iter()
    }

    pub(super) fn target(&self, to: Destination) -> Option<Target> {
        self.all.get(to)?.target()
    }

    pub(super) fn splits(&self, to: Destination) -> u32 {
        self.all.get(to).map_or(0, Flow::splits)
    }

    /// The absorbed shards with open writes.
    pub(super) fn ended(&mut self) -> Vec<ShardId> {
        self.ended.retain(|shard| Flows::to(*shard).any(|to| self.active.contains(&to)));
        self.ended.clone()
    }

    pub(super) fn set_target(&mut self, shard: ShardId, target: Option<Target>) {
        for to in Flows::to(shard) {
            let Some(flow) = self.all.get_mut(to) else { continue };
            let Some(repeats) = flow.set_target(target) else { continue };
            self.retries += u64::from(repeats);
            self.pending.extend((!flow.is_idle()).then_some(to));
        }
    }

    pub(super) fn peer_lost(&mut self, node: NodeId, now: MonoTime) {
        for to in &self.active {
            let is_affected = |flow: &&mut Flow| flow.target().is_some_and(|t| t.node == node) && flow.has_sent();
            let Some(flow) = self.all.get_mut(*to).filter(is_affected) else { continue };
            flow.rewind();
            flow.back_off(now);
            self.retries += 1;
            self.pending.insert(*to);
        }
    }

    // ---- time --------------------------------------------------------------------------------------------------

    pub(super) fn active(&self) -> impl Iterator<Item = Destination> {
        self.active.iter().copied()
    }

    pub(super) fn has_writes(&self) -> bool {
        self.active().filter_map(|to| self.all.get(to)).any(Flow::has_writes)
    }

    /// A request for it waits in a lane.
    pub(super) fn activate(&mut self, to: Destination) {
        self.active.insert(to);
    }

    pub(super) fn needs_confirmation(&mut self, to: Destination) -> bool {
        self.all.get_mut(to).is_some_and(Flow::needs_confirmation)
    }

    /// The end of a tick for an active flow.
    pub(super) fn repeat_stalled(&mut self, to: Destination, is_busy: impl Fn(NodeId) -> bool, now: MonoTime) {
        let Some(flow) = self.all.get_mut(to) else { return };
        self.retries += u64::from(flow.repeat_if_stalled(|target| is_busy(target.node), now));
        // The lanes end the requests that they hold for an idle flow.
        _ = if flow.is_idle() { self.active.remove(&to) } else { self.pending.insert(to) };
    }

    /// Returns the destinations whose deadlines have moved. See [`Flow::postpone`].
    pub(super) fn postpone(
        &mut self,
        shards: &BTreeSet<ShardId>,
        tick: Duration,
        now: MonoTime,
        postpone: &mut impl FnMut(Requester, &mut MonoTime),
    ) -> BTreeSet<Destination> {
        let mut delayed = BTreeSet::from_iter(shards.iter().flat_map(|shard| Flows::to(*shard)));
        delayed.retain(|to| self.all.get_mut(*to).is_some_and(|flow| flow.postpone(tick, now, postpone)));
        delayed
    }

    /// See [`Flow::renew`].
    pub(super) fn renew(&mut self, now: MonoTime, show: &mut impl FnMut(Requester, MonoTime)) {
        for to in &self.active {
            self.all.get_mut(*to).into_iter().for_each(|flow| flow.renew(now, show));
        }
    }

    pub(super) fn next_due(&self) -> Option<MonoTime> {
        let flows = self.backing_off.iter().chain(&self.pending).filter_map(|to| self.all.get(*to));
        flows.filter(|flow| flow.target().is_some()).filter_map(Flow::retry_at).min()
    }

    pub(super) fn retry_due(&mut self, now: MonoTime) {
        self.backing_off.extend(&self.pending);
        self.backing_off.retain(|to| {
            let Some(flow) = self.all.get_mut(*to) else { return false };
            self.pending.extend(flow.end_back_off(now).then_some(*to));
            flow.retry_at().is_some()
        });
    }

    pub(super) fn retries(&self) -> u64 {
        self.retries
    }

    #[cfg(test)]
    pub(super) fn skip_to(&mut self, to: Destination, low: u64) {
        self.all.get_mut(to).into_iter().for_each(|flow| flow.skip_to(low));
    }
}
