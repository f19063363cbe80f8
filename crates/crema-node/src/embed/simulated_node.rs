//! The part of a simulated node that its [`DistributedCache`](crate::DistributedCache) holds.

use crate::driver::client::Stopped;
use crate::driver::{DriverHandle, Recover};
use crate::http::bodies::MemberBody;
use crate::http::metrics::Metric;
use crate::http::source::{Facts, list_members};
use crate::node::Failure;
use crate::node::gossip::Membership;
use crate::operations::VIEW_POLL_INTERVAL;
use crema_core::{NodeId, ShardId};
use crema_gossip::KeyRing;
use crema_gossip::events::{EventHub, EventReceiver};
use crema_shard::{RecoverResult, VoterResult};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OnceCell, watch};

/// As in [`crate::CacheConfig::with_stop_grace`].
const STOP_GRACE: Duration = Duration::from_secs(10);

/// The state of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Running,
    /// See [`crema_shard::Note::Drained`].
    Drained,
    Stopped,
    Killed,
}

impl Phase {
    pub(super) fn has_ended(self) -> bool {
        matches!(self, Phase::Stopped | Phase::Killed)
    }
}

/// Has the methods of [`crate::node::Node`] that the embedding API needs.
#[derive(Debug)]
pub(crate) struct SimulatedNode {
    pub(super) facts: Facts,
    /// Number of all nodes in the simulation.
    pub(super) nodes: u64,
    pub(super) driver: DriverHandle,
    pub(super) phase: watch::Receiver<Phase>,
    pub(super) events: Arc<EventHub>,
    pub(super) stopped: Arc<OnceCell<Vec<ShardId>>>,
}

/// No one can connect to it.
pub(super) fn raft_addr(node: NodeId) -> SocketAddr {
    let [.., high, low] = node.0.to_be_bytes();
    SocketAddr::from((Ipv4Addr::new(10, 0, high, low), 9000))
}

impl SimulatedNode {
    fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    pub(crate) fn driver(&self) -> &DriverHandle {
        &self.driver
    }

    /// There are none.
    pub(crate) async fn metrics(&self) -> Vec<Metric> {
        Vec::new()
    }

    pub(crate) fn failure(&self) -> Option<Failure> {
        let killed = self.phase() == Phase::Killed;
        killed.then(|| Failure { reason: "the simulation killed this node".to_owned(), is_configuration: false })
    }

    pub(crate) fn not_ready(&self) -> Option<String> {
        if self.phase() != Phase::Running || self.stopped.initialized() {
            return Some("this node is about to stop".to_owned());
        }
        self.driver.view().not_ready.clone()
    }

    pub(crate) async fn ready(&self) -> Result<(), Stopped> {
        while self.not_ready().is_some() {
            if self.phase().has_ended() {
                return Err(Stopped);
            }
            tokio::time::sleep(VIEW_POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn change_voters(&self, node: NodeId, approved: bool) -> VoterResult {
        self.driver.change_voters(vec![node], approved).await
    }

    pub(crate) async fn recover(&self, what: Recover) -> Result<RecoverResult, Stopped> {
        self.driver.recover(what).await
    }

    pub(crate) fn may_come(&self, node: NodeId) -> bool {
        (1..=self.nodes).contains(&node.0)
    }

    pub(crate) fn voters(&self) -> Vec<NodeId> {
        let view = self.driver.view();
        view.nodes.iter().filter(|(_, route)| route.approved).map(|(node, _)| *node).collect()
    }

    pub(crate) fn members(&self) -> Vec<MemberBody> {
        let mut members = list_members(&self.driver.view(), &self.facts, None, self.phase() != Phase::Running);
        // Names would be looked up in the real network.
        members.iter_mut().for_each(|member| member.raft_addr = raft_addr(NodeId(member.node_id)).to_string());
        members
    }

    pub(crate) fn member_events(&self) -> EventReceiver {
        self.events.subscribe()
    }

    pub(crate) fn membership(&self) -> Option<&Arc<Membership>> {
        None
    }

    pub(crate) fn told(&self) -> (NodeId, SocketAddr, &BTreeMap<String, String>) {
        (self.facts.node, raft_addr(self.facts.node), &self.facts.metadata)
    }

    pub(crate) fn set_cluster_keys(&self, _: KeyRing) -> Result<(), String> {
        Err("a simulated node has no cluster keys".to_owned())
    }

    /// A simulated node does not stop by itself.
    pub(crate) fn skip_drain(&self) {}

    /// As for a real node: transfers the leaders, waits until no shard needs this node, and finishes the requests.
    pub(crate) async fn shutdown_with(&self, finish: impl Future<Output = ()> + Send + 'static) -> Vec<ShardId> {
        let (driver, mut phase, stopped) = (self.driver.clone(), self.phase.clone(), self.stopped.clone());
        let stop = async move {
            if driver.drain().await.is_ok() {
                let _ = tokio::time::timeout(STOP_GRACE, phase.wait_for(|phase| *phase != Phase::Running)).await;
            }
            let at_risk = driver.shards_at_risk().await.unwrap_or_default();
            finish.await;
            driver.stop().await;
            let _ = phase.wait_for(|phase| phase.has_ended()).await;
            at_risk
        };
        // Continues if the caller is cancelled.
        tokio::spawn(async move { stopped.get_or_init(|| stop).await.clone() }).await.unwrap_or_default()
    }
}
