//! The load that the nodes report, and the thresholds by which the rules and the homes judge it.

use crate::message::Load;
use crema_core::{MonoTime, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The reports of each node, the oldest first.
pub(super) type Reports = BTreeMap<NodeId, VecDeque<(MonoTime, Load)>>;

/// A load in fewer of a node's last reports is a burst.
pub(super) const LASTING_REPORTS: usize = 4;
/// The age of the oldest of them.
pub(super) const RECENT: Duration = Duration::from_secs(5);
/// Few reasons reverse a change within this time. After each merge down for cross-shard requests, the way
/// back takes twice as long.
pub(super) const HOLD: Duration = Duration::from_secs(600);
/// Fewer requests in a second are no load.
pub(super) const IDLE_PER_S: f64 = 100.0;
/// Of the time of a node's core thread.
pub(super) const SATURATED_PERCENT: u8 = 85;
