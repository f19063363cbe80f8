//! Finds nodes whose table the meta group has lost, because its disks went back in time. Such a node would ignore all
//! present tables as older ones. See `docs/design/damage.md`.
//!
//! ```text
//!   the leader has applied its whole log, but a node has a later table --commits an entry, so it was not deposed-->
//!   TableFork to that node --most of its meta group is on the leader's side--> the node stops
//! ```

use crate::cluster::table::{MetaCommand, MetaState};
use crate::context::{Context, ControlContext};
use crate::effect::Note;
use crate::message::{Control, TableFork};
use crema_core::mutant::{Mutant, planted};
use crema_core::version::TABLE_FORK_VERSION;
use crema_core::{Epoch, LogIndex, MonoTime, NodeId, ShardId, Term};
use std::time::Duration;

/// The message can be lost, and more nodes can join the leader's side.
const CHECK_AGAIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct TableForks {
    suspicion: Option<Suspicion>,
    next_check: MonoTime,
    is_outvoted: bool,
}

/// It is true if this node commits an entry behind `last`, in this term.
struct Suspicion {
    term: Term,
    last: LogIndex,
    forks: Vec<(NodeId, TableFork)>,
}

impl TableForks {
    /// The part of the meta group's leader.
    pub(crate) fn tick(&mut self, cx: &mut ControlContext<'_>, now: MonoTime) {
        let Some(group) = cx.replicas.get(ShardId::META).filter(|_| cx.decides()).map(|meta| meta.group()) else {
            self.suspicion = None;
            return;
        };
        let (term, last, applied) = (group.term(), group.last_index(), group.applied());
        self.suspicion.take_if(|suspicion| suspicion.term != term);
        if let Some(proven) = self.suspicion.take_if(|suspicion| applied > suspicion.last) {
            for (node, fork) in proven.forks {
                cx.notes().push(Note::Fork { shard: ShardId::META, node });
                cx.control(node, &Control::TableFork(fork));
            }
        }
        if applied < last || now < self.next_check || planted(Mutant::ForkUnnoticed) {
            return;
        }
        let Some(state) = cx.replicas.meta_state().filter(|state| state.cluster_version >= TABLE_FORK_VERSION) else {
            return;
        };
        let forks = later_tables(cx, &state);
        if !forks.is_empty() {
            (self.suspicion, self.next_check) = (Some(Suspicion { term, last, forks }), now.after(CHECK_AGAIN));
            // This changes nothing.
            cx.propose(&MetaCommand::Finalize { version: state.cluster_version });
        }
    }

    /// A restored sole voter also leads, but must not stop the cluster. So this node counts by its own table.
    pub(super) fn take(&mut self, cx: &mut ControlContext<'_>, own: &MetaState, fork: &TableFork) {
        let is_meant = (fork.uuid, fork.incarnation, fork.version) == (own.uuid, cx.config.incarnation, own.version());
        let rivals = own.meta.iter().filter(|member| fork.side.contains(&member.node)).count();
        if is_meant && 2 * rivals > own.meta.len() && !std::mem::replace(&mut self.is_outvoted, true) {
            cx.notes().push(Note::Outvoted { shard: ShardId::META });
        }
    }
}

/// The live nodes that have a later table of the same generation.
fn later_tables(cx: &Context, state: &MetaState) -> Vec<(NodeId, TableFork)> {
    let live = || cx.links.peers().iter().filter(|(_, peer)| peer.live_since.is_some() && peer.epoch > Epoch(0));
    let epoch = state.epoch.max(cx.epoch());
    let later = live().filter(|(_, peer)| peer.epoch > epoch && !MetaState::has_recovery_between(epoch, peer.epoch));
    Vec::from_iter(later.map(|(node, peer)| {
        let side = live().filter(|(node, peer)| peer.epoch <= epoch && state.nodes.contains_key(node));
        let side = side.map(|(node, _)| *node).chain([cx.config.node]).collect();
        let version = (state.generation, peer.epoch);
        (*node, TableFork { uuid: state.uuid, incarnation: peer.process.incarnation, version, side })
    }))
}
