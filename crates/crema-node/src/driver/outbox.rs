//! What the driver has for one connection.

use crema_core::MonoTime;
use crema_shard::effect::Work;
use crema_shard::{Account, ClientResult, Delivery, Reservation, Token, Unread};
use futures_util::task::AtomicWaker;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;

/// Results for one connection.
#[derive(Debug)]
pub struct Outbox {
    done: Mutex<Done>,
    /// With `waker`, it does what a `Notify` does, for one task and without a lock.
    is_woken: AtomicBool,
    waker: AtomicWaker,
    /// Set with the first message. Most connections never get one.
    gets_messages: AtomicBool,
    account: Arc<Account>,
    closed: AtomicBool,
    slow: AtomicBool,
    /// See [`Outbox::postpone`].
    postponed: AtomicU64,
    has_work_reports: AtomicBool,
}

#[derive(Debug, Default)]
struct Done {
    results: Vec<(Token, ClientResult)>,
    /// Memory reserved for these results.
    reservations: Vec<Reservation>,
    messages: VecDeque<(Delivery, Unread)>,
    /// The last request that has begun to wait for a key.
    blocked: Option<Token>,
    worked: Vec<Work>,
}

const KEPT_MESSAGES: usize = 64;
const MAX_WORK_REPORTS: usize = 256;

impl Outbox {
    /// `account` counts the connection's memory.
    pub fn new(account: Arc<Account>) -> Outbox {
        let (done, is_woken, waker, gets_messages, closed, slow, postponed, has_work_reports) = Default::default();
        Outbox { done, is_woken, waker, gets_messages, account, closed, slow, postponed, has_work_reports }
    }

    pub(super) fn wake(&self) {
        self.is_woken.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Its requests wait for others, and now have deadlines up to this time.
    pub fn postpone(&self, deadline: MonoTime) {
        self.postponed.fetch_max(deadline.0, Ordering::Relaxed);
    }

    /// The driver answers a request by this time, even if its own deadline was earlier.
    pub fn postponed(&self) -> MonoTime {
        MonoTime(self.postponed.load(Ordering::Relaxed))
    }
    /// Counts the connection's memory.
    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }
    /// Adds results and wakes the connection.
    pub fn deliver(&self, results: impl IntoIterator<Item = (Token, ClientResult)>) {
        self.deliver_reserved(results, &mut Vec::new());
    }
    /// The same, with the memory reserved for the results.
    pub fn deliver_reserved(
        &self,
        results: impl IntoIterator<Item = (Token, ClientResult)>,
        reservations: &mut Vec<Reservation>,
    ) {
        {
            let mut done = self.done.lock().expect("no panic while held");
            done.results.extend(results);
            done.reservations.append(reservations);
        }
        self.wake();
    }
    /// Moves all results into `into`, and returns whether it has any. `reservations` has their reservations.
    pub fn take(&self, into: &mut Vec<(Token, ClientResult)>, reservations: &mut Vec<Reservation>) -> bool {
        let mut done = self.done.lock().expect("no panic while held");
        into.append(&mut done.results);
        reservations.append(&mut done.reservations);
        !into.is_empty()
    }
    /// A command is slow itself. Only a script that stops writes wakes the connection.
    pub(super) fn report_work(&self, work: Work) {
        let is_urgent = work.has_stopped.is_some();
        let worked = &mut self.done.lock().expect("no panic while held").worked;
        // The callers of the Rust API take none.
        worked.truncate(MAX_WORK_REPORTS - 1);
        worked.push(work);
        self.has_work_reports.store(true, Ordering::Release);
        if is_urgent {
            self.wake();
        }
    }
    /// Call this after [`Outbox::take`]. Then it has the reports for those results.
    #[inline]
    pub(crate) fn take_work(&self) -> Vec<Work> {
        match self.has_work_reports.load(Ordering::Relaxed) && self.has_work_reports.swap(false, Ordering::Acquire) {
            true => std::mem::take(&mut self.done.lock().expect("no panic while held").worked),
            false => Vec::new(),
        }
    }
    /// Reports that the request waits for a key, and wakes the connection.
    pub fn report_blocked(&self, token: Token) {
        self.done.lock().expect("no panic while held").blocked = Some(token);
        self.wake();
    }
    /// Whether this request is the last one that has begun to wait for a key.
    pub fn has_blocked(&self, token: Token) -> bool {
        self.done.lock().expect("no panic while held").blocked == Some(token)
    }
    /// Adds messages and wakes the connection. A subscriber that is too slow is marked instead. Returns whether the
    /// node needs `dismiss_slowest`.
    pub fn deliver_messages(&self, deliveries: impl IntoIterator<Item = Delivery>) -> bool {
        self.gets_messages.store(true, Ordering::Release);
        let mut done = self.done.lock().expect("no panic while held");
        for delivery in deliveries.into_iter().take_while(|_| !self.is_slow()) {
            let unread = delivery.count(&self.account);
            done.messages.push_back((delivery, unread));
        }
        drop(done);
        if self.account.unread() > self.account.ledger().max_unread() {
            self.mark_slow();
        }
        self.wake();
        self.account.ledger().messages() > self.account.ledger().max_messages()
    }

    fn mark_slow(&self) {
        self.slow.store(true, Ordering::Release);
        self.done.lock().expect("no panic while held").messages = VecDeque::new();
        self.wake();
    }
    /// Takes the next message, perhaps only if it is for the client's cache. It counts until both parts are dropped.
    pub fn take_message(&self, only_for_cache: bool) -> Option<(Delivery, Unread)> {
        self.gets_messages.load(Ordering::Acquire).then_some(())?;
        let mut done = self.done.lock().expect("no panic while held");
        let Some((next, _)) = done.messages.front() else {
            done.messages.shrink_to(KEPT_MESSAGES);
            return None;
        };
        if only_for_cache && !next.content.is_for_cache() {
            return None;
        }
        done.messages.pop_front()
    }
    /// Drops waiting messages.
    pub fn discard_messages(&self, drop_it: impl Fn(&Delivery) -> bool) {
        self.done.lock().expect("no panic while held").messages.retain(|(delivery, _)| !drop_it(delivery));
    }
    /// Whether messages were dropped, because the client did not read them in time. Disconnect it.
    pub fn is_slow(&self) -> bool {
        self.slow.load(Ordering::Acquire)
    }
    /// Waits for a wake-up, possibly without results. Cancel-safe. Only one task may wait.
    pub async fn ready(&self) {
        let take = || self.is_woken.load(Ordering::Relaxed) && self.is_woken.swap(false, Ordering::Acquire);
        std::future::poll_fn(|cx| {
            if take() {
                return Poll::Ready(());
            }
            self.waker.register(cx.waker());
            if take() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
    /// Whether the connection has ended.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }
}

/// Marks the subscribers with the most unread bytes as slow, until the messages of the others fit. Returns the limit, if
/// it has marked any.
pub(super) fn dismiss_slowest<'o>(all: impl Iterator<Item = &'o Outbox>) -> Option<u64> {
    let mut behind = Vec::from_iter(all.filter(|outbox| outbox.account.unread() > 0));
    behind.sort_by_cached_key(|outbox| (!outbox.is_slow(), std::cmp::Reverse(outbox.account.unread())));
    // A connection holds the message that it is writing until it has ended.
    let (mut leaving, mut reached) = (0, None);
    for outbox in behind {
        let memory = outbox.account.ledger();
        if memory.messages() <= memory.max_messages() + leaving {
            break;
        }
        if !outbox.is_slow() {
            outbox.mark_slow();
            reached = Some(memory.max_messages());
        }
        leaving += outbox.account.unread();
    }
    reached
}
