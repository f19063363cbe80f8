//! What clients see of a node that cannot serve. It answers like a Redis that loads its data, or like a replica without
//! its master, so that load balancers and libraries choose another node.

use crate::driver::client::Client;
use crate::resp::shared::FrontConfig;
use crema_shard::client::request::LOADING;
use crema_shard::view::Outage;
use std::sync::Arc;
use std::time::Duration;

const MASTERDOWN: &str =
    "MASTERDOWN this node reaches no majority of its cluster, see `crema status`; the command was not executed";

/// A subscriber that returns to this node is closed again after this time.
const CLOSE_INTERVAL: Duration = Duration::from_secs(1);

/// The reply to PING.
pub(crate) fn error(outage: Outage) -> &'static str {
    match outage {
        Outage::Joining => LOADING,
        Outage::NoMajority => MASTERDOWN,
    }
}

/// Subscribers send no commands, so they would never notice that messages no longer reach this node. An error for
/// SUBSCRIBE would be worse: several libraries ignore it when they reconnect, and then have no subscriptions.
pub(crate) async fn close_subscribers(client: Client, front: Arc<FrontConfig>) {
    loop {
        crate::clock::next_multiple_of(CLOSE_INTERVAL).await;
        if client.view().outage() == Some(Outage::NoMajority) {
            front.clients().iter().filter(|client| client.kind() == "pubsub").for_each(|client| client.disconnect());
        }
    }
}
