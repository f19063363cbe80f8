//! A leader as a participant of wide jobs. See `docs/design/wide-jobs.md`.
//!
//! ```text
//!   free --Hold--> one batch of writes --the log is applied--> held --Prepare--> prepared --Finish--> free
//!                                                                \--Finish, or no renewal------------/
//! ```
//!
//! Safety does not depend on holds. A leader proposes `Prepare` only directly after the entry whose state the job has
//! read, and Raft commits an entry only after those before it.

use super::turns::{Granted, HOLD_TIMEOUT};
use super::{Machine, Replica};
use crate::JobId;
use crate::effect::Effects;
use crate::message::{Answer, Ticket, WideReport, WideStep};
use bytes::Bytes;
use crema_core::extras::changes::Position;
use crema_core::log::commit::Step;
use crema_core::mutant::{Mutant, planted};
use crema_core::operation::large::Long;
use crema_core::script_job::{Base, Held, ShardDraft};
use crema_core::task::Task;
use crema_core::version::WIDE_VERSION;
use crema_core::{LargeEntry, LogIndex, MonoTime, NodeId, Now, ShardId, StateMachine, WideId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The longest time that a hold can ask for.
const MAX_HOLD_TIMEOUT: Duration = Duration::from_secs(30);
/// Stands for the index of a large entry until its last chunk is proposed.
const UNPROPOSED: LogIndex = LogIndex(u64::MAX);

#[derive(Default)]
pub(super) struct Holds {
    /// In the order of their arrival, at most one for each home.
    waiting: VecDeque<Asked>,
    pub(super) hold: Option<Hold>,
    /// The last job of each home whose hold has ended. No job gets a second one.
    ended: BTreeMap<ShardId, WideId>,
    /// The next hold waits until the queue has given up more than so many writes, or has none to give.
    batch_after: Option<u64>,
    /// The unapplied `Prepare` or `Decide`.
    pub(super) logging: Option<(WideId, LogIndex, Ticket)>,
    /// Reaches the jobs of this shard as their home.
    pub(super) own_ticket: Option<Ticket>,
    /// An outcome that is not proposed yet.
    outcome: Option<(WideId, bool)>,
    /// The index of the last `Finish` that this leader has proposed.
    finish: LogIndex,
    /// When it first saw that the shard is prepared for this job.
    prepared_since: Option<(WideId, MonoTime)>,
}

#[derive(Clone, Copy)]
pub(super) struct Asked {
    pub(super) job: WideId,
    ticket: Ticket,
    room: u64,
    until: MonoTime,
}

pub(super) struct Hold {
    pub(super) asked: Asked,
    pub(super) held: Held,
    /// For a job whose node lacks the replica, with the number of its last step.
    draft: Option<(Draft, u32)>,
}

enum Draft {
    Idle(Box<ShardDraft>),
    /// A worker executes the last step. The ticket gets its result.
    Executing(JobId, Ticket, Task<(Box<ShardDraft>, Bytes)>),
}

impl Holds {
    /// Whether a worker executes a step on the draft.
    pub(super) fn executes(&self) -> bool {
        matches!(self.hold, Some(Hold { draft: Some((Draft::Executing(..), _)), .. }))
    }

    /// The last chunk of a large entry has this index.
    pub(super) fn logs_at(&mut self, last: LogIndex) {
        self.logging.iter_mut().filter(|(_, index, _)| *index == UNPROPOSED).for_each(|(_, index, _)| *index = last);
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.hold.is_none() && self.logging.is_none() && self.outcome.is_none()
    }

    pub(super) fn has_work(&self) -> bool {
        self.outcome.is_some() || self.hold.is_none() && !self.waiting.is_empty()
    }

    fn has_ended(&self, job: WideId) -> bool {
        self.ended.get(&job.home).is_some_and(|last| *last >= job)
    }
}

impl Replica {
    /// Takes a step of a wide job.
    pub fn wide_step(&mut self, job: WideId, step: WideStep, ticket: Ticket, now: Now, out: &mut Effects) {
        if let (WideStep::Ask { participant }, true) = (&step, planted(Mutant::DeposedHomeAnswers)) {
            return self.report_outcome(job, *participant, ticket, now.mono, out);
        }
        if !self.admit_or_refuse(true, ticket, out) {
            return;
        }
        let report = match step {
            WideStep::Turn => {
                let granted = self.leader.turns.ask(job, ticket, now.mono);
                return self.grant_turn(granted, out);
            }
            WideStep::EndTurn => {
                let granted = self.leader.turns.end(job);
                return self.grant_turn(granted, out);
            }
            WideStep::Hold { room, for_ms } => {
                self.rest_from_deferring(now.mono);
                let until = now.mono.after(Duration::from_millis(for_ms.into()).min(MAX_HOLD_TIMEOUT));
                self.ask_for_hold(Asked { job, ticket, room, until })
            }
            WideStep::Execute { at, number, ops } => self.execute_on_draft(job, (at, number), ops, ticket, out),
            WideStep::Prepare { at, effects } => self.prepare(job, at, &effects, ticket, now, out),
            WideStep::Finish { has_committed } => return self.finish(job, has_committed),
            WideStep::Ask { participant } => return self.report_outcome(job, participant, ticket, now.mono, out),
        };
        out.host.answers.extend(report.map(|report| (self.shard, ticket, Answer::Wide(Box::new((job, report))))));
    }

    /// Takes the outcome of a job. It ends the job's hold, and its prepared effects.
    pub fn finish(&mut self, job: WideId, has_committed: bool) {
        if !self.leads() {
            return;
        }
        self.end_hold_of(job);
        // The heir takes a sealed state.
        let is_over = !(has_committed && self.is_sealed());
        if is_over && self.open_job().is_some_and(|open| open == job || planted(Mutant::FinishOtherJob)) {
            self.leader.holds.outcome = Some((job, has_committed));
        }
    }

    /// The job whose home this leader should ask for the outcome, because it has waited for `patience`.
    pub fn overdue_job(&self, now: MonoTime, patience: Duration) -> Option<WideId> {
        let (job, since) = self.leader.holds.prepared_since?;
        (self.open_job() == Some(job) && now.since(since) >= patience).then_some(job)
    }

    /// The state of a held shard, if this replica has exactly that. Another node can lead it.
    pub(crate) fn base_at(&self, held: &Held) -> Option<Box<Base>> {
        let machine = self.trusted_machine().filter(|machine| machine.position() == held.position)?;
        Some(Box::new(machine.base(held.stamp, held.wall_offset)))
    }

    /// Whether it has the entries up to that state, and only needs to apply them.
    pub(crate) fn will_reach(&self, Held { position, .. }: &Held) -> bool {
        self.trusted_machine().is_some_and(|machine| machine.epoch() == position.epoch)
            && self.applied() < position.index
            && position.index <= self.last_index()
    }

    fn trusted_machine(&self) -> Option<&StateMachine> {
        self.machine.data().filter(|_| !self.cannot_serve() && !self.has_no_state())
    }

    #[inline]
    pub(super) fn is_prepared(&self) -> bool {
        self.machine.data().is_some_and(|machine| machine.prepared().is_some())
    }

    /// Whether it proposes nothing until a job on another node goes on.
    pub fn is_paused(&self) -> bool {
        self.leader.holds.hold.is_some()
            || self.is_splitting()
            || self.open_job().is_some() && !planted(Mutant::EvictWhilePrepared)
    }

    /// Whether wide jobs keep the leader awake.
    pub(super) fn has_wide_work(&self) -> bool {
        !self.leader.holds.is_idle() || !self.leader.turns.is_empty() || !self.leader.wide_queue.is_empty()
    }

    /// The job for which the end of the log is prepared. A new leader knows this only after it has applied its log.
    fn open_job(&self) -> Option<WideId> {
        let holds = &self.leader.holds;
        let preparing = holds.logging.map(|(job, ..)| job).filter(|job| job.home != self.shard);
        preparing.or(self.machine.data().and_then(StateMachine::prepared)).filter(|_| holds.finish <= self.applied())
    }

    fn grant_turn(&self, granted: Granted, out: &mut Effects) {
        let answer = |(job, ticket)| (self.shard, ticket, Answer::Wide(Box::new((job, WideReport::Turn))));
        out.host.answers.extend(granted.map(answer));
    }

    fn ask_for_hold(&mut self, asked: Asked) -> Option<WideReport> {
        let job = asked.job;
        // The home renews the hold until large effects have arrived.
        if self.leader.holds.logging.is_some_and(|(logging, ..)| logging == job && job.home != self.shard) {
            return None;
        }
        if self.leader.holds.has_ended(job) {
            return Some(WideReport::Failed);
        }
        if let Some(hold) = self.leader.holds.hold.as_mut().filter(|hold| hold.asked.job == job) {
            hold.asked.until = hold.asked.until.max(asked.until);
            return Some(WideReport::Held(Box::new(hold.held)));
        }
        // The home has given up its earlier jobs.
        self.end_holds(|other| other.job.home == job.home && other.job < job);
        let holds = &mut self.leader.holds;
        if holds.waiting.is_empty() {
            holds.batch_after = Some(self.leader.queue.taken);
        }
        match holds.waiting.iter_mut().find(|other| other.job.home == job.home) {
            Some(other) if other.job == job => *other = asked,
            Some(_) => {}
            None => holds.waiting.push_back(asked),
        }
        None
    }

    /// A split waits among the jobs, under the name of the meta group.
    pub(super) fn hold_for_split(&mut self, ticket: Ticket, now: Now) {
        self.rest_from_deferring(now.mono);
        let job = WideId { home: ShardId::META, ..WideId::default() };
        self.ask_for_hold(Asked { job, ticket, room: 0, until: now.mono.after(HOLD_TIMEOUT) });
    }

    fn end_hold_of(&mut self, job: WideId) {
        self.end_holds(|asked| asked.job == job);
        // Its `Hold` may still arrive.
        self.leader.holds.ended.entry(job.home).and_modify(|last| *last = job.max(*last)).or_insert(job);
    }

    /// Ends the hold and the waiting ones that `ends` selects.
    fn end_holds(&mut self, ends: impl Fn(&Asked) -> bool) {
        let holds = &mut self.leader.holds;
        holds.waiting.retain(|asked| !ends(asked));
        if let Some(Hold { asked: Asked { job, .. }, .. }) = holds.hold.take_if(|hold| ends(&hold.asked)) {
            holds.ended.entry(job.home).and_modify(|last| *last = job.max(*last)).or_insert(job);
            holds.batch_after = Some(self.leader.queue.taken);
            // Only the home's own job runs during a hold.
            self.scripts.stop_job();
        }
        self.leader.queue.hold_room = holds.waiting.front().map_or(0, |asked| asked.room);
    }

    /// The jobs of this node will not go on.
    pub(super) fn end_holds_of_node(&mut self, node: NodeId) {
        self.end_holds(|asked| asked.ticket.origin == node);
        self.leader.turns.end_of_node(node);
    }

    /// As if all holds had timed out.
    #[cfg(feature = "sim")]
    pub(crate) fn end_all_holds(&mut self) {
        self.end_holds(|_| true);
    }

    pub(super) fn end_silent_holds(&mut self, now: Now, out: &mut Effects) {
        let granted = self.leader.turns.end_silent(now.mono);
        self.grant_turn(granted, out);
        self.end_holds(|asked| asked.until <= now.mono);
        let (open, since) = (self.open_job(), &mut self.leader.holds.prepared_since);
        *since = open.map(|job| since.filter(|(known, _)| *known == job).unwrap_or((job, now.mono)));
        if let Some(job) = self.overdue_job(now.mono, HOLD_TIMEOUT).filter(|_| planted(Mutant::AbortOnTimeout)) {
            self.finish(job, false);
        }
        let gives_up = planted(Mutant::UnsealOnTimeout) && self.is_sealed();
        if let Some(job) = self.overdue_job(now.mono, Duration::ZERO).filter(|_| gives_up) {
            self.finish(job, false);
        }
    }

    /// Proposes what the holds allow, and grants the next one.
    pub(super) fn propose_between_holds(&mut self, now: Now, out: &mut Effects) {
        self.propose_finish(now, out);
        if self.is_paused() {
            return;
        }
        let Some(asked) = self.leader.holds.waiting.front().copied() else { return self.propose_writes(now, out) };
        self.leader.queue.hold_room = asked.room;
        if self.leader.holds.batch_after.is_some() || !self.has_room_for_hold() || self.scripts.has_job() {
            // Effects do not pass the queue, so nothing else would make room for them in time.
            self.make_room(self.leader.queue.room(), now);
            self.propose_writes(now, out);
            if self.is_between_chunks() {
                return;
            }
            let queue = &self.leader.queue;
            let has_more = queue.has_scripts() && !queue.begins_wide() && self.writes_that_fit() > 0;
            self.leader.holds.batch_after.take_if(|taken| queue.taken > *taken || !has_more);
        }
        self.propose_version(now, out);
        let is_free = self.leader.holds.batch_after.is_none() && !self.scripts.has_job() && self.has_room_for_hold();
        if is_free && self.applied() == self.last_index() && self.leads_with_all_applied() && !self.is_prepared() {
            self.grant_hold(asked, now, out);
        }
    }

    fn grant_hold(&mut self, asked: Asked, now: Now, out: &mut Effects) {
        let Some(machine) = self.machine.data().filter(|machine| machine.version().at_least(WIDE_VERSION)) else {
            return;
        };
        if asked.job.home.is_meta() {
            self.leader.holds.waiting.pop_front();
            return self.propose_split(now, out);
        }
        let (stamp, position, range) = (self.stamp(now), machine.position(), machine.table().range());
        let (wall_offset, used, limits) = (self.wall_offset(stamp, now), machine.used(), machine.limits());
        let held = Held { position, range, stamp, wall_offset, used, limits, reserve: self.memory.reserve() };
        self.leader.holds.waiting.pop_front();
        if asked.job.home == self.shard {
            self.leader.holds.own_ticket = Some(asked.ticket);
        }
        self.leader.holds.hold = Some(Hold { asked, held, draft: None });
        self.leader.queue.hold_room = 0;
        self.memory.hold_granted(asked.room);
        // The job reads the replica on its own node, which learns of a commit only with the next entry.
        let reader = self.members.all().find(|member| member.node == asked.ticket.origin && member.id != self.id);
        if let Some(id) = reader.map(|member| member.id.0).filter(|id| self.raw.raft.prs().get(*id).is_some()) {
            self.raw.raft.send_append(id);
        }
        let report = WideReport::Held(Box::new(held));
        out.host.answers.push((self.shard, asked.ticket, Answer::Wide(Box::new((asked.job, report)))));
    }

    fn execute_on_draft(
        &mut self,
        job: WideId,
        (at, number): (Position, u32),
        ops: Bytes,
        ticket: Ticket,
        out: &mut Effects,
    ) -> Option<WideReport> {
        let hold = self.leader.holds.hold.as_mut().filter(|hold| (hold.asked.job, hold.held.position) == (job, at));
        let (Some(Hold { held, draft, .. }), Machine::Data(machine)) = (hold, &self.machine) else {
            return Some(WideReport::Failed);
        };
        let new = || (Draft::Idle(Box::new(ShardDraft::new(machine.base(held.stamp, held.wall_offset)))), 0);
        let mut idle = match draft.take().unwrap_or_else(new) {
            (Draft::Idle(idle), last) if number == last + 1 => idle,
            // A repetition must not be executed.
            other => return draft.replace(other).and(None),
        };
        let task = Task::new(move || {
            let result = idle.execute_all(&ops).encode();
            (idle, result)
        });
        let id = self.start_task(task.runner(), out);
        self.leader.holds.hold.as_mut()?.draft = Some((Draft::Executing(id, ticket, task), number));
        None
    }

    pub(super) fn draft_step_done(&mut self, id: JobId, out: &mut Effects) {
        let Some(Hold { asked: Asked { job, .. }, draft, .. }) = &mut self.leader.holds.hold else { return };
        let is_awaited =
            |(draft, _): &mut (Draft, u32)| matches!(draft, Draft::Executing(awaited, ..) if *awaited == id);
        let (job, Some((Draft::Executing(_, ticket, task), number))) = (*job, draft.take_if(is_awaited)) else {
            return;
        };
        let report = match task.take() {
            Some((idle, result)) => {
                *draft = Some((Draft::Idle(idle), number));
                WideReport::Executed { number, result }
            }
            None => {
                self.end_hold_of(job);
                WideReport::Failed
            }
        };
        out.host.answers.push((self.shard, ticket, Answer::Wide(Box::new((job, report)))));
    }

    fn prepare(
        &mut self,
        job: WideId,
        at: Position,
        effects: &Bytes,
        ticket: Ticket,
        now: Now,
        out: &mut Effects,
    ) -> Option<WideReport> {
        if self.open_job() == Some(job) {
            return None;
        }
        // The home's table may be newer than that of this node.
        if Long::of_effects(effects).is_some() && !self.machine.data().is_some_and(|data| data.version().allows_large())
        {
            return Some(WideReport::Failed);
        }
        let hold = self.leader.holds.hold.as_ref().filter(|hold| hold.asked.job == job).map(|hold| hold.held);
        let time = match hold {
            Some(held) if held.position == at && at.index == self.last_index() => (held.stamp, held.wall_offset),
            _ if planted(Mutant::PrepareIgnoresIndex) && self.open_job().is_none() && !self.scripts.has_job() => {
                (self.stamp(now), self.wall_offset(self.stamp(now), now))
            }
            _ => return Some(WideReport::Failed),
        };
        let entry = Step::prepare(job, effects.clone(), time.0, time.1);
        (!self.log_step(job, (entry, Vec::new()), ticket, now, out)).then_some(WideReport::Failed)
    }

    /// Ends the hold with `Prepare` or `Decide`. Returns whether Raft has taken the entry.
    pub(super) fn log_step(
        &mut self,
        job: WideId,
        (entry, tickets): (LargeEntry, Vec<Ticket>),
        ticket: Ticket,
        now: Now,
        out: &mut Effects,
    ) -> bool {
        self.end_hold_of(job);
        let is_taken = self.propose_job_entry(entry, tickets, now, out);
        if is_taken {
            let index = if self.leader.unproposed.is_some() { UNPROPOSED } else { self.last_index() };
            self.leader.holds.logging = Some((job, index, ticket));
        }
        is_taken
    }

    /// Call this after each applied entry.
    #[inline]
    pub(super) fn report_logged(&mut self, applied: LogIndex, now: MonoTime, out: &mut Effects) {
        let Some((job, _, ticket)) = self.leader.holds.logging.take_if(|(_, index, _)| *index == applied) else {
            return;
        };
        let answer = Answer::Wide(Box::new((job, WideReport::Logged)));
        match job.home == self.shard && planted(Mutant::FinishBeforeInvalidation) {
            true => out.host.answers.push((self.shard, ticket, answer)),
            false => self.answer(ticket, answer, now, out),
        }
    }

    fn propose_finish(&mut self, now: Now, out: &mut Effects) {
        let Some((job, has_committed)) = self.leader.holds.outcome else { return };
        let last = self.last_index();
        let entry = Step::Finish(job, has_committed).encode(self.stamp(now), 0);
        self.propose_entries(vec![(entry, Vec::new())], now, out);
        if self.last_index() > last {
            (self.leader.holds.outcome, self.leader.holds.finish) = (None, self.last_index());
            // A prepared shard has ignored it.
            self.versions.forget_proposal();
        }
    }
}
