//! What a group's member has only while it leads.

use super::lease::Lease;
use super::pacing::Pacing;

#[derive(Default)]
pub(super) struct LeaderState {
    pub(super) lease: Lease,
    pub(super) pacing: Pacing,
    /// No member needs the entries up to this index.
    pub(super) floor: u64,
    /// See [`super::Group::hold_transfer`].
    pub(super) is_transfer_held: bool,
    /// See [`super::Group::show_until`].
    pub(super) last_shown: Option<crema_core::LogIndex>,
}
