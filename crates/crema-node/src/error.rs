//! Errors of the Rust API.

use crema_shard::{Refusal, VoterError};
use std::net::SocketAddr;

pub(crate) type Result<T, E = CacheError> = std::result::Result<T, E>;

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CacheError {
    /// The operation was not executed. Retry it.
    #[error("not executed: {reason}")]
    NotApplied {
        /// The reason.
        reason: String,
    },
    /// A write may have been executed, or may still be. An embedded node answers a later read only when that is certain.
    /// A connected handle needs the recipe in `docs/guarantees.md`.
    #[error(
        "outcome unknown: the operation may or may not have been executed, now or later: at the same node, read before you retry"
    )]
    OutcomeUnknown,
    /// Not executed, because the memory for data is full. Delete keys, raise [`crate::CacheConfig::with_max_memory`],
    /// or allow eviction.
    #[error("not executed: the memory for data is full: delete keys, raise max_memory, or allow eviction")]
    MemoryFull,
    /// The request, the configuration or the type of the value is wrong. Nothing was changed.
    #[error("invalid: {0}")]
    Invalid(String),
    /// An element of a collection, or a reply, does not fit its Rust type. The operation was executed: a popped element is only here.
    #[error("an element does not fit its type ({reason}): use the type that has written it")]
    Unreadable {
        /// The element as it was stored, or the reply in RESP.
        bytes: bytes::Bytes,
        /// The reason.
        reason: String,
    },
    /// Not executed, because the operation depends on a stored value that its Rust type cannot read, or has read only in
    /// part. The value is unchanged. See [`crate::Typed`].
    #[error(
        "not executed: the value of {} does not fit its type ({reason}): use the type and version that have written it, \
         or replace it with put. After a change of the type, see Typed::evolving_from",
        .key.escape_ascii()
    )]
    #[non_exhaustive]
    UnreadableValue {
        /// The key of the value.
        key: bytes::Bytes,
        /// The reason.
        reason: String,
    },
    /// A command of a pipeline, a transaction or a script has failed. The other ones may have been executed.
    #[error("partly executed: {reason}")]
    #[non_exhaustive]
    Partial {
        /// The first error.
        reason: String,
        /// See [`CacheError::code`].
        code: Option<String>,
    },
    /// The node could not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node was not ready in time.
    #[error("not ready: {reason}")]
    NotReady {
        /// The reason.
        reason: String,
    },
    /// The node has stopped, but the other nodes have no majority without it. With a data directory, start it again.
    /// Otherwise see [`crate::DistributedCache::plan_recovery`].
    #[error(
        "this node has stopped, and these shards have no majority without it: {shards}. Start it again with its data \
         directory, or recover the cluster"
    )]
    #[non_exhaustive]
    StillNeeded {
        /// Their names, for people.
        shards: String,
    },
    /// This node or handle has stopped, and nothing was executed. If you did not stop it, see
    /// [`crate::DistributedCache::failure`].
    #[error("this node has stopped, and nothing was executed: if you did not stop it, failure() returns the reason")]
    Stopped,
    /// Not executed, because the disks of the shard are full. Free some space on them, or delete keys.
    #[error("not executed: the disks of the shard are full: free some space on them, or delete keys")]
    DiskFull,
    /// Not executed, because the database has reached its own limit. Delete keys there, or raise
    /// [`crate::CacheConfig::with_database_max_memory`].
    #[error("not executed: database {db} is full: delete keys there, raise its limit, or let it evict keys")]
    #[non_exhaustive]
    DatabaseFull {
        /// The database.
        db: u8,
    },
}

/// The first words of a node's errors, without `ERR`. Other texts can begin with capitals, too.
const CODES: &str = "BUSY BUSYGROUP BUSYKEY CLOSING CLUSTERDOWN CROSSSLOT EXECABORT INVALIDOBJ LOADING MASTERDOWN MOVED NOAUTH \
                     NOGROUP NOPERM NOPROTO NOREPLICAS NOSCRIPT NOTBUSY NOTEXECUTED READONLY TRYAGAIN UNBLOCKED UNKILLABLE WRONGPASS";
pub(crate) const WRONG_TYPE: &str = "the key holds another type of value: use another key, or delete this one";

impl CacheError {
    /// The code of the node's error, as Redis clients know it: `NOSCRIPT`, `NOPERM`, `BUSYGROUP`, `WRONGTYPE`, `OOM` and so on.
    /// For [`CacheError::Partial`], it is that of the first error, also if a script has chosen it.
    ///
    /// A lost connection has `UNKNOWN` or `CLOSING`. Redis's general `ERR` and a wrong configuration have none.
    pub fn code(&self) -> Option<&str> {
        match self {
            CacheError::OutcomeUnknown => Some("UNKNOWN"),
            CacheError::MemoryFull | CacheError::DatabaseFull { .. } => Some("OOM"),
            CacheError::DiskFull => Some("MISCONF"),
            CacheError::Invalid(reason) if reason == WRONG_TYPE => Some("WRONGTYPE"),
            CacheError::Invalid(reason) | CacheError::NotApplied { reason } => {
                // A refused login begins with `HOST:PORT:`.
                let first = reason.split(' ').find(|word| !word.ends_with(':'))?;
                CODES.split(' ').find(|code| *code == first)
            }
            CacheError::Partial { code, .. } => code.as_deref(),
            _ => None,
        }
    }

    /// Other commands of the same call may have been executed.
    pub(crate) fn into_partial(self) -> CacheError {
        CacheError::Partial { reason: self.to_string(), code: self.code().map(str::to_owned) }
    }
}

/// Why a node did not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error("{0}")]
    Invalid(String),
    /// An address cannot be bound. Free the port or configure another address.
    #[error("{key} {addr} cannot be bound: {reason}")]
    Bind {
        /// The configuration key.
        key: &'static str,
        /// The address.
        addr: SocketAddr,
        /// The cause.
        reason: String,
    },
    /// The call was made outside a tokio runtime.
    #[error("a node needs a tokio runtime: call this from an async function under #[tokio::main] or Runtime::block_on")]
    NoRuntime,
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

pub(crate) fn unreadable_value(key: &[u8], reason: String) -> CacheError {
    CacheError::UnreadableValue { key: bytes::Bytes::copy_from_slice(key), reason }
}

pub(crate) fn voter_error(error: VoterError) -> CacheError {
    match error {
        VoterError::Refused(_) | VoterError::NotJoined(_) => CacheError::Invalid(error.to_string()),
        VoterError::Stopped => CacheError::Stopped,
        VoterError::NotNow(_) | VoterError::NoLeader => CacheError::NotApplied { reason: error.to_string() },
        _ => CacheError::OutcomeUnknown,
    }
}

pub(crate) fn refusal(refusal: Refusal) -> CacheError {
    let reason = match refusal {
        Refusal::NoLeader(shard) => format!("no leader of shard {shard} can be reached"),
        Refusal::NoMajority(shard) => {
            format!(
                "shard {shard} has no majority, because too few of its nodes answer: start them, or check the network"
            )
        }
        Refusal::Lost(shard) => {
            format!(
                "shard {shard} has lost a majority of its replicas for good: see `plan_recovery`, or `crema recover`"
            )
        }
        Refusal::LongScript(shard) => {
            format!("shard {shard} is running a long script of a Redis client, or waits for a shard without a majority")
        }
        Refusal::Busy(shard) => format!("the leader of shard {shard} was too busy"),
        Refusal::NotReady => "this node has not created or joined the cluster yet".to_owned(),
        Refusal::WrongShard | Refusal::CrossSlot => "the slot of the key was moving".to_owned(),
        Refusal::AfterFailure => "an earlier write has failed".to_owned(),
        Refusal::TooLarge => return CacheError::Invalid("the request is too large".to_owned()),
        Refusal::Standby => crema_shard::message::standby::READ_ONLY.to_owned(),
        Refusal::ShuttingDown => return CacheError::Stopped,
    };
    CacheError::NotApplied { reason }
}
