//! The watches that WATCH has opened in shards, and those that have ended.

use crema_core::extras::watches::WatchId;
use crema_core::limits::PLAIN_OPS;
use crema_core::operation::watch::{IfUnchanged, Unwatch};
use crema_core::{Slot, SlotRange};
use crema_shard::RoutingView;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// What a watched key takes in its shard. The client's account counts it.
const KEY_BYTES: usize = 100;
/// Most ended watches that wait for their `Unwatch`. The shards remove further ones by age.
const MAX_ENDED: usize = PLAIN_OPS;

/// What the watches of a node's clients share.
#[derive(Debug, Default)]
pub(crate) struct NodeWatches {
    /// See [`WatchId::process`].
    process: u64,
    next_number: AtomicU64,
    pub ended: Mutex<Vec<Unwatch>>,
    pub has_ended: Notify,
}

impl NodeWatches {
    pub(crate) fn new(process: u64) -> NodeWatches {
        NodeWatches { process, ..NodeWatches::default() }
    }
}

/// The watched keys of a connection. Dropping it ends the watch.
#[derive(Debug)]
pub(crate) struct WatchGuard {
    pub id: WatchId,
    /// The first operations of the transaction, one for each shard.
    pub conditions: Vec<IfUnchanged>,
    /// Whether this node has sent all keys to their shards.
    pub is_complete: bool,
    /// `None` if the shards have removed the watch.
    shared: Option<Arc<NodeWatches>>,
}

impl WatchGuard {
    pub(crate) fn new(shared: &Arc<NodeWatches>) -> WatchGuard {
        let id = WatchId { process: shared.process, number: shared.next_number.fetch_add(1, Ordering::Relaxed) };
        WatchGuard { id, conditions: Vec::new(), is_complete: true, shared: Some(shared.clone()) }
    }

    /// Counts a key of the shard with these slots. The shard compares the number with the keys that have reached it.
    pub(crate) fn add(&mut self, slot: Slot, shard: SlotRange) {
        match self.conditions.iter_mut().find(|condition| shard.contains(condition.slot)) {
            Some(condition) => condition.keys += 1,
            None => self.conditions.push(IfUnchanged { slot, id: self.id, keys: 1 }),
        }
    }

    /// A slot of each of its shards.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> + Clone {
        self.conditions.iter().map(|condition| condition.slot)
    }

    /// Whether shards can judge its transaction. They cannot if a key was not sent, or if two of its shards have
    /// merged: `apply` obeys only the first condition, which could count the keys of the second.
    pub(crate) fn can_be_checked(&self, view: &RoutingView) -> bool {
        let mut shards = BTreeSet::new();
        self.is_complete && self.slots().all(|slot| shards.insert(view.shard_of(slot)))
    }

    pub(crate) fn keys(&self) -> usize {
        self.conditions.iter().map(|condition| condition.keys as usize).sum()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.keys() * KEY_BYTES
    }

    /// The shards have executed the conditions.
    pub(crate) fn skip_unwatch(mut self) {
        self.shared = None;
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        let Some(shared) = self.shared.as_ref().filter(|_| !self.conditions.is_empty()) else { return };
        let mut ended = shared.ended.lock().expect("no panic while held");
        let room = MAX_ENDED.saturating_sub(ended.len());
        ended.extend(self.slots().take(room).map(|slot| Unwatch { slot, id: self.id }));
        shared.has_ended.notify_one();
    }
}
