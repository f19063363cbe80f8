//! Counts the operations in flight, and refuses new ones when the node stops.

use super::{CacheClient, Shared};
use crate::error::{CacheError, Result};
use std::sync::atomic::Ordering;
use std::time::Duration;

pub(crate) struct InFlight<'a>(&'a Shared);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let was = self.0.in_flight.fetch_sub(1, Ordering::SeqCst);
        if was == 1 && self.0.closed.load(Ordering::SeqCst) {
            self.0.ended.notify_waiters();
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    fn close(&self) {
        self.lanes.iter().chain([&self.waiting]).for_each(|lane| lane.close());
        self.stopping.notify_waiters();
    }
}

impl CacheClient {
    /// Fails if the client is closed.
    pub(crate) fn begin(&self) -> Result<InFlight<'_>> {
        // Count first. `finish` sets `closed` and then reads the count, so it misses no operation.
        self.shared.in_flight.fetch_add(1, Ordering::SeqCst);
        let operation = InFlight(&self.shared);
        if self.shared.closed.load(Ordering::SeqCst) { Err(CacheError::Stopped) } else { Ok(operation) }
    }

    /// Refuses new operations, and waits up to `within` for those in flight.
    pub(crate) async fn finish(&self, within: Duration) {
        self.shared.closed.store(true, Ordering::SeqCst);
        self.shared.stopping.notify_waiters();
        let all = async {
            loop {
                // Created before the check, so that no notification is lost.
                let ended = self.shared.ended.notified();
                if self.shared.in_flight.load(Ordering::SeqCst) == 0 {
                    return;
                }
                ended.await;
            }
        };
        if tokio::time::timeout(within, all).await.is_err() {
            tracing::warn!("some operations of this program did not finish within {within:?}");
        }
        self.close();
    }

    pub(crate) fn close(&self) {
        self.shared.closed.store(true, Ordering::SeqCst);
        self.shared.close();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.shared.closed.load(Ordering::Acquire)
    }
}
