//! Before cluster version 8, leaders report only two numbers about the memory of a shard.

use crate::message::{Control, Usage};
use crema_core::ShardId;
use crema_core::version::HEADROOM_VERSION;

/// The report that all nodes of a cluster with this version can read.
pub(crate) fn report(cluster_version: u32, groups: Vec<(ShardId, Usage)>) -> Control {
    match cluster_version >= HEADROOM_VERSION {
        true => Control::Usage { groups },
        false => Control::Held { groups: groups.into_iter().map(|(shard, usage)| (shard, usage.into())).collect() },
    }
}
