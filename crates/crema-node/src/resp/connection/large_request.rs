//! A command or transaction that is too large for the memory of clients. It [claims](crate::resident) its memory instead.
//!
//! ```text
//!   waits for its turn --> waits until its copies fit --> is received --> is executed --> the next one's turn
//! ```

use crate::resident::CLAIMS;
use crate::resp::shared::FrontConfig;
use crema_core::MonoTime;
use std::sync::Arc;
use std::time::Duration;

/// It then goes on without room. Memory can stay high for reasons that eviction does not cure.
const PATIENCE: Duration = Duration::from_secs(5);
/// While others wait, its client must send so many bytes in each such time.
const LEAST_PROGRESS: (usize, Duration) = (256 * 1024, Duration::from_secs(1));

pub(super) struct LargeRequest {
    front: Arc<FrontConfig>,
    client: u64,
    place: Option<u64>,
    /// When its turn began.
    began: Option<MonoTime>,
    /// The copies of so many bytes have fitted.
    admitted: u64,
    /// The most of any of its commands.
    copies: u64,
    is_planned: bool,
    /// The received bytes at its last progress, and when that was.
    progress: (usize, MonoTime),
}

impl LargeRequest {
    pub(super) fn new(front: Arc<FrontConfig>, client: u64, now: MonoTime) -> LargeRequest {
        LargeRequest {
            front,
            client,
            place: None,
            began: None,
            admitted: 0,
            copies: 0,
            is_planned: false,
            progress: (0, now),
        }
    }

    /// Whether the connection may read and plan. It has `received` of at least so many `bytes`.
    pub(super) fn may_go_on(&mut self, received: usize, bytes: u64, copies: u64, now: MonoTime) -> bool {
        if self.is_planned {
            CLAIMS.claim(self.claimed());
            return false;
        }
        if !self.front.large_requests.exempts(self.client, &mut self.place) {
            return false;
        }
        self.copies = self.copies.max(copies);
        let waited = now.since(*self.began.get_or_insert(now));
        if bytes > self.admitted || received.abs_diff(self.progress.0) >= LEAST_PROGRESS.0 {
            self.progress = (received, now);
        }
        // Data does not give way to a silent client.
        if !self.is_slow(now) {
            CLAIMS.claim(self.copies * bytes);
        }
        // The worker that makes the last copy waits for its own room.
        let fits = || CLAIMS.fits(((self.copies - 1) * bytes).saturating_sub(received as u64));
        if bytes > self.admitted && (waited >= PATIENCE || self.copies * bytes > CLAIMS.most() || fits()) {
            // Further arguments need no check each.
            self.admitted = bytes + bytes / 32;
        }
        bytes <= self.admitted
    }

    /// So many bytes of the connection do not count in its account.
    pub(super) fn claimed(&self) -> u64 {
        self.copies * self.admitted
    }

    /// The connection plans nothing more until it has dropped this.
    pub(super) fn set_planned(&mut self) {
        self.is_planned = true;
    }

    pub(super) fn is_planned(&self) -> bool {
        self.is_planned
    }

    /// Call this while the node, and not its client, delays it.
    pub(super) fn excuse(&mut self, now: MonoTime) {
        self.progress.1 = now;
    }

    /// Whether its client has stopped sending, and others wait for it.
    pub(super) fn is_in_the_way(&self, now: MonoTime) -> bool {
        self.is_slow(now) && self.front.large_requests.has_queue()
    }

    fn is_slow(&self, now: MonoTime) -> bool {
        now.since(self.progress.1) > LEAST_PROGRESS.1
    }
}

impl Drop for LargeRequest {
    fn drop(&mut self) {
        self.front.wake(self.front.large_requests.leave(self.client, self.place));
    }
}
