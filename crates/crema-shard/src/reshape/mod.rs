//! Splits and merges. See `docs/design/split.md` and `merge.md`.

pub(crate) mod merge;
pub(crate) mod merging;
pub(crate) mod rules;
pub(crate) mod sampler;
pub(crate) mod split;
