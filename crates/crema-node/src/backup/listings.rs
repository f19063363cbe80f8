//! What the voters have found in their directories, which can differ. The cluster's table collects it before a restore.

use super::catalog::Catalog;
use super::names::{Backup, History, Names};
use crema_core::NodeId;
use crema_core::version::BACKUP_HISTORY_VERSION;
use crema_shard::RoutingView;
use std::collections::BTreeMap;
use std::fmt;

/// In place of the names of a node without `restore_backup`.
const NONE: &str = "-";

/// The [`Catalog::summary`] of each node that has answered. `None` for a node without `restore_backup`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listings(pub(crate) BTreeMap<NodeId, Option<Vec<String>>>);

/// The node that takes the next step.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// This voter must list its backups.
    Lists(NodeId),
    /// Another node can read the chosen backup.
    Restores(NodeId),
    /// This node can read it, or there is none. `ignored` is the name from [`Catalog::ignored`].
    Own { chosen: Option<Backup>, ignored: Option<String> },
}

impl Listings {
    /// An earlier cluster version cannot collect them, so a node then knows only its own.
    pub(crate) fn turn(&self, names: &Names, view: &RoutingView, now_ms: u64) -> Turn {
        let voters = match view.cluster_version >= BACKUP_HISTORY_VERSION {
            true => Vec::from_iter(view.nodes.iter().filter(|(_, route)| route.approved).map(|(node, _)| *node)),
            false => vec![view.this],
        };
        let mut lists = BTreeMap::new();
        for voter in voters {
            let Some(listing) = self.0.get(&voter) else { return Turn::Lists(voter) };
            lists.extend(listing.as_ref().map(|files| (voter, files)));
        }
        let catalog = Catalog::new(names, lists.values().copied().flatten().map(String::as_str));
        let chosen = catalog.to_restore(History::of(view), now_ms);
        lists.retain(|_, files| chosen.is_none_or(|backup| files.contains(&backup.name)));
        match lists.keys().next() {
            Some(other) if !lists.contains_key(&view.this) => Turn::Restores(*other),
            _ => {
                Turn::Own { chosen: chosen.cloned(), ignored: catalog.ignored(chosen).map(|other| other.name.clone()) }
            }
        }
    }

    /// Reads the lines that `Display` writes.
    pub(super) fn parse(text: &str) -> Option<Listings> {
        let parse = |line: &str| {
            let mut words = line.split(' ');
            let (node, files) = (NodeId(words.next()?.parse().ok()?), Vec::from_iter(words.map(str::to_owned)));
            Some((node, (files != [NONE]).then_some(files)))
        };
        text.lines().map(parse).collect::<Option<_>>().map(Listings)
    }
}

impl fmt::Display for Listings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(node, files)| match files {
            Some(files) => writeln!(f, "{}{}", node.0, String::from_iter(files.iter().map(|name| format!(" {name}")))),
            None => writeln!(f, "{} {NONE}", node.0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_shard::NodeRoute;

    const OLD: &str = "c-1-19700101-000001.rdb";
    const NEW: &str = "c-2-19700101-000002.rdb";

    /// Nodes 1 to 3 are voters.
    fn turn(this: u64, cluster_version: u32, text: &str) -> Turn {
        let nodes = (1..=4).map(|node| (NodeId(node), NodeRoute { approved: node < 4, ..NodeRoute::default() }));
        let view = RoutingView { this: NodeId(this), nodes: nodes.collect(), cluster_version, ..Default::default() };
        Listings::parse(text).unwrap().turn(&Names::new("c"), &view, 0)
    }

    fn own(chosen: &str) -> Turn {
        Turn::Own { chosen: Names::new("c").parse_backup(chosen), ignored: None }
    }

    #[test]
    fn the_voter_with_the_newest_backup_restores_it_when_all_have_answered() {
        assert_eq!(turn(1, 17, &format!("1 {OLD}\n3")), Turn::Lists(NodeId(2)));
        let all = format!("1 {OLD}\n2 {NEW}\n3 -");
        assert_eq!(
            [1, 2, 3].map(|this| turn(this, 17, &all)),
            [Turn::Restores(NodeId(2)), own(NEW), Turn::Restores(NodeId(2))]
        );
        assert_eq!(turn(1, 17, &format!("1 {OLD}\n2\n3\n4 {NEW}")), own(OLD));
        assert_eq!(turn(1, 16, &format!("1 {OLD}")), own(OLD));
    }

    #[test]
    fn a_node_without_the_setting_decides_only_if_no_voter_has_it() {
        assert_eq!([1, 2].map(|this| turn(this, 17, "1 -\n2\n3 -")), [Turn::Restores(NodeId(2)), own("")]);
        assert_eq!(turn(1, 17, "1 -\n2 -\n3 -"), own(""));
    }
}
