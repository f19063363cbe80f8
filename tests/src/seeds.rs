//! The seeds of random tests.

use std::ops::Range;

/// `usual`, or `CREMA_SEEDS` seeds from `CREMA_SEED` on. Without `CREMA_SEEDS`, only that one.
pub fn seeds(usual: Range<u64>) -> Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
    number("CREMA_SEED").map_or(usual, |first| first..first + number("CREMA_SEEDS").unwrap_or(1))
}
