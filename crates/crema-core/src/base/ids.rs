//! Ids as newtypes, so that they cannot be mixed up.

use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasherDefault, Hasher};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

id!(
    /// A node, named by its operator with a small integer from 1.
    NodeId(u64), "n"
);
id!(
    /// A set of slots with one Raft group. Data shards count from 0.
    ShardId(u32), "s"
);
id!(
    /// One member of one Raft group, and its raft-rs peer id. Never used twice, as Raft requires (Ongaro 2014, section
    /// 4.1).
    ReplicaId(u64), "r"
);
id!(
    /// Version of the placement table.
    Epoch(u64), "e"
);
id!(
    /// Raft term.
    Term(u64), "t"
);
id!(
    /// Raft log index.
    LogIndex(u64), "i"
);
id!(
    /// A replicated session: the log index of the entry that opened it.
    SessionId(u64), "S"
);
id!(
    /// Position of a write in its session, from 1 without gaps.
    Seq(u64), "q"
);

/// A hash map for keys that this program has numbered itself. Clients cannot choose them, so they cannot make them
/// collide, and a cheap hash is enough.
pub type IdMap<K, V> = HashMap<K, V, BuildHasherDefault<IdHasher>>;

/// See [`IdMap`].
#[derive(Clone, Copy, Debug, Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }
    fn write_u32(&mut self, n: u32) {
        self.write_u64(u64::from(n));
    }
    fn write_u64(&mut self, n: u64) {
        // 2^64 divided by the golden ratio. Both the lower and the upper bits of the product are well spread.
        self.0 = (self.0.rotate_left(26) ^ n).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }
}

impl ShardId {
    /// The meta group, which holds the cluster's table.
    pub const META: ShardId = ShardId(u32::MAX);

    /// Whether this is the meta group.
    pub fn is_meta(self) -> bool {
        self == Self::META
    }
}

impl ReplicaId {
    /// Puts the meta generation into the upper 32 bits, and a counter into the lower.
    pub fn new(generation: u32, counter: u32) -> Self {
        ReplicaId(u64::from(generation) << 32 | u64::from(counter))
    }
}

/// One run of a node's log: a random number. Only the meta group's `Register` orders incarnations, never their value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Incarnation(pub u128);

/// One process of a node. No other process has the same values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Process {
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// Counts the starts within the incarnation. 0 if each start is a new incarnation.
    pub boot: u64,
}

impl Process {
    /// Whether its logs are on disk. Only then can an incarnation have several processes.
    pub fn has_disk(self) -> bool {
        self.boot > 0
    }

    /// Names its sessions, see [`crate::encode_open_session`].
    pub fn gateway(&self) -> Incarnation {
        const ODD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        Incarnation(self.incarnation.0 ^ u128::from(self.boot).wrapping_mul(ODD))
    }

    /// Names its second session in the first shard, that of its cross-shard requests.
    pub fn cross_shard_gateway(&self) -> Incarnation {
        Incarnation(!self.gateway().0)
    }

    /// As [`crate::operation::change_feed::Track::tracker`].
    pub fn tracker(&self) -> u64 {
        // 0 means none.
        (self.incarnation.0 as u64).wrapping_add(self.boot).max(1)
    }
}

/// A random id of a cluster, from its bootstrap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct ClusterUuid(pub u128);

macro_rules! hex_id {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:08x}", self.0 >> 96)
            }
        }
        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(s: &str) -> Result<Self, Self::Err> {
                u128::from_str_radix(s, 16).map(Self)
            }
        }
    };
}
hex_id!(Incarnation);
hex_id!(ClusterUuid);

/// Names one blocking command. It is never used again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WaiterId {
    /// Identifies the process of the client's node.
    pub process: u64,
    /// Counts the blocking commands of this process.
    pub number: u64,
}

/// A node's report that it leads a shard. Gossip carries it to the `ShardLeaderTracker` of each other node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardLeaderInfo {
    /// The shard.
    pub shard: ShardId,
    /// The leader.
    pub leader: NodeId,
    /// Its term.
    pub term: Term,
}
