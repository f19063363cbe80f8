//! The balance of leaderships over the nodes.

use crate::cluster::table::MetaState;
use crate::context::{Context, ControlContext, Searches};
use crate::disk_room::DiskRoom;
use crate::members::Member;
use crate::replica::Replica;
use crema_core::mutant::{Mutant, planted};
use crema_core::version::FULL_DISK_VERSION;
use crema_core::{Incarnation, NodeId, Now, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

const BALANCE: Duration = Duration::from_secs(1);
/// Most leadership transfers at a time for balance. A drain transfers all at once.
const LEADERS_AT_ONCE: usize = 16;
/// A node must be live this long before it gets leaderships back.
const SETTLED: Duration = Duration::from_secs(2);

/// A move or a merge waits so long for a replica that can search. A node that drains has its own limit.
const SEARCH_PATIENCE: Duration = Duration::from_secs(600);

pub(super) struct Balance {
    /// Since when each shard's transfer waits for indexes.
    delayed: BTreeMap<ShardId, crema_core::MonoTime>,
    next_balance: crema_core::MonoTime,
}

impl Balance {
    pub(super) fn new(now: crema_core::MonoTime) -> Balance {
        Balance { delayed: BTreeMap::new(), next_balance: now.after(BALANCE) }
    }

    /// Transfers leaderships to the nodes that should have them: a few at a time, or all from a node that
    /// drains, has a slow or full disk, or has an outdated table.
    pub(super) fn tick(&mut self, cx: &mut ControlContext<'_>, is_outdated: bool, now: Now) -> bool {
        let Some(state) = cx.state.clone() else { return false };
        let due = now.mono >= self.next_balance;
        let this = cx.config.node;
        // If our replica is about to leave, the move waits for another leader.
        let unwanted = |s: &ShardId| state.leaving(*s).iter().any(|r| r.node == this);
        let urgent = cx.draining || cx.disks.is_slow() || own_room(cx).is_full() || is_outdated;
        // A merge waits until both shards have the same leader.
        let merges = |shard: ShardId| state.shape.merge.is_some_and(|pair| pair.contains(&shard));
        if !due && !urgent && state.shape.merge.is_none() && !state.groups().any(|s| unwanted(&s)) {
            return false;
        }
        if due {
            // raft-rs forgets which followers have answered once in each election time. With the same rhythm, each transfer
            // could be refused.
            self.next_balance = now.mono.after(BALANCE + cx.config.timing.tick);
            cx.forget_refuted_hints();
        }
        let led: Vec<ShardId> = cx.replicas.iter().filter(|r| r.leadership().leads).map(Replica::shard).collect();
        self.delayed.retain(|shard, _| led.contains(shard));
        let mut moves = 0;
        let mut has_leaders = false;
        for shard in led {
            // Clients of Redis Sentinel follow the meta group's leader, so it moves only if it must.
            if (!due && !merges(shard) || shard.is_meta()) && !urgent && !unwanted(&shard) {
                continue;
            }
            if !urgent
                && cx
                    .replicas
                    .get(shard)
                    .and_then(Replica::leader)
                    .is_some_and(|leader| leader.awaits_trackers(now.mono))
            {
                continue;
            }
            let searches = Searches::of(cx, shard, now.mono);
            // A leader that cannot search gives way to any replica that can.
            let gives_way = searches.own_lags_alone && !urgent && !merges(shard);
            let mut better =
                Self::better_leaders(cx, &state, shard, urgent || gives_way, cx.draining || unwanted(&shard), now);
            if gives_way && !unwanted(&shard) {
                better.retain(|to| searches.others.contains(&to.node) && is_settled(cx, &state, to.node, now));
            } else if !urgent && !unwanted(&shard) {
                // Not urgent: only the best replica, even if it has to catch up first.
                better.truncate(1);
            }
            has_leaders |= !better.is_empty();
            let patience = match unwanted(&shard) || merges(shard) {
                _ if cx.is_hurried || urgent && !cx.draining => Duration::ZERO,
                true => SEARCH_PATIENCE,
                false => Duration::MAX,
            };
            self.prefer_searching(&mut better, (shard, &searches), patience, now);
            if urgent || moves < LEADERS_AT_ONCE {
                moves += usize::from(better.into_iter().any(|to| cx.transfer(shard, to.id)));
            }
        }
        has_leaders
    }

    /// Puts the replicas that can search first. Removes the others, if waiting for them helps.
    fn prefer_searching(
        &mut self,
        better: &mut Vec<Member>,
        (shard, searches): (ShardId, &Searches),
        patience: Duration,
        now: Now,
    ) {
        let lags = |to: &Member| searches.lagging.contains(&to.node) && !planted(Mutant::LeaderCannotSearch);
        better.sort_by_key(lags);
        if !better.first().is_some_and(lags) || patience == Duration::MAX {
            self.delayed.remove(&shard);
        }
        let is_patient = |since: &crema_core::MonoTime| now.mono.since(*since) < patience;
        if better.iter().any(lags) && !searches.own_lags && is_patient(self.delayed.entry(shard).or_insert(now.mono)) {
            better.retain(|to| !lags(to));
        }
    }

    /// The replicas that should lead instead of ours, the best first. If ours `leaves`, a slow disk is better than none.
    fn better_leaders(
        cx: &Context,
        state: &MetaState,
        shard: ShardId,
        urgent: bool,
        leaves: bool,
        now: Now,
    ) -> Vec<Member> {
        let usable = |node: NodeId, incarnation: Incarnation| {
            let record = state.nodes.get(&node);
            if record.is_none_or(|r| r.incarnation != incarnation || r.draining) {
                return false;
            }
            if node == cx.config.node {
                return !urgent;
            }
            let Some(p) = cx.links.peer(node) else { return false };
            let settled = p.live_since.is_some() && (urgent || is_settled(cx, state, node, now));
            settled && p.process.incarnation == incarnation && (leaves || has_good_disk(cx, node))
        };
        let Some(replica) = cx.replicas.get(shard) else { return Vec::new() };
        let voters = state.replicas(shard).iter().filter(|r| replica.members().is_voter(r.id));
        let usable = voters.filter(|r| usable(r.node, r.incarnation));
        let mut better: Vec<&Member> = usable.take_while(|r| r.node != cx.config.node).collect();
        better.sort_by_key(|r| !has_good_disk(cx, r.node));
        better.into_iter().copied().collect()
    }
}

fn is_settled(cx: &Context, state: &MetaState, node: NodeId, now: Now) -> bool {
    cx.links
        .peer(node)
        .is_some_and(|p| p.live_since.is_some_and(|t| now.mono.since(t) >= SETTLED) && p.epoch >= state.epoch)
}

/// Whether the disk of `node` is good enough to take a leadership from this node. An election needs room for votes, so
/// leaders stay if all disks are equally full.
fn has_good_disk(cx: &Context, node: NodeId) -> bool {
    let (own, room) = (own_room(cx), cx.replicas.disk_space().rooms.of(node));
    cx.disks.allows(node) && if own.is_full() { room < own } else { !room.is_full() }
}

/// It counts only if the other nodes know it. Otherwise they would give the leaderships back.
fn own_room(cx: &Context) -> DiskRoom {
    if cx.has_version(FULL_DISK_VERSION) { cx.replicas.disk_space().own } else { DiskRoom::Enough }
}
