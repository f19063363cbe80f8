//! Connects the wide jobs of the shards that are led here with leaders, replicas and workers. `wide/attempt.rs` has
//! their steps. See `docs/design/wide-jobs.md`.

mod attempt;
mod merging;

use super::Host;
use super::clients::STEP_ID;
use crate::effect::Refusal;
use crate::input::JobId;
use crate::message::{Request, RequestBody, WideReport, WideStep};
pub use crate::txn::WideCounts;
use attempt::Home;
use crema_core::error::Unavailable;
use crema_core::script_job::Question;
use crema_core::{Now, OpError, ShardId, WideId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A prepared shard asks the home with each tick after this time.
const ASK_AFTER: Duration = Duration::from_millis(50);

/// The shards that have been homes here.
#[derive(Default)]
pub(super) struct Homes {
    by_shard: BTreeMap<ShardId, Home>,
    /// Those with requests or an attempt.
    active: Vec<ShardId>,
    pub(super) counts: WideCounts,
    merges: merging::Merges,
}

impl Homes {
    /// Attempts that have met a split or merge can continue.
    pub(super) fn follow_slots(&mut self, has_ended: impl Fn(ShardId) -> bool) {
        self.by_shard.values_mut().for_each(|home| home.follow_slots(&has_ended));
    }

    /// When a merge waits for log time.
    pub(super) fn next_due(&self) -> Option<crema_core::MonoTime> {
        self.merges.next_due()
    }

    /// Each active home, with the other shards that it waits for.
    pub(super) fn awaited(&self) -> impl Iterator<Item = (ShardId, Vec<ShardId>)> {
        self.active.iter().filter_map(|shard| Some((*shard, self.by_shard.get(shard)?.awaited())))
    }

    /// The other shards that the present job of this home holds.
    pub(super) fn participants_of(&self, home: ShardId) -> impl Iterator<Item = ShardId> {
        self.by_shard.get(&home).into_iter().flat_map(Home::held_shards).filter(move |shard| *shard != home)
    }
}

impl Host {
    /// Lets each home go as far as it can. Returns whether any has new work for this node.
    pub(super) fn advance_wide_jobs(&mut self, now: Now) -> bool {
        let mut has_moved = self.advance_merge(now);
        if self.homes.active.is_empty() && self.out.host.homes.is_empty() {
            return has_moved;
        }
        let mut active = std::mem::take(&mut self.homes.active);
        active.append(&mut self.out.host.homes);
        active.sort_unstable();
        active.dedup();
        active.retain(|shard| {
            self.with_home(*shard, |home, host| {
                has_moved |= home.advance(host, now);
                home.is_active()
            })
        });
        self.homes.active = active;
        has_moved
    }

    fn with_home<R>(&mut self, shard: ShardId, act: impl FnOnce(&mut Home, &mut Host) -> R) -> R {
        let mut home = self.homes.by_shard.remove(&shard).unwrap_or_else(|| Home::new(shard));
        let result = act(&mut home, self);
        self.homes.by_shard.insert(shard, home);
        result
    }

    pub(super) fn tick_wide_jobs(&mut self, now: Now) {
        self.tick_merge(now);
        for shard in self.homes.active.clone() {
            self.with_home(shard, |home, host| home.tick(host, now));
        }
        let overdue = self
            .replicas
            .led()
            .filter_map(|led| Some((led.participant.overdue_job(led.group, now.mono, ASK_AFTER)?, led.group.shard())));
        for (job, participant) in overdue.collect::<Vec<_>>() {
            self.send_step(job.home, job, WideStep::Ask { participant });
        }
    }

    /// Safety must not depend on holds, so the simulator ends them at random.
    #[cfg(feature = "sim")]
    pub(crate) fn end_all_holds(&mut self) {
        for shard in self.replicas.awake().map(|replica| replica.shard()).collect::<Vec<_>>() {
            self.replicas
                .lead(shard, &mut self.out, |leading, _, _| leading.participant.end_all_locks(&mut leading.leader));
        }
    }

    pub(super) fn take_question(&mut self, now: Now, id: JobId, question: Question) {
        self.with_home(id.shard, |home, host| home.take_question(id, question, host, now));
    }

    /// Takes the answer of the leader of `shard`.
    pub(super) fn take_wide_report(&mut self, now: Now, shard: ShardId, job: WideId, report: WideReport) {
        match (self.homes.by_shard.get_mut(&job.home).filter(|home| home.runs(job)), report) {
            (_, WideReport::Outcome { participant, has_committed }) => {
                self.replicas.lead(participant, &mut self.out, |leading, group, _| {
                    leading.participant.finish(&mut leading.leader, group, job, has_committed)
                });
            }
            (Some(home), report) => home.take_report(shard, report, now),
            (None, WideReport::Turn) if self.homes.merges.take_turn(job) => {}
            // A late copy of `Turn` has got it again.
            (None, WideReport::Turn) => self.send_step(shard, job, WideStep::EndTurn),
            (None, _) => {}
        }
    }

    /// Drops the step if no leader is known. Ticks repeat it, or end its attempt.
    fn send_step(&mut self, shard: ShardId, job: WideId, step: WideStep) {
        if let Some(target) = self.target(shard) {
            let body = RequestBody::Wide(Box::new((job, step)));
            self.requests.push((target.node, Request { shard, id: STEP_ID, body, splits: 0 }));
        }
    }

    /// The error for requests that need this shard, if waiting for it is pointless.
    fn unavailability(&self, shard: ShardId, now: Now) -> Option<OpError> {
        let why = match self.refusal(shard, now) {
            Some(Refusal::Lost(_)) => Unavailable::Lost,
            Some(_) => Unavailable::NoMajority,
            None => self.busy_shards.contains(shard, now.mono).then_some(Unavailable::LongScript)?,
        };
        Some(OpError::Unavailable { shard, why })
    }
}
