//! The id of a request says to which of a shard's two destinations it belongs.

use crate::effect::Destination;
pub(super) use crate::message::request_ids::*;
use crate::message::{Request, RequestBody};
use crema_core::ShardId;

/// The request for a destination.
#[inline]
pub(super) fn request(to: Destination, id: u64, body: RequestBody, splits: u32) -> Request {
    let shard = to.receiver();
    match (to, body) {
        (Destination::Shard(_), body) => Request { shard, id, body, splits },
        (_, RequestBody::OpenSession) => {
            Request { shard, id: id | CROSS_SHARD_BIT, body: RequestBody::OpenCrossShardSession, splits }
        }
        (_, body) => Request { shard, id: id | CROSS_SHARD_BIT, body, splits },
    }
}

/// The destination of such a request, and its id there.
#[inline]
pub(super) fn destination_of(shard: ShardId, id: u64) -> (Destination, u64) {
    (
        if id & CROSS_SHARD_BIT == 0 { Destination::Shard(shard) } else { Destination::Coordinator(shard) },
        id & !CROSS_SHARD_BIT,
    )
}
