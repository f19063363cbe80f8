//! The task of one client: it reads, plans, submits, and writes replies in the order of the commands.
//!
//! ```text
//!   loop: results of the driver -> commands in flight
//!         read buffer -> decode -> plan -> one batch of requests -> driver
//!         finished commands at the front of the queue -> output -> one write
//!         all memory held here -> the client's account
//!         wait for: results, bytes to read, room to write, memory, a timer
//! ```
//!
//! **Bounds.** `MAX_IN_FLIGHT`, `MAX_IN_FLIGHT_BYTES` and `MAX_OUTPUT_BYTES` limit what is in flight. Beyond
//! them, nothing is planned, and only `read_ahead` reads. Missing results count as large as recent ones.
//! While memory is short, `SHORT_BYTES` and `SHORT_QUEUE_BYTES` are the limits.
//!
//! **Memory.** Once a loop, the connection reports to its account what it holds, including the room for replies. A
//! write cannot be refused after it was done, so few writes that return stored values are open at once.
//!
//! **Order.** A shard executes a connection's requests in order. The connection answers a read itself, under a lease,
//! only while the shard owes it no answer. `delayed` has the reads that wait for that.
//! `waiting` keeps the order between shards.

mod asked;
mod blocked;
pub(super) mod decode;
mod delayed;
pub(super) mod inflight;
mod messages;
mod planning;
mod prefetch;
mod probe;
mod read_ahead;
mod resending;
mod rights;
mod sync;
mod waiting;

use crate::clock;
use crate::driver::client::{Client, OpenConn};
use crate::net::off_the_task;
use crate::resp::client::{ClientState, Context, Plan, Replies};
use crate::resp::plan::{self, plan};
use crate::resp::shared::diagnostics::monitor::Monitor;
use crate::resp::shared::stats::{Counts, Tally};
use crate::resp::shared::{ClientInfo, FrontConfig, ListenerKind};
use crate::resp::shortage::Permission;
use crate::resp::stream::{ClientStream, Reader, SESSION_BYTES, UNSENT_BYTES, Writer, is_refusal};
use asked::{Asked, Sending};
use blocked::{Blocked, READ_AHEAD_BYTES};
use bytes::{Buf, Bytes, BytesMut};
use crema_core::command::Format;
use crema_core::resp::encode;
use crema_core::{MonoTime, Now, Reply};
use crema_shard::client::request::{LARGE_VALUE, Planned, Step, result_size};
use crema_shard::client_memory::SMALL_CLIENT_BYTES;
use crema_shard::{ClientResult, Grant, Refusal, RoutingView, Token};
use decode::Decoder;
use delayed::DelayedRead;
use inflight::{AnsweredBy, InFlight};
use probe::Probe;
use read_ahead::ReadAhead;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

pub(crate) const MAX_IN_FLIGHT: usize = 1024;
/// A single command may exceed it.
pub(crate) const MAX_IN_FLIGHT_BYTES: usize = 8 * 1024 * 1024;
/// Open writes at offsets may create so many bytes. The writes of other clients wait behind them.
const MAX_REACH_BYTES: usize = 4 * MAX_IN_FLIGHT_BYTES;
/// The last reply may exceed it.
pub(crate) const MAX_OUTPUT_BYTES: usize = 1024 * 1024;
/// Replaces both limits while memory is short.
const SHORT_BYTES: usize = 64 * 1024;
/// Limit of the queue and of the room for its replies while memory is short. Nothing reserves these bytes. The rest of a
/// small client is for its buffers and for spare capacity. The last command may exceed it.
const SHORT_QUEUE_BYTES: usize = SMALL_CLIENT_BYTES as usize / 4;
/// Room for a reply: twice the size of recent results, within these limits.
const ROOM: std::ops::RangeInclusive<usize> = 256..=64 * 1024;
const FIRST_SIZE: usize = 512;
/// Limit of open requests whose replies can hold stored values and cannot be refused: at first, and at most.
const VALUES: std::ops::RangeInclusive<usize> = 4..=64;
/// Smaller decreases are not reported to the account, because all connections write to one counter.
const UNCOUNTED: u64 = 16 * 1024;
/// Idle connections release their buffers after this time.
const IDLE: Duration = Duration::from_secs(1);
/// The task yields after this many commands or this time. Otherwise clients that send lease reads without end would block
/// their thread, which may be the one of the driver.
pub(crate) const TURN: u64 = MAX_IN_FLIGHT as u64;
const TURN_TIME: Duration = Duration::from_micros(100);
/// Before the size of results is known. Doubles with each round of results.
const FIRST_WINDOW: usize = 128;
const MIN_WINDOW: usize = 4;
/// Doubles while reads fill the buffer.
const MIN_READ: usize = 4 * 1024;
const MAX_READ: usize = 64 * 1024;
/// A blocking thread plans a larger command, because copying and checking it takes a millisecond or more.
const HEAVY_BYTES: usize = 512 * 1024;
/// The read buffer grows to at most so many times the bytes that have arrived.
const TRUST_FACTOR: usize = 16;
/// Larger buffers are released when they are empty.
const KEPT_BUFFER: usize = 256 * 1024;
/// How often a held command is planned again: after a quarter of its waiting time, within these limits. Thousands of
/// connections may wait at once.
const HOLD_CHECK: std::ops::RangeInclusive<Duration> = Duration::from_millis(5)..=Duration::from_millis(50);
/// Period of checking for lost requests.
const GUARD_CHECK: Duration = Duration::from_secs(1);
/// How long a command waits for a leader that MOVED can name. Together with the driver's decision this stays below 500
/// ms.
const MOVED_PATIENCE: Duration = Duration::from_millis(300);
/// A request without a result this long after its deadline is lost: the driver has died or is stuck.
const LOST_AFTER: Duration = Duration::from_secs(5);
/// Time for a client to read its last replies.
const LINGER: Duration = Duration::from_secs(2);
/// Most bytes read and discarded in that time.
const LINGER_BYTES: usize = 16 * 1024 * 1024;
/// A closing or blocked connection is dropped if its client reads nothing for this long.
const STALLED: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Link {
    pub conn: OpenConn,
    pub client: Client,
    pub front: Arc<FrontConfig>,
    pub kind: ListenerKind,
    pub info: Arc<ClientInfo>,
    /// Set when the listener shuts down. An empty delivery to the outbox wakes the connection.
    pub draining: Arc<AtomicBool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The client has closed its side. Commands that it sent before are still answered.
    HalfClosed,
    /// Plans nothing more. Open commands are answered, and the client gets time to read: closing a socket with unread
    /// bytes would destroy the last replies.
    Closing,
    Dropped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pause {
    /// The buffer holds no complete command.
    Starved,
    Full,
    Memory,
    Held,
    /// By CLIENT PAUSE, or after wrong passwords.
    Paused,
    /// Open commands are answered first, or those that the last request waits for.
    Barrier,
    /// By a blocking command.
    Blocked,
    /// Other tasks must run.
    Turn,
    /// A blocking thread must plan the next command.
    Heavy,
    Ended,
}

/// Why [`Connection::serve`] has returned.
enum Served {
    Over,
    /// Call it again after [`Connection::do_heavy_work`].
    Heavy,
}

struct Connection {
    link: Link,
    state: ClientState,
    decoder: Decoder,
    buf: BytesMut,
    /// Bytes that `buf` has got so far.
    buffered: u64,
    ahead: ReadAhead,
    out: BytesMut,
    /// Sent after `out`, without copying it.
    value: Bytes,
    /// For `buf` and `out`, whose capacity shrinks as their bytes are used.
    allocated: [usize; 2],
    /// Memory of the TLS session.
    session: usize,
    scratch: BytesMut,
    queue: VecDeque<InFlight>,
    /// Number of the first command in the queue.
    first: u64,
    /// Commands in the queue that miss results.
    open: usize,
    asked: Asked,
    /// In the order of their commands.
    delayed: VecDeque<DelayedRead>,
    /// Bytes of requests and unwritten results in the queue.
    bytes: usize,
    window: usize,
    /// Limit of `asked.values`.
    values_window: usize,
    /// Recent size of results: grows at once, shrinks slowly.
    large: usize,
    results: Vec<(Token, ClientResult)>,
    /// Memory reserved for results, until `count` includes them.
    grants: Vec<Grant>,
    /// Plans nothing until all open commands are answered.
    barrier: bool,
    blocked: Option<Blocked>,
    /// Messages wait in the outbox for room in the output.
    messages_wait: bool,
    /// The first command in the queue has written a part of its reply.
    continues: bool,
    /// Messages that the client gets before the next reply.
    urgent: BytesMut,
    tally: Tally,
    probe: Probe,
    monitor: Option<Arc<Monitor>>,
    /// Since when the first command in the buffer is held.
    held: Option<MonoTime>,
    waits: Option<MonoTime>,
    phase: Phase,
    /// When the socket last accepted bytes.
    progress: Instant,
    commands: u64,
    /// Since when every check has found overdue requests.
    overdue_since: Option<Instant>,
    /// `commands` at the last yield.
    turn: u64,
    permission: Permission,
    /// Bytes last reported to the account.
    counted: u64,
    /// Whether memory was short at the start of this loop.
    short: bool,
    /// The last read has filled `buf`, so the socket may have more.
    was_filled: bool,
    /// It is on a blocking thread.
    may_block: bool,
    /// Why that thread has left its command unplanned.
    heavy_pause: Option<Pause>,
    /// Bytes that the socket has read or written since the last yield for them.
    moved: usize,
    /// All buffers were released.
    parked: bool,
    /// `commands` at the last idle check.
    idle_at: u64,
    /// Of the users and settings in the last view.
    table_revision: u64,
}

pub(crate) async fn run(mut stream: ClientStream, link: Link) {
    let mut connection = Connection::new(link);
    let (mut rd, wr) = stream.split();
    let result = loop {
        match connection.serve(&mut rd, &wr).await {
            Ok(Served::Heavy) => connection = off_the_task(usize::MAX, connection, Connection::do_heavy_work).await,
            result => break result,
        }
    };
    let result = match (result, connection.state.backup) {
        (Ok(served), Some(flavour)) if connection.phase == Phase::Closing => {
            let (front, user) = (&connection.link.front, &connection.state.login.user);
            // Any change of the user ends it.
            let is_allowed =
                || front.users.accounts().get(&user.name).is_some_and(|now| now.user.describe() == user.describe());
            sync::send(&front.backups, flavour, &wr, is_allowed).await.map(|()| served)
        }
        (result, _) => result,
    };
    drop((rd, wr));
    let lingers = match result {
        Ok(_) => connection.phase == Phase::Closing,
        Err(error) if is_refusal(&error) => {
            tracing::debug!(%error, client = %connection.link.info.peer, "a Redis client was refused");
            connection.link.front.stats.protocol_errors.fetch_add(1, Ordering::Relaxed);
            true
        }
        // The client has gone.
        Err(_) => return,
    };
    connection.link.info.has_ended.store(true, Ordering::Relaxed);
    drop(connection);
    stream.end_session();
    if lingers {
        // The connection ends in any case.
        let _ = tokio::time::timeout(LINGER, linger(&mut stream)).await;
    }
}

/// Gives the client time to read its last reply, see [`Phase::Closing`].
async fn linger(stream: &mut ClientStream) -> io::Result<()> {
    stream.shutdown().await?;
    let mut nowhere = vec![0; MIN_READ];
    let mut left = LINGER_BYTES;
    while left > 0 {
        match stream.discard(&mut nowhere).await? {
            0 => break,
            n => left = left.saturating_sub(n),
        }
    }
    Ok(())
}

impl Connection {
    fn new(link: Link) -> Connection {
        let state = ClientState::new(link.info.clone(), &link.front);
        Connection {
            state,
            decoder: Decoder::default(),
            buf: BytesMut::new(),
            buffered: 0,
            ahead: ReadAhead::default(),
            out: BytesMut::new(),
            value: Bytes::new(),
            allocated: [0; 2],
            session: 0,
            scratch: BytesMut::new(),
            queue: VecDeque::new(),
            first: 0,
            open: 0,
            asked: Asked::new(link.conn.id()),
            delayed: VecDeque::new(),
            bytes: 0,
            window: FIRST_WINDOW,
            values_window: *VALUES.start(),
            large: FIRST_SIZE,
            results: Vec::new(),
            grants: Vec::new(),
            barrier: false,
            blocked: None,
            messages_wait: false,
            continues: false,
            urgent: BytesMut::new(),
            tally: Tally::default(),
            probe: Probe::default(),
            monitor: None,
            held: None,
            waits: None,
            phase: Phase::Open,
            progress: Instant::now(),
            commands: 0,
            overdue_since: None,
            turn: 0,
            permission: Permission::new(link.front.clone(), link.info.id),
            counted: 0,
            short: false,
            was_filled: false,
            may_block: false,
            heavy_pause: None,
            moved: 0,
            parked: false,
            idle_at: 0,
            table_revision: 0,
            link,
        }
    }

    /// Plans a large command, or begins a reply with very many parts.
    fn do_heavy_work(mut self) -> Connection {
        self.may_block = true;
        let view = self.link.client.view();
        self.follow_users(&view);
        self.heavy_pause = Some(self.plan_all(&view)).filter(|pause| matches!(pause, Pause::Paused | Pause::Held));
        self.write_finished();
        self.may_block = false;
        self
    }

    /// Whether `write_finished` needs a blocking thread.
    fn has_heavy_reply(&self) -> bool {
        !self.may_block && !self.output_full() && self.queue.front().is_some_and(|command| command.reply.is_packed())
    }

    async fn serve(&mut self, rd: &mut Reader<'_>, wr: &Writer<'_>) -> io::Result<Served> {
        let mut auth_by = (!self.state.authenticated).then(|| Instant::now() + self.link.front.auth_timeout);
        let outbox = self.link.conn.outbox().clone();
        let client = self.link.client.clone();
        let front = self.link.front.clone();
        let mut timer = std::pin::pin!(tokio::time::sleep(self.link.front.auth_timeout));
        let mut read_size = MIN_READ;
        loop {
            // The client has not authenticated in time. Close the connection even if replies are pending.
            if auth_by.is_some_and(|by| Instant::now() >= by) {
                return Ok(Served::Over);
            }
            if outbox.is_slow() {
                tracing::debug!(client = %self.link.info.peer, "disconnected a subscriber that does not read its messages");
                front.stats.slow_subscribers.fetch_add(1, Ordering::Relaxed);
                return Err(io::ErrorKind::TimedOut.into());
            }
            if self.link.draining.load(Ordering::Acquire) && matches!(self.phase, Phase::Open | Phase::HalfClosed) {
                self.phase = Phase::Closing;
            }
            let view = client.view();
            self.follow_users(&view);
            self.collect();
            self.answer_delayed(&view);
            let fresh = self.first + self.queue.len() as u64;
            let pause = self.heavy_pause.take().unwrap_or_else(|| self.plan_all(&view));
            drop(view);
            if !self.asked.batch.is_empty() {
                if self.bytes >= LARGE_VALUE {
                    // `submit` may wait.
                    self.count();
                }
                if client.submit(std::mem::take(&mut self.asked.batch)).await.is_err() {
                    self.driver_gone(fresh);
                }
            }
            if self.phase == Phase::Dropped {
                return Ok(Served::Over);
            }
            self.update_blocked();
            self.limit_refusals(rd);
            // Write until the socket is full or the first command waits for a result: both wake this task later.
            // Stopping earlier could leave finished commands without a wake-up.
            loop {
                self.write_finished();
                if !self.has_output() {
                    break;
                }
                match self.try_write(wr) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(n) => {
                        self.written(n);
                        self.share_thread(n).await;
                    }
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                    // As in Redis, the commands of a client that has left still run. An undelivered pop must go back.
                    Err(e) if self.outlives(&e) && self.blocked.is_none() => {
                        (self.out, self.value) = Default::default()
                    }
                    Err(e) => return Err(e),
                }
            }
            let idle = self.queue.is_empty() && !self.has_output();
            if idle && self.short && self.allocated.iter().sum::<usize>() > 2 * MIN_READ {
                self.park();
            }
            self.count();
            let over = match self.phase {
                Phase::Open => false,
                Phase::HalfClosed => idle && matches!(pause, Pause::Starved | Pause::Ended),
                Phase::Closing | Phase::Dropped => idle,
            };
            if over {
                return Ok(Served::Over);
            }
            if pause == Pause::Heavy || self.has_heavy_reply() {
                return Ok(Served::Heavy);
            }
            if pause == Pause::Turn || self.commands - self.turn >= TURN {
                tokio::task::yield_now().await;
                self.turn = self.commands;
                if pause == Pause::Turn {
                    continue;
                }
            }
            if pause == Pause::Blocked && self.blocked.is_none() || self.has_old_rights() {
                continue;
            }
            let may_plan = matches!(pause, Pause::Full | Pause::Barrier) && !self.is_full();
            if may_plan && self.may_plan() || self.messages_wait && self.has_room_for_message() {
                // Writing made room for commands that are already in the buffer, or for messages.
                tokio::task::yield_now().await;
                continue;
            }
            // A client that gave up its authentication gets the same time again.
            auth_by = match self.state.authenticated {
                true => None,
                false => auth_by.or_else(|| Some(Instant::now() + self.link.front.auth_timeout)),
            };
            let wake = self.next_wake(pause, auth_by);
            if let Some(at) = wake
                && (timer.is_elapsed() || timer.deadline() > at)
            {
                timer.as_mut().reset(at);
            }
            let wants_bytes = pause == Pause::Starved
                || pause == Pause::Blocked && self.buf.len() + self.ahead.held() < READ_AHEAD_BYTES;
            let into_buf = self.phase == Phase::Open && wants_bytes && !self.output_full();
            let read = into_buf || self.may_read_ahead();
            let write = self.has_output();
            let parked = self.parked;
            // Bytes must keep their order.
            let into_buf = into_buf && self.ahead.is_empty();
            if into_buf && !parked {
                self.make_room(read_size).await;
            }
            let read_more = async {
                match parked {
                    true => rd.readable().await.map(|()| None),
                    false if into_buf => rd.read_buf(&mut self.buf).await.map(Some),
                    false => rd.read_buf(self.ahead.tail()).await.map(Some),
                }
            };
            tokio::select! {
                biased;
                () = outbox.ready() => {}
                n = read_more, if read => match n.or_else(|e| self.end_of_input(e))? {
                    None => (self.parked, read_size) = (false, MIN_READ),
                    Some(0) => self.phase = Phase::HalfClosed,
                    Some(n) => {
                        front.stats.bytes_in.fetch_add(n as u64, Ordering::Relaxed);
                        if front.idle_timeout_s() > 0 {
                            self.link.info.last_active.store(clock::mono().0, Ordering::Relaxed);
                        }
                        self.buffered += if into_buf { n as u64 } else { 0 };
                        self.session = rd.held();
                        self.was_filled = into_buf && self.buf.len() == self.buf.capacity();
                        read_size = if n >= read_size { (read_size * 2).min(MAX_READ) } else { read_size };
                        self.share_thread(n).await;
                    }
                },
                writable = wr.writable(), if write => writable?,
                () = timer.as_mut(), if wake.is_some() => {
                    if self.stalled().is_some_and(|at| Instant::now() >= at) {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    if self.idle_until().is_some_and(|at| at <= Instant::now()) {
                        return Ok(Served::Over);
                    }
                    // An empty batch fails if the driver has stopped.
                    if self.open > 0 && client.submit(Vec::new()).await.is_err() {
                        self.driver_gone(u64::MAX);
                    }
                    self.give_up_lost(clock::mono());
                    if self.queue.is_empty() && !self.has_output() && self.idle_at == self.commands {
                        self.park();
                    }
                    self.idle_at = self.commands;
                }
            }
        }
    }

    /// A fast client with a large value must not keep the thread.
    async fn share_thread(&mut self, bytes: usize) {
        self.moved += bytes;
        if self.moved >= HEAVY_BYTES {
            self.moved = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Takes an error of a read. Commands that have arrived before a reset still run.
    fn end_of_input(&self, error: io::Error) -> io::Result<Option<usize>> {
        if self.outlives(&error) { Ok(Some(0)) } else { Err(error) }
    }

    /// Whether it goes on without its client. Reads alone are not worth their memory.
    fn outlives(&self, error: &io::Error) -> bool {
        let has_left = matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset);
        has_left && (self.asked.waiting.is_some() || self.asked.order.has_writes() && self.blocked.is_none())
    }

    /// Reports the held memory in place of its reservations. Also adds to the statistics.
    fn count(&mut self) {
        if let Some(command) = self.tally.flush(&self.link.front.stats) {
            self.link.info.command.store(command, Ordering::Relaxed);
        }
        if self.blocked.is_none() {
            self.link.info.is_unblocking.store(false, Ordering::Release);
        }
        self.probe.flush(&self.link.front);
        let queue = self.queue.capacity() * size_of::<InFlight>()
            + self.delayed.capacity() * size_of::<DelayedRead>()
            + self.probe.bytes();
        let buffers = self.allocated.iter().sum::<usize>()
            + self.ahead.held()
            + self.urgent.len()
            + self.value.len()
            + self.scratch.capacity()
            + self.session;
        let unsent = if self.session > 0 && self.has_output() { UNSENT_BYTES } else { 0 };
        let held =
            (queue + unsent + buffers + self.decoder.held() + self.bytes + self.asked.room + self.state.queued_bytes())
                as u64;
        if held > self.counted || self.counted - held > UNCOUNTED || self.parked && held != self.counted {
            self.counted = held;
            let grants = self.grants.drain(..).chain(self.state.grants.drain(..));
            self.link.conn.outbox().account().set_held_and_release(held, grants);
        }
        self.grants.clear();
        self.state.grants.clear();
    }

    /// Call this only while nothing is in flight.
    fn park(&mut self) {
        if self.buf.is_empty() {
            (self.buf, self.out, self.scratch) = Default::default();
            self.decoder = Decoder::default();
            (self.queue, self.delayed, self.results) = Default::default();
            self.probe.shrink();
            self.allocated = [0; 2];
            self.session = self.session.min(SESSION_BYTES);
            self.parked = true;
        }
    }

    /// Makes room for about `read_size` bytes, or for the rest of the current argument. Grows only as bytes arrive.
    async fn make_room(&mut self, read_size: usize) {
        let hint = self.decoder.wanted(self.buf.len()).min(4 * MAX_READ);
        let least = if self.buf.is_empty() { read_size } else { MIN_READ.max(hint.min(MAX_READ)) };
        if self.buf.capacity() - self.buf.len() < least {
            let wanted = self.decoder.wanted(self.buf.len());
            let is_in_reach = wanted > hint && wanted <= self.buf.len() * TRUST_FACTOR;
            if is_in_reach || self.buf.len() > HEAVY_BYTES {
                // With a part of a large argument here, allocate the rest, and the short arguments after it.
                let (len, old) = (self.buf.len(), std::mem::take(&mut self.buf));
                let more = if is_in_reach && wanted >= len / 2 { wanted + MIN_READ } else { len };
                self.buf = off_the_task(len, old, move |old| {
                    let mut exact = BytesMut::with_capacity(len + more);
                    exact.extend_from_slice(&old);
                    exact
                })
                .await;
                self.allocated[0] = 0;
            } else {
                self.buf.reserve(read_size.max(hint));
            }
        }
        self.allocated[0] = self.allocated[0].max(self.buf.capacity());
    }

    fn next_wake(&self, pause: Pause, auth_by: Option<Instant>) -> Option<Instant> {
        let since = match pause {
            Pause::Held => self.held,
            Pause::Memory => self.waits,
            _ => None,
        };
        let now = Instant::now();
        let again = since.map(|since| {
            let waited = clock::mono().since(since);
            now + (waited / 4).clamp(*HOLD_CHECK.start(), *HOLD_CHECK.end())
        });
        let again = if pause == Pause::Paused { Some(now + *HOLD_CHECK.end()) } else { again };
        let guard = (self.open > 0).then(|| now + GUARD_CHECK);
        let idle = (self.open == 0 && !self.parked && self.buf.is_empty()).then(|| now + IDLE);
        let stuck = self.next_look_at_stuck(now);
        let delayed = self.delay_left().map(|left| now + left);
        [again, delayed, auth_by, guard, idle, stuck, self.stalled(), self.idle_until()].into_iter().flatten().min()
    }

    /// When the setting `timeout` closes it. Clients that wait for something are not idle.
    fn idle_until(&self) -> Option<Instant> {
        let (seconds, state) = (self.link.front.idle_timeout_s(), &self.state);
        if seconds == 0
            || !self.queue.is_empty()
            || self.held.or(self.waits).is_some()
            || state.subscribed != [0; 2]
            || state.monitors
            || self.link.info.is_paused.load(Ordering::Relaxed)
        {
            return None;
        }
        let since_command = clock::mono().since(MonoTime(self.link.info.last_active.load(Ordering::Relaxed)));
        Some(Instant::now() + Duration::from_secs(seconds).saturating_sub(since_command.min(self.progress.elapsed())))
    }

    /// When to drop a closing or blocked connection whose client does not read.
    fn stalled(&self) -> Option<Instant> {
        ((self.phase == Phase::Closing || self.blocked.is_some()) && self.has_output()).then(|| self.progress + STALLED)
    }

    fn try_write(&self, to: &Writer<'_>) -> io::Result<usize> {
        match self.value.is_empty() {
            true => to.try_write(&[IoSlice::new(&self.out)]),
            false => {
                to.try_write(&[IoSlice::new(&self.out), IoSlice::new(&self.value[..self.value.len().min(HEAVY_BYTES)])])
            }
        }
    }

    fn written(&mut self, n: usize) {
        self.link.front.stats.bytes_out.fetch_add(n as u64, Ordering::Relaxed);
        self.confirm_if_written(n);
        let of_value = n.saturating_sub(self.out.len());
        self.out.advance(n - of_value);
        if of_value > 0 {
            self.value.advance(of_value);
            if self.value.is_empty() {
                self.value = Bytes::new();
            }
        }
        self.progress = Instant::now();
        if self.out.is_empty() && self.allocated[1] > KEPT_BUFFER {
            (self.out, self.allocated[1]) = (BytesMut::new(), 0);
        }
    }

    /// Whether the client may have sent more than the next `bytes`.
    fn has_input_after(&self, bytes: usize) -> bool {
        self.buf.len() > bytes || !self.ahead.is_empty() || self.was_filled
    }

    fn has_output(&self) -> bool {
        !self.out.is_empty() || !self.value.is_empty()
    }

    fn most_output(&self) -> usize {
        if self.short { SHORT_BYTES } else { MAX_OUTPUT_BYTES }
    }

    fn output_full(&self) -> bool {
        self.out.len() >= self.most_output() || !self.value.is_empty()
    }

    fn is_full(&self) -> bool {
        let most_bytes = if self.short { SHORT_BYTES } else { MAX_IN_FLIGHT_BYTES };
        self.output_full()
            || self.queue.len() >= self.window
            || self.asked.values >= self.values_window
            || self.asked.reach >= MAX_REACH_BYTES
            || (self.short && self.queue.len() * size_of::<InFlight>() + self.asked.room >= SHORT_QUEUE_BYTES)
            || (self.bytes + self.open * self.large >= most_bytes && !self.queue.is_empty())
    }

    fn may_plan(&self) -> bool {
        self.asked.waiting.is_none() && (self.open == 0 || !self.barrier)
    }

    fn collect(&mut self) {
        let mut results = std::mem::take(&mut self.results);
        if self.link.conn.outbox().take(&mut results, &mut self.grants) {
            for (token, result) in results.drain(..) {
                self.complete(token.0, result);
            }
            let by_size = MAX_IN_FLIGHT_BYTES / self.large.max(1);
            self.window = (self.window * 2).min(by_size).clamp(MIN_WINDOW, MAX_IN_FLIGHT);
            self.values_window = (self.values_window * 2).min(by_size).clamp(1, *VALUES.end());
        }
        self.results = results;
        self.take_messages();
    }

    fn complete(&mut self, number: u64, result: ClientResult) {
        let index = number.checked_sub(self.first).and_then(|i| usize::try_from(i).ok());
        let Some(command) = index.and_then(|i| self.queue.get_mut(i)).filter(|c| !c.is_finished()) else { return };
        let (name, size) = (command.reply.name, result_size(&result));
        self.large = size.max(self.large - self.large / 16);
        self.bytes += size;
        match (command.answered_by, &result) {
            (AnsweredBy::Nodes, _) => self.state.subscriptions_changed(name, &result, self.link.conn.outbox()),
            // GETEX, GETDEL and GETSET also read.
            (AnsweredBy::Keys, ClientResult::Reply(reply)) if !command.load.write || name.starts_with("get") => {
                self.tally.of(name, &self.link.front.stats).found(reply);
            }
            (_, ClientResult::Reply(_)) => {}
            // The request may have carried the source of a script.
            _ => self.state.sent_scripts = Default::default(),
        }
        self.asked.answered(command, &result);
        let accepted = command.load.is_change.then_some(matches!(result, ClientResult::Reply(Reply::Ok)));
        let is_unknown = command.load.write && matches!(result, ClientResult::Unknown | ClientResult::Mixed(_));
        let place = command.load.shard.map(|shard| (shard, command.epoch));
        command.complete(result, size);
        self.open -= 1;
        if is_unknown {
            self.refuse_delayed(place);
        }
        if let Some(accepted) = accepted {
            self.end_change(accepted);
        }
    }

    /// For the reply of each of so many shards. They have unequal numbers of keys.
    fn reply_room(&self, shards: u32) -> usize {
        (2 * self.large / (shards as usize).div_ceil(2).max(1)).clamp(*ROOM.start(), *ROOM.end())
    }

    fn write_finished(&mut self) {
        let (most, mut now) = (self.most_output(), None);
        self.write_urgent();
        while !self.output_full()
            && !self.has_heavy_reply()
            && let Some(command) = self.queue.front_mut().filter(|c| c.is_finished())
        {
            let (before, written) = (command.reply.held, self.out.len());
            let step = command.write(&mut self.out, most);
            let (left, name, began) = (command.reply.held, command.reply.name, command.began.0);
            self.bytes -= before - left;
            let continues = std::mem::replace(&mut self.continues, step != Step::Done);
            match step {
                Step::Done => {
                    // Replies that were ready at once are counted already. They have no name.
                    if !name.is_empty() {
                        let now = *now.get_or_insert_with(clock::mono);
                        let failed = !continues && self.link.front.stats.count_if_error(&self.out[written..]);
                        if failed {
                            let is_followed = self.queue.len() > 1 || self.has_input_after(0);
                            resending::prevent(&mut self.out, written, &self.link.info, self.link.kind, is_followed);
                        }
                        let began = if self.has_waited(self.first) { now.0 } else { began };
                        self.tally.answered(name, &self.link.front.stats, now.0.saturating_sub(began), failed);
                        self.probe.answered(&self.link.front, &self.link.info, name, MonoTime(began), now);
                    }
                    self.first_is_in_output();
                    self.bytes -= left;
                    self.queue.pop_front();
                    self.first += 1;
                    self.write_urgent();
                }
                Step::More => {}
                Step::Value(value) => self.value = value,
            }
        }
        self.allocated[1] = self.allocated[1].max(self.out.capacity());
    }

    /// Only between replies.
    fn write_urgent(&mut self) {
        if !self.continues && !self.urgent.is_empty() {
            self.out.extend_from_slice(&self.urgent);
            self.urgent = BytesMut::new();
        }
    }

    /// Commands from `fresh` on never reached the driver. Earlier ones get no answer.
    fn driver_gone(&mut self, fresh: u64) {
        self.refuse_waiting(Refusal::ShuttingDown);
        self.delayed.clear();
        for number in self.first..self.first + self.queue.len() as u64 {
            if !self.queue[(number - self.first) as usize].is_finished() {
                self.blocked.iter_mut().for_each(|blocked| blocked.abandon(number));
                let never_sent = ClientResult::NotApplied(Refusal::ShuttingDown);
                self.complete(number, if number >= fresh { never_sent } else { ClientResult::Unknown });
            }
        }
        self.phase = Phase::Closing;
    }

    fn give_up_lost(&mut self, now: MonoTime) {
        let postponed = self.link.conn.outbox().postponed();
        let lost = |c: &InFlight| !c.is_finished() && c.deadline.max(postponed).after(LOST_AFTER) < now;
        let overdue = self.open > 0 && self.queue.iter().zip(self.first..).any(|(c, n)| lost(c) && !self.has_waited(n));
        // Only requests that stay overdue are lost: after a pause of the whole process, the driver gets time to answer.
        let since = overdue.then(|| self.overdue_since.unwrap_or_else(Instant::now));
        self.overdue_since = since;
        if since.is_none_or(|since| since.elapsed() < GUARD_CHECK) {
            return;
        }
        tracing::error!(conn = self.link.conn.id().0, "the driver has not answered requests long past their deadline");
        self.driver_gone(u64::MAX);
    }
}
