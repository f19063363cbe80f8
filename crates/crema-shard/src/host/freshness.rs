//! Whether this node has the cluster's present table.
//!
//! ```text
//!   start --enough nodes have named their table, and none has a later one--> current
//!   current --the meta group's leader has a later one--> asks for it --without success--> outdated
//! ```

use super::Host;
use crate::message::Control;
use crema_core::{Epoch, MonoTime, ShardId};
use std::time::Duration;

/// After this time with one other node, a node expects no others.
const WAIT_FOR_TABLES: Duration = Duration::from_secs(2);
/// A replica of the meta group that works brings the table sooner.
const ASK_AFTER: Duration = Duration::from_secs(1);
const OUTDATED_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct TableFreshness {
    /// Since the start.
    has_been_current: bool,
    lag: Option<Lag>,
    pub(super) is_outdated: bool,
}

/// The leader has a later table, and ours stays at this epoch.
struct Lag {
    epoch: Epoch,
    since: MonoTime,
    next_ask: MonoTime,
}

impl TableFreshness {
    /// See [`crate::RoutingView::is_behind`].
    pub(super) fn is_behind(&self) -> bool {
        !self.has_been_current || self.is_outdated
    }
}

impl Host {
    /// Call this after each poll.
    pub(super) fn check_table(&mut self, now: MonoTime) {
        if !self.freshness.has_been_current && self.has_present_table(now) {
            (self.freshness.has_been_current, self.view_stale) = (true, true);
        }
    }

    /// Whether enough nodes have named their table, and the meta group's leader has no later one. While no other
    /// node is known to lead, all live nodes count.
    fn has_present_table(&self, now: MonoTime) -> bool {
        let Some(state) = &self.state else { return false };
        let live = || self.peers.iter().filter(|(_, peer)| peer.live_since.is_some());
        let is_known = |node| node == self.config.node || live().any(|(id, peer)| *id == node && peer.epoch > Epoch(0));
        let voters = || state.nodes.iter().filter(|(_, record)| record.approved).map(|(node, _)| *node);
        let has_majority = 2 * voters().filter(|node| is_known(*node)).count() > voters().count();
        let leader = self.router.claim(ShardId::META).leader.filter(|node| *node != self.config.node);
        // Some shards can have a majority although the meta group has none.
        let has_waited = live()
            .any(|(id, peer)| is_known(*id) && peer.live_since.is_some_and(|at| now.since(at) >= WAIT_FOR_TABLES));
        let leader = leader.filter(|node| is_known(*node));
        let mut judges = live().filter(|(node, _)| leader.is_none_or(|leader| leader == **node));
        (has_majority || self.leads_meta() || leader.is_some() || has_waited)
            && judges.all(|(_, peer)| peer.epoch <= state.epoch)
    }

    /// Call this with each tick. Only the leader counts: the table of another node may not be durable.
    pub(super) fn watch_table(&mut self, now: MonoTime) {
        let (own, leader) = (self.epoch(), self.router.claim(ShardId::META).leader.filter(|_| self.state.is_some()));
        let ahead =
            leader.filter(|node| self.is_live(*node) && self.peers.get(node).is_some_and(|peer| peer.epoch > own));
        self.freshness.lag.take_if(|lag| lag.epoch != own || ahead.is_none());
        let mut is_outdated = false;
        if let Some(leader) = ahead {
            let Lag { since, next_ask, .. } =
                self.freshness.lag.get_or_insert(Lag { epoch: own, since: now, next_ask: now.after(ASK_AFTER) });
            is_outdated = now.since(*since) >= OUTDATED_AFTER;
            if now >= *next_ask {
                *next_ask = now.after(ASK_AFTER);
                self.control(leader, &Control::Ask);
            }
        }
        self.view_stale |= std::mem::replace(&mut self.freshness.is_outdated, is_outdated) != is_outdated;
    }
}
