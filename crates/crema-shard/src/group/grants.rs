//! A leader grants leases to its followers. See `docs/design/follower-leases.md`.
//!
//! ```text
//!   Ask --> holder, for E --> acknowledgements reach raft-rs only as far as each holder has the log
//!                \--it is slow, or a transfer begins--> Revoke --Release, end report, or E--> no holder
//! ```

use super::leader_state::LeaderState;
use super::raft_node::RaftNode;
use super::state::AppliedState;
use crate::effect::Effects;
use crate::message::{Body, LeaseStep};
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogIndex, MonoTime, Now, Process, ReplicaId};
use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

/// A follower that acknowledges so much later than the fastest one has no lease.
const MAX_EXTRA_DELAY: Duration = Duration::from_millis(25);
/// For so long after such a delay. It doubles each time, up to the second value.
const BAN: RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(64);

/// It outlasts the leadership, because the replica must not vote while there are holders.
#[derive(Default)]
pub(super) struct Grants {
    holders: Vec<Holder>,
    /// The end of a flush answers them.
    asks: BTreeMap<ReplicaId, (Process, MonoTime)>,
    /// For each member, the acknowledged index that raft-rs has not got yet.
    withheld: BTreeMap<u64, u64>,
    /// For each voter that was slow as a holder, the end and the length of its last ban.
    bans: BTreeMap<ReplicaId, (MonoTime, Duration)>,
}

#[derive(Clone, Copy)]
struct Holder {
    id: ReplicaId,
    process: Process,
    /// Its last ask, by its own clock.
    asked: MonoTime,
    until: MonoTime,
    /// It may have learned of the commits up to this entry before it became a holder.
    known_commit: LogIndex,
}

impl Grants {
    #[inline]
    pub(super) fn has_holders(&self) -> bool {
        !self.holders.is_empty()
    }

    fn is_banned(&self, id: ReplicaId, now: MonoTime) -> bool {
        self.bans.get(&id).is_some_and(|(until, _)| now < *until)
    }

    /// A holder that has been fast for eight times as long as its last ban begins again with the shortest one.
    fn ban(&mut self, id: ReplicaId, now: MonoTime) {
        let last = self.bans.get(&id).filter(|(until, length)| now.since(*until) < *length * 8);
        let length = last.map_or(*BAN.start(), |(_, length)| (*length * 2).min(*BAN.end()));
        self.bans.insert(id, (now.after(length), length));
    }

    pub(super) fn forbids_vote(&self, now: MonoTime) -> bool {
        self.holders.iter().any(|holder| now < holder.until) && !planted(Mutant::VoteUnderGrant)
    }

    /// The end of the flush answers it.
    pub(super) fn ask(&mut self, from: ReplicaId, process: Process, at: MonoTime) {
        self.asks.insert(from, (process, at));
    }

    #[inline]
    pub(super) fn has_asks(&self) -> bool {
        !self.asks.is_empty()
    }

    /// Only a leader that may hold a lease can answer them.
    pub(super) fn refuse_asks(&mut self) {
        self.asks.clear();
    }

    /// A refused follower asks again. A new holder gets its grant when it may show all that it has applied.
    pub(super) fn answer_asks(
        &mut self,
        raft: &mut RaftNode,
        state: &AppliedState,
        leading: &mut LeaderState,
        now: Now,
        out: &mut Effects,
    ) {
        for (id, (process, asked)) in std::mem::take(&mut self.asks) {
            if !self.may_grant(raft, leading, id, now.mono) {
                continue;
            }
            leading.pacing.send_deferred(raft);
            let until = now.mono.after(raft.timing().promise());
            let place = self.holders.iter().position(|holder| (holder.id, holder.process) == (id, process));
            let place = place.unwrap_or_else(|| {
                self.holders.push(Holder { id, process, asked, until, known_commit: raft.committed() });
                self.holders.len() - 1
            });
            let holder = &mut self.holders[place];
            // A postponed ask must not prolong the wait for a lost holder.
            if holder.asked < asked {
                (holder.asked, holder.until) = (asked, until);
            }
            if leading.shown_to_holders(state.applied()) < holder.known_commit {
                self.asks.insert(id, (process, asked));
                continue;
            }
            // raft-rs can commit so far without a further acknowledgement.
            let others = raft.consensus.all_progress().filter(|(other, _)| **other != raft.id().0);
            let index = others.map(|(_, progress)| progress.matched).fold(raft.committed().0, u64::max);
            let index = if planted(Mutant::GrantAfterAppended) { index } else { index.max(leading.reported_early.0) };
            send_lease_step(raft, state, id.0, LeaseStep::Grant(asked, index), now, out);
        }
    }

    fn may_grant(&self, raft: &RaftNode, leading: &LeaderState, id: ReplicaId, now: MonoTime) -> bool {
        let keeps_up = |progress: &raft::Progress| {
            progress.state == ProgressState::Replicate && progress.next_idx > raft.committed().0
        };
        !self.must_revoke(leading, id, now)
            && !Self::is_slow(leading, id, now)
            && raft.blocks_elections_with(id)
            && raft.consensus.progress(id.0).is_some_and(keeps_up)
    }

    fn must_revoke(&self, leading: &LeaderState, id: ReplicaId, now: MonoTime) -> bool {
        leading.lease.suspended() || self.is_banned(id, now)
    }

    fn is_slow(leading: &LeaderState, id: ReplicaId, now: MonoTime) -> bool {
        leading.pacing.extra_delay(id.0, now) > MAX_EXTRA_DELAY
    }

    /// Call this with each tick.
    pub(super) fn expire(&mut self, raft: &mut RaftNode, now: MonoTime) {
        for Holder { process, asked, .. } in self.holders.clone().into_iter().filter(|holder| holder.until <= now) {
            self.end_grants_to(raft, process, asked);
        }
    }

    /// Call this with each tick.
    pub(super) fn review(
        &mut self,
        raft: &RaftNode,
        state: &AppliedState,
        leading: &mut LeaderState,
        now: Now,
        out: &mut Effects,
    ) {
        for Holder { id, .. } in self.holders.clone() {
            // No further entry may come that would measure its delay.
            let last = raft.last_index().0;
            if self.acknowledged(raft, id.0) < last {
                leading.pacing.sent(id.0, last, now.mono);
            }
            let delays_commit = self.withheld.values().any(|index| *index > self.acknowledged(raft, id.0));
            if delays_commit && Self::is_slow(leading, id, now.mono) && !self.is_banned(id, now.mono) {
                self.ban(id, now.mono);
            }
        }
        self.revoke(raft, state, leading, now, out);
    }

    pub(super) fn revoke(
        &self,
        raft: &RaftNode,
        state: &AppliedState,
        leading: &LeaderState,
        now: Now,
        out: &mut Effects,
    ) {
        for holder in
            self.holders.iter().filter(|holder| raft.leads() && self.must_revoke(leading, holder.id, now.mono))
        {
            send_lease_step(raft, state, holder.id.0, LeaseStep::Revoke, now, out);
        }
    }

    /// Ends the leases for which a process has asked up to this time of its clock. Returns whether it has held one.
    pub(super) fn end_grants_to(&mut self, raft: &mut RaftNode, process: Process, at: MonoTime) -> bool {
        self.asks.retain(|_, (from, asked)| *from != process || *asked > at);
        self.end_grants(raft, |holder| holder.process == process && holder.asked <= at)
    }

    /// A removed voter has the entry that removes it, so it reads no more. And it would acknowledge no later one.
    pub(super) fn forget_removed_holders(&mut self, raft: &mut RaftNode) {
        let members = raft.members().clone();
        self.bans.retain(|id, _| members.is_voter(*id));
        self.end_grants(raft, |holder| !members.is_voter(holder.id));
    }

    /// Returns whether one has ended.
    fn end_grants(&mut self, raft: &mut RaftNode, ends: impl Fn(&Holder) -> bool) -> bool {
        let has_ended = self.holders.extract_if(.., |holder| ends(holder)).count() > 0;
        if has_ended && raft.leads_with_all_applied() {
            self.pass_acknowledgements(raft);
            // `send` has dropped its TimeoutNow.
            raft.consensus.repeat_timeout_now();
        }
        has_ended
    }

    /// Takes an acknowledgement. Returns the index that raft-rs may see.
    pub(super) fn limit_acknowledgement(&mut self, raft: &mut RaftNode, from: u64, index: u64) -> u64 {
        if !self.has_holders() || planted(Mutant::CommitWithoutHolder) {
            return index;
        }
        let withheld = self.withheld.entry(from).or_default();
        *withheld = index.max(*withheld);
        index.min(self.pass_acknowledgements(raft))
    }

    /// Gives raft-rs the acknowledgements as far as all holders have the log. Returns that index.
    fn pass_acknowledgements(&mut self, raft: &mut RaftNode) -> u64 {
        let limit = self.holders.iter().map(|holder| self.acknowledged(raft, holder.id.0)).min().unwrap_or(u64::MAX);
        let mut withheld = std::mem::take(&mut self.withheld);
        withheld.retain(|&from, acknowledged| {
            let (to, term, index) = (raft.id().0, raft.consensus.term(), limit.min(*acknowledged));
            if index > raft.matched(from) {
                raft.consensus.step(Message {
                    msg_type: MessageType::MsgAppendResponse,
                    from,
                    to,
                    term,
                    index,
                    ..Message::default()
                });
            }
            *acknowledged > limit
        });
        self.withheld = withheld;
        limit
    }

    fn acknowledged(&self, raft: &RaftNode, id: u64) -> u64 {
        raft.matched(id).max(self.withheld.get(&id).copied().unwrap_or(0))
    }
}

/// For both sides of a lease.
pub(super) fn send_lease_step(
    raft: &RaftNode,
    state: &AppliedState,
    to: u64,
    step: LeaseStep,
    now: Now,
    out: &mut Effects,
) {
    let body = Body::Lease { from: raft.id(), to: ReplicaId(to), term: raft.term(), step };
    raft.send(ReplicaId(to), state.stamp(now).0, body, out);
}
