//! The parts that wait for a route. See `docs/design/requests.md#moved-slots`.
//!
//! **Order.** A shard executes the parts of a connection in order. When slots move, earlier parts may come back. So
//! the connection's new requests are held until all open parts have a result, and then follow those that came back.
//! *Outdated* parts were planned before the move. They go to one destination at a time, and all others wait for them.
//!
//! **Time.** That can take many round trips. So the time of a held part begins again with each move, and with each
//! reply to an earlier part of its connection. Replies to later parts could go on for ever.

use super::{Dispatcher, Part, Role};
use crate::client::request::split;
use crate::client::request::split_request::{Kind, SplitRequest};
use crate::effect::{Destination, Refusal};
use crate::input::{ConnId, Target};
use crema_core::mutant::{Mutant, planted};
use crema_core::operation::blocking::Block;
use crema_core::operation::cross_shard::CrossShard;
use crema_core::version::FULL_RUN_VERSION;
use crema_core::{MonoTime, Op, Reply, Run};
use std::collections::{BTreeMap, BTreeSet};

/// The parts of a connection that wait for a route.
#[derive(Debug, Default)]
pub(super) struct Held {
    pub(super) parts: Vec<Part>,
    /// Whether a route may have changed since the first refusal.
    is_due: bool,
    /// Whether its open parts have taken the present routes. If one comes back, the same route would fail again.
    has_tried_routes: bool,
    /// The next [`Dispatcher::release_held`] renews the deadlines of the parts from this number on.
    renews_from: Option<u64>,
    /// The ticks that are left, if the parts have a route, and only wait for [`Dispatcher::drain`].
    pub(super) drains_for: Option<u32>,
}

/// Enough for a transaction between zones.
const DRAIN_TICKS: u32 = 8;

impl Held {
    pub(super) fn due() -> Held {
        Held { is_due: true, ..Held::default() }
    }

    /// A shard has executed the part with this number.
    pub(super) fn note_reply(&mut self, number: u64) {
        self.renews_from = Some(self.renews_from.map_or(number, |first| first.min(number)));
    }

    pub(super) fn note_move(&mut self) {
        (self.is_due, self.has_tried_routes, self.renews_from) = (true, false, Some(0));
    }
}

impl Dispatcher {
    /// The connection's next requests wait until its open ones have their results, but only for some ticks.
    pub(crate) fn drain(&mut self, conn: ConnId) {
        self.held.entry(conn).or_insert(Held { drains_for: Some(DRAIN_TICKS), ..Held::due() });
    }

    /// Its parts wait for a route from now on.
    pub(super) fn end_drain(&mut self, conn: ConnId) {
        let Some(held) = self.held.get_mut(&conn).filter(|held| held.drains_for.is_some()) else { return };
        std::mem::take(held).parts.into_iter().for_each(|part| self.hold(part, Vec::new()));
    }

    /// Lets held parts try again, and refuses those whose deadline has passed.
    pub(super) fn tick_held(&mut self, now: MonoTime) {
        let mut routable = Vec::new();
        self.held.retain(|_, held| {
            let Some(ticks) = &mut held.drains_for else { return true };
            *ticks -= 1;
            let goes_on = *ticks > 0 && held.parts.iter().all(|part| part.request.deadline > now);
            routable.extend(held.parts.extract_if(.., |_| !goes_on));
            goes_on
        });
        routable.into_iter().for_each(|part| self.route(part));
        let mut late = Vec::new();
        for held in self.held.values_mut() {
            held.is_due = true;
            late.extend(held.parts.extract_if(.., |part| part.request.deadline <= now));
        }
        late.into_iter().for_each(|part| self.refuse(part, Refusal::WrongShard));
    }

    /// Holds a part that its shard has refused. `executed` are the replies of the first commands of a run.
    pub(super) fn take_back(&mut self, part: Part, executed: Vec<Reply>) {
        self.held.entry(part.request.conn).and_modify(|held| held.is_due &= !held.has_tried_routes);
        self.hold(part, executed);
    }

    /// Lets a part wait for its route.
    pub(super) fn hold(&mut self, part: Part, mut executed: Vec<Reply>) {
        self.end_drain(part.request.conn);
        let held = &mut self.held.entry(part.request.conn).or_default().parts;
        let spans = CrossShard::uses_cross_shard_session(&part.request.ops);
        // Any coordinator takes a whole run that spans shards, and `keep_together` can make a run span them. Before
        // `FULL_RUN_VERSION`, such a run cannot have messages. Each command of any other run needs its own route.
        let can_span = |run: &Run<'_>| run.count > 1 && !run.has_scripts() && self.cluster_version >= FULL_RUN_VERSION;
        let stays_whole = |run: &Run<'_>| executed.is_empty() && (spans || can_span(run));
        let run = Run::within(&part.request.ops).filter(|run| matches!(part.role, Role::Request) && !stays_whole(run));
        let Some(run) = run else { return held.push(part) };
        if planted(Mutant::SplitRepeatsRun) {
            executed.clear();
        }
        for ((op, encoded), position) in run.commands_and_scripts().zip(0..).skip(executed.len()) {
            let slot = op.and_then(|op| op.slot()).unwrap_or_default();
            let ops = match op {
                Some(Op::Message(_)) => Run { count: 1, growth: 0, has_messages: true, ops: encoded }.request(),
                _ => [&[1], encoded].concat().into(),
            };
            let ops = CrossShard::rewrap(&part.request.ops, ops);
            let role = if run.count == 1 { Role::Request } else { Role::Share(vec![position]) };
            let mut command = part.next(Target::Slot(slot), ops, role);
            (command.number, command.request.write) =
                (part.number + u64::from(position), spans || op.is_some_and(|op| op.is_write()));
            held.push(command);
        }
        if run.count > 1 {
            let mut split_request = SplitRequest::new(Kind::Run, run.count as usize);
            split_request.open = run.count as usize - executed.len();
            split_request.replies.splice(..executed.len(), executed);
            self.split_requests.insert(part.id(), split_request);
        }
    }

    /// Routes the parts whose turn has come.
    pub(super) fn release_held(&mut self) {
        for (conn, held) in &mut self.held {
            if let Some(first) = held.renews_from.take() {
                let later = held.parts.iter_mut().filter(|part| part.number >= first);
                let latest = later.map(|part| part.renew(self.now)).max();
                self.renewed.extend(latest.map(|deadline| (*conn, deadline)));
            }
        }
        // A part waits for all open ones, except for later blocking commands: they may wait for its effect.
        let mut first_open = BTreeMap::new();
        for ((conn, _), part) in self.open.iter().filter(|((conn, _), _)| self.held.contains_key(conn)) {
            let number =
                if Block::of_request(CrossShard::inner(&part.request.ops)).is_some() { part.number } else { 0 };
            first_open.entry(*conn).and_modify(|first: &mut u64| *first = number.min(*first)).or_insert(number);
        }
        let (mut parts, mut stopped) = (Vec::new(), BTreeSet::new());
        self.held.retain(|conn, held| {
            let first = first_open.get(conn);
            if held.is_due {
                parts.extend(held.parts.extract_if(.., |part| first.is_none_or(|first| part.number < *first)));
            }
            !held.is_due || first.is_some()
        });
        parts.sort_by_key(|part| part.number);
        // By connection: the destination of its outdated parts, or `None` for several.
        let mut last: BTreeMap<ConnId, Option<Destination>> = BTreeMap::new();
        for mut part in parts {
            let (conn, is_outdated) = (part.request.conn, part.request.planned_in < self.changed_in);
            if let Some(held) = self.held.get_mut(&conn).filter(|_| stopped.contains(&conn)) {
                held.parts.push(part);
                continue;
            }
            if !split::keep_together(&self.map, &mut part.request, is_outdated) {
                self.refuse(part, Refusal::CrossSlot);
                continue;
            }
            let to = split::only_shard(&self.map, &part.request);
            let may_go = match last.get(&conn) {
                None => true,
                Some(before) => is_outdated && to.is_some() && to == *before,
            };
            if !may_go && !planted(Mutant::NewRouteOvertakes) {
                stopped.insert(conn);
                self.held.entry(conn).or_insert(Held::due()).parts.push(part);
                continue;
            }
            if is_outdated {
                last.insert(conn, to);
                // Its connection does not know where it goes, so a later request could go straight to a shard, and overtake it.
                self.held.entry(conn).or_insert(Held::due());
            }
            self.held.entry(conn).and_modify(|held| held.has_tried_routes = true);
            self.route(part);
        }
    }
}
