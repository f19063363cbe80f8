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
use crema_core::{Epoch, Incarnation, LogIndex, MonoTime, NodeId, ShardId, Term};
use std::time::Duration;

/// The entry or the message can be lost, and more nodes can join the leader's side.
const RETRY_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct TableForks {
    suspicion: Option<Suspicion>,
    is_outvoted: bool,
}

/// What the heartbeats of a node say about its table.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PeerTable {
    node: NodeId,
    incarnation: Incarnation,
    epoch: Epoch,
}

/// Our log has not produced these tables. Either a later leader has, or they are of a lost history. An entry after `last`
/// that commits in `term` rules out the later leader.
struct Suspicion {
    term: Term,
    last: LogIndex,
    tables: Vec<PeerTable>,
    is_reported: bool,
    retry_at: MonoTime,
}

impl TableForks {
    /// The part of the meta group's leader.
    pub(crate) fn tick(&mut self, cx: &mut ControlContext<'_>, now: MonoTime) {
        let checks = cx.decides() && !planted(Mutant::ForkUnnoticed);
        let state = cx.replicas.meta_state().filter(|state| checks && state.cluster_version >= TABLE_FORK_VERSION);
        let (Some(state), Some(group)) = (state, cx.replicas.get(ShardId::META).map(|meta| meta.group())) else {
            self.suspicion = None;
            return;
        };
        let (term, last, applied) = (group.term(), group.last_index(), group.applied());
        // The node's own table can be later than its replica's, because it can come in a message.
        let epoch = state.epoch.max(cx.epoch());
        let is_later = |table: &PeerTable| table.epoch > epoch && !MetaState::has_recovery_between(epoch, table.epoch);
        let later = Vec::from_iter(peer_tables(cx).filter(is_later));
        self.suspicion.take_if(|suspicion| {
            let has_timed_out = applied <= suspicion.last && now >= suspicion.retry_at;
            suspicion.term != term || has_timed_out || later.iter().any(|table| !suspicion.tables.contains(table))
        });
        let retry_at = now.after(RETRY_AFTER);
        match &mut self.suspicion {
            None if applied == last && !later.is_empty() => {
                self.suspicion = Some(Suspicion { term, last, tables: later, is_reported: false, retry_at });
                // Only its commit matters: the cluster has this version already.
                cx.propose(&MetaCommand::Finalize { version: state.cluster_version });
            }
            Some(proven) if applied > proven.last && (!proven.is_reported || now >= proven.retry_at) => {
                proven.report(cx, &state, epoch);
                (proven.is_reported, proven.retry_at) = (true, retry_at);
            }
            _ => {}
        }
    }

    /// Stops this node if a majority of its own meta group is on the sender's side. The sender's word is not enough: a
    /// restored disk from a time with only one voter also leads, and must not stop all other nodes.
    pub(super) fn take(&mut self, cx: &mut ControlContext<'_>, own: &MetaState, fork: &TableFork) {
        let names_own_table =
            (fork.uuid, fork.incarnation, fork.version) == (own.uuid, cx.config.incarnation, own.version());
        let against = own.meta.iter().filter(|member| fork.side.contains(&member.node)).count();
        if names_own_table && 2 * against > own.meta.len() && !std::mem::replace(&mut self.is_outvoted, true) {
            cx.notes().push(Note::Outvoted { shard: ShardId::META });
        }
    }
}

impl Suspicion {
    /// To the nodes that still have their table. `epoch` is the leader's.
    fn report(&self, cx: &mut ControlContext<'_>, state: &MetaState, epoch: Epoch) {
        let (forked, others): (Vec<_>, Vec<_>) = peer_tables(cx).partition(|table| self.tables.contains(table));
        let side = others.iter().filter(|table| table.epoch <= epoch && state.nodes.contains_key(&table.node));
        let side = Vec::from_iter(side.map(|table| table.node).chain([cx.config.node]));
        for PeerTable { node, incarnation, epoch } in forked {
            // Any other incarnation may belong to another cluster of this name. Only its node can see that.
            if !self.is_reported && state.nodes.get(&node).is_some_and(|record| record.incarnation == incarnation) {
                cx.notes().push(Note::Fork { shard: ShardId::META, node });
            }
            let version = (state.generation, epoch);
            let fork = TableFork { uuid: state.uuid, incarnation, version, side: side.clone() };
            cx.control(node, &Control::TableFork(fork));
        }
    }
}

/// Of the live nodes that have named one.
fn peer_tables(cx: &Context) -> impl Iterator<Item = PeerTable> {
    let known = cx.links.peers().iter().filter(|(_, peer)| peer.live_since.is_some() && peer.epoch > Epoch(0));
    known.map(|(node, peer)| PeerTable { node: *node, incarnation: peer.process.incarnation, epoch: peer.epoch })
}
