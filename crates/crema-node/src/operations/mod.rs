//! Sends the operations of the Rust API to the driver. Local replicas answer reads if they may. All other requests share a few
//! driver connections.

mod admission;
pub(crate) mod batch;
pub(crate) mod feed;
pub(crate) mod lane;
pub(crate) mod values;
pub(crate) mod window;

use crate::driver::client::{Client, Stopped};
use crate::error::{CacheError, Result, refusal};
use bytes::Bytes;
use crema_core::command::check_version;
use crema_core::operation::blocking::Block;
use crema_core::operation::cross_shard::CrossShard;
use crema_core::operation::large::Uploaded;
use crema_core::version::CROSS_SHARD_VERSION;
use crema_core::{ClusterUuid, CodecError, MonoTime, Op, OpError, Reply, ShardId, Slot, limits};
use crema_shard::client::request::{LeasedRead, Request, Routing};
use crema_shard::message::standby;
use crema_shard::{ClientRequest, ClientResult, Destination, ReadLevel, Refusal, Target, Token, WaitSignal};
use lane::Lane;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use window::{Demand, Permit, Window};

pub(crate) const VIEW_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Several lanes reduce lock contention. Concurrent requests have no order, so any lane can take one.
pub(crate) const LANES: usize = 8;

/// The leader answers them after a second at the latest.
const WAITING_DEADLINE: Duration = Duration::from_secs(3);

/// How often a blocking command checks that its node still runs.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Larger replies wait for memory.
const READ_ROOM: u32 = 1024;
/// Room for a part of the changes.
const WAITING_ROOM: u32 = 4096;

pub(crate) const READ_TIMED_OUT: &str = "the read got no answer in time and changed nothing: retry";

#[inline]
fn refusal_of_standby(view: &crema_shard::RoutingView, is_write: bool) -> Option<CacheError> {
    let is_loading = view.shared.standby()?.stage == standby::Stage::Loads;
    let reason = if is_write { Some(standby::READ_ONLY) } else { is_loading.then_some(standby::LOADING) };
    reason.map(|reason| CacheError::NotApplied { reason: reason.to_owned() })
}

#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct CacheClient {
    pub(crate) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    client: Client,
    pub(crate) lanes: Vec<Arc<Lane>>,
    next: AtomicUsize,
    /// Requests of watchers. On other connections, writes would wait for them.
    waiting: Arc<Lane>,
    pub(crate) window: Arc<Window>,
    deadline: Duration,
    /// No new operations start, not even local reads.
    closed: Arc<AtomicBool>,
    /// Without local reads.
    in_flight: AtomicUsize,
    /// Notified when `closed` is set and the last operation has ended.
    ended: Notify,
    /// Wakes blocking commands when the node stops.
    stopping: Notify,
}

/// An encoded request.
#[derive(Clone, Debug)]
pub(crate) struct OwnedRequest {
    pub(crate) target: Target,
    /// The only one, if the target does not name it.
    pub(crate) shard: Option<ShardId>,
    pub(crate) write: bool,
    /// It is a write only because its shard must know that it waits, as for XREAD.
    pub(crate) changes_no_key: bool,
    pub(crate) level: ReadLevel,
    pub(crate) needs_version: u32,
    pub(crate) ops: Bytes,
}

impl OwnedRequest {
    /// A linearizable read that all cluster versions know.
    pub(crate) fn new(target: Target, ops: Bytes) -> OwnedRequest {
        OwnedRequest {
            target,
            shard: None,
            write: false,
            changes_no_key: false,
            level: ReadLevel::Linearizable,
            needs_version: 1,
            ops,
        }
    }
}

impl From<Request> for OwnedRequest {
    fn from(request: Request) -> OwnedRequest {
        let (write, shard) = (request.load.write, request.load.to.and_then(Destination::shard));
        OwnedRequest { write, shard, ..OwnedRequest::new(request.target, request.ops) }
    }
}

impl CacheClient {
    pub(crate) async fn open(client: Client, deadline: Duration) -> Result<CacheClient> {
        CacheClient::with_lanes(client, deadline, LANES).await
    }

    pub(crate) async fn with_lanes(client: Client, deadline: Duration, count: usize) -> Result<CacheClient> {
        let mut lanes = Vec::with_capacity(count + 1);
        let closed = Arc::new(AtomicBool::new(false));
        let window = Window::new(client.memory().clone());
        for _ in 0..=count {
            lanes.push(Lane::open(&client, &closed).await.map_err(|Stopped| CacheError::Stopped)?);
        }
        let waiting = lanes.pop().ok_or(CacheError::Stopped)?;
        Ok(CacheClient {
            shared: Arc::new(Shared {
                client,
                lanes,
                next: AtomicUsize::new(0),
                waiting,
                window,
                deadline,
                closed,
                in_flight: AtomicUsize::new(0),
                ended: Notify::new(),
                stopping: Notify::new(),
            }),
        })
    }

    /// The monotonic clock of this node.
    pub(crate) fn mono(&self) -> MonoTime {
        self.shared.client.mono()
    }

    pub(crate) fn cluster(&self) -> ClusterUuid {
        self.shared.client.view().uuid.unwrap_or(ClusterUuid(0))
    }

    /// For the random choices of a command. A simulation repeats it.
    pub(crate) fn new_seed(&self) -> u64 {
        self.mono().0.wrapping_add(self.shared.next.load(Ordering::Relaxed) as u64)
    }

    pub(crate) async fn read(&self, op: Op<'_>, level: ReadLevel) -> Result<Reply> {
        if let Some(reply) = self.read_here(&op, level) {
            self.shared.client.let_others_run().await;
            return Ok(reply);
        }
        self.submit(OwnedRequest { level, ..self.request_for(&[op])? }).await
    }

    /// The reply of this node's replica, if it may answer.
    pub(crate) fn read_here(&self, op: &Op<'_>, level: ReadLevel) -> Option<Reply> {
        let shared = &*self.shared;
        if self.is_closed() {
            return None;
        }
        let view = shared.client.view();
        if op.needs_version() > view.cluster_version.max(1) || refusal_of_standby(&view, false).is_some() {
            return None;
        }
        LeasedRead::at_level(&view, op, level, || shared.client.mono())
    }

    /// Executes an operation on one key. The result can be [`Reply::Error`].
    pub(crate) async fn execute(&self, op: Op<'_>) -> Result<Reply> {
        self.execute_all(&[op]).await
    }

    /// Executes operations on keys of one shard in one step. With several, the result is a [`Reply::Array`].
    pub(crate) async fn execute_all(&self, ops: &[Op<'_>]) -> Result<Reply> {
        self.submit(self.request_for(ops)?).await
    }

    /// Executes operations on any keys in one step. The result is an array, or an error that refuses all.
    pub(crate) async fn execute_atomically(&self, ops: &[Op<'_>]) -> Result<Reply> {
        self.wait_for_shards(tokio::time::Instant::now() + self.shared.deadline).await?;
        let Request { target, ops, .. } = Routing::new(&self.shared.client.view()).atomic(ops).map_err(unencodable)?;
        self.submit(OwnedRequest { write: true, needs_version: CROSS_SHARD_VERSION, ..OwnedRequest::new(target, ops) })
            .await
    }

    /// Executes a command that can wait for elements. If the caller drops the future, popped elements go back.
    pub(crate) async fn block(&self, op: Op<'_>) -> Result<Reply> {
        let Some(ops) = op.blocking_request() else { return self.execute(op).await };
        let ops = ops.map_err(|error| CacheError::Invalid(error.to_string()))?;
        self.submit(OwnedRequest { write: true, changes_no_key: !op.is_write(), ops, ..self.request_for(&[op])? }).await
    }

    /// Each blocking command has its own connection, because the end of the connection cancels the command.
    async fn execute_blocking(&self, request: ClientRequest, changes_keys: bool) -> Result<ClientResult> {
        let (shared, token) = (&*self.shared, request.token);
        let conn = shared.client.open().await.map_err(|Stopped| CacheError::Stopped)?;
        let request = ClientRequest { conn: conn.id(), ..request };
        shared.client.submit(vec![request]).await.map_err(|Stopped| CacheError::Stopped)?;
        let mut results = Vec::new();
        while !shared.waiting.is_closed() {
            let (stopping, table_changed) = (shared.stopping.notified(), shared.client.table_changed.notified());
            conn.outbox().take(&mut results, &mut Vec::new());
            // In a standby, a write would take the elements that arrive, and a read could see a part of a copy.
            let refusal = refusal_of_standby(&shared.client.view(), changes_keys);
            match results.pop() {
                Some((_, ClientResult::Reply(Reply::Error(OpError::Unblocked)))) => {
                    return Err(refusal.unwrap_or(CacheError::Stopped));
                }
                // The elements go back when the connection closes.
                Some((_, ClientResult::Reply(_))) if refusal.is_some() => {
                    return refusal.filter(|_| !changes_keys).map_or(Ok(ClientResult::Unknown), Err);
                }
                Some((_, result)) => {
                    // Nothing may await between this signal and the program, which could drop the future there.
                    conn.wait(token).signal(WaitSignal::Delivered);
                    return Ok(result);
                }
                None if self.is_closed() || refusal.is_some() => conn.wait(token).signal(WaitSignal::Interrupt),
                None => {}
            }
            tokio::select! {
                biased;
                () = conn.outbox().ready() => {}
                () = stopping => {}
                () = table_changed => {}
                () = tokio::time::sleep(BLOCKED_CHECK_INTERVAL) => {}
            }
        }
        Ok(ClientResult::Unknown)
    }

    /// All operations must belong to one shard.
    pub(crate) fn request_for(&self, ops: &[Op<'_>]) -> Result<OwnedRequest> {
        let routed = Routing::new(&self.shared.client.view()).in_one_shard(ops).map_err(unencodable)?;
        let needs_version = ops.iter().map(Op::needs_version).max().unwrap_or(1);
        Ok(OwnedRequest { needs_version, ..routed.into() })
    }

    /// For independent operations that all cluster versions know. The result has a reply for each.
    pub(crate) fn request_for_each(&self, ops: &[Op<'_>]) -> Result<OwnedRequest> {
        Routing::new(&self.shared.client.view()).each(ops).map(OwnedRequest::from).map_err(CacheError::Invalid)
    }

    pub(crate) async fn submit(&self, request: OwnedRequest) -> Result<Reply> {
        let write = request.write;
        reply_of(self.result_of(request).await?, write)
    }

    pub(crate) async fn result_of(&self, request: OwnedRequest) -> Result<ClientResult> {
        let OwnedRequest { target, shard, write, changes_no_key, level, needs_version, ops } = request;
        let changes_keys = write && !changes_no_key;
        let shared = &*self.shared;
        let Ok(_in_flight) = self.begin() else {
            shared.client.let_others_run().await;
            return Err(CacheError::Stopped);
        };
        let deadline = shared.client.mono().after(shared.deadline);
        let until = tokio::time::Instant::now() + shared.deadline;
        let most = shared.client.memory().max_request_bytes();
        if ops.len() > most {
            return Err(CacheError::Invalid(format!("an operation may have {most} bytes with this node's memory")));
        }
        self.wait_for_shards(until).await?;
        check_version(shared.client.view().cluster_version, "this operation", needs_version)
            .map_err(|refused| CacheError::Invalid(refused.to_string()))?;
        let permitted_in = {
            let view = shared.client.view();
            refusal_of_standby(&view, changes_keys).map_or(Ok(view.epoch), Err)?
        };
        let shard = match target {
            Target::Slot(slot) if !CrossShard::uses_cross_shard_session(&ops) => shared.client.view().shard_of(slot),
            _ => shard,
        };
        let demand = Demand { shard, request_bytes: ops.len(), is_write: write };
        let (permit, deadline) = shared.window.enter(&shared.client, demand, (deadline, shared.deadline)).await?;
        let lane = &shared.lanes[shared.next.fetch_add(1, Ordering::Relaxed) % shared.lanes.len()];
        let is_blocking = matches!(target, Target::Slot(_)) && Block::of_request(&ops).is_some();
        let (conn, token) = (lane.conn, Token(0));
        let request = ClientRequest {
            conn,
            token,
            target,
            write,
            level,
            ops,
            room: READ_ROOM,
            deadline,
            planned_in: crema_shard::ANY_EPOCH,
            permitted_in,
            is_ordered: false,
            follows: None,
        };
        if is_blocking {
            // The host limits waiting commands. They must not use up the window of the others.
            drop(permit);
            return Box::pin(self.execute_blocking(request, changes_keys)).await;
        }
        // Later requests of a connection wait for a large write.
        let result = match Uploaded::is_needed(&request.ops, write) {
            true => Box::pin(self.execute_alone(request, permit)).await,
            false => lane.execute(&shared.client, request, permit).await,
        };
        match result.ok_or(if write { CacheError::OutcomeUnknown } else { CacheError::Stopped })? {
            ClientResult::Reply(reply) => Ok(ClientResult::Reply(reply.unpacked())),
            other => Ok(other),
        }
    }

    /// On a lane of its own. `None` if the driver stopped before it answered.
    async fn execute_alone(&self, request: ClientRequest, mut permit: Permit) -> Option<ClientResult> {
        struct Closing(Arc<Lane>);
        impl Drop for Closing {
            fn drop(&mut self) {
                self.0.close();
            }
        }
        let Ok(lane) = Lane::open(&self.shared.client, &Arc::default()).await.map(Closing) else {
            return Some(ClientResult::NotApplied(Refusal::ShuttingDown));
        };
        // The lane would count these bytes only when its task wakes, up to a second later.
        let account = self.shared.client.memory().open();
        account.set_held(std::mem::take(&mut permit.bytes));
        lane.0.execute(&self.shared.client, ClientRequest { conn: lane.0.conn, ..request }, permit).await
    }

    /// Executes a read that waits at the leader.
    pub(crate) async fn wait(&self, op: Op<'_>) -> Result<Reply> {
        let shared = &*self.shared;
        let _in_flight = self.begin()?;
        let OwnedRequest { target, level, ops, .. } = self.request_for(&[op])?;
        // Limited by the number of watches.
        let permit = Permit::default();
        let (conn, deadline) = (shared.waiting.conn, self.mono().after(WAITING_DEADLINE));
        let request = ClientRequest {
            conn,
            token: Token(0),
            target,
            write: false,
            level,
            ops,
            room: WAITING_ROOM,
            deadline,
            planned_in: crema_shard::ANY_EPOCH,
            permitted_in: crema_shard::ANY_EPOCH,
            is_ordered: false,
            follows: None,
        };
        reply_of(shared.waiting.execute(&shared.client, request, permit).await.ok_or(CacheError::Stopped)?, false)
    }

    pub(crate) fn view(&self) -> Arc<crema_shard::RoutingView> {
        self.shared.client.view().clone()
    }

    /// The first slot of each shard. Waits until this node knows the cluster.
    pub(crate) async fn first_slots(&self) -> Result<Vec<Slot>> {
        self.ready().await?;
        Ok(self.shared.client.view().shards.iter().map(|shard| Slot(shard.range.start)).collect())
    }

    /// Waits until this node knows the shards.
    pub(crate) async fn ready(&self) -> Result<()> {
        self.wait_for_shards(tokio::time::Instant::now() + self.shared.deadline).await
    }

    async fn wait_for_shards(&self, until: tokio::time::Instant) -> Result<()> {
        let shared = &*self.shared;
        while shared.client.view().shards.is_empty() {
            if shared.lanes[0].is_closed() {
                return Err(CacheError::Stopped);
            }
            if tokio::time::Instant::now() + VIEW_POLL_INTERVAL > until {
                let reason = shared.client.view().not_ready.clone();
                return Err(reason.map_or(refusal(Refusal::NotReady), |reason| CacheError::NotApplied { reason }));
            }
            tokio::time::sleep(VIEW_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// For the result of one operation, or of atomic ones.
pub(crate) fn reply_of(result: ClientResult, write: bool) -> Result<Reply> {
    match result {
        ClientResult::Reply(Reply::Error(error @ OpError::Unstaged)) => {
            Err(CacheError::NotApplied { reason: error.to_string() })
        }
        ClientResult::Reply(reply) => Ok(reply),
        ClientResult::NotApplied(why) => Err(refusal(why)),
        ClientResult::Unknown | ClientResult::Mixed(_) if write => Err(CacheError::OutcomeUnknown),
        ClientResult::Unknown | ClientResult::Mixed(_) => {
            Err(CacheError::NotApplied { reason: READ_TIMED_OUT.to_owned() })
        }
    }
}

/// A valid key and valid values can together be too long for one request.
fn unencodable(error: CodecError) -> CacheError {
    match error {
        CodecError::TooLarge => CacheError::Invalid(format!(
            "an operation may have at most {} bytes, its key and values together",
            limits::MAX_REQUEST_BYTES
        )),
        error => CacheError::Invalid(error.to_string()),
    }
}
