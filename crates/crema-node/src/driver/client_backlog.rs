//! The inputs of clients for which a round had no time. They wait here, so that the inputs behind them need not: frames of
//! other nodes, and the results of disks and workers.

use super::inputs::ClientInput;
use super::longest_wait::LongestWait;
use crema_core::MonoTime;
use crema_shard::ConnId;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Beyond it, all inputs wait in their channel. The window of each connection limits its own, and the ledger counts them.
const MAX_INPUTS: usize = 64 * 1024;

/// Connections allow the driver some seconds beyond a deadline, so they need to hear only of longer waits.
const LONG_WAIT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct ClientBacklog {
    /// Each with the time since which it waits.
    inputs: VecDeque<(ClientInput, MonoTime)>,
    /// The host still has their requests. It looks at all open ones for each.
    pub(super) closed: VecDeque<ConnId>,
    pub(super) longest_wait: Arc<LongestWait>,
    postponed_at: MonoTime,
}

impl ClientBacklog {
    pub(super) fn new(longest_wait: Arc<LongestWait>) -> ClientBacklog {
        ClientBacklog { longest_wait, ..ClientBacklog::default() }
    }

    /// Shows the deadlines that have moved far. Call this before [`ClientBacklog::pop`].
    pub(super) fn postpone(&mut self, now: MonoTime, mut show: impl FnMut(ConnId, MonoTime)) {
        if now.since(self.postponed_at) < LONG_WAIT {
            return;
        }
        self.postponed_at = now;
        for (input, since) in self.inputs.iter().take_while(|(_, since)| now.since(*since) >= LONG_WAIT) {
            if let ClientInput::Requests(requests) = input {
                requests.last().inspect(|last| show(last.conn, last.deadline.after(now.since(*since))));
            }
        }
    }

    #[inline]
    pub(super) fn inputs_left(&self) -> usize {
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
        self.longest_wait.note(since, now);
        if let ClientInput::Requests(requests) = &mut input {
            requests.iter_mut().for_each(|request| request.deadline = request.deadline.after(now.since(since)));
        }
        if self.inputs.is_empty() {
            self.inputs.shrink_to(super::ROUND_INPUTS);
        }
        Some(input)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_shard::Token;
    use crema_shard::client::request::Request;

    #[test]
    fn the_time_in_the_backlog_moves_the_deadline_and_shows_as_delay() {
        let (mut backlog, at) = (ClientBacklog::default(), |seconds: u64| MonoTime(seconds * 1_000_000_000));
        let request = Request::to_nodes(bytes::Bytes::new()).of(ConnId(7), Token(0), 0, at(6));
        backlog.push(ClientInput::Requests(vec![request]), at(1));
        let mut shown = Vec::new();
        backlog.postpone(at(9), |conn, deadline| shown.push((conn, deadline)));
        let Some(ClientInput::Requests(requests)) = backlog.pop(at(9)) else { panic!("its requests") };
        assert_eq!((shown, requests[0].deadline), (vec![(ConnId(7), at(14))], at(14)));
        assert_eq!(backlog.longest_wait.at(at(9)), Duration::from_secs(8));
    }
}
