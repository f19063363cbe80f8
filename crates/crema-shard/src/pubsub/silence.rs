//! Finds the gaps that no sender can report any more. See `docs/design/pubsub.md`.
//!
//! A sender acknowledges messages without a node that does not answer. Its next request shows the gap, but not if it ends
//! first.
//!
//! ```text
//!   heard --silence, a lag, or our own pause---> in doubt --the same process speaks again--> heard
//!                                                         --another one does, or none-----> a gap
//! ```

use super::inbox::PAUSE;
use super::new_subscribers::Lag;
use super::sender::{Receiver, SILENT_AFTER};
use crema_core::{MonoTime, NodeId, Process};
use std::collections::BTreeMap;
use std::time::Duration;

/// A process that is live for so long has sent the request that shows a gap.
const CONFIRMS_WITHIN: Duration = Duration::from_secs(1);
/// A silent process may be gone for ever, so subscribers do not wait longer for it.
pub(super) const LONGEST_SILENCE: Duration = Duration::from_secs(10);

/// What this node knows of the other processes.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    /// Those that were live at the last tick.
    heard: Vec<(NodeId, Process)>,
    ticked_at: MonoTime,
    doubts: BTreeMap<NodeId, Doubt>,
}

#[derive(Clone, Copy, Debug)]
struct Doubt {
    process: Process,
    state: State,
    /// When that has begun.
    since: MonoTime,
    /// When the doubt has begun.
    began: MonoTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Silent,
    /// Its gap is reported. But it may still publish, so its end is a further gap.
    Reported,
    Back,
}

impl Silence {
    /// The process reports that it goes on without this node. As after a silence, its end is a gap for a while.
    pub(crate) fn lags_behind(&mut self, node: NodeId, process: Process, now: MonoTime) {
        let doubt = self.doubts.entry(node).or_insert(Doubt { process, state: State::Back, since: now, began: now });
        if doubt.process == process {
            (doubt.state, doubt.since) = (State::Back, now);
        }
    }

    /// The worst lag behind these senders. A sender repeats its warning until this node has all its messages.
    pub(crate) fn lag(&self, is_sender: impl Fn(NodeId) -> bool, now: MonoTime) -> Lag {
        if now.since(self.ticked_at) >= PAUSE && self.heard.iter().any(|(node, _)| is_sender(*node)) {
            return Lag::CatchesUp;
        }
        let lag = |doubt: &Doubt| match doubt.state {
            State::Silent | State::Back if now.since(doubt.since) < SILENT_AFTER => Lag::CatchesUp,
            State::Silent | State::Reported => Lag::Unknown,
            State::Back => Lag::None,
        };
        self.doubts.iter().filter(|(node, _)| is_sender(**node)).map(|(_, doubt)| lag(doubt)).max().unwrap_or_default()
    }

    /// Since when this node lags behind the sender, if it does.
    pub(crate) fn lags_since(&self, sender: NodeId, now: MonoTime) -> Option<MonoTime> {
        let lags = self.lag(|node| node == sender, now) != Lag::None;
        lags.then(|| self.doubts.get(&sender).map_or(self.ticked_at, |doubt| doubt.began))
    }

    /// Takes the other nodes. Returns whether the subscribers may have missed messages.
    pub(crate) fn tick(&mut self, nodes: &[Receiver], now: MonoTime) -> bool {
        let find = |node| nodes.iter().find(|other| other.node == node);
        let last_tick = std::mem::replace(&mut self.ticked_at, now);
        let has_paused = now.since(last_tick) >= PAUSE;
        let live = nodes.iter().filter(|other| other.answers).filter_map(|other| Some((other.node, other.process?)));
        for (node, process) in std::mem::replace(&mut self.heard, live.collect()) {
            // A live process that is known to have ended has waited for this node until then.
            if has_paused || find(node).is_some_and(|other| other.process == Some(process) && !other.answers) {
                let began = self.doubts.get(&node).map_or(last_tick, |doubt| doubt.began);
                self.doubts.insert(node, Doubt { process, state: State::Silent, since: now, began });
            }
        }
        let mut has_gap = false;
        self.doubts.retain(|node, doubt| {
            let speaker = find(*node).filter(|other| other.answers).and_then(|other| other.process);
            let lasted = now.since(doubt.since);
            let next = match (speaker, doubt.state) {
                (Some(other), _) if other != doubt.process => None,
                (Some(_), State::Back) if lasted >= CONFIRMS_WITHIN => return false,
                (Some(_), _) => Some(State::Back),
                (None, State::Back) => Some(State::Silent),
                (None, State::Silent) if lasted >= LONGEST_SILENCE => Some(State::Reported),
                (None, state) => Some(state),
            };
            if next != Some(doubt.state) {
                has_gap |= matches!(next, None | Some(State::Reported));
                (doubt.state, doubt.since) = (next.unwrap_or(doubt.state), now);
            }
            next.is_some() && (doubt.state != State::Reported || find(*node).is_some())
        });
        has_gap
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::Incarnation;

    const TICK_MS: u64 = 50;

    /// Each phase has the other node's process, whether it answers, and milliseconds. With 0, this node pauses for a
    /// second. Returns the number of gaps.
    fn gaps(phases: &[(Option<u64>, bool, u64)]) -> usize {
        let (mut silence, mut ms, mut gaps) = (Silence::default(), 0, 0);
        for &(boot, answers, lasts) in phases {
            let process = boot.map(|boot| Process { incarnation: Incarnation(1), boot });
            ms += if lasts == 0 { 1_000 } else { 0 };
            for _ in 0..lasts / TICK_MS {
                ms += TICK_MS;
                let nodes = [Receiver { node: NodeId(2), process, answers }];
                gaps += usize::from(silence.tick(&nodes, MonoTime(ms * 1_000_000)));
            }
        }
        gaps
    }

    #[test]
    fn only_a_process_that_ends_out_of_contact_causes_a_gap() {
        let [live, silent] = [true, false].map(|answers| (Some(1), answers, 2_000));
        let (gone, next, pause) = ((None, false, 20_000), (Some(2), true, 100), (None, false, 0));
        assert_eq!(gaps(&[live, gone, next]), 0);
        assert_eq!(gaps(&[live, silent, live, gone]), 0);
        assert_eq!(gaps(&[live, pause, live, gone]), 0);
        assert_eq!(gaps(&[live, silent, gone]), 1);
        assert_eq!(gaps(&[live, silent, gone, next]), 2);
        assert_eq!(gaps(&[live, silent, next]), 1);
        assert_eq!(gaps(&[live, pause, (Some(1), true, 100), gone]), 1);
    }
}
