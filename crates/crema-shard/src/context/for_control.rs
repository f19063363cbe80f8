//! All that the control plane may do to its node. It reads the whole [`Context`], but changes it only through
//! these methods.

use super::Context;
use crate::attendance::Attendance;
use crate::cluster::table::{MetaCommand, MetaState};
use crate::effect::Note;
use crate::message::Control;
use crate::message::shared::Edits;
use crate::operator::{RecoverResult, VoterResult};
use crate::view::Down;
use crema_core::{NodeId, Now, ReplicaId, ShardId, Term};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

pub(crate) struct ControlContext<'a>(&'a mut Context);

impl Deref for ControlContext<'_> {
    type Target = Context;

    fn deref(&self) -> &Context {
        self.0
    }
}

impl<'a> ControlContext<'a> {
    pub(super) fn new(cx: &'a mut Context) -> Self {
        ControlContext(cx)
    }

    // ---- other nodes and the table ---------------------------------------------------------------------------------

    pub(crate) fn control(&mut self, to: NodeId, message: &Control) {
        self.0.control(to, message);
    }

    pub(crate) fn control_all(&mut self, sends: Vec<(NodeId, Control)>) {
        self.0.control_all(sends);
    }

    pub(crate) fn control_to_all(&mut self, message: &Control) {
        self.0.control_to_all(message);
    }

    pub(crate) fn propose(&mut self, command: &MetaCommand) {
        self.0.propose(command);
    }

    pub(crate) fn propose_edits(&mut self, revision: u64, edits: Edits) {
        self.0.propose_edits(revision, edits);
    }

    // ---- the replicas here -----------------------------------------------------------------------------------------

    pub(crate) fn bootstrap(&mut self, state: &Arc<MetaState>, now: Now) -> Result<(), String> {
        self.0.replicas.bootstrap(state, now, &mut self.0.out)
    }

    pub(crate) fn set_attendance(&mut self, attendance: Attendance) {
        self.0.replicas.set_attendance(attendance, &mut self.0.out);
    }

    /// Returns whether the leader transfer has begun.
    pub(crate) fn transfer(&mut self, shard: ShardId, to: ReplicaId) -> bool {
        self.0.replicas.transfer(shard, to, &mut self.0.out)
    }

    // ---- routing ---------------------------------------------------------------------------------------------------

    /// A census has found a leader in this term. The own replica would not follow it if it has a later term.
    pub(crate) fn accept_term(&mut self, shard: ShardId, term: Term) {
        let own = self.0.replicas.get(shard).filter(|replica| !replica.is_retired());
        self.0.leaders.accept(shard, own.map_or(term, |replica| replica.group().term().max(term)));
    }

    pub(crate) fn reject_hint(&mut self, shard: ShardId) {
        self.0.leaders.reject(shard);
    }

    pub(crate) fn forget_refuted_hints(&mut self) {
        self.0.leaders.forget_refuted();
    }

    pub(crate) fn set_down(&mut self, down: BTreeMap<ShardId, Down>) {
        self.0.set_down(down);
    }

    pub(crate) fn mark_view_stale(&mut self) {
        self.0.view_stale = true;
    }

    // ---- the shell -------------------------------------------------------------------------------------------------

    pub(crate) fn notes(&mut self) -> &mut Vec<Note> {
        &mut self.0.out.notes
    }

    pub(crate) fn voter_results(&mut self) -> &mut Vec<(u64, VoterResult)> {
        &mut self.0.out.voters
    }

    pub(crate) fn recovery_results(&mut self) -> &mut Vec<(u64, RecoverResult)> {
        &mut self.0.out.recoveries
    }
}
