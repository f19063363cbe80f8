//! What a node tells the meta group's leader each second, for the rules that split and merge shards.

use crate::limits::bounded_vec;
use crema_core::{ShardId, Slot};
use serde::{Deserialize, Serialize};

/// Most samples in a [`Load`].
pub const SAMPLES_AT_ONCE: usize = 64;
/// Most sizes.
pub const SIZES_AT_ONCE: usize = 256;

/// Since the sender's last one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// The part of the time for which its core thread has worked, or has waited for a processor.
    pub busy_percent: u8,
    /// Of its clients.
    pub requests: u32,
    /// The requests that have used several shards, or have waited for their order.
    pub cross_shard: u32,
    /// Some of the requests.
    #[serde(deserialize_with = "bounded_vec::<_, _, SAMPLES_AT_ONCE>")]
    pub samples: Vec<Sample>,
    /// Of the shards that it leads.
    #[serde(deserialize_with = "bounded_vec::<_, _, SIZES_AT_ONCE>")]
    pub sizes: Vec<Size>,
    /// It travels beside the rest, see [`super::Control::DetailedLoad`].
    #[serde(skip)]
    pub detail: LoadDetail,
}

/// What a [`Load`] lacks before cluster version 18.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadDetail {
    /// The part of the time for which transactions have paused one of the shards that it leads.
    pub paused_percent: u8,
    /// The requests of clients that ask the leaders.
    pub direct: u32,
    /// The scripts and the pipelined commands that would cross shards if each slot had one.
    pub wide: u32,
    /// The scripts and the writes that have used several slots. Unlike most reads, they would pause shards.
    pub wide_writes: u32,
    /// See [`crate::Measured::full_shard`].
    pub full_shard: Option<ShardId>,
}

/// A request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// The lowest slot that it names.
    pub first: Slot,
    /// The highest one.
    pub last: Slot,
    /// Whether it can use further slots, as a script does. From cluster version 18 on, [`LoadDetail::wide`] counts that.
    pub has_undeclared_keys: bool,
}

/// The data of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// The shard.
    pub shard: ShardId,
    /// Of its keys and values.
    pub bytes: u64,
    /// See [`crema_core::store::Table::middle`].
    pub middle: Option<Slot>,
}
