//! Messages and ticks, the roles that they cause, and the leases of these roles.

use super::Group;
use super::backup::MayBegin;
use super::forks::Forks;
use super::leader_state::LeaderState;
use super::snapshot_receiver::NeedsLog;
use crate::disk_room::DiskRoom;
use crate::effect::{Effects, LogWrite};
use crate::members::Member;
use crate::message::{Body, Envelope, LeaseStep};
use crema_core::mutant::{Mutant, planted};
use crema_core::store::KeyUses;
use crema_core::{LogClock, LogIndex, MonoTime, NodeId, Now, Process, ReplicaId, Term};
use raft::eraftpb::{Message, MessageType};
use std::time::Duration;

/// As raft-rs writes it (raft.rs, CAMPAIGN_TRANSFER).
const FORCED: &[u8] = b"CampaignTransfer";

/// What the parts above a group have to do. It sleeps only when they are idle.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    Idle,
    Busy,
}

/// The leader counts on so many entries that this log does not have. raft-rs would panic, and this member must not vote.
pub(crate) struct ShortLog(pub(crate) u64);

impl Group {
    // ---- messages ----------------------------------------------------------------------------------------------

    /// Takes a message. Drops it if the sender's incarnation does not hold the replica: its log may be lost. Call
    /// [`Group::note_role`] afterwards.
    pub(crate) fn step(
        &mut self,
        from: (NodeId, Process),
        envelope: Envelope,
        (activity, needs_log): (impl FnOnce(&Group) -> Activity, NeedsLog<'_>),
        now: Now,
        out: &mut Effects,
    ) -> Result<(), ShortLog> {
        let id = match &envelope.body {
            Body::Raft(m) => ReplicaId(m.from),
            Body::Sleep { from, .. }
            | Body::Lease { from, .. }
            | Body::History { from, .. }
            | Body::Uses { from, .. } => *from,
        };
        let from_leader = envelope.is_from_leader();
        // A blank member has no vote, but raft-rs would grant one.
        let is_deaf = self.raft.cannot_serve() || self.state.is_blank && !from_leader;
        if is_deaf || !self.raft.hears(Member { id, node: from.0, incarnation: from.1.incarnation }) {
            return Ok(());
        }
        match envelope.body {
            Body::History { term, step, .. } => self.forks.take_history(&mut self.raft, id, term, step, now.mono, out),
            _ if self.forks.differs_from(id) => {}
            Body::Uses { keys, .. } => _ = self.data().inspect(|data| KeyUses(data.table()).count(&keys)),
            Body::Sleep { term, index, ok, .. } => {
                let sleeps = match ok {
                    false => self.is_at_rest() && self.raft.accept_sleep(id, term, index, out),
                    true => self.raft.count_sleeper(id, term, index, self.is_quiet(activity(self))),
                };
                self.rest_if(sleeps);
            }
            Body::Lease { term, step, .. } => {
                self.take_lease_step((id, from.1), term, step, envelope.log_time, now, out)
            }
            Body::Raft(m) => {
                let last = self.last_index().0;
                if m.msg_type == MessageType::MsgHeartbeat && m.term >= self.term().0 && m.commit > last {
                    return Err(ShortLog(m.commit - last));
                }
                if matches!(m.msg_type, MessageType::MsgHeartbeat | MessageType::MsgTimeoutNow) {
                    self.undelivered.confirm(crema_core::LogIndex(m.reject_hint));
                }
                Forks::tell_before_answer(&self.raft, &m, out);
                if !self.ignores(&m, now) {
                    let header = Header { from, from_leader, log_time: envelope.log_time, floor: envelope.floor };
                    self.step_raft(m, header, needs_log, now, out);
                }
            }
        }
        Ok(())
    }

    fn ignores(&self, m: &Message, now: Now) -> bool {
        let (consensus, lacks_state) = (&self.raft.consensus, self.state.lacks_state());
        // The sender no longer leads, or has continued since (`Lease::suspend`).
        let is_late = consensus.leader() != m.from || self.last_index().0 > m.index && !planted(Mutant::LateTimeoutNow);
        // The leader tries again.
        let waits_for_disk = || self.full_disks.own() == DiskRoom::Exhausted && !self.unpersisted.is_empty();
        let is_full = || {
            lacks_state && self.receiver.is_full_without_state(&self.raft)
                || self.applying.is_full()
                || waits_for_disk()
        };
        // After a failed forced vote, an ordinary request may have this voter's term.
        let asks = matches!(m.msg_type, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        m.msg_type == MessageType::MsgTimeoutNow && (is_late || lacks_state)
            || !m.entries.is_empty() && (is_full() || self.receiver.refuses(&self.raft, m))
            || (asks || m.term > consensus.term()) && self.promised(now) && !passes_promise(m)
    }

    fn step_raft(&mut self, mut m: Message, header: Header, needs_log: NeedsLog<'_>, now: Now, out: &mut Effects) {
        let Header { from, from_leader, log_time, floor } = header;
        if planted(Mutant::NoPromise) && !self.leads() {
            // Also disables raft-rs's own check.
            let ticks = self.raft.timing().election_ticks.max(self.raft.consensus.silent_ticks());
            self.raft.consensus.set_silent_ticks(ticks);
        }
        if from_leader && m.term >= self.term().0 {
            // Also for a snapshot message that has to wait.
            self.state.clock.hear_leader(m.term, log_time, false, now);
        } else if !from_leader {
            self.state.clock.hear_voter(log_time, now);
        }
        if m.msg_type == MessageType::MsgHeartbeat {
            self.receiver.hear_state_quorum(m.index);
        }
        if m.msg_type == MessageType::MsgHeartbeatResponse {
            self.full_disks.take_size(ReplicaId(m.from), m.index);
        }
        if m.msg_type == MessageType::MsgSnapshot {
            let waits = (needs_log, !self.unpersisted.is_empty());
            let Some(ready) = self.receiver.take_announcement(&mut self.raft, &self.state, m, waits, out) else {
                return;
            };
            m = ready;
        }
        let (sender, term) = (m.from, m.term);
        let candidate = (m.msg_type == MessageType::MsgRequestPreVote).then_some((m.log_term, m.index));
        self.raft.wake_if_asleep();
        if floor > 0 {
            self.raft.cut_log(floor.min(self.state.applied().0));
        }
        let acknowledges = m.msg_type == MessageType::MsgAppendResponse && !m.reject && term == self.term().0;
        if let Some(leading) = self.leading.as_mut().filter(|_| acknowledges && self.raft.leads()) {
            leading.pacing.acknowledged(sender, m.index, now.mono);
            leading.state_quorum.take_acknowledgement(&m);
            m.index = self.grants.limit_acknowledgement(&mut self.raft, sender, m.index);
        }
        self.raft.consensus.step(m);
        self.receiver.drop_outdated(&self.raft, &self.state);
        let consensus = &self.raft.consensus;
        if from_leader && consensus.leader() == sender && consensus.term() == term {
            self.promise.renew(from, now.mono, self.raft.timing());
            self.succession.end();
            if consensus.log().last_term() == term {
                self.state.clock.hear_leader(term, log_time, true, now);
            }
        }
        self.state.catch_up(now);
        if let Some(log) = candidate {
            let may_campaign = self.may_campaign(now);
            self.succession.overtake(&mut self.raft, ReplicaId(sender), log, may_campaign);
        }
    }

    fn take_lease_step(
        &mut self,
        (from, process): (ReplicaId, Process),
        term: Term,
        step: LeaseStep,
        log_time: u64,
        now: Now,
        out: &mut Effects,
    ) {
        match step {
            LeaseStep::Release(at) => _ = self.grants.end_grants_to(&mut self.raft, process, at),
            _ if term != self.term() => {}
            LeaseStep::Ask(at) if self.leads() => {
                self.raft.wake();
                self.send_deferred();
                self.grants.ask(from, process, at);
            }
            LeaseStep::Ask(_) => {}
            LeaseStep::Grant(asked, index) => {
                self.follower_lease.take_grant(&self.raft, &self.state, asked, index, log_time, now.mono)
            }
            LeaseStep::Revoke => self.follower_lease.release(&self.raft, &self.state, now, out),
        }
    }

    /// A node is gone or disconnected.
    pub(crate) fn node_down(&mut self, node: NodeId) {
        match self.raft.asleep() {
            true => self.raft.wake_without(node),
            false => _ = self.succession.begin(&self.raft, node),
        }
    }

    /// A process has ended. If it led this group, ends the promise to it. Returns whether it has led, or held a lease.
    pub(crate) fn process_ended(&mut self, node: NodeId, process: Process, now: Now) -> bool {
        let was_holder = self.grants.end_grants_to(&mut self.raft, process, MonoTime(u64::MAX));
        if self.raft.cannot_serve() || !self.promise.end(node, process) {
            return was_holder;
        }
        self.raft.wake_if_asleep();
        if self.succession.begin(&self.raft, node) {
            self.raft.consensus.forget_leader();
        }
        let may_campaign = self.may_campaign(now);
        self.succession.campaign_in_turn(&mut self.raft, may_campaign);
        true
    }

    // ---- ticks -------------------------------------------------------------------------------------------------

    /// The first half of a tick, which can change the role. Returns the argument for the second half, if that is due.
    pub(crate) fn tick_role(&mut self, now: Now, may: MayBegin, out: &mut Effects) -> Option<MayBegin> {
        self.applying.tick();
        let may = self.source.restrict(&self.raft, &mut self.state, &self.disk, &self.sender, may, now.mono);
        if self.raft.is_retired() {
            self.sender.tick(&mut self.raft, &mut self.state, may.snapshot, now);
            return None;
        }
        if self.raft.tick_sleep_round() {
            return None;
        }
        self.raft.consensus.tick(self.may_campaign(now));
        let may_campaign = self.may_campaign(now);
        self.succession.tick(&mut self.raft, may_campaign);
        self.forks.tick(&self.raft, now.mono, out);
        Some(may)
    }

    /// The second half. The log is kept only for members that are `present`.
    pub(crate) fn tick_upkeep(
        &mut self,
        now: Now,
        may: MayBegin,
        present: impl Fn(&Member) -> bool,
        out: &mut Effects,
    ) {
        let has_run_out =
            self.leading.as_ref().is_some_and(|leading| !leading.lease.suspended()) && !self.holds_lease(now);
        self.counts.leases_lost += u64::from(self.renewal.set_renewing(false) && has_run_out);
        let Group { raft, state, disk, sender, receiver, .. } = self;
        self.grants.expire(raft, now.mono);
        self.leading.iter_mut().for_each(|leading| self.grants.review(raft, state, leading, now, out));
        receiver.expire(raft, state, disk, now.mono);
        disk.tick(state);
        let without_entries =
            raft.members().all().filter(|member| self.full_disks.withholds_entries(raft, member, disk));
        without_entries.for_each(|member| sender.postpone(member.id, now.mono));
        let gives_way =
            disk.yield_to_snapshot(raft, state, may.snapshot && sender.voter_awaits_snapshot(raft, now.mono));
        if !receiver.installing() && !receiver.incoming() {
            disk.drop_abandoned_file(raft, out);
            if may.checkpoint && !gives_way && !sender.sends() {
                disk.begin_due_checkpoint(raft, state, out);
            }
        }
        receiver.ask_for_state(raft, state, now.mono, out);
        sender.tick(raft, state, may.snapshot, now);
        match &mut self.leading {
            Some(leading) => {
                // A merge can have moved it.
                state.clock.wait_for_phase(now);
                leading.pacing.tick();
                leading.retention.follow_members(raft, present, now.mono);
                leading.retention.truncate(raft, state, sender.needs_log_after(raft), now.mono);
            }
            None => {
                raft.awaited.members.clear();
                self.follower_lease.tick(raft, state, &mut self.renewal, now, out);
            }
        }
    }

    /// Call this with each tick of a leader, unless the members must stay. `only_demotes` keeps each replica on its node.
    pub(crate) fn change_members(&mut self, only_demotes: bool, now: Now) {
        if self.membership.propose_step(&mut self.raft, only_demotes)
            && let Some(leading) = &mut self.leading
        {
            leading.lease.proposed(self.raft.last_index().0, now.mono);
        }
    }

    fn may_campaign(&self, now: Now) -> bool {
        // A promise lasts its full time, even if ticks were late. A replica must not campaign before an installed
        // snapshot is durable: raft-rs would look for entries that the snapshot has replaced.
        !self.promised(now) && !self.receiver.installs(&self.raft) && !self.disk.begins() && !self.state.lacks_state()
    }

    // ---- sleep -------------------------------------------------------------------------------------------------

    /// Call this at the end of each tick of a leader.
    pub(crate) fn invite_to_sleep(&mut self, activity: Activity, out: &mut Effects) {
        let sleeps = self.raft.invite_to_sleep(self.is_quiet(activity), out);
        self.rest_if(sleeps);
    }

    fn is_at_rest(&self) -> bool {
        self.raft.committed() == self.last_index()
            && self.applied() == self.last_index()
            && self.unpersisted.is_empty()
            && !self.state.lacks_state()
            && !self.disk.owes_checkpoint()
            && !self.disk.is_checkpoint_due()
            && !self.raft.is_transferring()
    }

    /// Whether a leader has no work, also none that no message would trigger.
    fn is_quiet(&self, activity: Activity) -> bool {
        activity == Activity::Idle
            && self.is_at_rest()
            && self.raft.members().learners.is_empty()
            && !self.sender.sends()
            && !self.membership.wants_change(&self.raft)
    }

    fn rest_if(&mut self, sleeps: bool) {
        if sleeps {
            self.leading.iter_mut().for_each(|leading| leading.lease.rest());
            self.state.close_cell();
        }
    }

    // ---- the start and the end of a role -------------------------------------------------------------------------

    /// Call this after everything that may change the role. Returns whether the leadership is another one.
    #[inline]
    pub(crate) fn note_role(&mut self, now: Now, out: &mut Effects) -> bool {
        let Some([before, present]) = self.raft.note_leadership() else { return false };
        out.host.roles.push(self.shard());
        if before.leads && (!present.leads || before.term != present.term) {
            self.stop_leading();
        }
        if present.leads && self.leading.is_none() {
            self.begin_leading(now);
        }
        true
    }

    fn begin_leading(&mut self, now: Now) {
        if self.state.clock.is_away() {
            self.state.clock.lead_after_absence(self.state.wall_clock(&self.raft, now));
        }
        self.state.clock.wait_for_phase(now);
        self.counts.elections += 1;
        self.grants = Default::default();
        let leading = self.leading.insert(LeaderState::default());
        leading.pacing.list_followers(&mut self.raft);
        // The empty entry that starts a leadership counts as a proposal. None of its messages has left yet.
        leading.lease.proposed(self.raft.last_index().0, now.mono);
    }

    fn stop_leading(&mut self) {
        self.send_deferred();
        self.leading = None;
        self.sender.stop(&mut self.raft, &mut self.state);
        self.data_mut().into_iter().for_each(|data| data.forget_victims());
    }

    /// Transfers leadership to `to` if that voter is nearly up to date. Returns whether it has started.
    pub fn transfer(&mut self, to: ReplicaId) -> bool {
        let Group { raft, leading: Some(leading), .. } = self else { return false };
        // Excludes voters that leave in a joint configuration.
        let is_voter = raft.members().voters.iter().any(|voter| voter.id == to);
        if !raft.leads() || to == raft.id() || !is_voter || self.sender.lacks_state(to) {
            return false;
        }
        if raft.is_transferring() {
            return true;
        }
        // The pending change may remove the vote of `to`.
        if raft.consensus.has_unapplied_change() {
            return false;
        }
        let last = raft.last_index().0;
        let is_close = raft.consensus.progress(to.0).is_some_and(|p| p.recent_active && p.matched + 1024 >= last);
        // Also for the next attempt: a sleeping leader does not hear of the follower.
        raft.wake();
        if is_close {
            // Before a TimeoutNow can leave: a forced vote ignores promises.
            if !planted(Mutant::TransferUnderLease) {
                leading.lease.suspend(last);
                self.state.close_cell();
            }
            leading.pacing.send_deferred(raft);
            raft.consensus.transfer_to(to.0);
        }
        is_close
    }

    /// Call this during a transfer, before each Ready. While it is held, the other voter does not campaign.
    pub(crate) fn hold_transfer(&mut self, is_held: bool) {
        let Group { raft, leading: Some(leading), .. } = self else { return };
        let was_held = std::mem::replace(&mut leading.is_transfer_held, is_held);
        if was_held && !is_held {
            raft.consensus.repeat_timeout_now();
        }
    }

    /// Stops for good.
    pub(crate) fn end(&mut self, out: &mut Effects) {
        self.raft.end();
        out.host.roles.push(self.shard());
        self.published().inspect(|published| published.retire());
        self.stop_leading();
        self.unpersisted.clear();
    }

    /// Gives up its role, because its disk went back in time. [`Group::retire_running`] follows.
    pub(crate) fn resign(&mut self, out: &mut Effects) {
        self.forks.give_up_if_only_voter(&self.raft, out);
        self.raft.wake();
        self.raft.consensus.become_follower();
    }

    /// Retires a member that has worked since its start.
    pub(crate) fn retire_running(&mut self, out: &mut Effects) {
        self.raft.consensus.drop_messages();
        self.unpersisted.drop_messages();
        self.published().inspect(|published| published.retire());
        self.raft.retire();
        out.host.roles.push(self.shard());
        if self.disk.is_durable() && !self.state.is_blank {
            out.host.writes.push(LogWrite { replica: self.raft.id(), retire: true, ..LogWrite::default() });
        }
    }

    /// Lets its log time stand still for up to `most`, if it leads and is ahead of `other`. It stays awake.
    pub(crate) fn slow_down(&mut self, other: LogClock, most: Duration, now: Now) {
        self.raft.wake();
        if self.leads() && !planted(Mutant::MergeJumpsTime) {
            self.state.clock.wait_for(other, most, now);
        }
    }

    // ---- leases ------------------------------------------------------------------------------------------------

    /// Whether it can answer a linearizable read without messages.
    pub fn holds_lease(&self, now: Now) -> bool {
        self.renewal.allows_lease(&self.raft)
            && self.leading.as_ref().is_some_and(|leading| leading.lease.holds(now.mono))
    }

    /// Whether it must not vote for another candidate.
    pub fn promised(&self, now: Now) -> bool {
        self.promise.binds(now.mono) && !planted(Mutant::NoPromise)
            || self.grants.forbids_vote(now.mono) && !self.raft.leads()
    }

    /// Opens the keys to readers on other threads while it has a lease, unless it leads and the caches of clients are behind.
    pub(crate) fn publish(&mut self, caches_are_current: bool, now: Now) {
        let own = self.leading.as_ref().filter(|leading| leading.last_shown.is_none()).map(|leading| &leading.lease);
        let own =
            own.filter(|lease| self.renewal.allows_lease(&self.raft) && !lease.suspended()).map(|lease| lease.until());
        let until = self.follower_lease.publish_tail(&self.raft, &self.state, now.mono).or(own);
        let Some(machine) = self.data() else { return };
        machine.published().set_has_lease(own.is_some() || self.follower_lease.is_held());
        match until.filter(|_| caches_are_current && !machine.has_prepared_effects() && !machine.hides_keys()) {
            Some(until) => {
                let running = self.state.clock.running();
                machine.published().set_clock_is_coarse(self.follower_lease.has_coarse_clock());
                machine.published().set_clock(self.follower_lease.latest_clock().map_or(running, |at| at.max(running)));
                machine.published().cell().open(self.term().0, machine.epoch().0, until.0);
            }
            None => self.state.close_cell(),
        }
    }

    /// Reads under a lease must not see entries after these: `last` while messages are on their way, and `invalidated` while
    /// the caches of clients are behind.
    pub(crate) fn show_until(&mut self, last: Option<LogIndex>, invalidated: Option<LogIndex>) {
        if let Some(leading) = &mut self.leading {
            (leading.last_shown, leading.invalidated) = (last, invalidated);
        }
    }

    /// A read has used the lease, perhaps on another thread.
    pub(crate) fn lease_used(&mut self) {
        self.renewal.lease_used();
    }

    /// Call this with each tick of a leader. It renews the lease while reads use it. A suspended lease needs an entry:
    /// `propose` returns whether it has queued one. Returns the context of a round that has begun.
    pub(crate) fn renew_lease(
        &mut self,
        is_in_round: bool,
        propose: impl FnOnce(&mut Group) -> bool,
        now: Now,
    ) -> Option<u64> {
        let mut context = None;
        if self.renewal.take_wanted() && self.renewal.allows_lease(&self.raft) {
            self.raft.postpone_sleep();
            let (lease, early) = (&self.leading.as_ref()?.lease, self.raft.timing().lease() * 3 / 4);
            if !lease.suspended() {
                context = (lease.until() < now.mono.after(early) && !is_in_round).then(|| self.begin_round());
            } else if lease.needs_entry() && !self.raft.is_transferring() && propose(self) {
                self.leading.as_mut()?.lease.expect_entry();
            }
        }
        self.renewal.set_renewing(self.holds_lease(now) && (is_in_round || context.is_some()));
        context
    }

    /// Asks a majority whether it still leads. Returns the context of the answer.
    pub(crate) fn begin_round(&mut self) -> u64 {
        self.counts.rounds += 1;
        let (prefix, context) = &mut self.read_context;
        *context += u64::from(!planted(Mutant::ReusedReadContext));
        self.raft.consensus.read_index([prefix.to_le_bytes(), context.to_le_bytes()].concat());
        *context
    }

    /// A majority has answered the round that began at `issued`.
    pub(crate) fn round_confirmed(&mut self, issued: MonoTime, now: MonoTime) {
        let from = if planted(Mutant::LeaseFromReply) { now } else { issued };
        self.leading.iter_mut().for_each(|leading| leading.lease.confirmed(from, self.raft.timing()));
    }

    /// The node stops soon, and writes must not wait for it.
    pub(crate) fn release_lease_for_good(&mut self, now: Now, out: &mut Effects) {
        self.follower_lease.release_for_good(&self.raft, &self.state, now, out);
    }
}

/// What comes with a message of Raft.
struct Header {
    from: (NodeId, Process),
    from_leader: bool,
    log_time: u64,
    floor: u64,
}

/// Whether a message passes a voter's promise. Its sender already leads by a majority without promises, or the old
/// leader asked for the election.
fn passes_promise(m: &Message) -> bool {
    match m.msg_type {
        MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => true,
        MessageType::MsgRequestVote => m.context[..] == *FORCED,
        _ => false,
    }
}
