//! Lets a script ask all nodes about their subscribers. Its worker thread and its shard wait for the answers.

use crate::clock;
use crate::driver::client::Client;
use bytes::Bytes;
use crema_core::Reply;
use crema_shard::client::request::Request;
use crema_shard::{ClientResult, Token};
use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// For each question. By then, the heartbeats of a lost node are missed. Its shard does not count as busy yet.
const PATIENCE: Duration = Duration::from_millis(750);
/// The driver needs a tick to notice that the time is over.
const DRIVER_DELAY: Duration = Duration::from_millis(250);
/// How often a waiting script looks whether it must stop.
const STOP_CHECK: Duration = Duration::from_millis(20);

/// The questions of one script.
#[derive(Default)]
pub(super) struct Questions {
    answers: HashMap<Bytes, Reply>,
}

impl Questions {
    /// Sends an encoded [`crema_shard::NodeRequest`], but each only once. `None` if this node does not answer in time.
    pub(super) fn ask(&mut self, driver: &Client, request: Bytes, must_stop: impl Fn() -> bool) -> Option<Reply> {
        if let Some(reply) = self.answers.get(&request) {
            return Some(reply.clone());
        }
        let reply = within(PATIENCE + DRIVER_DELAY, must_stop, answer(driver, request.clone()))??;
        // A list can be long.
        if matches!(reply, Reply::Int(_)) && request.len() <= 1024 {
            self.answers.insert(request, reply.clone());
        }
        Some(reply)
    }
}

async fn answer(driver: &Client, request: Bytes) -> Option<Reply> {
    let conn = driver.open().await.ok()?;
    let request = Request::to_nodes(request).of(conn.id(), Token(0), 0, clock::mono().after(PATIENCE));
    driver.submit(vec![request]).await.ok()?;
    let (mut results, mut grants) = (Vec::new(), Vec::new());
    while !conn.outbox().take(&mut results, &mut grants) {
        conn.outbox().ready().await;
    }
    if let (_, ClientResult::Reply(reply)) = results.pop()? { Some(reply) } else { None }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// The timers of tokio would panic while the node's runtime stops.
fn within<T>(time: Duration, must_stop: impl Fn() -> bool, future: impl Future<Output = T>) -> Option<T> {
    let (end, waker, mut future) =
        (Instant::now() + time, Waker::from(Arc::new(Unpark(thread::current()))), pin!(future));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => return Some(result),
            Poll::Pending if must_stop() => return None,
            Poll::Pending => thread::park_timeout(end.checked_duration_since(Instant::now())?.min(STOP_CHECK)),
        }
    }
}
