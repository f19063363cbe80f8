//! Finds nodes whose table the meta group has lost, because its disks went back in time. Such a node would ignore all
//! present tables as older or equal ones. See `docs/design/damage.md`.
//!
//! ```text
//!   the leader has applied its whole log, but a node has a later table, or another one of the same epoch
//!   --commits an entry, so it was not deposed--> TableFork to that node
//!   --most of its meta group is on the leader's side--> the node stops
//! ```

use super::registry::votes_in_meta;
use crate::cluster::table::{MetaCommand, MetaState};
use crate::context::{Context, ControlContext};
use crate::effect::Note;
use crate::message::{Control, TableFork};
use crema_core::mutant::{Mutant, planted};
use crema_core::version::TABLE_FORK_VERSION;
use crema_core::{Epoch, Incarnation, LogIndex, MonoTime, NodeId, ShardId, Term};
use std::collections::BTreeMap;
use std::time::Duration;

/// The entry or a message can be lost, and more nodes can join the leader's side.
const RETRY_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct TableForks {
    suspicion: Option<Suspicion>,
    /// Of live nodes without a vote in the meta group. Voters compare their logs instead.
    comparisons: BTreeMap<NodeId, Comparison>,
    is_outvoted: bool,
}

/// A heartbeat names only the epoch. So a new leader asks each node for its table, if it has the leader's epoch. It asks
/// again when a node returns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Asked {
        retry_at: MonoTime,
    },
    /// Its later tables are of the same history.
    Equal,
    Differs(PeerTable),
    /// Of another cluster or recovery, so it is no fork.
    Unrelated,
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
            self.comparisons.clear();
            return;
        };
        let (term, last, applied) = (group.term(), group.last_index(), group.applied());
        // The node's own table can be later than its replica's, because it can come in a message.
        let epoch = state.epoch.max(cx.epoch());
        self.ask_for_table(cx, epoch, now);
        let is_later = |table: &PeerTable| table.epoch > epoch && !MetaState::has_recovery_between(epoch, table.epoch);
        let differs = |table: &PeerTable| self.comparisons.get(&table.node) == Some(&Comparison::Differs(*table));
        let unknown = Vec::from_iter(peer_tables(cx).filter(|table| is_later(table) || differs(table)));
        self.suspicion.take_if(|suspicion| {
            let has_timed_out = applied <= suspicion.last && now >= suspicion.retry_at;
            suspicion.term != term || has_timed_out || unknown.iter().any(|table| !suspicion.tables.contains(table))
        });
        let retry_at = now.after(RETRY_AFTER);
        match &mut self.suspicion {
            None if applied == last && !unknown.is_empty() => {
                self.suspicion = Some(Suspicion { term, last, tables: unknown, is_reported: false, retry_at });
                // Only its commit matters: the cluster has this version already.
                cx.propose(&MetaCommand::Finalize { version: state.cluster_version });
            }
            Some(proven) if applied > proven.last && (!proven.is_reported || now >= proven.retry_at) => {
                let side = side(cx, &state, epoch, &self.comparisons);
                proven.report(cx, &state, &side);
                (proven.is_reported, proven.retry_at) = (true, retry_at);
            }
            _ => {}
        }
    }

    fn ask_for_table(&mut self, cx: &mut ControlContext<'_>, epoch: Epoch, now: MonoTime) {
        self.comparisons.retain(|node, comparison| match comparison {
            Comparison::Asked { retry_at } => now < *retry_at,
            Comparison::Differs(known) => peer_tables(cx).any(|table| table == *known),
            Comparison::Equal | Comparison::Unrelated => cx.links.is_live(*node),
        });
        let is_due =
            |table: &PeerTable| table.epoch == epoch && !self.has_asked(table.node) && !votes_in_meta(cx, table.node);
        // One node with each tick, because a table can have megabytes.
        let next = peer_tables(cx).find(is_due);
        if let Some(PeerTable { node, .. }) = next {
            self.comparisons.insert(node, Comparison::Asked { retry_at: now.after(RETRY_AFTER) });
            cx.control(node, &Control::Ask);
        }
    }

    /// Whether an answer of this node is meant for [`Self::compare`].
    pub(super) fn has_asked(&self, node: NodeId) -> bool {
        self.comparisons.contains_key(&node)
    }

    /// If one of the two epochs has changed meanwhile, the node is asked again.
    pub(super) fn compare(&mut self, own: &MetaState, (node, incarnation): (NodeId, Incarnation), table: &[u8]) {
        let (Some(comparison), Ok(other)) = (self.comparisons.get_mut(&node), MetaState::decode(table)) else { return };
        if (other.uuid, other.generation, &other.recovery) != (own.uuid, own.generation, &own.recovery) {
            *comparison = Comparison::Unrelated;
        } else if table == own.encode() {
            *comparison = Comparison::Equal;
        } else if other.epoch == own.epoch {
            *comparison = Comparison::Differs(PeerTable { node, incarnation, epoch: other.epoch });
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
    /// To the nodes that still have their table.
    fn report(&self, cx: &mut ControlContext<'_>, state: &MetaState, side: &[NodeId]) {
        let forked = Vec::from_iter(peer_tables(cx).filter(|table| self.tables.contains(table)));
        for PeerTable { node, incarnation, epoch } in forked {
            // Any other incarnation may belong to another cluster of this name. Only its node can see that.
            if !self.is_reported && state.nodes.get(&node).is_some_and(|record| record.incarnation == incarnation) {
                cx.notes().push(Note::Fork { shard: ShardId::META, node });
            }
            let version = (state.generation, epoch);
            let fork = TableFork { uuid: state.uuid, incarnation, version, side: side.to_vec() };
            cx.control(node, &Control::TableFork(fork));
        }
    }
}

/// The leader, and the nodes that have its table or will take it. `epoch` is the leader's.
fn side(cx: &Context, state: &MetaState, epoch: Epoch, comparisons: &BTreeMap<NodeId, Comparison>) -> Vec<NodeId> {
    let shares_history = |node| votes_in_meta(cx, node) || comparisons.get(&node) == Some(&Comparison::Equal);
    let follows = |table: &PeerTable| table.epoch < epoch || table.epoch == epoch && shares_history(table.node);
    let followers = peer_tables(cx).filter(|table| follows(table) && state.nodes.contains_key(&table.node));
    followers.map(|table| table.node).chain([cx.config.node]).collect()
}

/// Of the live nodes that have named one.
fn peer_tables(cx: &Context) -> impl Iterator<Item = PeerTable> {
    let known = cx.links.peers().iter().filter(|(_, peer)| peer.live_since.is_some() && peer.epoch > Epoch(0));
    known.map(|(node, peer)| PeerTable { node: *node, incarnation: peer.process.incarnation, epoch: peer.epoch })
}
