//! The only place that can change raft-rs's node. Other parts read its log and the progress of its members.
//!
//! *Invariant:* raft-rs draws a random election timeout when its role changes. Each step replaces it, so the same inputs
//! always give the same elections.

use super::log_store::MemLog;
use crate::limits::MAX_REPLICAS;
use crate::members::{ConfStep, Members};
use crate::timing::Timing;
use bytes::Bytes;
use crema_core::ReplicaId;
use raft::eraftpb::{Entry, EntryType, HardState, Message, MessageType};
use raft::{GetEntriesContext, Progress, RaftLog, RawNode, ReadOnlyOption, Ready, SnapshotStatus, StateRole};

const MAX_UNCOMMITTED_BYTES: u64 = 64 * 1024 * 1024;
/// Together 2 MiB, or a gigabit per second at a round trip of 16 ms. raft-rs sends the whole window in one step while a
/// member catches up. With 8 MiB all writers of the node waited 40 ms.
pub(super) const MAX_MESSAGE_BYTES: u64 = 128 * 1024;
const MAX_INFLIGHT_MESSAGES: usize = 16;
const MAX_COMMITTED_BYTES_PER_READY: u64 = 16 * 1024 * 1024;

/// raft-rs's node. Members are plain ids here.
pub(super) struct Consensus {
    raw: RawNode<MemLog>,
    /// The voters take turns at campaigning first. This one has so many before it, out of `voters`.
    rank: u64,
    voters: u64,
    campaign_ticks: usize,
    campaign_step_ticks: usize,
}

impl Consensus {
    pub(super) fn new(
        id: ReplicaId,
        members: &Members,
        (log, applied): (MemLog, u64),
        timing: &Timing,
        logger: &slog::Logger,
    ) -> Result<Consensus, raft::Error> {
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
        let Timing { campaign_ticks, campaign_step_ticks, .. } = *timing;
        let raw = RawNode::new(&config, log, logger)?;
        let mut consensus = Consensus { raw, rank: 0, voters: 1, campaign_ticks, campaign_step_ticks };
        consensus.follow_members(members);
        Ok(consensus)
    }

    // ---- what it knows -----------------------------------------------------------------------------------------

    pub(super) fn role(&self) -> StateRole {
        self.raw.raft.state
    }

    pub(super) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// 0 without a known leader.
    pub(super) fn leader(&self) -> u64 {
        self.raw.raft.leader_id
    }

    pub(super) fn transferee(&self) -> Option<u64> {
        self.raw.raft.lead_transferee
    }

    pub(super) fn hard_state(&self) -> HardState {
        self.raw.raft.hard_state()
    }

    /// With the entries that no Ready has handed out yet.
    pub(super) fn log(&self) -> &RaftLog<MemLog> {
        &self.raw.raft.raft_log
    }

    /// Without them.
    pub(super) fn store(&self) -> &MemLog {
        self.raw.store()
    }

    pub(super) fn progress(&self, member: u64) -> Option<&Progress> {
        self.raw.raft.prs().get(member)
    }

    pub(super) fn all_progress(&self) -> impl Iterator<Item = (&u64, &Progress)> {
        self.raw.raft.prs().iter()
    }

    pub(super) fn uncommitted_bytes(&self) -> usize {
        self.raw.raft.uncommitted_size()
    }

    pub(super) fn has_committed_in_term(&self) -> bool {
        self.raw.raft.commit_to_current_term()
    }

    /// Whether it has accepted a snapshot that no Ready has handed out yet.
    pub(super) fn has_accepted_snapshot(&self) -> bool {
        self.raw.snap().is_some_and(|snapshot| !snapshot.is_empty())
    }

    // ---- messages and elections --------------------------------------------------------------------------------

    pub(super) fn step(&mut self, message: Message) {
        let before = (self.term(), self.log().committed);
        // Errors concern unknown peers, or types that peers never send.
        let _ = self.raw.step(message);
        debug_assert!(self.term() >= before.0 && self.log().committed >= before.1, "term and commit never fall");
        self.fix_election_timeout();
    }

    /// Unless it `may_campaign`, it stays just before its election timeout.
    pub(super) fn tick(&mut self, may_campaign: bool) {
        let is_due = self.raw.raft.election_elapsed + 1 >= self.raw.raft.randomized_election_timeout();
        if may_campaign || !is_due || self.role() == StateRole::Leader {
            self.raw.tick();
            self.fix_election_timeout();
        }
    }

    /// Whether it is a voter, and does not wait for votes already.
    pub(super) fn can_campaign(&self) -> bool {
        self.raw.raft.promotable() && self.role() != StateRole::Candidate
    }

    pub(super) fn campaign(&mut self) -> Result<(), raft::Error> {
        debug_assert!(!self.has_accepted_snapshot(), "raft-rs would look for entries that the snapshot replaces");
        let result = self.raw.campaign();
        self.fix_election_timeout();
        result
    }

    pub(super) fn campaign_after(&mut self, ticks: usize) {
        self.set_silent_ticks(self.raw.raft.randomized_election_timeout().saturating_sub(ticks));
    }

    /// The ticks since it has heard a leader.
    pub(super) fn silent_ticks(&self) -> usize {
        self.raw.raft.election_elapsed
    }

    pub(super) fn set_silent_ticks(&mut self, ticks: usize) {
        self.raw.raft.election_elapsed = ticks;
    }

    /// Otherwise raft-rs would refuse to vote until its election timeout.
    pub(super) fn forget_leader(&mut self) {
        debug_assert_ne!(self.role(), StateRole::Leader);
        self.raw.raft.leader_id = raft::INVALID_ID;
    }

    /// Ends a leadership or a campaign, in the same term.
    pub(super) fn become_follower(&mut self) {
        self.raw.raft.become_follower(self.term(), raft::INVALID_ID);
        self.fix_election_timeout();
    }

    pub(super) fn drop_messages(&mut self) {
        self.raw.raft.msgs.clear();
    }

    /// For a member that falls asleep.
    pub(super) fn free_buffers(&mut self) {
        self.raw.raft.maybe_free_inflight_buffers();
        self.raw.raft.r.raft_log.unstable.entries.shrink_to(16);
    }

    fn fix_election_timeout(&mut self) {
        let turn = (self.rank + self.term()) % self.voters;
        self.raw.raft.set_randomized_election_timeout(self.campaign_ticks + self.campaign_step_ticks * turn as usize);
    }

    // ---- as the leader -----------------------------------------------------------------------------------------

    /// Appends all entries or none. Returns whether it has.
    pub(super) fn propose(&mut self, payloads: Vec<Bytes>) -> bool {
        debug_assert_eq!(self.role(), StateRole::Leader, "a follower would forward the entries");
        debug_assert!(!payloads.is_empty());
        let mut m = Message { msg_type: MessageType::MsgPropose, from: self.raw.raft.id, ..Message::default() };
        m.set_entries(Vec::from_iter(payloads.into_iter().map(|data| Entry { data, ..Entry::default() })).into());
        self.raw.raft.step(m).is_ok()
    }

    /// Asks a majority whether it still leads.
    pub(super) fn read_index(&mut self, context: Vec<u8>) {
        debug_assert!(self.role() == StateRole::Leader && self.has_committed_in_term(), "raft-rs would not answer");
        self.raw.read_index(context);
    }

    pub(super) fn transfer_to(&mut self, voter: u64) {
        debug_assert!(self.role() == StateRole::Leader && self.transferee().is_none() && voter != self.raw.raft.id);
        self.raw.transfer_leader(voter);
    }

    /// Goes on with a transfer whose TimeoutNow was held back.
    pub(super) fn repeat_timeout_now(&mut self) {
        let has_all = |to: &u64| self.progress(*to).is_some_and(|progress| progress.matched == self.log().last_index());
        if let Some(to) = self.transferee().filter(has_all) {
            self.raw.raft.send_timeout_now(to);
        }
    }

    /// Sends what a member lacks, or at least the commit index.
    pub(super) fn send_append(&mut self, member: u64) {
        debug_assert_eq!(self.role(), StateRole::Leader);
        if self.progress(member).is_some() {
            self.raw.raft.send_append(member);
        }
    }

    pub(super) fn send_append_to_all(&mut self) {
        debug_assert_eq!(self.role(), StateRole::Leader);
        self.raw.raft.bcast_append();
    }

    /// A deferred member gets no entries.
    pub(super) fn set_deferred(&mut self, member: u64, is_deferred: bool) {
        self.raw.raft.adjust_max_inflight_msgs(member, if is_deferred { 0 } else { MAX_INFLIGHT_MESSAGES });
    }

    pub(super) fn report_unreachable(&mut self, member: u64) {
        self.raw.report_unreachable(member);
    }

    pub(super) fn report_failed_snapshot(&mut self, member: u64) {
        self.raw.report_snapshot(member, SnapshotStatus::Failure);
    }

    /// The member counts as active again with its next answer.
    pub(super) fn forget_activity(&mut self, member: u64) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(member) {
            progress.recent_active = false;
        }
    }

    // ---- members -----------------------------------------------------------------------------------------------

    /// Whether raft-rs would take a change of members now.
    pub(super) fn takes_change(&self) -> bool {
        !self.raw.raft.has_pending_conf() && self.transferee().is_none() && self.has_committed_in_term()
    }

    pub(super) fn propose_change(&mut self, step: &ConfStep) -> bool {
        debug_assert!(self.role() == StateRole::Leader && self.takes_change(), "one change at a time");
        self.raw.propose_conf_change(step.encode(), step.to_raft()).is_ok()
    }

    /// Call [`Consensus::follow_members`] afterwards.
    pub(super) fn apply_change(&mut self, step: &ConfStep) -> bool {
        self.raw.apply_conf_change(&step.to_raft()).is_ok()
    }

    pub(super) fn follow_members(&mut self, members: &Members) {
        self.voters = members.voting().count().max(1) as u64;
        self.rank = members.voting().filter(|voter| voter.id.0 < self.raw.raft.id).count() as u64;
        self.fix_election_timeout();
    }

    /// Whether a change of members waits in the log. raft-rs assumes so until a new leader has applied its whole log,
    /// which a leader with a stuck disk never does.
    pub(super) fn has_unapplied_change(&self) -> bool {
        let (log, last) = (&self.raw.raft.raft_log, self.raw.raft.pending_conf_index);
        let entries = || log.slice(log.applied + 1, last + 1, None, GetEntriesContext::empty(false)).ok();
        self.raw.raft.has_pending_conf()
            && entries().is_none_or(|entries| entries.iter().any(|e| e.entry_type != EntryType::EntryNormal))
    }

    // ---- the way of entries ------------------------------------------------------------------------------------

    pub(super) fn has_ready(&self) -> bool {
        self.raw.has_ready()
    }

    /// Give it back to [`Consensus::advance`] before any other step.
    pub(super) fn ready(&mut self) -> Option<Ready> {
        self.has_ready().then(|| self.raw.ready())
    }

    /// Takes the entries that the Ready had. They are not durable yet.
    pub(super) fn advance(&mut self, ready: Ready, entries: Vec<Entry>) {
        debug_assert!(entries.first().is_none_or(|first| first.index > self.log().applied), "applied entries stay");
        let store = self.raw.mut_store();
        store.append(entries);
        if let Some(hard) = ready.hs() {
            store.set_hard_state(hard.clone());
        }
        self.raw.advance_append_async(ready);
    }

    /// Everything up to the Ready with this number is durable.
    pub(super) fn persisted(&mut self, number: u64) {
        self.raw.on_persist_ready(number);
    }

    pub(super) fn applied_to(&mut self, index: u64) {
        self.raw.advance_apply_to(index);
    }

    /// Another log proves that this entry is committed.
    pub(super) fn commit_to(&mut self, index: u64) {
        self.raw.raft.raft_log.commit_to(index);
    }

    /// The same, if its log has the entry. A leader counts by itself.
    pub(super) fn learn_commit(&mut self, index: u64, term: u64) {
        let role = self.role();
        if role != StateRole::Leader && self.raw.raft.raft_log.maybe_commit(index, term) && role != StateRole::Follower
        {
            // raft-rs does not campaign with unapplied changes of members.
            self.become_follower();
        }
    }

    /// See [`super::RaftNode::append_stored`].
    pub(super) fn append_stored(&mut self, entries: Vec<Entry>, commit: u64) {
        let log = &mut self.raw.raft.raft_log;
        assert!(log.unstable.entries.is_empty(), "a restart takes no other entries");
        assert!(entries.first().is_none_or(|first| first.index == log.store.last() + 1), "entries come in order");
        log.store.append(entries);
        (log.persisted, log.unstable.offset) = (log.store.last(), log.store.last() + 1);
        log.commit_to(commit.min(log.persisted));
    }

    /// For cutting the log, and for snapshots.
    pub(super) fn store_mut(&mut self) -> &mut MemLog {
        self.raw.mut_store()
    }

    /// For states that would need several members.
    #[cfg(test)]
    pub(super) fn for_test(&mut self) -> &mut raft::Raft<MemLog> {
        &mut self.raw.raft
    }
}
