//! The requests of this node's clients, from their arrival to their answer. See `docs/design/requests.md`.
//!
//! ```text
//!   submit --> Dispatcher --> each part --refused-------------------------> completion --> Dispatcher
//!                                       --blocking command--> Waits ------> Gateway --> leader --> take_answer
//!                                       --relaxed read------> own replica, or Gateway if the replica cannot answer
//!                                       --any other-----------------------> Gateway
//! ```

mod blocking;
mod changes;
mod channels;
mod coordinators;
pub(crate) mod copies;
pub(crate) mod gateway;
pub(crate) mod kept_replies;
mod messages;
mod partners;
mod relaxed;
pub mod request;
mod routes;
pub(crate) mod upload_reports;

use crate::context::Context;
use crate::effect::{ClientResult, Completion, Destination, Refusal, Requester, ShardRequest, ShardResult};
use crate::input::{ClientRequest, ConnId, ReadLevel, Target, Token, WaitSignal};
use crate::links::link::Room;
use crate::memory::Account;
use crate::message::{Answer, NodeRequest, Request, RequestBody};
use crate::slot_map::SlotMap;
use crema_core::limits::{SINGLE_ENTRY_OPS, SINGLE_ENTRY_VALUE_BYTES};
use crema_core::log::large::is_single_entry;
use crema_core::operation::blocking::Block;
use crema_core::operation::cross_shard::CrossShard;
use crema_core::operation::large::Uploaded;
use crema_core::shard_state::author::Author;
use crema_core::version::{LARGE_VERSION, WRITE_AGE_VERSION};
use crema_core::{LogIndex, NodeId, Now, OpError, OpsRef, Outcome, Reply, ShardId, Term};

use blocking::{At, CrossShardWaits, Waits};
use gateway::Gateway;
use kept_replies::KeptReplies;
pub(crate) use messages::Messages;
use messages::NodeMessage;
use relaxed::{Due, RelaxedReads};
use request::{Dispatcher, Routed};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// After this time without an answer, a bounded read asks the leader.
const INDEX_TIMEOUT: Duration = Duration::from_millis(500);
/// Marks the ids of such rounds, next to those of [`gateway`].
const KIND_INDEX: u64 = 3 << 62;
/// The request id of all steps of cross-shard transactions. Their answers name their transactions.
pub(crate) const STEP_ID: u64 = KIND_INDEX | 1 << 61;

/// All open requests of this node's clients.
pub(crate) struct Clients {
    dispatcher: Dispatcher,
    gateway: Gateway,
    kept_replies: KeptReplies,
    waits: Waits,
    cross_shard_waits: CrossShardWaits,
    followers: RelaxedReads,
    next_round: u64,
    coordinators: coordinators::CoordinatorChoice,
    /// For requests, on the link to each peer.
    rooms: BTreeMap<NodeId, Room>,
    messages: Messages,
    messages_first: bool,
    /// Where to go on with the groups whose leaders are unknown.
    next_asked: usize,
}

impl Clients {
    pub(crate) fn new(cx: &Context) -> Clients {
        Clients {
            dispatcher: Dispatcher::new(cx.config.process().tracker()),
            gateway: Gateway::default(),
            kept_replies: KeptReplies::default(),
            waits: Waits::new(cx.config.process().tracker()),
            cross_shard_waits: CrossShardWaits::default(),
            followers: RelaxedReads::default(),
            next_round: 0,
            coordinators: Default::default(),
            rooms: BTreeMap::new(),
            messages: Messages::default(),
            messages_first: false,
            next_asked: 0,
        }
    }

    // ---- connections -------------------------------------------------------------------------------------------

    pub(crate) fn connection_opened(&mut self, conn: ConnId, account: Arc<Account>) {
        self.gateway.connection_opened(conn, account);
    }

    pub(crate) fn connection_closed(&mut self, cx: &mut Context, now: Now, conn: ConnId) {
        self.dispatcher.connection_closed(conn);
        self.gateway.connection_closed(conn);
        self.waits.connection_closed(conn, now.mono);
        self.with_cross_shard_waits(cx, now, |waits, at| waits.connection_closed(conn, at));
        self.send_for_waits(cx);
        self.messages.connection_closed(cx, conn);
        self.followers.connection_closed(conn);
        cx.links.each_link().for_each(|link| link.replace_writes(|shard, id| self.gateway.replacement(shard, id)));
    }

    /// Takes a signal for a blocking command.
    pub(crate) fn signal(&mut self, cx: &mut Context, now: Now, (conn, token): (ConnId, Token), signal: WaitSignal) {
        let caller = (Requester::Client(conn), token);
        self.waits.signal(caller, signal, now.mono);
        self.with_cross_shard_waits(cx, now, |waits, at| waits.signal(caller, signal, at));
        self.send_for_waits(cx);
        self.messages.copies.signal(&mut cx.out, (conn, token), signal);
    }

    // ---- requests ----------------------------------------------------------------------------------------------

    pub(crate) fn submit(&mut self, cx: &mut Context, now: Now, request: ClientRequest) {
        // The agent starts before the node has joined.
        let is_agent =
            || matches!(request.target, Target::Nodes) && NodeRequest::decode(&request.ops) == Ok(NodeRequest::Attend);
        if cx.state.is_none() && !is_agent() {
            let result = ClientResult::NotApplied(Refusal::NotReady);
            return cx.out.completions.push(Completion::of(&request, result));
        }
        self.note_time(cx, now);
        self.dispatcher.submit(request);
        self.send_parts(cx, now);
    }

    #[inline]
    fn note_time(&mut self, cx: &Context, now: Now) {
        self.gateway.set_time(now.mono, cx.has_version(WRITE_AGE_VERSION).then_some(now.wall));
        self.dispatcher.set_time(now.mono);
    }

    /// Returns whether there were any.
    fn send_parts(&mut self, cx: &mut Context, now: Now) -> bool {
        let mut any = false;
        while let Some(write) = self.gateway.next_dropped() {
            self.dispatcher.note_drop(write);
        }
        while let Some(part) = self.dispatcher.next_request() {
            match part {
                Routed::ToShard(request) => self.submit_to_shard(cx, now, request),
                Routed::ToNodes(request) => self.messages.take(cx, &self.gateway, now, NodeMessage::OfClient(request)),
            }
            any = true;
        }
        any
    }

    /// See [`Dispatcher::open_searches`].
    pub(super) fn open_searches(&mut self) -> Option<crema_core::search::OpenSearches> {
        self.dispatcher.open_searches()
    }

    /// Passes results up to the waits and the dispatcher. Returns whether they have caused new requests.
    pub(super) fn take_results(&mut self, cx: &mut Context, now: Now) -> bool {
        let mut any = self.kept_replies.pass_on(&cx.replicas, &mut self.gateway, now.mono, &mut cx.out.host.results);
        loop {
            self.waits.take_results(now.mono, &mut cx.out);
            self.with_cross_shard_waits(cx, now, CrossShardWaits::take_results);
            any |= self.send_for_waits(cx);
            if self.waits.take_unknown_change() | self.cross_shard_waits.take_unknown_change() {
                self.gateway
                    .set_unknown_waiters(self.waits.unknown_slots().chain(self.cross_shard_waits.unknown_slots()));
            }
            self.gateway.gather(&mut cx.out.host.results);
            let of_clients = cx.out.host.results.extract_if(.., |result| result.requester.client().is_some());
            cx.out.completions.extend(of_clients.filter_map(ShardResult::into_completion));
            self.dispatcher.take_results(&mut cx.out.completions, |conn| self.gateway.account(conn));
            for conn in self.dispatcher.take_unknown() {
                self.coordinators.keep(Requester::Client(conn), now.mono);
            }
            if !self.send_parts(cx, now) {
                return any;
            }
            any = true;
        }
    }

    /// Takes a request that needs no dispatcher. Its result goes to [`crate::effect::HostWork::results`].
    pub(crate) fn submit_to_shard(&mut self, cx: &mut Context, now: Now, mut request: ShardRequest) {
        if request.to == Destination::CrossShard {
            let chosen = self.coordinators.choose((cx, self.dispatcher.map(), &self.gateway), &request, now);
            request.to = Destination::Coordinator(chosen.coordinator);
            request.requester.client().filter(|_| chosen.must_drain).inspect(|conn| self.dispatcher.drain(*conn));
        }
        let refusal = match request.to.receiver() {
            _ if request.ops.len() > SINGLE_ENTRY_OPS && !cx.allows_large() && needs_large(&request.ops) => {
                Some(Refusal::TooLarge)
            }
            shard if request.deadline <= now.mono => Some(Refusal::Busy(shard)),
            shard if request.write && cx.busy_shards.contains(shard, now.mono) => Some(Refusal::LongScript(shard)),
            shard if request.write || request.level == ReadLevel::Linearizable => cx.refusal(shard, now),
            _ => None,
        };
        // Only the log can take a request in chunks.
        request.write |= Uploaded::is_needed(&request.ops, false);
        match refusal {
            Some(refusal) => {
                self.dispatcher.note_drop(request.id());
                cx.out.host.results.push(ShardResult::new(request.id(), ClientResult::NotApplied(refusal)));
            }
            None => match request.level {
                _ if request.write && cx.lacks_disk_for(request.to.receiver(), &request.ops, self.dispatcher.map()) => {
                    let error = ClientResult::Reply(Reply::Error(OpError::DiskFull));
                    cx.out.host.results.push(ShardResult::new(request.id(), error));
                }
                _ if request.write => self.submit_write(cx, request, now),
                ReadLevel::Linearizable => self.gateway.submit(request, &mut cx.out.host.results),
                level => self.submit_relaxed(cx, request, level, now),
            },
        }
    }

    fn submit_write(&mut self, cx: &mut Context, request: ShardRequest, now: Now) {
        match (Block::of_request(CrossShard::inner(&request.ops)), request.to) {
            (None, _) => return self.gateway.submit(request, &mut cx.out.host.results),
            (Some(block), Destination::CrossShard | Destination::Coordinator(_)) => {
                self.with_cross_shard_waits(cx, now, |waits, at| waits.begin(&request, block, at));
            }
            (Some(block), Destination::Shard(shard)) => {
                let is_dependent = request.rank.is_some() && self.gateway.has_lane(request.requester, request.to);
                self.waits.begin(&request, (shard, is_dependent), block, now.mono, &mut cx.out);
            }
        }
        self.send_for_waits(cx);
    }

    /// Call [`Self::send_for_waits`] afterwards.
    fn with_cross_shard_waits(
        &mut self,
        cx: &mut Context,
        now: Now,
        act: impl FnOnce(&mut CrossShardWaits, &mut At<'_>),
    ) {
        let (waits, map, out) = (&mut self.waits, self.dispatcher.map(), &mut cx.out);
        let has_ranks =
            cx.state.as_ref().is_some_and(|state| state.cluster_version >= crema_core::version::RANK_VERSION);
        act(&mut self.cross_shard_waits, &mut At { now: now.mono, waits, map, out, has_ranks });
    }

    /// Call this at once, so that later commands of clients follow these requests. Returns whether there were any.
    fn send_for_waits(&mut self, cx: &mut Context) -> bool {
        let mut any = false;
        for request in self.cross_shard_waits.take_requests().chain(self.waits.take_requests()) {
            self.gateway.submit(request, &mut cx.out.host.results);
            any = true;
        }
        any
    }

    fn submit_relaxed(&mut self, cx: &mut Context, request: ShardRequest, level: ReadLevel, now: Now) {
        let (mut due, shard) = (Due::default(), request.to.receiver());
        let follows = cx.replicas.get(shard).is_some_and(|r| !r.cannot_serve() && !r.leadership().leads);
        match level {
            ReadLevel::Local => due.answer.push(request),
            ReadLevel::Bounded(max_age) if follows => {
                self.followers.submit(shard, request, max_age, now.mono, &mut due)
            }
            _ => due.linearizable.push(request),
        }
        self.settle_relaxed(cx, due);
    }

    fn settle_relaxed(&mut self, cx: &mut Context, due: Due) {
        let Due { answer, mut linearizable } = due;
        for request in answer {
            let shard = request.to.receiver();
            let splits = self.gateway.splits(shard);
            match cx
                .replicas
                .get(shard)
                .filter(|r| !r.group().state().is_outdated(splits) && !r.group().state().lacks_merge(splits))
                .and_then(|r| r.observe(&request.ops))
            {
                Some(reply) => cx.out.host.results.push(ShardResult::new(request.id(), gateway::result_of(reply))),
                None => linearizable.push(request),
            }
        }
        for request in linearizable {
            self.gateway.submit(request, &mut cx.out.host.results);
        }
    }

    /// Starts rounds for bounded reads, and answers reads whose index is applied.
    fn relaxed_reads(&mut self, cx: &mut Context, now: Now) {
        let mut due = Due::default();
        for shard in self.followers.confirmed() {
            let Some(replica) = cx.replicas.get(shard) else { continue };
            if let Some(issued) = self.followers.applied(shard, replica.applied(), now.mono, &mut due)
                && let Some(published) = replica.group().published()
            {
                published.set_fresh(issued);
            }
        }
        for shard in self.followers.wanting() {
            self.next_round += 1;
            let mark = KIND_INDEX | self.next_round;
            self.followers.began(shard, mark, now.mono);
            match cx.leaders.claim(shard).leader {
                Some(leader) => {
                    cx.requests.push((leader, Request { shard, id: mark, body: RequestBody::ReadIndex, splits: 0 }))
                }
                None => self.followers.answered(shard, mark, None, &mut due),
            }
        }
        self.settle_relaxed(cx, due);
    }

    /// Gives up the rounds for bounded reads that are older than `timeout`.
    fn expire_rounds(&mut self, cx: &mut Context, now: Now, timeout: Duration) {
        let mut due = Due::default();
        self.followers.expire(now.mono, timeout, &mut due);
        self.settle_relaxed(cx, due);
    }

    // ---- a poll ------------------------------------------------------------------------------------------------

    /// Once at the start of each poll.
    pub(crate) fn begin_poll(&mut self, cx: &mut Context, now: Now) {
        self.note_time(cx, now);
        self.messages_first = !self.messages_first;
        self.messages.take_delayed(cx, &self.gateway, now);
        self.messages.copies.advance(cx, now);
    }

    /// Adds the requests that may leave now to those of the context.
    pub(crate) fn collect_requests(&mut self, cx: &mut Context, now: Now) {
        self.relaxed_reads(cx, now);
        let client_of = |shard, author| match author {
            Author::Write { coordinator, session, seq } => {
                self.gateway.client_of(coordinator.unwrap_or(shard), session, seq)
            }
            Author::Waiter(id) => self.waits.client_of(id).or_else(|| self.cross_shard_waits.client_of(id)),
        };
        for request in self.messages.feed(cx, &client_of, self.dispatcher.map(), now) {
            self.gateway.submit(request, &mut cx.out.host.results);
        }
        for (node, requests, answers) in cx.links.rooms() {
            self.rooms.insert(node, requests);
            cx.replicas.set_answer_room(node, answers);
        }
        // Either can use all room, so they take turns at being the first.
        if self.messages_first {
            self.messages.collect_requests(cx, &self.gateway, &mut self.rooms, now);
        }
        self.gateway.poll(now.mono, &mut self.rooms, &mut cx.requests, &mut cx.out.host.results);
        if !self.messages_first {
            self.messages.collect_requests(cx, &self.gateway, &mut self.rooms, now);
        }
    }

    /// Passes results on. Returns whether they have caused new work.
    pub(crate) fn advance(&mut self, cx: &mut Context, now: Now) -> bool {
        self.messages.advance_changes(cx, now) | self.take_results(cx, now)
    }

    /// Whether results or messages wait for the next [`Clients::collect_requests`].
    pub(crate) fn has_more_to_send(&self, cx: &Context) -> bool {
        self.messages.has_feed_results(cx) || !cx.out.host.messages.is_empty()
    }

    /// Once at the end of each poll.
    pub(crate) fn end_poll(&mut self, cx: &mut Context, now: Now) {
        self.dispatcher.take_done(&mut cx.out.completions);
        // The shell publishes the view before it passes on the results of this poll.
        cx.view_stale |= self.gateway.take_view_change();
        self.coordinators.end_poll(&self.gateway, now.mono);
    }

    /// Takes the answer of a shard. Returns what a refusal says about the leader.
    pub(crate) fn take_answer(
        &mut self,
        cx: &mut Context,
        now: Now,
        shard: ShardId,
        id: u64,
        answer: Answer,
    ) -> Option<(Option<NodeId>, Term)> {
        if let Answer::Kept(bytes) = answer {
            self.kept_replies.wait_for(shard, id, bytes, now.mono);
            return None;
        }
        if let Answer::Worked { micros, stops_writes } = answer {
            let work = self.gateway.work_of(shard, id, Duration::from_micros(micros), stops_writes);
            cx.out
                .worked
                .extend(work.and_then(|(conn, work)| Some((conn, self.dispatcher.work_of_request(conn, work)?))));
            return None;
        }
        if id & KIND_INDEX != KIND_INDEX {
            return self.gateway.answer(shard, id, answer, now.mono, &mut cx.out.host.results);
        }
        match id & copies::KIND_COPIES == copies::KIND_COPIES {
            true => self.messages.copies.take_answer(cx, shard, id, &answer, now),
            false => self.take_index(cx, shard, id, &answer),
        }
        if let Answer::NotLeader { leader, term } = answer { Some((leader, term)) } else { None }
    }

    /// Takes the answer to a round.
    fn take_index(&mut self, cx: &mut Context, shard: ShardId, mark: u64, answer: &Answer) {
        let mut due = Due::default();
        let index = match answer {
            Answer::Outcome(Outcome::Reply(Reply::Int(index))) => Some(LogIndex(*index as u64)),
            _ => None,
        };
        self.followers.answered(shard, mark, index, &mut due);
        self.settle_relaxed(cx, due);
    }

    /// Takes a request for this node, such as PUBLISH, of another node's client.
    pub(crate) fn take_node_request(
        &mut self,
        cx: &mut Context,
        now: Now,
        ticket: crate::message::Ticket,
        request: bytes::Bytes,
    ) {
        self.messages.take(cx, &self.gateway, now, NodeMessage::OfNode(ticket, request));
    }

    pub(crate) fn messages(&mut self) -> &mut Messages {
        &mut self.messages
    }

    // ---- time --------------------------------------------------------------------------------------------------

    /// Moves deadlines: for progress, and because these shards wait for long work. Call this before [`Clients::tick`].
    pub(crate) fn postpone(&mut self, cx: &mut Context, shards: &std::collections::BTreeSet<ShardId>, now: Now) {
        self.note_time(cx, now);
        let earlier = cx.out.postponed.len();
        self.gateway.postpone(shards, cx.config.timing.tick, now.mono, &mut cx.out.postponed);
        self.dispatcher.postpone(&cx.out.postponed[earlier..]);
        cx.out.postponed.append(&mut self.dispatcher.renewed);
    }

    /// Checks the deadlines.
    pub(crate) fn tick(&mut self, cx: &mut Context, now: Now) {
        // Before the gateway's tick, which forgets idle flows.
        for shard in self.gateway.waiting() {
            // A request can need each replica of its shard.
            cx.state
                .iter()
                .flat_map(|state| state.replicas(shard))
                .for_each(|replica| cx.links.watch(replica.node, now.mono));
            if let Some(refusal) = cx.refusal(shard, now) {
                self.gateway.refuse_unsent(shard, refusal, &mut cx.out.host.results);
            }
        }
        self.gateway.tick_uploads(&upload_reports::exchange(cx, now.mono));
        self.gateway.tick(now.mono, |node| cx.links.is_busy(node), &mut cx.out.host.results);
        self.messages.tick(cx, self.dispatcher.map(), now);
        self.dispatcher.tick(now.mono);
        self.gateway.end_long_reads(self.dispatcher.end_overdue_searches(now.mono), &mut cx.out.host.results);
        self.waits.tick(now.mono);
        self.with_cross_shard_waits(cx, now, CrossShardWaits::tick);
        self.send_for_waits(cx);
        self.expire_rounds(cx, now, INDEX_TIMEOUT);
    }

    pub(crate) fn retry_due(&mut self, now: Now) {
        self.gateway.retry_due(now.mono);
    }

    pub(crate) fn next_due(&self) -> Option<crema_core::MonoTime> {
        self.gateway.next_due().into_iter().chain(self.messages.copies.next_due()).min()
    }

    // ---- figures -----------------------------------------------------------------------------------------------

    /// The owners of the slots.
    pub(crate) fn slots(&self) -> &SlotMap {
        self.dispatcher.map()
    }

    /// See [`crate::ShardRoute::has_unknown_write`].
    pub(crate) fn has_unknown_write(&self, route: &crate::ShardRoute) -> bool {
        self.gateway.has_unknown_write(route.id, route.range)
    }

    /// See [`Gateway::take_queue_delay`].
    pub(crate) fn take_queue_delay(&mut self) -> Duration {
        self.gateway.take_queue_delay()
    }

    /// Requests taken but not completed.
    pub(crate) fn in_flight(&self) -> usize {
        self.gateway.in_flight() + self.followers.in_flight()
    }

    pub(crate) fn subscribed(&self) -> [usize; 3] {
        self.messages.subscribed()
    }

    pub(crate) fn tracked(&self) -> [usize; 3] {
        self.messages.tracked()
    }

    /// Whether a write or a blocking command of this node can still take effect.
    pub(crate) fn has_writes(&self) -> bool {
        self.dispatcher.has_writes() || self.gateway.has_writes() || self.open_waits() > 0
    }

    /// Blocking commands that a shard may still know.
    pub(crate) fn open_waits(&self) -> usize {
        self.waits.count() + self.cross_shard_waits.count()
    }

    /// How often the open requests of a shard were sent again.
    pub(crate) fn retries(&self) -> u64 {
        self.gateway.retries()
    }
}

/// Whether programs before cluster version 13 would refuse the request.
fn needs_large(request: &[u8]) -> bool {
    let is_large = |ops: OpsRef<'_>| ops.iter().any(|op| op.needs_version() >= LARGE_VERSION);
    !is_single_entry(request)
        || request.len() > SINGLE_ENTRY_VALUE_BYTES && OpsRef::trusted(CrossShard::inner(request)).is_ok_and(is_large)
}
