//! Applies the entries of commits over several shards. See `docs/design/wide-jobs.md`.
//!
//! ```text
//!   participant:  Prepare --> keys and log time stand still --Finish--> effects applied or dropped
//!   home:         Decide --> own effects, sessions, and the record that participants ask for
//! ```

use super::{Applied, StateMachine};
use crate::extras::changes::{Event, Events};
use crate::extras::commits::{Prepared, WideId};
use crate::extras::session::Verdict;
use crate::ids::{LogIndex, ShardId};
use crate::log::commit::{Decision, Step};
use crate::mutant::{Mutant, planted};
use crate::operation::blocking::serving;
use crate::operation::work::Work;
use crate::operation::{Effects, Op};
use crate::reply::Outcome;
use crate::time::LogTime;

impl StateMachine {
    /// The job whose outcome the shard waits for.
    #[inline]
    pub fn prepared(&self) -> Option<WideId> {
        self.extras.commits.prepared.as_ref().map(|prepared| prepared.job)
    }

    /// Whether the keys may be outdated: a job that changes them may have committed.
    #[inline]
    pub fn has_prepared_effects(&self) -> bool {
        self.extras.commits.prepared.as_ref().is_some_and(|prepared| !prepared.effects.is_empty())
            && !planted(Mutant::ReadWhilePrepared)
    }

    /// As a home: whether it has committed the job for which this participant is prepared.
    pub fn has_committed(&self, job: WideId, participant: ShardId) -> bool {
        self.extras.commits.decided.get(&participant) == Some(&job)
    }

    pub(super) fn apply_step(
        &mut self,
        index: LogIndex,
        step: Step<'_>,
        (stamp, wall_offset): (LogTime, i64),
        result: &mut Applied,
    ) {
        match (step, self.prepared()) {
            (Step::Prepare(job, effects), None) => {
                self.wall_offset = wall_offset;
                self.prepare(job, effects);
            }
            (Step::Decide(decision), None) => {
                self.wall_offset = wall_offset;
                self.decide(index, decision, result);
            }
            (Step::Finish(job, has_committed), Some(prepared))
                if job == prepared || planted(Mutant::FinishOtherJob) =>
            {
                self.finish(index, has_committed, stamp);
            }
            // No leader proposes them for a prepared shard.
            (Step::Decide(decision), Some(_)) => result.outcomes = vec![Outcome::Gap; decision.replies.len()],
            (Step::Prepare(..), Some(_)) | (Step::Finish(..), _) => {}
        }
    }

    /// Another shard can show the job's changes before this one does. So the keys leave the caches of clients now.
    fn prepare(&mut self, job: WideId, effects: Effects<'_>) {
        self.extras.commits.prepared = Some(Prepared { job, effects: effects.0.to_vec() });
        if self.extras.trackers.is_empty() || planted(Mutant::InvalidateAtFinish) {
            return;
        }
        for op in effects.iter().filter(|op| !matches!(op, Op::WatchKey(_))) {
            if let Op::Flush(flush) = op {
                self.extras.changes.record(flush.db.unwrap_or(0), Event::PreparedFlush, &[]);
            }
            op.keys().for_each(|key| self.extras.changes.record(key.db, Event::Prepared, key.bytes));
        }
    }

    fn decide(&mut self, index: LogIndex, decision: Decision<'_>, result: &mut Applied) {
        let Decision { job, participants, broken, mut effects, replies } = decision;
        self.extras.commits.decided.extend(participants.into_iter().map(|shard| (shard, job)));
        broken.into_iter().for_each(|chain| self.extras.commits.break_chain(chain));
        for (tag, reply) in replies {
            // The job has checked that the session has room.
            result.outcomes.push(match (self.extras.sessions.judge(tag, index), reply) {
                (_, Some(reply)) => {
                    self.extras.sessions.executed(tag, None, &reply);
                    Outcome::Reply(reply)
                }
                (Verdict::Again(reply), None) => Outcome::Reply(reply),
                (Verdict::Execute | Verdict::Full | Verdict::Gap, None) => Outcome::Gap,
                (Verdict::Unknown, None) => Outcome::Unknown,
                (Verdict::NoSession, None) => Outcome::NoSession,
            });
        }
        let mut first = Vec::new();
        if planted(Mutant::HalfADecision) {
            effects.iter().take(1).for_each(|op| op.encode(&mut first));
            effects = Effects(&first);
        }
        self.apply_effects(index, effects, self.log_time);
    }

    fn finish(&mut self, index: LogIndex, has_committed: bool, stamp: LogTime) {
        let prepared = self.extras.commits.prepared.take().filter(|_| has_committed);
        if planted(Mutant::FinishAtNewTime) {
            self.begin_entry(index, stamp);
        }
        self.apply_effects(index, Effects(prepared.as_ref().map_or(&[], |prepared| &prepared.effects)), stamp);
    }

    /// Applies the effects at the present log time. Then advances it to `stamp`, and serves waiters.
    fn apply_effects(&mut self, index: LogIndex, effects: Effects<'_>, stamp: LogTime) {
        self.together(!effects.0.is_empty() || self.waiters().can_serve(), |m| {
            effects.apply(&mut m.state(index, m.time(), Events::default()));
            m.begin_entry(index, stamp);
            serving::serve(&mut m.state(index, m.time(), Events::default()), &mut Work::new(serving::ENTRY_WORK));
        });
    }
}
