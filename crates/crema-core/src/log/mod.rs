//! The formats of a shard's log: its entries, and the snapshots that replace them.

pub mod chunks;
pub mod codec;
pub mod commit;
pub mod export;
pub mod large;
pub mod snapshot;
