//! Checks that need more than Rust and a C compiler.

use std::io::Write;

/// Reports that a check cannot run on this machine.
///
/// # Panics
/// If the variable `CI` is set, because `.ci/run` installs all that the checks need.
#[track_caller]
pub fn skip(check: &str, reason: impl std::fmt::Display) {
    let in_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty());
    assert!(!in_ci, "{check} cannot be tested: {reason}. Run .ci/install, or unset CI to skip this check");
    // `eprintln` is captured when a test passes.
    let _ = writeln!(std::io::stderr(), "skipped: {check}: {reason}");
}
