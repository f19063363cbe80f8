//! What a row can say about its command.

/// Changes data.
pub const WRITE: u32 = 1;
/// Only reads data.
pub const READONLY: u32 = 1 << 1;
/// May fail for lack of memory.
pub const DENYOOM: u32 = 1 << 2;
/// Takes constant or logarithmic time.
pub const FAST: u32 = 1 << 3;
/// Works while the node joins its cluster.
pub const LOADING: u32 = 1 << 4;
/// Works without contact to the cluster.
pub const STALE: u32 = 1 << 5;
/// Works before authentication.
pub const NO_AUTH: u32 = 1 << 6;
/// Not for scripts.
pub const NOSCRIPT: u32 = 1 << 7;
/// For operators.
pub const ADMIN: u32 = 1 << 8;
/// Executes at once inside MULTI.
pub const UNQUEUED: u32 = 1 << 9;
/// Not inside MULTI, because it concerns all shards.
pub const NO_MULTI: u32 = 1 << 10;
/// Concerns all keys of the selected database.
pub const WHOLE_DATABASE: u32 = 1 << 11;
/// In the category `@dangerous`, as all [`ADMIN`] commands.
pub const DANGEROUS: u32 = 1 << 12;
/// Concerns messages between clients.
pub const PUBSUB: u32 = 1 << 13;
/// Has keys whose positions depend on the other arguments.
pub const MOVABLE_KEYS: u32 = 1 << 14;
/// Can wait for elements.
pub const BLOCKING: u32 = 1 << 15;
/// Concerns all keys of all databases.
pub const ALL_DATABASES: u32 = 1 << 16;
/// Adds to a queue, from which other clients take their work.
pub const HANDS_OVER: u32 = 1 << 17;

/// The names that COMMAND shows.
pub const FLAG_NAMES: [(u32, &str); 13] = [
    (WRITE, "write"),
    (READONLY, "readonly"),
    (DENYOOM, "denyoom"),
    (ADMIN, "admin"),
    (PUBSUB, "pubsub"),
    (NOSCRIPT, "noscript"),
    (BLOCKING, "blocking"),
    (LOADING, "loading"),
    (STALE, "stale"),
    (FAST, "fast"),
    (NO_AUTH, "no_auth"),
    (NO_MULTI, "no_multi"),
    (MOVABLE_KEYS, "movablekeys"),
];

/// Advice for cluster clients: how to send a command to several nodes and combine the replies.
pub mod tip {
    #![allow(missing_docs, reason = "the texts are those of Redis")]
    pub const VARYING: &str = "nondeterministic_output";
    pub const VARYING_ORDER: &str = "nondeterministic_output_order";
    pub const ALL_SHARDS: &str = "request_policy:all_shards";
    pub const ALL_NODES: &str = "request_policy:all_nodes";
    pub const ALL_TRUE: &str = "response_policy:agg_logical_and";
    pub const ONE_DONE: &str = "response_policy:one_succeeded";
    pub const BY_KEY: &str = "request_policy:multi_shard";
    pub const BY_CURSOR: &str = "request_policy:special";
    pub const SUM: &str = "response_policy:agg_sum";
    pub const LEAST: &str = "response_policy:agg_min";
    pub const ALL_DONE: &str = "response_policy:all_succeeded";
    pub const NOT_COMBINED: &str = "response_policy:special";
}

/// How the replies of operations become that of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Unchanged. Several replies become a list.
    Plain,
    /// 1 if done, 0 if a condition did not hold.
    OneIfDone,
    /// Milliseconds as seconds.
    Seconds,
    /// The sum of numbers.
    Sum,
    /// OK if all are done.
    AllOk,
    /// This text if done.
    Text(&'static str),
    /// Pairs of a name and a number. Each becomes a message with the command's name.
    Subscriptions,
    /// The reply of [`crate::operation::number::IncrEx`].
    Numbers,
    /// The reply of [`crate::operation::compare::Wants::Ranges`], if the command has this option.
    Matches,
    /// 1 if all numbers are 1, else 0.
    AllTrue,
    /// The reply of the first shard. All must succeed.
    First,
    /// The reply of any shard that has answered.
    Any,
    /// OK if the number of stopped scripts is not 0.
    Killed,
    /// The two fields of FUNCTION STATS, from an array with the engines and the running function.
    FunctionStats,
    /// This number instead of any other.
    Number(u8),
    /// A string is text for people.
    Verbatim,
}
