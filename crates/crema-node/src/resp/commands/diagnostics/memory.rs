//! MEMORY STATS, with those fields of Redis that have a meaning here.

use crate::observe::key_counts::count_keys;
use crate::resp::client::Context;
use bytes::BytesMut;
use crema_core::resp::encode::{self, Proto};
use crema_core::shortest;
use std::sync::atomic::Ordering::Relaxed;

/// All of this node's replicas count.
pub(super) fn stats(ctx: &Context<'_>, proto: Proto, out: &mut BytesMut) {
    let data = &ctx.front.stats.data;
    let [dataset, peak, resident] = [&data.bytes, &data.most_bytes, &data.resident].map(|bytes| bytes.load(Relaxed));
    let keys: u64 = count_keys(ctx.view, |_| true).iter().map(|(keys, _)| keys).sum();
    let clients = ctx.front.client_memory.used();
    let (total, peak) = (dataset + clients, peak.max(dataset) + clients);
    let numbers = [
        ("peak.allocated", peak),
        ("total.allocated", total),
        ("clients.normal", clients),
        ("overhead.total", clients),
        ("keys.count", keys),
        ("keys.bytes-per-key", dataset.checked_div(keys).unwrap_or(0)),
        ("dataset.bytes", dataset),
        ("allocator.resident", resident),
        ("fragmentation.bytes", resident.saturating_sub(total)),
    ];
    let shares = [("dataset.percentage", dataset, total), ("peak.percentage", total, peak)];
    encode::map(out, proto, numbers.len() + shares.len());
    for (name, number) in numbers {
        encode::bulk(out, name.as_bytes());
        encode::int(out, number as i64);
    }
    for (name, part, whole) in shares {
        encode::bulk(out, name.as_bytes());
        encode::double(out, proto, &shortest::text(100.0 * part as f64 / whole.max(1) as f64));
    }
}
