//! The pure core of Crema: commands, their encoding, and the state machine that executes them.
//!
//! ```text
//!   RESP / Rust API -> Op ----encode----> entry bytes (through Raft) ----decode----> StateMachine::apply -> Outcome
//!                       \----------------------- StateMachine::read ------------------------------> ReadResult
//! ```
//!
//! This crate reads no clock, opens no socket, draws no random number and never waits. Time and randomness are
//! arguments, so replicas have equal states, and a seed repeats a simulation.
//!
//! No module imports a higher one. From the bottom up: `wire`, `limits`, `collection` and `value`; `store`; [`command`]; `codec`,
//! `session` and `snapshot`; [`job`]; [`state_machine`].

mod ages;
pub mod cell;
pub mod changes;
pub mod codec;
pub mod collection;
pub mod command;
pub mod error;
pub mod eviction;
mod float;
pub mod glob;
pub mod ids;
pub mod job;
pub mod key;
pub mod limits;
pub mod mutant;
mod packed;
pub mod published;
pub mod reply;
pub mod session;
pub mod slot;
pub mod snapshot;
pub mod state_machine;
pub mod store;
mod sync;
pub mod time;
pub mod trackers;
pub mod value;
mod value_type;
pub mod version;
pub mod waiters;
pub mod watches;
pub mod wire;

#[cfg(test)]
mod tests;

pub use cell::{ReadCell, Seen};
pub use codec::{
    EntryBuilder, EntryView, OpsRef, Victims, decode_entry, encode_advance, encode_check_digest, encode_evict,
    encode_open_session, encode_ops, encode_remove, encode_set_headroom, encode_set_limits, encode_use_version,
};
pub use command::{Op, expiry::SetExpire, keys::ExpireCond, string::SetCond};
pub use error::{CodecError, CorruptEntry, CorruptSnapshot, OpError};
pub use eviction::EvictionPolicy;
pub use ids::{
    ClusterUuid, Epoch, IdMap, Incarnation, LogIndex, NodeId, Process, ReplicaId, Seq, SessionId, ShardId, Term,
};
pub use key::{KeyRef, Victim};
pub use limits::{LimitPolicy, MemoryLimits};
pub use published::{Found, Published};
pub use reply::{Outcome, Reply};
pub use session::SessionTag;
pub use slot::{SLOT_COUNT, Slot, SlotRange, slot_of, slots_of};
pub use snapshot::{Restore, SnapshotStep};
pub use state_machine::{Applied, ReadResult, ShardInit, StateMachine};
pub use time::{LogClock, LogTime, MonoTime, Now, WallTime, has_expired};
pub use trackers::Trackers;
pub use version::LogVersion;
