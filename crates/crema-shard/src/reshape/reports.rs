//! The load that the nodes report, and the periods in which the rules and the homes judge it.

use crate::message::Load;
use crema_core::{MonoTime, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The reports of one node with the times of their arrival, the oldest first.
pub(super) type NodeReports = VecDeque<(MonoTime, Load)>;
pub(super) type Reports = BTreeMap<NodeId, NodeReports>;

/// Between two reports of a node.
pub(crate) const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// The rules keep the reports of this time.
pub(super) const WINDOW: Duration = Duration::from_secs(20);
/// A load in fewer of a node's last reports is a burst.
pub(super) const LASTING_REPORTS: usize = 4;
/// The age of the oldest of them.
pub(super) const RECENT: Duration = Duration::from_secs(5);
/// A home, an operator's merge, and a split for size or load stay for at least this time.
pub(super) const LEAST_AGE: Duration = Duration::from_secs(600);
/// Fewer requests in a second are no load.
pub(super) const IDLE_PER_S: f64 = 100.0;

/// The last reports of a node, as far as they are recent.
pub(super) fn recent(reports: &NodeReports, now: MonoTime) -> impl Iterator<Item = &Load> + Clone {
    reports.iter().rev().take(LASTING_REPORTS).filter(move |(at, _)| now.since(*at) < RECENT).map(|(_, load)| load)
}
