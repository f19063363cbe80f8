//! The memory of a segment's lists. No result and no count depends on it.
//!
//! An allocator keeps allocations of similar sizes in shared pages, and the holes between them stay resident. Lists have
//! all sizes and end at any time, so their holes can be as large as the index. A list with pages of its own leaves none.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The holes of shorter lists are small.
const LEAST_LONG_BYTES: usize = 64 * 1024;

static OWN_PAGES_FROM: AtomicUsize = AtomicUsize::new(0);

/// The allocator of this process gives so many bytes pages of their own, of which only the touched ones take memory.
/// With 0, it is unknown.
pub fn set_own_pages_from(bytes: usize) {
    OWN_PAGES_FROM.store(bytes, Relaxed);
}

/// Moves a finished list to its place. Returns its bytes.
pub(super) fn shrink<T: Clone>(list: &mut Vec<T>) -> usize {
    let bytes = size_of_val(&list[..]);
    let least = if bytes >= LEAST_LONG_BYTES { OWN_PAGES_FROM.load(Relaxed).div_ceil(size_of::<T>()) } else { 0 };
    // Allocators rarely shrink an allocation.
    if !(least..=list.len() + list.len() / 32).contains(&list.capacity()) {
        let mut moved = Vec::with_capacity(list.len().max(least));
        moved.extend_from_slice(list);
        *list = moved;
    }
    bytes
}
