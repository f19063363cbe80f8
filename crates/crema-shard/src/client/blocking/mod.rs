//! The blocking commands of this node's clients. See `docs/design/blocking.md`.

mod cross_shard;
mod one_shard;

pub(super) use cross_shard::{At, CrossShardWaits};
pub(super) use one_shard::Waits;
