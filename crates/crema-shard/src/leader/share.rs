//! The part of a node's memory that one shard may use.

use crate::cluster::budget::{Budget, part};
use crate::group::Group;
use crate::message::Usage;
use crate::message::shared::{Setting, Shared};
use crema_core::EvictionPolicy;
use serde::{Deserialize, Serialize};

/// A shard is near its limit when less than this part is free.
pub(super) const NEAR_PARTS: u64 = 16;

/// Memory options of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryOptions {
    /// Most bytes of memory for the node; 0 for no limit.
    pub max_memory: u64,
    /// Which keys to evict when a shard is full. `None`: it refuses writes.
    pub eviction: Option<EvictionPolicy>,
}

impl MemoryOptions {
    /// With the settings that commands have changed.
    pub fn overridden_by(self, shared: &Shared) -> MemoryOptions {
        let eviction = shared.text(Setting::Eviction).and_then(|name| EvictionPolicy::by_name(name).ok());
        MemoryOptions {
            max_memory: shared.number(Setting::MaxMemory).unwrap_or(self.max_memory),
            eviction: eviction.unwrap_or(self.eviction),
        }
    }
}

/// Each replica has one, because it may be the next leader.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryShare {
    pub(crate) eviction: Option<EvictionPolicy>,
    /// `None` until placement is known.
    pub(super) budget: Option<Budget>,
    /// What the shard used when it got the budget.
    pub(super) used_then: u64,
}

impl MemoryShare {
    pub(crate) fn set_budget(&mut self, group: &Group, budget: Budget) {
        let all = self.size(group).map_or(0, |size| size.fixed + size.evictable);
        let [indexes, definitions] = group
            .data()
            .map_or([0; 2], |machine| [machine.indexes.bytes(), machine.indexes.definition_bytes()])
            .map(|bytes| bytes.min(all));
        self.used_then = all - indexes;
        // The limit in the log is for the keys alone. If keys must go, their part of the indexes goes with them.
        let bytes = match budget.bytes {
            0 => 0,
            bytes if bytes >= all => (bytes - indexes).max(1),
            bytes => part(bytes.saturating_sub(definitions), self.used_then, all - definitions).max(1),
        };
        self.budget = Some(Budget { bytes, ..budget });
    }

    /// The part of its usage that each replica knows, if it has a state.
    pub(crate) fn size(&self, group: &Group) -> Option<Usage> {
        let machine = group.data().filter(|_| !group.state().is_blank() && !group.raft().has_failed())?;
        let all = machine.used() + machine.indexes.bytes();
        // The keys that expire may be in no index.
        let frees_indexes = self.eviction.is_some_and(|policy| !policy.only_expiring());
        let fixed = machine.fixed(self.eviction)
            + if frees_indexes { machine.indexes.definition_bytes() } else { machine.indexes.bytes() };
        Some(Usage { fixed, evictable: all - fixed, ..Usage::default() })
    }

    pub(crate) fn may_evict_soon(&self) -> bool {
        self.eviction.is_some() && self.budget.is_some_and(|budget| (1..2 * self.used_then).contains(&budget.bytes))
    }

    /// Whether the keys that cannot be evicted have nearly reached the budget.
    pub(crate) fn is_full(&self, group: &Group) -> bool {
        let budget = self.budget.unwrap_or_default().bytes;
        budget > 0
            && self
                .size(group)
                .and(group.data())
                .is_some_and(|machine| machine.fixed(self.eviction) > budget - budget / NEAR_PARTS)
    }
}
