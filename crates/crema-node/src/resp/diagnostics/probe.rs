//! Looks at each command of one connection. For most commands it takes no lock, allocates nothing and reads no clock.

use super::changes;
use super::hot_keys::Sampler;
use super::slow_log::{ShortKey, Summary};
use crate::resp::command::{Cmd, FAST, MOVABLE_KEYS, Spec};
use crate::resp::plan::{ClientState, Context, Plan};
use crate::resp::server::{ClientInfo, FrontConfig};
use crema_core::MonoTime;
use crema_core::command::Args;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct Probe {
    sampler: Sampler,
    /// Of the commands that wait for shards, in their order.
    in_flight: VecDeque<Summary>,
    /// The first key since MULTI.
    transaction: Option<ShortKey>,
    /// The end of the last measured command that was answered at once.
    measured_until: MonoTime,
    /// The end of the last command that was slow.
    reported_at: Option<MonoTime>,
    /// Slow commands that the statistics do not have yet.
    slow: u64,
}

impl Probe {
    /// Call this after each [`crate::resp::plan::plan`]. The command has waited `since` that time.
    #[inline]
    pub(crate) fn planned(
        &mut self,
        ctx: &Context<'_>,
        state: &ClientState,
        args: Args<'_>,
        plan: &Plan,
        since: MonoTime,
        failed: bool,
    ) {
        let (Some(spec), Plan::Replied | Plan::Close | Plan::Send(_)) = (state.accepted, plan) else { return };
        let shared = &ctx.front.diagnostics;
        if shared.monitors.exist() {
            shared.monitors.show(state, spec, args);
        }
        let has_keys = spec.first != 0 || spec.has(MOVABLE_KEYS);
        if has_keys && !failed {
            shared.hot_keys.offer(&mut self.sampler, ctx.now.mono, state.db, || spec.keys(args));
        }
        if let Some(multi) = &state.multi {
            if multi.len() == 0 || self.transaction.is_none() {
                self.transaction = spec.keys(args).next().map(ShortKey::new);
            }
            return;
        }
        if !has_keys && !failed {
            changes::log(ctx, &state.info, spec, args, state.db);
        }
        if let Plan::Send(_) = plan {
            self.in_flight.push_back(self.summary(spec, args));
        } else if !has_keys && !spec.has(FAST) || since != ctx.now.mono || shared.slow_log.is_exact() {
            // A read under a lease waits for nothing, so it is usually not worth reading the clock.
            let (began, now) = (since.max(self.measured_until), (ctx.clock)());
            self.measured_until = now;
            self.ended(ctx.front, &state.info, spec.name, &self.summary(spec, args), began, now);
        }
    }

    fn summary(&self, spec: &Spec, args: Args<'_>) -> Summary {
        let key = match spec.cmd {
            Cmd::Exec => self.transaction,
            _ if spec.first > 0 => Some(ShortKey::new(args.get(spec.first as usize))),
            _ => spec.keys(args).next().map(ShortKey::new),
        };
        Summary { key, args: args.len() as u32 }
    }

    /// The oldest command that waited for shards has its reply.
    #[inline]
    pub(crate) fn answered(
        &mut self,
        front: &FrontConfig,
        client: &ClientInfo,
        name: &'static str,
        began: MonoTime,
        now: MonoTime,
    ) {
        let summary = self.in_flight.pop_front().unwrap_or_default();
        self.ended(front, client, name, &summary, began, now);
    }

    #[inline]
    fn ended(
        &mut self,
        front: &FrontConfig,
        client: &ClientInfo,
        name: &'static str,
        summary: &Summary,
        began: MonoTime,
        now: MonoTime,
    ) {
        let (log, nanos) = (&front.diagnostics.slow_log, now.0.saturating_sub(began.0));
        let is_slow = log.is_slow(nanos);
        if !is_slow && !front.telemetry.is_spike(nanos) {
            return;
        }
        self.slow += u64::from(is_slow);
        // Of a pipeline, the first command has delayed the others. They would only push it out of the log.
        if self.reported_at.replace(now) != Some(now) || log.is_exact() {
            front.telemetry.record_delay("command", Duration::from_nanos(nanos));
            if is_slow {
                log.add(name, *summary, nanos, client);
            }
        }
    }

    pub(crate) fn flush(&mut self, front: &FrontConfig) {
        if self.slow > 0 {
            front.stats.slow.fetch_add(std::mem::take(&mut self.slow), Relaxed);
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.in_flight.capacity() * size_of::<Summary>()
    }

    pub(crate) fn shrink(&mut self) {
        self.in_flight.shrink_to_fit();
    }
}
