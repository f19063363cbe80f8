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
    /// A job runs, or waits until the log is applied.
    Script,
    /// Only memory, Raft, and a lock that is about to be granted can delay them.
    Open,
}

impl WriteGate {
    #[inline]
    pub(super) fn of(participant: &Participant, leader: &Leader, group: &Group) -> WriteGate {
        let is_prepared = participant.open_job(group).is_some() && !planted(Mutant::EvictWhilePrepared);
        match () {
            () if leader.is_between_chunks() => WriteGate::Chunks,
            () if participant.is_locked() => WriteGate::Locked,
            () if leader.is_reshaping(group) => WriteGate::Reshaping,
            () if is_prepared && group.state().is_sealed() => WriteGate::Sealed,
            () if is_prepared => WriteGate::Prepared,
            () if leader.waits_for_script(group) => WriteGate::Script,
            () => WriteGate::Open,
        }
    }

    /// Whether the leader proposes nothing of its queue, not even entries without a client.
    pub fn pauses_all(self) -> bool {
        !matches!(self, WriteGate::Open | WriteGate::Script)
    }
}
