//! Splits in the cluster's table. See `docs/design/split.md`.
//!
//! ```text
//!   MetaCommand::Split --> intent --> the parent's log executes it --MetaCommand::Divided--> the child has its slots
//! ```

use super::{MetaMachine, MetaState, Moving, ShardPlacement};
use crate::limits::{MAX_REPLICAS, MAX_SHARDS, bounded_vec};
use crate::members::Member;
use crate::message::Divided;
use crema_core::extras::splits::Split;
use crema_core::version::SPLIT_VERSION;
use crema_core::{Epoch, LogIndex, ReplicaId, ShardId, Slot, SlotRange, Term};
use serde::{Deserialize, Serialize};

/// A split that the table has decided. There is at most one, and it is never cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// The shard that splits.
    pub parent: ShardId,
    /// The child's first slot.
    pub at: Slot,
    /// The first of the ids that are reserved for the child's replicas.
    pub first_replica: ReplicaId,
}

/// The first members of a child: one for each voter of its parent, on the same node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialMembers {
    /// As in [`Intent`].
    pub first_replica: ReplicaId,
    /// Of the entry that splits.
    pub term: Term,
    /// Of the parent's members.
    pub epoch: Epoch,
    /// The voters of the parent.
    #[serde(deserialize_with = "bounded_vec::<_, _, MAX_REPLICAS>")]
    pub parents: Vec<Member>,
}

impl InitialMembers {
    /// For [`Split::group`].
    pub fn encode(&self) -> bytes::Bytes {
        postcard::to_stdvec(self).expect("plain data always encodes").into()
    }

    pub(crate) fn of(split: &Split) -> Option<InitialMembers> {
        postcard::from_bytes(&split.group).ok()
    }

    /// The replicas of the child, in the order of their parents.
    pub(crate) fn members(&self) -> impl Iterator<Item = Member> {
        self.parents.iter().zip(self.first_replica.0..).map(|(parent, id)| Member { id: ReplicaId(id), ..*parent })
    }
}

/// Where the log of a child begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The shard that had its slots before.
    pub parent: ShardId,
    /// The entry of the split, in the logs of both.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// The epoch of both logs at that time.
    pub log_epoch: Epoch,
    /// As in [`Intent`].
    pub first_replica: ReplicaId,
}

impl Origin {
    /// Whether only its parent creates this replica of the child.
    pub fn has_initial(&self, id: ReplicaId) -> bool {
        id.0.wrapping_sub(self.first_replica.0) < MAX_REPLICAS as u64
    }
}

/// Why a shard cannot split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitError {
    /// The cluster's version is too old.
    #[error("a split needs cluster version {SPLIT_VERSION}: upgrade all nodes, and run `crema upgrade finalize`")]
    OldVersion,
    /// No shard has this id.
    #[error("there is no shard {0}")]
    NoShard(ShardId),
    /// It has a single slot.
    #[error("shard {0} has only one slot")]
    OneSlot(ShardId),
    /// The slot is outside of these, which could be the first of the new shard.
    #[error("the new shard must begin with one of the slots {0} to {1}")]
    Outside(u16, u16),
    /// One split runs at a time.
    #[error("shard {0} is splitting: try again when it has ended")]
    Busy(ShardId),
}

impl SplitError {
    /// Why this split is impossible now. `range` has the slots of the shard, if that exists.
    pub fn of(
        (shard, at): (ShardId, Slot),
        range: Option<SlotRange>,
        version: u32,
        open: Option<Intent>,
    ) -> Option<Self> {
        match range {
            _ if version < SPLIT_VERSION => Some(SplitError::OldVersion),
            None => Some(SplitError::NoShard(shard)),
            Some(range) if range.len() == 1 => Some(SplitError::OneSlot(shard)),
            Some(range) if !range.can_split_at(at) => Some(SplitError::Outside(range.start + 1, range.end - 1)),
            Some(_) => open.map(|intent| SplitError::Busy(intent.parent)),
        }
    }
}

impl MetaState {
    /// Why this split is impossible now.
    pub fn split_error(&self, shard: ShardId, at: Slot) -> Option<SplitError> {
        SplitError::of((shard, at), self.shard(shard).map(|shard| shard.range), self.cluster_version, self.intent)
    }

    /// The entry for the open intent, without its group.
    pub(crate) fn wanted_split(&self) -> Option<(Intent, Split)> {
        let (intent, child) = (self.intent?, ShardId(self.shards.len() as u32));
        let parent = self.shard(intent.parent)?;
        let range = parent.range.split_at(intent.at)[1];
        Some((intent, Split { number: parent.splits + 1, child, range, group: Default::default() }))
    }

    /// Whether this is the next split. It needs no intent, because a recovered table may lack that.
    pub(crate) fn lacks(&self, parent: ShardId, split: &Split) -> bool {
        let SlotRange { start, end } = split.range;
        let fits = |parent: &ShardPlacement| {
            split.number == parent.splits + 1 && parent.range.end == end && parent.range.can_split_at(Slot(start))
        };
        split.child.0 as usize == self.shards.len()
            && split.child.0 < MAX_SHARDS
            && self.shard(parent).is_some_and(fits)
    }

    /// `None` after 2^32 ids.
    pub(super) fn reserve_replicas(&mut self) -> Option<ReplicaId> {
        let first = ReplicaId::new(self.generation, self.next_replica);
        self.next_replica = self.next_replica.checked_add(MAX_REPLICAS as u32)?;
        Some(first)
    }

    /// A re-created parent may have lost its split, while replicas of the child exist. The next ones need other ids.
    pub(super) fn renew_intent(&mut self, recreated: ShardId) {
        if let Some(intent) = self.intent.filter(|intent| intent.parent == recreated) {
            self.intent = self.reserve_replicas().map(|first_replica| Intent { first_replica, ..intent });
        }
    }

    pub(super) fn check_splits(&self) -> Result<(), String> {
        let is_possible = |Intent { parent, at, first_replica }| {
            self.shard(parent).is_some_and(|parent| parent.range.can_split_at(at)) && self.was_given(first_replica)
        };
        let is_sound = |(id, shard): (u32, &ShardPlacement)| {
            shard.splits < MAX_SHARDS && shard.origin.is_none_or(|origin| origin.parent.0 < id)
        };
        let is_valid = self.intent.is_none_or(is_possible) && (0..).zip(&self.shards).all(is_sound);
        is_valid.then_some(()).ok_or_else(|| "a split is not valid".to_owned())
    }
}

impl MetaMachine {
    pub(super) fn begin_split(&mut self, parent: ShardId, at: Slot) -> bool {
        if self.state.split_error(parent, at).is_some() {
            return false;
        }
        let state = self.change();
        state.intent = state.reserve_replicas().map(|first_replica| Intent { parent, at, first_replica });
        true
    }

    /// The child gets the nodes that its parent has now. Where it has no initial member there, it gets a new replica.
    pub(super) fn divide(&mut self, Divided { parent, log_epoch, birth: (split, index) }: Divided) -> bool {
        let is_given = |initial: &InitialMembers| initial.members().all(|member| self.state.was_given(member.id));
        let Some(initial) = InitialMembers::of(&split).filter(is_given).filter(|_| self.state.lacks(parent, &split))
        else {
            return false;
        };
        let state = self.change();
        let Some(first_new) = state.reserve_replicas() else { return true };
        let place = |(placed, id): (&Member, u64)| {
            let is_there = |member: &Member| (member.node, member.incarnation) == (placed.node, placed.incarnation);
            initial.members().find(is_there).unwrap_or(Member { id: ReplicaId(id), ..*placed })
        };
        let replicas = Vec::from_iter(state.replicas(parent).iter().zip(first_new.0..).map(place));
        let leaves = |member: &Member| !replicas.contains(member) && state.replica_is_present(member);
        let (leaving, epoch) = (initial.members().filter(leaves).collect(), state.epoch);
        let is_settled = initial.parents.len() == replicas.len() && initial.members().all(|m| replicas.contains(&m));
        let moving = (!is_settled).then_some(Moving { leaving, epoch });
        let InitialMembers { term, first_replica, .. } = initial;
        let (range, origin) = (split.range, Some(Origin { parent, index, term, log_epoch, first_replica }));
        state.shards.push(ShardPlacement { range, epoch, replicas, recreated: None, moving, splits: 0, origin });
        let left = &mut state.shards[parent.0 as usize];
        (left.range.end, left.splits, left.epoch) = (range.start, split.number, epoch);
        state.intent = None;
        true
    }
}
