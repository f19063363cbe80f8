//! What the HTTP API knows about its node.

use crate::driver::Recover;
use crate::driver::reshape::{Decided, Unchanged};
use crate::http::bodies::{GossipMember, MemberBody, ProgramBody, StatusBody, away, down, moving, notice, replication};
use crate::http::metrics::Format;
use crate::observe::cluster::Cluster;
use crate::observe::upgrade;
use crate::program;
use axum::extract::State;
use crema_core::NodeId;
use crema_shard::{HostStatus, RecoverResult, RoutingView, VoterResult};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;

#[doc(hidden)]
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A trait, so that tests need no cluster.
#[doc(hidden)]
pub trait AdminSource: Send + Sync + 'static {
    /// The error names the part that has stopped.
    fn alive(&self) -> Result<(), String>;
    fn draining(&self) -> bool;
    /// A program waits until it may stop this node. Returns whether it may, and the other nodes know of it.
    fn ask_to_stop(&self, is_needed: bool) -> bool {
        !is_needed
    }
    /// Whether that program has waited for less than `stop_index_wait_ms`.
    fn may_wait_for_indexes(&self) -> bool {
        true
    }
    /// The message if another process uses this node's id.
    fn rivalry(&self) -> Option<String>;
    /// The message if other nodes do not accept this one, for example because of its cluster key.
    fn refusal(&self) -> Option<String> {
        None
    }
    /// The message while clients wait for the restore of a backup.
    fn restoring(&self) -> Option<String> {
        None
    }
    fn view(&self) -> Arc<RoutingView>;
    fn host_status(&self) -> BoxFuture<'_, Result<HostStatus, String>>;
    /// `None` without gossip.
    fn members(&self) -> Option<Vec<GossipMember>>;
    fn metrics(&self, format: Format) -> BoxFuture<'_, String>;
    /// Changes once a second, and with the routing view.
    fn cluster(&self) -> tokio::sync::watch::Receiver<Cluster>;
    /// See [`crate::observe::Telemetry::operator_change`].
    fn operator_change(&self, text: String);
    fn facts(&self) -> &Facts;
    /// Changes all nodes or none.
    fn change_voters(&self, nodes: Vec<NodeId>, approved: bool) -> BoxFuture<'_, VoterResult>;
    /// Asks for a cluster version. The view shows the result.
    fn finalize(&self, version: u32) -> BoxFuture<'_, ()>;
    /// Asks for a split, a merge or a number of shards.
    fn reshape(&self, _change: crema_shard::shape::Change) -> BoxFuture<'_, Result<Decided, Unchanged>> {
        Box::pin(async { Err(crema_shard::shape::Objection::NotReady.into()) })
    }
    /// The outer error means that the node cannot do it now.
    fn recover(&self, what: Recover) -> BoxFuture<'_, Result<RecoverResult, String>>;
}

/// Properties that do not change while the node runs.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Facts {
    pub cluster: String,
    pub node: NodeId,
    /// Hexadecimal.
    pub incarnation: String,
    pub replicas: u32,
    /// The address that other nodes use.
    pub raft_addr: String,
    pub gossip_addr: Option<String>,
    pub metadata: BTreeMap<String, String>,
}

/// The main reason, or `None` if the node is ready.
pub(crate) fn not_ready(source: &dyn AdminSource) -> Option<String> {
    if let Err(reason) = source.alive() {
        return Some(reason);
    }
    if source.draining() {
        return Some("this node is about to stop".to_owned());
    }
    // Another process with this id is the real cause, so it comes first.
    let of_host = || source.view().not_ready.clone().map(|why| source.refusal().unwrap_or(why));
    source.rivalry().or_else(of_host).or_else(|| source.restoring())
}

pub(crate) fn status_body(source: &dyn AdminSource) -> StatusBody {
    let (view, facts) = (source.view(), source.facts());
    let reason = not_ready(source);
    let count = |wanted: Option<NodeId>| view.shards.iter().filter(|s| s.leader == wanted).count() as u32;
    StatusBody {
        cluster: facts.cluster.clone(),
        uuid: view.uuid.map(|u| u.to_string()),
        node_id: facts.node.0,
        incarnation: facts.incarnation.clone(),
        ready: reason.is_none(),
        reason,
        draining: source.draining(),
        shards: view.shards.len() as u32,
        leaders: count(Some(facts.node)),
        leaderless: count(None),
        replicas: facts.replicas,
        replication: replication(&view, facts.replicas),
        meta_leader: view.meta_leader.map(|n| n.0),
        away: away(&view),
        moving: moving(&view),
        epoch: view.epoch.0,
        generation: view.generation,
        notice: notice(&view),
        recovered_at_ms: view.recovery.map(|r| r.at.0),
        down: down(&view),
        version: program::VERSION.to_owned(),
        commit: Some(program::COMMIT.to_owned()),
        programs: programs(source),
        upgrade: upgrade::reminder(&view),
        shard_count_reason: crate::observe::shard_count::explain(&view),
    }
}

fn programs(source: &dyn AdminSource) -> Vec<ProgramBody> {
    let mut nodes: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for MemberBody { node_id, version, commit, .. } in members_body(source) {
        if let Some(version) = version {
            nodes.entry((version, commit)).or_default().push(node_id);
        }
    }
    nodes.into_iter().map(|((version, commit), nodes)| ProgramBody { version, commit, nodes }).collect()
}

pub(crate) fn members_body(source: &dyn AdminSource) -> Vec<MemberBody> {
    let mut members = list_members(&source.view(), source.facts(), source.members(), source.draining());
    let cluster = source.cluster();
    let cluster = cluster.borrow();
    for member in &mut members {
        if let Some((version, commit)) = cluster.program(NodeId(member.node_id)) {
            (member.version, member.commit) = (Some(version.to_owned()), commit.map(str::to_owned));
        }
    }
    members
}

/// `draining` is about this node. Only this node has a version and a commit.
pub(crate) fn list_members(
    view: &RoutingView,
    facts: &Facts,
    gossip: Option<Vec<GossipMember>>,
    draining: bool,
) -> Vec<MemberBody> {
    let has_gossip = gossip.is_some();
    let by_gossip: BTreeMap<NodeId, GossipMember> =
        gossip.unwrap_or_default().into_iter().map(|m| (m.node, m)).collect();
    let ids: BTreeSet<NodeId> =
        by_gossip.keys().chain(view.nodes.keys()).copied().chain(std::iter::once(facts.node)).collect();
    let member = |id: NodeId| {
        let (known, route) = (by_gossip.get(&id), view.nodes.get(&id));
        let this = id == facts.node;
        let live = this || route.is_some_and(|r| r.live);
        let state = match known {
            Some(member) => member.state,
            // The node may have left, or gossip may be blocked.
            None if live && (this || !has_gossip) => "alive",
            None if live => "suspect",
            None => "dead",
        };
        let from_route =
            |pick: fn(&crema_shard::NodeAddrs) -> &Option<String>| route.and_then(|r| pick(&r.addrs).clone());
        MemberBody {
            node_id: id.0,
            state: state.to_owned(),
            raft_addr: match (known, route) {
                (Some(member), _) => member.raft_addr.clone(),
                (None, Some(route)) => route.addrs.raft.clone(),
                (None, None) => facts.raft_addr.clone(),
            },
            voter: route.is_some_and(|r| r.approved),
            incarnation: match (known, route) {
                (Some(member), _) => member.incarnation.clone(),
                (None, Some(route)) => route.incarnation.to_string(),
                (None, None) => facts.incarnation.clone(),
            },
            registered: route.map(|r| r.incarnation.to_string()),
            metadata: match known {
                Some(member) => member.metadata.clone(),
                None if this => facts.metadata.clone(),
                None => BTreeMap::new(),
            },
            connected: live,
            draining: route.is_some_and(|r| r.draining) || (this && draining),
            gossip_addr: known.map(|m| m.gossip_addr.clone()).or_else(|| facts.gossip_addr.clone().filter(|_| this)),
            redis_addr: known.and_then(|m| m.redis_addr.clone()).or_else(|| from_route(|a| &a.redis)),
            sentinel_addr: known.and_then(|m| m.sentinel_addr.clone()),
            redis_cluster_addr: known
                .and_then(|m| m.redis_cluster_addr.clone())
                .or_else(|| from_route(|a| &a.redis_cluster)),
            http_addr: known.and_then(|m| m.http_addr.clone()).or_else(|| from_route(|a| &a.http)),
            version: this.then(|| program::VERSION.to_owned()),
            commit: this.then(|| program::COMMIT.to_owned()),
        }
    };
    ids.into_iter().map(member).collect()
}

pub(crate) type Source = State<Arc<dyn AdminSource>>;
