//! The inputs of a [`crate::Host`].

use crate::message::Channel;
use crate::operator::{RecoverRequest, VoterRequest};
use bytes::Bytes;
use crema_core::command::scan::KeyScan;
use crema_core::feed::{Dialect, FeedId, FeedPosition};
use crema_core::job::{JobResult, Question};
use crema_core::{MonoTime, NodeId, Process, ReplicaId, ShardId, ShardLeaderInfo, Slot, SlotRange};
use serde::{Deserialize, Serialize};

/// One input of [`crate::Host::handle`]. Plain data, so that inputs can be recorded and replayed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Input {
    /// A client's request. It completes exactly once, unless its connection closes.
    Request(ClientRequest),
    /// An operator finalises a cluster version. The next tables show whether that was possible.
    Finalize(u32),
    /// The connection is closed. Its unsent requests are dropped. The next [`crate::Host::poll`] may still return
    /// earlier completions.
    ConnectionClosed(ConnId),
    /// All outgoing streams to the peer are connected.
    PeerUp {
        /// The peer.
        peer: NodeId,
        /// Its process.
        process: Process,
    },
    /// The peer is disconnected or was replaced. Frames in flight may be lost.
    PeerDown {
        /// The peer.
        peer: NodeId,
    },
    /// The parent of the peer's process reports that the process has ended. It may report late, several times, or never.
    ProcessEnded {
        /// The peer.
        peer: NodeId,
        /// The process. Its successor may run already.
        process: Process,
    },
    /// A frame from a peer. [`crate::Effects::bad_frames`] returns it if it does not decode.
    Frame {
        /// The sender.
        peer: NodeId,
        /// The sender's process.
        process: Process,
        /// The stream.
        channel: Channel,
        /// The frame.
        frame: Bytes,
    },
    /// A full queue dropped a frame.
    SendDropped {
        /// The receiver.
        peer: NodeId,
        /// The stream.
        channel: Channel,
    },
    /// Gossip names a leader.
    LeaderHint(ShardLeaderInfo),
    /// Gossip reports that the node is dead or has left. Ignored while its heartbeats arrive.
    NodeGone(NodeId),
    /// The part of its memory that this node can use for data now, of [`crate::limits::WHOLE_SHARE`]. Leaders learn it
    /// with the next heartbeat.
    MemoryShare(u8),
    /// Time has passed. Due at [`crate::Host::next_tick`]; several missed ticks count as one.
    Tick {
        /// Shards for which reads on other threads have used or wanted a lease since the last tick.
        leases_used: Vec<ShardId>,
        /// The keys that reads have used since then, see [`crema_core::store::KeyUses::take`].
        keys_used: Vec<(ShardId, Bytes)>,
    },
    /// The [`crate::PersistBatch`] with this number is durable.
    Persisted(u64),
    /// A [`crate::CheckpointWrite`] is written. For the last part, the whole file is durable.
    CheckpointWritten {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The file.
        file: u64,
        /// The part's position.
        seq: u32,
    },
    /// Recover groups that lost their majority, or report what that would do. One at a time. See
    /// [`crate::Effects::recoveries`].
    Recover(RecoverRequest),
    /// Allow or forbid nodes to hold replicas. See [`crate::Effects::voters`].
    ChangeVoters(VoterRequest),
    /// Transfer all leaderships away before a planned stop. [`crate::Note::Drained`] reports the end.
    Drain,
    /// The time of the drain runs out. Leaderships now also go to replicas that cannot search yet.
    HurryDrain,
    /// Transfer a shard's leadership if the other replica has caught up. Placement may move it back. Only the simulator
    /// uses it.
    TransferLeader {
        /// The shard.
        shard: ShardId,
        /// The new leader's node.
        to: NodeId,
    },
    /// A job of [`crate::Effects::jobs`] has ended. It has no result after a panic.
    JobDone(JobId, Option<JobResult>),
    /// This node's report for operators. The other nodes get it in [`crate::HostStatus::reports`].
    NodeReport(Bytes),
    /// From now on, one of so many requests has [`crate::Effects::spans`]. Use the same number on all nodes.
    TraceOneIn(u32),
    /// Concerns the request of a blocking command.
    Wait(ConnId, Token, WaitSignal),
    /// A running job waits for an entry of [`crate::Effects::job_answers`], or for its stop signal.
    JobAsks(JobId, Question),
    /// A long script still works through data. It holds for half a second.
    JobWorks(JobId),
    /// A runner of [`crate::Effects::tasks`] has returned, or panicked.
    TaskDone(TaskId),
    /// Concerns the backup with this number of the caller. One runs at a time. See [`crate::Effects::backups`].
    Backup(u64, BackupRequest),
    /// Asks the meta group for a change of the shards. Repeat it until the view shows it, or its intent.
    Reshape(crate::shape::Change),
    /// What the shell has measured in the last second.
    Measured(Measured),
    /// The free space of the data directory has changed.
    DiskSpace(crate::DiskSpace),
    /// The disk had no room for a [`crate::CheckpointWrite`], so its file is deleted. Its later parts are ignored.
    CheckpointDropped {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The file.
        file: u64,
    },
    /// A client has closed its connection before it had the replies to its writes. They still run.
    ClientLeft,
    /// A request of a job has worked for so long. It may still run.
    JobHasWorked(JobId, crema_core::SessionTag, std::time::Duration),
    /// Concerns the feed with this number of the caller. See [`crate::Effects::feeds`].
    Feed(u64, FeedRequest),
}

/// What the caller of a backup wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupRequest {
    /// A new backup.
    Begin,
    /// One further chunk.
    Next,
    /// Nothing more.
    Cancel,
    /// A new backup, which a feed can continue.
    BeginWithFeed,
}

/// What the reader of a feed wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedRequest {
    /// Comes first.
    Open(FeedStart, Dialect),
    /// The next increment, after the end of the last one.
    Increment,
    /// Its next bytes.
    Next,
    /// The reader has safely stored the increment of the cut with this number, and has then reached this offset.
    Stored(u64, u64),
    /// Nothing more. The reader may continue later, at any node.
    Close,
    /// The same for good, so that the replicas stop recording.
    End,
}

/// What the reader of a feed has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedStart {
    /// The backup of this feed, and nothing else.
    Backup(FeedId),
    /// Some whole increments.
    Position(FeedPosition),
}

/// What the caller of a blocking command reports or wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaitSignal {
    /// The client has the result. Without this signal, popped elements go back when the connection closes.
    Delivered,
    /// End the waiting as its timeout would. Ignored before [`crate::Effects::blocked`] has named the request.
    TimeOut,
    /// The same, but the result is an error and not nil.
    Interrupt,
}

/// Names a job that runs scripts, or a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobId {
    /// The shard.
    pub shard: ShardId,
    /// Its leader.
    pub replica: ReplicaId,
    /// Counts the jobs of this replica.
    pub number: u64,
}

/// Names a runner of [`crate::Effects::tasks`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskId {
    /// It works for a replica.
    OfReplica(JobId),
    /// Counts the long reads of the node. They can outlast their replica.
    LongRead(u64),
    /// The same for a search.
    Search(u64),
    /// It applies entries, and is short. It needs a thread that no long task delays.
    Loan(JobId),
    /// It brings indexes up to date. The number is that of its worker.
    Indexing(u8),
    /// It writes a chunk of an increment. The number counts these tasks.
    Feed(u64),
}

/// A client connection or an embedded caller. Ids are unique within an incarnation. Requests of one connection take
/// effect in order per shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ConnId(pub u64);

/// The caller's id of a request, unique within its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token(pub u64);

impl Token {
    /// The host sets this bit in the tokens of parts. Callers must not.
    pub const OF_HOST: u64 = 1 << 63;

    pub(crate) fn is_of_part(self) -> bool {
        self.0 & Token::OF_HOST != 0
    }
}

/// How old the state behind a read may be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadLevel {
    /// The read sees everything that was acknowledged before it.
    #[default]
    Linearizable,
    /// The read sees everything that was acknowledged longer ago than this. This node's replica answers. If its state
    /// is too old, it asks the leader and, after writes, waits for the next heartbeat (100 ms).
    Bounded(std::time::Duration),
    /// The present state of this node's replica, however old. Two such reads on different nodes may go back in time.
    /// Linearizable without a replica.
    Local,
}

/// A client's request. It names keys and no shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientRequest {
    /// The connection.
    pub conn: ConnId,
    /// The request's id.
    pub token: Token,
    /// Who executes it.
    pub target: Target,
    /// Whether any operation is a write.
    pub write: bool,
    /// Ignored for writes.
    pub level: ReadLevel,
    /// Encoded operations, as the target says.
    pub ops: Bytes,
    /// Bytes of each shard's reply to a read that the client's account already counts. The gateway reserves memory for
    /// larger replies, see [`crate::memory`].
    pub room: u32,
    /// Progress of the shard and long work postpone it. Within a tick after it, the result is `NotApplied` or `Unknown`.
    pub deadline: MonoTime,
    /// The epoch of the view by which its keys are in one shard, or by which it may follow other requests without
    /// waiting. [`ANY_EPOCH`] if it relies on no view.
    pub planned_in: crema_core::Epoch,
    /// The epoch of the view by which it may write. The host refuses the write if the cluster has become a standby since.
    pub permitted_in: crema_core::Epoch,
    /// Whether the commands of its run would have to keep their order in different shards, too.
    pub is_ordered: bool,
    /// `None` unless it is a write that must not run after an earlier one of its connection was dropped.
    pub follows: Option<Follows>,
}

/// The load of a node, as far as its host cannot see it. The counts are per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measured {
    /// The part of the time for which the core thread has worked, or has waited for a processor.
    pub busy_percent: u8,
    /// The shard that has filled an apply thread, while another thread had room.
    pub full_shard: Option<ShardId>,
    /// The commands that have waited for earlier ones of their connections at other shards.
    pub waited: u32,
    /// The commands of clients that ask the leaders.
    pub direct: u32,
    /// The commands that a command for another slot has followed closely in their pipeline.
    pub wide: u32,
}

/// The earlier writes of its connection on which a write depends. See `docs/design/requests.md#after-a-failure`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follows {
    /// The oldest request that had no result when the write left. The client knows the outcome of those before it.
    pub oldest_open: Token,
    /// Otherwise it depends only on the writes at its own shard.
    pub in_all_shards: bool,
    /// The chain of its connection. The write names it if a split makes it a cross-shard request.
    pub chain: u64,
}

/// See [`ClientRequest::planned_in`] and [`ClientRequest::permitted_in`].
pub const ANY_EPOCH: crema_core::Epoch = crema_core::Epoch(u64::MAX);

/// Who executes a [`ClientRequest`], and what its result is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The owner of this slot executes the operations of [`crema_core::encode_ops`] atomically. The replies of several
    /// are an array. A [`crema_core::Run`] of several commands gets [`crema_core::Reply::Run`], an array,
    /// [`crate::ClientResult::Mixed`], or one failure for all.
    ///
    /// Operations inside of [`crema_core::operation::cross_shard::CrossShard`] may use other shards, too.
    Slot(Slot),
    /// Each operation of [`crema_core::encode_each`] goes to the owner of its slot. The replies are an array.
    Keys,
    /// Each owner of these ascending slots executes the one operation. The replies are an array.
    Ranges(Box<[SlotRange]>),
    /// A scan of the keys in the owners of these ascending slots. It has no operations.
    Scan(Box<(KeyScan, Box<[SlotRange]>)>),
    /// Atomic operations, if there is a slot. If they succeed, these encoded [`crate::NodeRequest`]s follow. The
    /// replies of both are one array. Any other reply is an error that has refused all.
    Transaction(Option<Slot>, Box<[Bytes]>),
    /// In place of operations, it has an encoded [`crate::NodeRequest`].
    Nodes,
    /// As [`Target::Keys`], for reads of one key each. They see all shards at one moment. Needs cluster version 11.
    ValidatedRead,
    /// A search in an index, from [`crema_core::search::Rounds::request`]. Needs cluster version 17.
    IndexSearch,
}
