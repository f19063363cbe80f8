//! Snapshot transfers between replicas, see [`crate::group::transfer`].
//!
//! A member with a damaged checkpoint but an intact log asks for a snapshot itself. Any replica can send it. raft-rs is
//! not involved: the log continues the snapshot (`docs/design/damage.md`).

use super::checkpoint::Disk;
use super::{Machine, Replica, SNAPSHOT_LOG};
use crate::effect::{CheckpointWrite, Effects};
use crate::group::machine::Restoring;
use crate::group::transfer::{Due, Incoming, Outgoing, Point};
use crate::members::{ConfChangeKind, ConfStep, Member, Members};
use crate::message::{BackupEnd, Body, Chunk, ChunkAck, Envelope, Verdict, snapshot_of};
use bytes::Bytes;
use crema_core::log::snapshot::SnapshotStep;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogIndex, MonoTime, NodeId, Now, ReplicaId, StateMachine, Term};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{GetEntriesContext, ProgressState, SnapshotStatus, StateRole};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Silence before an incomplete snapshot is dropped: twice as long as the sender tries.
const DROP_AFTER: Duration = Duration::from_secs(60);

/// In a refusal, this stands for the last announced snapshot.
const NO_TRANSFER: u64 = 0;

const ASK_AGAIN: Duration = Duration::from_millis(500);
/// How long a member's report of a missing state is valid.
const ASK_VALID_FOR: Duration = Duration::from_secs(2);

/// Delay after a refusal. Doubles with each further one.
const REFUSED_FOR: Duration = Duration::from_secs(1);
/// The reason for the refusals may be gone.
const MAX_REFUSED_FOR: Duration = Duration::from_secs(60);

/// Members that refused a snapshot. They would probably refuse the next one too.
#[derive(Debug, Default)]
struct Refusals(BTreeMap<ReplicaId, (Duration, MonoTime)>);

impl Refusals {
    fn refused(&mut self, by: ReplicaId, now: MonoTime) {
        let last = self.0.get(&by).map(|(wait, _)| *wait);
        let wait = last.map_or(REFUSED_FOR, |wait| (wait * 2).min(MAX_REFUSED_FOR));
        self.0.insert(by, (wait, now.after(wait)));
    }

    /// Another member already sends a snapshot. This does not increase the delay.
    fn busy(&mut self, by: ReplicaId, now: MonoTime) {
        self.0.entry(by).or_insert((REFUSED_FOR / 2, now)).1 = now.after(REFUSED_FOR);
    }

    fn forget(&mut self, member: ReplicaId) {
        self.0.remove(&member);
    }

    fn may_be_sent(&self, to: ReplicaId, now: MonoTime) -> bool {
        self.0.get(&to).is_none_or(|(_, until)| now >= *until)
    }
}

struct Prepared {
    point: Point,
    machine: Machine,
}

/// At most one transfer in each direction.
#[derive(Default)]
pub(super) struct Snapshots {
    chunk_bytes: usize,
    transfers: u64,
    outgoing: Option<Outgoing>,
    refusals: Refusals,
    /// Members without a state, by their last report.
    lacking: BTreeMap<ReplicaId, MonoTime>,
    asked: BTreeSet<ReplicaId>,
    /// When this replica asks for a snapshot again, and how often it did.
    next_ask: MonoTime,
    asks: usize,
    /// Members that the log adds after the missing state.
    later_members: Option<Vec<Member>>,
    /// The last committed entry that waits for the missing state.
    withheld: u64,
    meta_rest: Bytes,
    /// Whether the transfer reads the state machine.
    walks: bool,
    incoming: Option<Incoming>,
    restoring: Option<(Point, Restoring)>,
    prepared: Option<Prepared>,
    /// Waits for earlier writes.
    held: Option<Message>,
    /// Number of a Ready that is not durable yet.
    installing: Option<u64>,
}

impl Snapshots {
    /// `unique` makes the ids unique across restarts.
    pub(super) fn new(chunk_bytes: usize, unique: u64) -> Self {
        Snapshots { chunk_bytes: chunk_bytes.max(1), transfers: unique | 1, ..Snapshots::default() }
    }

    pub(super) fn chunk_bytes(&self) -> usize {
        self.chunk_bytes
    }

    pub(super) fn withhold(&mut self, index: u64) {
        self.withheld = index;
    }

    /// The missing state is here without a snapshot. Returns the last entry that has waited for it.
    pub(super) fn end_wait(&mut self) -> u64 {
        self.drop_incoming();
        self.withheld
    }

    pub(super) fn incoming(&self) -> bool {
        self.incoming.is_some()
    }

    pub(super) fn sends(&self) -> bool {
        self.outgoing.is_some()
    }

    /// Whether a transfer reads the state machine, or has still to abandon its snapshot.
    pub(super) fn reads(&self) -> bool {
        self.walks
    }

    /// Whether a member without a state has asked for a snapshot.
    pub(super) fn is_asked(&self) -> bool {
        !self.asked.is_empty()
    }

    pub(super) fn point(&self) -> Option<u64> {
        self.outgoing.as_ref().map(|o| o.point.index)
    }

    /// Such a member cannot lead.
    pub(super) fn lacks_state(&self, member: ReplicaId) -> bool {
        self.lacking.contains_key(&member)
    }

    pub(super) fn installing(&self) -> bool {
        self.installing.is_some()
    }

    pub(super) fn has_work(&self) -> bool {
        self.outgoing.as_ref().is_some_and(|o| o.has_room() || o.has_unsent())
    }

    /// raft-rs sends MsgSnapshot. Returns the members at its point, or `None` if the transfer is gone.
    pub(super) fn announced(&mut self, to: u64, now: Now) -> Option<&Members> {
        let outgoing = self.outgoing.as_mut().filter(|o| o.to.id.0 == to && o.complete())?;
        outgoing.announced(now.mono);
        Some(&outgoing.point.members)
    }

    fn drop_incoming(&mut self) {
        (self.incoming, self.restoring, self.prepared, self.held) = (None, None, None, None);
    }

    pub(super) fn keep_if(&mut self, keep: impl Fn(ReplicaId) -> bool) {
        // The next snapshot has other members, so it may be accepted.
        self.refusals = Refusals::default();
        // The next tick stops reading the state machine.
        self.outgoing.take_if(|o| !keep(o.to.id));
    }
}

/// The transfers of one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransferStatus {
    /// The receiver of an outgoing snapshot.
    pub to: Option<ReplicaId>,
    /// Bytes sent so far.
    pub sent_bytes: u64,
    /// Whether a snapshot arrives.
    pub receives: bool,
    /// How much of its keys and values is here.
    pub received_percent: Option<u8>,
    /// Memory for the transfers, in addition to the state.
    pub held_bytes: u64,
}

impl Replica {
    /// The current transfers.
    pub fn transfer_status(&self) -> TransferStatus {
        let outgoing = self.snapshots.outgoing.as_ref();
        let walked = self.machine.data().map_or(0, StateMachine::snapshot_pending_bytes);
        let restoring = match &self.snapshots.restoring {
            Some((_, Restoring::Data(r))) => r.bytes(),
            Some((_, Restoring::Meta(bytes))) => bytes.len() as u64,
            _ => 0,
        };
        TransferStatus {
            to: outgoing.map(|o| o.to.id),
            sent_bytes: outgoing.map_or(0, Outgoing::bytes),
            receives: self.snapshots.restoring.is_some(),
            received_percent: match &self.snapshots.restoring {
                Some((_, Restoring::Data(r))) => Some((r.bytes() * 100 / r.total_bytes().max(1)).min(100) as u8),
                _ => None,
            },
            held_bytes: outgoing.map_or(0, Outgoing::window_bytes) + walked + restoring,
        }
    }

    // ---- sender ------------------------------------------------------------------------------------------------

    /// Starts wanted transfers, and ends those without progress.
    pub(super) fn keep_snapshot(&mut self, may_begin: bool, now: Now) {
        self.snapshots.lacking.retain(|_, at| now.mono.since(*at) < ASK_VALID_FOR);
        let Some(outgoing) = self.snapshots.outgoing.as_mut() else {
            self.abandon_walk();
            if may_begin {
                self.begin_snapshot(now.mono);
            }
            return;
        };
        let (to, index) = (outgoing.to.id.0, outgoing.point.index);
        if outgoing.asked {
            let ended = outgoing.complete() || outgoing.tick(now.mono) == Due::GiveUp;
            if ended || self.members.get(ReplicaId(to)).is_none() {
                self.stop_snapshot();
            }
            return;
        }
        let progress = self.raw.raft.prs().get(to);
        // The log after the snapshot is kept until the member has caught up. Otherwise it would need another snapshot
        // at once.
        let arrived = progress.is_none_or(|p| p.matched >= index && p.state != ProgressState::Snapshot);
        let due = outgoing.tick(now.mono);
        let gone = progress.is_none() || self.raw.store().truncated() > index;
        if arrived {
            self.snapshots.refusals.forget(ReplicaId(to));
        }
        match due {
            // Without the log after it, the snapshot is useless.
            _ if gone => self.stop_snapshot(),
            _ if arrived && (self.caught_up(ReplicaId(to)) || due == Due::GiveUp) => self.stop_snapshot(),
            _ if arrived => {}
            Due::Nothing => {}
            Due::AnnounceAgain => self.raw.report_snapshot(to, SnapshotStatus::Failure),
            Due::GiveUp => self.stop_snapshot(),
        }
    }

    /// Whether a voter needs a snapshot, and would get it.
    pub(super) fn voter_awaits_snapshot(&self, now: MonoTime) -> bool {
        let may_get = |id| self.members.is_voter(id) && self.snapshots.refusals.may_be_sent(id, now);
        self.raw.store().is_wanted_by(|id| may_get(ReplicaId(id)))
    }

    pub(super) fn forget_snapshot_requests(&mut self) {
        self.raw.mut_store().take_wanted();
        self.snapshots.asked.clear();
    }

    /// Cleans up after an abandoned snapshot or checkpoint, because the next one waits for that.
    pub(super) fn sweep(&mut self, out: &mut Effects) {
        if let Machine::Data(machine) = &mut self.machine
            && machine.is_sweeping()
        {
            out.has_more |= matches!(machine.snapshot_step(0), SnapshotStep::Sweeping);
        }
    }

    fn begin_snapshot(&mut self, now: MonoTime) {
        // raft-rs reports the others again, or they ask again.
        let wanted = self.raw.mut_store().take_wanted();
        let asked = std::mem::take(&mut self.snapshots.asked);
        if self.has_no_state() {
            return;
        }
        let member = |id: ReplicaId| self.members.get(id);
        let refusals = &self.snapshots.refusals;
        let mut all = wanted.iter().map(|id| ReplicaId(*id)).chain(asked).filter_map(member);
        let Some(to) = all.find(|m| refusals.may_be_sent(m.id, now)) else { return };
        let index = self.applied().0;
        let Ok(term) = self.raw.raft.raft_log.term(index) else { return };
        let Some((head, rest)) = self.machine.begin_snapshot() else { return };
        self.snapshots.walks = matches!(self.machine, Machine::Data(_));
        self.snapshots.transfers = self.snapshots.transfers.wrapping_add(2);
        let point = Point { index, term, members: self.members.clone() };
        let mut outgoing = Outgoing::new(self.shard, self.id, to, self.snapshots.transfers, point, now);
        outgoing.asked = !wanted.contains(&to.id.0);
        if let Some(head) = head {
            outgoing.push(self.shard, self.id, head, false);
        }
        self.snapshots.meta_rest = rest;
        self.snapshots.outgoing = Some(outgoing);
        self.sleep.postpone();
    }

    pub(super) fn stop_snapshot(&mut self) {
        if let Some(outgoing) = self.snapshots.outgoing.take() {
            // raft-rs would wait for ever for the answer to a lost MsgSnapshot.
            self.raw.report_snapshot(outgoing.to.id.0, SnapshotStatus::Failure);
        }
        self.snapshots.meta_rest = Bytes::new();
        self.raw.mut_store().forget_snapshots();
        self.abandon_walk();
    }

    /// Stops reading the state machine, unless a checkpoint reads it.
    fn abandon_walk(&mut self) {
        if std::mem::take(&mut self.snapshots.walks)
            && let Machine::Data(m) = &mut self.machine
        {
            m.abandon_snapshot();
        }
    }

    /// Only one chunk at a time, to keep rounds short.
    pub(super) fn send_snapshot(&mut self, now: Now, out: &mut Effects) {
        let Some(outgoing) = self.snapshots.outgoing.as_mut() else { return };
        if outgoing.has_room() {
            match self.machine.snapshot_step(&mut self.snapshots.meta_rest, self.snapshots.chunk_bytes) {
                SnapshotStep::Chunk(data) => outgoing.push(self.shard, self.id, data, false),
                SnapshotStep::Done(data) => outgoing.push(self.shard, self.id, data, true),
                SnapshotStep::Sweeping => {}
                SnapshotStep::Idle => return self.stop_snapshot(),
            }
        }
        let to = outgoing.to;
        out.host.chunks.extend(outgoing.take_unsent(now.mono).into_iter().map(|chunk| (to, chunk)));
    }

    /// `member` lacks the state of a committed entry.
    fn take_request(&mut self, from: NodeId, member: ReplicaId, (index, term): (u64, u64), send: bool, now: Now) {
        if self.members.get(member).is_none_or(|m| m.node != from) || self.has_no_state() {
            return;
        }
        // Only an awake replica sends.
        self.wake();
        self.snapshots.lacking.insert(member, now.mono);
        // This replica may not know that the entry is committed, and no other replica may be left to report it.
        let role = self.raw.raft.state;
        let raft = &mut self.raw.raft;
        if role != StateRole::Leader && raft.raft_log.maybe_commit(index, term) && role != StateRole::Follower {
            // raft-rs does not campaign with unapplied changes of members.
            let term = raft.term;
            raft.become_follower(term, 0);
            self.fix_election_timeout();
        }
        let may_send = self.leads() || !planted(Mutant::StatesFromLeaders);
        if send && may_send && self.applied().0 >= index {
            self.snapshots.asked.insert(member);
        }
    }

    /// A receiver acknowledges chunks, or reports that it lacks its state.
    pub fn chunk_acked(&mut self, from: NodeId, ack: ChunkAck, now: Now) {
        if let Verdict::Lacking { index, term, send } = ack.verdict {
            if !self.failed {
                self.take_request(from, ack.from, (index, term), send, now);
            }
            return;
        }
        let Some(outgoing) = self.snapshots.outgoing.as_mut() else { return };
        if ack.from != outgoing.to.id || from != outgoing.to.node || self.failed {
            return;
        }
        let refused = match ack.verdict {
            // It lost the complete snapshot when its process ended.
            _ if ack.transfer == NO_TRANSFER => outgoing.complete(),
            _ if ack.transfer != outgoing.id => return,
            // After a complete transfer, this answers a late copy of a chunk.
            Verdict::Refused => !outgoing.complete(),
            Verdict::Gap => {
                // A receiver that lost its chunks can take another snapshot at once.
                if !outgoing.complete() && outgoing.gap(ack.next) {
                    self.stop_snapshot();
                }
                return;
            }
            Verdict::Busy => {
                if !outgoing.complete() {
                    self.snapshots.refusals.busy(ack.from, now.mono);
                    self.stop_snapshot();
                }
                return;
            }
            Verdict::Going | Verdict::Complete | Verdict::Lacking { .. } => false,
        };
        if refused {
            self.snapshots.refusals.refused(ack.from, now.mono);
            return self.stop_snapshot();
        }
        if ack.verdict == Verdict::Refused {
            return;
        }
        if outgoing.acknowledged(ack.next, ack.verdict == Verdict::Complete, now.mono) && !outgoing.asked {
            let (to, point) = (outgoing.to.id.0, outgoing.point.clone());
            let snapshot = snapshot_of(point.index, point.term, &point.members);
            self.raw.mut_store().set_announced(to, Some(snapshot));
            self.abandon_walk();
        }
    }

    /// Chunks to this node may be lost.
    pub fn snapshot_interrupted(&mut self, node: NodeId) {
        if let Some(outgoing) = self.snapshots.outgoing.as_mut().filter(|o| o.to.node == node) {
            outgoing.interrupted();
        }
    }

    // ---- receiver ----------------------------------------------------------------------------------------------

    /// Reports the missing state to all members, and asks one for a snapshot. Each time another one, because some may
    /// be down, or end before the start of this log.
    pub(super) fn ask_for_state(&mut self, now: MonoTime, out: &mut Effects) {
        if !self.lacks_state() || now < self.snapshots.next_ask {
            return;
        }
        self.snapshots.next_ask = now.after(ASK_AGAIN);
        let index = self.applied().0;
        let Ok(term) = self.raw.raft.raft_log.term(index) else { return };
        // Placement or the log may name members that joined after the missing state.
        let placed = self.expected.wanted().iter().copied();
        let later = match self.snapshots.later_members.take() {
            Some(members) => members,
            None => self.members_added_since(index),
        };
        let known = self.members.all().copied().chain(placed).chain(later.iter().copied());
        let mut members: Vec<Member> = known.filter(|m| m.id != self.id).collect();
        self.snapshots.later_members = Some(later);
        members.sort_by_key(|m| m.id);
        members.dedup();
        // Asks no member while a snapshot arrives.
        let sends = |i: &Incoming| i.complete || now.since(i.last_chunk) < ASK_VALID_FOR;
        let one = self
            .snapshots
            .asks
            .checked_rem(members.len())
            .filter(|_| !self.snapshots.incoming.as_ref().is_some_and(sends));
        self.snapshots.asks += 1;
        for (i, to) in members.into_iter().enumerate() {
            self.acknowledge(to, NO_TRANSFER, 0, Verdict::Lacking { index, term, send: one == Some(i) }, out);
        }
    }

    fn members_added_since(&self, index: u64) -> Vec<Member> {
        let log = &self.raw.raft.raft_log;
        let entries = log.slice(index + 1, log.last_index() + 1, None, GetEntriesContext::empty(false));
        let changes = entries.unwrap_or_default().into_iter().filter(|e| e.entry_type != EntryType::EntryNormal);
        let added = |e: Entry| match ConfStep::decode(&e.context).ok()?.change {
            ConfChangeKind::AddLearner(member) => Some(member),
            _ => None,
        };
        changes.filter_map(added).collect()
    }

    /// Without a state, the log cannot be truncated.
    pub(super) fn is_full_without_state(&self) -> bool {
        self.snapshots.prepared.is_none() && self.raw.store().bytes() > SNAPSHOT_LOG * self.max_log_bytes
    }

    /// Installs a requested snapshot once this log has its entry. Votes, entries and acknowledgements stay.
    pub(super) fn install_requested_snapshot(&mut self, now: Now, out: &mut Effects) {
        let stored = self.snapshots.incoming.is_some_and(|i| i.acknowledged().1);
        if !self.lacks_state() || !stored || self.accepted_snapshot() {
            return;
        }
        let Some((index, term)) = self.snapshots.prepared.as_ref().map(|p| (p.point.index, p.point.term)) else {
            return;
        };
        let (from, to) = (self.applied().0 + 1, index.max(self.snapshots.withheld) + 1);
        let log = &mut self.raw.raft.raft_log;
        // A different entry here has no majority. The leader will replace it.
        if index > log.persisted || !log.match_term(index, term) {
            return;
        }
        // An entry applied by another replica is committed.
        log.commit_to(index);
        let entries = log.slice(from, to, None, GetEntriesContext::empty(false));
        self.snapshots.incoming = None;
        let (Ok(entries), Some(Prepared { point, machine })) = (entries, self.snapshots.prepared.take()) else {
            return;
        };
        let (before, behind): (Vec<_>, Vec<_>) = entries.into_iter().partition(|e| e.index <= index);
        if !before.iter().all(|e| self.apply_members(e, out)) {
            return;
        }
        if self.members != point.members {
            return self.fail(format!("the snapshot at {index} and the log have different members"), out);
        }
        tracing::info!(shard = %self.shard, index, "got the missing state from another replica");
        out.host.meta_changed |= self.shard.is_meta();
        self.machine = machine;
        self.applied_term = Term(term);
        let bytes = self.machine.data().map_or(0, StateMachine::bytes);
        self.pass_splits(LogIndex(from - 1), out);
        self.stands_on(point, bytes, out);
        self.apply_withheld(behind, now, out);
    }

    /// The committed entries after a state that was missing.
    pub(super) fn apply_withheld(&mut self, entries: Vec<Entry>, now: Now, out: &mut Effects) {
        for e in entries {
            if self.failed {
                return;
            }
            self.apply(e, now, out);
        }
        self.raw.advance_apply_to(self.applied().0);
        self.clock.at_least(self.applied_time(), now);
        out.host.roles.push(self.shard);
    }

    /// Takes a chunk of a snapshot.
    pub fn take_chunk(&mut self, sender: Member, chunk: &Chunk, now: MonoTime, out: &mut Effects) {
        if self.cannot_serve() || !self.hears(sender) {
            return;
        }
        let (lacks_state, accepted) = (self.lacks_state(), self.accepted_snapshot());
        let f = &mut self.snapshots;
        let known = f.incoming.as_ref().is_some_and(|i| i.from == chunk.from && i.transfer == chunk.transfer);
        if let Some(incoming) = &mut f.incoming {
            if lacks_state && !known && chunk.seq == 0 && now.since(incoming.last_chunk) < ASK_VALID_FOR {
                // Another member already sends.
                return self.acknowledge(sender, chunk.transfer, 0, Verdict::Busy, out);
            }
            if known {
                incoming.last_chunk = now;
            }
        }
        if !known {
            if accepted {
                // raft-rs has accepted the prepared snapshot. Nothing may replace it.
                return;
            }
            if chunk.seq != 0 {
                // The start of the transfer is missing here. The sender knows whether it ever arrived.
                return self.acknowledge(sender, chunk.transfer, 0, Verdict::Gap, out);
            }
            f.drop_incoming();
            let file = self.disk.as_mut().map(Disk::next_file);
            f.incoming = Some(Incoming {
                sender,
                from: chunk.from,
                transfer: chunk.transfer,
                next: 0,
                complete: false,
                file,
                index: 0,
                written: 0,
                last_chunk: now,
            });
            // One file at a time. This snapshot is newer than any checkpoint here.
            self.stop_checkpoint();
        }
        let Some(incoming) = self.snapshots.incoming.as_mut() else { return };
        let mut verdict = Verdict::Going;
        if chunk.seq == incoming.next && !incoming.complete {
            match self.restore_chunk(chunk) {
                Ok(complete) => {
                    let index = self.snapshots.restoring.as_ref().map(|(p, _)| p.index);
                    let index = index.or(self.snapshots.prepared.as_ref().map(|p| p.point.index)).unwrap_or(0);
                    if let Some(incoming) = &mut self.snapshots.incoming {
                        incoming.next += 1;
                        incoming.complete = complete;
                        incoming.index = index;
                        if let Some(file) = incoming.file {
                            // Acknowledged when it is written.
                            let (shard, replica, seq, last) = (self.shard, self.id, chunk.seq, chunk.last);
                            let chunk = chunk.data.clone();
                            out.checkpoints.push(CheckpointWrite { shard, replica, file, index, seq, chunk, last });
                            return;
                        }
                    }
                }
                Err(reason) => {
                    tracing::warn!(shard = %self.shard, from = %chunk.from, %reason, "rejected a snapshot");
                    if chunk.seq == 0 {
                        self.report_applied(sender, out);
                    }
                    self.snapshots.restoring = None;
                    self.snapshots.incoming = None;
                    verdict = Verdict::Refused;
                }
            }
        }
        if let Some(incoming) = self.snapshots.incoming.filter(|i| chunk.seq > i.next) {
            return self.acknowledge(sender, chunk.transfer, incoming.next, Verdict::Gap, out);
        }
        let (next, complete) = self.snapshots.incoming.map_or((0, false), |i| i.acknowledged());
        if complete {
            verdict = Verdict::Complete;
        }
        self.acknowledge(sender, chunk.transfer, next, verdict, out);
    }

    fn acknowledge(&self, to: Member, transfer: u64, next: u32, verdict: Verdict, out: &mut Effects) {
        let ack = ChunkAck { shard: self.shard, from: self.id, to: to.id, transfer, next, verdict };
        out.host.chunk_acks.push((to, ack));
    }

    pub(super) fn expire_incoming(&mut self, now: MonoTime) {
        let blocks_checkpoint = !self.has_no_state() && self.owes_checkpoint();
        let patience = if blocks_checkpoint { DROP_AFTER / 10 } else { DROP_AFTER };
        if !self.accepted_snapshot() && self.snapshots.incoming.is_some_and(|i| now.since(i.last_chunk) >= patience) {
            self.snapshots.drop_incoming();
        }
    }

    /// Whether raft-rs has accepted a snapshot that no Ready has handed out yet.
    fn accepted_snapshot(&self) -> bool {
        self.raw.snap().is_some_and(|s| !s.is_empty())
    }

    /// Whether a snapshot is accepted, but not durable yet.
    pub(super) fn installs(&self) -> bool {
        self.snapshots.installing() || self.accepted_snapshot()
    }

    pub(super) fn snapshot_chunk_written(&mut self, file: u64, seq: u32, out: &mut Effects) {
        let Some(incoming) = self.snapshots.incoming.as_mut().filter(|i| i.file == Some(file)) else { return };
        incoming.written = incoming.written.max(seq + 1);
        let (sender, transfer) = (incoming.sender, incoming.transfer);
        let (next, complete) = incoming.acknowledged();
        let verdict = if complete { Verdict::Complete } else { Verdict::Going };
        self.acknowledge(sender, transfer, next, verdict, out);
    }

    /// Answers like raft-rs to a snapshot that it does not need. The leader may have lost an earlier answer, and deleted
    /// the entries that would bring a new one. Then it would offer snapshots for ever.
    fn report_applied(&self, leader: Member, out: &mut Effects) {
        if self.has_no_state() {
            return;
        }
        let m = Message {
            msg_type: MessageType::MsgAppendResponse,
            to: leader.id.0,
            from: self.id.0,
            term: self.raw.raft.term,
            // The state machine can be ahead: a snapshot that is being installed is not durable yet.
            index: self.raw.raft.raft_log.applied,
            ..Message::default()
        };
        let envelope = Envelope { shard: self.shard, log_time: 0, floor: 0, body: Body::Raft(m) };
        out.host.envelopes.push((leader, envelope));
    }

    /// Returns whether the snapshot is complete.
    fn restore_chunk(&mut self, chunk: &Chunk) -> Result<bool, String> {
        if chunk.seq == 0 {
            let point: Point = postcard::from_bytes(&chunk.data).map_err(|e| e.to_string())?;
            // Decoding checks the members.
            let members = Members::decode(&point.members.encode()).map_err(|e| e.to_string())?;
            let has = if self.lacks_state() { self.applied().0.saturating_sub(1) } else { self.applied().0 };
            if members.get(self.id).is_none() || point.index <= has || chunk.last {
                return Err("it is for another replica, or older than this replica's state".to_owned());
            }
            self.snapshots.restoring = Some((point, Restoring::new(self.shard)));
            return Ok(false);
        }
        let Some((point, mut restoring)) = self.snapshots.restoring.take() else {
            return Err("its first chunk is missing".to_owned());
        };
        let knows_its_end = matches!(restoring, Restoring::Data(_));
        let may_end = restoring.push(&point, &chunk.data)?;
        if knows_its_end && may_end != chunk.last {
            return Err("it did not end with the chunk marked as the last".to_owned());
        }
        if !may_end || !chunk.last {
            self.snapshots.restoring = Some((point, restoring));
            return Ok(false);
        }
        self.snapshots.prepared = Some(Prepared { machine: restoring.finish(&point)?, point });
        Ok(true)
    }

    /// raft-rs must not accept a MsgSnapshot before the snapshot has arrived, nor before earlier writes are durable,
    /// because it forgets them at once.
    pub(super) fn take_announcement(&mut self, m: Message, out: &mut Effects) -> Option<Message> {
        let fits = |p: &Prepared| {
            p.point.index == m.index && p.point.term == m.log_term && p.point.members.encode() == m.context[..]
        };
        // raft-rs answers an old one with the commit index.
        let old = m.index <= self.raw.raft.raft_log.committed;
        let stored = self.snapshots.incoming.is_some_and(|i| i.acknowledged().1);
        let ready = stored && self.snapshots.prepared.as_ref().is_some_and(fits);
        if !old && !ready {
            if let Some(sender) = self.member(m.from) {
                self.acknowledge(sender, NO_TRANSFER, 0, Verdict::Refused, out);
            }
            return None;
        }
        let prepared = self.snapshots.prepared.as_ref().and_then(|prepared| prepared.machine.data());
        let births = prepared.map_or_else(Vec::new, |data| data.splits().births().to_vec());
        if !old && self.needs_own_log(&births) {
            // The leader announces it again.
            return None;
        }
        if !old && !self.unpersisted.is_empty() {
            self.snapshots.held = Some(m);
            return None;
        }
        Some(m)
    }

    pub(super) fn step_held_announcement(&mut self, out: &mut Effects) {
        if self.unpersisted.is_empty()
            && let Some(m) = self.snapshots.held.take().and_then(|m| self.take_announcement(m, out))
        {
            let _ = self.raw.step(m);
            self.fix_election_timeout();
            self.drop_outdated_snapshot();
        }
    }

    pub(super) fn drop_outdated_snapshot(&mut self) {
        let f = &mut self.snapshots;
        let committed = self.raw.raft.raft_log.committed;
        // If the state is missing, `install_requested_snapshot` needs it.
        let unused = self.raw.snap().is_none() && !matches!(self.machine, Machine::Missing(_));
        if unused && f.prepared.as_ref().is_some_and(|p| p.point.index <= committed) {
            f.prepared = None;
            f.incoming = None;
        }
    }

    /// The prepared state replaces everything.
    pub(super) fn install(&mut self, index: u64, term: u64, ready: u64, out: &mut Effects) {
        let prepared = self.snapshots.prepared.take().filter(|p| (p.point.index, p.point.term) == (index, term));
        let Some(Prepared { point, machine }) = prepared else {
            return self.fail(format!("raft-rs accepted a snapshot at {index} that this replica does not have"), out);
        };
        self.snapshots.incoming = None;
        self.snapshots.walks = false;
        self.end_backup(BackupEnd::Lost);
        self.snapshots.installing = Some(ready);
        self.raw.mut_store().restore(index, term);
        let before = if self.empty { LogIndex(index) } else { self.applied() };
        match (&mut self.machine, machine) {
            // Freeing a million keys takes longer than a round may.
            (Machine::Data(own), Machine::Data(new)) => out.garbage.push(own.install(*new)),
            (Machine::Meta(own), Machine::Meta(new)) => {
                *own = new;
                out.host.meta_changed = true;
            }
            (own @ Machine::Missing(_), new) => {
                out.host.meta_changed |= matches!(new, Machine::Meta(_));
                *own = new;
            }
            _ => return self.fail("the snapshot is of another kind of group".to_owned(), out),
        }
        self.empty = false;
        self.pass_splits(before, out);
        self.applied_term = crema_core::Term(term);
        self.members = point.members;
        self.members_changed();
        out.host.roles.push(self.shard);
    }

    pub(super) fn installed(&mut self, number: u64) {
        if self.snapshots.installing.is_some_and(|n| n <= number) {
            self.snapshots.installing = None;
            self.raw.advance_apply_to(self.applied().0);
        }
    }
}

#[cfg(test)]
mod tests;
