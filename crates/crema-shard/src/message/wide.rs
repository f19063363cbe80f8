//! Messages of wide jobs. They travel like requests and answers, but belong to no session, and wait for no other
//! request. Each can be lost or repeated. They need cluster version 11. See `docs/design/transactions.md`.

use bytes::Bytes;
use crema_core::extras::changes::Position;
use crema_core::log::commit::checked_effects;
use crema_core::script_job::Held;
use crema_core::{CodecError, OpsRef, ShardId, WideId};
use serde::{Deserialize, Serialize};

/// What a shard's leader should do for a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WideStep {
    /// To the first shard: answer when the job may ask for holds. A repetition keeps the place.
    Turn,
    /// The job asks for no further holds.
    EndTurn,
    /// Pause the writes, and answer with [`WideReport::Held`]. A repetition renews the hold.
    Hold {
        /// Bytes of memory to make free first.
        room: u64,
        /// The hold ends after so many milliseconds without a renewal.
        for_ms: u32,
    },
    /// Execute an ops block on the draft of the hold.
    Execute {
        /// As in [`WideReport::Held`].
        at: Position,
        /// Counts from 1.
        number: u32,
        /// The operations.
        ops: Bytes,
    },
    /// Log the effects directly after this position.
    Prepare {
        /// As in [`WideReport::Held`].
        at: Position,
        /// See [`crema_core::operation::Effects`].
        effects: Bytes,
    },
    /// The job has ended. Also ends its hold.
    Finish {
        /// Whether the prepared effects count.
        has_committed: bool,
    },
    /// To the home: a prepared shard asks for the outcome.
    Ask {
        /// The shard that asks.
        participant: ShardId,
    },
}

/// The answer to a [`WideStep`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WideReport {
    /// The job has the turn.
    Turn,
    /// The shard is held.
    Held(Box<Held>),
    /// Answers [`WideStep::Execute`].
    Executed {
        /// Of the step.
        number: u32,
        /// See [`crema_core::script_job::Executed::encode`].
        result: Bytes,
    },
    /// `Prepare` or `Decide` is applied, and the caches of clients are invalidated.
    Logged,
    /// The hold has ended, so the job cannot commit.
    Failed,
    /// Answers [`WideStep::Ask`].
    Outcome {
        /// The shard that has asked.
        participant: ShardId,
        /// As in [`WideStep::Finish`].
        has_committed: bool,
    },
}

impl WideStep {
    /// Bytes of its operations.
    pub(crate) fn size(&self) -> usize {
        if let WideStep::Execute { ops, .. } | WideStep::Prepare { effects: ops, .. } = self { ops.len() } else { 0 }
    }

    /// Its operations.
    pub(crate) fn payload_mut(&mut self) -> Option<&mut Bytes> {
        if let WideStep::Execute { ops, .. } | WideStep::Prepare { effects: ops, .. } = self { Some(ops) } else { None }
    }

    /// Each replica would stop at effects that it cannot decode.
    pub(super) fn check(&self) -> Result<(), CodecError> {
        match self {
            WideStep::Execute { ops, .. } => OpsRef::parse(ops).map(drop),
            WideStep::Prepare { effects, .. } => checked_effects(effects).map(drop),
            _ => Ok(()),
        }
    }
}

/// A step or a report, with its job.
pub type OfJob<T> = Box<(WideId, T)>;
