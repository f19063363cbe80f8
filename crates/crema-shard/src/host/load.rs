//! What this node tells the rules about its requests and the sizes of its shards. See `docs/design/shard-count.md`.

use crate::context::Context;
use crate::input::Measured;
use crate::message::{Load, LoadDetail, SIZES_AT_ONCE, Size};
use crate::replica::{Replica, WriteGate};
use crate::reshape::reports::REPORT_PERIOD;
use crate::reshape::sampler::Sampler;
use crate::shape::Goal;
use crema_core::{MonoTime, NodeId, Now, ShardId};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct LoadReporter {
    pub(super) sampler: Sampler,
    /// The last measurement of the shell, and when it came. The shell has a period of its own.
    measured: (Measured, MonoTime),
    wide_scripts: u32,
    pauses: Pauses,
    next_report: MonoTime,
    /// Cross-shard requests and reads on other threads, at the last report.
    totals: (u64, u64),
}

/// At how many ticks a transaction has paused each shard.
#[derive(Default)]
struct Pauses {
    ticks: u32,
    paused: BTreeMap<ShardId, u32>,
}

impl Pauses {
    fn sample(&mut self, cx: &Context) {
        self.ticks += 1;
        for replica in
            cx.replicas.iter().filter(|replica| replica.write_gate().is_some_and(WriteGate::is_in_transaction))
        {
            *self.paused.entry(replica.shard()).or_default() += 1;
        }
    }

    fn most_percent(&self) -> u8 {
        (self.paused.values().max().unwrap_or(&0) * 100 / self.ticks.max(1)) as u8
    }
}

impl LoadReporter {
    pub(super) fn measure(&mut self, measured: Measured, now: MonoTime) {
        self.measured = (measured, now);
    }

    /// So many requests with scripts have used several slots of one shard.
    pub(super) fn count_wide_scripts(&mut self, requests: u32) {
        self.wide_scripts = self.wide_scripts.saturating_add(requests);
    }

    /// A report that is due, and the node that gets it. `cross_shard` counts the requests that this node has coordinated.
    /// Call this with each tick.
    pub(super) fn report(&mut self, cx: &Context, cross_shard: u64, now: Now) -> Option<(NodeId, Load)> {
        let has_rules = cx.state.as_ref().is_some_and(|state| state.shape.goal == Goal::Rules);
        if has_rules {
            self.pauses.sample(cx);
        }
        if now.mono < self.next_report {
            return None;
        }
        self.next_report = now.mono.after(REPORT_PERIOD);
        let Sampler { requests, validated_reads, wide_writes, mut samples, .. } = self.sampler.take();
        let (pauses, wide_scripts) = (std::mem::take(&mut self.pauses), std::mem::take(&mut self.wide_scripts));
        let (measured, measured_at) = self.measured;
        let measured = if now.mono.since(measured_at) <= 3 * REPORT_PERIOD { measured } else { Measured::default() };
        let leased = cx.replicas.iter().filter_map(|r| r.group().published()).map(|published| published.reads()).sum();
        let (cross_shard_before, leased_before) = std::mem::replace(&mut self.totals, (cross_shard, leased));
        let leader = cx.leaders.claim(ShardId::META).leader.filter(|_| has_rules)?;
        let since = |total: u64, before: u64| u32::try_from(total.saturating_sub(before)).unwrap_or(u32::MAX);
        let size = |replica: &Replica| {
            let table = replica.machine().data().filter(|_| replica.leadership().leads)?.table();
            Some(Size { shard: replica.shard(), bytes: table.bytes(), middle: table.middle() })
        };
        // Reads on other threads have one key, and no samples. Their part of the samples stands for them.
        let all = requests.saturating_add(since(leased, leased_before));
        let of_driver = (samples.len() as f64 * f64::from(requests) / f64::from(all.max(1))).round() as usize;
        for sample in samples.iter_mut().skip(of_driver) {
            (sample.last, sample.has_undeclared_keys) = (sample.first, false);
        }
        let coordinated = since(cross_shard, cross_shard_before);
        let load = Load {
            busy_percent: measured.busy_percent,
            requests: all,
            cross_shard: validated_reads.saturating_add(coordinated).saturating_add(measured.waited),
            samples,
            sizes: cx.replicas.iter().filter_map(size).take(SIZES_AT_ONCE).collect(),
            detail: LoadDetail {
                paused_percent: pauses.most_percent(),
                direct: measured.direct,
                wide: measured.wide.saturating_add(wide_scripts),
                wide_writes: wide_writes.max(wide_scripts),
                full_shard: measured.full_shard,
            },
        };
        Some((leader, load))
    }
}
