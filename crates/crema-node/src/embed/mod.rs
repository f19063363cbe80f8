//! The embedding API.

pub(crate) mod atomic;
pub(crate) mod batch;
pub(crate) mod cache;
pub(crate) mod client;
pub(crate) mod collections;
pub(crate) mod config;
mod encoding;
pub(crate) mod error;
pub(crate) mod leaders;
pub(crate) mod limit;
pub(crate) mod load;
mod local;
pub(crate) mod lock;
pub(crate) mod memberlist;
pub(crate) mod node;
pub(crate) mod recovery;
pub(crate) mod scan;
#[cfg(feature = "sim")]
pub mod sim;
#[cfg(feature = "sim")]
mod simulated_node;
pub(crate) mod typed;
pub(crate) mod watch;

/// The id of a node, from 1. Each node of a cluster has its own.
pub type NodeId = u64;
/// The number of a data shard, from 0.
pub type ShardId = u32;

const VIEW_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(5);
