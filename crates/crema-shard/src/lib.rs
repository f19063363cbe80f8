//! Raft groups, placement, routing and gateway of Crema as pure state machines.
//!
//! ```text
//!   sim/        a simulated cluster; only with the feature `sim`
//!   host/       one node without its shell: takes inputs, drives the folders below, returns effects
//!   request/    from a command to the requests of its shards, and from their results to its reply
//!   pubsub/     messages between clients, notifications, and the caches of clients
//!   gateway/    this node's requests to single shards: sessions, retries, routes, relaxed reads
//!   replica/    one member of a Raft group: log, lease, reads, snapshots, checkpoints
//!   cluster/    the cluster's table: bootstrap, placement, memory budgets, recovery
//!   *.rs        what several of them share: inputs, effects, messages, links, the routing view
//! ```
//!
//! A module imports only from its own line and from the lines below it.
//!
//! The driver of crema-node and the simulator both feed [`Host`] each [`Input`] and perform the [`Effects`]. There is
//! no tokio, clock, socket, thread or randomness here: `Now` and the entropy in [`HostConfig`] are arguments.

mod attendance;
mod backup;
pub mod client;
pub mod client_memory;
pub mod cluster;
mod config;
mod context;
mod control;
pub mod effect;
pub mod group;
pub mod histogram;
pub mod host;
pub mod input;
pub mod leader;
pub mod limits;
pub mod links;
pub mod members;
pub mod message;
pub mod operator;
pub mod pubsub;
pub mod recording;
pub mod replica;
pub mod replicas;
mod reshape;
pub mod router;
pub mod shape;
#[cfg(feature = "sim")]
pub mod sim;
pub mod slot_map;
pub mod timing;
mod txn;
pub mod view;

pub use client_memory::{Account, ClientMemory, Grant};
pub use cluster::table::{MetaState, NodeRecord, ShardPlacement};
pub use config::{AutoVoters, HostConfig};
pub use effect::{
    BackupEvent, BadFrame, CheckpointWrite, ClientResult, Completion, Content, Delivery, Effects, LedShard, LogWrite,
    Note, PersistBatch, Refusal, Send,
};
pub use group::ReadMode;
pub use host::{Host, HostStatus, ShardStatus};
pub use input::{
    ANY_EPOCH, BackupRequest, ClientRequest, ConnId, Input, JobId, LeaderHint, ReadLevel, ShardRequest, Target, Token,
    WaitSignal,
};
pub use leader::MemoryOptions;
pub use message::{Channel, NodeAddrs, NodeRequest};
pub use operator::{RecoverRequest, RecoverResult, VoterError, VoterRequest, VoterResult};
pub use slot_map::SlotMap;
pub use timing::Timing;
pub use view::{Down, NodeRoute, RoutingView, ShardRoute, Standing};
