//! Sends the parts of requests to the owners of their slots, and completes each request once.
//!
//! ```text
//!   submit --> route --ShardRequest--> gateway --result--> the request, or its whole, completes
//!                ^                                 \--WrongShard--\
//!                \---- in order, when its other parts have ended <-- held
//! ```

mod held;

use super::chains::{Chains, Member};
use super::known_entries::KnownEntries;
use super::split::{self, Piece};
use super::split_request::{Kind, Round, SplitRequest};
use super::validated_read::{PIECE_OPS, ValidatedRead};
use crate::compat::script_messages::has_script_message;
use crate::effect::{ClientResult, Completion, Destination, Refusal, Requester, ShardRequest, Work};
use crate::input::{ClientRequest, ConnId, Target, Token};
use crate::memory::Account;
use crate::memory::has_spare_room;
use crate::message::ASKED_AT_ONCE;
use crate::message::NodeRequest;
use crate::slot_map::SlotMap;
use bytes::Bytes;
use crema_core::limits::SINGLE_ENTRY_OPS;
use crema_core::mutant::{Mutant, planted};
use crema_core::operation::cross_shard::CrossShard;
use crema_core::search::{OpenSearches, Rounds};
use crema_core::slots_of;
use crema_core::{Epoch, IdMap, MonoTime, OpsRef, Reply, Run, ShardId, Slot, SlotRange, encode_ops};
use held::Held;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct Dispatcher {
    map: SlotMap,
    /// Requests that were planned before this epoch may rely on other slots.
    changed_in: Epoch,
    /// Writes that were permitted before this epoch have missed that the cluster is a standby.
    standby_in: Epoch,
    /// Parts without a result. Only a request for one slot keeps the client's token.
    open: IdMap<(ConnId, Token), Part>,
    split_requests: IdMap<(ConnId, Token), SplitRequest>,
    held: BTreeMap<ConnId, Held>,
    unsent: VecDeque<Routed>,
    done: Vec<Completion>,
    last_number: u64,
    /// Whether a search has had a pin since the last [`Dispatcher::open_searches`].
    has_pins: bool,
    /// The open reads of searches that have ended at their `TIMEOUT`.
    abandoned: Vec<(ConnId, Token)>,
    /// Distinguishes its searches from those of other processes.
    process: u64,
    cluster_version: u32,
    now: MonoTime,
    chains: Chains,
    known: KnownEntries,
    /// See [`Dispatcher::take_unknown`].
    unknown: Vec<ConnId>,
    /// For [`crate::Effects::postponed`]: the deadlines that replies to parts, or moves of slots, have renewed.
    pub(crate) renewed: Vec<(ConnId, MonoTime)>,
}

/// A request, or a part of it, on its way.
#[derive(Clone, Debug)]
pub enum Routed {
    /// For the gateway.
    ToShard(ShardRequest),
    /// With [`Target::Nodes`].
    ToNodes(ClientRequest),
}

/// A request, or a part of it, with the client's token.
#[derive(Debug)]
struct Part {
    request: ClientRequest,
    /// The time that the request had when it arrived.
    patience: Duration,
    /// Orders the parts of a connection.
    number: u64,
    role: Role,
    /// The shard that has it. `None` before that, and for a cross-shard request.
    shard: Option<ShardId>,
}

#[derive(Debug)]
enum Role {
    /// It has not been split.
    Request,
    /// Its replies belong at these positions of the whole.
    Share(Vec<u32>),
    /// The operations of a transaction.
    Atomic,
    /// A step of a scan, in the shard with these slots.
    Step(SlotRange),
}

impl Dispatcher {
    /// For the process with this number.
    pub fn new(process: u64) -> Dispatcher {
        Dispatcher { process, ..Dispatcher::default() }
    }

    /// Sets the owners of the slots.
    pub fn set_map(&mut self, map: SlotMap, epoch: Epoch) {
        self.known.set_map(&map, epoch);
        if map != self.map {
            self.note_change(if self.map == SlotMap::default() { Epoch(0) } else { epoch });
            self.map = map;
        }
    }

    /// Call this after [`Dispatcher::set_map`] if shards have merged. A split may have left the same map.
    pub fn note_merge(&mut self, epoch: Epoch) {
        self.note_change(epoch);
        let reads = self.split_requests.values_mut().filter(|split_request| split_request.read.is_some());
        reads.for_each(|split_request| split_request.is_void = !planted(Mutant::MergeCountsTwice));
    }

    fn note_change(&mut self, epoch: Epoch) {
        self.changed_in = epoch;
        self.chains.forget_shards();
        for ((conn, _), part) in &mut self.open {
            part.shard = None;
            // For the case that the part comes back. Until then, the gateway keeps the old deadline.
            self.renewed.push((*conn, part.renew(self.now)));
            self.held.entry(*conn).or_default();
        }
        Vec::from_iter(self.held.keys().copied()).into_iter().for_each(|conn| self.end_drain(conn));
        self.held.values_mut().for_each(Held::note_move);
    }

    /// Takes the new deadlines of connections that wait for long work, sorted by connection.
    pub fn postpone(&mut self, postponed: &[(ConnId, crema_core::MonoTime)]) {
        if postponed.is_empty() {
            return;
        }
        for ((conn, _), split_request) in &mut self.split_requests {
            if let Ok(position) = postponed.binary_search_by_key(conn, |(conn, _)| *conn) {
                split_request.postponed = split_request.postponed.max(postponed[position].1);
            }
        }
        let held = self.held.values_mut().flat_map(|held| &mut held.parts);
        for Part { request, .. } in self.open.values_mut().chain(held) {
            if let Ok(position) = postponed.binary_search_by_key(&request.conn, |(conn, _)| *conn) {
                request.deadline = request.deadline.max(postponed[position].1);
            }
        }
    }

    /// Call this before it gets requests or results.
    #[inline]
    pub(crate) fn set_time(&mut self, now: MonoTime) {
        self.now = now;
    }

    /// Sets the version that the cluster has finalised.
    pub fn set_cluster_version(&mut self, version: u32) {
        self.cluster_version = version;
    }

    /// The table of this epoch makes the cluster a standby.
    pub(crate) fn note_standby(&mut self, epoch: Epoch) {
        self.standby_in = epoch;
    }

    /// Whether a write has no result yet.
    pub(crate) fn has_writes(&self) -> bool {
        self.open.values().chain(self.held.values().flat_map(|held| &held.parts)).any(|part| part.request.write)
    }

    /// The owners of the slots.
    pub fn map(&self) -> &SlotMap {
        &self.map
    }

    /// Takes a request. Afterwards, take [`Dispatcher::next_request`] until none is left.
    pub fn submit(&mut self, request: ClientRequest) {
        if let Target::Nodes = request.target {
            return self.unsent.push_back(Routed::ToNodes(request));
        }
        let number = self.last_number + 1;
        self.last_number += u64::from(Run::numbers_of(&request.ops));
        if let Some(follows) = request.follows.filter(|_| !self.chains.are_whole()) {
            self.chains.note_arrival(request.conn, request.token, follows);
        }
        let patience = request.deadline.since(self.now);
        let part = Part { request, patience, number, role: Role::Request, shard: None };
        if part.request.permitted_in < self.standby_in && part.request.write {
            return self.refuse(part, Refusal::Standby);
        }
        match self.held.get_mut(&part.request.conn) {
            Some(Held { parts, drains_for: Some(_), .. }) if part.request.planned_in >= self.changed_in => {
                parts.push(part)
            }
            Some(_) => self.hold(part, Vec::new()),
            None if part.request.planned_in < self.changed_in => {
                self.held.insert(part.request.conn, Held::due());
                self.hold(part, Vec::new());
            }
            None => match part.request.target {
                Target::Slot(slot) => self.send_to_slot(part, slot),
                _ => self.route(part),
            },
        }
    }

    /// The next request for the gateway, or for the nodes.
    pub fn next_request(&mut self) -> Option<Routed> {
        loop {
            let routed = self.unsent.pop_front()?;
            let id = match &routed {
                Routed::ToShard(request) if !self.chains.are_whole() => {
                    request.requester.client().zip(Some(request.token))
                }
                _ => None,
            };
            let is_refused =
                |id: &_| self.open.get(id).and_then(Part::in_chain).is_some_and(|write| self.chains.refuse(write));
            match id.filter(is_refused).and_then(|id| self.open.remove(&id)) {
                Some(part) => self.finish_refused(part, Refusal::AfterFailure),
                None => return Some(routed),
            }
        }
    }

    /// An open part has failed. Its result comes later, but no write that depends on it may leave meanwhile.
    pub(crate) fn note_drop(&mut self, (requester, token): (Requester, Token)) {
        if let Some(write) = requester.client().and_then(|conn| self.open.get(&(conn, token))?.in_chain()) {
            self.chains.note_drop(write);
        }
    }

    /// Removes the results of its parts from `completions`. They can cause further requests.
    pub fn take_results<'a>(
        &mut self,
        completions: &mut Vec<Completion>,
        account: impl Fn(ConnId) -> Option<&'a Arc<Account>>,
    ) {
        // Most results are complete. They stay where they are.
        let mut parts = Vec::new();
        let mut close = |done: &Completion| {
            let part = self.open.remove(&(done.conn, done.token))?;
            if let Some(held) = self.held.get_mut(&done.conn).filter(|_| is_progress(&done.result)) {
                held.note_reply(part.number);
            }
            if done.result.breaks_chain() {
                part.in_chain().into_iter().for_each(|write| self.chains.note_drop(write));
                if *last_of(&done.result) == ClientResult::Unknown
                    && CrossShard::uses_cross_shard_session(&part.request.ops)
                {
                    self.unknown.push(done.conn);
                }
            }
            Some(part)
        };
        let needs_more = |done: &mut Completion| match close(done) {
            Some(part) if part.is_ended_by(&done.result) => false,
            part => {
                parts.push(part);
                true
            }
        };
        let others: Vec<_> = completions.extract_if(.., needs_more).collect();
        move_all(completions, &mut self.done);
        for (done, part) in others.into_iter().zip(parts) {
            match part {
                Some(part) => self.take_result(part, done, &account),
                // Its connection has closed since.
                None if done.token.is_of_part() => {}
                None => completions.push(done),
            }
        }
        if !self.held.is_empty() {
            self.release_held();
        }
    }

    /// Takes the work of an open part, and returns it with the client's token.
    pub(crate) fn work_of_request(&self, conn: ConnId, work: Work) -> Option<Work> {
        self.open.get(&(conn, work.token)).map(|part| Work { token: part.request.token, ..work })
    }

    /// The connections whose cross-shard requests have ended with an unknown outcome.
    pub(crate) fn take_unknown(&mut self) -> Vec<ConnId> {
        std::mem::take(&mut self.unknown)
    }

    /// Appends the finished requests.
    pub fn take_done(&mut self, completions: &mut Vec<Completion>) {
        move_all(&mut self.done, completions);
    }

    /// Lets held parts try again, and refuses those whose deadline has passed.
    pub fn tick(&mut self, now: MonoTime) {
        if has_spare_room(self.open.len(), self.open.capacity()) {
            self.open.shrink_to(2 * self.open.len());
        }
        self.tick_held(now);
    }

    /// Ends the searches whose `TIMEOUT` is over. Returns the open reads of all such searches, which need no result.
    pub(crate) fn end_overdue_searches(&mut self, now: MonoTime) -> &[(ConnId, Token)] {
        let mut ended = BTreeSet::new();
        self.split_requests.retain(|&(conn, token), split_request| {
            let Kind::IndexSearch(rounds) = &split_request.kind else { return true };
            let Some(error) = rounds.overdue(now) else { return true };
            ended.insert((conn, token));
            self.done.push(Completion { conn, token, result: ClientResult::Reply(error), reservation: None });
            false
        });
        if !ended.is_empty() {
            self.held.values_mut().for_each(|held| held.parts.retain(|part| !ended.contains(&part.id())));
            let reads = self.open.iter().filter(|(_, part)| !part.request.write && ended.contains(&part.id()));
            self.abandoned.extend(reads.map(|(id, _)| *id));
            self.abandoned.sort_unstable();
        }
        self.abandoned.retain(|id| self.open.contains_key(id));
        &self.abandoned
    }

    /// For the leaders with pins. `None` unless an open search has asked for one, or one has since the last call.
    pub(crate) fn open_searches(&mut self) -> Option<OpenSearches> {
        std::mem::take(&mut self.has_pins).then_some(())?;
        let status = |split_request: &SplitRequest| {
            if let Kind::IndexSearch(rounds) = &split_request.kind { Some(rounds.status()) } else { None }
        };
        let mut open = Vec::from_iter(self.split_requests.values().filter_map(status));
        open.sort_unstable();
        self.has_pins = open.iter().any(|(_, has_pin)| *has_pin);
        let listed_until = open.get(ASKED_AT_ONCE).map_or(self.last_number, |(number, _)| number - 1);
        let numbers = open.into_iter().take(ASKED_AT_ONCE).map(|(number, _)| number).collect();
        Some(OpenSearches { process: self.process, listed_until, numbers })
    }

    /// Forgets the requests of the connection.
    pub fn connection_closed(&mut self, conn: ConnId) {
        self.open.retain(|(of, _), _| *of != conn);
        self.split_requests.retain(|(of, _), _| *of != conn);
        self.held.remove(&conn);
        self.chains.forget(conn);
    }

    fn route(&mut self, part: Part) {
        let Part { request: ClientRequest { target, write, ops, .. }, role, .. } = &part;
        let is_spread = matches!(target, Target::Ranges(_) | Target::Scan(_) | Target::ValidatedRead);
        let read = (is_spread && !write && matches!(role, Role::Request)).then(|| (target.clone(), ops.clone()));
        let id = part.id();
        self.send_parts(part);
        if let Some((read, split_request)) = read.and_then(|read| Some((read, self.split_requests.get_mut(&id)?))) {
            split_request.read = Some(read);
        }
    }

    fn send_parts(&mut self, mut part: Part) {
        match std::mem::replace(&mut part.request.target, Target::Keys) {
            Target::Slot(slot) => self.send_to_slot(part, slot),
            Target::Keys => match split::by_keys(&self.map, &part.request.ops, self.most_ops(&part)) {
                Ok(pieces) => self.send_pieces(part, pieces),
                Err(refusal) => self.refuse(part, refusal),
            },
            Target::Ranges(ranges) => {
                let piece = |((range, shard), position)| {
                    let (target, ops) = (Target::Ranges([range].into()), part.request.ops.clone());
                    Piece { to: Destination::Shard(shard), target, ops, positions: vec![position] }
                };
                let pieces = split::by_ranges(&self.map, &ranges).into_iter().zip(0..).map(piece).collect();
                self.send_pieces(part, pieces);
            }
            Target::Scan(scan) => {
                let shards = split::by_ranges(&self.map, &scan.1);
                let (walk, cursors) = scan.0.begin(shards.into_iter().map(|(range, _)| range));
                self.begin(&part, SplitRequest::new(Kind::Scan(Box::new(walk)), 0));
                cursors.into_iter().for_each(|cursor| self.send_step(&part, cursor));
                self.close(&part);
            }
            Target::Transaction(slot, messages) => {
                let count =
                    slot.and(OpsRef::trusted(CrossShard::inner(&part.request.ops)).ok()).map_or(0, |ops| ops.len());
                let mut split_request =
                    SplitRequest::new(Kind::Transaction, if messages.is_empty() { 0 } else { count + messages.len() });
                // A subscriber may leave as soon as it has the message, so the count does not wait for the commit.
                let is_count = |(request, _): &(Bytes, _)| {
                    matches!(NodeRequest::decode(request), Ok(NodeRequest::CountReceivers { .. }))
                };
                let counts: Vec<_>;
                split_request.has_messages = !messages.is_empty();
                (counts, split_request.messages) =
                    messages.into_iter().zip((count as u32..).map(Some)).partition(is_count);
                self.begin(&part, split_request);
                self.send_messages(&part, counts);
                match slot {
                    Some(slot) => self.send_to_slot(Part { role: Role::Atomic, ..part }, slot),
                    None => self.close(&part),
                }
            }
            Target::ValidatedRead => {
                let validated_read = ValidatedRead::new(part.request.ops.clone(), self.cluster_version);
                self.begin(&part, SplitRequest::new(Kind::ValidatedRead(Box::new(validated_read)), 0));
                self.close(&part);
            }
            Target::IndexSearch => {
                let shards = Rounds::call(&part.request.ops).map_or(0, |call| self.map.within(slots_of(call.db)).len());
                let rounds = Rounds::new(
                    part.request.ops.clone(),
                    (self.process, part.number),
                    shards,
                    self.cluster_version,
                    self.now,
                );
                self.begin(&part, SplitRequest::new(Kind::IndexSearch(Box::new(rounds)), 0));
                self.close(&part);
            }
            Target::Nodes => {
                part.request.target = Target::Nodes;
                self.send_to_nodes(part);
            }
        }
    }

    /// Of each piece of the part.
    fn most_ops(&self, part: &Part) -> usize {
        match self.split_requests.get(&part.id()) {
            Some(SplitRequest { kind: Kind::ValidatedRead(_), .. }) => PIECE_OPS,
            _ => SINGLE_ENTRY_OPS,
        }
    }

    /// The part counts as open, until [`Dispatcher::close`].
    fn begin(&mut self, part: &Part, mut split_request: SplitRequest) {
        (split_request.open, split_request.postponed, split_request.patience) =
            (1, part.request.deadline, part.request.deadline.since(self.now));
        self.split_requests.insert(part.id(), split_request);
    }

    #[inline(always)]
    fn send_to_slot(&mut self, mut part: Part, slot: Slot) {
        let Some((range, shard)) = self.map.owner(slot) else { return self.refuse(part, Refusal::NotReady) };
        part.request.target = Target::Slot(slot);
        if let Role::Step(slots) = &mut part.role {
            *slots = range;
        }
        let to = if CrossShard::uses_cross_shard_session(&part.request.ops) {
            Destination::CrossShard
        } else {
            shard.into()
        };
        self.send(part, to);
    }

    #[inline(always)]
    fn send(&mut self, part: Part, to: Destination) {
        let (token, rank) = (self.token_for(&part), part.in_chain().and_then(|write| NonZeroU64::new(write.rank)));
        let room = match &part.role {
            // The room of a run is for each command, which has a version and a value here.
            Role::Share(positions)
                if self.split_requests.get(&part.id()).is_some_and(SplitRequest::is_validated_run) =>
            {
                part.request.room * positions.len().div_ceil(2) as u32
            }
            _ => part.request.room,
        };
        self.unsent.push_back(Routed::ToShard(ShardRequest {
            rank,
            room,
            ..ShardRequest::of_client(&part.request, to, token)
        }));
        self.open.insert((part.request.conn, token), Part { shard: to.shard(), ..part });
    }

    fn send_to_nodes(&mut self, part: Part) {
        let token = self.token_for(&part);
        self.unsent.push_back(Routed::ToNodes(ClientRequest { token, ..part.request.clone() }));
        self.open.insert((part.request.conn, token), part);
    }

    #[inline(always)]
    fn token_for(&mut self, part: &Part) -> Token {
        match part.role {
            Role::Request => part.request.token,
            _ => {
                self.last_number += 1;
                Token(Token::OF_HOST | self.last_number)
            }
        }
    }

    /// Replaces the part by its pieces.
    fn send_pieces(&mut self, part: Part, pieces: Vec<Piece>) {
        let count: usize = pieces.iter().map(|piece| piece.positions.len()).sum();
        if let Role::Request = part.role {
            self.begin(&part, SplitRequest::new(Kind::Each, count));
        }
        let Some(split_request) = self.split_requests.get_mut(&part.id()) else { return };
        split_request.open += pieces.len();
        let mut before = None;
        if let Role::Share(positions) = &part.role {
            // The slots of a range can have more owners than before.
            let further = (split_request.replies.len() as u32..).take(count.saturating_sub(positions.len()));
            split_request.replies.extend(further.clone().map(|_| Reply::Nil));
            before = Some(positions.iter().copied().chain(further).collect::<Vec<u32>>());
        }
        for Piece { to, target, ops, mut positions } in pieces {
            before.iter().for_each(|before| positions.iter_mut().for_each(|at| *at = before[*at as usize]));
            self.send(part.next(target, ops, Role::Share(positions)), to);
        }
        self.close(&part);
    }

    fn send_step(&mut self, part: &Part, cursor: u64) {
        let Some(SplitRequest { kind: Kind::Scan(walk), open, .. }) = self.split_requests.get_mut(&part.id()) else {
            return;
        };
        let op = walk.step(cursor);
        let (slot, ops) = (op.slot().unwrap_or_default(), encode_ops(&[op]));
        *open += 1;
        let step = part.next(Target::Slot(slot), ops.clone().unwrap_or_default(), Role::Step(SlotRange::default()));
        if ops.is_ok() { self.send_to_slot(step, slot) } else { self.refuse(step, Refusal::TooLarge) }
    }

    fn refuse(&mut self, part: Part, refusal: Refusal) {
        if let Some(write) = part.in_chain() {
            self.chains.note_drop(Member { shard: None, ..write });
        }
        self.finish_refused(part, refusal);
    }

    fn finish_refused(&mut self, part: Part, refusal: Refusal) {
        let refused = Completion::of(&part.request, ClientResult::NotApplied(refusal));
        self.finish_part(part, refused);
    }

    fn take_result<'a>(
        &mut self,
        part: Part,
        mut done: Completion,
        account: impl Fn(ConnId) -> Option<&'a Arc<Account>>,
    ) {
        match (&part.role, &done.result) {
            (_, ClientResult::NotApplied(Refusal::WrongShard)) => return self.take_back(part, Vec::new()),
            (_, ClientResult::Mixed(results)) if has_moved(&done.result) && done.result.breaks_chain() => {
                let refused = ClientResult::NotApplied(Refusal::AfterFailure);
                done.result = ClientResult::Mixed(
                    results.iter().map(|one| if has_moved(one) { &refused } else { one }).cloned().collect(),
                );
            }
            (_, ClientResult::Mixed(results)) if has_moved(&done.result) => {
                let reply = |result: &ClientResult| {
                    if let ClientResult::Reply(reply) = result { Some(reply.clone()) } else { None }
                };
                return self.take_back(part, results.iter().map_while(reply).collect());
            }
            // The client has counted the room of one step, but a scan keeps the replies of many.
            (Role::Step(_), ClientResult::Reply(reply)) => {
                done.reservation = account(done.conn).map(|account| account.count(reply.size() as u64));
                if let Some(account) = account(done.conn)
                    && let Some(SplitRequest { kind: Kind::Scan(walk), .. }) = self.split_requests.get_mut(&part.id())
                {
                    // Short keys need three times as much when the connection unpacks them.
                    walk.set_reply_limit(account.ledger().max_reply_bytes() as usize / 3);
                }
            }
            _ => {}
        }
        self.finish_part(part, done);
    }

    fn finish_part(&mut self, mut part: Part, done: Completion) {
        if let Some(split_request) = self.split_requests.get_mut(&part.id()) {
            let renewed = self.now.after(split_request.patience);
            // Most requests end sooner, and their connections need to hear nothing.
            if is_progress(&done.result) && renewed.since(split_request.postponed) >= split_request.patience / 8 {
                split_request.postponed = renewed;
                self.renewed.push((done.conn, renewed));
            }
            part.request.deadline = part.request.deadline.max(split_request.postponed);
        }
        let ClientRequest { write, ref ops, .. } = part.request;
        if let Role::Request = part.role {
            if !matches!(done.result, ClientResult::Reply(_)) {
                return self.done.push(done);
            }
            self.begin(&part, SplitRequest::new(Kind::Script, 1));
        }
        let Some(split_request) = self.split_requests.get_mut(&part.id()) else { return };
        split_request.hold(done.reservation);
        match (&part.role, done.result) {
            (Role::Request | Role::Atomic, result) => split_request.take_atomic(CrossShard::inner(ops), result),
            (Role::Share(positions), result) => split_request.take(positions, write, result),
            (Role::Step(slots), ClientResult::Reply(Reply::Scan { next, keys })) => {
                if let Kind::Scan(walk) = &mut split_request.kind
                    && let Some(cursor) = walk.take(*slots, next, keys)
                {
                    self.send_step(&part, cursor);
                }
            }
            (Role::Step(_), failure) => split_request.end(failure),
        }
        self.close(&part);
    }

    /// One part less is open. After the last one, publishes the messages, and then completes the request.
    fn close(&mut self, part: &Part) {
        let (conn, token) = part.id();
        let Some(split_request) = self.split_requests.get_mut(&(conn, token)) else { return };
        split_request.open -= 1;
        if split_request.open > 0 {
            return;
        }
        if let Some((target, ops)) = split_request.read.take_if(|_| split_request.is_void) {
            self.split_requests.remove(&(conn, token));
            let held = self.held.entry(conn).or_insert(Held::due());
            return held.parts.push(part.next(target, ops, Role::Request));
        }
        if let Some(round) = split_request.next_round(&mut self.known, self.now) {
            let (target, ops, role) = match round {
                Round::Ask(target, ops, replies) => (target, ops, Role::Share((0..replies).collect())),
                Round::Transaction(ops) => (Target::Slot(Slot::FIRST), ops, Role::Atomic),
                Round::Run(ops) => (Target::Slot(Slot::FIRST), ops, Role::Request),
            };
            split_request.open = 1;
            self.has_pins |= matches!((&split_request.kind, &role), (Kind::IndexSearch(_), Role::Atomic));
            if let Role::Request = role {
                self.split_requests.remove(&(conn, token));
            }
            let mut next = part.next(target, ops, role);
            next.request.write = !matches!(next.role, Role::Share(_));
            return self.route(next);
        }
        let messages = std::mem::take(&mut split_request.messages);
        if messages.is_empty()
            && let Some((result, reservation)) = self.split_requests.remove(&(conn, token)).map(SplitRequest::finish)
        {
            self.done.push(Completion { conn, token, result, reservation });
        }
        self.send_messages(part, messages);
    }

    /// Only those with a position have a reply.
    fn send_messages(&mut self, part: &Part, messages: Vec<(Bytes, Option<u32>)>) {
        self.split_requests.entry(part.id()).and_modify(|split_request| split_request.open += messages.len());
        for (message, position) in messages {
            let mut part = part.next(Target::Nodes, message, Role::Share(position.into_iter().collect()));
            part.request.write = false;
            self.send_to_nodes(part);
        }
    }
}

/// Whether a shard has executed the part.
fn is_progress(result: &ClientResult) -> bool {
    matches!(result, ClientResult::Reply(reply) if !reply.is_drop())
}

/// Whether a part must be routed again, or the rest of a run.
#[inline]
fn has_moved(result: &ClientResult) -> bool {
    matches!(last_of(result), ClientResult::NotApplied(Refusal::WrongShard))
}

/// That of the last command of a run.
#[inline]
fn last_of(result: &ClientResult) -> &ClientResult {
    if let ClientResult::Mixed(results) = result { results.last().unwrap_or(result) } else { result }
}

fn move_all(from: &mut Vec<Completion>, to: &mut Vec<Completion>) {
    if to.is_empty() && !from.is_empty() { std::mem::swap(from, to) } else { to.append(from) }
}

impl Part {
    /// Whether this is the result of the client's request.
    #[inline]
    fn is_ended_by(&self, result: &ClientResult) -> bool {
        match (&self.role, result) {
            (Role::Request, ClientResult::Reply(Reply::Encoded(reply))) if has_script_message(reply) => {
                !OpsRef::trusted(CrossShard::inner(&self.request.ops)).is_ok_and(|ops| ops.has_script())
            }
            (Role::Request, result) => !has_moved(result),
            _ => false,
        }
    }

    /// `None` unless it is a write that depends on earlier ones.
    #[inline]
    fn in_chain(&self) -> Option<Member> {
        let ClientRequest { conn, token, write, follows, .. } = self.request;
        Some(Member { conn, token, rank: self.number, follows: follows.filter(|_| write)?, shard: self.shard })
    }

    /// Lets its time begin again, and returns its deadline.
    fn renew(&mut self, now: MonoTime) -> MonoTime {
        self.request.deadline = self.request.deadline.max(now.after(self.patience));
        self.request.deadline
    }

    /// Of its request.
    fn id(&self) -> (ConnId, Token) {
        (self.request.conn, self.request.token)
    }

    /// Another part of the same request.
    fn next(&self, target: Target, ops: Bytes, role: Role) -> Part {
        Part { request: ClientRequest { target, ops, ..self.request }, role, shard: None, ..*self }
    }
}
