//! The leader of each group, as known to this node. Each request goes where this tracker says.
//!
//! ```text
//!   gossip --ShardLeaderInfo--> hint ------\
//!   own replica, redirect, question --> confirmed --> the highest term --> gateway, routing view, Rust API
//! ```

use crema_core::{NodeId, ShardId, ShardLeaderInfo, Term};

/// The known leader of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// Its node.
    pub node: NodeId,
    /// Its term.
    pub term: Term,
}

/// The known leaders. The highest term wins.
///
/// A leader reported by our own replica, or by a node that we asked, is *confirmed*. Gossip is a *hint*: we follow it
/// while its term is higher, and drop it once it proves wrong. Otherwise one wrong term would outrank every true claim.
#[derive(Debug, Default)]
pub struct ShardLeaderTracker {
    data: Vec<Route>,
    meta: Route,
    /// By [`Source`].
    routes: [u64; 5],
}

/// What has named a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The replica of this node.
    Replica,
    /// The [`ShardLeaderInfo`] of the leader's node.
    Gossip,
    /// A node that has refused a request.
    Redirect,
    /// A node that this one has asked, because it knew no leader.
    Question,
    /// A new shard begins at the leader of its parent.
    Split,
}

#[derive(Clone, Copy, Debug, Default)]
struct Route {
    confirmed: Claim,
    hint: Option<(NodeId, Term)>,
    /// Proved wrong. Ignored until [`ShardLeaderTracker::forget_refuted`].
    refuted: Option<(NodeId, Term)>,
    /// Claims up to this term do not show that the group has a leader.
    rejected: Option<Term>,
}

/// The best claim to lead a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// `None` if no leader of this term is known.
    pub leader: Option<NodeId>,
    /// The highest known term.
    pub term: Term,
}

impl Claim {
    fn yields_to(&self, leader: Option<NodeId>, term: Term) -> bool {
        term > self.term || (term == self.term && self.leader.is_none() && leader.is_some())
    }
}

impl Route {
    fn claim(&self) -> Claim {
        self.hint.map_or(self.confirmed, |(node, term)| Claim { leader: Some(node), term })
    }

    fn update(&mut self, change: impl FnOnce(&mut Self)) -> bool {
        let before = self.claim();
        change(self);
        let confirmed = self.confirmed;
        self.hint = self.hint.filter(|(node, term)| confirmed.yields_to(Some(*node), *term));
        self.claim() != before
    }
}

impl ShardLeaderTracker {
    /// Sets the number of data shards.
    pub fn set_shards(&mut self, shards: usize) {
        self.data.resize_with(shards.max(self.data.len()), Route::default);
    }

    /// The claim for a group.
    pub fn claim(&self, shard: ShardId) -> Claim {
        self.route(shard).map_or_else(Claim::default, Route::claim)
    }

    /// Whether no leader is known, or its claim is [rejected](ShardLeaderTracker::reject).
    pub fn is_leaderless(&self, shard: ShardId) -> bool {
        self.route(shard)
            .is_none_or(|route| route.claim().leader.is_none() || route.rejected >= Some(route.claim().term))
    }

    /// How often this source was the first to name a new leader.
    pub fn routes_from(&self, source: Source) -> u64 {
        self.routes[source as usize]
    }

    fn route(&self, shard: ShardId) -> Option<&Route> {
        if shard.is_meta() { Some(&self.meta) } else { self.data.get(shard.0 as usize) }
    }

    fn route_mut(&mut self, shard: ShardId) -> Option<&mut Route> {
        if shard.is_meta() { Some(&mut self.meta) } else { self.data.get_mut(shard.0 as usize) }
    }

    /// Takes a confirmed leader, or a term without a known one. A term has only one leader. Returns whether the claim
    /// changed.
    pub fn learn(&mut self, shard: ShardId, leader: Option<NodeId>, term: Term, source: Source) -> bool {
        let Some(route) = self.route_mut(shard).filter(|route| route.confirmed.yields_to(leader, term)) else {
            return false;
        };
        let has_changed = route.update(|r| r.confirmed = Claim { leader, term });
        self.routes[source as usize] += u64::from(has_changed && leader.is_some());
        has_changed
    }

    /// Takes a hint. Returns whether the claim changed.
    pub fn hear(&mut self, ShardLeaderInfo { shard, leader, term }: ShardLeaderInfo, source: Source) -> bool {
        let new = Some((leader, term));
        let is_news = |route: &&mut Route| route.refuted != new && route.claim().yields_to(Some(leader), term);
        let has_changed = self.route_mut(shard).filter(is_news).is_some_and(|route| route.update(|r| r.hint = new));
        self.routes[source as usize] += u64::from(has_changed);
        has_changed
    }

    /// A reliable source reports that the claimed leader does not lead.
    pub fn reject(&mut self, shard: ShardId) {
        if let Some(route) = self.route_mut(shard) {
            route.rejected = Some(route.claim().term);
        }
    }

    /// The group has a leader in `term`. Forgets a later term without a leader, because the group may never reach it.
    /// That term can be from a replica that was removed since, or from before a restore of the disks.
    pub fn accept(&mut self, shard: ShardId, term: Term) {
        if let Some(route) = self.route_mut(shard) {
            route.rejected = None;
            if route.confirmed.leader.is_none() {
                route.confirmed.term = route.confirmed.term.min(term);
            }
        }
    }

    /// `node` does not lead in `term`: drops the route to it, even a hint of a later term. If that hint was right, the
    /// next answer corrects us.
    pub fn disown(&mut self, shard: ShardId, node: NodeId, term: Term) -> bool {
        let Some(route) = self.route_mut(shard) else { return false };
        route.update(|r| {
            if let Some(untrue) = r.hint.take_if(|(n, _)| *n == node) {
                r.refuted = Some(untrue);
            }
            if r.confirmed.leader == Some(node) && term >= r.confirmed.term {
                r.confirmed = Claim { leader: None, term };
            }
        })
    }

    /// Allows refuted hints again. Call it about once a second: each wrong hint costs a hop.
    pub fn forget_refuted(&mut self) {
        self.data.iter_mut().chain([&mut self.meta]).for_each(|route| route.refuted = None);
    }

    /// Clears routes to a node, but keeps confirmed terms. Returns the groups concerned.
    pub fn node_gone(&mut self, node: NodeId) -> Vec<ShardId> {
        let mut gone = Vec::new();
        let meta = std::iter::once((ShardId::META, &mut self.meta));
        for (shard, route) in self.data.iter_mut().enumerate().map(|(i, c)| (ShardId(i as u32), c)).chain(meta) {
            let changed = route.update(|r| {
                r.hint.take_if(|(n, _)| *n == node);
                if r.confirmed.leader == Some(node) {
                    r.confirmed.leader = None;
                }
            });
            if changed {
                gone.push(shard);
            }
        }
        gone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Option<NodeId> = Some(NodeId(1));
    const B: Option<NodeId> = Some(NodeId(2));

    #[test]
    fn the_highest_term_wins_and_a_term_has_one_leader() {
        let mut r = ShardLeaderTracker::default();
        r.set_shards(1);
        let s = ShardId(0);
        assert!(r.learn(s, A, Term(5), Source::Replica));
        assert!(!r.learn(s, B, Term(4), Source::Replica), "stale");
        assert!(!r.learn(s, B, Term(5), Source::Replica), "a term has only one leader");
        assert!(r.learn(s, None, Term(6), Source::Replica), "an election has begun");
        assert!(!r.learn(s, A, Term(5), Source::Replica));
        assert!(r.learn(s, B, Term(6), Source::Replica));
        assert_eq!(r.node_gone(NodeId(2)), [s]);
        assert_eq!(r.claim(s), Claim { leader: None, term: Term(6) }, "the term is kept");
        assert!(r.learn(s, B, Term(6), Source::Replica), "it is connected again");
        assert!(!r.disown(s, NodeId(1), Term(9)));
        assert!(!r.disown(s, NodeId(2), Term(5)), "an old refusal");
        assert!(r.disown(s, NodeId(2), Term(6)));
        assert!(!r.learn(ShardId(7), A, Term(9), Source::Replica), "no such shard");
    }

    #[test]
    fn a_census_ends_the_wait_for_a_term_that_never_comes() {
        let (mut r, s) = (ShardLeaderTracker::default(), ShardId::META);
        r.learn(s, A, Term(8), Source::Question);
        r.accept(s, Term(7));
        assert_eq!(r.claim(s), Claim { leader: A, term: Term(8) }, "a known leader stays");
        r.node_gone(NodeId(1));
        assert!(!r.learn(s, B, Term(7), Source::Question));
        r.accept(s, Term(7));
        assert!(r.learn(s, B, Term(7), Source::Question));
    }

    #[test]
    fn a_hint_is_followed_until_it_proves_wrong() {
        let mut r = ShardLeaderTracker::default();
        r.set_shards(1);
        let s = ShardId(0);
        let claim = |leader, term| Claim { leader, term: Term(term) };
        assert!(r.learn(s, A, Term(5), Source::Replica));
        assert!(!r.hear(ShardLeaderInfo { shard: s, leader: NodeId(2), term: Term(5) }, Source::Gossip), "not later");
        assert!(r.hear(ShardLeaderInfo { shard: s, leader: NodeId(2), term: Term(1_000) }, Source::Gossip));
        assert_eq!(r.claim(s), claim(B, 1_000));
        assert!(!r.learn(s, A, Term(6), Source::Replica), "not later");
        assert!(r.disown(s, NodeId(2), Term(5)));
        assert_eq!(r.claim(s), claim(A, 6));
        assert!(!r.hear(ShardLeaderInfo { shard: s, leader: NodeId(2), term: Term(1_000) }, Source::Gossip));
        r.forget_refuted();
        assert!(r.hear(ShardLeaderInfo { shard: s, leader: NodeId(2), term: Term(1_000) }, Source::Gossip));
        assert!(r.disown(s, NodeId(2), Term(5)));
        assert!(
            r.hear(ShardLeaderInfo { shard: s, leader: NodeId(2), term: Term(7) }, Source::Gossip),
            "it may lead later"
        );
        assert!(!r.learn(s, B, Term(7), Source::Replica), "confirmed");
        assert!(!r.disown(s, NodeId(2), Term(6)), "an old refusal");
        assert!(r.hear(ShardLeaderInfo { shard: s, leader: NodeId(3), term: Term(8) }, Source::Gossip));
        assert_eq!(r.node_gone(NodeId(3)), [s]);
        assert_eq!(r.claim(s), claim(B, 7));
        assert!(r.hear(ShardLeaderInfo { shard: s, leader: NodeId(1), term: Term(9) }, Source::Gossip));
        assert!(r.learn(s, B, Term(10), Source::Replica), "later than the hint");
        assert_eq!(r.claim(s), claim(B, 10));
    }
}
