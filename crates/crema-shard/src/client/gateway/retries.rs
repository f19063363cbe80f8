//! Repeats requests when the leader changes, a peer is lost or no answer comes, and ends them at their deadline.

use super::flow::{MIN_BACKOFF, STALL};
use super::lane::empty_write;
use super::{CONFIRMS, Gateway, Long, Session, Target, UPLOADS, Write, WriteState};
use crate::effect::{ClientResult, Completion, Refusal};
use crate::input::{ConnId, Token};

use crema_core::limits::IDLE_SESSION_BYTES;
use crema_core::limits::{MAX_POSTPONED, PLAIN_REPLY_BYTES};
use crema_core::{MonoTime, NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

impl Gateway {
    /// Sets the leader of `shard`. Requests sent to another node or in an earlier term are sent again.
    pub fn set_target(&mut self, shard: ShardId, target: Option<Target>, now: MonoTime) {
        self.flows.to(shard).for_each(|flow| self.set_target_of_flow(flow, target, now));
    }

    fn set_target_of_flow(&mut self, shard: ShardId, target: Option<Target>, now: MonoTime) {
        let Some(flow) = self.flows.get_mut(shard) else { return };
        if flow.target == target {
            return;
        }
        let elsewhere = flow.target.map(|t| t.node) != target.map(|t| t.node);
        let later_term = flow.target.is_some_and(|t| target.is_some_and(|n| n.term > t.term));
        flow.target = target;
        if (elsewhere || later_term) && flow.in_flight() {
            self.retries += 1;
            flow.rewind(now, false);
        }
        flow.hold_until = MonoTime(0);
        flow.backoff = MIN_BACKOFF;
        if !flow.idle() {
            self.pending.insert(shard);
        }
    }

    /// Requests to `node` may be lost.
    pub fn peer_lost(&mut self, node: NodeId, now: MonoTime) {
        for shard in self.active.clone() {
            let flow = &mut self.flows[shard];
            if flow.target.is_some_and(|t| t.node == node) && flow.in_flight() {
                self.retries += 1;
                flow.rewind(now, true);
                self.pending.insert(shard);
            }
        }
    }

    /// When the next back-off ends.
    pub fn next_due(&self) -> Option<MonoTime> {
        self.backing_off
            .iter()
            .chain(&self.pending)
            .map(|s| &self.flows[*s])
            .filter(|f| f.target.is_some() && f.hold_until > MonoTime(0))
            .map(|f| f.hold_until)
            .min()
    }

    /// Continues flows whose back-off is over.
    pub fn retry_due(&mut self, now: MonoTime) {
        self.backing_off.extend(&self.pending);
        self.backing_off.retain(|shard| {
            let flow = &mut self.flows[*shard];
            if flow.hold_until > MonoTime(0) && flow.hold_until <= now {
                flow.hold_until = MonoTime(0);
                self.pending.insert(*shard);
            }
            flow.hold_until > MonoTime(0)
        });
    }

    /// Gives one more `tick` to the requests that wait for long work: for that of these shards, or for a long read or an
    /// upload of their own lane. Adds their connections to `postponed`.
    pub fn postpone(
        &mut self,
        shards: &BTreeSet<ShardId>,
        tick: Duration,
        now: MonoTime,
        postponed: &mut Vec<(ConnId, MonoTime)>,
    ) {
        if shards.is_empty() && self.long.is_empty() {
            return;
        }
        let (mut latest, mut flows) = (BTreeMap::new(), BTreeSet::new());
        let mut postpone = |conn, deadline: &mut MonoTime| {
            *deadline = deadline.after(tick);
            latest
                .entry(conn)
                .and_modify(|latest: &mut MonoTime| *latest = (*deadline).max(*latest))
                .or_insert(*deadline);
        };
        for shard in Vec::from_iter(shards.iter().flat_map(|shard| self.flows.to(*shard))) {
            let Some(flow) = self.flows.get_mut(shard) else { continue };
            let is_new_work = now.since(std::mem::replace(&mut flow.postponed_at, now)) >= STALL;
            flow.postponed = if flow.idle() || is_new_work { Duration::ZERO } else { flow.postponed + tick };
            if flow.postponed >= MAX_POSTPONED {
                continue;
            }
            flow.window.iter_mut().for_each(|write| postpone(write.conn, &mut write.deadline));
            flow.reads
                .iter_mut()
                .chain(flow.reading.values_mut())
                .for_each(|read| postpone(read.conn, &mut read.deadline));
            // A lost request is still sent again, but less often.
            flow.quiet_since = flow.quiet_since.after(tick * 3 / 4).min(now);
            // The large reply of a read would begin again.
            let awaits_large = flow.reading.values().any(|read| read.room as usize > PLAIN_REPLY_BYTES);
            flow.reads_quiet_since =
                flow.reads_quiet_since.after(if awaits_large { tick } else { tick * 3 / 4 }).min(now);
            flows.insert(shard);
        }
        for ((conn, shard), lane) in &mut self.lanes {
            let goes_on = match lane.long.as_deref_mut() {
                Some(Long::Read(read)) => read.goes_on(tick, now),
                // Each chunk has a deadline.
                Some(Long::Upload(_)) => true,
                None => false,
            };
            if goes_on || flows.contains(shard) {
                lane.held.iter_mut().for_each(|request| postpone(*conn, &mut request.deadline));
            }
        }
        postponed.extend(latest.into_iter().filter(|(conn, _)| ![CONFIRMS, UPLOADS].contains(conn)));
    }

    /// Ends requests past their deadline, and repeats stalled ones. While large messages are in flight (`busy`), a late
    /// answer does not mean a loss.
    pub fn tick(&mut self, now: MonoTime, busy: impl Fn(NodeId) -> bool, done: &mut Vec<Completion>) {
        for (conn, shard) in self.waiting_for_memory.clone() {
            while let Some(lane) = self.lanes.get_mut(&(conn, shard))
                && lane.needs.is_some()
                && lane.held.front().is_some_and(|first| first.deadline <= now)
            {
                // The requests after it may need less memory.
                lane.needs = None;
                self.end_held(conn, shard, ClientResult::NotApplied(Refusal::Busy(shard)), done);
            }
        }
        for key in self.long.clone() {
            if self.lanes.get(&key).is_some_and(|lane| lane.long.is_some() && lane.held[0].deadline <= now) {
                self.end_long(key, ClientResult::NotApplied(Refusal::Busy(self.flows.receiver_of(key.1))), done);
            }
        }
        for shard in self.active.clone() {
            self.expire(shard, now, done);
            self.confirm_large_replies(shard, now);
            let flow = &mut self.flows[shard];
            let writes = flow.sent > 0 || matches!(flow.session, Session::Opening(_));
            let late = |since: MonoTime, retry_after: Duration| {
                let silent = now.since(since);
                silent >= retry_after && (silent >= 4 * retry_after || !flow.target.is_some_and(|t| busy(t.node)))
            };
            let late_writes = writes && late(flow.quiet_since, STALL) && late(flow.quiet_since, flow.retry_after());
            if late_writes || (!flow.reading.is_empty() && late(flow.reads_quiet_since, STALL)) {
                self.retries += 1;
                flow.quiet_since = now;
                flow.reads_quiet_since = now;
                flow.rewind(now, false);
            }
            // Held requests wait for an unfinished one, so an idle flow has none.
            if flow.idle() {
                self.active.remove(&shard);
            } else {
                self.pending.insert(shard);
            }
        }
    }

    /// Each write confirms the replies before it. An idle flow sends an empty one, so that the replicas can free them.
    fn confirm_large_replies(&mut self, shard: ShardId, now: MonoTime) {
        let flow = &mut self.flows[shard];
        if flow.window.is_empty()
            && std::mem::take(&mut flow.unconfirmed_bytes) > IDLE_SESSION_BYTES
            && flow.splits != super::ENDED
        {
            self.push_own_write(shard, (CONFIRMS, Token(0)), empty_write(shard), now.after(4 * STALL));
        }
    }

    fn expire(&mut self, shard: ShardId, now: MonoTime, done: &mut Vec<Completion>) {
        let (receiver, flow) = (self.flows.receiver_of(shard), &mut self.flows[shard]);
        let refusal = match flow.target {
            Some(_) => Refusal::Busy(receiver),
            None => Refusal::NoLeader(receiver),
        };
        let mut over: Vec<(ConnId, Token, Option<u32>, ClientResult)> = Vec::new();
        if shard == ShardId::WIDE {
            flow.expire_dependent_writes(now);
        }
        let ever_sent = flow.ever_sent;
        for w in flow.window.iter_mut().take(ever_sent).filter(|w| w.state == WriteState::Waiting && w.deadline <= now)
        {
            w.state = WriteState::Abandoned;
            self.chains.fail(w.conn, &std::mem::take(&mut w.ops));
            over.push((w.conn, w.token, None, ClientResult::Unknown));
        }
        let mut i = ever_sent;
        while i < flow.window.len() {
            if flow.window[i].deadline <= now {
                let w = flow.window.remove(i).expect("within the window");
                self.chains.fail(w.conn, &w.ops);
                over.push((w.conn, w.token, None, ClientResult::NotApplied(refusal)));
            } else {
                i += 1;
            }
        }
        flow.settle();
        let late: Vec<u64> = flow.reading.iter().filter(|(_, r)| r.deadline <= now).map(|(id, _)| *id).collect();
        for id in late {
            let r = flow.reading.remove(&id).expect("just seen");
            over.push((r.conn, r.token, Some(r.room), ClientResult::NotApplied(refusal)));
        }
        flow.reads.retain(|r| {
            let late = r.deadline <= now;
            if late {
                over.push((r.conn, r.token, Some(r.room), ClientResult::NotApplied(refusal)));
            }
            !late
        });
        for (conn, token, read_room, result) in over {
            self.complete(shard, read_room, Completion { conn, token, result, grant: None }, done);
        }
        // The next tick answers late requests that were held after them.
    }

    /// Refuses reads and unsent writes. They were certainly not executed.
    pub fn refuse_unsent(&mut self, shard: ShardId, refusal: Refusal, done: &mut Vec<Completion>) {
        self.flows.to(shard).for_each(|flow| self.refuse_unsent_of_flow(flow, refusal, done));
    }

    fn refuse_unsent_of_flow(&mut self, shard: ShardId, refusal: Refusal, done: &mut Vec<Completion>) {
        for key in Vec::from_iter(self.long.iter().copied().filter(|(_, flow)| *flow == shard)) {
            if self.lanes.get(&key).is_some_and(|lane| lane.long.is_some()) {
                self.end_long(key, ClientResult::NotApplied(refusal), done);
            }
        }
        let Some(flow) = self.flows.get_mut(shard) else { return };
        let writes = flow
            .window
            .drain(flow.ever_sent..)
            .inspect(|w| self.chains.fail(w.conn, &w.ops))
            .map(|w| (w.conn, w.token, None));
        let reads = std::mem::take(&mut flow.reading).into_values().chain(flow.reads.drain(..));
        let refused: Vec<_> = writes.chain(reads.map(|r| (r.conn, r.token, Some(r.room)))).collect();
        for (conn, token, read_room) in refused {
            let result = ClientResult::NotApplied(refusal);
            self.complete(shard, read_room, Completion { conn, token, result, grant: None }, done);
        }
    }

    /// The shard was re-created without its sessions.
    pub fn recreated(&mut self, shard: ShardId, done: &mut Vec<Completion>) {
        for shard in self.flows.to(shard) {
            if let Some(flow) = self.flows.get_mut(shard).filter(|flow| !matches!(flow.session, Session::None)) {
                flow.rewind_reads();
                self.session_lost(shard, done);
                self.pending.insert(shard);
            }
        }
    }

    /// Sent writes have an unknown outcome. The others continue.
    pub(super) fn session_lost(&mut self, shard: ShardId, done: &mut Vec<Completion>) {
        let flow = &mut self.flows[shard];
        let lost: Vec<Write> = flow.window.drain(..flow.ever_sent).filter(|w| w.state == WriteState::Waiting).collect();
        flow.session = Session::None;
        flow.attempt += 1;
        // Numbers are never reused, not even in another session: a late answer must not match a new write. A session
        // may start with any number.
        flow.low += flow.ever_sent as u64;
        flow.sent = 0;
        flow.ever_sent = 0;
        for w in lost {
            self.chains.fail(w.conn, &w.ops);
            let (conn, token, result) = (w.conn, w.token, ClientResult::Unknown);
            self.complete(shard, None, Completion { conn, token, result, grant: None }, done);
        }
    }
}
