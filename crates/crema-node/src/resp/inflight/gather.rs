//! KEYS, RANDOMKEY and SCAN, which take several steps on several shards.

use bytes::Bytes;
use crema_core::command::keyspace::Scan;
use crema_core::limits::MAX_REPLY_BYTES;
use crema_core::store::SCAN_SLOT_SHIFT;
use crema_core::value::ValueType;
use crema_core::{CodecError, ShardId, encode_ops, slots_of};
use crema_shard::{RoutingView, ShardRoute};
use std::collections::VecDeque;

/// Collects keys by steps of SCAN on all shards.
#[derive(Clone, Debug)]
pub struct Gather {
    pub db: u8,
    pub count: u32,
    pub pattern: Option<Bytes>,
    kind: Option<ValueType>,
    pub(crate) wants: Wants,
    pub(super) keys: Vec<Bytes>,
    pub(super) bytes: usize,
}

#[derive(Clone, Debug)]
pub(crate) enum Wants {
    /// KEYS.
    All,
    /// RANDOMKEY.
    Any {
        /// Chooses the key.
        random: u64,
        /// Shards on which the search began again at their start.
        restarted: Vec<ShardId>,
    },
    /// SCAN.
    Page {
        /// The shards after the present one, and where they begin.
        rest: VecDeque<(ShardId, u64)>,
        /// The cursor of the reply, if no shard is left in `rest`.
        next: u64,
    },
}

/// Most bytes of the reply to KEYS.
pub(super) const MAX_GATHERED_BYTES: usize = MAX_REPLY_BYTES;
/// SCAN looks at no further shard after this many bytes of keys.
const MAX_PAGE_BYTES: usize = 1024 * 1024;

impl Gather {
    pub(crate) fn new(step: Scan<'_>, kind: Option<ValueType>, wants: Wants) -> Gather {
        let Scan { db, count, pattern, .. } = step;
        let pattern = pattern.map(Bytes::copy_from_slice);
        Gather { db, count, pattern, kind, wants, keys: Vec::new(), bytes: 0 }
    }

    pub(crate) fn step(&self, cursor: u64) -> Result<Bytes, CodecError> {
        let found = if let Wants::Page { .. } = self.wants { self.keys.len() as u32 } else { 0 };
        let count = self.count.saturating_sub(found).max(1);
        encode_ops(&[Scan { db: self.db, cursor, count, pattern: self.pattern.as_deref() }.of_type(self.kind)])
    }

    /// Takes the keys of a step. Returns the shard and the cursor of the next one.
    pub(super) fn add(
        &mut self,
        shard: ShardId,
        after: Option<u64>,
        keys: Vec<Bytes>,
        view: &RoutingView,
    ) -> Option<(ShardId, u64)> {
        self.bytes += keys.iter().map(|key| 16 + key.len()).sum::<usize>();
        self.keys.extend(keys);
        match &mut self.wants {
            Wants::All => after.filter(|_| self.bytes <= MAX_GATHERED_BYTES).map(|cursor| (shard, cursor)),
            Wants::Any { .. } if !self.keys.is_empty() => None,
            Wants::Any { restarted, .. } => match after {
                Some(cursor) => Some((shard, cursor)),
                None if restarted.contains(&shard) => None,
                None => {
                    restarted.push(shard);
                    Some((shard, start(view.shard(shard)?, self.db)))
                }
            },
            Wants::Page { rest, next } => {
                let is_full = self.keys.len() >= self.count as usize || self.bytes > MAX_PAGE_BYTES;
                match after {
                    Some(cursor) => *next = cursor,
                    None if !is_full => return rest.pop_front(),
                    None => *next = rest.front().map_or(*next, |(_, begin)| *begin),
                }
                None
            }
        }
    }
}

/// The first cursor of a shard.
pub(crate) fn start(route: &ShardRoute, db: u8) -> u64 {
    u64::from(slots_of(db).intersection(route.range).start) << SCAN_SLOT_SHIFT
}
