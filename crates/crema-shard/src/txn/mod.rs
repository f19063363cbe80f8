//! Cross-shard transactions, by two-phase commit. See `docs/design/wide-jobs.md`.
//!
//! ```text
//!   coordinator:   global lock --> Lock to each shard --> runs the job --> Prepare --> logs Decide --> Finish
//!   participant:                   pauses its writes                       logs it                     logs it, goes on
//! ```

mod counts;
mod decision;
mod global_lock;
mod participant;
mod remote_steps;

pub use counts::WideCounts;
pub(crate) use decision::leads_transaction;
pub(crate) use global_lock::LOCK_TIMEOUT;
pub(crate) use participant::{Granted, Participant};
pub(crate) use remote_steps::{base_at, will_reach};

use crate::group::Group;
use crate::leader::Leader;

/// The parts of a replica that leads.
#[derive(Clone, Copy)]
pub(crate) struct Led<'a> {
    pub(crate) group: &'a Group,
    pub(crate) leader: &'a Leader,
    pub(crate) participant: &'a Participant,
}
