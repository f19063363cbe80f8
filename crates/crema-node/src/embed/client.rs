//! Sends the operations of the embedding API. Local replicas answer reads if they may. All other requests share a few
//! driver connections.

use crate::driver::client::{Client, OpenConn, Stopped};
use crate::embed::cache::{VIEW_POLL_INTERVAL, encode};
use crate::embed::error::{CacheError, Result, refusal};
use bytes::Bytes;
use crema_core::command::blocking::Block;
use crema_core::{ClusterUuid, MonoTime, Op, OpError, Reply, ShardId, Slot};
use crema_shard::{ClientRequest, ClientResult, ConnId, ReadLevel, Refusal, Token, WaitSignal};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};

pub(crate) const LANES: usize = 8;

/// Up to this number, callers submit their own request, which saves a wake-up.
pub(crate) const MAX_DIRECT_REQUESTS: usize = 4;

/// Limit for all requests in flight, in units of 1 KiB. A read takes [`READ_UNITS`] more for its value.
pub(crate) const BUDGET_UNITS: usize = 64 * 1024;

/// At most 16,384 reads are in flight.
pub(crate) const READ_UNITS: usize = 3;

/// Each has one request at every shard, which waits at the leader.
const MAX_WATCHES: usize = 1000;
/// For a planned stop.
const RELEASE_LIMIT: Duration = Duration::from_secs(2);
/// The leader answers them after a second at the latest.
const WAITING_DEADLINE: Duration = Duration::from_secs(3);

/// How often a blocking command checks that its node still runs.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A request without an answer is dropped this long after its deadline. The driver must have stopped.
pub(crate) const OVERDUE_AFTER: Duration = Duration::from_secs(2);

/// Larger replies wait for memory.
const READ_ROOM: u32 = 1024;
/// Room for a part of the changes.
const WAITING_ROOM: u32 = 4096;

pub(crate) const READ_TIMED_OUT: &str = "the read got no answer in time and changed nothing: retry";

#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct CacheClient {
    pub(super) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    client: Client,
    pub(super) lanes: Vec<Arc<Lane>>,
    next: AtomicUsize,
    /// Requests of watchers. On other connections, writes would wait for them.
    waiting: Arc<Lane>,
    pub(super) budget: Arc<Semaphore>,
    no_budget: Arc<Semaphore>,
    deadline: Duration,
    /// No new operations start, not even local reads.
    closed: Arc<AtomicBool>,
    /// Without local reads.
    in_flight: AtomicUsize,
    /// Notified when `closed` is set and the last operation has ended.
    ended: Notify,
    /// Wakes blocking commands when the node stops.
    stopping: Notify,
    /// Begins the names of this cache's lock owners. Unique in the cluster.
    name: String,
    next_owner: AtomicU64,
    /// Whether all locks of this program end. Every held lock has a receiver.
    lock_releases: watch::Sender<bool>,
    watches: Arc<Semaphore>,
    /// Tasks that wait for a lock, by its key.
    lock_queues: Mutex<HashMap<Bytes, Weak<tokio::sync::Mutex<()>>>>,
}

/// An encoded request.
#[derive(Clone, Debug)]
pub(super) struct OwnedRequest {
    /// Any slot of the shard.
    pub(super) slot: Slot,
    pub(super) write: bool,
    pub(super) level: ReadLevel,
    pub(super) needs_version: u32,
    pub(super) ops: Bytes,
}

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
    /// `name` must differ from that of every other client of the cluster.
    pub(crate) async fn open(client: Client, deadline: Duration, name: String) -> Result<CacheClient> {
        let mut lanes = Vec::with_capacity(LANES + 1);
        let closed = Arc::new(AtomicBool::new(false));
        for _ in 0..=LANES {
            let conn = client.open().await.map_err(|Stopped| CacheError::Stopped)?;
            let lane = Arc::new(Lane { conn: conn.id(), state: Mutex::default(), wake: Notify::new() });
            let end = LaneEnd { lane: lane.clone(), all: closed.clone() };
            tokio::spawn(lane.clone().run(client.clone(), conn, end));
            lanes.push(lane);
        }
        let waiting = lanes.pop().ok_or(CacheError::Stopped)?;
        let budget = Arc::new(Semaphore::new(BUDGET_UNITS));
        Ok(CacheClient {
            shared: Arc::new(Shared {
                client,
                lanes,
                next: AtomicUsize::new(0),
                waiting,
                budget,
                no_budget: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
                deadline,
                closed,
                in_flight: AtomicUsize::new(0),
                ended: Notify::new(),
                stopping: Notify::new(),
                name,
                next_owner: AtomicU64::new(1),
                lock_releases: watch::channel(false).0,
                watches: Arc::new(Semaphore::new(MAX_WATCHES)),
                lock_queues: Mutex::default(),
            }),
        })
    }

    /// The monotonic clock of this node.
    pub(super) fn mono(&self) -> MonoTime {
        self.shared.client.mono()
    }

    pub(super) fn cluster(&self) -> ClusterUuid {
        self.shared.client.view().uuid.unwrap_or(ClusterUuid(0))
    }

    /// Tells when a lock must be released, because this node stops.
    pub(super) fn lock_releases(&self) -> watch::Receiver<bool> {
        self.shared.lock_releases.subscribe()
    }

    /// Releases all locks of this program.
    pub(super) async fn release_locks(&self) {
        self.shared.lock_releases.send_replace(true);
        if tokio::time::timeout(RELEASE_LIMIT, self.shared.lock_releases.closed()).await.is_err() {
            tracing::warn!("some locks were not released, and end with their leases");
        }
    }

    /// Tasks of this node that wait for the same lock wait here first.
    pub(super) fn lock_queue(&self, key: &Bytes) -> Arc<tokio::sync::Mutex<()>> {
        let mut queues = self.shared.lock_queues.lock().expect("no panic while held");
        if let Some(queue) = queues.get(key).and_then(Weak::upgrade) {
            return queue;
        }
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.strong_count() > 0);
        }
        let queue = Arc::default();
        queues.insert(key.clone(), Arc::downgrade(&queue));
        queue
    }

    /// Fails if this node has too many watches.
    pub(super) fn place_for_watch(&self) -> Result<OwnedSemaphorePermit> {
        let too_many = |_| CacheError::Invalid(format!("more than {MAX_WATCHES} watches on this node: share one"));
        self.shared.watches.clone().try_acquire_owned().map_err(too_many)
    }

    /// A unique name for the owner of a lock.
    pub(super) fn new_owner(&self) -> String {
        format!("{}.{}", self.shared.name, self.shared.next_owner.fetch_add(1, Ordering::Relaxed))
    }

    /// For the random choices of a command. A simulation repeats it.
    pub(super) fn new_seed(&self) -> u64 {
        self.mono().0.wrapping_add(self.shared.next.load(Ordering::Relaxed) as u64)
    }

    /// Fails if the client is closed.
    pub(super) fn begin(&self) -> Result<InFlight<'_>> {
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

    pub(super) fn is_closed(&self) -> bool {
        self.shared.closed.load(Ordering::Acquire)
    }

    pub(super) async fn read(&self, op: Op<'_>, level: ReadLevel) -> Result<Reply> {
        if let Some(reply) = self.read_here(&op, level) {
            self.shared.client.let_others_run().await;
            return Ok(reply);
        }
        self.submit(OwnedRequest { level, ..self.prepare(&[op])? }).await
    }

    pub(super) fn shard_of(&self, op: &Op<'_>) -> Option<ShardId> {
        self.shared.client.view().shard_of(op.key()?.slot)
    }

    /// The reply of this node's replica, if it may answer.
    pub(super) fn read_here(&self, op: &Op<'_>, level: ReadLevel) -> Option<Reply> {
        let shared = &*self.shared;
        if self.is_closed() {
            return None;
        }
        let (view, slot) = (shared.client.view(), op.key()?.slot);
        if op.needs_version() > view.cluster_version.max(1) {
            return None;
        }
        let published = view.shard(view.shard_of(slot)?)?.published.as_deref()?;
        match level {
            ReadLevel::Linearizable => published.read(op, || shared.client.mono()),
            // A leader's replica with a lease is always fresh enough.
            ReadLevel::Bounded(most) => published
                .read_relaxed(op, Some(most), shared.client.mono())
                .or_else(|| published.read(op, || shared.client.mono())),
            ReadLevel::Local => published.read_relaxed(op, None, shared.client.mono()),
        }
    }

    /// Executes an operation on one key. The result can be [`Reply::Error`].
    pub(crate) async fn execute(&self, op: Op<'_>) -> Result<Reply> {
        self.execute_all(&[op]).await
    }

    /// Executes operations on keys of one shard in one step. With several, the result is a [`Reply::Array`].
    pub(crate) async fn execute_all(&self, ops: &[Op<'_>]) -> Result<Reply> {
        self.submit(self.prepare(ops)?).await
    }

    /// Executes a command that can wait for elements. If the caller drops the future, popped elements go back.
    pub(super) async fn block(&self, op: Op<'_>) -> Result<Reply> {
        let Some(ops) = Block::request(op) else { return self.execute(op).await };
        let ops = ops.map_err(|error| CacheError::Invalid(error.to_string()))?;
        self.submit(OwnedRequest { write: true, ops, ..self.prepare(&[op])? }).await
    }

    /// Each blocking command has its own connection, because the end of the connection cancels the command.
    async fn execute_blocking(&self, request: ClientRequest) -> Result<ClientResult, Stopped> {
        let (shared, token) = (&*self.shared, request.token);
        let conn = shared.client.open().await?;
        shared.client.submit(vec![ClientRequest { conn: conn.id(), ..request }]).await?;
        let mut results = Vec::new();
        while !shared.waiting.is_closed() {
            let stopping = shared.stopping.notified();
            conn.outbox().take(&mut results, &mut Vec::new());
            match results.pop() {
                Some((_, ClientResult::Reply(Reply::Error(OpError::Unblocked)))) => return Err(Stopped),
                Some((_, result)) => {
                    // Nothing may await between this signal and the program, which could drop the future there.
                    conn.wait(token).signal(WaitSignal::Delivered);
                    return Ok(result);
                }
                None if self.is_closed() => conn.wait(token).signal(WaitSignal::Interrupt),
                None => {}
            }
            tokio::select! {
                biased;
                () = conn.outbox().ready() => {}
                () = stopping => {}
                () = tokio::time::sleep(BLOCKED_CHECK_INTERVAL) => {}
            }
        }
        Ok(ClientResult::Unknown)
    }

    /// All operations must belong to one shard.
    pub(super) fn prepare(&self, ops: &[Op<'_>]) -> Result<OwnedRequest> {
        Ok(OwnedRequest {
            slot: ops.first().and_then(Op::slot).unwrap_or(Slot(0)),
            write: ops.iter().any(Op::is_write),
            level: ReadLevel::Linearizable,
            needs_version: ops.iter().map(Op::needs_version).max().unwrap_or(1),
            ops: encode(ops)?,
        })
    }

    pub(super) async fn submit(&self, request: OwnedRequest) -> Result<Reply> {
        let OwnedRequest { slot, write, level, needs_version, ops } = request;
        let shared = &*self.shared;
        let Ok(_in_flight) = self.begin() else {
            shared.client.let_others_run().await;
            return Err(CacheError::Stopped);
        };
        let deadline = shared.client.mono().after(shared.deadline);
        let until = tokio::time::Instant::now() + shared.deadline;
        let units = 1 + ops.len() / 1024 + if write { 0 } else { READ_UNITS };
        if units > BUDGET_UNITS {
            return Err(CacheError::Invalid("the request is too large".to_owned()));
        }
        loop {
            let Some(shard) = shared.client.view().shard_of(slot) else {
                self.wait_for_view(until, Refusal::NotReady).await?;
                continue;
            };
            if needs_version > shared.client.view().cluster_version.max(1) {
                return Err(CacheError::Invalid(format!(
                    "this needs version {needs_version} of the cluster: run `crema upgrade finalize` when all nodes run a new \
                     program"
                )));
            }
            let permit = self.reserve(units as u32, until, shard).await?;
            let lane = &shared.lanes[shared.next.fetch_add(1, Ordering::Relaxed) % shared.lanes.len()];
            let request = ClientRequest {
                conn: lane.conn,
                token: Token(0),
                shard,
                write,
                level,
                ops: ops.clone(),
                room: READ_ROOM,
                deadline,
            };
            let result = if Block::of_request(&ops).is_some() {
                // The host limits waiting commands. They must not use up the budget of the others.
                drop(permit);
                Some(Box::pin(self.execute_blocking(request)).await.map_err(|Stopped| CacheError::Stopped)?)
            } else {
                lane.execute(&shared.client, request, permit).await
            };
            return match result {
                Some(ClientResult::Reply(Reply::Error(OpError::WrongSlot { .. })))
                | Some(ClientResult::NotApplied(Refusal::WrongShard)) => {
                    // The slot has moved, and nothing was executed.
                    self.wait_for_view(until, Refusal::WrongShard).await?;
                    continue;
                }
                Some(ClientResult::Reply(reply)) => Ok(reply),
                Some(ClientResult::NotApplied(why)) => Err(refusal(why)),
                Some(ClientResult::Unknown) if write => Err(CacheError::OutcomeUnknown),
                Some(ClientResult::Unknown) => Err(CacheError::NotApplied { reason: READ_TIMED_OUT.to_owned() }),
                None if write => Err(CacheError::OutcomeUnknown),
                None => Err(CacheError::Stopped),
            };
        }
    }

    /// Executes a read that waits at the leader.
    pub(super) async fn wait(&self, op: Op<'_>) -> Result<Reply> {
        let shared = &*self.shared;
        let _in_flight = self.begin()?;
        let OwnedRequest { slot, ops, .. } = self.prepare(&[op])?;
        let shard = shared.client.view().shard_of(slot).ok_or_else(|| refusal(Refusal::NotReady))?;
        // Limited by the number of watches.
        let permit = shared.no_budget.clone().acquire_owned().await.map_err(|_| CacheError::Stopped)?;
        let deadline = self.mono().after(WAITING_DEADLINE);
        let (conn, level) = (shared.waiting.conn, ReadLevel::Linearizable);
        let request =
            ClientRequest { conn, token: Token(0), shard, write: false, level, ops, room: WAITING_ROOM, deadline };
        match shared.waiting.execute(&shared.client, request, permit).await {
            Some(ClientResult::Reply(reply)) => Ok(reply),
            Some(ClientResult::NotApplied(why)) => Err(refusal(why)),
            Some(ClientResult::Unknown) => Err(CacheError::NotApplied { reason: READ_TIMED_OUT.to_owned() }),
            None => Err(CacheError::Stopped),
        }
    }

    /// A slot of each shard. Waits until this node knows the cluster.
    pub(super) async fn first_slots(&self) -> Result<Vec<Slot>> {
        let until = tokio::time::Instant::now() + self.shared.deadline;
        loop {
            let slots: Vec<Slot> = self.shared.client.view().shards.iter().map(|s| Slot(s.range.start)).collect();
            if !slots.is_empty() {
                return Ok(slots);
            }
            self.wait_for_view(until, Refusal::NotReady).await?;
        }
    }

    async fn wait_for_view(&self, until: tokio::time::Instant, why: Refusal) -> Result<()> {
        let shared = &*self.shared;
        if shared.lanes[0].is_closed() {
            return Err(CacheError::Stopped);
        }
        if tokio::time::Instant::now() + VIEW_POLL_INTERVAL > until {
            return Err(match (why, &shared.client.view().not_ready) {
                (Refusal::NotReady, Some(reason)) => CacheError::NotApplied { reason: reason.clone() },
                _ => refusal(why),
            });
        }
        tokio::time::sleep(VIEW_POLL_INTERVAL).await;
        Ok(())
    }

    async fn reserve(&self, units: u32, until: tokio::time::Instant, shard: ShardId) -> Result<OwnedSemaphorePermit> {
        let budget = self.shared.budget.clone();
        // The common case needs no timer.
        if let Ok(permit) = budget.clone().try_acquire_many_owned(units) {
            return Ok(permit);
        }
        match tokio::time::timeout_at(until, budget.acquire_many_owned(units)).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) => Err(CacheError::Stopped),
            Err(_) => Err(refusal(Refusal::Busy(shard))),
        }
    }
}

/// One driver connection, and its waiting callers.
#[derive(Debug)]
pub(crate) struct Lane {
    conn: ConnId,
    state: Mutex<LaneState>,
    wake: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct LaneState {
    pub(super) waiting: Slab,
    queue: Vec<ClientRequest>,
    closed: bool,
}

#[derive(Debug)]
pub(crate) struct Waiting {
    pub(super) answer: oneshot::Sender<ClientResult>,
    pub(super) deadline: MonoTime,
    /// Released when the driver has answered, even if the caller was cancelled.
    pub(super) permit: OwnedSemaphorePermit,
}

/// Removes a request if its caller is cancelled before the driver has the request.
pub(crate) struct Unsent<'a> {
    lane: &'a Lane,
    token: Token,
    sent: bool,
}

impl Drop for Unsent<'_> {
    fn drop(&mut self) {
        if !self.sent {
            self.lane.lock().waiting.remove(self.token);
        }
    }
}

/// Closes the lane when its task ends. If the runtime drops the task, callers in other runtimes must not wait for ever.
pub(crate) struct LaneEnd {
    lane: Arc<Lane>,
    /// Closes the whole client.
    all: Arc<AtomicBool>,
}

impl Drop for LaneEnd {
    fn drop(&mut self) {
        self.all.store(true, Ordering::SeqCst);
        let (mut waiting, queue) = {
            let mut state = self.lane.lock();
            state.closed = true;
            (std::mem::take(&mut state.waiting), std::mem::take(&mut state.queue))
        };
        // The driver never got these requests. For all others, the outcome is unknown.
        for unsent in queue.iter().filter_map(|request| waiting.remove(request.token)) {
            let _ = unsent.answer.send(ClientResult::NotApplied(Refusal::ShuttingDown));
        }
    }
}

impl Lane {
    pub(super) fn lock(&self) -> std::sync::MutexGuard<'_, LaneState> {
        self.state.lock().expect("no panic while held")
    }

    fn is_closed(&self) -> bool {
        self.lock().closed
    }

    fn close(&self) {
        self.lock().closed = true;
        self.wake.notify_one();
    }

    /// `None` if the driver stopped before it answered.
    async fn execute(
        &self,
        client: &Client,
        mut request: ClientRequest,
        permit: OwnedSemaphorePermit,
    ) -> Option<ClientResult> {
        let (answer, answered) = oneshot::channel();
        let (request, token) = {
            let mut state = self.lock();
            if state.closed {
                return Some(ClientResult::NotApplied(Refusal::ShuttingDown));
            }
            let token = state.waiting.insert(Waiting { answer, deadline: request.deadline, permit });
            request.token = token;
            if state.waiting.len > MAX_DIRECT_REQUESTS {
                state.queue.push(request);
                (None, token)
            } else {
                (Some(request), token)
            }
        };
        match request {
            None => self.wake.notify_one(),
            Some(request) => {
                let mut unsent = Unsent { lane: self, token, sent: false };
                if client.submit(vec![request]).await.is_err() {
                    return Some(ClientResult::NotApplied(Refusal::ShuttingDown));
                }
                unsent.sent = true;
            }
        }
        answered.await.ok()
    }

    /// Submits queued requests and delivers results, until the lane is closed or the driver has stopped.
    async fn run(self: Arc<Self>, client: Client, conn: OpenConn, end: LaneEnd) {
        let outbox = conn.outbox();
        let mut sweep = tokio::time::interval(Duration::from_secs(1));
        sweep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut done, mut ready, mut grants) = (Vec::new(), Vec::new(), Vec::new());
        loop {
            tokio::select! {
                // A fixed order, so that a simulation can be repeated. The rarest event comes first.
                biased;
                _ = sweep.tick() => self.lock().waiting.drop_overdue(client.mono()),
                () = self.wake.notified() => {}
                () = outbox.ready() => {}
            }
            outbox.take(&mut done, &mut grants);
            {
                let mut state = self.lock();
                let answered =
                    done.drain(..).filter_map(|(token, result)| Some((state.waiting.remove(token)?, result)));
                ready.extend(answered);
            }
            // Without the lock, because a woken caller may need it at once.
            for (waiting, result) in ready.drain(..) {
                let _ = waiting.answer.send(result);
            }
            // The results no longer count as memory of this lane.
            grants.clear();
            let queue = {
                let mut state = self.lock();
                outbox.account().set_held(1024 * state.waiting.units as u64);
                // `end` reports the queued requests as not executed.
                if state.closed {
                    break;
                }
                std::mem::take(&mut state.queue)
            };
            if !queue.is_empty() && client.submit(queue).await.is_err() {
                break;
            }
        }
        drop(end);
    }
}

/// Waiting callers by token. A token also counts the uses of its entry, so a late answer cannot reach the next caller.
#[derive(Debug, Default)]
pub(crate) struct Slab {
    entries: Vec<(u32, Option<Waiting>)>,
    free: Vec<u32>,
    pub(super) len: usize,
    units: usize,
}

impl Slab {
    pub(super) fn insert(&mut self, waiting: Waiting) -> Token {
        self.units += waiting.permit.num_permits();
        let index = self.free.pop().unwrap_or_else(|| {
            self.entries.push((0, None));
            // The budget allows far fewer.
            u32::try_from(self.entries.len() - 1).expect("fewer than 2^32 requests in flight")
        });
        let entry = &mut self.entries[index as usize];
        entry.1 = Some(waiting);
        self.len += 1;
        Token(u64::from(entry.0) << 32 | u64::from(index))
    }

    pub(super) fn remove(&mut self, token: Token) -> Option<Waiting> {
        let (uses, index) = ((token.0 >> 32) as u32, token.0 as u32);
        let entry = self.entries.get_mut(index as usize).filter(|entry| entry.0 == uses)?;
        let waiting = entry.1.take()?;
        entry.0 = entry.0.wrapping_add(1);
        self.free.push(index);
        self.len -= 1;
        self.units -= waiting.permit.num_permits();
        Some(waiting)
    }

    /// Drops callers that will never get an answer.
    pub(super) fn drop_overdue(&mut self, now: MonoTime) {
        for index in 0..self.entries.len() {
            let (uses, waiting) = &self.entries[index];
            if waiting.as_ref().is_some_and(|w| now > w.deadline.after(OVERDUE_AFTER)) {
                let token = Token(u64::from(*uses) << 32 | index as u64);
                self.remove(token);
            }
        }
    }
}
