//! The work for a replica's indexes that runs in the background, so that searches rarely have to do it.

use super::build::Step;
use super::indexer::{Update, Updated};
use crate::collection::Garbage;

/// The update of one index, or one step of a build.
pub struct Upkeep(pub(super) Kind<Update>);

/// The result of an [`Upkeep`].
pub struct Kept(Kind<Updated>);

pub(super) enum Kind<U> {
    Update(U),
    Step(Box<Step>),
}

impl Upkeep {
    /// This takes long. Together, they compact about one segment, because its sources stay until the next upkeep.
    pub fn run_all(all: Vec<Upkeep>) -> Vec<Kept> {
        let mut compacted = 0;
        let run = |Upkeep(kind)| match kind {
            Kind::Update(update) => Kept(Kind::Update(update.run(&mut compacted))),
            Kind::Step(mut step) => {
                step.run();
                Kept(Kind::Step(step))
            }
        };
        all.into_iter().map(run).collect()
    }
}

impl Kept {
    /// Call this on the core thread.
    pub fn settle(self) -> Garbage {
        match self.0 {
            Kind::Update(updated) => updated.settle(),
            Kind::Step(step) => step.settle(),
        }
    }
}
