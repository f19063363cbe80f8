//! Keeps a shard within its memory limit: removes expired keys, and evicts others.
//!
//! Keys are removed only by log entries, so all replicas agree. The leader chooses them by its accesses.

use super::{Machine, Queued, Replica};
use crate::message::Need;
use crema_core::limits::MAX_VICTIMS;
use crema_core::mutant::{Mutant, planted};
use crema_core::{
    EvictionPolicy, LimitPolicy, LogTime, MemoryLimits, Now, OpsRef, StateMachine, encode_remove, encode_set_limits,
};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Doubles while more keys have expired, up to [`MAX_VICTIMS`]: with ticks of 50 ms, 80,000 per second and shard.
const FEW_EXPIRED: usize = 256;
/// Eviction starts when less than half of this part of the limit is free, and stops when a whole part is.
const ROOM_PARTS: u64 = 64;
/// A shard is near its limit when less than this part is free.
const NEAR_PARTS: u64 = 16;

/// Bytes of memory for a key in addition to its length.
const KEY_OVERHEAD: u64 = 64;

/// Most bytes of memory for a write: the store's `record_bytes` rounds up by less than a half. `APPEND` to a large
/// value may take more.
pub(super) fn room_of(item: &Queued) -> u64 {
    let Queued::Write { ops, script, extra_growth, .. } = item else { return 0 };
    let keys = OpsRef::trusted(ops).map_or(1, |ops| ops.len() as u64);
    let len = ops.len() as u64;
    len + len / 2 + keys * KEY_OVERHEAD + extra_growth + script.map_or(0, |script| script.needs_bytes)
}

/// Memory options of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryOptions {
    /// Most bytes of memory for the node; 0 for no limit.
    pub max_memory: u64,
    /// Which keys to evict when a shard is full. `None`: it refuses writes.
    pub eviction: Option<EvictionPolicy>,
}

#[derive(Debug)]
pub(super) struct Memory {
    eviction: Option<EvictionPolicy>,
    /// See [`crate::cluster::budget`]: 0 for no limit, `None` until placement is known.
    budget: Option<u64>,
    /// Whether the last budget left almost no room. Otherwise the budget grows with the need, and nothing is removed or
    /// refused for lack of memory.
    full: bool,
    /// Expired keys that the next tick looks for.
    effort: usize,
    /// Index of an unapplied entry that evicts keys.
    making_room: Option<u64>,
    /// Bytes that it frees.
    frees: u64,
    /// Last index and bytes of each unapplied write entry. Counted only near a limit.
    in_flight: VecDeque<(u64, u64)>,
    in_flight_bytes: u64,
    coming: u64,
    /// Index of an unapplied entry that removes expired keys. Until then the same keys would be found again.
    removing: Option<u64>,
    /// Index and limit of an unapplied entry that sets the limits.
    limiting: Option<(u64, u64)>,
}

impl Memory {
    pub(super) fn new(eviction: Option<EvictionPolicy>) -> Self {
        Memory {
            eviction,
            budget: None,
            full: true,
            effort: FEW_EXPIRED,
            making_room: None,
            frees: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            coming: 0,
            removing: None,
            limiting: None,
        }
    }

    /// Whether an unapplied entry evicts keys or changes the limits.
    pub(super) fn changes_room(&self) -> bool {
        self.making_room.is_some() || self.limiting.is_some()
    }

    /// Whether a larger budget or eviction can make so much room.
    pub(super) fn can_make_room(&self, bytes: u64) -> bool {
        !self.full || self.budget.is_some_and(|budget| bytes <= budget / 2)
    }

    /// The next proposal has writes that need these bytes.
    pub(super) fn will_propose(&mut self, bytes: u64) {
        self.coming = bytes;
    }

    fn limits(&self) -> MemoryLimits {
        let policy = if self.eviction.is_some() { LimitPolicy::Evict } else { LimitPolicy::Refuse };
        MemoryLimits { max_bytes: self.budget.unwrap_or(0), policy }
    }
}

impl Replica {
    /// Sets the shard's budget; 0 for no limit.
    pub fn set_budget(&mut self, bytes: u64) {
        let held = self.need().map_or(0, |need| need.held);
        self.memory.budget = Some(bytes);
        self.memory.full = held.saturating_add(bytes / NEAR_PARTS) > bytes;
        // A sleeping leader would never write the limits.
        if self.asleep && self.leads() && self.wanted_limits(0).is_some() {
            self.wake();
        }
    }

    /// The memory that the shard needs, if known here.
    pub fn need(&self) -> Option<Need> {
        let Machine::Data(machine) = &self.machine else { return None };
        let waiting = if self.leads() { self.memory.in_flight_bytes + self.queue_room() } else { 0 };
        let need = Need { held: machine.used() + waiting, fixed: machine.fixed(self.memory.eviction) };
        (!self.empty && !self.failed).then_some(need)
    }

    /// Whether the keys that cannot be evicted have nearly reached the budget.
    pub fn is_full(&self) -> bool {
        let near = |(need, budget): (Need, u64)| budget > 0 && need.fixed > budget - budget / NEAR_PARTS;
        self.need().zip(self.memory.budget).is_some_and(near)
    }

    /// See [`StateMachine::extra_growth`]. No key is evicted for a write that cannot fit anyway.
    pub(super) fn extra_growth(&self, ops: &[u8]) -> u64 {
        let (Machine::Data(machine), Some(1..)) = (&self.machine, self.memory.budget) else { return 0 };
        let bytes = OpsRef::trusted(ops).map_or(0, |ops| machine.extra_growth(ops));
        if self.memory.can_make_room(bytes) { bytes } else { 0 }
    }

    pub(super) fn queue_room(&self) -> u64 {
        self.queue.iter().map(room_of).sum()
    }

    /// Whether writes wait for the budget to grow.
    pub fn waits_for_memory(&self) -> bool {
        self.leads() && !self.queue.is_empty() && !self.memory.full
    }

    /// Budgets change often. So limits are written only if the shard is near the old or new ones after `coming` more
    /// bytes of writes.
    pub(super) fn wanted_limits(&self, coming: u64) -> Option<MemoryLimits> {
        let Machine::Data(machine) = &self.machine else { return None };
        let (held, wanted) = (machine.limits(), self.memory.limits());
        // Without a limit the policy has no effect.
        if self.memory.budget.is_none() || held == wanted || (held.max_bytes, wanted.max_bytes) == (0, 0) {
            return None;
        }
        let least = held.max_bytes.min(wanted.max_bytes);
        let near = machine.used() + self.memory.in_flight_bytes + coming > least - least / NEAR_PARTS;
        let differ = held.max_bytes.abs_diff(wanted.max_bytes) > least / ROOM_PARTS;
        (least == 0 || held.policy != wanted.policy || near && differ).then_some(wanted)
    }

    /// The entry goes before the writes that need it.
    fn keep_limits(&mut self, coming: u64, now: Now) {
        let applied = self.applied().0;
        self.memory.limiting.take_if(|(index, _)| *index <= applied);
        let Some(wanted) = self.wanted_limits(coming) else { return };
        self.quiet_ticks = 0;
        if self.memory.limiting.is_none() && self.fits(wanted) {
            let entry = encode_set_limits(self.stamp(now), wanted);
            self.queue.insert(0, Queued::Command(entry));
            self.memory.limiting = Some((self.raw.raft.raft_log.last_index() + 1, wanted.max_bytes));
        }
    }

    /// A shard that can evict keys shrinks before it gets a lower limit. Otherwise it would refuse writes until then.
    fn fits(&self, wanted: MemoryLimits) -> bool {
        let Machine::Data(machine) = &self.machine else { return false };
        let evicts = wanted.policy == LimitPolicy::Evict && machine.limits().policy == LimitPolicy::Evict;
        let bounded = wanted.max_bytes != 0 && machine.limits().max_bytes != 0;
        !(evicts && bounded) || machine.used() <= wanted.max_bytes || !self.can_evict(machine)
    }

    fn can_evict(&self, machine: &StateMachine) -> bool {
        self.memory.eviction.is_some() && machine.fixed(self.memory.eviction) < machine.used()
    }

    fn room_limit(&self, machine: &StateMachine) -> u64 {
        let (held, wanted) = (machine.limits().max_bytes, self.memory.budget.unwrap_or(0));
        if wanted == 0 { held } else { held.min(wanted) }
    }

    /// Whether this replica leads and has expired keys or replies to remove.
    pub fn has_expired(&self, now: Now) -> bool {
        let Machine::Data(m) = &self.machine else { return false };
        self.leads() && m.next_expiry_hint().into_iter().chain(m.replies_expire_at()).any(|at| at < self.stamp(now))
    }

    pub(super) fn keep_memory(&mut self, now: Now) {
        self.remove_expired(now);
        self.make_room(0, now);
    }

    fn remove_expired(&mut self, now: Now) {
        if !self.has_expired(now) || self.raw.raft.lead_transferee.is_some() {
            self.memory.effort = FEW_EXPIRED;
            return;
        }
        self.quiet_ticks = 0;
        let applied = self.applied().0;
        self.memory.removing.take_if(|index| *index <= applied);
        if self.memory.removing.is_some() {
            return;
        }
        let estimate = self.stamp(now);
        if planted(Mutant::OwnExpiry) {
            return self.expire_by_own_clock(estimate);
        }
        let effort = self.memory.effort;
        let Machine::Data(machine) = &mut self.machine else { return };
        let victims = machine.expired(estimate, effort);
        let more = victims.len() >= effort;
        // `effort` is at most `MAX_VICTIMS`, so the entry can be encoded.
        let is_due = !victims.is_empty() || machine.replies_expire_at().is_some_and(|at| at < estimate);
        if let (true, Ok(entry)) = (is_due, encode_remove(estimate, &victims, true)) {
            self.queue.push(Queued::Command(entry));
            self.memory.removing = Some(self.raw.raft.raft_log.last_index() + 1);
        }
        self.memory.effort = if more { (effort * 2).min(MAX_VICTIMS) } else { (effort / 2).max(FEW_EXPIRED) };
    }

    /// For [`Mutant::OwnExpiry`].
    #[cfg(feature = "mutants")]
    fn expire_by_own_clock(&mut self, estimate: LogTime) {
        if let Machine::Data(m) = &mut self.machine {
            m.expire_alone(estimate);
        }
    }

    #[cfg(not(feature = "mutants"))]
    fn expire_by_own_clock(&mut self, _: LogTime) {}

    /// Evicts keys if the shard is near its limit after `coming` more bytes of writes. Only one such entry is in
    /// flight, because apply shows how much it freed.
    pub(super) fn make_room(&mut self, coming: u64, now: Now) {
        self.forget_applied_writes();
        self.keep_limits(coming, now);
        let applied = self.applied().0;
        self.memory.making_room.take_if(|index| *index <= applied);
        // An earlier leader's unapplied evictions would be counted twice.
        if self.applied_term != self.term() {
            return;
        }
        let (Some(policy), stamp) = (self.memory.eviction, self.stamp(now)) else { return };
        let Machine::Data(machine) = &self.machine else { return };
        let (limits, max) = (machine.limits(), self.room_limit(machine));
        let busy = self.memory.making_room.is_some() || !self.memory.full;
        if limits.max_bytes == 0 || limits.policy != LimitPolicy::Evict || busy {
            return;
        }
        let part = max / ROOM_PARTS;
        let coming = coming.min(max / 2);
        let used = machine.used() + self.memory.in_flight_bytes + coming;
        if used + part / 2 <= max {
            return;
        }
        let Machine::Data(machine) = &mut self.machine else { return };
        let wanted = used + part - max;
        let victims = machine.victims(policy, wanted, MAX_VICTIMS);
        let frees = if victims.len() < MAX_VICTIMS { wanted } else { 0 };
        if victims.is_empty() {
            return;
        }
        if let Ok(entry) = encode_remove(stamp, &victims, false) {
            self.quiet_ticks = 0;
            // Before the writes that need the memory.
            self.queue.insert(0, Queued::Command(entry));
            self.memory.making_room = Some(self.raw.raft.raft_log.last_index() + 1);
            self.memory.frees = frees;
        }
    }

    /// Bytes of writes that may be proposed now; `None` for no limit. Further writes wait, because the budget is about
    /// to grow or keys are being removed.
    fn allowance(&self) -> Option<u64> {
        let Machine::Data(machine) = &self.machine else { return None };
        let mut limits = machine.limits();
        if let Some((_, coming)) = self.memory.limiting.filter(|(_, coming)| *coming > 0) {
            limits.max_bytes = if limits.max_bytes == 0 { coming } else { limits.max_bytes.min(coming) };
        }
        let evicts = limits.policy == LimitPolicy::Evict && self.can_evict(machine);
        let full = self.memory.full;
        if limits.max_bytes == 0 || full && !evicts {
            return None;
        }
        // An earlier leader's limits may not be applied yet.
        if self.applied_term != self.term() {
            return Some(0);
        }
        let frees = if self.memory.making_room.is_some() { self.memory.frees } else { 0 };
        let most = match self.memory.budget {
            Some(budget) if !full => limits.max_bytes.min(budget),
            _ => limits.max_bytes + limits.max_bytes / 32 + frees,
        };
        Some(most.saturating_sub(machine.used() + self.memory.in_flight_bytes))
    }

    /// How many of the first queued writes fit into memory; `usize::MAX` without a limit.
    pub(super) fn writes_that_fit(&self) -> usize {
        let Some(allowance) = self.allowance() else { return usize::MAX };
        let behind = self.applied_term != self.term();
        let in_progress = behind || !self.memory.in_flight.is_empty() || self.memory.making_room.is_some();
        // With nothing in flight, the first write always goes, unless the budget is about to grow.
        let least = usize::from(!in_progress && self.memory.full);
        let mut bytes = 0;
        let writes = self.queue.iter().filter(|item| item.is_write());
        let fit = writes.take_while(|item| {
            bytes += room_of(item);
            bytes <= allowance
        });
        fit.count().max(least)
    }

    /// Takes all requests except writes, and the first writes that fit.
    pub(super) fn take_proposable(&mut self) -> Vec<Queued> {
        let mut writes = self.writes_that_fit();
        if writes == usize::MAX {
            self.queue_bytes = 0;
            return std::mem::take(&mut self.queue);
        }
        let goes = |item: &mut Queued| match item {
            Queued::Write { .. } if writes == 0 => false,
            Queued::Write { ops, .. } => {
                writes -= 1;
                self.queue_bytes -= ops.len();
                true
            }
            Queued::Open { .. } | Queued::Command(_) => true,
        };
        let taken: Vec<Queued> = self.queue.extract_if(.., goes).collect();
        self.memory.will_propose(taken.iter().map(room_of).sum());
        taken
    }

    pub(super) fn writes_proposed(&mut self, index: u64) {
        let bytes = std::mem::take(&mut self.memory.coming);
        if bytes > 0 {
            self.memory.in_flight.push_back((index, bytes));
            self.memory.in_flight_bytes += bytes;
        }
    }

    /// A new leader counts the unapplied entries of earlier ones.
    pub(super) fn count_unapplied_entries(&mut self) {
        let (applied, store) = (self.applied().0, self.raw.store());
        let (index, bytes) = (store.last(), store.bytes_behind(applied) as u64);
        if bytes > 0 {
            self.memory.in_flight.push_back((index, bytes));
            self.memory.in_flight_bytes += bytes;
        }
    }

    fn forget_applied_writes(&mut self) {
        let applied = self.applied().0;
        while let Some((_, bytes)) = self.memory.in_flight.front().copied().filter(|(index, _)| *index <= applied) {
            self.memory.in_flight.pop_front();
            self.memory.in_flight_bytes -= bytes;
        }
    }

    /// These entries may not have been proposed, so they are queued again.
    pub(super) fn forget_pending_entries(&mut self) {
        self.memory.making_room = None;
        self.memory.removing = None;
        self.memory.limiting = None;
        self.memory.coming = 0;
    }

    pub(super) fn forget_leader_memory(&mut self) {
        self.forget_pending_entries();
        (self.memory.in_flight, self.memory.in_flight_bytes) = (VecDeque::new(), 0);
        if let Machine::Data(m) = &mut self.machine {
            m.forget_victims();
        }
    }
}
