//! What a transaction can read through.

/// [`Typed`](crate::Typed) or a collection, for [`Transaction::read`](crate::Transaction::read).
pub trait Readable: sealed::Readable {}

pub(super) mod sealed {
    use crate::embed::cache::DistributedCache;

    #[allow(unreachable_pub, reason = "other crates must not implement it")]
    pub trait Readable {
        /// The same handle of another cache.
        fn through(&self, cache: &DistributedCache) -> Self;
    }
}
