//! Keeps a copy of a data directory from running beside its original.
//!
//! The directory names the address at which its node last ran. If the node starts at another address, it first asks the
//! old one. Other nodes refuse a second process, too, but by then copies could have elected leaders among themselves.

use crate::disk::{self, DataDir};
use crate::node::StartError;
use crate::node::config::NodeConfig;
use crate::node::status::Watch;
use crate::peers::answers_as;
use crema_core::Incarnation;
use crema_gossip::secure::Security;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// What an operator can do about a copy.
pub(super) const REMEDY: &str = "To start copies as a new cluster, give each of them a new name and the old one: \
                                 --cluster NEW --copy-of OLD. To move the node, stop the other process first";

/// What an operator can do about a directory with writes that its cluster has lost.
pub(super) const FORK_REMEDY: &str = "Move the data directory away, and start the node again. To read the lost writes, \
                                      start the moved directory with --cluster NEW --copy-of OLD, see \
                                      docs/troubleshooting/lost-writes.md";

/// `address` is the Raft address of this process. Changes nothing in the directory.
pub(super) async fn refuse(config: &NodeConfig, address: &str, security: &Security) -> Result<(), StartError> {
    let Some(dir) = &config.data_dir else { return Ok(()) };
    if config.copy_of.is_none() && disk::is_forked(dir) {
        return Err(StartError::Invalid(format!(
            "{} has writes that its cluster has lost. {FORK_REMEDY}",
            dir.display()
        )));
    }
    let path = dir.clone();
    if let Ok(Some((last, incarnation))) = tokio::task::spawn_blocking(move || last_process(&path)).await
        && last != address
        && answers_as(&config.cluster, (config.node_id, incarnation), &last, security).await
    {
        let (dir, node) = (dir.display(), config.node_id);
        return Err(StartError::Invalid(format!("{dir} is a copy: node {node} still runs at {last}. {REMEDY}")));
    }
    Ok(())
}

/// Its Raft address and incarnation. `None` for a directory that is in use, which has an error of its own.
fn last_process(dir: &Path) -> Option<(String, Incarnation)> {
    let address = disk::last_address(dir).filter(|_| !disk::is_locked(dir))?;
    Some((address, Incarnation(DataDir::stored_incarnation(dir)?)))
}

/// Stores the address once a cluster has accepted this process. A refused copy keeps the address of its original.
pub(super) async fn store_address(watch: Arc<Watch>, dir: PathBuf) {
    let (mut changes, address) = (watch.view_changed.clone(), watch.facts.raft_addr.clone());
    while watch.driver.view().meta_leader.is_none() {
        if changes.changed().await.is_err() {
            return;
        }
    }
    let store = move || match disk::last_address(&dir) {
        Some(last) if last == address => Ok(()),
        _ => disk::set_last_address(&dir, &address),
    };
    if let Ok(Err(error)) = tokio::task::spawn_blocking(store).await {
        tracing::warn!(%error, "cannot store this node's address in its data directory");
    }
}
