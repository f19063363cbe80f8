//! Runs jobs, as the worker threads of a node would.
//!
//! A real worker blocks while its job waits for an answer. Here the run ends instead, and starts again from the
//! beginning with all answers so far. A request to stop after the present script takes effect where it first did.

use super::{Event, MS, US, World};
use crate::{Input as HostInput, JobId, TaskId};
use crema_core::NodeId;
use crema_core::job::{Answer, Job, Question, Shards, Stop, StopSignal};
use crema_core::task::Runner;
use std::cell::RefCell;
use std::rc::Rc;

/// A job with its questions and their answers. The last question may have none.
#[derive(Debug)]
pub(super) struct Run {
    job: Job,
    questions: Vec<Question>,
    answers: Vec<Answer>,
    /// How many answers it had when it was first asked to stop.
    stopped_after: Option<usize>,
}

/// Gives a run its recorded answers.
struct Recorded {
    answered: RefCell<std::vec::IntoIter<(Question, Answer)>>,
    /// The first question without an answer, and whether it differs from the recorded one.
    open: RefCell<Option<(Question, bool)>>,
    /// The signal of the run, and how many answers are left when it gets it.
    stop: Option<(usize, StopSignal)>,
}

impl Recorded {
    fn stop_if_due(&self) {
        let due = self.stop.iter().filter(|(left, _)| self.answered.borrow().len() <= *left);
        due.for_each(|(_, signal)| signal.send(Stop::AfterScript));
    }
}

impl Shards for Recorded {
    fn ask(&self, question: Question) -> Option<Answer> {
        let next = self.answered.borrow_mut().next();
        self.stop_if_due();
        match next {
            Some((recorded, answer)) if recorded == question => return Some(answer),
            recorded => self.open.borrow_mut().get_or_insert((question, recorded.is_some())),
        };
        None
    }
}

impl World {
    /// Ends the locks of cross-shard transactions at this node's leaders, and does not tell their coordinators.
    pub fn end_locks(&mut self, node: NodeId) {
        self.trace.note(self.now, format!("{node:?} ends its holds"));
        self.nodes.get_mut(&node).and_then(|n| n.host.as_mut()).into_iter().for_each(|host| host.end_all_locks());
    }

    pub(super) fn start_job(&mut self, node: NodeId, id: JobId, job: Job) {
        // Some jobs outlast a leader transfer.
        let longest = if self.rng.permille(10) && !self.conditions.has_quick_jobs { 300 * MS } else { MS };
        let run = Run { job, questions: Vec::new(), answers: Vec::new(), stopped_after: None };
        self.schedule(node, id, run, (self.conditions.job_time, longest));
    }

    pub(super) fn start_task(&mut self, node: NodeId, id: TaskId, runner: Runner) {
        // Some tasks outlast a leader transfer.
        let longest = if self.rng.permille(2) { 300 * MS } else { MS };
        let at = self.now + self.conditions.task_time + self.rng.range(10 * US, longest);
        self.at(at, Event::Task { node, process: self.nodes[&node].process, id, runner });
    }

    pub(super) fn run_task(&mut self, node: NodeId, process: u64, id: TaskId, runner: &Runner) {
        if self.nodes[&node].process == process {
            runner.run();
            self.input(node, HostInput::TaskDone(id));
        }
    }

    pub(super) fn answer_job(&mut self, node: NodeId, id: JobId, answer: Answer) {
        let process = self.nodes[&node].process;
        if let Some(at) = self.asking.iter().position(|(asker, _)| *asker == (node, process, id)) {
            let (_, mut run) = self.asking.swap_remove(at);
            run.answers.push(answer);
            self.schedule(node, id, run, (0, 100 * US));
        }
    }

    fn schedule(&mut self, node: NodeId, id: JobId, run: Run, (least, longest): (u64, u64)) {
        let at = self.now + least + self.rng.range(10 * US, longest);
        self.at(at, Event::Job { node, process: self.nodes[&node].process, id, run: Box::new(run) });
    }

    pub(super) fn run_job(&mut self, node: NodeId, process: u64, id: JobId, mut run: Box<Run>) {
        if self.nodes[&node].process != process {
            return;
        }
        let is_stopped = run.job.stop_signal().get().and_then(Stop::error).is_some();
        let may_go_on = self.conditions.scripts_ignore_stop || !is_stopped;
        if self.conditions.endless_scripts == Some(id.shard) && may_go_on && run.job.runs_scripts() {
            if self.conditions.scripts_work && run.job.stop_signal().get().is_some() {
                self.input(node, HostInput::JobWorks(id));
            }
            return self.at(self.now + MS, Event::Job { node, process, id, run });
        }
        let answered = Vec::from_iter(run.questions.iter().cloned().zip(run.answers.iter().cloned()));
        run.stopped_after = run.stopped_after.or(run.job.stop_signal().get().map(|_| answered.len()));
        let signal = if is_stopped { run.job.stop_signal() } else { StopSignal::default() };
        let stop = run.stopped_after.map(|after| (answered.len() - after, signal.clone()));
        let shards = Rc::new(Recorded { answered: answered.into_iter().into(), open: RefCell::default(), stop });
        shards.stop_if_due();
        let result = (self.worker)(run.job.with_stop_signal(signal), shards.clone());
        match shards.open.take() {
            None => self.input(node, HostInput::JobDone(id, Some(result))),
            Some((question, false)) => {
                run.questions.push(question.clone());
                // Earlier jobs of the replica are abandoned. One of them can still ask, and must not get a later answer.
                let is_earlier =
                    |other: JobId| (other.shard, other.replica) == (id.shard, id.replica) && other.number < id.number;
                self.asking.retain(|((at, _, other), _)| *at != node || !is_earlier(*other));
                self.asking.push(((node, process, id), *run));
                self.input(node, HostInput::JobAsks(id, question));
            }
            // A replica has changed under the job, so it cannot commit. Any result must be harmless.
            Some((_, true)) => self.input(node, HostInput::JobDone(id, Some(result))),
        }
    }
}
