//! Lets a script ask all nodes about their subscribers. Its worker thread and its shard wait for the answers.

use crate::clock;
use crate::driver::client::Client;
use bytes::Bytes;
use crema_core::Reply;
use crema_core::command::{List, OwnedArgs};
use crema_core::glob::glob_match;
use crema_shard::client::request::Request;
use crema_shard::message::Kind;
use crema_shard::{ClientResult, NodeRequest, Token};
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
/// Counting the subscribers of more channels would keep the shard waiting for too long.
const MOST_COUNTED_NAMES: usize = 30_000;
/// How often a waiting script looks whether it must stop.
const STOP_CHECK: Duration = Duration::from_millis(20);
/// A script that counts more often asks for all subscriptions instead. A round trip for each channel would take too long.
const SINGLE_QUESTIONS: usize = 64;
const NAMES_AT_ONCE: usize = 4096;

/// The questions of one script.
#[derive(Default)]
pub(super) struct Questions {
    answers: HashMap<Bytes, Reply>,
    counted: usize,
    /// The subscribers of each name of a kind. `None` if there are too many names.
    all: HashMap<u8, Option<HashMap<Bytes, i64>>>,
}

impl Questions {
    /// The number of those that would get a message now. `None` if this node does not answer in time.
    pub(super) fn receivers(
        &mut self,
        driver: &Client,
        (kind, channel): (Kind, &[u8]),
        must_stop: impl Fn() -> bool,
    ) -> Option<i64> {
        self.counted += 1;
        if self.counted > SINGLE_QUESTIONS
            && let Some(count) = self.count_in_lists(driver, (kind, channel), &must_stop)
        {
            return Some(count);
        }
        let reply = self.ask(driver, NodeRequest::CountReceivers { kind, channel }.encode(), must_stop)?;
        if let Reply::Int(count) = reply { Some(count) } else { None }
    }

    fn count_in_lists(
        &mut self,
        driver: &Client,
        (kind, channel): (Kind, &[u8]),
        must_stop: &impl Fn() -> bool,
    ) -> Option<i64> {
        let of_channel = self.subscribers(driver, kind, must_stop)?.get(channel).copied().unwrap_or(0);
        if kind != Kind::Channel {
            return Some(of_channel);
        }
        let patterns = self.subscribers(driver, Kind::Pattern, must_stop)?.iter();
        Some(of_channel + patterns.filter(|(pattern, _)| glob_match(pattern, channel)).map(|(_, n)| n).sum::<i64>())
    }

    fn subscribers(
        &mut self,
        driver: &Client,
        kind: Kind,
        must_stop: &impl Fn() -> bool,
    ) -> Option<&HashMap<Bytes, i64>> {
        if !self.all.contains_key(&(kind as u8)) {
            let all = self.list(driver, kind, must_stop);
            self.all.insert(kind as u8, all);
        }
        self.all.get(&(kind as u8))?.as_ref()
    }

    fn list(&mut self, driver: &Client, kind: Kind, must_stop: &impl Fn() -> bool) -> Option<HashMap<Bytes, i64>> {
        let mut array = |request: NodeRequest<'_>| match self.ask(driver, request.encode(), must_stop)? {
            Reply::Array(items) => Some(items),
            _ => None,
        };
        let mut all = HashMap::new();
        let listed =
            array(NodeRequest::List { kind, pattern: None }).filter(|names| names.len() <= MOST_COUNTED_NAMES)?;
        for names in listed.chunks(NAMES_AT_ONCE) {
            let names =
                names.iter().filter_map(|name| if let Reply::Bulk(name) = name { Some(&name[..]) } else { None });
            let names = OwnedArgs::new(names);
            for pair in array(NodeRequest::Count { kind, channels: List::Args(names.args(), 0) })?.chunks(2) {
                let [Reply::Bulk(name), Reply::Int(count)] = pair else { return None };
                all.insert(name.clone(), *count);
            }
        }
        Some(all)
    }

    /// Sends an encoded [`NodeRequest`], but each only once. `None` if this node does not answer in time.
    pub(super) fn ask(&mut self, driver: &Client, request: Bytes, must_stop: impl Fn() -> bool) -> Option<Reply> {
        if let Some(reply) = self.answers.get(&request) {
            return Some(reply.clone());
        }
        let reply = within(PATIENCE + DRIVER_DELAY, must_stop, answer(&driver.urgent(), request.clone()))??;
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
    let (mut results, mut reservations) = (Vec::new(), Vec::new());
    while !conn.outbox().take(&mut results, &mut reservations) {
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
