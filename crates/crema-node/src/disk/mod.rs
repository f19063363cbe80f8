//! The data directory: the node's identity, its Raft log and its checkpoints.
//!
//! ```text
//! <data dir>/            mode 0700
//!   lock                 held by the running process
//!   identity             node id, cluster, incarnation; replaced atomically  directory.rs
//!   fingerprint          of the cluster version that may be in the log       fingerprint.rs
//!   log/synced           how far the log was synced, two slots               marker.rs
//!   log/<number>.log     segments of the log of all replicas                 log_engine.rs, recovery.rs, segment.rs
//!   gossip               the last generation of gossip, written by `crema-gossip`
//!   address              where the node last ran, as text; optional
//!   forked               why the node must not start again, as text; optional
//!   checkpoints/         <replica>-<index>.ckpt                              checkpoint.rs
//!   lost-<n>/            logs and checkpoints of earlier incarnations, for inspection
//! ```
//!
//! Invariants:
//!
//! - Data read equals the data written, or opening fails with a reason.
//! - After a successful opening, no durable write is missing, except of retired replicas.
//! - Nothing is written after a failed write or sync. A write that finds no room has not failed, see `space.rs`.
//!
//! `driver::storage` and `driver::data_on_disk` decide what a node does about damaged files.

pub mod checkpoint;
pub mod directory;
mod fingerprint;
mod locked;
pub mod log_engine;
mod log_error;
mod log_reader;
pub mod log_writer;
pub(crate) mod marker;
mod open;
mod recovery;
mod segment;
pub(crate) mod space;

pub use checkpoint::{CheckpointError, CheckpointId, CheckpointReader, CheckpointWriter};
pub use directory::{DataDir, DirError, Identity, Mode};
pub use log_engine::{Batch, LogEngine, LogOptions, LogWrite, RecoveredLog, RecoveredReplica};
pub use log_error::LogError;
pub use log_reader::LogReader;
pub use log_writer::{LogStats, LogWriter, SubmitError};
pub use space::SpaceMeter;

use rustix::fs::{FlockOperation, flock};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

/// The file with gossip's generation, in a data or state directory.
pub const GOSSIP: &str = "gossip";

const ADDRESS: &str = "address";
const FORKED: &str = "forked";

/// Marks a directory that has committed entries which its cluster has lost. No leader may overwrite them.
pub(crate) fn mark_as_forked(dir: &Path, reason: &str) -> io::Result<()> {
    replace_file(&dir.join(FORKED), reason.as_bytes())
}

pub(crate) fn is_forked(dir: &Path) -> bool {
    dir.join(FORKED).exists()
}

/// The Raft address at which the node of this directory last ran, if that is known.
pub(crate) fn last_address(dir: &Path) -> Option<String> {
    let file = File::open(dir.join(ADDRESS)).ok()?;
    io::read_to_string(io::Read::take(file, crema_shard::limits::MAX_ADDR_BYTES as u64)).ok()
}

pub(crate) fn set_last_address(dir: &Path, address: &str) -> io::Result<()> {
    replace_file(&dir.join(ADDRESS), address.as_bytes())
}

/// Whether a process holds a lock in this data or state directory. Creates and changes nothing.
pub(crate) fn is_locked(dir: &Path) -> bool {
    let is_held = |file| flock(file, FlockOperation::NonBlockingLockShared) == Err(rustix::io::Errno::WOULDBLOCK);
    // A process that ends releases them one after the other.
    ["lock", "log/synced"].into_iter().any(|name| File::open(dir.join(name)).is_ok_and(is_held))
}

/// Of the log and the checkpoints in this data directory.
#[cfg(feature = "cli")]
pub(crate) fn used_bytes(dir: &Path) -> u64 {
    let folders = [directory::LOG, directory::CHECKPOINTS].map(|name| std::fs::read_dir(dir.join(name)));
    folders.into_iter().flatten().flatten().filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

/// Deletes the checkpoints that an earlier process has not finished, unless it still runs.
pub(crate) fn remove_unfinished(dir: &Path) {
    if !is_locked(dir) {
        // The start reports a directory that cannot be used.
        let _ = checkpoint::remove_unfinished(&dir.join(directory::CHECKPOINTS));
    }
}

/// Makes changed names in a directory durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    open::with_retry(|| File::open(dir))?.sync_all()
}

/// For backups, which often go to network file systems. Some of those cannot sync a directory.
pub(crate) fn sync_dir_if_supported(dir: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, Unsupported};
    sync_dir(dir).or_else(|error| if matches!(error.kind(), InvalidInput | Unsupported) { Ok(()) } else { Err(error) })
}

/// Only the owner has access. An existing directory is not changed.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).recursive(true).create(dir)
}

/// Only the owner has access. An existing file becomes empty.
pub(crate) fn create_file(path: &Path) -> io::Result<File> {
    open::with_retry(|| File::options().write(true).create(true).truncate(true).mode(0o600).open(path))
}

/// After a crash, the file has either the old or the new content.
fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    use std::io::Write;
    let temp = path.with_extension("tmp");
    let mut file = create_file(&temp)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(&temp, path)?;
    match path.parent() {
        Some(dir) => sync_dir(dir),
        None => Ok(()),
    }
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
