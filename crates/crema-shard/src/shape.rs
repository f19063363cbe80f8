//! What changes the shards of a cluster, and why. See `docs/design/shard-count.md`.

use crema_core::version::SPLIT_VERSION;
use crema_core::{NodeId, ShardId, Slot};
use serde::{Deserialize, Serialize};

/// A request of an operator, or of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A shard gives its slots from this one on to a new shard.
    Split(ShardId, Slot),
    /// The first shard absorbs its right neighbour.
    Merge(ShardId, ShardId),
    /// Replaces the goal. [`Goal::Stay`] also cancels the open merge.
    Aim(Goal),
}

/// What a cluster does by itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Goal {
    /// Nothing.
    #[default]
    Stay,
    /// It splits and merges until it has so many shards with equal slots. Then it stays.
    Count(u32),
    /// It follows the automatic rules.
    Rules,
}

/// Whether a cluster that has used so many shard ids should keep the rest for splits. The rules then merge no more.
pub fn has_few_ids(used: usize) -> bool {
    used >= crate::limits::MAX_SHARDS as usize / 2
}

/// Why a shard has split or merged. It displays as the end of a sentence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the texts below explain them")]
pub enum Reason {
    #[default]
    Operator,
    Count,
    Nodes,
    Size,
    Load,
    Idle,
    CrossShard,
    Home,
}

impl Reason {
    /// Whether a merge for this reason is a step towards one shard.
    pub fn merges_down(self) -> bool {
        matches!(self, Reason::CrossShard | Reason::Home)
    }
}

impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Reason::Operator => "an operator asked for it",
            Reason::Count => "an operator set the number of shards",
            Reason::Nodes => "each voter should lead an equal range",
            Reason::Size => "one node held more than its share of the data",
            Reason::Load => "its leader's node was saturated",
            Reason::Idle => "both were small and idle",
            Reason::CrossShard => "many requests used several shards, or waited for other ones",
            Reason::Home => "most requests of both entered at the node that led them",
        })
    }
}

/// Why a change is impossible. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "their texts explain them")]
pub enum Objection {
    #[error("this node has not joined its cluster yet: try again")]
    NotReady,
    #[error("this needs cluster version {SPLIT_VERSION}: upgrade all nodes, and run `crema upgrade finalize`")]
    OldVersion,
    #[error("there is no shard {0}")]
    NoShard(ShardId),
    #[error("shard {0} has only one slot")]
    OneSlot(ShardId),
    #[error("the new shard must begin with one of the slots {0} to {1}")]
    Outside(u16, u16),
    #[error("the slots of shard {1} do not follow those of shard {0}: `crema shards` lists the slots")]
    NoNeighbours(ShardId, ShardId),
    #[error("the number of shards must be between 1 and 16384")]
    Count,
    #[error("a shard's id is used only once, and {0} are left: ask for fewer new shards")]
    NoIds(usize),
    #[error("shard {0} is splitting or merging: try again when it has ended")]
    Busy(ShardId),
    #[error("the cluster is on its way to {0} shards: try again when it has them, or run `crema shards set-count off`")]
    Counting(u32),
    #[error("a merge needs all replicas, but node {0} does not answer: start it, or remove it")]
    Down(NodeId),
    #[error("node {0} lacks the memory for the merged shards: keep more shards, or raise max_memory")]
    Full(NodeId),
}
