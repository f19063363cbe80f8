//! The number of keys in each database, for INFO.

use crema_core::limits::DATABASES;
use crema_shard::view::{RoutingView, ShardRoute};

/// Keys, and those of them that expire, for each database.
pub(crate) type KeyCounts = [(u64, u64); DATABASES as usize];

/// Of this node's replicas of the chosen shards.
pub(crate) fn count_keys(view: &RoutingView, is_chosen: impl Fn(&ShardRoute) -> bool) -> KeyCounts {
    let replicas = view.shards.iter().filter(|shard| is_chosen(shard)).filter_map(|shard| shard.published.as_deref());
    sum_of_counts(replicas.map(|replica| std::array::from_fn(|db| replica.count_keys(db as u8))))
}

pub(crate) fn sum_of_counts(all: impl IntoIterator<Item = KeyCounts>) -> KeyCounts {
    let add = |a: KeyCounts, b: KeyCounts| std::array::from_fn(|db| (a[db].0 + b[db].0, a[db].1 + b[db].1));
    all.into_iter().fold(KeyCounts::default(), add)
}
