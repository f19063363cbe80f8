//! All that lets a member answer reads without asking: its promise as a voter, its lease as a leader or follower, and its
//! grants to followers. See `docs/design/consensus.md` and `docs/design/follower-leases.md`.

use super::counts::ReplicaCounts;
use super::follower_lease::FollowerLease;
use super::grants::Grants;
use super::leader_state::LeaderState;
use super::lease::{Promise, ReadMode, Renewal};
use super::raft_node::RaftNode;
use super::state::AppliedState;
use crate::effect::Effects;
use crate::message::LeaseStep;
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogIndex, MonoTime, NodeId, Now, Process, ReplicaId, Term};
use raft::eraftpb::{Message, MessageType};

/// What outlasts a role. Only [`Leases`] changes it.
pub(super) struct LeaseState {
    promise: Promise,
    renewal: Renewal,
    grants: Grants,
    follower_lease: FollowerLease,
    /// The context of the last round of reads. The first number is unique for each start.
    read_context: (u64, u64),
}

/// That state, with the parts of the group that it works on.
pub(crate) struct Leases<'a> {
    pub(super) own: &'a mut LeaseState,
    pub(super) raft: &'a mut RaftNode,
    pub(super) state: &'a AppliedState,
    pub(super) leading: &'a mut Option<LeaderState>,
    pub(super) counts: &'a mut ReplicaCounts,
}

/// What the renewal of a leader's lease needs from its caller.
pub(crate) enum Renewing {
    Nothing,
    /// A round with this context has begun.
    Round(u64),
    /// Any entry. Call [`Leases::expect_entry`] when it is queued.
    NeedsEntry,
}

impl LeaseState {
    pub(super) fn new(mode: ReadMode, context_prefix: u64) -> LeaseState {
        let (promise, grants, follower_lease) = Default::default();
        LeaseState { promise, renewal: Renewal::new(mode), grants, follower_lease, read_context: (context_prefix, 0) }
    }

    pub(super) fn has_leader_lease(&self, raft: &RaftNode, leading: Option<&LeaderState>, now: MonoTime) -> bool {
        self.renewal.allows_lease(raft) && leading.is_some_and(|leading| leading.lease.holds(now))
    }

    pub(super) fn is_vote_forbidden(&self, raft: &RaftNode, now: MonoTime) -> bool {
        self.promise.binds(now) && !planted(Mutant::NoPromise) || self.grants.forbids_vote(now) && !raft.leads()
    }

    /// Whether followers hold leases of this member.
    pub(super) fn has_holders(&self) -> bool {
        self.grants.has_holders()
    }

    /// Whether it holds one as a follower.
    pub(super) fn is_holder(&self) -> bool {
        self.follower_lease.is_held()
    }
}

impl Leases<'_> {
    // ---- what happens to the group -------------------------------------------------------------------------------

    /// It may have promised just before the restart.
    pub(super) fn restarted(&mut self, now: MonoTime) {
        self.own.promise = Promise::after_restart(now, self.raft.timing());
    }

    pub(super) fn heard_leader(&mut self, leader: (NodeId, Process), now: MonoTime) {
        debug_assert!(!self.raft.leads(), "a term has one leader");
        self.own.promise.renew(leader, now, self.raft.timing());
    }

    /// Call this before any message of the leadership leaves.
    pub(super) fn began_to_lead(&mut self, now: MonoTime) {
        self.own.grants = Grants::default();
        if let Some(leading) = self.leading {
            // The empty entry that starts a leadership counts as a proposal.
            leading.lease.proposed(self.raft.last_index().0, now);
        }
    }

    pub(super) fn members_changed(&mut self) {
        self.own.follower_lease.forget(self.state);
        self.own.grants.forget_removed_holders(self.raft);
    }

    /// For a process that has ended. Returns whether it held a lease.
    pub(super) fn end_grants_to(&mut self, process: Process) -> bool {
        self.own.grants.end_grants_to(self.raft, process, MonoTime(u64::MAX))
    }

    /// The same. Returns whether it had the promise.
    pub(super) fn end_promise_to(&mut self, node: NodeId, process: Process) -> bool {
        self.own.promise.end(node, process)
    }

    pub(super) fn tick(&mut self, now: Now, out: &mut Effects) {
        let has_run_out =
            self.leading.as_ref().is_some_and(|leading| !leading.lease.suspended()) && !self.has_leader_lease(now);
        self.counts.leases_lost += u64::from(self.own.renewal.set_renewing(false) && has_run_out);
        self.own.grants.expire(self.raft, now.mono);
        match self.leading {
            Some(leading) => self.own.grants.review(self.raft, self.state, leading, now, out),
            None => self.own.follower_lease.tick(self.raft, self.state, &mut self.own.renewal, now, out),
        }
    }

    // ---- between a leader and its holders --------------------------------------------------------------------------

    pub(super) fn take_step(
        &mut self,
        (from, process): (ReplicaId, Process),
        term: Term,
        step: LeaseStep,
        log_time: u64,
        now: Now,
        out: &mut Effects,
    ) {
        match step {
            LeaseStep::Release(at) => _ = self.own.grants.end_grants_to(self.raft, process, at),
            _ if term != self.raft.term() => {}
            LeaseStep::Ask(at) if self.raft.leads() => {
                self.raft.wake();
                if let Some(leading) = self.leading.as_mut() {
                    leading.pacing.send_deferred(self.raft);
                }
                self.own.grants.ask(from, process, at);
            }
            LeaseStep::Ask(_) => {}
            LeaseStep::Grant(asked, index) => {
                self.own.follower_lease.take_grant(self.raft, self.state, asked, index, log_time, now.mono)
            }
            LeaseStep::Revoke => self.own.follower_lease.release(self.raft, self.state, now, out),
        }
    }

    /// Call this at the end of a round.
    #[inline]
    pub(super) fn answer_asks(&mut self, now: Now, out: &mut Effects) {
        if self.own.grants.has_asks() {
            match (self.own.renewal.allows_lease(self.raft), self.leading.as_mut()) {
                (true, Some(leading)) if leading.last_shown.is_none() => {
                    self.own.grants.answer_asks(self.raft, self.state, leading, now, out)
                }
                _ => self.own.grants.refuse_asks(),
            }
        }
    }

    /// The part of an acknowledgement that raft-rs may see. No entry commits without the holders.
    #[inline]
    pub(super) fn limit_acknowledgement(&mut self, from: u64, index: u64) -> u64 {
        let limited = self.own.grants.limit_acknowledgement(self.raft, from, index);
        debug_assert!(limited <= index.max(self.raft.matched(from)), "the member has no later entry");
        limited
    }

    /// Call this for each message while there are holders. Returns whether it may leave.
    pub(super) fn prepare_for_holders(&mut self, m: &mut Message, now: Now, out: &mut Effects) -> bool {
        if m.msg_type == MessageType::MsgTimeoutNow && !planted(Mutant::TransferUnderGrant) {
            // A forced vote ignores promises. The end of the last grant repeats this message.
            if let Some(leading) = self.leading {
                self.own.grants.revoke(self.raft, self.state, leading, now, out);
            }
            return false;
        }
        let applied = self.state.applied();
        let shown = self.leading.as_ref().map_or(applied, |leading| leading.shown_to_holders(applied)).0;
        if m.commit > shown && !planted(Mutant::HolderAheadOfLeader) {
            // A holder must not show a write before the leader does.
            (m.commit, m.commit_term) = (shown, 0);
        }
        true
    }

    /// The replica on that node, if this entry needs no other one: no vote, no holder, and no cache of a client. A later
    /// holder must then have the entry.
    pub(crate) fn commit_with(&mut self, node: NodeId, index: LogIndex) -> Option<ReplicaId> {
        let other = self.raft.majority_with(node).filter(|_| !self.own.grants.has_holders() && !self.state.tracks())?;
        self.leading.as_mut()?.reported_early = index;
        Some(other)
    }

    // ---- reads -------------------------------------------------------------------------------------------------

    fn has_leader_lease(&self, now: Now) -> bool {
        self.own.has_leader_lease(self.raft, self.leading.as_ref(), now.mono)
    }

    /// Opens the keys to readers on other threads while it has a lease, unless it leads and the caches of clients are behind.
    pub(crate) fn publish(&mut self, caches_are_current: bool, now: Now) {
        let own = self.leading.as_ref().filter(|leading| leading.last_shown.is_none()).map(|leading| &leading.lease);
        let own = own
            .filter(|lease| self.own.renewal.allows_lease(self.raft) && !lease.suspended())
            .map(|lease| lease.until());
        let until = self.own.follower_lease.publish_tail(self.raft, self.state, now.mono).or(own);
        let Some(machine) = self.state.machine.data() else { return };
        machine.published().set_has_lease(own.is_some() || self.own.follower_lease.is_held());
        let may_be_outdated = machine.has_prepared_effects() || !machine.in_doubt().is_empty();
        match until.filter(|_| caches_are_current && !may_be_outdated && !machine.hides_keys()) {
            Some(until) => {
                let running = self.state.clock.running();
                machine.published().set_clock_is_coarse(self.own.follower_lease.has_coarse_clock());
                machine
                    .published()
                    .set_clock(self.own.follower_lease.latest_clock().map_or(running, |at| at.max(running)));
                machine.published().cell().open(self.raft.term().0, machine.epoch().0, until.0);
            }
            None => self.state.close_cell(),
        }
    }

    /// Reads under a lease must not see entries after these: `last` while messages are on their way, and `invalidated` while
    /// the caches of clients are behind.
    pub(crate) fn show_until(&mut self, last: Option<LogIndex>, invalidated: Option<LogIndex>) {
        if let Some(leading) = self.leading.as_mut() {
            (leading.last_shown, leading.invalidated) = (last, invalidated);
        }
    }

    /// A read has used the lease, perhaps on another thread.
    pub(crate) fn used(&mut self) {
        self.own.renewal.lease_used();
    }

    /// Call this with each tick of a leader. It renews the lease while reads use it.
    pub(crate) fn renew(&mut self, is_in_round: bool, now: Now) -> Renewing {
        let mut next = Renewing::Nothing;
        let is_wanted = self.own.renewal.take_wanted() && self.own.renewal.allows_lease(self.raft);
        if let Some(LeaderState { lease, .. }) = self.leading.as_ref().filter(|_| is_wanted) {
            self.raft.postpone_sleep();
            let ends_soon = || lease.until() < now.mono.after(self.raft.timing().lease() * 3 / 4);
            match lease.suspended() {
                false if ends_soon() && !is_in_round => next = Renewing::Round(self.begin_round()),
                true if lease.needs_entry() && !self.raft.is_transferring() => next = Renewing::NeedsEntry,
                _ => {}
            }
        }
        self.own
            .renewal
            .set_renewing(self.has_leader_lease(now) && (is_in_round || matches!(next, Renewing::Round(_))));
        next
    }

    pub(crate) fn expect_entry(&mut self) {
        if let Some(leading) = self.leading {
            debug_assert!(leading.lease.suspended());
            leading.lease.expect_entry();
        }
    }

    /// Asks a majority whether it still leads. Returns the context of the answer.
    pub(crate) fn begin_round(&mut self) -> u64 {
        self.counts.rounds += 1;
        let (prefix, context) = &mut self.own.read_context;
        *context += u64::from(!planted(Mutant::ReusedReadContext));
        self.raft.consensus.read_index([prefix.to_le_bytes(), context.to_le_bytes()].concat());
        *context
    }

    /// A majority has answered the round that began at `issued`.
    pub(crate) fn round_confirmed(&mut self, issued: MonoTime, now: MonoTime) {
        debug_assert!(issued <= now);
        let from = if planted(Mutant::LeaseFromReply) { now } else { issued };
        self.leading.iter_mut().for_each(|leading| leading.lease.confirmed(from, self.raft.timing()));
    }

    /// The node stops soon, and writes must not wait for it.
    pub(crate) fn release_for_good(&mut self, now: Now, out: &mut Effects) {
        self.own.follower_lease.release_for_good(self.raft, self.state, now, out);
    }
}
