//! The state machine that a replica's log drives.

use super::loan::Loan;
use super::transfer::Point;
use crate::cluster::table::{MAX_STATE_BYTES, MetaMachine, MetaState};
use bytes::Bytes;
use crema_core::log::snapshot::{Restore, SnapshotStep};
use crema_core::{LogIndex, ShardId, StateMachine};
use std::sync::Arc;

/// The state machine of a replica.
#[derive(Debug)]
pub enum Machine {
    /// Keys and values.
    Data(Box<StateMachine>),
    /// The same, while an apply thread has them.
    Lent(Box<Loan>),
    /// The cluster's table.
    Meta(Box<MetaMachine>),
    /// The checkpoint of this index is damaged. Only the log after it exists.
    Missing(LogIndex),
}

impl Machine {
    /// Its keys and values. Waits for an apply thread that has them.
    #[inline]
    pub fn data(&self) -> Option<&StateMachine> {
        match self {
            Machine::Data(machine) => Some(machine),
            Machine::Lent(loan) => loan.machine(),
            Machine::Meta(_) | Machine::Missing(_) => None,
        }
    }

    /// Starts a snapshot or checkpoint. Returns the head of a shard, or else the whole table, for
    /// [`Machine::snapshot_step`]. `None` without a state, or while the state is still being read.
    pub(super) fn begin_snapshot(&mut self) -> Option<(Option<Bytes>, Bytes)> {
        match self {
            Machine::Data(m) => Some((Some(m.begin_snapshot()?), Bytes::new())),
            Machine::Meta(m) => Some((None, m.state().encode().into())),
            Machine::Lent(_) | Machine::Missing(_) => None,
        }
    }

    pub(super) fn snapshot_step(&mut self, meta_rest: &mut Bytes, chunk_bytes: usize) -> SnapshotStep {
        match self {
            Machine::Data(m) => m.snapshot_step(chunk_bytes),
            Machine::Meta(_) if meta_rest.len() > chunk_bytes => SnapshotStep::Chunk(meta_rest.split_to(chunk_bytes)),
            Machine::Meta(_) => SnapshotStep::Done(std::mem::take(meta_rest)),
            Machine::Lent(_) | Machine::Missing(_) => SnapshotStep::Idle,
        }
    }
}

/// A state machine whose chunks still arrive.
pub(super) enum Restoring {
    /// Only the point has arrived.
    DataHead,
    Data(Box<Restore>),
    Meta(Vec<u8>),
}

impl Restoring {
    pub(super) fn new(shard: ShardId) -> Self {
        if shard.is_meta() { Restoring::Meta(Vec::new()) } else { Restoring::DataHead }
    }

    /// Returns whether the state may end with this chunk.
    pub(super) fn push(&mut self, point: &Point, chunk: &Bytes) -> Result<bool, String> {
        match self {
            Restoring::DataHead => {
                let restore = Restore::begin(chunk).map_err(|e| e.to_string())?;
                if restore.applied() != LogIndex(point.index) {
                    return Err(format!("its state is of index {}, expected {}", restore.applied(), point.index));
                }
                *self = Restoring::Data(Box::new(restore));
                Ok(false)
            }
            Restoring::Data(restore) => restore.chunk(chunk).map_err(|e| e.to_string()),
            Restoring::Meta(bytes) if bytes.len() + chunk.len() > MAX_STATE_BYTES => {
                Err("its cluster table is too large".to_owned())
            }
            Restoring::Meta(bytes) => {
                bytes.extend_from_slice(chunk);
                Ok(true)
            }
        }
    }

    pub(super) fn finish(self, point: &Point) -> Result<Machine, String> {
        match self {
            Restoring::DataHead => Err("it is empty".to_owned()),
            Restoring::Data(restore) => Ok(Machine::Data(Box::new(restore.finish().map_err(|e| e.to_string())?))),
            Restoring::Meta(bytes) => {
                let state = MetaState::decode(&bytes).map_err(|e| e.to_string())?;
                state.check()?;
                Ok(Machine::Meta(Box::new(MetaMachine::new(Arc::new(state), LogIndex(point.index)))))
            }
        }
    }
}

/// Restores a state machine from the pieces of a snapshot or checkpoint that follow the point.
pub fn restore_machine(
    shard: ShardId,
    point: &Point,
    mut pieces: impl Iterator<Item = Result<Bytes, String>>,
) -> Result<Machine, String> {
    let mut restoring = Restoring::new(shard);
    let whole = pieces.try_fold(true, |_, piece| restoring.push(point, &piece?))?;
    if whole { restoring.finish(point) } else { Err("its last piece is missing".to_owned()) }
}
