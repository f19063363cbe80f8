//! Invariants that hold at every step (Ongaro and Ousterhout 2014, figure 3), one file each.
//!
//! To add one, implement [`Invariant`] in a new file and add the type to [`Invariants::default`].

mod committed;
mod durable;
mod election_safety;
mod follower_lease;
mod gone;
mod lease;
mod log_matching;
mod membership;
mod progress;
mod ready;
mod replica_ids;
mod state_machine_safety;
mod votes;

use bytes::Bytes;
use crema_core::{Incarnation, NodeId, Now, ReplicaId, ShardId};
use crema_shard::Host;
use crema_shard::message::{Envelope, decode_envelopes};
use crema_shard::replica::Replica;
pub use crema_shard::sim::LiveNode;
use crema_shard::sim::{Observer, Stepped, raft_body};
use std::collections::BTreeMap;

/// The basic state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    /// Its group.
    pub shard: ShardId,
    /// Its replica id.
    pub id: ReplicaId,
    /// Its term.
    pub term: u64,
    /// Whether it leads.
    pub leads: bool,
    /// Its applied index.
    pub applied: u64,
    /// Its known committed index.
    pub committed: u64,
}

impl State {
    fn of(r: &Replica) -> Self {
        let l = r.leadership();
        let (applied, committed) = (r.applied().0, r.group().raft().committed().0);
        State { shard: r.shard(), id: r.id(), term: l.term.0, leads: l.leads, applied, committed }
    }
}

/// A replica after a step.
#[derive(Clone, Copy)]
pub struct ReplicaStep<'a> {
    /// The replica.
    pub replica: &'a Replica,
    /// Its state now.
    pub state: State,
    /// Its previous state.
    pub before: Option<State>,
}

impl ReplicaStep<'_> {
    /// Whether it just became leader.
    pub fn elected(&self) -> bool {
        self.state.leads && self.before.is_none_or(|b| !b.leads || b.term != self.state.term)
    }

    /// Its previous committed index, or 0.
    pub fn committed_before(&self) -> u64 {
        self.before.map_or(0, |b| b.committed)
    }
}

/// A node after a step.
#[derive(Clone, Copy)]
pub struct NodeStep<'a> {
    /// Its id.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// Simulated time in nanoseconds.
    pub at: u64,
    /// Its own clocks.
    pub now: Now,
    /// Its host.
    pub host: &'a Host,
    /// Except failed and empty ones.
    pub replicas: &'a [ReplicaStep<'a>],
    /// Whether to compare whole logs, which is expensive.
    pub whole: bool,
}

/// A condition that must always hold. The methods must be fast. They add a line to `bad` per violation.
pub trait Invariant: Send {
    /// A process starts, perhaps in the same incarnation.
    fn restarted(&mut self, _node: NodeId, _incarnation: Incarnation) {}

    /// Checks a node after a step.
    fn after_step(&mut self, _seen: &NodeStep<'_>, _bad: &mut Vec<String>) {}

    /// Checks all live nodes after a step of `stepped`.
    fn across(&mut self, _stepped: NodeId, _cluster: &[LiveNode<'_>], _bad: &mut Vec<String>) {}

    /// Checks a Raft message, even if it is dropped later. `host` may be slightly newer.
    fn sent(
        &mut self,
        _from: NodeId,
        _incarnation: Incarnation,
        _to: NodeId,
        _envelope: &Envelope,
        _host: &Host,
        _bad: &mut Vec<String>,
    ) {
    }
}

/// All invariants.
pub struct Invariants {
    all: Vec<Box<dyn Invariant>>,
    last: BTreeMap<(NodeId, Incarnation), Vec<State>>,
}

impl Default for Invariants {
    fn default() -> Self {
        Invariants {
            all: vec![
                Box::new(replica_ids::ReplicaIds::default()),
                Box::new(election_safety::ElectionSafety::default()),
                Box::new(log_matching::LogMatching::default()),
                Box::new(committed::Committed::default()),
                Box::new(state_machine_safety::StateMachineSafety::default()),
                Box::new(progress::Progress),
                Box::new(votes::Votes::default()),
                Box::new(durable::Durable),
                Box::new(lease::OneLease),
                Box::new(follower_lease::FollowerLease),
                Box::new(ready::Ready),
                Box::new(membership::Membership::default()),
                Box::new(gone::Gone::default()),
            ],
            last: BTreeMap::new(),
        }
    }
}

impl Observer for Invariants {
    fn restarted(&mut self, node: NodeId, incarnation: Incarnation) {
        self.last.remove(&(node, incarnation));
        self.all.iter_mut().for_each(|i| i.restarted(node, incarnation));
    }

    fn after_step(&mut self, seen: Stepped<'_>, bad: &mut Vec<String>) {
        let Stepped { node, incarnation, at, now, host, whole } = seen;
        let last = self.last.entry((seen.node, seen.incarnation)).or_default();
        let replicas: Vec<ReplicaStep<'_>> = seen
            .host
            .replicas()
            .iter()
            .filter(|r| !r.cannot_serve() && !r.has_no_state())
            .map(|replica| {
                let state = State::of(replica);
                let before = last.iter().find(|b| (b.shard, b.id) == (state.shard, state.id)).copied();
                ReplicaStep { replica, state, before }
            })
            .collect();
        last.clear();
        last.extend(replicas.iter().map(|g| g.state));
        let seen = NodeStep { node, incarnation, at, now, host, replicas: &replicas, whole };
        for invariant in &mut self.all {
            invariant.after_step(&seen, bad);
        }
    }

    fn across(&mut self, stepped: NodeId, cluster: &[LiveNode<'_>], bad: &mut Vec<String>) {
        self.all.iter_mut().for_each(|i| i.across(stepped, cluster, bad));
    }

    fn sent(
        &mut self,
        (from, incarnation): (NodeId, Incarnation),
        to: NodeId,
        frame: &Bytes,
        host: &Host,
        bad: &mut Vec<String>,
    ) {
        let Some(body) = raft_body(frame) else { return };
        match decode_envelopes(&body) {
            Ok(envelopes) => {
                for e in &envelopes {
                    self.all.iter_mut().for_each(|i| i.sent(from, incarnation, to, e, host, bad));
                }
            }
            Err(e) => bad.push(format!("{from:?} sends {to:?} a Raft frame that does not decode: {e}")),
        }
    }
}

#[cfg(test)]
mod testing {
    use bytes::Bytes;

    /// Index, term, payload.
    pub(super) fn entry(index: u64, term: u64, data: &'static str) -> (u64, u64, Bytes) {
        (index, term, Bytes::from_static(data.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::world::{Options, S, checked};
    use crema_core::Term;
    use crema_shard::message::{Body, KIND_RAFT, encode_envelope};

    struct Probe;
    impl Invariant for Probe {
        fn after_step(&mut self, seen: &NodeStep<'_>, bad: &mut Vec<String>) {
            let fresh = seen.replicas.iter().filter(|g| g.before.is_none()).count();
            let applied: u64 = seen.replicas.iter().map(|g| g.state.applied).sum();
            bad.push(format!("{} {} {fresh} {}", seen.node, seen.replicas.len(), applied > 0));
        }
        fn sent(&mut self, from: NodeId, _: Incarnation, to: NodeId, e: &Envelope, _: &Host, bad: &mut Vec<String>) {
            bad.push(format!("{from} {to} {:?}", e.shard));
        }
    }

    #[test]
    fn every_invariant_sees_replicas_and_messages() {
        let mut world = checked(Options { shards: 2, ..Options::default() });
        assert!(world.run_until(std::time::Duration::from_secs(5), |w| w.leader(ShardId(1)).is_some()));
        let host = world.host(NodeId(1)).expect("the node runs");
        let mut all = Invariants { all: vec![Box::new(Probe), Box::new(Probe)], ..Invariants::default() };
        let now = Now { mono: Default::default(), wall: Default::default() };
        let seen = Stepped { node: NodeId(1), incarnation: Incarnation(1), at: S, now, host, whole: false };
        let mut bad = Vec::new();
        all.after_step(seen, &mut bad);
        all.after_step(seen, &mut bad);
        let (first, second) = ("1 3 3 true", "1 3 0 true");
        assert_eq!(bad, [first, first, second, second]);

        let mut frame = vec![KIND_RAFT];
        let body = Body::Sleep { from: ReplicaId(1), to: ReplicaId(2), term: Term(1), index: 1, ok: false };
        for shard in [ShardId(0), ShardId(1)] {
            assert!(encode_envelope(&mut frame, &Envelope { shard, log_time: 0, floor: 0, body: body.clone() }));
        }
        bad.clear();
        all.sent((NodeId(1), Incarnation(1)), NodeId(2), &frame.into(), host, &mut bad);
        assert_eq!(bad.len(), 4, "two messages, two invariants: {bad:?}");
        assert_eq!(bad[0], "1 2 s0");
    }
}
