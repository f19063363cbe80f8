//! The Readys that wait for the disk, with the messages that depend on them.

use raft::eraftpb::Message;

#[derive(Default)]
pub(super) struct Unpersisted {
    readys: Vec<WaitingReady>,
    /// Last term and vote that were handed out to be persisted.
    handed_vote: (u64, u64),
}

pub(super) struct WaitingReady {
    pub(super) number: u64,
    /// False if it only waits for an earlier one.
    pub(super) writes: bool,
    /// Whether it changes the term or the vote.
    pub(super) votes: bool,
    pub(super) messages: Vec<Message>,
}

impl Unpersisted {
    pub(super) fn is_empty(&self) -> bool {
        self.readys.is_empty()
    }

    /// Takes the term and the vote of a Ready. Returns whether they are new.
    pub(super) fn hand_out(&mut self, vote: (u64, u64)) -> bool {
        std::mem::replace(&mut self.handed_vote, vote) != vote
    }

    pub(super) fn has_vote(&self) -> bool {
        self.readys.iter().any(|ready| ready.votes)
    }

    pub(super) fn push(&mut self, ready: WaitingReady) {
        debug_assert!(self.readys.last().is_none_or(|last| last.number < ready.number), "they become durable in order");
        self.readys.push(ready);
    }

    /// Everything up to this Ready is durable. Returns the last Ready that waits no more, and all their messages.
    pub(super) fn release(&mut self, number: u64) -> (u64, Vec<WaitingReady>) {
        let count = self.readys.iter().take_while(|ready| ready.number <= number || !ready.writes).count();
        let done = Vec::from_iter(self.readys.drain(..count));
        (done.last().map_or(number, |ready| ready.number), done)
    }

    pub(super) fn drop_messages(&mut self) {
        self.readys.iter_mut().for_each(|ready| ready.messages.clear());
    }

    pub(super) fn clear(&mut self) {
        self.readys.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ready_without_writes_waits_only_for_earlier_ones() {
        let mut waiting = Unpersisted::default();
        for (number, writes) in [(1, true), (2, false), (3, true), (4, false)] {
            waiting.push(WaitingReady { number, writes, votes: number == 1, messages: Vec::new() });
        }
        assert!(waiting.has_vote());
        assert_eq!(waiting.release(1).0, 2);
        assert!(!waiting.has_vote() && !waiting.is_empty());
        assert_eq!(waiting.release(3).0, 4);
        assert!(waiting.is_empty());
    }
}
