//! A leader grants leases to its followers. See `docs/design/follower-leases.md`.
//!
//! ```text
//!   Ask --> holder, for E --> acknowledgements reach raft-rs only as far as each holder has the log
//!                \--it is slow, or a transfer begins--> Revoke --Release, end report, or E--> no holder
//! ```

use super::Replica;
use crate::effect::Effects;
use crate::message::{Body, Envelope, LeaseStep};
use crema_core::mutant::{Mutant, planted};
use crema_core::{MonoTime, Now, Process, ReplicaId, Term};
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
}

impl Replica {
    pub(super) fn take_lease_step(
        &mut self,
        (from, process): (ReplicaId, Process),
        term: Term,
        step: LeaseStep,
        log_time: u64,
        now: Now,
        out: &mut Effects,
    ) {
        match step {
            LeaseStep::Release(at) => _ = self.end_grants_to(process, at),
            _ if term != self.term() => {}
            LeaseStep::Ask(at) if self.leads() => {
                self.wake();
                self.send_deferred();
                self.grants.asks.insert(from, (process, at));
            }
            LeaseStep::Ask(_) => {}
            LeaseStep::Grant(asked, index) => self.take_grant(asked, index, log_time, now.mono),
            LeaseStep::Revoke => self.release_lease(now, out),
        }
    }

    pub(super) fn send_lease_step(&self, to: u64, step: LeaseStep, now: Now, out: &mut Effects) {
        let body = Body::Lease { from: self.id, to: ReplicaId(to), term: self.term(), step };
        let envelope = Envelope { shard: self.shard, log_time: self.stamp(now).0, floor: 0, body };
        out.host.envelopes.extend(self.member(to).map(|member| (member, envelope)));
    }

    /// Whether each election needs the vote of this replica or of the other one.
    pub(super) fn blocks_elections_with(&self, other: ReplicaId) -> bool {
        let pair = [self.id, other];
        pair.iter().all(|id| self.members.is_voter(*id))
            && !self.members.is_joint()
            && !self.members.has_quorum(|voter| !pair.contains(&voter.id))
    }

    /// A refused follower asks again.
    pub(super) fn grant_leases(&mut self, now: Now, out: &mut Effects) {
        while let Some((id, (process, asked))) = self.grants.asks.pop_first() {
            if !self.may_grant(id, now.mono) {
                continue;
            }
            self.send_deferred();
            let until = now.mono.after(self.timing.promise());
            match self.grants.holders.iter_mut().find(|holder| (holder.id, holder.process) == (id, process)) {
                Some(holder) => (holder.asked, holder.until) = (holder.asked.max(asked), until),
                None => self.grants.holders.push(Holder { id, process, asked, until }),
            }
            // raft-rs can commit so far without a further acknowledgement.
            let others = self.raw.raft.prs().iter().filter(|(other, _)| **other != self.id.0);
            let index = others.map(|(_, progress)| progress.matched).fold(self.committed().0, u64::max);
            self.send_lease_step(id.0, LeaseStep::Grant(asked, index), now, out);
        }
    }

    fn may_grant(&self, id: ReplicaId, now: MonoTime) -> bool {
        let keeps_up = |progress: &raft::Progress| {
            progress.state == ProgressState::Replicate && progress.next_idx > self.committed().0
        };
        // Without holders, followers may have learned of commits that this replica has not applied.
        (self.grants.has_holders() || self.applied() == self.committed())
            && self.may_lease()
            && !self.must_revoke(id, now)
            && !self.is_slow(id, now)
            && self.blocks_elections_with(id)
            && self.raw.raft.prs().get(id.0).is_some_and(keeps_up)
    }

    fn must_revoke(&self, id: ReplicaId, now: MonoTime) -> bool {
        self.leader.lease.suspended() || self.grants.is_banned(id, now)
    }

    fn is_slow(&self, id: ReplicaId, now: MonoTime) -> bool {
        self.leader.pacing.extra_delay(id.0, now) > MAX_EXTRA_DELAY
    }

    /// Call this with each tick.
    pub(super) fn review_grants(&mut self, now: Now, out: &mut Effects) {
        self.end_grants(|holder| holder.until <= now.mono);
        for Holder { id, .. } in self.grants.holders.clone() {
            // No further entry may come that would measure its delay.
            let last = self.last_index().0;
            if self.acknowledged(id.0) < last {
                self.leader.pacing.sent(id.0, last, now.mono);
            }
            let delays_commit = self.grants.withheld.values().any(|index| *index > self.acknowledged(id.0));
            if delays_commit && self.is_slow(id, now.mono) && !self.grants.is_banned(id, now.mono) {
                self.grants.ban(id, now.mono);
            }
        }
        self.revoke_grants(now, out);
    }

    pub(super) fn revoke_grants(&self, now: Now, out: &mut Effects) {
        for holder in self.grants.holders.iter().filter(|holder| self.leads() && self.must_revoke(holder.id, now.mono))
        {
            self.send_lease_step(holder.id.0, LeaseStep::Revoke, now, out);
        }
    }

    /// Ends the leases for which a process has asked up to this time of its clock. Returns whether it has held one.
    pub(super) fn end_grants_to(&mut self, process: Process, at: MonoTime) -> bool {
        self.grants.asks.retain(|_, (from, asked)| *from != process || *asked > at);
        self.end_grants(|holder| holder.process == process && holder.asked <= at)
    }

    /// A removed voter has the entry that removes it, so it reads no more. And it would acknowledge no later one.
    pub(super) fn forget_removed_holders(&mut self) {
        let members = self.members.clone();
        self.grants.bans.retain(|id, _| members.is_voter(*id));
        self.end_grants(|holder| !members.is_voter(holder.id));
    }

    /// Returns whether one has ended.
    fn end_grants(&mut self, ends: impl Fn(&Holder) -> bool) -> bool {
        let has_ended = self.grants.holders.extract_if(.., |holder| ends(holder)).count() > 0;
        if has_ended && self.leads_with_all_applied() {
            self.pass_acknowledgements();
            // `send` has dropped its TimeoutNow.
            if let Some(to) = self.raw.raft.lead_transferee.filter(|to| self.matched(*to) == self.last_index().0) {
                self.raw.raft.send_timeout_now(to);
            }
        }
        has_ended
    }

    /// Takes an acknowledgement. Returns the index that raft-rs may see.
    pub(super) fn limit_acknowledgement(&mut self, from: u64, index: u64) -> u64 {
        if !self.grants.has_holders() || planted(Mutant::CommitWithoutHolder) {
            return index;
        }
        let withheld = self.grants.withheld.entry(from).or_default();
        *withheld = index.max(*withheld);
        index.min(self.pass_acknowledgements())
    }

    /// Gives raft-rs the acknowledgements as far as all holders have the log. Returns that index.
    fn pass_acknowledgements(&mut self) -> u64 {
        let limit = self.grants.holders.iter().map(|holder| self.acknowledged(holder.id.0)).min().unwrap_or(u64::MAX);
        let mut withheld = std::mem::take(&mut self.grants.withheld);
        withheld.retain(|&from, acknowledged| {
            let (to, term, index) = (self.id.0, self.raw.raft.term, limit.min(*acknowledged));
            if index > self.matched(from) {
                // An error means that it is no member any more.
                let _ = self.raw.step(Message {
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
        self.grants.withheld = withheld;
        limit
    }

    fn acknowledged(&self, id: u64) -> u64 {
        self.matched(id).max(self.grants.withheld.get(&id).copied().unwrap_or(0))
    }

    fn matched(&self, id: u64) -> u64 {
        self.raw.raft.prs().get(id).map_or(0, |progress| progress.matched)
    }
}
