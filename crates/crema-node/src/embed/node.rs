//! The node behind a [`DistributedCache`](crate::DistributedCache): a real one, or a simulated one in tests.

use crate::driver::client::Stopped;
use crate::driver::{DriverHandle, Recover};
#[cfg(feature = "sim")]
use crate::embed::simulated_node::SimulatedNode;
use crate::error::CacheError;
use crate::http::bodies::MemberBody;
use crate::http::metrics::Metric;
use crate::node::gossip::Membership;
use crate::node::{Failure, Node};
use crema_core::{NodeId, ShardId};
use crema_gossip::KeyRing;
use crema_gossip::events::EventReceiver;
use crema_shard::{RecoverResult, VoterResult};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// Its methods are those of [`Node`].
#[derive(Debug)]
pub(crate) enum EmbeddedNode {
    Real(Node),
    #[cfg(feature = "sim")]
    Simulated(Box<SimulatedNode>),
}

/// Calls the same method of the real or the simulated node.
macro_rules! node {
    ($self:ident, $node:ident => $call:expr) => {
        match $self {
            EmbeddedNode::Real($node) => $call,
            #[cfg(feature = "sim")]
            EmbeddedNode::Simulated($node) => $call,
        }
    };
}

impl EmbeddedNode {
    pub(crate) fn real(&self) -> Result<&Node, CacheError> {
        match self {
            EmbeddedNode::Real(node) => Ok(node),
            #[cfg(feature = "sim")]
            EmbeddedNode::Simulated(_) => Err(CacheError::Invalid("a simulated node has no files".to_owned())),
        }
    }
    pub(crate) fn driver(&self) -> &DriverHandle {
        node!(self, node => node.driver())
    }
    pub(crate) async fn metrics(&self) -> Vec<Metric> {
        node!(self, node => node.metrics().await)
    }
    pub(crate) fn failure(&self) -> Option<Failure> {
        node!(self, node => node.failure())
    }
    pub(crate) fn not_ready(&self) -> Option<String> {
        node!(self, node => node.not_ready())
    }
    pub(crate) async fn ready(&self) -> Result<(), Stopped> {
        node!(self, node => node.ready().await)
    }
    pub(crate) async fn change_voters(&self, id: NodeId, approved: bool) -> VoterResult {
        node!(self, node => node.change_voters(id, approved).await)
    }
    pub(crate) async fn recover(&self, what: Recover) -> Result<RecoverResult, Stopped> {
        node!(self, node => node.recover(what).await)
    }
    pub(crate) fn may_come(&self, id: NodeId) -> bool {
        node!(self, node => node.may_come(id))
    }
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        node!(self, node => node.voters())
    }
    pub(crate) fn members(&self) -> Vec<MemberBody> {
        node!(self, node => node.members())
    }
    pub(crate) fn member_events(&self) -> EventReceiver {
        node!(self, node => node.member_events())
    }
    pub(crate) fn membership(&self) -> Option<&Arc<Membership>> {
        node!(self, node => node.membership())
    }
    pub(crate) fn told(&self) -> (NodeId, SocketAddr, &BTreeMap<String, String>) {
        node!(self, node => node.told())
    }
    pub(crate) fn set_cluster_keys(&self, keys: KeyRing) -> Result<(), String> {
        node!(self, node => node.set_cluster_keys(keys))
    }
    pub(crate) fn skip_drain(&self) {
        node!(self, node => node.skip_drain())
    }
    pub(crate) async fn shutdown_with(&self, finish: impl Future<Output = ()> + Send + 'static) -> Vec<ShardId> {
        node!(self, node => node.shutdown_with(finish).await)
    }
}
