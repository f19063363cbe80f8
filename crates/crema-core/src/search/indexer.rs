//! Keeps one index of one replica current. `apply` only notes the changed keys.
//!
//! ```text
//!   open keys --a search or an upkeep--> sealed in a generation --its upkeep has ended--> settled
//! ```
//!
//! The first upkeep is a *build*. It reads keys while they change, and the next generation corrects those.
//!
//! Its state follows only from the inputs of the host, and never from how far a worker is. So a recording replays.

use super::document::indexing_work;
use super::generation::{Generation, Keys, Recipe};
use super::index::{Compaction, Index};
use super::syntax::definition::Definition;
use crate::collection::Garbage;
use crate::ids::LogIndex;
use crate::key::KeyRef;
use crate::operation::work::Work;
use crate::slot::SlotRange;
use crate::store::history::{Edited, History, Moment};
use crate::store::{Access, Table, TableWriter, entry_bytes};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A database, and the name of an index.
pub(crate) type IndexId = (u8, Bytes);
pub(crate) type Indexers = Arc<BTreeMap<IndexId, Arc<Indexer>>>;

pub(crate) struct Indexer {
    pub(super) definition: Arc<Definition>,
    pub(super) history: Arc<History>,
    state: Mutex<State>,
}

impl std::fmt::Debug for Indexer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Indexer")
    }
}

struct State {
    /// `None` until the first build has ended.
    settled: Option<Index>,
    sealed: Vec<Arc<Keys>>,
    /// It has all changes except `open` and `compactions`.
    last: Arc<Generation>,
    open: Keys,
    compactions: Vec<Compaction>,
    /// The work of all changes so far, and of those that are known to be indexed.
    work: usize,
    done_work: usize,
    settled_bytes: u64,
    /// A guess for the new documents since.
    coming_bytes: u64,
    changed_at: LogIndex,
    is_due: bool,
    has_upkeep: bool,
}

/// An index and its documents, at one moment.
pub(super) struct Frozen {
    pub(super) indexer: Arc<Indexer>,
    /// `None` before the end of the build.
    pub(super) generation: Option<Arc<Generation>>,
    pub(super) moment: Moment,
    pub(super) changed_at: LogIndex,
    work: usize,
}

impl Indexer {
    /// After a split or a merge, it goes on from what the `former` ones have of their slots. Otherwise it reads all keys.
    pub(super) fn new(
        definition: Arc<Definition>,
        table: &mut TableWriter,
        former: &[(&Indexer, SlotRange)],
    ) -> Indexer {
        let (mut settled, mut sealed, mut settled_bytes) = ((!former.is_empty()).then(Index::default), Vec::new(), 0);
        for (indexer, slots) in former {
            let (mut state, own) = (indexer.state(), slots.intersection(table.table().range()));
            indexer.seal(&mut state, table.table());
            settled = settled.zip(state.settled.as_ref()).map(|(mut all, index)| {
                all.adopt(index, own);
                all
            });
            sealed.extend_from_slice(&state.sealed);
            settled_bytes += state.settled_bytes * own.len() as u64 / slots.len().max(1) as u64;
        }
        let (history, parent) =
            (table.histories.begin(definition.filter.clone()), settled.clone().map(Generation::ready));
        let moment = if parent.is_some() { history.moment(table.table()) } else { history.present(table.table()) };
        let last = Generation::new(Recipe { parent, compactions: Vec::new(), keys: sealed.clone(), moment });
        let state = State {
            settled,
            sealed,
            last,
            open: Keys::new(),
            compactions: Vec::new(),
            work: Work::MAX,
            done_work: 0,
            settled_bytes,
            coming_bytes: 0,
            changed_at: table.versions.at,
            is_due: true,
            has_upkeep: false,
        };
        Indexer { definition, history, state: state.into() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note(&self, Edited { key, had_type, .. }: Edited, table: &TableWriter) {
        if self.history.is_closed() {
            return;
        }
        let filter = &self.definition.filter;
        let size = |key| {
            table
                .table()
                .look(key, Access::Peek, |entry| Some(entry_bytes(key, entry.filter(|e| e.value.kind == filter.kind)?)))
        };
        let Some(bytes) = KeyRef::new(filter.db, &key).and_then(size).or(had_type.then_some(0)) else { return };
        let mut state = self.state();
        state.work += indexing_work(&self.definition, bytes as usize).min(Work::MAX);
        state.coming_bytes += if state.open.insert(key) && !had_type { bytes / 2 } else { 0 };
        (state.changed_at, state.is_due) = (table.versions.at, true);
    }

    fn seal(&self, state: &mut State, table: &Arc<Table>) {
        if state.settled.is_some() && !(state.open.is_empty() && state.compactions.is_empty()) {
            let (keys, compactions) =
                (vec![Arc::new(std::mem::take(&mut state.open))], std::mem::take(&mut state.compactions));
            state.sealed.extend_from_slice(&keys);
            state.last = Generation::new(Recipe {
                parent: Some(state.last.clone()),
                compactions,
                keys,
                moment: self.history.moment(table),
            });
        }
    }

    pub(super) fn freeze(self: &Arc<Self>, table: &Arc<Table>) -> Frozen {
        let mut state = self.state();
        self.seal(&mut state, table);
        let State { changed_at, work, .. } = *state;
        let (generation, moment) = match state.settled {
            Some(_) => (Some(state.last.clone()), self.history.moment(table)),
            None => (None, self.history.present(table)),
        };
        Frozen { indexer: self.clone(), generation, moment, changed_at, work }
    }

    pub(super) fn is_building(&self) -> bool {
        self.state().settled.is_none() && !self.history.is_closed()
    }

    /// For a job: an index, and the keys that have changed since. This can take long.
    pub(super) fn recent(&self) -> Option<(Index, Vec<Bytes>)> {
        let (last, open) = {
            let state = self.state();
            (state.last.clone(), Vec::from_iter(state.open.iter().cloned()))
        };
        Some((last.index(&self.definition).filter(|_| !self.history.is_closed())?.clone(), open))
    }

    pub(super) fn bytes(&self) -> u64 {
        let state = self.state();
        state.settled_bytes + state.coming_bytes
    }

    pub(super) fn is_busy(&self) -> bool {
        let state = self.state();
        state.is_due && !self.history.is_closed() || state.has_upkeep
    }

    pub(super) fn begin_upkeep(self: &Arc<Self>, table: &Arc<Table>, is_build: bool) -> Option<Upkeep> {
        let mut state = Some(self.state()).filter(|state| {
            state.is_due && !self.history.is_closed() && !state.has_upkeep && state.settled.is_none() == is_build
        })?;
        self.seal(&mut state, table);
        (state.is_due, state.has_upkeep) = (!state.open.is_empty(), true);
        let (work, coming_bytes) = (if is_build { Work::MAX } else { state.work }, state.coming_bytes);
        Some(Upkeep {
            indexer: self.clone(),
            generation: state.last.clone(),
            sealed: state.sealed.len(),
            work,
            coming_bytes,
        })
    }
}

impl Frozen {
    /// The most work of computing its generation, or of waiting for that.
    pub(super) fn debt(&self) -> usize {
        self.work.saturating_sub(self.indexer.state().done_work)
    }

    /// Call this only on the core thread.
    pub(super) fn note_computed(&self) {
        let mut state = self.indexer.state();
        state.done_work = state.done_work.max(self.work);
    }
}

/// Brings an index up to date in the background, so that searches rarely have to.
pub struct Upkeep {
    indexer: Arc<Indexer>,
    generation: Arc<Generation>,
    sealed: usize,
    work: usize,
    coming_bytes: u64,
}

/// The result of an [`Upkeep`].
pub struct Kept(Upkeep, Option<Index>, Vec<Compaction>);

impl Upkeep {
    /// This takes long.
    pub fn run(self) -> Kept {
        let run = || {
            let index = self.generation.index(&self.indexer.definition).cloned();
            (index.iter().flat_map(Index::compactions).collect(), index)
        };
        // Its worker also has the upkeeps of other indexes.
        let (compactions, index) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).unwrap_or_default();
        Kept(self, index, compactions)
    }
}

impl Kept {
    /// Call this on the core thread.
    pub fn settle(self) -> Garbage {
        let Kept(upkeep, index, compactions) = self;
        if index.is_none() {
            // Jobs then answer its searches, each with an index of its own.
            upkeep.indexer.history.close();
        }
        let mut state = upkeep.indexer.state();
        (state.has_upkeep, state.done_work) = (false, state.done_work.max(upkeep.work));
        (state.settled_bytes, state.coming_bytes) =
            (index.as_ref().map_or(0, Index::bytes), state.coming_bytes - upkeep.coming_bytes);
        state.is_due |= !compactions.is_empty();
        state.compactions.extend(compactions);
        let old = (std::mem::replace(&mut state.settled, index), Vec::from_iter(state.sealed.drain(..upkeep.sealed)));
        drop(state);
        Arc::new((old, upkeep))
    }
}
