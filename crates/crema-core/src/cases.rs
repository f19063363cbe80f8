//! How many cases a slow test runs. The tests of the other crates include this file, too.

/// Whether the variable `FULL_TESTS` is set, as in `.ci/test`. A slow test that needs its size runs only then.
pub(crate) fn is_full() -> bool {
    std::env::var_os("FULL_TESTS").is_some_and(|value| !value.is_empty())
}

/// `all` if the run [is full](is_full). Without the optimiser, `few` should take about a second.
pub(crate) fn few_or_all<T>(few: T, all: T) -> T {
    if is_full() { all } else { few }
}
