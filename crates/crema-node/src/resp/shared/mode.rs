//! What the node claims to be. Some clients choose between a single server and a cluster by `INFO`, `HELLO`, or by
//! whether `CLUSTER SLOTS` answers.

use super::ClientInfo;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Clients look for the word "cluster" in this error, which begins like that of Redis.
pub(crate) const NO_CLUSTER: &[u8] =
    b"This instance has cluster support disabled for this connection. Cluster clients \
    can use the port of redis_cluster_addr, or see the setting redis_mode";

/// These libraries choose by themselves, and then refuse other databases or keys of several slots.
const CHOOSING_LIBRARIES: [&str; 3] = ["rueidis", "valkey", "SE.Redis"];
/// Versions of StackExchange.Redis that name no library have this in the name of the connection.
const CHOOSING_NAME: &[u8] = b"(SE.Redis-v";
/// The connections of Redis Insight begin with this.
const INSIGHT_NAME: &[u8] = b"redisinsight-";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    /// Sends every command to the shards of its keys. Clients never see a redirection.
    Proxy,
    /// Answers `MOVED` for slots that other nodes lead, as cluster clients expect.
    Cluster,
    /// Like [`ListenerKind::Proxy`], but it claims to be a Sentinel.
    Sentinel,
}

/// What the port for all clients claims to be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "cli", derive(clap::ValueEnum))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RedisMode {
    /// A single server for connections that need one, and a cluster for all others.
    #[default]
    Auto,
    /// A single server.
    Standalone,
    /// A cluster.
    Cluster,
}

impl fmt::Display for RedisMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RedisMode::Auto => "auto",
            RedisMode::Standalone => "standalone",
            RedisMode::Cluster => "cluster",
        })
    }
}

/// What one connection sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Appearance {
    Standalone,
    Cluster,
    Sentinel,
}

impl Appearance {
    /// For a client that has selected `db`.
    pub(crate) fn of(kind: ListenerKind, mode: RedisMode, client: &ClientInfo, db: u8) -> Appearance {
        match (kind, mode) {
            (ListenerKind::Sentinel, _) => Appearance::Sentinel,
            (ListenerKind::Proxy, RedisMode::Standalone) => Appearance::Standalone,
            (ListenerKind::Proxy, RedisMode::Auto) if db != 0 || chooses_by_itself(client) => Appearance::Standalone,
            (ListenerKind::Proxy | ListenerKind::Cluster, _) => Appearance::Cluster,
        }
    }

    /// What `HELLO` says. It comes before a library has named itself, and cluster clients do not look at it.
    pub(crate) fn in_hello(self, kind: ListenerKind, mode: RedisMode) -> Appearance {
        if (kind, mode) == (ListenerKind::Proxy, RedisMode::Auto) { Appearance::Standalone } else { self }
    }

    /// As in `INFO` and `HELLO`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Appearance::Standalone => "standalone",
            Appearance::Cluster => "cluster",
            Appearance::Sentinel => "sentinel",
        }
    }
}

fn chooses_by_itself(client: &ClientInfo) -> bool {
    client.uses_one_of(&CHOOSING_LIBRARIES)
        || client.name().starts_with(INSIGHT_NAME)
        || client.name().windows(CHOOSING_NAME.len()).any(|part| part == CHOOSING_NAME)
}

/// Whether the client takes each server for a Sentinel that answers `SENTINEL`, although this listener is none.
pub(crate) fn mistakes_for_sentinel(kind: ListenerKind, client: &ClientInfo) -> bool {
    kind != ListenerKind::Sentinel && client.name().starts_with(INSIGHT_NAME)
}
