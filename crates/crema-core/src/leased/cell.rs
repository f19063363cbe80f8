//! Decides whether readers may use a replica's state without asking the driver, its one writer.
//!
//! ```text
//!   writer (the driver):  open(term, epoch, bound)   extend(bound)   close()   changing() .. changed()
//!   reader:  begin -> Seen    read the value    read the clock    still(Seen, clock) -> valid, or ask the driver
//! ```
//!
//! A sequence lock over a lease. One load of the cell would not be enough (ABA): leadership can move to another node
//! and back between this load and the read of the value.
//!
//! This file uses only atomics. Loom compiles it with its own and explores the interleavings
//! (`tests/src/cell_model.rs`).

use super::sync::{AtomicU64, Ordering::Acquire, Ordering::Relaxed, Ordering::Release, fence};

/// The cell when a read began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    term: u64,
    epoch: u64,
    version: u64,
    /// The end of the lease at that time. It may have been extended since.
    pub bound: u64,
}

/// A lease for readers. Times are nanoseconds of the node's monotonic clock. Only one thread at a time may change it.
#[derive(Debug, Default)]
pub struct ReadCell {
    /// 0 while closed.
    term: AtomicU64,
    epoch: AtomicU64,
    /// The end of the lease.
    bound: AtomicU64,
    /// Odd while several keys change together. Closing changes it, too.
    version: AtomicU64,
}

impl ReadCell {
    /// Allows reads in `term`, which is not 0, until `bound`. Closes an open cell of another term or epoch first.
    pub fn open(&self, term: u64, epoch: u64, bound: u64) {
        let same = self.term.load(Relaxed) == term && self.epoch.load(Relaxed) == epoch;
        if !same {
            self.close();
            self.epoch.store(epoch, Relaxed);
        }
        self.bound.store(bound, Release);
        self.term.store(term, Release);
    }

    /// Ends reads. A read that has begun fails at its end.
    pub fn close(&self) {
        if self.term.load(Relaxed) == 0 {
            return;
        }
        self.term.store(0, Relaxed);
        self.version.store(self.version.load(Relaxed).wrapping_add(2), Relaxed);
        // Readers that still see the cell open must not see later changes.
        fence(Release);
    }

    /// Several keys are about to change together.
    pub fn changing(&self) {
        self.version.store(self.version.load(Relaxed).wrapping_add(1), Relaxed);
        // Readers that do not see the odd version must not see the change.
        fence(Release);
    }

    /// The keys have changed.
    pub fn changed(&self) {
        self.version.store(self.version.load(Relaxed).wrapping_add(1), Release);
    }

    /// Ends all reads forever, with a lease or without.
    pub fn retire(&self) {
        self.close();
        self.version.store(self.version.load(Relaxed) | 1, Relaxed);
        fence(Release);
    }

    /// Whether the cell is open. For a reader, this is only a hint.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.term.load(Relaxed) != 0
    }

    /// Begins a read. `None`: ask the driver.
    #[inline]
    pub fn begin(&self) -> Option<Seen> {
        let version = self.version.load(Acquire);
        let term = self.term.load(Acquire);
        let (epoch, bound) = (self.epoch.load(Relaxed), self.bound.load(Relaxed));
        (term != 0 && version.is_multiple_of(2)).then_some(Seen { term, epoch, version, bound })
    }

    /// The version, for reads without a lease. `None` while several keys are changing together.
    pub fn whole(&self) -> Option<u64> {
        Some(self.version.load(Acquire)).filter(|v| v.is_multiple_of(2))
    }

    /// Whether no change of several keys has begun since [`ReadCell::whole`].
    pub fn still_whole(&self, version: u64) -> bool {
        fence(Acquire);
        self.version.load(Relaxed) == version
    }

    /// Whether a value that was read after `seen` and before `clock` is valid.
    #[inline]
    pub fn still(&self, seen: Seen, clock: u64) -> bool {
        fence(Acquire);
        let bound = self.bound.load(Acquire);
        self.term.load(Acquire) == seen.term
            && self.epoch.load(Relaxed) == seen.epoch
            && self.version.load(Relaxed) == seen.version
            && clock < bound
    }
}
