//! The commands that change the table.
//!
//! `apply` depends only on the state and the entry. A command that the state does not allow changes nothing.

use super::{
    DEPARTED_INCARNATIONS, Departed, MAX_DEPARTED, MAX_LEAVING, MAX_MOVING, MetaState, Moving, NO_INCARNATION,
    NodeRecord, Recreation, uuid_of_copy,
};
use crate::limits::{MAX_NODES, MAX_REPLICAS, MAX_SHARDS, bounded_vec};
use crate::members::Member;
use crate::message::NodeAddrs;
use crate::message::shared::Edits;
use crema_core::version::USERS_VERSION;
use crema_core::wire::{decode_versioned, encode_versioned};
use crema_core::{CodecError, CorruptEntry, Epoch, Incarnation, LogIndex, NodeId, ReplicaId, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

const COMMAND_VERSION: u8 = 2;

/// An entry in the meta group's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaCommand {
    /// Registers an incarnation of a node.
    Register {
        /// The node. A new one may not hold replicas yet.
        node: NodeId,
        /// The incarnation. Void if it is fenced.
        incarnation: Incarnation,
        /// Void unless [`NodeAddrs::check`] accepts them.
        addrs: NodeAddrs,
        /// Its memory limit in bytes, 0 for none.
        max_memory: u64,
    },
    /// The node is about to stop, or no longer.
    SetDraining {
        /// The node.
        node: NodeId,
        /// Void unless this incarnation is valid.
        incarnation: Incarnation,
        /// Whether it is about to stop.
        draining: bool,
    },
    /// Re-creates groups that lost their majority.
    Recreate {
        /// The groups.
        #[serde(deserialize_with = "bounded_vec::<_, _, { MAX_SHARDS as usize }>")]
        groups: Vec<Recreation>,
        /// Incarnations that the operator declared stopped.
        #[serde(deserialize_with = "bounded_vec::<_, _, MAX_NODES>")]
        stopped: Vec<(NodeId, Incarnation)>,
    },
    /// Allows or forbids nodes to hold replicas.
    Approve {
        /// Void if one is unknown.
        #[serde(deserialize_with = "bounded_vec::<_, _, MAX_NODES>")]
        nodes: Vec<NodeId>,
        /// Whether they may hold replicas. Void if no approved node would be left.
        approved: bool,
        /// Whether an operator decided it.
        operator: bool,
    },
    /// Changes the nodes of a group.
    Place {
        /// The group.
        shard: ShardId,
        /// Its present replicas. Void if they have changed.
        #[serde(deserialize_with = "bounded_vec::<_, _, MAX_REPLICAS>")]
        was: Vec<ReplicaId>,
        /// Approved nodes, in the order in which they should lead.
        #[serde(deserialize_with = "bounded_vec::<_, _, MAX_REPLICAS>")]
        nodes: Vec<NodeId>,
    },
    /// The group's members match the placement.
    Settled {
        /// The group.
        shard: ShardId,
        /// [`Moving::epoch`]. Void after a later decision.
        epoch: Epoch,
        /// Its members. Void unless they match the placement.
        #[serde(deserialize_with = "bounded_vec::<_, _, MAX_REPLICAS>")]
        members: Vec<ReplicaId>,
    },
    /// Removes departed nodes: to make room for others, or because a new standby would wait for them.
    Forget {
        /// Nodes and their valid incarnations. Void unless [removable](MetaState::removable).
        #[serde(deserialize_with = "bounded_vec::<_, _, MAX_NODES>")]
        nodes: Vec<(NodeId, Incarnation)>,
    },
    /// Gives new ids to replicas that lost a part of their logs.
    Replace {
        /// The node.
        node: NodeId,
        /// Void unless this incarnation is valid.
        incarnation: Incarnation,
        /// The replicas, ascending.
        #[serde(deserialize_with = "bounded_vec::<_, _, { MAX_SHARDS as usize + 1 }>")]
        replicas: Vec<ReplicaId>,
    },
    /// Finalises a cluster version.
    Finalize {
        /// Void unless it is new and the programs of all nodes know it.
        version: u32,
    },
    /// Changes users and settings. Needs cluster version 12.
    Edit {
        /// Void unless they have this revision, so a repeated command is harmless.
        revision: u64,
        /// Void if the result would be too large.
        edits: Edits,
    },
    /// Void if the table has an [objection](MetaState::objection), so a repeated command is harmless.
    Reshape {
        /// What it decides.
        change: crate::shape::Change,
        /// For the event.
        reason: crate::shape::Reason,
        /// By the clock of the proposer.
        now: crema_core::WallTime,
    },
    /// A shard has split. Void unless that is its next split.
    Divided(super::Divided),
    /// A shard has absorbed its neighbour. Void unless that is its next change.
    United(crate::message::United),
    /// Void unless this merge is open.
    CancelMerge([ShardId; 2]),
}

impl MetaCommand {
    /// A version, then postcard. Never empty.
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(COMMAND_VERSION, self)
    }

    /// Decodes an entry's payload.
    pub fn decode(payload: &[u8]) -> Result<MetaCommand, CodecError> {
        decode_versioned(COMMAND_VERSION, payload)
    }
}

/// The meta group's state machine. A command copies the state only while a reader holds it.
#[derive(Clone, Debug)]
pub struct MetaMachine {
    pub(super) state: Arc<MetaState>,
    applied: LogIndex,
    /// Computed on demand, because encoding is slow.
    digest: OnceLock<u64>,
}

impl MetaMachine {
    /// Starts after the entry `applied`.
    pub fn new(state: Arc<MetaState>, applied: LogIndex) -> Self {
        MetaMachine { state, applied, digest: OnceLock::new() }
    }

    /// The present table.
    pub fn state(&self) -> &Arc<MetaState> {
        &self.state
    }

    /// Makes this the table of a copy of the cluster, which has another name and id. No entry changes either of them.
    pub fn rename(&mut self, cluster: &str) {
        if self.state.cluster != cluster {
            let state = Arc::make_mut(&mut self.state);
            state.uuid = uuid_of_copy(state.uuid, &state.cluster, cluster);
            cluster.clone_into(&mut state.cluster);
            self.digest = OnceLock::new();
        }
    }

    /// The last applied index.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Replicas that applied the same entries have the same hash.
    pub fn digest(&self) -> u64 {
        *self.digest.get_or_init(|| xxhash_rust::xxh3::xxh3_64(&self.state.encode()))
    }

    /// Applies the next committed entry and returns whether the table changed. Every change raises the epoch. New
    /// leaders write an empty payload, which changes nothing.
    ///
    /// After an error the replica must stop: the entry is not the next one, or cannot be decoded. Nothing has changed.
    pub fn apply(&mut self, index: LogIndex, payload: &[u8]) -> Result<bool, CorruptEntry> {
        let corrupt = |reason: String| CorruptEntry { index: index.0, reason };
        if self.applied.0.checked_add(1) != Some(index.0) {
            return Err(corrupt(format!("entry {} was applied last", self.applied)));
        }
        let command = match payload {
            [] => None,
            _ => Some(MetaCommand::decode(payload).map_err(|e| corrupt(e.to_string()))?),
        };
        let changed = match command {
            Some(MetaCommand::Register { node, incarnation, addrs, max_memory }) => {
                self.register(node, incarnation, addrs, max_memory)
            }
            Some(MetaCommand::SetDraining { node, incarnation, draining }) => {
                self.set_draining(node, incarnation, draining)
            }
            Some(MetaCommand::Recreate { groups, stopped }) => self.recreate(&groups, &stopped),
            Some(MetaCommand::Approve { nodes, approved, operator }) => self.approve(&nodes, approved, operator),
            Some(MetaCommand::Place { shard, was, nodes }) => self.place(shard, &was, &nodes),
            Some(MetaCommand::Settled { shard, epoch, members }) => self.settled(shard, epoch, members),
            Some(MetaCommand::Forget { nodes }) => self.forget(&nodes),
            Some(MetaCommand::Replace { node, incarnation, replicas }) => self.replace(node, incarnation, &replicas),
            Some(MetaCommand::Finalize { version }) => self.finalize(version),
            Some(MetaCommand::Edit { revision, edits }) => self.edit(revision, &edits),
            Some(MetaCommand::Reshape { change, reason, now }) => self.reshape(change, reason, now),
            Some(MetaCommand::Divided(report)) => self.divide(report),
            Some(MetaCommand::United(report)) => self.unite(report),
            Some(MetaCommand::CancelMerge(pair)) => self.cancel_merge(pair),
            None => false,
        };
        self.applied = index;
        Ok(changed)
    }

    /// A new incarnation's replicas get new ids, because they were lost with the node's memory.
    pub(super) fn register(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        addrs: NodeAddrs,
        max_memory: u64,
    ) -> bool {
        if node.0 == 0 || incarnation == NO_INCARNATION || addrs.check().is_err() {
            return false;
        }
        if self.state.is_fenced(node, incarnation) || addrs.version < self.state.cluster_version {
            return false;
        }
        match self.state.nodes.get(&node) {
            None if self.state.nodes.len() >= MAX_NODES => return false,
            Some(known)
                if known.incarnation == incarnation && known.addrs == addrs && known.max_memory == max_memory =>
            {
                return false;
            }
            _ => {}
        }
        let state = self.change();
        let past = state.departed.remove(&node).map_or_else(Vec::new, |d| d.incarnations);
        let record = state.nodes.entry(node).or_insert_with(|| NodeRecord { past, ..NodeRecord::new(incarnation) });
        record.addrs = addrs;
        record.max_memory = max_memory;
        if record.incarnation != incarnation {
            record.end_incarnation();
            record.incarnation = incarnation;
            record.draining = false;
            self.replace_replicas(node, incarnation, |_| true);
        }
        true
    }

    fn replace(&mut self, node: NodeId, incarnation: Incarnation, replicas: &[ReplicaId]) -> bool {
        if !self.state.gives(node, incarnation, replicas) {
            return false;
        }
        self.change();
        self.replace_replicas(node, incarnation, |id| replicas.binary_search(&id).is_ok());
        true
    }

    /// Gives new ids to the selected replicas. The caller has raised the epoch.
    fn replace_replicas(&mut self, node: NodeId, incarnation: Incarnation, which: impl Fn(ReplicaId) -> bool) {
        let state = Arc::make_mut(&mut self.state);
        let (epoch, generation) = (state.epoch, state.generation);
        let next = &mut state.next_replica;
        let mut replace = |replicas: &mut Vec<Member>| {
            let Some(old) = replicas.iter_mut().find(|r| r.node == node && which(r.id)) else { return false };
            // After 2^32 ids the replica stays lost.
            let Some(after) = next.checked_add(1) else { return false };
            *old = Member { id: ReplicaId::new(generation, *next), node, incarnation };
            *next = after;
            true
        };
        // The meta group first: the others depend on it.
        replace(&mut state.meta);
        for shard in &mut state.shards {
            if replace(&mut shard.replicas) {
                shard.epoch = epoch;
            }
        }
    }

    /// Ignores groups whose placement changed since the census.
    pub(super) fn recreate(&mut self, groups: &[Recreation], stopped: &[(NodeId, Incarnation)]) -> bool {
        let counts =
            |s: &MetaState, node, incarnation| s.nodes.get(&node).is_some_and(|n| n.incarnation == incarnation);
        let stopped: Vec<_> =
            stopped.iter().filter(|(node, incarnation)| counts(&self.state, *node, *incarnation)).collect();
        let valid = |g: &&Recreation| {
            let runs = self.state.nodes.get(&g.recreated_by).is_some_and(|n| n.incarnation != NO_INCARNATION);
            let stops = stopped.iter().any(|(node, _)| *node == g.recreated_by);
            let known = self.state.shard(g.shard);
            runs && !stops && known.is_some_and(|s| s.epoch == g.epoch)
        };
        let groups: Vec<Recreation> = groups.iter().filter(valid).copied().collect();
        if groups.is_empty() && stopped.is_empty() {
            return false;
        }
        let state = self.change();
        for (node, _) in stopped {
            if let Some(record) = state.nodes.get_mut(node) {
                record.end_incarnation();
            }
        }
        for group in &groups {
            state.recreate_group(group);
        }
        true
    }

    fn approve(&mut self, nodes: &[NodeId], approved: bool, operator: bool) -> bool {
        let state = &self.state;
        let wanted = |r: &NodeRecord| (approved, !approved && (operator || r.declined));
        let known = nodes.iter().all(|n| state.nodes.contains_key(n));
        let left = approved || state.approved().iter().any(|(n, _)| !nodes.contains(n));
        let changes = |n: &NodeId| state.nodes.get(n).is_some_and(|r| (r.approved, r.declined) != wanted(r));
        if !known || !left || !nodes.iter().any(changes) {
            return false;
        }
        let state = self.change();
        for node in nodes {
            if let Some(record) = state.nodes.get_mut(node) {
                (record.approved, record.declined) = wanted(record);
            }
        }
        true
    }

    /// Replicas that stay keep their ids, even if they were about to leave. Others get new ids.
    fn place(&mut self, shard: ShardId, was: &[ReplicaId], nodes: &[NodeId]) -> bool {
        let state = &*self.state;
        let present = state.replicas(shard);
        let distinct: BTreeSet<_> = nodes.iter().collect();
        let usable = |n: &NodeId| state.nodes.get(n).is_some_and(|r| r.approved && r.incarnation != NO_INCARNATION);
        let sound = (1..=MAX_REPLICAS).contains(&nodes.len()) && distinct.len() == nodes.len();
        let as_decided = present.iter().map(|r| r.id).eq(was.iter().copied());
        if !sound || !as_decided || present.is_empty() || !nodes.iter().all(usable) {
            return false;
        }
        let known: Vec<Member> = present.iter().chain(state.leaving(shard)).copied().collect();
        let mut next = state.next_replica;
        let mut replicas = Vec::with_capacity(nodes.len());
        for node in nodes {
            let incarnation = state.nodes[node].incarnation;
            // A wanted replica comes before a leaving one.
            let kept = known.iter().find(|r| r.node == *node && r.incarnation == incarnation).copied();
            let Some(after) = (if kept.is_some() { Some(next) } else { next.checked_add(1) }) else { return false };
            let id = ReplicaId::new(state.generation, next);
            replicas.push(kept.unwrap_or(Member { id, node: *node, incarnation }));
            next = after;
        }
        // Lost replicas do not stay as leaving ones.
        let gone = |r: &&Member| state.replica_is_present(r) && replicas.iter().all(|kept| kept.id != r.id);
        let leaving: Vec<Member> = known.iter().filter(gone).copied().collect();
        let many = || state.groups().filter(|s| state.moving(*s).is_some()).count() >= MAX_MOVING;
        if present == replicas || leaving.len() > MAX_LEAVING || (state.moving(shard).is_none() && many()) {
            return false;
        }
        // Another order moves no members.
        let only_turned = present.len() == replicas.len() && present.iter().all(|r| replicas.contains(r));
        let moves = !only_turned || state.moving(shard).is_some();
        let state = self.change();
        state.next_replica = next;
        let epoch = state.epoch;
        let moving = moves.then_some(Moving { leaving, epoch });
        match state.shards.get_mut(shard.0 as usize) {
            Some(s) => (s.replicas, s.moving, s.epoch) = (replicas, moving, epoch),
            None => (state.meta, state.meta_moving) = (replicas, moving),
        }
        true
    }

    fn settled(&mut self, shard: ShardId, epoch: Epoch, mut members: Vec<ReplicaId>) -> bool {
        members.sort_unstable();
        let mut wanted: Vec<ReplicaId> = self.state.replicas(shard).iter().map(|r| r.id).collect();
        wanted.sort_unstable();
        if members != wanted || self.state.moving(shard).is_none_or(|m| m.epoch != epoch) {
            return false;
        }
        let state = self.change();
        match state.shards.get_mut(shard.0 as usize) {
            Some(s) => s.moving = None,
            None => state.meta_moving = None,
        }
        true
    }

    fn forget(&mut self, nodes: &[(NodeId, Incarnation)]) -> bool {
        let removable = self.state.removable();
        let gone: Vec<NodeId> = nodes.iter().filter(|n| removable.contains(n)).map(|(node, _)| *node).collect();
        if gone.is_empty() {
            return false;
        }
        let state = self.change();
        let epoch = state.epoch;
        for node in gone {
            let Some(mut record) = state.nodes.remove(&node) else { continue };
            record.end_incarnation();
            let oldest = record.past.len().saturating_sub(DEPARTED_INCARNATIONS);
            state.departed.insert(node, Departed { epoch, incarnations: record.past.split_off(oldest) });
        }
        while state.departed.len() > MAX_DEPARTED {
            let Some(first) = state.departed.iter().min_by_key(|(_, d)| d.epoch).map(|(node, _)| *node) else { break };
            state.departed.remove(&first);
        }
        true
    }

    fn finalize(&mut self, version: u32) -> bool {
        if version <= self.state.cluster_version || version > self.state.common_version() {
            return false;
        }
        self.change().cluster_version = version;
        true
    }

    fn edit(&mut self, revision: u64, edits: &Edits) -> bool {
        let is_next = revision == self.state.shared.revision;
        let edited = self.state.shared.edited(edits).filter(|_| is_next && self.state.cluster_version >= USERS_VERSION);
        edited.map(|shared| self.change().shared = Arc::new(shared)).is_some()
    }

    fn set_draining(&mut self, node: NodeId, incarnation: Incarnation, draining: bool) -> bool {
        if !self.state.nodes.get(&node).is_some_and(|n| n.incarnation == incarnation && n.draining != draining) {
            return false;
        }
        if let Some(record) = self.change().nodes.get_mut(&node) {
            record.draining = draining;
        }
        true
    }

    /// Raises the epoch and drops the digest.
    pub(super) fn change(&mut self) -> &mut MetaState {
        self.digest = OnceLock::new();
        let state = Arc::make_mut(&mut self.state);
        state.epoch.0 += 1;
        state
    }
}
