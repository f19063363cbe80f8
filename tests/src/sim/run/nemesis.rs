//! Starts the faults of a run, and ends them.

use super::{NEMESIS, Run, UNDO};
use crate::sim::faults::Fault;
use crate::sim::model::Command;
use crate::sim::world::{Conditions, DISK_SIZE, DiskError, MS, S, US};
use crema_core::{NodeId, ShardLeaderInfo, Term};
use crema_shard::shape::{Change, Goal};
use std::time::Duration;

/// 100 Mbit/s in bytes per second.
const SLOW_LINK: u64 = 12_500_000;

pub(super) enum Undo {
    Lost,
    Spikes,
    Reordered,
    Duplicated,
    Full,
    SlowDisk,
    Stalled,
    Lags(Vec<(NodeId, NodeId)>),
    /// Second half of `Fault::Estrange`.
    Mute(NodeId),
    Cuts(Vec<(NodeId, NodeId)>),
    Resume(NodeId),
    Restart(NodeId),
    RestartAll,
    /// After a disk failure.
    Repair(NodeId),
    /// After full disks.
    Room(Vec<NodeId>),
    Gossip,
    Load,
    Burden,
}

/// No shard splits beyond this number.
const MAX_SHARDS: usize = 16;

impl Run<'_> {
    /// Large shards split more often, because they have more keys.
    fn split(&mut self) {
        let at = crema_core::Slot(self.rng.range(1, u64::from(crema_core::SLOT_COUNT) - 1) as u16);
        let view = self.world.newest_view().filter(|view| view.shards.len() < MAX_SHARDS);
        if let Some(shard) = view.and_then(|view| view.shard_of(at)) {
            let node = *self.rng.pick(&self.world.alive());
            self.world.reshape(node, Change::Split(shard, at));
            self.injected(Fault::Split);
        }
    }

    fn merge(&mut self) {
        let Some(view) = self.world.newest_view().filter(|view| view.shards.len() > 1) else { return };
        let shards = view.slots.within(crema_core::SlotRange::ALL);
        let right = self.rng.range(1, shards.len() as u64 - 1) as usize;
        let change = match self.rng.permille(100) {
            true => Change::Aim(Goal::Count(self.rng.range(1, 4) as u32)),
            false => Change::Merge(shards[right - 1].1, shards[right].1),
        };
        let node = *self.rng.pick(&self.world.alive());
        self.world.reshape(node, change);
        self.injected(Fault::Merge);
    }

    /// After a jump of wall clocks and an outage, the times of two shards can be hours apart. A merge waits ten times as long.
    pub(super) fn cancel_slow_merges(&mut self) {
        let time_of = |shard| {
            let node = self.world.leader(shard)?;
            Some(
                self.world
                    .host(node)?
                    .replicas()
                    .get(shard)?
                    .group()
                    .state()
                    .running_clock()
                    .estimate(self.world.clock(node))
                    .0,
            )
        };
        let shards = self.world.newest_view().map_or(Vec::new(), |view| view.shards.iter().map(|s| s.id).collect());
        let times = Vec::from_iter(shards.into_iter().filter_map(time_of));
        let apart_ms = times.iter().max().zip(times.iter().min()).map_or(0, |(most, least)| most - least);
        if self.faults.has(Fault::Merge) && apart_ms > 2_000 {
            self.world.ids().into_iter().for_each(|node| self.world.reshape(node, Change::Aim(Goal::Stay)));
        }
    }

    /// A merge takes only milliseconds, so random times would seldom meet one.
    pub(super) fn strike_merges(&mut self) {
        let mut hosts = self.world.alive().into_iter().filter_map(|node| self.world.host(node));
        let is_sealed = hosts.any(|host| host.replicas().iter().any(|replica| replica.group().state().is_sealed()));
        if !std::mem::replace(&mut self.was_sealed, is_sealed) && is_sealed && self.rng.permille(500) {
            let most = *self.rng.pick(&[2, 10, 100]) * MS;
            self.strike_at = Some(self.world.now() + self.rng.below(most));
        }
        if self.strike_at.take_if(|at| *at <= self.world.now()).is_some() && !self.calm {
            self.strike();
        }
    }

    pub(super) fn nemesis(&mut self) {
        if self.calm {
            return;
        }
        let pause = self.rng.range(50, 1_500) * MS;
        self.world.remind(pause, NEMESIS);
        if self.faults.has(Fault::Merge) && self.rng.permille(500) {
            self.merge();
        } else if self.faults.has(Fault::Split) && self.rng.permille(600) {
            self.split();
        }
        // A merge needs all its nodes.
        if !self.faults.has(Fault::Merge) || self.rng.permille(300) {
            self.strike();
        }
    }

    fn strike(&mut self) {
        let named = Fault::ALL.into_iter().chain([Fault::Estrange]);
        let enabled: Vec<Fault> = named.filter(|f| self.faults.has(*f)).collect();
        if enabled.is_empty() {
            return;
        }
        let alive = self.world.alive();
        if alive.is_empty() {
            return;
        }
        let length = if self.rng.permille(700) { self.rng.range(20, 1_500) } else { self.rng.range(1_000, 5_000) } * MS;
        // Faults of leaders find more bugs.
        let shard = *self.rng.pick(&self.world.shards());
        let leader = self.world.leader(shard).filter(|_| self.rng.permille(500));
        let node = leader.unwrap_or(*self.rng.pick(&alive));
        let may_lose = self.may_lose(node);
        // Data on disk survives, unless the restart finds damage.
        let is_durable = self.world.durable(node);
        let comes_back = is_durable && !self.world.rotten(node);
        let may_die = may_lose || (self.stopping.is_none() && comes_back);
        // A damaged log is like a lost disk: all others must be intact. A damaged checkpoint only needs another copy.
        let may_rot = self.world.disk_state(node).is_some_and(|disk| !disk.is_failing);
        let may_black_out = self.may_black_out();
        let c = &mut self.world.conditions;
        let fault = *self.rng.pick(&enabled);
        let undo = match fault {
            Fault::Drop => {
                c.lost = self.rng.range(5, 300);
                Undo::Lost
            }
            Fault::Delay => {
                c.spikes = self.rng.range(10, 300);
                c.spike = self.rng.range(10, 1_500) * MS;
                Undo::Spikes
            }
            Fault::Reorder => {
                c.reordered = self.rng.range(10, 500);
                c.delay = (100 * US, self.rng.range(2, 100) * MS);
                Undo::Reordered
            }
            Fault::Duplicate => {
                c.duplicated = self.rng.range(10, 300);
                Undo::Duplicated
            }
            Fault::Full => {
                c.full = self.rng.range(5, 200);
                Undo::Full
            }
            Fault::SlowDisk => {
                let longest = self.rng.range(1, 300) * MS;
                c.persist = Some((0, longest));
                c.persist_at = self.rng.permille(500).then_some(node);
                Undo::SlowDisk
            }
            Fault::Stall => {
                c.stalled = self.rng.range(20, 400);
                Undo::Stalled
            }
            Fault::Partition => {
                let ids = self.world.ids();
                let company = if self.rng.permille(500) { 0 } else { 400 };
                let side: Vec<NodeId> =
                    ids.iter().copied().filter(|n| *n == node || self.rng.permille(company)).collect();
                let mut cuts = Vec::new();
                for a in &side {
                    for b in ids.iter().filter(|b| !side.contains(b)) {
                        cuts.extend([(*a, *b), (*b, *a)]);
                    }
                }
                for (a, b) in &cuts {
                    self.world.cut_one_way(*a, *b);
                }
                Undo::Cuts(cuts)
            }
            Fault::OneWay => {
                let cuts = self.one_way(node);
                for (from, to) in &cuts {
                    self.world.cut_one_way(*from, *to);
                }
                Undo::Cuts(cuts)
            }
            Fault::BrokenLink => {
                let other = *self.rng.pick(&self.world.ids());
                let mut cuts = vec![(node, other), (other, node)];
                cuts.truncate(self.rng.range(1, 2) as usize);
                cuts.iter().for_each(|(from, to)| self.world.cut_one_way(*from, *to));
                Undo::Cuts(cuts)
            }
            Fault::StuckDisk => {
                // It ends by itself, so it must leave time for the checks after healing.
                let until = self.world.now() + self.rng.range(500, 2_500) * MS;
                self.world.conditions.stuck_disks.insert(node, until);
                self.injected(fault);
                return;
            }
            Fault::Estrange => {
                let ways: Vec<_> = self.world.ids().into_iter().map(|from| (from, node)).collect();
                let lag = self.rng.range(150, 900) * MS;
                self.world.conditions.lags.extend(ways.iter().map(|w| (*w, lag)));
                self.world.remind(self.rng.range(100, 1_000) * MS, UNDO + self.undo.len() as u64);
                self.undo.push(Some(Undo::Mute(node)));
                Undo::Lags(ways)
            }
            Fault::Lag => {
                let ways = self.one_way(node);
                let lag = self.rng.range(20, 1_200) * MS;
                self.world.conditions.lags.extend(ways.iter().map(|w| (*w, lag)));
                Undo::Lags(ways)
            }
            Fault::Reset => {
                let to = *self.rng.pick(&self.world.ids());
                self.world.reset(node, to);
                if self.rng.permille(500) {
                    self.world.reset(to, node);
                }
                self.injected(fault);
                return;
            }
            Fault::Pause => {
                self.world.pause(node);
                Undo::Resume(node)
            }
            Fault::Kill if may_die => {
                let lost = self.world.kill(node);
                self.load.abandon(|k| lost.contains(k));
                Undo::Restart(node)
            }
            Fault::Outage if may_black_out => {
                for node in alive {
                    let lost = self.world.kill(node);
                    self.load.abandon(|k| lost.contains(k));
                }
                self.stopping = None;
                Undo::RestartAll
            }
            Fault::Wipe if may_lose => {
                let lost = self.world.kill(node);
                self.load.abandon(|k| lost.contains(k));
                self.world.wipe(node);
                if self.rng.permille(200) {
                    self.world.change_mode(node);
                }
                Undo::Restart(node)
            }
            Fault::Enospc if is_durable => {
                let nodes = if self.rng.permille(500) { vec![node] } else { self.world.ids() };
                for node in &nodes {
                    let most = *self.rng.pick(&[0, DISK_SIZE / 32, DISK_SIZE / 4]);
                    let capacity = self.world.disk_state(*node).map(|disk| disk.used_bytes + self.rng.range(0, most));
                    self.world.conditions.disk_capacities.extend(capacity.map(|bytes| (*node, bytes)));
                }
                Undo::Room(nodes)
            }
            Fault::Eio if self.stopping.is_none() && comes_back => {
                let error = *self.rng.pick(&[DiskError::Write, DiskError::Sync]);
                let states_only = self.rng.permille(300);
                self.world.break_disk(node, error, states_only);
                // Counted when it happens.
                self.world.trace.note(self.world.now(), format!("nemesis: {} for {} ms", fault.name(), length / MS));
                self.world.remind(length, UNDO + self.undo.len() as u64);
                self.undo.push(Some(Undo::Repair(node)));
                return;
            }
            Fault::BitFlip if may_rot => {
                self.world.flip_bit(node, may_lose);
                if self.rng.permille(500) || !may_die {
                    self.injected(fault);
                    return;
                }
                let lost = self.world.kill(node);
                self.load.abandon(|k| lost.contains(k));
                Undo::Restart(node)
            }
            Fault::Stop if may_lose => {
                self.world.stop(node);
                self.stopping = Some(node);
                Undo::Restart(node)
            }
            Fault::Voters => {
                let approved = self.world.approved();
                let least = (self.world.options().replication as usize).max(3);
                let which = *self.rng.pick(&self.world.ids());
                let approve = !approved.contains(&which) || self.rng.permille(100);
                let at = *self.rng.pick(&alive);
                // Only one removal at a time, and only if enough nodes stay.
                if approve || (approved.len() > least && self.world.changes_ended()) {
                    self.world.change_voters(at, &[which], approve);
                    self.injected(fault);
                }
                return;
            }
            Fault::Lie => {
                let leader = *self.rng.pick(&self.world.ids());
                let known = self.world.host(node).map_or(0, |h| h.view().shard(shard).map_or(0, |s| s.term.0));
                let term = Term(known + *self.rng.pick(&[0, 1, 3, 1_000_000]));
                self.world.gossip_hint(node, ShardLeaderInfo { shard, leader, term });
                self.injected(fault);
                return;
            }
            Fault::Kill | Fault::Stop | Fault::Wipe | Fault::Outage => return,
            Fault::Enospc | Fault::Eio | Fault::BitFlip => return,
            Fault::Split | Fault::Merge => return,
            Fault::Transfer => {
                // A single transfer would end too quickly.
                for shard in self.world.shards() {
                    let to = *self.rng.pick(&self.world.ids());
                    if let Some(from) = self.world.leader(shard).filter(|_| self.rng.permille(500)) {
                        self.world.transfer(from, shard, to);
                    }
                }
                self.injected(fault);
                return;
            }
            Fault::Clock => {
                let far = *self.rng.pick(&[100, 10_000, 86_400_000]);
                let ms = self.rng.range(0, 2 * far) as i64 - far as i64;
                self.world.jump_wall(node, ms);
                self.injected(fault);
                return;
            }
            Fault::Burden => {
                c.bandwidth = Some(SLOW_LINK);
                self.burden(node);
                Undo::Burden
            }
            Fault::Lull => {
                self.load.active = false;
                Undo::Load
            }
            Fault::Gossip => {
                c.gossip = self.rng.permille(500).then_some((100 * MS, 6 * S));
                let to = *self.rng.pick(&alive);
                self.world.gossip_gone(to, node);
                Undo::Gossip
            }
        };
        self.injected(fault);
        self.world.trace.note(self.world.now(), format!("nemesis: {} for {} ms", fault.name(), length / MS));
        // Long enough to fall asleep, for an election, or for connections to break.
        let is_long = matches!(fault, Fault::Lull | Fault::Estrange | Fault::BrokenLink);
        let length = if is_long { length + 2 * S } else { length };
        self.world.remind(length, UNDO + self.undo.len() as u64);
        self.undo.push(Some(undo));
    }

    /// Large requests outside the history.
    fn burden(&mut self, gateway: NodeId) {
        let key = format!("large{}", self.rng.below(3));
        let bytes = (self.rng.range(100_000, 4_000_000) as usize).min(200 * self.limits.requests.chunk_bytes);
        let commands = std::iter::once(Command::Set(vec![b'x'; bytes]));
        let reads = self.rng.range(0, 30) as usize;
        let (writer, reader) = (self.world.connect(), self.world.connect());
        for command in commands.chain(std::iter::repeat_n(Command::Get, reads)) {
            let conn = if command.is_write() { writer } else { reader };
            self.world.submit(gateway, conn, &key, command.is_write(), command.encode(&key), Duration::from_secs(5));
        }
        for conn in [writer, reader] {
            if self.rng.permille(500) {
                self.world.close(gateway, conn);
            }
        }
    }

    /// To one other node, to all others, or from all others.
    fn one_way(&mut self, node: NodeId) -> Vec<(NodeId, NodeId)> {
        let ids = self.world.ids();
        match self.rng.below(3) {
            0 => vec![(node, *self.rng.pick(&ids))],
            1 => ids.into_iter().map(|to| (node, to)).collect(),
            _ => ids.into_iter().map(|from| (from, node)).collect(),
        }
    }

    /// All other nodes need their memory. While replicas move, the members decide: a node can count as whole although
    /// it has lost a replica that is leaving, and still has a vote.
    fn may_lose(&self, node: NodeId) -> bool {
        let others = || self.world.ids().into_iter().all(|n| n == node || self.world.whole(n));
        self.stopping.is_none()
            && self.world.host(node).is_some()
            && self.world.states_elsewhere(node)
            // A node may not know yet that it has lost its vote during the stop of another one.
            && self.world.bears_loss(node)
            && (self.faults.has(Fault::Voters) || others())
    }

    /// All logs must be on disk, and at most one may be damaged.
    fn may_black_out(&self) -> bool {
        let ids = self.world.ids();
        let rotten: Vec<_> = ids.iter().copied().filter(|n| self.world.rotten(*n)).collect();
        ids.iter().all(|n| self.world.durable(*n)) && rotten.len() <= 1 && rotten.iter().all(|n| self.may_lose(*n))
    }

    pub(super) fn injected(&mut self, fault: Fault) {
        *self.injected.entry(fault).or_default() += 1;
    }

    pub(super) fn undo(&mut self, i: usize) {
        let calm = Conditions::default();
        let c = &mut self.world.conditions;
        match self.undo.get_mut(i).and_then(Option::take) {
            None => {}
            Some(Undo::Lost) => c.lost = 0,
            Some(Undo::Spikes) => c.spikes = 0,
            Some(Undo::Reordered) => {
                c.reordered = 0;
                c.delay = calm.delay;
            }
            Some(Undo::Duplicated) => c.duplicated = 0,
            Some(Undo::Full) => c.full = 0,
            Some(Undo::SlowDisk) => c.persist = None,
            Some(Undo::Stalled) => c.stalled = 0,
            Some(Undo::Mute(node)) if !self.calm => {
                let cuts: Vec<_> = self.world.ids().into_iter().map(|to| (node, to)).collect();
                cuts.iter().for_each(|(from, to)| self.world.cut_one_way(*from, *to));
                let length = self.rng.range(700, 2_500) * MS;
                self.world.remind(length, UNDO + self.undo.len() as u64);
                self.undo.push(Some(Undo::Cuts(cuts)));
            }
            Some(Undo::Mute(_)) => {}
            Some(Undo::Lags(ways)) => c.lags.retain(|w, _| !ways.contains(w)),
            Some(Undo::Room(nodes)) => c.disk_capacities.retain(|node, _| !nodes.contains(node)),
            Some(Undo::Gossip) => c.gossip = calm.gossip,
            Some(Undo::Cuts(cuts)) => cuts.iter().for_each(|(a, b)| self.world.heal_one_way(*a, *b)),
            Some(Undo::Resume(node)) => self.world.resume(node),
            Some(Undo::Restart(node)) => self.restart(node),
            Some(Undo::Repair(node)) => {
                if self.world.repair_disk(node) {
                    let lost = self.world.kill(node);
                    self.load.abandon(|k| lost.contains(k));
                }
                self.world.start(node);
            }
            Some(Undo::RestartAll) => self.world.ids().into_iter().for_each(|n| self.world.start(n)),
            Some(Undo::Load) => self.load.active = true,
            Some(Undo::Burden) => c.bandwidth = None,
        }
    }

    /// A node that is still shutting down is killed first.
    fn restart(&mut self, node: NodeId) {
        if self.stopping.take_if(|n| *n == node).is_some() {
            let lost = self.world.kill(node);
            self.load.abandon(|k| lost.contains(k));
        }
        self.world.start(node);
    }

    pub(super) fn heal(&mut self) {
        self.world.trace.note(self.world.now(), "all faults and the load end".into());
        self.calm = true;
        for i in 0..self.undo.len() {
            self.undo(i);
        }
        self.load.active = false;
        self.world.conditions = Conditions::default();
        self.world.heal_cuts();
        for node in self.world.ids() {
            self.world.resume(node);
            self.world.start(node);
        }
        self.load.close_caches(&mut self.world);
        self.pipelining.iter_mut().for_each(|load| load.close(&mut self.world));
    }
}
