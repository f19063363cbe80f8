//! How a node learns the leaders of groups. A method that returns `true` has changed the route of its shard.

use super::Context;
use crate::effect::LedShard;
use crate::input::LeaderHint;
use crate::members::Member;
use crate::replica::Replica;
use crate::router::Target;
use crate::view::Down;
use crema_core::{Epoch, NodeId, ShardId, Term};
use std::collections::BTreeMap;

impl Context {
    /// Where to send a shard's requests. Without a known leader or a replica here, any replica: it names the leader.
    pub(crate) fn target(&self, shard: ShardId) -> Option<Target> {
        let shard = self.state.as_ref().map_or(shard, |state| state.merge_target_of(shard));
        let claim = self.router.claim(shard);
        if let Some(node) = claim.leader {
            return Some(Target { node, term: claim.term });
        }
        if self.replicas.get(shard).is_some_and(|r| !r.cannot_serve()) {
            return None;
        }
        let replicas = self.state.as_ref()?.replicas(shard);
        let there = |r: &&Member| r.node != self.config.node && self.links.is_usable(r.node, r.incarnation);
        let node = replicas.iter().find(there)?.node;
        Some(Target { node, term: claim.term })
    }

    pub(crate) fn is_leaderless(&self, shard: ShardId) -> bool {
        let claim = self.router.claim(shard);
        claim.leader.is_none() || self.rejected_hints.get(&shard).is_some_and(|at| *at >= claim.term)
    }

    pub(crate) fn learn_own_role(&mut self, shard: ShardId) -> bool {
        self.view_stale = true;
        // The group may never reach a retired replica's term, and leaders of lower terms would be ignored.
        let Some(replica) = self.replicas.get(shard).filter(|r| !r.is_retired()) else { return false };
        let l = replica.leadership();
        let before = self.router.claim(shard);
        let leader = l.leader.filter(|n| self.links.is_live(*n));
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
        self.router.claim(shard) != before
    }

    /// `from` does not lead. It may know the leader.
    pub(crate) fn learn_refusal(&mut self, shard: ShardId, from: NodeId, leader: Option<NodeId>, term: Term) -> bool {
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
            let known = if l.leads { Some(self.config.node) } else { l.leader.filter(|n| self.links.is_live(*n)) };
            self.router.learn(shard, known, l.term);
        }
        self.router.claim(shard) != before
    }

    /// Takes a confirmed leader if it is live. Our own replica reports what this node leads.
    pub(crate) fn learn(&mut self, shard: ShardId, leader: Option<NodeId>, term: Term) -> bool {
        match leader {
            Some(l) if l == self.config.node || !self.links.is_live(l) => false,
            leader => self.router.learn(shard, leader, term),
        }
    }

    pub(crate) fn learn_hint(&mut self, LeaderHint { shard, leader, term }: LeaderHint) -> bool {
        leader != self.config.node && self.links.is_live(leader) && self.router.hear(shard, leader, term)
    }

    /// A node answers again: routes groups there if our replica follows it.
    pub(crate) fn learn_return(&mut self, node: NodeId) {
        let incarnation = self.links.peer(node).map(|peer| peer.process.incarnation);
        // A new incarnation leads nothing that the earlier one led.
        let is_member = |r: &&Replica| r.members().all().any(|v| v.node == node && Some(v.incarnation) == incarnation);
        for replica in self.replicas.iter().filter(|r| r.leadership().leader == Some(node)).filter(is_member) {
            self.router.learn(replica.shard(), Some(node), replica.leadership().term);
        }
    }

    /// A reliable source reports that the hinted leader does not lead.
    pub(crate) fn reject_hint(&mut self, shard: ShardId) {
        let term = self.router.claim(shard).term;
        self.rejected_hints.insert(shard, term);
    }

    /// A census has found the leader.
    pub(crate) fn accept_hint(&mut self, shard: ShardId) {
        self.rejected_hints.remove(&shard);
    }

    pub(crate) fn down(&self, shard: ShardId) -> Option<&Down> {
        self.down.get(&shard)
    }

    pub(crate) fn all_down(&self) -> &BTreeMap<ShardId, Down> {
        &self.down
    }

    pub(crate) fn set_down(&mut self, down: BTreeMap<ShardId, Down>) {
        (self.down, self.view_stale) = (down, true);
    }

    pub(crate) fn clear_down(&mut self, shard: ShardId) {
        if !self.is_leaderless(shard) {
            self.down.remove(&shard);
        }
    }
}
