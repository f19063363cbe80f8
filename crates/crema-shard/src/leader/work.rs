//! Tells a gateway how long one of its writes has worked itself. So its client's slow log can tell working from waiting.

use super::Leader;
use crate::effect::Effects;
use crate::group::Group;
use crate::input::JobId;
use crate::message::{Answer, Ticket};
use crema_core::version::PROGRESS_VERSION;
use crema_core::{LogIndex, MonoTime, SessionTag};
use std::time::Duration;

/// The entry and the position of the write that a worker executes, and since when.
pub(super) type LongWrite = ((LogIndex, usize), MonoTime);

impl Leader {
    /// A request of the job has worked for so long. It may still run.
    pub(crate) fn job_has_worked(
        &self,
        group: &Group,
        (id, tag): (JobId, SessionTag),
        time: Duration,
        out: &mut Effects,
    ) {
        let ticket = self.scripts.writes_of(&self.queues, id).find(|write| write.tag == tag).map(|write| write.ticket);
        report(group, ticket, time, self.scripts.is_busy(), out);
    }

    /// Call this after each round, and before the requests of an entry get their answers.
    #[inline]
    pub(crate) fn time_long_write(&mut self, group: &Group, now: MonoTime, out: &mut Effects) {
        let present = group.data().and_then(|data| data.unfinished()?.write());
        if self.long_write.map(|(write, _)| write) == present {
            return;
        }
        if let Some(((index, position), since)) =
            std::mem::replace(&mut self.long_write, present.map(|write| (write, now)))
        {
            let ticket = self.proposals.ticket(index.0, position);
            report(group, ticket, now.since(since), false, out);
        }
    }
}

fn report(group: &Group, ticket: Option<Ticket>, time: Duration, stops_writes: bool, out: &mut Effects) {
    let ticket = ticket.filter(|_| group.raft().version().at_least(PROGRESS_VERSION));
    out.host.answers.extend(ticket.map(|ticket| (group.shard(), ticket, Answer::worked(time, stops_writes))));
}
