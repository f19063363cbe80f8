//! Which nodes may hold replicas, and how groups move accordingly.
//!
//! ```text
//!   operator, any node --Approve--> meta leader --objection? --MetaCommand::Approve--> table of approved nodes
//!   meta leader: Plan of the table, against the table --a few at a time--> MetaCommand::Place: intent of a group
//!   group's leader: fact follows intent, see `members` --Settled--> meta leader --MetaCommand::Settled--> next ones
//! ```
//!
//! Everything is in the meta group's log, so the next leader can continue. Every command names the state that it was
//! decided on, and is void under another one. The opposite request reverts a move.

use super::Host;
use crate::cluster::plan::Plan;
use crate::cluster::table::{MetaCommand, MetaState, NO_INCARNATION};
use crate::effect::Note;
use crate::limits::MAX_NODES;
use crate::message::Control;
use crate::operator::{VoterError, VoterRequest, VoterResult, name_group, name_nodes};
use crema_core::{Epoch, Incarnation, MonoTime, NodeId, Now, ReplicaId, ShardId};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

/// A moving group is in memory twice and keeps its leader busy.
const MOVES_AT_ONCE: usize = 8;
const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// After this time, a proposal counts as lost.
const PROPOSED: Duration = Duration::from_secs(2);
/// After this time, a request to the meta group's leader is repeated.
const ASK_AGAIN: Duration = Duration::from_millis(200);
const GIVE_UP: Duration = Duration::from_secs(10);
const MAX_OPEN: usize = 64;
/// After this silence, a node without replicas can lose its place in a full table.
const DEPARTED_AFTER: Duration = Duration::from_secs(600);
/// Most nodes that are removed from the table at once.
const FORGOTTEN_AT_ONCE: usize = 16;

struct OpenRequest {
    request: VoterRequest,
    since: MonoTime,
    asked: Option<MonoTime>,
    /// Whether the leader has agreed. The answer waits until this node's table shows the change, so that the next query
    /// here sees it.
    granted: bool,
}

#[derive(Default)]
pub(super) struct Placing {
    next_check: MonoTime,
    open_requests: Vec<OpenRequest>,
    plan: Option<Plan>,
    /// When a change of each group's placement was proposed.
    proposed: BTreeMap<ShardId, MonoTime>,
    approving: Option<(Vec<NodeId>, bool, MonoTime)>,
    /// Since when this node leads the meta group.
    decides_since: Option<MonoTime>,
    /// When departed nodes were last proposed to be removed.
    forgetting: Option<MonoTime>,
    /// Since when each node is present or away.
    seen: BTreeMap<NodeId, (bool, MonoTime)>,
}

/// For removed nodes, this includes that nothing automatic approves them again.
fn is_applied(state: &MetaState, nodes: &[NodeId], approved: bool) -> bool {
    let is_applied = |n| state.nodes.get(n).is_some_and(|r| r.approved == approved && (approved || r.declined));
    nodes.iter().all(is_applied)
}

/// Whether the group has no replica on these nodes and does not move because of them.
fn is_untouched(state: &MetaState, plan: &Plan, shard: ShardId, nodes: &[NodeId]) -> bool {
    let (present, wanted) = (state.replicas(shard), plan.nodes(shard));
    let stays = |n: &NodeId| !nodes.contains(n) && wanted.contains(n);
    present.iter().all(|r| stays(&r.node)) && present.len() == wanted.len()
}

impl Host {
    pub(super) fn change_voters(&mut self, now: Now, request: VoterRequest) {
        if self.placing.open_requests.len() >= MAX_OPEN {
            let why = format!("{MAX_OPEN} changes of voters are open at this node: try again");
            return self.out.voters.push((request.id, Err(VoterError::NotNow(why))));
        }
        self.placing.open_requests.push(OpenRequest { request, since: now.mono, asked: None, granted: false });
        self.placing.next_check = now.mono;
    }

    /// How many groups are not where they belong, and how many splits and merges are left.
    pub fn moves_open(&self) -> usize {
        self.groups_to_move() + self.state.as_ref().map_or(0, |state| state.changes_open())
    }

    pub(super) fn groups_to_move(&self) -> usize {
        match (&self.state, &self.placing.plan) {
            (None, _) => 0,
            (Some(state), Some(plan)) if plan.is_of(state) => plan.open(state),
            // A new plan follows soon.
            (Some(_), _) => 1,
        }
    }

    pub(super) fn tick_placement(&mut self, now: Now) {
        if now.mono < self.placing.next_check {
            return;
        }
        self.placing.next_check = now.mono.after(CHECK_PERIOD);
        if let Some(state) = &self.state
            && self.placing.plan.as_ref().is_none_or(|plan| !plan.is_of(state))
        {
            self.placing.plan = Some(Plan::new(state, &[]));
        }
        self.answer_requests(now);
        self.report_settled();
        if self.decides() {
            self.placing.decides_since.get_or_insert(now.mono);
            // A change of the shards also changes the plan.
            if !self.plan_changes(now) {
                self.plan_moves(now);
            }
            self.auto_voters(now);
        } else {
            self.shaping.stop_deciding();
            self.placing.decides_since = None;
            self.placing.seen.clear();
        }
    }

    fn decides(&self) -> bool {
        self.replicas.get(ShardId::META).is_some_and(|r| r.group().raft().leads_with_all_applied())
    }

    // ---- approval ----------------------------------------------------------------------------------------------

    fn answer_requests(&mut self, now: Now) {
        let Some(state) = self.state.clone() else {
            self.expire_requests(now);
            return;
        };
        let mut open_requests = std::mem::take(&mut self.placing.open_requests);
        let decides = self.decides();
        open_requests.retain_mut(|q| {
            let VoterRequest { id, ref nodes, approved } = q.request;
            if (decides || q.granted) && is_applied(&state, nodes, approved) {
                self.out.voters.push((id, Ok(())));
                return false;
            }
            if q.granted || q.asked.is_some_and(|at| now.mono.since(at) < ASK_AGAIN) {
                return true;
            }
            if !decides {
                // To all nodes, because the known leader may be only a hint.
                q.asked = Some(now.mono);
                let round = self.round_of(id);
                self.control_to_all(&Control::Approve { round, nodes: nodes.clone(), approved });
                return true;
            }
            if self.approval_under_way(now) {
                return true;
            }
            self.admit(&state, nodes, approved);
            if let Some(why) = self.objection(&state, nodes, approved) {
                self.out.voters.push((id, Err(why)));
                return false;
            }
            q.asked = Some(now.mono);
            self.propose_approval(nodes.clone(), approved, true, now);
            true
        });
        open_requests.append(&mut self.placing.open_requests);
        self.placing.open_requests = open_requests;
        self.expire_requests(now);
    }

    fn expire_requests(&mut self, now: Now) {
        let out = &mut self.out.voters;
        self.placing.open_requests.retain(|q| {
            let waits = now.mono.since(q.since) < GIVE_UP;
            if !waits {
                let result = match (q.granted, q.asked) {
                    (true, _) => Ok(()),
                    (false, Some(_)) => Err(VoterError::Unknown),
                    (false, None) => Err(VoterError::NoLeader),
                };
                out.push((q.request.id, result));
            }
            waits
        });
    }

    /// Different in each process.
    fn round_of(&self, id: u64) -> u64 {
        self.config.entropy[0].wrapping_add(id)
    }

    /// One at a time: whether the next one does harm depends on the one before.
    fn approval_under_way(&self, now: Now) -> bool {
        let is = |n: &NodeId| self.state.as_ref().and_then(|s| s.nodes.get(n)).is_some_and(|r| r.approved);
        let open = |(nodes, approved, at): &(Vec<NodeId>, bool, MonoTime)| {
            nodes.iter().any(|n| is(n) != *approved) && now.mono.since(*at) < PROPOSED
        };
        self.placing.approving.as_ref().is_some_and(open)
    }

    fn propose_approval(&mut self, nodes: Vec<NodeId>, approved: bool, operator: bool, now: Now) {
        self.placing.approving = Some((nodes.clone(), approved, now.mono));
        self.replicas.meta_command(MetaCommand::Approve { nodes, approved, operator }.encode().into(), &mut self.out);
    }

    pub(super) fn take_approve(&mut self, from: NodeId, round: u64, nodes: &[NodeId], approved: bool, now: Now) {
        let Some(state) = self.state.clone().filter(|_| self.decides()) else { return };
        if is_applied(&state, nodes, approved) {
            return self.control(from, &Control::Approved { round });
        }
        if self.approval_under_way(now) {
            // The node repeats its request.
            return;
        }
        self.admit(&state, nodes, approved);
        match self.objection(&state, nodes, approved) {
            Some(VoterError::NotNow(reason)) => self.control(from, &Control::ApproveNotNow { round, reason }),
            Some(VoterError::NotJoined(node)) => self.control(from, &Control::ApproveNotJoined { round, node }),
            Some(why) => self.control(from, &Control::ApproveRefused { round, reason: why.to_string() }),
            None => self.propose_approval(nodes.to_vec(), approved, true, now),
        }
    }

    /// A new node can register only after this one has connected to it.
    fn admit(&mut self, state: &MetaState, nodes: &[NodeId], approved: bool) {
        let unknown = nodes.iter().filter(|n| approved && !state.nodes.contains_key(n));
        self.out.notes.extend(unknown.map(|node| Note::Admit { node: *node }));
    }

    pub(super) fn take_approve_answer(&mut self, round: u64, result: VoterResult) {
        let of = |q: &OpenRequest| self.round_of(q.request.id) == round && q.asked.is_some();
        let Some(at) = self.placing.open_requests.iter().position(of) else { return };
        if result.is_ok() {
            self.placing.open_requests[at].granted = true;
        } else {
            let id = self.placing.open_requests.remove(at).request.id;
            self.out.voters.push((id, result));
        }
    }

    /// Why this change is refused. It considers all nodes together: each removal alone may be harmless while all of
    /// them are not.
    fn objection(&self, state: &MetaState, nodes: &[NodeId], approved: bool) -> Option<VoterError> {
        if nodes.contains(&NodeId(0)) {
            return Some(VoterError::Refused("there is no node 0: node ids begin at 1".to_owned()));
        }
        if let Some(unknown) = nodes.iter().find(|n| !state.nodes.contains_key(n)) {
            let full = approved && state.nodes.len() >= MAX_NODES;
            let why = || format!("node {unknown} has not joined: the cluster's table is full with {MAX_NODES} nodes");
            return Some(if full { VoterError::NotNow(why()) } else { VoterError::NotJoined(*unknown) });
        }
        let answers = |n: NodeId| state.nodes.get(&n).is_some_and(|r| self.is_usable(n, r.incarnation));
        if approved {
            // An incarnation that a recovery has ended never answers.
            let silent = nodes.iter().find(|n| !state.nodes[n].approved && !answers(**n));
            let why = |node| format!("node {node} does not answer: start it before you add it");
            return silent.map(|node| VoterError::NotNow(why(node)));
        }
        let voters = state.approved();
        if !voters.iter().any(|(n, _)| nodes.contains(n)) {
            return None;
        }
        if voters.iter().all(|(n, _)| nodes.contains(n)) {
            let all = name_nodes(voters.iter().map(|(n, _)| *n));
            return Some(VoterError::Refused(format!(
                "no voter would be left: the cluster has only {all}. Keep one, or add another node first"
            )));
        }
        let plan = Plan::new(state, nodes);
        let short = |nodes: &[NodeId]| {
            let living = nodes.iter().filter(|n| answers(**n)).count();
            (living <= nodes.len() / 2).then_some((living, nodes.len()))
        };
        for shard in state.groups().filter(|s| !is_untouched(state, &plan, *s, nodes)) {
            let present: Vec<NodeId> = state.replicas(shard).iter().map(|r| r.node).collect();
            // Nodes that have stopped as planned may have given up their votes.
            let has_stopped = |n: &NodeId| state.nodes.get(n).is_some_and(|r| r.draining);
            let goes_on = present.iter().any(has_stopped) && self.down(shard).is_none() && !self.is_leaderless(shard);
            if let Some((living, all)) = short(&present).filter(|_| !goes_on) {
                return Some(VoterError::NotNow(format!(
                    "{} has {living} of {all} replicas on nodes that answer, which is no majority: \
                     start the other nodes first",
                    name_group(shard)
                )));
            }
            if let Some((living, all)) = short(plan.nodes(shard)) {
                return Some(VoterError::NotNow(format!(
                    "without {}, {} would have {living} of {all} replicas on nodes that answer, which is no majority: \
                     start the other nodes first",
                    name_nodes(nodes.iter().copied()),
                    name_group(shard)
                )));
            }
        }
        None
    }

    // ---- departed nodes ----------------------------------------------------------------------------------------

    /// Removes departed nodes from a full table. Returns why the new node has to wait.
    pub(super) fn make_room(&mut self, state: &MetaState, now: Now) -> String {
        let full = format!("the cluster's table is full with {MAX_NODES} nodes");
        let since = self.placing.decides_since.unwrap_or(now.mono);
        let last_heard = |node: &NodeId| self.heard.get(node).into_iter().flatten().map(|h| h.at).max();
        let mut departed: Vec<(bool, MonoTime, (NodeId, Incarnation))> = state
            .removable()
            .into_iter()
            .filter(|(node, _)| !self.is_live(*node))
            .map(|(node, own)| (state.nodes[&node].declined, last_heard(&node).unwrap_or(since), (node, own)))
            .filter(|(_, at, _)| now.mono.since(*at) >= DEPARTED_AFTER)
            .collect();
        if departed.is_empty() {
            let minutes = DEPARTED_AFTER.as_secs() / 60;
            return format!(
                "{full}. A node loses its place when it holds no replicas and has been silent for {minutes} minutes; \
                 none has yet"
            );
        }
        if self.placing.forgetting.is_none_or(|at| now.mono.since(at) >= PROPOSED) {
            self.placing.forgetting = Some(now.mono);
            // Those that an operator has decided about come last.
            departed.sort_unstable();
            let nodes: Vec<_> = departed.into_iter().take(FORGOTTEN_AT_ONCE).map(|(.., node)| node).collect();
            let names: Vec<String> = nodes.iter().map(|(node, _)| node.to_string()).collect();
            tracing::warn!("{full}: departed nodes are removed: {}", names.join(", "));
            self.replicas.meta_command(MetaCommand::Forget { nodes }.encode().into(), &mut self.out);
        }
        format!("{full}; departed nodes are being removed")
    }

    // ---- moves -------------------------------------------------------------------------------------------------

    fn plan_moves(&mut self, now: Now) {
        let (Some(state), Some(plan)) = (&self.state, &self.placing.plan) else { return };
        let usable = |n: NodeId| state.nodes.get(&n).is_some_and(|r| !r.draining && self.is_usable(n, r.incarnation));
        let may_move = !self.shaping.may_split_again(now.mono);
        let takes = |node, shards: &[ShardId]| may_move && self.replicas.has_room_for(state, node, shards, now);
        let mut moves = plan.next(state, usable, takes, MOVES_AT_ONCE);
        if moves.is_empty() && may_move {
            // Full nodes that exchange shards would wait for each other. So their moves come last, one at a time.
            moves = plan.next(state, usable, |_, _| true, 1);
        }
        self.placing.proposed.retain(|_, at| now.mono.since(*at) < PROPOSED);
        for m in moves {
            // The proposal is applied, or void, before it is repeated.
            if let Entry::Vacant(entry) = self.placing.proposed.entry(m.shard) {
                entry.insert(now.mono);
                let command = MetaCommand::Place { shard: m.shard, was: m.was, nodes: m.nodes };
                self.replicas.meta_command(command.encode().into(), &mut self.out);
            }
        }
    }

    fn report_settled(&mut self) {
        let Some(state) = self.state.clone() else { return };
        let mut arrived: Vec<(ShardId, Epoch, Vec<ReplicaId>)> = Vec::new();
        for shard in state.groups() {
            let Some(moving) = state.moving(shard) else { continue };
            let Some(replica) = self.replicas.get(shard) else { continue };
            if replica.group().raft().leads_with_all_applied() && replica.group().is_settled() {
                let members = replica.members().voters.iter().map(|v| v.id).collect();
                arrived.push((shard, moving.epoch, members));
            }
        }
        for (shard, epoch, members) in arrived {
            if self.decides() {
                self.settle(shard, epoch, members);
            } else {
                self.control_to_all(&Control::Settled { shard, epoch, members });
            }
        }
    }

    pub(super) fn settle(&mut self, shard: ShardId, epoch: Epoch, members: Vec<ReplicaId>) {
        let moving = self.state.as_ref().and_then(|s| s.moving(shard));
        if moving.is_none_or(|m| m.epoch != epoch) || !self.decides() {
            return;
        }
        self.replicas.meta_command(MetaCommand::Settled { shard, epoch, members }.encode().into(), &mut self.out);
        // The next change may follow at once.
        self.placing.proposed.remove(&shard);
    }

    // ---- without an operator -----------------------------------------------------------------------------------

    fn auto_voters(&mut self, now: Now) {
        let auto = self.config.auto_voters;
        let Some(state) = self.state.clone().filter(|_| auto.add || auto.remove) else { return };
        self.placing.seen.retain(|node, _| state.nodes.contains_key(node));
        for (node, record) in &state.nodes {
            let here = self.is_usable(*node, record.incarnation);
            let seen = self.placing.seen.entry(*node).or_insert((here, now.mono));
            if seen.0 != here {
                *seen = (here, now.mono);
            }
        }
        // One at a time, and only when no group moves.
        if self.groups_to_move() > 0 || self.approval_under_way(now) {
            return;
        }
        let lasts = |node: &NodeId, here: bool| {
            self.placing.seen.get(node).is_some_and(|(is, at)| *is == here && now.mono.since(*at) >= auto.after)
        };
        let absent = state.nodes.iter().find(|(n, r)| auto.remove && r.approved && lasts(n, false)).map(|(n, _)| *n);
        let usable = state.nodes.iter().filter(|(n, r)| r.approved && self.is_usable(**n, r.incarnation)).count();
        // Otherwise each shard would lose a replica.
        if let Some(node) = absent.filter(|_| usable >= state.replication as usize)
            && self.objection(&state, &[node], false).is_none()
        {
            self.propose_approval(vec![node], false, false, now);
            return;
        }
        let new = state.nodes.iter().find(|(n, r)| {
            auto.add && !r.approved && !r.declined && !r.draining && r.incarnation != NO_INCARNATION && lasts(n, true)
        });
        if let Some((node, _)) = new {
            self.propose_approval(vec![*node], true, false, now);
        }
    }
}
