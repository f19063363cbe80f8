//! Says why the cluster has its number of shards, and which nodes are unused. See `docs/design/shard-count.md`.

use crema_core::NodeId;
use crema_shard::RoutingView;
use crema_shard::operator::name_nodes;
use crema_shard::shape::{Goal, Reason};

/// In sentences, with commands in backticks. `None` until the node knows its cluster.
pub(crate) fn explain(view: &RoutingView) -> Option<String> {
    let shards = match view.shards.len() {
        0 => return None,
        1 => "1 shard".to_owned(),
        count => format!("{count} shards"),
    };
    let voters = Vec::from_iter(view.nodes.iter().filter(|(_, node)| node.approved).map(|(id, _)| *id));
    let why = match view.shape.goal {
        Goal::Stay => ", because the automatic rules are off. `crema shards set-count auto` turns them on.".to_owned(),
        Goal::Count(count) => format!(", and is on its way to the {count} that an operator has set."),
        Goal::Rules if view.shape.is_merged() => of_merged(view, voters.len()),
        Goal::Rules if view.shape.reason == Reason::Operator && view.shards.len() < voters.len() => {
            ", because an operator has merged some. The rules undo that after 10 minutes.".to_owned()
        }
        Goal::Rules => of_spread(view, voters.len()),
    };
    let holds = |node: &NodeId| view.shards.iter().flat_map(|shard| &shard.replicas).any(|replica| replica.0 == *node);
    let unused = Vec::from_iter(voters.into_iter().filter(|node| !holds(node)));
    let unused = if unused.is_empty() {
        String::new()
    } else {
        format!(" There is no data on {}.", name_nodes(unused.into_iter()))
    };
    Some(format!("The cluster has {shards}{why}{unused}"))
}

fn of_merged(view: &RoutingView, voters: usize) -> String {
    let because = match view.shape.reason {
        Reason::Home => "most requests enter at one node",
        _ => "many commands use several slots, or follow each other in pipelines",
    };
    let is_on_all = view.shards.iter().all(|shard| shard.replicas.len() >= voters);
    let or = if is_on_all { "" } else { ", when the data grows, or after this load has ended" };
    format!(". It has merged its shards, because {because}. They return when a leader would gain from that{or}.")
}

fn of_spread(view: &RoutingView, voters: usize) -> String {
    let origins = || view.shards.iter().filter_map(|shard| view.lineage.origin(shard.id));
    let further = [(Reason::Size, "a full node"), (Reason::Load, "a busy node"), (Reason::Operator, "an operator")];
    let further = further.into_iter().filter_map(|(reason, cause)| {
        let count = origins().filter(|origin| origin.reason == reason).count();
        (count > 0).then(|| format!(" {count} of them came from a split for {cause}."))
    });
    let each = if voters == 1 { "its voter".to_owned() } else { format!("each of its {voters} voters") };
    format!(". The rules give {each} an equal range to lead.{}", String::from_iter(further))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::{ReplicaId, SlotRange};
    use crema_shard::view::{NodeRoute, ShardRoute, Standing};

    #[test]
    fn a_merged_cluster_names_its_reason_and_its_unused_nodes() {
        let replicas = Vec::from_iter((1..=3).map(|node| (NodeId(node), ReplicaId(node), Standing::Voter)));
        let shard = ShardRoute { range: SlotRange::ALL, replicas, ..ShardRoute::default() };
        let mut view = RoutingView::default();
        assert_eq!(explain(&view), None);
        view = view.with_shards(vec![shard]);
        view.nodes.extend((1..=6).map(|id| (NodeId(id), NodeRoute { approved: id < 6, ..NodeRoute::default() })));
        assert!(explain(&view).unwrap().starts_with("The cluster has 1 shard, because the automatic rules are off."));
        (view.shape.goal, view.shape.reason) = (Goal::Rules, Reason::CrossShard);
        let text = explain(&view).unwrap();
        assert!(
            text.contains("in pipelines. They return") && text.ends_with("ended. There is no data on nodes 4, 5."),
            "{text}"
        );
        view.shape.reason = Reason::Operator;
        assert!(explain(&view).unwrap().starts_with("The cluster has 1 shard, because an operator has merged some."));
    }
}
