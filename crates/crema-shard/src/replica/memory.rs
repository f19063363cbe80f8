//! Keeps a shard within its memory limit: removes expired keys, and evicts others.
//!
//! Keys are removed only by log entries, so all replicas agree. The leader chooses them by its accesses.

use super::queue::Queued;
use super::{Machine, Replica};
use crate::cluster::budget::Budget;
use crate::message::Usage;
use crate::message::shared::{Setting, Shared};
use crate::timing::Timing;
use crema_core::limits::MAX_VICTIMS;
use crema_core::mutant::{Mutant, planted};
use crema_core::script_job::Reserve;
use crema_core::{
    EvictionPolicy, LimitPolicy, LogTime, MemoryLimits, Now, Op, OpsRef, SessionTag, StateMachine, encode_evict,
    encode_remove, encode_set_headroom, encode_set_limits,
};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Doubles while more keys have expired, up to [`MAX_VICTIMS`]: with ticks of 50 ms, 80,000 per second and shard.
const FEW_EXPIRED: usize = 256;
/// Eviction starts when less than half of this part of the limit is free, and stops when a whole part is.
const ROOM_PARTS: u64 = 64;
/// A shard is near its limit when less than this part is free.
const NEAR_PARTS: u64 = 16;

/// Room for a write comes within a few ticks. After so many, keys of any age are evicted for it.
const PATIENCE_TICKS: u32 = 10;
/// The leader remembers the needs of so many delayed writes. Others are delayed again.
const MAX_DELAYED: usize = 64;

/// Bytes of memory for a key in addition to its length.
const KEY_OVERHEAD: u64 = 64;

/// Memory options of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryOptions {
    /// Most bytes of memory for the node; 0 for no limit.
    pub max_memory: u64,
    /// Which keys to evict when a shard is full. `None`: it refuses writes.
    pub eviction: Option<EvictionPolicy>,
}

impl MemoryOptions {
    /// With the settings that commands have changed.
    pub fn overridden_by(self, shared: &Shared) -> MemoryOptions {
        let eviction = shared.text(Setting::Eviction).and_then(|name| EvictionPolicy::by_name(name).ok());
        MemoryOptions {
            max_memory: shared.number(Setting::MaxMemory).unwrap_or(self.max_memory),
            eviction: eviction.unwrap_or(self.eviction),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Memory {
    eviction: Option<EvictionPolicy>,
    /// `None` until placement is known.
    budget: Option<Budget>,
    /// What the shard used when it got the budget.
    used_then: u64,
    /// Ticks for which the first queued write has waited for memory.
    waited: u32,
    /// Writes that `apply` has delayed, with the bytes that they need. Their gateways send them again.
    delayed: VecDeque<(SessionTag, u64)>,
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
    /// Index of an unapplied entry that sets the headroom.
    announcing: Option<u64>,
}

impl Memory {
    pub(super) fn new(eviction: Option<EvictionPolicy>) -> Self {
        Memory { eviction, effort: FEW_EXPIRED, ..Memory::default() }
    }

    /// Whether an unapplied entry evicts keys or changes the limits.
    pub(super) fn changes_room(&self) -> bool {
        self.making_room.is_some() || self.limiting.is_some() || self.announcing.is_some()
    }

    fn budget(&self) -> Budget {
        self.budget.unwrap_or_default()
    }

    pub(super) fn reserve(&self) -> Reserve {
        Reserve { headroom: self.budget().headroom, ceiling: self.used_then + self.budget().overdraft }
    }

    /// Takes [`crema_core::Applied::need_memory`].
    pub(super) fn delay(&mut self, writes: Vec<(SessionTag, u64)>) {
        self.delayed.extend(writes);
        self.delayed.drain(..self.delayed.len().saturating_sub(MAX_DELAYED));
    }

    /// The next proposal has writes that need these bytes.
    pub(super) fn will_propose(&mut self, bytes: u64) {
        (self.coming, self.waited) = (bytes, 0);
    }

    /// A hold that has waited for so many bytes begins.
    pub(super) fn hold_granted(&mut self, room: u64) {
        if room > 0 {
            self.waited = 0;
        }
    }

    /// The proposal ends at `index`.
    pub(super) fn proposed(&mut self, index: u64) {
        let bytes = std::mem::take(&mut self.coming);
        self.count_in_flight(index, bytes);
    }

    /// Raft has refused the proposal, so its entries are queued again.
    pub(super) fn refused(&mut self) {
        (self.making_room, self.removing, self.limiting, self.announcing, self.coming) = (None, None, None, None, 0);
    }

    fn count_in_flight(&mut self, index: u64, bytes: u64) {
        if bytes > 0 {
            self.in_flight.push_back((index, bytes));
            self.in_flight_bytes += bytes;
        }
    }

    fn limits(&self) -> MemoryLimits {
        let policy = if self.eviction.is_some() { LimitPolicy::Evict } else { LimitPolicy::Refuse };
        MemoryLimits { max_bytes: self.budget().bytes, policy }
    }
}

impl Replica {
    /// Takes the settings that can change. The next [`Replica::set_budget`] puts a new policy into the log.
    pub fn tune(&mut self, timing: Timing, eviction: Option<EvictionPolicy>, max_log_bytes: usize) {
        (self.timing, self.memory.eviction, self.max_log_bytes) = (timing, eviction, max_log_bytes);
    }

    /// Whether the log has set one.
    pub fn has_memory_limit(&self) -> bool {
        matches!(&self.machine, Machine::Data(machine) if machine.limits().max_bytes > 0)
    }

    /// Sets the shard's budget.
    pub fn set_budget(&mut self, budget: Budget) {
        self.memory.budget = Some(budget);
        self.memory.used_then = self.size().map_or(0, |size| size.fixed + size.evictable);
        // A sleeping leader would never write the limits.
        if self.asleep() && self.leads() && self.wanted_limits(0).is_some() {
            self.wake();
        }
    }

    /// The part of its usage that each replica knows, if it has a state.
    pub fn size(&self) -> Option<Usage> {
        let Machine::Data(machine) = &self.machine else { return None };
        let fixed = machine.fixed(self.memory.eviction);
        (!self.empty && !self.failed).then(|| Usage { fixed, evictable: machine.used() - fixed, ..Usage::default() })
    }

    /// As the leader.
    pub fn measure_usage(&mut self, now: Now) -> Option<Usage> {
        let (size, stamp, queued) = (self.size()?, self.stamp(now), self.leader.queue.room());
        self.forget_applied_writes();
        let first = self.leader.queue.first_room();
        let Machine::Data(machine) = &mut self.machine else { return None };
        let age_ms = self.memory.eviction.map_or(0, |policy| machine.victim_age_ms(policy, stamp));
        let grown = self.memory.budget.map_or(0, |_| machine.used().saturating_sub(self.memory.used_then));
        Some(Usage { next: self.memory.in_flight_bytes + first, later: queued - first + grown, age_ms, ..size })
    }

    /// Whether the keys that cannot be evicted have nearly reached the budget.
    pub fn is_full(&self) -> bool {
        let budget = self.memory.budget().bytes;
        budget > 0 && self.size().is_some_and(|size| size.fixed > budget - budget / NEAR_PARTS)
    }

    /// The memory for a new write: what `apply` has reported, or else an estimate. It is 0 if the shard may not get so
    /// much, so that no key is evicted for a write that cannot fit.
    pub(super) fn room_for(&mut self, tag: SessionTag, ops: &[u8]) -> u64 {
        let (Machine::Data(machine), Ok(parsed)) = (&self.machine, OpsRef::trusted(ops)) else { return 0 };
        let budget = self.memory.budget();
        let is_same = |(other, _): &(SessionTag, u64)| (other.session, other.seq) == (tag.session, tag.seq);
        let bytes = match self.memory.delayed.iter().rposition(is_same) {
            Some(position) => self.memory.delayed[position].1,
            // The store's `record_bytes` rounds up by less than a half.
            None if budget.bytes > 0 => {
                match parsed.iter().next() {
                    // The first chunk takes the memory of all. A string in pages needs a little more.
                    Some(Op::Stage(chunk)) => u64::from(chunk.at == 0) * (chunk.total + chunk.total / 8),
                    _ => ops.len() as u64 * 3 / 2 + parsed.len() as u64 * KEY_OVERHEAD + machine.extra_growth(parsed),
                }
            }
            None => 0,
        };
        if bytes <= budget.headroom { bytes } else { 0 }
    }

    /// Whether the first queued write, or the next hold, waits for memory.
    pub fn waits_for_memory(&self) -> bool {
        let write_waits = || self.leader.queue.writes().next().is_some() && self.writes_that_fit() == 0;
        self.leads() && (write_waits() || !self.has_room_for_hold())
    }

    /// The limit in the log must have the room, because the job checks against it.
    pub(super) fn has_room_for_hold(&self) -> bool {
        let room = self.leader.queue.hold_room;
        let fits = || !self.memory.changes_room() && self.allowance().is_none_or(|allowance| room <= allowance);
        room == 0 || room > self.memory.budget().headroom || fits() || self.memory.waited >= 2 * PATIENCE_TICKS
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
        let (least, soon) =
            (held.max_bytes.min(wanted.max_bytes), machine.used() + self.memory.in_flight_bytes + coming);
        let near = soon > least - least / NEAR_PARTS;
        let differ = held.max_bytes.abs_diff(wanted.max_bytes) > least / ROOM_PARTS;
        let makes_room = self.memory.waited > 0 && wanted.max_bytes > held.max_bytes;
        (least == 0 || held.policy != wanted.policy || near && differ || makes_room).then_some(wanted)
    }

    /// Headroom changes all the time. A value that is too high only delays a write, so it falls only after that.
    fn keep_headroom(&mut self, now: Now) {
        let Machine::Data(machine) = &self.machine else { return };
        let (applied, held, wanted) = (self.applied().0, machine.headroom(), self.memory.budget().headroom);
        self.memory.announcing.take_if(|index| *index <= applied);
        let is_in_vain = |(_, bytes): &(SessionTag, u64)| (wanted + 1..=held).contains(bytes);
        let differs = wanted > held + held / NEAR_PARTS || self.memory.delayed.iter().any(is_in_vain);
        if differs
            && self.versions.finalised.at_least(8)
            && self.memory.announcing.is_none()
            && !self.leader.queue.is_empty()
        {
            self.leader.queue.push_command_first(encode_set_headroom(self.stamp(now), wanted));
            self.memory.announcing = Some(self.raw.raft.raft_log.last_index() + 1);
            self.memory.delayed.retain(|delayed| !is_in_vain(delayed));
        }
    }

    /// The entry goes before the writes that need it.
    fn keep_limits(&mut self, coming: u64, now: Now) {
        let applied = self.applied().0;
        self.memory.limiting.take_if(|(index, _)| *index <= applied);
        let Some(wanted) = self.wanted_limits(coming) else { return };
        self.sleep.postpone();
        if self.memory.limiting.is_none() && self.fits(wanted) {
            let entry = encode_set_limits(self.stamp(now), wanted);
            self.leader.queue.push_command_first(entry);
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

    /// The log gets a budget that is much higher than its limit soon.
    fn room_limit(&self, machine: &StateMachine) -> u64 {
        match (machine.limits().max_bytes, self.memory.budget().bytes) {
            (held, 0) => held,
            (held, wanted) if wanted <= held + held / ROOM_PARTS => held.min(wanted),
            (_, wanted) => wanted,
        }
    }

    /// Whether this replica leads and has expired keys or replies to remove.
    pub fn has_expired(&self, now: Now) -> bool {
        let Machine::Data(m) = &self.machine else { return false };
        self.leads() && m.next_expiry_hint().into_iter().chain(m.leftovers_expire_at()).any(|at| at < self.stamp(now))
    }

    pub(super) fn keep_memory(&mut self, now: Now) {
        self.memory.waited = if self.waits_for_memory() { self.memory.waited + 1 } else { 0 };
        self.remove_expired(now);
        self.make_room(self.leader.queue.room(), now);
    }

    fn remove_expired(&mut self, now: Now) {
        if !self.has_expired(now) || self.raw.raft.lead_transferee.is_some() {
            self.memory.effort = FEW_EXPIRED;
            return;
        }
        self.sleep.postpone();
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
        let is_due = !victims.is_empty() || machine.leftovers_expire_at().is_some_and(|at| at < estimate);
        if let (true, Ok(entry)) = (is_due, encode_remove(estimate, &victims, true)) {
            self.leader.queue.push_command(entry);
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
        self.keep_headroom(now);
        let applied = self.applied().0;
        self.memory.making_room.take_if(|index| *index <= applied);
        // An earlier leader's unapplied evictions would be counted twice.
        if self.applied_term != self.term() {
            return;
        }
        let (Some(policy), stamp) = (self.memory.eviction, self.stamp(now)) else { return };
        let Machine::Data(machine) = &self.machine else { return };
        let (limits, max) = (machine.limits(), self.room_limit(machine));
        if limits.max_bytes == 0 || limits.policy != LimitPolicy::Evict || self.memory.making_room.is_some() {
            return;
        }
        // A large write first waits for a budget that includes it, so that its shard does not pay alone.
        let first = self.leader.queue.first_room();
        let has_budget = self.memory.waited > 0 && first <= self.memory.budget().headroom;
        let (part, coming) = (max / ROOM_PARTS, coming.min(max / NEAR_PARTS).max(if has_budget { first } else { 0 }));
        let used = machine.used() + self.memory.in_flight_bytes + coming;
        if used + part / 2 <= max {
            return;
        }
        let min_age = if self.memory.waited < PATIENCE_TICKS { self.memory.budget().min_age_ms } else { 0 };
        let Machine::Data(machine) = &mut self.machine else { return };
        let wanted = used + part - max;
        let victims = machine.old_victims(policy, wanted, MAX_VICTIMS, min_age, stamp);
        if victims.is_empty() {
            return;
        }
        let entry = match self.versions.finalised.at_least(8) {
            true => encode_evict(stamp, &machine.with_digests(&victims), max.saturating_sub(part + coming)),
            false => encode_remove(stamp, &victims, false),
        };
        if let Ok(entry) = entry {
            self.sleep.postpone();
            self.leader.queue.push_command_first(entry);
            self.memory.making_room = Some(self.raw.raft.raft_log.last_index() + 1);
            self.memory.frees = if victims.len() < MAX_VICTIMS && min_age == 0 { wanted } else { 0 };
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
        if limits.max_bytes == 0 {
            return None;
        }
        // An earlier leader's limits may not be applied yet.
        if self.applied_term != self.term() {
            return Some(0);
        }
        // A shard that has to shrink can still replace its keys.
        let budget = self.memory.budget.filter(|budget| budget.bytes > 0);
        let mut most =
            budget.map_or(limits.max_bytes, |budget| limits.max_bytes.min(budget.bytes.max(self.memory.used_then)));
        if limits.policy == LimitPolicy::Evict && self.can_evict(machine) {
            most += most / 32 + if self.memory.making_room.is_some() { self.memory.frees } else { 0 };
        }
        Some(most.saturating_sub(machine.used() + self.memory.in_flight_bytes))
    }

    /// How many of the first queued writes fit into memory; `usize::MAX` without a limit.
    pub(super) fn writes_that_fit(&self) -> usize {
        let Some(allowance) = self.allowance() else { return usize::MAX };
        let (headroom, mut bytes) = (self.memory.budget().headroom, 0);
        // `apply` refuses a write for which no room can come.
        let fit = self.leader.queue.writes().take_while(|write| {
            bytes += Some(write.room).filter(|room| *room <= headroom).unwrap_or(0);
            bytes <= allowance
        });
        fit.count().max(usize::from(self.memory.waited >= 2 * PATIENCE_TICKS))
    }

    /// Takes all requests except writes, and the first writes that fit.
    pub(super) fn take_proposable(&mut self) -> Vec<Queued> {
        let writes = self.writes_that_fit();
        if writes == usize::MAX {
            return self.leader.queue.take_all();
        }
        let taken = self.leader.queue.take(writes, true);
        if let Some(room) = taken.iter().filter_map(Queued::write).map(|write| write.room).reduce(|a, b| a + b) {
            self.memory.will_propose(room);
        }
        taken
    }

    /// A new leader counts the unapplied entries of earlier ones.
    pub(super) fn count_unapplied_entries(&mut self) {
        let store = self.raw.store();
        self.memory.count_in_flight(store.last(), store.bytes_behind(self.applied().0) as u64);
    }

    fn forget_applied_writes(&mut self) {
        let applied = self.applied().0;
        while let Some((_, bytes)) = self.memory.in_flight.front().copied().filter(|(index, _)| *index <= applied) {
            self.memory.in_flight.pop_front();
            self.memory.in_flight_bytes -= bytes;
        }
    }

    pub(super) fn forget_leader_memory(&mut self) {
        let Memory { eviction, budget, used_then, .. } = self.memory;
        self.memory = Memory { budget, used_then, ..Memory::new(eviction) };
        if let Machine::Data(m) = &mut self.machine {
            m.forget_victims();
        }
    }
}
