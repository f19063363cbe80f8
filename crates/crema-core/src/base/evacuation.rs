//! Moves allocations out of one part of the address space, so that its pages become empty.
//!
//! Addresses decide only where a value lies. No result depends on them.

/// The address space has so many interleaved parts.
pub(crate) const PARTS: u8 = 16;
/// A part consists of regions of this size. No allocator's page for smaller allocations is larger.
const REGION_BYTES: usize = 512 * 1024;
/// Further allocations may stay in the part.
const MAX_PLUGS: usize = 65_536;
/// In units of about 3 ns.
const STEP_WORK: usize = 100_000;
/// Of an allocation, or of loading a cache line.
pub(crate) const VISIT_WORK: usize = 32;

/// The allocator prefers half-empty pages, also those that should become empty. So a new allocation in the part is
/// kept as a *plug*, and the next one is tried. Dropping this frees the plugs.
pub(crate) struct Evacuation {
    part: u8,
    plugs: Vec<Box<dyn Send>>,
    work: usize,
}

impl Evacuation {
    pub(crate) fn new(part: u8) -> Self {
        Evacuation { part, plugs: Vec::new(), work: 0 }
    }

    pub(crate) fn begin_step(&mut self) {
        self.work = 0;
    }

    pub(crate) fn count_work(&mut self, work: usize) {
        self.work += work;
    }

    pub(crate) fn is_step_over(&self) -> bool {
        self.work >= STEP_WORK
    }

    pub(crate) fn covers<T>(&self, items: &[T]) -> bool {
        items.as_ptr().addr() / REGION_BYTES % usize::from(PARTS) == usize::from(self.part)
    }

    /// Returns whether the items have moved. They keep their capacity.
    pub(crate) fn move_vec<T: Send + 'static>(&mut self, items: &mut Vec<T>) -> bool {
        self.work += 1;
        let bytes = items.capacity() * size_of::<T>();
        if !self.covers(items) || !(1..=REGION_BYTES).contains(&bytes) {
            return false;
        }
        let mut new = Vec::with_capacity(items.capacity());
        while self.covers(&new) && self.plugs.len() < MAX_PLUGS {
            self.plugs.push(Box::new(std::mem::replace(&mut new, Vec::with_capacity(items.capacity()))));
            self.work += VISIT_WORK;
        }
        self.work += VISIT_WORK + bytes / 16;
        new.append(items);
        *items = new;
        true
    }

    pub(crate) fn move_slice<T: Send + 'static>(&mut self, items: &mut Box<[T]>) {
        let mut vec = std::mem::take(items).into_vec();
        self.move_vec(&mut vec);
        *items = vec.into_boxed_slice();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_allocation_leaves_its_part_and_no_other_moves() {
        let mut all = Vec::from_iter((0..20_000u32).map(|i| Box::<[u32]>::from([i; 250])));
        for part in 0..PARTS {
            let mut evacuation = Evacuation::new(part);
            for (items, i) in all.iter_mut().zip(0..) {
                let (was_covered, before) = (evacuation.covers(items), items.as_ptr());
                evacuation.move_slice(items);
                assert_eq!((items.as_ptr() != before, evacuation.covers(items)), (was_covered, false));
                assert!(items[..] == [i; 250]);
            }
        }
    }
}
