//! What the cluster port needs beside the routing view. Its clients combine the replies of all nodes that they know.

use crema_core::NodeId;
use crema_shard::RoutingView;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The keyspace notifications that a subscriber on the cluster port gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "cli", derive(clap::ValueEnum))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ClusterNotifications {
    /// Those of the whole cluster.
    #[default]
    All,
    /// Those of the slots that the node leads, as in Redis Cluster.
    Own,
}

impl fmt::Display for ClusterNotifications {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ClusterNotifications::All => "all",
            ClusterNotifications::Own => "own",
        })
    }
}

/// Counts how often another node without slots has got some. A client that has missed this would leave out its keys.
#[derive(Debug, Default)]
pub(crate) struct NewOwners(AtomicU64);

impl NewOwners {
    pub(crate) fn count(&self) -> u64 {
        self.0.load(Relaxed)
    }

    /// Call this with each view. `owners` are those of the last one.
    pub(crate) fn follow(&self, view: &RoutingView, owners: &mut BTreeSet<NodeId>) {
        let present = BTreeSet::from_iter(view.shards.iter().filter_map(|route| view.announced_owner(route)));
        if !owners.is_empty() && present.difference(owners).any(|node| *node != view.this) {
            self.0.fetch_add(1, Relaxed);
        }
        *owners = present;
    }
}
