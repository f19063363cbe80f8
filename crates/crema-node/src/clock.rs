//! The node's clocks. Protocol code in this crate reads time only here.
//!
//! **Deprecated** for other crates: use [`std::time`].
//!
//! Leases use CLOCK_BOOTTIME, which keeps running during suspend: afterwards, a lease must have expired. The wall clock
//! determines log time, and the order of writes after a stall.

#[cfg(feature = "sim")]
use crema_core::WallTime;
use crema_core::{MonoTime, Now};
use rustix::time::{ClockId, Timespec, clock_gettime};
use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

#[cfg(any(target_os = "linux", target_os = "android"))]
const MONOTONIC: ClockId = ClockId::Boottime;
/// May stop during suspend, depending on the system.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const MONOTONIC: ClockId = ClockId::Monotonic;

const NANOS_PER_MILLI: u64 = 1_000_000;

/// With it, the milliseconds of the monotonic clock begin just after those of the wall clock, until that one is set.
static PHASE_NANOS: LazyLock<u64> = LazyLock::new(|| {
    /// Some wall clocks have only microseconds.
    const MARGIN_NANOS: i64 = 2_000;
    // A delay between the two readings makes the lead too small.
    let lead = (0..3).map(|_| wall_nanos() as i64 - boot_nanos() as i64).fold(i64::MIN, i64::max);
    (lead - MARGIN_NANOS).rem_euclid(NANOS_PER_MILLI as i64) as u64
});

/// A wall clock before 1970 counts as 1970.
pub fn now() -> Now {
    #[cfg(test)]
    if let Some(now) = crate::testing::paced_now() {
        return now;
    }
    #[cfg(feature = "sim")]
    if let Ok(NodeClock::Simulated { began, offset, wall }) = SIMULATED.try_with(|clock| *clock) {
        return Now {
            mono: offset.after(began.elapsed()),
            wall: WallTime(wall.0 + began.elapsed().as_millis() as u64),
        };
    }
    // A delay between the two readings would make the wall time too late, and keys would expire early.
    let mut before = mono();
    for _ in 0..3 {
        let (wall, after) = (wall_nanos(), mono());
        if after.0 / NANOS_PER_MILLI == before.0 / NANOS_PER_MILLI {
            return Now::in_phase(before, wall);
        }
        before = after;
    }
    // In this order, it can only be too early.
    let wall = wall_nanos();
    Now::in_phase(mono(), wall)
}

fn wall_nanos() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_nanos() as u64)
}

/// The wall clock in microseconds, for TIME.
pub(crate) fn wall_micros() -> u64 {
    if is_simulated() {
        return now().wall.0 * 1000;
    }
    wall_nanos() / 1000
}

/// The monotonic clock.
pub fn mono() -> MonoTime {
    #[cfg(test)]
    if let Some(now) = crate::testing::paced_now() {
        return now.mono;
    }
    if is_simulated() {
        return now().mono;
    }
    MonoTime(*PHASE_NANOS + boot_nanos())
}

fn boot_nanos() -> u64 {
    let Timespec { tv_sec, tv_nsec } = clock_gettime(MONOTONIC);
    // Both values count from boot, so they are not negative.
    (tv_sec as u64).saturating_mul(1_000_000_000).saturating_add(tv_nsec as u64)
}

#[cfg(feature = "sim")]
tokio::task_local! {
    /// See [`NodeClock::scope`].
    static SIMULATED: NodeClock;
}

/// Whether this task belongs to a simulated node.
#[inline]
pub(crate) fn is_simulated() -> bool {
    #[cfg(feature = "sim")]
    return SIMULATED.try_with(|clock| matches!(clock, NodeClock::Simulated { .. })).unwrap_or(false);
    #[cfg(not(feature = "sim"))]
    false
}

/// The monotonic clock of a node: the system's, or that of a simulated node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NodeClock {
    System,
    #[cfg(feature = "sim")]
    Simulated {
        /// The start of the simulation in tokio's paused time.
        began: tokio::time::Instant,
        /// The node's clocks at that time.
        offset: MonoTime,
        wall: WallTime,
    },
}

impl NodeClock {
    #[inline]
    pub(crate) fn mono(self) -> MonoTime {
        match self {
            NodeClock::System => mono(),
            #[cfg(feature = "sim")]
            NodeClock::Simulated { began, offset, .. } => offset.after(began.elapsed()),
        }
    }

    /// Within `task`, the functions of this module read this clock.
    pub(crate) async fn scope<F: Future>(self, task: F) -> F::Output {
        #[cfg(feature = "sim")]
        let task = SIMULATED.scope(self, task);
        task.await
    }
}

/// Waits for the next multiple of `period`. So the periodic checks of an idle node wake their thread together.
pub(crate) async fn next_multiple_of(period: std::time::Duration) {
    static ORIGIN: std::sync::OnceLock<tokio::time::Instant> = std::sync::OnceLock::new();
    let now = tokio::time::Instant::now();
    let past = now.saturating_duration_since(*ORIGIN.get_or_init(|| now)).as_nanos() % period.as_nanos();
    tokio::time::sleep_until(now + period - std::time::Duration::from_nanos(past as u64)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_forward_at_the_rate_of_the_system_clock() {
        // The system clock measures one span around that of our clock and one inside it, so a stall changes no result.
        let (outer, mono_before, inner) = (std::time::Instant::now(), now(), std::time::Instant::now());
        assert!(mono_before.mono.0 > 0);
        let mut last = mono_before.mono;
        while inner.elapsed().as_millis() < 5 {
            let next = mono();
            assert!(next >= last);
            last = next;
        }
        let passed = mono().since(mono_before.mono);
        let outer = outer.elapsed() + std::time::Duration::from_millis(1);
        assert!(passed.as_millis() >= 4 && passed <= outer, "{passed:?} of at most {outer:?}");
    }

    #[test]
    fn wall_time_is_in_milliseconds_since_1970() {
        let system = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
        assert!(now().wall.0.abs_diff(system) < 60_000);
    }
}
