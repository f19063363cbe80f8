//! What the cluster port needs beside the routing view. Its clients combine the replies of all nodes that they know.

use crema_core::NodeId;
use crema_shard::RoutingView;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const MAX_HOSTS: usize = 16 * 1024;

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
pub(crate) struct NewOwners {
    count: AtomicU64,
    /// The count when each host last loaded the slots here, or got that error. A pool opens its connections much later.
    by_host: Mutex<BTreeMap<IpAddr, u64>>,
}

impl NewOwners {
    pub(crate) fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }

    /// Notes that a client knows the present owners, or gets an error that asks it to load them. `known` is the count of its connection. Returns whether it was behind.
    pub(crate) fn update(&self, host: IpAddr, known: &mut u64, loads_slots: bool) -> bool {
        let (count, mut by_host) = (self.count(), self.by_host.lock().expect("no panic while held"));
        if by_host.len() >= MAX_HOSTS && !by_host.contains_key(&host) {
            by_host.pop_first();
        }
        let of_host = if loads_slots || by_host.contains_key(&host) { by_host.insert(host, count) } else { None };
        std::mem::replace(known, count) != count || of_host.is_some_and(|of_host| of_host != count)
    }

    /// Call this with each view. `owners` are those of the last one.
    pub(crate) fn follow(&self, view: &RoutingView, owners: &mut BTreeSet<NodeId>) {
        let present = BTreeSet::from_iter(view.shards.iter().filter_map(|route| view.announced_owner(route)));
        if !owners.is_empty() && present.difference(owners).any(|node| *node != view.this) {
            self.count.fetch_add(1, Relaxed);
        }
        *owners = present;
    }
}
