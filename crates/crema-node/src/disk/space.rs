//! The free space of the data directory, and waiting for more. See `docs/design/full-disks.md`.
//!
//! A write that finds no room has lost nothing, so it is safe to repeat, unlike a failed sync.

use crema_shard::DiskSpace;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(20);
/// A start writes some small files, and the first segment.
const START_BYTES: usize = 256 * 1024;
/// Smaller changes of the free space are not reported.
const REPORTED_PARTS: u64 = 64;

/// Whether the disk is full, or the quota of the user.
pub(crate) fn is_no_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// `None` if the file system does not say.
pub(crate) fn measure(dir: &Path) -> Option<DiskSpace> {
    let found = rustix::fs::statvfs(dir).ok().filter(|found| found.f_blocks > 0)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Some(DiskSpace { free: bytes(found.f_bavail), size: bytes(found.f_blocks) })
}

/// Whether a node could not write what it needs to start in this directory. Only a real write finds a quota. It leaves
/// no file behind.
pub(crate) fn lacks_room_to_start(dir: &Path) -> bool {
    let write = || {
        let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
        let path = existing.join(format!(".crema-room-{}", std::process::id()));
        let mut file = std::fs::File::create_new(&path)?;
        std::fs::remove_file(&path)?;
        file.write_all(&vec![1; START_BYTES])
    };
    write().is_err_and(|error| is_no_room(&error))
}

/// The disk space with which a node never refuses a write, for so many bytes of `data`. See "Size on disk" in
/// `docs/design/storage.md`.
#[cfg(feature = "cli")]
pub(crate) fn bound(data: u64, checkpoint_log_bytes: u64, shards: u32) -> u64 {
    const MB: u64 = 1 << 20;
    5 * data + checkpoint_log_bytes / 4 + 96 * MB + u64::from(shards) * MB
}

/// What the disk threads of a node know of its space.
pub struct SpaceMeter {
    dir: PathBuf,
    state: Mutex<State>,
    is_closing: AtomicBool,
    on_change: Box<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct State {
    reported: Option<DiskSpace>,
    is_new: bool,
    log_waits: bool,
}

impl std::fmt::Debug for SpaceMeter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SpaceMeter").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl SpaceMeter {
    /// It calls `on_change` when [`SpaceMeter::take_change`] has something new.
    pub fn new(dir: PathBuf, on_change: impl Fn() + Send + Sync + 'static) -> SpaceMeter {
        SpaceMeter { dir, state: Mutex::default(), is_closing: AtomicBool::new(false), on_change: Box::new(on_change) }
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks the file system.
    pub(crate) fn measure(&self) -> DiskSpace {
        let found = measure(&self.dir).unwrap_or(DiskSpace { free: i64::MAX as u64, size: i64::MAX as u64 });
        let mut state = self.state();
        let space = if state.log_waits { DiskSpace { free: 0, ..found } } else { found };
        if state.reported.is_none_or(|last| last.free.abs_diff(space.free) > last.free / REPORTED_PARTS) {
            (state.reported, state.is_new) = (Some(space), true);
            drop(state);
            (self.on_change)();
        }
        space
    }

    /// The space, if it has changed since the last call.
    pub(crate) fn take_change(&self) -> Option<DiskSpace> {
        let mut state = self.state();
        std::mem::take(&mut state.is_new).then_some(state.reported)?
    }

    /// Whether a write of the log waits for room.
    pub(crate) fn log_waits(&self) -> bool {
        self.state().log_waits
    }

    /// For the log. Calls `write` again while there is no room, until the node stops. Blocks the thread.
    pub(super) fn with_room<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let must_wait =
            |result: &io::Result<T>| result.as_ref().is_err_and(is_no_room) && !self.is_closing.load(Ordering::Relaxed);
        let mut result = write();
        if must_wait(&result) {
            self.set_log_waits(true);
            while must_wait(&result) {
                std::thread::sleep(PAUSE);
                result = write();
            }
            self.set_log_waits(false);
        }
        result
    }

    fn set_log_waits(&self, waits: bool) {
        self.state().log_waits = waits;
        self.measure();
    }

    /// From now on, a write fails if it finds no room.
    pub(crate) fn stop_waiting(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::Errno;

    #[test]
    fn only_a_lack_of_room_is_awaited_and_it_is_reported_as_no_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let meter = SpaceMeter::new(dir.path().into(), || {});
        let (mut results, mut seen) =
            ([Err(Errno::NOSPC), Err(Errno::DQUOT), Ok(7), Err(Errno::IO)].into_iter(), vec![]);
        let mut write = || {
            seen.extend(meter.take_change().map(|space| space.free > 0));
            results.next().unwrap().map_err(io::Error::from)
        };
        assert_eq!(meter.with_room(&mut write).unwrap(), 7);
        assert_eq!(Errno::from_io_error(&meter.with_room(&mut write).unwrap_err()), Some(Errno::IO));
        assert_eq!(seen, [false, true]);
        meter.stop_waiting();
        assert!(meter.with_room(|| Err::<(), _>(Errno::NOSPC.into())).is_err_and(|error| is_no_room(&error)));
    }
}
