//! WAIT and WAITAOF: asks the leaders how many replicas have the acknowledged writes. See "Counting copies" in
//! `docs/design/requests.md`.
//!
//! ```text
//!   round: ask each shard that lacks copies --all have enough--> reply
//!     ^                                      \--otherwise--> a pause --the timeout has passed--> reply
//!     \--------------------------------------------------------/
//! ```
//!
//! The first answer of a shard names an entry. Later rounds ask for the same one, so new writes do not delay the reply.

use crate::context::Context;
use crate::effect::{ClientResult, Completion, Effects, Refusal};
use crate::input::{ClientRequest, ConnId, Token, WaitSignal};
use crate::message::{Answer, AwaitCopies, Request, RequestBody, Ticket};
use crema_core::{Epoch, LogIndex, MonoTime, Now, OpError, Outcome, Reply, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Marks the ids of its requests, next to the others of [`super::KIND_INDEX`].
pub(super) const KIND_COPIES: u64 = super::KIND_INDEX | 1 << 60;
/// A round ends after this time, also without all answers.
const ROUND_TIMEOUT: Duration = Duration::from_millis(200);
/// A shorter timeout still waits so long for an open round. Otherwise it could miss the copies that each write has.
const FIRST_ANSWERS: Duration = Duration::from_millis(50);
/// The second round follows at once. Later pauses double, within these limits.
const LEAST_PAUSE: Duration = Duration::from_millis(1);
const MOST_PAUSE: Duration = Duration::from_millis(50);
/// After this time, the client counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_millis(50);

/// The open commands of this node's clients. A connection has at most one.
#[derive(Default)]
pub(super) struct CopyWaits {
    open: BTreeMap<ConnId, CopyWait>,
    /// When each one goes on.
    due: BTreeSet<(MonoTime, ConnId)>,
    by_id: BTreeMap<u64, ConnId>,
    last_id: u64,
}

struct CopyWait {
    token: Token,
    request: AwaitCopies,
    began: MonoTime,
    is_blocked: bool,
    due: MonoTime,
    pause: Duration,
    /// Of the table with which it has chosen its shards.
    epoch: Epoch,
    shards: BTreeMap<ShardId, Count>,
    /// Of its requests for these shards. So a slow answer still counts in a later round.
    id: u64,
    /// In the present round.
    unanswered: usize,
}

struct Count {
    index: Option<LogIndex>,
    /// Both with the leader.
    copies: u32,
    wanted: u32,
    is_asked: bool,
}

impl CopyWait {
    /// Returns whether it has chosen them now. A split or a merge moves writes to another shard.
    fn choose_shards(&mut self, cx: &Context) -> bool {
        let Some(state) = cx.state.as_ref().filter(|state| self.shards.is_empty() || state.epoch != self.epoch) else {
            return false;
        };
        let AwaitCopies { shards, epoch, wanted, .. } = self.request;
        let count = |shard| {
            let wanted = wanted.saturating_add(1).min(state.replicas(shard).len() as u32);
            (shard, Count { index: None, copies: 0, wanted, is_asked: false })
        };
        let all = || state.live().map(|(shard, _)| shard);
        self.shards = all().filter(|shard| shards.has(*shard) || epoch != state.epoch).map(count).collect();
        // Without a write, the reply is the number of running replicas.
        if self.shards.is_empty() {
            self.shards.extend(all().next().map(count));
        }
        self.epoch = state.epoch;
        true
    }

    fn end(&self) -> Option<MonoTime> {
        let timeout = Duration::from_millis(self.request.timeout_ms);
        (!timeout.is_zero()).then(|| self.began.after(timeout.min(Duration::from_secs(u32::MAX.into()))))
    }

    fn reply(&self) -> Reply {
        let copies = self.shards.values().map(|count| count.copies).min().unwrap_or(0);
        let others = Reply::Int(copies.saturating_sub(1).min(self.request.most).into());
        if self.request.on_disk { Reply::Array(vec![Reply::Int(copies.min(1).into()), others]) } else { others }
    }
}

impl CopyWaits {
    pub(super) fn begin(&mut self, cx: &mut Context, from: &ClientRequest, request: AwaitCopies, now: Now) {
        self.finish(&mut cx.out, from.conn, None);
        let (pause, epoch, shards, id, unanswered, is_blocked) = Default::default();
        let token = from.token;
        let wait = CopyWait {
            token,
            request,
            began: now.mono,
            is_blocked,
            due: now.mono,
            pause,
            epoch,
            shards,
            id,
            unanswered,
        };
        self.open.insert(from.conn, wait);
        self.ask(cx, from.conn, now);
    }

    fn ask(&mut self, cx: &mut Context, conn: ConnId, now: Now) {
        let Some(wait) = self.open.get_mut(&conn) else { return };
        if wait.choose_shards(cx) {
            self.last_id += 1;
            self.by_id.remove(&std::mem::replace(&mut wait.id, KIND_COPIES | self.last_id));
            self.by_id.insert(wait.id, conn);
        }
        let mut lacking = wait.shards.iter().filter(|(_, count)| count.copies < count.wanted);
        if let Some(refusal) = lacking.find_map(|(shard, _)| cx.refusal(*shard, now)) {
            return self.finish(&mut cx.out, conn, Some(ClientResult::NotApplied(refusal)));
        }
        wait.unanswered = 0;
        for (shard, count) in wait.shards.iter_mut().filter(|(_, count)| count.copies < count.wanted) {
            let body = RequestBody::Copies { index: count.index, on_disk: wait.request.on_disk };
            let leader = cx.leaders.claim(*shard).leader;
            cx.requests.extend(leader.map(|node| (node, Request { shard: *shard, id: wait.id, body, splits: 0 })));
            count.is_asked = leader.is_some();
            wait.unanswered += usize::from(count.is_asked);
        }
        let next = now.mono.after(if wait.unanswered > 0 { ROUND_TIMEOUT } else { MOST_PAUSE });
        let end = wait.end().map(|end| end.max(wait.began.after(FIRST_ANSWERS)));
        self.schedule(conn, end.map_or(next, |end| end.min(next)));
    }

    fn schedule(&mut self, conn: ConnId, at: MonoTime) {
        let Some(wait) = self.open.get_mut(&conn) else { return };
        self.due.remove(&(std::mem::replace(&mut wait.due, at), conn));
        self.due.insert((at, conn));
    }

    pub(super) fn take_answer(&mut self, cx: &mut Context, shard: ShardId, id: u64, answer: &Answer, now: Now) {
        let Some((conn, wait)) = self.by_id.get(&id).and_then(|conn| Some((*conn, self.open.get_mut(conn)?))) else {
            return;
        };
        let Some(count) = wait.shards.get_mut(&shard).filter(|count| count.is_asked) else { return };
        if let Answer::Outcome(Outcome::Reply(Reply::Array(reply))) = answer
            && let [Reply::Int(index), Reply::Int(copies)] = reply[..]
        {
            (count.index, count.copies) = (Some(LogIndex(index as u64)), copies as u32);
        }
        (count.is_asked, wait.unanswered) = (false, wait.unanswered - 1);
        if wait.unanswered > 0 {
            return;
        }
        let has_enough = wait.epoch == cx.epoch() && wait.shards.values().all(|count| count.copies >= count.wanted);
        let (pause, end) = (wait.pause, wait.end());
        wait.pause = (2 * pause).clamp(LEAST_PAUSE, MOST_PAUSE);
        match has_enough || end.is_some_and(|end| end <= now.mono) {
            true => self.finish(&mut cx.out, conn, None),
            false if pause.is_zero() => self.ask(cx, conn, now),
            false => self.schedule(conn, end.map_or(now.mono.after(pause), |end| end.min(now.mono.after(pause)))),
        }
    }

    pub(super) fn next_due(&self) -> Option<MonoTime> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Begins the rounds that are due, and ends the commands whose time is over.
    pub(super) fn advance(&mut self, cx: &mut Context, now: Now) {
        while let Some(&(_, conn)) = self.due.first().filter(|(at, _)| *at <= now.mono) {
            self.due.pop_first();
            let Some(wait) = self.open.get_mut(&conn) else { continue };
            if now.mono.since(wait.began) >= BLOCKED_AFTER && !std::mem::replace(&mut wait.is_blocked, true) {
                cx.out.blocked.push((conn, wait.token));
            }
            match wait.end().is_some_and(|end| end <= now.mono) {
                true => self.finish(&mut cx.out, conn, None),
                false => self.ask(cx, conn, now),
            }
        }
    }

    pub(super) fn signal(&mut self, out: &mut Effects, (conn, token): (ConnId, Token), signal: WaitSignal) {
        match signal {
            _ if self.open.get(&conn).is_none_or(|wait| wait.token != token) => {}
            WaitSignal::Delivered => {}
            WaitSignal::TimeOut => self.finish(out, conn, None),
            WaitSignal::Interrupt => {
                self.finish(out, conn, Some(ClientResult::Reply(Reply::Error(OpError::Unblocked))))
            }
        }
    }

    fn finish(&mut self, out: &mut Effects, conn: ConnId, error: Option<ClientResult>) {
        let Some(wait) = self.forget(conn) else { return };
        let result = error.unwrap_or_else(|| ClientResult::Reply(wait.reply()));
        out.completions.push(Completion { conn, token: wait.token, result, reservation: None });
    }

    /// A recovery has re-created the shard, perhaps without the awaited writes.
    pub(super) fn recreated(&mut self, out: &mut Effects, shard: ShardId) {
        let waiting = self.open.iter().filter(|(_, wait)| wait.shards.contains_key(&shard));
        for conn in Vec::from_iter(waiting.map(|(conn, _)| *conn)) {
            self.finish(out, conn, Some(ClientResult::NotApplied(Refusal::Lost(shard))));
        }
    }

    pub(super) fn connection_closed(&mut self, conn: ConnId) {
        self.forget(conn);
    }

    fn forget(&mut self, conn: ConnId) -> Option<CopyWait> {
        let wait = self.open.remove(&conn)?;
        self.due.remove(&(wait.due, conn));
        self.by_id.remove(&wait.id);
        Some(wait)
    }
}

/// The leader's side: answers a [`RequestBody::Copies`]. A replica whose node does not answer may be lost.
pub(crate) fn count_copies(cx: &mut Context, shard: ShardId, ticket: Ticket, index: Option<LogIndex>, on_disk: bool) {
    let Context { replicas, links, config, out, .. } = cx;
    let has_disk = |node| match links.peer(node) {
        Some(peer) => peer.process.has_disk(),
        None => config.checkpoint_log_bytes.is_some(),
    };
    replicas.request(shard, ticket, out, |replica, out| {
        let Some(led) = replica.led().filter(|led| led.group.raft().has_committed_in_term()) else {
            // The leader's replica may be gone while its node still runs. An awake replica finds out.
            replica.group_mut().raft_mut().wake_if_asleep();
            let answer = if replica.led().is_some() { Answer::Busy } else { replica.group().raft().not_leader() };
            return out.host.answers.push((shard, ticket, answer));
        };
        let raft = led.group.raft();
        // A coordinator can know before this leader that the entry of its transaction is committed.
        let acknowledged = if led.participant.is_idle() { raft.committed() } else { raft.last_index() };
        let entry = index.unwrap_or(acknowledged).min(raft.last_index());
        let running =
            led.group.sender.holders_of(raft, entry).filter(|member| links.is_usable(member.node, member.incarnation));
        let copies = running.filter(|member| !on_disk || has_disk(member.node)).count();
        let reply = Reply::Array(vec![Reply::Int(entry.0 as i64), Reply::Int(copies as i64)]);
        out.host.answers.push((shard, ticket, Answer::Outcome(Outcome::Reply(reply))));
        if index.is_some() {
            replica.group_mut().send_deferred();
        }
    });
}
