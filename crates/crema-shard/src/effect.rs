//! The effects that a [`crate::Host`] returns.

mod requests;

pub use requests::{Destination, Requester, ShardRequest, ShardResult, Work};

use crate::input::{ClientRequest, ConnId, JobId, TaskId, Token};
use crate::members::Member;
use crate::memory::{Account, Reservation, SharedBytes, Unread};
use crate::message::{Answer, Channel, Chunk, ChunkAck, Envelope, Kind, Ticket};
use crate::operator::{RecoverResult, VoterResult};
use crate::view::RoutingView;
use bytes::Bytes;
use crema_core::WallTime;
use crema_core::collection::Garbage;
use crema_core::feed::{CutId, FeedId, Requirements};
use crema_core::job::{self, Job};
use crema_core::task::Runner;
use crema_core::{
    ClusterUuid, CodecError, Epoch, Incarnation, LogIndex, MonoTime, NodeId, OpError, ReplicaId, Reply, ShardId, Term,
};
use raft::eraftpb::{Entry, HardState};
use std::sync::Arc;

/// Names a message that a leader delivers for its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoggedMessage {
    /// The shard.
    pub shard: ShardId,
    /// Of the leader.
    pub term: Term,
    /// The entry.
    pub index: LogIndex,
    /// Among the messages of the entry.
    pub position: u32,
    /// It only reports that an earlier leader may not have delivered messages of its channel.
    pub is_lost: bool,
}

/// How a request ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientResult {
    /// Executed.
    Reply(Reply),
    /// Not executed: it is safe to retry.
    NotApplied(Refusal),
    /// It may be executed, now or later. A later read at this node waits until that is certain.
    Unknown,
    /// Some parts have failed. Each operation, or each shard of [`crate::Target::Ranges`], has its own result.
    Mixed(Box<[ClientResult]>),
}

impl ClientResult {
    /// Whether the cluster was not available, or the outcome is unknown. After other errors, a pipeline continues.
    #[inline]
    pub(crate) fn is_failure(&self) -> bool {
        let ClientResult::Reply(reply) = self else { return true };
        reply.is_drop() || matches!(reply, Reply::Error(OpError::TooManyWaiters))
    }

    /// Whether the later writes of its connection must not run. A moved request is routed again, and one that is refused
    /// behind another failure adds nothing to that.
    #[inline]
    pub(crate) fn breaks_chain(&self) -> bool {
        match self {
            ClientResult::Mixed(results) => results.iter().any(ClientResult::breaks_chain),
            ClientResult::NotApplied(Refusal::WrongShard | Refusal::AfterFailure) => false,
            result => result.is_failure(),
        }
    }
}

/// Why a request was not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// No leader was found before the deadline.
    NoLeader(ShardId),
    /// The leader was busy until the deadline.
    Busy(ShardId),
    /// The shard is running a long script, or has waited for seconds for the outcome of a commit.
    LongScript(ShardId),
    /// This node does not know the placement yet.
    NotReady,
    /// The shard has no majority at present.
    NoMajority(ShardId),
    /// The shard is lost: an operator has to recover it.
    Lost(ShardId),
    /// The slot was moving until the deadline.
    WrongShard,
    /// The keys of atomic operations are no longer in one shard.
    CrossSlot,
    /// The operations for one shard exceed the limits of a request.
    TooLarge,
    /// The node is shutting down.
    ShuttingDown,
    /// It may depend on an earlier write of its connection, which has failed. See [`crate::client::request::Sequencer`].
    AfterFailure,
    /// The cluster has become a standby since the request was permitted.
    Standby,
}

/// A finished request.
#[derive(Debug)]
pub struct Completion {
    /// The connection.
    pub conn: ConnId,
    /// The request's id.
    pub token: Token,
    /// The result.
    pub result: ClientResult,
    /// Memory reserved for the result. Keep it until the result is counted elsewhere.
    pub reservation: Option<Reservation>,
}

impl Completion {
    /// Without reserved memory.
    pub fn of(request: &ClientRequest, result: ClientResult) -> Completion {
        Completion { conn: request.conn, token: request.token, result, reservation: None }
    }
}

/// Of a [`Delivery`] in the queue of its client.
const DELIVERY_BYTES: usize = 80;

/// A message for a client that answers none of its commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The client.
    pub conn: ConnId,
    /// The message.
    pub content: Content,
}

/// What a client gets without a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// A message of a channel.
    Message(Arc<Message>),
    /// The key may have changed. The client removes it from its cache.
    Invalidate(Bytes),
    /// The same for all keys.
    InvalidateAll,
    /// The connection that got the client's invalidations has closed.
    RedirectClosed,
    /// The client has missed a message. Close its connection, because no other event says that.
    Missed,
    /// Another node now leads the slot of this shard channel. End the subscription of the cluster client.
    SlotLeft(Bytes),
    /// For the agent: an encoded [`crate::NodeRequest::Call`].
    Call(Box<crate::message::Ticket>, Bytes),
    /// For the agent: this node may have had invalidations for clients, and does not answer any more.
    NodeLost(NodeId),
}

/// A message of a channel. All its subscribers on a node share it.
#[derive(Debug, PartialEq, Eq)]
pub struct Message {
    /// What they have subscribed to.
    pub kind: Kind,
    /// The pattern, for [`Kind::Pattern`].
    pub pattern: Bytes,
    /// The channel.
    pub channel: Bytes,
    /// The message.
    pub payload: Bytes,
    /// Shared with those of the other patterns.
    pub(crate) memory: Arc<SharedBytes>,
}

impl Content {
    /// Whether it concerns the client's cache.
    pub fn is_for_cache(&self) -> bool {
        matches!(self, Content::Invalidate(_) | Content::InvalidateAll | Content::RedirectClosed)
    }
}

impl Delivery {
    /// Approximate bytes, in memory and on the wire.
    pub fn size(&self) -> usize {
        DELIVERY_BYTES
            + match &self.content {
                Content::Message(message) => message.pattern.len() + message.channel.len() + message.payload.len(),
                Content::Invalidate(bytes) | Content::SlotLeft(bytes) | Content::Call(_, bytes) => bytes.len(),
                Content::InvalidateAll | Content::RedirectClosed | Content::Missed | Content::NodeLost(_) => 0,
            }
    }

    /// Counts it for its client. The bytes of a [`Message`] count once for the node.
    pub fn count(&self, account: &Arc<Account>) -> Unread {
        let size = self.size() as u64;
        let Content::Message(message) = &self.content else { return account.add_unread(size, size) };
        message.memory.count_once(account.ledger(), size + size_of::<Message>() as u64);
        account.add_unread(size, DELIVERY_BYTES as u64)
    }
}

/// A frame for a peer. Frames of one (peer, channel) must arrive in order or not at all.
#[derive(Clone, Debug)]
pub struct Send {
    /// The receiver.
    pub to: NodeId,
    /// The stream.
    pub channel: Channel,
    /// At most [`crate::message::MAX_FRAME_BYTES`].
    pub frame: Bytes,
}

/// A frame that does not decode. Close its connection.
#[derive(Clone, Debug)]
pub struct BadFrame {
    /// The sender.
    pub peer: NodeId,
    /// The sender's incarnation.
    pub incarnation: Incarnation,
    /// The stream.
    pub channel: Channel,
    /// The frame.
    pub frame: Bytes,
    /// The error.
    pub error: CodecError,
}

/// Writes that become durable together. Report batches in order with [`crate::Input::Persisted`].
#[derive(Clone, Debug, Default)]
pub struct PersistBatch {
    /// Counts from 1 without gaps.
    pub number: u64,
    /// Empty where logs are in memory.
    pub writes: Vec<LogWrite>,
}

/// One replica's part of a batch.
#[derive(Clone, Debug, Default)]
pub struct LogWrite {
    /// The replica. Its id names its log.
    pub replica: ReplicaId,
    /// Voids all earlier writes of this replica. Entries after the checkpoint may stay, because none was committed
    /// ([`crate::group::durable::Recovered`]).
    pub clear: bool,
    /// The new start of the log: an encoded [`crate::group::durable::GroupRecord`].
    pub record: Option<Bytes>,
    /// Entries to append. They replace all from the first index on.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index.
    pub hard: Option<HardState>,
    /// Entries up to this index are no longer needed.
    pub compact_to: Option<u64>,
    /// Delete everything of this replica. Nothing else is set then.
    pub remove: bool,
    /// The replica is retired, also after a restart. Nothing else is set then.
    pub retire: bool,
    /// The record names the checkpoint of this index. Earlier ones may be deleted once the batch is durable.
    pub state: Option<u64>,
}

/// A change of a replica's checkpoint files. The shell performs them in order.
#[derive(Clone, Debug)]
pub enum CheckpointChange {
    /// Appends to a file.
    Write(CheckpointWrite),
    /// Deletes the files that no record will name: an unfinished one, and the complete ones of later indices.
    Discard {
        /// The replica.
        replica: ReplicaId,
        /// The index at which its last record starts the log. An earlier record may still be the durable one.
        after: u64,
    },
}

/// A part of a checkpoint. Parts of one (replica, file) come in order. Report each with [`crate::Input::CheckpointWritten`],
/// the last one only when the whole file is durable. A replica has one unfinished file at most.
#[derive(Clone, Debug)]
pub struct CheckpointWrite {
    /// The group.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
    /// Distinguishes the replica's files.
    pub file: u64,
    /// The checkpoint's index.
    pub index: u64,
    /// Counts from 0 without gaps.
    pub seq: u32,
    /// The part.
    pub chunk: Bytes,
    /// Whether it is the last.
    pub last: bool,
}

/// The progress of a backup. The last event is `Done` or `Failed`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupEvent {
    /// Its moment has passed.
    Began {
        /// About so many keys will come.
        keys: u64,
        /// After [`crate::BackupRequest::BeginWithFeed`].
        feed: Option<FeedId>,
    },
    /// For [`crema_core::log::export::Export`].
    Chunk {
        /// Whose snapshot it continues.
        shard: ShardId,
        /// The chunk.
        data: Bytes,
        /// Overwritten values pile up on this node, so the caller should ask for the next one at once.
        is_urgent: bool,
    },
    /// It begins again with a later moment, for this reason. All chunks so far are void, and `Began` comes again.
    Again(String),
    /// All chunks have come.
    Done,
    /// The reason, and what to do.
    Failed(String),
}

/// The progress of a feed. Each [`crate::FeedRequest::Increment`] ends with one of the last four.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FeedEvent {
    /// The cut has passed.
    Began {
        /// Its feed is a new one after [`crate::FeedStart::Position`].
        cut: CutId,
        /// When this node has learned of it.
        at: WallTime,
        /// A bit for each database that the increment flushes.
        flushed: u16,
        /// Whether a key has changed.
        has_keys: bool,
    },
    /// The next bytes of the increment, from MULTI to EXEC. One comes for each [`crate::FeedRequest::Next`].
    Commands(Bytes, Requirements),
    /// All bytes have come.
    Done,
    /// Nothing has changed, so there is no increment.
    Unchanged,
    /// The attempt has failed, for this reason. Its bytes are void, and end between two commands unless the flag is set.
    Again(String, bool),
    /// The replicas no longer know what has changed. The reader needs a new backup.
    Forgotten,
}

/// A shard that this node leads, for gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LedShard {
    /// The shard.
    pub shard: ShardId,
    /// The leader's term.
    pub term: Term,
    /// The shard's placement epoch.
    pub epoch: Epoch,
}

/// A part of the way of a sampled request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The same for all spans of the request, on all nodes.
    pub trace: u128,
    /// Which part it is.
    pub stage: Stage,
    /// The request's shard.
    pub shard: ShardId,
    /// Whether the request goes through the log.
    pub write: bool,
    /// Whether the request got no reply. The gateway's next attempt is another trace.
    pub refused: bool,
    /// When the part began.
    pub start: MonoTime,
    /// When it ended.
    pub end: MonoTime,
}

/// Each stage lies within the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The gateway waits for the leader's answer.
    Gateway,
    /// The leader has the request.
    Leader,
    /// The leader waits until a majority has the entry.
    Majority,
}

/// An event for the log or the metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Note {
    /// The node created, joined or recovered a cluster.
    Joined {
        /// The cluster's identity.
        uuid: ClusterUuid,
        /// The table's generation.
        generation: u32,
        /// Whether this node bootstrapped it.
        bootstrapped: bool,
        /// Whether all data is lost.
        all_data_lost: bool,
    },
    /// A newer incarnation uses this node's id: stop.
    Fenced {
        /// That incarnation.
        by: Incarnation,
    },
    /// A running process uses this node's id: registration is refused.
    IdInUse {
        /// Its incarnation.
        by: Incarnation,
    },
    /// Shards or members are configured differently from the cluster's.
    Misfit(String),
    /// A replica stopped because its state cannot be trusted.
    ReplicaFailed {
        /// The shard.
        shard: ShardId,
        /// The reason.
        reason: String,
    },
    /// A replica lacks entries that it has acknowledged. So this node's disk went back in time, and all its replicas
    /// are replaced.
    ShortLog {
        /// The group.
        shard: ShardId,
        /// The number of missing entries, at least.
        missing: u64,
    },
    /// Another node has other committed entries than ours, or a table from such entries. One side has lost them.
    Fork {
        /// The group.
        shard: ShardId,
        /// The other node.
        node: NodeId,
    },
    /// A majority of the group lacks committed entries that this node or its table has: stop, and keep the data.
    Outvoted {
        /// The group.
        shard: ShardId,
    },
    /// A shard's replicas differ.
    DigestMismatch {
        /// The shard.
        shard: ShardId,
        /// The log index.
        index: u64,
    },
    /// An operator approves this node, which has never registered: connect to it.
    Admit {
        /// The node.
        node: NodeId,
    },
    /// After [`crate::Input::Drain`]: waiting longer helps no group. [`crate::Host::shards_at_risk`] has the result.
    Drained,
    /// No write to the log has finished for [`crate::host::DISK_TIMEOUT`]: stop.
    DiskStuck,
}

/// Work that stays in the host.
#[derive(Default, Debug)]
pub struct HostWork {
    /// Raft messages by receiver, in order.
    pub envelopes: Vec<(Member, Envelope)>,
    /// Chunks by receiver.
    pub chunks: Vec<(Member, Chunk)>,
    /// Acknowledgements by receiver.
    pub chunk_acks: Vec<(Member, ChunkAck)>,
    /// Answers for gateways, in order.
    pub answers: Vec<(ShardId, Ticket, Answer)>,
    /// The results of the gateway's requests, until their requesters have taken them.
    pub results: Vec<ShardResult>,
    /// Long reads that leaders have confirmed. Each may run when its [`Answer::Working`] is among the answers.
    pub long_reads: Vec<(Ticket, crema_core::LongRead)>,
    /// Applied entries of this node's leaders: when each was proposed, and its requests.
    pub committed: Vec<(ShardId, MonoTime, Vec<Ticket>)>,
    /// The messages of such entries, in their order.
    pub(crate) messages: Vec<(LoggedMessage, Bytes)>,
    /// For the next batch.
    pub writes: Vec<LogWrite>,
    /// Groups whose members at an index become durable with that batch.
    pub members_written: Vec<(ShardId, u64)>,
    /// Groups whose leader, term, own role or members changed.
    pub roles: Vec<ShardId>,
    /// Shards that are led here, and have requests for a cross-shard transaction.
    pub coordinators: Vec<ShardId>,
    /// Whether the table changed.
    pub meta_changed: bool,
    /// A replica has found its log too short.
    pub(crate) has_short_log: bool,
    /// A replica has applied a split or a merge, or can soon.
    pub(crate) has_split: bool,
    /// The writes of these shards wait for their indexers.
    pub(crate) paced: Vec<ShardId>,
}

/// Everything that a [`crate::Host`] wants done. Order matters only within a list. Effects that depend on a batch wait
/// in the host until the batch is persisted.
#[derive(Default, Debug)]
pub struct Effects {
    /// Batches to make durable.
    pub persist: Vec<PersistBatch>,
    /// Checkpoints to write or to delete.
    pub checkpoints: Vec<CheckpointChange>,
    /// Jobs to run on other threads. Report each with [`crate::Input::JobDone`].
    pub jobs: Vec<(JobId, Job)>,
    /// Other work for such threads. Report each with [`crate::Input::TaskDone`].
    pub tasks: Vec<(TaskId, Runner)>,
    /// Requests that were slow themselves. They may still run.
    pub worked: Vec<(ConnId, Work)>,
    /// The requests of these connections wait for others, or for long work. Their deadlines have moved, at most to these times.
    pub postponed: Vec<(ConnId, MonoTime)>,
    /// Answers to [`crate::Input::JobAsks`].
    pub job_answers: Vec<(JobId, job::Answer)>,
    /// Frames to send.
    pub sends: Vec<Send>,
    /// Frames that did not decode.
    pub bad_frames: Vec<BadFrame>,
    /// Finished requests.
    pub completions: Vec<Completion>,
    /// Requests of blocking commands that have begun to wait. Their deadlines no longer apply.
    pub blocked: Vec<(ConnId, Token)>,
    /// Messages for subscribers. A client gets them after its completions.
    pub deliveries: Vec<Delivery>,
    /// The routing view, if it changed.
    pub view: Option<Arc<RoutingView>>,
    /// Newly led shards.
    pub led: Vec<LedShard>,
    /// For the log.
    pub notes: Vec<Note>,
    /// For traces.
    pub spans: Vec<Span>,
    /// Unused data. Freeing it is slow: do it on another thread.
    pub garbage: Vec<Garbage>,
    /// Finished recoveries, by request id.
    pub recoveries: Vec<(u64, RecoverResult)>,
    /// Finished voter changes, by request id.
    pub voters: Vec<(u64, VoterResult)>,
    /// By the number of [`crate::Input::Backup`].
    pub backups: Vec<(u64, BackupEvent)>,
    /// By the number of [`crate::Input::Feed`].
    pub feeds: Vec<(u64, FeedEvent)>,
    /// The host has left work for the next poll, so that other inputs can come first.
    pub has_more: bool,
    /// Always empty for the shell.
    pub host: HostWork,
}

impl Effects {
    /// Empties the lists but keeps their memory.
    pub fn clear(&mut self) {
        self.persist.clear();
        self.checkpoints.clear();
        self.jobs.clear();
        self.tasks.clear();
        self.worked.clear();
        self.postponed.clear();
        self.job_answers.clear();
        self.sends.clear();
        self.bad_frames.clear();
        self.completions.clear();
        self.blocked.clear();
        self.deliveries.clear();
        self.view = None;
        self.led.clear();
        self.notes.clear();
        self.spans.clear();
        self.garbage.clear();
        self.recoveries.clear();
        self.voters.clear();
        self.backups.clear();
        self.feeds.clear();
        self.has_more = false;
    }
    /// Whether nothing is left to do.
    pub fn is_empty(&self) -> bool {
        self.persist.is_empty()
            && self.checkpoints.is_empty()
            && self.jobs.is_empty()
            && self.tasks.is_empty()
            && self.worked.is_empty()
            && self.postponed.is_empty()
            && self.job_answers.is_empty()
            && self.sends.is_empty()
            && self.bad_frames.is_empty()
            && self.completions.is_empty()
            && self.blocked.is_empty()
            && self.deliveries.is_empty()
            && self.view.is_none()
            && self.led.is_empty()
            && self.notes.is_empty()
            && self.spans.is_empty()
            && self.garbage.is_empty()
            && self.recoveries.is_empty()
            && self.voters.is_empty()
            && self.backups.is_empty()
            && self.feeds.is_empty()
            && !self.has_more
    }
}
