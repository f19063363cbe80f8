//! A driver connection that many callers share.
//!
//! ```text
//!   caller --request--> lane: few requests in flight: the caller submits its own
//!                             many: the task of the lane submits them in batches
//!   caller <-- oneshot <-- slab of waiting callers <-- Outbox of the lane <-- driver
//! ```

use super::window::Permit;
use crate::driver::client::{Client, OpenConn, Stopped};
use crema_core::MonoTime;
use crema_shard::{ClientRequest, ClientResult, ConnId, Refusal, Token};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Up to this number, callers submit their own request, which saves a wake-up.
pub(crate) const MAX_DIRECT_REQUESTS: usize = 4;

/// A request without an answer is dropped this long after its deadline. The driver must have stopped.
pub(crate) const OVERDUE_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Lane {
    pub(super) conn: ConnId,
    state: Mutex<LaneState>,
    wake: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct LaneState {
    pub(crate) waiting: Slab,
    queue: Vec<ClientRequest>,
    closed: bool,
}

#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) answer: oneshot::Sender<ClientResult>,
    pub(crate) deadline: MonoTime,
    /// Released when the driver has answered, even if the caller was cancelled.
    pub(crate) permit: Permit,
}

/// Removes a request if its caller is cancelled before the driver has the request.
struct Unsent<'a> {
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
struct LaneEnd {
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
    /// Sets `all_closed` when the lane ends.
    pub(super) async fn open(client: &Client, all_closed: &Arc<AtomicBool>) -> Result<Arc<Lane>, Stopped> {
        let conn = client.open().await?;
        let lane = Arc::new(Lane { conn: conn.id(), state: Mutex::default(), wake: Notify::new() });
        let end = LaneEnd { lane: lane.clone(), all: all_closed.clone() };
        tokio::spawn(lane.clone().run(client.clone(), conn, end));
        Ok(lane)
    }

    pub(crate) fn lock(&self) -> std::sync::MutexGuard<'_, LaneState> {
        self.state.lock().expect("no panic while held")
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lock().closed
    }

    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.wake.notify_one();
    }

    /// `None` if the driver stopped before it answered.
    pub(super) async fn execute(
        &self,
        client: &Client,
        mut request: ClientRequest,
        permit: Permit,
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
        let (mut done, mut ready, mut reservations) = (Vec::new(), Vec::new(), Vec::new());
        let mut swept_at = client.mono();
        loop {
            tokio::select! {
                // A fixed order, so that a simulation can be repeated. The rarest event comes first.
                biased;
                _ = sweep.tick() => {
                    // After a pause of the whole process, the driver gets time to answer.
                    let before = std::mem::replace(&mut swept_at, client.mono());
                    if before > outbox.postponed().after(OVERDUE_AFTER) {
                        self.lock().waiting.drop_overdue(before);
                    }
                }
                () = self.wake.notified() => {}
                () = outbox.ready() => {}
            }
            outbox.take(&mut done, &mut reservations);
            {
                let mut state = self.lock();
                let answered =
                    done.drain(..).filter_map(|(token, result)| Some((state.waiting.remove(token)?, result)));
                ready.extend(answered);
            }
            // Without the lock, because a woken caller may need it at once.
            let now = client.mono();
            for (mut waiting, result) in ready.drain(..) {
                if matches!(&result, ClientResult::Reply(reply) if !reply.is_drop()) {
                    waiting.permit.note_progress(now);
                }
                let _ = waiting.answer.send(result);
            }
            // The results no longer count as memory of this lane.
            reservations.clear();
            let queue = {
                let mut state = self.lock();
                outbox.account().set_held(state.waiting.bytes);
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
    pub(crate) len: usize,
    bytes: u64,
}

impl Slab {
    pub(crate) fn insert(&mut self, waiting: Waiting) -> Token {
        self.bytes += waiting.permit.bytes;
        let index = self.free.pop().unwrap_or_else(|| {
            self.entries.push((0, None));
            // The window allows far fewer.
            u32::try_from(self.entries.len() - 1).expect("fewer than 2^32 requests in flight")
        });
        let entry = &mut self.entries[index as usize];
        entry.1 = Some(waiting);
        self.len += 1;
        Token(u64::from(entry.0) << 32 | u64::from(index))
    }

    pub(crate) fn remove(&mut self, token: Token) -> Option<Waiting> {
        let (uses, index) = ((token.0 >> 32) as u32, token.0 as u32);
        let entry = self.entries.get_mut(index as usize).filter(|entry| entry.0 == uses)?;
        let waiting = entry.1.take()?;
        // The highest bit of a token belongs to the host.
        entry.0 = (entry.0 + 1) & (u32::MAX >> 1);
        self.free.push(index);
        self.len -= 1;
        self.bytes -= waiting.permit.bytes;
        Some(waiting)
    }

    /// Drops callers that will never get an answer.
    pub(crate) fn drop_overdue(&mut self, now: MonoTime) {
        for index in 0..self.entries.len() {
            let (uses, waiting) = &self.entries[index];
            if waiting.as_ref().is_some_and(|w| now > w.deadline.after(OVERDUE_AFTER)) {
                let token = Token(u64::from(*uses) << 32 | index as u64);
                self.remove(token);
            }
        }
    }
}
