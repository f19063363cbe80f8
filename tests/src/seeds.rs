//! The seeds of random tests, and their number.

use std::ops::Range;

/// Whether the variable `FULL_TESTS` is set, as in `.ci/run`. Otherwise the tests with many cases run only a few.
pub fn is_full() -> bool {
    std::env::var_os("FULL_TESTS").is_some_and(|value| !value.is_empty())
}

/// The number of cases: `all` if the run [is full](is_full).
pub fn few_or_all(few: u64, all: u64) -> u64 {
    if is_full() { all } else { few }
}

/// `usual`, or `CREMA_SEEDS` seeds from `CREMA_SEED` on. Without `CREMA_SEEDS`, only that one.
pub fn seeds(usual: Range<u64>) -> Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
    number("CREMA_SEED").map_or(usual, |first| first..first + number("CREMA_SEEDS").unwrap_or(1))
}
