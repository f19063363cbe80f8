//! The time of the busiest node: as it is, and as it would be with one shard or with one for each voter. See
//! `docs/design/shard-count.md`.

use super::reports::{IDLE_PER_S, LASTING_REPORTS, Reports, recent};
use crate::cluster::table::MetaState;
use crate::message::{Load, Sample};
use crema_core::MonoTime;
use crema_core::version::LOAD_DETAIL_VERSION;

/// A node is busy if it works, waits for a processor, or has a paused shard for this part of the time.
const BUSY_PERCENT: f64 = 50.0;
/// A change gains clearly if at most this part of the busiest node's time remains.
const CLEAR_GAIN: f64 = 0.8;
/// The price of a wide command in a spread cluster. That of a command in one shard is 1.
const WIDE_PRICE: f64 = 2.0;
/// The price of a direct command for its leader, which also serves its client.
const DIRECT_PRICE: f64 = 3.0;

/// The commands of the last seconds, in the whole cluster. Rates are per second, and times in per cent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Traffic {
    voters: f64,
    all: f64,
    /// These use several slots, or must follow a command for another slot. That does not depend on the shards.
    wide: f64,
    /// The wide ones that are writes or scripts.
    wide_writes: f64,
    /// These come from clients that ask the leaders.
    direct: f64,
    /// Whether the present shards have made commands wait for each other in each of these seconds.
    crosses_shards: bool,
    /// Of the busiest core thread.
    busy: f64,
    /// Of the shard that transactions have paused most.
    paused: f64,
}

impl Traffic {
    pub(super) fn of(reports: &Reports, state: &MetaState, now: MonoTime) -> Traffic {
        let means = |value: fn(&Load) -> f64| {
            reports.values().map(move |of_node| recent(of_node, now).map(value).sum::<f64>() / LASTING_REPORTS as f64)
        };
        let (sum, most) = (|value| means(value).sum::<f64>(), |value| means(value).fold(0.0, f64::max));
        let (all, cross_shard) = (sum(|load| load.requests.into()), sum(|load| load.cross_shard.into()));
        // Earlier programs do not report the keys that scripts have used.
        let sampled = if state.cluster_version >= LOAD_DETAIL_VERSION { sampled_wide } else { sampled_wide_or_scripts };
        // Each of the three counts misses some ways of a command, and they overlap.
        let wide = cross_shard.max(sum(sampled)).max(sum(|load| load.detail.wide.into())).min(all);
        let has_lasted = |of_node| recent(of_node, now).filter(|load| load.cross_shard > 0).count() == LASTING_REPORTS;
        Traffic {
            voters: state.approved().len().max(1) as f64,
            all,
            wide,
            wide_writes: sum(|load| load.detail.wide_writes.into()),
            // The Rust client also sends its wide commands to a leader.
            direct: sum(|load| load.detail.direct.into()).min(all - wide),
            crosses_shards: cross_shard >= IDLE_PER_S / 2.0 && reports.values().any(has_lasted),
            busy: most(|load| load.busy_percent.into()).max(1.0),
            paused: most(|load| load.detail.paused_percent.into()),
        }
    }

    /// Of the spread cluster's busiest node.
    fn time(&self) -> f64 {
        self.busy.max(self.paused)
    }

    /// The work of the busiest node in a spread cluster, divided by that with one shard.
    fn price_of_spreading(&self) -> f64 {
        let others = self.all - self.wide - self.direct;
        let spread = others + self.wide * WIDE_PRICE + self.direct * DIRECT_PRICE / self.voters;
        spread.max(1.0) / (others + self.wide + self.direct * DIRECT_PRICE).max(1.0)
    }

    /// Whether the present shards cost the busiest node clearly more time than one shard would.
    pub(super) fn gains_by_merge(&self) -> bool {
        self.crosses_shards && self.busy / self.price_of_spreading() <= CLEAR_GAIN * self.time()
    }

    pub(super) fn has_busy_node(&self) -> bool {
        self.time() >= BUSY_PERCENT
    }

    /// The rate of wide commands, against that in the spread cluster `before` its merge.
    fn wide_against(&self, before: &Traffic) -> f64 {
        self.wide / before.wide.max(1.0)
    }

    /// The pauses that the present commands would have caused `before`. Most reads cause none, so they count only if there
    /// were no wide writes.
    fn pauses_as(&self, before: &Traffic) -> f64 {
        let had_writes = before.wide_writes > 0.0;
        before.paused * if had_writes { self.wide_writes / before.wide_writes } else { self.wide_against(before) }
    }

    /// Whether the busiest node of a merged cluster would clearly gain if each voter led a shard.
    pub(super) fn gains_by_spreading(&self, before: Option<&Traffic>) -> bool {
        let paused = before.map_or(0.0, |before| self.pauses_as(before));
        self.all >= IDLE_PER_S && paused.max(self.busy * self.price_of_spreading()) <= CLEAR_GAIN * self.busy
    }

    /// Whether the wide commands would keep a node at least half as busy as a merge demands, if the shards returned.
    pub(super) fn needs_merge(&self, before: Option<&Traffic>) -> bool {
        match before {
            Some(before) => {
                // Cheap commands can have taken the place of expensive ones.
                let busy = (before.busy * self.wide_against(before)).min(self.busy * self.price_of_spreading());
                busy.max(self.pauses_as(before)) >= BUSY_PERCENT / 2.0
            }
            None => self.has_busy_node() && self.price_of_spreading() * CLEAR_GAIN >= 1.0,
        }
    }

    /// The part of the commands that is wide.
    pub(super) fn wide_share(&self) -> f64 {
        self.wide / self.all.max(IDLE_PER_S)
    }
}

fn sampled_wide(load: &Load) -> f64 {
    sampled(load, |sample| sample.first != sample.last)
}

fn sampled_wide_or_scripts(load: &Load) -> f64 {
    sampled(load, |sample| sample.first != sample.last || sample.has_undeclared_keys)
}

fn sampled(load: &Load, is_counted: fn(&&Sample) -> bool) -> f64 {
    let counted = load.samples.iter().filter(is_counted).count();
    f64::from(load.requests) * counted as f64 / load.samples.len().max(1) as f64
}
