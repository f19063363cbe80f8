//! Cuts a request into one part for each shard.

use crate::effect::Refusal;
use crate::input::Target;
use crate::slot_map::SlotMap;
use bytes::Bytes;
use crema_core::limits::PLAIN_OPS;
use crema_core::{Op, OpsRef, ShardId, Slot, SlotRange, join_ops};

/// What one shard gets.
pub(super) struct Piece {
    pub shard: ShardId,
    /// Routes the piece again if the shard refuses it.
    pub target: Target,
    pub ops: Bytes,
    /// Where its operations were before the cut.
    pub positions: Vec<u32>,
}

/// Operations of one shard keep their order. Too many become several pieces.
pub(super) fn by_keys(map: &SlotMap, all: &Bytes) -> Result<Vec<Piece>, Refusal> {
    let ops = OpsRef::trusted(all).map_err(|_| Refusal::TooLarge)?;
    let mut placed = Vec::with_capacity(ops.len());
    for ((op, encoded), position) in ops.with_bytes().zip(0..) {
        placed.push((map.shard_of(op.slot().unwrap_or_default()).ok_or(Refusal::NotReady)?, position, encoded));
    }
    placed.sort_unstable_by_key(|(shard, position, _)| (*shard, *position));
    let groups = placed.chunk_by(|a, b| a.0 == b.0).flat_map(|group| group.chunks(PLAIN_OPS));
    let piece = |group: &[(ShardId, u32, &[u8])]| {
        let ops = match group.len() == ops.len() {
            true => all.clone(),
            false => join_ops(group.iter().map(|(.., encoded)| *encoded)).map_err(|_| Refusal::TooLarge)?,
        };
        let positions = group.iter().map(|(_, position, _)| *position).collect();
        Ok(Piece { shard: group[0].0, target: Target::Keys, ops, positions })
    };
    groups.map(piece).collect()
}

/// Each shard once, with the slots that it has of the first of the ascending `ranges` that it meets.
pub(super) fn by_ranges(map: &SlotMap, ranges: &[SlotRange]) -> Vec<(SlotRange, ShardId)> {
    let within = |wanted: &SlotRange| {
        let wanted = *wanted;
        map.within(wanted).iter().map(move |(range, shard)| (range.intersection(wanted), *shard))
    };
    let mut shards: Vec<_> = ranges.iter().flat_map(within).collect();
    shards.dedup_by_key(|(_, shard)| *shard);
    shards
}

/// Whether the shard of `slot` has all keys of an atomic request.
pub(super) fn is_together(map: &SlotMap, slot: Slot, ops: &[u8]) -> bool {
    let Some(((range, _), ops)) = map.owner(slot).zip(OpsRef::trusted(ops).ok()) else { return true };
    let slots =
        |op: Op<'_>| op.slot().is_none_or(|slot| range.contains(slot)) && op.keys().all(|k| range.contains(k.slot));
    ops.iter().all(slots)
}
