//! Decides splits and merges: for an operator, for a number of shards, or by the rules. See
//! `docs/design/shard-count.md`.

use crate::cluster::table::{Divided, MetaCommand, MetaState};
use crate::context::{Context, ControlContext};
use crate::message::{Control, Load, United};
use crate::reshape::reports::REPORT_PERIOD;
use crate::reshape::rules::{Rules, Wanted, allows_homes};
use crate::reshape::split;
use crate::shape::{Change, Goal, Objection, Reason};
use crema_core::{Epoch, MonoTime, NodeId, Now, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

/// After this time, a proposal counts as lost.
const PROPOSED: Duration = Duration::from_secs(2);
/// A merge is cancelled when a node with a replica has been away for so long.
const CANCEL_AFTER: Duration = Duration::from_secs(10);
/// The same if both shards are in their place, and something else keeps them apart.
const CANCEL_AT_LATEST: Duration = Duration::from_secs(600);
/// After a recovery, each shard has so long to report the splits that the table lacks.
const REPORTS_WITHIN: Duration = Duration::from_secs(2);
/// After a split, the new shard has a leader within this time.
const LEADER_WITHIN: Duration = Duration::from_secs(3);

/// Only the meta group's leader uses it.
#[derive(Default)]
pub(crate) struct Shaping {
    rules: Rules,
    /// When the rules were last asked, and when a change was proposed, with the epoch of the table.
    decided: Option<(Epoch, MonoTime)>,
    proposed: Option<(Epoch, MonoTime)>,
    /// The open merge, how long it may wait, and since when it does.
    stuck: Option<([ShardId; 2], Duration, MonoTime)>,
    /// Why the last wanted change was impossible.
    obstacle: Option<Objection>,
    /// When it has first known all leaders.
    led_since: Option<MonoTime>,
    /// When a split was last open.
    splitting_at: Option<MonoTime>,
}

impl Shaping {
    /// The next split needs the leader of the last one's child. Each split changes where replicas belong, so moves wait.
    pub(super) fn awaits_new_leader(&self, cx: &Context, now: MonoTime) -> bool {
        self.splitting_at.is_some_and(|at| now.since(at) < LEADER_WITHIN)
            && cx.state.as_deref().is_some_and(|state| !knows_all_leaders(cx, state))
    }

    pub(super) fn obstacle_in_words(&self) -> Option<String> {
        self.obstacle.map(|why| format!("the end of an obstacle: {why}"))
    }

    pub(super) fn stop_deciding(&mut self) {
        (self.rules, self.decided, self.proposed, self.stuck, self.led_since) = Default::default();
    }

    /// The nodes that should lead some shards, because their requests enter there.
    pub(super) fn homes(&mut self, cx: &Context, now: Now) -> &BTreeMap<ShardId, NodeId> {
        match cx.state.as_deref().filter(|state| state.shape.goal == Goal::Rules) {
            Some(state) if allows_homes(state) => self.rules.homes.adopt(state, now),
            Some(_) => self.rules.homes.clear(),
            None => self.rules.homes = Default::default(),
        }
        self.rules.homes.nodes()
    }

    pub(crate) fn hear(&mut self, from: NodeId, load: Load, now: MonoTime) {
        self.rules.hear(from, load, now);
    }

    /// As the meta group's leader. Returns whether a change is about to begin.
    pub(super) fn plan_changes(&mut self, cx: &mut ControlContext<'_>, groups_to_move: usize, now: Now) -> bool {
        let Some(state) = cx.state.clone() else { return false };
        self.watch_merge(cx, &state, now);
        if state.shape.split.is_some() {
            self.splitting_at = Some(now.mono);
        }
        // Each change needs checkpoints.
        let lacks_room = cx.replicas.disk_space().rooms.is_any_full();
        if state.shape.changing().is_some() || state.shape.goal == Goal::Stay || lacks_room {
            return false;
        }
        let is_recent = |(epoch, at), period| epoch == state.epoch && now.mono.since(at) < period;
        if self.proposed.is_some_and(|last| is_recent(last, PROPOSED)) {
            return true;
        }
        let is_led = knows_all_leaders(cx, &state);
        let led_for = is_led.then(|| now.mono.since(*self.led_since.get_or_insert(now.mono)));
        if led_for.is_none_or(|time| state.recovery.is_some() && time < REPORTS_WITHIN) {
            return false;
        }
        let mut wanted: Vec<Wanted> = match state.shape.goal {
            Goal::Count(count) => Vec::from_iter(state.steps_to(count).first().map(|step| (*step, Reason::Count))),
            _ if self.decided.is_some_and(|last| is_recent(last, REPORT_PERIOD)) => return false,
            _ => {
                self.decided = Some((state.epoch, now.mono));
                let is_settled = groups_to_move + state.changes_open() == 0;
                self.rules.decide(&state, is_settled, now)
            }
        };
        wanted.retain(|(change, reason)| {
            !matches!(*change, Change::Merge(left, right) if waits_for_disk(cx, &state, [left, right], *reason))
        });
        let possible = wanted.iter().find(|(change, _)| obstacle(cx, &state, *change, now).is_none());
        let Some(&(change, reason)) = possible.or(wanted.first()) else { return false };
        let obstacle = obstacle(cx, &state, change, now);
        match (obstacle, std::mem::replace(&mut self.obstacle, obstacle)) {
            (None, _) => {
                self.proposed = Some((state.epoch, now.mono));
                self.splitting_at = matches!(change, Change::Split(..)).then_some(now.mono);
                propose_change(cx, change, reason, now);
            }
            // No move will make room any more.
            (Some(why @ Objection::Full(_)), _) if reason == Reason::Count && groups_to_move == 0 => {
                tracing::warn!(%why, "the number of shards stays as it is");
                propose_change(cx, Change::Aim(Goal::Stay), reason, now);
            }
            (Some(why), before) if before != obstacle => tracing::warn!(%why, "a change of the shards must wait"),
            _ => {}
        }
        obstacle.is_none()
    }

    /// A merge that cannot go on must not keep splits and moves waiting.
    fn watch_merge(&mut self, cx: &mut ControlContext<'_>, state: &MetaState, now: Now) {
        let waiting = state.shape.merge.and_then(|pair| match missing_node(cx, state, pair) {
            Some(_) => Some((pair, CANCEL_AFTER)),
            None if waits_for_disk(cx, state, pair, state.shape.reason) => Some((pair, CANCEL_AFTER)),
            None => pair.iter().all(|shard| state.moving(*shard).is_none()).then_some((pair, CANCEL_AT_LATEST)),
        });
        self.stuck.take_if(|(pair, patience, _)| waiting != Some((*pair, *patience)));
        let Some((pair, patience)) = waiting else { return };
        if now.mono.since(self.stuck.get_or_insert((pair, patience, now.mono)).2) >= patience {
            self.stuck = None;
            cx.propose(&MetaCommand::CancelMerge(pair));
        }
    }
}

/// Why an operator cannot have this change now.
pub(crate) fn objection_to(cx: &Context, change: Change, now: Now) -> Option<Objection> {
    let Some(state) = &cx.state else { return Some(Objection::NotReady) };
    match (change, state.shape.goal) {
        _ if state.shape.intends(change) => None,
        (Change::Split(..) | Change::Merge(..), Goal::Count(count)) => Some(Objection::Counting(count)),
        _ => obstacle(cx, state, change, now),
    }
}

fn obstacle(cx: &Context, state: &MetaState, change: Change, now: Now) -> Option<Objection> {
    state.objection(change).or_else(|| {
        let (left, right) = match change {
            Change::Merge(left, right) => (left, right),
            Change::Aim(Goal::Count(count)) if (count as usize) < state.live().count() => {
                return cx.replicas.too_small_for(state, count, now).map(Objection::Full);
            }
            _ => return None,
        };
        let mut nodes = state.replicas(left).iter().map(|replica| replica.node);
        let full = || nodes.find(|node| !cx.replicas.has_room_for(state, *node, &[right], now)).map(Objection::Full);
        missing_node(cx, state, [left, right]).map(Objection::Down).or_else(full)
    })
}

/// Both shards of a merge would pause for the slowest disk. Only an operator may want that.
pub(crate) fn waits_for_disk(cx: &Context, state: &MetaState, pair: [ShardId; 2], reason: Reason) -> bool {
    let nodes = pair.into_iter().flat_map(|shard| state.replicas(shard)).map(|replica| replica.node);
    !matches!(reason, Reason::Operator | Reason::Count) && cx.disks.has_waits(nodes)
}

fn missing_node(cx: &Context, state: &MetaState, pair: [ShardId; 2]) -> Option<NodeId> {
    let mut replicas = pair.into_iter().flat_map(|shard| state.replicas(shard));
    replicas.find(|replica| !cx.links.is_usable(replica.node, replica.incarnation)).map(|replica| replica.node)
}

/// The meta group's leader proposes it. Other nodes `pass_on` an operator's request.
pub(crate) fn ask_for_change(cx: &mut ControlContext<'_>, change: Change, pass_on: bool, now: Now) {
    // Earlier programs cannot decode these messages. Without a leader, a shard may have a child that the table lacks.
    let is_possible = cx.state.as_deref().is_some_and(|state| {
        !state.shape.intends(change) && (matches!(change, Change::Aim(_)) || knows_all_leaders(cx, state))
    });
    match is_possible && objection_to(cx, change, now).is_none() {
        true if cx.leads_meta() => propose_change(cx, change, Reason::Operator, now),
        true if pass_on => cx.control_to_all(&Control::Reshape(change)),
        _ => {}
    }
}

fn knows_all_leaders(cx: &Context, state: &MetaState) -> bool {
    state.groups().all(|id| cx.leaders.claim(id).leader.is_some())
}

fn propose_change(cx: &mut ControlContext<'_>, change: Change, reason: Reason, now: Now) {
    let command = MetaCommand::Reshape { change, reason, now: now.wall };
    cx.propose(&command);
}

/// Reports the splits and merges of the replicas here that the table lacks.
pub(crate) fn report_changes(cx: &mut ControlContext<'_>, state: &MetaState) {
    let divided = cx.replicas.iter().find_map(|replica| split::unreported(replica.group(), state));
    match divided {
        Some(report) if cx.leads_meta() => take_divided(cx, report),
        Some(report) => cx.control_to_all(&Control::Divided(report)),
        None => {}
    }
    match cx.replicas.unreported_merge(state) {
        Some(report) if cx.leads_meta() => take_united(cx, report),
        Some(report) => cx.control_to_all(&Control::United(report)),
        None => {}
    }
}

pub(super) fn take_divided(cx: &mut ControlContext<'_>, report: Divided) {
    if cx.leads_meta() && cx.state.as_ref().is_some_and(|state| state.lacks(report.parent, &report.birth.0)) {
        cx.propose(&MetaCommand::Divided(report));
    }
}

pub(super) fn take_united(cx: &mut ControlContext<'_>, report: United) {
    if cx.leads_meta() && cx.state.as_ref().is_some_and(|state| state.lacks_merge(&report)) {
        cx.propose(&MetaCommand::United(report));
    }
}
