//! Finds the processes that have started and ended without reaching this node. They may have acknowledged messages
//! without it. See `docs/design/pubsub.md`.

use crate::cluster::table::NodeRecord;
use crema_core::{NodeId, Process};
use std::collections::BTreeMap;

/// The last known process of each other node.
#[derive(Debug, Default)]
pub(crate) struct Succession(BTreeMap<NodeId, Known>);

#[derive(Debug, Default)]
struct Known {
    last: Option<Process>,
    /// Since then, the node was out of reach while this one had subscribers.
    was_missed: bool,
    /// Its last record let it hold replicas.
    was_approved: bool,
    /// No operator had removed it.
    was_admitted: bool,
}

impl Succession {
    /// Takes the process that this node reaches now. Returns whether the subscribers may have missed messages.
    pub(crate) fn has_gap(
        &mut self,
        (node, record): (NodeId, &NodeRecord),
        reached: Option<Process>,
        has_subscribers: bool,
    ) -> bool {
        let known = self.0.entry(node).or_default();
        known.was_missed = has_subscribers && (known.was_missed || reached.is_none());
        let is_removed = known.was_approved && !record.approved || known.was_admitted && record.declined;
        (known.was_approved, known.was_admitted) = (record.approved, !record.declined);
        // A removed node may never return, so report the gap now.
        if is_removed && known.was_missed {
            return true;
        }
        // Only the table knows the predecessor of an incarnation.
        let Some(process) = reached.filter(|process| process.incarnation == record.incarnation) else { return false };
        let (last, was_missed) = (known.last.replace(process), std::mem::take(&mut known.was_missed));
        let follows_directly = match last {
            Some(last) if last.incarnation == process.incarnation => process.boot <= last.boot + 1,
            // A lost disk has also lost the count of its starts.
            Some(last) if last.boot > 0 => false,
            _ => process.boot <= 1 && record.past.last().copied() == last.map(|last| last.incarnation),
        };
        was_missed && !follows_directly
    }

    pub(crate) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.0.retain(|node, _| is_member(*node));
    }
}
