//! Reads keys under the leases of this node's replicas, without the driver. Connections, the Rust API and the simulator all
//! use [`LeasedRead`]. See `docs/design/follower-leases.md`.
//!
//! ```text
//!   for each key: Begin, Look --> Clock --> for each key: Confirm
//! ```
//!
//! Anything may happen between two steps. A reply is shown at `Look`, but it counts only after `Confirm`.

use crate::input::ReadLevel;
use crate::view::RoutingView;
use crema_core::leased::together::Begun;
use crema_core::reply::ReplyRef;
use crema_core::store::TOUCHED_AT_ONCE;
use crema_core::{MonoTime, Op, OpError, Published, Reply};
use smallvec::SmallVec;
use std::ops::ControlFlow::{self, Break, Continue};

/// The driver reads more keys at one moment, and more bytes of their values. It limits their share of time and memory.
const MAX_KEYS: usize = 1024;
const MAX_BYTES: usize = 256 * 1024;

/// Takes the replies of a [`LeasedRead`].
pub trait Reader {
    /// Takes the reply of the operation at this position, before it is confirmed. Returns `false` if the driver must
    /// answer, as for a large value.
    fn show(&mut self, position: usize, reply: Result<ReplyRef<'_>, OpError>) -> bool;

    /// Whether it rounds a lifetime to whole seconds. Then a follower's coarse clock is enough.
    fn rounds_lifetime(&self, _position: usize) -> bool {
        false
    }
}

/// A reader that copies the replies, up to a limit.
#[derive(Debug)]
pub struct Copies {
    /// Those behind the confirmed ones do not count.
    pub replies: SmallVec<[Reply; 1]>,
    room: usize,
}

impl Copies {
    /// For values with so many bytes together.
    pub fn within(room: usize) -> Copies {
        Copies { replies: SmallVec::new(), room }
    }
}

impl Reader for Copies {
    fn show(&mut self, _: usize, reply: Result<ReplyRef<'_>, OpError>) -> bool {
        let bytes = match reply {
            Ok(ReplyRef::Bulk(text)) => text.len(),
            Ok(ReplyRef::Encoded(bytes)) => bytes.len(),
            _ => 0,
        };
        let Some(room) = self.room.checked_sub(bytes) else { return false };
        self.room = room;
        self.replies.push(reply.map_or_else(Reply::Error, ReplyRef::to_reply));
        true
    }
}

/// How the keys of a read relate to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moments {
    /// Each key shows a moment of its own, which is not before that of the key before it.
    InOrder,
    /// All keys show one moment.
    One,
}

/// A linearizable read of some keys.
#[derive(Debug)]
pub struct LeasedRead {
    moments: Moments,
    keys: SmallVec<[Key; TOUCHED_AT_ONCE]>,
    next: Step,
}

#[derive(Clone, Copy, Debug)]
struct Key {
    /// The position of its shard in the view.
    route: usize,
    begun: Begun,
    expire_at: u64,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Begin(usize),
    Look(usize),
    Clock,
    Confirm(usize, MonoTime),
}

/// This node's replica for an operation, and the position of its shard. `None` unless it may answer under a lease.
#[inline]
fn replica_for<'v>(view: &'v RoutingView, op: &Op<'_>) -> Option<(usize, &'v Published)> {
    let route = view.position_of(view.shard_of(op.key().filter(|_| Published::answers(op))?.slot)?)?;
    Some((route, view.shards[route].readable()?))
}

impl LeasedRead {
    /// It has done nothing yet.
    #[inline]
    pub fn new(moments: Moments) -> LeasedRead {
        LeasedRead { moments, keys: SmallVec::new(), next: Step::Begin(0) }
    }

    /// The replica that would answer. `None` if only the driver can.
    #[inline]
    pub fn replica<'v>(view: &'v RoutingView, op: &Op<'_>) -> Option<&'v Published> {
        replica_for(view, op).map(|(_, replica)| replica)
    }

    /// The reply of one operation, if it has at most `room` bytes. `None` if the driver must answer.
    pub fn one(view: &RoutingView, op: &Op<'_>, room: usize, clock: impl Fn() -> MonoTime) -> Option<Reply> {
        let mut copies = Copies::within(room);
        let confirmed = LeasedRead::new(Moments::InOrder).run(view, std::slice::from_ref(op), &mut copies, clock);
        copies.replies.pop().filter(|_| confirmed == 1)
    }

    /// The same at any level. A relaxed read needs no lease, and has only one step.
    pub fn at_level(view: &RoutingView, op: &Op<'_>, level: ReadLevel, clock: impl Fn() -> MonoTime) -> Option<Reply> {
        let relaxed = |max_age| {
            let replica = view.shard(view.shard_of(op.key()?.slot)?)?.published.as_deref()?;
            replica.read_relaxed(op, max_age, clock())
        };
        match level {
            ReadLevel::Linearizable => LeasedRead::one(view, op, usize::MAX, &clock),
            // A leader's replica with a lease is always fresh enough.
            ReadLevel::Bounded(age) => relaxed(Some(age)).or_else(|| LeasedRead::one(view, op, usize::MAX, &clock)),
            ReadLevel::Local => relaxed(None),
        }
    }

    /// The replies of all operations at one moment. `None` if the driver must answer.
    pub fn together(view: &RoutingView, ops: &[Op<'_>], clock: impl Fn() -> MonoTime) -> Option<Vec<Reply>> {
        if ops.len() > MAX_KEYS {
            return None;
        }
        LeasedRead::touch(view, ops);
        let mut copies = Copies { replies: SmallVec::with_capacity(ops.len()), room: MAX_BYTES };
        let confirmed = LeasedRead::new(Moments::One).run(view, ops, &mut copies, clock);
        (confirmed == ops.len()).then(|| copies.replies.into_vec())
    }

    /// Makes the next reads of these keys faster, and changes nothing.
    fn touch(view: &RoutingView, ops: &[Op<'_>]) {
        for group in ops.chunks(TOUCHED_AT_ONCE).filter(|group| group.len() > 1) {
            let keys: SmallVec<[_; TOUCHED_AT_ONCE]> =
                group.iter().map_while(|op| Some((LeasedRead::replica(view, op)?, op.key()?))).collect();
            Published::touch(keys.iter().copied());
        }
    }

    /// Takes all steps. Returns how many of the first replies count. The reader must drop the others.
    #[inline]
    pub fn run(
        &mut self,
        view: &RoutingView,
        ops: &[Op<'_>],
        reader: &mut impl Reader,
        clock: impl Fn() -> MonoTime,
    ) -> usize {
        loop {
            if let Break(confirmed) = self.step(view, ops, reader, &clock) {
                return confirmed;
            }
        }
    }

    /// Takes one step, and ends as [`LeasedRead::run`] does. All steps need the same view and operations.
    #[inline(always)]
    pub fn step(
        &mut self,
        view: &RoutingView,
        ops: &[Op<'_>],
        reader: &mut impl Reader,
        clock: impl Fn() -> MonoTime,
    ) -> ControlFlow<usize> {
        let is_one_moment = self.moments == Moments::One;
        self.next = match self.next {
            Step::Begin(position) if position == ops.len() => Step::Clock,
            Step::Begin(position) => match self.begin(view, &ops[position]) {
                Some(()) => Step::Look(position),
                None if is_one_moment => {
                    ask_for_leases(view, &ops[position + 1..]);
                    return Break(0);
                }
                None => Step::Clock,
            },
            Step::Look(position) => match self.look(view, &ops[position], position, reader, clock) {
                Some(()) => Step::Begin(position + 1),
                None if is_one_moment => return Break(0),
                None => {
                    self.keys.truncate(position);
                    Step::Clock
                }
            },
            Step::Clock if self.keys.is_empty() => return Break(0),
            Step::Clock => Step::Confirm(0, clock()),
            Step::Confirm(position, now) => match self.is_valid(view, &ops[position], position, now) {
                true if position + 1 == self.keys.len() => return Break(self.keys.len()),
                true => Step::Confirm(position + 1, now),
                false => return Break(if is_one_moment { 0 } else { position }),
            },
        };
        Continue(())
    }

    #[inline]
    fn begin(&mut self, view: &RoutingView, op: &Op<'_>) -> Option<()> {
        let (route, replica) = replica_for(view, op)?;
        let begun = if self.moments == Moments::One { replica.begin_among(op)? } else { replica.begin(op)?.into() };
        self.keys.push(Key { route, begun, expire_at: 0 });
        Some(())
    }

    #[inline]
    fn look(
        &mut self,
        view: &RoutingView,
        op: &Op<'_>,
        position: usize,
        reader: &mut impl Reader,
        clock: impl Fn() -> MonoTime,
    ) -> Option<()> {
        let key = &mut self.keys[position];
        let (replica, rounds) = (view.shards[key.route].readable()?, reader.rounds_lifetime(position));
        let found = replica.look(op, clock, |reply| reader.show(position, reply))?;
        key.expire_at = found.expire_at;
        (found.answer && (rounds || replica.is_exact_for(op))).then_some(())
    }

    #[inline]
    fn is_valid(&self, view: &RoutingView, op: &Op<'_>, position: usize, now: MonoTime) -> bool {
        let Key { route, begun, expire_at } = self.keys[position];
        // The time also chooses the reads that a replica counts. A later one is safe.
        let now = MonoTime(now.0 + position as u64);
        view.shards[route].readable().is_some_and(|replica| match self.moments {
            Moments::InOrder => replica.finish(begun.into(), expire_at, now),
            Moments::One => replica.finish_among(op, begun, expire_at, now),
        })
    }
}

/// A replica without a lease counts the demand for one, when a read begins.
#[cold]
fn ask_for_leases(view: &RoutingView, ops: &[Op<'_>]) {
    for op in ops {
        if let Some(replica) = LeasedRead::replica(view, op) {
            replica.begin(op);
        }
    }
}
