//! Chooses how frames reach each node: directly, or through a relay. See `docs/design/partial-failures.md`.
//!
//! ```text
//!   connections, arrivals, health reports --> Paths --> gaps():   for this node's own report
//!                                                       probe():  where heartbeats look for a way around
//!                                                       choose(): the path of all other frames
//! ```

use crate::message::{Gaps, MAX_GAPS};
use crema_core::{MonoTime, NodeId, Process};
use std::collections::BTreeMap;
use std::time::Duration;

/// A direct path must work for this long before frames return to it.
const STABLE: Duration = Duration::from_secs(2);

/// The way to a process of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Path {
    /// The process.
    pub process: Process,
    /// `None` for the direct path.
    pub relay: Option<NodeId>,
}

#[derive(Debug, Default)]
struct Known {
    /// The process at the other end of our connection, and when it was last heard directly.
    connection: Option<(Process, MonoTime)>,
    /// The sender of the last relayed frame, and when it arrived.
    relayed: Option<(Process, MonoTime)>,
    /// Its last report, and when it arrived.
    gaps: Option<(Gaps, MonoTime)>,
    /// While frames go through a relay: when the direct path was last found broken.
    last_broken: Option<MonoTime>,
}

/// What a node knows about the paths to other nodes.
#[derive(Debug)]
pub struct Paths {
    this: NodeId,
    /// Arrivals and reports count for this long.
    timeout: Duration,
    nodes: BTreeMap<NodeId, Known>,
}

impl Paths {
    /// Without connections.
    pub fn new(this: NodeId, timeout: Duration) -> Paths {
        Paths { this, timeout, nodes: BTreeMap::new() }
    }

    /// The connection to a node is open, or with `None` closed.
    pub fn set_connection(&mut self, node: NodeId, process: Option<Process>, now: MonoTime) {
        self.nodes.entry(node).or_default().connection = process.map(|process| (process, now));
    }

    /// The process at the other end of the connection.
    pub fn connection(&self, node: NodeId) -> Option<Process> {
        self.nodes.get(&node)?.connection.map(|(process, _)| process)
    }

    /// A frame has arrived.
    pub fn heard(&mut self, node: NodeId, path: Path, now: MonoTime) {
        if path.relay.is_some() {
            self.nodes.entry(node).or_default().relayed = Some((path.process, now));
        } else if let Some((process, heard)) = self.nodes.get_mut(&node).and_then(|known| known.connection.as_mut())
            && *process == path.process
        {
            *heard = now;
        }
    }

    /// A health report has arrived.
    pub fn reported(&mut self, node: NodeId, gaps: Gaps, now: MonoTime) {
        self.nodes.entry(node).or_default().gaps = Some((gaps, now));
    }

    /// Forgets nodes of which nothing is known any more, and returns the others.
    pub fn forget_old(&mut self, now: MonoTime) -> Vec<NodeId> {
        let timeout = self.timeout;
        self.nodes.retain(|_, known| {
            known.relayed.take_if(|(_, at)| now.since(*at) >= timeout);
            known.gaps.take_if(|(_, at)| now.since(*at) >= timeout);
            known.connection.is_some() || known.relayed.is_some() || known.gaps.is_some() || known.last_broken.is_some()
        });
        self.nodes.keys().copied().collect()
    }

    /// The broken direct paths to `nodes`.
    pub fn gaps(&self, nodes: impl Iterator<Item = NodeId> + Clone, now: MonoTime) -> Gaps {
        let missed = nodes.clone().filter(|node| !self.hears(*node, now)).take(MAX_GAPS).collect();
        let missed_by = nodes.filter(|node| self.is_missed_by(*node, now)).take(MAX_GAPS).collect();
        Gaps { missed, missed_by }
    }

    /// Whether another node misses any node. Call this after [`Paths::forget_old`].
    pub fn has_reported_gaps(&self) -> bool {
        self.nodes.values().any(|known| known.gaps.as_ref().is_some_and(|(gaps, _)| !gaps.missed.is_empty()))
    }

    /// Whether two other nodes reach each other only through this one.
    pub fn is_only_relay(&self, now: MonoTime) -> bool {
        let neighbours = || self.nodes.keys().copied().filter(|node| self.works(*node, now));
        let has_other =
            |a, b| neighbours().any(|c| c != a && c != b && self.reaches(c, a, now) && self.reaches(c, b, now));
        neighbours().any(|a| {
            let missed = self.report(a, now).into_iter().flat_map(|gaps| &gaps.missed);
            missed.copied().any(|b| self.works(b, now) && !has_other(a, b))
        })
    }

    /// The relay to try, unless the direct path works and is in use.
    pub fn probe(&self, node: NodeId, now: MonoTime) -> Option<NodeId> {
        let last_broken = self.nodes.get(&node).and_then(|known| known.last_broken);
        if self.works(node, now) && last_broken.is_none_or(|broken| now.since(broken) >= STABLE) {
            return None;
        }
        self.nodes
            .keys()
            .copied()
            .find(|relay| *relay != node && self.works(*relay, now) && self.reaches(*relay, node, now))
    }

    /// The path for all frames to a node from now on.
    pub fn choose(&mut self, node: NodeId, now: MonoTime) -> Option<Path> {
        let (relay, works, hears) = (self.probe(node, now), self.works(node, now), self.hears(node, now));
        let known = self.nodes.get_mut(&node)?;
        let connected = known.connection.map(|(process, _)| process);
        let answers = known.relayed.filter(|(_, at)| now.since(*at) < self.timeout).map(|(process, _)| process);
        // A second process with the same node id does not replace one that is heard.
        let answers = answers.filter(|process| !hears || connected == Some(*process));
        let Some(process) = answers.filter(|_| relay.is_some()) else {
            known.last_broken = None;
            return connected.map(|process| Path { process, relay: None });
        };
        known.last_broken = known.last_broken.filter(|_| works).or(Some(now));
        Some(Path { process, relay })
    }

    fn report(&self, node: NodeId, now: MonoTime) -> Option<&Gaps> {
        let (gaps, at) = self.nodes.get(&node)?.gaps.as_ref()?;
        (now.since(*at) < self.timeout).then_some(gaps)
    }

    fn reaches(&self, from: NodeId, to: NodeId, now: MonoTime) -> bool {
        self.report(from, now).is_none_or(|gaps| !gaps.may_include(to))
    }

    fn hears(&self, node: NodeId, now: MonoTime) -> bool {
        self.nodes.get(&node).and_then(|known| known.connection).is_some_and(|(_, at)| now.since(at) < self.timeout)
    }

    fn is_missed_by(&self, node: NodeId, now: MonoTime) -> bool {
        self.report(node, now).is_some_and(|gaps| gaps.missed.contains(&self.this))
    }

    fn works(&self, node: NodeId, now: MonoTime) -> bool {
        self.hears(node, now) && !self.is_missed_by(node, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::Incarnation;

    const PROCESS: Process = Process { incarnation: Incarnation(7), boot: 1 };
    const DIRECT: Path = Path { process: PROCESS, relay: None };
    const FAR: NodeId = NodeId(2);

    fn at(ms: u64) -> MonoTime {
        MonoTime(ms * 1_000_000)
    }

    fn through(relay: u64) -> Path {
        Path { process: PROCESS, relay: Some(NodeId(relay)) }
    }

    /// Node 1 at 1 s: it hears nodes 3 and 4, and node 2 is silent.
    fn with_a_silent_node() -> Paths {
        let mut paths = Paths::new(NodeId(1), Duration::from_millis(600));
        paths.set_connection(FAR, Some(PROCESS), at(0));
        [3, 4].into_iter().for_each(|node| paths.set_connection(NodeId(node), Some(PROCESS), at(1_000)));
        paths
    }

    #[test]
    fn frames_take_a_relay_only_after_the_other_node_has_answered_through_one() {
        let mut paths = with_a_silent_node();
        assert_eq!(paths.gaps((2..=4).map(NodeId), at(1_000)), Gaps { missed: vec![FAR], missed_by: Vec::new() });
        assert_eq!((paths.probe(FAR, at(1_000)), paths.probe(NodeId(3), at(1_000))), (Some(NodeId(3)), None));
        assert_eq!(paths.choose(FAR, at(1_000)), Some(DIRECT));
        paths.heard(FAR, through(4), at(1_000));
        assert_eq!(paths.choose(FAR, at(1_000)), Some(through(3)));
    }

    #[test]
    fn a_node_with_a_broken_path_to_either_side_is_no_relay() {
        let many: Vec<NodeId> = (10..).map(NodeId).take(MAX_GAPS).collect();
        for (missed, missed_by) in [(vec![FAR], vec![]), (vec![], vec![FAR]), (vec![NodeId(1)], vec![]), (many, vec![])]
        {
            let mut paths = with_a_silent_node();
            paths.reported(NodeId(3), Gaps { missed, missed_by }, at(1_000));
            assert_eq!(paths.probe(FAR, at(1_000)), Some(NodeId(4)));
        }
    }

    #[test]
    fn frames_return_when_the_direct_path_has_worked_for_a_while() {
        let mut paths = with_a_silent_node();
        paths.heard(FAR, through(3), at(1_000));
        assert_eq!(paths.choose(FAR, at(1_000)), Some(through(3)));
        for ms in (1_100..=3_000).step_by(100) {
            [FAR, NodeId(3)].into_iter().for_each(|node| paths.heard(node, DIRECT, at(ms)));
            paths.heard(FAR, through(3), at(ms));
            assert_eq!(paths.choose(FAR, at(ms)), Some(if ms < 3_000 { through(3) } else { DIRECT }), "{ms}");
        }
    }

    #[test]
    fn a_node_without_a_connection_is_forgotten_when_its_relayed_frames_end() {
        let mut paths = with_a_silent_node();
        paths.set_connection(FAR, None, at(1_000));
        paths.heard(FAR, through(3), at(1_000));
        assert_eq!(paths.choose(FAR, at(1_000)), Some(through(3)));
        paths.heard(NodeId(3), DIRECT, at(1_500));
        assert!(paths.forget_old(at(1_600)).contains(&FAR), "the host must learn of the end");
        assert_eq!(paths.choose(FAR, at(1_600)), None);
        assert_eq!(paths.forget_old(at(1_600)), [NodeId(3), NodeId(4)]);
    }
}
