//! What the cluster port needs beside the routing view. Its clients combine the replies of all nodes that they know.

use crema_core::{MonoTime, NodeId};
use crema_shard::RoutingView;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

const MAX_HOSTS: usize = 16 * 1024;
/// For each host: the most sets of owners, and the most programs with each.
const MAX_SETS: usize = 16;
const MAX_PROGRAMS: u32 = 64;
/// A refused program repeats its command within this time.
const RETRY_WITHIN: Duration = Duration::from_secs(10);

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

/// Finds the clients that may not know a node with slots, and so would leave out its keys. See `docs/design/connections.md`.
#[derive(Debug, Default)]
pub(crate) struct NewOwners(Mutex<Owners>);

#[derive(Debug, Default)]
struct Owners {
    present: BTreeSet<NodeId>,
    /// How often another node without slots has got some.
    count: u64,
    /// A pool opens its connections long after it has loaded the slots, so only the address connects them.
    hosts: BTreeMap<IpAddr, Host>,
}

#[derive(Debug, Default)]
struct Host {
    /// How often it has loaded the slots here, by their owners. Each load can be that of another program.
    loads: BTreeMap<BTreeSet<NodeId>, u32>,
    /// Until then, the next connection counts as that of a refused program.
    retries_until: Option<MonoTime>,
}

/// What [`NewOwners`] knows of one connection.
#[derive(Debug)]
pub(crate) struct KnownOwners {
    /// [`Owners::count`] when it connected, loaded the slots, or was checked.
    count: u64,
    state: Check,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    Unchecked,
    Refused,
    Passed,
}

impl Host {
    /// Removes a load that lacks one of these owners. Returns whether there was one.
    fn take_outdated(&mut self, present: &BTreeSet<NodeId>) -> bool {
        let outdated = self.loads.iter_mut().find(|(owners, loads)| **loads > 0 && !owners.is_superset(present));
        outdated.map(|(_, loads)| *loads -= 1).is_some()
    }
}

impl NewOwners {
    fn lock(&self) -> MutexGuard<'_, Owners> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// For a new connection.
    pub(crate) fn connect(&self) -> KnownOwners {
        KnownOwners { count: self.lock().count, state: Check::Unchecked }
    }

    /// Call this when a connection loads the slots.
    pub(crate) fn load(&self, address: IpAddr, known: &mut KnownOwners) {
        let Owners { present, count, hosts } = &mut *self.lock();
        if hosts.len() >= MAX_HOSTS && !hosts.contains_key(&address) {
            hosts.pop_first();
        }
        let loads = &mut hosts.entry(address).or_default().loads;
        if loads.len() >= MAX_SETS && !loads.contains_key(present) {
            loads.pop_first();
        }
        loads.entry(present.clone()).and_modify(|loads| *loads = MAX_PROGRAMS.min(*loads + 1)).or_insert(1);
        known.count = *count;
        if known.state == Check::Unchecked {
            known.state = Check::Passed;
        }
    }

    /// Whether a command on all keys must fail, so that its client loads the slots again.
    pub(crate) fn refuses(&self, address: IpAddr, known: &mut KnownOwners, now: MonoTime) -> bool {
        let Owners { present, count, hosts } = &mut *self.lock();
        let (is_old, mut host) = (std::mem::replace(&mut known.count, *count) != *count, hosts.get_mut(&address));
        let is_suspect = |host: &mut Host| {
            let is_retry = host.retries_until.take().is_some_and(|until| now < until);
            known.state == Check::Unchecked && !is_retry && host.take_outdated(present)
        };
        let refuses = is_old || known.state != Check::Passed && host.as_deref_mut().is_some_and(is_suspect);
        known.state = if refuses { Check::Refused } else { Check::Passed };
        host.filter(|_| refuses).into_iter().for_each(|host| host.retries_until = Some(now.after(RETRY_WITHIN)));
        refuses
    }

    /// Call this with each view.
    pub(crate) fn follow(&self, view: &RoutingView) {
        self.set(view.this, view.shards.iter().filter_map(|route| view.announced_owner(route)).collect());
    }

    fn set(&self, this: NodeId, present: BTreeSet<NodeId>) {
        let owners = &mut *self.lock();
        if !owners.present.is_empty() && present.difference(&owners.present).any(|node| *node != this) {
            owners.count += 1;
        }
        owners.present = present;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    /// So many programs load the slots while node 3 has none, and one before that.
    fn after_restart(programs: usize) -> NewOwners {
        let owners = NewOwners::default();
        for (nodes, loads) in [(3, 1), (2, programs), (3, 0)] {
            owners.set(NodeId(1), (1..=nodes).map(NodeId).collect());
            (0..loads).for_each(|_| owners.load(HOST, &mut owners.connect()));
        }
        owners
    }

    #[test]
    fn each_outdated_program_of_a_host_is_refused_once_whichever_connection_repeats_its_command() {
        let owners = after_restart(3);
        for keeps_connection in [false, true, false] {
            let mut conn = owners.connect();
            assert!(owners.refuses(HOST, &mut conn, MonoTime(1)));
            owners.load(HOST, &mut owners.connect());
            let mut conn = if keeps_connection { conn } else { owners.connect() };
            assert!(!owners.refuses(HOST, &mut conn, MonoTime(1)) && !owners.refuses(HOST, &mut conn, MonoTime(1)));
        }
        assert!(!owners.refuses(HOST, &mut owners.connect(), MonoTime(1)));
    }

    #[test]
    fn a_host_that_has_always_known_all_owners_is_not_refused() {
        let owners = after_restart(0);
        assert!(!owners.refuses(HOST, &mut owners.connect(), MonoTime(1)));
    }

    #[test]
    fn a_program_that_gives_up_lets_no_later_one_pass() {
        let owners = after_restart(2);
        for now in [MonoTime(1), MonoTime(1).after(RETRY_WITHIN)] {
            assert!(owners.refuses(HOST, &mut owners.connect(), now));
        }
    }
}
