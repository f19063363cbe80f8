//! A cross-shard write can fail in its own node, where its coordinator does not see it. Then the node refuses the writes
//! that depend on it. See `docs/design/pipelines.md`.

use crate::effect::{ClientResult, Refusal, Requester};
use crema_core::operation::cross_shard::{CrossShard, Link};
use std::collections::BTreeMap;

/// The newest broken chain of each requester.
#[derive(Default)]
pub(crate) struct Chains(BTreeMap<Requester, u64>);

fn link_of(ops: &[u8]) -> Link {
    CrossShard::of_request(ops).map_or(Link::None, |cross_shard| cross_shard.link)
}

/// Whether a later write may depend on this one, or this one on an earlier one.
pub(super) fn is_linked(ops: &[u8]) -> bool {
    link_of(ops) != Link::None
}

/// Whether it must not run after an earlier write of its chain has failed.
pub(super) fn is_dependent(ops: &[u8]) -> bool {
    matches!(link_of(ops), Link::Dependent(_))
}

impl Chains {
    /// Takes a request that ends without an answer of its coordinator. Its result must be a failure for its connection,
    /// which begins a new chain only then.
    pub(crate) fn fail(&mut self, requester: Requester, ops: &[u8]) {
        if let Link::Plain(chain) | Link::Dependent(chain) = link_of(ops) {
            self.0.entry(requester).and_modify(|newest| *newest = chain.max(*newest)).or_insert(chain);
        }
    }

    /// The same, unless its coordinator has merged. The host then sends it to another one.
    pub(super) fn take_result(&mut self, requester: Requester, ops: &[u8], result: &ClientResult) {
        if *result != ClientResult::NotApplied(Refusal::WrongShard) {
            self.fail(requester, ops);
        }
    }

    /// Whether a later request depends on a failed one.
    #[inline]
    pub(crate) fn refuses(&self, requester: Requester, ops: &[u8]) -> bool {
        self.0.get(&requester).is_some_and(|newest| matches!(link_of(ops), Link::Dependent(chain) if chain <= *newest))
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn forget(&mut self, requester: Requester) {
        self.0.remove(&requester);
    }
}
