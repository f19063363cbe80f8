//! Tells a gateway that its writes only wait for those of others. See `docs/design/overload.md`.

use super::queue::Source;
use crate::effect::Effects;
use crate::group::Group;
use crate::message::request_ids::is_write;
use crate::message::{Answer, Ticket};
use crema_core::NodeId;
use crema_core::version::PROGRESS_VERSION;
use std::collections::BTreeMap;

const PERIOD_TICKS: u32 = 5;

#[derive(Default)]
pub(super) struct ProgressReports {
    ticks: u32,
    /// For each queue: whether a write was executed in this period.
    has_moved: [bool; 2],
    /// The first write of each session when the period began.
    first: BTreeMap<(NodeId, Source), Ticket>,
}

impl ProgressReports {
    #[inline]
    pub(super) fn note(&mut self, source: Source) {
        self.has_moved[source as usize] = true;
    }

    /// Takes the requests that have no answer, the oldest first.
    pub(super) fn tick(&mut self, group: &Group, waiting: impl Iterator<Item = Ticket>, out: &mut Effects) {
        self.ticks += 1;
        if self.ticks < PERIOD_TICKS || !group.raft().version().at_least(PROGRESS_VERSION) {
            return;
        }
        let ProgressReports { has_moved, first: before, .. } = std::mem::take(self);
        for ticket in waiting.filter(|ticket| is_write(ticket.id)) {
            self.first.entry((ticket.origin, Source::of(ticket))).or_insert(ticket);
        }
        for (session @ (_, source), ticket) in &self.first {
            if has_moved[*source as usize] && before.get(session) == Some(ticket) {
                out.host.answers.push((group.shard(), *ticket, Answer::Working));
            }
        }
    }
}
