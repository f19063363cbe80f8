//! One flow for each shard, and one for [`ShardId::WIDE`].
//!
//! The first shard gets the requests of both its own flow and that one. They have separate sessions, so that a request
//! that waits for other shards delays no ordinary write. A bit in their ids says where an answer belongs.

use super::Flow;
use crate::message::{Request, RequestBody};
use crema_core::ShardId;
use std::ops::{Index, IndexMut};

/// The highest bit below the kind of an id.
const WIDE_BIT: u64 = 1 << 61;

pub(super) struct Flows {
    by_shard: Vec<Flow>,
    wide: Flow,
    pub(super) first: ShardId,
}

impl Default for Flows {
    fn default() -> Flows {
        Flows { by_shard: Vec::new(), wide: Flow::new(), first: ShardId(0) }
    }
}

impl Flows {
    pub(super) fn set_shards(&mut self, shards: usize) {
        self.by_shard.resize_with(shards.max(self.by_shard.len()), Flow::new);
    }

    #[inline]
    pub(super) fn get(&self, shard: ShardId) -> Option<&Flow> {
        self.by_shard.get(shard.0 as usize).or((shard == ShardId::WIDE).then_some(&self.wide))
    }

    #[inline]
    pub(super) fn get_mut(&mut self, shard: ShardId) -> Option<&mut Flow> {
        self.by_shard.get_mut(shard.0 as usize).or((shard == ShardId::WIDE).then_some(&mut self.wide))
    }

    /// The shard that gets the requests of a flow.
    #[inline]
    pub(super) fn receiver_of(&self, flow: ShardId) -> ShardId {
        if flow == ShardId::WIDE { self.first } else { flow }
    }

    /// The flows whose requests a shard gets.
    pub(super) fn to(&self, shard: ShardId) -> impl Iterator<Item = ShardId> + use<> {
        [shard].into_iter().chain((shard == self.first).then_some(ShardId::WIDE))
    }
}

/// The request of a flow, for the shard that gets it.
#[inline]
pub(super) fn request((flow, shard): (ShardId, ShardId), id: u64, body: RequestBody, splits: u32) -> Request {
    match body {
        _ if flow != ShardId::WIDE => Request { shard, id, body, splits },
        RequestBody::OpenSession => Request { shard, id: id | WIDE_BIT, body: RequestBody::OpenWideSession, splits },
        body => Request { shard, id: id | WIDE_BIT, body, splits },
    }
}

/// The flow of such a request, and its id there.
#[inline]
pub(super) fn sender_of(receiver: ShardId, id: u64) -> (ShardId, u64) {
    (if id & WIDE_BIT == 0 { receiver } else { ShardId::WIDE }, id & !WIDE_BIT)
}

impl Index<ShardId> for Flows {
    type Output = Flow;

    #[inline]
    fn index(&self, shard: ShardId) -> &Flow {
        self.get(shard).expect("a shard with a flow")
    }
}

impl IndexMut<ShardId> for Flows {
    #[inline]
    fn index_mut(&mut self, shard: ShardId) -> &mut Flow {
        self.get_mut(shard).expect("a shard with a flow")
    }
}
