//! The lanes whose first held request waits for its turn, or for an unknown write.

use super::{InFlow, Lane, LaneId, Lanes, Long};
use crate::client::gateway::flow::STALL;
use crate::client::gateway::flows::Flows;
use crate::client::gateway::turns::{Turns, WindowId, WindowKind};
use crate::client::gateway::unsettled::Unsettled;
use crate::effect::{ClientResult, Destination, Refusal, Requester, ShardRequest, ShardResult};
use crate::input::{ReadLevel, Token};
use crema_core::mutant::{Mutant, planted};
use crema_core::{MonoTime, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Why the next request of a lane may not enter its flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The window is full, or other lanes wait for it.
    Window(WindowId),
    /// An unknown write can still change a key of the request at this shard.
    UnknownWrite(ShardId),
}

#[derive(Default)]
pub(in crate::client::gateway) struct WaitingLanes {
    pub(super) turns: Turns,
    pub(in crate::client::gateway) unsettled: Unsettled,
    /// The lanes that have found an unknown write.
    blocked: BTreeSet<LaneId>,
    /// The deadlines that have moved in a turn since the last tick.
    renewed: BTreeMap<Requester, MonoTime>,
    /// See [`super::super::Gateway::take_view_change`].
    pub(in crate::client::gateway) is_view_stale: bool,
    /// See [`super::super::Gateway::take_queue_delay`].
    pub(in crate::client::gateway) longest_delay: Duration,
}

impl WaitingLanes {
    /// If there is one, the lane is woken when it may have gone. `is_alone`: the lane holds no other request.
    #[inline]
    pub(super) fn obstacle(
        &mut self,
        flows: &Flows,
        (next, units): (&mut ShardRequest, u32),
        open: InFlow,
        (is_alone, has_turn): (bool, bool),
    ) -> Option<Obstacle> {
        let is_logged = open.logs(next);
        if !self.unsettled.is_empty()
            && (units > 0 || next.gives_elements_back())
            && (next.write || next.level == ReadLevel::Linearizable)
            && let Some(shard) = self.unsettled.blocker_of(next, is_logged, flows.now)
        {
            self.blocked.insert((next.requester, next.to));
            return Some(Obstacle::UnknownWrite(shard));
        }
        if units == 0 {
            return None;
        }
        let window = WindowId::of_flow(next.to, is_logged);
        (!has_turn && (flows.is_full(window) || self.turns.has(window))).then(|| {
            self.turns.join(window, next.requester, is_alone && open.writes + open.reads == 0);
            Obstacle::Window(window)
        })
    }
}

impl Lanes {
    /// Admits what the windows have room for, and what no unknown write can reach any more.
    #[inline]
    pub(super) fn admit_waiting(&mut self, flows: &mut Flows, now: MonoTime, done: &mut Vec<ShardResult>) {
        if !self.admission.unsettled.is_empty() {
            self.admission.unsettled.forget_settled(flows);
        }
        if self.admission.unsettled.take_change() {
            self.admission.is_view_stale = true;
            self.wake_blocked(flows);
        }
        if self.admission.unsettled.has_writes_to_send() {
            for (to, ops) in self.admission.unsettled.take_writes(flows, now) {
                self.in_flight += 1;
                flows.push_own_write(to, (Requester::Fences, Token(0)), ops, now.after(4 * STALL));
            }
        }
        if !self.admission.turns.is_empty() {
            self.admission.turns.windows().into_iter().for_each(|window| self.take_turns(flows, window, done));
        }
    }

    fn take_turns(&mut self, flows: &mut Flows, window: WindowId, done: &mut Vec<ShardResult>) {
        while !matches!(window.kind, WindowKind::LongReads { .. })
            && !flows.is_full(window)
            && let Some((id, lane)) = self.next_turn(flows, window)
        {
            // Its room comes from a failure. It would hardly finish in time, and then be unknown.
            match lane.held.front().is_some_and(|next| next.deadline.since(flows.now) < next.patience / 4) {
                true => {
                    self.end_held(flows, id, (ClientResult::NotApplied(flows.refusal_at_deadline(id.1)), None), done)
                }
                false => self.release(flows, id, true),
            }
        }
    }

    /// The next lane that waits for the window. It waits no longer.
    pub(super) fn next_turn(&mut self, flows: &Flows, window: WindowId) -> Option<(LaneId, &mut Lane)> {
        let waits = |id: &LaneId| self.all.get(id).is_some_and(|lane| lane.obstacle == Some(Obstacle::Window(window)));
        let id @ (requester, _) =
            std::iter::from_fn(|| self.admission.turns.next(window)).map(|next| (next, window.to)).find(waits)?;
        let (lane, progress) = (self.all.get_mut(&id)?, flows.progress(window));
        lane.obstacle = None;
        if let Some(next) = lane.held.front_mut() {
            // Then the runs of different lanes also share a batch.
            if progress.renew(&mut next.deadline, next.patience) {
                self.admission.renewed.insert(requester, next.deadline);
            }
            let delay = progress.delay_of(next.arrived);
            self.admission.longest_delay = self.admission.longest_delay.max(delay);
            let account = requester.client().and_then(|conn| self.accounts.get(&conn));
            account.inspect(|account| account.note_queue_delay(delay));
        }
        Some((id, lane))
    }

    fn wake_blocked(&mut self, flows: &mut Flows) {
        for id in std::mem::take(&mut self.admission.blocked) {
            if let Some(lane) = self.all.get_mut(&id) {
                lane.obstacle.take_if(|obstacle| matches!(obstacle, Obstacle::UnknownWrite(_)));
                self.release_held(flows, id);
            }
        }
    }

    /// Call this after the flow has ended writes without a reply.
    #[inline]
    pub(in crate::client::gateway) fn note_unknown(&mut self, flows: &mut Flows, to: Destination) {
        for (last, ops) in flows.take_unknown(to) {
            self.admission.unsettled.add(to, last, &ops);
        }
    }

    /// Moves the deadlines of held requests whose shards make progress, and shows them. Call this with each tick.
    pub(in crate::client::gateway) fn renew(
        &mut self,
        flows: &Flows,
        now: MonoTime,
        show: &mut impl FnMut(Requester, MonoTime),
    ) {
        std::mem::take(&mut self.admission.renewed).into_iter().for_each(|(requester, until)| show(requester, until));
        for ((requester, to), lane) in self.all.iter_mut().filter(|_| !planted(Mutant::QueueUsesDeadline)) {
            let progress = match (lane.obstacle, lane.long.as_deref()) {
                _ if lane.held.is_empty() => continue,
                (_, Some(Long::Read(read))) if !read.is_confirmed() => flows.long_progress(*to),
                (Some(Obstacle::Window(window)), _) => flows.progress(window),
                (None, None) if lane.open.writes + lane.open.reads > 0 => {
                    flows.progress(WindowId::of_flow(*to, lane.open.reads == 0))
                }
                _ => continue,
            };
            let first = &mut lane.held[0];
            if progress.renew_if_due(&mut first.deadline, first.patience, now) {
                for request in &mut lane.held {
                    progress.renew(&mut request.deadline, request.patience);
                    show(*requester, request.deadline);
                }
            }
        }
    }

    /// Ends the waiting requests whose deadline has passed. Call this with each tick.
    pub(super) fn expire_waiting(&mut self, flows: &mut Flows, now: MonoTime, done: &mut Vec<ShardResult>) {
        let refusal = |flows: &Flows, obstacle: Obstacle, first: &ShardRequest| {
            (first.deadline <= now).then(|| flows.refusal_at_deadline(obstacle.shard().into()))
        };
        self.refuse_waiting(flows, refusal, done);
        self.admission.unsettled.tick();
        self.wake_blocked(flows);
    }

    /// Ends the requests that wait for this shard.
    pub(in crate::client::gateway) fn refuse_waiting_for(
        &mut self,
        flows: &mut Flows,
        (shard, refusal): (ShardId, Refusal),
        done: &mut Vec<ShardResult>,
    ) {
        self.refuse_waiting(flows, |_, obstacle, _| (obstacle.shard() == shard).then_some(refusal), done);
    }

    fn refuse_waiting(
        &mut self,
        flows: &mut Flows,
        refusal: impl Fn(&Flows, Obstacle, &ShardRequest) -> Option<Refusal>,
        done: &mut Vec<ShardResult>,
    ) {
        if self.admission.turns.is_empty() && self.admission.blocked.is_empty() {
            return;
        }
        let of_lane = |flows: &Flows, lane: &Lane| refusal(flows, lane.obstacle?, lane.held.front()?);
        // The order must not depend on a hash table.
        for id in BTreeSet::from_iter(self.all.iter().filter_map(|(id, lane)| of_lane(flows, lane).map(|_| *id))) {
            while let Some(refusal) = self.all.get(&id).and_then(|lane| of_lane(flows, lane)) {
                self.end_held(flows, id, (ClientResult::NotApplied(refusal), None), done);
            }
        }
    }

    /// The shards at which requests wait for an unknown write.
    pub(in crate::client::gateway) fn blockers(&self) -> impl Iterator<Item = ShardId> {
        self.admission.blocked.iter().filter_map(|id| Some(self.all.get(id)?.obstacle?.shard()))
    }
}

impl Obstacle {
    fn shard(self) -> ShardId {
        match self {
            Obstacle::Window(window) => window.to.receiver(),
            Obstacle::UnknownWrite(shard) => shard,
        }
    }
}
