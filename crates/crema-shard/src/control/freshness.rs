//! Whether this node has the cluster's present table.
//!
//! ```text
//!   start --enough nodes have named their table, and none has a later one--> current
//!   current --the meta group's leader has a later one--> asks for it --without success--> outdated
//! ```

use crate::context::{Context, ControlContext};
use crate::message::Control;
use crema_core::{Epoch, MonoTime, ShardId};
use std::time::Duration;

/// After this time with one other node, a node expects no others.
const WAIT_FOR_TABLES: Duration = Duration::from_secs(2);
/// A replica of the meta group that works brings the table sooner.
const ASK_AFTER: Duration = Duration::from_secs(1);
const OUTDATED_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]

pub(crate) struct TableFreshness {
    /// Since the start.
    has_been_current: bool,
    lag: Option<Lag>,
    is_outdated: bool,
}

/// The leader has a later table, and ours stays at this epoch.
struct Lag {
    epoch: Epoch,
    since: MonoTime,
    next_ask: MonoTime,
}

impl TableFreshness {
    /// See [`crate::RoutingView::is_behind`].
    pub(crate) fn is_behind(&self) -> bool {
        !self.has_been_current || self.is_outdated
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Call this after each poll.
    pub(crate) fn check(&mut self, cx: &mut ControlContext<'_>, now: MonoTime) {
        if !self.has_been_current && Self::has_present_table(cx, now) {
            self.has_been_current = true;
            cx.mark_view_stale();
        }
    }

    /// Whether enough nodes have named their table, and the meta group's leader has no later one. While no other
    /// node is known to lead, all live nodes count.
    fn has_present_table(cx: &Context, now: MonoTime) -> bool {
        let Some(state) = &cx.state else { return false };
        let live = || cx.links.peers().iter().filter(|(_, peer)| peer.live_since.is_some());
        let is_known = |node| node == cx.config.node || live().any(|(id, peer)| *id == node && peer.epoch > Epoch(0));
        let voters = || state.nodes.iter().filter(|(_, record)| record.approved).map(|(node, _)| *node);
        let has_majority = 2 * voters().filter(|node| is_known(*node)).count() > voters().count();
        let leader = cx.leaders.claim(ShardId::META).leader.filter(|node| *node != cx.config.node);
        // Some shards can have a majority although the meta group has none.
        let has_waited = live()
            .any(|(id, peer)| is_known(*id) && peer.live_since.is_some_and(|at| now.since(at) >= WAIT_FOR_TABLES));
        let leader = leader.filter(|node| is_known(*node));
        let mut judges = live().filter(|(node, _)| leader.is_none_or(|leader| leader == **node));
        (has_majority || cx.leads_meta() || leader.is_some() || has_waited)
            && judges.all(|(_, peer)| peer.epoch <= state.epoch)
    }

    /// Call this with each tick. Only the leader counts: the table of another node may not be durable.
    pub(crate) fn tick(&mut self, cx: &mut ControlContext<'_>, now: MonoTime) {
        let (own, leader) = (cx.epoch(), cx.leaders.claim(ShardId::META).leader.filter(|_| cx.state.is_some()));
        let ahead =
            leader.filter(|node| cx.links.is_live(*node) && cx.links.peer(*node).is_some_and(|peer| peer.epoch > own));
        self.lag.take_if(|lag| lag.epoch != own || ahead.is_none());
        let mut is_outdated = false;
        if let Some(leader) = ahead {
            let Lag { since, next_ask, .. } =
                self.lag.get_or_insert(Lag { epoch: own, since: now, next_ask: now.after(ASK_AFTER) });
            is_outdated = now.since(*since) >= OUTDATED_AFTER;
            if now >= *next_ask {
                *next_ask = now.after(ASK_AFTER);
                cx.control(leader, &Control::Ask);
            }
        }
        if std::mem::replace(&mut self.is_outdated, is_outdated) != is_outdated {
            cx.mark_view_stale();
        }
    }
}
