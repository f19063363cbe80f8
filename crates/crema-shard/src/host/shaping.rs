//! Decides splits and merges: for an operator, for a number of shards, or by the rules. See
//! `docs/design/shard-count.md`.

use super::Host;
use crate::cluster::table::{MetaCommand, MetaState};
use crate::message::{Control, Load, SIZES_AT_ONCE, Size};
use crate::replica::Replica;
use crate::reshape::rules::{REPORT_PERIOD, Rules};
use crate::reshape::sampler::Sampler;
use crate::shape::{Change, Goal, Objection, Reason};
use crema_core::{Epoch, MonoTime, NodeId, Now, ShardId};
use std::time::Duration;

/// After this time, a proposal counts as lost.
const PROPOSED: Duration = Duration::from_secs(2);
/// A merge is cancelled when a node with a replica has been away for so long.
const CANCEL_AFTER: Duration = Duration::from_secs(10);
/// The same if both shards are in their place, and something else keeps them apart.
const CANCEL_AT_LATEST: Duration = Duration::from_secs(600);
/// After a recovery, each shard has so long to report the splits that the table lacks.
const REPORTS_WITHIN: Duration = Duration::from_secs(2);
/// After a split by the rules, they know the new sizes within this time.
const SIZES_WITHIN: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Shaping {
    pub(super) sampler: Sampler,
    pub(super) busy_percent: u8,
    next_report: MonoTime,
    /// Wide requests and reads on other threads, at the last report.
    totals: (u64, u64),
    // The rest is for the meta group's leader.
    pub(super) rules: Rules,
    /// When the rules were last asked, and when a change was proposed, with the epoch of the table.
    decided: Option<(Epoch, MonoTime)>,
    proposed: Option<(Epoch, MonoTime)>,
    /// The open merge, how long it may wait, and since when it does.
    stuck: Option<([ShardId; 2], Duration, MonoTime)>,
    /// Why the last wanted change was impossible.
    obstacle: Option<Objection>,
    /// When it has first known all leaders.
    led_since: Option<MonoTime>,
    /// When a split by the rules was last open.
    splitting_at: Option<MonoTime>,
}

impl Shaping {
    /// Each split changes where replicas belong, so moves wait for the last one.
    pub(super) fn may_split_again(&self, now: MonoTime) -> bool {
        self.splitting_at.is_some_and(|at| now.since(at) < SIZES_WITHIN)
    }

    pub(super) fn obstacle_in_words(&self) -> Option<String> {
        self.obstacle.map(|why| format!("the end of an obstacle: {why}"))
    }

    pub(super) fn stop_deciding(&mut self) {
        (self.rules, self.decided, self.proposed, self.stuck, self.led_since) = Default::default();
    }
}

impl Host {
    /// Why an operator cannot have this change now.
    pub fn objection_to(&self, change: Change, now: Now) -> Option<Objection> {
        let Some(state) = &self.state else { return Some(Objection::NotReady) };
        match (change, state.shape.goal) {
            _ if state.shape.intends(change) => None,
            (Change::Split(..) | Change::Merge(..), Goal::Count(count)) => Some(Objection::Counting(count)),
            _ => self.obstacle(state, change, now),
        }
    }

    fn obstacle(&self, state: &MetaState, change: Change, now: Now) -> Option<Objection> {
        state.objection(change).or_else(|| {
            let (left, right) = match change {
                Change::Merge(left, right) => (left, right),
                Change::Aim(Goal::Count(count)) if (count as usize) < state.live().count() => {
                    return self.replicas.too_small_for(state, count, now).map(Objection::Full);
                }
                _ => return None,
            };
            let mut nodes = state.replicas(left).iter().map(|replica| replica.node);
            let full =
                || nodes.find(|node| !self.replicas.has_room_for(state, *node, &[right], now)).map(Objection::Full);
            self.missing_node(state, [left, right]).map(Objection::Down).or_else(full)
        })
    }

    /// Both shards of a merge would pause for the slowest disk. Only an operator may want that.
    pub(super) fn waits_for_disk(&self, state: &MetaState, pair: [ShardId; 2], reason: Reason) -> bool {
        let nodes = pair.into_iter().flat_map(|shard| state.replicas(shard)).map(|replica| replica.node);
        matches!(reason, Reason::Idle | Reason::Wide) && self.disks.has_waits(nodes)
    }

    fn missing_node(&self, state: &MetaState, pair: [ShardId; 2]) -> Option<NodeId> {
        let mut replicas = pair.into_iter().flat_map(|shard| state.replicas(shard));
        replicas.find(|replica| !self.is_usable(replica.node, replica.incarnation)).map(|replica| replica.node)
    }

    /// The meta group's leader proposes it. Other nodes `pass_on` an operator's request.
    pub(super) fn ask_for_change(&mut self, change: Change, pass_on: bool, now: Now) {
        // Earlier programs cannot decode these messages. Without a leader, a shard may have a child that the table lacks.
        let is_possible = self.state.as_deref().is_some_and(|state| {
            !state.shape.intends(change) && (matches!(change, Change::Aim(_)) || self.knows_all_leaders(state))
        });
        match is_possible && self.objection_to(change, now).is_none() {
            true if self.leads_meta() => self.propose_change(change, Reason::Operator, now),
            true if pass_on => self.control_to_all(&Control::Reshape(change)),
            _ => {}
        }
    }

    fn knows_all_leaders(&self, state: &MetaState) -> bool {
        state.groups().all(|id| self.router.claim(id).leader.is_some())
    }

    fn propose_change(&mut self, change: Change, reason: Reason, now: Now) {
        let command = MetaCommand::Reshape { change, reason, now: now.wall };
        self.replicas.meta_command(command.encode().into(), &mut self.out);
    }

    /// As the meta group's leader. Returns whether a change is about to begin.
    pub(super) fn plan_changes(&mut self, now: Now) -> bool {
        let Some(state) = self.state.clone() else { return false };
        self.watch_merge(&state, now);
        if state.shape.split.is_some() && state.shape.goal == Goal::Rules {
            self.shaping.splitting_at = Some(now.mono);
        }
        if state.shape.changing().is_some() || state.shape.goal == Goal::Stay {
            return false;
        }
        let is_recent = |(epoch, at), period| epoch == state.epoch && now.mono.since(at) < period;
        if self.shaping.proposed.is_some_and(|last| is_recent(last, PROPOSED)) {
            return true;
        }
        let is_led = self.knows_all_leaders(&state);
        let led_for = is_led.then(|| now.mono.since(*self.shaping.led_since.get_or_insert(now.mono)));
        if led_for.is_none_or(|time| state.recovery.is_some() && time < REPORTS_WITHIN) {
            return false;
        }
        let next = match state.shape.goal {
            Goal::Count(count) => state.steps_to(count).first().map(|step| (*step, Reason::Count)),
            _ if self.shaping.decided.is_some_and(|last| is_recent(last, REPORT_PERIOD)) => None,
            _ => {
                self.shaping.decided = Some((state.epoch, now.mono));
                let is_settled = self.moves_open() == 0;
                self.shaping.rules.decide(&state, is_settled, now)
            }
        };
        let Some((change, reason)) = next else { return false };
        if matches!(change, Change::Merge(left, right) if self.waits_for_disk(&state, [left, right], reason)) {
            return false;
        }
        let obstacle = self.obstacle(&state, change, now);
        match (obstacle, std::mem::replace(&mut self.shaping.obstacle, obstacle)) {
            (None, _) => {
                self.shaping.proposed = Some((state.epoch, now.mono));
                self.shaping.splitting_at = matches!(reason, Reason::Nodes | Reason::Size).then_some(now.mono);
                self.propose_change(change, reason, now);
            }
            // No move will make room any more.
            (Some(why @ Objection::Full(_)), _) if reason == Reason::Count && self.groups_to_move() == 0 => {
                tracing::warn!(%why, "the number of shards stays as it is");
                self.propose_change(Change::Aim(Goal::Stay), reason, now);
            }
            (Some(why), before) if before != obstacle => tracing::warn!(%why, "a change of the shards must wait"),
            _ => {}
        }
        obstacle.is_none()
    }

    /// A merge that cannot go on must not keep splits and moves waiting.
    fn watch_merge(&mut self, state: &MetaState, now: Now) {
        let waiting = state.shape.merge.and_then(|pair| match self.missing_node(state, pair) {
            Some(_) => Some((pair, CANCEL_AFTER)),
            None if self.waits_for_disk(state, pair, state.shape.reason) => Some((pair, CANCEL_AFTER)),
            None => pair.iter().all(|shard| state.moving(*shard).is_none()).then_some((pair, CANCEL_AT_LATEST)),
        });
        self.shaping.stuck.take_if(|(pair, patience, _)| waiting != Some((*pair, *patience)));
        let Some((pair, patience)) = waiting else { return };
        if now.mono.since(self.shaping.stuck.get_or_insert((pair, patience, now.mono)).2) >= patience {
            self.shaping.stuck = None;
            self.replicas.meta_command(MetaCommand::CancelMerge(pair).encode().into(), &mut self.out);
        }
    }

    /// Call this with each tick.
    pub(super) fn report_load(&mut self, now: Now) {
        if now.mono < self.shaping.next_report {
            return;
        }
        self.shaping.next_report = now.mono.after(REPORT_PERIOD);
        let Sampler { requests, moments, mut samples, .. } = self.shaping.sampler.take();
        let leased =
            self.replicas.iter().filter_map(|r| r.group().published()).map(|published| published.reads()).sum();
        let (wide_before, leased_before) =
            std::mem::replace(&mut self.shaping.totals, (self.homes.counts.requests, leased));
        let has_rules = self.state.as_ref().is_some_and(|state| state.shape.goal == Goal::Rules);
        let Some(leader) = self.router.claim(ShardId::META).leader.filter(|_| has_rules) else { return };
        let since = |total: u64, before: u64| u32::try_from(total.saturating_sub(before)).unwrap_or(u32::MAX);
        let size = |replica: &Replica| {
            let table = replica.machine().data().filter(|_| replica.leadership().leads)?.table();
            Some(Size { shard: replica.shard(), bytes: table.bytes(), middle: table.middle() })
        };
        // Reads on other threads have one key, and no samples. Their part of the samples stands for them.
        let all = requests.saturating_add(since(leased, leased_before));
        let of_driver = (samples.len() as f64 * f64::from(requests) / f64::from(all.max(1))).round() as usize;
        for sample in samples.iter_mut().skip(of_driver) {
            (sample.last, sample.has_undeclared_keys) = (sample.first, false);
        }
        let load = Load {
            busy_percent: self.shaping.busy_percent,
            requests: all,
            wide: moments.saturating_add(since(self.homes.counts.requests, wide_before)),
            samples,
            sizes: self.replicas.iter().filter_map(size).take(SIZES_AT_ONCE).collect(),
        };
        match leader == self.config.node {
            true => self.shaping.rules.hear(leader, load, now.mono),
            false => self.control(leader, &Control::Load(load)),
        }
    }
}
