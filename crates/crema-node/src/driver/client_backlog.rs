//! The inputs of clients for which a round had no time. They wait here, so that the inputs behind them need not: frames of
//! other nodes, and the results of disks and workers.

use super::inputs::ClientInput;
use crema_core::MonoTime;
use crema_shard::ConnId;
use std::collections::VecDeque;

/// Beyond it, all inputs wait in their channel. The window of each connection limits its own, and the ledger counts them.
const MAX_INPUTS: usize = 64 * 1024;

#[derive(Default)]
pub(super) struct ClientBacklog {
    /// Each with the time since which it waits.
    inputs: VecDeque<(ClientInput, MonoTime)>,
    /// The host still has their requests. It looks at all open ones for each.
    pub(super) closed: VecDeque<ConnId>,
}

impl ClientBacklog {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.inputs.len()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.inputs.is_empty() && self.closed.is_empty()
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.inputs.len() >= MAX_INPUTS
    }

    pub(super) fn push(&mut self, input: ClientInput, now: MonoTime) {
        self.inputs.push_back((input, now));
    }

    /// The time here does not count for the deadlines of its requests.
    pub(super) fn pop(&mut self, now: MonoTime) -> Option<ClientInput> {
        let (mut input, since) = self.inputs.pop_front()?;
        if let ClientInput::Requests(requests) = &mut input {
            requests.iter_mut().for_each(|request| request.deadline = request.deadline.after(now.since(since)));
        }
        if self.inputs.is_empty() {
            self.inputs.shrink_to(super::ROUND_INPUTS);
        }
        Some(input)
    }
}
