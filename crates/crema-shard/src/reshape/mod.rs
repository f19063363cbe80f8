//! Splits and merges. See `docs/design/split.md` and `merge.md`.

pub(crate) mod homes;
pub(crate) mod merge;
pub(crate) mod merge_coordinator;
mod reports;
pub(crate) mod rules;
pub(crate) mod sampler;
pub(crate) mod split;
