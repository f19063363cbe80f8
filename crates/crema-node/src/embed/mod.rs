//! The Rust API, for programs that contain a node and for those that connect. See `docs/design/rust-api.md`.

pub(crate) mod atomic;
mod backend;
mod backup;
pub(crate) mod batch;
pub(crate) mod cache;
pub(crate) mod collections;
pub(crate) mod commands;
pub(crate) mod config;
mod conflicts;
pub(crate) mod connections;
mod encoding;
pub(crate) mod leaders;
pub(crate) mod limit;
pub(crate) mod load;
mod local;
pub(crate) mod lock;
pub(crate) mod memberlist;
pub(crate) mod node;
pub(crate) mod operate;
mod partial_reads;
pub(crate) mod readable;
pub(crate) mod scan;
pub(crate) mod search;
#[cfg(feature = "sim")]
pub mod sim;
#[cfg(feature = "sim")]
mod simulated_node;
pub(crate) mod transaction;
pub(crate) mod typed;
pub(crate) mod watch;

/// The id of a node, from 1. Each node of a cluster has its own.
pub type NodeId = u64;
/// The number of a data shard, from 0.
pub type ShardId = u32;
