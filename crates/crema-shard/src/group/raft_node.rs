//! [`Consensus`], with the members behind its ids. The other parts of a group work on this.

mod sleep;

use super::consensus::Consensus;
use super::log_store::MemLog;
use crate::effect::Effects;
use crate::members::{ConfStep, Member, Members};
use crate::message::{Answer, Body, Envelope, payload};
use crate::timing::Timing;
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogIndex, LogVersion, NodeId, ReplicaId, ShardId, Term};
use raft::eraftpb::{Entry, EntryType};
use raft::{GetEntriesContext, ProgressState, StateRole};
use sleep::Sleep;

/// Entries kept although every voter has them, so that probes still match.
const LOG_MARGIN: u64 = 64;
/// Least entries to truncate at once.
const LOG_CUT: u64 = 256;
/// A longer log keeps no entry that all members have.
const SMALL_LOG_BYTES: usize = 32 * 1024;
/// Freeing the log of a whole snapshot transfer at once takes up to 0.1 s.
const MAX_LOG_CUT: u64 = 4096;

/// Factor by which the log may grow during a snapshot transfer.
pub(super) const SNAPSHOT_LOG: usize = 4;
const MAX_UNKNOWN_MEMBERS: usize = 8;
/// A learner that lacks at most this many entries becomes a voter. A busy leader has as many in flight.
const CAUGHT_UP: u64 = 256;

/// The known leader of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// Its term.
    pub term: Term,
    /// Its node.
    pub leader: Option<NodeId>,
    /// Whether this replica leads.
    pub leads: bool,
}

/// Whether a replica still works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Running,
    /// Its state cannot be trusted, or it was replaced. It does nothing.
    Ended,
    /// A merge has taken its state. It does nothing, and only keeps its files.
    Absorbed,
}

/// How many bytes of entries a member may lack.
#[derive(Clone, Copy)]
pub(super) struct Backlog {
    pub(super) member: ReplicaId,
    /// The index of its snapshot, if it gets one.
    pub(super) point: u64,
    pub(super) bytes: usize,
}

/// The members for which writes wait. Any value is valid.
#[derive(Default)]
pub(super) struct Awaited {
    /// The sender of snapshots sets it.
    pub(super) backlog: Option<Backlog>,
    /// Each may lack a whole log. [`super::retention`] chooses them.
    pub(super) members: Vec<ReplicaId>,
}

/// The log and the role of one member of a group.
pub struct RaftNode {
    shard: ShardId,
    id: ReplicaId,
    timing: Timing,
    /// The finalised one, by the node's table.
    version: LogVersion,
    status: Status,
    is_retired: bool,
    pub(super) consensus: Consensus,
    max_log_bytes: usize,
    pub(super) awaited: Awaited,
    /// Of the last applied entry, or of the one that is being applied.
    applied_term: Term,
    members: Members,
    /// The members that placement wants.
    placed: Vec<Member>,
    /// Senders that the log does not name yet.
    unknown: Vec<Member>,
    /// At the last [`super::Group::note_role`].
    leadership: Leadership,
    sleep: Sleep,
}

impl RaftNode {
    pub(super) fn new(
        (shard, id, members): (ShardId, ReplicaId, Members),
        (log, applied): (MemLog, u64),
        timing: Timing,
        max_log_bytes: usize,
        logger: &slog::Logger,
    ) -> Result<RaftNode, raft::Error> {
        Ok(RaftNode {
            shard,
            id,
            timing,
            version: LogVersion::default(),
            status: Status::Running,
            is_retired: false,
            consensus: Consensus::new(id, &members, (log, applied), &timing, logger)?,
            max_log_bytes,
            awaited: Awaited::default(),
            applied_term: Term(0),
            members,
            placed: Vec::new(),
            unknown: Vec::new(),
            leadership: Leadership { term: Term(0), leader: None, leads: false },
            sleep: Sleep::default(),
        })
    }

    // ---- the replica -------------------------------------------------------------------------------------------

    /// The replica's id.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    pub(super) fn shard(&self) -> ShardId {
        self.shard
    }

    pub(crate) fn timing(&self) -> &Timing {
        &self.timing
    }

    pub(crate) fn version(&self) -> LogVersion {
        self.version
    }

    /// Whether it may have lost a vote or an acknowledged entry. It never votes or acknowledges again.
    pub fn is_retired(&self) -> bool {
        self.is_retired
    }

    /// Whether it has stopped for good.
    pub(crate) fn has_failed(&self) -> bool {
        self.status != Status::Running
    }

    /// Whether a merge has taken its state.
    pub fn is_absorbed(&self) -> bool {
        self.status == Status::Absorbed
    }

    /// Whether it stopped until the node restarts, or has retired.
    pub fn cannot_serve(&self) -> bool {
        self.has_failed() || self.is_retired
    }

    /// It may have lost a vote or an acknowledged entry: it only keeps its state for others.
    pub(crate) fn retire(&mut self) {
        self.is_retired = true;
    }

    /// It stops for good.
    pub(super) fn end(&mut self) {
        self.status = Status::Ended;
        self.leadership = Leadership { term: self.leadership.term, leader: None, leads: false };
    }

    pub(super) fn be_absorbed(&mut self) {
        self.status = Status::Absorbed;
    }

    pub(super) fn set_version(&mut self, finalised: u32) {
        self.version = LogVersion::for_cluster(finalised);
    }

    pub(crate) fn tune(&mut self, timing: Timing, max_log_bytes: usize) {
        (self.timing, self.max_log_bytes) = (timing, max_log_bytes);
    }

    // ---- its role ----------------------------------------------------------------------------------------------

    /// The leader as known here.
    pub fn leadership(&self) -> Leadership {
        self.leadership
    }

    pub(crate) fn leads(&self) -> bool {
        self.consensus.role() == StateRole::Leader
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.consensus.term())
    }

    /// Whether it leads and has applied all committed entries of earlier leaders.
    pub fn leads_with_all_applied(&self) -> bool {
        self.leads() && self.leadership.leads && self.applied_term == self.term() && !self.has_failed()
    }

    /// raft-rs takes no proposals during a leader transfer.
    pub(crate) fn is_transferring(&self) -> bool {
        self.consensus.transferee().is_some()
    }

    /// Whether an entry of its term is committed.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.consensus.has_committed_in_term()
    }

    pub(crate) fn not_leader(&self) -> Answer {
        if self.is_retired {
            // The group may never reach this term.
            return Answer::NotLeader { leader: None, term: Term(0) };
        }
        let id = if self.has_failed() { 0 } else { self.consensus.leader() };
        Answer::NotLeader { leader: if id == self.id.0 { None } else { self.node_of(id) }, term: self.term() }
    }

    /// Returns the leadership before and now, if they differ.
    #[inline]
    pub(super) fn note_leadership(&mut self) -> Option<[Leadership; 2]> {
        let present =
            Leadership { term: self.term(), leader: self.node_of(self.consensus.leader()), leads: self.leads() };
        let before = std::mem::replace(&mut self.leadership, present);
        (before != present).then_some([before, present])
    }

    // ---- the members -------------------------------------------------------------------------------------------

    /// The members by the applied log.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Applies a committed step, or refuses it as all replicas do. Returns whether the members have changed.
    pub(super) fn change_members(&mut self, step: &ConfStep) -> bool {
        let is_ignored = planted(Mutant::IgnoredConfChange) && !self.leads();
        if is_ignored || self.members.objection(step).is_some() || !self.consensus.apply_change(step) {
            return false;
        }
        self.members.apply(step);
        self.follow_members();
        true
    }

    /// Takes those of a snapshot that raft-rs has accepted.
    pub(super) fn replace_members(&mut self, members: Members) {
        debug_assert!(members.get(self.id).is_some(), "the receiver has checked the snapshot");
        self.members = members;
        self.follow_members();
    }

    fn follow_members(&mut self) {
        debug_assert!(!self.members.voters.is_empty(), "a group keeps a voter");
        self.unknown.retain(|sender| self.members.get(sender.id).is_none());
        self.consensus.follow_members(&self.members);
    }

    pub(super) fn placed(&self) -> &[Member] {
        &self.placed
    }

    pub(super) fn place(&mut self, wanted: &[Member]) {
        self.placed = wanted.to_vec();
    }

    /// Whether the group has exactly the wanted members.
    pub fn is_settled(&self) -> bool {
        let m = &self.members;
        let wanted = |id: &ReplicaId| self.placed.iter().any(|w| w.id == *id);
        !m.voters.is_empty()
            && !m.is_joint()
            && m.learners.is_empty()
            && m.voters.len() == self.placed.len()
            && m.voters.iter().all(|v| wanted(&v.id))
    }

    pub(super) fn member(&self, id: u64) -> Option<Member> {
        let id = ReplicaId(id);
        self.members.get(id).or_else(|| self.unknown.iter().find(|s| s.id == id).copied())
    }

    pub(super) fn node_of(&self, id: u64) -> Option<NodeId> {
        self.member(id).map(|v| v.node)
    }

    /// A member must have the incarnation that the log names. An unknown sender may be a leader or candidate whose
    /// entry has not arrived here. But ids ascend in the order of joining, so a lower unknown id belongs to a removed
    /// replica.
    pub(super) fn hears(&mut self, sender: Member) -> bool {
        if let Some(known) = self.member(sender.id.0) {
            return known.node == sender.node
                && (known.incarnation == sender.incarnation || planted(Mutant::VoteAfterWipe));
        }
        // After a cancelled removal, a replica keeps its id.
        let wanted = self.placed.contains(&sender);
        if !wanted && self.members.all().any(|m| m.id > sender.id) {
            return false;
        }
        if self.unknown.len() >= MAX_UNKNOWN_MEMBERS {
            self.unknown.remove(0);
        }
        self.unknown.push(sender);
        true
    }

    pub(crate) fn caught_up(&self, id: ReplicaId) -> bool {
        let last = self.consensus.log().last_index();
        self.consensus.progress(id.0).is_some_and(|p| {
            p.state != ProgressState::Snapshot && p.recent_active && p.matched > 0 && p.matched + CAUGHT_UP >= last
        })
    }

    pub(super) fn matched(&self, id: u64) -> u64 {
        self.consensus.progress(id).map_or(0, |progress| progress.matched)
    }

    /// Whether each member has this entry.
    pub(crate) fn all_have(&self, index: LogIndex) -> bool {
        self.consensus.all_progress().all(|(_, progress)| progress.matched >= index.0)
    }

    /// As the leader: the voter with the shortest log, and how many committed entries it lacks.
    pub fn lag(&self) -> Option<(NodeId, u64)> {
        let lacks = |id: ReplicaId| Some(self.committed().0.saturating_sub(self.consensus.progress(id.0)?.matched));
        let voters = self.members.voting().filter(|_| self.leads());
        voters.filter_map(|voter| Some((voter.node, lacks(voter.id)?))).max_by_key(|(_, lag)| *lag)
    }

    /// Whether each election needs the vote of this replica or of the other one.
    pub(super) fn blocks_elections_with(&self, other: ReplicaId) -> bool {
        let pair = [self.id, other];
        pair.iter().all(|id| self.members.is_voter(*id))
            && !self.members.is_joint()
            && !self.members.has_quorum(|voter| !pair.contains(&voter.id))
    }

    /// The voter on that node, if it makes a majority with this one, and the members stay as they are.
    pub(super) fn majority_with(&self, node: NodeId) -> Option<ReplicaId> {
        let other = self.members.voters.iter().find(|voter| voter.node == node && voter.id != self.id)?.id;
        let is_majority = self.members.has_quorum(|voter| [self.id, other].contains(&voter.id));
        (is_majority && !self.members.is_joint() && !self.consensus.has_unapplied_change()).then_some(other)
    }

    /// Whether it is this replica, has that entry on its disk, and has voted for no later leader before.
    pub(crate) fn has_durable(&self, replica: ReplicaId, term: Term, index: LogIndex) -> bool {
        let (log, is_member) = (self.consensus.log(), (self.id, self.term()) == (replica, term));
        is_member && !self.cannot_serve() && log.persisted >= index.0 && log.match_term(index.0, term.0)
    }

    /// Drops the message if the receiver is unknown.
    pub(super) fn send(&self, to: ReplicaId, log_time: u64, body: Body, out: &mut Effects) {
        let envelope = Envelope { shard: self.shard, log_time, floor: 0, body };
        out.host.envelopes.extend(self.member(to.0).map(|member| (member, envelope)));
    }

    /// Followers would otherwise learn of a commit only with the next entry or heartbeat.
    pub(crate) fn announce_commit(&mut self) {
        if self.leads() && !self.has_failed() {
            self.consensus.send_append_to_all();
        }
    }

    /// The same for the member on one node.
    pub(crate) fn announce_commit_to(&mut self, node: NodeId) {
        let member = self.members.all().find(|member| member.node == node && member.id != self.id);
        if let Some(id) = member.map(|member| member.id.0) {
            self.consensus.send_append(id);
        }
    }

    /// Messages to `node` may be lost, so unanswered ones are sent again.
    pub fn unreachable(&mut self, node: NodeId) {
        if self.asleep() || self.has_failed() || !self.leads() {
            return;
        }
        for id in self.members.all().filter(|v| v.node == node && v.id != self.id).map(|v| v.id.0).collect::<Vec<_>>() {
            self.consensus.report_unreachable(id);
        }
    }

    // ---- the log -----------------------------------------------------------------------------------------------

    /// Known committed index.
    pub fn committed(&self) -> LogIndex {
        LogIndex(self.consensus.log().committed)
    }

    /// Index of the last entry, even if truncated.
    pub fn last_index(&self) -> LogIndex {
        LogIndex(self.consensus.log().last_index())
    }

    pub(crate) fn applied_term(&self) -> Term {
        self.applied_term
    }

    pub(super) fn set_applied_term(&mut self, term: Term) {
        debug_assert!(term >= self.applied_term, "the terms of a log never fall");
        self.applied_term = term;
    }

    pub(super) fn max_log_bytes(&self) -> usize {
        self.max_log_bytes
    }

    /// Entries in its log.
    pub fn log_entries(&self) -> usize {
        self.consensus.store().len()
    }

    pub(crate) fn uncommitted_bytes(&self) -> usize {
        self.consensus.uncommitted_bytes()
    }

    /// The last stored entry, and the bytes of the stored entries after `index`.
    pub(crate) fn stored_after(&self, index: LogIndex) -> (u64, usize) {
        (self.consensus.store().last(), self.consensus.store().bytes_behind(index.0))
    }

    /// Whether its log has a change of members after this entry.
    pub(crate) fn has_change_after(&self, index: LogIndex) -> bool {
        self.entries_after(index).iter().any(|entry| entry.entry_type != EntryType::EntryNormal)
    }

    pub(crate) fn has_entry(&self, index: LogIndex, term: Term) -> bool {
        self.consensus.log().match_term(index.0, term.0)
    }

    /// Another log proves that this entry is committed.
    pub(crate) fn commit_to(&mut self, index: LogIndex) {
        self.consensus.commit_to(index.0);
    }

    /// During a restart: continues the log with entries from the disk, of which those up to `commit` are committed.
    pub(crate) fn append_stored(&mut self, entries: Vec<Entry>, commit: u64) {
        self.consensus.append_stored(entries, commit);
    }

    /// Drops applied entries, until the log has at most so many bytes. The last applied one stays, to detect forks.
    pub(crate) fn keep_last(&mut self, bytes: usize) {
        let to = self.consensus.store().start_of_last(bytes).min(self.consensus.log().applied.saturating_sub(1));
        self.consensus.store_mut().compact(to);
    }

    pub(crate) fn entries_after(&self, index: LogIndex) -> Vec<Entry> {
        self.consensus.log().entries(index.0 + 1, None, GetEntriesContext::empty(false)).unwrap_or_default()
    }

    /// (index, term, payload) of the kept entries from this index on.
    pub fn log_from(&self, index: u64) -> Vec<(u64, u64, Bytes)> {
        let store = self.consensus.store();
        let context = raft::GetEntriesContext::empty(false);
        let from = index.clamp(store.truncated() + 1, store.last() + 1);
        raft::Storage::entries(store, from, store.last() + 1, None, context)
            .map(|es| es.into_iter().map(|e| (e.index, e.term, payload(&e).clone())).collect())
            .unwrap_or_default()
    }

    /// Bytes of writes that may be proposed now; `None` for no limit.
    #[inline]
    pub(crate) fn log_room(&self) -> Option<usize> {
        let awaited =
            self.awaited.members.iter().map(|&member| Backlog { member, point: 0, bytes: self.max_log_bytes });
        let room = |Backlog { member, point, bytes }| {
            bytes.saturating_sub(self.consensus.store().bytes_behind(point.max(self.matched(member.0))))
        };
        awaited.chain(self.awaited.backlog).map(room).min()
    }

    /// Truncates rarely and with a margin while the log is small, and otherwise at once.
    pub(super) fn cut_log(&mut self, floor: u64) {
        let store = self.consensus.store();
        let over = store.bytes() > self.max_log_bytes.min(SMALL_LOG_BYTES);
        let (to, least) = if over { (floor, 1) } else { (floor.saturating_sub(LOG_MARGIN), LOG_CUT) };
        if to >= store.truncated() + least {
            let to = to.min(store.truncated() + MAX_LOG_CUT);
            self.consensus.store_mut().compact(to);
        }
    }
}
