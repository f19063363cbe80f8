//! Real `crema` processes for tests and benchmarks, on loopback ports or in network namespaces.
//!
//! `scenarios`, `partitions`, `kills` and `greedy` test a [`Cluster`]. The other modules are their tools. Every wait
//! has a deadline.

pub mod all_types;
pub mod ballast;
pub mod binary;
pub mod bucket;
pub mod child;
pub mod cluster;
pub mod documents;
pub mod expectations;
pub mod flood;
pub mod greedy;
pub mod http;
pub mod kills;
pub mod ledger;
pub mod load;
pub mod netns;
pub mod partitions;
pub mod pipelining;
pub mod ports;
pub mod recorder;
pub mod resident;
pub mod resp;
pub mod scenarios;
pub mod scratch;
pub mod small_disk;
mod starved;
pub mod turn;
pub mod wrong_clock;

pub use child::Process;
pub use cluster::{Cluster, Keeps, WITH_PARENT};
pub use load::{Load, WriterReport};
pub use scratch::Scratch;
pub use turn::{expect_no_election, turn, turn_alone};

use std::fmt;
use std::time::{Duration, Instant};

/// Whether the system describes its processes in `/proc`. macOS does not.
pub fn has_proc() -> bool {
    std::path::Path::new("/proc/self").exists()
}

/// An error for the reader of a test's output.
pub struct Failure {
    what: String,
    /// So that they still exist if the failure causes a panic.
    directories: Vec<Scratch>,
}

impl Failure {
    /// Creates a failure.
    pub fn new(what: impl Into<String>) -> Self {
        Failure { what: what.into(), directories: Scratch::of_thread() }
    }

    /// Keeps and prints the logs, for a command that reports the failure without a panic.
    pub fn keep_logs(&self) {
        self.directories.iter().for_each(Scratch::keep);
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

// `unwrap` prints the text without quotes.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

impl std::error::Error for Failure {}

/// A result of the harness.
pub type Result<T> = std::result::Result<T, Failure>;

/// Adds the failed action to an error.
pub trait Context<T> {
    /// Changes the error to "`what`: error".
    fn context(self, what: impl fmt::Display) -> Result<T>;
}

impl<T, E: fmt::Display> Context<T> for std::result::Result<T, E> {
    fn context(self, what: impl fmt::Display) -> Result<T> {
        self.map_err(|e| Failure::new(format!("{what}: {e}")))
    }
}

/// For tests in which no request should fail, however slow the machine is.
pub const NO_DEADLINE: &str = "--request-deadline-ms=600000";

const POLL: Duration = Duration::from_millis(20);

/// Calls `probe` until it succeeds, at least once. After `within`, returns its last error.
pub fn eventually<T>(what: &str, within: Duration, mut probe: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + within;
    loop {
        match probe() {
            Ok(value) => return Ok(value),
            Err(e) if Instant::now() >= deadline => {
                return Err(Failure::new(format!("{what}: failed for {} s, last error: {e}", within.as_secs_f64())));
            }
            Err(_) => std::thread::sleep(POLL),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eventually_returns_the_first_success_and_the_last_error() {
        let mut calls = 0;
        let third = eventually("counting", Duration::from_secs(60), || {
            calls += 1;
            if calls == 3 { Ok(calls) } else { Err(Failure::new("not yet")) }
        });
        assert_eq!(third.unwrap(), 3);
        let never: Result<()> = eventually("nothing", Duration::ZERO, || Err(Failure::new("no reason")));
        assert!(never.unwrap_err().to_string().contains("last error: no reason"));
    }
}
