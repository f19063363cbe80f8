//! How a node learns the leaders of groups, and points its gateway at them.

use super::Host;
use crate::effect::LedShard;
use crate::input::LeaderHint;
use crate::members::Member;
use crate::message::{ASKED_AT_ONCE, Control};
use crate::replica::Replica;
use crate::router::Target;
use crema_core::{Epoch, Incarnation, NodeId, Now, ShardId, Term};
use std::collections::BTreeMap;

impl Host {
    pub(super) fn route_changed(&mut self, shard: ShardId, now: Now) {
        self.view_stale = true;
        self.clear_down(shard);
        if !shard.is_meta() {
            let target = self.target(shard);
            if target.is_none() {
                // A sleeping replica would never learn the leader.
                self.replicas.wake(shard, &mut self.out);
            }
            self.gateway.set_target(shard, target, now.mono);
            self.route_to_heirs(now);
        }
    }

    /// For the open writes of absorbed shards. Their old leaders have refused them, so they need not wait any longer.
    pub(super) fn route_to_heirs(&mut self, now: Now) {
        for shard in self.gateway.ended() {
            self.gateway.set_target(shard, None, now.mono);
            self.gateway.set_target(shard, self.target(shard), now.mono);
        }
    }

    pub(super) fn retarget_all(&mut self, now: Now) {
        let Some(state) = self.state.clone() else { return };
        state.live().for_each(|(shard, _)| self.route_changed(shard, now));
    }

    /// Where to send a shard's requests. Without a known leader or a replica here, any replica: it names the leader.
    pub(super) fn target(&self, shard: ShardId) -> Option<Target> {
        let shard = self.state.as_ref().map_or(shard, |state| state.heir_of(shard));
        let claim = self.router.claim(shard);
        if let Some(node) = claim.leader {
            return Some(Target { node, term: claim.term });
        }
        if self.replicas.get(shard).is_some_and(|r| !r.cannot_serve()) {
            return None;
        }
        let replicas = self.state.as_ref()?.replicas(shard);
        let there = |r: &&Member| r.node != self.config.node && self.is_usable(r.node, r.incarnation);
        let node = replicas.iter().find(there)?.node;
        Some(Target { node, term: claim.term })
    }

    /// Asks the holders of groups without a known leader. Requests are not enough: a correct guess is not refused, and
    /// a group may have no requests. Gossip is optional.
    pub(super) fn ask_for_leaders(&mut self) {
        let (Some(state), true) = (self.state.clone(), self.view.not_ready.is_some()) else { return };
        let groups: Vec<ShardId> = state.groups().collect();
        let mut unknown: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
        let mut asked = 0;
        let from = self.next_asked % groups.len();
        for i in (from..groups.len()).chain(0..from) {
            let group = groups[i];
            if self.router.claim(group).leader.is_some() {
                continue;
            }
            if asked == ASKED_AT_ONCE {
                self.next_asked = i;
                break;
            }
            asked += 1;
            for replica in state.replicas(group).iter().chain(state.leaving(group)) {
                if replica.node != self.config.node && self.is_usable(replica.node, replica.incarnation) {
                    unknown.entry(replica.node).or_default().push(group);
                }
            }
        }
        for (node, groups) in unknown {
            self.control(node, &Control::AskLeaders { groups });
        }
    }

    pub(super) fn report_leaderships(&mut self, to: NodeId, groups: &[ShardId]) {
        let leads = |group: &ShardId| {
            let leadership = self.replicas.get(*group)?.leadership();
            leadership.leads.then_some((*group, leadership.term))
        };
        let groups: Vec<(ShardId, Term)> = groups.iter().filter_map(leads).collect();
        if !groups.is_empty() {
            self.control(to, &Control::Leads { groups });
        }
    }

    pub(super) fn take_leaders(
        &mut self,
        from: NodeId,
        incarnation: Incarnation,
        groups: Vec<(ShardId, Term)>,
        now: Now,
    ) {
        if !self.is_usable(from, incarnation) {
            return;
        }
        for (group, term) in groups {
            if self.learn(group, Some(from), term) {
                self.route_changed(group, now);
            }
        }
    }

    pub(super) fn leadership_changed(&mut self, shard: ShardId, now: Now) {
        self.view_stale = true;
        // The group may never reach a retired replica's term, and leaders of lower terms would be ignored.
        let Some(replica) = self.replicas.get(shard).filter(|r| !r.is_retired()) else { return };
        let l = replica.leadership();
        let before = self.router.claim(shard);
        let leader = l.leader.filter(|n| self.is_live(*n));
        if l.leads {
            self.router.learn(shard, Some(self.config.node), l.term);
            let epoch =
                self.state.as_ref().map_or(Epoch(0), |s| s.shards.get(shard.0 as usize).map_or(s.epoch, |p| p.epoch));
            // The table may not have the child of a split yet.
            let is_known = shard.is_meta() || self.state.as_ref().is_none_or(|state| state.shard(shard).is_some());
            self.out.led.extend(is_known.then_some(LedShard { shard, term: l.term, epoch }));
        } else {
            self.router.learn(shard, leader, l.term);
            self.router.disown(shard, self.config.node, l.term);
        }
        if self.router.claim(shard) != before {
            self.route_changed(shard, now);
        }
    }

    /// `from` does not lead. It may know the leader.
    pub(super) fn refused(&mut self, shard: ShardId, from: NodeId, leader: Option<NodeId>, term: Term, now: Now) {
        let before = self.router.claim(shard);
        // The group may never reach a retired replica's term.
        let speaks = |r: &&Replica| !r.has_no_state() && !r.cannot_serve();
        let own = self.replicas.get(shard).filter(speaks).map(Replica::leadership);
        if before.leader == Some(from) && term >= before.term {
            self.reject_hint(shard);
        }
        self.router.disown(shard, from, term);
        if let Some(l) = leader.filter(|l| *l != from) {
            self.learn(shard, Some(l), term);
        }
        if let Some(l) = own {
            let known = if l.leads { Some(self.config.node) } else { l.leader.filter(|n| self.is_live(*n)) };
            self.router.learn(shard, known, l.term);
        }
        if self.router.claim(shard) != before {
            self.route_changed(shard, now);
        }
    }

    /// Takes a confirmed leader if it is live. Our own replica reports what this node leads.
    fn learn(&mut self, shard: ShardId, leader: Option<NodeId>, term: Term) -> bool {
        match leader {
            Some(l) if l == self.config.node || !self.is_live(l) => false,
            leader => self.router.learn(shard, leader, term),
        }
    }

    pub(super) fn leader_hint(&mut self, now: Now, hint: LeaderHint) {
        if hint.leader != self.config.node
            && self.is_live(hint.leader)
            && self.router.hear(hint.shard, hint.leader, hint.term)
        {
            self.route_changed(hint.shard, now);
        }
    }

    /// Gossip reports that a node is gone. Ignored while its heartbeats arrive.
    pub(super) fn node_gone(&mut self, now: Now, node: NodeId) {
        if !self.is_live(node) {
            for shard in self.router.node_gone(node) {
                self.route_changed(shard, now);
            }
        }
    }
}
