//! Re-creates lost groups for an operator: see [`crate::cluster::recovery`].
//!
//! ```text
//!   recover:  census --> commanding (meta group leads) --table changed------------------------> settling --> result
//!                   \--> proposing (meta group lost)  --all accepted, all live, in time: adopt--/
//! ```
//!
//! One generation has only one table. A record becomes active only at its proposer and only within [`PROPOSAL`], and
//! all nodes that the census reached must accept it and still answer. An acceptance blocks other proposers for
//! [`LOCK`], which is longer. It also excludes other records of that generation while the process runs. A node that was
//! not reached is declared stopped, or holds nothing of the groups.

use super::RecoveryStep;
use super::census::{self, Censuses, known_generation};
use crate::cluster::bootstrap::{Bootstrap, record_hash};
use crate::cluster::recovery::Hope;
use crate::cluster::table::{MetaCommand, MetaState, NO_INCARNATION, Recreation};
use crate::context::{Context, ControlContext};
use crate::message::Control;
use crate::operator::{LostGroup, RecoverRequest, Recovered, Recovery, name_group};
use crema_core::{Epoch, Incarnation, MonoTime, NodeId, Now, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a census waits for answers.
const ANSWERS: Duration = Duration::from_secs(2);
/// A record becomes active within this time, or never.
const PROPOSAL: Duration = Duration::from_secs(3);
/// How long an accepted record blocks other ones.
const LOCK: Duration = Duration::from_secs(10);
/// How long to wait for the meta group's leader.
const COMMAND: Duration = Duration::from_secs(10);
/// How long re-created groups may take to elect leaders before they count as unfinished.
const SETTLE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Recovering {
    censuses: Censuses,
    task: Option<Task>,
    lock: Option<Lock>,
}

struct Lock {
    hash: u64,
    proposer: (NodeId, Incarnation),
    generation: u32,
    until: MonoTime,
}

struct Task {
    request: RecoverRequest,
    since: MonoTime,
    phase: Phase,
    result: Recovered,
}

enum Phase {
    Census(u64),
    /// Asks the meta group's leader until these groups have other epochs.
    Commanding {
        command: MetaCommand,
        targets: Vec<(ShardId, Epoch)>,
    },
    /// Asks these nodes to accept a record.
    Proposing {
        record: Vec<u8>,
        state: Box<MetaState>,
        peers: BTreeMap<NodeId, Incarnation>,
        accepted: BTreeSet<NodeId>,
    },
    /// Waits for leaders of these groups.
    Settling(Vec<ShardId>),
}

impl Recovering {
    pub(super) fn begin(
        &mut self,
        cx: &mut ControlContext<'_>,
        bootstrap: &Bootstrap,
        now: Now,
        request: RecoverRequest,
    ) {
        if self.task.is_some() {
            return cx
                .recovery_results()
                .push((request.id, Err("this node already runs a recovery: wait for its result".to_owned())));
        }
        if cx.state.is_none() && cx.config.uuid.is_none() {
            let why = format!("there is nothing to recover: {}", bootstrap.waiting_for());
            return cx.recovery_results().push((request.id, Err(why)));
        }
        // Gossip is not trusted here. The request also shows the peers that this node does not lead these groups.
        let groups = cx.state.iter().flat_map(|s| s.groups()).filter(|s| !cx.leads(*s)).collect();
        let round = self.censuses.begin(cx, groups);
        let (since, phase) = (now.mono, Phase::Census(round));
        self.task = Some(Task { request, since, phase, result: Recovered::default() });
    }

    pub(super) fn tick(&mut self, cx: &mut ControlContext<'_>, now: Now) -> Option<RecoveryStep> {
        let recovery = self.task.as_ref().map(|task| matches!(task.phase, Phase::Census(_)));
        self.censuses.tick(cx, self.accepted_generation(), recovery, now.mono);
        let task = self.task.take()?;
        self.advance(cx, task, now)
    }

    /// An accepted record may be active on another node.
    fn accepted_generation(&self) -> u32 {
        self.lock.as_ref().map_or(0, |lock| lock.generation)
    }

    // ---- peer messages -----------------------------------------------------------------------------------------

    /// Takes messages of census and recovery, and returns others.
    pub(super) fn take(
        &mut self,
        cx: &mut ControlContext<'_>,
        now: Now,
        from: NodeId,
        incarnation: Incarnation,
        c: Control,
    ) -> Option<Control> {
        match c {
            Control::TakeCensus { round, version, groups } => {
                census::answer(cx, from, round, &groups, version, self.accepted_generation());
            }
            Control::Census { round, report } => self.censuses.take_report(cx, from, incarnation, round, *report),
            Control::Recreate { command } => {
                if let Ok(MetaCommand::Recreate { groups, stopped }) = MetaCommand::decode(&command)
                    && let Err(reason) = Self::recreate(cx, groups, stopped)
                {
                    cx.control(from, &Control::RecreateRefused { reason });
                }
            }
            Control::RecreateRefused { reason } => {
                if matches!(&self.task, Some(t) if matches!(t.phase, Phase::Commanding { .. })) {
                    self.end(cx, Err(format!("the leader of the meta group, node {from}, refused: {reason}")));
                }
            }
            Control::ProposeRecovery { record } => {
                let hash = record_hash(&record);
                let answer = match self.consider_recovery(cx, (from, incarnation), &record, now) {
                    Ok(()) => Control::AcceptRecovery { hash },
                    Err(reason) => Control::RefuseRecovery { hash, reason },
                };
                cx.control(from, &answer);
            }
            Control::AcceptRecovery { hash } => {
                if let Some(Task { phase: Phase::Proposing { record, peers, accepted, .. }, .. }) = &mut self.task
                    && record_hash(record) == hash
                    && peers.get(&from) == Some(&incarnation)
                {
                    accepted.insert(from);
                }
            }
            Control::RefuseRecovery { hash, reason } => {
                let mine = matches!(
                    &self.task,
                    Some(Task { phase: Phase::Proposing { record, .. }, .. }) if record_hash(record) == hash
                );
                if mine {
                    self.end(cx, Err(format!("node {from} refused: {reason}")));
                }
            }
            other => return Some(other),
        }
        None
    }

    fn recreate(
        cx: &mut ControlContext<'_>,
        groups: Vec<Recreation>,
        stopped: Vec<(NodeId, Incarnation)>,
    ) -> Result<(), String> {
        if !cx.leads_meta() {
            // The actual leader gets the same request.
            return Ok(());
        }
        if let Some((node, _)) = stopped.iter().find(|(node, _)| cx.links.is_live(*node)) {
            return Err(format!("node {node} answers, but was declared stopped: remove it from that list, or stop it"));
        }
        if let Some(group) = groups.iter().find(|g| cx.leads(g.shard)) {
            return Err(format!("{} has a leader: node {}", name_group(group.shard), cx.config.node));
        }
        cx.propose(&MetaCommand::Recreate { groups, stopped });
        Ok(())
    }

    fn consider_recovery(
        &mut self,
        cx: &Context,
        proposer: (NodeId, Incarnation),
        record: &[u8],
        now: Now,
    ) -> Result<(), String> {
        let state = MetaState::decode(record).map_err(|e| format!("the record cannot be decoded: {e}"))?;
        state.check()?;
        self.recovery_objection(cx, proposer, &state, record_hash(record), now)?;
        let (hash, generation) = (record_hash(record), state.generation);
        self.lock = Some(Lock { hash, proposer, generation, until: now.mono.after(LOCK) });
        Ok(())
    }

    fn recovery_objection(
        &self,
        cx: &Context,
        proposer: (NodeId, Incarnation),
        state: &MetaState,
        hash: u64,
        now: Now,
    ) -> Result<(), String> {
        let uuid = cx.state.as_ref().map(|s| s.uuid).or(cx.config.uuid);
        if uuid.is_some_and(|mine| mine != state.uuid) || state.cluster != cx.config.cluster {
            return Err("the record belongs to another cluster".to_owned());
        }
        // If the proposer is an initial member, our bootstrap cannot finish: the proposer accepts no other record.
        let members = &cx.config.initial_members;
        if cx.state.is_none() && uuid.is_none() && members.contains(&cx.config.node) && !members.contains(&proposer.0) {
            return Err("the node is creating another cluster".to_owned());
        }
        let known = known_generation(cx);
        let accepted = self.lock.as_ref().filter(|l| l.hash != hash).map_or(0, |l| l.generation);
        let known = known.max(accepted);
        if state.generation <= known {
            return Err(format!(
                "generation {} is too old, since generation {known} is known: try again",
                state.generation
            ));
        }
        let has_ended = |mine: &MetaState| state.live().any(|(shard, _)| mine.end_of(shard).is_some());
        if cx.state.as_ref().is_some_and(|mine| mine.shards.len() > state.shards.len() || has_ended(mine)) {
            return Err("the record lacks a split or merge that the node knows".to_owned());
        }
        if state.nodes.get(&cx.config.node).map(|n| n.incarnation) != Some(cx.config.incarnation) {
            return Err("the record does not name the present incarnation of the node".to_owned());
        }
        let settles = matches!(&self.task, Some(t) if matches!(t.phase, Phase::Settling(_)));
        if settles && proposer.0 != cx.config.node {
            return Err("the node runs a recovery itself: try again in a moment".to_owned());
        }
        let lock = self.lock.as_ref().filter(|l| l.until > now.mono);
        if let Some(lock) = lock.filter(|l| l.hash != hash && l.proposer != proposer) {
            let left = lock.until.since(now.mono).as_secs() + 1;
            return Err(format!("the node has accepted a record of node {}: try again in {left} s", lock.proposer.0));
        }
        let is_recreated = |s: &ShardId| {
            let begins = state.recreated(*s);
            begins.is_some() && begins != cx.state.as_ref().and_then(|mine| mine.recreated(*s))
        };
        if let Some(led) = state.groups().filter(is_recreated).find(|s| cx.leads(*s)) {
            return Err(format!("{} has a leader: node {}", name_group(led), cx.config.node));
        }
        Ok(())
    }

    // ---- the recovery of this node -----------------------------------------------------------------------------

    fn end(&mut self, cx: &mut ControlContext<'_>, result: Result<Recovered, String>) {
        if let Some(task) = self.task.take() {
            cx.recovery_results().push((task.request.id, result));
        }
    }

    fn advance(&mut self, cx: &mut ControlContext<'_>, task: Task, now: Now) -> Option<RecoveryStep> {
        let mut step = None;
        let waited = now.mono.since(task.since);
        let id = task.request.id;
        let ended = match task.phase {
            Phase::Census(round) => match self.censuses.is_complete(cx, round) || waited >= ANSWERS {
                true => {
                    step = Some(RecoveryStep::Ask);
                    self.plan(cx, task.request, round, now)
                }
                false => Ok(Some(task)),
            },
            Phase::Commanding { command, targets } => {
                let changed =
                    |(shard, epoch): &(ShardId, Epoch)| cx.state.as_ref().is_some_and(|s| s.epoch_of(*shard) != *epoch);
                if targets.iter().all(changed) {
                    let groups = targets.iter().map(|(shard, _)| *shard).collect();
                    Ok(Some(Task { phase: Phase::Settling(groups), since: now.mono, ..task }))
                } else if waited >= COMMAND {
                    Err("the meta group has not answered, so the outcome is unknown: check the cluster, then try again"
                        .to_owned())
                } else {
                    Ok(Some(Task { phase: Phase::Commanding { command, targets }, ..task }))
                }
            }
            Phase::Proposing { record, state, peers, accepted } => {
                let gone = peers.iter().find(|(node, incarnation)| !cx.links.is_usable(**node, **incarnation));
                if state.generation <= known_generation(cx) {
                    Err("another node has recovered the cluster meanwhile: check the cluster".to_owned())
                } else if let Some((node, _)) = gone {
                    Err(format!("the connection to node {node} was lost: nothing was changed, try again"))
                } else if waited >= PROPOSAL {
                    let silent: Vec<String> =
                        peers.keys().filter(|n| !accepted.contains(n)).map(NodeId::to_string).collect();
                    let silent = silent.join(", ");
                    Err(format!("node {silent} did not answer in time: nothing was changed, try again"))
                } else if accepted.len() == peers.len() {
                    let groups: Vec<ShardId> = task.result.lost.iter().map(|l| l.shard).collect();
                    tracing::warn!(generation = state.generation, epoch = %state.epoch, "this node re-creates the meta group");
                    step = Some(RecoveryStep::Adopt(Arc::new(*state)));
                    Ok(Some(Task { phase: Phase::Settling(groups), since: now.mono, ..task }))
                } else {
                    Ok(Some(Task { phase: Phase::Proposing { record, state, peers, accepted }, ..task }))
                }
            }
            Phase::Settling(groups) => {
                let unfinished: Vec<ShardId> = groups.iter().filter(|s| cx.is_leaderless(**s)).copied().collect();
                if unfinished.is_empty() || waited >= SETTLE {
                    cx.recovery_results().push((id, Ok(Recovered { done: true, unfinished, ..task.result })));
                    Ok(None)
                } else {
                    Ok(Some(Task { phase: Phase::Settling(groups), ..task }))
                }
            }
        };
        match ended {
            Ok(task) => self.task = task,
            Err(why) => cx.recovery_results().push((id, Err(why))),
        }
        step
    }

    /// Repeats messages that may be lost.
    pub(super) fn repeat(&mut self, cx: &mut ControlContext<'_>) {
        let Some(task) = &self.task else { return };
        match &task.phase {
            Phase::Commanding { command, .. } => {
                let command = command.encode();
                if !cx.leads_meta() {
                    // To all nodes, because the known leader may be only a hint.
                    cx.control_to_all(&Control::Recreate { command });
                } else if let Ok(MetaCommand::Recreate { groups, stopped }) = MetaCommand::decode(&command)
                    && let Err(reason) = Self::recreate(cx, groups, stopped)
                {
                    self.end(cx, Err(reason));
                }
            }
            Phase::Proposing { record, peers, accepted, .. } => {
                let c = Control::ProposeRecovery { record: record.clone() };
                let to: Vec<NodeId> = peers.keys().filter(|n| !accepted.contains(n)).copied().collect();
                to.into_iter().for_each(|node| cx.control(node, &c));
            }
            Phase::Census(_) | Phase::Settling(_) => {}
        }
    }

    fn plan(
        &mut self,
        cx: &mut ControlContext<'_>,
        request: RecoverRequest,
        round: u64,
        now: Now,
    ) -> Result<Option<Task>, String> {
        let own = self.censuses.own_report(cx, self.accepted_generation());
        let uuid = own.uuid;
        let others = self.censuses.answers_since(cx, round);
        if let Some((node, ..)) = others.clone().find(|(.., r)| r.uuid.is_some() && r.uuid != uuid) {
            return Err(format!("node {node} belongs to another cluster"));
        }
        let generation = others.clone().map(|(.., r)| r.generation).max().unwrap_or(0).max(own.generation);
        let epoch = others.clone().map(|(.., r)| r.epoch).max().unwrap_or_default().max(own.epoch);
        let me = (cx.config.node, own.holds);
        let holds = others.clone().map(|(node, _, r)| (node, r.holds)).chain([me]).find(|(_, holds)| *holds > 0);
        let mut nodes: Vec<_> =
            others.map(|(node, incarnation, r)| (node, incarnation, r.addrs.clone(), r.max_memory)).collect();
        nodes.push((cx.config.node, cx.config.incarnation, own.addrs.clone(), own.max_memory));
        let stopped: BTreeSet<NodeId> = request.stopped.iter().copied().collect();
        if let Some(node) = stopped.iter().find(|n| cx.links.is_live(**n)) {
            return Err(format!("node {node} answers, but was declared stopped: remove it from that list, or stop it"));
        }
        if cx.state.is_none() {
            if self.censuses.has_newer_table() {
                return Err("this node is joining: try again in a moment".to_owned());
            }
            // Creating the cluster again would destroy them.
            if let Some((node, holds)) = holds {
                return Err(format!(
                    "no connected node has the cluster's table, but node {node} has {holds} replicas. Start a node \
                     that has the table. To give up these replicas, move the data directory of node {node} away and \
                     restart it"
                ));
            }
            return self.plan_total_loss(cx, request, &nodes, generation, epoch, now);
        }
        let groups = self.censuses.asked().to_vec();
        let found = self.censuses.evaluate(cx, own, round, &stopped, |census| {
            let mut result = Recovered::default();
            let mut recreate = Vec::new();
            let mut meta_lost = false;
            for shard in groups {
                match census.hope(shard) {
                    Hope::Election => {}
                    ref hope @ Hope::Waiting { ref missing } => {
                        result.missing.extend(missing.iter().map(|(node, _)| *node));
                        result.waiting.extend(hope.in_words(&name_group(shard)).map(|why| (shard, why)));
                    }
                    ref hope @ Hope::Lost { best, .. } => {
                        // The proposer re-creates the meta group.
                        let recreation = census.recreation(shard, best);
                        let recreated_by =
                            if shard.is_meta() { Some(cx.config.node) } else { recreation.map(|r| r.recreated_by) };
                        let reason = hope.in_words(&name_group(shard)).unwrap_or_default();
                        let keeps_data = shard.is_meta() || best.is_some();
                        result.lost.push(LostGroup { shard, reason, recreated_by, keeps_data });
                        meta_lost |= shard.is_meta();
                        recreate.extend(
                            recreation
                                .map(|r| Recreation { recreated_by: recreated_by.unwrap_or(r.recreated_by), ..r }),
                        );
                    }
                }
            }
            let stopped_incarnations: Vec<(NodeId, Incarnation)> = stopped
                .iter()
                .filter_map(|n| Some((*n, census.state.nodes.get(n)?.incarnation)))
                .filter(|(_, incarnation)| *incarnation != NO_INCARNATION)
                .collect();
            (result, recreate, meta_lost, stopped_incarnations, census.state.clone())
        });
        let Some((mut result, recreate, meta_lost, stopped_incarnations, base)) = found else {
            return Err("this node knows no table".to_owned());
        };
        if meta_lost {
            result.generation = Some(base.generation.max(generation).saturating_add(1));
        }
        if !request.accept_data_loss || recreate.is_empty() {
            cx.recovery_results().push((request.id, Ok(result)));
            return Ok(None);
        }
        if !meta_lost {
            if cx.leaders.claim(ShardId::META).leader.is_none() {
                let why = result.waiting.iter().find(|(s, _)| s.is_meta()).map(|(_, why)| why.clone());
                let why = why.unwrap_or_else(|| "the meta group is electing a leader: try again".to_owned());
                return Err(format!("shards can be re-created only while the meta group has a leader: {why}"));
            }
            let targets = recreate.iter().map(|r| (r.shard, r.epoch)).collect();
            let command = MetaCommand::Recreate { groups: recreate, stopped: stopped_incarnations };
            let phase = Phase::Commanding { command, targets };
            return Ok(Some(Task { request, since: now.mono, phase, result }));
        }
        // If this node has no replica of the meta group, it would take the group from other nodes. And while it is
        // down, no other node would know whether its table is active.
        let placed: Vec<NodeId> = base.meta.iter().map(|r| r.node).collect();
        let here: Vec<NodeId> = placed.iter().copied().filter(|p| nodes.iter().any(|(n, ..)| n == p)).collect();
        if let Some(node) = here.first().filter(|_| !placed.contains(&cx.config.node)) {
            return Err(format!("this node has no replica of the meta group: ask node {node} to recover it"));
        }
        let mut base = MetaState { generation: base.generation.max(generation), ..base };
        // The absorbed replicas are gone.
        while let Some(report) = cx.replicas.unreported_merge(&base) {
            base.record_merge(report);
        }
        self.propose(cx, request, base, &nodes, &stopped_incarnations, &recreate, epoch, result, now)
    }

    /// No node knows a table. Creates the cluster again with its old identity.
    fn plan_total_loss(
        &mut self,
        cx: &mut ControlContext<'_>,
        request: RecoverRequest,
        nodes: &[(NodeId, Incarnation, crate::message::NodeAddrs, u64)],
        generation: u32,
        epoch: Epoch,
        now: Now,
    ) -> Result<Option<Task>, String> {
        let Some(uuid) = cx.config.uuid else { return Err("this node knows no cluster".to_owned()) };
        let (members, stopped) = (&cx.config.initial_members, &request.stopped);
        let here: Vec<_> = nodes
            .iter()
            .filter(|(node, ..)| members.contains(node))
            .map(|(node, incarnation, addrs, _)| (*node, *incarnation, addrs.clone()))
            .collect();
        let missing: BTreeSet<NodeId> = members
            .iter()
            .filter(|m| !here.iter().any(|(node, ..)| node == *m) && !stopped.contains(m))
            .copied()
            .collect();
        let mut result = Recovered { all_data_lost: true, missing, ..Recovered::default() };
        if !result.missing.is_empty() || !here.iter().any(|(node, ..)| *node == cx.config.node) {
            if !request.accept_data_loss {
                cx.recovery_results().push((request.id, Ok(result)));
                return Ok(None);
            }
            if result.missing.is_empty() {
                return Err("only an initial member can re-create the cluster: repeat the request there".to_owned());
            }
            let missing: Vec<String> = result.missing.iter().map(NodeId::to_string).collect();
            return Err(format!(
                "no connected node has data of the cluster, but node {} may have some: start it, or declare it stopped",
                missing.join(", ")
            ));
        }
        let c = &cx.config;
        let (secret, shards, replicas) = (c.entropy[2], c.shards, c.replication);
        let base = MetaState::bootstrap(uuid, c.cluster.clone(), secret, now.wall, &here, shards, replicas);
        let base = base.with_rules(c.has_rules);
        let begin = |shard: ShardId| {
            let recreated_by =
                if shard.is_meta() { Some(c.node) } else { base.replicas(shard).first().map(|r| r.node) };
            Recreation {
                shard,
                epoch: Epoch(0),
                recreated_by: recreated_by.unwrap_or(c.node),
                index: Default::default(),
                term: cx.leaders.claim(shard).term,
            }
        };
        let recreate: Vec<Recreation> = base.groups().map(begin).collect();
        let reason = "no replica has any of its data".to_owned();
        result.lost = recreate
            .iter()
            .map(|r| LostGroup {
                shard: r.shard,
                reason: reason.clone(),
                recreated_by: Some(r.recreated_by),
                keeps_data: false,
            })
            .collect();
        let base = MetaState { generation: generation.max(1), ..base };
        result.generation = Some(base.generation.saturating_add(1));
        if !request.accept_data_loss {
            cx.recovery_results().push((request.id, Ok(result)));
            return Ok(None);
        }
        self.propose(cx, request, base, nodes, &[], &recreate, epoch, result, now)
    }

    #[allow(clippy::too_many_arguments)]
    fn propose(
        &mut self,
        cx: &Context,
        request: RecoverRequest,
        base: MetaState,
        nodes: &[(NodeId, Incarnation, crate::message::NodeAddrs, u64)],
        stopped: &[(NodeId, Incarnation)],
        groups: &[Recreation],
        epoch: Epoch,
        result: Recovered,
        now: Now,
    ) -> Result<Option<Task>, String> {
        let recovery = Recovery {
            at: now.wall,
            all_data_lost: result.all_data_lost,
            mark: cx.config.entropy[0] ^ self.censuses.round(),
        };
        let state = base.recovered(nodes, stopped, groups, epoch, recovery)?;
        let me = (cx.config.node, cx.config.incarnation);
        let record = state.encode();
        self.consider_recovery(cx, me, &record, now)?;
        let peers = nodes
            .iter()
            .filter(|(node, ..)| *node != me.0)
            .map(|(node, incarnation, ..)| (*node, *incarnation))
            .collect();
        let (state, accepted) = (Box::new(state), BTreeSet::new());
        let phase = Phase::Proposing { record, state, peers, accepted };
        Ok(Some(Task { request, since: now.mono, phase, result }))
    }
}
