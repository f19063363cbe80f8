//! The sixteen bits beside each key for its uses.

use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

pub(super) const HOUR_SECONDS: u32 = 3600;

/// The uses of one key: two bits count them, and the others have the time of the last one.
///
/// A recent time counts seconds from the base of its segment. An older one counts hours, and wraps after 341 days.
/// Readers change it under a shared lock. If two do that at once, only one use counts.
#[derive(Debug, Default)]
pub(super) struct Usage(AtomicU16);

impl Usage {
    const HITS_SHIFT: u16 = 14;
    const MAX_HITS: u16 = 3;
    const IN_HOURS: u16 = 1 << 13;
    pub(super) const TIME: u16 = Self::IN_HOURS - 1;

    /// Of a key that is created now.
    pub(super) fn new(base: u32, now: u32) -> Usage {
        Usage(Self::time_bits(base, now).into())
    }

    fn time_bits(base: u32, second: u32) -> u16 {
        let recent = u16::try_from(second.saturating_sub(base)).ok().filter(|offset| *offset <= Self::TIME);
        recent.unwrap_or_else(|| Self::hour_bits(second))
    }

    fn hour_bits(second: u32) -> u16 {
        Self::IN_HOURS | (second / HOUR_SECONDS) as u16 & Self::TIME
    }

    /// Counts a use. Returns the earlier hits, and the second of the last use if that is recent.
    #[inline]
    pub(super) fn count(&self, base: u32, now: u32) -> (u8, Option<u32>) {
        let before = self.0.load(Relaxed);
        let hits = before >> Self::HITS_SHIFT;
        let after = (hits + 1).min(Self::MAX_HITS) << Self::HITS_SHIFT | Self::time_bits(base, now);
        // Most uses of a popular key write nothing.
        if after != before {
            self.0.store(after, Relaxed);
        }
        (hits as u8, (before & Self::IN_HOURS == 0).then(|| base + u32::from(before & Self::TIME)))
    }

    /// Returns the earlier number.
    pub(super) fn change_hits(&self, change: impl FnOnce(u8) -> u8) -> u8 {
        let before = self.0.load(Relaxed);
        let hits = (before >> Self::HITS_SHIFT) as u8;
        self.0.store(u16::from(change(hits)) << Self::HITS_SHIFT | before & (Self::IN_HOURS | Self::TIME), Relaxed);
        hits
    }

    /// The latest second in which the last use can have been.
    pub(super) fn last(&self, base: u32, now: u32) -> u32 {
        let bits = self.0.load(Relaxed);
        if bits & Self::IN_HOURS == 0 {
            return base + u32::from(bits & Self::TIME);
        }
        let hours_ago = u32::from(Self::hour_bits(now).wrapping_sub(bits) & Self::TIME);
        ((now / HOUR_SECONDS + 1).saturating_sub(hours_ago) * HOUR_SECONDS).min(now)
    }

    /// A time before the new base keeps only its hour.
    pub(super) fn move_base(&self, old: u32, new: u32) {
        let bits = self.0.load(Relaxed);
        if bits & Self::IN_HOURS == 0 {
            let second = old + u32::from(bits & Self::TIME);
            let time = if second < new { Self::hour_bits(second) } else { Self::time_bits(new, second) };
            self.0.store(bits & !Self::TIME | time, Relaxed);
        }
    }
}
