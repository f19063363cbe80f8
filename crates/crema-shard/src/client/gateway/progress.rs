//! A request fails if its shard makes no progress for its whole time, and not because others are before it. See
//! `docs/design/overload.md`.

use crema_core::MonoTime;
use std::time::Duration;

/// A longer time without an answer is a stall, and no delay in the queue.
const LONGEST_STEADY_GAP: Duration = Duration::from_secs(1);

/// When a shard has last worked through one kind of requests: reads, long reads, or writes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    last: MonoTime,
    /// The end of the last stall.
    steady_since: MonoTime,
}

impl Progress {
    #[inline]
    pub(super) fn note(&mut self, now: MonoTime) {
        if now.since(std::mem::replace(&mut self.last, now)) >= LONGEST_STEADY_GAP {
            self.steady_since = now;
        }
    }

    /// The shard does long work, which is no delay in the queue either.
    pub(super) fn pause(&mut self, now: MonoTime) {
        self.steady_since = now;
    }

    /// Lets the time of a request begin with the last progress. Returns whether that has moved its deadline.
    #[inline]
    pub(super) fn renew(self, deadline: &mut MonoTime, patience: Duration) -> bool {
        let renewed = self.last.after(patience);
        renewed > *deadline && {
            *deadline = renewed;
            true
        }
    }

    /// The same once a quarter of its time is over, so that most ticks change nothing.
    #[inline]
    pub(super) fn renew_if_due(self, deadline: &mut MonoTime, patience: Duration, now: MonoTime) -> bool {
        deadline.since(now) < patience - patience / 4 && self.renew(deadline, patience)
    }

    /// How long a request has waited only because others were before it.
    pub(super) fn delay_of(self, arrived: MonoTime) -> Duration {
        self.last.since(arrived.max(self.steady_since))
    }
}
