//! The last step when memory is short. A client is disconnected only if it is *stalled*, and others need its memory.

use super::account::Account;
use super::ledger::Ledger;
use crema_core::MonoTime;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A client is stalled if the node has waited so long for it, and it has not sent or read so many bytes.
pub const PATIENCE: Duration = Duration::from_secs(1);
const PROGRESS_BYTES: u64 = 256 * 1024;
/// How often a connection reports its wait. One such wait is enough while the process has no room at all.
pub const CHECK: Duration = Duration::from_millis(200);

/// Measures how long a connection waits for its client.
#[derive(Debug, Default)]
pub struct Progress {
    waits_since: Option<MonoTime>,
    moved_bytes: u64,
}

impl Progress {
    /// The socket has read or written bytes.
    #[inline]
    pub fn moved(&mut self, bytes: usize) {
        self.moved_bytes += bytes as u64;
    }

    /// Takes whether the connection waits for its client: to read its replies, or to send the rest of a request.
    #[inline]
    pub fn update(&mut self, account: &Account, waits: bool, now: impl FnOnce() -> MonoTime) {
        if waits != self.waits_since.is_some() || self.moved_bytes >= PROGRESS_BYTES {
            *self = Progress { waits_since: waits.then(now), moved_bytes: 0 };
            account.stalled_ms.store(0, Relaxed);
        }
    }

    /// Whether [`Progress::report`] is due within [`CHECK`].
    pub fn needs_report(&self, account: &Account) -> bool {
        self.waits_since.is_some() && stalled_for(account) < PATIENCE
    }

    /// Call this only while the socket has nothing to do, so that a slow node blames no client. Returns the wait.
    /// A client `needs_pool` if it is blocked in a write, and its connection lacks the memory to read ahead.
    pub fn report(&self, account: &Account, needs_pool: bool, now: MonoTime) -> Duration {
        let waited = self.waits_since.map_or(Duration::ZERO, |since| now.since(since));
        account.stalled_ms.store(waited.as_millis() as u64, Relaxed);
        account.needs_pool.store(needs_pool, Relaxed);
        waited
    }
}

fn stalled_for(account: &Account) -> Duration {
    Duration::from_millis(account.stalled_ms.load(Relaxed))
}

/// Whether [`choose`] can find a client.
pub fn is_needed(ledger: &Ledger) -> bool {
    ledger.is_short() || ledger.queued() > 0
}

/// The clients to disconnect. It returns each one once.
pub fn choose<C>(ledger: &Ledger, mut clients: Vec<C>, account_of: impl Fn(&C) -> &Account) -> Vec<C> {
    let (first, queued, lacks_room) = {
        let queue = &ledger.lock().queue;
        (queue.first(), queue.len(), queue.turn.lacks_room_since.is_some())
    };
    let unread: u64 = clients.iter().map(|client| account_of(client).unread()).sum();
    let sharers = (unread / ledger.messages().max(1)).max(1);
    let bytes_of = |client: &C| account_of(client).bytes() + account_of(client).unread() / sharers;
    let is_exhausted = ledger.pooled() > ledger.limit() && ledger.room() == 0;
    clients.retain(|client| stalled_for(account_of(client)) >= if is_exhausted { CHECK } else { PATIENCE });

    let with_turn = clients.extract_if(.., |client| Some(account_of(client).id) == first);
    let mut chosen = Vec::from_iter(with_turn.filter(|_| queued > 1));
    clients.sort_by_cached_key(bytes_of);
    // One client may exceed the pool with the reply of a write, as long as no other one waits.
    let others = ledger.pooled().saturating_sub(clients.last().map_or(0, bytes_of));
    let has_waiter = queued > 0 || clients.iter().any(|client| account_of(client).needs_pool.load(Relaxed));
    if lacks_room || ledger.is_short() && has_waiter || others > ledger.pool() {
        let (mut stalled, tolerated) =
            (clients.iter().map(bytes_of).sum::<u64>(), super::plan::reserve_of_pool(ledger.pool()));
        while let Some(largest) = clients.pop().filter(|_| stalled > tolerated) {
            stalled = stalled.saturating_sub(bytes_of(&largest));
            chosen.push(largest);
        }
    }
    chosen.iter().for_each(|client| account_of(client).stalled_ms.store(0, Relaxed));
    chosen
}
