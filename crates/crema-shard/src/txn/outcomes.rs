//! The termination protocol: a prepared participant that has missed `Finish` asks the coordinator for the outcome.

use super::{Led, Shards};
use crate::message::TxnStep;
use crema_core::{MonoTime, ShardId, TxnId};
use std::time::Duration;

/// After this time, it asks with each tick.
const ASK_AFTER: Duration = Duration::from_millis(50);

/// Call this with each tick. [`super::Participant::outcome_for`] answers.
pub(crate) fn ask_coordinators(node: &mut impl Shards, now: MonoTime) {
    let overdue = |led: Led<'_>| Some((led.participant.overdue_job(led.group, now, ASK_AFTER)?, led.group.shard()));
    for (job, participant) in Vec::from_iter(node.all_led().filter_map(overdue)) {
        node.send(job.coordinator, job, TxnStep::Ask { participant });
    }
}

/// Takes the answer for the participant `shard`.
pub(crate) fn take(node: &mut impl Shards, shard: ShardId, job: TxnId, has_committed: bool) {
    node.lead(shard, |participant, leader, group, _| participant.finish(leader, group, job, has_committed));
}
