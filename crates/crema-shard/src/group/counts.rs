//! Counters for the metrics.

/// What a replica has done as the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaCounts {
    /// Reads answered under the lease.
    pub leased: u64,
    /// Reads answered after a round.
    pub indexed: u64,
    /// Rounds for reads or for the lease.
    pub rounds: u64,
    /// Requests answered through the log.
    pub writes: u64,
    /// Elections won.
    pub elections: u64,
    /// Leases that ran out while their renewal was under way.
    pub leases_lost: u64,
}
