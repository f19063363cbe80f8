//! Messages and ticks, and the roles that they cause.

use super::Group;
use super::backup::MayBegin;
use super::forks::Forks;
use super::leader_state::LeaderState;
use super::snapshot_receiver::NeedsLog;
use crate::disk_room::DiskRoom;
use crate::effect::{Effects, LogWrite};
use crate::members::Member;
use crate::message::{Body, Envelope};
use crema_core::mutant::{Mutant, planted};
use crema_core::store::KeyUses;
use crema_core::{LogClock, NodeId, Now, Process, ReplicaId};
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
                self.leases().take_step((id, from.1), term, step, envelope.log_time, now, out)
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
            m.index = self.leases().limit_acknowledgement(sender, m.index);
        }
        self.raft.consensus.step(m);
        self.receiver.drop_outdated(&self.raft, &self.state);
        let consensus = &self.raft.consensus;
        if from_leader && consensus.leader() == sender && consensus.term() == term {
            self.leases().heard_leader(from, now.mono);
            self.succession.end();
            if self.raft.consensus.log().last_term() == term {
                self.state.clock.hear_leader(term, log_time, true, now);
            }
        }
        self.state.catch_up(now);
        if let Some(log) = candidate {
            let may_campaign = self.may_campaign(now);
            self.succession.overtake(&mut self.raft, ReplicaId(sender), log, may_campaign);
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
        let was_holder = self.leases().end_grants_to(process);
        if self.raft.cannot_serve() || !self.leases().end_promise_to(node, process) {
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
        self.leases().tick(now, out);
        self.snapshots().tick(may, now, out);
        let Group { raft, state, sender, .. } = self;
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
        let leading = self.leading.insert(LeaderState::default());
        leading.pacing.list_followers(&mut self.raft);
        self.leases().began_to_lead(now.mono);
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
        self.leases.has_leader_lease(&self.raft, self.leading.as_ref(), now.mono)
    }

    /// Whether it must not vote for another candidate.
    pub fn promised(&self, now: Now) -> bool {
        self.leases.is_vote_forbidden(&self.raft, now.mono)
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
