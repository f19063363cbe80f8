//! After a stall, the waiting writes of all gateways reach a leader in any order. It takes the oldest first, so that a
//! command whose client has given up runs before its replacement. See `docs/design/requests.md#after-a-stall`.
//!
//! ```text
//!   write --no older one can be on its way--> leader
//!        \--otherwise--> held for a moment --sorted by age--> leader
//! ```
//!
//! No promise depends on it: to the protocols, a held write is a delayed message.

use crate::message::{Request, RequestBody, Ticket};
use crema_core::mutant::{Mutant, planted};
use crema_core::{MonoTime, NodeId, Now, ShardId, WallTime};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Clients seldom give up sooner.
const SORT_AFTER: Duration = Duration::from_millis(25);
/// After a stall, the waiting writes arrive within this time.
const GATHERING: Duration = Duration::from_millis(10);
/// Gateways learn of a new leader within this time.
const NEW_LEADER: Duration = Duration::from_millis(200);
/// Writes wait no longer for the session of another gateway. After that, gateways send them again.
const LONGEST_OPENING: Duration = Duration::from_secs(1);
/// With more, all writes go on at once.
const MAX_HELD_BYTES: usize = 1024 * 1024;

/// The writes for the leaders of one node that wait for older ones.
#[derive(Default)]
pub(super) struct AgeOrder {
    /// Until then, the node reads what has arrived during its own stall.
    reads_backlog_until: MonoTime,
    /// A client of this node has given up during that stall. Its socket does not say how old its write is.
    has_client_left: bool,
    /// When this node began to lead each shard, until its first late write.
    new_leaders: BTreeMap<ShardId, MonoTime>,
    /// Requests for sessions without an answer, and since when. Their gateways have writes that they cannot send yet.
    openings: BTreeMap<(ShardId, NodeId), (Ticket, MonoTime)>,
    held: BTreeMap<ShardId, Held>,
    held_bytes: usize,
}

struct Held {
    /// The first write waits for the openings that were late at this time. Those stand before it in the leader's queue anyway.
    cutoff: MonoTime,
    until: MonoTime,
    /// Each with its arrival.
    writes: Vec<(MonoTime, Ticket, Request)>,
}

impl Held {
    fn until(until: MonoTime) -> Held {
        Held { cutoff: until, until, writes: Vec::new() }
    }
}

fn received_at(request: &Request) -> Option<WallTime> {
    if let RequestBody::Write { since, .. } = request.body { since } else { None }
}

impl AgeOrder {
    pub(super) fn is_empty(&self) -> bool {
        self.held.values().all(|held| held.writes.is_empty())
    }

    /// Call this before each tick, and before other inputs. A late tick shows a stall of this node.
    #[inline]
    pub(super) fn detect_stall(&mut self, tick_due: MonoTime, now: MonoTime) {
        if now >= tick_due.after(SORT_AFTER) && now >= self.reads_backlog_until {
            (self.reads_backlog_until, self.has_client_left) = (now.after(GATHERING), false);
        }
    }

    pub(super) fn client_left(&mut self, now: MonoTime) {
        self.has_client_left |= now < self.reads_backlog_until;
    }

    /// A deposed leader may never answer its openings.
    pub(super) fn leadership_changed(&mut self, shard: ShardId, leads: bool, now: MonoTime) {
        match leads {
            true => _ = self.new_leaders.insert(shard, now),
            false => self.openings.retain(|(of, _), _| *of != shard),
        }
    }

    pub(super) fn tick(&mut self, now: MonoTime) {
        self.new_leaders.retain(|_, since| now.since(*since) < NEW_LEADER);
        self.openings.retain(|_, (_, since)| now.since(*since) < LONGEST_OPENING);
        self.has_client_left &= now < self.reads_backlog_until || !self.held.is_empty();
    }

    /// Returns the request, unless it is a write that must wait.
    #[inline]
    pub(super) fn pass(&mut self, ticket: Ticket, request: Request, now: Now) -> Option<Request> {
        let (shard, is_backlog) = (request.shard, now.mono < self.reads_backlog_until);
        if request.body == RequestBody::OpenSession {
            let waited = if is_backlog { SORT_AFTER.as_nanos() as u64 } else { 0 };
            self.openings.insert((shard, ticket.origin), (ticket, MonoTime(now.mono.0.saturating_sub(waited))));
        }
        let Some(since) = received_at(&request).filter(|_| !planted(Mutant::BacklogByArrival)) else {
            return Some(request);
        };
        let is_late = now.wall.0.saturating_sub(since.0) >= SORT_AFTER.as_millis() as u64;
        let until = match () {
            () if is_backlog => self.reads_backlog_until,
            () if is_late && self.new_leaders.remove(&shard).is_some() => now.mono.after(GATHERING),
            () if self.held.contains_key(&shard) || self.awaits_session(shard, now.mono) => now.mono,
            () => return Some(request),
        };
        self.held_bytes += size_of::<(Ticket, Request)>() + request.size();
        self.held.entry(shard).or_insert(Held::until(until)).writes.push((now.mono, ticket, request));
        None
    }

    #[inline]
    fn awaits_session(&self, shard: ShardId, now: MonoTime) -> bool {
        let mut openings = self.openings.range((shard, NodeId(0))..=(shard, NodeId(u64::MAX)));
        openings.any(|(_, (_, since))| now.since(*since) >= SORT_AFTER)
    }

    /// Call this for each answer of this node.
    #[inline]
    pub(super) fn answered(&mut self, shard: ShardId, ticket: Ticket, now: MonoTime) {
        let Some(&(_, since)) = self.openings.get(&(shard, ticket.origin)).filter(|(open, _)| *open == ticket) else {
            return;
        };
        self.openings.remove(&(shard, ticket.origin));
        if now.since(since) >= SORT_AFTER {
            let held = self.held.entry(shard).or_insert(Held::until(now));
            if held.cutoff.since(since) >= SORT_AFTER {
                held.until = now.after(GATHERING);
            }
        }
    }

    /// When [`AgeOrder::release`] has something to do, unless an answer or a tick comes first.
    pub(super) fn next_due(&self) -> Option<MonoTime> {
        self.held
            .iter()
            .filter(|(shard, held)| !self.awaits_session(**shard, held.cutoff))
            .map(|(_, held)| held.until)
            .min()
    }

    /// Writes that have found a further late opening stay, unless they are older than one that goes.
    fn take_due(&mut self, shard: ShardId) -> Vec<(MonoTime, Ticket, Request)> {
        let mut writes = self.held.remove(&shard).map_or_else(Vec::new, |held| held.writes);
        let first_waiting = writes.iter().position(|(arrival, ..)| self.awaits_session(shard, *arrival));
        if let Some(first) = first_waiting.filter(|_| self.held_bytes <= MAX_HELD_BYTES) {
            let (newest, mut staying) =
                (writes[..first].iter().filter_map(|(.., write)| received_at(write)).max(), BTreeSet::new());
            let rest = Vec::from_iter(writes.extract_if(first.., |(_, ticket, write)| {
                staying.extend((received_at(write) >= newest).then_some(ticket.origin));
                staying.contains(&ticket.origin)
            }));
            if let Some(&(arrival, ..)) = rest.first() {
                self.held.insert(shard, Held { writes: rest, ..Held::until(arrival) });
            }
        }
        writes
    }

    /// The writes that may go on, the oldest first. Those of one gateway and shard keep their order.
    #[inline]
    pub(super) fn release(&mut self, this: NodeId, now: MonoTime) -> Vec<(Ticket, Request)> {
        if self.held.is_empty() {
            return Vec::new();
        }
        let is_due = |(shard, held): &(&ShardId, &Held)| {
            self.held_bytes > MAX_HELD_BYTES || held.until <= now && !self.awaits_session(**shard, held.cutoff)
        };
        let shards = Vec::from_iter(self.held.iter().filter(is_due).map(|(shard, _)| *shard));
        let (mut latest, mut writes) = (BTreeMap::new(), Vec::new());
        for (_, ticket, request) in Vec::from_iter(shards.into_iter().flat_map(|shard| self.take_due(shard))) {
            let since = received_at(&request).filter(|_| ticket.origin != this || !self.has_client_left);
            let latest = latest.entry((request.shard, ticket.origin)).or_default();
            *latest = since.max(*latest);
            self.held_bytes -= size_of::<(Ticket, Request)>() + request.size();
            writes.push((*latest, ticket, request));
        }
        writes.sort_by_key(|(since, ..)| *since);
        writes.into_iter().map(|(_, ticket, request)| (ticket, request)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::{Process, Seq, SessionId, SessionTag};

    const SHARD: ShardId = ShardId(1);

    fn at(ms: u64) -> Now {
        Now { mono: MonoTime(ms * 1_000_000), wall: WallTime(ms) }
    }

    fn ticket(node: u64) -> Ticket {
        Ticket { origin: NodeId(node), process: Process::default(), id: 1 }
    }

    fn passes(order: &mut AgeOrder, node: u64, body: RequestBody, ms: u64) -> bool {
        order.pass(ticket(node), Request { shard: SHARD, id: 1, body, splits: 0 }, at(ms)).is_some()
    }

    fn write(ms: u64) -> RequestBody {
        let tag = SessionTag { session: SessionId(1), seq: Seq(1), low: Seq(0) };
        RequestBody::Write { tag, ops: "".into(), since: Some(WallTime(ms)), unsettled: Default::default() }
    }

    fn with_a_write_behind_an_opening() -> AgeOrder {
        let mut order = AgeOrder::default();
        assert!(passes(&mut order, 2, RequestBody::OpenSession, 100) && !passes(&mut order, 1, write(130), 130));
        assert!(order.release(NodeId(1), at(135).mono).is_empty());
        order
    }

    #[test]
    fn a_write_waits_only_for_the_openings_before_it() {
        let mut order = with_a_write_behind_an_opening();
        [3, 4].into_iter().for_each(|node| assert!(passes(&mut order, node, RequestBody::OpenSession, 140)));
        assert!(!passes(&mut order, 1, write(190), 190));
        order.answered(SHARD, ticket(2), at(200).mono);
        assert!(!passes(&mut order, 2, write(100), 202));
        order.answered(SHARD, ticket(3), at(205).mono);
        assert_eq!(order.next_due(), Some(at(210).mono));
        assert_eq!(
            Vec::from_iter(order.release(NodeId(1), at(210).mono).into_iter().map(|(_, due)| due.body)),
            [100, 130].map(write)
        );
        order.answered(SHARD, ticket(4), at(300).mono);
        assert_eq!([305, 310].map(|ms| order.release(NodeId(1), at(ms).mono).len()), [0, 1]);
    }

    #[test]
    fn a_deposed_leader_holds_no_write() {
        let mut order = with_a_write_behind_an_opening();
        order.leadership_changed(SHARD, false, at(140).mono);
        assert_eq!(order.release(NodeId(1), at(140).mono).len(), 1);
    }
}
