//! The leader's part of scripts: when a job starts and stops. See `docs/design/scripts.md`.
//!
//! ```text
//!   queue with a script --the whole log is applied--> job for the shell --result--> the next entry
//! ```
//!
//! The writes of a job stay in the queue until its entry is proposed. They are always the first writes there.

use super::queue::{Queued, QueuedWrite, Source};
use super::{Machine, Replica};
use crate::effect::Effects;
use crate::input::JobId;
use crate::message::{Answer, Ticket};
use crema_core::limits::MAX_JOB_REQUESTS;
use crema_core::log::codec::{EntryBody, Ops};
use crema_core::mutant::{Mutant, planted};
use crema_core::script_job::{Job, JobRequest, JobResult, Stop, StopSignal};
use crema_core::{Now, Op, OpError, Outcome, Reply, decode_entry};
use std::time::Duration;

/// The leader waits so long for a stopped job. A single instruction of Lua on a huge string can take longer.
const STOP_TIMEOUT: Duration = Duration::from_millis(300);
/// After this time, a job starts no further script, and SCRIPT KILL can stop it.
const YIELD_AGE: Duration = Duration::from_millis(100);
/// After a job has run for this long, gateways refuse writes to its shard.
const BUSY_AGE: Duration = Duration::from_secs(1);
/// A job gets one more second for so many bytes of a staged request.
const STAGED_BYTES_PER_S: u64 = 4 * 1024 * 1024;
/// Shorter work is not reported.
const LONG_TICKS: u32 = 2;

/// The job that runs the scripts in a leader's queue.
#[derive(Debug, Default)]
pub(super) struct JobScheduler {
    job: Option<StartedJob>,
    /// The sum of this replica's ticks. It stands still while the process is paused.
    clock: Duration,
}

#[derive(Debug)]
struct StartedJob {
    id: JobId,
    since: Duration,
    /// When its first script reaches the time limit. Time in the queue counts.
    deadline: Duration,
    /// It has no script, or a staged request. So its time says nothing about a script.
    is_long: bool,
    source: Source,
    writes: usize,
    stop: StopSignal,
    /// When a tick first saw that its script was stopped.
    stopped: Option<Duration>,
    result: Option<JobResult>,
}

impl StartedJob {
    fn has_run_for(&self, least: Duration, clock: Duration) -> bool {
        self.result.is_none() && clock - self.since >= least
    }
}

impl Drop for StartedJob {
    fn drop(&mut self) {
        self.stop.send(Stop::Killed);
    }
}

impl JobScheduler {
    pub(super) fn clock(&self) -> Duration {
        self.clock
    }

    pub(super) fn stop_job(&mut self) {
        self.job = None;
    }

    pub(super) fn has_job(&self) -> bool {
        self.job.is_some()
    }

    /// `None` if the job is gone, and `Some(None)` while it runs.
    pub(super) fn take_result(&mut self, id: JobId) -> Option<Option<JobResult>> {
        let result = self.job.as_mut().filter(|job| job.id == id)?.result.take();
        self.job.take_if(|_| result.is_some());
        Some(result)
    }

    fn running_for(&self, least: Duration) -> Option<&StartedJob> {
        self.job.as_ref().filter(|job| job.has_run_for(least, self.clock))
    }
}

impl Replica {
    /// Takes the result of a job. Ignores that of an earlier leadership.
    pub fn job_done(&mut self, id: JobId, result: Option<JobResult>) {
        match self.scripts.job.as_mut().filter(|job| job.id == id) {
            Some(job) if result.is_some() => job.result = result,
            Some(_) => self.abandon_job(OpError::EngineFailed),
            None => {}
        }
    }

    /// Continues without the job's result. All its scripts fail, because it is unknown which one is at fault.
    fn abandon_job(&mut self, error: OpError) {
        let Some((source, writes)) = self.scripts.job.take().map(|job| (job.source, job.writes)) else { return };
        for script in self.queue_mut(source).writes_mut().take(writes).filter_map(|write| write.script.as_mut()) {
            script.refusal.get_or_insert(error);
        }
    }

    /// Stops a long script. Returns whether there was one.
    pub fn kill_script(&self) -> bool {
        self.scripts
            .running_for(YIELD_AGE)
            .filter(|job| job.deadline != Duration::MAX)
            .inspect(|job| job.stop.send(Stop::Killed))
            .is_some()
    }

    /// Whether a script has run for so long that new writes should be refused.
    pub fn is_busy_with_script(&self) -> bool {
        self.scripts.running_for(BUSY_AGE).is_some_and(|job| job.stop.get() != Some(Stop::Killed) && !job.is_long)
    }

    /// Whether it leads, and has worked on large values for some ticks. Its requests then get more time.
    pub fn does_long_work(&self) -> bool {
        self.leader.long_ticks >= LONG_TICKS
    }

    /// The queued scripts and wide requests get one more tick.
    pub(crate) fn postpone_jobs(&mut self) {
        let (tick, clock) = (self.timing.tick, self.scripts.clock);
        let all = self.leader.queue.writes_mut().chain(self.leader.wide_queue.writes_mut());
        all.filter_map(|write| write.script.as_mut()).for_each(|script| script.since = clock.min(script.since + tick));
    }

    /// Whether nothing can be proposed before a job ends, or an entry is applied.
    pub(super) fn blocked_by_scripts(&self) -> bool {
        match &self.scripts.job {
            Some(job) => job.result.is_none(),
            None => self.leader.queue.has_scripts() && self.applied() < self.last_index(),
        }
    }

    pub(super) fn tick_scripts(&mut self) {
        self.scripts.clock += self.timing.tick;
        let clock = self.scripts.clock;
        let has_long_job = self.scripts.running_for(YIELD_AGE).is_some_and(|job| job.is_long);
        let works = has_long_job || self.is_applying() || self.is_between_chunks() || self.leader.holds.executes();
        self.leader.long_ticks = if works { self.leader.long_ticks.saturating_add(1) } else { 0 };
        let Some(job) = self.scripts.job.as_mut().filter(|job| job.has_run_for(YIELD_AGE, clock)) else { return };
        job.stop.send(if clock < job.deadline { Stop::AfterScript } else { Stop::TooSlow });
        if let Some(error) = job.stop.get().and_then(Stop::error)
            && clock - *job.stopped.get_or_insert(clock) >= STOP_TIMEOUT
        {
            self.abandon_job(error);
        }
    }

    /// At least two ticks, because the first can come directly after the job starts.
    fn script_limit(&self) -> Duration {
        self.timing.script_limit.max(YIELD_AGE)
    }

    /// Proposes what may be proposed while scripts are queued, or starts a job.
    pub(super) fn propose_with_scripts(&mut self, now: Now, out: &mut Effects) {
        if let Some(job) = &mut self.scripts.job {
            let Some(result) = job.result.take() else { return };
            self.scripts.job = None;
            self.propose_job(result, now, out);
            if self.is_between_chunks() {
                return;
            }
            self.propose_version(now, out);
            // Only now, so that a stream of such entries cannot keep scripts waiting for ever.
            self.propose_all_but_writes(now, out);
        }
        if self.leader.queue.begins_wide() {
            return self.propose_all_but_writes(now, out);
        }
        let all_applied = self.applied() == self.last_index() || planted(Mutant::ScriptStartsEarly);
        if !self.leader.queue.has_scripts() || !all_applied {
            return;
        }
        self.make_room(self.leader.queue.room(), now);
        match self.writes_that_fit() {
            count if count > 0 && !self.memory.changes_room() => self.start_job(count, now, out),
            _ => self.propose_all_but_writes(now, out),
        }
    }

    pub(super) fn propose_all_but_writes(&mut self, now: Now, out: &mut Effects) {
        let others = self.leader.queue.take(0, true);
        self.propose_queued(others, now, out);
    }

    /// The error for a write that must not run any more. `late` is for one that has waited too long.
    pub(super) fn refusal_of(&self, write: &QueuedWrite, late: OpError) -> Option<OpError> {
        let script = write.script?;
        script.refusal.or((script.since + self.script_limit() <= self.scripts.clock).then_some(late))
    }

    /// The first writes of a queue, for a job.
    pub(super) fn job_requests(&self, source: Source, writes: usize, late: OpError) -> Vec<JobRequest> {
        let request = |write: &QueuedWrite| JobRequest {
            tag: write.tag,
            ops: write.ops.clone(),
            refusal: self.refusal_of(write, late),
        };
        let mut requests: Vec<_> =
            self.queue(source).writes().map(request).take(writes.min(MAX_JOB_REQUESTS)).collect();
        // Errors must not wait for a further script, which may be long, too.
        if let Some(last) = requests.iter().rposition(|request| request.refusal.is_some()) {
            requests.truncate(last + 1);
        }
        requests
    }

    fn start_job(&mut self, writes: usize, now: Now, out: &mut Effects) {
        let Machine::Data(machine) = &self.machine else { return };
        let (requests, stamp) = (self.job_requests(Source::Shard, writes, OpError::ScriptsBusy), self.stamp(now));
        let writes = requests.len();
        let job = machine.job(stamp, self.wall_offset(stamp, now), requests, self.memory.reserve());
        self.hand_over(job, Source::Shard, writes, out);
    }

    /// Gives the shell a job with the first writes of a queue.
    pub(super) fn hand_over(&mut self, job: Job, source: Source, writes: usize, out: &mut Effects) -> JobId {
        let runs = |write: &&QueuedWrite| self.refusal_of(write, OpError::ScriptsBusy).is_none();
        let first = self.queue(source).writes().take(writes).filter(runs).find_map(|write| write.script);
        let (since, stop) = (self.scripts.clock, job.stop_signal());
        let deadline = first.map_or(Duration::MAX, |script| match self.timing.script_run_limit {
            // The last script of a job can start late.
            Some(limit) => since + YIELD_AGE + limit,
            None => script.since + self.script_limit(),
        });
        let (allows_large, staged) = (job.allows_large(), job.staged_bytes());
        let (deadline, is_long) = match job.runs_scripts() {
            // Its work is limited.
            false if allows_large => (Duration::MAX, true),
            _ => (deadline.saturating_add(Duration::from_secs(staged / STAGED_BYTES_PER_S)), staged > 0),
        };
        let id = self.next_job_id();
        self.scripts.job =
            Some(StartedJob { id, since, deadline, is_long, source, writes, stop, stopped: None, result: None });
        out.jobs.push((id, job));
        id
    }

    fn propose_job(&mut self, result: JobResult, now: Now, out: &mut Effects) {
        let taken = self.leader.queue.take(result.requests, false);
        let writes = || taken.iter().filter_map(Queued::write);
        let tickets: Vec<Ticket> = writes().map(|write| write.ticket).collect();
        if let Some(next) = self.leader.queue.writes_mut().next() {
            next.room = next.room.max(result.needs_bytes);
            next.script.iter_mut().for_each(|script| script.is_wide |= result.needs_other_shards);
        }
        if planted(Mutant::ScriptOnDeposedLeader) {
            self.answer_without_log(&result, &tickets, out);
        }
        if !tickets.is_empty() {
            self.memory.will_propose(result.grows_bytes + writes().map(|write| write.room).sum::<u64>());
            self.propose_job_entry(result.entry.into(), tickets, now, out);
        }
    }

    /// For [`Mutant::ScriptOnDeposedLeader`].
    fn answer_without_log(&self, result: &JobResult, tickets: &[Ticket], out: &mut Effects) {
        let Ok(EntryBody::Batch(requests)) = decode_entry(&result.entry).map(|entry| entry.body) else { return };
        if let (Some(Ops::One(Op::ScriptEffects(script))), Some(ticket)) =
            (requests.first().map(|r| r.ops), tickets.first())
            && script.writes.is_empty()
        {
            let reply = Reply::Encoded(script.reply.to_vec().into());
            out.host.answers.push((self.shard, *ticket, Answer::Outcome(Outcome::Reply(reply))));
        }
    }
}
