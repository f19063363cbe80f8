//! Lets a remote handle send each call to the leader of its key. See `docs/design/rust-api.md`.
//!
//! Any node executes any call, so all of this only saves work. No call waits for it: tasks of their own learn the
//! leaders, and open the connections to them.

use super::connection::Connection;
use super::dial::in_time;
use super::nodes::Nodes;
use super::request::encoded;
use crate::resp::shared::leader_map::{LEADERS, LeaderMap};
use crema_core::Slot;
use crema_core::resp::read::{self, Item};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// While there are calls, the handle asks for the leaders so often.
const REFRESH: Duration = Duration::from_secs(1);
/// The same if the node is of an earlier release.
const REFRESH_WITHOUT_MAP: Duration = Duration::from_secs(60);
/// In an older map, an address can belong to another server.
const MAX_MAP_AGE: Duration = Duration::from_secs(5);
/// After n attempts that have missed a leader, the next one waits n² times as long.
const MISS_DELAY: Duration = Duration::from_millis(2);
const MAX_MISS_DELAY: Duration = Duration::from_secs(10);
/// A task that its runtime has dropped must not block the next one for ever.
const TASK_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Leaders(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    map: LeaderMap,
    refreshed: Option<Instant>,
    next_refresh: Option<Instant>,
    /// By node.
    attempts: BTreeMap<u64, Attempts>,
}

#[derive(Debug)]
struct Attempts {
    misses: u32,
    next: Instant,
}

/// Where a call should go.
pub(super) struct Route {
    pub(super) leader: Option<u64>,
    /// The caller must call [`Leaders::refresh`].
    pub(super) is_old: bool,
}

impl Leaders {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn route(&self, slot: Slot) -> Route {
        let (mut state, now) = (self.state(), Instant::now());
        let is_old = state.next_refresh.is_none_or(|at| at <= now);
        if is_old {
            state.next_refresh = Some(now + REFRESH);
        }
        Route { leader: state.map.leader_of(slot), is_old }
    }

    /// Asks the node of this connection.
    pub(super) async fn refresh(&self, nodes: &Nodes, connection: &mut Connection) -> io::Result<()> {
        let map = ask_for_map(connection).await?;
        let mut state = self.state();
        state.next_refresh = Some(Instant::now() + if map.is_some() { REFRESH } else { REFRESH_WITHOUT_MAP });
        let mut map = map.unwrap_or_default();
        // Behind NAT, a tunnel or a load balancer, the addresses can lead to other servers, which must not get our password.
        if connection.ends.is_none() || connection.ends != map.ends {
            map.addrs.clear();
        }
        nodes.forget_all_but(&map.addrs);
        state.attempts.retain(|node, _| map.leaders.iter().any(|(_, leader)| *leader == Some(*node)));
        (state.map, state.refreshed) = (map, Some(Instant::now()));
        Ok(())
    }

    /// Whether the caller must call [`Leaders::connect`] for this node now.
    pub(super) fn may_connect(&self, node: u64) -> bool {
        let (mut state, now) = (self.state(), Instant::now());
        let has_new_map = state.refreshed.is_some_and(|at| now - at < MAX_MAP_AGE);
        let attempts = state.attempts.entry(node).or_insert(Attempts { misses: 0, next: now });
        let is_due = has_new_map && attempts.next <= now;
        if is_due {
            attempts.next = now + TASK_TIME;
        }
        is_due
    }

    /// A further connection to this leader. Behind a load balancer, it can reach another node.
    pub(super) async fn connect(&self, nodes: &Nodes, node: u64) -> Option<Connection> {
        let connection = self.dial(nodes, node).await;
        let has_reached = connection.as_ref().is_some_and(|connection| connection.peer.node == node);
        if let Some(attempts) = self.state().attempts.get_mut(&node) {
            attempts.misses = if has_reached { 0 } else { attempts.misses.saturating_add(1) };
            let delay = MISS_DELAY.saturating_mul(attempts.misses.saturating_pow(2));
            attempts.next = Instant::now() + delay.min(MAX_MISS_DELAY);
        }
        connection
    }

    async fn dial(&self, nodes: &Nodes, node: u64) -> Option<Connection> {
        let (cluster, announced) = {
            let state = self.state();
            let addr = state.map.addrs.iter().find(|(of, _)| *of == node);
            (state.map.cluster, addr.map(|(_, addr)| addr.clone()))
        };
        let address = nodes.address_for(node, announced)?;
        let opened = async {
            let mut connection = nodes.open(address, Instant::now() + TASK_TIME).await.ok()?;
            // Another cluster can have got an address that ours has announced.
            let is_ours = nodes.is_given(address) || ask_for_map(&mut connection).await.ok()??.cluster == cluster;
            is_ours.then_some(connection)
        };
        opened.await.or_else(|| {
            nodes.failed(address);
            None
        })
    }
}

/// `None` from a node of an earlier release.
async fn ask_for_map(connection: &mut Connection) -> io::Result<Option<LeaderMap>> {
    let asked = async {
        connection.send(&encoded(&["hello", "2", LEADERS])).await?;
        connection.reply().await
    };
    let reply = in_time(asked).await?;
    if super::request::is_closing(&reply) {
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    match read::items(&reply).skip_while(|item| *item != Item::Bulk(LEADERS.as_bytes())).nth(1) {
        Some(Item::Bulk(bytes)) => Ok(LeaderMap::decode(bytes)),
        _ => Ok(None),
    }
}
