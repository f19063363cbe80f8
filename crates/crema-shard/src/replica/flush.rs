//! One round of a replica: proposes requests, and handles the output of Raft.

use super::queue::{Queued, QueuedWrite};
use super::reading::AnswerRooms;
use super::{MAX_MESSAGE_BYTES, Machine, Replica, checkpoint::Disk};
use crate::effect::Effects;
use crate::message::{Answer, Body, Envelope, Ticket, announce};
use bytes::Bytes;
use crema_core::limits::TARGET_ENTRY_BYTES;
use crema_core::mutant::{Mutant, planted};
use crema_core::{EntryBuilder, LogIndex, LogTime, Now, OpsRef, Outcome, Reply, ShardId, encode_open_session};
use raft::eraftpb::{Entry, Message, MessageType};

/// The Readys that wait for the disk.
#[derive(Default)]
pub(super) struct Unpersisted {
    readys: Vec<WaitingReady>,
    /// The durable index at the last report of the disk.
    durable: u64,
    /// Last term and vote that were handed out to be persisted.
    handed_vote: (u64, u64),
}

struct WaitingReady {
    number: u64,
    /// False if it only waits for an earlier one.
    writes: bool,
    vote: Option<(u64, u64)>,
    messages: Vec<Message>,
}

impl Unpersisted {
    pub(super) fn is_empty(&self) -> bool {
        self.readys.is_empty()
    }

    pub(super) fn drop_messages(&mut self) {
        self.readys.iter_mut().for_each(|ready| ready.messages.clear());
    }

    pub(super) fn clear(&mut self) {
        self.readys.clear();
    }
}

impl Replica {
    /// Does all work that inputs have caused. `persist` gets the number of each Ready that [`Replica::persisted`] has
    /// to report. Reads of a node without room wait.
    pub fn flush(&mut self, now: Now, rooms: &mut AnswerRooms, out: &mut Effects, mut persist: impl FnMut(u64)) {
        if self.failed {
            return;
        }
        self.install_requested_snapshot(now, out);
        self.note_leadership(now, out);
        self.continue_applying(now, out);
        self.answer_reads(now, rooms, out);
        self.begin_reads(now);
        self.propose(now, out);
        while self.raw.has_ready() && !self.failed {
            self.one_ready(now, out, &mut persist);
            self.answer_reads(now, rooms, out);
            self.begin_reads(now);
        }
        self.answer_reads(now, rooms, out);
        self.propose(now, out);
        // The last reads may have queued another entry.
        while self.raw.has_ready() && !self.failed {
            self.one_ready(now, out, &mut persist);
            self.answer_reads(now, rooms, out);
        }
        self.release_answers(now.mono, out);
        if self.has_wide_requests() {
            out.host.homes.push(self.shard);
        }
        self.send_snapshot(now, out);
        self.checkpoint(out);
        self.sweep(out);
        self.grant_leases(now, out);
        self.publish(now);
        self.discard(out);
    }

    /// Freeing a million keys takes longer than a round may, so the shell does it.
    pub(super) fn discard(&mut self, out: &mut Effects) {
        if let Machine::Data(machine) = &mut self.machine {
            out.garbage.append(&mut machine.take_garbage());
        }
    }

    pub(super) fn propose(&mut self, now: Now, out: &mut Effects) {
        // raft-rs takes no proposals during a leader transfer.
        if !self.leads() || self.raw.raft.lead_transferee.is_some() {
            return;
        }
        if self.propose_chunks(now, out) {
            return;
        }
        if self.leader.holds.is_idle() && !self.is_prepared() && !self.is_splitting() {
            self.propose_writes(now, out);
        } else {
            self.propose_between_holds(now, out);
        }
    }

    pub(super) fn propose_writes(&mut self, now: Now, out: &mut Effects) {
        if self.leader.queue.is_empty() {
            return;
        }
        self.propose_version(now, out);
        if self.leader.queue.has_scripts() {
            self.propose_with_scripts(now, out);
        }
        if !self.leader.queue.has_scripts() && !self.is_between_chunks() {
            self.make_room(self.leader.queue.room(), now);
            let queue = self.take_proposable();
            self.propose_queued(queue, now, out);
        }
    }

    /// No write may have a script.
    pub(super) fn propose_queued(&mut self, queue: Vec<Queued>, now: Now, out: &mut Effects) {
        if queue.is_empty() {
            return;
        }
        let stamp = self.stamp(now);
        let wall_offset = self.wall_offset(stamp, now);
        let mut entries = Vec::new();
        let mut batch = EntryBuilder::new(stamp, wall_offset);
        let bytes: usize = queue.iter().filter_map(Queued::write).map(|write| write.ops.len()).sum();
        batch.reserve(queue.len(), bytes.min(TARGET_ENTRY_BYTES));
        let mut batch_tickets = Vec::with_capacity(queue.len());
        if planted(Mutant::AckBeforeApply) {
            Self::acknowledge_early(self.shard, &queue, out);
        }
        for item in queue {
            let alone = item.write().is_none();
            if !batch.is_empty() && (alone || batch.size() >= TARGET_ENTRY_BYTES) {
                let full = std::mem::replace(&mut batch, EntryBuilder::new(stamp, wall_offset));
                entries.push((full.finish(), std::mem::take(&mut batch_tickets)));
            }
            match item {
                Queued::Write(QueuedWrite { ticket, tag, ops, .. }) => {
                    batch.push(tag, &ops);
                    batch_tickets.push(ticket);
                }
                Queued::Open { ticket, gateway } => {
                    entries.push((encode_open_session(stamp, gateway), vec![ticket]));
                }
                Queued::Command(payload) => {
                    entries.push((payload, Vec::new()));
                }
            }
        }
        if !batch.is_empty() {
            entries.push((batch.finish(), batch_tickets));
        }
        self.propose_entries(entries, now, out);
    }

    /// Takes each payload with the requests that it answers.
    pub(super) fn propose_entries(&mut self, entries: Vec<(Bytes, Vec<Ticket>)>, now: Now, out: &mut Effects) {
        let (entries, tickets): (Vec<_>, Vec<_>) =
            entries.into_iter().map(|(data, tickets)| (Entry { data, ..Entry::default() }, tickets)).unzip();
        self.pace(entries.iter().map(|entry| entry.data.len()).sum(), now.mono);
        let term = self.raw.raft.term;
        let first = self.raw.raft.raft_log.last_index() + 1;
        let mut m = Message { msg_type: MessageType::MsgPropose, from: self.id.0, ..Message::default() };
        m.set_entries(entries.into());
        if self.raw.raft.step(m).is_err() {
            // Too much is uncommitted. Nothing was appended.
            for ticket in tickets.into_iter().flatten() {
                out.host.answers.push((self.shard, ticket, Answer::Busy));
            }
            self.reading.advance_refused();
            self.leader.lease.refused();
            self.memory.refused();
            return;
        }
        self.memory.proposed(self.raw.raft.raft_log.last_index());
        self.leader.lease.proposed(self.raw.raft.raft_log.last_index(), now.mono);
        for (i, tickets) in tickets.into_iter().enumerate() {
            if !tickets.is_empty() {
                self.leader.proposals.push(term, first + i as u64, now.mono, tickets);
            }
        }
    }

    /// Wall time less log time. Both are rounded down, so their difference changes by 1 ms all the time. The smaller one
    /// stays: keys expire no earlier, and EXPIRETIME returns what EXPIREAT has set.
    pub(super) fn wall_offset(&self, stamp: LogTime, now: Now) -> i64 {
        let present = now.wall.0 as i64 - stamp.0 as i64;
        let Machine::Data(machine) = &self.machine else { return present };
        let last = machine.wall_offset();
        if present == last + 1 { last } else { present }
    }

    fn send_all(&mut self, messages: Vec<Message>, now: Now, out: &mut Effects) {
        messages.into_iter().for_each(|m| self.send(m, now, out));
    }

    fn send(&mut self, mut m: Message, now: Now, out: &mut Effects) {
        let Some(voter) = self.member(m.to).filter(|_| !self.retired) else { return };
        self.tell_before_request(&m, out);
        if self.grants.has_holders() {
            if m.msg_type == MessageType::MsgTimeoutNow && !planted(Mutant::TransferUnderGrant) {
                // A forced vote ignores promises. The end of the last grant repeats this message.
                return self.revoke_grants(now, out);
            }
            if m.commit > self.applied().0 && !planted(Mutant::HolderAheadOfLeader) {
                // A holder must not show a write before the leader does.
                (m.commit, m.commit_term) = (self.applied().0, 0);
            }
        }
        if m.msg_type == MessageType::MsgSnapshot {
            let Some(members) = self.snapshots.announced(m.to, now) else { return };
            announce(&mut m, members);
        }
        // raft-rs 0.7 with `batch_append` may put entries into an unsent empty MsgAppend of another index
        // (`is_continuous_ents`). The voter would acknowledge more than it has, and a write would be lost.
        if let Some(first) = m.entries.first()
            && m.msg_type == MessageType::MsgAppend
            && first.index != m.index + 1
        {
            m.index = first.index - 1;
            let Ok(term) = self.raw.raft.raft_log.term(m.index) else { return };
            m.log_term = term;
        }
        if let Some(last) = m.entries.last() {
            self.leader.pacing.sent(m.to, last.index, now.mono);
        }
        if m.msg_type == MessageType::MsgTimeoutNow {
            // The receiver checks it, see `Lease::suspend`.
            m.index = self.leader.lease.suspended_at().unwrap_or(self.raw.raft.raft_log.last_index());
        }
        let from_leader =
            matches!(m.msg_type, MessageType::MsgHeartbeat | MessageType::MsgAppend | MessageType::MsgSnapshot);
        // Voters send it too: a candidate may not know the log time after a restart.
        let votes = matches!(m.msg_type, MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse);
        let log_time = match votes {
            // So one wall clock that is ahead cannot end lifetimes early.
            true if self.clock.is_away() && !planted(Mutant::OwnWallClock) => self.time_by_wall_clock(now),
            _ if from_leader || votes => self.clock.estimate_to_send(now),
            _ => 0,
        };
        let floor = if from_leader { self.leader.floor } else { 0 };
        let envelope = |m| Envelope { shard: self.shard, log_time, floor, body: Body::Raft(m) };
        // `batch_append` merges without a limit (raft-rs 0.7, raft.rs:744).
        let size = |e: &Entry| e.data.len() as u64 + 32;
        if m.msg_type != MessageType::MsgAppend || m.entries.iter().map(size).sum::<u64>() <= MAX_MESSAGE_BYTES {
            out.host.envelopes.push((voter, envelope(m)));
            return;
        }
        let (mut part, mut bytes, mut last_term) = (Vec::new(), 0, m.log_term);
        for e in std::mem::take(&mut m.entries) {
            if !part.is_empty() && bytes + size(&e) > MAX_MESSAGE_BYTES {
                let mut head = m.clone();
                head.set_entries(std::mem::take(&mut part).into());
                out.host.envelopes.push((voter, envelope(head)));
                (m.index, m.log_term) = (e.index - 1, last_term);
                bytes = 0;
            }
            bytes += size(&e);
            last_term = e.term;
            part.push(e);
        }
        m.set_entries(part.into());
        out.host.envelopes.push((voter, envelope(m)));
    }

    fn one_ready(&mut self, now: Now, out: &mut Effects, persist: &mut impl FnMut(u64)) {
        let mut ready = self.raw.ready();
        let number = ready.number();
        let immediate = ready.take_messages();
        let mut dependent = ready.take_persisted_messages();
        let must_sync = ready.must_sync();
        let entries = ready.take_entries();
        let committed = ready.take_committed_entries();
        let read_states = ready.take_read_states();
        let hard = ready.hs().cloned();
        let changed = hard.as_ref().map(|h| (h.term, h.vote)).filter(|v| *v != self.unpersisted.handed_vote);
        let hard_vote = changed.inspect(|v| self.unpersisted.handed_vote = *v);
        let mut installed = None;
        if !ready.snapshot().is_empty() {
            let metadata = ready.snapshot().get_metadata();
            installed = Some(metadata.index);
            self.install(metadata.index, metadata.term, number, out);
        }
        if must_sync && !self.failed {
            self.write_log(installed, &entries, out);
        }
        let log = self.raw.mut_store();
        log.append(entries);
        if let Some(hard) = hard {
            log.set_hard_state(hard);
        }
        self.raw.advance_append_async(ready);
        self.send_all(immediate, now, out);
        if planted(Mutant::PersistAfterSend) {
            self.send_all(std::mem::take(&mut dependent), now, out);
        }
        if must_sync || !self.unpersisted.is_empty() {
            // If answers to heartbeats waited for a slow disk, a healthy leader would lose its quorum. They depend only
            // on term and vote.
            if hard_vote.is_none() && self.unpersisted.readys.iter().all(|u| u.vote.is_none()) {
                let (at_once, later) =
                    dependent.into_iter().partition(|m| m.msg_type == MessageType::MsgHeartbeatResponse);
                dependent = later;
                self.send_all(at_once, now, out);
            }
            self.unpersisted.readys.push(WaitingReady {
                number,
                writes: must_sync,
                vote: hard_vote,
                messages: dependent,
            });
            if must_sync {
                persist(number);
            }
        } else {
            self.raw.on_persist_ready(number);
            self.send_all(dependent, now, out);
        }
        for state in read_states {
            if let Some(issued) = self.reading.confirmed(&state.request_ctx, state.index) {
                let from = if planted(Mutant::LeaseFromReply) { now.mono } else { issued };
                self.leader.lease.confirmed(from, &self.timing);
            }
        }
        // Must come before apply: an entry of another leader must not answer our requests.
        self.note_leadership(now, out);
        if self.leads() {
            self.leader.lease.committed(self.raw.raft.raft_log.committed, &self.timing);
        }
        for e in committed {
            if self.failed {
                return;
            }
            if self.lacks_state() {
                self.snapshots.withhold(e.index);
            } else {
                self.apply(e, now, out);
            }
        }
        self.note_applied(now);
    }

    /// For [`Mutant::AckBeforeApply`]: answers plain SETs when they are proposed.
    fn acknowledge_early(shard: ShardId, queue: &[Queued], out: &mut Effects) {
        for QueuedWrite { ticket, ops, .. } in queue.iter().filter_map(Queued::write) {
            let plain = |op: crema_core::Op<'_>| matches!(op, crema_core::Op::Set(set) if set.cond == crema_core::SetCond::Always && !set.get);
            if OpsRef::parse(ops).is_ok_and(|ops| ops.len() == 1 && ops.iter().all(plain)) {
                out.host.answers.push((shard, *ticket, Answer::Outcome(Outcome::Reply(Reply::Ok))));
            }
        }
    }

    /// Everything up to this Ready is durable: releases the messages that depend on it. Returns whether the replica needs
    /// a flush.
    pub fn persisted(&mut self, number: u64, now: Now, out: &mut Effects) -> bool {
        if self.failed {
            return false;
        }
        let awaits_snapshot = self.installs() || self.lacks_state();
        // A Ready without writes waits only for earlier ones.
        let upto = self.unpersisted.readys.iter().take_while(|u| u.number <= number || !u.writes).count();
        let released = self.unpersisted.readys[..upto].last().map_or(number, |u| u.number);
        let done: Vec<WaitingReady> = self.unpersisted.readys.drain(..upto).collect();
        self.raw.on_persist_ready(released);
        self.unpersisted.durable = self.raw.raft.raft_log.persisted;
        for u in done {
            self.send_all(u.messages, now, out);
        }
        self.installed(released);
        self.step_held_announcement(out);
        awaits_snapshot || self.has_work()
    }

    /// Durable index. Until a snapshot is installed, that of the old log, which is still on disk.
    pub fn persisted_index(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.persisted.max(if self.installs() { self.unpersisted.durable } else { 0 }))
    }

    /// Whether [`Replica::flush`] has something to do.
    pub fn has_work(&self) -> bool {
        !self.failed
            && (!self.leader.queue.is_empty()
                && !self.blocked_by_scripts()
                && !self.is_paused()
                && !self.is_between_chunks()
                || self.leader.holds.has_work()
                || self.applying.has_work()
                || self.reading.has_work()
                || self.snapshots.has_work()
                || self.machine.data().is_some_and(|machine| machine.is_sweeping())
                || self.disk.as_ref().is_some_and(Disk::has_work)
                || self.raw.has_ready())
    }
}
