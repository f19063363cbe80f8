//! Creates the replicas of new shards, and keeps parents and children while one needs the other. See
//! `docs/design/split.md`.

use super::Replicas;
use crate::cluster::table::MetaState;
use crate::effect::Effects;
use crate::group::{Group, Machine};
use crate::message::Envelope;
use crate::reshape::split;
use crate::reshape::split::Newborn;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogIndex, NodeId, Now, Process, ReplicaId, ShardId, Slot, SlotRange, StateMachine};
use std::collections::BTreeSet;

/// Most messages that wait for the birth of their receiver.
const MAX_EARLY: usize = 16;

#[derive(Default)]
pub(super) struct Children {
    /// A request for a vote can arrive before the parent here has learned of the split.
    early: Vec<(NodeId, Process, Envelope)>,
    /// The same from before the last tick.
    earlier: Vec<(NodeId, Process, Envelope)>,
    /// The shards whose checkpoints wait for those of their children.
    waiting: BTreeSet<ShardId>,
}

impl Replicas {
    /// Call this after each flush of a replica.
    #[inline]
    pub(super) fn create_children(&mut self, parent: ShardId, now: Now, out: &mut Effects) {
        while let Some(Some(newborn)) = self.with(parent, out, |parent, _| parent.children_mut().take_newborn()) {
            self.create_child(parent, newborn, now, out);
        }
    }

    fn create_child(&mut self, parent: ShardId, mut newborn: Newborn, now: Now, out: &mut Effects) {
        let (shard, id, machine) = (newborn.shard, newborn.id, newborn.machine.take());
        self.children.waiting.insert(parent);
        let present = self.get(shard).map(|child| child.id()).filter(|_| !planted(Mutant::ReplayResetsChild));
        if present >= Some(id) || !self.get(parent).is_some_and(|parent| split::bears(parent.group())) {
            match machine {
                Some(machine) if present == Some(id) => {
                    self.input(shard, out, |r, out| r.regain_state(machine, now, out))
                }
                other => out.garbage.extend(other.map(|machine| machine.table().clone() as _)),
            }
            return;
        }
        // The child of a split that a recovery has undone.
        if let Some(mut old) = self.take(shard).filter(|old| old.id() != id) {
            old.dissolve(out);
            self.delete_replicas(old.on_disk(), out);
        }
        self.grow(shard.0 as usize + 1);
        let machine = machine.map_or(Machine::Missing(LogIndex(newborn.point.index)), Machine::Data);
        let born = newborn.into_group(self.init(shard, id, machine), now, out).map_err(|error| error.to_string());
        if let Err(why) = born.and_then(|child| self.put(child)) {
            self.with(parent, out, |parent, out| parent.fail(format!("cannot create shard {shard}: {why}"), out));
        }
        // The table may know the child already.
        self.is_delayed = true;
        out.host.roles.push(shard);
        let waiting = [&mut self.children.earlier, &mut self.children.early].into_iter();
        let waiting = Vec::from_iter(waiting.flat_map(|all| all.extract_if(.., |(.., e)| e.to() == id)));
        for (from, process, envelope) in waiting {
            self.step(from, process, vec![envelope], now, out);
        }
    }

    /// Takes a message without a receiver.
    pub(super) fn keep_early(&mut self, from: NodeId, process: Process, envelope: Envelope) {
        // The table can have the child before the parent here has its split.
        let is_newest = self.data.len().abs_diff(envelope.shard.0 as usize) <= 1;
        if is_newest && self.children.early.len() < MAX_EARLY {
            self.children.early.push((from, process, envelope));
        }
    }

    pub(super) fn tick_children(&mut self, out: &mut Effects) {
        self.children.earlier = std::mem::take(&mut self.children.early);
        if self.children.waiting.is_empty() {
            return;
        }
        let needed = BTreeSet::from_iter(self.iter().filter_map(|child| split::depends_on(child.group())));
        for parent in std::mem::take(&mut self.children.waiting).union(&needed) {
            self.with(*parent, out, |replica, _| replica.children_mut().is_one_unsaved = needed.contains(parent));
        }
        self.children.waiting = needed;
    }

    /// The re-created parent must keep its old files until its re-created child has a checkpoint.
    pub(super) fn wait_for_heir(&mut self, parent: ShardId, child: &mut Group, out: &mut Effects) {
        child.disk_mut().inherit_from(parent);
        self.children.waiting.insert(parent);
        self.with(parent, out, |parent, _| parent.children_mut().is_one_unsaved = true);
    }

    /// Whether this shard's replica must stay for now, whatever the table says. A child that its parent creates again
    /// would have forgotten its votes.
    pub(super) fn must_stay(&self, state: &MetaState, shard: ShardId) -> bool {
        let Some(replica) = self.get(shard) else { return false };
        let origin = state.shards.get(shard.0 as usize).and_then(|shard| shard.origin);
        let origin = origin.filter(|origin| origin.has_initial(replica.id()));
        replica.has_unsaved_child()
            || self.iter().any(|child| split::awaits(child.group(), replica.group()))
            || origin.is_some_and(|origin| {
                self.get(origin.parent).is_some_and(|parent| split::may_repeat(parent.group(), origin.index))
            })
    }

    /// Whether a parent here will still create this replica. `unborn` are the shards with lower ids of which this holds.
    pub(super) fn will_be_born(
        &self,
        state: &MetaState,
        (shard, id): (ShardId, ReplicaId),
        unborn: &[ShardId],
    ) -> bool {
        let origin = state.shard(shard).and_then(|shard| shard.origin).filter(|origin| origin.has_initial(id));
        origin.is_some_and(|origin| {
            unborn.contains(&origin.parent)
                || self.get(origin.parent).is_some_and(|parent| split::may_reach(parent.group(), origin.index))
        })
    }
}

/// The slots that re-created shards had beyond those in the table, because their replicas had missed a split. A
/// re-created child without a state of its own gets them.
#[derive(Default)]
pub(super) struct Spare(Vec<(ShardId, StateMachine)>);

impl Spare {
    /// The part of the state that ends with these slots. It comes from the old replica of `source`.
    pub(super) fn trim(&mut self, source: ShardId, mut machine: StateMachine, range: SlotRange) -> StateMachine {
        if machine.table().range().can_split_at(Slot(range.end)) {
            self.0.push((source, machine.split_off(Slot(range.end))));
        }
        machine
    }

    pub(super) fn take(&mut self, range: SlotRange) -> Option<(ShardId, StateMachine)> {
        let position = self.0.iter().position(|(_, machine)| machine.table().range().covers(range))?;
        let (source, whole) = &mut self.0[position];
        if whole.table().range().start < range.start {
            return Some((*source, whole.split_off(Slot(range.start))));
        }
        Some(self.0.remove(position))
    }
}
