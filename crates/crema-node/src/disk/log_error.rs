//! The errors of the log.

use std::io;
use std::path::PathBuf;

/// Why the log cannot be opened or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The log was deleted or lost.
    #[error("the log in {dir} is missing: it was deleted or lost")]
    Missing {
        /// Its directory.
        dir: PathBuf,
    },
    /// Durable writes are missing.
    #[error("the end of the log is missing: {synced} writes were synced, but only {recovered} were found")]
    LostTail {
        /// The last synced sequence number, or a lower bound.
        synced: u64,
        /// The last sequence number found.
        recovered: u64,
    },
    /// The log is unreadable or inconsistent.
    #[error("the log is damaged: {0}")]
    Corrupt(String),
    /// The disk or the file system failed.
    #[error("cannot access the log: {0}")]
    Io(String),
    /// An invalid write: a bug in this program.
    #[error("invalid write to the log: {0}")]
    BadWrite(String),
    /// A write or sync failed and may be incomplete. Stop the node.
    #[error("the log has stopped: {0}")]
    Stopped(String),
}

impl LogError {
    /// Whether votes or acknowledged entries may be missing. Then end the incarnation, and use [`super::LogEngine::salvage`]
    /// or an empty log.
    pub fn is_lost(&self) -> bool {
        matches!(self, LogError::Missing { .. } | LogError::LostTail { .. } | LogError::Corrupt(_))
    }

    pub(super) fn io(what: impl std::fmt::Display, e: &io::Error) -> Self {
        LogError::Io(format!("{what}: {e}"))
    }
}
