//! A command or transaction that is too large for the memory of clients. It [claims](crate::resident) its memory instead.
//!
//! ```text
//!   waits for its turn --> waits until its copies fit --> is received --> is executed --> the next one's turn
//! ```

use crate::resident::CLAIMS;
use crate::resp::shared::FrontConfig;
use crate::resp::size_limits::Size;
use crema_core::MonoTime;
use std::sync::Arc;
use std::time::Duration;

/// It is refused after so long without its turn, or in its turn without room.
const TURN_PATIENCE: Duration = Duration::from_secs(60);
const ROOM_PATIENCE: Duration = Duration::from_secs(5);
/// So long it also waits for *spare* room: for its operations, and for what other nodes send meanwhile.
const SPARE_PATIENCE: Duration = Duration::from_secs(1);
/// Its turn ends so long after it was planned. Its shard may be stuck, and those of the others not.
const EXECUTES_FOR: Duration = Duration::from_secs(2);
/// While others wait, its client must send so many bytes in each such time.
const LEAST_PROGRESS: (usize, Duration) = (256 * 1024, Duration::from_secs(1));

/// What the connection does with the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Read,
    Wait,
    Refuse,
}

impl Size {
    /// The room that it needs after it has `waited` so long. No eviction can make more than `most`.
    fn room(self, copies: u64, waited: Duration, most: u64) -> u64 {
        let wants_spare = waited < SPARE_PATIENCE && copies * self.bytes + self.operation_bytes <= most;
        // The worker that makes the last copy waits for its own room.
        (copies - 1) * self.bytes + if wants_spare { self.bytes / 2 + self.operation_bytes } else { 0 }
    }
}

pub(super) struct LargeRequest {
    front: Arc<FrontConfig>,
    client: u64,
    place: Option<u64>,
    created: MonoTime,
    lacks_room_since: Option<MonoTime>,
    /// The sum of its earlier waits for room.
    waited_before: Duration,
    /// The copies of so many bytes have fitted.
    admitted: u64,
    /// The most of any of its commands.
    copies: u64,
    planned: Option<MonoTime>,
    /// The received bytes at its last progress, and when that was.
    progress: (usize, MonoTime),
}

impl LargeRequest {
    pub(super) fn new(front: Arc<FrontConfig>, client: u64, now: MonoTime) -> LargeRequest {
        LargeRequest {
            front,
            client,
            place: None,
            created: now,
            lacks_room_since: None,
            waited_before: Duration::ZERO,
            admitted: 0,
            copies: 0,
            planned: None,
            progress: (0, now),
        }
    }

    /// The connection has `received` so many of its bytes.
    pub(super) fn admit(&mut self, received: usize, size: Size, copies: u64, now: MonoTime) -> Admission {
        let bytes = size.bytes;
        if let Some(planned) = self.planned {
            CLAIMS.claim_copies(self.copies, self.admitted);
            if now.since(planned) >= EXECUTES_FOR {
                self.end_turn();
            }
            return Admission::Wait;
        }
        if !self.front.large_requests.exempts(self.client, &mut self.place) {
            return if now.since(self.created) < TURN_PATIENCE { Admission::Wait } else { Admission::Refuse };
        }
        self.copies = self.copies.max(copies);
        if bytes > self.admitted || received.abs_diff(self.progress.0) >= LEAST_PROGRESS.0 {
            self.progress = (received, now);
        }
        let waited = self.lacks_room_since.map_or(Duration::ZERO, |since| now.since(since));
        // Data does not give way to a silent client. It gives more with each second, because others hold memory, too.
        if !self.is_slow(now) {
            CLAIMS.claim_copies(self.copies + waited.as_secs(), size.weight());
        }
        let room = size.room(self.copies, self.waited_before + waited, CLAIMS.most());
        let fits = || CLAIMS.fits(room.saturating_sub(received as u64));
        // What can never fit is left to `SizeLimits`, whose error names the size that does.
        if bytes > self.admitted && (self.copies * bytes > CLAIMS.most() || fits()) {
            // Further arguments need no check each.
            self.admitted = bytes + bytes / 32;
            self.waited_before += waited;
        }
        self.lacks_room_since = (bytes > self.admitted).then(|| self.lacks_room_since.unwrap_or(now));
        match self.lacks_room_since {
            None => Admission::Read,
            Some(_) if waited < ROOM_PATIENCE => Admission::Wait,
            Some(_) => Admission::Refuse,
        }
    }

    /// So many bytes of the connection do not count in its account.
    pub(super) fn claimed(&self) -> u64 {
        self.copies * self.admitted
    }

    /// The connection plans nothing more until it has dropped this.
    pub(super) fn set_planned(&mut self, now: MonoTime) {
        self.planned = Some(now);
    }

    pub(super) fn is_planned(&self) -> bool {
        self.planned.is_some()
    }

    /// Call this while the node, and not its client, delays it.
    pub(super) fn excuse(&mut self, now: MonoTime) {
        self.progress.1 = now;
    }

    /// Whether its client has stopped sending, and others wait for it.
    pub(super) fn is_in_the_way(&self, now: MonoTime) -> bool {
        self.is_slow(now) && self.front.large_requests.has_queue()
    }

    fn end_turn(&mut self) {
        self.front.wake(self.front.large_requests.leave(self.client, self.place.take()));
    }

    fn is_slow(&self, now: MonoTime) -> bool {
        now.since(self.progress.1) > LEAST_PROGRESS.1
    }
}

impl Drop for LargeRequest {
    fn drop(&mut self) {
        self.end_turn();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_requests() -> [LargeRequest; 2] {
        let front = Arc::new(FrontConfig::new(crema_core::NodeId(1), "test"));
        [1, 2].map(|client| LargeRequest::new(front.clone(), client, MonoTime(0)))
    }

    /// Without bytes, it claims nothing from the other tests of this process.
    fn admit(request: &mut LargeRequest, after: Duration) -> Admission {
        request.admit(0, Size::default(), 1, MonoTime(0).after(after))
    }

    #[test]
    fn a_request_for_a_stuck_shard_gives_its_turn_to_the_next_one() {
        let [mut stuck, mut next] = two_requests();
        assert_eq!(admit(&mut stuck, Duration::ZERO), Admission::Read);
        stuck.set_planned(MonoTime(0));
        for (after, expected) in [(EXECUTES_FOR / 2, Admission::Wait), (EXECUTES_FOR, Admission::Read)] {
            assert_eq!([admit(&mut stuck, after), admit(&mut next, after)], [Admission::Wait, expected]);
        }
    }

    #[test]
    fn spare_room_delays_a_request_but_is_no_reason_to_refuse_it() {
        let size = Size { bytes: 4, operation_bytes: 24 };
        assert_eq!([Duration::ZERO, ROOM_PATIENCE].map(|waited| size.room(3, waited, 36)), [34, 8]);
        assert_eq!(size.room(3, Duration::ZERO, 35), 8, "no eviction can make it");
        assert_eq!(3 * size.weight(), 36);
    }

    #[test]
    fn a_request_that_gets_no_turn_is_refused() {
        let [mut first, mut next] = two_requests();
        assert_eq!(admit(&mut first, Duration::ZERO), Admission::Read);
        assert_eq!(admit(&mut next, TURN_PATIENCE / 2), Admission::Wait);
        assert_eq!(admit(&mut next, TURN_PATIENCE), Admission::Refuse);
    }
}
