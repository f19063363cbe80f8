//! Connects clients and embedded callers to the driver.

use crate::clock::NodeClock;
use crate::driver::{Input, Inputs};
use arc_swap::ArcSwap;
use crema_core::MonoTime;
use crema_shard::{
    Account, ClientMemory, ClientRequest, ClientResult, ConnId, Delivery, Grant, RoutingView, Token, WaitSignal,
};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// Results for one connection.
#[derive(Debug)]
pub struct Outbox {
    done: Mutex<Done>,
    notify: Notify,
    account: Arc<Account>,
    closed: AtomicBool,
    slow: AtomicBool,
    /// See [`Outbox::postpone`].
    postponed: AtomicU64,
}

#[derive(Debug, Default)]
struct Done {
    results: Vec<(Token, ClientResult)>,
    /// Memory reserved for these results.
    grants: Vec<Grant>,
    messages: VecDeque<(Delivery, Grant)>,
    /// Bytes of the messages.
    message_bytes: usize,
    /// The last request that has begun to wait for a key.
    blocked: Option<Token>,
}

/// A subscriber with more waiting messages is disconnected. Redis has the same limit.
const MAX_MESSAGE_BYTES: usize = 32 * 1024 * 1024;

impl Outbox {
    /// `account` counts the connection's memory.
    pub fn new(account: Arc<Account>) -> Outbox {
        let (closed, slow) = (AtomicBool::new(false), AtomicBool::new(false));
        Outbox { done: Mutex::default(), notify: Notify::new(), account, closed, slow, postponed: AtomicU64::new(0) }
    }

    /// Its requests wait for long work, and now have deadlines up to this time.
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
    pub fn deliver_reserved(&self, results: impl IntoIterator<Item = (Token, ClientResult)>, grants: &mut Vec<Grant>) {
        {
            let mut done = self.done.lock().expect("no panic while held");
            done.results.extend(results);
            done.grants.append(grants);
        }
        self.notify.notify_one();
    }
    /// Moves all results into `into`, and returns whether it has any. Drop `grants` after the account counts them.
    pub fn take(&self, into: &mut Vec<(Token, ClientResult)>, grants: &mut Vec<Grant>) -> bool {
        let mut done = self.done.lock().expect("no panic while held");
        into.append(&mut done.results);
        grants.append(&mut done.grants);
        !into.is_empty()
    }
    /// Reports that the request waits for a key, and wakes the connection.
    pub fn report_blocked(&self, token: Token) {
        self.done.lock().expect("no panic while held").blocked = Some(token);
        self.notify.notify_one();
    }
    /// Whether this request is the last one that has begun to wait for a key.
    pub fn has_blocked(&self, token: Token) -> bool {
        self.done.lock().expect("no panic while held").blocked == Some(token)
    }
    /// Adds messages and wakes the connection. A subscriber that is too slow is marked instead.
    pub fn deliver_messages(&self, deliveries: impl IntoIterator<Item = Delivery>) {
        let mut done = self.done.lock().expect("no panic while held");
        for delivery in deliveries {
            if self.is_slow() {
                break;
            }
            let size = delivery.size();
            match self.account.reserve(size as u64) {
                Some(grant) if done.message_bytes + size <= MAX_MESSAGE_BYTES => {
                    done.message_bytes += size;
                    done.messages.push_back((delivery, grant));
                }
                _ => {
                    self.slow.store(true, Ordering::Release);
                    done.messages = VecDeque::new();
                }
            }
        }
        drop(done);
        self.notify.notify_one();
    }
    /// Takes the next message, perhaps only if it is for the client's cache. Drop the grant after the account counts the
    /// message.
    pub fn take_message(&self, only_for_cache: bool) -> Option<(Delivery, Grant)> {
        let mut done = self.done.lock().expect("no panic while held");
        if only_for_cache && !done.messages.front()?.0.content.is_for_cache() {
            return None;
        }
        let (delivery, grant) = done.messages.pop_front()?;
        done.message_bytes -= delivery.size();
        Some((delivery, grant))
    }
    /// Drops waiting messages.
    pub fn discard_messages(&self, drop_it: impl Fn(&Delivery) -> bool) {
        let mut done = self.done.lock().expect("no panic while held");
        done.messages.retain(|(delivery, _)| !drop_it(delivery));
        done.message_bytes = done.messages.iter().map(|(delivery, _)| delivery.size()).sum();
    }
    /// Whether messages were dropped, because the client did not read them in time. Disconnect it.
    pub fn is_slow(&self) -> bool {
        self.slow.load(Ordering::Acquire)
    }
    /// Waits for a wake-up, possibly without results. Cancel-safe.
    pub async fn ready(&self) {
        self.notify.notified().await;
    }
    /// Whether the connection has ended.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }
}

/// An input from clients.
#[derive(Debug)]
pub enum ClientInput {
    /// A new connection.
    Open(ConnId, Arc<Outbox>),
    /// Requests, in order.
    Requests(Vec<ClientRequest>),
    /// `ClosedConns` has new entries.
    Closed,
}

/// Ended connections. They bypass the channel, so that the driver drops them before their queued requests.
#[derive(Debug, Default)]
pub(crate) struct ClosedConns {
    any: AtomicBool,
    conns: Mutex<Vec<ConnId>>,
    /// They bypass the channel, too: the end of a connection must not overtake them.
    signals: Mutex<Vec<(ConnId, Token, WaitSignal)>>,
}

impl ClosedConns {
    pub(crate) fn add(&self, conn: ConnId) {
        self.conns.lock().expect("no panic while held").push(conn);
        self.any.store(true, Ordering::Release);
    }
    /// Call this after [`ClosedConns::take`], and handle the signals before those connections.
    pub(crate) fn take_signals(&self) -> Vec<(ConnId, Token, WaitSignal)> {
        std::mem::take(&mut *self.signals.lock().expect("no panic while held"))
    }
    pub(crate) fn take(&self) -> Vec<ConnId> {
        if !self.any.load(Ordering::Relaxed) || !self.any.swap(false, Ordering::Acquire) {
            return Vec::new();
        }
        std::mem::take(&mut *self.conns.lock().expect("no panic while held"))
    }
}

/// An open connection. Dropping it discards its requests and results.
#[derive(Debug)]
pub struct OpenConn {
    id: ConnId,
    outbox: Arc<Outbox>,
    client: Client,
}

impl OpenConn {
    /// Its id.
    pub fn id(&self) -> ConnId {
        self.id
    }
    /// Its results.
    pub fn outbox(&self) -> &Arc<Outbox> {
        &self.outbox
    }
    /// For signals about the request of a blocking command.
    pub fn wait(&self, token: Token) -> WaitHandle {
        WaitHandle { conn: self.id, token, inputs: self.client.inputs.clone(), closed: self.client.closed.clone() }
    }
}

/// The request of a blocking command.
#[derive(Debug)]
pub struct WaitHandle {
    conn: ConnId,
    token: Token,
    inputs: Inputs,
    closed: Arc<ClosedConns>,
}

impl WaitHandle {
    /// The driver gets the signal even if the connection closes at once.
    pub fn signal(self, signal: WaitSignal) {
        self.closed.signals.lock().expect("no panic while held").push((self.conn, self.token, signal));
        // If the channel is full, the driver is awake and takes the signal in its next round.
        let _ = self.inputs.try_send(Input::Client(ClientInput::Closed));
    }
}

impl Drop for OpenConn {
    fn drop(&mut self) {
        // Must come first: `Open` may be in the channel, and the driver ignores it only if this flag is set.
        self.outbox.closed.store(true, Ordering::Release);
        self.client.closed.add(self.id);
        // If the channel is full, the driver is awake and checks `closed` in its next round.
        let _ = self.client.inputs.try_send(Input::Client(ClientInput::Closed));
    }
}

/// The driver's interface for clients. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    pub(super) inputs: Inputs,
    view: Arc<ArcSwap<RoutingView>>,
    next_conn: Arc<AtomicU64>,
    memory: Arc<ClientMemory>,
    closed: Arc<ClosedConns>,
    clock: NodeClock,
}

/// The driver has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node is shutting down")]
pub struct Stopped;

impl Client {
    /// `memory` counts what the connections hold.
    pub fn new(inputs: Inputs, view: Arc<ArcSwap<RoutingView>>, memory: Arc<ClientMemory>) -> Self {
        let (next_conn, closed) = (Arc::new(AtomicU64::new(1)), Arc::default());
        Client { inputs, view, next_conn, memory, closed, clock: NodeClock::System }
    }
    /// For a simulated node, whose connections get numbers from `first_conn`.
    #[cfg(feature = "sim")]
    pub(crate) fn simulated(self, first_conn: u64, clock: NodeClock) -> Self {
        Client { next_conn: Arc::new(AtomicU64::new(first_conn)), clock, ..self }
    }
    /// The monotonic clock of the node.
    #[inline]
    pub(crate) fn mono(&self) -> MonoTime {
        self.clock.mono()
    }
    /// Call it after an operation that did not wait. Other tasks of the thread need a chance to run.
    pub(crate) async fn let_others_run(&self) {
        match self.clock {
            NodeClock::System => tokio::task::coop::consume_budget().await,
            // Simulated time only passes while all tasks wait. Without this, a loop that reads until a value changes
            // would never end. The same holds for retries at a stopped node.
            #[cfg(feature = "sim")]
            NodeClock::Simulated { .. } => tokio::time::sleep(std::time::Duration::from_millis(1)).await,
        }
    }
    /// The routing view, without a lock.
    pub fn view(&self) -> arc_swap::Guard<Arc<RoutingView>> {
        self.view.load()
    }
    /// Counts the memory of all clients of this node.
    pub fn memory(&self) -> &Arc<ClientMemory> {
        &self.memory
    }
    pub(crate) fn closed(&self) -> &Arc<ClosedConns> {
        &self.closed
    }
    /// Opens a connection.
    pub async fn open(&self) -> Result<OpenConn, Stopped> {
        let id = ConnId(self.next_conn.fetch_add(1, Ordering::Relaxed));
        let outbox = Arc::new(Outbox::new(self.memory.open()));
        self.inputs.send_async(Input::Client(ClientInput::Open(id, outbox.clone()))).await?;
        Ok(OpenConn { id, outbox, client: self.clone() })
    }
    /// Waits while the driver's queue is full.
    pub async fn submit(&self, requests: Vec<ClientRequest>) -> Result<(), Stopped> {
        self.inputs.send_async(Input::Client(ClientInput::Requests(requests))).await
    }
}
