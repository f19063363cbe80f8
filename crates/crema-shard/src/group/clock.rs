//! A replica's estimate of its shard's log time.
//!
//! ```text
//!   leader: its clock runs, and stamps entries ---estimate in every message---> follower: takes the newest estimate
//!   restarted from disk: unknown ---------an estimate of a leader-------------> follower
//!                                  \--elected before any---> wall time since the last write, at most what voters report
//! ```
//!
//! A key must not expire early, whichever node leads. `docs/design/time.md` explains how three rules ensure this:
//!
//! - Going back is always correct, down to the applied log time.
//! - A follower goes forward to its leader's estimate only if the last entry of its log comes from that leader.
//! - A follower replaces its time by the newest estimate. A leader's estimates ascend, so one below the newest is late.

use crema_core::mutant::{Mutant, planted};
use crema_core::{LogClock, LogTime, Now};
use std::time::Duration;

/// With a larger difference, a merge shifts the times of the right shard instead of waiting.
const MAX_TIME_TO_WAIT: Duration = Duration::from_secs(1);

/// A replica's clock for log time.
#[derive(Clone, Copy, Debug)]
pub struct GroupClock {
    clock: LogClock,
    /// A leader's estimate stands here until `clock` has reached it. See [`GroupClock::wait_for`].
    floor: LogTime,
    /// Term and value of a leader's newest estimate.
    newest: (u64, u64),
    /// After a restart, until a leader reports the time: an upper limit, by the reports of others.
    away: Option<LogClock>,
}

impl GroupClock {
    pub(super) fn new(log: LogTime, now: Now) -> Self {
        GroupClock { clock: LogClock::new(log, now), floor: LogTime(0), newest: (0, 0), away: None }
    }

    pub(super) fn was_away(&mut self) {
        self.away = Some(LogClock::LATEST);
    }

    pub(super) fn is_away(&self) -> bool {
        self.away.is_some()
    }

    /// For readers outside of the driver.
    pub(super) fn running(&self) -> LogClock {
        self.clock
    }

    pub(super) fn estimate(&self, now: Now) -> LogTime {
        self.clock.estimate(now).max(self.floor)
    }

    /// Stands still until it is no later than `other`, but for at most `most`. Unlike going back, this also works while
    /// entries carry its estimates.
    pub(super) fn wait_for(&mut self, other: LogClock, most: Duration, now: Now) {
        self.floor = self.estimate(now);
        self.clock = self.clock.less(self.clock.lead_over(other).min(most));
    }

    /// For a leader. It stands still until its milliseconds begin with those of the wall time. Then a time of day needs no
    /// rounding.
    pub(super) fn wait_for_phase(&mut self, now: Now) {
        if self.clock != self.clock.in_phase() {
            self.wait_for(self.clock.in_phase(), Duration::MAX, now);
        }
    }

    /// What makes the times of `other` ours, rounded up so that no lifetime ends early. 0 if a merge can wait for the
    /// difference instead, or if a clock does not know its time.
    pub(crate) fn shift_of(&self, other: &GroupClock) -> i64 {
        let (ahead, behind) = (self.clock.lead_over(other.clock), other.clock.lead_over(self.clock));
        if ahead.max(behind) <= MAX_TIME_TO_WAIT || self.is_away() || other.is_away() {
            return 0;
        }
        ahead.as_nanos().div_ceil(1_000_000) as i64 - behind.as_millis() as i64
    }

    /// Whether it runs, and has reached this time.
    pub(crate) fn has_passed(&self, time: LogTime, now: Now) -> bool {
        self.clock.estimate(now) >= self.floor.max(time)
    }

    /// 0 if unknown.
    pub(super) fn estimate_to_send(&self, now: Now) -> u64 {
        if self.is_away() { 0 } else { self.estimate(now).0 }
    }

    pub(super) fn at_least(&mut self, applied: LogTime, now: Now) {
        if applied > self.floor {
            self.clock = self.clock.max(LogClock::new(applied, now));
        }
    }

    /// `own_log`: this replica's log is a part of the leader's.
    pub(super) fn hear_leader(&mut self, term: u64, reported: u64, own_log: bool, now: Now) {
        if reported == 0 || (term, reported) < self.newest {
            return;
        }
        (self.newest, self.floor) = ((term, reported), LogTime(0));
        let leader = LogClock::new(LogTime(reported), now);
        self.clock = match own_log {
            _ if planted(Mutant::ForwardClock) => self.clock.max(leader),
            true => leader,
            false => self.clock.min(leader),
        };
        if own_log {
            self.away = None;
        } else {
            self.hear_voter(reported, now);
        }
    }

    /// The voter may lack entries of this log, so its estimate is only an upper limit.
    pub(super) fn hear_voter(&mut self, reported: u64, now: Now) {
        if let Some(most) = self.away.as_mut().filter(|_| reported != 0) {
            *most = LogClock::new(LogTime(reported), now).min(*most);
        }
    }

    /// This replica leads before any leader has reported the time.
    pub(super) fn lead_after_absence(&mut self, by_wall: LogClock) {
        if let Some(most) = self.away.take() {
            self.clock = self.clock.max(by_wall.min(most));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::{MonoTime, WallTime};

    fn at(ms: u64) -> Now {
        Now { mono: MonoTime(ms * 1_000_000), wall: WallTime(0) }
    }

    #[test]
    fn a_time_of_day_is_neither_rounded_up_nor_reached_early() {
        for (began_us, wall_lead_us) in [(0, 0), (1, 0), (999, 0), (300, 400), (700, 999)] {
            let wall_us = |us: u64| 9_000_000 + wall_lead_us + us;
            let at = |us: u64| Now::in_phase(MonoTime(us * 1_000), wall_us(us) * 1_000);
            let mut c = GroupClock::new(LogTime(500), at(began_us));
            let unaligned = c;
            c.wait_for_phase(at(began_us));
            assert_eq!(c.estimate(at(began_us)), LogTime(500));
            let offset = at(2_000).wall_offset(c.estimate(at(2_000)));
            for us in 2_000..5_000 {
                let stamp = c.estimate(at(us));
                assert_eq!(at(us).wall_offset(stamp), offset);
                assert!(stamp <= unaligned.estimate(at(us)) && at(us).wall.0 <= wall_us(us) / 1_000);
                assert!(wall_lead_us > 0 || at(us).wall.0 == wall_us(us) / 1_000);
            }
        }
    }

    #[test]
    fn a_follower_takes_the_newest_estimate_even_if_it_is_lower() {
        // Without going back, a clock that is 5 % fast is 500 ms ahead after 10 s.
        let mut c = GroupClock::new(LogTime(0), at(0));
        for real in (0..=10_000).step_by(100) {
            c.hear_leader(1, real, true, at(real * 105 / 100));
        }
        assert_eq!(c.estimate(at(10_500)), LogTime(10_000));
    }

    #[test]
    fn a_follower_with_entries_of_another_leader_goes_back_but_not_forward() {
        let mut c = GroupClock::new(LogTime(1_000), at(0));
        c.hear_leader(1, 3_000, false, at(0));
        assert_eq!(c.estimate(at(0)), LogTime(1_000));
        c.hear_leader(2, 900, false, at(0));
        assert_eq!(c.estimate(at(0)), LogTime(900));
        c.at_least(LogTime(950), at(0));
        assert_eq!(c.estimate(at(0)), LogTime(950));
        c.hear_leader(2, 3_000, true, at(0));
        assert_eq!(c.estimate(at(0)), LogTime(3_000));
        c.hear_leader(2, 0, true, at(0));
        assert_eq!(c.estimate(at(0)), LogTime(3_000), "the sender does not know");
        c.hear_leader(2, 2_000, true, at(500));
        c.hear_leader(1, 9_000, true, at(500));
        assert_eq!(c.estimate(at(500)), LogTime(3_500));
    }

    #[test]
    fn a_clock_that_waits_stands_still_also_while_its_stamps_are_applied() {
        let mut c = GroupClock::new(LogTime(1_000), at(0));
        c.wait_for(LogClock::new(LogTime(0), at(0)), Duration::from_millis(5), at(0));
        let mut stamp = |ms| {
            c.at_least(c.estimate(at(ms)), at(ms));
            (c.estimate(at(ms)).0, c.has_passed(LogTime(0), at(ms)))
        };
        assert_eq!([0, 4, 5, 50].map(&mut stamp), [(1_000, false), (1_000, false), (1_000, true), (1_045, true)]);
    }

    #[test]
    fn after_a_restart_log_time_is_the_wall_time_but_at_most_the_lowest_vote() {
        let away = || {
            let mut c = GroupClock::new(LogTime(1_000), at(0));
            c.was_away();
            c
        };
        let by_wall = |ms| LogClock::new(LogTime(ms), at(0));
        for (votes, wall, then) in [
            (&[][..], 9_000, 9_000),
            (&[0], 9_000, 9_000),
            (&[5_000, 5_100], 9_000, 5_000),
            (&[5_000], 4_000, 4_000),
            (&[5_000], 500, 1_000),
        ] {
            let mut c = away();
            votes.iter().for_each(|reported| c.hear_voter(*reported, at(0)));
            assert_eq!((c.is_away(), c.estimate_to_send(at(0))), (true, 0));
            c.lead_after_absence(by_wall(wall));
            assert_eq!((c.is_away(), c.estimate_to_send(at(0))), (false, then), "{votes:?} {wall}");
        }
        let mut c = away();
        c.hear_leader(1, 2_000, true, at(0));
        c.hear_voter(1, at(0));
        c.lead_after_absence(by_wall(9_000));
        assert_eq!(c.estimate(at(0)), LogTime(2_000));
    }
}
