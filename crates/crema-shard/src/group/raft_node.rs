//! raft-rs's node, with the members behind its ids. The other parts of a group work on this.

mod sleep;

use super::log_store::MemLog;
use crate::effect::Effects;
use crate::limits::MAX_REPLICAS;
use crate::members::{Member, Members};
use crate::message::{Answer, Body, Envelope, payload};
use crate::timing::Timing;
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogIndex, LogVersion, NodeId, ReplicaId, ShardId, Term};
use raft::eraftpb::{Entry, EntryType};
use raft::{GetEntriesContext, ProgressState, RawNode, ReadOnlyOption, StateRole};
use sleep::Sleep;

const MAX_UNCOMMITTED_BYTES: u64 = 64 * 1024 * 1024;
/// Together 2 MiB, or a gigabit per second at a round trip of 16 ms. raft-rs sends the whole window in one step while a
/// member catches up. With 8 MiB all writers of the node waited 40 ms.
pub(super) const MAX_MESSAGE_BYTES: u64 = 128 * 1024;
pub(super) const MAX_INFLIGHT_MESSAGES: usize = 16;
const MAX_COMMITTED_BYTES_PER_READY: u64 = 16 * 1024 * 1024;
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
pub(crate) enum Status {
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

/// The log and the role of one member of a group.
pub struct RaftNode {
    pub(super) shard: ShardId,
    pub(super) id: ReplicaId,
    pub(super) timing: Timing,
    /// The finalised one, by the node's table.
    pub(super) version: LogVersion,
    pub(super) status: Status,
    pub(super) is_retired: bool,
    pub(super) raw: RawNode<MemLog>,
    pub(super) max_log_bytes: usize,
    /// The sender of snapshots sets it.
    pub(super) backlog: Option<Backlog>,
    /// Writes wait while one of them lacks a whole log. [`super::retention`] chooses them.
    pub(super) awaited: Vec<ReplicaId>,
    /// Of the last applied entry, or of the one that is being applied.
    pub(super) applied_term: Term,
    pub(super) members: Members,
    /// The members that placement wants.
    pub(super) placed: Vec<Member>,
    /// Senders that the log does not name yet.
    pub(super) unknown: Vec<Member>,
    /// At the last [`super::Group::note_role`].
    pub(super) leadership: Leadership,
    pub(super) sleep: Sleep,
}

impl RaftNode {
    pub(super) fn new(
        (shard, id, members): (ShardId, ReplicaId, Members),
        (log, applied): (MemLog, u64),
        timing: Timing,
        max_log_bytes: usize,
        logger: &slog::Logger,
    ) -> Result<RaftNode, raft::Error> {
        let config = raft::Config {
            id: id.0,
            election_tick: timing.election_ticks,
            heartbeat_tick: timing.heartbeat_ticks,
            applied,
            max_size_per_msg: MAX_MESSAGE_BYTES,
            max_inflight_msgs: MAX_INFLIGHT_MESSAGES,
            check_quorum: true,
            pre_vote: true,
            min_election_tick: timing.campaign_ticks,
            max_election_tick: timing.campaign_ticks + timing.campaign_step_ticks * 2 * MAX_REPLICAS + 1,
            read_only_option: ReadOnlyOption::Safe,
            skip_bcast_commit: true,
            batch_append: true,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            max_committed_size_per_ready: MAX_COMMITTED_BYTES_PER_READY,
            ..raft::Config::default()
        };

        let mut node = RaftNode {
            shard,
            id,
            timing,
            version: LogVersion::default(),
            status: Status::Running,
            is_retired: false,
            raw: RawNode::new(&config, log, logger)?,
            max_log_bytes,
            backlog: None,
            awaited: Vec::new(),
            applied_term: Term(0),
            members,
            placed: Vec::new(),
            unknown: Vec::new(),
            leadership: Leadership { term: Term(0), leader: None, leads: false },
            sleep: Sleep::default(),
        };
        node.fix_election_timeout();
        Ok(node)
    }

    // ---- the replica -------------------------------------------------------------------------------------------

    /// The replica's id.
    pub fn id(&self) -> ReplicaId {
        self.id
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

    pub(crate) fn tune(&mut self, timing: Timing, max_log_bytes: usize) {
        (self.timing, self.max_log_bytes) = (timing, max_log_bytes);
    }

    // ---- its role ----------------------------------------------------------------------------------------------

    /// The leader as known here.
    pub fn leadership(&self) -> Leadership {
        self.leadership
    }

    pub(crate) fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    /// Whether it leads and has applied all committed entries of earlier leaders.
    pub fn leads_with_all_applied(&self) -> bool {
        self.leads() && self.leadership.leads && self.applied_term == self.term() && !self.has_failed()
    }

    /// raft-rs takes no proposals during a leader transfer.
    pub(crate) fn is_transferring(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Goes on with a transfer whose TimeoutNow was held back.
    pub(super) fn repeat_timeout_now(&mut self) {
        if let Some(to) = self.raw.raft.lead_transferee.filter(|to| self.matched(*to) == self.last_index().0) {
            self.raw.raft.send_timeout_now(to);
        }
    }

    /// Whether an entry of its term is committed.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.raw.raft.commit_to_current_term()
    }

    pub(crate) fn not_leader(&self) -> Answer {
        if self.is_retired {
            // The group may never reach this term.
            return Answer::NotLeader { leader: None, term: Term(0) };
        }
        let id = if self.has_failed() { 0 } else { self.raw.raft.leader_id };
        Answer::NotLeader { leader: if id == self.id.0 { None } else { self.node_of(id) }, term: self.term() }
    }

    /// Ends a leadership or a campaign, in the same term.
    pub(super) fn become_follower(&mut self) {
        self.raw.raft.become_follower(self.raw.raft.term, raft::INVALID_ID);
        self.fix_election_timeout();
    }

    /// Replaces the random timeout that raft-rs draws when the role changes. Call this after everything that may change
    /// the role.
    pub(super) fn fix_election_timeout(&mut self) {
        let n = self.members.voting().count().max(1);
        let rank = self.members.voting().filter(|v| v.id < self.id).count();
        let turn = (rank as u64 + self.raw.raft.term) % n as u64;
        let ticks = self.timing.campaign_ticks + self.timing.campaign_step_ticks * turn as usize;
        self.raw.raft.set_randomized_election_timeout(ticks);
    }

    // ---- the members -------------------------------------------------------------------------------------------

    /// The members by the applied log.
    pub fn members(&self) -> &Members {
        &self.members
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
        let last = self.raw.raft.raft_log.last_index();
        self.raw.raft.prs().get(id.0).is_some_and(|p| {
            p.state != ProgressState::Snapshot && p.recent_active && p.matched > 0 && p.matched + CAUGHT_UP >= last
        })
    }

    pub(super) fn matched(&self, id: u64) -> u64 {
        self.raw.raft.prs().get(id).map_or(0, |progress| progress.matched)
    }

    /// Whether each member has this entry.
    pub(crate) fn all_have(&self, index: LogIndex) -> bool {
        self.raw.raft.prs().iter().all(|(_, progress)| progress.matched >= index.0)
    }

    /// As the leader: the voter with the shortest log, and how many committed entries it lacks.
    pub fn lag(&self) -> Option<(NodeId, u64)> {
        let lacks = |id: ReplicaId| Some(self.committed().0.saturating_sub(self.raw.raft.prs().get(id.0)?.matched));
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
        (is_majority && !self.members.is_joint() && !self.has_unapplied_change()).then_some(other)
    }

    /// Whether it is this replica, has that entry on its disk, and has voted for no later leader before.
    pub(crate) fn has_durable(&self, replica: ReplicaId, term: Term, index: LogIndex) -> bool {
        let (log, is_member) = (&self.raw.raft.raft_log, (self.id, self.term()) == (replica, term));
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
            self.raw.raft.bcast_append();
        }
    }

    /// The same for the member on one node.
    pub(crate) fn announce_commit_to(&mut self, node: NodeId) {
        let member = self.members.all().find(|member| member.node == node && member.id != self.id);
        if let Some(id) = member.map(|member| member.id.0).filter(|id| self.raw.raft.prs().get(*id).is_some()) {
            self.raw.raft.send_append(id);
        }
    }

    /// Messages to `node` may be lost, so unanswered ones are sent again.
    pub fn unreachable(&mut self, node: NodeId) {
        if self.asleep() || self.has_failed() || !self.leads() {
            return;
        }
        for id in self.members.all().filter(|v| v.node == node && v.id != self.id).map(|v| v.id.0).collect::<Vec<_>>() {
            self.raw.report_unreachable(id);
        }
    }

    // ---- the log -----------------------------------------------------------------------------------------------

    /// Known committed index.
    pub fn committed(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.committed)
    }

    /// Index of the last entry, even if truncated.
    pub fn last_index(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.last_index())
    }

    pub(crate) fn applied_term(&self) -> Term {
        self.applied_term
    }

    /// Entries in its log.
    pub fn log_entries(&self) -> usize {
        self.raw.store().len()
    }

    pub(crate) fn uncommitted_bytes(&self) -> usize {
        self.raw.raft.uncommitted_size()
    }

    /// The last stored entry, and the bytes of the stored entries after `index`.
    pub(crate) fn stored_after(&self, index: LogIndex) -> (u64, usize) {
        (self.raw.store().last(), self.raw.store().bytes_behind(index.0))
    }

    /// Whether its log has a change of members after this entry.
    pub(crate) fn has_change_after(&self, index: LogIndex) -> bool {
        self.entries_after(index).iter().any(|entry| entry.entry_type != EntryType::EntryNormal)
    }

    pub(crate) fn has_entry(&self, index: LogIndex, term: Term) -> bool {
        self.raw.raft.raft_log.match_term(index.0, term.0)
    }

    /// Another log proves that this entry is committed.
    pub(crate) fn commit_to(&mut self, index: LogIndex) {
        self.raw.raft.raft_log.commit_to(index.0);
    }

    /// During a restart: continues the log with entries from the disk, of which those up to `commit` are committed.
    pub(crate) fn append_stored(&mut self, entries: Vec<Entry>, commit: u64) {
        let log = &mut self.raw.raft.raft_log;
        assert!(log.unstable.entries.is_empty(), "a restart takes no other entries");
        assert!(entries.first().is_none_or(|first| first.index == log.store.last() + 1), "entries come in order");
        log.store.append(entries);
        (log.persisted, log.unstable.offset) = (log.store.last(), log.store.last() + 1);
        log.commit_to(commit.min(log.persisted));
    }

    /// Drops applied entries, until the log has at most so many bytes. The last applied one stays, to detect forks.
    pub(crate) fn keep_last(&mut self, bytes: usize) {
        let to = self.raw.store().start_of_last(bytes).min(self.raw.raft.raft_log.applied.saturating_sub(1));
        self.raw.mut_store().compact(to);
    }

    pub(crate) fn entries_after(&self, index: LogIndex) -> Vec<Entry> {
        self.raw.raft.raft_log.entries(index.0 + 1, None, GetEntriesContext::empty(false)).unwrap_or_default()
    }

    /// (index, term, payload) of the kept entries from this index on.
    pub fn log_from(&self, index: u64) -> Vec<(u64, u64, Bytes)> {
        let store = self.raw.store();
        let context = raft::GetEntriesContext::empty(false);
        let from = index.clamp(store.truncated() + 1, store.last() + 1);
        raft::Storage::entries(store, from, store.last() + 1, None, context)
            .map(|es| es.into_iter().map(|e| (e.index, e.term, payload(&e).clone())).collect())
            .unwrap_or_default()
    }

    /// Whether a change of members waits in the log. raft-rs assumes so until a new leader has applied its whole log,
    /// which a leader with a stuck disk never does.
    pub(super) fn has_unapplied_change(&self) -> bool {
        let (log, last) = (&self.raw.raft.raft_log, self.raw.raft.pending_conf_index);
        let entries = || log.slice(log.applied + 1, last + 1, None, GetEntriesContext::empty(false)).ok();
        self.raw.raft.has_pending_conf()
            && entries().is_none_or(|entries| entries.iter().any(|e| e.entry_type != EntryType::EntryNormal))
    }

    /// Bytes of writes that may be proposed now; `None` for no limit.
    #[inline]
    pub(crate) fn log_room(&self) -> Option<usize> {
        let awaited = self.awaited.iter().map(|&member| Backlog { member, point: 0, bytes: self.max_log_bytes });
        let room = |Backlog { member, point, bytes }| {
            bytes.saturating_sub(self.raw.store().bytes_behind(point.max(self.matched(member.0))))
        };
        awaited.chain(self.backlog).map(room).min()
    }

    /// Truncates rarely and with a margin while the log is small, and otherwise at once.
    pub(super) fn cut_log(&mut self, floor: u64) {
        let store = self.raw.store();
        let over = store.bytes() > self.max_log_bytes.min(SMALL_LOG_BYTES);
        let (to, least) = if over { (floor, 1) } else { (floor.saturating_sub(LOG_MARGIN), LOG_CUT) };
        if to >= store.truncated() + least {
            let to = to.min(store.truncated() + MAX_LOG_CUT);
            self.raw.mut_store().compact(to);
        }
    }
}
