//! One shard at one moment, for a search outside of a job. Taking it is cheap, and later writes do not change it.

use super::answer::Shard;
use super::document::Documents;
use super::indexer::Frozen;
use super::limits::{SEARCH_WORK, SHORT_WORK};
use super::page::ReplyBytes;
use super::part::{At, Round, Stamp, Step, Wants};
use crate::error::OpError;
use crate::extras::script_catalog::Definitions;
use crate::mutant::{Mutant, planted};
use crate::operation::failure::Failure;
use crate::operation::search_index::AskIndex;
use crate::operation::state::Budget;
use crate::operation::work::Work;
use crate::reply::Reply;
use crate::time::LogTime;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

pub(crate) struct ShardView {
    pub(super) definitions: Arc<Definitions>,
    pub(super) frozen: Option<Frozen>,
    pub(super) stamp: Stamp,
    /// The leader's estimate of log time. Only the log can decide about a key that expires between the stamp and it.
    pub(super) estimate: LogTime,
    /// Whether the last round of its search has its reply.
    pub(super) is_answered: AtomicBool,
}

impl std::fmt::Debug for ShardView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.stamp.fmt(f)
    }
}

impl ShardView {
    /// Then its answer is `Nil`, and asking again is in vain.
    pub(crate) fn awaits_build(&self) -> bool {
        self.frozen.as_ref().is_some_and(|frozen| frozen.indexer.is_building())
    }

    /// `Nil` if it cannot show the wanted moment.
    pub(crate) fn answer(&self, ask: AskIndex<'_>, budget: &mut Budget) -> Result<Reply, OpError> {
        let Ok(Round { at, wants }) = crate::wire::take(&mut &*ask.round) else { return Ok(Reply::Nil) };
        let is_same = |earlier: &Stamp| {
            earlier.version.is_some() && (earlier.range, earlier.version) == (self.stamp.range, self.stamp.version)
        };
        let stamp = match at {
            At::Unchanged(stamps) if !planted(Mutant::SearchReadsOnce) => stamps.into_iter().find(is_same),
            _ => Some(self.stamp),
        };
        let Some(stamp) = stamp else { return Ok(Reply::Nil) };
        let is_last = matches!(wants, Wants::Result(_) | Wants::Step(_, Step::Alone | Step::Page(_)));
        let (frozen, is_short) = (self.frozen.as_ref(), budget.is_short);
        let load = &|key: &[u8]| frozen?.moment.get(key);
        let index = &|documents: Documents<'_>, work: &mut Work| {
            let frozen = frozen.ok_or(Failure::Undecided)?;
            work.add(if is_short { frozen.debt() } else { 0 })?;
            let index =
                frozen.generation.as_ref().and_then(|own| own.index(documents.definition)).ok_or(Failure::Undecided)?;
            if is_short {
                frozen.note_computed();
            }
            let index = index.without_expired(documents, work)?;
            if index.expired(self.estimate, work)?.is_empty() { Ok(index) } else { Err(Failure::Undecided) }
        };
        let documents =
            frozen.map(|frozen| Documents { definition: &frozen.indexer.definition, load, cutoff: stamp.cutoff });
        let mut work = Work::new(budget.work.left().min(if is_short { SHORT_WORK } else { SEARCH_WORK }));
        work.scratch = budget.work.scratch;
        let bytes = ReplyBytes { room: budget.room(), most: budget.left() };
        let reply = Shard { definitions: &self.definitions, documents, index, scan: None, stamp, reply: bytes }
            .answer(ask.call, wants, &mut work);
        // Most long searches say so before their work.
        budget.spend(if reply.is_ok() { work.used() } else { work.used() / 4 });
        if frozen.is_some_and(|frozen| frozen.moment.is_lost()) {
            return Ok(Reply::Nil);
        }
        let (reply, omitted_bytes) = reply?;
        budget.take(reply.size() + omitted_bytes)?;
        self.is_answered.fetch_or(is_last && budget.used() <= budget.room(), Relaxed);
        Ok(reply)
    }
}
