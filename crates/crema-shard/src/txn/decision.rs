//! The participant whose shard coordinates a transaction: its queue has the requests, and its log gets the decision.

use super::participant::Participant;
use crate::effect::Effects;
use crate::group::Group;
use crate::input::JobId;
use crate::leader::{Batch, Leader};
use crate::message::{Answer, TxnReport};
use crema_core::job::{JobResult, TxnSetup};
use crema_core::mutant::{Mutant, planted};
use crema_core::{Now, OpError, ShardId, TxnId};

/// Whether it is still the leader that has named the transaction.
pub(crate) fn leads_transaction(group: &Group, job: TxnId) -> bool {
    let is_same_log = group.data().is_some_and(|machine| machine.epoch() == job.epoch);
    group.leads() && !group.raft().has_failed() && group.term() == job.term && is_same_log
}

impl Participant {
    /// Names a new attempt. `None` until the entries of earlier leaders are applied.
    pub(crate) fn next_id(&mut self, group: &Group) -> Option<TxnId> {
        let epoch = group.data().filter(|_| group.raft().leads_with_all_applied())?.epoch();
        self.last_number += 1;
        Some(TxnId { coordinator: group.shard(), epoch, term: group.term(), number: self.last_number })
    }

    /// Starts the job, which must have the lock of this shard. A request that has waited too long gets the error.
    pub(crate) fn start_job(
        &self,
        leader: &mut Leader,
        group: &mut Group,
        job: TxnId,
        batch: (Batch, OpError),
        setup: TxnSetup,
        out: &mut Effects,
    ) -> Option<JobId> {
        let locked = self.locked_by(job)?;
        let make = |group: &Group, requests| {
            let machine = group.data().filter(|machine| machine.position() == locked.position)?;
            Some(machine.txn_job(job, (locked.stamp, locked.wall_offset), requests, locked.reserve, setup))
        };
        leader.start_batch(group, batch, make, out)
    }

    /// Proposes the job's entry. If this returns `false`, the transaction will never commit.
    pub(crate) fn decide(
        &mut self,
        leader: &mut Leader,
        group: &mut Group,
        job: TxnId,
        (batch, result): (Batch, JobResult),
        now: Now,
        out: &mut Effects,
    ) -> bool {
        let is_forced = planted(Mutant::DecideIgnoresIndex) && !group.state().is_prepared();
        let may_commit = leads_transaction(group, job) && (self.is_next(group, job) || is_forced);
        let Some(ticket) = self.own_ticket.filter(|_| may_commit) else { return false };
        let Some(requests) = leader.take_batch(batch, result.requests) else { return false };
        self.log_step(leader, group, (job, ticket), (result.entry.into(), requests), now, out)
    }

    /// The answer for a prepared shard, unless the outcome is open or only a later leader can know it.
    pub(crate) fn outcome_for(&self, group: &Group, job: TxnId, participant: ShardId) -> Option<Answer> {
        let machine = group.data()?;
        let is_open = self.locked_by(job).is_some() || self.logging().is_some_and(|(logging, _)| logging == job);
        // A `Decide` has the term of its transaction. So it comes before each entry of a later term, or never.
        let is_over = (machine.epoch(), group.raft().applied_term()) > (job.epoch, job.term)
            || !is_open && (leads_transaction(group, job) || planted(Mutant::DeposedCoordinatorAnswers));
        let has_committed = machine.has_committed(job, participant);
        (has_committed || is_over).then(|| Answer::report(job, TxnReport::Outcome { participant, has_committed }))
    }
}
