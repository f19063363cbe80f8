//! Moves keys out of half-empty pages of the allocator, in small steps. See `docs/design/memory.md`.

use super::Table;
use super::database::Position;
use super::directory::Segment;
use crate::base::evacuation::{Evacuation, PARTS, VISIT_WORK};

/// One pass over tables, which empties one part of the address space. Drop it to free that part's pages.
pub struct CompactionPass {
    evacuation: Evacuation,
    /// `None` before a table.
    at: Option<Position>,
    /// In that segment. If it changes between two steps, some records only stay where they are.
    place: usize,
    /// In the tree of that record.
    rank: usize,
}

impl CompactionPass {
    /// The passes of one compaction.
    pub fn all() -> impl Iterator<Item = CompactionPass> {
        (0..PARTS).map(|part| CompactionPass { evacuation: Evacuation::new(part), at: None, place: 0, rank: 0 })
    }

    /// Works for about 0.3 ms. Returns whether this table has more work. If not, the next step begins another one.
    ///
    /// A writer on another thread may go on meanwhile.
    pub fn step(&mut self, table: &Table) -> bool {
        self.at = self.at.or_else(|| table.begin(0));
        while let Some(at) = self.at {
            let mut is_whole = true;
            let next = table.pass(at, |segment| is_whole = self.move_segment(segment));
            if is_whole {
                (self.at, self.place, self.rank) = (next, 0, 0);
            }
            self.evacuation.count_work(VISIT_WORK / 4);
            if self.evacuation.is_step_over() {
                self.evacuation.begin_step();
                break;
            }
        }
        self.at.is_some()
    }

    /// Returns whether it has reached the end. It waits for no reader.
    fn move_segment(&mut self, segment: &Segment) -> bool {
        let Ok(mut records) = segment.records.try_write() else { return true };
        records.table.evacuate(&mut self.evacuation);
        while self.place < records.places() {
            if self.evacuation.is_step_over() {
                return false;
            }
            match records.table.item_mut(self.place).evacuate(&mut self.evacuation, self.rank) {
                Some(rank) => self.rank = rank,
                None => (self.place, self.rank) = (self.place + 1, 0),
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collection::pages;
    use crate::key::KeyRef;
    use crate::slot::SlotRange;
    use crate::store::TableWriter;
    use crate::value::{Edit, Value};

    fn key(name: &str) -> KeyRef<'_> {
        KeyRef::new(0, name.as_bytes()).unwrap()
    }

    #[test]
    fn a_pass_moves_all_of_its_part_in_steps_and_changes_no_value() {
        let mut writer = TableWriter::new(SlotRange::ALL, 7);
        let names = Vec::from_iter((0..20_000).map(|i| if i % 2 == 0 { format!("{{a}}{i}") } else { format!("{i}") }));
        let value = |name: &str| name.repeat(100).into_bytes();
        for name in &names {
            let value = value(name);
            writer.edit(key(name), |_| ((), Edit::Put { value: Value::string(&value), expire_at: 0 }));
        }
        let mut tree = Default::default();
        pages::write(&mut tree, 0, &vec![7; 64 << 20]);
        let large = Value { tree: Some(&tree), ..Value::string(&[]) };
        writer.edit(key("large"), |_| ((), Edit::Put { value: large, expire_at: 0 }));
        let digest = tree.digest();
        drop(tree);

        let table = writer.table();
        for mut pass in CompactionPass::all() {
            let steps = std::iter::from_fn(|| pass.step(table).then_some(())).count();
            assert!((1..100).contains(&steps), "{steps}");
            for name in &names {
                table.get(key(name), |entry| {
                    let bytes = entry.unwrap().value.bytes;
                    assert_eq!(bytes, value(name));
                    // A value can begin in the region behind that of its record.
                    assert!(!pass.evacuation.covers(bytes) || bytes.as_ptr().addr() % (512 * 1024) < 16);
                });
            }
            table.get(key("large"), |entry| {
                let tree = entry.unwrap().value.tree.unwrap();
                assert_eq!(tree.digest(), digest);
                assert!(tree.leaves().all(|leaf| !pass.evacuation.covers(leaf)));
            });
        }
    }
}
