//! Why the writes of a shard wait.

use crate::group::Group;
use crate::leader::Leader;
use crate::txn::Participant;
use crema_core::mutant::{Mutant, planted};

/// What keeps a leader's queued writes from its log. If several reasons hold, this is the first one.
///
/// ```text
///   Open --a script is queued--> Script --its entry is large--> Chunks --> Open
///     \--a lock is granted--> Locked --Prepare--> Prepared --Finish--> Open
///      \                         \--the right shard of a merge--> Sealed --abort--> Open
///       \--Split or Merge is proposed--> Reshaping --it is applied--> Open
///        \--> Transfer, Memory, Backlog, LockPending --> Open, Locked, or the end of the leadership
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteGate {
    /// A large entry is on its way into the log.
    Chunks,
    /// A cross-shard transaction reads the shard.
    Locked,
    /// The log has an unapplied split or merge, which a request would miss.
    Reshaping,
    /// It waits for the outcome of a merge that takes it.
    Sealed,
    /// It waits for the outcome of a cross-shard transaction.
    Prepared,
    /// Another replica takes over as leader.
    Transfer,
    /// A job runs, or waits until the log is applied.
    Script,
    /// Keys must be evicted first, or the shard needs a larger limit.
    Memory,
    /// A member is slow or gets a snapshot, and the log has no room for further entries that it lacks.
    Backlog,
    /// One last batch has gone, and a transaction or a split gets the shard when the log is applied.
    LockPending,
    /// They enter the log with the next round.
    Open,
}

impl WriteGate {
    pub(super) fn of(participant: &Participant, leader: &Leader, group: &Group) -> WriteGate {
        WriteGate::pause(participant, leader, group).unwrap_or_else(|| match () {
            () if leader.waits_for_script(group) => WriteGate::Script,
            () if leader.waits_for_memory(group) => WriteGate::Memory,
            () if group.raft().log_room() == Some(0) => WriteGate::Backlog,
            () if participant.is_lock_pending() => WriteGate::LockPending,
            () => WriteGate::Open,
        })
    }

    /// The gate, if it [pauses all](WriteGate::pauses_all).
    #[inline]
    pub(super) fn pause(participant: &Participant, leader: &Leader, group: &Group) -> Option<WriteGate> {
        let is_prepared = participant.open_job(group).is_some() && !planted(Mutant::EvictWhilePrepared);
        Some(match () {
            () if leader.is_between_chunks() => WriteGate::Chunks,
            () if participant.is_locked() => WriteGate::Locked,
            () if leader.is_reshaping(group) => WriteGate::Reshaping,
            () if is_prepared && group.state().is_sealed() => WriteGate::Sealed,
            () if is_prepared => WriteGate::Prepared,
            () if group.raft().is_transferring() => WriteGate::Transfer,
            () => return None,
        })
    }

    /// Whether the leader proposes nothing of its queue, not even entries without a client.
    pub fn pauses_all(self) -> bool {
        !matches!(
            self,
            WriteGate::Script | WriteGate::Memory | WriteGate::Backlog | WriteGate::LockPending | WriteGate::Open
        )
    }

    /// Otherwise it waits for an input, such as a message or the end of a job.
    pub(super) fn may_open_in_round(participant: &Participant, leader: &Leader, group: &Group) -> bool {
        WriteGate::pause(participant, leader, group).is_none() && !leader.waits_for_script(group)
    }
}
