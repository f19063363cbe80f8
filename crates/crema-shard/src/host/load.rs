//! What this node tells the rules about its requests and the sizes of its shards. See `docs/design/shard-count.md`.

use crate::context::Context;
use crate::message::{Load, SIZES_AT_ONCE, Size};
use crate::replica::Replica;
use crate::reshape::rules::REPORT_PERIOD;
use crate::reshape::sampler::Sampler;
use crate::shape::Goal;
use crema_core::version::THREAD_VERSION;
use crema_core::{MonoTime, NodeId, Now, ShardId};

#[derive(Default)]
pub(super) struct LoadReporter {
    pub(super) sampler: Sampler,
    pub(super) busy_percent: u8,
    pub(super) full_shard: Option<ShardId>,
    /// See [`crate::Input::Waited`].
    pub(super) waited: u32,
    /// In the period before.
    waited_before: u32,
    next_report: MonoTime,
    /// Cross-shard requests and reads on other threads, at the last report.
    totals: (u64, u64),
}

impl LoadReporter {
    /// A report that is due, and the node that gets it. `cross_shard` counts the requests that this node has coordinated.
    /// Call this with each tick.
    pub(super) fn report(&mut self, cx: &Context, cross_shard: u64, now: Now) -> Option<(NodeId, Load)> {
        if now.mono < self.next_report {
            return None;
        }
        self.next_report = now.mono.after(REPORT_PERIOD);
        let Sampler { requests, validated_reads, mut samples, .. } = self.sampler.take();
        let waited = std::mem::take(&mut self.waited);
        // The shell has a period of its own, so one report can get none of its numbers.
        let waited = Some(waited).filter(|now| *now > 0).unwrap_or(std::mem::replace(&mut self.waited_before, waited));
        let leased = cx.replicas.iter().filter_map(|r| r.group().published()).map(|published| published.reads()).sum();
        let (cross_shard_before, leased_before) = std::mem::replace(&mut self.totals, (cross_shard, leased));
        let has_rules = cx.state.as_ref().is_some_and(|state| state.shape.goal == Goal::Rules);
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
        let load = Load {
            busy_percent: self.busy_percent,
            full_shard: self
                .full_shard
                .filter(|_| cx.state.as_ref().is_some_and(|s| s.cluster_version >= THREAD_VERSION)),
            requests: all,
            cross_shard: validated_reads.saturating_add(since(cross_shard, cross_shard_before)).saturating_add(waited),
            samples,
            sizes: cx.replicas.iter().filter_map(size).take(SIZES_AT_ONCE).collect(),
        };
        Some((leader, load))
    }
}
