//! Cross-shard transactions, by two-phase commit. See `docs/design/transactions.md`.
//!
//! ```text
//!   coordinator:   Lock to each shard --> runs the job --> Prepare --> logs Decide --> Finish
//!   participant:   pauses its writes                       logs it                     logs it, goes on
//! ```

mod coordinator;
mod coordinators;
mod counts;
mod decision;
mod group_commit;
pub(crate) mod offers;
pub(crate) mod outcomes;
mod participant;
mod remote_steps;

pub(crate) use coordinators::Coordinators;
pub use counts::TxnCounts;
pub(crate) use decision::leads_transaction;
pub(crate) use participant::{Granted, Participant};

use crate::cluster::table::MetaState;
use crate::effect::Effects;
use crate::group::Group;
use crate::leader::Leader;
use crate::message::TxnStep;
use crate::slot_map::SlotMap;
use crema_core::{MonoTime, Now, OpError, ShardId, TxnId};
use std::sync::Arc;

/// All that a coordinator knows of its node and of the other shards.
pub(crate) trait Shards {
    /// The owners of the slots.
    fn slots(&self) -> &SlotMap;
    fn table(&self) -> Option<&Arc<MetaState>>;
    /// This node's replica of the shard.
    fn group(&self, shard: ShardId) -> Option<&Group>;
    /// The same, if it leads.
    fn led(&self, shard: ShardId) -> Option<Led<'_>>;
    /// All replicas that lead, unless they sleep.
    fn all_led(&self) -> impl Iterator<Item = Led<'_>>;
    /// Calls the parts of a replica that leads.
    fn with<R>(
        &mut self,
        shard: ShardId,
        act: impl FnOnce(&mut Participant, &mut Leader, &mut Group, &mut Effects) -> R,
    ) -> Option<R>;
    /// The same, and the replica has a round afterwards.
    fn lead<R>(
        &mut self,
        shard: ShardId,
        act: impl FnOnce(&mut Participant, &mut Leader, &mut Group, &mut Effects) -> R,
    ) -> Option<R>;
    /// Drops the step if no leader is known. Ticks repeat it, or end its attempt.
    fn send(&mut self, shard: ShardId, job: TxnId, step: TxnStep);
    /// The error for requests that need this shard, if waiting for it is pointless.
    fn unavailability(&self, shard: ShardId, now: Now) -> Option<OpError>;
    /// Whether it takes no new data.
    fn has_full_disks(&self, shard: ShardId) -> bool;
    /// Whether it works on large values.
    fn does_long_work(&self, shard: ShardId, now: MonoTime) -> bool;
    fn out(&mut self) -> &mut Effects;
}

/// The parts of a replica that leads.
#[derive(Clone, Copy)]
pub(crate) struct Led<'a> {
    pub(crate) group: &'a Group,
    pub(crate) leader: &'a Leader,
    pub(crate) participant: &'a Participant,
}

impl Led<'_> {
    /// Whether it has no request, and no part in a transaction.
    pub(crate) fn is_idle(self) -> bool {
        let has_offers = || self.group.data().is_some_and(|data| data.offers().open().len() > 0);
        self.leader.is_idle(self.group)
            && self.participant.is_idle()
            && !self.group.state().is_prepared()
            && self.group.data().is_none_or(|data| data.in_doubt().is_empty())
            && !has_offers()
    }
}
