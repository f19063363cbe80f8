//! The ids of clients. They rise, and no other node or later process uses them. See `docs/design/connections.md`.

use crema_core::NodeId;
use crema_shard::message::NODE_TAGS;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The start of 2025, in milliseconds. Ids stay below 2^53, so JavaScript keeps them exact.
const EPOCH_MS: u64 = 1_735_689_600_000;
const MAX_MS: u64 = (1 << 53) / NODE_TAGS;

/// The millisecond in the last id.
#[derive(Debug, Default)]
pub(crate) struct ClientIds(AtomicU64);

impl ClientIds {
    /// Several clients of one millisecond get the following ones.
    pub(crate) fn next(&self, node: NodeId, wall_ms: u64) -> u64 {
        self.0.fetch_max(wall_ms.saturating_sub(EPOCH_MS) % (MAX_MS / 2), Relaxed);
        (self.0.fetch_add(1, Relaxed) + 1) * NODE_TAGS + node.0 % NODE_TAGS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_rise_and_differ_between_nodes_and_processes_whatever_the_clock_shows() {
        let (ids, now) = (ClientIds::default(), EPOCH_MS + 1_000);
        let of_one = [0, now, now, now - 500, u64::MAX].map(|ms| ids.next(NodeId(1), ms));
        assert!(of_one.is_sorted_by(|a, b| a < b) && of_one[0] > 0 && of_one[4] < 1 << 53, "{of_one:?}");
        assert!(!of_one.contains(&ClientIds::default().next(NodeId(2), now)));
        assert!(ClientIds::default().next(NodeId(1), now + 10) > of_one[3]);
    }
}
