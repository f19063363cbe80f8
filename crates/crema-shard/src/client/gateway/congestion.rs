//! The congestion window of a flow's reads, or of its writes. See `docs/design/overload.md`.
//!
//! **By delay.** Each answer shows how much work the shard has finished since the request was admitted. The window is
//! the work that it finishes within the target delay. So the leader always has work, and its queue stays short.
//!
//! **By refusals.** A full leader refuses a write, and the flow must then repeat all later ones. Without a limit, most of
//! the link would carry such copies, and a gateway that is further away than the others would hardly finish a write.

use crate::effect::ShardRequest;
use crate::message::only_op;
use crema_core::operation::cross_shard::CrossShard;
use crema_core::{MonoTime, OpsRef, Run};
use std::time::Duration;

/// The delay in the queue that the window allows.
const TARGET: Duration = Duration::from_millis(50);
/// The window shrinks if no answer was quick for so long. A shorter queue is a burst, as in CoDel.
const INTERVAL: Duration = Duration::from_millis(100);
/// The first window. Below it, the window allows a delay of [`LONG_TARGET`]: a small window hardly fills a queue, so its
/// delay probably has another cause, such as a slow disk.
const USUAL_UNITS: u64 = 4096;
const LONG_TARGET: Duration = Duration::from_millis(400);
/// A full window drains after so many times its base, if that is long: it may have the queue of other gateways in it.
const BASES_PER_PROBE: u32 = 32;
const LEAST_UNITS: u64 = 2 * SCRIPT_UNITS as u64;
/// A command has one unit, and one more for so many bytes.
const BYTES_PER_UNIT: usize = 256;
const SCRIPT_UNITS: u32 = 64;

/// A flow with no more bytes in flight is not what fills the leader.
const LEAST_BYTES: usize = 64 * 1024;
/// A larger limit ends.
const MOST_BYTES: usize = 64 * 1024 * 1024;
/// It grows by this part in each round trip.
const GROWTH_PARTS: usize = 16;

pub(super) struct Congestion {
    /// In units, like the next two.
    window: u64,
    in_flight: u64,
    delivered: u64,
    /// The shortest time of a request to this leader.
    base: Duration,
    probe: Probe,
    interval: Interval,
    /// For the bytes that are sent. `None` until a refusal.
    most_bytes: Option<usize>,
}

/// Measures the base with a single request, as the ProbeRTT of BBR does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Probe {
    /// When a request was last alone.
    After(MonoTime),
    Draining,
    Sent,
}

/// What the latest answers have shown.
#[derive(Default)]
struct Interval {
    since: MonoTime,
    has_quick_answer: bool,
    best_window: u64,
}

/// The place of a request in the window.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Admitted {
    at: MonoTime,
    delivered_before: u64,
    /// 0 if the window ignores it.
    pub(super) units: u32,
}

impl Default for Congestion {
    fn default() -> Congestion {
        Congestion {
            window: USUAL_UNITS,
            in_flight: 0,
            delivered: 0,
            base: Duration::MAX,
            probe: Probe::After(MonoTime::default()),
            interval: Interval::default(),
            most_bytes: None,
        }
    }
}

/// An estimate of its work. It only compares requests, because the answers show the time of a unit.
///
/// The node's own requests and long polls have none. Others can wait for them, so they need no admission.
#[inline]
pub(super) fn units_of(request: &ShardRequest) -> u32 {
    let ops = CrossShard::inner(&request.ops);
    let commands = match Run::of_request(ops) {
        _ if request.requester.client().is_none() => return 0,
        Some(run) => run.count,
        None if request.write && OpsRef::trusted(ops).is_ok_and(|ops| ops.has_script()) => SCRIPT_UNITS,
        None if !request.write && only_op(ops).is_some_and(|op| op.is_long_poll()) => return 0,
        None => 1,
    };
    commands + (ops.len() / BYTES_PER_UNIT) as u32
}

impl Congestion {
    /// The last request may exceed the window.
    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.in_flight >= if matches!(self.probe, Probe::After(_)) { self.window } else { 1 }
    }

    #[inline]
    pub(super) fn admit(&mut self, units: u32, now: MonoTime) -> Admitted {
        if self.in_flight == 0 && self.probe == Probe::Draining {
            self.probe = Probe::Sent;
        }
        self.in_flight += u64::from(units);
        Admitted { at: now, delivered_before: self.delivered, units }
    }

    /// The request has left without a reply.
    #[inline]
    pub(super) fn release(&mut self, admitted: Admitted) {
        self.in_flight = self.in_flight.saturating_sub(admitted.units.into());
    }

    /// Only these are still in the flow.
    pub(super) fn recount(&mut self, admitted: impl Iterator<Item = Admitted>) {
        self.in_flight = admitted.map(|admitted| u64::from(admitted.units)).sum();
    }

    /// The request has its reply.
    #[inline]
    pub(super) fn answered(&mut self, admitted: Admitted, now: MonoTime) {
        if admitted.units == 0 {
            return;
        }
        let was_full = self.is_full();
        self.release(admitted);
        self.delivered += u64::from(admitted.units);
        let (delay, delivered) = (now.since(admitted.at), self.delivered - admitted.delivered_before);
        self.note_round_trip(delay);
        self.probe = match self.probe {
            Probe::After(last)
                if was_full && self.base > TARGET / 4 && now.since(last) > BASES_PER_PROBE * self.base =>
            {
                Probe::Draining
            }
            Probe::After(_) if delivered == u64::from(admitted.units) && self.in_flight == 0 => Probe::After(now),
            // It says nothing about the rate.
            Probe::Sent => return self.probe = Probe::After(now),
            probe => probe,
        };
        // A request can miss one commit, and wait for the next. Near gateways have the same target, and so similar shares.
        let target = TARGET.max(TARGET / 2 + 2 * self.base);
        let within = |time: Duration| delivered * time.as_micros() as u64 / (delay.as_micros() as u64).max(1_000);
        // The root lets small windows gain on large ones, so that the shares of a shard's gateways approach each other.
        let window = (within(target) + 4 * delivered.isqrt()).max(within(LONG_TARGET).clamp(LEAST_UNITS, USUAL_UNITS));
        self.window = self.window.max(window);
        self.interval.best_window = self.interval.best_window.max(window);
        self.interval.has_quick_answer |= delay <= target;
        if now.since(self.interval.since) >= INTERVAL {
            let ended = std::mem::replace(&mut self.interval, Interval { since: now, ..Interval::default() });
            if !ended.has_quick_answer {
                self.window = ended.best_window;
            }
        }
    }

    /// Takes the time of any request, also one without units.
    #[inline]
    pub(super) fn note_round_trip(&mut self, time: Duration) {
        self.base = self.base.min(time);
    }

    /// The way to another leader has another length.
    pub(super) fn forget_leader(&mut self) {
        self.base = Duration::MAX;
    }

    // ---- refusals ------------------------------------------------------------------------------------------------

    /// The bytes that may be sent now. The last write may exceed them.
    #[inline]
    pub(super) fn room(&self, sent_bytes: impl FnOnce() -> usize) -> usize {
        self.most_bytes.map_or(usize::MAX, |most| most.saturating_sub(sent_bytes()))
    }

    pub(super) fn refused(&mut self, sent_bytes: usize) {
        if sent_bytes > LEAST_BYTES {
            self.most_bytes = Some((sent_bytes / 2).max(LEAST_BYTES));
        }
    }

    #[inline]
    pub(super) fn finished(&mut self, bytes: usize) {
        self.most_bytes =
            self.most_bytes.map(|most| most + bytes.div_ceil(GROWTH_PARTS)).filter(|most| *most < MOST_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Gateways without an end of requests fill one shard for 20 s. A request of 64 units takes `work`, and its answer
    /// `round_trip` more. Returns for the last 5 s: the longest delay in ms, and the answers of each gateway.
    fn overload(gateways: &mut [Congestion], work: Duration, round_trip: Duration) -> (u128, Vec<u128>) {
        let (mut now, mut free_at, mut open) = (MonoTime(0), MonoTime(0), VecDeque::new());
        let (mut longest, mut answers) = (0, vec![0; gateways.len()]);
        while now.since(MonoTime(0)) < Duration::from_secs(20) {
            for (number, gateway) in gateways.iter_mut().enumerate() {
                while !gateway.is_full() {
                    free_at = free_at.max(now).after(work);
                    open.push_back((free_at.after(round_trip), number, gateway.admit(64, now)));
                }
            }
            let (at, number, admitted) = open.pop_front().unwrap();
            now = at;
            gateways[number].answered(admitted, now);
            if now.since(MonoTime(0)) >= Duration::from_secs(15) {
                (longest, answers[number]) = (longest.max(now.since(admitted.at).as_millis()), answers[number] + 1);
            }
        }
        (longest, answers)
    }

    #[test]
    fn the_shard_stays_busy_and_its_queue_short() {
        for (work_us, round_trip_ms, most_ms) in [(100, 0, 100), (100, 150, 500), (3_000, 1, 450), (40_000, 1, 560)] {
            let (work, round_trip) = (Duration::from_micros(work_us), Duration::from_millis(round_trip_ms));
            // Each has opened its session.
            let mut gateways = [(); 3].map(|()| Congestion { base: round_trip, ..Congestion::default() });
            let (longest, answers) = overload(&mut gateways, work, round_trip);
            let busy_ms = answers.iter().sum::<u128>() * work.as_micros() / 1_000;
            // A long round trip costs its probes.
            let least_ms = 4_900 - 4 * u128::from(round_trip_ms);
            assert!(longest <= most_ms && busy_ms >= least_ms, "{work:?}: waits {longest} ms, works {busy_ms} ms");
        }
    }

    #[test]
    fn a_late_gateway_gets_its_share() {
        let mut gateways = [Congestion { window: 100_000, ..Congestion::default() }, Congestion::default()];
        gateways.iter_mut().for_each(|gateway| gateway.base = Duration::ZERO);
        let (_, answers) = overload(&mut gateways, Duration::from_micros(100), Duration::ZERO);
        assert!(answers[1] * 10 >= answers[0] * 8, "{answers:?}");
    }

    #[test]
    fn a_gateway_that_has_measured_a_queue_as_its_base_crowds_no_other_out() {
        let mut gateways = [1, 300].map(|ms| Congestion { base: Duration::from_millis(ms), ..Congestion::default() });
        let (longest, answers) = overload(&mut gateways, Duration::from_micros(100), Duration::from_millis(1));
        assert!(longest <= 150 && answers[0] * 2 >= answers[1], "{longest} ms, {answers:?}");
    }

    #[test]
    fn one_quick_answer_opens_the_window_after_a_stall() {
        let (mut congestion, at) = (Congestion::default(), |ms: u64| MonoTime(ms * 1_000_000));
        for (admitted_at, answered_at, least, most) in
            [(0, 1, 4096, 4096), (1, 200, 4096, 4096), (200, 3_000, 128, 128)]
        {
            let admitted = congestion.admit(1, at(admitted_at));
            congestion.answered(admitted, at(answered_at));
            assert!((least..=most).contains(&congestion.window), "{} at {answered_at}", congestion.window);
        }
        let admitted = congestion.admit(128, at(3_000));
        congestion.answered(admitted, at(3_001));
        assert!(congestion.window > USUAL_UNITS);
    }
}
