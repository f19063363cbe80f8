//! What operators see of the cross-shard transactions of a node's coordinators.

use crema_core::job::{CrossShardScript, TxnResult};

/// Beyond so many scripts, a new one replaces the one with the fewest calls.
const MAX_SCRIPTS: usize = 32;

/// Since the start of the process.
#[derive(Clone, Debug, Default)]
pub struct TxnCounts {
    /// Jobs whose decision was proposed.
    pub jobs: u64,
    /// Their requests.
    pub requests: u64,
    /// Attempts that were given up.
    pub aborts: u64,
    /// Round trips to write sets on other nodes.
    pub round_trips: u64,
    /// Large values that have changed their shard without a copy.
    pub offers: u64,
    /// The scripts that have used several shards most often.
    pub scripts: Vec<CrossShardScript>,
}

impl TxnCounts {
    pub(super) fn add(&mut self, result: TxnResult) {
        (self.jobs, self.requests) = (self.jobs + 1, self.requests + result.answered as u64);
        self.offers += result.offers.len() as u64;
        self.add_scripts(result.scripts);
    }

    pub(super) fn add_all(&mut self, other: TxnCounts) {
        (self.jobs, self.requests) = (self.jobs + other.jobs, self.requests + other.requests);
        (self.aborts, self.round_trips) = (self.aborts + other.aborts, self.round_trips + other.round_trips);
        self.offers += other.offers;
        self.add_scripts(other.scripts);
    }

    fn add_scripts(&mut self, scripts: Vec<CrossShardScript>) {
        for script in scripts {
            if let Some(known) = self.scripts.iter_mut().find(|known| known.name == script.name) {
                known.calls += script.calls;
            } else if self.scripts.len() < MAX_SCRIPTS {
                self.scripts.push(script);
            } else if let Some(rarest) = self.scripts.iter_mut().min_by_key(|known| known.calls) {
                *rarest = script;
            }
        }
    }
}
