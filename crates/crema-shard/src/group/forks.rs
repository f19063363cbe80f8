//! Finds members whose committed entries differ from ours. That happens when a restored disk has helped to elect a leader.
//! See `docs/design/damage.md`.
//!
//! ```text
//!   before a vote, or an answer that may move the leader's idea of our log: Tell(last committed entry)
//!   it contradicts our committed entries --Differs--> both ignore each other, and Ask the other members
//!   only the other side goes on, or it is the larger one --> this replica is outvoted, and its node stops
//! ```

use super::raft_node::RaftNode;
use crate::effect::{Effects, Note};
use crate::message::{Body, EntryId, HistoryStep, payload};
use crema_core::mutant::{Mutant, planted};
use crema_core::version::FORK_VERSION;
use crema_core::{MonoTime, ReplicaId, Term};
use raft::GetEntriesContext;
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeMap;
use std::time::Duration;

const ASK_AGAIN: Duration = Duration::from_millis(200);
/// A difference must be confirmed within this time, because the member may be replaced.
const BELIEVED: Duration = Duration::from_secs(2);
/// So long a side may need for its election, while another one goes on.
const PATIENCE: Duration = Duration::from_secs(3);
/// Only the first bytes are hashed. They contain the entry's time and its first request.
const HASHED_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct Forks {
    others: BTreeMap<ReplicaId, Other>,
    next_ask: MonoTime,
    /// Since when another side goes on, and this one does not.
    left_behind: Option<MonoTime>,
    is_outvoted: bool,
}

/// A member that differs.
#[derive(Default)]
struct Other {
    confirmed: MonoTime,
    /// Its term, if it has said that its side goes on.
    goes_on_in: Option<Term>,
}

/// Whether two entries with the same index are known to differ.
fn differ(one: EntryId, other: EntryId) -> bool {
    one.term != other.term || one.hash.zip(other.hash).is_some_and(|(one, other)| one != other)
}

impl Forks {
    pub(super) fn differs_from(&self, member: ReplicaId) -> bool {
        self.others.contains_key(&member)
    }

    /// `None` if this replica does not know the entry's term.
    fn entry_id(raft: &RaftNode, index: u64) -> Option<EntryId> {
        let log = raft.consensus.log();
        let term =
            log.term(index).ok().filter(|term| *term != 0).or_else(|| raft.consensus.store().earlier_term(index))?;
        let is_kept = (log.first_index()..=log.last_index()).contains(&index);
        let entry = is_kept.then(|| log.slice(index, index + 1, None, GetEntriesContext::empty(false)).ok()?.pop());
        let hash = entry.flatten().map(|entry| {
            let bytes = payload(&entry);
            xxhash_rust::xxh3::xxh3_64_with_seed(&bytes[..bytes.len().min(HASHED_BYTES)], bytes.len() as u64)
        });
        Some(EntryId { index, term, hash })
    }

    fn send_history(raft: &RaftNode, to: ReplicaId, step: impl FnOnce(EntryId) -> HistoryStep, out: &mut Effects) {
        if raft.version().at_least(FORK_VERSION)
            && !planted(Mutant::ForkUnnoticed)
            && let Some(own) = Self::entry_id(raft, raft.committed().0)
        {
            let body = Body::History { from: raft.id(), to, term: raft.term(), step: step(own) };
            raft.send(to, 0, body, out);
        }
    }

    /// Call this before a message is stepped. An append that continues the log needs nothing.
    pub(super) fn tell_before_answer(raft: &RaftNode, m: &Message, out: &mut Effects) {
        let log = raft.consensus.log();
        let is_due = match m.msg_type {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => true,
            // A leader that knows little of our log may send a snapshot next.
            MessageType::MsgHeartbeat => m.term < raft.consensus.term() || m.commit < log.committed,
            MessageType::MsgAppend => {
                m.term < raft.consensus.term() || m.index < log.committed || !log.match_term(m.index, m.log_term)
            }
            _ => false,
        };
        if is_due {
            Self::send_history(raft, ReplicaId(m.from), HistoryStep::Tell, out);
        }
    }

    /// Call this before a message is sent.
    pub(super) fn tell_before_request(raft: &RaftNode, m: &Message, out: &mut Effects) {
        if matches!(m.msg_type, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote) {
            Self::send_history(raft, ReplicaId(m.to), HistoryStep::Tell, out);
        }
    }

    pub(super) fn take_history(
        &mut self,
        raft: &mut RaftNode,
        from: ReplicaId,
        term: Term,
        step: HistoryStep,
        now: MonoTime,
        out: &mut Effects,
    ) {
        let theirs = match step {
            HistoryStep::Tell(theirs) | HistoryStep::Ask(theirs) => theirs,
            HistoryStep::Differs { goes_on } => {
                self.note_fork(raft, from, now, out).goes_on_in = goes_on.then_some(term);
                self.left_behind = self.left_behind.or(goes_on.then_some(now));
                return self.judge_fork(raft, out);
            }
        };
        if self.differs_from(from) || Self::contradicts(raft, theirs) {
            self.note_fork(raft, from, now, out);
            Self::send_history(raft, from, |_| HistoryStep::Differs { goes_on: self.side_goes_on(raft) }, out);
            return self.judge_fork(raft, out);
        }
        if matches!(step, HistoryStep::Ask(_)) {
            Self::send_history(raft, from, HistoryStep::Tell, out);
        }
        let lacks_it = || {
            theirs.index > raft.last_index().0
                || Self::entry_id(raft, theirs.index).is_some_and(|own| differ(own, theirs))
        };
        if raft.leads() && term <= raft.term() && lacks_it() {
            // Nothing of ours contradicts it yet. So the member may still be elected, and then nothing is lost.
            raft.consensus.become_follower();
            raft.wake();
        }
    }

    /// Call this on a disk that went back in time. The only voter of a group may have committed entries alone since.
    pub(super) fn give_up_if_only_voter(&mut self, raft: &RaftNode, out: &mut Effects) {
        if raft.members().has_quorum(|voter| voter.id == raft.id()) && !raft.members().learners.is_empty() {
            for learner in &raft.members().learners {
                Self::send_history(raft, learner.id, |_| HistoryStep::Differs { goes_on: false }, out);
            }
            self.give_up(raft, out);
        }
    }

    fn give_up(&mut self, raft: &RaftNode, out: &mut Effects) {
        if !std::mem::replace(&mut self.is_outvoted, true) {
            out.notes.push(Note::Outvoted { shard: raft.shard() });
        }
    }

    /// Whether our committed entries exclude that this one is committed, too.
    fn contradicts(raft: &RaftNode, theirs: EntryId) -> bool {
        let Some(last) = Self::entry_id(raft, raft.committed().0) else { return false };
        match theirs.index <= last.index {
            true => Self::entry_id(raft, theirs.index).map_or(theirs.term > last.term, |own| differ(own, theirs)),
            false => theirs.term < last.term,
        }
    }

    fn note_fork(&mut self, raft: &mut RaftNode, member: ReplicaId, now: MonoTime, out: &mut Effects) -> &mut Other {
        raft.wake();
        if !self.differs_from(member) {
            out.notes.extend(raft.node_of(member.0).map(|node| Note::Fork { shard: raft.shard(), node }));
        }
        let other = self.others.entry(member).or_default();
        other.confirmed = now;
        other
    }

    fn side_has_quorum(&self, raft: &RaftNode) -> bool {
        !self.is_outvoted && raft.members().has_quorum(|voter| !self.differs_from(voter.id))
    }

    fn side_goes_on(&self, raft: &RaftNode) -> bool {
        let leader = raft.consensus.leader();
        self.side_has_quorum(raft) && leader != raft::INVALID_ID && !self.differs_from(ReplicaId(leader))
    }

    /// After planned stops, each side can have a quorum of its own voters. Then the placed replicas count, and last the term.
    fn judge_fork(&mut self, raft: &RaftNode, out: &mut Effects) {
        let placed = || raft.placed().iter().map(|member| member.id);
        let rivals = || placed().filter_map(|id| Some((self.others.get(&id)?.goes_on_in?, id)));
        let own_side = (placed().filter(|id| !self.differs_from(*id)).count(), Some((raft.term(), raft.id())));
        if !self.side_has_quorum(raft) || own_side < (rivals().count(), rivals().max()) {
            self.give_up(raft, out);
        }
    }

    pub(super) fn tick(&mut self, raft: &RaftNode, now: MonoTime, out: &mut Effects) {
        // The members that have not answered may never do so.
        match self.left_behind {
            Some(_) if self.side_goes_on(raft) => self.left_behind = None,
            Some(since) if now.since(since) >= PATIENCE => self.give_up(raft, out),
            _ => {}
        }
        self.others.retain(|_, other| now.since(other.confirmed) < BELIEVED);
        if !self.others.is_empty() && now >= self.next_ask {
            self.next_ask = now.after(ASK_AGAIN);
            for member in raft.members().all().filter(|member| member.id != raft.id()) {
                Self::send_history(raft, member.id, HistoryStep::Ask, out);
            }
        }
    }
}
