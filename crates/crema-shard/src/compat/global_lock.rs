//! Before cluster version 16, the first shard lets one transaction at a time ask for shard locks, so that no two wait for each other.

use crate::message::Ticket;
use crate::timing::LOCK_TIMEOUT;
use crema_core::{MonoTime, NodeId, TxnId};
use std::collections::VecDeque;

/// The transactions that want it, in the order of their arrival. The first one has it. Each coordinator has at most one.
#[derive(Debug, Default)]
pub(crate) struct GlobalLock(VecDeque<Place>);

#[derive(Clone, Copy, Debug)]
struct Place {
    job: TxnId,
    ticket: Ticket,
    renewed: MonoTime,
}

/// A transaction that has the lock, and must learn this.
pub(crate) type Owner = Option<(TxnId, Ticket)>;

impl GlobalLock {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A later transaction of a coordinator takes over the place of its earlier one.
    pub(crate) fn ask(&mut self, job: TxnId, ticket: Ticket, now: MonoTime) -> Owner {
        let place = Place { job, ticket, renewed: now };
        match self.0.iter_mut().find(|other| other.job.coordinator == job.coordinator) {
            Some(other) if other.job > job => {}
            Some(other) => *other = place,
            None => self.0.push_back(place),
        }
        self.first().filter(|(first, _)| *first == job)
    }

    pub(crate) fn end(&mut self, job: TxnId) -> Owner {
        self.remove(|place| place.job == job)
    }

    pub(crate) fn end_silent(&mut self, now: MonoTime) -> Owner {
        self.remove(|place| now.since(place.renewed) >= LOCK_TIMEOUT)
    }

    /// The next owner learns of it when it asks again.
    pub(crate) fn end_of_node(&mut self, node: NodeId) {
        self.remove(|place| place.ticket.origin == node);
    }

    fn remove(&mut self, ends: impl Fn(&Place) -> bool) -> Owner {
        let before = self.first();
        self.0.retain(|place| !ends(place));
        self.first().filter(|first| Some(*first) != before)
    }

    fn first(&self) -> Owner {
        self.0.front().map(|place| (place.job, place.ticket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::{Process, ShardId};

    fn ask(lock: &mut GlobalLock, (coordinator, number): (u32, u64), ms: u64) -> Option<u64> {
        let job = TxnId { coordinator: ShardId(coordinator), number, ..TxnId::default() };
        let ticket = Ticket { origin: NodeId(coordinator.into()), process: Process::default(), id: 0 };
        lock.ask(job, ticket, MonoTime(ms * 1_000_000)).map(|(job, _)| job.number)
    }

    #[test]
    fn the_lock_goes_to_the_next_coordinator_when_its_owner_is_silent() {
        let mut lock = GlobalLock::default();
        assert_eq!([ask(&mut lock, (1, 1), 0), ask(&mut lock, (2, 7), 100)], [Some(1), None]);
        assert_eq!(ask(&mut lock, (1, 2), 0), Some(2), "a later transaction keeps the place");
        assert_eq!(ask(&mut lock, (1, 1), 500), None, "a late copy renews nothing");
        assert_eq!(lock.end_silent(MonoTime(599_000_000)), None);
        assert_eq!(lock.end_silent(MonoTime(600_000_000)).map(|(job, _)| job.number), Some(7));
        lock.end_of_node(NodeId(2));
        assert!(lock.is_empty());
    }
}
