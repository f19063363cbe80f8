//! Requests of operators and their results.

use crema_core::{NodeId, ShardId, WallTime};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Allows or forbids nodes to hold replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterRequest {
    /// The request's id.
    pub id: u64,
    /// The nodes: all change, or none.
    pub nodes: Vec<NodeId>,
    /// Whether they may hold replicas.
    pub approved: bool,
}

/// Why a change of voters failed. Nothing has changed, except perhaps after `Unknown`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VoterError {
    /// The change is impossible, for this reason.
    #[error("{0}")]
    Refused(String),
    /// The change is impossible or harmful now: what must change first.
    #[error("{0}")]
    NotNow(String),
    /// The node has never joined this cluster.
    #[error("node {0} has never joined this cluster: check the number, or start the node first")]
    NotJoined(NodeId),
    /// The meta group had no leader in time.
    #[error("nothing was changed, because the meta group has no leader: try again later")]
    NoLeader,
    /// This node has stopped.
    #[error("nothing was changed, because this node has stopped: ask another node")]
    Stopped,
    /// The change may still happen. Check the voters before you try again.
    #[error("outcome unknown: the change may still be made. Check the list of voters before you try again")]
    Unknown,
}

/// The result of a [`VoterRequest`]. After success, replicas start to move.
pub type VoterResult = Result<(), VoterError>;

/// Recovers groups that lost their majority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverRequest {
    /// The request's id.
    pub id: u64,
    /// Whether to recover, not only report.
    pub accept_data_loss: bool,
    /// Nodes whose present incarnations never return.
    pub stopped: Vec<NodeId>,
}

/// A group that lost its majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostGroup {
    /// The group.
    pub shard: ShardId,
    /// Why it is lost.
    pub reason: String,
    /// The node that re-creates it, if any can.
    pub recreated_by: Option<NodeId>,
    /// Whether that node has the group's data.
    pub keeps_data: bool,
}

/// What a recovery does, or did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The groups to re-create.
    pub lost: Vec<LostGroup>,
    /// Groups that missing nodes may bring back, with the reason.
    pub waiting: Vec<(ShardId, String)>,
    /// Those nodes.
    pub missing: BTreeSet<NodeId>,
    /// The new table's generation, if the meta group is lost.
    pub generation: Option<u32>,
    /// Whether all data is lost.
    pub all_data_lost: bool,
    /// Whether it was executed.
    pub done: bool,
    /// Re-created groups that have no leader yet.
    pub unfinished: Vec<ShardId>,
}

/// The result, or why it failed.
pub type RecoverResult = Result<Recovered, String>;

/// The last recovery of the meta group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// Wall time.
    pub at: WallTime,
    /// Whether all data is lost.
    pub all_data_lost: bool,
    /// A random number. It reveals two recoveries to the same generation, which must never happen.
    pub mark: u64,
}

/// `node 2`, `nodes 2, 3`.
pub fn name_nodes(nodes: impl Iterator<Item = NodeId>) -> String {
    let names: Vec<String> = nodes.collect::<BTreeSet<_>>().iter().map(NodeId::to_string).collect();
    format!("node{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))
}

/// "shard 3", or "the meta group".
pub fn name_group(shard: crema_core::ShardId) -> String {
    if shard.is_meta() { "the meta group".to_owned() } else { format!("shard {shard}") }
}
