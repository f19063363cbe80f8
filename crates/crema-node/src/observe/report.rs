//! What each node sends to all others, once a second.

use super::overview::{Event, HotKey, Point, Problem, Process, ShardLoad, SlowCommand};
use bytes::Bytes;
use crema_shard::histogram::Histogram;
use serde::{Deserialize, Serialize};

/// The first byte. Raise it with each change of a type in [`Report`]. Nodes ignore reports of other versions.
const VERSION: u8 = 1;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub load: Point,
    /// Of the commands in `load`. Percentiles cannot be added, but histograms can.
    pub latency: Histogram,
    pub process: Process,
    pub ready: bool,
    /// Only those that other nodes cannot see.
    pub problems: Vec<Problem>,
    /// The shards that the node leads.
    pub led: Vec<(u32, ShardLoad)>,
    /// The shards whose data it receives, with the progress in percent.
    pub receiving: Vec<(u32, Option<u8>)>,
    pub slow_commands: Vec<SlowCommand>,
    pub hot_keys: Vec<HotKey>,
    /// Its last events. Each report repeats them, because a receiver may miss one.
    pub events: Vec<Event>,
}

impl Report {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        crema_core::wire::put(&mut out, self);
        out.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Report> {
        postcard::from_bytes(bytes.strip_prefix(&[VERSION])?).ok()
    }
}

impl Point {
    pub(crate) fn with_percentiles(self, latency: &Histogram) -> Point {
        let [p50_us, p99_us, p999_us] = [0.5, 0.99, 0.999].map(|part| latency.quantile_us(part));
        Point { p50_us, p99_us, p999_us, ..self }
    }
}
