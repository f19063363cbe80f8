//! The steps of a merge, on the node that leads both shards. It is a wide job of the left one. See
//! `docs/design/merge.md`.
//!
//! ```text
//!   the times agree --> Idle --> Turn --> Holding --> Sealing --> the left shard logs Merge
//!                         each of these --too slow, or another leader--> abort, and rest
//! ```

use crate::cluster::table::MetaState;
use crate::host::Host;
use crate::host::clients::STEP_ID;
use crate::message::WideStep;
use crate::replica::Leading;
use crate::reshape::merge::{self, Pair};
use crate::txn::LOCK_TIMEOUT;
use crema_core::extras::splits::Merge;
use crema_core::{MonoTime, Now, ShardId, Slot, WideId};
use std::time::Duration;

/// How long both shards may pause. It doubles with each abort, up to so many times.
const LEAST_PATIENCE: Duration = Duration::from_millis(100);
const MAX_DOUBLINGS: u32 = 5;
/// After an abort, the shards work so many times as long as they may have paused.
const REST_FACTOR: u32 = 5;
/// The shard whose time is ahead loses this part of each tick.
const SLOWER_BY: u32 = 10;
/// The left shard may have to wait for log time.
const LOOK_AGAIN: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct Merges {
    attempt: Option<Attempt>,
    aborts: u32,
    rests_until: MonoTime,
    next_look: MonoTime,
}

#[derive(Clone, Copy)]
struct Attempt {
    pair: [ShardId; 2],
    job: WideId,
    phase: Phase,
    deadline: MonoTime,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The left shard is the home of another job.
    Idle,
    Turn {
        is_granted: bool,
    },
    Holding,
    Sealing(Merge),
}

/// The attempt cannot commit.
struct Abort;

impl Merges {
    /// Whether this home must begin no other job.
    pub(super) fn needs(&self, home: ShardId) -> bool {
        self.attempt.is_some_and(|attempt| attempt.pair[0] == home)
    }

    /// Returns whether the merge has waited for it.
    pub(super) fn take_turn(&mut self, job: WideId) -> bool {
        let attempt = self.attempt.as_mut().filter(|attempt| attempt.job == job);
        match attempt.map(|attempt| &mut attempt.phase) {
            Some(Phase::Turn { is_granted }) => *is_granted = true,
            Some(Phase::Holding) => {}
            _ => return false,
        }
        true
    }

    pub(super) fn next_due(&self) -> Option<MonoTime> {
        self.attempt.filter(|attempt| matches!(attempt.phase, Phase::Sealing(_))).map(|_| self.next_look)
    }

    fn patience(&self) -> Duration {
        LEAST_PATIENCE * (1 << self.aborts.min(MAX_DOUBLINGS))
    }
}

impl Host {
    fn leaders_of(&self, [left, right]: [ShardId; 2]) -> Option<Pair<'_>> {
        Pair::new(self.replicas.get(left)?.led()?, self.replicas.get(right)?.led()?)
    }

    fn first_shard(&self) -> ShardId {
        self.dispatcher.map().shard_of(Slot::FIRST).unwrap_or_default()
    }

    /// Brings the times of both shards together, and then begins an attempt.
    pub(super) fn tick_merge(&mut self, now: Now) {
        if let Some(Attempt { job, phase, .. }) = self.homes.merges.attempt {
            if matches!(phase, Phase::Turn { .. } | Phase::Holding) {
                self.send_step(self.first_shard(), job, WideStep::Turn);
            }
            return;
        }
        let Some((state, pair)) = self.state.clone().and_then(|state| state.shape.merge.map(|pair| (state, pair)))
        else {
            self.homes.merges.aborts = 0;
            return;
        };
        let Some(leaders) = self.leaders_of(pair) else { return };
        let clocks = [leaders.right, leaders.left].map(|side| side.group.state().running_clock());
        let fits = leaders.can_merge(&state);
        let most = if fits || leaders.shift_ms() != 0 { Duration::ZERO } else { self.config.timing.tick / SLOWER_BY };
        for (shard, other) in pair.into_iter().zip(clocks) {
            self.replicas.input(shard, &mut self.out, |replica, _| replica.group_mut().slow_down(other, most, now));
        }
        if self.waits_for_disk(&state, pair, state.shape.reason) {
            return;
        }
        if fits && now.mono >= self.homes.merges.rests_until && !self.waits_for_backup() {
            let (job, deadline) = (WideId::default(), now.mono.after(LOCK_TIMEOUT * 10));
            self.homes.merges.attempt = Some(Attempt { pair, job, phase: Phase::Idle, deadline });
        }
    }

    /// Returns whether it has moved on.
    #[inline]
    pub(super) fn advance_merge(&mut self, now: Now) -> bool {
        let Some(mut attempt) = self.homes.merges.attempt else { return false };
        let before = attempt.phase;
        let result = self.merge_step(&mut attempt, now);
        let merges = &mut self.homes.merges;
        (merges.attempt, merges.next_look) =
            (matches!(result, Ok(false)).then_some(attempt), now.mono.after(LOOK_AGAIN));
        if result.is_err() {
            merges.rests_until = now.mono.after(merges.patience() * REST_FACTOR);
            merges.aborts += 1;
            if attempt.phase != Phase::Idle {
                self.send_step(self.first_shard(), attempt.job, WideStep::EndTurn);
                let finish = WideStep::Finish { has_committed: false };
                attempt.pair.into_iter().for_each(|shard| self.send_step(shard, attempt.job, finish.clone()));
            }
            self.out.host.homes.push(attempt.pair[0]);
        }
        self.homes.merges.attempt.is_none() || attempt.phase != before
    }

    /// Returns whether the merge is proposed.
    fn merge_step(&mut self, attempt: &mut Attempt, now: Now) -> Result<bool, Abort> {
        let Attempt { pair, job, phase, deadline } = *attempt;
        let leaders = self.leaders_of(pair).filter(|_| now.mono < deadline).ok_or(Abort)?;
        let ticket = self.config.ticket(STEP_ID);
        match phase {
            Phase::Idle if !self.homes.by_shard.get(&pair[0]).is_some_and(|home| home.has_attempt()) => {
                attempt.job = self
                    .replicas
                    .with_leading(pair[0], &mut self.out, |left, group, _| left.participant.next_id(group))
                    .flatten()
                    .ok_or(Abort)?;
                attempt.phase = Phase::Turn { is_granted: false };
                self.send_step(self.first_shard(), attempt.job, WideStep::Turn);
            }
            Phase::Turn { is_granted: true } => {
                let patience = self.homes.merges.patience();
                let hold = WideStep::Hold { room: 0, for_ms: (LOCK_TIMEOUT + patience).as_millis() as u32 };
                pair.into_iter().for_each(|shard| self.send_step(shard, job, hold.clone()));
                (attempt.phase, attempt.deadline) = (Phase::Holding, now.mono.after(patience));
            }
            Phase::Holding => {
                let Some(merge) = leaders.entry(job, now) else { return Ok(false) };
                let is_wanted =
                    |state: &&MetaState| state.shape.merge == Some(pair) && leaders.right.has_slots_of(state);
                self.state.as_deref().filter(is_wanted).ok_or(Abort)?;
                let clock = leaders.right.group.state().running_clock();
                self.send_step(self.first_shard(), job, WideStep::EndTurn);
                let most = if merge.shift_ms == 0 { Duration::MAX } else { Duration::ZERO };
                self.replicas.input(pair[0], &mut self.out, |left, _| left.group_mut().slow_down(clock, most, now));
                let is_taken = self.replicas.lead(
                    pair[1],
                    &mut self.out,
                    |Leading { seal, participant, leader, .. }, group, out| {
                        seal.propose(participant, leader, group, (&merge, ticket), now, out)
                    },
                );
                attempt.phase = (is_taken == Some(true)).then_some(Phase::Sealing(merge)).ok_or(Abort)?;
            }
            Phase::Sealing(merge) if leaders.may_absorb(&merge, now) => {
                let is_taken = self.replicas.lead(pair[0], &mut self.out, |left, group, out| {
                    merge::propose(&mut left.participant, &mut left.leader, group, (&merge, ticket), now, out)
                });
                return is_taken.filter(|is_taken| *is_taken).ok_or(Abort);
            }
            _ => {}
        }
        Ok(false)
    }
}
