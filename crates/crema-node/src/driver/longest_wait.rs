//! The delay in the queues before the host. It becomes part of [`crema_shard::HostStatus::queue_delay`].

use crema_core::MonoTime;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

const KEPT_FOR: Duration = Duration::from_secs(1);

/// The longest recent wait, and when it ended.
#[derive(Debug, Default)]
pub(crate) struct LongestWait(Mutex<(Duration, MonoTime)>);

impl LongestWait {
    /// A client has waited for others between these times.
    pub(crate) fn note(&self, since: MonoTime, now: MonoTime) {
        let mut longest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if now.since(since) >= longest.0 || now.since(longest.1) >= KEPT_FOR {
            *longest = (now.since(since), now);
        }
    }

    pub(super) fn at(&self, now: MonoTime) -> Duration {
        let (wait, ended) = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if now.since(ended) <= KEPT_FOR { wait } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_wait_stays_for_a_second() {
        let (longest, at) = (LongestWait::default(), |ms: u64| MonoTime(ms * 1_000_000));
        for (since, now, shown_ms) in [(0, 300, 300), (400, 500, 300), (1_300, 1_400, 100)] {
            longest.note(at(since), at(now));
            assert_eq!(longest.at(at(now)).as_millis(), shown_ms);
        }
        assert_eq!(longest.at(at(2_500)), Duration::ZERO);
    }
}
