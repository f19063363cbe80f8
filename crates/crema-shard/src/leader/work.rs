//! Tells a gateway how long one of its writes has worked itself. So its client's slow log can tell working from waiting.

use super::Leader;
use crate::effect::Effects;
use crate::group::Group;
use crate::input::JobId;
use crate::message::request_ids::is_write_number;
use crate::message::{Answer, Ticket};
use crema_core::version::PROGRESS_VERSION;
use crema_core::{MonoTime, SessionTag};
use std::time::Duration;

/// The write of an entry that a worker executes, and since when.
pub(super) type LongWrite = (SessionTag, MonoTime);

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
        if self.long_write.map(|(tag, _)| tag) == present {
            return;
        }
        if let Some((tag, since)) = std::mem::replace(&mut self.long_write, present.map(|tag| (tag, now))) {
            let ticket = self.proposals.tickets().find(|ticket| is_write_number(ticket.id, tag.seq));
            report(group, ticket, now.since(since), false, out);
        }
    }
}

fn report(group: &Group, ticket: Option<Ticket>, time: Duration, stops_writes: bool, out: &mut Effects) {
    let ticket = ticket.filter(|_| group.raft().version().at_least(PROGRESS_VERSION));
    out.host.answers.extend(ticket.map(|ticket| (group.shard(), ticket, Answer::worked(time, stops_writes))));
}
