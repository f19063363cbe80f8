//! The limits of a seed. They are so small that ordinary requests reach them.

use crema_core::limits::RequestLimits;
use crema_core::{EvictionPolicy, OpError};
use crema_shard::MemoryOptions;
use crema_shard::sim::rng::Rng;

/// Of all nodes.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// For data.
    pub memory: MemoryOptions,
    /// For each request.
    pub requests: RequestLimits,
}

impl Limits {
    /// No request of the simulator reaches these.
    pub const REAL: Limits =
        Limits { memory: MemoryOptions { max_memory: 0, eviction: None }, requests: RequestLimits::REAL };

    /// Each limit stays real in some seeds.
    pub fn draw(rng: &mut Rng) -> Limits {
        let mut small = |real: usize, from: u64, to: u64| match rng.permille(600) {
            true => rng.range(from, to) as usize,
            false => real,
        };
        let real = RequestLimits::REAL;
        let requests = RequestLimits {
            reply_bytes: small(real.reply_bytes, 4_000, 20_000),
            work: small(real.work, 1_500, 10_000),
            session_bytes: small(real.session_bytes, 10, 4_000),
        };
        let max_memory = small(0, 96 << 10, 512 << 10) as u64;
        let eviction = rng.pick(&EvictionPolicy::NAMES).1.filter(|_| max_memory > 0 && rng.permille(800));
        Limits { memory: MemoryOptions { max_memory, eviction }, requests }
    }

    /// Whether keys without an expiry must stay.
    pub fn keeps_keys(&self) -> bool {
        self.memory.eviction.is_none_or(EvictionPolicy::only_expiring)
    }

    /// Whether a limit may refuse a request with this error.
    pub fn explains(&self, error: OpError) -> bool {
        match error {
            OpError::OutOfMemory => self.memory.max_memory > 0 && self.keeps_keys(),
            OpError::ReplyTooLarge => self.requests.reply_bytes < RequestLimits::REAL.reply_bytes,
            OpError::TooMuchWork | OpError::TooManyElements => self.requests.work < RequestLimits::REAL.work,
            _ => false,
        }
    }
}
