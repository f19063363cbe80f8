//! A leader as the home of wide jobs: it gives them its requests, and logs their decision. The host runs the steps in
//! between. See `docs/design/wide-jobs.md`.

use super::Replica;
use super::queue::{Queued, QueuedWrite, Source};
use crate::effect::Effects;
use crate::input::JobId;
use crate::message::{Answer, Ticket, WideReport};
use crema_core::limits::MAX_JOB_REQUESTS;
use crema_core::mutant::{Mutant, planted};
use crema_core::script_job::{JobRequest, JobResult, Opened};
use crema_core::{MonoTime, Now, OpError, ShardId, SlotRange, WideId};

/// The first writes of a queue. They stay there until their `Decide` is proposed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Batch {
    source: Source,
    /// See [`super::queue::Queue::taken`].
    taken: u64,
    pub(crate) writes: usize,
    /// Whether the first one only gets an error. Then the job needs no other shard.
    pub(crate) is_refused: bool,
}

/// What has become of a started job.
pub(crate) enum Progress {
    Running,
    Done(JobResult),
    /// Its hold has ended, or it was abandoned.
    Gone,
}

impl Replica {
    #[inline]
    pub(crate) fn has_wide_requests(&self) -> bool {
        !self.leader.wide_queue.is_empty() || self.leader.queue.begins_wide()
    }

    /// Names a new attempt. `None` unless it leads.
    pub(crate) fn next_wide_id(&mut self) -> Option<WideId> {
        let epoch = self.machine.data().filter(|_| self.leads_with_all_applied())?.epoch();
        self.leader.last_wide_job += 1;
        Some(WideId { home: self.shard, epoch, term: self.term(), number: self.leader.last_wide_job })
    }

    /// Whether it is still the leader that has named the job.
    pub(crate) fn leads_job(&self, job: WideId) -> bool {
        let is_same_log = self.machine.data().is_some_and(|machine| machine.epoch() == job.epoch);
        self.leads() && !self.failed && self.term() == job.term && is_same_log
    }

    /// The requests for the next wide job. The queue whose first write has waited longer goes first.
    pub(crate) fn wide_batch(&self, only_one: bool) -> Option<Batch> {
        let since =
            |source| self.queue(source).writes().next()?.script.filter(|script| script.is_wide).map(|s| s.since);
        let (_, source) =
            [Source::Shard, Source::Wide].into_iter().filter_map(|s| Some((since(s)?, s))).min_by_key(|s| s.0)?;
        let queue = self.queue(source);
        let is_refused = |write: &QueuedWrite| self.refusal_of(write, OpError::ScriptsBusy).is_some();
        let first_is_refused = queue.writes().next().is_some_and(is_refused);
        let fits = |write: &&QueuedWrite| match first_is_refused {
            true => is_refused(write),
            false => source == Source::Wide || JobRequest::fits_wide_job(&write.ops),
        };
        let writes = queue.writes().take(if only_one { 1 } else { MAX_JOB_REQUESTS }).take_while(fits).count();
        Some(Batch { source, taken: queue.taken, writes, is_refused: first_is_refused })
    }

    /// Whether the first write of the batch has waited too long, and only needs its error now.
    pub(crate) fn is_overdue(&self, batch: Batch) -> bool {
        let first = self.queue(batch.source).writes().next();
        !batch.is_refused && first.is_some_and(|write| self.refusal_of(write, OpError::ScriptsBusy).is_some())
    }

    /// Shows the slots that the requests name. Returns whether they have scripts, which can use further ones.
    pub(crate) fn declared_slots(&self, batch: Batch, mut show: impl FnMut(SlotRange)) -> bool {
        let writes = self.queue(batch.source).writes().take(batch.writes);
        writes.filter(|write| JobRequest::declared_slots(&write.ops, &mut show)).count() > 0
    }

    /// Starts the job, which must hold this shard. A request that has waited too long gets `late`.
    pub(crate) fn start_wide_job(
        &mut self,
        job: WideId,
        batch: Batch,
        others: Vec<Opened>,
        late: OpError,
        out: &mut Effects,
    ) -> Option<JobId> {
        let held = self.leader.holds.hold.as_ref().filter(|hold| hold.asked.job == job)?.held;
        let machine = self.machine.data().filter(|machine| machine.position() == held.position)?;
        let writes =
            if planted(Mutant::StampBeforeRequest) && batch.source == Source::Wide { usize::MAX } else { batch.writes };
        let requests = self.job_requests(batch.source, writes, late);
        let writes = Some(requests.len()).filter(|_| self.queue(batch.source).taken == batch.taken)?;
        let job = machine.wide_job(job, (held.stamp, held.wall_offset), requests, held.reserve, others);
        Some(self.hand_over(job, batch.source, writes, out))
    }

    pub(crate) fn wide_job_progress(&mut self, id: JobId) -> Progress {
        self.scripts.take_result(id).map_or(Progress::Gone, |result| result.map_or(Progress::Running, Progress::Done))
    }

    /// Proposes the job's entry. If this returns `false`, the job will never commit.
    pub(crate) fn decide(&mut self, job: WideId, batch: Batch, result: JobResult, now: Now, out: &mut Effects) -> bool {
        let hold = self.leader.holds.hold.as_ref().filter(|hold| hold.asked.job == job && self.leads_job(job));
        let is_next = hold.is_some_and(|hold| hold.held.position.index == self.last_index());
        let is_forced = planted(Mutant::DecideIgnoresIndex) && self.leads_job(job) && !self.is_prepared();
        let Some(ticket) = self.leader.holds.own_ticket.filter(|_| is_next || is_forced) else { return false };
        let queue = self.queue_mut(batch.source);
        if queue.taken != batch.taken {
            return false;
        }
        let tickets = queue.take(result.requests, false).iter().filter_map(Queued::write).map(|w| w.ticket).collect();
        self.log_step(job, (result.entry.into(), tickets), ticket, now, out)
    }

    /// Answers a prepared shard, unless the outcome is open or only a later leader can know it.
    pub(super) fn report_outcome(
        &mut self,
        job: WideId,
        participant: ShardId,
        ticket: Ticket,
        now: MonoTime,
        out: &mut Effects,
    ) {
        let Some(machine) = self.machine.data() else { return };
        let holds = &self.leader.holds;
        let is_open = holds.hold.as_ref().is_some_and(|hold| hold.asked.job == job)
            || holds.logging.is_some_and(|(logging, ..)| logging == job);
        // A `Decide` has the term of its job. So it comes before each entry of a later term, or never.
        let is_over = (machine.epoch(), self.applied_term) > (job.epoch, job.term)
            || self.leads_job(job) && !is_open
            || planted(Mutant::DeposedHomeAnswers) && !is_open;
        let has_committed = machine.has_committed(job, participant);
        if has_committed || is_over {
            let report = WideReport::Outcome { participant, has_committed };
            self.answer(ticket, Answer::Wide(Box::new((job, report))), now, out);
        }
    }
}
