//! The bounds of upkeeps and searches.

/// What the memory of its node allows the indexes of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Of the documents in one upkeep, or in one step of a build.
    pub batch_bytes: u64,
    /// Of one segment, unless one document needs more.
    pub segment_bytes: usize,
    /// The scratch memory of one search, beside its reply.
    pub scratch_bytes: u64,
}

/// For a node without a limit.
impl Default for Sizes {
    fn default() -> Sizes {
        Sizes { batch_bytes: 16 << 20, segment_bytes: 32 << 20, scratch_bytes: 1 << 30 }
    }
}
