//! Whether a write or a waiter from before a new standby can still reach its shards through this node. See "The first
//! copy" in `docs/design/feed.md`.

use super::age_order::AgeOrder;
use crate::client::Clients;
use crate::context::Context;
use crema_core::{Epoch, Reply};

/// The reply to [`crate::message::Call::Quiesce`].
pub(super) fn answer(cx: &Context, clients: &Clients, age_order: &AgeOrder, epoch: Epoch) -> Reply {
    let is_quiet = refuses_clients(cx, epoch) && !clients.has_writes() && age_order.is_empty() && has_quiet_shards(cx);
    if is_quiet { Reply::Int(cx.config.node.0 as i64) } else { Reply::Nil }
}

fn refuses_clients(cx: &Context, epoch: Epoch) -> bool {
    let Some(table) = cx.state.as_deref().filter(|table| table.epoch == epoch) else { return false };
    // After a restart, the node has only the table of its own replica.
    let keeps_table = cx.replicas.meta_state().is_none_or(|own| own.epoch == epoch);
    // An earlier incarnation can write until the table has fenced it.
    let is_only_one = table.nodes.get(&cx.config.node).is_none_or(|own| own.incarnation == cx.config.incarnation);
    table.shared.loads_copy() && keeps_table && is_only_one
}

/// They can also have the writes and waiters of processes that have ended.
fn has_quiet_shards(cx: &Context) -> bool {
    !cx.replicas.led().any(|led| led.leader.has_queued_writes())
        && cx.replicas.iter().filter_map(|replica| replica.group().data()).all(|data| data.waiters().is_empty())
}
