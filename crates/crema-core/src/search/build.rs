//! Finds the keys of new indexes. One *pass* over a database serves all indexes that wait when it begins.
//!
//! A pass goes in steps, and upkeeps index the keys of each step before the next one. So the memory of an index counts while
//! it grows. A pass reads keys while they change, because their indexers note those changes anyway.

use super::changes::{Change, Changes};
use super::indexer::Indexer;
use crate::collection::Garbage;
use crate::key::KeyRef;
use crate::slot::{SlotRange, slots_of};
use crate::store::prefixes::Prefixes;
use crate::store::{Access, SCAN_SLOT_SHIFT, ScanQuery, Table};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// A step looks at so many keys at once, and ends after so many of these pages.
const PAGE_KEYS: u32 = 64;
const MOST_PAGES: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Builds(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// For the next passes, by their databases.
    waiting: BTreeMap<u8, Vec<Arc<Indexer>>>,
    /// With the cursor of its next step.
    pass: Option<(Arc<Pass>, u64)>,
    has_step: bool,
}

#[derive(Debug)]
struct Pass {
    db: u8,
    slots: SlotRange,
    /// Ascending by the numbers of their histories.
    indexers: Vec<Arc<Indexer>>,
    /// Their positions. The first step computes them.
    by_prefix: OnceLock<Prefixes<usize>>,
}

impl Builds {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, indexer: Arc<Indexer>) {
        self.state().waiting.entry(indexer.definition.filter.db).or_default().push(indexer);
    }

    pub(super) fn is_busy(&self) -> bool {
        let state = self.state();
        state.pass.is_some() || !state.waiting.is_empty()
    }

    /// From 0 to 1: how far the pass of this indexer is, or with `None` the present one.
    pub(super) fn progress(&self, of: Option<&Indexer>) -> f64 {
        let state = self.state();
        let has_it = |pass: &Pass, of: &Indexer| {
            pass.indexers.binary_search_by_key(&of.history.number, |other| other.history.number).is_ok()
        };
        let Some((pass, cursor)) = state.pass.as_ref().filter(|(pass, _)| of.is_none_or(|of| has_it(pass, of))) else {
            return 0.0;
        };
        (*cursor as f64 / (1u64 << SCAN_SLOT_SHIFT) as f64 - f64::from(pass.slots.start))
            / pass.slots.len().max(1) as f64
    }

    pub(super) fn begin_step(self: &Arc<Self>, table: &Arc<Table>, most_bytes: u64) -> Option<Step> {
        let mut state = Some(self.state()).filter(|state| !state.has_step)?;
        if state.pass.is_none() {
            let (db, indexers) = state.waiting.pop_first()?;
            let slots = table.range().intersection(slots_of(db));
            let pass = Pass { db, slots, indexers, by_prefix: OnceLock::new() };
            state.pass = Some((pass.into(), u64::from(slots.start) << SCAN_SLOT_SHIFT));
        }
        state.has_step = true;
        let (pass, cursor) = state.pass.clone()?;
        Some(Step {
            builds: self.clone(),
            table: table.alone(pass.db),
            pass,
            next: Some(cursor),
            most_bytes,
            found: BTreeMap::new(),
            has_failed: false,
        })
    }
}

pub(super) struct Step {
    builds: Arc<Builds>,
    pass: Arc<Pass>,
    table: Table,
    /// `None` at the end of the pass.
    next: Option<u64>,
    most_bytes: u64,
    /// By the position of their indexer.
    found: BTreeMap<usize, Changes>,
    has_failed: bool,
}

impl Step {
    /// This takes long.
    pub(super) fn run(&mut self) {
        // Otherwise the builds of this replica would never go on.
        self.has_failed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.find())).is_err();
    }

    fn find(&mut self) {
        let Pass { db, indexers, by_prefix, .. } = &*self.pass;
        let by_prefix = by_prefix.get_or_init(|| {
            let mut all = Prefixes::default();
            indexers.iter().zip(0..).for_each(|(one, position)| all.insert(&one.definition.filter.prefixes, position));
            all
        });
        let query = ScanQuery { db: *db, count: PAGE_KEYS, now: 0, pattern: None, kind: None, is_round: false };
        let (mut bytes, is_needed) = (0, indexers.iter().any(|one| !one.history.is_closed()));
        self.next.take_if(|_| !is_needed);
        for _ in 0..MOST_PAGES {
            let Some(page) = self.next.filter(|_| bytes < self.most_bytes).map(|at| self.table.scan(at, query)) else {
                return;
            };
            for (key, position) in page.keys.iter().flat_map(|key| by_prefix.of_key(key).map(move |at| (key, *at))) {
                let Indexer { definition, history, .. } = &*indexers[position];
                let size = |key| self.table.look(key, Access::Peek, |entry| definition.filter.bytes_of(entry));
                if let Some(new_bytes @ 1..) = KeyRef::new(*db, key).filter(|_| !history.is_closed()).map(size) {
                    let found = self.found.entry(position).or_default();
                    let before = found.sums.bytes;
                    found.add(key.clone(), Change { old_bytes: 0, new_bytes }, definition);
                    bytes += found.sums.bytes - before;
                }
            }
            self.next = page.next;
        }
    }

    pub(super) fn settle(self) -> Garbage {
        let Step { builds, pass, table, next, found, has_failed, .. } = self;
        pass.indexers.iter().take_while(|_| has_failed).for_each(Indexer::fail);
        found.into_iter().for_each(|(position, keys)| pass.indexers[position].add_found(keys));
        pass.indexers.iter().take_while(|_| next.is_none()).for_each(Indexer::end_build);
        let mut state = builds.state();
        (state.pass, state.has_step) = (next.map(|cursor| (pass.clone(), cursor)), false);
        Arc::new((pass, table))
    }
}
