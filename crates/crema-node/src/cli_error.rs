//! The error of the `crema` program. Parts that it shares with the Rust API return it, too.

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CliError {
    /// Exit code 2: a flag, file or address is wrong.
    #[error("{0}")]
    Usage(String),
    /// Exit code 1: the command failed while it ran.
    #[error("{0}")]
    Failed(String),
    /// Exit code 3: the node is not ready, or a check has failed.
    #[error("not ready")]
    NotReady,
    /// The exit code of the node's process, which has reported the reason.
    #[error("the node has ended with exit code {0}")]
    NodeEnded(u8),
    /// Exit code 130: a second signal stopped the program at once.
    #[error("ended at once")]
    Interrupted,
}
