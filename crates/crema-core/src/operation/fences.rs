//! The operation that settles unknown writes. See `docs/design/unknown-writes.md`.

use super::state::{Budget, State};
use super::*;
use crate::shard_state::fences::{FencedWrites, MAX_FENCES_OF_PROCESS};
use crate::wire::{put, take};
use serde::{Deserialize, Serialize};

/// Replaces the [fences](crate::shard_state::fences) of a node's process. Replies with `Ok`, or with `Nil` if the shard
/// has no room for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetFences<'a> {
    /// Any slot of the shard.
    pub slot: Slot,
    /// Identifies the process.
    pub process: u64,
    /// An encoded list of [`FencedWrites`].
    #[serde(serialize_with = "wire::bytes")]
    pub list: &'a [u8],
}

impl SetFences<'_> {
    /// Encodes [`SetFences::list`].
    pub fn list_of(fences: &[FencedWrites]) -> Vec<u8> {
        let mut list = Vec::new();
        put(&mut list, &fences);
        list
    }

    fn fences(&self) -> Result<Vec<FencedWrites>, CodecError> {
        let mut rest = self.list;
        let fences: Vec<FencedWrites> = take(&mut rest)?;
        if rest.is_empty() && fences.len() <= MAX_FENCES_OF_PROCESS { Ok(fences) } else { Err(CodecError::Malformed) }
    }

    pub(super) fn write(&self, state: &mut State<'_>, _: &mut Budget) -> Result<Reply, OpError> {
        // `check` has decoded them.
        let fences = self.fences().unwrap_or_default();
        Ok(if state.shard_state.fences.set(self.process, fences) { Reply::Ok } else { Reply::Nil })
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        self.fences().map(|_| self.list.len())
    }
}
