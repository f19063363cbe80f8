//! A lock that decides which test clusters run at the same time, also in other processes.
//!
//! On a small machine, the load of one cluster can cause elections and late replies in another.

use super::{Context, Result, eventually};
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::time::Duration;

/// Dropping it releases the lock, and so does the end of the process.
#[derive(Debug)]
pub struct Turn {
    // Closing the file releases the lock.
    _file: File,
}

/// For most tests: others can run beside them.
pub fn turn() -> Result<Turn> {
    take(FlockOperation::NonBlockingLockShared)
}

/// For a test that overloads the machine, or whose requests must keep their deadlines.
pub fn turn_alone() -> Result<Turn> {
    take(FlockOperation::NonBlockingLockExclusive)
}

/// Fails for an election that no fault explains, but only if the variable `CREMA_QUIET` promises an idle machine.
///
/// A node that gets no processor for half a second loses its shards. So the simulator checks such times in each test
/// run, and `.ci/long timing` checks them for real processes.
#[track_caller]
pub fn expect_no_election(elections: usize) {
    if std::env::var_os("CREMA_QUIET").is_some() {
        assert_eq!(elections, 0, "shards that have had an election");
    }
}

fn take(how: FlockOperation) -> Result<Turn> {
    // No test passes one that waits to be alone.
    let _queue = lock("crema-queue.lock", FlockOperation::NonBlockingLockExclusive)?;
    Ok(Turn { _file: lock("crema-process.lock", how)? })
}

/// Waits at most ten minutes.
fn lock(name: &str, how: FlockOperation) -> Result<File> {
    let path = super::binary::this_program().with_file_name(name);
    let file = File::options().create(true).append(true).open(&path).context(format!("opening {}", path.display()))?;
    eventually("waiting for other tests", Duration::from_secs(600), || flock(&file, how).context(path.display()))?;
    Ok(file)
}
