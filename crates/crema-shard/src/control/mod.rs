//! What keeps the cluster in shape: bootstrap, registration, placement, splits and merges, recovery, and planned stops.
//! `cluster` has the table and the pure functions that these protocols decide by. See `docs/design/membership.md`.
//!
//! ```text
//!   any node --Control--> the meta group's leader --MetaCommand--> a new table --> each node adopts it
//! ```

mod balance;
mod census;
mod freshness;
mod open_changes;
mod placing;
mod recovering;
mod registry;
mod shaping;
mod stopping;
mod table_forks;

pub use open_changes::OpenChange;
pub(crate) use shaping::{objection_to, waits_for_disk};

use crate::cluster::bootstrap::{Bootstrap, BootstrapConfig, Decision};
use crate::cluster::table::MetaState;
use crate::context::{Context, ControlContext};
use crate::effect::Note;
use crate::message::{Control, Load, LoadDetail};
use crate::operator::{RecoverRequest, VoterError};
use crema_core::mutant::{Mutant, planted};
use crema_core::{Incarnation, MonoTime, NodeId, Now};
use std::sync::Arc;

/// The protocols of one node that work on the table.
pub(crate) struct ControlPlane {
    pub(crate) bootstrap: Bootstrap,
    pub(crate) registry: registry::Registry,
    pub(crate) placing: placing::Placing,
    pub(crate) shaping: shaping::Shaping,
    pub(crate) stops: stopping::Stops,
    pub(crate) freshness: freshness::TableFreshness,
    pub(crate) table_forks: table_forks::TableForks,
    recovering: recovering::Recovering,
    balance: balance::Balance,
    started: MonoTime,
}

/// A table that the node must adopt.
pub(crate) struct NewTable {
    pub(crate) state: Arc<MetaState>,
    /// See [`crate::replicas::Replicas::adopt`].
    pub(crate) is_fresh: bool,
    /// Whether this node has just created the cluster with it.
    pub(crate) is_bootstrapped: bool,
}

impl NewTable {
    pub(crate) fn of(state: Arc<MetaState>, is_fresh: bool) -> NewTable {
        NewTable { state, is_fresh, is_bootstrapped: false }
    }
}

/// What a recovery needs of the host.
pub(crate) enum RecoveryStep {
    /// The requests of a new phase should leave at once.
    Ask,
    /// This node re-creates the meta group.
    Adopt(Arc<MetaState>),
}

impl ControlPlane {
    pub(crate) fn new(config: &crate::config::HostConfig, now: MonoTime) -> ControlPlane {
        let mut bootstrap = Bootstrap::new(BootstrapConfig {
            node: config.node,
            incarnation: config.incarnation,
            addrs: config.addrs.clone(),
            cluster: config.cluster.clone(),
            members: if config.uuid.is_none() { config.initial_members.clone() } else { Vec::new() },
            uuid: config.uuid,
            shards: config.shards,
            has_rules: config.has_rules,
            fits_containers: config.container_memory.is_some(),
            replication: config.replication,
            entropy: config.entropy,
        });
        bootstrap.set_only_listens(!config.timing.listen_first.is_zero());

        ControlPlane {
            bootstrap,
            registry: Default::default(),
            placing: Default::default(),
            shaping: Default::default(),
            stops: Default::default(),
            freshness: Default::default(),
            table_forks: Default::default(),
            recovering: Default::default(),
            balance: balance::Balance::new(now),
            started: now,
        }
    }

    /// Takes a message of another node. A node without a table only takes part in bootstrap and recovery.
    pub(crate) fn take(
        &mut self,
        cx: &mut ControlContext<'_>,
        now: Now,
        (from, incarnation): (NodeId, Incarnation),
        message: Control,
    ) -> Option<NewTable> {
        let message = self.recovering.take(cx, now, from, incarnation, message)?;
        let Some(state) = cx.state.clone() else {
            let (sends, decision) = self.bootstrap.receive(from, message, now.wall);
            cx.control_all(sends);
            return decided(cx, decision?, now);
        };
        match message {
            Control::Ask | Control::Propose { .. } => {
                cx.control(from, &Control::Answer { state: Some(state.encode()), addrs: cx.config.addrs.clone() });
            }
            Control::Answer { state: Some(bytes), .. } if self.table_forks.has_asked(from) => {
                self.table_forks.compare(&state, (from, incarnation), &bytes)
            }
            Control::Answer { state: Some(bytes), .. } => return registry::take_placement(cx, from, &bytes, false),
            Control::Placement { state: bytes } => return registry::take_placement(cx, from, &bytes, true),
            Control::Register { addrs, max_memory } => {
                self.registry.register(cx, &mut self.placing, (from, incarnation), addrs, max_memory, now)
            }
            Control::RegisterRefused { refused, by } if refused == cx.config.incarnation => {
                self.registry.id_in_use(cx, by, now)
            }
            Control::RegisterDeclined { refused, reason } if refused == cx.config.incarnation => {
                self.registry.declined(cx, from, reason)
            }
            Control::SetDraining { draining } => {
                self.stops.hear_stop(cx, from, draining);
                registry::set_draining(cx, from, incarnation, draining);
            }
            Control::TableFork(fork) => self.table_forks.take(cx, &state, &fork),
            Control::MayIGo => self.stops.answer_may_i_go(cx, &state, from),
            Control::Go => self.stops.take_go(from),
            Control::Finalize { version } => registry::finalize(cx, version, false),
            Control::Edit { revision, edits } => cx.propose_edits(revision, edits),
            Control::Replace { replicas } => registry::replace(cx, from, incarnation, replicas),
            Control::Reshape(change) => shaping::ask_for_change(cx, change, false, now),
            Control::Divided(report) => shaping::take_divided(cx, report),
            Control::United(report) => shaping::take_united(cx, report),
            Control::DetailedLoad(load, detail) => self.shaping.hear(from, Load { detail, ..load }, now.mono),
            Control::LoadWithFullShard(load, shard) => {
                let detail = LoadDetail { full_shard: Some(shard), ..LoadDetail::default() };
                self.shaping.hear(from, Load { detail, ..load }, now.mono)
            }
            Control::Load(load) => self.shaping.hear(from, load, now.mono),
            Control::Approve { round, nodes, approved } => {
                self.placing.take_approve(cx, from, round, &nodes, approved, now)
            }
            Control::Approved { round } => self.placing.take_approve_answer(cx, round, Ok(())),
            Control::ApproveRefused { round, reason } => {
                self.placing.take_approve_answer(cx, round, Err(VoterError::Refused(reason)))
            }
            Control::ApproveNotNow { round, reason } => {
                self.placing.take_approve_answer(cx, round, Err(VoterError::NotNow(reason)))
            }
            Control::ApproveNotJoined { round, node } => {
                self.placing.take_approve_answer(cx, round, Err(VoterError::NotJoined(node)))
            }
            Control::Settled { shard, epoch, members } => self.placing.settle(cx, shard, epoch, members),
            // Messages of a finished bootstrap or recovery.
            _ => {}
        }
        None
    }

    /// Repeats the requests of a node without a table.
    pub(crate) fn ask_for_table(&mut self, cx: &mut ControlContext<'_>, now: Now) -> Option<NewTable> {
        self.bootstrap.set_only_listens(now.mono.since(self.started) < cx.config.timing.listen_first);
        let (sends, decision) = self.bootstrap.tick(now.wall);
        cx.control_all(sends);
        cx.notes().extend(self.bootstrap.take_lasting_refusal().map(Note::Misfit));
        cx.mark_view_stale();
        decided(cx, decision?, now)
    }

    /// Repeats requests to the meta group's leader until the table shows them.
    pub(crate) fn repeat_requests(&mut self, cx: &mut ControlContext<'_>) {
        registry::repeat_requests(cx);
    }

    pub(crate) fn repeat_recovery(&mut self, cx: &mut ControlContext<'_>) {
        self.recovering.repeat(cx);
    }

    pub(crate) fn recover(&mut self, cx: &mut ControlContext<'_>, now: Now, request: RecoverRequest) {
        self.recovering.begin(cx, &self.bootstrap, now, request);
    }

    pub(crate) fn tick_recovery(&mut self, cx: &mut ControlContext<'_>, now: Now) -> Option<RecoveryStep> {
        self.recovering.tick(cx, now)
    }

    /// Answers operators, and as the meta group's leader begins moves, splits and merges.
    pub(crate) fn tick_placement(&mut self, cx: &mut ControlContext<'_>, now: Now) {
        match self.placing.check(cx, now) {
            Some(true) => {
                self.placing.lead_at(self.shaping.homes(cx, now));
                // A change of the shards also changes the plan.
                if !self.shaping.plan_changes(cx, self.placing.groups_to_move(cx), now) {
                    self.placing.plan_moves(cx, !self.shaping.awaits_new_leader(cx, now.mono), now);
                }
                self.placing.auto_voters(cx, now);
            }
            Some(false) => self.shaping.stop_deciding(),
            None => {}
        }
    }

    /// Transfers leaderships, and ends a planned stop.
    pub(crate) fn tick_balance(&mut self, cx: &mut ControlContext<'_>, now: Now) {
        let has_leaders = self.balance.tick(cx, self.freshness.is_outdated(), now);
        if let Some(state) = cx.state.clone().filter(|_| cx.draining) {
            self.stops.end_drain(cx, &state, has_leaders);
        }
    }

    /// How many groups are not where they belong, and how many splits and merges are left.
    pub(crate) fn moves_open(&self, cx: &Context) -> usize {
        self.placing.groups_to_move(cx) + cx.state.as_ref().map_or(0, |state| state.changes_open())
    }

    /// Empty unless this node leads the meta group.
    pub(crate) fn open_changes(&self, cx: &Context, waits_for_backup: bool) -> Vec<OpenChange> {
        let next = (self.moves_open(cx) > 0).then(|| self.shaping.obstacle_in_words());
        open_changes::describe(cx, waits_for_backup, next)
    }
}

pub(crate) use registry::{finalize, push_placement};
pub(crate) use shaping::{ask_for_change, report_changes};

fn decided(cx: &mut ControlContext<'_>, decision: Decision, now: Now) -> Option<NewTable> {
    let (state, is_bootstrapped) = match decision {
        Decision::Activate(state) => (Arc::new(*state), true),
        Decision::Join(state) => (Arc::new(*state), false),
    };
    if (is_bootstrapped || planted(Mutant::VoteAfterWipe))
        && let Err(reason) = cx.bootstrap(&state, now)
    {
        cx.notes().push(Note::Misfit(reason));
        return None;
    }
    Some(NewTable { state, is_fresh: is_bootstrapped, is_bootstrapped })
}
