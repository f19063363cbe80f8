//! Time in tests. The tests of `crema-node` compile this file, too.
//!
//! A test on the real clock may only wait for something, with [`PATIENCE`]. If a timer of the product can change its
//! result, it has `#[tokio::test(start_paused = true)]`. With sockets or other threads, it also calls [`pace_clock`].

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// Only a failure takes this long.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// The paced clock moves by at most this much at a time.
const STEP: Duration = Duration::from_millis(2);
/// After a delay of its thread, the paced clock catches up by at most this much.
const CATCH_UP: Duration = Duration::from_millis(20);
/// In real time. A task that never waits stops the paced clock, and all timeouts with it.
const HANG_LIMIT: Duration = Duration::from_secs(600);

/// Makes the paused clock of this runtime safe for sockets and other threads.
///
/// Alone, that clock jumps to the next timer when all tasks wait, also if they wait for a socket. The paced clock moves
/// in small steps, and is never ahead of the real one. It stands still while any task has work, during `spawn_blocking`,
/// and while the process stalls. [`tokio::time::advance`] skips time: to the product, that looks like a stall.
pub(crate) fn pace_clock() {
    let (running, ended) = mpsc::channel::<()>();
    let test = std::thread::current();
    std::thread::spawn(move || {
        if ended.recv_timeout(HANG_LIMIT) == Err(RecvTimeoutError::Timeout) {
            // The test harness would lose the output of `eprintln`.
            let text = format!("{} has not ended within {HANG_LIMIT:?}\n", test.name().unwrap_or("a test"));
            let _ = std::io::Write::write_all(&mut std::io::stderr(), text.as_bytes());
            std::process::abort();
        }
    });
    tokio::spawn(async move {
        let _running = running;
        // The real time that the steps have not used yet.
        let (mut unused, mut last) = (Duration::ZERO, Instant::now());
        loop {
            let now = Instant::now();
            unused = (unused + (now - std::mem::replace(&mut last, now))).min(CATCH_UP);
            if unused < STEP {
                // tokio holds the clock until this task has ended. Sockets work meanwhile.
                let _ = timeout(STEP, tokio::task::spawn_blocking(|| std::thread::sleep(STEP))).await;
            } else {
                unused -= STEP;
                sleep(STEP).await;
            }
        }
    });
}

/// Panics after [`PATIENCE`].
#[track_caller]
pub(crate) fn in_time<T>(what: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    async move { timeout(PATIENCE, what).await.unwrap_or_else(|_| panic!("timed out at {caller}")) }
}

/// Waits for a condition that cannot notify. It sleeps, because `yield_now` lets no time pass on a paused clock.
pub(crate) async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let checks = async {
        while !holds() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(PATIENCE, checks).await.unwrap_or_else(|_| panic!("timed out: {what}"));
}
