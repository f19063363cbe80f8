//! How the program gets memory from the system.

use crate::resident;
use std::time::Duration;

/// If it is set, mimalloc decides about pages of 2 MiB.
const HUGE_PAGES_VARIABLE: &str = "MIMALLOC_ALLOW_THP";
/// Without the prefix of settings, whose unknown names are reported.
const RESTARTED_VARIABLE: &str = "_CREMA_RESTARTED";
/// Huge pages make lookups in a large table faster, but a node leaves about 30 MB of them unused.
const HUGE_PAGES_FROM_BYTES: u64 = 128 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// mimalloc with limited memory: return free memory at once, not after 1 s, and use no 2 MiB pages.
const WITH_LIMIT: [(&str, &str); 2] = [("MIMALLOC_PURGE_DELAY", "0"), (HUGE_PAGES_VARIABLE, "0")];

/// Restarts the program with [`WITH_LIMIT`] in the environment, because mimalloc reads it before `main`.
pub(super) fn tune_for_limit() {
    restart_with(&WITH_LIMIT);
}

/// For a process that only waits for nodes. Its first allocations, before `main`, have taken two huge pages.
/// The new program inherits that [`allow_huge_pages`] has turned them off.
pub(super) fn tune_for_parent() {
    restart_with(&[(RESTARTED_VARIABLE, "1")]);
}

/// Does nothing if all these variables are set.
fn restart_with(variables: &[(&str, &str)]) {
    use std::os::unix::process::CommandExt;
    let missing = || variables.iter().copied().filter(|(name, _)| std::env::var_os(name).is_none());
    let Ok(program) = std::env::current_exe() else { return };
    if missing().next().is_some() {
        // `exec` returns only on an error. The program then runs with the defaults, and needs more memory.
        let _ = std::process::Command::new(program).args(std::env::args_os().skip(1)).envs(missing()).exec();
    }
}

pub(super) async fn use_huge_pages_when_large() {
    while resident::bytes().is_some_and(|bytes| bytes < HUGE_PAGES_FROM_BYTES) {
        crate::clock::next_multiple_of(CHECK_INTERVAL).await;
    }
    allow_huge_pages(true);
}

#[cfg(target_os = "linux")]
pub(super) fn allow_huge_pages(allow: bool) {
    if std::env::var_os(HUGE_PAGES_VARIABLE).is_none() {
        // After a refusal, the system's setting holds.
        let _ = rustix::thread::disable_transparent_huge_pages(!allow);
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn allow_huge_pages(_: bool) {}
