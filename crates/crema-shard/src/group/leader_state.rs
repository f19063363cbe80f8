//! What a group's member has only while it leads.

use super::lease::Lease;
use super::pacing::Pacing;
use super::retention::Retention;
use super::state_quorum::StateQuorum;
use crema_core::LogIndex;
use crema_core::mutant::{Mutant, planted};

#[derive(Default)]
pub(super) struct LeaderState {
    /// Another node may count this entry as committed before this leader does.
    pub(super) reported_early: LogIndex,
    pub(super) lease: Lease,
    pub(super) pacing: Pacing,
    pub(super) state_quorum: StateQuorum,
    pub(super) retention: Retention,
    /// See [`super::Group::hold_transfer`].
    pub(super) is_transfer_held: bool,
    /// See [`super::leases::Leases::show_until`].
    pub(super) last_shown: Option<LogIndex>,
    /// See [`super::leases::Leases::show_until`].
    pub(super) invalidated: Option<LogIndex>,
}

impl LeaderState {
    /// The last entry that holders may apply.
    pub(super) fn shown_to_holders(&self, applied: LogIndex) -> LogIndex {
        let invalidated = self.invalidated.filter(|_| !planted(Mutant::HolderAheadOfCaches));
        self.last_shown.into_iter().chain(invalidated).fold(applied, LogIndex::min)
    }
}
