//! The memory that clients use on a node.
//!
//! ```text
//!   connection task --set_held--> Account --+                      when memory is short:
//!   gateway ---------reserve----> Reservation ----+--> Ledger      1. the node stops reading from large clients
//!   result that waits for its connection ---+    (limit, used)     2. after a while it disconnects the largest client
//! ```
//!
//! An account counts the buffers of its connection and the bytes that the gateway has reserved for large replies. For
//! small replies the connection counts [`crate::ClientRequest::room`].
//!
//! Messages for subscribers count for the node, because their clients share them. An account knows how many bytes its
//! client has not read, so that the slowest one can be disconnected.
//!
//! *Invariant:* a large reply is copied only after its bytes were reserved. So `used` exceeds the limit only by the
//! bytes that connections add between two checks, and by one client within [`Ledger::max_client_bytes`].
//!
//! All types are thread-safe. The shell decides when to disconnect a client.

mod gathering;

use crema_core::limits::{MAX_REPLY_BYTES, MAX_REQUEST_BYTES, PLAIN_REQUEST_BYTES};
use gathering::{Gathering, Stake};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The node reads from clients below this, until nearly all memory of clients is used.
pub const SMALL_CLIENT_BYTES: u64 = 64 * 1024;
/// For what does not grow with the limit: the memory of the program itself, and the buffers of a connection.
const SPARE_BYTES: u64 = 6 * 1024 * 1024;
/// A falling limit loses this part of its distance to the goal in each step.
const SHRINK_PARTS: u64 = 8;
const LEAST_MESSAGE_BYTES: u64 = 9 * 1024 * 1024;

/// For an open request in the node's tables, which can be half empty.
pub const NODE_REQUEST_BYTES: usize = 768;

/// Whether a table of requests should shrink after a burst. Otherwise it would keep memory that no account counts.
pub(crate) fn has_spare_room(len: usize, capacity: usize) -> bool {
    capacity > 2048 && len < capacity / 4
}

/// The room for a reply that has needed so many bytes. Its value may grow meanwhile.
pub(crate) fn with_spare_room(bytes: u64) -> u64 {
    bytes + bytes / 16
}

/// The budget of a node.
#[derive(Debug)]
pub struct Ledger {
    limit: AtomicU64,
    /// What the limit is falling to.
    goal: AtomicU64,
    used: AtomicU64,
    /// Clients that hold more than [`SMALL_CLIENT_BYTES`].
    large: AtomicU64,
    refused: AtomicU64,
    /// The part of `used` that waiting messages take.
    messages: AtomicU64,
    gathering: Gathering,
}

impl Ledger {
    /// A budget of `limit` bytes.
    pub fn new(limit: u64) -> Arc<Ledger> {
        Arc::new(Ledger {
            limit: AtomicU64::new(limit),
            goal: AtomicU64::new(limit),
            used: AtomicU64::new(0),
            large: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            messages: AtomicU64::new(0),
            gathering: Gathering::default(),
        })
    }

    /// Does not affect memory in use.
    pub fn set_limit(&self, bytes: u64) {
        [&self.limit, &self.goal].into_iter().for_each(|limit| limit.store(bytes, Ordering::Relaxed));
    }

    /// Call this again and again. Large clients wait at once, but the limit falls in steps, so that they can finish
    /// their requests.
    pub fn approach(&self, goal: u64) {
        let limit = self.limit();
        self.limit.store(goal.max(limit - limit.saturating_sub(goal).div_ceil(SHRINK_PARTS)), Ordering::Relaxed);
        self.goal.store(goal, Ordering::Relaxed);
    }

    /// Until the next [`Ledger::approach`], clients wait as if the limit were so low. None is disconnected for that.
    pub fn slow_down(&self, goal: u64) {
        self.goal.fetch_min(goal, Ordering::Relaxed);
    }

    /// Most bytes of all clients together.
    pub fn limit(&self) -> u64 {
        self.limit.load(Ordering::Relaxed)
    }

    /// Most bytes of one request. It exists twice while it is encoded, and its chunks make this limit smaller.
    pub fn max_request_bytes(&self) -> usize {
        (self.limit() / 3).clamp(PLAIN_REQUEST_BYTES as u64, MAX_REQUEST_BYTES as u64) as usize
    }

    /// Most bytes of one reply. The limit is four times as high on an empty node as on a full one, which must still
    /// return what it took then.
    pub fn max_reply_bytes(&self) -> u64 {
        let of_limit = self.limit().saturating_add(self.limit() / 3).max(PLAIN_REQUEST_BYTES as u64);
        of_limit.saturating_add(SPARE_BYTES).min(MAX_REPLY_BYTES as u64)
    }

    /// Most bytes that one client needs for a request or a reply. They can exceed the limit.
    pub fn max_client_bytes(&self) -> u64 {
        // A gathered reply has spare room, and as much again from the pool.
        with_spare_room(with_spare_room(self.max_reply_bytes())).max(2 * self.max_request_bytes() as u64) + SPARE_BYTES
    }

    /// Bytes that clients hold now.
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// The part of [`Ledger::used`] that waiting messages take.
    pub fn messages(&self) -> u64 {
        self.messages.load(Ordering::Relaxed)
    }

    /// Most bytes of waiting messages. The largest one always fits.
    pub fn max_messages(&self) -> u64 {
        self.limit().max(LEAST_MESSAGE_BYTES)
    }

    /// Wraps around for a decrease.
    fn add_messages(&self, bytes: u64) {
        [&self.used, &self.messages].into_iter().for_each(|sum| _ = sum.fetch_add(bytes, Ordering::Relaxed));
    }

    /// Refused reservations. While the number grows, clients wait for memory.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Bytes that one client may hold while memory is short.
    pub fn fair_share(&self) -> u64 {
        self.goal.load(Ordering::Relaxed) / self.large.load(Ordering::Relaxed).max(1)
    }

    /// Whether less than a quarter is left.
    pub fn is_short(&self) -> bool {
        self.is_short_with(0)
    }

    fn is_short_with(&self, more: u64) -> bool {
        let goal = self.goal.load(Ordering::Relaxed);
        self.used() + more > goal - goal / 4
    }

    /// Whether the limit is exceeded.
    pub fn is_over(&self) -> bool {
        self.used() > self.limit()
    }

    /// An account for a new client.
    pub fn open(self: &Arc<Self>) -> Arc<Account> {
        Arc::new(Account {
            memory: self.clone(),
            held: AtomicU64::new(0),
            reserved: AtomicU64::new(0),
            unread: AtomicU64::new(0),
            counts_as_large: AtomicBool::new(false),
        })
    }
}

/// The memory of one client.
#[derive(Debug)]
pub struct Account {
    memory: Arc<Ledger>,
    /// Bytes in the connection's buffers.
    held: AtomicU64,
    /// Bytes of its reservations.
    reserved: AtomicU64,
    /// Bytes of the messages that wait for it.
    unread: AtomicU64,
    counts_as_large: AtomicBool,
}

impl Account {
    /// The node's budget.
    pub fn memory(&self) -> &Arc<Ledger> {
        &self.memory
    }

    /// Bytes that the client holds or has reserved.
    pub fn bytes(&self) -> u64 {
        self.held.load(Ordering::Relaxed) + self.reserved.load(Ordering::Relaxed)
    }

    /// The part of [`Account::bytes`] for replies that are on their way.
    pub fn reserved(&self) -> u64 {
        self.reserved.load(Ordering::Relaxed)
    }

    /// Bytes of the messages that wait for it. Other clients may share them, so they are not in [`Account::bytes`].
    pub fn unread(&self) -> u64 {
        self.unread.load(Ordering::Relaxed)
    }

    /// `own` of the bytes are not shared.
    pub(crate) fn add_unread(self: &Arc<Self>, bytes: u64, own: u64) -> Unread {
        let [bytes, own] = [bytes, own].map(|bytes| u32::try_from(bytes).unwrap_or(u32::MAX));
        self.unread.fetch_add(bytes.into(), Ordering::Relaxed);
        self.memory.add_messages(own.into());
        Unread { account: self.clone(), bytes, own }
    }

    /// Sets the bytes in the buffers. Only the connection's task may call this.
    pub fn set_held(&self, bytes: u64) {
        self.set_held_and_release(bytes, []);
    }

    /// The same for buffers that now hold what `reservations` reserved. [`Ledger::used`] changes in one step, so it
    /// counts those bytes exactly once at all times. Reservations of other accounts are only dropped.
    pub fn set_held_and_release(&self, bytes: u64, reservations: impl IntoIterator<Item = Reservation>) {
        let own = reservations.into_iter().filter(|reservation| std::ptr::eq(&*reservation.account, self));
        let released: u64 = own.map(|mut reservation| std::mem::take(&mut reservation.bytes)).sum();
        let before = self.held.swap(bytes, Ordering::Relaxed) + released;
        self.reserved.fetch_sub(released, Ordering::Relaxed);
        if before != bytes {
            // Wraps around for a decrease.
            self.memory.used.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
        self.update_large_count();
    }

    /// Whether to stop reading from this client.
    pub fn must_wait(&self) -> bool {
        self.must_wait_for(0)
    }

    /// The same for a client that is about to need `more` bytes.
    pub fn must_wait_for(&self, more: u64) -> bool {
        let bytes = self.bytes() + more;
        let is_large =
            bytes > SMALL_CLIENT_BYTES && self.memory.is_short_with(more) && bytes >= self.memory.fair_share() / 2;
        // Hundreds of small clients can fill the memory, too.
        is_large || more > 0 && self.memory.used() > self.memory.goal.load(Ordering::Relaxed) / 8 * 7
    }

    /// Reserves memory for a reply. `None`: try again later.
    pub fn reserve(self: &Arc<Self>, bytes: u64) -> Option<Reservation> {
        let limit = self.memory.limit();
        self.reserve_within(bytes, limit)
    }

    /// The same for up to [`Ledger::max_reply_bytes`]. A very large reply waits until little else is in use.
    pub(crate) fn reserve_large(self: &Arc<Self>, bytes: u64) -> Option<Reservation> {
        let limit = self.memory.limit();
        self.reserve_within(bytes, limit.max(bytes.saturating_add(limit / 4)))
    }

    fn reserve_within(self: &Arc<Self>, bytes: u64, limit: u64) -> Option<Reservation> {
        let fits = |used: u64| used.checked_add(bytes).filter(|sum| *sum <= limit);
        if self.memory.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits).is_err() {
            self.memory.refused.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.reservation(bytes))
    }

    /// Counts a reply that exists already, also beyond the limit.
    pub(crate) fn count(self: &Arc<Self>, bytes: u64) -> Reservation {
        self.memory.used.fetch_add(bytes, Ordering::Relaxed);
        self.reservation(bytes)
    }

    fn reservation(self: &Arc<Self>, bytes: u64) -> Reservation {
        self.reserved.fetch_add(bytes, Ordering::Relaxed);
        self.update_large_count();
        Reservation { account: self.clone(), bytes, stake: Stake::default() }
    }

    fn update_large_count(&self) {
        let large = self.bytes() > SMALL_CLIENT_BYTES;
        if self.counts_as_large.swap(large, Ordering::Relaxed) != large {
            match large {
                true => self.memory.large.fetch_add(1, Ordering::Relaxed),
                false => self.memory.large.fetch_sub(1, Ordering::Relaxed),
            };
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        // Each reservation refers to the account, so no reservation is left.
        self.set_held(0);
    }
}

/// A reservation. Dropping it releases the bytes.
#[derive(Debug)]
pub struct Reservation {
    account: Arc<Account>,
    bytes: u64,
    stake: Stake,
}

impl Reservation {
    /// The reserved bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Takes over another reservation of the same account.
    pub(crate) fn add(&mut self, mut other: Reservation) {
        self.bytes += std::mem::take(&mut other.bytes);
        self.stake.add(std::mem::take(&mut other.stake));
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.account.memory.gathering.release(self.stake);
        if self.bytes == 0 {
            return;
        }
        self.account.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
        self.account.memory.used.fetch_sub(self.bytes, Ordering::Relaxed);
        self.account.update_large_count();
    }
}

/// A message that waits for one client. Dropping it releases its bytes.
#[derive(Debug)]
pub struct Unread {
    account: Arc<Account>,
    bytes: u32,
    own: u32,
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.account.unread.fetch_sub(self.bytes.into(), Ordering::Relaxed);
        self.account.memory.add_messages(u64::from(self.own).wrapping_neg());
    }
}

/// The bytes of a message that clients share. They count until it is dropped. All values are equal.
#[derive(Default)]
pub(crate) struct SharedBytes(OnceLock<(Arc<Ledger>, u64)>);

impl SharedBytes {
    pub(crate) fn count_once(&self, memory: &Arc<Ledger>, bytes: u64) {
        self.0.get_or_init(|| {
            memory.add_messages(bytes);
            (memory.clone(), bytes)
        });
    }
}

impl Drop for SharedBytes {
    fn drop(&mut self) {
        self.0.get().inspect(|(memory, bytes)| memory.add_messages(bytes.wrapping_neg()));
    }
}

impl PartialEq for SharedBytes {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for SharedBytes {}

impl std::fmt::Debug for SharedBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedBytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1024 * 1024;

    #[test]
    fn reservations_never_exceed_the_limit() {
        let memory = Ledger::new(10 * MB);
        let (a, b) = (memory.open(), memory.open());
        a.set_held(3 * MB);
        let first = a.reserve(4 * MB).expect("there is room");
        assert!(b.reserve(4 * MB).is_none());
        assert_eq!((memory.used(), memory.refused()), (7 * MB, 1));
        drop(first);
        assert!(b.reserve(4 * MB).is_some(), "dropping the reservation releases its bytes");
        assert_eq!(memory.used(), 3 * MB);
    }

    #[test]
    fn large_clients_wait_at_once_while_the_limit_falls_in_steps() {
        let memory = Ledger::new(40 * MB);
        let client = memory.open();
        client.set_held(20 * MB);
        assert!(!client.must_wait());
        memory.approach(8 * MB);
        assert!(client.must_wait() && memory.limit() == 36 * MB);
        memory.approach(50 * MB);
        assert!(!client.must_wait() && memory.limit() == 50 * MB);
    }

    #[test]
    fn held_bytes_replace_their_grants() {
        let memory = Ledger::new(10 * MB);
        let client = memory.open();
        for held in [3 * MB, 5 * MB, MB] {
            let reservations = [(); 2].map(|()| client.reserve(MB).unwrap());
            client.set_held_and_release(held, reservations);
            assert_eq!((memory.used(), client.bytes()), (held, held));
        }
    }

    #[test]
    fn a_closed_client_releases_all_its_memory() {
        let memory = Ledger::new(10 * MB);
        let client = memory.open();
        client.set_held(MB);
        let reservation = client.reserve(MB).unwrap();
        drop(client);
        assert_eq!(memory.used(), 2 * MB, "the undelivered result still holds memory");
        drop(reservation);
        assert_eq!((memory.used(), memory.fair_share()), (0, 10 * MB));
    }

    #[test]
    fn small_clients_are_read_while_large_ones_wait() {
        let memory = Ledger::new(8 * MB);
        let (small, large, larger) = (memory.open(), memory.open(), memory.open());
        small.set_held(1000);
        large.set_held(3 * MB);
        assert!(!large.must_wait(), "memory is not short");
        larger.set_held(4 * MB);
        assert_eq!(memory.fair_share(), 4 * MB);
        assert!(large.must_wait() && larger.must_wait() && !small.must_wait());
        larger.set_held(0);
        assert!(!large.must_wait());
    }
}
