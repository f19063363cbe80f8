//! The limits of the data path, checked before memory is allocated.

use serde::{Deserialize, Serialize};

/// Longest key in bytes.
pub const MAX_KEY_BYTES: usize = 64 * 1024 - 1;
/// Longest value in bytes.
pub const PLAIN_VALUE_BYTES: usize = 8 * 1024 * 1024;
/// Databases that `SELECT` can choose.
pub const DATABASES: u8 = 16;
/// Most operations in one request, such as one MULTI block.
pub const PLAIN_OPS: usize = 16 * 1024;
/// Most bytes of one encoded request: room for a value of the largest size.
pub const PLAIN_REQUEST_BYTES: usize = 16 * 1024 * 1024;
/// Most bytes of values and keys in the replies of one request, which may name a large value thousands of times. A
/// request beyond it fails with [`crate::OpError::ReplyTooLarge`] and changes nothing.
pub const PLAIN_REPLY_BYTES: usize = PLAIN_REQUEST_BYTES;
/// Size at which an entry is closed. A larger request gets its own entry.
pub const TARGET_ENTRY_BYTES: usize = 256 * 1024;
/// Most bytes of the effects of a wide job: a full entry, and one request of the largest size.
pub const PLAIN_EFFECTS_BYTES: usize = TARGET_ENTRY_BYTES + PLAIN_REQUEST_BYTES;
/// Most writes of one job. With more, gateways and followers would be idle while it runs.
pub const MAX_JOB_REQUESTS: usize = 256;
/// Most writes of one session without a known outcome. The gateway delays further ones.
pub const SESSION_WINDOW: usize = 1024;
/// A session that keeps so many bytes of replies executes no further write, until its gateway has confirmed some.
pub const SESSION_KEPT_BYTES: usize = 1024 * 1024;
/// An idle session may keep so many bytes of replies. Before cluster version 8, no session keeps more.
pub const IDLE_SESSION_BYTES: usize = 64 * 1024;
/// The replies of a session expire when it was not used for so long. That is longer than any deadline of a request.
pub const SESSION_REPLY_MS: u64 = 11 * 60 * 1000;
/// Most work of a request, in units of about 16 ns: a little more than a tenth of a second.
pub const MAX_WORK: usize = 8 * 1024 * 1024;
/// Most sessions of a shard. One more replaces the least recently used.
pub const MAX_SESSIONS: usize = 1024;
/// Most keys that one SCAN step returns.
pub const MAX_SCAN_COUNT: u32 = 10_000;
/// Most records that one entry removes.
pub const MAX_VICTIMS: usize = 4096;

/// The limits of a request in a log entry. The simulator has small ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// See [`PLAIN_REPLY_BYTES`].
    pub reply_bytes: usize,
    /// See [`MAX_WORK`].
    pub work: usize,
    /// See [`SESSION_KEPT_BYTES`].
    pub session_bytes: usize,
}

impl RequestLimits {
    /// Those of a released program.
    pub const REAL: RequestLimits =
        RequestLimits { reply_bytes: PLAIN_REPLY_BYTES, work: MAX_WORK, session_bytes: SESSION_KEPT_BYTES };
}

/// The memory limits of a shard. They are set through the log, so all replicas decide alike.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryLimits {
    /// Most bytes of [`crate::StateMachine::used`]; 0 for no limit.
    pub max_bytes: u64,
    /// What happens at the limit.
    pub policy: LimitPolicy,
}

/// What happens when a shard's memory is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LimitPolicy {
    /// The leader evicts keys. Writes may exceed the limit by a sixteenth, so that they need not wait.
    #[default]
    Evict,
    /// Writes that need more memory fail.
    Refuse,
}

impl MemoryLimits {
    pub(crate) fn bytes_per_key(&self) -> u64 {
        if self.max_bytes != 0 && self.policy == LimitPolicy::Evict { EVICTION_BYTES_PER_KEY } else { 0 }
    }

    pub(crate) fn used(&self, keys: u64, bytes: u64) -> u64 {
        bytes + keys * self.bytes_per_key()
    }

    /// A higher limit, under which keys count the same.
    pub(crate) fn raised_to(self, bytes: u64) -> MemoryLimits {
        MemoryLimits { max_bytes: if self.max_bytes == 0 { 0 } else { self.max_bytes.max(bytes) }, ..self }
    }

    /// Beyond this, writes fail.
    pub(crate) fn most(&self) -> u64 {
        match (self.max_bytes, self.policy) {
            (0, _) => u64::MAX,
            (max, LimitPolicy::Refuse) => max,
            (max, LimitPolicy::Evict) => max.saturating_add(max / 16),
        }
    }
}

/// Accounted bytes of a key in the queues of victims. All replicas count them, because memory decisions must not depend
/// on who leads.
pub const EVICTION_BYTES_PER_KEY: u64 = 9;
