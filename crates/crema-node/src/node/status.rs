//! The state of the node that the HTTP server and the background tasks read.

use crate::driver::Input;
use crate::driver::reshape::{Decided, Unchanged, reshape};
use crate::driver::{DriverHandle, Recover};
use crate::http::bodies::GossipMember;
use crate::http::handlers::RECOVER_TIMEOUT;
use crate::http::metrics::{Format, Metrics};
use crate::http::source::{AdminSource, BoxFuture, Facts};
use crate::node::Failure;
use crate::node::gossip::Membership;
use crate::observe::Telemetry;
use crate::observe::cluster::Cluster;
use crate::peers::PeersHandle;
use crema_core::{Incarnation, NodeId};
use crema_gossip::Member;
use crema_shard::{HostStatus, RecoverResult, RoutingView, VoterResult};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

pub(crate) const DRIVER_ANSWER: Duration = Duration::from_secs(2);

/// Does not keep the node alive.
pub(crate) struct Watch {
    pub(super) facts: Facts,
    pub(super) peers: PeersHandle,
    pub(super) incarnation: Incarnation,
    pub(super) driver: DriverHandle,
    pub(super) membership: Option<Arc<Membership>>,
    pub(super) metrics: Metrics,
    pub(super) cluster: watch::Sender<Cluster>,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) backups: Arc<crate::backup::Backups>,
    pub(super) draining: AtomicBool,
    pub(super) stop_wish: Mutex<crate::observe::stopping::OwnWish>,
    pub(super) stop_index_wait: std::time::Duration,
    pub(super) drained: watch::Sender<bool>,
    pub(super) failure: watch::Sender<Option<Failure>>,
    /// The message for the operator while another process uses this node's id.
    pub(super) rivalry: Mutex<Option<String>>,
    pub(super) view_changed: watch::Receiver<()>,
}

impl Watch {
    pub(super) async fn status(&self) -> Result<HostStatus, String> {
        match tokio::time::timeout(DRIVER_ANSWER, self.driver.status()).await {
            Ok(status) => status.map_err(|_| "the driver has stopped".to_owned()),
            Err(_) => Err(format!("the driver did not answer within {DRIVER_ANSWER:?}")),
        }
    }

    pub(super) fn id_in_use(&self, by: &str) -> String {
        let node = self.facts.node;
        let by = if by.is_empty() { String::new() } else { format!(" (incarnation {by})") };
        format!("node id {node} is in use by another process{by}: stop that one or choose another id")
    }

    pub(super) fn set_rival(&self, incarnation: Option<&str>) {
        let rivalry = incarnation.map(|incarnation| self.id_in_use(incarnation));
        *self.rivalry.lock().expect("no panic while held") = rivalry;
    }

    pub(super) fn fail(&self, reason: String, is_configuration: bool) {
        self.failure.send_if_modified(|failure| {
            let first = failure.is_none();
            failure.get_or_insert(Failure { reason, is_configuration });
            first
        });
    }
}

impl AdminSource for Watch {
    fn alive(&self) -> Result<(), String> {
        if let Some(failure) = &*self.failure.borrow() {
            return Err(failure.reason.clone());
        }
        if !self.driver.is_running() && !self.draining() {
            return Err("the driver has stopped".to_owned());
        }
        match &self.membership {
            // During shutdown, gossip stops before HTTP does.
            Some(membership) if !membership.gossip().health() && !self.draining() => {
                Err("gossip has stopped".to_owned())
            }
            _ => Ok(()),
        }
    }
    fn draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }
    fn ask_to_stop(&self, is_needed: bool) -> bool {
        self.stop_wish.lock().expect("no panic while held").ask(is_needed, crate::clock::mono())
    }
    fn may_wait_for_indexes(&self) -> bool {
        let now = crate::clock::mono();
        now.since(self.stop_wish.lock().expect("no panic while held").since(now)) < self.stop_index_wait
    }
    fn rivalry(&self) -> Option<String> {
        self.rivalry.lock().expect("no panic while held").clone()
    }
    fn refusal(&self) -> Option<String> {
        // If this node is connected to its cluster, the other node has the wrong settings.
        let connected = self.view().nodes.iter().any(|(node, route)| *node != self.facts.node && route.live);
        let of_gossip = || self.membership.as_ref()?.gossip().refusal();
        if connected { None } else { of_gossip().or_else(|| self.peers.version_refusal()) }
    }
    fn restoring(&self) -> Option<String> {
        self.backups.restore.reason()
    }
    fn view(&self) -> Arc<RoutingView> {
        self.driver.view()
    }
    fn host_status(&self) -> BoxFuture<'_, Result<HostStatus, String>> {
        Box::pin(self.status())
    }
    fn members(&self) -> Option<Vec<GossipMember>> {
        let members = self.membership.as_ref()?.gossip().members();
        Some(members.into_iter().map(gossip_member).collect())
    }
    fn cluster(&self) -> watch::Receiver<Cluster> {
        self.cluster.subscribe()
    }
    fn operator_change(&self, text: String) {
        self.telemetry.operator_change(text);
    }
    fn metrics(&self, format: Format) -> BoxFuture<'_, String> {
        Box::pin(async move { self.metrics.render(self.status().await.ok(), format) })
    }
    fn facts(&self) -> &Facts {
        &self.facts
    }
    fn change_voters(&self, nodes: Vec<NodeId>, approved: bool) -> BoxFuture<'_, VoterResult> {
        Box::pin(self.driver.change_voters(nodes, approved))
    }
    fn reshape(&self, change: crema_shard::shape::Change) -> BoxFuture<'_, Result<Decided, Unchanged>> {
        Box::pin(async move { reshape(&self.driver.client(), change).await })
    }
    fn finalize(&self, version: u32) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // A stopped driver changes no view, so the caller gives up.
            let _ = self.driver.send(Input::Finalize(version)).await;
        })
    }
    fn recover(&self, what: Recover) -> BoxFuture<'_, Result<RecoverResult, String>> {
        Box::pin(async {
            match tokio::time::timeout(RECOVER_TIMEOUT, self.driver.recover(what)).await {
                Ok(result) => result.map_err(|_| "the driver has stopped".to_owned()),
                Err(_) => {
                    Err("the driver did not answer: check with `crema status` whether the recovery was done".to_owned())
                }
            }
        })
    }
}

pub(crate) fn gossip_member(member: Member) -> GossipMember {
    use crema_gossip::MemberState;
    let state = match member.state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Dead => "dead",
        MemberState::Left => "left",
    };
    let meta = member.meta;
    GossipMember {
        node: meta.node_id,
        state,
        incarnation: meta.incarnation.to_string(),
        raft_addr: meta.raft_addr,
        gossip_addr: meta.gossip_addr.to_string(),
        redis_addr: meta.redis_addr,
        redis_cluster_addr: meta.redis_cluster_addr,
        sentinel_addr: meta.sentinel_addr,
        http_addr: meta.http_addr,
        metadata: meta.metadata,
    }
}
