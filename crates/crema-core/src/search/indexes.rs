//! The indexes of one replica. They are not replicated: they follow its keys, and the definitions in its catalog.

use super::indexer::{IndexId, Indexer, Indexers, Upkeep};
use super::part::{At, Round, Stamp};
use super::shard_view::ShardView;
use super::syntax::definition::Definition;
use crate::collection::Garbage;
use crate::extras::Pin;
use crate::extras::script_catalog::Definitions;
use crate::ids::{Epoch, LogIndex};
use crate::operation::search_index::AskIndex;
use crate::operation::state::View;
use crate::slot::{SlotRange, slots_of};
use crate::store::{Table, TableWriter};
use crate::time::LogTime;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

/// A further pin replaces the oldest.
const MAX_PINS: usize = 4096;
/// A pin ends when no search has used it for so many ticks: a minute, which is twice the longest work of another shard.
const PIN_TICKS: u32 = 1200;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct Indexes {
    definitions: Arc<Definitions>,
    defined_at: LogIndex,
    all: Indexers,
    /// The same, in the order of the table's histories.
    by_history: Vec<Arc<Indexer>>,
    /// Each with its id, and its ticks without a use.
    pins: VecDeque<(u128, Arc<ShardView>, u32)>,
}

impl Indexes {
    /// Call this after writes, before anything reads the state.
    #[inline]
    pub(crate) fn follow(&mut self, table: &mut TableWriter, definitions: &Arc<Definitions>) {
        for edited in std::mem::take(&mut table.histories.edited) {
            self.by_history[edited.history].note(edited, table);
        }
        if table.histories.has_closed || !Arc::ptr_eq(&self.definitions, definitions) {
            self.renew(table, definitions, &[]);
        }
    }

    /// Makes an indexer for each definition that has none. After a split or a merge, `former` has the old shards.
    pub(crate) fn renew(
        &mut self,
        table: &mut TableWriter,
        definitions: &Arc<Definitions>,
        former: &[(Indexers, SlotRange)],
    ) {
        let old = std::mem::take(&mut self.all);
        (table.histories, self.by_history) = Default::default();
        (self.definitions, self.defined_at) = (definitions.clone(), table.versions.at);
        for (id, source) in definitions.iter().filter(|_| cfg!(feature = "search")) {
            let is_same = |indexer: &&Arc<Indexer>| indexer.definition.is(source);
            let indexer = if let Some(kept) = old.get(id).filter(is_same).filter(|indexer| !indexer.history.is_closed())
            {
                table.histories.all.push(kept.history.clone());
                kept.clone()
            } else {
                let owners = former.iter().filter(|(_, slots)| slots.has_database(id.0));
                let former: Option<Vec<_>> = owners
                    .map(|(all, slots)| Some((&**all.get(id).filter(is_same)?, slots.intersection(slots_of(id.0)))))
                    .collect();
                let Ok(definition) = Definition::parse(id.0, source.clone()) else { continue };
                Arc::new(Indexer::new(definition.into(), table, &former.unwrap_or_default()))
            };
            self.by_history.push(indexer.clone());
            Arc::make_mut(&mut self.all).insert(id.clone(), indexer);
        }
        for (_, dropped) in
            old.iter().filter(|(id, indexer)| self.all.get(id).is_none_or(|new| !Arc::ptr_eq(new, indexer)))
        {
            dropped.history.close();
            table.discard([dropped.clone() as Garbage]);
        }
    }

    pub(crate) fn indexers(&self) -> Indexers {
        self.all.clone()
    }

    /// What a search reads. `None` if its pin is gone.
    pub(crate) fn shard_view(&self, ask: AskIndex<'_>, table: &Arc<Table>, view: View<'_>) -> Option<Arc<ShardView>> {
        if let At::Pin(wanted) = crate::wire::take::<Round>(&mut &*ask.round).ok()?.at {
            return self.pins.iter().rfind(|(id, ..)| *id == wanted).map(|(_, shard_view, _)| shard_view.clone());
        }
        let id = (ask.call.db, Bytes::copy_from_slice(ask.call.name()));
        Some(self.freeze(
            &id,
            table,
            Some((view.position.epoch, view.position.index)),
            view.time.cutoff()..view.time.cutoff_at(view.now),
        ))
    }

    fn freeze(
        &self,
        id: &IndexId,
        table: &Arc<Table>,
        applied: Option<(Epoch, LogIndex)>,
        times: std::ops::Range<LogTime>,
    ) -> Arc<ShardView> {
        let frozen = self.all.get(id).map(|indexer| indexer.freeze(table));
        let changed = frozen.as_ref().map_or(self.defined_at, |frozen| frozen.changed_at.max(self.defined_at));
        let version = applied.filter(|(_, applied)| changed <= *applied).map(|(epoch, _)| (epoch, changed));
        let stamp = Stamp { range: table.range(), version, cutoff: times.start };
        Arc::new(ShardView {
            definitions: self.definitions.clone(),
            frozen,
            stamp,
            estimate: times.end,
            is_answered: false.into(),
        })
    }

    /// A leader calls this directly after the entry with these pins.
    pub fn pin(&mut self, pins: &[Pin], table: &Arc<Table>) {
        for Pin { id, index, cutoff } in pins {
            self.pins.push_back((*id, self.freeze(index, table, None, *cutoff..*cutoff), 0));
        }
        self.pins.drain(..self.pins.len().saturating_sub(MAX_PINS));
    }

    /// Ends the pins that no search needs.
    pub fn tick(&mut self, garbage: &mut Vec<Garbage>) {
        self.pins.retain_mut(|(_, shard_view, idle)| {
            *idle = if Arc::strong_count(shard_view) > 1 { 0 } else { *idle + 1 };
            let ends = *idle > PIN_TICKS || shard_view.is_answered.load(std::sync::atomic::Ordering::Relaxed);
            garbage.extend(ends.then(|| shard_view.clone() as Garbage));
            !ends
        });
    }

    /// Whether it needs ticks or upkeeps.
    pub fn is_busy(&self) -> bool {
        !self.pins.is_empty() || self.by_history.iter().any(|indexer| indexer.is_busy())
    }

    /// Each one that is taken must run, and be settled. Builds read all keys, and the others only the changed ones.
    pub fn begin_upkeeps(&self, table: &Arc<Table>, builds: bool) -> impl Iterator<Item = Upkeep> {
        self.by_history.iter().filter_map(move |indexer| indexer.begin_upkeep(table, builds))
    }

    /// Their memory. It differs between replicas.
    pub fn bytes(&self) -> u64 {
        self.by_history.iter().map(|indexer| indexer.bytes()).sum()
    }
}

/// Stops its builds.
impl Drop for Indexes {
    fn drop(&mut self) {
        self.by_history.iter().for_each(|indexer| indexer.history.close());
    }
}
