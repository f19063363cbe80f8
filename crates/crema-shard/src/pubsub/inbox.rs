//! The receiver's part of the order of messages, by Skeen's algorithm. See `docs/design/pubsub.md`.
//!
//! ```text
//!   Offer --> proposed --Stamp--> stamped --no message can get a lower stamp any more--> delivered
//! ```
//!
//! A sender's stamps rise, so only the first message of each sender matters.

use super::sender::OF_SENDER;
use crate::message::{NodeRequest, Offer, Ticket};
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::{MonoTime, NodeId, Now, Process, Reply, ShardId, Term};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A message without a stamp delays those of other senders for so long. Its sender may wait a second for another node.
const BLOCKS_FOR: Duration = Duration::from_millis(1_500);
/// It is dropped after this time. The terms of leaders are kept as long, because a recovery can lower them.
const KEPT_FOR: Duration = Duration::from_secs(10);
/// After a pause, this node reads the backlog of all senders within this time.
const CATCH_UP: Duration = Duration::from_millis(100);
/// Without a tick for so long, senders may have stopped to wait for this node.
pub(super) const PAUSE: Duration = Duration::from_millis(400);
/// Channels with the same hash share their last place.
const CHANNEL_HASHES: u64 = 4096;

/// The place of a message in the order: its stamp and its sender.
type Place = (u64, NodeId);

/// The messages that this node has not delivered yet.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    /// The highest proposal or stamp so far.
    clock: u64,
    senders: BTreeMap<NodeId, Queue>,
    /// Of the last delivered message, by the hash of its channel.
    last_places: BTreeMap<u64, Place>,
    /// The highest term in the recent messages of each shard.
    terms: BTreeMap<ShardId, (Term, MonoTime)>,
    has_gap: bool,
    /// When it last ran, and until when it reads the backlog of a pause.
    ran_at: Option<MonoTime>,
    catches_up_until: MonoTime,
}

#[derive(Debug, Default)]
struct Queue {
    process: Process,
    last_number: u64,
    messages: VecDeque<Waiting>,
    /// For each delivered message of the present stamp: its subscribers, minus those that the proposal has reported.
    corrections: Vec<i64>,
}

#[derive(Debug)]
struct Waiting {
    number: u64,
    /// An encoded [`NodeRequest::Offer`].
    request: Bytes,
    state: State,
    /// When it arrived.
    subscribers: usize,
    /// See [`Due::open_until`].
    open_until: MonoTime,
    /// The request that its delivery answers.
    confirms: Option<Ticket>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The place is 0, unless this node catches up.
    Alone {
        place: u64,
        not_before: MonoTime,
    },
    Proposed {
        proposal: u64,
        at: MonoTime,
        blocks_until: MonoTime,
    },
    Stamped {
        stamp: u64,
        not_before: MonoTime,
    },
}

/// A message whose turn has come.
pub(crate) struct Due {
    /// An encoded [`NodeRequest::Offer`].
    pub(crate) request: Bytes,
    /// Its subscribers must miss it: it is lost, or later messages of its channel may have been delivered.
    pub(crate) is_missed: bool,
    pub(crate) sender: NodeId,
    /// By this node's clock: its arrival, or the start of the lag in which it has arrived.
    pub(crate) open_until: MonoTime,
    /// The subscribers that the sender knows of. `None` for a message without a stamp.
    reported: Option<usize>,
    confirms: Option<Ticket>,
}

impl Queue {
    fn drop_unstamped(&mut self, drops: impl Fn(MonoTime) -> bool) {
        self.messages.retain(|message| !matches!(message.state, State::Proposed { at, .. } if drops(at)));
    }
}

impl Inbox {
    /// Returns until when this node catches up after its last pause.
    fn note_time(&mut self, now: MonoTime) -> MonoTime {
        if self.ran_at.replace(now).is_some_and(|before| now.since(before) >= PAUSE) {
            self.catches_up_until = now.after(CATCH_UP);
        }
        self.catches_up_until
    }

    /// The queue for the next request of a sender. `None` for one that comes again or too late.
    fn queue(&mut self, Ticket { origin, process, id }: Ticket) -> Option<&mut Queue> {
        let (queue, number) = (self.senders.entry(origin).or_default(), id & !OF_SENDER);
        if queue.process != process {
            queue.drop_unstamped(|_| true);
            (queue.process, queue.last_number) = (process, 0);
        }
        if number > queue.last_number + 1 {
            // Their stamps may be among the lost requests.
            queue.drop_unstamped(|_| true);
            self.has_gap = true;
        }
        let is_new = number > queue.last_number;
        queue.last_number = queue.last_number.max(number);
        is_new.then_some(queue)
    }

    /// Takes a message for so many subscribers. Returns the reply, unless that waits for the delivery.
    pub(crate) fn offer(
        &mut self,
        ticket: Ticket,
        (offer, request): (Offer<'_>, &Bytes),
        subscribers: usize,
        open_until: MonoTime,
        now: Now,
    ) -> Option<Reply> {
        if let Some((shard, term)) = offer.leader {
            let known = self.terms.entry(shard).or_insert((term, now.mono));
            *known = (term, now.mono).max(*known);
        }
        self.clock = (self.clock + 1).max(now.wall.0.saturating_mul(1_000));
        let (proposal, at) = (self.clock, now.mono);
        let not_before = self.note_time(now.mono);
        let place = if now.mono < not_before { offer.sent.0.saturating_mul(1_000) } else { 0 };
        let queue = self.queue(ticket)?;
        let (state, reply) = match (subscribers, offer.is_alone) {
            (0, _) => return Some(Reply::Nil),
            (_, true) => (State::Alone { place, not_before }, None),
            (_, false) => {
                let reply = Reply::Array([subscribers as i64, proposal as i64].map(Reply::Int).into());
                (State::Proposed { proposal, at, blocks_until: at.after(BLOCKS_FOR) }, Some(reply))
            }
        };
        let (number, confirms) = (queue.last_number, reply.is_none().then_some(ticket));
        queue.messages.push_back(Waiting {
            number,
            request: request.clone(),
            state,
            subscribers,
            open_until,
            confirms,
        });
        reply
    }

    /// Takes the stamp of the sender's messages up to the number `last`. Returns the reply, unless that waits.
    pub(crate) fn stamp(&mut self, ticket: Ticket, last: u64, stamp: u64, now: MonoTime) -> Option<Reply> {
        self.clock = self.clock.max(stamp);
        let mut newest = None;
        for message in &mut self.queue(ticket)?.messages {
            if let (State::Proposed { proposal, .. }, true) = (message.state, message.number <= last) {
                // The sender has not waited for this node. So have others, whose lower stamps are still on their way.
                let not_before = if stamp < proposal { now.after(CATCH_UP) } else { now };
                message.state = State::Stamped { stamp, not_before };
                newest = Some(message);
            }
        }
        let Some(message) = newest else { return Some(Reply::Ok) };
        message.confirms = Some(ticket);
        None
    }

    /// The next message to deliver. `term_of` returns the highest term of a shard that this node knows.
    pub(crate) fn next(&mut self, term_of: impl Fn(ShardId) -> Term, now: MonoTime) -> Option<Due> {
        let first = |(node, queue): (&NodeId, &Queue)| match queue.messages.front()?.state {
            State::Alone { place, not_before } => Some(((place, *node), not_before <= now)),
            State::Proposed { proposal, blocks_until, .. } => {
                (now < blocks_until).then_some(((proposal, *node), false))
            }
            State::Stamped { stamp, not_before } => Some(((stamp, *node), not_before <= now)),
        };
        let (place, _) = self.senders.iter().filter_map(first).min().filter(|(_, is_ready)| *is_ready)?;
        let Waiting { request, state, subscribers, open_until, confirms, .. } =
            self.senders.get_mut(&place.1)?.messages.pop_front()?;
        let Ok(NodeRequest::Offer(Offer { leader, channel, is_lost, .. })) = NodeRequest::decode(&request) else {
            return None;
        };
        let known = |shard| self.terms.get(&shard).map_or(Term(0), |(term, _)| *term).max(term_of(shard));
        let mut is_late =
            leader.is_some_and(|(shard, term)| term < known(shard)) && !planted(Mutant::DeposedLeaderPublishes);
        if let State::Stamped { .. } = state {
            let last = self.last_places.entry(xxhash_rust::xxh3::xxh3_64(channel) % CHANNEL_HASHES).or_insert(place);
            is_late |= place < *last;
            *last = place.max(*last);
        }
        let reported = matches!(state, State::Stamped { .. }).then_some(subscribers);
        Some(Due { request, is_missed: is_late || is_lost, sender: place.1, open_until, reported, confirms })
    }

    /// Call this with the number of those that have got the message. Returns the reply that is due now.
    pub(crate) fn delivered(&mut self, due: &Due, subscribers: usize) -> Option<(Ticket, Reply)> {
        let Some(reported) = due.reported else { return Some((due.confirms?, Reply::Int(subscribers as i64))) };
        let corrections = &mut self.senders.get_mut(&due.sender)?.corrections;
        corrections.push(subscribers as i64 - reported as i64);
        let (ticket, all) = (due.confirms?, std::mem::take(corrections));
        let has_changed = all.iter().any(|correction| *correction != 0);
        let encoded = || all.iter().flat_map(|correction| (*correction as i32).to_le_bytes()).collect();
        Some((ticket, if has_changed { Reply::Bulk(encoded()) } else { Reply::Ok }))
    }

    /// Whether a message has long had its place, and still waits for others.
    pub(crate) fn is_overdue(&self, now: MonoTime) -> bool {
        self.senders.values().filter_map(|queue| queue.messages.front()).any(|message| match message.state {
            State::Alone { not_before, .. } | State::Stamped { not_before, .. } => not_before.after(CATCH_UP) <= now,
            State::Proposed { .. } => false,
        })
    }

    /// Whether requests were lost since the last call. Their channels are unknown.
    pub(crate) fn take_gap(&mut self) -> bool {
        std::mem::take(&mut self.has_gap)
    }

    /// A sender does not answer, so no message waits for its stamps.
    pub(crate) fn node_lost(&mut self, node: NodeId) {
        for message in self.senders.get_mut(&node).into_iter().flat_map(|queue| &mut queue.messages) {
            if let State::Proposed { blocks_until, .. } = &mut message.state {
                *blocks_until = MonoTime::default();
            }
        }
    }

    /// Forgets what is old, and the senders that have left the cluster.
    pub(crate) fn tick(&mut self, is_member: impl Fn(NodeId) -> bool, now: MonoTime) {
        self.note_time(now);
        self.terms.retain(|_, (_, at)| now.since(*at) < KEPT_FOR);
        self.senders.retain(|node, queue| {
            let count = queue.messages.len();
            queue.drop_unstamped(|at| now.since(at) >= KEPT_FOR);
            // If the sender goes on, its stamp must show the loss.
            queue.last_number -= u64::from(queue.messages.len() < count && queue.last_number > 0);
            is_member(*node) || !queue.messages.is_empty()
        });
    }
}
