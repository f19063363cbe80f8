//! Decides what a leader may propose next.

use crate::group::Group;
use crate::leader::Leader;
use crate::txn::Participant;
use crema_core::mutant::{Mutant, planted};

/// What stands between a leader's queue and its log. If several reasons hold, this is the first one.
///
/// ```text
///   Open --> ScriptsQueued --> JobRunning --its entry is large--> Chunks --> Open
///     \--> LockPending --> Locked --Prepare--> Prepared --the outcome arrives--> Outcome --Finish--> Open
///      \            \         \--the right shard of a merge--> Sealed --abort--> Outcome
///       \            \--Split or Merge is proposed--> Reshaping --it is applied--> Open
///        \--> Transfer --> Open, or the end of the leadership
/// ```
///
/// `Backlog` and `MemoryLimited` are like `Open`, but each write must fit. In all three, writes wait for slow indexers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteGate {
    /// Another replica takes over as leader. Raft takes no entry at all.
    Transfer,
    /// A large entry is on its way into the log.
    Chunks,
    /// The outcome of a transaction enters the log first.
    Outcome,
    /// A cross-shard transaction reads the shard.
    Locked,
    /// The log has an unapplied split or merge, which a request would miss.
    Reshaping,
    /// It waits for the outcome of a merge that takes it.
    Sealed,
    /// It waits for the outcome of a cross-shard transaction.
    Prepared,
    /// A job runs, and its effects must be the next entry.
    JobRunning,
    /// One last batch may go. Then a transaction or a split gets the shard.
    LockPending,
    /// The queue has scripts, so its writes go through a job.
    ScriptsQueued,
    /// A member is slow or gets a snapshot.
    Backlog {
        /// Bytes of further entries that it may lack.
        room: usize,
    },
    /// Only the writes go that fit into the shard's memory.
    MemoryLimited,
    /// All of the queue enters the log.
    Open,
}

impl WriteGate {
    #[inline]
    pub(super) fn of(participant: &Participant, leader: &Leader, group: &Group) -> WriteGate {
        // A prepared shard lends no machine, and the question would wait for it.
        let is_prepared = || {
            !group.state().is_lent() && participant.open_job(group).is_some() && !planted(Mutant::EvictWhilePrepared)
        };
        match () {
            () if group.raft().is_transferring() => WriteGate::Transfer,
            () if leader.is_between_chunks() => WriteGate::Chunks,
            () if participant.has_outcome() => WriteGate::Outcome,
            () if participant.is_locked() => WriteGate::Locked,
            () if leader.is_reshaping(group) => WriteGate::Reshaping,
            () if is_prepared() => {
                if group.state().is_sealed() {
                    WriteGate::Sealed
                } else {
                    WriteGate::Prepared
                }
            }
            () if leader.has_running_job() => WriteGate::JobRunning,
            () if participant.is_lock_pending() => WriteGate::LockPending,
            () if leader.has_queued_scripts() => WriteGate::ScriptsQueued,
            () => match group.raft().log_room() {
                Some(room) => WriteGate::Backlog { room },
                None if leader.has_memory_limit() => WriteGate::MemoryLimited,
                None => WriteGate::Open,
            },
        }
    }

    /// Whether a cross-shard transaction has paused the shard.
    pub(crate) fn is_in_transaction(self) -> bool {
        matches!(self, WriteGate::Locked | WriteGate::Prepared | WriteGate::Outcome)
    }

    /// Whether the leader proposes nothing of its queue, not even entries without a client.
    pub fn pauses_all(self) -> bool {
        use WriteGate::*;
        !matches!(self, LockPending | ScriptsQueued | Backlog { .. } | MemoryLimited | Open)
    }
}
