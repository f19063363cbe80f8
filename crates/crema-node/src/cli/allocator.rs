//! How the program gets memory from the system.

use crate::system;
use crema_shard::Ledger;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// If it is set, mimalloc decides about pages of 2 MiB.
const HUGE_PAGES_VARIABLE: &str = "MIMALLOC_ALLOW_THP";
/// Milliseconds for which mimalloc keeps free pages.
const DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";
/// Without the prefix of settings, whose unknown names are reported.
const RESTARTED_VARIABLE: &str = "_CREMA_RESTARTED";
/// Huge pages make lookups in a large table faster, but a node leaves about 30 MB of them unused.
const HUGE_PAGES_FROM_BYTES: u64 = 128 << 20;
/// mimalloc gives an allocation above 512 KiB pages of its own.
const OWN_PAGES_FROM_BYTES: usize = 513 * 1024;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Between two returns of free pages.
const RETURN_INTERVAL: Duration = Duration::from_millis(50);
/// The same while a large request may free many.
const SHORT_RETURN_INTERVAL: Duration = Duration::from_millis(2);

/// mimalloc with limited memory: return free memory at once, not after 1 s, and use no 2 MiB pages.
const WITH_LIMIT: [(&str, &str); 2] = [(DELAY_VARIABLE, "0"), (HUGE_PAGES_VARIABLE, "0")];

/// Of the node that has this process, and so its allocator, for itself.
static LEDGER: OnceLock<Arc<Ledger>> = OnceLock::new();

pub(super) fn serve(ledger: &Arc<Ledger>) {
    LEDGER.get_or_init(|| ledger.clone());
    advise_indexes();
}

fn returns_pages_at_once() -> bool {
    std::env::var_os(DELAY_VARIABLE).is_some_and(|delay| delay == "0")
}

/// Only with [`WITH_LIMIT`] does the untouched part of an allocation take no memory.
fn advise_indexes() {
    let has_small_pages = std::env::var_os(HUGE_PAGES_VARIABLE).is_some_and(|allowed| allowed == "0");
    let is_tuned = limited().is_some() && has_small_pages && returns_pages_at_once();
    crema_core::search::set_own_pages_from(if is_tuned { OWN_PAGES_FROM_BYTES } else { 0 });
}

fn limited() -> Option<&'static Arc<Ledger>> {
    LEDGER.get().filter(|ledger| ledger.plan().is_some())
}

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
    let Ok(program) = system::program() else { return };
    if missing().next().is_some() {
        // `exec` returns only on an error. The program then runs with the defaults, and needs more memory.
        let _ = std::process::Command::new(program).args(std::env::args_os().skip(1)).envs(missing()).exec();
    }
}

/// Allows huge pages for a large process. If `CONFIG SET` limits its memory, it does the work of [`WITH_LIMIT`].
pub(super) async fn follow_size_and_limit() {
    let (mut is_large, mut returning) = (false, None::<std::thread::JoinHandle<()>>);
    loop {
        let is_limited = limited().is_some();
        is_large = is_large || system::resident_bytes().is_none_or(|bytes| bytes >= HUGE_PAGES_FROM_BYTES);
        allow_huge_pages(is_large && !is_limited);
        advise_indexes();
        returning.take_if(|thread| thread.is_finished());
        if is_limited && returning.is_none() && !returns_pages_at_once() {
            // After an error, the next check tries again.
            returning =
                std::thread::Builder::new().name("crema-pages".to_owned()).spawn(return_pages_while_limited).ok();
        }
        crate::clock::next_multiple_of(CHECK_INTERVAL).await;
    }
}

/// This needs a thread without data.
fn return_pages_while_limited() {
    while let Some(ledger) = limited() {
        crate::memory::worker::return_free_pages();
        std::thread::sleep(if ledger.demand() > 0 { SHORT_RETURN_INTERVAL } else { RETURN_INTERVAL });
    }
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
