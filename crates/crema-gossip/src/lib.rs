//! Cluster membership and shard-leader hints, based on chitchat.
//!
//! ```text
//!   peers <--channel: TCP or TLS--> transport <--> chitchat
//!   chitchat --full snapshots--> View --MemberEvent--> EventReceiver (one per caller)
//!     ^   \                       \--state--> members()
//!     |    \--l/<shard> keys--> LeaderClaims --------GossipUpdate--> UpdateReceiver (the node's driver)
//!   publish_leaders
//! ```
//!
//! Gossip makes no decisions: only consensus changes voters, and a leader known from gossip is a hint.
//!
//! Only `secure`, `service`, `events`, `transport`, `resolve` and `generation` use clocks, sockets, files or tasks.

pub mod claims;
pub mod config;
pub mod events;
mod generation;
mod inspect;
pub mod keys;
#[cfg(test)]
mod network_tests;
mod refusals;
mod resolve;
mod rng;
pub mod secure;
pub mod seed;
pub mod service;
#[cfg(test)]
mod testing;
mod transport;
pub mod view;

pub use claims::LeaderClaims;
pub use config::{ConfigError, GossipConfig};
pub use events::{EventReceiver, GossipUpdate, UpdateReceiver};
pub use keys::{KeyError, NodeMeta};
pub use refusals::Refusals;
pub use resolve::{ResolveError, resolve_srv};
pub use secure::keys::{ClusterKey, KeyFileError, KeyId, KeyRing, KeyRingError};
pub use seed::{SeedAddr, SeedError};
pub use service::{Gossip, GossipError, GossipStats};
pub use view::{Member, MemberEvent, MemberState};
