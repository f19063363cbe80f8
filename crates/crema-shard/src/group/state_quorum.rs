//! Up to which entry a majority has both the log and a state. A replica outside of this majority may shed its own state.
//! See `docs/design/storage.md`.
//!
//! ```text
//!   follower --MsgAppendResponse, marked if it lacks its state--> leader --MsgHeartbeat with the index--> replica behind
//! ```

use super::raft_node::RaftNode;
use crate::members::Member;
use crema_core::version::STATE_QUORUM_VERSION;
use raft::eraftpb::Message;
use std::collections::BTreeMap;

/// The context of an acknowledgement from a member without a state. raft-rs ignores it.
pub(super) const WITHOUT_STATE: &[u8] = b"s";

/// For one term of a leader.
#[derive(Default)]
pub(super) struct StateQuorum {
    /// The last entry that each member has acknowledged while it had a state.
    acknowledged: BTreeMap<u64, u64>,
}

impl StateQuorum {
    pub(super) fn take_acknowledgement(&mut self, m: &Message) {
        if m.context[..] != *WITHOUT_STATE {
            let last = self.acknowledged.entry(m.from).or_default();
            *last = m.index.max(*last);
        }
    }

    /// The last committed entry of such a majority without `behind`. 0 if there is none, or if `behind` needs no snapshot.
    pub(super) fn index_without(&self, raft: &RaftNode, behind: u64) -> u64 {
        if !raft.version().at_least(STATE_QUORUM_VERSION) || raft.matched(behind) >= raft.consensus.store().truncated()
        {
            return 0;
        }
        let committed = raft.committed().0;
        let last_of = |member: &Member| match member.id {
            id if id == raft.id() => committed,
            id if id.0 == behind => 0,
            id => self.acknowledged.get(&id.0).map_or(0, |last| committed.min(*last)),
        };
        let is_held = |index: &u64| raft.members().has_quorum(|member| last_of(member) >= *index);
        raft.members().voting().map(&last_of).filter(is_held).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::log_store::BOOTSTRAP_INDEX;
    use crate::group::testing::*;
    use crate::group::{Group, GroupInit};
    use crate::members::Members;
    use crema_core::LogIndex;
    use raft::eraftpb::Entry;

    #[test]
    fn only_acknowledgements_with_a_state_count() {
        let members = Members { voters: vec![member(1), member(2), member(3)], ..members() };
        let init = GroupInit { members, ..init(1, BOOTSTRAP_INDEX, false) };
        let mut group = Group::bootstrapped(init, false, at(0)).unwrap();
        let entries =
            Vec::from_iter((BOOTSTRAP_INDEX + 1..=9).map(|index| Entry { index, term: 1, ..Entry::default() }));
        group.raft.consensus.for_test().raft_log.append(&entries);
        group.raft.commit_to(LogIndex(8));
        let mut quorum = StateQuorum::default();
        let mut after = |version, from, index, context: &'static [u8]| {
            group.set_node(version, false);
            quorum.take_acknowledgement(&Message { from, index, context: context.into(), ..Message::default() });
            quorum.index_without(&group.raft, 3)
        };
        assert_eq!(after(16, 2, 6, WITHOUT_STATE), 0);
        assert_eq!(after(16, 3, 6, b""), 0, "the replica itself is no part of the majority");
        assert_eq!(after(16, 2, 5, b""), 5);
        assert_eq!(after(16, 2, 7, WITHOUT_STATE), 5);
        assert_eq!(after(16, 2, 9, b""), 8, "entry 9 is not committed");
        assert_eq!(after(15, 2, 9, b""), 0, "older programs do not mark their acknowledgements");
    }
}
