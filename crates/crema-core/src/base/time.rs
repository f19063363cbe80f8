//! Three clocks that must not be mixed: monotonic time, wall time and log time.

use crate::mutant::{Mutant, planted};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Nanoseconds of a node's monotonic clock, which also runs in suspend (CLOCK_BOOTTIME).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct MonoTime(pub u64);

impl MonoTime {
    /// Adds `d`, saturating.
    pub fn after(self, d: Duration) -> MonoTime {
        MonoTime(self.0.saturating_add(d.as_nanos() as u64))
    }
    /// Time since `earlier`, or zero.
    pub fn since(self, earlier: MonoTime) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Milliseconds since the Unix epoch. Wall clocks may jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct WallTime(pub u64);

/// Milliseconds of a shard's own time. It starts near wall time and never runs back. The log carries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct LogTime(pub u64);

/// A stored log time, so many milliseconds later. 0 means "none", and stays.
pub(crate) fn shifted(at: u64, ms: i64) -> u64 {
    if at == 0 { 0 } else { at.saturating_add_signed(ms).max(1) }
}

/// The time at which an operation reads a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryClock {
    /// Log time.
    pub now: LogTime,
    /// Wall time less log time in milliseconds.
    pub wall_offset: i64,
}

/// The clocks of one node at one instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Now {
    /// Monotonic time.
    pub mono: MonoTime,
    /// Wall time.
    pub wall: WallTime,
}

impl Now {
    /// Takes the wall clock in nanoseconds. The wall time changes together with the millisecond of `mono`, so their
    /// difference is steady. It is never ahead of the wall clock.
    pub fn in_phase(mono: MonoTime, wall_nanos: u64) -> Now {
        Now { mono, wall: WallTime(wall_nanos.saturating_sub(mono.0 % NANOS_PER_MILLI) / NANOS_PER_MILLI) }
    }

    /// Wall time less this log time, in milliseconds.
    pub fn wall_offset(self, stamp: LogTime) -> i64 {
        self.wall.0 as i64 - stamp.0 as i64
    }
}

/// Whether a key with this expiry (0 for never) is gone at `now`, both in log time.
///
/// As in Redis, the key exists through the millisecond of its expiry. Otherwise it could expire up to 1 ms early,
/// because stamps are whole milliseconds.
pub fn has_expired(expire_at: u64, now: u64) -> bool {
    expire_at != 0 && if planted(Mutant::CutMillisecond) { now >= expire_at } else { now > expire_at }
}

/// Estimates log time from the monotonic clock of one node.
///
/// It does not follow the wall clock: corrections would let log time run too fast, and keys expire early. All of these
/// clocks run at one rate, so the later of two stays the later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogClock {
    /// Nanoseconds of log time less monotonic time.
    ahead: i64,
}

const NANOS_PER_MILLI: u64 = 1_000_000;

impl LogClock {
    /// Later than any other.
    pub const LATEST: LogClock = LogClock { ahead: i64::MAX };

    /// A clock that reads `log` at `now`.
    pub fn new(log: LogTime, now: Now) -> Self {
        LogClock { ahead: signed(log.0.saturating_mul(NANOS_PER_MILLI)) - signed(now.mono.0) }
    }

    /// Log time at `now`.
    pub fn estimate(self, now: Now) -> LogTime {
        if planted(Mutant::WallStamps) { LogTime(now.wall.0) } else { self.at(now.mono) }
    }

    /// Log time at `mono`.
    pub fn at(self, mono: MonoTime) -> LogTime {
        LogTime(self.ahead.saturating_add(signed(mono.0)).max(0) as u64 / NANOS_PER_MILLI)
    }

    /// By how much it is later than `other`, or zero.
    pub fn lead_over(self, other: LogClock) -> Duration {
        Duration::from_nanos(self.ahead.saturating_sub(other.ahead).max(0) as u64)
    }

    /// A clock that is so much earlier.
    pub fn less(self, time: Duration) -> LogClock {
        LogClock { ahead: self.ahead.saturating_sub(signed(time.as_nanos() as u64)) }
    }

    /// A clock that is less than 1 ms earlier, and changes together with the wall time of [`Now::in_phase`].
    pub fn in_phase(self) -> LogClock {
        LogClock { ahead: self.ahead.saturating_sub(self.ahead.rem_euclid(NANOS_PER_MILLI as i64)) }
    }

    pub(crate) fn to_bits(self) -> i64 {
        self.ahead
    }

    pub(crate) fn from_bits(ahead: i64) -> Self {
        LogClock { ahead }
    }
}

/// Nanoseconds as a signed number, at most 292 years.
fn signed(nanos: u64) -> i64 {
    i64::try_from(nanos).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(mono_ms: u64, wall_ms: u64) -> Now {
        Now { mono: MonoTime(mono_ms * NANOS_PER_MILLI), wall: WallTime(wall_ms) }
    }

    #[test]
    fn log_time_follows_the_monotonic_clock_and_not_the_wall_clock() {
        let c = LogClock::new(LogTime(1_000_000), at(0, 1_000_000));
        // The wall clock is right, then a day ahead, then at 0.
        for wall in [1_010_000, 87_400_000, 0] {
            assert_eq!(c.estimate(at(10_000, wall)), LogTime(1_010_000));
        }
    }

    #[test]
    fn the_later_of_two_clocks_stays_the_later() {
        let (early, late) = (LogClock::new(LogTime(5_000), at(7, 0)), LogClock::new(LogTime(5_001), at(7, 0)));
        assert!(early < late && late < LogClock::LATEST);
        assert_eq!((early.estimate(at(107, 0)), late.estimate(at(107, 0))), (LogTime(5_100), LogTime(5_101)));
        assert_eq!(LogClock::from_bits(early.to_bits()), early);
    }

    #[test]
    fn no_reading_of_any_clock_overflows() {
        for log in [0, 1, u64::MAX] {
            for mono in [0, 1, u64::MAX] {
                let now = Now { mono: MonoTime(mono), wall: WallTime(0) };
                let c = LogClock::new(LogTime(log), now);
                assert!(c.at(MonoTime(0)) <= c.at(MonoTime(u64::MAX)));
            }
        }
        assert_eq!(LogClock::new(LogTime(0), at(10, 0)).at(MonoTime(0)), LogTime(0), "before the beginning");
    }

    #[test]
    fn a_key_lives_through_the_millisecond_that_its_expiry_names() {
        assert!(!has_expired(100, 99) && !has_expired(100, 100) && has_expired(100, 101));
        assert!(!has_expired(0, u64::MAX), "never");
    }
}
