//! What the driver reports to the node's tasks, and to the log.

use crema_core::{ClusterUuid, Incarnation, NodeId, ShardId};
use crema_shard::Note;
use tokio::sync::mpsc;

pub(super) const EVENT_QUEUE: usize = 64;

/// An event for the node's tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeEvent {
    /// The node bootstrapped or joined a cluster.
    Joined {
        /// Its identity.
        uuid: ClusterUuid,
        /// Generation of its table.
        generation: u32,
        /// Whether this node took part in the bootstrap.
        bootstrapped: bool,
    },
    /// A newer incarnation of this node is registered: stop the process.
    Fenced {
        /// The newer one, if known.
        by: Option<Incarnation>,
        /// The peer that reported it. `None` if the node's own placement shows it.
        reported_by: Option<NodeId>,
    },
    /// Another running process uses this node's id.
    IdInUse {
        /// Its incarnation.
        by: Incarnation,
    },
    /// A peer refuses this process, because it knows another one with a copy of the same data directory.
    Duplicate {
        /// The peer.
        reported_by: NodeId,
    },
    /// The configuration conflicts with the cluster's: stop the process.
    Misfit(String),
    /// An operator wants to make this unregistered node a voter: connect to it.
    Admit(NodeId),
    /// A majority of this group lacks entries that this node has committed: stop the process, and keep its data.
    Outvoted(ShardId),
    /// See [`Note::Drained`].
    Drained,
    /// The disk failed: stop the process.
    DiskFailed(String),
    /// The driver panicked: stop the process.
    DriverDied,
}

pub(super) struct Events {
    channel: mpsc::Sender<NodeEvent>,
    /// Events that did not fit into the channel.
    waiting: Vec<NodeEvent>,
}

impl Events {
    pub(super) fn new(channel: mpsc::Sender<NodeEvent>) -> Events {
        Events { channel, waiting: Vec::new() }
    }

    /// Logs it, and passes it on if the node must act.
    pub(super) fn note(&mut self, note: Note) {
        match note {
            Note::Joined { uuid, generation, bootstrapped, all_data_lost } => {
                tracing::info!(%uuid, generation, bootstrapped, "this node is a member of the cluster");
                if all_data_lost {
                    tracing::warn!(%uuid, generation, "the cluster was re-created: all previous data is lost");
                }
                self.send(NodeEvent::Joined { uuid, generation, bootstrapped });
            }
            Note::Fenced { by } => {
                tracing::error!(%by, "the cluster has ended this incarnation of the node: this process stops");
                self.send(NodeEvent::Fenced { by: Some(by), reported_by: None });
            }
            Note::IdInUse { by } => {
                tracing::warn!(%by, "another running process uses this node's id");
                self.send(NodeEvent::IdInUse { by });
            }
            Note::Misfit(why) => {
                tracing::error!(?why, "this node's configuration does not fit the cluster");
                self.send(NodeEvent::Misfit(why));
            }
            Note::ReplicaFailed { shard, reason } => {
                tracing::error!(%shard, ?reason, "a replica failed and stopped")
            }
            Note::ShortLog { shard, missing } => tracing::error!(
                %shard, missing,
                "this node lacks entries that it has acknowledged, so its disk went back in time: the other nodes replace \
                 its replicas"
            ),
            Note::Fork { shard, node } => tracing::error!(
                %shard, %node,
                "this node and the other one have different committed entries: a restored disk has lost acknowledged writes"
            ),
            Note::Outvoted { shard } => self.send(NodeEvent::Outvoted(shard)),
            Note::DigestMismatch { shard, index } => {
                tracing::error!(%shard, index, "the replicas of a shard have different data")
            }
            Note::Admit { node } => self.send(NodeEvent::Admit(node)),
            Note::Drained => {
                tracing::info!("all leader transfers are complete");
                self.send(NodeEvent::Drained);
            }
            other => tracing::warn!(?other, "note"),
        }
    }

    /// If the channel is full, keeps the event for a later round, without duplicates.
    pub(super) fn send(&mut self, event: NodeEvent) {
        if self.waiting.is_empty() {
            match self.channel.try_send(event) {
                Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => {}
                Err(mpsc::error::TrySendError::Full(event)) => self.waiting.push(event),
            }
        } else if self.waiting.len() < EVENT_QUEUE && !self.waiting.contains(&event) {
            self.waiting.push(event);
        }
    }

    /// Tries the waiting events again.
    #[inline]
    pub(super) fn flush(&mut self) {
        std::mem::take(&mut self.waiting).into_iter().for_each(|event| self.send(event));
    }
}
