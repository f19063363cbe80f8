//! The memory of one client: its buffers, and its reservations.

use super::cost::Cost;
use super::ledger::{Admission, Ledger};
use super::plan;
use super::queue::{Class, Turn};
use crate::input::Token;
use crema_core::mutant::{Mutant, planted};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;

/// The memory of one client.
#[derive(Debug)]
pub struct Account {
    ledger: Arc<Ledger>,
    pub(super) id: u64,
    /// Bytes in the connection's buffers that no reservation covers.
    held: AtomicU64,
    reserved: AtomicU64,
    /// Bytes of the messages that wait for it.
    pub(super) unread: AtomicU64,
    /// See [`super::relief::Progress`].
    pub(super) stalled_ms: AtomicU64,
    pub(super) needs_pool: AtomicBool,
    first_open: AtomicU64,
    /// See [`Account::take_queue_delay`].
    queue_delay_us: AtomicU64,
    waker: OnceLock<Waker>,
}

impl Ledger {
    /// An account for a new client.
    pub fn open(self: &Arc<Self>) -> Arc<Account> {
        let (ledger, id) = (self.clone(), self.accounts_opened.fetch_add(1, Relaxed));
        let (held, reserved, unread, stalled_ms, needs_pool, waker) = Default::default();
        Arc::new(Account {
            ledger,
            id,
            held,
            reserved,
            unread,
            stalled_ms,
            needs_pool,
            first_open: u64::MAX.into(),
            queue_delay_us: 0.into(),
            waker,
        })
    }
}

impl Account {
    /// That of its node.
    pub fn ledger(&self) -> &Arc<Ledger> {
        &self.ledger
    }

    /// It is woken when the client's turn begins. It must take no lock that is held while reservations are dropped.
    pub fn wake_with(&self, waker: Waker) {
        self.waker.get_or_init(|| waker);
    }

    /// Bytes that the client holds or has reserved.
    pub fn bytes(&self) -> u64 {
        self.held.load(Relaxed) + self.reserved.load(Relaxed)
    }

    /// Bytes of the messages that wait for it. Other clients may share them, so they are not in [`Account::bytes`].
    pub fn unread(&self) -> u64 {
        self.unread.load(Relaxed)
    }

    /// For a client that gets its replies in order: this one comes next.
    #[inline]
    pub fn set_first_open(&self, token: Token) {
        self.first_open.store(token.0, Relaxed);
    }

    /// One of its requests has waited so long for admission.
    pub(crate) fn note_queue_delay(&self, delay: Duration) {
        self.queue_delay_us.fetch_max(delay.as_micros() as u64, Relaxed);
    }

    /// The longest such wait since the last call.
    #[inline]
    pub fn take_queue_delay(&self) -> Duration {
        let has_waited = self.queue_delay_us.load(Relaxed) > 0;
        Duration::from_micros(if has_waited { self.queue_delay_us.swap(0, Relaxed) } else { 0 })
    }

    /// Whether this reply must wait: an earlier one is open, and the client holds more than half of the pool.
    pub(crate) fn would_pile_up(&self, token: Token) -> bool {
        token.0 > self.first_open.load(Relaxed) && self.held.load(Relaxed) > plan::share_of_client(self.ledger.pool())
    }

    /// Sets the bytes in the buffers. Only the connection's task may call this.
    pub fn set_held(&self, bytes: u64) {
        self.set_held_and_release(bytes, []);
    }

    /// The same for buffers that now hold what was reserved. The pool changes in one step, so it counts these bytes
    /// exactly once at all times.
    pub fn set_held_and_release(&self, bytes: u64, reservations: impl IntoIterator<Item = Reservation>) {
        let own = reservations.into_iter().filter(|one| std::ptr::eq(&*one.account, self) && !one.has_turn());
        let released: u64 = own.map(|mut reservation| std::mem::take(&mut reservation.bytes)).sum();
        let before = self.held.swap(bytes, Relaxed) + released;
        self.reserved.fetch_sub(released, Relaxed);
        if before != bytes {
            // Wraps around for a decrease.
            self.ledger.pooled.fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
    }

    /// A reservation without bytes. See [`Reservation::grow_to`].
    pub fn reservation(self: &Arc<Self>, class: Class) -> Reservation {
        Reservation { account: self.clone(), bytes: 0, unallocated: 0, class, state: State::Pooled }
    }

    /// Reserves a part of the pool, for a reply that has another way if this fails.
    pub fn reserve_share(self: &Arc<Self>, bytes: u64) -> Option<Reservation> {
        self.take_share(bytes).then(|| self.pooled(bytes))
    }

    /// The same for what would fail instead, such as a subscription. It can have the whole pool.
    pub fn reserve(self: &Arc<Self>, bytes: u64) -> Option<Reservation> {
        let most = self.ledger.limit().saturating_add(self.ledger.messages());
        self.ledger.take_pooled(bytes, most).then(|| self.pooled(bytes))
    }

    /// Counts a reply that exists already.
    pub(crate) fn count(self: &Arc<Self>, bytes: u64) -> Reservation {
        self.ledger.pooled.fetch_add(bytes, Relaxed);
        self.pooled(bytes)
    }

    /// A client may have as much of the pool as it leaves free. So smaller clients always find some.
    fn take_share(&self, bytes: u64) -> bool {
        self.ledger.take_pooled(bytes, self.ledger.pool().saturating_sub(self.bytes() + bytes))
    }

    fn pooled(self: &Arc<Self>, bytes: u64) -> Reservation {
        let mut reservation = self.reservation(Class::Reply);
        reservation.set_bytes(bytes);
        reservation
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        // Each reservation refers to the account, so none is left.
        self.set_held(0);
    }
}

/// Bytes of a client, or its place in the queue for them. Dropping it frees both.
#[derive(Debug)]
pub struct Reservation {
    account: Arc<Account>,
    bytes: u64,
    /// Its part of [`Turn::unallocated`].
    unallocated: u64,
    class: Class,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Pooled,
    /// Its bytes are in the pool, and it waits for more.
    Queued,
    /// Its bytes are beyond the pool.
    InTurn,
}

impl Reservation {
    /// The reserved bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether other clients wait until it is dropped.
    pub fn has_turn(&self) -> bool {
        self.state == State::InTurn
    }

    /// Grows to this cost. It keeps its present bytes unless the answer is [`Admission::Granted`].
    pub fn grow_to(&mut self, cost: Cost) -> Admission {
        let account = self.account.clone();
        let (ledger, more) = (&account.ledger, cost.pooled.saturating_sub(self.bytes));
        if !self.has_turn() && (more == 0 || account.take_share(more)) {
            self.set_bytes(self.bytes + more);
            self.leave_queue();
            return Admission::Granted;
        }
        if self.has_turn() && cost.bytes <= self.bytes {
            ledger.add_demand(cost);
            return Admission::Granted;
        }
        let mut state = ledger.lock();
        if self.state == State::Pooled {
            state.queue.join(account.id, account.waker.get());
            self.state = State::Queued;
        }
        if state.queue.first() != Some(account.id) {
            return Admission::Queued;
        }
        self.remove_from(&mut state.queue.turn);
        let admission = ledger.admit_in_turn(&mut state, self.class, cost);
        if admission == Admission::Granted {
            if !self.has_turn() {
                ledger.pooled.fetch_sub(self.bytes, Relaxed);
            }
            self.set_bytes(cost.bytes);
            (self.state, self.unallocated) = (State::InTurn, cost.bytes.saturating_sub(cost.allocated));
        }
        self.add_to(&mut state.queue.turn);
        admission
    }

    /// Its bytes exist now, as this class.
    pub fn set_allocated(&mut self, class: Class) {
        if self.has_turn() {
            let turn = &mut self.account.ledger.lock().queue.turn;
            self.remove_from(turn);
            (self.class, self.unallocated) = (class, 0);
            self.add_to(turn);
        }
    }

    /// Counts its bytes in the pool from now on, so that the next client need not wait for them.
    pub(crate) fn without_turn(self) -> Reservation {
        self.account.count(self.bytes)
    }

    /// Takes over the granted bytes of another reservation of the same client.
    pub(crate) fn add(&mut self, mut other: Reservation) {
        if other.has_turn() {
            std::mem::swap(self, &mut other);
        }
        if self.has_turn() {
            let ledger = &self.account.ledger;
            let turn = &mut ledger.lock().queue.turn;
            turn.bytes[self.class as usize] += other.bytes;
            match other.has_turn() {
                true => turn.bytes[other.class as usize] -= other.bytes,
                false => _ = ledger.pooled.fetch_sub(other.bytes, Relaxed),
            }
        }
        self.bytes += std::mem::take(&mut other.bytes);
    }

    fn set_bytes(&mut self, bytes: u64) {
        // Wraps around for a decrease.
        self.account.reserved.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        self.bytes = bytes;
    }

    fn add_to(&self, turn: &mut Turn) {
        if self.has_turn() {
            turn.bytes[self.class as usize] += self.bytes;
            turn.unallocated += self.unallocated;
        }
    }

    fn remove_from(&self, turn: &mut Turn) {
        if self.has_turn() {
            turn.bytes[self.class as usize] -= self.bytes;
            turn.unallocated -= self.unallocated;
        }
    }

    fn leave_queue(&mut self) {
        if self.state == State::Pooled {
            return;
        }
        let next = {
            let queue = &mut self.account.ledger.lock().queue;
            self.remove_from(&mut queue.turn);
            queue.leave(self.account.id, self.has_turn())
        };
        self.state = State::Pooled;
        if let Some(next) = next {
            next.wake();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 && !self.has_turn() && !planted(Mutant::LeakedReservation) {
            self.account.ledger.pooled.fetch_sub(self.bytes, Relaxed);
        }
        self.leave_queue();
        self.set_bytes(0);
    }
}
