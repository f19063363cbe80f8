//! The first shard lets one wide job at a time ask for holds, so that no two jobs wait for each other. See
//! `docs/design/wide-jobs.md`.

use crate::message::Ticket;
use crema_core::{MonoTime, NodeId, WideId};
use std::collections::VecDeque;
use std::time::Duration;

/// A turn ends after this time without a renewal, and a hold no sooner.
pub(crate) const HOLD_TIMEOUT: Duration = Duration::from_millis(600);

/// The jobs that want the turn, in the order of their arrival. The first one has it. Each home has at most one.
#[derive(Debug, Default)]
pub(super) struct Turns(VecDeque<Place>);

#[derive(Clone, Copy, Debug)]
struct Place {
    job: WideId,
    ticket: Ticket,
    renewed: MonoTime,
}

/// A job that has the turn, and must learn this.
pub(super) type Granted = Option<(WideId, Ticket)>;

impl Turns {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A later job of a home takes over the place of its earlier one.
    pub(super) fn ask(&mut self, job: WideId, ticket: Ticket, now: MonoTime) -> Granted {
        let place = Place { job, ticket, renewed: now };
        match self.0.iter_mut().find(|other| other.job.home == job.home) {
            Some(other) if other.job > job => {}
            Some(other) => *other = place,
            None => self.0.push_back(place),
        }
        self.first().filter(|(first, _)| *first == job)
    }

    pub(super) fn end(&mut self, job: WideId) -> Granted {
        self.remove(|place| place.job == job)
    }

    pub(super) fn end_silent(&mut self, now: MonoTime) -> Granted {
        self.remove(|place| now.since(place.renewed) >= HOLD_TIMEOUT)
    }

    /// The next job learns of its turn when it asks again.
    pub(super) fn end_of_node(&mut self, node: NodeId) {
        self.remove(|place| place.ticket.origin == node);
    }

    fn remove(&mut self, ends: impl Fn(&Place) -> bool) -> Granted {
        let before = self.first();
        self.0.retain(|place| !ends(place));
        self.first().filter(|first| Some(*first) != before)
    }

    fn first(&self) -> Granted {
        self.0.front().map(|place| (place.job, place.ticket))
    }
}
