//! Opens the node's data directory or state directory.

use crate::disk::{DataDir, DirError, Mode, space};
use crate::driver::storage::{Opened, StorageError};
use crate::node::StartError;
use crate::node::config::NodeConfig;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How often a start looks for room on a full disk.
const ROOM_CHECK: Duration = Duration::from_millis(200);
const CHECKS_PER_WARNING: u64 = 150;

pub(crate) fn draw_incarnation() -> Result<u128, String> {
    random().map(u128::from_le_bytes).map_err(|e| e.to_string())
}

/// Whether every start would fail in the same way. A full, failing or read-only disk can recover, and a lock can end.
pub(crate) fn is_wrong_setting(error: &DirError) -> bool {
    use ErrorKind::{AlreadyExists, InvalidFilename, InvalidInput, IsADirectory, NotADirectory, PermissionDenied};
    match error {
        DirError::InUse { .. } => false,
        DirError::Io { source, .. } => matches!(
            source.kind(),
            AlreadyExists | InvalidFilename | InvalidInput | IsADirectory | NotADirectory | PermissionDenied
        ),
        _ => true,
    }
}

pub(crate) fn directory_error(key: &str, named: Option<&Path>, error: DirError) -> StartError {
    let variant = if is_wrong_setting(&error) { StartError::Invalid } else { StartError::Failed };
    let DirError::Io { path, source } = error else { return variant(error.to_string()) };
    let named = named.unwrap_or(&path);
    let why = match source.kind() {
        _ if path != named => format!("{}: {source}", path.display()),
        // A regular file exists at this path.
        ErrorKind::AlreadyExists | ErrorKind::NotADirectory => "it is not a directory".to_owned(),
        _ => source.to_string(),
    };
    variant(format!("{key} {} cannot be used: {why}", named.display()))
}

/// Returns when the data directory has room for a start, or if there is none.
pub(crate) async fn wait_for_room(config: &NodeConfig) {
    let Some(path) = &config.data_dir else { return };
    for attempt in 0_u64.. {
        let dir = path.clone();
        let is_full = move || {
            space::lacks_room_to_start(&dir) && {
                crate::disk::remove_unfinished(&dir);
                space::lacks_room_to_start(&dir)
            }
        };
        if !tokio::task::spawn_blocking(is_full).await.unwrap_or(false) {
            return;
        }
        if attempt.is_multiple_of(CHECKS_PER_WARNING) {
            tracing::warn!(?path, "the disk of data_dir is full: this node starts when you have freed some space");
        }
        tokio::time::sleep(ROOM_CHECK).await;
    }
}

/// Other files can take the room while the node reads its log. Then it begins again.
pub(crate) async fn open_storage(config: &NodeConfig) -> Result<Option<Opened>, StartError> {
    loop {
        wait_for_room(config).await;
        match try_to_open_storage(config).await {
            Err(StartError::Failed(_)) if config.data_dir.as_deref().is_some_and(space::lacks_room_to_start) => {
                tokio::time::sleep(ROOM_CHECK).await;
            }
            result => return result,
        }
    }
}

/// Stores the identity of the node's cluster. On a full disk, it waits for room.
pub(super) async fn remember_cluster(dir: Arc<Mutex<DataDir>>, uuid: u128, generation: u32) -> Result<(), DirError> {
    let mut has_warned = false;
    loop {
        let dir = dir.clone();
        let store = move || dir.lock().unwrap_or_else(PoisonError::into_inner).set_cluster(uuid, generation);
        let unfinished = |error| Err(DirError::Io { path: "identity".into(), source: std::io::Error::other(error) });
        match tokio::task::spawn_blocking(store).await.unwrap_or_else(unfinished) {
            Err(DirError::Io { source, .. }) if space::is_no_room(&source) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!("the disk is full: this node waits for room to store the identity of its cluster");
                }
                tokio::time::sleep(ROOM_CHECK).await;
            }
            result => return result,
        }
    }
}

async fn try_to_open_storage(config: &NodeConfig) -> Result<Option<Opened>, StartError> {
    let Some(path) = config.data_dir.clone() else { return Ok(None) };
    let (node, cluster) = (config.node_id, config.cluster.clone());
    let log_bytes = config.checkpoint_log_bytes;
    let copy_of = config.copy_of.clone();
    let open = move || {
        if let Some(original) = copy_of {
            DataDir::rename_cluster(&path, &original, &cluster)?;
            // No error, because a node that replaces a lost one has the same settings.
            if DataDir::stored_incarnation(&path).is_none() {
                tracing::warn!(?path, "copy_of is set, but data_dir has no copy: this node starts without data");
            }
        }
        Opened::open(&path, node, &cluster, log_bytes, draw_incarnation)
    };
    match tokio::task::spawn_blocking(open).await {
        Ok(Ok(opened)) => Ok(Some(opened)),
        Ok(Err(StorageError::Directory(e))) => Err(directory_error("data_dir", config.data_dir.as_deref(), e)),
        Ok(Err(e)) => Err(StartError::Failed(e.to_string())),
        Err(e) => Err(StartError::Failed(format!("cannot read the data directory: {e}"))),
    }
}

pub(crate) async fn open_state(config: &NodeConfig) -> Result<Option<DataDir>, StartError> {
    let Some(path) = config.state_dir.clone() else { return Ok(None) };
    let (node, cluster) = (config.node_id.0, config.cluster.clone());
    let open = move || DataDir::open(&path, node, &cluster, Mode::IdentityOnly);
    match tokio::task::spawn_blocking(open).await {
        Ok(Ok((dir, _))) => Ok(Some(dir)),
        Ok(Err(e)) => Err(directory_error("state_dir", config.state_dir.as_deref(), e)),
        Err(e) => Err(StartError::Failed(format!("cannot read the state directory: {e}"))),
    }
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N], StartError> {
    let mut bytes = [0; N];
    match getrandom::fill(&mut bytes) {
        Ok(()) => Ok(bytes),
        // Random numbers distinguish incarnations. Without them the node is not safe.
        Err(e) => Err(StartError::Failed(format!("cannot read random numbers from the operating system: {e}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::Errno;

    #[test]
    fn only_errors_that_no_later_start_can_cure_are_wrong_settings() {
        let is_invalid = |error| matches!(directory_error("data_dir", None, error), StartError::Invalid(_));
        let io = |errno: Errno| DirError::Io { path: "data".into(), source: errno.into() };
        for errno in [Errno::NOSPC, Errno::DQUOT, Errno::IO, Errno::ROFS, Errno::MFILE, Errno::NOLCK] {
            assert!(!is_invalid(io(errno)), "{errno}");
        }
        for errno in [Errno::ACCESS, Errno::NOTDIR, Errno::NAMETOOLONG] {
            assert!(is_invalid(io(errno)), "{errno}");
        }
        assert!(!is_invalid(DirError::InUse { path: "data".into() }));
        assert!(is_invalid(DirError::WrongUuid { path: "data".into(), stored: 1, given: 2 }));
    }
}
