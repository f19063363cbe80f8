//! One member of one Raft group: RawNode, log, state machine, and waiting requests.
//!
//! ```text
//!   write, open, read, command --> queues --flush--> RawNode --ready--> log, machine --> Effects
//!   envelope from a peer ---------------------------^        \-- persisted(number) releases what depends on the log
//! ```
//!
//! Besides its raft-rs role, a replica can be:
//!
//! - *empty*: it has no state yet. It accepts only messages from leaders, and neither votes nor answers.
//! - *without a state*: its checkpoint is damaged. It votes, but campaigns only after it has received a snapshot.
//! - *retired*: its log may lack something. It only sends its state to others.
//! - *asleep*: it does not tick. Any message wakes it.
//! - *failed*: its state cannot be trusted. It does nothing.
//! - *absorbed*: a merge has taken its state. It is like a failed one, and only keeps its files.
//!
//! Invariants:
//!
//! - A request is answered after apply, matched by (term, index).
//! - A read is answered under a valid lease, or after a quorum confirmed its round and the round's index is applied.
//! - Messages that depend on a Ready leave after that Ready is durable.
//! - The cell for readers outside of the driver closes before any effect of the lease's end leaves.

use crate::effect::Effects;
use crate::group::durable::GroupRecord;
use crate::group::log_store::{BOOTSTRAP_INDEX, MemLog};
use crate::limits::MAX_REPLICAS;
use crate::members::{Member, Members};
use crate::message::{Answer, Body, Envelope, Ticket, payload};
use crate::timing::Timing;
use bytes::Bytes;
use crema_core::mutant::{Mutant, planted};
use crema_core::{
    EvictionPolicy, LogIndex, LogTime, NodeId, Now, Op, OpsRef, Process, Published, ReplicaId, ShardId, Term,
    encode_check_digest,
};
use lease::{Promise, Renewal};
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{RawNode, ReadOnlyOption, StateRole};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

mod applying;
mod backup;
mod checkpoint;
mod chunks;
mod flush;
mod follower_lease;
mod forks;
mod grants;
mod holds;
mod home;
mod leading;
pub mod lease;
mod long_polls;
mod membership;
mod memory;
mod merge;
mod pacing;
mod proposals;
mod queue;
mod reading;
pub mod reads;
mod recreation;
mod scripts;
mod sleep;
mod snapshots;
mod split;
mod succession;
mod tracking;
mod turns;
mod version;
mod waiters;

pub use crate::group::Machine;
pub use crate::group::clock::GroupClock;
use checkpoint::Disk;
use flush::Unpersisted;
pub(crate) use home::{Batch, Progress};
use leading::Leader;
use membership::Expected;
use memory::Memory;
pub use memory::MemoryOptions;
pub(crate) use merge::Handover;
pub(crate) use pacing::DEFERRAL;
pub use reading::AnswerRooms;
use reading::Reading;
use scripts::JobScheduler;
use sleep::Sleep;
use snapshots::Snapshots;
pub(crate) use split::Newborn;
use succession::Succession;
pub(crate) use tracking::TRACKER_LEASE;
use tracking::Tracking;
pub(crate) use turns::HOLD_TIMEOUT;
use version::Versions;
use waiters::WaiterLeases;

/// Further requests get the answer `Busy`.
const MAX_QUEUED: usize = 16 * 1024;
const MAX_UNCOMMITTED_BYTES: u64 = 64 * 1024 * 1024;
/// Together 2 MiB, or a gigabit per second at a round trip of 16 ms. raft-rs sends the whole window in one step while a
/// member catches up. With 8 MiB all writers of the node waited 40 ms.
const MAX_MESSAGE_BYTES: u64 = 128 * 1024;
const MAX_INFLIGHT_MESSAGES: usize = 16;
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
const SNAPSHOT_LOG: usize = 4;
/// As raft-rs writes it (raft.rs, CAMPAIGN_TRANSFER).
const FORCED: &[u8] = b"CampaignTransfer";

/// How linearizable reads are confirmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadMode {
    /// By the leader's lease, else by a round of messages.
    #[default]
    Lease,
    /// By a round of messages (ReadIndex). Needs no clocks.
    ReadIndex,
}

/// Work that a node limits over all its replicas.
#[derive(Clone, Copy, Debug, Default)]
pub struct MayBegin {
    /// A snapshot transfer.
    pub snapshot: bool,
    /// A checkpoint.
    pub checkpoint: bool,
}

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

/// One member of one group.
pub struct Replica {
    shard: ShardId,
    id: ReplicaId,
    timing: Timing,
    empty: bool,
    retired: bool,
    failed: bool,
    is_absorbed: bool,
    counts: ReplicaCounts,

    // The log, and what it defines.
    raw: RawNode<MemLog>,
    max_log_bytes: usize,
    unpersisted: Unpersisted,
    disk: Option<Disk>,
    snapshots: Snapshots,
    source: Option<backup::Source>,
    machine: Machine,
    applying: applying::Applying,
    /// Of the last applied entry, or of the one that is being applied.
    applied_term: Term,
    clock: GroupClock,

    // The group.
    members: Members,
    expected: Expected,
    forks: forks::Forks,
    leadership: Leadership,
    promise: Promise,
    follower_lease: follower_lease::FollowerLease,
    grants: grants::Grants,
    succession: Option<Succession>,
    sleep: Sleep,
    children: split::Children,

    // The work of a leader. Only `leader` ends as a whole with a leadership.
    leader: Leader,
    reading: Reading,
    renewal: Renewal,
    scripts: JobScheduler,
    tracking: Tracking,
    waiter_leases: WaiterLeases,
    memory: Memory,
    versions: Versions,
    digest_proposed: LogIndex,
}

/// Arguments for a new replica.
pub struct ReplicaInit {
    /// The group.
    pub shard: ShardId,
    /// The replica's id.
    pub id: ReplicaId,
    /// Members of a new group, else empty.
    pub members: Members,
    /// Its first state.
    pub machine: Machine,
    /// Log time of that state.
    pub log_time: LogTime,
    /// Periods.
    pub timing: Timing,
    /// Most bytes of log kept for members that lag.
    pub max_log_bytes: usize,
    /// Upper bits of read contexts, unique for each start.
    pub context_prefix: u64,
    /// How reads are confirmed.
    pub read_mode: ReadMode,
    /// Approximate size of a snapshot chunk.
    pub chunk_bytes: usize,
    /// A checkpoint is due after this many bytes of log, or the size of the last one if larger. `None`: the log is in
    /// memory.
    pub checkpoint_log_bytes: Option<u64>,
    /// Which keys to evict.
    pub eviction: Option<EvictionPolicy>,
}

/// What a replica has done as the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaCounts {
    /// Reads answered under the lease.
    pub leased: u64,
    /// Reads answered after a round.
    pub indexed: u64,
    /// Rounds for reads or for the lease.
    pub rounds: u64,
    /// Requests answered through the log.
    pub writes: u64,
    /// Elections won.
    pub elections: u64,
    /// Leases that ran out while their renewal was under way.
    pub leases_lost: u64,
}

impl Replica {
    /// A replica of a new group. The voter with `first` campaigns at once.
    pub fn bootstrapped(init: ReplicaInit, first: bool, logger: &slog::Logger, now: Now) -> Result<Self, raft::Error> {
        let log = MemLog::bootstrapped(init.members.voters.iter().map(|v| v.id.0).collect());
        let mut replica = Replica::new(init, log, BOOTSTRAP_INDEX, logger, now)?;
        if first {
            // Two ticks, so that the other voters exist when it asks them.
            replica.raw.raft.election_elapsed = replica.raw.raft.randomized_election_timeout().saturating_sub(2);
        }
        Ok(replica)
    }

    /// Restores a replica from disk. It votes only after every promise from before the restart has ended.
    pub fn recovered(
        init: ReplicaInit,
        record: &GroupRecord,
        hard: raft::eraftpb::HardState,
        entries: Vec<Entry>,
        logger: &slog::Logger,
        now: Now,
    ) -> Result<Self, raft::Error> {
        let start = record.begins_at();
        let last = entries.last().map_or(start.index, |e| e.index);
        let term = hard.term.max(start.term).max(entries.last().map_or(0, |e| e.term));
        // The commit index is written with later entries, so it may be older than the checkpoint.
        let hard = raft::eraftpb::HardState {
            term,
            vote: if term == hard.term { hard.vote } else { 0 },
            // A retired replica may have lost committed entries.
            commit: hard.commit.clamp(start.index, last),
            ..hard
        };
        let bytes = entries.iter().map(|e| e.data.len() as u64).sum();
        let log = MemLog::recovered(start.index, start.term, start.members.to_raft(), hard, entries);
        let timing = init.timing;
        let mut replica = Replica::new(init, log, start.index, logger, now)?;
        replica.applied_term = Term(start.term);
        replica.promise = Promise::after_restart(now.mono, &timing);
        replica.clock.was_away();
        replica.recover_disk(record, bytes);
        Ok(replica)
    }

    /// A replica created by placement. It has no vote and no state until a leader sends a snapshot.
    pub fn empty(init: ReplicaInit, logger: &slog::Logger, now: Now) -> Result<Self, raft::Error> {
        debug_assert!(init.members == Members::default());
        let mut replica = Replica::new(init, MemLog::empty(), 0, logger, now)?;
        replica.empty = true;
        Ok(replica)
    }

    fn new(init: ReplicaInit, log: MemLog, applied: u64, logger: &slog::Logger, now: Now) -> Result<Self, raft::Error> {
        let t = init.timing;
        let config = raft::Config {
            id: init.id.0,
            election_tick: t.election_ticks,
            heartbeat_tick: t.heartbeat_ticks,
            applied,
            max_size_per_msg: MAX_MESSAGE_BYTES,
            max_inflight_msgs: MAX_INFLIGHT_MESSAGES,
            check_quorum: true,
            pre_vote: true,
            min_election_tick: t.campaign_ticks,
            max_election_tick: t.campaign_ticks + t.campaign_step_ticks * 2 * MAX_REPLICAS + 1,
            read_only_option: ReadOnlyOption::Safe,
            skip_bcast_commit: true,
            batch_append: true,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            max_committed_size_per_ready: MAX_COMMITTED_BYTES_PER_READY,
            ..raft::Config::default()
        };
        let raw = RawNode::new(&config, log, logger)?;
        let mut replica = Replica {
            shard: init.shard,
            id: init.id,
            timing: t,
            empty: false,
            retired: false,
            failed: false,
            is_absorbed: false,
            counts: ReplicaCounts::default(),
            raw,
            max_log_bytes: init.max_log_bytes,
            unpersisted: Unpersisted::default(),
            disk: init.checkpoint_log_bytes.map(Disk::new),
            snapshots: Snapshots::new(init.chunk_bytes, init.context_prefix),
            source: None,
            machine: init.machine,
            applying: applying::Applying::default(),
            applied_term: Term(0),
            clock: GroupClock::new(init.log_time, now),
            members: init.members,
            expected: Expected::default(),
            forks: Default::default(),
            leadership: Leadership { term: Term(0), leader: None, leads: false },
            promise: Promise::default(),
            follower_lease: Default::default(),
            grants: Default::default(),
            succession: None,
            sleep: Sleep::default(),
            children: Default::default(),
            leader: Leader::default(),
            reading: Reading::new(init.context_prefix),
            renewal: Renewal::new(init.read_mode),
            scripts: JobScheduler::default(),
            tracking: Tracking::default(),
            waiter_leases: WaiterLeases::default(),
            memory: Memory::new(init.eviction),
            versions: Versions::default(),
            digest_proposed: LogIndex(0),
        };
        replica.members_changed();
        Ok(replica)
    }

    /// The group.
    pub fn shard(&self) -> ShardId {
        self.shard
    }
    /// The replica's id.
    pub fn id(&self) -> ReplicaId {
        self.id
    }
    /// The members by the applied log.
    pub fn members(&self) -> &Members {
        &self.members
    }
    /// Whether it has no state.
    pub fn has_no_state(&self) -> bool {
        self.empty || self.lacks_state()
    }
    /// Whether it has its log, but not the state before it.
    pub fn lacks_state(&self) -> bool {
        matches!(self.machine, Machine::Missing(_))
    }
    /// Whether it may have lost a vote or an acknowledged entry. It never votes or acknowledges again.
    pub fn is_retired(&self) -> bool {
        self.retired
    }
    /// Its state machine.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }
    /// The leader as known here.
    pub fn leadership(&self) -> Leadership {
        self.leadership
    }
    /// Whether it stopped until the node restarts, or has retired.
    pub fn cannot_serve(&self) -> bool {
        self.failed || self.retired
    }
    /// Entries in its log.
    pub fn log_entries(&self) -> usize {
        self.raw.store().len()
    }
    /// For readers outside of the driver.
    pub fn published(&self) -> Option<&Arc<Published>> {
        match &self.machine {
            Machine::Data(m) if !self.empty && !self.retired => Some(m.published()),
            _ => None,
        }
    }
    /// What it has done so far.
    pub fn counts(&self) -> ReplicaCounts {
        self.counts
    }
    /// Applied index.
    pub fn applied(&self) -> LogIndex {
        match &self.machine {
            Machine::Data(m) => m.applied(),
            Machine::Meta(m) => m.applied(),
            Machine::Missing(index) => *index,
        }
    }
    /// Known committed index.
    pub fn committed(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.committed)
    }
    /// Index of the last entry, even if truncated.
    pub fn last_index(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.last_index())
    }
    /// Digest of the applied state; 0 without one, and while [`Replica::is_applying`].
    pub fn digest(&self) -> u64 {
        match &self.machine {
            Machine::Data(m) if m.is_applying() => 0,
            Machine::Data(m) => m.digest(),
            Machine::Meta(m) => m.digest(),
            Machine::Missing(_) => 0,
        }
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

    fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    /// Replaces the random timeout that raft-rs draws when the role changes. Call this after everything that may change
    /// the role.
    fn fix_election_timeout(&mut self) {
        let n = self.members.voting().count().max(1);
        let rank = self.members.voting().filter(|v| v.id < self.id).count();
        let turn = (rank as u64 + self.raw.raft.term) % n as u64;
        let ticks = self.timing.campaign_ticks + self.timing.campaign_step_ticks * turn as usize;
        self.raw.raft.set_randomized_election_timeout(ticks);
    }

    // ---- inputs ------------------------------------------------------------------------------------------------

    fn not_leader(&self) -> Answer {
        if self.retired {
            // The group may never reach this term.
            return Answer::NotLeader { leader: None, term: Term(0) };
        }
        let id = if self.failed { 0 } else { self.raw.raft.leader_id };
        Answer::NotLeader { leader: if id == self.id.0 { None } else { self.node_of(id) }, term: self.term() }
    }

    fn refuse(&self, tickets: impl Iterator<Item = Ticket>, out: &mut Effects) {
        let refusal = self.not_leader();
        out.host.answers.extend(tickets.map(|ticket| (self.shard, ticket, refusal.clone())));
    }

    /// Takes a message. Drops it if the sender's incarnation does not hold the replica: its log may be lost.
    pub fn step(&mut self, from: NodeId, process: Process, envelope: Envelope, now: Now, out: &mut Effects) {
        if self.cannot_serve() {
            return;
        }
        let sender = match &envelope.body {
            Body::Raft(m) => ReplicaId(m.from),
            Body::Sleep { from, .. } | Body::Lease { from, .. } | Body::History { from, .. } => *from,
        };
        let from_leader = envelope.is_from_leader();
        if self.empty && !from_leader {
            // It has no vote, but raft-rs would grant one.
            return;
        }
        if !self.hears(Member { id: sender, node: from, incarnation: process.incarnation }) {
            return;
        }
        match envelope.body {
            Body::History { from, term, step, .. } => self.take_history(from, term, step, now.mono, out),
            _ if self.forks.differs_from(sender) => {}
            Body::Sleep { from, term, index, ok: false, .. } => self.asked_to_sleep(from, term, index, out),
            Body::Sleep { from, term, index, ok: true, .. } => self.sleeper_agreed(from, term, index),
            Body::Lease { from, term, step, .. } => {
                self.take_lease_step((from, process), term, step, envelope.log_time, now, out)
            }
            Body::Raft(m) => {
                let last = self.raw.raft.raft_log.last_index();
                if m.msg_type == MessageType::MsgHeartbeat && m.term >= self.raw.raft.term && m.commit > last {
                    // Acknowledged entries are lost here. raft-rs would panic, and this replica must not vote.
                    return self.has_lost_entries(m.commit - last, now, out);
                }
                self.tell_before_answer(&m, out);
                let late = last > m.index && !planted(Mutant::LateTimeoutNow);
                let unable = self.lacks_state();
                if m.msg_type == MessageType::MsgTimeoutNow && (self.raw.raft.leader_id != m.from || late || unable) {
                    // The sender no longer leads, or has continued since (`Lease::suspend`).
                    return;
                }
                if !m.entries.is_empty() && (unable && self.is_full_without_state() || self.applying.is_full()) {
                    // The leader tries again.
                    return;
                }
                // After a failed forced vote, an ordinary request may have this voter's term.
                let asks = matches!(m.msg_type, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
                if (asks || m.term > self.raw.raft.term) && self.promised(now) && !passes_promise(&m) {
                    return;
                }
                if planted(Mutant::NoPromise) && !self.leads() {
                    // Also disables raft-rs's own check.
                    self.raw.raft.election_elapsed = self.raw.raft.election_elapsed.max(self.timing.election_ticks);
                }
                if from_leader && m.term >= self.raw.raft.term {
                    // Also for a snapshot message that has to wait.
                    self.clock.hear_leader(m.term, envelope.log_time, false, now);
                } else if !from_leader {
                    self.clock.hear_voter(envelope.log_time, now);
                }
                let mut m = match m.msg_type {
                    MessageType::MsgSnapshot => match self.take_announcement(m, out) {
                        Some(m) => m,
                        None => return,
                    },
                    _ => m,
                };
                let (sender, term) = (m.from, m.term);
                let candidate = (m.msg_type == MessageType::MsgRequestPreVote).then_some((m.log_term, m.index));
                self.wake_if_asleep();
                if envelope.floor > 0 {
                    self.cut_log(envelope.floor);
                }
                if m.msg_type == MessageType::MsgAppendResponse
                    && !m.reject
                    && term == self.raw.raft.term
                    && self.leads()
                {
                    self.leader.pacing.acknowledged(sender, m.index, now.mono);
                    m.index = self.limit_acknowledgement(sender, m.index);
                }
                // Errors concern unknown peers, or types that peers never send.
                let _ = self.raw.step(m);
                self.fix_election_timeout();
                self.drop_outdated_snapshot();
                if from_leader && self.raw.raft.leader_id == sender && self.raw.raft.term == term {
                    self.promise.renew((from, process), now.mono, &self.timing);
                    self.succession = None;
                    if self.raw.raft.raft_log.last_term() == term {
                        self.clock.hear_leader(term, envelope.log_time, true, now);
                    }
                }
                self.clock.at_least(self.applied_time(), now);
                if let Some(log) = candidate {
                    self.overtake(ReplicaId(sender), log, now);
                }
            }
        }
        self.note_leadership(now, out);
    }

    // ---- time --------------------------------------------------------------------------------------------------

    /// One tick. The log is kept only for members that are `present`.
    pub fn tick(&mut self, now: Now, present: impl Fn(&Member) -> bool, may: MayBegin, out: &mut Effects) {
        if self.asleep() || self.failed {
            return;
        }
        self.reading.tick();
        self.applying.tick();
        let may = self.beside_backup(may, now.mono);
        if self.retired {
            return self.keep_snapshot(may.snapshot, now);
        }
        if self.sleep.tick_round() {
            return;
        }
        let raft = &self.raw.raft;
        let campaigns = !self.leads() && raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        if !campaigns || self.may_campaign(now) {
            self.raw.tick();
            self.fix_election_timeout();
        }
        self.continue_succession(now);
        self.tick_forks(now.mono, out);
        self.note_leadership(now, out);
        self.count_lost_lease(now);
        self.review_grants(now, out);
        self.expire_reads(now, out);
        self.release_answers(now.mono, out);
        self.expire_incoming(now.mono);
        self.keep_checkpoint(may, now.mono, out);
        self.ask_for_state(now.mono, out);
        self.keep_snapshot(may.snapshot, now);
        if self.leads() {
            self.leader.pacing.tick();
            self.keep_lease(now);
            self.tick_scripts();
            self.end_silent_holds(now, out);
            self.update_floor(present);
            self.change_members(now);
            self.keep_memory(now);
            self.keep_waiters(now);
            self.propose_digest_check(now);
            self.maybe_invite_to_sleep(out);
        } else {
            self.keep_follower_lease(now, out);
        }
        self.discard(out);
    }

    fn may_campaign(&self, now: Now) -> bool {
        // A promise lasts its full time, even if ticks were late. A replica must not campaign before an installed
        // snapshot is durable: raft-rs would look for entries that the snapshot has replaced.
        !self.promised(now) && !self.installs() && !self.begins() && !self.lacks_state()
    }

    fn update_floor(&mut self, present: impl Fn(&Member) -> bool) {
        let applied = self.applied().0;
        let slowest = self
            .members
            .all()
            .filter(|v| present(v))
            .filter_map(|v| {
                let p = self.raw.raft.prs().get(v.id.0)?;
                // A member that waits for a snapshot needs no earlier entries.
                (v.id == self.id || self.members.is_voter(v.id) || p.matched > 0).then_some(if v.id == self.id {
                    applied
                } else {
                    p.matched
                })
            })
            .min()
            .unwrap_or(0);
        let bytes = self.raw.store().bytes();
        // A large write fills the log at once. A member that keeps up with it needs no snapshot.
        let lags = bytes > self.max_log_bytes && self.raw.store().bytes_behind(slowest) > self.max_log_bytes;
        let mut floor = if lags { applied } else { slowest.min(applied) };
        // A snapshot is useless without the entries after its point.
        if let Some(point) = self.snapshots.point()
            && bytes <= SNAPSHOT_LOG * self.max_log_bytes
        {
            floor = floor.min(point);
        }
        self.leader.floor = self.leader.floor.max(floor);
        self.cut_log(self.leader.floor);
    }

    /// Truncates rarely and with a margin while the log is small, and otherwise at once.
    fn cut_log(&mut self, floor: u64) {
        let floor = floor.min(self.applied().0);
        let store = self.raw.store();
        let over = store.bytes() > self.max_log_bytes.min(SMALL_LOG_BYTES);
        let (to, least) = if over { (floor, 1) } else { (floor.saturating_sub(LOG_MARGIN), LOG_CUT) };
        if to >= store.truncated() + least {
            let to = to.min(store.truncated() + MAX_LOG_CUT);
            self.raw.mut_store().compact(to);
        }
    }

    fn propose_digest_check(&mut self, now: Now) {
        let Machine::Data(machine) = &self.machine else { return };
        if let Some((index, digest)) = machine.digest_to_check()
            && index > self.digest_proposed
        {
            let entry = encode_check_digest(self.stamp(now), index, digest);
            if self.command(entry) {
                self.digest_proposed = index;
            }
        }
    }

    fn stamp(&self, now: Now) -> LogTime {
        self.clock.estimate(now).max(self.applied_time())
    }
}

fn only_op(ops: &[u8]) -> Option<Op<'_>> {
    OpsRef::trusted(ops).ok().filter(|ops| ops.len() == 1)?.iter().next()
}

/// Whether a message passes a voter's promise. Its sender already leads by a majority without promises, or the old
/// leader asked for the election.
fn passes_promise(m: &Message) -> bool {
    match m.msg_type {
        MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => true,
        MessageType::MsgRequestVote => m.context[..] == *FORCED,
        _ => false,
    }
}
