//! The moments that a leader keeps for searches. A pin is a lease: the node of its search [reports](OpenSearches) that it
//! still needs it. So it ends soon, however the search ends.

use super::shard_view::ShardView;
use crate::collection::Garbage;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;

/// A further pin replaces the oldest.
const MAX_PINS: usize = 4096;
/// A pin ends after so many ticks without a use or a report: two seconds.
const LEASE_TICKS: u32 = 40;
/// The same before cluster version 18, which has no reports: a minute, which is twice the longest work of another shard.
const UNREPORTED_TICKS: u32 = 1200;

/// Names a search, and counts its pins.
pub(super) fn pin_id((process, number): (u64, u64), pins: u8) -> u128 {
    u128::from(process) << u64::BITS | u128::from(number << u8::BITS | u64::from(pins))
}

/// The searches of one node that have not ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSearches {
    /// As in [`super::Rounds::new`].
    pub process: u64,
    /// Those with higher numbers may be open, too.
    pub listed_until: u64,
    /// Ascending.
    pub numbers: Vec<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Pins(VecDeque<Pinned>);

#[derive(Debug)]
struct Pinned {
    id: u128,
    view: Arc<ShardView>,
    idle_ticks: u32,
}

impl Pins {
    pub(super) fn add(&mut self, id: u128, view: Arc<ShardView>) {
        self.0.push_back(Pinned { id, view, idle_ticks: 0 });
        self.0.drain(..self.0.len().saturating_sub(MAX_PINS));
    }

    pub(super) fn get(&self, id: u128) -> Option<Arc<ShardView>> {
        self.0.iter().rfind(|pin| pin.id == id).map(|pin| pin.view.clone())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn take_report(&mut self, open: &OpenSearches, garbage: &mut Vec<Garbage>) {
        self.end_if(garbage, |pin| {
            let (process, number) = ((pin.id >> u64::BITS) as u64, pin.id as u64 >> u8::BITS);
            if process == open.process {
                pin.idle_ticks = 0;
            }
            process == open.process && number <= open.listed_until && open.numbers.binary_search(&number).is_err()
        });
    }

    pub(super) fn tick(&mut self, has_reports: bool, garbage: &mut Vec<Garbage>) {
        for pin in &mut self.0 {
            // Its search must still get the error.
            let emptied = pin.view.without_lost_moment().map(|view| std::mem::replace(&mut pin.view, view.into()));
            garbage.extend(emptied.map(|view| view as Garbage));
        }
        self.end_if(garbage, |pin| {
            pin.idle_ticks = if Arc::strong_count(&pin.view) > 1 { 0 } else { pin.idle_ticks + 1 };
            pin.view.is_answered() || pin.idle_ticks > if has_reports { LEASE_TICKS } else { UNREPORTED_TICKS }
        });
    }

    fn end_if(&mut self, garbage: &mut Vec<Garbage>, mut ends: impl FnMut(&mut Pinned) -> bool) {
        self.0.retain_mut(|pin| {
            let ends = ends(pin);
            garbage.extend(ends.then(|| pin.view.clone() as Garbage));
            !ends
        });
    }
}
