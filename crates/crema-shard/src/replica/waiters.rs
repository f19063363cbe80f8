//! The leader's part of blocking commands: it serves waiters, and ends their leases. See `docs/design/blocking.md`.

use super::queue::QueuedWrite;
use super::{Machine, Replica, only_op};
use crema_core::extras::waiters::{EndedLeases, Waiters};
use crema_core::limits::{MAX_POSTPONED, request_limits};
use crema_core::log::codec::encode_serve_waiters;
use crema_core::{LogTime, Now, Op, Process, Term};
use std::time::Duration;

/// Milliseconds for which one leader must see that a node's lease has expired. Without a leader, no node can renew.
const LEASE_GRACE_MS: u64 = 1_000;
const MAX_ENDED_PROCESSES: usize = 16;

/// Why leases of the nodes with waiters may have to end.
#[derive(Debug, Default)]
pub(super) struct WaiterLeases {
    /// When this leader has found an expired lease.
    expired: Option<(Term, LogTime)>,
    /// For how long expired leases have been spared for a large reply.
    spared: Duration,
    /// The last processes whose parents have reported their end. They may still have waiters.
    ended: Vec<u64>,
}

impl WaiterLeases {
    pub(super) fn step_down(&mut self) {
        (self.expired, self.spared) = (None, Duration::ZERO);
    }
}

impl Replica {
    pub(super) fn has_waiters(&self) -> bool {
        matches!(&self.machine, Machine::Data(machine) if !machine.waiters().is_empty())
    }

    /// Proposes an entry if leases of nodes must end, or if earlier entries have left waiters to serve.
    pub(super) fn keep_waiters(&mut self, now: Now) {
        let Machine::Data(machine) = &self.machine else { return };
        let (waiters, term, stamp) = (machine.waiters(), self.term(), self.stamp(now));
        let any_expired = |time| waiters.first_expiry().is_some_and(|first| first < time);
        let expired = &mut self.waiter_leases.expired;
        expired.take_if(|(found_in, found)| *found_in != term || !any_expired(*found));
        if any_expired(stamp) {
            expired.get_or_insert((term, stamp));
        } else {
            self.waiter_leases.spared = Duration::ZERO;
        }
        let due = expired.filter(|(_, found)| stamp.0.saturating_sub(found.0) >= LEASE_GRACE_MS);
        let due = due.map(|(_, found)| EndedLeases::ExpiredBefore(found)).filter(|due| self.may_end(*due, waiters));
        if due.is_some() || waiters.can_serve() {
            self.command(encode_serve_waiters(stamp, due));
        }
        self.remove_dead_waiters(now);
    }

    /// Call this with each tick of long work. While a large reply travels, its node cannot renew its lease.
    pub(crate) fn spare_leases(&mut self) {
        let holds_much = self.machine.data().is_some_and(|data| request_limits().is_large(data.waiters().held_bytes()));
        if holds_much && self.waiter_leases.spared < MAX_POSTPONED && self.waiter_leases.expired.take().is_some() {
            self.waiter_leases.spared += self.timing.tick;
        }
    }

    /// Writes can wait for a script or for memory. The end of a lease must not overtake a confirmation or a renewal.
    fn may_end(&self, leases: EndedLeases, waiters: &Waiters) -> bool {
        !self.leader.queue.writes().any(|QueuedWrite { ticket, ops, .. }| {
            waiters.has_one_of(ticket.process.tracker(), leases) && matches!(only_op(ops), Some(Op::ChangeWaiter(_)))
        })
    }

    /// A follower remembers the process, because it may be the next leader.
    pub(super) fn waiters_ended(&mut self, process: Process, now: Now) {
        self.waiter_leases.ended.truncate(MAX_ENDED_PROCESSES - 1);
        self.waiter_leases.ended.insert(0, process.tracker());
        self.remove_dead_waiters(now);
    }

    /// Otherwise they would get elements until their lease expires.
    pub(super) fn remove_dead_waiters(&mut self, now: Now) {
        let Machine::Data(machine) = &self.machine else { return };
        let dead = self.waiter_leases.ended.iter().copied().filter(|process| machine.waiters().has_lease(*process));
        let due = dead.map(EndedLeases::OfProcess).filter(|lease| self.may_end(*lease, machine.waiters()));
        for lease in due.collect::<Vec<_>>() {
            self.command(encode_serve_waiters(self.stamp(now), Some(lease)));
        }
    }
}
