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

/// A cluster whose backups are so much newer than those of its original has probably replaced it.
const MAX_LEAD_OF_COPY_MS: u64 = 86_400_000;

/// Of each node that has answered. `None` for a node without `restore_backup`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listings(pub(crate) BTreeMap<NodeId, Option<Listing>>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listing {
    /// The clock of the node. All choose by the latest one, so that they agree.
    pub(crate) at_ms: u64,
    /// From [`Catalog::summary`].
    pub(crate) files: Vec<String>,
}

/// The node that takes the next step.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// This voter must list its backups.
    Lists(NodeId),
    /// Another node can read the chosen backup.
    Restores(NodeId),
    /// This node can read it, or there is none. `ignored` is the name from [`Catalog::ignored`]. A chosen backup that is
    /// not trusted is empty, and only there for lack of a better one.
    Own { chosen: Option<Backup>, is_trusted: bool, ignored: Option<String> },
}

impl Listings {
    /// An earlier cluster version cannot collect them, so a node then knows only its own. In a bucket, a voter that is
    /// down has nothing that others cannot read.
    pub(crate) fn turn(&self, names: &Names, view: &RoutingView, is_bucket: bool) -> Turn {
        let voters = view.nodes.iter().filter(|(_, route)| route.approved && (route.live || !is_bucket));
        let voters = match view.cluster_version >= BACKUP_HISTORY_VERSION {
            true => Vec::from_iter(voters.map(|(node, _)| *node)),
            false => vec![view.this],
        };
        let mut lists = BTreeMap::new();
        for voter in voters {
            let Some(listing) = self.0.get(&voter) else { return Turn::Lists(voter) };
            lists.extend(listing.as_ref().map(|listing| (voter, listing)));
        }
        let now_ms = lists.values().map(|listing| listing.at_ms).max().unwrap_or(0);
        let catalog = Catalog::new(names, lists.values().flat_map(|listing| &listing.files).map(String::as_str));
        let best = catalog.to_restore(History::of(view), now_ms);
        let ignored = catalog.ignored(best);
        let lead_of_copy = ignored.filter(|other| catalog.is_of_copy(other)).map_or(0, |other| other.began_ms);
        let chosen = best.filter(|best| lead_of_copy <= best.began_ms + MAX_LEAD_OF_COPY_MS);
        lists.retain(|_, listing| chosen.is_none_or(|backup| listing.files.contains(&backup.name)));
        let is_trusted = catalog.trusted().any(|backup| Some(backup) == chosen);
        match lists.keys().next() {
            Some(other) if !lists.contains_key(&view.this) => Turn::Restores(*other),
            _ => Turn::Own { chosen: chosen.cloned(), is_trusted, ignored: ignored.map(|other| other.name.clone()) },
        }
    }

    /// Reads the lines that `Display` writes.
    pub(super) fn parse(text: &str) -> Option<Listings> {
        let parse = |line: &str| {
            let mut words = line.split(' ');
            let node = NodeId(words.next()?.parse().ok()?);
            Some(match words.next()? {
                NONE => (node, None),
                at_ms => {
                    (node, Some(Listing { at_ms: at_ms.parse().ok()?, files: words.map(str::to_owned).collect() }))
                }
            })
        };
        text.lines().map(parse).collect::<Option<_>>().map(Listings)
    }
}

impl fmt::Display for Listings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(node, listing)| match listing {
            Some(Listing { at_ms, files }) => {
                writeln!(f, "{} {at_ms}{}", node.0, String::from_iter(files.iter().map(|name| format!(" {name}"))))
            }
            None => writeln!(f, "{} {NONE}", node.0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_shard::NodeRoute;

    const OLD: &str = "c-1-19700101-000001.rdb";
    const NEW: &str = "c-2-19700101-020000.rdb";

    /// Nodes 1 to 3 are voters, and node 3 is down.
    fn turn_in(is_bucket: bool, this: u64, cluster_version: u32, text: &str) -> Turn {
        let route = |node| NodeRoute { approved: node < 4, live: node != 3, ..NodeRoute::default() };
        let nodes = (1..=4).map(|node| (NodeId(node), route(node))).collect();
        let view = RoutingView { this: NodeId(this), nodes, cluster_version, ..Default::default() };
        Listings::parse(text).unwrap().turn(&Names::new("c"), &view, is_bucket)
    }

    fn turn(this: u64, text: &str) -> Turn {
        turn_in(false, this, 17, text)
    }

    fn own(chosen: &str) -> Turn {
        Turn::Own { chosen: Names::new("c").parse_backup(chosen), is_trusted: !chosen.is_empty(), ignored: None }
    }

    #[test]
    fn the_voter_with_the_newest_backup_restores_it_when_all_have_answered_although_a_clock_is_slow() {
        assert_eq!(turn(1, &format!("1 0 {OLD}\n2 0")), Turn::Lists(NodeId(3)));
        assert_eq!(turn_in(true, 1, 17, &format!("1 0 {OLD}\n2 0")), own(OLD));
        let all = format!("1 0 {OLD}\n2 7200000 {NEW}\n3 -");
        assert_eq!(
            [1, 2, 3].map(|this| turn(this, &all)),
            [Turn::Restores(NodeId(2)), own(NEW), Turn::Restores(NodeId(2))]
        );
        assert_eq!(turn(1, &format!("1 0 {OLD}\n2 0\n3 0\n4 7200000 {NEW}")), own(OLD));
        assert_eq!(turn_in(false, 1, 16, &format!("1 0 {OLD}")), own(OLD));
    }

    #[test]
    fn a_node_without_the_setting_decides_only_if_no_voter_has_it() {
        assert_eq!([1, 2].map(|this| turn(this, "1 -\n2 0\n3 -")), [Turn::Restores(NodeId(2)), own("")]);
        assert_eq!(turn(1, "1 -\n2 -\n3 -"), own(""));
    }

    #[test]
    fn a_copy_that_is_a_day_ahead_needs_an_operator_and_a_lone_empty_backup_is_not_trusted() {
        let with_copy_of = |day: u32| {
            let copy = format!("c-1-1970010{day}-000000.000-0000000000000001.rdb c-0000000000000001-is-a-copy.txt");
            turn(1, &format!("1 0 {OLD} {copy}\n2 -\n3 -"))
        };
        assert!(matches!(with_copy_of(2), Turn::Own { chosen: Some(_), ignored: Some(_), .. }));
        assert!(matches!(with_copy_of(3), Turn::Own { chosen: None, ignored: Some(_), .. }));
        let empty = turn(1, "1 0 c-1-19700101-000000.000-0000000000000001-empty.rdb\n2 -\n3 -");
        assert!(matches!(empty, Turn::Own { chosen: Some(_), is_trusted: false, .. }));
    }
}
