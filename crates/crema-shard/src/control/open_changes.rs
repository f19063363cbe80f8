//! What each open move, split and merge waits for, in words for an operator.

use crate::cluster::table::MetaState;
use crate::context::Context;
use crate::members::Member;
use crate::operator::{name_group, name_nodes};
use crema_core::ShardId;

/// A change of the cluster that has not ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenChange {
    /// It stays the same until the change ends: "The split of shard 3".
    pub name: String,
    /// "an answer of node 2".
    pub waits_for: String,
}

/// `next` is set if a further change must begin, and has its obstacle.
/// Empty unless this node leads the meta group.
pub(super) fn describe(cx: &Context, waits_for_backup: bool, next: Option<Option<String>>) -> Vec<OpenChange> {
    let Some(state) = cx.state.as_deref().filter(|_| cx.leads_meta()) else { return Vec::new() };
    let change = |name: String, groups: &[ShardId], otherwise: &str| {
        let obstacle = groups.iter().find_map(|shard| obstacle_of(cx, state, *shard));
        OpenChange { name, waits_for: obstacle.unwrap_or_else(|| otherwise.to_owned()) }
    };
    let mut all = Vec::new();
    for shard in state.groups().filter(|shard| state.moving(*shard).is_some()) {
        all.push(change(format!("The move of {}", name_group(shard)), &[shard], "a snapshot transfer"));
    }
    let backup = waits_for_backup.then_some("the end of a backup");
    if let Some(parent) = state.shape.split.map(|intent| intent.parent) {
        let otherwise = backup.unwrap_or("its replicas, which must catch up");
        all.push(change(format!("The split of shard {parent}"), &[parent], otherwise));
    }
    if let Some(pair @ [left, right]) = state.shape.merge {
        let moves = pair.iter().any(|shard| state.moving(*shard).is_some());
        let is_apart = cx.leaders.claim(left).leader != cx.leaders.claim(right).leader;
        let otherwise = match () {
            () if moves => "a move to the same nodes",
            () if is_apart => "a leader transfer",
            () => backup.unwrap_or("their replicas, which must catch up, or for their clocks to agree"),
        };
        all.push(change(format!("The merge of shards {left} and {right}"), &pair, otherwise));
    }
    if let Some(obstacle) = next.filter(|_| all.is_empty()) {
        let absent = state.nodes.iter().filter(|(node, r)| r.approved && !cx.links.is_usable(**node, r.incarnation));
        let waits_for = silent(absent.map(|(node, _)| *node)).or(obstacle);
        let name = "The next move, split or merge".to_owned();
        all.push(OpenChange { name, waits_for: waits_for.unwrap_or("a leader in each shard".to_owned()) });
    }
    all
}

fn obstacle_of(cx: &Context, state: &MetaState, shard: ShardId) -> Option<String> {
    let is_absent = |replica: &&Member| !cx.links.is_usable(replica.node, replica.incarnation);
    let absent = silent(state.replicas(shard).iter().filter(is_absent).map(|replica| replica.node));
    absent.or_else(|| cx.is_leaderless(shard).then(|| format!("a leader of {}", name_group(shard))))
}

fn silent(nodes: impl Iterator<Item = crema_core::NodeId>) -> Option<String> {
    let mut nodes = nodes.peekable();
    nodes.peek()?;
    Some(format!("an answer of {}", name_nodes(nodes)))
}
