//! The JSON bodies of the HTTP API, for the server and the `crema` command.
use crema_core::{NodeId, ReplicaId, ShardId};
use crema_shard::operator::Recovered;
use crema_shard::{Down, HostStatus, RoutingView, Standing};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write as _;

#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipMember {
    pub node: NodeId,
    /// `alive`, `suspect`, `dead` or `left`.
    pub state: &'static str,
    /// Hexadecimal, like all incarnations here.
    pub incarnation: String,
    pub raft_addr: String,
    pub gossip_addr: String,
    pub redis_addr: Option<String>,
    pub redis_cluster_addr: Option<String>,
    pub sentinel_addr: Option<String>,
    pub http_addr: Option<String>,
    pub metadata: BTreeMap<String, String>,
}

/// `GET /v1/status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusBody {
    /// The name of the cluster.
    pub cluster: String,
    /// Null until the node has created or joined a cluster.
    pub uuid: Option<String>,
    /// The queried node.
    pub node_id: u64,
    /// Hexadecimal.
    pub incarnation: String,
    /// Whether `/readyz` returns 200.
    pub ready: bool,
    /// Why the node is not ready.
    pub reason: Option<String>,
    /// Whether the node is about to stop.
    pub draining: bool,
    /// 0 until the node knows the placement.
    pub shards: u32,
    /// Shards that this node leads.
    pub leaders: u32,
    /// Shards without a known leader.
    pub leaderless: u32,
    /// The configured number for each shard.
    pub replicas: u32,
    /// The shards with the fewest working replicas come first.
    pub replication: Vec<ReplicationLine>,
    /// Null if the node knows none.
    pub meta_leader: Option<u64>,
    /// Voters without a connection to this node.
    pub away: Vec<u64>,
    /// Groups whose replicas are moving or have to move.
    pub moving: u32,
    /// Grows with each change of the placement.
    pub epoch: u64,
    /// Starts at 1. Each recovery of the meta group adds 1.
    pub generation: u32,
    /// About the last recovery.
    pub notice: Option<String>,
    /// Unix time of the last recovery.
    pub recovered_at_ms: Option<u64>,
    /// Groups without a leader for longer than an election takes.
    pub down: Vec<DownBody>,
    /// Of the program.
    pub version: String,
    /// Of the program. Null before 0.2.0.
    #[serde(default)]
    pub commit: Option<String>,
    /// The programs of all connected nodes, as far as they have reported them.
    #[serde(default)]
    pub programs: Vec<ProgramBody>,
    /// What to do about an upgrade that is not finalised.
    #[serde(default)]
    pub upgrade: Option<String>,
    /// Why the cluster has its number of shards, and which nodes are unused.
    #[serde(default)]
    pub shard_count_reason: Option<String>,
}

/// The nodes that run one program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramBody {
    /// Such as `0.2.0`.
    pub version: String,
    /// Null before 0.2.0.
    pub commit: Option<String>,
    /// Their ids.
    pub nodes: Vec<u64>,
}

/// A group without a leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownBody {
    /// Null for the meta group.
    pub shard: Option<u32>,
    /// A majority of its replicas is lost for good. Only `crema recover` makes it writable again.
    pub lost: bool,
    /// Why it has no leader.
    pub reason: String,
}

/// Shards with the same number of working replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationLine {
    /// Their number.
    pub shards: u32,
    /// Replicas on connected nodes, without those that an earlier incarnation has lost.
    pub standing: u32,
    /// The configured number of replicas.
    pub wanted: u32,
}

/// `POST /v1/upgrade`.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FinalizeBody {}

/// `GET /v1/upgrade`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UpgradeBody {
    /// The finalised version. Clients can use its commands.
    pub cluster_version: u32,
    /// The version that can be finalised: all nodes know it.
    pub known_by_all: u32,
    pub nodes: Vec<NodeVersion>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeVersion {
    pub node_id: u64,
    /// The newest version that the node's program knows.
    pub knows: u32,
    pub connected: bool,
}

pub(crate) fn upgrade_body(view: &RoutingView) -> UpgradeBody {
    let nodes = view.nodes.iter();
    UpgradeBody {
        cluster_version: view.cluster_version,
        known_by_all: view.common_version,
        nodes: nodes.map(|(n, r)| NodeVersion { node_id: n.0, knows: r.addrs.version, connected: r.live }).collect(),
    }
}

/// An element of `GET /v1/members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberBody {
    /// The node.
    pub node_id: u64,
    /// `alive`, `suspect`, `dead` or `left`. Without gossip, it depends on the connection.
    pub state: String,
    /// The address for other nodes.
    pub raft_addr: String,
    /// Whether it may hold replicas.
    pub voter: bool,
    /// The newest incarnation that gossip knows.
    pub incarnation: String,
    /// The incarnation in the cluster's table.
    pub registered: Option<String>,
    /// Its setting `metadata`.
    pub metadata: BTreeMap<String, String>,
    /// Whether the queried node is connected to the registered incarnation. True for itself.
    pub connected: bool,
    /// Whether the node is about to stop.
    pub draining: bool,
    /// Null if gossip does not know the node.
    pub gossip_addr: Option<String>,
    /// The address for all Redis clients.
    pub redis_addr: Option<String>,
    /// The address for Redis Cluster clients.
    pub redis_cluster_addr: Option<String>,
    /// The address for clients of Sentinel.
    pub sentinel_addr: Option<String>,
    /// The address of its HTTP API.
    pub http_addr: Option<String>,
    /// Of its program. Null without a recent report of the node.
    #[serde(default)]
    pub version: Option<String>,
    /// Of its program. Also null before 0.2.0.
    #[serde(default)]
    pub commit: Option<String>,
}

/// An element of `GET /v1/shards`, as the queried node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardBody {
    /// Its id, from 0.
    pub shard: u32,
    /// Null if the node knows none.
    pub leader: Option<u64>,
    /// The leader's Raft term.
    pub term: u64,
    /// Of the queried node's replica. Null without one, like the next four fields.
    pub applied: Option<u64>,
    /// Of the state at this index.
    pub digest: Option<String>,
    /// Their number.
    pub keys: Option<u64>,
    /// As the memory limit counts it.
    pub bytes: Option<u64>,
    /// Idle, without heartbeats.
    pub asleep: Option<bool>,
    /// Null if the shard has no slots.
    pub first_slot: Option<u16>,
    /// Inclusive.
    pub last_slot: Option<u16>,
    /// Why the shard has had no leader for longer than an election takes.
    pub down: Option<String>,
    /// A majority of its replicas is lost for good.
    pub lost: bool,
    /// As the cluster's table places them.
    pub replicas: Vec<ReplicaBody>,
}

/// A replica of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaBody {
    /// The node that holds it.
    pub node: u64,
    /// Its id, which is used once.
    pub replica: u64,
    /// `voter`: a full member. `learner`: a snapshot transfer restores it. `incoming`: a snapshot transfer prepares it
    /// to replace another one. `outgoing`: it is being replaced, or its node has lost it.
    ///
    /// Only nodes with a replica of the shard report `learner` and `incoming`.
    pub role: String,
}

/// An element of `GET /v1/voters`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterBody {
    /// The node.
    pub node_id: u64,
    /// Hexadecimal.
    pub incarnation: String,
    /// The address for other nodes.
    pub raft_addr: String,
    /// True for the queried node itself.
    pub connected: bool,
    /// Whether the node is about to stop.
    pub draining: bool,
    /// Data shards of which it has a replica.
    pub replicas: u32,
}

pub(crate) fn replication(view: &RoutingView, wanted: u32) -> Vec<ReplicationLine> {
    let mut lines: BTreeMap<(u32, u32), u32> = BTreeMap::new();
    for shard in &view.shards {
        let live = |node: &NodeId| view.nodes.get(node).is_some_and(|n| n.live);
        let counts = |standing| matches!(standing, Standing::Voter | Standing::Outgoing);
        let standing =
            shard.replicas.iter().filter(|(node, _, standing)| counts(*standing) && live(node)).count() as u32;
        // During a move, there can be more replicas than configured.
        *lines.entry((standing.min(wanted), wanted)).or_default() += 1;
    }
    lines.into_iter().map(|((standing, wanted), shards)| ReplicationLine { shards, standing, wanted }).collect()
}

pub(crate) fn away(view: &RoutingView) -> Vec<u64> {
    let away = |(id, route): &(&NodeId, &crema_shard::NodeRoute)| route.approved && **id != view.this && !route.live;
    view.nodes.iter().filter(away).map(|(id, _)| id.0).collect()
}

pub(crate) fn moving(view: &RoutingView) -> u32 {
    let moves = |standing| matches!(standing, Standing::Incoming | Standing::Outgoing);
    view.shards.iter().filter(|s| s.replicas.iter().any(|(.., standing)| moves(*standing))).count() as u32
}

pub(crate) fn notice(view: &RoutingView) -> Option<String> {
    let recovery = view.recovery?;
    let what = if recovery.all_data_lost {
        "the cluster was re-created: all previous data is lost"
    } else {
        "recovered after the loss of a majority: some contents may be lost"
    };
    Some(format!("{what} (generation {})", view.generation))
}

pub(crate) fn down(view: &RoutingView) -> Vec<DownBody> {
    let body = |shard, d: &Down| DownBody { shard, lost: d.lost, reason: d.reason.to_string() };
    let meta = view.meta_down.iter().map(|d| body(None, d));
    meta.chain(view.shards.iter().filter_map(|s| Some(body(Some(s.id.0), s.down.as_ref()?)))).collect()
}

pub(crate) fn shards_body(status: &HostStatus, view: &RoutingView) -> Vec<ShardBody> {
    let body = |s: &crema_shard::ShardStatus| {
        let range = view.shard(s.shard).map(|route| route.range).filter(|range| !range.is_empty());
        ShardBody {
            shard: s.shard.0,
            leader: s.leader.map(|n| n.0),
            term: s.term.0,
            applied: s.own.map(|own| own.applied.0),
            digest: s.own.map(|own| format!("{:016x}", own.digest)),
            keys: s.own.map(|own| own.keys),
            bytes: s.own.map(|own| own.bytes),
            asleep: s.own.map(|own| own.asleep),
            first_slot: range.map(|r| r.start),
            last_slot: range.map(|r| r.end - 1),
            down: view.shard(s.shard).and_then(|route| route.down.as_ref()).map(|d| d.reason.to_string()),
            lost: view.shard(s.shard).and_then(|route| route.down.as_ref()).is_some_and(|d| d.lost),
            replicas: s
                .replicas
                .iter()
                .map(|&(node, replica, standing)| ReplicaBody {
                    node: node.0,
                    replica: replica.0,
                    role: match standing {
                        Standing::Voter => "voter",
                        Standing::Learner => "learner",
                        Standing::Incoming => "incoming",
                        Standing::Outgoing | Standing::Lost => "outgoing",
                    }
                    .to_owned(),
                })
                .collect(),
        }
    };
    status.shards.iter().filter(|s| !s.shard.is_meta()).map(body).collect()
}

pub(crate) fn voters_body(view: &RoutingView) -> Vec<VoterBody> {
    let holds = |id: NodeId| {
        let has = |s: &&crema_shard::ShardRoute| s.replicas.iter().any(|(node, _, _)| *node == id);
        view.shards.iter().filter(has).count() as u32
    };
    let approved = view.nodes.iter().filter(|(_, route)| route.approved);
    approved
        .map(|(&id, route)| VoterBody {
            node_id: id.0,
            incarnation: route.incarnation.to_string(),
            raft_addr: route.addrs.raft.clone(),
            connected: route.live || id == view.this,
            draining: route.draining,
            replicas: holds(id),
        })
        .collect()
}

pub(crate) fn name_shards(shards: &[ShardId]) -> String {
    let mut text = String::new();
    for (i, shard) in shards.iter().take(8).enumerate() {
        let comma = if i == 0 { "" } else { ", " };
        let _ = if shard.is_meta() { write!(text, "{comma}the meta group") } else { write!(text, "{comma}{shard}") };
    }
    if shards.len() > 8 {
        let _ = write!(text, " and {} more", shards.len() - 8);
    }
    text
}

/// `POST /v1/voters`, and its response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ChangeBody {
    /// Either all change, or none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Vec<u64>>,
    /// Deprecated: one node instead of `nodes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_id: Option<u64>,
    pub approved: bool,
}

/// `GET /v1/moves`, as the queried node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovesBody {
    /// Groups that are moving or waiting to move, and the splits and merges that are left.
    pub open: usize,
    /// The groups that are moving.
    pub moves: Vec<MoveBody>,
}

/// A group whose replicas move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveBody {
    /// Null for the meta group.
    pub shard: Option<u32>,
    /// Nodes that receive a replica.
    pub to: Vec<u64>,
    /// Nodes whose replicas will be removed.
    pub from: Vec<u64>,
    /// Of snapshot transfers. Only the group's leader knows it.
    pub sent_bytes: Option<u64>,
}

pub(crate) fn moves_body(status: &HostStatus) -> MovesBody {
    let one = |shard: Option<ShardId>, replicas: &[(NodeId, ReplicaId, Standing)], sent_bytes| {
        let nodes = |standing: Standing| -> Vec<u64> {
            replicas.iter().filter(|(.., s)| *s == standing).map(|(node, ..)| node.0).collect()
        };
        let (to, from) = (nodes(Standing::Incoming), nodes(Standing::Outgoing));
        let moves = !to.is_empty() || !from.is_empty();
        moves.then(|| MoveBody { shard: shard.map(|s| s.0), to, from, sent_bytes })
    };
    let data = status.shards.iter().map(|s| one(Some(s.shard), &s.replicas, s.sent_bytes));
    MovesBody { open: status.moves_open, moves: data.chain([one(None, &status.meta, None)]).flatten().collect() }
}

/// `POST /v1/recover`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoverRequestBody {
    /// If false, nothing changes.
    #[serde(default)]
    pub accept_data_loss: bool,
    /// Nodes that will not return with their data.
    #[serde(default)]
    pub stopped: Vec<u64>,
}

/// The response to `POST /v1/recover`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverBody {
    /// Whether groups were restarted.
    pub done: bool,
    /// Groups that were or would be restarted.
    pub lost: Vec<LostBody>,
    /// Groups without a majority that nodes in `missing` can restore.
    pub waiting: Vec<WaitingBody>,
    /// Nodes that do not answer and may have data.
    pub missing: Vec<u64>,
    /// Of the cluster's table, if the meta group was lost.
    pub generation: Option<u32>,
    /// Only the cluster's identity is left.
    pub all_data_lost: bool,
    /// The same as `all_data_lost`. Not all releases send it.
    #[deprecated(note = "use `all_data_lost`")]
    #[serde(default)]
    pub anew: bool,
    /// Restarted groups without a leader. Null stands for the meta group.
    pub unfinished: Vec<Option<u32>>,
}

/// A group that has lost its majority for good.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostBody {
    /// Null for the meta group.
    pub shard: Option<u32>,
    /// Why it has no leader.
    pub reason: String,
    /// Null if none of its nodes answers.
    pub restart_node: Option<u64>,
    /// The same as `restart_node`. Not all releases send it.
    #[deprecated(note = "use `restart_node`")]
    pub founder: Option<u64>,
    /// Whether that node has data of the group.
    pub keeps_data: bool,
}

/// A group that waits for its nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingBody {
    /// Null for the meta group.
    pub shard: Option<u32>,
    /// Why it has no leader.
    pub reason: String,
}

pub(crate) fn number(shard: crema_core::ShardId) -> Option<u32> {
    (!shard.is_meta()).then_some(shard.0)
}

impl From<Recovered> for RecoverBody {
    #[expect(deprecated, reason = "the response has both names")]
    fn from(r: Recovered) -> Self {
        let lost = |l: crema_shard::operator::LostGroup| LostBody {
            shard: number(l.shard),
            reason: l.reason,
            restart_node: l.recreated_by.map(|n| n.0),
            founder: l.recreated_by.map(|n| n.0),
            keeps_data: l.keeps_data,
        };
        RecoverBody {
            done: r.done,
            lost: r.lost.into_iter().map(lost).collect(),
            waiting: r
                .waiting
                .into_iter()
                .map(|(shard, reason)| WaitingBody { shard: number(shard), reason })
                .collect(),
            missing: r.missing.into_iter().map(|n| n.0).collect(),
            generation: r.generation,
            all_data_lost: r.all_data_lost,
            anew: r.all_data_lost,
            unfinished: r.unfinished.into_iter().map(number).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_shard::operator::LostGroup;

    #[test]
    fn a_recovery_is_also_reported_under_the_deprecated_names() {
        for (all_data_lost, node) in [(true, Some(2)), (false, None)] {
            let group = LostGroup {
                shard: ShardId(3),
                reason: String::new(),
                recreated_by: node.map(NodeId),
                keeps_data: false,
            };
            let recovered = Recovered { all_data_lost, lost: vec![group], ..Recovered::default() };
            let body = serde_json::json!(RecoverBody::from(recovered));
            for name in ["/all_data_lost", "/anew"] {
                assert_eq!(body.pointer(name), Some(&all_data_lost.into()), "{name}");
            }
            for name in ["/lost/0/restart_node", "/lost/0/founder"] {
                assert_eq!(body.pointer(name), Some(&node.into()), "{name}");
            }
        }
    }

    #[test]
    fn a_response_without_the_deprecated_names_can_be_read() {
        let text = r#"{"done":true,"waiting":[],"missing":[],"generation":2,"all_data_lost":true,"unfinished":[],
            "lost":[{"shard":3,"reason":"","restart_node":2,"keeps_data":false}]}"#;
        let body: RecoverBody = serde_json::from_str(text).unwrap();
        assert_eq!((body.all_data_lost, body.lost[0].restart_node), (true, Some(2)));
    }
}
