//! Executes the requests of an entry. A limit refuses a whole request, or nothing. See `docs/design/limits.md`.
//!
//! ```text
//!   request --session--> operations --an error that Redis gives, too--> the next operation
//!                                   --a limit--> undo all --> the error is the whole reply
//!                                   --memory that the leader can get--> undo all --> the gateway sends it again
//! ```

use super::{Applied, StateMachine};
use crate::error::OpError;
use crate::extras::changes::Events;
use crate::extras::session::Verdict;
use crate::ids::LogIndex;
use crate::limits::{PLAIN_REPLY_BYTES, PLAIN_REQUEST_BYTES};
use crate::log::codec::{Ops, Request};
use crate::mutant::{self, Mutant, planted};
use crate::operation::Op;
use crate::operation::blocking::serving;
use crate::operation::state::Budget;
use crate::operation::work::Work;
use crate::reply::{Outcome, Reply};

/// Most bytes of replies of one entry. Requests that might exceed it are not executed, and their gateways send them
/// again.
pub(super) const ENTRY_REPLY_BYTES: usize = 4 * PLAIN_REPLY_BYTES;
/// Work counts as so many bytes of replies. So an entry starts no request after about 20 ms of it.
const REPLY_BYTES_PER_WORK: usize = 40;

/// Most memory that a request allocates beyond the limit, only to be undone.
const TRIAL_BYTES: u64 = PLAIN_REQUEST_BYTES as u64;

/// Bytes for a request that has changed nothing yet.
struct NeedsMemory(u64);

impl StateMachine {
    pub(super) fn apply_requests(&mut self, index: LogIndex, requests: Vec<Request<'_>>, result: &mut Applied) {
        result.outcomes.reserve_exact(requests.len());
        if requests.len() > 1 {
            self.table.table().touch(requests.iter().filter_map(|request| request.ops.first_key()));
        }
        let (mut room, mut serving) = (ENTRY_REPLY_BYTES, Work::new(serving::ENTRY_WORK));
        // A job expects that the earlier requests are executed. If one of them must wait, its results may be wrong.
        let mut one_waits = false;
        for Request { tag, ops } in requests {
            result.outcomes.push(match self.extras.sessions.judge(tag, index) {
                Verdict::Execute if room < PLAIN_REPLY_BYTES => Outcome::Gap,
                Verdict::Execute if one_waits && ops.iter().any(is_from_a_job) => Outcome::Gap,
                Verdict::Full => {
                    one_waits = true;
                    Outcome::Gap
                }
                Verdict::Execute => match self.execute(index, ops, &mut room, &mut result.work, &mut serving) {
                    Ok(reply) => {
                        // A kept reply belongs to the slot of the first key.
                        self.extras.sessions.executed(tag, ops.first_key().map(|key| key.slot), &reply);
                        Outcome::Reply(reply)
                    }
                    Err(NeedsMemory(bytes)) => {
                        result.need_memory.push((tag, bytes));
                        one_waits = true;
                        Outcome::Gap
                    }
                },
                Verdict::Again(reply) => Outcome::Reply(reply),
                Verdict::Gap => Outcome::Gap,
                Verdict::Unknown => Outcome::Unknown,
                Verdict::NoSession => Outcome::NoSession,
            });
        }
    }

    /// If the shard lacks a slot of any operation, it executes none.
    fn execute(
        &mut self,
        index: LogIndex,
        ops: Ops<'_>,
        room: &mut usize,
        counted: &mut usize,
        serving: &mut Work,
    ) -> Result<Reply, NeedsMemory> {
        let owns_all = match ops {
            Ops::One(op) => op.belongs_to(self.table.table()),
            Ops::Several(ops) => self.owns_all(ops.iter()),
        };
        if !owns_all {
            return Ok(self.wrong_slot());
        }
        let mut budget = Budget::of_request(PLAIN_REPLY_BYTES);
        let serves = !self.waiters().is_empty() && self.may_wake_waiters(ops);
        let in_steps = match ops {
            Ops::One(op) => op.writes_in_steps(),
            Ops::Several(ops) => ops.is_write(),
        };
        let is_whole = self.version().at_least(8) && !planted(Mutant::HalfATransaction);
        let reply = self.together(serves || in_steps, |m| {
            let reply = match ops {
                // It stores its keys one by one.
                Ops::Several(_) | Ops::One(Op::SetAbsent(_)) if is_whole => m.all_or_nothing(index, ops, &mut budget),
                Ops::Several(_) => m.each(index, ops, &mut budget, false).unwrap_or_else(|error| error),
                Ops::One(op) => m.one(index, op, &mut budget),
            };
            if serves {
                serving::serve(&mut m.state(index, m.time(), Events::default()), serving);
            }
            reply
        });
        let work = if self.version().at_least(8) { budget.all_work() } else { budget.work.used() };
        *counted += work;
        *room = room.saturating_sub(budget.used() + work * REPLY_BYTES_PER_WORK);
        if reply == Reply::Error(OpError::OutOfMemory) && budget.peak > self.most_used() {
            let bytes = budget.peak - self.used();
            if bytes <= self.headroom() {
                return Err(NeedsMemory(bytes));
            }
        }
        // A request that waits needs its watch again.
        if let Ops::Several(ops) = ops
            && let Some(condition) = ops.condition()
        {
            self.extras.watches.remove(condition.id);
        }
        Ok(reply)
    }

    /// A shard that is above its limit still takes requests that leave it no larger.
    fn most_used(&self) -> u64 {
        self.limits.most().max(self.used())
    }

    /// Most writes have one key without waiters. They need not hide their change from readers.
    fn may_wake_waiters(&self, ops: Ops<'_>) -> bool {
        let key = if let Ops::One(op) = ops { op.key() } else { None };
        key.is_none_or(|key| self.waiters().wait_for(key.db, key.bytes))
    }

    fn all_or_nothing(&mut self, index: LogIndex, ops: Ops<'_>, budget: &mut Budget) -> Reply {
        let (last_token, catalog) = (self.extras.last_token, self.extras.catalog.clone());
        self.table.begin();
        self.extras.held_notices = Some(Vec::new());
        // The request continues beyond the limit. So the leader learns what it needs, before it evicts anything.
        // Beyond `TRIAL_BYTES`, it learns a lower bound.
        let (limits, most) = (self.limits, self.most_used());
        let trial = limits.raised_to(self.used().saturating_add(self.headroom().min(TRIAL_BYTES)));
        self.limits = trial;
        let result = self.each(index, ops, budget, true);
        self.limits = limits;
        let fits = |reply| if budget.peak <= most { Ok(reply) } else { Err(Reply::Error(OpError::OutOfMemory)) };
        let result = result.and_then(fits);
        let notices = self.extras.held_notices.take().unwrap_or_default();
        if result.is_ok() {
            self.table.commit();
            notices.into_iter().for_each(|notice| self.extras.deliver(notice));
        } else {
            self.table.roll_back();
            (self.extras.last_token, self.extras.catalog) = (last_token, catalog);
            if budget.peak > trial.most() {
                budget.peak = budget.peak.max(self.used().saturating_add(self.least_growth(ops)));
            }
        }
        result.unwrap_or_else(|error| error)
    }

    /// Fails with the reply that ends the request. Before cluster version 8, a limit ends only its operation.
    fn each(&mut self, index: LogIndex, ops: Ops<'_>, budget: &mut Budget, limits_end: bool) -> Result<Reply, Reply> {
        let mut replies = Vec::with_capacity(if let Ops::Several(ops) = ops { ops.len() } else { 1 });
        for op in ops.iter() {
            if limits_end {
                budget.check_work().map_err(Reply::Error)?;
            }
            let mut reply = self.one(index, op, budget);
            if (replies.is_empty() || matches!(op, Op::Require(_))) && reply == Reply::Error(OpError::WatchedKeyChanged)
            {
                return Err(reply);
            }
            if limits_end {
                reply = budget.within_limits(&op, reply)?;
            }
            if let Ops::One(_) = ops {
                return Ok(reply);
            }
            replies.push(reply);
            mutant::between_keys();
        }
        Ok(Reply::Array(replies))
    }

    #[inline]
    fn one(&mut self, index: LogIndex, op: Op<'_>, budget: &mut Budget) -> Reply {
        let events = if self.extras.changes.recording() { op.events() } else { Events::default() };
        op.execute(&mut self.state(index, self.time(), events), budget).unwrap_or_else(Reply::Error)
    }
}

fn is_from_a_job(op: Op<'_>) -> bool {
    matches!(op, Op::ScriptEffects(_) | Op::Refuse(_))
}
