//! The writes that this node has reported as unknown, while a copy of them can still run. Requests for their keys wait.
//! See `docs/design/unknown-writes.md`.
//!
//! ```text
//!   unknown --a later write of its session has a reply--> settled
//!           \--it can use other shards: each of them logs a fence when a request needs it--/
//! ```

use super::flow::empty_write;
use super::flows::Flows;
use crate::effect::{ClientResult, Destination, ShardRequest};
use crate::slot_map::SlotMap;
use bytes::Bytes;
use crema_core::job::{JobRequest, UnsettledSlots};
use crema_core::mutant::{Mutant, planted};
use crema_core::operation::cross_shard::CrossShard;
use crema_core::operation::fences::SetFences;
use crema_core::shard_state::fences::{FencedWrites, MAX_FENCES_OF_PROCESS};
use crema_core::{MonoTime, Op, OpsRef, Reply, SLOT_COUNT, ShardId, Slot, SlotRange};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A larger request counts as one for all slots. Decoding it would keep the core thread.
const MAX_DECODED_BYTES: usize = 1024 * 1024;
/// So long, scripts wait for a shard that they have not declared. Then only those that reach it fail.
const UNDECLARED_PATIENCE: Duration = Duration::from_millis(250);
const WORDS: usize = SLOT_COUNT as usize / 64;

#[derive(Default)]
pub(super) struct Unsettled {
    /// Names this node in fences. `None` before cluster version 18: then it remembers nothing.
    process: Option<u64>,
    owners: SlotMap,
    sessions: BTreeMap<Destination, UnknownWrites>,
    /// The slots of those that can use other shards.
    cross_shard: Option<Slots>,
    /// Counts these writes.
    generation: u64,
    /// The slots of blocking commands that a shard can still serve.
    waiters: Option<Slots>,
    /// What the next [`SetFences`] sends.
    fences: Vec<FencedWrites>,
    /// The slots whose shards may have fences of this node. Fences follow their slots through splits and merges.
    fenced_slots: Option<Slots>,
    /// The last fences that each shard has confirmed.
    fenced: BTreeMap<ShardId, Stamp>,
    /// The sessions that need a further write, and those that have one on its way.
    wanted: BTreeSet<Destination>,
    asked: BTreeMap<Destination, Asked>,
    /// Since when scripts wait for each shard that they have not declared.
    awaited_since: BTreeMap<ShardId, MonoTime>,
    /// See [`Unsettled::take_change`].
    has_changed: bool,
}

/// Of one session.
#[derive(Default)]
struct UnknownWrites {
    /// Their highest number.
    last: u64,
    slots: Slots,
    is_cross_shard: bool,
}

/// What the success of an own write proves about fences.
enum Asked {
    Nothing,
    Fenced(Stamp),
    /// The slots that its shard had when it was sent.
    Lifted(SlotRange),
}

/// Fences cover the writes that were unknown when they were made.
#[derive(Clone, Copy, Default)]
struct Stamp {
    generation: u64,
    at: MonoTime,
}

impl Unsettled {
    pub(super) fn enable(&mut self, process: u64) {
        self.process = Some(process);
    }

    pub(super) fn set_owners(&mut self, owners: &SlotMap) {
        self.owners.clone_from(owners);
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.sessions.is_empty() && self.waiters.is_none()
    }

    // ---- what it remembers ---------------------------------------------------------------------------------------

    /// Takes a write with the numbers up to `last`.
    pub(super) fn add(&mut self, to: Destination, last: u64, ops: &[u8]) {
        if self.process.is_none() || planted(Mutant::ReadBeforeUnknownWrite) {
            return;
        }
        let writes = self.sessions.entry(to).or_default();
        if show_slots(ops, |slots| writes.slots.insert(slots)) {
            writes.slots.insert(SlotRange::ALL);
        }
        // Each cross-shard request counts as a script.
        let is_cross_shard = OpsRef::trusted(ops).is_ok_and(|ops| ops.has_script());
        (writes.last, writes.is_cross_shard) = (writes.last.max(last), writes.is_cross_shard || is_cross_shard);
        if writes.is_cross_shard {
            self.generation += 1;
            self.cross_shard.get_or_insert_default().unite(&writes.slots);
        }
        self.wanted.insert(to);
        self.has_changed = true;
    }

    pub(super) fn set_waiters(&mut self, slots: impl Iterator<Item = Slot>) {
        self.waiters = None;
        for slot in slots.filter(|_| self.process.is_some() && !planted(Mutant::ReadBeforeUnknownPop)) {
            self.waiters.get_or_insert_default().insert(SlotRange::only(slot));
        }
        self.has_changed = true;
    }

    /// Forgets the writes that are settled, and then lifts their fences.
    pub(super) fn forget_settled(&mut self, flows: &Flows) {
        let before = self.sessions.len();
        self.sessions.retain(|to, writes| !flows.has_settled(*to, writes.last));
        if self.sessions.len() == before {
            return;
        }
        (self.cross_shard, self.has_changed) = (None, true);
        for writes in self.sessions.values().filter(|writes| writes.is_cross_shard) {
            self.cross_shard.get_or_insert_default().unite(&writes.slots);
        }
        self.lift_needless_fences();
    }

    fn lift_needless_fences(&mut self) {
        let (None, Some(fenced)) = (&self.cross_shard, &self.fenced_slots) else { return };
        self.fenced.clear();
        let shards = self.owners.within(SlotRange::ALL).iter().filter(|(slots, _)| fenced.intersects(*slots));
        let due = shards.map(|(_, shard)| Destination::Shard(*shard)).filter(|to| !self.is_lifting(*to));
        let due = Vec::from_iter(due);
        self.wanted.extend(due);
    }

    fn is_lifting(&self, to: Destination) -> bool {
        matches!(self.asked.get(&to), Some(Asked::Lifted(_)))
    }

    /// Whether [`Unsettled::blocker_of`] or [`Unsettled::has_unknown_write`] may have other results than at the last call.
    #[inline]
    pub(super) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    #[inline]
    pub(super) fn has_change(&self) -> bool {
        self.has_changed
    }

    // ---- who must wait -------------------------------------------------------------------------------------------

    /// The shard at which a write can still reach the keys of the request. It asks that shard to settle it.
    /// It tells a script which further shards it must not use.
    pub(super) fn blocker_of(&mut self, request: &mut ShardRequest, is_logged: bool, now: MonoTime) -> Option<ShardId> {
        let mut named = Vec::new();
        let reaches_further = show_slots(&request.ops, |slots| named.push(slots));
        let mut used = Vec::new();
        match request.to.shard() {
            Some(shard) if reaches_further => used.push((shard, self.slots_of(shard))),
            Some(shard) => used.extend(named.into_iter().map(|slots| (shard, slots))),
            None => named.into_iter().for_each(|slots| {
                let owners = self.owners.within(slots).iter();
                used.extend(owners.map(|(all, shard)| (*shard, if reaches_further { *all } else { slots })));
            }),
        }
        let is_unsettled = |shard: ShardId, slots: SlotRange| {
            // A session keeps the order of its own writes.
            let follows = is_logged && request.to == Destination::Shard(shard);
            !follows && self.is_in_session(shard, slots)
                || self.lacks_fence(shard, slots, request.arrived)
                || !request.gives_elements_back() && self.has_waiter(slots)
        };
        used.retain(|(shard, slots)| is_unsettled(*shard, *slots));
        let can_leave = reaches_further && OpsRef::trusted(&request.ops).is_ok_and(|ops| ops.has_script());
        let all = if can_leave { self.owners.within(SlotRange::ALL) } else { &[] };
        let further = Vec::from_iter(all.iter().copied().filter(|(slots, shard)| is_unsettled(*shard, *slots)));
        let mut blocker = used.first().map(|(shard, _)| *shard);
        self.wanted.extend(used.iter().map(|(shard, _)| Destination::Shard(*shard)));
        for (slots, shard) in &further {
            self.wanted.insert(Destination::Shard(*shard));
            // A shard with an unknown write has not answered for a whole deadline.
            let has_stalled = Flows::to(*shard).any(|to| self.sessions.contains_key(&to)) || self.has_waiter(*slots);
            if !has_stalled && now.since(*self.awaited_since.entry(*shard).or_insert(now)) < UNDECLARED_PATIENCE {
                blocker = blocker.or(Some(*shard));
            }
        }
        request.unsettled = UnsettledSlots::new(further.into_iter().map(|(slots, _)| slots).collect());
        blocker
    }

    /// Whether the node's own replica must answer no read of these slots.
    pub(super) fn has_unknown_write(&self, shard: ShardId, slots: SlotRange) -> bool {
        !self.is_empty() && !planted(Mutant::LeaseBeforeUnknownWrite) && self.reaches(shard, slots, MonoTime(u64::MAX))
    }

    /// Whether a write that was reported before this time can still change the slots.
    fn reaches(&self, shard: ShardId, slots: SlotRange, before: MonoTime) -> bool {
        self.is_in_session(shard, slots) || self.lacks_fence(shard, slots, before) || self.has_waiter(slots)
    }

    fn is_in_session(&self, shard: ShardId, slots: SlotRange) -> bool {
        self.sessions.get(&shard.into()).is_some_and(|writes| writes.slots.intersects(slots))
    }

    fn lacks_fence(&self, shard: ShardId, slots: SlotRange, before: MonoTime) -> bool {
        let is_fenced = |stamp: &Stamp| stamp.generation == self.generation || stamp.at > before;
        self.cross_shard.as_ref().is_some_and(|set| set.intersects(slots))
            && !self.fenced.get(&shard).is_some_and(is_fenced)
    }

    fn has_waiter(&self, slots: SlotRange) -> bool {
        self.waiters.as_ref().is_some_and(|set| set.intersects(slots))
    }

    /// All slots, if the shard has ended.
    fn slots_of(&self, shard: ShardId) -> SlotRange {
        let owned = self.owners.within(SlotRange::ALL).iter().find(|(_, owner)| *owner == shard);
        owned.map_or(SlotRange::ALL, |(slots, _)| *slots)
    }

    // ---- its own writes ------------------------------------------------------------------------------------------

    /// Repeats what has failed.
    pub(super) fn tick(&mut self) {
        self.wanted.extend(self.sessions.keys());
        self.lift_needless_fences();
        let mut awaited = std::mem::take(&mut self.awaited_since);
        awaited.retain(|shard, since| self.reaches(*shard, self.slots_of(*shard), *since));
        self.awaited_since = awaited;
    }

    #[inline]
    pub(super) fn has_writes_to_send(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// The writes to send now. Give their results to [`Unsettled::take_result`].
    pub(super) fn take_writes(&mut self, flows: &Flows, now: MonoTime) -> Vec<(Destination, Bytes)> {
        let due = Vec::from_iter(self.wanted.iter().copied().filter(|to| !self.asked.contains_key(to)));
        self.wanted.retain(|to| self.asked.contains_key(to));
        let (Some(process), false) = (self.process, due.is_empty()) else { return Vec::new() };
        let (mut fences, mut writes) = (Vec::new(), Vec::new());
        for (to, _) in self.sessions.iter().filter(|(_, writes)| writes.is_cross_shard) {
            let (shard, is_cross_shard_session) = (to.receiver(), to.shard().is_none());
            let fence = |(first, last)| FencedWrites { shard, is_cross_shard_session, first, last };
            fences.extend(flows.ended_numbers(*to).into_iter().map(fence));
        }
        // With too many, requests wait until some sessions are settled.
        let stamp = (fences.len() <= MAX_FENCES_OF_PROCESS).then_some(Stamp { generation: self.generation, at: now });
        if stamp.is_some() {
            self.fences = fences;
        }
        for to in due.into_iter().filter(|to| flows.takes_requests(*to)) {
            let owned = self.owners.within(SlotRange::ALL).iter().find(|(_, shard)| Some(*shard) == to.shard());
            let (ops, asked) = match owned {
                Some(&(slots, _)) => {
                    let (slot, list) = (Slot(slots.start), &SetFences::list_of(&self.fences));
                    let ops = crema_core::encode_ops(&[SetFences { slot, process, list }.into()]);
                    (ops.expect("the list is short"), self.note_fences(slots, stamp))
                }
                None => (empty_write(to), Asked::Nothing),
            };
            self.asked.insert(to, asked);
            writes.push((to, ops));
        }
        writes
    }

    /// The list is sent to the shard of these slots.
    fn note_fences(&mut self, slots: SlotRange, stamp: Option<Stamp>) -> Asked {
        if self.fences.is_empty() {
            return Asked::Lifted(slots);
        }
        self.fenced_slots.get_or_insert_default().insert(slots);
        stamp.map_or(Asked::Nothing, Asked::Fenced)
    }

    pub(super) fn take_result(&mut self, to: Destination, result: &ClientResult) {
        let shard = to.receiver();
        match self.asked.remove(&to).filter(|_| *result == ClientResult::Reply(Reply::Ok)) {
            Some(Asked::Fenced(stamp)) if self.cross_shard.is_some() => {
                self.fenced.insert(shard, stamp);
                self.has_changed = true;
            }
            Some(Asked::Lifted(slots)) if slots == self.slots_of(shard) => {
                self.fenced_slots = self.fenced_slots.take().and_then(|fenced| fenced.without(slots));
            }
            _ => {}
        }
    }
}

/// Shows the slots that a request names. Returns whether it can use others.
fn show_slots(request: &[u8], mut show: impl FnMut(SlotRange)) -> bool {
    if request.len() > MAX_DECODED_BYTES {
        show(SlotRange::ALL);
        return true;
    }
    let ops = CrossShard::inner(request);
    let has = |is: fn(Op<'_>) -> bool| OpsRef::trusted(ops).is_ok_and(|ops| ops.iter().any(is));
    if has(|op| op.has_undeclared_keys()) {
        show(SlotRange::ALL);
        return true;
    }
    JobRequest::named_slots(ops, show) || has(|op| matches!(op, Op::Scan(_) | Op::ScanType(_) | Op::Uploaded(_)))
}

/// One bit for each slot.
struct Slots(Box<[u64; WORDS]>);

impl Default for Slots {
    fn default() -> Slots {
        Slots(Box::new([0; WORDS]))
    }
}

impl Slots {
    /// The words with these slots, and their bits.
    fn masks(slots: SlotRange) -> impl Iterator<Item = (usize, u64)> {
        let (start, end) = (usize::from(slots.start), usize::from(slots.end));
        let below =
            |slot: usize, word: usize| u64::MAX.unbounded_shr(64 - slot.saturating_sub(64 * word).min(64) as u32);
        (start / 64..end.div_ceil(64)).map(move |word| (word, below(end, word) & !below(start, word)))
    }

    fn insert(&mut self, slots: SlotRange) {
        Slots::masks(slots).for_each(|(word, mask)| self.0[word] |= mask);
    }

    /// `None` if no slot remains.
    fn without(mut self, slots: SlotRange) -> Option<Slots> {
        Slots::masks(slots).for_each(|(word, mask)| self.0[word] &= !mask);
        self.intersects(SlotRange::ALL).then_some(self)
    }

    fn intersects(&self, slots: SlotRange) -> bool {
        Slots::masks(slots).any(|(word, mask)| self.0[word] & mask != 0)
    }

    fn unite(&mut self, other: &Slots) {
        self.0.iter_mut().zip(other.0.iter()).for_each(|(own, other)| *own |= other);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_has_exactly_its_slots() {
        for (start, end) in [(0, 1), (63, 65), (64, 128), (100, 9_000), (16_383, 16_384), (0, 16_384)] {
            let mut set = Slots::default();
            set.insert(SlotRange { start, end });
            let members = (0..SLOT_COUNT).filter(|slot| set.intersects(SlotRange::only(Slot(*slot))));
            assert!(members.eq(start..end), "{start}..{end}");
        }
    }
}
