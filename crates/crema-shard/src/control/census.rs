//! Asks the other nodes about groups without a leader, and finds out why they have none.
//!
//! ```text
//!   no leader for LEADERLESS --TakeCensus--> live peers --Census--> Down, for the view
//! ```

use crate::cluster::recovery::{Census, Hope};
use crate::cluster::table::MetaState;
use crate::context::{Context, ControlContext};
use crate::message::{Control, GroupReport, Report};
use crate::operator::name_group;
use crate::view::Down;
use crema_core::{Epoch, Incarnation, MonoTime, NodeId, ShardId, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Most groups without a leader that one check logs.
const MOST_LOGGED: usize = 4;
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// An election takes less time than this.
const LEADERLESS: Duration = Duration::from_secs(2);

/// The rounds of questions of this node, and their answers.
#[derive(Default)]
pub(super) struct Censuses {
    next_check: MonoTime,
    /// Since when groups have no leader.
    since: BTreeMap<ShardId, MonoTime>,
    round: u64,
    asked: Vec<ShardId>,
    /// The last answer of each node: incarnation, round, report.
    reports: BTreeMap<NodeId, (Incarnation, u64, Report)>,
    /// The newest table in those answers, if newer than this node's.
    newer: Option<Arc<MetaState>>,
}

impl Censuses {
    /// `recovery` is set while this node runs one, and says whether that awaits the answers to its own round.
    pub(super) fn tick(
        &mut self,
        cx: &mut ControlContext<'_>,
        accepted_generation: u32,
        recovery: Option<bool>,
        now: MonoTime,
    ) {
        if now < self.next_check {
            return;
        }
        self.next_check = now.after(CHECK_PERIOD);
        let leaderless = leaderless(cx);
        let before = std::mem::take(&mut self.since);
        self.since = leaderless.iter().map(|s| (*s, before.get(s).copied().unwrap_or(now))).collect();
        let old: Vec<ShardId> =
            self.since.iter().filter(|(_, at)| now.since(**at) >= LEADERLESS).map(|(s, _)| *s).collect();
        let mut down = BTreeMap::new();
        if !old.is_empty() {
            // Evaluates the previous round.
            let fresh = self.round;
            let known: Vec<ShardId> = old.iter().filter(|s| self.asked.binary_search(s).is_ok()).copied().collect();
            if fresh > 0 && !known.is_empty() {
                let own = self.own_report(cx, accepted_generation);
                let mut led = Vec::new();
                self.evaluate(cx, own, fresh.saturating_sub(1), &BTreeSet::new(), |census| {
                    for shard in known {
                        let hope = census.hope(shard);
                        led.extend(census.leader_term(shard).map(|term| (shard, term)));
                        if let Some(reason) = hope.in_words(&name_group(shard)) {
                            let lost = matches!(hope, Hope::Lost { .. });
                            down.insert(shard, Down { lost, reason: reason.into() });
                        }
                    }
                });
                for (shard, term) in led {
                    cx.accept_term(shard, term);
                }
            }
            // The census of a recovery covers all groups. Answers about a few groups must not replace its answers.
            if recovery != Some(true) {
                self.begin(cx, leaderless);
            }
        } else if recovery.is_none() {
            self.reports.clear();
            self.newer = None;
        }
        if down != *cx.all_down() {
            let news = || down.iter().filter(|(shard, d)| cx.all_down().get(shard) != Some(*d));
            for (_, d) in news().take(MOST_LOGGED) {
                tracing::warn!(lost = d.lost, "{}", d.reason);
            }
            if let Some(more) = news().count().checked_sub(MOST_LOGGED).filter(|more| *more > 0) {
                tracing::warn!("{more} more groups have no leader");
            }
            cx.set_down(down);
        }
    }

    /// Returns the number of the round.
    pub(super) fn begin(&mut self, cx: &mut ControlContext<'_>, groups: Vec<ShardId>) -> u64 {
        self.round += 1;
        let round = self.round;
        self.asked.clone_from(&groups);
        let version = cx.state.as_ref().map_or((0, Epoch(0)), |s| s.version());
        cx.control_to_all(&Control::TakeCensus { round, version, groups });
        round
    }

    /// Evaluates this node's report, and those of live peers since round `since`.
    pub(super) fn evaluate<R>(
        &self,
        cx: &Context,
        own: Report,
        since: u64,
        stopped: &BTreeSet<NodeId>,
        f: impl FnOnce(&Census<'_>) -> R,
    ) -> Option<R> {
        let state = self.newer.as_ref().or(cx.state.as_ref())?;
        let is_same_cluster = cx.state.as_ref().is_none_or(|s| s.uuid == state.uuid);
        let fresh = self.answers_since(cx, since).filter(|_| is_same_cluster);
        let mut reports = BTreeMap::from_iter(fresh.map(|(node, incarnation, report)| (node, (incarnation, report))));
        reports.insert(cx.config.node, (cx.config.incarnation, &own));
        Some(f(&Census { state, reports, stopped: stopped.clone() }))
    }

    pub(super) fn take_report(
        &mut self,
        cx: &Context,
        from: NodeId,
        incarnation: Incarnation,
        round: u64,
        mut report: Report,
    ) {
        let sorted = report.groups.windows(2).all(|w| w[0].shard < w[1].shard);
        if !sorted || round > self.round || round == 0 {
            return;
        }
        let mine = self.newer.as_ref().or(cx.state.as_ref());
        let version = mine.map_or((0, Epoch(0)), |s| s.version());
        let decoded = report.state.take().and_then(|bytes| MetaState::decode(&bytes).ok());
        let fits = |s: &MetaState| {
            let uuid = cx.state.as_ref().map(|s| s.uuid).or(cx.config.uuid);
            s.version() > version && uuid == Some(s.uuid) && s.check().is_ok()
        };
        if let Some(state) = decoded.filter(fits) {
            self.newer = Some(Arc::new(state));
        }
        self.reports.insert(from, (incarnation, round, report));
    }

    /// Whether all live peers have answered this round.
    pub(super) fn is_complete(&self, cx: &Context, round: u64) -> bool {
        let has_answered = |(node, peer): (&NodeId, &crate::links::Peer)| {
            self.reports
                .get(node)
                .is_some_and(|(incarnation, at, _)| *incarnation == peer.process.incarnation && *at >= round)
        };
        cx.links.peers().iter().filter(|(_, peer)| peer.live_since.is_some()).all(has_answered)
    }

    /// The reports of live peers, from this round on.
    pub(super) fn answers_since<'a>(
        &'a self,
        cx: &'a Context,
        round: u64,
    ) -> impl Iterator<Item = (NodeId, Incarnation, &'a Report)> + Clone {
        let fresh = self
            .reports
            .iter()
            .filter(move |(node, (incarnation, at, _))| *at >= round && cx.links.is_usable(**node, *incarnation));
        fresh.map(|(node, (incarnation, _, report))| (*node, *incarnation, report))
    }

    /// This node's answer to the last round.
    pub(super) fn own_report(&self, cx: &Context, accepted_generation: u32) -> Report {
        report(cx, &self.asked, (0, Epoch(0)), accepted_generation)
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// The groups of the last round.
    pub(super) fn asked(&self) -> &[ShardId] {
        &self.asked
    }

    pub(super) fn has_newer_table(&self) -> bool {
        self.newer.is_some()
    }
}

/// Answers the census of another node.
pub(super) fn answer(
    cx: &mut ControlContext<'_>,
    from: NodeId,
    round: u64,
    groups: &[ShardId],
    version: (u32, Epoch),
    accepted_generation: u32,
) {
    for shard in groups {
        // It no longer leads.
        if cx.leaders.claim(*shard).leader == Some(from) {
            cx.reject_hint(*shard);
        }
    }
    let report = Box::new(report(cx, groups, version, accepted_generation));
    cx.control(from, &Control::Census { round, report });
}

fn leaderless(cx: &Context) -> Vec<ShardId> {
    // The meta group's leader would have registered this incarnation.
    let unregistered =
        |s: &MetaState| s.nodes.get(&cx.config.node).is_none_or(|r| r.incarnation != cx.config.incarnation);
    let meta = cx.state.as_ref().is_some_and(|s| unregistered(s));
    let groups = cx.state.iter().flat_map(|s| s.groups());
    groups.filter(|s| cx.is_leaderless(*s) || s.is_meta() && meta).collect()
}

/// Includes the table only if it is newer than `version`.
fn report(cx: &Context, groups: &[ShardId], version: (u32, Epoch), accepted_generation: u32) -> Report {
    let state = cx.state.as_ref();
    let group = |shard: &ShardId| {
        let claim = cx.leaders.claim(*shard);
        let replica = cx.replicas.get(*shard);
        GroupReport {
            shard: *shard,
            led: replica.is_some_and(|r| r.leadership().leads),
            term: claim.term.max(replica.map_or(Term(0), |r| r.leadership().term)),
            failed: replica.is_some_and(|r| r.cannot_serve() && !r.is_retired()),
            replica: replica.and_then(|r| r.group().report()),
        }
    };
    Report {
        uuid: state.map(|s| s.uuid).or(cx.config.uuid),
        generation: known_generation(cx).max(accepted_generation),
        epoch: cx.epoch(),
        state: state.filter(|s| s.version() > version).map(|s| s.encode()),
        addrs: cx.config.addrs.clone(),
        max_memory: cx.config.memory.max_memory,
        holds: match state {
            Some(_) => 0,
            None => cx.replicas.iter().filter(|r| r.group().report().is_some_and(|r| r.has_state)).count() as u32,
        },
        groups: groups.iter().map(group).collect(),
    }
}

pub(super) fn known_generation(cx: &Context) -> u32 {
    cx.state.as_ref().map_or(0, |s| s.generation).max(cx.config.generation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::HostConfig;
    use crema_core::{ClusterUuid, WallTime};

    /// Node 1 has no table yet. Node 2 answers with that of this cluster.
    fn adopts(uuid: u128, round: u64) -> bool {
        let config = HostConfig { uuid: Some(ClusterUuid(5)), ..HostConfig::for_tests(1, Incarnation(1), 2, 1) };
        let (mut cx, mut censuses) = (Context::new(config, MonoTime(0)), Censuses::default());
        assert_eq!(censuses.begin(&mut cx.for_control(), vec![ShardId(0)]), 1);
        let members = [(NodeId(2), Incarnation(2), cx.config.addrs.clone())];
        let table = MetaState::bootstrap(ClusterUuid(uuid), "t".into(), 0, WallTime(1), &members, 1, 1);
        let report = Report { state: Some(table.encode()), ..censuses.own_report(&cx, 0) };
        censuses.take_report(&cx, NodeId(2), Incarnation(2), round, report);
        censuses.has_newer_table()
    }

    #[test]
    fn a_table_counts_only_from_this_cluster_and_as_the_answer_to_a_question() {
        assert_eq!([adopts(5, 1), adopts(6, 1), adopts(5, 2), adopts(5, 0)], [true, false, false, false]);
    }
}
