//! Periods of the protocol. All nodes of a cluster must agree on them.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A lock lasts at least so long without a renewal.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_millis(600);

/// Periods and time limits. Ticks are Raft ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The length of a tick.
    pub tick: Duration,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// E: a leader without a quorum steps down after this many ticks. In this time, a voter that hears its leader votes
    /// for no other candidate.
    pub election_ticks: usize,
    /// Ticks without a leader before the voter of rank 0 campaigns.
    pub campaign_ticks: usize,
    /// Additional ticks per rank.
    pub campaign_step_ticks: usize,
    /// Idle ticks before a group asks its voters to sleep.
    pub quiet_ticks: usize,
    /// Period of heartbeats between nodes.
    pub heartbeat: Duration,
    /// A peer is down after this time without a heartbeat.
    pub heartbeat_timeout: Duration,
    /// Period of repeated requests to the meta group's leader.
    pub ask_again: Duration,
    /// A leader stops a script after this time. Nodes may differ in it.
    pub script_limit: Duration,
    /// Set by `busy-reply-threshold`. It replaces that limit for a script that has started.
    pub script_run_limit: Option<Duration>,
    /// A script that keeps working through data may run for this time. Nodes may differ in it.
    pub long_script_limit: Duration,
    /// A node creates no cluster in this time after its start, so that an existing one can connect. Nodes may differ in
    /// it.
    pub listen_first: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            tick: Duration::from_millis(50),
            heartbeat_ticks: 2,
            election_ticks: 10,
            campaign_ticks: 12,
            campaign_step_ticks: 3,
            quiet_ticks: 40,
            heartbeat: Duration::from_millis(100),
            heartbeat_timeout: Duration::from_millis(600),
            ask_again: Duration::from_millis(100),
            script_limit: Duration::from_secs(4),
            script_run_limit: None,
            long_script_limit: Duration::from_secs(60),
            listen_first: Duration::ZERO,
        }
    }
}

impl Timing {
    /// E as time: how long a voter's promise to its leader lasts.
    pub fn promise(&self) -> Duration {
        self.tick * self.election_ticks as u32
    }

    /// How long a lease lasts after its round was issued. It is shorter than the promise, by more than the rates of two
    /// clocks may differ.
    pub fn lease(&self) -> Duration {
        self.promise() * 85 / 100
    }
}
