//! Finds the shard whose requests fill a node, and the slot that divides them. See `docs/design/shard-count.md`.

use super::reports::{IDLE_PER_S, NodeReports, REPORT_PERIOD, Reports, WINDOW};
use crate::cluster::table::{MetaState, ShardPlacement};
use crate::message::{Load, Sample};
use crate::shape::Change;
use crema_core::{NodeId, ShardId, Slot, SlotRange};
use std::collections::BTreeMap;

/// Of the time of a node's core thread.
const SATURATED_PERCENT: u8 = 85;
const SPARE_PERCENT: u8 = 50;
/// A node that leads more than this times its even share of the requests leads too many.
const UNEVEN_REQUESTS: f64 = 1.5;
/// A split may let this part of the requests become cross-shard.
const FEW_CROSS_SHARD: f64 = 0.01;

/// The requests of the whole window.
pub(super) struct HotShards<'a> {
    state: &'a MetaState,
    reports: &'a Reports,
    /// Each with the requests in a second for which it stands.
    samples: Vec<(Sample, f64)>,
}

impl<'a> HotShards<'a> {
    pub(super) fn new(state: &'a MetaState, reports: &'a Reports) -> HotShards<'a> {
        let weighted = |(_, load): &'a (_, Load)| {
            let weight = f64::from(load.requests) / WINDOW.as_secs_f64() / load.samples.len() as f64;
            load.samples.iter().map(move |sample| (*sample, weight))
        };
        HotShards { state, reports, samples: reports.values().flatten().flat_map(weighted).collect() }
    }

    pub(super) fn rate_in(&self, range: SlotRange) -> f64 {
        self.rate(|sample| range.contains(sample.first))
    }

    fn rate(&self, is_counted: impl Fn(&Sample) -> bool) -> f64 {
        self.samples.iter().filter(|(sample, _)| is_counted(sample)).map(|(_, weight)| weight).sum()
    }

    /// The busiest shard of a node whose core thread is saturated, while another node has time to spare.
    pub(super) fn of_saturated_node(&self) -> Option<ShardId> {
        let voters = Vec::from_iter(self.state.approved().into_iter().map(|(node, _)| node));
        let is_always = |node: &NodeId, holds: fn(u8) -> bool| {
            self.reports.get(node).is_some_and(|reports| reports.iter().all(|(_, load)| holds(load.busy_percent)))
        };
        voters.iter().find(|node| is_always(node, |percent| percent < SPARE_PERCENT))?;
        let led_by = |node: NodeId| {
            let leads = move |placed: &ShardPlacement| placed.replicas.first().is_some_and(|first| first.node == node);
            let led = self.state.live().filter(move |(_, placed)| leads(placed));
            led.map(|(id, placed)| (self.rate_in(placed.range), id))
        };
        let even = self.rate(|_| true) / voters.len() as f64;
        let is_saturated = |node: &&NodeId| {
            is_always(node, |percent| percent >= SATURATED_PERCENT)
                && led_by(**node).map(|(rate, _)| rate).sum::<f64>() > even * UNEVEN_REQUESTS
        };
        let busiest = voters.iter().filter(is_saturated).flat_map(|node| led_by(*node));
        busiest.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, shard)| shard)
    }

    /// The shards that have filled an apply thread for most of the window. The free threads of the nodes limit these.
    pub(super) fn of_full_threads(&self) -> impl Iterator<Item = ShardId> {
        let full_shard = |reports: &NodeReports| {
            let full = reports.iter().filter(|(_, load)| load.detail.full_shard.is_some()).count() as u32;
            reports.back()?.1.detail.full_shard.filter(|_| REPORT_PERIOD * full >= WINDOW * 3 / 4)
        };
        self.reports.values().filter_map(full_shard)
    }

    /// Where it divides the requests. No split divides those of one hot key.
    pub(super) fn split(&self, shard: ShardId) -> Option<Change> {
        let range = self.state.shard(shard)?.range;
        let (rate, mut by_slot) = (self.rate_in(range), BTreeMap::new());
        for (sample, weight) in self.samples.iter().filter(|(sample, _)| range.contains(sample.first)) {
            *by_slot.entry(sample.first).or_insert(0.0) += weight;
        }
        let smaller_side = |left: &mut f64, (at, weight): (Slot, f64)| {
            let before = std::mem::replace(left, *left + weight);
            Some((before.min(rate - before), at))
        };
        let (smaller, at) = by_slot.into_iter().scan(0.0, smaller_side).max_by(|a, b| a.0.total_cmp(&b.0))?;
        let crossing = self.rate(|sample| sample.first < at && at <= sample.last);
        let crosses_few = crossing <= FEW_CROSS_SHARD * self.rate(|_| true).max(IDLE_PER_S);
        (smaller > rate / 3.0 && crosses_few).then_some(Change::Split(shard, at))
    }
}
