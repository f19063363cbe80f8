//! Connects clients and embedded callers to the driver.

pub use super::inputs::{ClientInput, Stopped};
pub use super::outbox::Outbox;

use super::longest_wait::LongestWait;
use crate::clock::NodeClock;
use crate::driver::{Input, Inputs};
use arc_swap::ArcSwap;
use crema_core::MonoTime;
use crema_shard::{ClientRequest, ConnId, Ledger, RoutingView, Token, WaitSignal};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

/// Ended connections. They bypass the channel, so that the driver drops them before their queued requests.
#[derive(Debug, Default)]
pub(crate) struct ClosedConns {
    any: AtomicBool,
    /// See [`crema_shard::Input::ClientLeft`].
    has_client_left: AtomicBool,
    conns: Mutex<Vec<ConnId>>,
    /// They bypass the channel, too: the end of a connection must not overtake them.
    signals: Mutex<Vec<(ConnId, Token, WaitSignal)>>,
}

impl ClosedConns {
    pub(crate) fn take_client_left(&self) -> bool {
        self.has_client_left.load(Ordering::Relaxed) && self.has_client_left.swap(false, Ordering::Relaxed)
    }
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
    /// Its client waits no longer for its open writes.
    pub(crate) fn client_left(&self) {
        self.client.closed.has_client_left.store(true, Ordering::Relaxed);
        // Only to wake the driver. If the channel is full, it is awake.
        let _ = self.client.inputs.try_send(Input::Client(ClientInput::Closed));
    }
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

/// A request waits for memory in its connection, and a reply in the host.
struct TurnWaker(Weak<Outbox>, Inputs);

impl std::task::Wake for TurnWaker {
    fn wake(self: Arc<Self>) {
        self.0.upgrade().inspect(|outbox| outbox.wake());
        // If the channel is full, the driver is awake.
        let _ = self.1.try_send(Input::Client(ClientInput::Requests(Vec::new())));
    }
}

impl Drop for OpenConn {
    fn drop(&mut self) {
        // Must come first: `Open` may be in the channel, and the driver ignores it only if this flag is set.
        self.outbox.close();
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
    memory: Arc<Ledger>,
    closed: Arc<ClosedConns>,
    clock: NodeClock,
    pub(crate) longest_wait: Arc<LongestWait>,
    /// Notified when the view has other users or settings, or shows a standby.
    pub(crate) table_changed: Arc<tokio::sync::Notify>,
    /// See [`Client::urgent`].
    is_urgent: bool,
}

impl Client {
    /// `memory` counts what the connections hold.
    pub fn new(inputs: Inputs, view: Arc<ArcSwap<RoutingView>>, memory: Arc<Ledger>) -> Self {
        let (next_conn, closed) = (Arc::new(AtomicU64::new(1)), Arc::default());
        Client {
            inputs,
            view,
            next_conn,
            memory,
            closed,
            clock: NodeClock::System,
            longest_wait: Arc::default(),
            table_changed: Arc::default(),
            is_urgent: false,
        }
    }
    /// For requests that others wait for. They pass those of clients.
    pub(crate) fn urgent(&self) -> Client {
        Client { is_urgent: true, ..self.clone() }
    }
    async fn send(&self, input: ClientInput) -> Result<(), Stopped> {
        self.inputs.send_async(if self.is_urgent { Input::UrgentClient(input) } else { Input::Client(input) }).await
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
    pub(crate) fn clock(&self) -> NodeClock {
        self.clock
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
    pub fn memory(&self) -> &Arc<Ledger> {
        &self.memory
    }
    /// Sends one request on a connection of its own. `None` if the driver has stopped or hangs.
    pub(crate) async fn call(
        &self,
        request: impl FnOnce(ConnId) -> ClientRequest,
    ) -> Option<crema_shard::ClientResult> {
        let open = self.open().await.ok()?;
        let (request, mut results) = (request(open.id()), Vec::new());
        let patience = 2 * request.deadline.since(self.mono());
        self.submit(vec![request]).await.ok()?;
        while !open.outbox().take(&mut results, &mut Vec::new()) && !open.outbox().is_closed() {
            tokio::time::timeout(patience, open.outbox().ready()).await.ok()?;
        }
        results.pop().map(|(_, result)| result)
    }
    pub(crate) fn closed(&self) -> &Arc<ClosedConns> {
        &self.closed
    }
    /// Opens a connection.
    pub async fn open(&self) -> Result<OpenConn, Stopped> {
        let id = ConnId(self.next_conn.fetch_add(1, Ordering::Relaxed));
        let outbox = Arc::new(Outbox::new(self.memory.open()));
        outbox.account().wake_with(Arc::new(TurnWaker(Arc::downgrade(&outbox), self.inputs.clone())).into());
        self.send(ClientInput::Open(id, outbox.clone())).await?;
        Ok(OpenConn { id, outbox, client: self.clone() })
    }
    /// Waits while the driver's queue is full.
    pub async fn submit(&self, requests: Vec<ClientRequest>) -> Result<(), Stopped> {
        self.send(ClientInput::Requests(requests)).await
    }
}
