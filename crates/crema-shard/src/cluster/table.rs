//! The cluster's table, and the commands that change it.
//!
//! ```text
//!   found ----> MetaState ----encode----> bootstrap record, placement for nodes without a replica
//!                  ^                        \--decode--> check --> accepted
//!   MetaCommand --encode--> meta group's log --MetaMachine::apply
//! ```

use super::placement::{arcs, assign, meta_nodes};
use crate::limits::{MAX_NODES, MAX_REPLICAS, MAX_SHARDS, bounded_map, bounded_vec};
use crate::members::Member;
use crate::message::NodeAddrs;
use crate::message::shared::Shared;
use crate::operator::Recovery;
use crema_core::version::CLUSTER_VERSION;
use crema_core::wire::{decode_versioned, encode_versioned};
use crema_core::{
    ClusterUuid, CodecError, Epoch, Incarnation, LogIndex, NodeId, ReplicaId, SLOT_COUNT, ShardId, SlotRange, Term,
    WallTime,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

mod lineage;
mod machine;
mod shape;
mod split;

pub use crate::message::Divided;
pub use lineage::Lineage;
pub use machine::{MetaCommand, MetaMachine};
pub use shape::{End, Shape};
pub use split::{InitialMembers, Intent, Origin};

/// Most bytes of an encoded table. The other limits here ensure it.
pub const MAX_STATE_BYTES: usize = 9_728 * 1024;
/// Most departed nodes that stay fenced.
const MAX_DEPARTED: usize = 1024;
/// Incarnations that stay fenced of each.
const DEPARTED_INCARNATIONS: usize = 8;
/// Longest cluster name in bytes.
pub const MAX_NAME_BYTES: usize = 255;
/// Highest epoch that we accept from a peer: far from overflow.
const MAX_EPOCH: Epoch = Epoch(1 << 62);
/// Highest first index and term that we accept.
const MAX_START: u64 = 1 << 60;
const STATE_VERSION: u8 = 4;
/// [`Shared`] follows the table. Only a cluster of version 12 has such a table.
const STATE_VERSION_WITH_SHARED: u8 = 5;
/// The [`Shape`] and the history of each shard follow those. Only a cluster of version 14 has them.
const STATE_VERSION_WITH_SPLITS: u8 = 6;

/// The record of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Its valid incarnation.
    pub incarnation: Incarnation,
    /// Earlier incarnations, newest last. They are fenced.
    #[serde(deserialize_with = "bounded_vec::<_, _, MAX_PAST_INCARNATIONS>")]
    pub past: Vec<Incarnation>,
    /// Its addresses.
    pub addrs: NodeAddrs,
    /// Whether it may hold replicas.
    pub approved: bool,
    /// Whether an operator has forbidden that. Only an operator can change it.
    pub declined: bool,
    /// Whether it is about to stop. Then it gets no leaderships or replicas.
    pub draining: bool,
    /// Its memory limit; 0 for none or unknown.
    pub max_memory: u64,
}

impl NodeRecord {
    fn new(incarnation: Incarnation) -> Self {
        NodeRecord {
            incarnation,
            past: Vec::new(),
            addrs: NodeAddrs::default(),
            approved: false,
            declined: false,
            draining: false,
            max_memory: 0,
        }
    }

    fn end_incarnation(&mut self) {
        if self.incarnation == NO_INCARNATION {
            return;
        }
        if self.past.len() >= MAX_PAST_INCARNATIONS {
            self.past.remove(0);
        }
        self.past.push(self.incarnation);
        self.incarnation = NO_INCARNATION;
    }
}

/// A removed node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departed {
    /// Epoch of its removal.
    pub epoch: Epoch,
    /// Its fenced incarnations, newest last.
    #[serde(deserialize_with = "bounded_vec::<_, _, DEPARTED_INCARNATIONS>")]
    pub incarnations: Vec<Incarnation>,
}

/// The incarnation of a node that was declared stopped, until it returns.
pub const NO_INCARNATION: Incarnation = Incarnation(0);

/// Most earlier incarnations in a [`NodeRecord`].
pub const MAX_PAST_INCARNATIONS: usize = 64;

/// Where a re-created group starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recreated {
    /// The replica that re-created it. All earlier ids are lower.
    pub recreated_by: ReplicaId,
    /// Its first index. It is above all earlier ones, so old sessions are never mistaken for new ones.
    pub index: LogIndex,
    /// Its first term. It is above all earlier ones, so old claims to lead are void.
    pub term: Term,
}

impl Recreated {
    /// A start above the highest known `index` and `term`, and above the previous start. It leaves room for 2^44
    /// entries and 2^20 terms that no replica knows.
    pub fn beyond(recreated_by: ReplicaId, index: LogIndex, term: Term, before: Option<Recreated>) -> Recreated {
        let above = |known: u64, begun: u64, bits: u32| (known.max(begun) >> bits).saturating_add(1) << bits;
        let (begun, first) = before.map_or((0, 0), |b| (b.index.0, b.term.0));
        Recreated { recreated_by, index: LogIndex(above(index.0, begun, 44)), term: Term(above(term.0, first, 20)) }
    }
}

/// A proposal to re-create a group, after a census.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recreation {
    /// The group.
    pub shard: ShardId,
    /// Its placement epoch at the census. The proposal is void under another one.
    pub epoch: Epoch,
    /// The node whose replica re-creates it.
    pub recreated_by: NodeId,
    /// Its highest known index.
    pub index: LogIndex,
    /// Its highest known term.
    pub term: Term,
}

/// The leaving replicas of a moving group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moving {
    /// They stay members until they are replaced.
    #[serde(deserialize_with = "bounded_vec::<_, _, MAX_LEAVING>")]
    pub leaving: Vec<Member>,
    /// Epoch of the decision. It distinguishes equal decisions.
    pub epoch: Epoch,
}

/// Most leaving replicas of a group. Further moves wait.
pub const MAX_LEAVING: usize = MAX_REPLICAS;
/// Most groups that move at a time.
pub const MAX_MOVING: usize = 1024;

/// The placement of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPlacement {
    /// The slots it owns. After its end, the range is empty, and keeps its start.
    pub range: SlotRange,
    /// Epoch of its last change.
    pub epoch: Epoch,
    /// Its replicas, in the order in which they should lead.
    #[serde(deserialize_with = "bounded_vec::<_, _, MAX_REPLICAS>")]
    pub replicas: Vec<Member>,
    /// Where it starts, if it was re-created.
    pub recreated: Option<Recreated>,
    /// Set until its members match `replicas`.
    pub moving: Option<Moving>,
    /// How often its slots have changed.
    #[serde(skip)]
    pub splits: u32,
    /// Set if it is the child of a split.
    #[serde(skip)]
    pub origin: Option<Origin>,
    /// Set if another shard has absorbed it. Then it has no replicas.
    #[serde(skip)]
    pub end: Option<End>,
}

#[derive(Serialize, Deserialize)]
struct Histories(
    #[serde(deserialize_with = "bounded_vec::<_, _, { MAX_SHARDS as usize }>")] Vec<(u32, Option<Origin>, Option<End>)>,
);

/// The cluster's table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaState {
    /// The cluster's identity.
    pub uuid: ClusterUuid,
    /// The configured name.
    pub cluster: String,
    /// Seed of the key hash. All replicas share it, so SCAN cursors survive a change of leader. It is secret, so
    /// clients cannot provoke collisions.
    pub secret: u64,
    /// Wall time of the bootstrap, where log time starts.
    pub created_at: WallTime,
    /// Grows when the meta group is recovered. Upper half of replica ids.
    pub generation: u32,
    /// Lower half of the next replica id.
    pub next_replica: u32,
    /// Grows with every change of placement.
    pub epoch: Epoch,
    /// The version that an operator has finalised: every node's program knows it.
    pub cluster_version: u32,
    /// Wanted replicas of each data shard.
    pub replication: u32,
    /// Nodes by id.
    #[serde(deserialize_with = "bounded_map::<_, _, _, MAX_NODES>")]
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// Removed nodes.
    #[serde(deserialize_with = "bounded_map::<_, _, _, MAX_DEPARTED>")]
    pub departed: BTreeMap<NodeId, Departed>,
    /// Data shards by id, with those that have ended. Their slots can have another order.
    #[serde(deserialize_with = "bounded_vec::<_, _, { MAX_SHARDS as usize }>")]
    pub shards: Vec<ShardPlacement>,
    /// The meta group's replicas.
    #[serde(deserialize_with = "bounded_vec::<_, _, MAX_REPLICAS>")]
    pub meta: Vec<Member>,
    /// Set until the meta group's members match `meta`.
    pub meta_moving: Option<Moving>,
    /// Where the meta group starts, if it was re-created.
    pub meta_recreated: Option<Recreated>,
    /// The recovery that created this generation, if any.
    pub recovery: Option<Recovery>,
    /// Users and settings.
    #[serde(skip)]
    pub shared: Arc<Shared>,
    /// How its shards change.
    #[serde(skip)]
    pub shape: Shape,
}

impl MetaState {
    /// The record of a new cluster. Each shard gets `replication` replicas, or one on each member if there are fewer.
    /// Call [`MetaState::check`] to check the texts.
    ///
    /// # Panics
    ///
    /// If there is no member, or `shards` or `replication` is out of range.
    pub fn bootstrap(
        uuid: ClusterUuid,
        cluster: String,
        secret: u64,
        created_at: WallTime,
        members: &[(NodeId, Incarnation, NodeAddrs)],
        shards: u32,
        replication: u32,
    ) -> MetaState {
        assert!(!members.is_empty(), "a cluster has a member");
        let most = MAX_REPLICAS as u32;
        assert!((1..=most).contains(&replication), "{replication} replicas; 1 to {most} are possible");
        let nodes: BTreeMap<NodeId, NodeRecord> = members
            .iter()
            .map(|(id, incarnation, addrs)| {
                let (incarnation, addrs) = (*incarnation, addrs.clone());
                (*id, NodeRecord { addrs, approved: true, ..NodeRecord::new(incarnation) })
            })
            .collect();
        let generation = 1;
        let mut next_replica = 1;
        let mut place = |node: NodeId| {
            let id = ReplicaId::new(generation, next_replica);
            next_replica += 1;
            Member { id, node, incarnation: nodes[&node].incarnation }
        };
        let hosts: Vec<(NodeId, Option<&str>)> = nodes.iter().map(|(n, r)| (*n, r.addrs.zone.as_deref())).collect();
        let meta = meta_nodes(&[], &hosts).into_iter().map(&mut place).collect();
        let epoch = Epoch(1);
        let shards = arcs(shards)
            .into_iter()
            .zip(assign(shards, replication, &hosts))
            .map(|(range, on)| ShardPlacement {
                range,
                epoch,
                replicas: on.into_iter().map(&mut place).collect(),
                recreated: None,
                moving: None,
                splits: 0,
                origin: None,
                end: None,
            })
            .collect();
        MetaState {
            uuid,
            cluster,
            secret,
            created_at,
            generation,
            next_replica,
            epoch,
            cluster_version: members.iter().map(|(.., addrs)| addrs.version).min().unwrap_or(1).max(1),
            replication,
            nodes,
            departed: BTreeMap::new(),
            shards,
            meta,
            meta_moving: None,
            meta_recreated: None,
            recovery: None,
            shared: Arc::default(),
            shape: Shape::default(),
        }
    }

    /// Checks a table from a peer. Other code relies on all of this.
    pub fn check(&self) -> Result<(), String> {
        let ensure = |ok: bool, what: &dyn Fn() -> String| if ok { Ok(()) } else { Err(what()) };
        ensure(self.cluster.len() <= MAX_NAME_BYTES, &|| {
            format!("the cluster's name is longer than {MAX_NAME_BYTES} bytes")
        })?;
        ensure(self.shared.fits(), &|| "the users and settings are too large".into())?;
        ensure(self.generation >= 1, &|| "the generation is 0".into())?;
        ensure(self.cluster_version >= 1, &|| "the cluster version is 0".into())?;
        ensure((Epoch(1)..=MAX_EPOCH).contains(&self.epoch), &|| format!("epoch {} is out of range", self.epoch))?;
        ensure((1..=MAX_NODES).contains(&self.nodes.len()), &|| format!("{} nodes", self.nodes.len()))?;
        for (id, node) in &self.nodes {
            ensure(id.0 != 0, &|| "a node has id 0".into())?;
            node.addrs.check().map_err(|e| format!("node {id}: {e}"))?;
            ensure(node.past.len() <= MAX_PAST_INCARNATIONS, &|| {
                format!("node {id} has {} earlier incarnations", node.past.len())
            })?;
            let incarnations: BTreeSet<_> = node.past.iter().chain([&node.incarnation]).collect();
            ensure(incarnations.len() == node.past.len() + 1, &|| format!("node {id} has one incarnation twice"))?;
        }
        ensure(self.departed.len() <= MAX_DEPARTED, &|| format!("{} departed nodes", self.departed.len()))?;
        for (id, gone) in &self.departed {
            let sound = !self.nodes.contains_key(id) && gone.incarnations.len() <= DEPARTED_INCARNATIONS;
            ensure(sound, &|| format!("the record of the departed node {id} is not valid"))?;
        }
        ensure((1..=MAX_SHARDS as usize).contains(&self.shards.len()), &|| format!("{} shards", self.shards.len()))?;
        let mut ids = BTreeSet::new();
        ensure((1..=MAX_REPLICAS as u32).contains(&self.replication), &|| {
            format!("{} replicas are wanted of each shard", self.replication)
        })?;
        self.check_group("the meta group", &self.meta, self.meta_moving.as_ref(), &mut ids)?;
        let mut end = 0;
        for (ShardId(i), shard) in self.by_slot() {
            ensure(shard.range.start == end && !shard.range.is_empty(), &|| {
                format!(
                    "shard {i} owns slots {}..{} but the previous shard ends at {end}",
                    shard.range.start, shard.range.end
                )
            })?;
            end = shard.range.end;
            ensure((Epoch(1)..=self.epoch).contains(&shard.epoch), &|| {
                format!("shard {i} has epoch {} in a table of epoch {}", shard.epoch, self.epoch)
            })?;
            self.check_group(&format!("shard {i}"), &shard.replicas, shard.moving.as_ref(), &mut ids)?;
            self.check_start(&format!("shard {i}"), shard.recreated)?;
        }
        self.check_start("the meta group", self.meta_recreated)?;
        self.check_shape()?;
        let moving = self.groups().filter(|s| self.moving(*s).is_some()).count();
        ensure(moving <= MAX_MOVING, &|| format!("{moving} groups move"))?;
        ensure(end == SLOT_COUNT, &|| format!("the shards end at slot {end} of {SLOT_COUNT}"))
    }

    fn check_start(&self, group: &str, begins: Option<Recreated>) -> Result<(), String> {
        let sound = |b: &Recreated| {
            let bounds = (1..=MAX_START).contains(&b.index.0) && (1..=MAX_START).contains(&b.term.0);
            bounds && self.was_given(b.recreated_by)
        };
        match begins {
            Some(b) if !sound(&b) => Err(format!("the start of {group} is out of range: {b:?}")),
            _ => Ok(()),
        }
    }

    /// Whether the id was ever assigned.
    pub fn was_given(&self, id: ReplicaId) -> bool {
        let (generation, counter) = ((id.0 >> 32) as u32, id.0 as u32);
        let given = generation < self.generation || generation == self.generation && counter < self.next_replica;
        generation != 0 && counter != 0 && given
    }

    /// `ids` collects the ids of all groups, which must be unique.
    fn check_group(
        &self,
        group: &str,
        replicas: &[Member],
        moving: Option<&Moving>,
        ids: &mut BTreeSet<ReplicaId>,
    ) -> Result<(), String> {
        if !(1..=MAX_REPLICAS).contains(&replicas.len()) {
            return Err(format!("{group} has {} replicas", replicas.len()));
        }
        let leaving = moving.map_or(&[][..], |m| &m.leaving);
        if leaving.len() > MAX_LEAVING {
            return Err(format!("{group} has {} leaving replicas", leaving.len()));
        }
        for (i, r) in replicas.iter().chain(leaving).enumerate() {
            if !self.was_given(r.id) {
                return Err(format!("{group} has replica {:#x}, an id that was never assigned", r.id.0));
            }
            if !ids.insert(r.id) {
                return Err(format!("{group} has replica {:#x}, which occurs twice", r.id.0));
            }
            let Some(node) = self.nodes.get(&r.node) else {
                return Err(format!("{group} has a replica on node {}, which does not exist", r.node));
            };
            // The list is limited, so this incarnation may have been dropped.
            let known = node.incarnation == r.incarnation || node.past.contains(&r.incarnation);
            if !known && node.past.len() < MAX_PAST_INCARNATIONS {
                return Err(format!("{group} has a replica in an unknown incarnation of node {}", r.node));
            }
            // A leaving replica and its successor may share a node.
            if i < replicas.len() && replicas[..i].iter().any(|other| other.node == r.node) {
                return Err(format!("{group} has two replicas on node {}", r.node));
            }
        }
        Ok(())
    }

    /// A version, then postcard. Equal tables have equal bytes.
    pub fn encode(&self) -> Vec<u8> {
        match self.shared.revision {
            _ if self.shape != Shape::default() || self.shards.iter().any(|shard| shard.splits > 0) => {
                let all = Histories(self.shards.iter().map(|shard| (shard.splits, shard.origin, shard.end)).collect());
                encode_versioned(STATE_VERSION_WITH_SPLITS, &(self, &*self.shared, self.shape, all))
            }
            0 => encode_versioned(STATE_VERSION, self),
            _ => encode_versioned(STATE_VERSION_WITH_SHARED, &(self, &*self.shared)),
        }
    }

    /// Decodes a table. [`MetaState::check`] must check the contents. Allocates at most a small multiple of the input.
    pub fn decode(bytes: &[u8]) -> Result<MetaState, CodecError> {
        if bytes.len() > MAX_STATE_BYTES {
            return Err(CodecError::TooLarge);
        }
        if bytes.first() == Some(&STATE_VERSION_WITH_SPLITS) {
            let (mut state, shared, shape, Histories(all)): (MetaState, _, _, _) =
                decode_versioned(STATE_VERSION_WITH_SPLITS, bytes)?;
            state.shards.iter_mut().zip(all).for_each(|(shard, past)| (shard.splits, shard.origin, shard.end) = past);
            return Ok(MetaState { shared: Arc::new(shared), shape, ..state });
        }
        if bytes.first() != Some(&STATE_VERSION_WITH_SHARED) {
            return decode_versioned(STATE_VERSION, bytes);
        }
        let (state, shared) = decode_versioned(STATE_VERSION_WITH_SHARED, bytes)?;
        Ok(MetaState { shared: Arc::new(shared), ..state })
    }

    /// Gives a group new replicas on the same nodes. The one that re-creates the group gets the lowest id, because ids
    /// ascend in the order of joining. The caller has raised the epoch. Returns `false`, without a change, if ids or
    /// indexes are used up.
    fn recreate_group(&mut self, g: &Recreation) -> bool {
        let placed: Vec<NodeId> = self.replicas(g.shard).iter().map(|r| r.node).collect();
        let others = placed.iter().copied().filter(|n| *n != g.recreated_by);
        let on: Vec<NodeId> = std::iter::once(g.recreated_by).chain(others).take(placed.len().max(1)).collect();
        let Some(after) = self.next_replica.checked_add(on.len() as u32) else { return false };
        // A wrong report may exceed what other nodes accept.
        if g.index.0.max(g.term.0) >= MAX_START / 2 {
            return false;
        }
        let (generation, first) = (self.generation, self.next_replica);
        let place = |(node, counter): (&NodeId, u32)| {
            let incarnation = self.nodes.get(node).map_or(NO_INCARNATION, |n| n.incarnation);
            Member { id: ReplicaId::new(generation, counter), node: *node, incarnation }
        };
        let mut replicas: Vec<Member> = on.iter().zip(first..).map(place).collect();
        let recreated_by = replicas[0].id;
        // Keep the order. Otherwise a node that re-creates many groups would lead them all.
        replicas.sort_by_key(|r| placed.iter().position(|n| *n == r.node));
        self.next_replica = after;
        let origin = self.shard(g.shard).and_then(|shard| shard.origin);
        let (index, term) = origin.map_or((g.index, g.term), |born| (born.index.max(g.index), born.term.max(g.term)));
        let recreated = Recreated::beyond(recreated_by, index, term, self.recreated(g.shard));
        self.renew_intent(g.shard);
        let epoch = self.epoch;
        match self.shards.get_mut(g.shard.0 as usize) {
            Some(shard) => {
                (shard.replicas, shard.recreated, shard.epoch) = (replicas, Some(recreated), epoch);
                shard.moving = None;
            }
            None => (self.meta, self.meta_recreated, self.meta_moving) = (replicas, Some(recreated), None),
        }
        true
    }

    /// Whether two epochs are of different generations, see [`MetaState::recovered`].
    pub(crate) fn has_recovery_between(one: Epoch, other: Epoch) -> bool {
        one.0 >> 32 != other.0 >> 32
    }

    /// The table of the next generation. It registers `nodes`, ends the incarnations of `stopped` nodes, and re-creates
    /// `groups`, the meta group among them. `epoch` is the highest known one.
    pub fn recovered(
        &self,
        nodes: &[(NodeId, Incarnation, NodeAddrs, u64)],
        stopped: &[(NodeId, Incarnation)],
        groups: &[Recreation],
        epoch: Epoch,
        recovery: Recovery,
    ) -> Result<MetaState, String> {
        let generation = self.generation.checked_add(1).ok_or("there are no generations left")?;
        // Epochs grow with the generation, even if no node knows the earlier ones.
        let least = u64::from(generation) << 32;
        let epoch = Epoch(epoch.max(self.epoch).0.saturating_add(1 << 32).max(least));
        let begin = MetaState { generation, next_replica: 1, epoch, recovery: Some(recovery), ..self.clone() };
        let mut machine = MetaMachine::new(Arc::new(begin), LogIndex(0));
        for (node, incarnation, addrs, max_memory) in nodes {
            machine.register(*node, *incarnation, addrs.clone(), *max_memory);
        }
        machine.recreate(&[], stopped);
        let mut state = Arc::unwrap_or_clone(machine.state);
        state.epoch = epoch;
        // Groups that continue may have followed a lost table. They follow only newer epochs.
        for shard in &mut state.shards {
            shard.epoch = epoch;
        }
        // First indexes and terms grow with the generation too: an active table may be lost with its proposer.
        let before = u64::from(generation - 1);
        for group in groups.iter().filter(|group| self.end_of(group.shard).is_none()) {
            let index = group.index.max(LogIndex(before << 44));
            let term = group.term.max(Term(before << 20));
            if !state.recreate_group(&Recreation { index, term, ..*group }) {
                return Err("there are no replica ids or indexes left".to_owned());
            }
        }
        state.check()?;
        Ok(state)
    }

    /// The placement of a data shard that has not ended.
    pub fn shard(&self, shard: ShardId) -> Option<&ShardPlacement> {
        self.shards.get(shard.0 as usize).filter(|shard| shard.end.is_none())
    }

    /// All of those, ascending.
    pub fn live(&self) -> impl Iterator<Item = (ShardId, &ShardPlacement)> {
        (0..).map(ShardId).zip(&self.shards).filter(|(_, shard)| shard.end.is_none())
    }

    /// The same, in the order of their slots.
    pub fn by_slot(&self) -> Vec<(ShardId, &ShardPlacement)> {
        let mut shards = Vec::from_iter(self.live());
        shards.sort_by_key(|(_, shard)| shard.range.start);
        shards
    }

    /// The owners of the slots.
    pub fn slots(&self) -> crate::slot_map::SlotMap {
        self.live().map(|(id, shard)| (shard.range, id)).collect()
    }

    /// A group's replicas by placement.
    pub fn replicas(&self, shard: ShardId) -> &[Member] {
        if shard.is_meta() { &self.meta } else { self.shard(shard).map_or(&[], |s| &s.replicas) }
    }

    /// A group's move, if it moves.
    pub fn moving(&self, shard: ShardId) -> Option<&Moving> {
        if shard.is_meta() { self.meta_moving.as_ref() } else { self.shard(shard).and_then(|s| s.moving.as_ref()) }
    }

    /// The leaving replicas of a group.
    pub fn leaving(&self, shard: ShardId) -> &[Member] {
        self.moving(shard).map_or(&[], |m| &m.leaving)
    }

    /// Whether the incarnation is over.
    pub fn is_fenced(&self, node: NodeId, incarnation: Incarnation) -> bool {
        self.nodes.get(&node).is_some_and(|n| n.past.contains(&incarnation))
            || self.departed.get(&node).is_some_and(|d| d.incarnations.contains(&incarnation))
    }

    /// Nodes that hold no replicas and may not hold any. None while groups move, because former members may be on any
    /// node.
    pub fn removable(&self) -> Vec<(NodeId, Incarnation)> {
        if self.groups().any(|s| self.moving(s).is_some()) {
            return Vec::new();
        }
        let holders: BTreeSet<NodeId> = self.groups().flat_map(|s| self.replicas(s)).map(|r| r.node).collect();
        let free = self.nodes.iter().filter(|(id, r)| !r.approved && !holders.contains(id));
        free.map(|(id, r)| (*id, r.incarnation)).collect()
    }

    /// Whether placement assigns any of these replicas, which ascend, to this incarnation.
    pub fn gives(&self, node: NodeId, incarnation: Incarnation, replicas: &[ReplicaId]) -> bool {
        let is_one =
            |r: &Member| (r.node, r.incarnation) == (node, incarnation) && replicas.binary_search(&r.id).is_ok();
        let present = self.nodes.get(&node).is_some_and(|n| n.incarnation == incarnation);
        present && self.groups().any(|s| self.replicas(s).iter().any(is_one))
    }

    /// Nodes that may hold replicas, with their zones.
    pub fn approved(&self) -> Vec<(NodeId, Option<&str>)> {
        let approved = self.nodes.iter().filter(|(_, r)| r.approved);
        approved.map(|(id, r)| (*id, r.addrs.zone.as_deref())).collect()
    }

    /// All groups, the meta group last.
    pub fn groups(&self) -> impl Iterator<Item = ShardId> {
        self.live().map(|(id, _)| id).chain([ShardId::META])
    }

    /// Where a group starts, if it was re-created.
    pub fn recreated(&self, shard: ShardId) -> Option<Recreated> {
        if shard.is_meta() { self.meta_recreated } else { self.shard(shard).and_then(|s| s.recreated) }
    }

    /// The newest version that the programs of all nodes know. Nodes that were declared stopped do not count.
    pub fn common_version(&self) -> u32 {
        let nodes = self.nodes.values().filter(|node| node.incarnation != NO_INCARNATION);
        nodes.map(|node| node.addrs.version).min().unwrap_or(0).max(self.cluster_version)
    }

    /// Why this program cannot be part of the cluster.
    pub fn refuses_program(&self) -> Option<String> {
        (self.cluster_version > CLUSTER_VERSION).then(|| {
            let version = self.cluster_version;
            format!(
                "the cluster uses version {version}, and this program knows version {CLUSTER_VERSION}: run a newer one"
            )
        })
    }

    /// Orders tables.
    pub fn version(&self) -> (u32, Epoch) {
        (self.generation, self.epoch)
    }

    /// Epoch of a group's last change.
    pub fn epoch_of(&self, shard: ShardId) -> Epoch {
        self.shard(shard).map_or(self.epoch, |s| s.epoch)
    }

    /// Whether any node has a memory limit.
    pub fn limits_memory(&self) -> bool {
        self.nodes.values().any(|n| self.shared.node_memory(n.max_memory) > 0)
    }

    /// Whether the replica's incarnation is valid.
    pub fn replica_is_present(&self, replica: &Member) -> bool {
        self.nodes.get(&replica.node).is_some_and(|n| n.incarnation == replica.incarnation)
    }
}

/// The id of a copy of a cluster. All its nodes compute the same one, also for a copy of a copy.
pub fn uuid_of_copy(uuid: ClusterUuid, old_name: &str, new_name: &str) -> ClusterUuid {
    let hash = |name: &str| xxhash_rust::xxh3::xxh3_128(name.as_bytes());
    ClusterUuid(uuid.0 ^ hash(old_name) ^ hash(new_name))
}

#[cfg(test)]
mod tests;
