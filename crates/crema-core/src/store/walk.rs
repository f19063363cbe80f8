//! A *walk* shows all records as they were when it began, for a snapshot.
//!
//! The table can change between its steps. One bit of each record, its parity, says whether the walk has passed it:
//!
//! - The start inverts the table's parity. New records get the new parity, and the walk inverts the records that it
//!   shows.
//! - If a write replaces or deletes a record of the old parity, the walk keeps that record. A flushed database stays
//!   until the walk has passed it.

use super::directory::Records;
use super::record::{Record, RecordBytes};
use super::{Position, Table, TableWriter, write};
use crate::collection::Garbage;
use crate::limits::DATABASES;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Capacity that [`Walk::aside`] keeps when it is empty.
const KEEP_ASIDE: usize = 64;
/// For the records that are left after a split or merge. The walk then goes to the last slot.
const UNCOUNTED: u64 = 1 << 58;
/// Most records that one step of a walk visits.
pub(super) const WALK_VISITS: usize = 8192;

impl TableWriter {
    /// Returns `false` while an earlier walk is unfinished.
    pub(crate) fn begin_walk(&mut self) -> bool {
        if self.walk.is_some() {
            return false;
        }
        let unwalked = |db| {
            let (at, database) = (self.table.begin(db)?, self.table.database(db)?);
            let (left, left_bytes) = (database.keys.load(Relaxed), database.sizes.bytes.load(Relaxed));
            (left > 0).then_some(Unwalked { at, left, left_bytes, flushed: None })
        };
        let rest = (0..DATABASES).filter_map(unwalked).collect();
        self.walk = Some(Walk {
            rest,
            abandoned: false,
            parity: self.parity,
            aside: VecDeque::new(),
            aside_bytes: 0,
            tree_bytes: 0,
        });
        self.parity ^= Record::PARITY;
        true
    }

    /// Shows records until `take` refuses one, or the step's limit is reached. Returns whether the walk continues.
    pub(crate) fn walk(&mut self, mut take: impl FnMut(RecordBytes<'_>) -> bool) -> bool {
        let Some(walk) = &mut self.walk else { return false };
        walk.step(&self.table, &mut self.garbage, |r| take(r.as_bytes()));
        self.end_walk();
        self.walk.is_some()
    }

    pub(super) fn end_walk(&mut self) {
        if let Some(walk) = self.walk.take_if(|walk| walk.done()) {
            self.garbage.extend(walk.rest.iter().filter_map(Unwalked::garbage));
        }
    }

    /// The next steps still invert the remaining records.
    pub(crate) fn abandon_walk(&mut self) {
        let Some(walk) = &mut self.walk else { return };
        walk.abandoned = true;
        self.garbage.extend(walk.aside.iter().filter_map(|record| record.tree()?.garbage()));
        (walk.aside, walk.aside_bytes, walk.tree_bytes) = (VecDeque::new(), 0, 0);
        // The next walk does not see flushed databases.
        self.garbage.extend(walk.rest.iter().filter_map(Unwalked::garbage));
        walk.rest.retain(|u| u.flushed.is_none());
        self.end_walk();
    }

    pub(crate) fn walking(&self) -> bool {
        self.walk.is_some()
    }

    /// The least and the most accounted bytes that only the walk keeps in memory. The tree of a large collection can share
    /// nearly all with its successor.
    pub(crate) fn walk_bytes(&self) -> (u64, u64) {
        let Some(walk) = &self.walk else { return (0, 0) };
        let flushed = walk.rest.iter().filter(|u| u.flushed.is_some());
        let most = walk.aside_bytes + flushed.map(|u| u.left_bytes).sum::<u64>();
        (most - walk.tree_bytes, most)
    }
}

/// A pass over the records that a table had at one moment.
pub(super) struct Walk {
    rest: VecDeque<Unwalked>,
    /// Only inverts the remaining records, for the next walk.
    abandoned: bool,
    parity: u8,
    /// Records that were overwritten or deleted before the walk passed them.
    aside: VecDeque<Record>,
    aside_bytes: u64,
    /// The part of them that is in trees.
    tree_bytes: u64,
}

struct Unwalked {
    /// Records of the old parity are at or behind this position.
    at: Position,
    left: u64,
    left_bytes: u64,
    /// A table with only this database, if it was flushed.
    flushed: Option<Arc<Table>>,
}

impl Unwalked {
    fn garbage(&self) -> Option<Garbage> {
        self.flushed.clone().map(|table| table as Garbage)
    }

    fn passed(&mut self, bytes: u64) {
        debug_assert!(self.left > 0 && self.left_bytes >= bytes, "more records than there were");
        self.left -= 1;
        self.left_bytes -= bytes;
    }
}

impl std::fmt::Debug for Walk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let left: u64 = self.rest.iter().map(|u| u.left).sum();
        f.debug_struct("Walk").field("left", &left).field("aside", &self.aside.len()).finish_non_exhaustive()
    }
}

impl Walk {
    /// What an abandoned walk has still to invert in one half of its table.
    pub(super) fn rest_in(&self, half: &Table) -> Walk {
        let rest = self.rest.iter().filter_map(|unwalked| {
            let range = half.database(unwalked.at.db).filter(|_| unwalked.left > 0)?.range;
            let at = unwalked.at.max(Position { slot: range.start, hash: 0, ..unwalked.at });
            (at.slot < range.end).then_some(Unwalked { at, left: UNCOUNTED, left_bytes: UNCOUNTED, flushed: None })
        });
        Walk { rest: rest.collect(), aside: VecDeque::new(), ..*self }
    }

    /// An abandoned walk that gives all records this parity.
    pub(super) fn towards(parity: u8, table: &Table) -> Walk {
        let starts = (0..DATABASES).filter(|db| table.len(*db) > 0).filter_map(|db| table.begin(db));
        let rest = starts.map(|at| Unwalked { at, left: UNCOUNTED, left_bytes: UNCOUNTED, flushed: None }).collect();
        let parity = parity ^ Record::PARITY;
        Walk { rest, abandoned: true, parity, aside: VecDeque::new(), aside_bytes: 0, tree_bytes: 0 }
    }

    pub(super) fn displaced(&mut self, record: Record) {
        let bytes = record.bytes();
        if let Some(unwalked) = self.rest.iter_mut().find(|u| u.at.db == record.db()) {
            unwalked.passed(bytes);
        }
        if !self.abandoned {
            self.aside_bytes += bytes;
            self.tree_bytes += bytes - record.bytes_without_tree();
            self.aside.push_back(record);
        }
    }

    /// Keeps the databases that a flush removes, until the walk has passed them.
    pub(super) fn flushed(&mut self, table: &Table, goes: impl Fn(u8) -> bool) {
        for unwalked in self.rest.iter_mut().filter(|u| goes(u.at.db) && u.flushed.is_none()) {
            unwalked.flushed = Some(Arc::new(table.alone(unwalked.at.db)));
        }
        if self.abandoned {
            self.rest.retain(|u| u.flushed.is_none());
        }
    }

    /// Shows the records set aside, then the others. If `take` refuses a record, the next step shows it again.
    fn step(&mut self, table: &Table, garbage: &mut Vec<Garbage>, mut take: impl FnMut(&Record) -> bool) {
        while let Some(record) = self.aside.front() {
            if !take(record) {
                return;
            }
            self.aside_bytes -= record.bytes();
            self.tree_bytes -= record.bytes() - record.bytes_without_tree();
            self.aside.pop_front();
        }
        if self.aside.capacity() > KEEP_ASIDE {
            self.aside = VecDeque::new();
        }
        let (mut visits, parity, abandoned) = (WALK_VISITS, self.parity, self.abandoned);
        while let Some(unwalked) = self.rest.front_mut()
            && visits > 0
        {
            let (mut full, at, flushed) = (false, unwalked.at, unwalked.flushed.clone());
            let database = flushed.as_deref().unwrap_or(table).database(at.db).filter(|_| unwalked.left > 0);
            let next = database.and_then(|database| {
                database.pass(at, |segment| {
                    let mut records = write(&segment.records);
                    for record in records.table.iter_mut() {
                        visits = visits.saturating_sub(1);
                        if record.parity() != parity {
                            continue;
                        }
                        if !abandoned && !take(record) {
                            full = true;
                            return;
                        }
                        record.invert_parity();
                        unwalked.passed(record.bytes());
                    }
                    // Frees the table in small steps.
                    if flushed.is_some() {
                        garbage.extend(records.iter().filter_map(|record| record.tree()?.garbage()));
                        *records = Records::default();
                    }
                })
            });
            if full {
                return;
            }
            match next {
                Some(next) => unwalked.at = next,
                None => {
                    debug_assert!(unwalked.left == 0 || unwalked.left > UNCOUNTED / 2, "records behind the walk");
                    garbage.extend(self.rest.pop_front().and_then(|done| done.garbage()));
                }
            }
        }
    }

    fn done(&self) -> bool {
        self.rest.iter().all(|u| u.left == 0) && self.aside.is_empty()
    }
}
