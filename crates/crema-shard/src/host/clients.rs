//! The requests of this node's clients, from their arrival to their answer.
//!
//! ```text
//!   submit --> Dispatcher --> each part --refused-------------------------> completion --> Dispatcher
//!                                       --blocking command--> Waits ------> Gateway --> leader --> take_answer
//!                                       --relaxed read------> own replica, or Gateway if the replica cannot answer
//!                                       --any other-----------------------> Gateway
//! ```

use super::Host;
use super::messages::Messages;
use crate::client::gateway::relaxed::Due;
use crate::client::gateway::wide_waits::{At, WideWaits};
use crate::client_memory::Account;
use crate::effect::{ClientResult, Completion, Refusal, Stage};
use crate::input::{ClientRequest, ConnId, ReadLevel, ShardRequest};
use crate::message::{Answer, Request, RequestBody};
use crema_core::limits::{PLAIN_OPS, PLAIN_VALUE_BYTES};
use crema_core::log::large::is_plain;
use crema_core::operation::blocking::Block;
use crema_core::operation::large::Staged;
use crema_core::operation::wide::Wide;
use crema_core::version::LARGE_VERSION;
use crema_core::{LogIndex, NodeId, Now, OpsRef, Outcome, Reply, ShardId, Term};
use std::sync::Arc;
use std::time::Duration;

/// After this time without an answer, a bounded read asks the leader.
pub(super) const INDEX_TIMEOUT: Duration = Duration::from_millis(500);
/// Marks the ids of such rounds, next to those of [`crate::client::gateway`].
const KIND_INDEX: u64 = 3 << 62;
/// The request id of all steps of wide jobs. Their answers name their jobs.
pub(super) const STEP_ID: u64 = KIND_INDEX | 1 << 61;

impl Host {
    pub(super) fn submit(&mut self, now: Now, request: ClientRequest) {
        if self.state.is_none() {
            let result = ClientResult::NotApplied(Refusal::NotReady);
            return self.out.completions.push(Completion::of(&request, result));
        }
        self.shaping.sampler.count(&request);
        self.dispatcher.submit(request);
        self.send_parts(now);
    }

    /// Returns whether there were any.
    fn send_parts(&mut self, now: Now) -> bool {
        let mut any = false;
        while let Some(part) = self.dispatcher.next_request() {
            self.submit_part(now, part);
            any = true;
        }
        any
    }

    /// Passes results up to the waits and the dispatcher. Returns whether they have caused new requests.
    pub(super) fn take_results(&mut self, now: Now) -> bool {
        let mut any = false;
        loop {
            self.waits.take_results(now.mono, &mut self.out);
            self.with_wide_waits(now, WideWaits::take_results);
            any |= self.send_for_waits();
            self.dispatcher.take_results(&mut self.out.completions, |conn| self.gateway.account(conn));
            if !self.send_parts(now) {
                return any;
            }
            any = true;
        }
    }

    fn submit_part(&mut self, now: Now, mut request: ShardRequest) {
        let refusal = match self.gateway.receiver_of(request.target) {
            ShardId::NODES => return self.take_messages(now, Messages::OfClient(request)),
            _ if request.ops.len() > PLAIN_OPS && !self.allows_large() && needs_large(&request.ops) => {
                Some(Refusal::TooLarge)
            }
            _ if self.broken_chains.refuses(request.conn, &request.ops) => Some(Refusal::AfterFailure),
            shard if request.deadline <= now.mono => Some(Refusal::Busy(shard)),
            shard if request.write && self.busy_shards.contains(shard, now.mono) => Some(Refusal::LongScript(shard)),
            shard if request.write || request.level == ReadLevel::Linearizable => self.refusal(shard, now),
            _ => None,
        };
        // Only the log can take a request in chunks.
        request.write |= Staged::is_needed(&request.ops, false);
        match refusal {
            Some(refusal) => {
                self.broken_chains.fail(request.conn, &request.ops);
                self.out.completions.push(Completion::of(&request, ClientResult::NotApplied(refusal)));
            }
            None => match request.level {
                _ if request.write => self.submit_write(request, now),
                ReadLevel::Linearizable => self.gateway.submit(request, &mut self.out.completions),
                level => self.submit_relaxed(request, level, now),
            },
        }
    }

    fn submit_write(&mut self, request: ShardRequest, now: Now) {
        match Block::of_request(Wide::inner(&request.ops)) {
            None => return self.gateway.submit(request, &mut self.out.completions),
            Some(block) if request.target == ShardId::WIDE => {
                self.with_wide_waits(now, |waits, at| waits.begin(&request, block, at));
            }
            Some(block) => self.waits.begin(&request, block, now.mono, &mut self.out),
        }
        self.send_for_waits();
    }

    /// Call [`Host::send_for_waits`] afterwards.
    pub(super) fn with_wide_waits(&mut self, now: Now, act: impl FnOnce(&mut WideWaits, &mut At<'_>)) {
        let (waits, map, out) = (&mut self.waits, self.dispatcher.map(), &mut self.out);
        act(&mut self.wide_waits, &mut At { now: now.mono, waits, map, out });
    }

    /// Call this at once, so that later commands of clients follow these requests. Returns whether there were any.
    pub(super) fn send_for_waits(&mut self) -> bool {
        let mut any = false;
        for request in self.wide_waits.take_requests().chain(self.waits.take_requests()) {
            self.gateway.submit(request, &mut self.out.completions);
            any = true;
        }
        any
    }

    fn submit_relaxed(&mut self, request: ShardRequest, level: ReadLevel, now: Now) {
        let mut due = Due::default();
        let follows = self.replicas.get(request.target).is_some_and(|r| !r.cannot_serve() && !r.leadership().leads);
        match level {
            ReadLevel::Local => due.answer.push(request),
            ReadLevel::Bounded(max_age) if follows => self.followers.submit(request, max_age, now.mono, &mut due),
            _ => due.linearizable.push(request),
        }
        self.settle_relaxed(due);
    }

    fn settle_relaxed(&mut self, due: Due) {
        let Due { answer, mut linearizable } = due;
        for request in answer {
            let splits = self.gateway.splits(request.target);
            match self
                .replicas
                .get(request.target)
                .filter(|r| !r.group().state().is_outdated(splits) && !r.group().state().lacks_merge(splits))
                .and_then(|r| r.observe(&request.ops))
            {
                Some(reply) => {
                    let result = crate::client::gateway::result_of(reply);
                    self.out.completions.push(Completion::of(&request, result));
                }
                None => linearizable.push(request),
            }
        }
        for request in linearizable {
            self.gateway.submit(request, &mut self.out.completions);
        }
    }

    /// Starts rounds for bounded reads, and answers reads whose index is applied.
    pub(super) fn relaxed_reads(&mut self, now: Now) {
        let mut due = Due::default();
        for shard in self.followers.confirmed() {
            let Some(replica) = self.replicas.get(shard) else { continue };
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
            match self.router.claim(shard).leader {
                Some(leader) => {
                    self.requests.push((leader, Request { shard, id: mark, body: RequestBody::ReadIndex, splits: 0 }))
                }
                None => self.followers.answered(shard, mark, None, &mut due),
            }
        }
        self.settle_relaxed(due);
    }

    /// Gives up the rounds for bounded reads that are older than `timeout`.
    pub(super) fn expire_rounds(&mut self, now: Now, timeout: Duration) {
        let mut due = Due::default();
        self.followers.expire(now.mono, timeout, &mut due);
        self.settle_relaxed(due);
    }

    pub(super) fn take_answer(&mut self, now: Now, from: NodeId, shard: ShardId, id: u64, answer: Answer) {
        if shard == ShardId::NODES {
            return self.pubsub.answered(from, id, answer, &mut self.out.completions);
        }
        let ticket = self.config.ticket(id);
        self.out.spans.extend(self.observing.tracer.end(Stage::Gateway, shard, ticket, &answer, now.mono));
        let hint = match answer {
            Answer::Wide(report) => return self.take_wide_report(now, shard, report.0, report.1),
            Answer::NotLeader { leader, term } if id == STEP_ID => Some((leader, term)),
            _ if id == STEP_ID => None,
            answer if id & KIND_INDEX == KIND_INDEX => self.take_index(shard, id, answer),
            answer => self.gateway.answer(shard, id, answer, now.mono, &mut self.out.completions),
        };
        if let Some((leader, term)) = hint {
            self.refused(shard, from, leader, term, now);
        }
    }

    /// Takes the answer to a round. Returns what a refusal says about the leader.
    fn take_index(&mut self, shard: ShardId, mark: u64, answer: Answer) -> Option<(Option<NodeId>, Term)> {
        let mut due = Due::default();
        let index = match answer {
            Answer::Outcome(Outcome::Reply(Reply::Int(index))) => Some(LogIndex(index as u64)),
            _ => None,
        };
        self.followers.answered(shard, mark, index, &mut due);
        self.settle_relaxed(due);
        match answer {
            Answer::NotLeader { leader, term } => Some((leader, term)),
            _ => None,
        }
    }

    /// Reserves the memory of the connection's large replies with `account`. This is no `Input`: the connection's
    /// task shares the account, so it cannot be recorded. Without an account, replies are not counted.
    pub fn connection_opened(&mut self, conn: ConnId, account: Arc<Account>) {
        self.gateway.connection_opened(conn, account);
    }

    pub(super) fn connection_closed(&mut self, now: Now, conn: ConnId) {
        self.dispatcher.connection_closed(conn);
        self.changes.retain(|change| change.conn != conn);
        self.gateway.connection_closed(conn);
        self.broken_chains.connection_closed(conn);
        self.waits.connection_closed(conn, now.mono);
        self.with_wide_waits(now, |waits, at| waits.connection_closed(conn, at));
        self.send_for_waits();
        self.pubsub.connection_closed(conn, &mut self.out.deliveries);
        self.delayed.retain(|request| !matches!(request, Messages::OfClient(request) if request.conn == conn));
        self.followers.connection_closed(conn);
        for peer in self.peers.values_mut() {
            peer.link.replace_writes(|shard, id| self.gateway.replacement(shard, id));
        }
    }
}

/// Whether programs before cluster version 13 would refuse the request.
fn needs_large(request: &[u8]) -> bool {
    let is_large = |ops: OpsRef<'_>| ops.iter().any(|op| op.needs_version() >= LARGE_VERSION);
    !is_plain(request) || request.len() > PLAIN_VALUE_BYTES && OpsRef::trusted(Wide::inner(request)).is_ok_and(is_large)
}
