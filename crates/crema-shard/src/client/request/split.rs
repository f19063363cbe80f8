//! Cuts a request into one part for each shard.

use crate::effect::{Destination, Refusal};
use crate::input::ClientRequest;
use crate::input::Target;
use crate::slot_map::SlotMap;
use bytes::Bytes;
use crema_core::limits::SINGLE_ENTRY_OPS;
use crema_core::operation::cross_shard::{CrossShard, Link};
use crema_core::{Op, OpsRef, Run, ShardId, SlotRange, join_ops};

/// What one shard gets.
pub(super) struct Piece {
    pub to: Destination,
    /// Routes the piece again if the shard refuses it.
    pub target: Target,
    pub ops: Bytes,
    /// Where its operations were before the cut.
    pub positions: Vec<u32>,
}

/// Operations of one shard keep their order. More than `most` become several pieces.
pub(super) fn by_keys(map: &SlotMap, all: &Bytes, most: usize) -> Result<Vec<Piece>, Refusal> {
    let ops = OpsRef::trusted(CrossShard::inner(all)).map_err(|_| Refusal::TooLarge)?;
    if CrossShard::uses_cross_shard_session(all) {
        let positions = (0..ops.len() as u32).collect();
        return Ok(vec![Piece { to: Destination::CrossShard, target: Target::Keys, ops: all.clone(), positions }]);
    }
    let mut placed = Vec::with_capacity(ops.len());
    for ((op, encoded), position) in ops.with_bytes().zip(0..) {
        placed.push((map.shard_of(op.slot().unwrap_or_default()).ok_or(Refusal::NotReady)?, position, encoded));
    }
    placed.sort_unstable_by_key(|(shard, position, _)| (*shard, *position));
    let groups = placed.chunk_by(|a, b| a.0 == b.0).flat_map(|group| group.chunks(most));
    let piece = |group: &[(ShardId, u32, &[u8])]| {
        let ops = match group.len() == ops.len() {
            true => all.clone(),
            false => join_ops(group.iter().map(|(.., encoded)| *encoded)).map_err(|_| Refusal::TooLarge)?,
        };
        let positions = group.iter().map(|(_, position, _)| *position).collect();
        Ok(Piece { to: group[0].0.into(), target: Target::Keys, ops, positions })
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

/// The shard that gets all of a request.
pub(super) fn only_shard(map: &SlotMap, request: &ClientRequest) -> Option<Destination> {
    match request.target {
        _ if CrossShard::uses_cross_shard_session(&request.ops) => Some(Destination::CrossShard),
        Target::Slot(slot) | Target::Transaction(Some(slot), _) => map.shard_of(slot).map(Destination::Shard),
        _ => None,
    }
}

/// Makes an atomic request or a run cross-shard, if a split has separated its keys. Returns `false` if that is not possible.
///
/// An outdated request for keys may have been atomic only because they were in one shard.
pub(super) fn keep_together(map: &SlotMap, request: &mut ClientRequest, is_outdated: bool) -> bool {
    let run = Run::of_request(&request.ops);
    // The dispatcher holds a single command as a run only if it is a message, which has no keys.
    if run.is_some_and(|run| run.count == 1) {
        return true;
    }
    let inner = CrossShard::inner(&request.ops);
    let Some(ops) = OpsRef::trusted(inner).ok().filter(|_| !CrossShard::uses_cross_shard_session(&request.ops)) else {
        return true;
    };
    let (slot, is_atomic) = match request.target {
        Target::Slot(slot) | Target::Transaction(Some(slot), _) => (slot, true),
        Target::Keys if is_outdated && ops.len() <= SINGLE_ENTRY_OPS => {
            (ops.iter().find_map(|op| op.slot()).unwrap_or_default(), false)
        }
        Target::Ranges(ref ranges) if is_outdated && request.write && **ranges == [SlotRange::ALL] => {
            (crema_core::Slot::FIRST, false)
        }
        _ => return true,
    };
    let range = map.owner(slot).map_or(SlotRange::ALL, |(range, _)| range);
    // A step of a search asks one shard for its part of a database.
    let is_step = |op: Op<'_>| matches!(op, Op::Scan(_)) && ops.len() == 1;
    let is_here = |op: Op<'_>| {
        is_step(op) || op.extent().all(|slots| range.covers(slots)) && !(is_outdated && op.has_undeclared_keys())
    };
    let is_all_here = match run {
        Some(run) => run.commands().filter_map(|(op, _)| op).all(is_here),
        None => ops.iter().all(is_here),
    };
    let coordinator = match is_all_here {
        // In a cluster of one shard, a script has not needed the right to reach others.
        true if is_outdated && ops.iter().any(|op| matches!(op, Op::RunScript(_))) => Some(slot),
        true => return true,
        false => None,
    };
    let chain = request.follows.filter(|_| coordinator.is_none()).map(|follows| follows.chain);
    let cross_shard = CrossShard { coordinator, link: chain.map_or(Link::None, Link::Dependent), ops: inner }.request();
    let Some(cross_shard) = cross_shard.ok().filter(|cross_shard| OpsRef::parse(cross_shard).is_ok()) else {
        return !is_atomic || coordinator.is_some();
    };
    (request.ops, request.write) = (cross_shard, true);
    if !is_atomic {
        request.target = Target::Keys;
    }
    true
}
