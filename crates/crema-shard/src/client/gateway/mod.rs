//! Sends requests to their shard's leader, repeats them during elections, and answers each exactly once.
//!
//! ```text
//!   submit --Lanes: the order of one requester--> Flows: one session for each destination --poll--> a leader
//!   answer --> Flows --it has ended--> Lanes --> result, and the requests that have waited for it
//!                   \--refusal, lost peer, stall--> rewind: next attempt, from the first unfinished write
//! ```
//!
//! **Exactly once.** All writes of this node to one destination form one session. A write keeps its sequence number in
//! all attempts, and apply executes each number once and in order. So a rewind may repeat everything unfinished.
//! Runs that wait side by side leave as one batch. The scripts of a run leave one by one.
//!
//! **Drops.** When a write fails without being executed, the later writes of its lane are refused. In a session, refusals
//! take the place of those that were sent.
//!
//! **Overload.** A flow admits only what its shard finishes within a short delay. The other requests wait in their lanes,
//! which take turns. Deadlines move while the shard makes progress.
//!
//! **Unknown writes.** Requests for their keys wait in their lanes, until such a write has run or never can.
//!
//! **Memory.** A read limits the bytes of its answer (`room`). For a larger reply the leader returns only the size.
//! Then the read, and everything after it in its lane, waits until the client's account has room. A flow sends
//! only what the link to the leader has room for.
//!
//! See `docs/design/requests.md#sessions` for order, deadlines and lost sessions.

mod congestion;
mod flow;
mod flows;
mod huge_uploads;
mod ids;
mod lanes;
mod long_reads;
mod progress;
mod reply_memory;
mod script_runs;
mod turns;
mod unsettled;
mod uploads;
mod write;

pub(crate) use flow::{ENDED, empty_write};
pub(crate) use write::result_of;

use crate::effect::{ClientResult, Destination, Refusal, Requester, ShardRequest, ShardResult, Work};
use crate::input::{ConnId, Token};
use crate::links::link::Room;
use crate::memory::Account;
use crate::message::{Answer, Request};
use crate::slot_map::SlotMap;
use crate::tracker::Target;
use bytes::Bytes;
use crema_core::{
    Incarnation, MonoTime, NodeId, Run, Seq, SessionId, SessionTag, ShardId, Slot, SlotRange, Term, WallTime,
};
use flow::Event;
use flows::Flows;
pub(crate) use huge_uploads::{KnownUploads, is_huge};
use lanes::Lanes;
use script_runs::ScriptRuns;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A longer time between two ticks is a pause of this node, and no wait for long work.
const MOST_LATE_TICKS: u32 = 10;

/// The unanswered requests of one node.
#[derive(Default)]
pub(crate) struct Gateway {
    lanes: Lanes,
    flows: Flows,
    script_runs: ScriptRuns,
    /// The last call of [`Gateway::postpone`].
    postponed_at: MonoTime,
}

impl Gateway {
    // ---- requests ----------------------------------------------------------------------------------------------

    /// Call this before it gets requests. Its next writes carry the `wall` time to their leaders.
    #[inline]
    pub(crate) fn set_time(&mut self, now: MonoTime, wall: Option<WallTime>) {
        (self.flows.now, self.flows.wall_time) = (now, wall);
    }

    /// Takes a request. Refuses it if the shard does not exist, or has ended.
    pub(crate) fn submit(&mut self, mut request: ShardRequest, done: &mut Vec<ShardResult>) {
        (request.arrived, request.patience) = (self.flows.now, request.deadline.since(self.flows.now));
        let Gateway { lanes, flows, script_runs, .. } = self;
        if !flows.takes_requests(request.to) {
            return done.push(ShardResult::new(request.id(), ClientResult::NotApplied(Refusal::WrongShard)));
        }
        match Run::of_request(&request.ops).filter(|run| run.has_scripts()) {
            Some(run) => script_runs.dissolve(&request, run, |script| lanes.submit(flows, script)),
            None => lanes.submit(flows, request),
        }
    }

    /// Replaces the results of the scripts of each run by one. Call this before clients get theirs.
    #[inline]
    pub(crate) fn gather(&mut self, done: &mut Vec<ShardResult>) {
        self.script_runs.gather(done);
    }

    /// Returns the requests to send now, within `rooms`, which it reduces. Nodes without an entry have no limit.
    pub(crate) fn poll(
        &mut self,
        now: MonoTime,
        rooms: &mut BTreeMap<NodeId, Room>,
        send: &mut Vec<(NodeId, Request)>,
        done: &mut Vec<ShardResult>,
    ) {
        self.flows.now = now;
        self.lanes.poll_long(&mut self.flows, now, send, done);
        self.flows.send_cancellations(send);
        self.lanes.poll(&mut self.flows, done);
        self.lanes.break_chains(&mut self.flows, done);
        self.flows.send(now, rooms, send);
    }

    /// Takes an answer. Returns what a refusal reports about the leader.
    pub(crate) fn answer(
        &mut self,
        shard: ShardId,
        id: u64,
        answer: Answer,
        now: MonoTime,
        done: &mut Vec<ShardResult>,
    ) -> Option<(Option<NodeId>, Term)> {
        let ((to, id), Gateway { lanes, flows, .. }) = (ids::destination_of(shard, id), self);
        flows.now = now;
        let hint = if let Answer::NotLeader { leader, term } = &answer { Some((*leader, *term)) } else { None };
        if ids::is_long_read(id) {
            lanes.take_long_answer(flows, id, answer, now, done);
            return hint;
        }
        match flows.answer(to, id, answer, now)? {
            Event::Nothing | Event::Repeats => {}
            Event::Ended(ended) => lanes.complete(flows, to, ended, done),
            Event::WritesEnded(all) => {
                lanes.note_unknown(flows, to);
                lanes.complete_all(flows, to, all, done);
            }
            Event::Larger(reads, bytes) => lanes.wait_for_memory(to, reads, bytes),
            Event::Long(reads) => lanes.begin_long_read(flows, to, reads),
        }
        lanes.break_chains(flows, done);
        hint
    }

    /// For [`Answer::Worked`]: the client of the request with this id, and its command that is next.
    pub(crate) fn work_of(
        &self,
        shard: ShardId,
        id: u64,
        time: Duration,
        stops_writes: bool,
    ) -> Option<(ConnId, Work)> {
        let (to, id) = ids::destination_of(shard, id);
        let ((requester, token), command, ops) = match ids::is_long_read(id) {
            true => self.lanes.long_read(id).map(|read| (read.id(), 0, &read.ops))?,
            false => self.flows.next_command(to, id)?,
        };
        let has_stopped = stops_writes.then(|| (shard, ops.clone()));
        let (token, script) = self.script_runs.origin(token);
        Some((requester.client()?, Work { token, command: command + script, time, has_stopped }))
    }

    /// Of the write with this id, while it has no result.
    pub(crate) fn tag_of(&self, shard: ShardId, id: u64) -> Option<SessionTag> {
        let (to, id) = ids::destination_of(shard, id);
        self.flows.tag_of(to, id)
    }

    /// Refuses reads and unsent writes. They were certainly not executed.
    pub(crate) fn refuse_unsent(&mut self, shard: ShardId, refusal: Refusal, done: &mut Vec<ShardResult>) {
        self.lanes.refuse_waiting_for(&mut self.flows, (shard, refusal), done);
        for to in Flows::to(shard) {
            self.lanes.refuse_long(&mut self.flows, to, refusal, done);
            let refused = self.flows.refuse_unsent(to, refusal);
            self.lanes.complete_all(&mut self.flows, to, refused, done);
        }
        self.lanes.break_chains(&mut self.flows, done);
    }

    /// A write that it has dropped. The caller must not submit those that depend on it.
    #[inline]
    pub(crate) fn next_dropped(&mut self) -> Option<(Requester, Token)> {
        self.lanes.next_dropped().map(|(requester, token)| (requester, self.script_runs.origin(token).0))
    }

    // ---- unknown writes ----------------------------------------------------------------------------------------

    /// From now on, requests wait for the unknown writes of their keys. `process` names this node in fences.
    pub(crate) fn remember_unknown_writes(&mut self, process: u64) {
        self.lanes.admission.unsettled.enable(process);
    }

    /// The slots of the blocking commands that have ended as unknown, while their shards can still serve them.
    pub(crate) fn set_unknown_waiters(&mut self, slots: impl Iterator<Item = Slot>) {
        self.lanes.admission.unsettled.set_waiters(slots);
    }

    /// Whether an unknown write can still change these slots of the shard.
    pub(crate) fn has_unknown_write(&self, shard: ShardId, slots: SlotRange) -> bool {
        self.lanes.admission.unsettled.has_unknown_write(shard, slots)
    }

    /// Whether [`Gateway::has_unknown_write`] may have other results than at the last call.
    #[inline]
    pub(crate) fn take_view_change(&mut self) -> bool {
        std::mem::take(&mut self.lanes.admission.is_view_stale) | self.lanes.admission.unsettled.has_change()
    }

    // ---- connections -------------------------------------------------------------------------------------------

    /// The client of a command that waits for its answer in a session at this shard.
    pub(crate) fn client_of(&self, shard: ShardId, session: SessionId, seq: Seq) -> Option<ConnId> {
        Flows::to(shard).find_map(|to| self.flows.requester_of(to, session, seq))?.client()
    }

    /// Sets the account for the connection's large replies.
    pub(crate) fn connection_opened(&mut self, conn: ConnId, account: Arc<Account>) {
        self.lanes.set_account(conn, account);
    }

    pub(crate) fn account(&self, conn: ConnId) -> Option<&Arc<Account>> {
        self.lanes.account(Requester::Client(conn))
    }

    pub(crate) fn connection_closed(&mut self, conn: ConnId) {
        self.lanes.connection_closed(&mut self.flows, conn);
        self.script_runs.forget(Requester::Client(conn));
    }

    /// Replaces a write on a link, if its client is gone.
    pub(crate) fn replacement(&self, shard: ShardId, id: u64) -> Option<Bytes> {
        let (to, id) = ids::destination_of(shard, id);
        let (requester, ops) = self.flows.waiting_write(to, id)?;
        (!self.lanes.has(requester, to)).then(|| ops.clone())
    }

    // ---- shards and their leaders --------------------------------------------------------------------------------

    /// Sets the number of shards, also of those that have ended, and the owners of the slots.
    pub(crate) fn set_shards(&mut self, shards: usize, owners: &SlotMap) {
        self.lanes.admission.unsettled.set_owners(owners);
        self.flows.set_shards(shards);
    }

    /// From now on, it uploads large writes under this name.
    pub(crate) fn allow_large(&mut self, owner: Incarnation) {
        self.lanes.allow_uploads(owner);
    }

    /// From now on, refusals can take the place of sent writes.
    pub(crate) fn allow_replacing(&mut self) {
        self.flows.allow_replacing();
    }

    /// Call this with each tick. New uploads wait for the memory of those `in_replicas`.
    pub(crate) fn tick_uploads(&mut self, known: &KnownUploads) {
        self.lanes.tick_uploads(known);
    }

    /// Sets the leader of `shard`. Requests sent to another node or in an earlier term are sent again.
    pub(crate) fn set_target(&mut self, shard: ShardId, target: Option<Target>) {
        self.flows.set_target(shard, target);
    }

    /// Requests to `node` may be lost.
    pub(crate) fn peer_lost(&mut self, node: NodeId, now: MonoTime) {
        self.flows.peer_lost(node, now);
    }

    /// The shard was re-created without its sessions.
    pub(crate) fn recreated(&mut self, shard: ShardId, done: &mut Vec<ShardResult>) {
        for to in Flows::to(shard) {
            let lost = self.flows.recreated(to);
            self.lanes.complete_all(&mut self.flows, to, lost, done);
        }
        self.lanes.break_chains(&mut self.flows, done);
    }

    /// After a split or merge, the requests for the shard must be routed again. Only the writes that were sent stay: the
    /// shard says whether it has executed them. See `docs/design/split.md`.
    pub(crate) fn set_splits(&mut self, shard: ShardId, splits: u32, done: &mut Vec<ShardResult>) {
        for to in Flows::to(shard) {
            if let Some(unsent) = self.flows.set_splits(to, splits) {
                self.lanes.return_moved(&mut self.flows, to, unsent, done);
            }
        }
    }

    /// The splits of the shard that its new requests know.
    pub(crate) fn splits(&self, shard: ShardId) -> u32 {
        self.flows.splits(shard.into())
    }

    /// The absorbed shards with open writes. Their merge targets answer those.
    pub(crate) fn ended(&mut self) -> Vec<ShardId> {
        self.flows.ended()
    }

    /// Whether the requester has open requests there.
    pub(crate) fn has_lane(&self, requester: Requester, to: Destination) -> bool {
        self.lanes.has(requester, to)
    }

    // ---- time --------------------------------------------------------------------------------------------------

    /// Ends requests past their deadline, and repeats stalled ones. While large messages are in flight (`busy`), a late
    /// answer does not mean a loss.
    pub(crate) fn tick(&mut self, now: MonoTime, busy: impl Fn(NodeId) -> bool, done: &mut Vec<ShardResult>) {
        let Gateway { lanes, flows, .. } = self;
        flows.now = now;
        lanes.expire(flows, now, done);
        for to in Vec::from_iter(flows.active()) {
            let late = flows.expire(to, now);
            lanes.note_unknown(flows, to);
            lanes.complete_all(flows, to, late, done);
            // Each write confirms the replies before it. An idle flow sends an empty one, so that replicas can free them.
            if flows.needs_confirmation(to) {
                lanes.send_cleanup(flows, to, empty_write(to), now);
            }
            flows.repeat_stalled(to, &busy, now);
        }
        lanes.break_chains(flows, done);
    }

    /// Ends those of these reads that are long. They ascend.
    pub(crate) fn end_long_reads(&mut self, reads: &[(ConnId, Token)], done: &mut Vec<ShardResult>) {
        self.lanes.end_long_reads(&mut self.flows, reads, done);
    }

    /// Moves the deadlines of the requests whose shards make progress. Gives one more `tick` to those that wait for long
    /// work: for that of these shards, or for a long read or an upload of their own lane. The same for those that wait for
    /// memory. Adds their connections to `postponed`. Call this with each tick.
    pub(crate) fn postpone(
        &mut self,
        shards: &BTreeSet<ShardId>,
        tick: Duration,
        now: MonoTime,
        postponed: &mut Vec<(ConnId, MonoTime)>,
    ) {
        // Each tick comes a little late. During a long wait, that would add up to the whole time of a request.
        let tick = now.since(std::mem::replace(&mut self.postponed_at, now)).clamp(tick, MOST_LATE_TICKS * tick);
        let mut latest = BTreeMap::new();
        let mut show = |requester: Requester, deadline: MonoTime| {
            if let Some(latest) = requester.client().map(|conn| latest.entry(conn).or_insert(deadline)) {
                *latest = deadline.max(*latest);
            }
        };
        if !shards.is_empty() || self.lanes.long_destinations().next().is_some() || self.lanes.lacks_memory() {
            let mut postpone = |requester: Requester, deadline: &mut MonoTime| {
                *deadline = deadline.after(tick);
                show(requester, *deadline);
            };
            let delayed = self.flows.postpone(shards, tick, now, &mut postpone);
            self.lanes.postpone(&delayed, tick, now, &mut postpone);
        }
        self.flows.renew(now, &mut show);
        self.lanes.renew(&self.flows, now, &mut show);
        postponed.extend(latest);
    }

    /// When the next back-off ends.
    pub(crate) fn next_due(&self) -> Option<MonoTime> {
        self.flows.next_due()
    }

    /// Continues flows whose back-off is over.
    pub(crate) fn retry_due(&mut self, now: MonoTime) {
        self.flows.retry_due(now);
    }

    // ---- figures -----------------------------------------------------------------------------------------------

    /// Unanswered requests.
    pub(crate) fn in_flight(&self) -> usize {
        self.lanes.in_flight()
    }

    /// Whether a write is unanswered, or unknown and not settled.
    pub(crate) fn has_writes(&self) -> bool {
        self.lanes.holds_writes() || self.flows.has_writes() || !self.lanes.admission.unsettled.is_empty()
    }

    /// Retries so far.
    pub(crate) fn retries(&self) -> u64 {
        self.flows.retries()
    }

    /// Shards with unanswered requests.
    pub(crate) fn waiting(&self) -> Vec<ShardId> {
        let asked = self.flows.active().chain(self.lanes.long_destinations()).map(|to| to.receiver());
        asked.chain(BTreeSet::from_iter(self.lanes.blockers())).collect()
    }

    /// The longest wait for admission since the last call, without stalls and long work.
    pub(crate) fn take_queue_delay(&mut self) -> Duration {
        std::mem::take(&mut self.lanes.admission.longest_delay)
    }
}

#[cfg(test)]
mod tests;
