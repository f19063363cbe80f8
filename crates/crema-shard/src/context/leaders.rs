//! How a node learns the leaders of groups. A method that returns `true` has changed the route of its shard.

use super::Context;
use crate::effect::LedShard;
use crate::members::Member;
use crate::replica::Replica;
use crate::tracker::{Source, Target};
use crate::view::Down;
use crema_core::{Epoch, NodeId, ShardId, ShardLeaderInfo, Term};
use std::collections::BTreeMap;

impl Context {
    /// Where to send a shard's requests. Without a known leader or a replica here, any replica: it names the leader.
    pub(crate) fn target(&self, shard: ShardId) -> Option<Target> {
        let shard = self.state.as_ref().map_or(shard, |state| state.merge_target_of(shard));
        let claim = self.leaders.claim(shard);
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
        self.leaders.is_leaderless(shard)
    }

    pub(crate) fn learn_own_role(&mut self, shard: ShardId) -> bool {
        self.view_stale = true;
        // The group may never reach a retired replica's term, and leaders of lower terms would be ignored.
        let Some(replica) = self.replicas.get(shard).filter(|r| !r.is_retired()) else { return false };
        let l = replica.leadership();
        let before = self.leaders.claim(shard);
        let leader = l.leader.filter(|n| self.links.is_live(*n));
        if l.leads {
            self.leaders.learn(shard, Some(self.config.node), l.term, Source::Replica);
            let epoch =
                self.state.as_ref().map_or(Epoch(0), |s| s.shards.get(shard.0 as usize).map_or(s.epoch, |p| p.epoch));
            // The table may not have the child of a split yet.
            let is_known = shard.is_meta() || self.state.as_ref().is_none_or(|state| state.shard(shard).is_some());
            self.out.led.extend(is_known.then_some(LedShard { shard, term: l.term, epoch }));
        } else {
            self.leaders.learn(shard, leader, l.term, Source::Replica);
            self.leaders.disown(shard, self.config.node, l.term);
        }
        self.leaders.claim(shard) != before
    }

    /// `from` does not lead. It may know the leader.
    pub(crate) fn learn_refusal(&mut self, shard: ShardId, from: NodeId, leader: Option<NodeId>, term: Term) -> bool {
        let before = self.leaders.claim(shard);
        // The group may never reach a retired replica's term.
        let speaks = |r: &&Replica| !r.has_no_state() && !r.cannot_serve();
        let own = self.replicas.get(shard).filter(speaks).map(Replica::leadership);
        if before.leader == Some(from) && term >= before.term {
            self.leaders.reject(shard);
        }
        self.leaders.disown(shard, from, term);
        if let Some(l) = leader.filter(|l| *l != from) {
            self.learn(shard, Some(l), term, Source::Redirect);
        }
        if let Some(l) = own {
            let known = if l.leads { Some(self.config.node) } else { l.leader.filter(|n| self.links.is_live(*n)) };
            self.leaders.learn(shard, known, l.term, Source::Replica);
        }
        self.leaders.claim(shard) != before
    }

    /// Takes a confirmed leader if it is live. Our own replica reports what this node leads.
    pub(crate) fn learn(&mut self, shard: ShardId, leader: Option<NodeId>, term: Term, source: Source) -> bool {
        match leader {
            Some(l) if l == self.config.node || !self.links.is_live(l) => false,
            leader => self.leaders.learn(shard, leader, term, source),
        }
    }

    pub(crate) fn learn_hint(&mut self, info: ShardLeaderInfo, source: Source) -> bool {
        info.leader != self.config.node && self.links.is_live(info.leader) && self.leaders.hear(info, source)
    }

    /// A node answers again: routes groups there if our replica follows it.
    pub(crate) fn learn_return(&mut self, node: NodeId) {
        let incarnation = self.links.peer(node).map(|peer| peer.process.incarnation);
        // A new incarnation leads nothing that the earlier one led.
        let is_member = |r: &&Replica| r.members().all().any(|v| v.node == node && Some(v.incarnation) == incarnation);
        for replica in self.replicas.iter().filter(|r| r.leadership().leader == Some(node)).filter(is_member) {
            self.leaders.learn(replica.shard(), Some(node), replica.leadership().term, Source::Replica);
        }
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
