//! The order of a connection between shards, for [`super::Sequencer`].
//! See `docs/design/requests.md#the-order-of-a-connection`.
//!
//! A shard executes the requests of a connection in order. To keep the order between shards, a request waits for the
//! results of the earlier ones. That costs a round trip, so [`Rule::Queues`] lets most requests go at once.

use super::class::Class;
use super::load::Load;
use super::reply::{LARGE_VALUE, Pending, result_size};
use super::widening::Widening;
use crate::effect::{ClientResult, Destination, Refusal};
use crate::input::{ConnId, Follows, Token};
use crema_core::mutant::{Mutant, planted};
use crema_core::operation::cross_shard::Link;
use crema_core::{Epoch, MonoTime, Reply, ShardId};

/// Which requests wait for the earlier ones at other shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rule {
    /// Only messages wait, for all writes. So do requests over several shards, and those behind them.
    #[default]
    Shard,
    /// A request waits, unless both are independent, both read, or both call the same command.
    Queues,
    /// Every request waits.
    Strict,
}

/// The open requests of one connection.
///
/// A *position* counts the input of the connection, in any unit.
#[derive(Debug, Default)]
pub(super) struct Order {
    /// How many are open, and what they have had in common since none was. By [`OrderKey::group`].
    groups: [(u32, OrderKey); 8],
    open: usize,
    /// Of the last request, as if it had gone to its own shard.
    last: OrderKey,
    widening: Widening,
    writes: usize,
    /// Commands before this position had arrived when a write failed.
    refusals_end: u64,
    /// Where writes have failed or were refused since then. `None` stands for all shards.
    failed_at: Vec<Option<(ShardId, Epoch)>>,
    /// See [`Link`].
    chain: u64,
}

/// What the order of a connection means for the plan of its next request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pipeline {
    /// Whether it should be a cross-shard request, although its keys are in one shard.
    pub widens: bool,
    /// `None` for a request that is independent of others.
    pub chain: Option<u64>,
}

impl Pipeline {
    /// For a cross-shard request.
    pub(super) fn link(self, load: Load) -> Link {
        self.chain.filter(|_| load.write).map_or(Link::None, Link::Dependent)
    }
}

/// What the order depends on.
#[derive(Clone, Copy, Debug, Default)]
struct OrderKey {
    is_independent: bool,
    /// It can use the keys of a shard without following the other requests there.
    is_cross_shard: bool,
    /// It is ordered by the cross-shard session, and not by the session of a shard.
    is_in_txn: bool,
    /// It writes or publishes.
    changes: bool,
    /// `None` for several shards.
    place: Option<Place>,
    /// See [`Class::Handover`]. `None` for other classes, and for different calls.
    call: Option<u32>,
}

/// What keeps requests in order without any wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// A shard can have other slots in another epoch.
    Session(Destination, Epoch),
    /// The messages to all nodes.
    Nodes,
}

impl OrderKey {
    #[inline]
    fn of(load: Load, epoch: Epoch) -> OrderKey {
        let own = load.to.map(|to| Place::Session(to, epoch));
        let (changes, place, call) = match load.class {
            Class::Handover(call) => (load.write, own, Some(call)),
            Class::Message => (true, Some(Place::Nodes), None),
            Class::WithMessages => (true, None, None),
            Class::Independent | Class::SeveralCalls | Class::WholeDatabase | Class::Unordered => {
                (load.write, own, None)
            }
        };
        let is_cross_shard = load.is_cross_shard || load.widened_from.is_some();
        OrderKey {
            is_independent: load.class == Class::Independent && !is_cross_shard,
            is_cross_shard,
            is_in_txn: matches!(place, Some(Place::Session(Destination::CrossShard, _))),
            changes,
            place,
            call: call.filter(|_| !is_cross_shard),
        }
    }

    /// Whether a failure at any shard stops it. Each write depends on the earlier ones at its own shard.
    fn depends_on_all_shards(load: Load, rule: Rule) -> bool {
        let OrderKey { is_independent, changes, .. } = OrderKey::of(load.without_widening(), Epoch::default());
        changes && (rule == Rule::Strict || rule == Rule::Queues && !is_independent)
    }

    #[inline]
    fn can_join_txn(self) -> bool {
        self.place.map_or(self.is_cross_shard && !self.changes, |place| place != Place::Nodes)
    }

    #[inline]
    fn group(self) -> usize {
        let kind =
            if self.is_in_txn { 3 } else { usize::from(self.is_cross_shard) * 2 + usize::from(self.is_independent) };
        kind * 2 + usize::from(self.changes)
    }

    #[inline]
    fn waits_for(self, earlier: OrderKey, rule: Rule) -> bool {
        let both_independent = self.is_independent && earlier.is_independent;
        // Otherwise two reads of one key could change their order when a connection begins to widen its requests.
        let same_path = self.is_in_txn == earlier.is_in_txn;
        // A validated read can begin again, and would then be newer than a later read of its keys.
        let may_repeat = earlier.is_cross_shard && !earlier.is_in_txn;
        let both_read = !self.changes && !earlier.changes && same_path && !may_repeat;
        let same_call = self.call.is_some() && self.call == earlier.call;
        let same_shard = self.place.is_some() && self.place == earlier.place;
        !same_shard
            && match rule {
                Rule::Shard => (self.is_cross_shard || earlier.is_cross_shard) && !both_read,
                Rule::Queues => !(both_independent || both_read || same_call),
                Rule::Strict => true,
            }
    }
}

/// What the order needs to know of a new request.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// As it was planned.
    pub load: Load,
    /// The connection's rule at this moment.
    pub rule: Rule,
    /// Where its command begins in the connection's input, in any unit.
    pub position: u64,
    /// When the connection first tried to plan it.
    pub began: MonoTime,
    /// A read of one key that this node could answer under a lease, if no earlier request were open at its shard.
    pub may_delay: bool,
}

/// Each such command ends a transaction, and stops its run.
fn has_met_full_shard(result: &ClientResult) -> bool {
    let is_full = |reply: &Reply| matches!(reply, Reply::Error(error) if error.is_lack_of_memory());
    matches!(result, ClientResult::Reply(Reply::Array(all)) if all.iter().any(is_full))
}

impl Order {
    /// Without open requests.
    pub(super) fn new(conn: ConnId) -> Order {
        Order { chain: conn.0 << 24, ..Order::default() }
    }

    /// Whether the request must wait for a further result. Later requests then wait, too. `epoch` is that of the view
    /// with which it was planned.
    #[inline]
    pub(super) fn delays(&self, rule: Rule, load: Load, epoch: Epoch) -> bool {
        match (rule, load.class) {
            (_, Class::Unordered) => rule == Rule::Strict && self.open > 0,
            _ if self.open == 0 => false,
            (Rule::Shard, Class::Message | Class::WithMessages) if self.has_writes() => true,
            (_, Class::Handover(_) | Class::SeveralCalls) if planted(Mutant::PushOvertakes) => false,
            _ => {
                let new = OrderKey::of(load, epoch);
                self.groups.iter().any(|(open, group)| *open > 0 && new.waits_for(*group, rule))
            }
        }
    }

    /// Whether each open request is for this shard alone.
    pub(super) fn is_only_at(&self, shard: Destination, epoch: Epoch) -> bool {
        self.groups.iter().all(|(open, group)| *open == 0 || group.place == Some(Place::Session(shard, epoch)))
    }

    /// The destination of the last request, if it was a write and is still open.
    pub(super) fn last_write(&self) -> Option<Destination> {
        let Some(Place::Session(to, _)) = self.last.place else { return None };
        (self.last.changes && self.has_writes()).then_some(to)
    }

    /// Whether a read of this shard would wait for a request that is not open yet.
    pub(super) fn read_waits_for(earlier: Load, rule: Rule, to: Option<Destination>, epoch: Epoch) -> bool {
        OrderKey::of(Load { to, ..Load::default() }, epoch).waits_for(OrderKey::of(earlier, epoch), rule)
    }

    /// Whether the request that begins at `position` gets [`Refusal::AfterFailure`].
    #[inline]
    pub(super) fn refuses(&self, rule: Rule, load: Load, epoch: Epoch, position: u64) -> bool {
        let own = Order::shard_of(load, epoch);
        // A shard can have other slots in another epoch.
        let may_be_own = |failed: &Option<(ShardId, Epoch)>| failed.zip(own).is_none_or(|(a, b)| a == b || a.1 != b.1);
        position < self.refusals_end
            && !planted(Mutant::PushAfterFailure)
            && (OrderKey::depends_on_all_shards(load, rule) || load.write && self.failed_at.iter().any(may_be_own))
    }

    /// For a request that leaves now. `oldest_open` may be its own token.
    #[inline]
    pub(super) fn follows(&self, rule: Rule, load: Load, oldest_open: Token) -> Option<Follows> {
        let chain = self.chain;
        load.write.then(|| Follows { oldest_open, in_all_shards: OrderKey::depends_on_all_shards(load, rule), chain })
    }

    fn shard_of(load: Load, epoch: Epoch) -> Option<(ShardId, Epoch)> {
        Some((load.to?.shard()?, epoch))
    }

    /// For the plan of the next request.
    #[inline]
    pub(super) fn pipeline(&self) -> Pipeline {
        Pipeline { widens: self.widening.is_on(), chain: Some(self.chain) }
    }

    /// Call this once for each request, before its wait.
    #[inline]
    pub(super) fn arrive(&mut self, &Arrival { load, rule, position, .. }: &Arrival, epoch: Epoch) {
        if self.open == 0 && position >= self.refusals_end {
            self.failed_at.clear();
        }
        if load.class != Class::Unordered && !load.spans_shards() {
            self.count_change_of_shard(load, rule, epoch, false);
        }
    }

    /// A run that spans shards calls this for each command.
    #[inline]
    pub(super) fn count_change_of_shard(&mut self, load: Load, rule: Rule, epoch: Epoch, continues_run: bool) {
        let narrow = OrderKey::of(load.without_widening(), epoch);
        let last = std::mem::replace(&mut self.last, narrow);
        // A message waits for a cross-shard request, too.
        let would_wait = narrow.waits_for(last, rule) && narrow.can_join_txn() && last.can_join_txn();
        self.widening.count(self.open == 0 && !continues_run, would_wait, load.commands() as u32);
    }

    /// Counts a request when its wait ends, also if it is refused.
    #[inline]
    pub(super) fn open(&mut self, load: Load, epoch: Epoch) {
        if load.class == Class::Unordered {
            return;
        }
        let new = OrderKey::of(load, epoch);
        let (open, group) = &mut self.groups[new.group()];
        let place = new.place.filter(|_| *open == 0 || new.place == group.place);
        let call = new.call.filter(|_| *open == 0 || new.call == group.call);
        (*open, *group) = (*open + 1, OrderKey { place, call, ..new });
        (self.open, self.writes) = (self.open + 1, self.writes + usize::from(load.write));
    }

    /// Takes the result of an open request, before its `reply` gets it.
    #[inline]
    pub(super) fn close(&mut self, load: Load, epoch: Epoch, reply: &Pending, result: &ClientResult) {
        if load.class == Class::Unordered {
            return;
        }
        self.groups[OrderKey::of(load, epoch).group()].0 -= 1;
        (self.open, self.writes) = (self.open - 1, self.writes - usize::from(load.write));
        let is_costly = || result_size(result) >= LARGE_VALUE * load.values() || has_met_full_shard(result);
        if load.widened_from.is_some() && (reply.is_failure(result) || is_costly()) {
            // Its own shard may be available. And the replies of cross-shard requests pass through a log.
            self.widening = Widening::default();
        }
        if load.write && reply.is_failure(result) {
            match result {
                ClientResult::NotApplied(Refusal::AfterFailure) => self.note_drop(Order::shard_of(load, epoch)),
                ClientResult::Mixed(_) if load.spans_shards() && !result.breaks_chain() => self.note_drop(None),
                _ => {
                    self.chain = self.chain.wrapping_add(1);
                    self.fail(Order::shard_of(load, epoch));
                }
            }
        }
    }

    /// A write has failed at this shard, or at any. Call [`Order::end_refusals_at`] before its reply leaves.
    pub(super) fn fail(&mut self, at: Option<(ShardId, Epoch)>) {
        self.refusals_end = u64::MAX;
        self.note_drop(at);
    }

    fn note_drop(&mut self, at: Option<(ShardId, Epoch)>) {
        if !self.failed_at.contains(&at) {
            self.failed_at.push(at);
        }
    }

    /// The position from which no request is refused.
    pub(super) fn refusals_end(&self) -> u64 {
        self.refusals_end
    }

    /// No input has arrived beyond this position. The client can know of the failures when it sends more.
    pub(super) fn end_refusals_at(&mut self, position: u64) {
        self.refusals_end = self.refusals_end.min(position);
    }

    /// Whether any write is open.
    pub(super) fn has_writes(&self) -> bool {
        self.writes > 0
    }
}
