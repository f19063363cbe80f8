//! The one owner of a connection's order. See `docs/design/requests.md#the-order-of-a-connection`.
//!
//! ```text
//!   join --> run --take_run
//!     /------------/
//!   push --> waiting --`order` lets it go----+--> outgoing --> the host --> close
//!               |                            \--> delayed --> outgoing, or next_read --> close
//!               \--an earlier write has failed--> next_refusal --> close
//! ```
//!
//! Each request ends with one call of [`Sequencer::close`], also if the sequencer has produced its result.

use super::batchable::RunCommand;
use super::delayed::DelayedReads;
use super::load::Load;
use super::order::{Arrival, Order, Pipeline, Rule};
use super::plan::Planned;
use super::reply::Pending;
use super::run::RunBuilder;
use super::unanswered::Unanswered;
use crate::effect::{ClientResult, Destination, Refusal};
use crate::input::{ClientRequest, ConnId, Target, Token};
use crate::memory::NODE_REQUEST_BYTES;
use crate::view::RoutingView;
use crema_core::mutant::{Mutant, planted};
use crema_core::{Epoch, MonoTime, Reply, ShardId};
use std::collections::VecDeque;
use std::time::Duration;

/// Reads wait only for commands that have used less than this part of their time. So a slow shard does not use up the
/// time of reads at other shards.
const DEADLINE_PARTS: u32 = 8;

#[derive(Debug)]
struct Open {
    token: Token,
    load: Load,
    epoch: Epoch,
    began: MonoTime,
    deadline: MonoTime,
    /// Otherwise only nodes answer it.
    is_for_shards: bool,
    is_closed: bool,
}

/// Decides when each request of a connection leaves, and which reads the connection may answer itself.
#[derive(Debug)]
pub struct Sequencer {
    /// The time of an ordinary request.
    patience: Duration,
    between_shards: Order,
    unanswered: Unanswered,
    /// Ascending by token. The first one is not closed.
    requests: VecDeque<Open>,
    open: usize,
    /// The last commands, until they become a request.
    run: RunBuilder,
    /// The last request, until `between_shards` lets it go.
    waiting: Option<(ClientRequest, Arrival)>,
    delayed: DelayedReads,
    outgoing: Vec<ClientRequest>,
    refused: VecDeque<(Token, Refusal)>,
}

impl Sequencer {
    /// Bytes of memory for each request.
    pub const REQUEST_BYTES: usize = size_of::<Open>() + NODE_REQUEST_BYTES;

    /// `patience` is the time of an ordinary request.
    pub fn new(conn: ConnId, patience: Duration) -> Sequencer {
        let (unanswered, requests, run, delayed, outgoing, refused) = Default::default();
        let between_shards = Order::new(conn);
        Sequencer {
            patience,
            between_shards,
            unanswered,
            requests,
            open: 0,
            run,
            waiting: None,
            delayed,
            outgoing,
            refused,
        }
    }

    /// For the plan of the next request.
    #[inline]
    pub fn pipeline(&self) -> Pipeline {
        self.between_shards.pipeline()
    }

    /// Whether the connection may answer a read of this shard itself, now.
    #[inline]
    pub fn may_read(&self, rule: Rule, shard: Option<ShardId>, epoch: Epoch) -> bool {
        let to = shard.map(Destination::Shard);
        (self.unanswered.allows(to, epoch) || planted(Mutant::LeaseReadOvertakes))
            && !self.read_waits_elsewhere(rule, shard, epoch)
            && self.run.load().is_none_or(|run| run.to != to)
    }

    /// Whether a read of this shard must follow the results of requests elsewhere.
    #[inline]
    pub fn read_waits_elsewhere(&self, rule: Rule, shard: Option<ShardId>, epoch: Epoch) -> bool {
        let to = shard.map(Destination::Shard);
        self.between_shards.delays(rule, Load { to, ..Load::default() }, epoch)
            || self.run.load().is_some_and(|run| Order::read_waits_for(run, rule, to, epoch))
    }

    /// The load of the run that still takes commands. Call [`Self::take_run`] before anything else is planned.
    #[inline]
    pub fn run(&self) -> Option<Load> {
        self.run.load()
    }

    /// Whether a read of this shard should stay in that run.
    #[inline]
    pub fn run_takes_read(&self, shard: Option<ShardId>) -> bool {
        self.run.takes_reads() && self.run.load().is_some_and(|run| run.to == shard.map(Destination::Shard))
    }

    /// The shard of the connection's last writes, if a log should order the next message behind them. Otherwise the
    /// message waits for the earlier writes, and the later ones for the message. `is_followed`: whether more commands have arrived.
    ///
    /// Only under the strict rule does a later SUBSCRIBE wait for such a message.
    pub fn shard_for_message(&self, rule: Rule, is_followed: bool, epoch: Epoch) -> Option<ShardId> {
        let last = self.run.load().map_or_else(|| self.between_shards.last_write(), |run| run.without_widening().to)?;
        let to = if self.pipeline().widens { Destination::CrossShard } else { last };
        let may_join = rule == Rule::Strict && self.run.takes_message(is_followed);
        last.shard().filter(|_| may_join && self.between_shards.is_only_at(to, epoch))
    }

    /// Whether that run can take a command with so many bytes. It must not make the run wait.
    #[inline]
    pub fn fits_run(&self, arrival: &Arrival, bytes: usize, epoch: Epoch) -> bool {
        let delays = |load| self.between_shards.delays(arrival.rule, load, epoch);
        self.run.has_room(arrival, bytes)
            && (self.open == 0
                || !delays(arrival.load) && self.run.load().is_some_and(|run| !delays(run.and(arrival.load))))
    }

    /// Adds a command to the run if it [fits](Self::fits_run), or begins a run. `op` is its encoded operation. Returns
    /// whether the run can take further commands.
    #[inline]
    pub fn join(&mut self, batchable: &RunCommand, op: &[u8], arrival: &Arrival, epoch: Epoch) -> bool {
        let is_first = self.run.load().is_none();
        self.run.push(batchable, op, arrival);
        if batchable.load.spans_shards() {
            self.between_shards.count_change_of_shard(batchable.load, arrival.rule, epoch, !is_first);
        }
        !is_first
            || arrival.position >= self.between_shards.refusals_end()
                && !self.between_shards.delays(arrival.rule, arrival.load, epoch)
    }

    /// Ends the run. [Push](Self::push) its request next, with the view of its commands.
    #[inline]
    pub fn take_run(&mut self) -> Option<(Planned, Arrival)> {
        self.run.finish(self.open == 0)
    }

    /// The same, for a run that the next command does not [fit](Self::fits_run).
    #[inline]
    pub fn take_followed_run(&mut self) -> Option<(Planned, Arrival)> {
        self.run.finish(false)
    }

    /// Whether a read for this destination may follow a write of the connection through the log.
    #[inline]
    pub fn follows_write(&self, to: Option<Destination>, epoch: Epoch) -> bool {
        self.has_writes() && !self.unanswered.allows(to, epoch)
    }

    /// Whether any write has left, and has no result yet.
    #[inline]
    pub fn has_writes(&self) -> bool {
        self.between_shards.has_writes()
    }

    /// Whether the last request waits for results from other shards. Meanwhile the connection must plan nothing.
    #[inline]
    pub fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// The number of requests without a result.
    #[inline]
    pub fn open(&self) -> usize {
        self.open + usize::from(self.run.load().is_some())
    }

    /// The requests without a result, oldest first.
    pub fn deadlines(&self) -> impl Iterator<Item = (Token, MonoTime)> {
        self.requests.iter().filter(|request| !request.is_closed).map(|request| (request.token, request.deadline))
    }

    /// Takes the next request. Tokens must ascend, and `planned_in` must be the epoch of the plan's view.
    #[inline]
    pub fn push(&mut self, request: ClientRequest, arrival: Arrival) {
        debug_assert!(!self.is_waiting() && self.run.load().is_none());
        let (Arrival { load, began, .. }, epoch) = (arrival, request.planned_in);
        let (token, deadline, is_for_shards) =
            (request.token, request.deadline, !matches!(request.target, Target::Nodes));
        if is_for_shards {
            self.unanswered.sent(load.to, epoch);
        }
        self.between_shards.arrive(&arrival, epoch);
        self.requests.push_back(Open { token, load, epoch, began, deadline, is_for_shards, is_closed: false });
        self.open += 1;
        if self.must_wait(&arrival, epoch) {
            // After this wait, no later result may come that would end a delay.
            self.waiting = Some((request, Arrival { may_delay: false, ..arrival }));
        } else {
            self.release(request, &arrival);
        }
    }

    /// Ends the wait of the last request, if it can. Call this after new results. Its time starts again.
    #[inline]
    pub fn resume(&mut self, clock: impl FnOnce() -> MonoTime) {
        if self.waiting.as_ref().is_some_and(|(request, arrival)| !self.must_wait(arrival, request.planned_in))
            && let Some((request, arrival)) = self.waiting.take()
        {
            let deadline = clock().after(request.deadline.since(arrival.began));
            self.requests.back_mut().into_iter().for_each(|last| last.deadline = deadline);
            self.release(ClientRequest { deadline, ..request }, &arrival);
        }
    }

    /// A request that is refused need not wait.
    #[inline]
    fn must_wait(&self, &Arrival { load, rule, position, .. }: &Arrival, epoch: Epoch) -> bool {
        self.between_shards.delays(rule, load, epoch) && !self.between_shards.refuses(rule, load, epoch, position)
    }

    #[inline]
    fn release(&mut self, request: ClientRequest, &Arrival { load, rule, position, may_delay, .. }: &Arrival) {
        self.between_shards.open(load, request.planned_in);
        if self.between_shards.refuses(rule, load, request.planned_in, position) {
            self.refused.push_back((request.token, Refusal::AfterFailure));
        } else if let Some(shard) =
            load.to.and_then(Destination::shard).filter(|_| may_delay && self.delayed.has_room())
        {
            self.delayed.push(shard, request);
        } else {
            self.delayed.send_before(load.to, request.planned_in, &mut self.outgoing);
            let follows =
                self.requests.front().and_then(|oldest| self.between_shards.follows(rule, load, oldest.token));
            self.outgoing.push(ClientRequest { is_ordered: rule == Rule::Strict, follows, ..request });
        }
    }

    /// Adds a request that has no result. It leaves before all that are pushed later.
    pub fn report(&mut self, request: ClientRequest) {
        self.outgoing.push(request);
    }

    /// The requests that the host must get now, in this order.
    #[inline]
    pub fn take_outgoing(&mut self) -> Vec<ClientRequest> {
        std::mem::take(&mut self.outgoing)
    }

    /// Takes the result of an open request, before its `reply` gets it. `None` for any other token.
    #[inline]
    pub fn close(&mut self, token: Token, reply: &Pending, result: &ClientResult) -> Option<Load> {
        // Tokens have gaps only for commands without a request.
        let guess = usize::try_from(token.0.checked_sub(self.requests.front()?.token.0)?).ok()?;
        let at = match self.requests.get(guess) {
            Some(request) if request.token == token => guess,
            _ => self.requests.binary_search_by_key(&token, |request| request.token).ok()?,
        };
        let request = self.requests.get_mut(at).filter(|request| !request.is_closed)?;
        let (load, epoch) = (request.load, request.epoch);
        request.is_closed = true;
        if request.is_for_shards {
            self.unanswered.answered(load.to);
        }
        self.open -= 1;
        self.between_shards.close(load, epoch, reply, result);
        while self.requests.front().is_some_and(|request| request.is_closed) {
            self.requests.pop_front();
        }
        if load.write && matches!(result, ClientResult::Unknown | ClientResult::Mixed(_)) {
            self.delayed.refuse_behind(load.to, epoch, &mut self.refused);
        }
        Some(load)
    }

    /// A request that will not leave. Call this after [`Self::push`], [`Self::resume`], [`Self::close`] and
    /// [`Self::abandon`], until it returns `None`.
    #[inline]
    pub fn next_refusal(&mut self) -> Option<(Token, Refusal)> {
        self.refused.pop_front()
    }

    /// Answers a delayed read under the lease, if all earlier requests are closed. Call this after new results and at
    /// [`Self::delays_end`], until it returns `None`.
    #[inline]
    pub fn next_read(&mut self, view: &RoutingView, clock: impl Fn() -> MonoTime) -> Option<(Token, Reply)> {
        let token = self.delayed.first()?;
        if self.requests.front()?.token == token || planted(Mutant::DelayedReadEarly) {
            if let Some(reply) = self.delayed.answer_first(view, clock) {
                return Some((token, reply));
            }
        } else if clock() < self.delays_end()? {
            return None;
        }
        // All are sent, so that they share one round trip.
        self.delayed.send_all(&mut self.outgoing);
        None
    }

    /// When the delayed reads stop waiting. `None` without any.
    #[inline]
    pub fn delays_end(&self) -> Option<MonoTime> {
        self.delayed.first()?;
        Some(self.requests.front()?.began.after(self.patience / DEADLINE_PARTS))
    }

    /// A write has failed before it became a request. The chain stays, because later writes still depend on the open ones.
    pub fn fail(&mut self) {
        self.between_shards.fail(None);
    }

    /// After a write has failed, only the commands that have arrived are refused. Call this before replies are written.
    /// The connection has taken its input up to the position `taken`, and `arrived` is where the input ends.
    #[inline]
    pub fn limit_refusals(&mut self, taken: u64, arrived: impl FnOnce() -> u64) {
        if self.between_shards.refusals_end() > taken {
            self.between_shards.end_refusals_at(arrived());
        }
    }

    /// The host is gone, so nothing leaves any more. The caller closes the open requests.
    pub fn abandon(&mut self) {
        if let Some((request, arrival)) = self.waiting.take() {
            self.between_shards.open(arrival.load, request.planned_in);
            self.refused.push_back((request.token, Refusal::ShuttingDown));
        }
        self.delayed = DelayedReads::default();
    }

    /// Bytes of memory.
    pub fn held(&self) -> usize {
        let refused = self.refused.capacity() * size_of::<(Token, Refusal)>();
        let requests = self.requests.capacity() * size_of::<Open>() + self.open * NODE_REQUEST_BYTES;
        requests + self.run.held() + self.delayed.held() + refused
    }

    /// Releases the room for more than so many requests, as far as they are not there.
    pub fn shrink_to(&mut self, requests: usize) {
        self.requests.shrink_to(requests.max(2 * self.requests.len()));
    }

    /// Releases its memory, if no request is open.
    pub fn shrink(&mut self) {
        if self.open == 0 {
            (self.requests, self.run, self.delayed, self.refused) = Default::default();
        }
    }
}
