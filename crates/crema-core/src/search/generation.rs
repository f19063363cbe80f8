//! A *generation* is an index after some changes. The first thread that needs it computes it, and others wait for that.

use super::changes::Changes;
use super::document::Documents;
use super::index::{Compaction, Index, Layout};
use super::syntax::definition::Definition;
use crate::operation::work::Work;
use crate::store::history::Moment;
use crate::time::LogTime;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

pub(super) struct Generation {
    recipe: Mutex<Option<Recipe>>,
    /// `None` if a moment was lost.
    index: OnceLock<Option<Index>>,
}

pub(super) struct Recipe {
    pub(super) parent: Arc<Generation>,
    pub(super) compactions: Vec<Compaction>,
    pub(super) keys: Vec<Arc<Changes>>,
    pub(super) moment: Moment,
    pub(super) layout: Layout,
}

impl Generation {
    pub(super) fn new(recipe: Recipe) -> Arc<Generation> {
        Arc::new(Generation { recipe: Some(recipe).into(), index: OnceLock::new() })
    }

    pub(super) fn ready(index: Index) -> Arc<Generation> {
        Arc::new(Generation { recipe: None.into(), index: Some(index).into() })
    }

    fn recipe(&self) -> MutexGuard<'_, Option<Recipe>> {
        self.recipe.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// This can take long.
    pub(super) fn index(&self, definition: &Definition) -> Option<&Index> {
        let parent = |of: &Generation| Some(of.recipe().as_ref()?.parent.clone());
        // The oldest first, so that the recursion has one level.
        for earlier in Vec::from_iter(std::iter::successors(parent(self), |last| parent(last))).into_iter().rev() {
            earlier.compute(definition);
        }
        self.compute(definition)
    }

    fn compute(&self, definition: &Definition) -> Option<&Index> {
        self.index
            .get_or_init(|| {
                let Recipe { parent, compactions, keys, moment, layout } = self.recipe().take()?;
                let keys = keys.iter().flat_map(|some| some.keys().cloned()).collect();
                let mut index = parent.compute(definition)?.clone().with_layout(layout).at(moment.number());
                compactions.into_iter().for_each(|compaction| index.take(compaction));
                let load = &|key: &[u8]| if moment.is_lost() { None } else { moment.get(key) };
                // Each search drops what has expired at its own time.
                index
                    .update(keys, Documents { definition, load, cutoff: LogTime(0) }, &mut Work::new(usize::MAX))
                    .ok()?;
                (!moment.is_lost()).then_some(index)
            })
            .as_ref()
    }
}

/// Without recursion.
impl Drop for Generation {
    fn drop(&mut self) {
        let mut recipe = self.recipe().take();
        while let Some(parent) = recipe.and_then(|recipe| Arc::into_inner(recipe.parent)) {
            recipe = parent.recipe().take();
        }
    }
}
