//! Histograms of durations. All have the same buckets, so those of several nodes can be added.

use serde::{Deserialize, Serialize};

/// The upper bounds of the buckets in microseconds. One more bucket has all longer durations.
pub const BOUNDS_US: [u64; BUCKETS - 1] = [
    2, 5, 10, 25, 50, 100, 150, 250, 400, 600, 1_000, 1_500, 2_500, 4_000, 6_000, 10_000, 15_000, 25_000, 50_000,
    100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000, 10_000_000,
];
/// The number of buckets.
pub const BUCKETS: usize = 27;

/// Counts durations by their length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// By bucket.
    pub counts: [u64; BUCKETS],
    /// The sum of all durations.
    pub sum_nanos: u64,
}

impl Histogram {
    /// The bucket of a duration.
    #[inline]
    pub fn bucket(nanos: u64) -> usize {
        let micros = nanos.div_ceil(1000);
        BOUNDS_US.partition_point(|bound| *bound < micros)
    }

    /// Adds a duration.
    pub fn add(&mut self, nanos: u64) {
        self.counts[Histogram::bucket(nanos)] += 1;
        self.sum_nanos = self.sum_nanos.wrapping_add(nanos);
    }

    /// The number of durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().fold(0, |sum, count| sum.wrapping_add(*count))
    }

    /// The durations of both.
    pub fn plus(&self, other: &Histogram) -> Histogram {
        self.combine(other, u64::wrapping_add)
    }

    /// The durations that were added after the state `earlier`.
    pub fn since(&self, earlier: &Histogram) -> Histogram {
        self.combine(earlier, u64::saturating_sub)
    }

    fn combine(&self, other: &Histogram, f: fn(u64, u64) -> u64) -> Histogram {
        let counts = std::array::from_fn(|i| f(self.counts[i], other.counts[i]));
        Histogram { counts, sum_nanos: f(self.sum_nanos, other.sum_nanos) }
    }

    /// Estimates the microseconds that this part of the durations does not exceed. `None` without durations.
    pub fn quantile_us(&self, part: f64) -> Option<u64> {
        let mut rank = part * self.count() as f64;
        for (i, count) in self.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
            if rank <= *count as f64 {
                let low = i.checked_sub(1).map_or(0, |before| BOUNDS_US[before]);
                let width = BOUNDS_US.get(i).map_or(0, |high| high - low);
                return Some(low + (width as f64 * rank / *count as f64).round() as u64);
            }
            rank -= *count as f64;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_lie_in_the_bucket_of_their_duration() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile_us(0.5), None);
        (1..=1000).for_each(|micros| histogram.add(micros * 1000));
        assert_eq!([0.1, 0.5, 1.0].map(|part| histogram.quantile_us(part)), [100, 500, 1000].map(Some));
        let earlier = histogram;
        histogram.add(60_000_000_000);
        assert_eq!(histogram.since(&earlier).quantile_us(0.5), Some(10_000_000));
        assert_eq!(histogram.since(&earlier).plus(&earlier), histogram);
    }
}
