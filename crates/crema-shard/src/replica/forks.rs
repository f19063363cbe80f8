//! Finds members whose committed entries differ from ours. That happens when a restored disk has helped to elect a leader.
//! See `docs/design/damage.md`.
//!
//! ```text
//!   before a vote, or an answer that may move the leader's idea of our log: Tell(last committed entry)
//!   it contradicts our committed entries --Differs--> both ignore each other, and Ask the other members
//!   only the other side goes on, or it is the larger one --> this replica is outvoted, and its node stops
//! ```

use super::Replica;
use crate::effect::{Effects, Note};
use crate::message::{Body, EntryId, Envelope, HistoryStep, payload};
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

impl Forks {
    pub(super) fn differs_from(&self, member: ReplicaId) -> bool {
        self.others.contains_key(&member)
    }
}

/// Whether two entries with the same index are known to differ.
fn differ(one: EntryId, other: EntryId) -> bool {
    one.term != other.term || one.hash.zip(other.hash).is_some_and(|(one, other)| one != other)
}

impl Replica {
    /// `None` if this replica does not know the entry's term.
    fn entry_id(&self, index: u64) -> Option<EntryId> {
        let log = &self.raw.raft.raft_log;
        let term = log.term(index).ok().filter(|term| *term != 0).or_else(|| self.raw.store().earlier_term(index))?;
        let is_kept = (log.first_index()..=log.last_index()).contains(&index);
        let entry = is_kept.then(|| log.slice(index, index + 1, None, GetEntriesContext::empty(false)).ok()?.pop());
        let hash = entry.flatten().map(|entry| {
            let bytes = payload(&entry);
            xxhash_rust::xxh3::xxh3_64_with_seed(&bytes[..bytes.len().min(HASHED_BYTES)], bytes.len() as u64)
        });
        Some(EntryId { index, term, hash })
    }

    fn send_history(&self, to: ReplicaId, step: impl FnOnce(EntryId) -> HistoryStep, out: &mut Effects) {
        if self.versions.finalised.at_least(FORK_VERSION)
            && !planted(Mutant::ForkUnnoticed)
            && let Some((member, own)) = self.member(to.0).zip(self.entry_id(self.committed().0))
        {
            let body = Body::History { from: self.id, to, term: self.term(), step: step(own) };
            out.host.envelopes.push((member, Envelope { shard: self.shard, log_time: 0, floor: 0, body }));
        }
    }

    /// Call this before a message is stepped. An append that continues the log needs nothing.
    pub(super) fn tell_before_answer(&self, m: &Message, out: &mut Effects) {
        let log = &self.raw.raft.raft_log;
        let is_due = match m.msg_type {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => true,
            // A leader that knows little of our log may send a snapshot next.
            MessageType::MsgHeartbeat => m.term < self.raw.raft.term || m.commit < log.committed,
            MessageType::MsgAppend => {
                m.term < self.raw.raft.term || m.index < log.committed || !log.match_term(m.index, m.log_term)
            }
            _ => false,
        };
        if is_due {
            self.send_history(ReplicaId(m.from), HistoryStep::Tell, out);
        }
    }

    /// Call this before a message is sent.
    pub(super) fn tell_before_request(&self, m: &Message, out: &mut Effects) {
        if matches!(m.msg_type, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote) {
            self.send_history(ReplicaId(m.to), HistoryStep::Tell, out);
        }
    }

    pub(super) fn take_history(
        &mut self,
        from: ReplicaId,
        term: Term,
        step: HistoryStep,
        now: MonoTime,
        out: &mut Effects,
    ) {
        let theirs = match step {
            HistoryStep::Tell(theirs) | HistoryStep::Ask(theirs) => theirs,
            HistoryStep::Differs { goes_on } => {
                self.note_fork(from, now, out).goes_on_in = goes_on.then_some(term);
                self.forks.left_behind = self.forks.left_behind.or(goes_on.then_some(now));
                return self.judge_fork(out);
            }
        };
        if self.forks.differs_from(from) || self.contradicts(theirs) {
            self.note_fork(from, now, out);
            self.send_history(from, |_| HistoryStep::Differs { goes_on: self.side_goes_on() }, out);
            return self.judge_fork(out);
        }
        if matches!(step, HistoryStep::Ask(_)) {
            self.send_history(from, HistoryStep::Tell, out);
        }
        let lacks_it =
            || theirs.index > self.last_index().0 || self.entry_id(theirs.index).is_some_and(|own| differ(own, theirs));
        if self.leads() && term <= self.term() && lacks_it() {
            // Nothing of ours contradicts it yet. So the member may still be elected, and then nothing is lost.
            self.raw.raft.become_follower(self.raw.raft.term, 0);
            self.fix_election_timeout();
            self.wake();
        }
    }

    /// Call this on a disk that went back in time. The only voter of a group may have committed entries alone since.
    pub(super) fn give_up_if_only_voter(&mut self, out: &mut Effects) {
        if self.members.has_quorum(|voter| voter.id == self.id) && !self.members.learners.is_empty() {
            for learner in &self.members.learners {
                self.send_history(learner.id, |_| HistoryStep::Differs { goes_on: false }, out);
            }
            self.give_up(out);
        }
    }

    fn give_up(&mut self, out: &mut Effects) {
        if !std::mem::replace(&mut self.forks.is_outvoted, true) {
            out.notes.push(Note::Outvoted { shard: self.shard });
        }
    }

    /// Whether our committed entries exclude that this one is committed, too.
    fn contradicts(&self, theirs: EntryId) -> bool {
        let Some(last) = self.entry_id(self.committed().0) else { return false };
        match theirs.index <= last.index {
            true => self.entry_id(theirs.index).map_or(theirs.term > last.term, |own| differ(own, theirs)),
            false => theirs.term < last.term,
        }
    }

    fn note_fork(&mut self, member: ReplicaId, now: MonoTime, out: &mut Effects) -> &mut Other {
        self.wake();
        if !self.forks.differs_from(member) {
            out.notes.extend(self.node_of(member.0).map(|node| Note::Fork { shard: self.shard, node }));
        }
        let other = self.forks.others.entry(member).or_default();
        other.confirmed = now;
        other
    }

    fn side_has_quorum(&self) -> bool {
        !self.forks.is_outvoted && self.members.has_quorum(|voter| !self.forks.differs_from(voter.id))
    }

    fn side_goes_on(&self) -> bool {
        let leader = self.raw.raft.leader_id;
        self.side_has_quorum() && leader != raft::INVALID_ID && !self.forks.differs_from(ReplicaId(leader))
    }

    /// After planned stops, each side can have a quorum of its own voters. Then the placed replicas count, and last the term.
    fn judge_fork(&mut self, out: &mut Effects) {
        let placed = || self.expected.wanted().iter().map(|member| member.id);
        let rivals = || placed().filter_map(|id| Some((self.forks.others.get(&id)?.goes_on_in?, id)));
        let own_side = (placed().filter(|id| !self.forks.differs_from(*id)).count(), Some((self.term(), self.id)));
        if !self.side_has_quorum() || own_side < (rivals().count(), rivals().max()) {
            self.give_up(out);
        }
    }

    pub(super) fn tick_forks(&mut self, now: MonoTime, out: &mut Effects) {
        // The members that have not answered may never do so.
        match self.forks.left_behind {
            Some(_) if self.side_goes_on() => self.forks.left_behind = None,
            Some(since) if now.since(since) >= PATIENCE => self.give_up(out),
            _ => {}
        }
        self.forks.others.retain(|_, other| now.since(other.confirmed) < BELIEVED);
        if !self.forks.others.is_empty() && now >= self.forks.next_ask {
            self.forks.next_ask = now.after(ASK_AGAIN);
            for member in self.members.all().filter(|member| member.id != self.id) {
                self.send_history(member.id, HistoryStep::Ask, out);
            }
        }
    }
}
