//! Tells each gateway which uploads run, also in shards without a replica on its node. See `docs/design/large-values.md`.

use super::gateway::{KnownUploads, is_huge};
use crate::context::Context;
use crate::message::{Control, HELD_AT_ONCE};
use crema_core::version::UPLOAD_REPORT_VERSION;
use crema_core::{MonoTime, UploadProgress};
use std::collections::BTreeMap;

/// Reports the huge uploads of the shards that this node leads. Call this with each tick.
pub(super) fn exchange(cx: &mut Context, now: MonoTime) -> KnownUploads {
    let (node, max_memory) = (cx.config.node, cx.replicas.max_memory());
    let led = cx.replicas.led().filter_map(|led| led.group.data()).flat_map(|data| data.uploads());
    let own = Vec::from_iter(led.filter(|upload| is_huge(upload.total, max_memory)).take(HELD_AT_ONCE));
    let may_report = cx.state.as_ref().is_some_and(|state| state.cluster_version >= UPLOAD_REPORT_VERSION);
    if may_report && (!own.is_empty() || cx.huge_uploads.has_report_of(node)) {
        cx.huge_uploads.reported(node, own.clone(), now);
        cx.control_to_all(&Control::Uploads(own));
    }
    let needs_reports = may_report
        && cx
            .state
            .as_ref()
            .is_some_and(|state| state.shards.first().is_some_and(|shard| shard.replicas.len() < state.nodes.len()));
    let has_long_work = cx.long_work.working.all(now).next().is_some();
    KnownUploads { all: known(cx, now), max_memory, needs_reports, has_long_work }
}

/// Bytes of the huge uploads beside the largest one. They are mostly bids, which leave soon.
pub(crate) fn rival_bytes(cx: &Context, now: MonoTime) -> u64 {
    let sizes = known(cx, now).into_iter().map(|upload| upload.total);
    let huge = sizes.filter(|bytes| is_huge(*bytes, cx.replicas.max_memory()));
    huge.clone().fold(0, u64::saturating_add) - huge.max().unwrap_or(0)
}

fn known(cx: &Context, now: MonoTime) -> Vec<UploadProgress> {
    let here = cx.replicas.awake().filter_map(|replica| replica.group().data()).flat_map(|data| data.uploads());
    let mut by_id = BTreeMap::new();
    for upload in here.chain(cx.huge_uploads.all(now)) {
        // The large entries of all shards have the same id.
        let known = by_id.entry((upload.id, upload.total)).or_insert(upload);
        known.arrived = known.arrived.max(upload.arrived);
    }
    by_id.into_values().collect()
}
