//! Families of commands without operations on keys.

use serde::{Deserialize, Serialize};

/// The kinds of names that clients subscribe to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(usize)]
pub enum Kind {
    /// A channel.
    Channel = 0,
    /// All channels whose names match.
    Pattern = 1,
    /// A channel of SPUBLISH. Patterns do not match it.
    ShardChannel = 2,
    /// A key that the client may have in its cache.
    Key = 3,
    /// All keys that begin with it.
    KeyPrefix = 4,
}

impl Kind {
    /// All of them.
    pub const ALL: [Kind; 5] = [Kind::Channel, Kind::Pattern, Kind::ShardChannel, Kind::Key, Kind::KeyPrefix];
}

/// A command about scripts. The variants `_RO` have the flag `READONLY`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is the command of its name")]
pub enum Script {
    Eval,
    Evalsha,
    Fcall,
    FunctionDelete,
    FunctionDump,
    FunctionFlush,
    FunctionList,
    FunctionLoad,
    FunctionRestore,
    FunctionStats,
    Kill,
    ScriptExists,
    ScriptFlush,
    ScriptLoad,
    ScriptShow,
}

/// A command for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is the command of its name")]
pub enum Diagnostics {
    Hotkeys,
    LatencyDoctor,
    LatencyHistogram,
    LatencyHistory,
    LatencyLatest,
    LatencyReset,
    MemoryDoctor,
    MemoryStats,
    Monitor,
    SlowlogGet,
    SlowlogLen,
    SlowlogReset,
}

/// A subcommand of ACL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is the command of its name")]
pub enum Acl {
    Cat,
    Deluser,
    Dryrun,
    Genpass,
    Getuser,
    List,
    Load,
    Log,
    Save,
    Setuser,
    Unset,
    Users,
    Whoami,
}
