//! Disconnects the clients that [`relief`] chooses.

use crate::resp::shared::{ClientInfo, FrontConfig};
use crema_shard::memory::relief;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Runs as long as the node.
pub(crate) async fn relieve(front: Arc<FrontConfig>) {
    loop {
        crate::clock::next_multiple_of(relief::CHECK / 2).await;
        if relief::is_needed(&front.client_memory) {
            for client in relief::choose(&front.client_memory, front.clients(), |client| &client.account) {
                report_eviction(&front, &client);
                client.disconnect();
            }
        }
    }
}

pub(super) fn report_eviction(front: &FrontConfig, client: &ClientInfo) {
    front.stats.clients_evicted.fetch_add(1, Ordering::Relaxed);
    if let Some(left_out) = front.eviction_log.allow() {
        let (bytes, used, limit) =
            (client.account.bytes() + client.account.unread(), front.client_memory.used(), front.client_memory.limit());
        let name = String::from_utf8_lossy(&client.name()).into_owned();
        tracing::warn!(
            addr = %client.peer, name, bytes, used, limit, left_out,
            "client disconnected: clients need more memory than they may have, and this one hardly reads or sends"
        );
    }
}
