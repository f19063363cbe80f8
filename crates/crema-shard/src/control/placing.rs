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

use crate::cluster::plan::Plan;
use crate::cluster::table::{MetaCommand, MetaState, NO_INCARNATION};
use crate::context::{Context, ControlContext};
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
/// So long, the first copy of a standby waits for such a node.
const FIRST_COPY_PATIENCE: Duration = Duration::from_secs(10);
/// Its follower asks more often, also if it must wait for a lost answer.
const QUESTION_GAP: Duration = Duration::from_secs(3);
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

pub(crate) struct Placing {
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
    /// The times of the first and the last question of a first copy.
    quiescing: Option<(MonoTime, MonoTime)>,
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

impl Placing {
    pub(crate) fn change_voters(&mut self, cx: &mut ControlContext<'_>, now: Now, request: VoterRequest) {
        if self.open_requests.len() >= MAX_OPEN {
            let why = format!("{MAX_OPEN} changes of voters are open at this node: try again");
            return cx.voter_results().push((request.id, Err(VoterError::NotNow(why))));
        }
        self.open_requests.push(OpenRequest { request, since: now.mono, asked: None, granted: false });
        self.next_check = now.mono;
    }

    pub(super) fn groups_to_move(&self, cx: &Context) -> usize {
        match (&cx.state, &self.plan) {
            (None, _) => 0,
            (Some(state), Some(plan)) if plan.is_of(state) => plan.open(state),
            // A new plan follows soon.
            (Some(_), _) => 1,
        }
    }

    /// Call this with each tick. If a check was due, returns whether this node decides.
    pub(super) fn check(&mut self, cx: &mut ControlContext<'_>, now: Now) -> Option<bool> {
        if now.mono < self.next_check {
            return None;
        }
        self.next_check = now.mono.after(CHECK_PERIOD);
        if let Some(state) = cx.state.as_ref().filter(|state| self.plan.as_ref().is_none_or(|plan| !plan.is_of(state)))
        {
            self.plan = Some(Plan::new(state, &[]));
        }
        self.answer_requests(cx, now);
        self.report_settled(cx);
        let decides = cx.decides();
        self.decides_since = decides.then(|| self.decides_since.unwrap_or(now.mono));
        self.seen.retain(|_, _| decides);
        Some(decides)
    }

    // ---- approval ----------------------------------------------------------------------------------------------

    fn answer_requests(&mut self, cx: &mut ControlContext<'_>, now: Now) {
        let Some(state) = cx.state.clone() else {
            self.expire_requests(cx, now);
            return;
        };
        let mut open_requests = std::mem::take(&mut self.open_requests);
        let decides = cx.decides();
        open_requests.retain_mut(|q| {
            let VoterRequest { id, ref nodes, approved } = q.request;
            if (decides || q.granted) && is_applied(&state, nodes, approved) {
                cx.voter_results().push((id, Ok(())));
                return false;
            }
            if q.granted || q.asked.is_some_and(|at| now.mono.since(at) < ASK_AGAIN) {
                return true;
            }
            if !decides {
                // To all nodes, because the known leader may be only a hint.
                q.asked = Some(now.mono);
                let round = Self::round_of(cx, id);
                cx.control_to_all(&Control::Approve { round, nodes: nodes.clone(), approved });
                return true;
            }
            if self.approval_under_way(cx, now) {
                return true;
            }
            Self::admit(cx, &state, nodes, approved);
            if let Some(why) = Self::objection(cx, &state, nodes, approved) {
                cx.voter_results().push((id, Err(why)));
                return false;
            }
            q.asked = Some(now.mono);
            self.propose_approval(cx, nodes.clone(), approved, true, now);
            true
        });
        open_requests.append(&mut self.open_requests);
        self.open_requests = open_requests;
        self.expire_requests(cx, now);
    }

    fn expire_requests(&mut self, cx: &mut ControlContext<'_>, now: Now) {
        let out = cx.voter_results();
        self.open_requests.retain(|q| {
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
    fn round_of(cx: &Context, id: u64) -> u64 {
        cx.config.entropy[0].wrapping_add(id)
    }

    /// One at a time: whether the next one does harm depends on the one before.
    fn approval_under_way(&self, cx: &Context, now: Now) -> bool {
        let is = |n: &NodeId| cx.state.as_ref().and_then(|s| s.nodes.get(n)).is_some_and(|r| r.approved);
        let open = |(nodes, approved, at): &(Vec<NodeId>, bool, MonoTime)| {
            nodes.iter().any(|n| is(n) != *approved) && now.mono.since(*at) < PROPOSED
        };
        self.approving.as_ref().is_some_and(open)
    }

    fn propose_approval(
        &mut self,
        cx: &mut ControlContext<'_>,
        nodes: Vec<NodeId>,
        approved: bool,
        operator: bool,
        now: Now,
    ) {
        self.approving = Some((nodes.clone(), approved, now.mono));
        cx.propose(&MetaCommand::Approve { nodes, approved, operator });
    }

    pub(super) fn take_approve(
        &mut self,
        cx: &mut ControlContext<'_>,
        from: NodeId,
        round: u64,
        nodes: &[NodeId],
        approved: bool,
        now: Now,
    ) {
        let Some(state) = cx.state.clone().filter(|_| cx.decides()) else { return };
        if is_applied(&state, nodes, approved) {
            return cx.control(from, &Control::Approved { round });
        }
        if self.approval_under_way(cx, now) {
            // The node repeats its request.
            return;
        }
        Self::admit(cx, &state, nodes, approved);
        match Self::objection(cx, &state, nodes, approved) {
            Some(VoterError::NotNow(reason)) => cx.control(from, &Control::ApproveNotNow { round, reason }),
            Some(VoterError::NotJoined(node)) => cx.control(from, &Control::ApproveNotJoined { round, node }),
            Some(why) => cx.control(from, &Control::ApproveRefused { round, reason: why.to_string() }),
            None => self.propose_approval(cx, nodes.to_vec(), approved, true, now),
        }
    }

    /// A new node can register only after this one has connected to it.
    fn admit(cx: &mut ControlContext<'_>, state: &MetaState, nodes: &[NodeId], approved: bool) {
        let unknown = nodes.iter().filter(|n| approved && !state.nodes.contains_key(n));
        cx.notes().extend(unknown.map(|node| Note::Admit { node: *node }));
    }

    pub(super) fn take_approve_answer(&mut self, cx: &mut ControlContext<'_>, round: u64, result: VoterResult) {
        let of = |q: &OpenRequest| Self::round_of(cx, q.request.id) == round && q.asked.is_some();
        let Some(at) = self.open_requests.iter().position(of) else { return };
        if result.is_ok() {
            self.open_requests[at].granted = true;
        } else {
            let id = self.open_requests.remove(at).request.id;
            cx.voter_results().push((id, result));
        }
    }

    /// Why this change is refused. It considers all nodes together: each removal alone may be harmless while all of
    /// them are not.
    fn objection(cx: &Context, state: &MetaState, nodes: &[NodeId], approved: bool) -> Option<VoterError> {
        if nodes.contains(&NodeId(0)) {
            return Some(VoterError::Refused("there is no node 0: node ids begin at 1".to_owned()));
        }
        if let Some(unknown) = nodes.iter().find(|n| !state.nodes.contains_key(n)) {
            let full = approved && state.nodes.len() >= MAX_NODES;
            let why = || format!("node {unknown} has not joined: the cluster's table is full with {MAX_NODES} nodes");
            return Some(if full { VoterError::NotNow(why()) } else { VoterError::NotJoined(*unknown) });
        }
        let answers = |n: NodeId| state.nodes.get(&n).is_some_and(|r| cx.links.is_usable(n, r.incarnation));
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
            let goes_on = present.iter().any(has_stopped) && cx.down(shard).is_none() && !cx.is_leaderless(shard);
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
    pub(super) fn make_room(&mut self, cx: &mut ControlContext<'_>, state: &MetaState, now: Now) -> String {
        let full = format!("the cluster's table is full with {MAX_NODES} nodes");
        if self.forget(cx, state, DEPARTED_AFTER, &full, now) {
            return format!("{full}; departed nodes are being removed");
        }
        let minutes = DEPARTED_AFTER.as_secs() / 60;
        format!(
            "{full}. A node loses its place when it holds no replicas and has been silent for {minutes} minutes; \
             none has yet"
        )
    }

    /// Call this with each question of a first copy. That waits for all nodes, and no command removes one from the table.
    pub(crate) fn forget_silent(&mut self, cx: &mut ControlContext<'_>, now: Now) {
        let Some(state) = cx.state.clone().filter(|state| cx.leads_meta() && state.shared.loads_copy()) else { return };
        // After a gap, this node may have been the absent one.
        let ongoing = self.quiescing.filter(|(_, last)| now.mono.since(*last) < QUESTION_GAP);
        let first = ongoing.map_or(now.mono, |(first, _)| first);
        self.quiescing = Some((first, now.mono));
        if now.mono.since(first) >= FIRST_COPY_PATIENCE {
            self.forget(cx, &state, FIRST_COPY_PATIENCE, "the first copy of a standby waits for all nodes", now);
        }
    }

    /// Removes and fences the nodes without replicas that have been silent for so long. Returns whether there are any.
    fn forget(
        &mut self,
        cx: &mut ControlContext<'_>,
        state: &MetaState,
        silence: Duration,
        why: &str,
        now: Now,
    ) -> bool {
        let since = self.decides_since.unwrap_or(now.mono);
        let last_heard = |node: &NodeId| cx.links.heard(*node).iter().map(|h| h.at).max();
        let mut departed: Vec<(bool, MonoTime, (NodeId, Incarnation))> = state
            .removable()
            .into_iter()
            .filter(|(node, _)| *node != cx.config.node && !cx.links.is_live(*node))
            .map(|(node, own)| (state.nodes[&node].declined, last_heard(&node).unwrap_or(since), (node, own)))
            .filter(|(_, at, _)| now.mono.since(*at) >= silence)
            .collect();
        if departed.is_empty() {
            return false;
        }
        if self.forgetting.is_none_or(|at| now.mono.since(at) >= PROPOSED) {
            self.forgetting = Some(now.mono);
            // Those that an operator has decided about come last.
            departed.sort_unstable();
            let nodes: Vec<_> = departed.into_iter().take(FORGOTTEN_AT_ONCE).map(|(.., node)| node).collect();
            let names: Vec<String> = nodes.iter().map(|(node, _)| node.to_string()).collect();
            tracing::warn!("{why}: departed nodes are removed: {}", names.join(", "));
            cx.propose(&MetaCommand::Forget { nodes });
        }
        true
    }

    // ---- moves -------------------------------------------------------------------------------------------------

    /// See [`Plan::lead_at`].
    pub(super) fn lead_at(&mut self, homes: &BTreeMap<ShardId, NodeId>) {
        self.plan.iter_mut().for_each(|plan| plan.lead_at(homes));
    }

    pub(super) fn plan_moves(&mut self, cx: &mut ControlContext<'_>, may_move: bool, now: Now) {
        let (Some(state), Some(plan)) = (&cx.state, &self.plan) else { return };
        let usable =
            |n: NodeId| state.nodes.get(&n).is_some_and(|r| !r.draining && cx.links.is_usable(n, r.incarnation));
        let takes = |node, shards: &[ShardId]| may_move && cx.replicas.has_room_for(state, node, shards, now);
        let mut moves = plan.next(state, usable, takes, MOVES_AT_ONCE);
        if moves.is_empty() && may_move {
            // Full nodes that exchange shards would wait for each other. So their moves come last, one at a time.
            moves = plan.next(state, usable, |_, _| true, 1);
        }
        self.proposed.retain(|_, at| now.mono.since(*at) < PROPOSED);
        for m in moves {
            // The proposal is applied, or void, before it is repeated.
            if let Entry::Vacant(entry) = self.proposed.entry(m.shard) {
                entry.insert(now.mono);
                let command = MetaCommand::Place { shard: m.shard, was: m.was, nodes: m.nodes };
                cx.propose(&command);
            }
        }
    }

    fn report_settled(&mut self, cx: &mut ControlContext<'_>) {
        let Some(state) = cx.state.clone() else { return };
        let mut arrived: Vec<(ShardId, Epoch, Vec<ReplicaId>)> = Vec::new();
        for shard in state.groups() {
            let Some(moving) = state.moving(shard) else { continue };
            let Some(replica) = cx.replicas.get(shard) else { continue };
            if replica.group().raft().leads_with_all_applied() && replica.group().raft().is_settled() {
                let members = replica.members().voters.iter().map(|v| v.id).collect();
                arrived.push((shard, moving.epoch, members));
            }
        }
        for (shard, epoch, members) in arrived {
            if cx.decides() {
                self.settle(cx, shard, epoch, members);
            } else {
                cx.control_to_all(&Control::Settled { shard, epoch, members });
            }
        }
    }

    pub(super) fn settle(
        &mut self,
        cx: &mut ControlContext<'_>,
        shard: ShardId,
        epoch: Epoch,
        members: Vec<ReplicaId>,
    ) {
        let moving = cx.state.as_ref().and_then(|s| s.moving(shard));
        if moving.is_none_or(|m| m.epoch != epoch) || !cx.decides() {
            return;
        }
        cx.propose(&MetaCommand::Settled { shard, epoch, members });
        // The next change may follow at once.
        self.proposed.remove(&shard);
    }

    // ---- without an operator -----------------------------------------------------------------------------------

    pub(super) fn auto_voters(&mut self, cx: &mut ControlContext<'_>, now: Now) {
        let auto = cx.config.auto_voters;
        let Some(state) = cx.state.clone().filter(|_| auto.add || auto.remove) else { return };
        self.seen.retain(|node, _| state.nodes.contains_key(node));
        for (node, record) in &state.nodes {
            let here = cx.links.is_usable(*node, record.incarnation);
            let seen = self.seen.entry(*node).or_insert((here, now.mono));
            if seen.0 != here {
                *seen = (here, now.mono);
            }
        }
        // One change at a time, and only when no group moves.
        if self.groups_to_move(cx) > 0 || self.approval_under_way(cx, now) {
            return;
        }
        let lasts = |node: &NodeId, here: bool| {
            self.seen.get(node).is_some_and(|(is, at)| *is == here && now.mono.since(*at) >= auto.after)
        };
        let absent = state.nodes.iter().find(|(n, r)| auto.remove && r.approved && lasts(n, false)).map(|(n, _)| *n);
        let usable = state.nodes.iter().filter(|(n, r)| r.approved && cx.links.is_usable(**n, r.incarnation)).count();
        // Otherwise each shard would lose a replica.
        if let Some(node) = absent.filter(|_| usable >= state.replication as usize)
            && Self::objection(cx, &state, &[node], false).is_none()
        {
            self.propose_approval(cx, vec![node], false, false, now);
            return;
        }
        // Each number of voters has other ranges, so they come together.
        let new = state.nodes.iter().filter(|(n, r)| {
            auto.add && !r.approved && !r.declined && !r.draining && r.incarnation != NO_INCARNATION && lasts(n, true)
        });
        let new = Vec::from_iter(new.map(|(node, _)| *node));
        if !new.is_empty() {
            self.propose_approval(cx, new, true, false, now);
        }
    }
}
