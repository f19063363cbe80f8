//! Limits the time that all connections on the core thread use together. See `docs/design/overload.md`.
//!
//! When they have used a [`SLICE`], they wait in a queue, until the runtime has looked at its sockets and timers, and has
//! run the driver and the links.

use crate::driver::longest_wait::LongestWait;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

/// The last connection may exceed it by its own turn.
const SLICE: Duration = Duration::from_millis(2);

#[derive(Clone, Debug, Default)]
pub(crate) struct ThreadShare(Arc<Mutex<Slice>>);

#[derive(Debug, Default)]
struct Slice {
    number: u64,
    used: Duration,
    /// For the next one, in the order of their arrival.
    waiting: Vec<Waker>,
}

impl ThreadShare {
    fn slice(&self) -> MutexGuard<'_, Slice> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the work of one connection within the share.
    pub(crate) async fn run(&self, work: impl Future<Output = ()>, longest_wait: &LongestWait) {
        let (mut work, mut has_waited_in, mut waits_since) = (pin!(work), None, None);
        poll_fn(|cx| {
            let mut slice = self.slice();
            if slice.used >= SLICE {
                if has_waited_in.replace(slice.number) != Some(slice.number) {
                    slice.waiting.push(cx.waker().clone());
                }
                waits_since.get_or_insert_with(crate::clock::mono);
                return Poll::Pending;
            }
            drop(slice);
            let began = crate::clock::mono();
            waits_since.take().into_iter().for_each(|since| longest_wait.note(since, began));
            let polled = work.as_mut().poll(cx);
            self.count(crate::clock::mono().since(began));
            polled
        })
        .await;
    }

    fn count(&self, time: Duration) {
        let mut slice = self.slice();
        slice.used += time;
        if slice.used >= SLICE {
            tokio::spawn(self.clone().begin_next_slice());
        }
    }

    async fn begin_next_slice(self) {
        // The first time, the links read their sockets. The second time, the driver takes their frames.
        for _ in 0..2 {
            tokio::task::yield_now().await;
        }
        let mut slice = self.slice();
        let next = Slice { number: slice.number + 1, ..Slice::default() };
        let ended = std::mem::replace(&mut *slice, next);
        drop(slice);
        ended.waiting.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_busy_connections_and_these_take_turns() {
        let (share, turns) = (ThreadShare::default(), Arc::new(Mutex::new(Vec::new())));
        let mut connections = tokio::task::JoinSet::new();
        for number in 0..20 {
            let (share, turns) = (share.clone(), turns.clone());
            let work = async move {
                for _ in 0..2 {
                    let began = std::time::Instant::now();
                    while began.elapsed() < SLICE {}
                    turns.lock().unwrap().push(number);
                    tokio::task::yield_now().await;
                }
            };
            connections.spawn(async move { share.run(work, &LongestWait::default()).await });
        }
        let mut seen = 0;
        while seen < 40 {
            tokio::task::yield_now().await;
            let count = turns.lock().unwrap().len();
            assert!(count <= seen + 1, "{} connections have run in a row", count - seen);
            seen = count;
        }
        assert_eq!(turns.lock().unwrap()[..20], Vec::from_iter(0..20));
    }
}
