//! Decides which groups move next.

use super::placement::{assign_to, meta_nodes};
use super::table::{MetaState, NO_INCARNATION};
use crate::members::Member;
use crema_core::{NodeId, ReplicaId, ShardId};
use std::collections::BTreeMap;

/// A change of one group's placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The group.
    pub shard: ShardId,
    /// Its present replicas.
    pub was: Vec<ReplicaId>,
    /// Its new nodes, in the order in which they should lead.
    pub nodes: Vec<NodeId>,
}

/// Where all replicas belong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The inputs of the plan: approved nodes with zones, replicas of each shard, and nodes of the meta group.
    approved: Vec<(NodeId, Option<String>)>,
    replication: u32,
    meta_before: Vec<NodeId>,
    data: BTreeMap<ShardId, Vec<NodeId>>,
    meta: Vec<NodeId>,
    homes: BTreeMap<ShardId, NodeId>,
}

impl Plan {
    /// The plan for a table, as if the nodes `without` were not approved. Slow for many shards: keep it while
    /// [`Plan::is_of`] is true.
    pub fn new(state: &MetaState, without: &[NodeId]) -> Plan {
        let mut nodes = state.approved();
        nodes.retain(|(id, _)| !without.contains(id));
        let present: Vec<NodeId> = state.meta.iter().map(|r| r.node).collect();
        let ids = || state.live().map(|(id, _)| id);
        Plan {
            data: ids().zip(assign_to(ids().collect(), state.replication, &nodes)).collect(),
            meta: meta_nodes(&present, &nodes),
            approved: nodes.iter().map(|(id, zone)| (*id, zone.map(str::to_owned))).collect(),
            replication: state.replication,
            meta_before: present,
            homes: BTreeMap::new(),
        }
    }

    /// Whether the plan still fits the table.
    pub fn is_of(&self, state: &MetaState) -> bool {
        let approved = self.approved.iter().map(|(id, zone)| (*id, zone.as_deref()));
        state.approved().into_iter().eq(approved)
            && self.replication == state.replication
            && self.data.keys().copied().eq(state.live().map(|(id, _)| id))
            && state.meta.iter().map(|r| r.node).eq(self.meta_before.iter().copied())
    }

    /// These shards should be led by these nodes, if those get a replica.
    pub fn lead_at(&mut self, homes: &BTreeMap<ShardId, NodeId>) {
        self.homes.clone_from(homes);
    }

    /// A group's nodes, in the order in which they should lead if it has no home.
    pub fn nodes(&self, shard: ShardId) -> &[NodeId] {
        if shard.is_meta() { &self.meta } else { self.data.get(&shard).map_or(&[], Vec::as_slice) }
    }

    /// How many groups move, or still have to.
    pub fn open(&self, state: &MetaState) -> usize {
        state.groups().filter(|s| state.moving(*s).is_some() || differs(state.replicas(*s), self.nodes(*s))).count()
    }

    /// Whether a group needs no repair.
    fn is_sound(&self, state: &MetaState, shard: ShardId) -> bool {
        let is_approved = |replica: &Member| state.nodes.get(&replica.node).is_some_and(|record| record.approved);
        state.replicas(shard).iter().all(is_approved) && state.replicas(shard).len() == self.nodes(shard).len()
    }

    /// While shards split or merge, the plan changes all the time. So only groups that need repair follow it, and the
    /// right shard of a merge follows the left one.
    fn wanted(&self, state: &MetaState, shard: ShardId) -> Vec<NodeId> {
        let nodes = |shard| Vec::from_iter(state.replicas(shard).iter().map(|replica| replica.node));
        let is_sound = |shard| self.is_sound(state, shard);
        match state.shape.merge {
            _ if state.shape.changing().is_none() || shard.is_meta() => {
                let mut planned = self.nodes(shard).to_vec();
                planned.sort_by_key(|node| Some(node) != self.homes.get(&shard));
                planned
            }
            Some([left, right]) if right == shard && is_sound(left) => nodes(left),
            _ if is_sound(shard) => nodes(shard),
            _ => self.nodes(shard).to_vec(),
        }
    }

    /// The next moves, so that at most `most` groups move at a time, and only to live nodes. A moving group keeps its
    /// goal unless one of its nodes is no longer approved. Changes of the order alone have a separate limit of the same
    /// size. A move that is no repair waits until each node `takes` the shards that arrive there.
    pub fn next(
        &self,
        state: &MetaState,
        live: impl Fn(NodeId) -> bool,
        takes: impl Fn(NodeId, &[ShardId]) -> bool,
        most: usize,
    ) -> Vec<Move> {
        let mut under_way = state.groups().filter(|s| state.moving(*s).is_some()).count();
        let (mut moves, mut reordered) = (Vec::<Move>::new(), 0);
        // The meta group first: the others depend on it.
        for shard in std::iter::once(ShardId::META).chain(state.groups().filter(|s| !s.is_meta())) {
            let (wanted, present) = (self.wanted(state, shard), state.replicas(shard));
            if wanted.is_empty() || present.iter().map(|r| r.node).eq(wanted.iter().copied()) {
                continue;
            }
            // A node without an incarnation cannot get replicas. The group waits and does not count.
            if wanted.iter().any(|n| state.nodes.get(n).is_none_or(|r| r.incarnation == NO_INCARNATION)) {
                continue;
            }
            let arrives = wanted.iter().all(|n| present.iter().any(|r| r.node == *n) || live(*n));
            let approved = |n: NodeId| state.nodes.get(&n).is_some_and(|r| r.approved);
            let is_taken_by = |node: &NodeId| {
                let earlier = moves.iter().filter(|other| other.nodes.contains(node)).map(|other| other.shard);
                present.iter().any(|r| r.node == *node) || takes(*node, &Vec::from_iter(earlier.chain([shard])))
            };
            let waits = || !shard.is_meta() && self.is_sound(state, shard) && !wanted.iter().all(is_taken_by);
            let due = if !differs(present, &wanted) {
                reordered += 1;
                reordered <= most && state.moving(shard).is_none()
            } else if state.moving(shard).is_some() {
                arrives && present.iter().any(|r| !approved(r.node))
            } else if arrives && under_way < most && !waits() {
                under_way += 1;
                true
            } else {
                false
            };
            if due {
                let was = present.iter().map(|r| r.id).collect();
                moves.push(Move { shard, was, nodes: wanted });
            }
        }
        moves
    }
}

fn differs(present: &[Member], wanted: &[NodeId]) -> bool {
    present.len() != wanted.len() || present.iter().any(|r| !wanted.contains(&r.node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::table::{MetaCommand, MetaMachine};
    use crate::message::NodeAddrs;
    use crema_core::{ClusterUuid, Incarnation, LogIndex, WallTime};
    use std::sync::Arc;

    fn state(members: u64, shards: u32) -> MetaState {
        let incarnation = |n| Incarnation(u128::from(n));
        let members: Vec<_> = (1..=members).map(|n| (NodeId(n), incarnation(n), NodeAddrs::default())).collect();
        MetaState::bootstrap(ClusterUuid(1), "t".into(), 1, WallTime(1), &members, shards, 3)
    }

    fn apply(m: &mut MetaMachine, command: MetaCommand) -> bool {
        m.apply(LogIndex(m.applied().0 + 1), &command.encode()).unwrap()
    }

    /// Returns how many groups moved.
    fn execute_plan(m: &mut MetaMachine, most: usize) -> usize {
        let (mut moved, mut rounds) = (0, 0);
        loop {
            let plan = Plan::new(m.state(), &[]);
            let moves = plan.next(m.state(), |_| true, |_, _| true, most);
            if moves.is_empty() {
                assert_eq!(plan.open(m.state()), 0);
                return moved;
            }
            for Move { shard, was, nodes } in moves {
                assert!(apply(m, MetaCommand::Place { shard, was, nodes }));
            }
            let moving: Vec<ShardId> = m.state().groups().filter(|s| m.state().moving(*s).is_some()).collect();
            assert!(moving.len() <= most, "{} at a time", moving.len());
            moved += moving.len();
            for shard in moving {
                let members = m.state().replicas(shard).iter().map(|r| r.id).collect();
                let epoch = m.state().moving(shard).unwrap().epoch;
                assert!(apply(m, MetaCommand::Settled { shard, epoch, members }));
            }
            rounds += 1;
            assert!(rounds < 10_000);
        }
    }

    #[test]
    fn a_few_groups_move_at_a_time_when_nodes_are_added_or_removed() {
        let mut m = MetaMachine::new(Arc::new(state(3, 64)), LogIndex(1));
        assert_eq!(execute_plan(&mut m, 4), 0, "nothing to do at first");
        for n in 4..=5 {
            let addrs = NodeAddrs::default();
            apply(
                &mut m,
                MetaCommand::Register { node: NodeId(n), incarnation: Incarnation(n.into()), addrs, max_memory: 0 },
            );
            apply(&mut m, MetaCommand::Approve { nodes: vec![NodeId(n)], approved: true, operator: true });
        }
        let grown = execute_plan(&mut m, 4);
        assert!((50..=66).contains(&grown), "{grown} groups moved");
        let on = |m: &MetaMachine, s| m.state().replicas(s).iter().map(|r| r.node.0).collect::<Vec<_>>();
        assert_eq!(on(&m, ShardId::META), [1, 2, 3, 4, 5]);
        let mut load = [0; 6];
        (0..64).for_each(|s| on(&m, ShardId(s)).into_iter().for_each(|n| load[n as usize] += 1));
        assert!(load[1..].iter().all(|l| (35..=40).contains(l)), "{load:?}");
        for n in 4..=5 {
            apply(&mut m, MetaCommand::Approve { nodes: vec![NodeId(n)], approved: false, operator: true });
        }
        execute_plan(&mut m, 4);
        assert!(m.state().groups().all(|s| on(&m, s).iter().all(|n| *n <= 3)));
        assert_eq!(on(&m, ShardId::META), [1, 2, 3]);
        assert_eq!(m.state().check(), Ok(()));
    }

    #[test]
    fn groups_move_only_to_live_nodes_and_return_if_the_node_is_removed() {
        let mut m = MetaMachine::new(Arc::new(state(3, 8)), LogIndex(1));
        let addrs = NodeAddrs::default();
        apply(&mut m, MetaCommand::Register { node: NodeId(4), incarnation: Incarnation(4), addrs, max_memory: 0 });
        apply(&mut m, MetaCommand::Approve { nodes: vec![NodeId(4)], approved: true, operator: true });
        let plan = Plan::new(m.state(), &[]);
        let moves_to_4 = |moves: &[Move]| moves.iter().any(|m| m.nodes.contains(&NodeId(4)));
        assert!(!moves_to_4(&plan.next(m.state(), |n| n != NodeId(4), |_, _| true, 8)));
        let moves = plan.next(m.state(), |_| true, |_, _| true, 2);
        assert!(moves_to_4(&moves) && moves.len() <= 4);
        for Move { shard, was, nodes } in moves {
            apply(&mut m, MetaCommand::Place { shard, was, nodes });
        }
        let further = |most| {
            plan.next(m.state(), |_| true, |_, shards| shards.len() <= most, 8)
                .iter()
                .filter(|m| m.nodes.contains(&NodeId(4)))
                .count()
        };
        assert_eq!([0, 1, 2].map(further), [0, 1, 2], "a node gets only the shards that it takes");
        let under_way: Vec<ShardId> = m.state().groups().filter(|s| m.state().moving(*s).is_some()).collect();
        assert_eq!(under_way.len(), 2);
        assert!(plan.next(m.state(), |_| true, |_, _| true, 2).iter().all(|m| !m.nodes.contains(&NodeId(4))));
        apply(&mut m, MetaCommand::Approve { nodes: vec![NodeId(4)], approved: false, operator: true });
        assert!(!plan.is_of(m.state()));
        let plan = Plan::new(m.state(), &[]);
        let back: Vec<ShardId> =
            plan.next(m.state(), |n| n != NodeId(4), |_, _| true, 2).iter().map(|m| m.shard).collect();
        assert!(under_way.iter().all(|s| back.contains(s)), "{back:?} {under_way:?}");
    }
}
