//! A *lane* keeps the requests of one requester to one destination in order. It holds a request back until its flow may
//! have it: behind earlier reads, behind a reply that waits for memory, behind a long read or an upload, or until it is
//! admitted.

mod admission;
mod long;

use super::congestion::units_of;
use super::flow::{Read, STALL};
use super::flows::Flows;
use super::long_reads::LongRead;
use super::reply_memory::Need;
use super::uploads::{Upload, Uploads};
use super::write::{Ended, Kind, MOVED};
use crate::effect::{ClientResult, Destination, Refusal, Requester, ShardRequest, ShardResult};
use crate::input::{ConnId, Token};
use crate::limits::LOGGED_READ_ROOM;
use crate::links::link::SMALL_BYTES;
use crate::memory::{Account, Reservation};
use admission::{Obstacle, WaitingLanes};
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::{IdMap, MonoTime, Reply};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// So long a read waits beyond its deadline for the memory of its reply, while other clients read theirs.
pub(super) const MEMORY_PATIENCE: Duration = Duration::from_secs(60);

type LaneId = (Requester, Destination);

/// The lanes with requests.
#[derive(Default)]
pub(super) struct Lanes {
    all: IdMap<LaneId, Lane>,
    /// The longest waiting first.
    waiting_for_memory: VecDeque<LaneId>,
    /// Those whose first held request is a long read, or a large write.
    long: BTreeSet<LaneId>,
    accounts: IdMap<ConnId, Arc<Account>>,
    uploads: Uploads,
    pub(super) admission: WaitingLanes,
    /// The lowest rank of the dropped writes of each lane, until [`Lanes::break_chains`].
    broken: BTreeMap<LaneId, NonZeroU64>,
    /// See [`super::Gateway::next_dropped`].
    dropped: VecDeque<(Requester, Token)>,
    /// Requests without a result, here or in a flow.
    in_flight: usize,
}

#[derive(Default)]
struct Lane {
    open: InFlow,
    held: VecDeque<ShardRequest>,
    /// The memory that the first held request waits for.
    needs: Option<Box<Need>>,
    /// How long it has waited for memory since a read last got some.
    waited: Duration,
    /// What the first held request does meanwhile.
    long: Option<Box<Long>>,
    /// What keeps it from its flow, apart from its lane.
    obstacle: Option<Obstacle>,
}

/// The requests of a lane that its flow has.
#[derive(Clone, Copy, Default)]
struct InFlow {
    writes: usize,
    reads: usize,
    /// Reads that may wait at the leader for room. Smaller ones must not overtake them.
    large_reads: usize,
}

/// Later requests of its lane wait for it, but those of other lanes pass.
enum Long {
    Read(LongRead),
    Upload(Upload),
}

impl Lane {
    fn holds_part(&self) -> bool {
        self.held.iter().any(|request| request.token.is_of_part())
    }

    /// Returns whether the deadlines of its held requests move by this tick.
    fn tick(&mut self, tick: Duration, now: MonoTime) -> bool {
        let (has_work, lacks_memory) = match self.long.as_deref_mut() {
            Some(Long::Read(read)) => (read.goes_on(tick, now), read.lacks_memory()),
            // Each chunk has a deadline.
            Some(Long::Upload(_)) => (true, false),
            // Behind an open read, it may wait for the shard instead.
            None => (false, self.needs.is_some() && self.open.reads == 0),
        };
        if lacks_memory {
            self.waited += tick;
        }
        has_work || lacks_memory && self.waited < MEMORY_PATIENCE
    }
}

impl InFlow {
    /// Writes wait for reads. Reads with a possibly large reply wait for writes. Other reads wait for reads with large
    /// replies.
    #[inline]
    fn delays(self, next: &ShardRequest) -> bool {
        match next.write {
            true => self.reads > 0,
            false => {
                (self.writes > 0 && next.room > LOGGED_READ_ROOM) || (self.large_reads > 0 && !is_large(next.room))
            }
        }
    }

    /// A read after writes of its lane is sent like a write.
    #[inline]
    fn logs(self, next: &ShardRequest) -> bool {
        next.write || self.writes > 0
    }

    /// Gives the flow a request with so many units of its window.
    #[inline]
    fn admit(&mut self, flows: &mut Flows, request: ShardRequest, units: u32, reservation: Option<Reservation>) {
        if self.logs(&request) {
            self.writes += 1;
            flows.push_write(request, units);
        } else {
            (self.reads, self.large_reads) = (self.reads + 1, self.large_reads + usize::from(is_large(request.room)));
            flows.push_read(request, units, reservation);
        }
    }

    #[inline]
    fn end_read(&mut self, room: u32) {
        (self.reads, self.large_reads) = (self.reads - 1, self.large_reads - usize::from(is_large(room)));
    }
}

fn is_large(room: u32) -> bool {
    room as usize > SMALL_BYTES
}

impl Lanes {
    // ---- into the flows ------------------------------------------------------------------------------------------

    #[inline]
    pub(super) fn submit(&mut self, flows: &mut Flows, mut request: ShardRequest) {
        let id = (request.requester, request.to);
        self.in_flight += 1;
        let lane = self.all.entry(id).or_default();
        let overtakes = planted(Mutant::UploadOvertaken) && matches!(lane.long.as_deref(), Some(Long::Upload(_)));
        let is_large = self.uploads.is_for(&request);
        if is_large || !lane.held.is_empty() && !overtakes || lane.open.delays(&request) {
            flows.activate(request.to);
            lane.held.push_back(request);
            if is_large {
                self.release_held(flows, id);
            }
            return;
        }
        let units = units_of(&request);
        match self.admission.obstacle(flows, (&mut request, units), lane.open, (true, false)).filter(|_| !overtakes) {
            None => lane.open.admit(flows, request, units, None),
            obstacle => {
                flows.activate(request.to);
                lane.obstacle = obstacle;
                lane.held.push_back(request);
            }
        }
    }

    /// Removes the lane if it has no request.
    #[inline]
    fn release_held(&mut self, flows: &mut Flows, id: LaneId) {
        self.release(flows, id, false);
    }

    /// If it `has_turn`, its first held request passes the lanes that wait for the window.
    #[inline]
    fn release(&mut self, flows: &mut Flows, id: LaneId, mut has_turn: bool) {
        let Some(lane) = self.all.get_mut(&id).filter(|lane| lane.needs.is_none() && lane.long.is_none()) else {
            return;
        };
        while let (count, Some(next)) = (lane.held.len(), lane.held.front_mut())
            && lane.obstacle.is_none()
            && !lane.open.delays(next)
        {
            let (units, place) = (units_of(next), (count == 1, std::mem::take(&mut has_turn)));
            lane.obstacle = self.admission.obstacle(flows, (next, units), lane.open, place);
            if lane.obstacle.is_some() {
                break;
            }
            if self.uploads.is_for(next) {
                lane.long = Some(Box::new(Long::Upload(self.uploads.begin(next))));
                self.long.insert(id);
                break;
            }
            lane.held.pop_front().into_iter().for_each(|next| lane.open.admit(flows, next, units, None));
        }
        if lane.open.writes == 0 && lane.open.reads == 0 && lane.held.is_empty() {
            self.all.remove(&id);
        }
    }

    /// Sends a write that has no lane, and whose result is not needed.
    pub(super) fn send_cleanup(&mut self, flows: &mut Flows, to: Destination, ops: Bytes, now: MonoTime) {
        self.in_flight += 1;
        flows.push_own_write(to, (Requester::Cleanup, Token(0)), ops, now.after(4 * STALL));
    }

    /// Call this before the flows send.
    #[inline]
    pub(super) fn poll(&mut self, flows: &mut Flows, done: &mut Vec<ShardResult>) {
        if !self.waiting_for_memory.is_empty() {
            std::mem::take(&mut self.waiting_for_memory).into_iter().for_each(|id| self.reserve_reply(flows, id, done));
        }
        self.admit_waiting(flows, flows.now, done);
    }

    // ---- results -------------------------------------------------------------------------------------------------

    /// Passes a result on, and releases the requests that have waited for it.
    #[inline]
    pub(super) fn complete(
        &mut self,
        flows: &mut Flows,
        to: Destination,
        Ended(result, kind): Ended,
        done: &mut Vec<ShardResult>,
    ) {
        let requester = result.requester;
        self.in_flight -= 1;
        match requester {
            Requester::Chunks => self.chunk_ended(to.receiver(), &result),
            Requester::Fences => self.admission.unsettled.take_result(to, &result.result),
            _ => self.uploads.end_requests(|id| id == result.id()),
        }
        let lane = self.all.get_mut(&(requester, to));
        let is_connected = lane.is_some();
        match (lane, &kind) {
            (None, _) => {}
            (Some(lane), Kind::Read { room }) => lane.open.end_read(*room),
            (Some(lane), Kind::Write { .. }) => lane.open.writes -= 1,
        }
        if let Kind::Write { rank: Some(rank) } = kind {
            self.note_result(to, rank, &result);
        }
        if is_connected {
            done.push(result);
            self.release_held(flows, (requester, to));
        }
    }

    pub(super) fn complete_all(
        &mut self,
        flows: &mut Flows,
        to: Destination,
        all: Vec<Ended>,
        done: &mut Vec<ShardResult>,
    ) {
        all.into_iter().for_each(|ended| self.complete(flows, to, ended, done));
    }

    /// Ends the first held request of a lane.
    fn end_held(
        &mut self,
        flows: &mut Flows,
        id: LaneId,
        (result, reservation): (ClientResult, Option<Reservation>),
        done: &mut Vec<ShardResult>,
    ) {
        let Some((first, lane)) = self.all.get_mut(&id).and_then(|lane| Some((lane.held.pop_front()?, lane))) else {
            return;
        };
        lane.obstacle = None;
        if reservation.is_some() {
            lane.waited = Duration::ZERO;
        }
        self.in_flight -= 1;
        let result = ShardResult { reservation, ..ShardResult::new(first.id(), result) };
        if let Some(rank) = first.rank {
            self.note_result(id.1, rank, &result);
        }
        done.push(result);
        self.release_held(flows, id);
    }

    #[inline]
    fn note_result(&mut self, to: Destination, rank: NonZeroU64, result: &ShardResult) {
        if result.result.breaks_chain() && !planted(Mutant::WriteAfterDrop) {
            let id = (result.requester, to);
            // Most connections have no further write. The flow can still have some of a closed one.
            if self.all.get(&id).is_none_or(|lane| lane.open.writes + lane.held.len() > 0) {
                self.broken.entry(id).and_modify(|first| *first = rank.min(*first)).or_insert(rank);
            }
            self.dropped.push_back(result.id());
        }
    }

    /// Refuses the writes behind those that were dropped. Call this after results, before the flows send.
    #[inline]
    pub(super) fn break_chains(&mut self, flows: &mut Flows, done: &mut Vec<ShardResult>) {
        while let Some((id @ (requester, to), rank)) = self.broken.pop_first() {
            let depends = |request: &ShardRequest| request.rank > Some(rank);
            if self.all.get(&id).is_some_and(|lane| lane.held.front().is_some_and(depends)) {
                self.drop_long(flows, id);
                self.all.entry(id).and_modify(|lane| lane.obstacle = None);
            }
            let mut refused = VecDeque::new();
            if let Some(lane) = self.all.get_mut(&id) {
                (refused, lane.held) = std::mem::take(&mut lane.held).into_iter().partition(depends);
            }
            let unsent = flows.drop_dependent(to, (requester, rank));
            self.complete_all(flows, to, unsent, done);
            self.in_flight -= refused.len();
            let refusal = ClientResult::NotApplied(Refusal::AfterFailure);
            done.extend(refused.iter().map(|request| ShardResult::new(request.id(), refusal.clone())));
            self.release_held(flows, id);
        }
    }

    #[inline]
    pub(super) fn next_dropped(&mut self) -> Option<(Requester, Token)> {
        self.dropped.pop_front()
    }

    /// The slots of a shard have changed. Its held requests end, and so do those that its flow has given up.
    pub(super) fn return_moved(
        &mut self,
        flows: &mut Flows,
        to: Destination,
        unsent: Vec<Ended>,
        done: &mut Vec<ShardResult>,
    ) {
        // The order must not depend on a hash table.
        let ids = BTreeSet::from_iter(self.all.keys().copied().filter(|(_, of)| *of == to));
        for id in &ids {
            self.drop_long(flows, *id);
            let Some(lane) = self.all.get_mut(id) else { continue };
            (lane.needs, lane.obstacle, self.in_flight) = (None, None, self.in_flight - lane.held.len());
            done.extend(lane.held.drain(..).map(|request| ShardResult::new(request.id(), MOVED)));
        }
        self.complete_all(flows, to, unsent, done);
        ids.into_iter().for_each(|id| self.release_held(flows, id));
    }

    /// Drops its requests, as far as their sessions allow.
    pub(super) fn connection_closed(&mut self, flows: &mut Flows, conn: ConnId) {
        let gone = Requester::Client(conn);
        self.accounts.remove(&conn);
        self.waiting_for_memory.retain(|(requester, _)| *requester != gone);
        for id in Vec::from_iter(self.long.iter().copied().filter(|(requester, _)| *requester == gone)) {
            self.drop_long(flows, id);
        }
        self.uploads.end_requests(|(requester, _)| requester == gone);
        // The order of messages must not depend on a hash table.
        for id @ (_, to) in BTreeSet::from_iter(self.all.keys().copied().filter(|(requester, _)| *requester == gone)) {
            self.in_flight -= self.all.remove(&id).map_or(0, |lane| lane.held.len()) + flows.forget(to, gone);
        }
    }

    // ---- large replies -------------------------------------------------------------------------------------------

    pub(super) fn set_account(&mut self, conn: ConnId, account: Arc<Account>) {
        self.accounts.insert(conn, account);
    }

    pub(super) fn account(&self, requester: Requester) -> Option<&Arc<Account>> {
        self.accounts.get(&requester.client()?)
    }

    /// The reply to the first read needs so many bytes. All wait until there is memory.
    pub(super) fn wait_for_memory(&mut self, to: Destination, reads: Vec<Read>, bytes: u32) {
        if let Some((id, lane)) = self.put_back(to, reads)
            && lane.needs.replace(Box::new(Need::new(bytes))).is_none()
        {
            self.waiting_for_memory.push_back(id);
        }
    }

    /// Reads of one lane have left their flow. They become its first held requests again.
    fn put_back(&mut self, to: Destination, reads: Vec<Read>) -> Option<(LaneId, &mut Lane)> {
        let id = (reads.first()?.requester, to);
        let Some(lane) = self.all.get_mut(&id) else {
            self.in_flight -= reads.len();
            return None;
        };
        // A later read of the lane may be long. It is not sent before this one is answered, and begins again.
        (lane.long, lane.obstacle) = (None, None);
        for Read { requester, token, ops, deadline, arrived, patience, room, reservation, .. } in
            reads.into_iter().rev()
        {
            lane.open.end_read(room);
            // Its reservation ends here, and with it the room.
            let room = if reservation.is_some() { 0 } else { room };
            let request = ShardRequest::write((requester, token), to, ops, deadline);
            lane.held.push_front(ShardRequest { write: false, room, arrived, patience, ..request });
        }
        Some((id, lane))
    }

    /// Sends the first read of a lane if its reply gets the memory. Otherwise the lane waits on.
    fn reserve_reply(&mut self, flows: &mut Flows, id: LaneId, done: &mut Vec<ShardResult>) {
        let has_part = self.all.get(&id).is_some_and(Lane::holds_part);
        let account = self.account(id.0).cloned();
        let Some(lane) = self.all.get_mut(&id) else { return };
        let Some(need) = &mut lane.needs else { return };
        // Small and large replies can overtake each other.
        if lane.open.reads > lane.open.large_reads {
            return self.waiting_for_memory.push_back(id);
        }
        let (needs, token) = (need.bytes, lane.held.front().map_or(Token(0), |read| read.token));
        let mut reservation = match need.poll(account.as_ref(), token, has_part) {
            Poll::Pending => return self.waiting_for_memory.push_back(id),
            Poll::Ready(Ok(reservation)) => reservation,
            Poll::Ready(Err(error)) => {
                lane.needs = None;
                return self.end_held(flows, id, (ClientResult::Reply(Reply::Error(error)), None), done);
            }
        };
        (lane.needs, lane.waited) = (None, Duration::ZERO);
        // The next replies probably have the same size. Reserves memory for them within a fair share.
        let mut is_first = true;
        while lane.held.front().is_some_and(|next| !next.write)
            // Only the first one has been admitted for certain.
            && (std::mem::take(&mut is_first) || self.admission.unsettled.is_empty())
            && let Some(read) = lane.held.pop_front()
        {
            let units = units_of(&read);
            lane.open.admit(flows, ShardRequest { room: needs, ..read }, units, reservation.take());
            reservation = account.as_ref().and_then(|account| account.reserve_share(needs.into()));
            if reservation.is_none() {
                break;
            }
        }
        self.release_held(flows, id);
    }

    // ---- time --------------------------------------------------------------------------------------------------

    /// Ends the first held requests whose deadline has passed. The others wait for one in a flow, which ends earlier.
    pub(super) fn expire(&mut self, flows: &mut Flows, now: MonoTime, done: &mut Vec<ShardResult>) {
        let is_late = |lane: &Lane| lane.held.front().is_some_and(|first| first.deadline <= now);
        let busy = |_: &Flows, (_, to): LaneId| (ClientResult::NotApplied(Refusal::Busy(to.receiver())), None);
        for id in self.waiting_for_memory.clone() {
            // The requests after it may need less memory.
            if self.all.get_mut(&id).filter(|lane| is_late(lane)).is_some_and(|lane| lane.needs.take().is_some()) {
                self.end_held(flows, id, busy(flows, id), done);
            }
        }
        for id in self.long.clone() {
            if self.all.get(&id).is_some_and(|lane| lane.long.is_some() && is_late(lane)) {
                self.end_long(flows, id, busy(flows, id), done);
            }
        }
        self.expire_waiting(flows, now, done);
    }

    pub(super) fn lacks_memory(&self) -> bool {
        !self.waiting_for_memory.is_empty()
    }

    /// Shows the deadlines of the held requests that wait for memory, or for long work: at a `delayed` destination, or in
    /// their lane.
    pub(super) fn postpone(
        &mut self,
        delayed: &BTreeSet<Destination>,
        tick: Duration,
        now: MonoTime,
        postpone: &mut impl FnMut(Requester, &mut MonoTime),
    ) {
        for ((requester, to), lane) in &mut self.all {
            let is_blocked = matches!(lane.obstacle, Some(Obstacle::UnknownWrite(at)) if delayed.contains(&at.into()));
            if lane.tick(tick, now) || delayed.contains(to) || is_blocked {
                lane.held.iter_mut().for_each(|request| postpone(*requester, &mut request.deadline));
            }
        }
    }

    // ---- figures -----------------------------------------------------------------------------------------------

    pub(super) fn has(&self, requester: Requester, to: Destination) -> bool {
        self.all.contains_key(&(requester, to))
    }

    pub(super) fn holds_writes(&self) -> bool {
        self.all.values().flat_map(|lane| &lane.held).any(|request| request.write)
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }
}
