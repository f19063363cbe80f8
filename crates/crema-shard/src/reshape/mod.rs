//! Splits and merges. See `docs/design/split.md` and `merge.md`.

pub(crate) mod homes;
mod hot_shards;
pub(crate) mod merge;
pub(crate) mod merge_coordinator;
pub(crate) mod reports;
pub(crate) mod rules;
pub(crate) mod sampler;
mod sizes;
pub(crate) mod split;
mod traffic;
