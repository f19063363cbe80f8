//! Lets the clients of one transaction join the next one. See `docs/design/transactions.md`.
//!
//! Clients that wait for their replies otherwise form two halves, which take turns. Much of a commit's cost does not
//! depend on its size, so one group is faster.

use crema_core::MonoTime;
use crema_core::limits::MAX_TXN_REQUESTS;
use std::time::Duration;

/// With fewer commands in a commit, their clients gain little.
const LEAST_COMMANDS: usize = 8;
const LONGEST_WAIT: Duration = Duration::from_millis(20);
/// After so many waits in vain, the clients probably do not wait for their replies. Then only one of `RETRY` commits waits.
const MOST_MISSES: u32 = 3;
const RETRY: u32 = 16;

/// By one transaction. A run is one request with many commands.
#[derive(Clone, Copy, Default)]
pub(super) struct Answered {
    pub(super) requests: usize,
    pub(super) commands: usize,
}

#[derive(Default)]
pub(super) struct GroupCommit {
    /// Of the last attempt.
    began: MonoTime,
    /// The next one begins with so many requests, or at this time.
    wanted: Option<(usize, MonoTime)>,
    /// Large commits since a wait has reached its number.
    misses: u32,
}

impl GroupCommit {
    /// A transaction has answered some requests, and others are queued.
    pub(super) fn committed(&mut self, Answered { requests, commands }: Answered, queued: usize, now: MonoTime) {
        if commands < LEAST_COMMANDS {
            return;
        }
        if self.misses < MOST_MISSES || self.misses.is_multiple_of(RETRY) {
            // The participants need about as long again for `Finish`, and take no lock before.
            let until = now.after((2 * now.since(self.began)).min(LONGEST_WAIT));
            self.wanted = Some(((queued + requests - requests / 8).min(MAX_TXN_REQUESTS), until));
        }
        self.misses = self.misses.wrapping_add(1);
    }

    /// Returns whether an attempt with so many requests begins now. With `None`, it must not wait.
    pub(super) fn begin(&mut self, queued: Option<usize>, now: MonoTime) -> bool {
        if self.wanted.take_if(|(count, _)| queued >= Some(*count)).is_some() {
            // Steady arrivals also reach the number once, but not twice in a row.
            self.misses = if self.misses > MOST_MISSES { MOST_MISSES - 1 } else { 0 };
        }
        self.wanted.take_if(|(_, until)| *until <= now || queued.is_none());
        self.began = now;
        self.wanted.is_none()
    }

    /// When the wait ends.
    pub(super) fn due(&self) -> Option<MonoTime> {
        self.wanted.map(|(_, until)| until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonoTime {
        MonoTime(0).after(Duration::from_millis(ms))
    }

    #[test]
    fn it_waits_for_the_answered_clients_and_at_most_twice_as_long_as_a_commit_takes() {
        for (queued, ms, begins) in [(23, 23, false), (24, 9, true), (10, 24, true)] {
            let mut group = GroupCommit::default();
            group.committed(Answered { requests: 16, commands: 16 }, 10, at(8));
            assert_eq!(group.begin(Some(queued), at(ms)), begins, "{queued} at {ms}");
        }
    }

    #[test]
    fn it_seldom_waits_for_clients_that_do_not_return_and_never_for_a_few() {
        for (requests, commands, waits) in [(16, 16, 6), (2, 32, 6), (7, 7, 0)] {
            let mut group = GroupCommit::default();
            let has_waited = |round: &u64| {
                assert!(group.begin(Some(requests), at(100 * round)));
                group.committed(Answered { requests, commands }, requests, at(100 * round + 8));
                group.due().is_some()
            };
            assert_eq!((0..64).filter(has_waited).count(), waits);
        }
    }
}
