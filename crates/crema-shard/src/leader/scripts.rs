//! When the job with a leader's scripts must stop. See `docs/design/scripts.md`.
//!
//! The writes of a job stay in the queue until its entry is proposed. They are always the first writes there.

use super::queue::{QueuedWrite, Queues, Source};
use crate::effect::Effects;
use crate::group::Group;
use crate::input::JobId;
use crate::timing::Timing;
use crema_core::job::{Job, JobRequest, JobResult, Stop, StopSignal, WriteSetSlot};
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogIndex, OpError};
use std::time::Duration;

/// The leader waits so long for a stopped job. A single instruction of Lua on a huge string can take longer.
const STOP_TIMEOUT: Duration = Duration::from_millis(300);
/// After this time, a job starts no further script, and SCRIPT KILL can stop it.
const YIELD_AGE: Duration = Duration::from_millis(100);
/// After a job has run for this long, gateways refuse writes to its shard.
const BUSY_AGE: Duration = Duration::from_secs(1);
/// A script counts as working for so long after a report of progress.
const PROGRESS_HOLDS: Duration = Duration::from_millis(500);
/// A job gets one more second for so many bytes of an uploaded request.
const UPLOADED_BYTES_PER_S: u64 = 4 * 1024 * 1024;

/// The job that runs the scripts in a leader's queue.
#[derive(Debug, Default)]
pub(super) struct JobScheduler {
    job: Option<StartedJob>,
    /// The sum of this replica's ticks. It stands still while the process is paused.
    clock: Duration,
    /// When each queue has last had a write that was not dropped.
    advanced: [Duration; 2],
    /// When a job has last reached its limit.
    overran: Duration,
}

#[derive(Debug)]
struct StartedJob {
    id: JobId,
    since: Duration,
    /// When its first script reaches the time limit.
    deadline: Duration,
    /// It has no script, or an uploaded request. So its time says nothing about a script.
    is_long: bool,
    /// Its script works through data until then. Only the other time counts for `deadline` and [`BUSY_AGE`].
    works_until: Duration,
    worked: Duration,
    source: Source,
    writes: usize,
    stop: StopSignal,
    /// When a tick first saw that its script was stopped.
    stopped: Option<Duration>,
    result: Option<JobResult>,
    handover: WriteSetSlot,
    /// The unapplied entry on whose write set it has begun, and the commands of that entry.
    follows: Option<(LogIndex, u32)>,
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

    /// A write of this queue was executed. So the time of the others begins again.
    #[inline]
    pub(super) fn note_progress(&mut self, source: Source) {
        self.advanced[source as usize] = self.clock;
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

    /// None if the job is gone.
    pub(super) fn writes_of<'q>(
        &self,
        queues: &'q Queues,
        id: JobId,
    ) -> impl Iterator<Item = &'q QueuedWrite> + use<'q> {
        let job = self.job.as_ref().filter(|job| job.id == id).map(|job| (job.source, job.writes));
        job.into_iter().flat_map(|(source, writes)| queues[source].writes().take(writes))
    }

    fn running_for(&self, least: Duration) -> Option<&StartedJob> {
        self.job.as_ref().filter(|job| job.has_run_for(least, self.clock))
    }

    /// Whether a job has no result yet, or its predecessor is not applied.
    pub(super) fn is_running(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.result.is_none() || job.follows.is_some())
    }

    /// Ends the job if its result can be proposed.
    pub(super) fn take_finished(&mut self) -> Option<(JobResult, WriteSetSlot)> {
        let mut job = self.job.take_if(|job| job.result.is_some() && job.follows.is_none())?;
        Some((job.result.take()?, std::mem::take(&mut job.handover)))
    }

    /// The new job has begun on the write set of this entry, which has so many commands.
    pub(super) fn follow(&mut self, entry: LogIndex, commands: u32) {
        self.job.iter_mut().for_each(|job| job.follows = Some((entry, commands)));
    }

    /// An entry has executed so many commands. Drops a job that has expected more of it, so its scripts run again.
    #[inline]
    pub(super) fn applied(&mut self, entry: LogIndex, executed: u32) {
        let expected = self.job.as_mut().and_then(|job| job.follows.take_if(|(index, _)| *index == entry));
        if expected.is_some_and(|(_, commands)| executed != commands) && !planted(Mutant::JobIgnoresPredecessor) {
            self.job = None;
        }
    }

    /// Counts a tick. Returns whether a job works on large values, or through many keys.
    pub(super) fn advance(&mut self, timing: &Timing) -> bool {
        self.clock += timing.tick;
        let clock = self.clock;
        let Some(job) = self.job.as_mut().filter(|job| job.has_run_for(YIELD_AGE, clock)) else { return false };
        let latest = job.since + timing.long_script_limit;
        job.works_until = job.works_until.min(latest);
        let works = clock <= job.works_until;
        if works {
            let extension = timing.tick.min(latest.saturating_sub(job.deadline));
            job.deadline += extension;
            job.worked += timing.tick;
        }
        job.is_long || works
    }

    pub(super) fn job_works(&mut self, id: JobId) {
        let until = self.clock + PROGRESS_HOLDS;
        self.job.iter_mut().filter(|job| job.id == id).for_each(|job| job.works_until = until);
    }

    /// Takes the result of a job. Ignores that of an earlier leadership.
    pub(super) fn job_done(&mut self, queues: &mut Queues, id: JobId, result: Option<JobResult>) {
        match self.job.as_mut().filter(|job| job.id == id) {
            Some(job) if result.is_some() => job.result = result,
            Some(_) => self.abandon_job(queues, OpError::EngineFailed),
            None => {}
        }
    }

    /// Continues without the job's result. All its scripts fail, because it is unknown which one is at fault.
    fn abandon_job(&mut self, queues: &mut Queues, error: OpError) {
        let Some((source, writes)) = self.job.take().map(|job| (job.source, job.writes)) else { return };
        for script in queues[source].writes_mut().take(writes).filter_map(|write| write.script.as_mut()) {
            script.refusal.get_or_insert(error);
        }
    }

    /// Stops a long script. Returns whether there was one.
    pub(super) fn kill(&self) -> bool {
        self.running_for(YIELD_AGE)
            .filter(|job| job.deadline != Duration::MAX)
            .inspect(|job| job.stop.send(Stop::Killed))
            .is_some()
    }

    /// Whether a script has run for so long that new writes should be refused.
    pub(super) fn is_busy(&self) -> bool {
        let is_stuck =
            |job: &&StartedJob| job.has_run_for(BUSY_AGE + job.worked, self.clock) && self.clock > job.works_until;
        self.job.as_ref().filter(is_stuck).is_some_and(|job| job.stop.get() != Some(Stop::Killed) && !job.is_long)
    }

    /// The queued scripts and cross-shard requests get one more tick.
    pub(super) fn postpone(&self, group: &Group, queues: &mut Queues) {
        let (tick, clock) = (group.raft().timing().tick, self.clock);
        let all = queues.shard.writes_mut().chain(queues.cross_shard.writes_mut());
        all.filter_map(|write| write.script.as_mut()).for_each(|script| script.since = clock.min(script.since + tick));
    }

    /// Stops a job that has run for too long.
    pub(super) fn enforce_limits(&mut self, queues: &mut Queues) {
        let clock = self.clock;
        let Some(job) = self.job.as_mut().filter(|job| job.has_run_for(YIELD_AGE, clock)) else { return };
        job.stop.send(if clock < job.deadline { Stop::AfterScript } else { Stop::TooSlow });
        if clock >= job.deadline {
            self.overran = clock;
        }
        if let Some(error) = job.stop.get().and_then(Stop::error)
            && clock - *job.stopped.get_or_insert(clock) >= STOP_TIMEOUT
        {
            self.abandon_job(queues, error);
        }
    }

    /// The error for a write that must not run any more. `late` is for one whose queue has not moved for too long.
    pub(super) fn refusal_of(&self, group: &Group, write: &QueuedWrite, late: OpError) -> Option<OpError> {
        let script = write.script?;
        let since = script.since.max(self.advanced[Source::of(write.ticket) as usize]);
        script.refusal.or((since + script_limit(group.raft().timing()) <= self.clock).then_some(late))
    }

    /// The first writes of a queue, for a job.
    pub(super) fn job_requests(
        &self,
        group: &Group,
        queues: &Queues,
        source: Source,
        writes: usize,
        late: OpError,
    ) -> Vec<JobRequest> {
        let request = |write: &QueuedWrite| JobRequest {
            tag: write.tag,
            ops: write.ops.clone(),
            refusal: self.refusal_of(group, write, late),
            unsettled: write.unsettled.clone(),
        };
        let mut requests: Vec<_> = queues[source].writes().map(request).take(writes).collect();
        // Errors must not wait for a further script, which may be long, too.
        if let Some(last) = requests.iter().rposition(|request| request.refusal.is_some()) {
            requests.truncate(last + 1);
        }
        requests
    }

    /// Gives the shell a job with the first writes of a queue.
    pub(super) fn hand_over(
        &mut self,
        group: &mut Group,
        queues: &Queues,
        job: Job,
        source: Source,
        writes: usize,
        out: &mut Effects,
    ) -> JobId {
        let runs = |write: &&QueuedWrite| self.refusal_of(group, write, OpError::ScriptsBusy).is_none();
        let first = queues[source].writes().take(writes).filter(runs).find_map(|write| write.script);
        let (since, stop) = (self.clock, job.stop_signal());
        let (timing, advanced) = (group.raft().timing(), self.advanced[source as usize]);
        let deadline = first.map_or(Duration::MAX, |script| match timing.script_run_limit {
            // It has waited for an endless script. Its error must still come before its gateway gives up.
            None if self.overran > script.since.max(advanced) => script.since.max(advanced) + script_limit(timing),
            // The last script of a job can start late.
            limit => since + YIELD_AGE + limit.unwrap_or(script_limit(timing)),
        });
        let (allows_large, uploaded) = (job.allows_large(), job.uploaded_bytes());
        let (deadline, is_long) = match job.runs_scripts() {
            // Its work is limited.
            false if allows_large => (Duration::MAX, true),
            _ => (deadline.saturating_add(Duration::from_secs(uploaded / UPLOADED_BYTES_PER_S)), uploaded > 0),
        };
        debug_assert!(self.job.is_none() && writes <= queues[source].len(), "one job at a time, with queued writes");
        let id = group.next_job_id();
        let (handover, (stopped, result, follows, works_until, worked)) = (job.handover(), Default::default());
        self.job = Some(StartedJob {
            id,
            since,
            deadline,
            is_long,
            works_until,
            worked,
            source,
            writes,
            stop,
            stopped,
            result,
            handover,
            follows,
        });
        out.jobs.push((id, job));
        id
    }
}

/// At least two ticks, because the first can come directly after the job starts.
fn script_limit(timing: &Timing) -> Duration {
    timing.script_limit.max(YIELD_AGE)
}
