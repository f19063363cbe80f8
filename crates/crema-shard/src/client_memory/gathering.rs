//! Memory for a reply that is *gathered* from several shards. Its parts keep their grants until the last one has come.
//!
//! Several such replies could fill the memory with parts, and then wait for each other. So they share only a small
//! *pool*. Beyond it, one client has the *turn*, until its connection has taken the reply.

use super::{Account, Grant};
use crema_core::OpError;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// The pool is this part of the limit. As much again is left for the buffers of connections.
const POOL_PARTS: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Gathering(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    pooled: u64,
    /// The client, and the bytes that it has reserved in its turn.
    turn: Option<(Weak<Account>, u64)>,
}

/// What a grant gives back at its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stake {
    pooled: u32,
    has_turn: bool,
}

impl Stake {
    /// The pool has at most `u32::MAX` bytes, so the sum fits.
    pub(super) fn add(&mut self, other: Stake) {
        *self = Stake { pooled: self.pooled + other.pooled, has_turn: self.has_turn || other.has_turn };
    }
}

impl Gathering {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn release(&self, stake: Stake) {
        if stake != Stake::default() {
            let mut state = self.lock();
            state.pooled -= u64::from(stake.pooled);
            state.turn.take_if(|_| stake.has_turn);
        }
    }
}

impl Account {
    /// Reserves memory for one part of a reply. `None`: try again later. Fails if all parts together can never fit.
    pub(crate) fn reserve_part(self: &Arc<Self>, bytes: u64) -> Result<Option<Grant>, OpError> {
        let (limit, mut state) = (self.memory.limit(), self.memory.gathering.lock());
        let pool = (limit / POOL_PARTS).min(u32::MAX.into());
        let in_turn = match &state.turn {
            Some((client, before)) if client.as_ptr() == Arc::as_ptr(self) => before + bytes,
            _ if state.pooled + bytes <= pool => {
                let Some(mut grant) = self.reserve(bytes) else { return Ok(None) };
                (grant.stake.pooled, state.pooled) = (bytes as u32, state.pooled + bytes);
                return Ok(Some(grant));
            }
            Some(_) => return Ok(None),
            None => bytes,
        };
        if in_turn > self.memory.max_reply_bytes() {
            return Err(OpError::ReplyTooLarge);
        }
        // The limit falls when the parts arrive, so it takes the last quarter only if it needs that alone.
        let most = (limit - limit / 4).max(in_turn + state.pooled + pool);
        let Some(mut grant) = self.reserve_within(bytes, most) else { return Ok(None) };
        grant.stake.has_turn = state.turn.replace((Arc::downgrade(self), in_turn)).is_none();
        Ok(Some(grant))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientMemory;

    const MB: u64 = 1 << 20;

    #[test]
    fn replies_that_do_not_fit_together_complete_one_after_the_other() {
        let memory = ClientMemory::new(64 * MB);
        let mut replies = Vec::from_iter((0..5).map(|_| (memory.open(), Vec::new())));
        for _ in 0..5 * 16 {
            replies.iter_mut().for_each(|(client, parts)| parts.extend(client.reserve_part(3 * MB).unwrap()));
            assert!(memory.used() <= memory.limit());
            for (client, mut parts) in replies.extract_if(.., |(_, parts)| parts.len() == 16) {
                let mut whole = parts.pop().unwrap();
                parts.into_iter().for_each(|part| whole.add(part));
                client.set_held_and_release(0, [whole]);
            }
        }
        let state = memory.gathering.lock();
        assert_eq!((replies.len(), memory.used(), state.pooled, state.turn.is_some()), (0, 0, 0, false));
    }

    #[test]
    fn small_parts_pass_the_client_whose_turn_it_is() {
        let memory = ClientMemory::new(64 * MB);
        let (first, other) = (memory.open(), memory.open());
        let turn = first.reserve_part(20 * MB).unwrap();
        assert!(other.reserve_part(20 * MB).unwrap().is_none() && other.reserve_part(MB).unwrap().is_some());
        drop(turn);
        assert!(other.reserve_part(20 * MB).unwrap().is_some());
    }

    #[test]
    fn the_parts_together_have_the_limit_of_a_reply() {
        let memory = ClientMemory::new(64 * MB);
        let (client, half) = (memory.open(), memory.max_reply_bytes() / 2);
        let _parts = [(); 2].map(|()| client.reserve_part(half).unwrap().unwrap());
        assert_eq!(client.reserve_part(MB).unwrap_err(), OpError::ReplyTooLarge);
    }
}
