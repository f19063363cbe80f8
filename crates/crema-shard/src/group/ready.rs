//! The input and the output of Raft: proposals, messages, and writes for the disk.

use super::Group;
use super::apply::Failure;
use super::consensus::MAX_MESSAGE_BYTES;
use super::forks::Forks;
use super::retention::Retention;
use super::snapshot_receiver::NeedsLog;
use super::state_quorum::WITHOUT_STATE;
use super::unpersisted::WaitingReady;
use crate::effect::Effects;
use crate::message::{Body, Envelope, announce};
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogIndex, MonoTime, Now};
use raft::ReadState;
use raft::eraftpb::{Entry, Message, MessageType};

/// What one Ready has for the parts above the group.
pub(crate) struct Ready {
    /// The number for [`Group::persisted`], if it has writes.
    pub(crate) to_persist: Option<u64>,
    /// A snapshot has replaced the state at this index.
    pub(crate) replaced: Option<LogIndex>,
    confirmed: Vec<ReadState>,
    pub(crate) committed: Vec<Entry>,
}

impl Ready {
    /// The context and the index of each round that a majority has confirmed.
    pub(crate) fn confirmed(&self) -> impl Iterator<Item = (u64, u64)> {
        let context = |state: &ReadState| Some(u64::from_le_bytes(state.request_ctx.get(8..16)?.try_into().ok()?));
        self.confirmed.iter().filter_map(move |state| Some((context(state)?, state.index)))
    }
}

impl Group {
    /// Appends entries, and returns the index of the first one. `None` if too much is uncommitted: nothing is appended.
    pub(crate) fn propose(&mut self, payloads: Vec<Bytes>, now: MonoTime) -> Option<u64> {
        let Group { raft, leading: Some(leading), .. } = self else { return None };
        let may_defer = self.is_node_busy && !self.leases.has_holders();
        leading.pacing.pace(raft, payloads.iter().map(Bytes::len).sum(), may_defer, now);
        let first = raft.last_index().0 + 1;
        if !raft.consensus.propose(payloads) {
            leading.lease.refused();
            return None;
        }
        leading.lease.proposed(raft.last_index().0, now);
        Some(first)
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.pacing.has_deferred())
    }

    /// Lets raft-rs send to all followers again.
    pub(crate) fn send_deferred(&mut self) {
        self.leading.iter_mut().for_each(|leading| leading.pacing.send_deferred(&mut self.raft));
    }

    /// Other nodes will read the followers, so nothing is deferred for a while.
    pub(crate) fn rest_from_deferring(&mut self, now: MonoTime) {
        self.leading.iter_mut().for_each(|leading| leading.pacing.rest(&mut self.raft, now));
    }

    /// Sends the messages of the next Ready, and writes its entries. Call [`Group::note_role`] before its committed
    /// entries are applied: an entry of another leader must not answer our requests.
    pub(crate) fn take_ready(&mut self, now: Now, out: &mut Effects) -> Result<Option<Ready>, Failure> {
        let Some(mut ready) = self.raft.consensus.ready() else { return Ok(None) };
        let (number, writes) = (ready.number(), ready.must_sync());
        let (immediate, dependent) = (ready.take_messages(), ready.take_persisted_messages());
        let (entries, committed, confirmed) =
            (ready.take_entries(), ready.take_committed_entries(), ready.take_read_states());
        let votes = ready.hs().is_some_and(|hard| self.unpersisted.hand_out((hard.term, hard.vote)));
        let snapshot =
            (!ready.snapshot().is_empty()).then(|| ready.snapshot().get_metadata()).map(|s| (s.index, s.term));
        let replaced = snapshot.map(|(index, term)| self.install(index, term, number, out)).transpose()?;
        if writes {
            self.disk.write_log(&self.raft, snapshot.map(|(index, _)| index), &entries, out);
        }
        self.raft.consensus.advance(ready, entries);
        self.send_all(immediate, now, out);
        self.send_when_durable(WaitingReady { number, writes, votes, messages: dependent }, now, out);
        Ok(Some(Ready { to_persist: writes.then_some(number), replaced, confirmed, committed }))
    }

    fn send_when_durable(&mut self, mut ready: WaitingReady, now: Now, out: &mut Effects) {
        if planted(Mutant::PersistAfterSend) {
            self.send_all(std::mem::take(&mut ready.messages), now, out);
        }
        if !ready.writes && self.unpersisted.is_empty() {
            self.raft.consensus.persisted(ready.number);
            return self.send_all(ready.messages, now, out);
        }
        // If answers to heartbeats waited for a slow disk, a healthy leader would lose its quorum. They depend only on
        // term and vote.
        if !ready.votes && !self.unpersisted.has_vote() {
            let at_once = ready.messages.extract_if(.., |m| m.msg_type == MessageType::MsgHeartbeatResponse).collect();
            self.send_all(at_once, now, out);
        }
        self.unpersisted.push(ready);
    }

    /// Everything up to this Ready is durable: releases the messages that depend on it. Returns whether a snapshot was
    /// waiting for that.
    pub(crate) fn persisted(&mut self, number: u64, needs_log: NeedsLog<'_>, now: Now, out: &mut Effects) -> bool {
        let awaits_snapshot = self.receiver.installs(&self.raft) || self.state.lacks_state();
        let (last, released) = self.unpersisted.release(number);
        self.raft.consensus.persisted(last);
        self.durable = self.raft.consensus.log().persisted;
        released.into_iter().for_each(|ready| self.send_all(ready.messages, now, out));
        self.receiver.installed(&mut self.raft, &self.state, last);
        if self.unpersisted.is_empty() {
            self.receiver.step_held_announcement(&mut self.raft, &self.state, needs_log, out);
        }
        awaits_snapshot
    }

    /// Durable index. Until a snapshot is installed, that of the old log, which is still on disk.
    pub fn persisted_index(&self) -> LogIndex {
        LogIndex(self.raft.consensus.log().persisted.max(if self.receiver.installs(&self.raft) {
            self.durable
        } else {
            0
        }))
    }

    /// The last work of a round: a shorter log, one chunk of a snapshot and of a checkpoint, and the leases for followers.
    pub(crate) fn end_round(&mut self, now: Now, out: &mut Effects) {
        if let Some(leading) = self.leading.as_mut().filter(|_| Retention::is_due(&self.raft)) {
            self.sender.limit_backlog(&mut self.raft, now.mono);
            let sent = self.sender.needs_log_after(&self.raft);
            leading.retention.truncate(&mut self.raft, &self.state, sent, now.mono);
        }
        self.snapshots().make_chunks(now, out);
        self.leases().answer_asks(now, out);
    }

    /// Freeing a million keys takes longer than a round may, so the shell does it.
    pub(crate) fn discard(&mut self, out: &mut Effects) {
        if let Some(machine) = self.data_mut() {
            out.garbage.append(&mut machine.take_garbage());
        }
    }

    /// Whether a round has something to do.
    pub(crate) fn has_work(&self) -> bool {
        if self.state.is_lent() {
            return self.raft.consensus.has_ready();
        }
        self.applying.has_work()
            || self.sender.has_work()
            || self.data().is_some_and(|machine| machine.is_sweeping())
            || self.disk.has_work()
            || self.raft.consensus.has_ready()
    }

    fn send_all(&mut self, messages: Vec<Message>, now: Now, out: &mut Effects) {
        messages.into_iter().for_each(|m| self.send(m, now, out));
    }

    fn send(&mut self, mut m: Message, now: Now, out: &mut Effects) {
        let Some(to) = self.raft.member(m.to).filter(|_| !self.raft.is_retired()) else { return };
        if !m.entries.is_empty() && self.full_disks.withholds_entries(&self.raft, &to, &self.disk) {
            return;
        }
        Forks::tell_before_request(&self.raft, &m, out);
        if self.leases.has_holders() && !self.leases().prepare_for_holders(&mut m, now, out) {
            return;
        }
        if m.msg_type == MessageType::MsgTimeoutNow && self.leading.as_ref().is_some_and(|l| l.is_transfer_held) {
            return;
        }
        if m.msg_type == MessageType::MsgSnapshot {
            let Some(members) = self.sender.announced(m.to, now) else { return };
            announce(&mut m, members);
        }
        // raft-rs 0.7 with `batch_append` may put entries into an unsent empty MsgAppend of another index
        // (`is_continuous_ents`). The voter would acknowledge more than it has, and a write would be lost.
        if let Some(first) = m.entries.first()
            && m.msg_type == MessageType::MsgAppend
            && first.index != m.index + 1
        {
            m.index = first.index - 1;

            let Ok(term) = self.raft.consensus.log().term(m.index) else { return };
            m.log_term = term;
        }
        if let Some((leading, last)) = self.leading.as_mut().zip(m.entries.last()) {
            leading.pacing.sent(m.to, last.index, now.mono);
        }
        let leading = self.leading.as_ref();
        if m.msg_type == MessageType::MsgTimeoutNow {
            // The receiver checks it, see `Lease::suspend`.
            m.index = leading.and_then(|leading| leading.lease.suspended_at()).unwrap_or(self.last_index().0);
        }
        if matches!(m.msg_type, MessageType::MsgHeartbeat | MessageType::MsgTimeoutNow) {
            m.reject_hint = self.undelivered.delivered().0;
        }
        match (m.msg_type, leading, self.state.lacks_state()) {
            (MessageType::MsgHeartbeat, Some(leading), false) => {
                m.index = leading.state_quorum.index_without(&self.raft, m.to);
            }
            (MessageType::MsgHeartbeatResponse, _, _) if self.full_disks.own().is_full() => {
                m.index = self.disk.state_bytes();
            }
            (MessageType::MsgAppendResponse, _, true) => m.context = WITHOUT_STATE.into(),
            _ => {}
        }
        let from_leader =
            matches!(m.msg_type, MessageType::MsgHeartbeat | MessageType::MsgAppend | MessageType::MsgSnapshot);
        // Voters send it too: a candidate may not know the log time after a restart.
        let votes = matches!(m.msg_type, MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse);
        let log_time = match votes {
            // So one wall clock that is ahead cannot end lifetimes early.
            true if self.state.clock.is_away() && !planted(Mutant::OwnWallClock) => {
                self.state.time_by_wall_clock(&self.raft, now)
            }
            _ if from_leader || votes => self.state.clock.estimate_to_send(now),
            _ => 0,
        };
        let floor = leading.filter(|_| from_leader).map_or(0, |leading| leading.retention.floor());
        let envelope = |m| Envelope { shard: self.raft.shard(), log_time, floor, body: Body::Raft(m) };
        send_in_parts(m, |m| out.host.envelopes.push((to, envelope(m))));
    }
}

/// `batch_append` merges without a limit (raft-rs 0.7, raft.rs:744).
#[inline]
fn send_in_parts(mut m: Message, mut send: impl FnMut(Message)) {
    let size = |e: &Entry| e.data.len() as u64 + 32;
    if m.msg_type != MessageType::MsgAppend || m.entries.iter().map(size).sum::<u64>() <= MAX_MESSAGE_BYTES {
        return send(m);
    }
    let (mut part, mut bytes, mut last_term) = (Vec::new(), 0, m.log_term);
    for e in std::mem::take(&mut m.entries) {
        if !part.is_empty() && bytes + size(&e) > MAX_MESSAGE_BYTES {
            let mut head = m.clone();
            head.set_entries(std::mem::take(&mut part).into());

            send(head);
            (m.index, m.log_term) = (e.index - 1, last_term);
            bytes = 0;
        }
        bytes += size(&e);
        last_term = e.term;
        part.push(e);
    }

    m.set_entries(part.into());
    send(m);
}
