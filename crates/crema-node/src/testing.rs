//! Time and fuzzing in the tests of this crate. The module `time` has the rules for clocks.

pub(crate) mod fuzz;
#[path = "../../crema-gossip/src/testing/time.rs"]
mod time;

pub(crate) use time::{PATIENCE, eventually, in_time};

use crema_core::{MonoTime, Now, WallTime};
use std::cell::Cell;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::runtime::Handle;
use tokio::time::Instant;

/// The monotonic clock at the start of a paced test.
const UPTIME: Duration = Duration::from_secs(86_400);

thread_local! {
    /// When this thread's test began to pace its clock, in tokio's time and since 1970.
    static PACED_SINCE: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// [`time::pace_clock`] for whole nodes: [`crate::clock`] follows it, and this thread is their core thread.
pub(crate) fn pace_clock() {
    time::pace_clock();
    PACED_SINCE.set(Some((Instant::now(), SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970"))));
}

/// `None` on the real clock.
pub(crate) fn paced_now() -> Option<Now> {
    let (began, wall) = PACED_SINCE.get()?;
    let passed = began.elapsed();
    Some(Now { mono: MonoTime(0).after(UPTIME + passed), wall: WallTime((wall + passed).as_millis() as u64) })
}

/// `None` on the real clock.
pub(crate) fn paced_runtime() -> Option<Handle> {
    PACED_SINCE.get().map(|_| Handle::current())
}

/// The thread has the same clock as its test.
pub(crate) fn spawn_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let (since, runtime) = (PACED_SINCE.get(), paced_runtime());
    std::thread::spawn(move || {
        let _entered = runtime.as_ref().map(Handle::enter);
        PACED_SINCE.set(since);
        work()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_paced_clock_counts_no_stall_and_is_never_ahead_of_the_real_one() {
        let real = std::time::Instant::now();
        pace_clock();
        let (began, time) = (paced_now().unwrap(), Duration::from_millis(50));
        std::thread::sleep(time);
        tokio::time::sleep(time).await;
        let now = spawn_thread(paced_now).join().unwrap().unwrap();
        assert_eq!((now.mono.since(began.mono), now.wall.0 - began.wall.0), (time, 50));
        assert!(real.elapsed() >= 2 * time);
    }
}
