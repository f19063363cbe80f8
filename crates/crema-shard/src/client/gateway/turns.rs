//! The lanes that wait for room in a congestion window. Each turn admits one request.
//!
//! As in FQ-CoDel, a lane with a single request has a queue of its own, so it does not wait for a turn of each pipeline.

use crate::effect::{Destination, Requester};
use std::collections::{BTreeMap, VecDeque};

/// Names a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WindowId {
    pub(super) to: Destination,
    pub(super) kind: WindowKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WindowKind {
    Writes,
    Reads,
    /// A fixed number of them. Searches have workers of their own, and so a window.
    LongReads {
        are_searches: bool,
    },
}

impl WindowId {
    pub(super) fn of_flow(to: Destination, is_for_writes: bool) -> WindowId {
        WindowId { to, kind: if is_for_writes { WindowKind::Writes } else { WindowKind::Reads } }
    }
}

/// It has only windows for which a lane waits.
#[derive(Default)]
pub(super) struct Turns(BTreeMap<WindowId, Waiting>);

/// The two queues alternate, so neither starves.
#[derive(Default)]
struct Waiting {
    sparse: VecDeque<Requester>,
    busy: VecDeque<Requester>,
    is_turn_of_busy: bool,
}

impl Turns {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(super) fn has(&self, window: WindowId) -> bool {
        !self.is_empty() && self.0.contains_key(&window)
    }

    pub(super) fn windows(&self) -> Vec<WindowId> {
        self.0.keys().copied().collect()
    }

    pub(super) fn join(&mut self, window: WindowId, requester: Requester, is_sparse: bool) {
        let waiting = self.0.entry(window).or_default();
        if is_sparse { &mut waiting.sparse } else { &mut waiting.busy }.push_back(requester);
    }

    /// Its lane may have ended meanwhile.
    pub(super) fn next(&mut self, window: WindowId) -> Option<Requester> {
        let Waiting { sparse, busy, is_turn_of_busy } = self.0.get_mut(&window)?;
        let takes_busy = sparse.is_empty() || *is_turn_of_busy && !busy.is_empty();
        *is_turn_of_busy = !takes_busy;
        let next = if takes_busy { busy.pop_front() } else { sparse.pop_front() };
        if sparse.is_empty() && busy.is_empty() {
            self.0.remove(&window);
        }
        next
    }
}
