//! Gives the states of absorbed replicas to their heirs, and deletes what is left of them. See `docs/design/merge.md`.

use super::Replicas;
use crate::cluster::table::MetaState;
use crate::effect::Effects;
use crate::group::GroupClock;
use crate::message::United;
use crate::replica::Replica;
use crate::reshape::merge::Handover;
use crate::reshape::{merge, split};
use crema_core::mutant::{Mutant, planted};
use crema_core::{Now, ShardId, StateMachine};

impl Replicas {
    /// Call this after the flushes of each poll.
    #[inline]
    pub(super) fn hand_over_states(&mut self, now: Now, out: &mut Effects) {
        if !self.absorbing.is_empty() {
            let heirs = std::mem::take(&mut self.absorbing);
            self.absorbing = heirs.into_iter().filter(|heir| !self.hand_over(*heir, now, out)).collect();
        }
    }

    /// Returns whether the heir can go on.
    fn hand_over(&mut self, heir: ShardId, now: Now, out: &mut Effects) -> bool {
        let Some(merge) = self.with(heir, out, |left, _| left.group_mut().awaited_merge()).flatten() else {
            self.dirty.insert(heir);
            return true;
        };
        let gets_state = self.gets_state(merge.right);
        let handover = self.with(merge.right, out, |right, out| right.give_state(&merge, gets_state, out));
        let goes_on = matches!(handover, Some(Handover::State(_) | Handover::Never) | None);
        match handover.unwrap_or(Handover::Never) {
            Handover::State(state) => self.input(heir, out, |left, out| left.absorb(state, now, out)),
            Handover::Never => self.input(heir, out, |left, out| left.lose_state(now, out)),
            Handover::Applies => _ = self.dirty.insert(merge.right),
            Handover::Later => return false,
        }
        // The next entry may have been a split.
        self.create_children(heir, now, out);
        out.host.has_split = true;
        goes_on
    }

    /// After a restart: whether its parent will give it its state again.
    fn gets_state(&self, shard: ShardId) -> bool {
        let birth = self.get(shard).and_then(|child| child.group().disk().unsaved_birth());
        birth.and_then(|(parent, split)| Some((self.get(parent)?, split))).is_some_and(|(parent, split)| {
            split::may_reach(parent.group(), split)
                && (!parent.group().state().lacks_state() || self.gets_state(parent.shard()))
        })
    }

    /// The files of an absorbed shard stay until its heir here cannot apply the merge any more. Returns whether any went.
    pub(super) fn delete_absorbed(&mut self, state: &MetaState, out: &mut Effects) -> bool {
        let ended = Vec::from_iter(self.iter().filter_map(|old| Some((old.shard(), state.end_of(old.shard())?))));
        let mut has_deleted = false;
        for (shard, end) in ended {
            let is_needed = self.get(end.heir).is_some_and(|heir| match planted(Mutant::RightDeletedEarly) {
                false => split::may_repeat(heir.group(), end.merge.index),
                true => split::may_reach(heir.group(), end.merge.index),
            });
            if is_needed || self.must_stay(state, shard) {
                self.is_delayed = true;
            } else if let Some(mut old) = self.take(shard) {
                old.dissolve(out);
                self.delete_replicas(old.on_disk(), out);
                out.garbage.extend(old.machine().data().map(|data| data.table().clone() as _));
                has_deleted = true;
            }
        }
        has_deleted
    }

    /// A merge here that this table lacks.
    pub(crate) fn unreported_merge(&self, state: &MetaState) -> Option<United> {
        self.iter().find_map(|replica| merge::unreported(replica.group(), state))
    }

    /// As [`Replica::take_legacy`], with the shards here that the table has given to this one.
    pub(super) fn legacy_of(
        &mut self,
        state: &MetaState,
        old: &mut Replica,
        out: &mut Effects,
    ) -> Option<(StateMachine, GroupClock)> {
        let (applied, mut added) = (old.applied(), Vec::new());
        let (mut data, clock) = old.take_legacy(out, |data, merge, out| {
            if state.end_of(merge.right).is_some() {
                added.push(merge.right);
                self.add_legacy(state, data, merge.right, |_| merge.shift_ms, out);
                data.widen(merge.range.end);
            }
        })?;
        // Its log may end before a merge, or have other entries there.
        let placed = state.shards.get(old.shard().0 as usize).filter(|placed| data.splits().count() < placed.splits);
        if let Some(placed) = placed {
            let ends = state.shards.iter().zip(0..).filter_map(|(right, id)| Some((right.end?, ShardId(id))));
            let mut absorbed = Vec::from_iter(ends.filter(|(end, _)| end.heir == old.shard()));
            absorbed.sort_by_key(|(end, _)| end.merge);
            for (_, right) in
                absorbed.into_iter().filter(|(end, right)| end.merge.index > applied && !added.contains(right))
            {
                self.add_legacy(state, &mut data, right, |other| clock.shift_of(other), out);
            }
            data.widen(placed.range.end);
        }
        Some((data, clock))
    }

    fn add_legacy(
        &mut self,
        state: &MetaState,
        data: &mut StateMachine,
        shard: ShardId,
        shift_ms: impl FnOnce(&GroupClock) -> i64,
        out: &mut Effects,
    ) {
        let Some(mut right) = self.take(shard) else { return };
        if let Some((mut legacy, clock)) = self.legacy_of(state, &mut right, out) {
            legacy.shift_times(shift_ms(&clock));
            data.take_over(legacy, shard);
        }
        // Its files stay until the new group has a checkpoint.
        self.data[shard.0 as usize] = Some(right);
    }
}
