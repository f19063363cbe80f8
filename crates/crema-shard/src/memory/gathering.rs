//! Memory for a reply that is *gathered* from several shards. Its parts keep their reservations until the last one has come.
//!
//! Several such replies could fill the memory with parts, and then wait for each other. So they share only a small
//! *pool*. Beyond it, one client has the *turn*, until its connection has taken the reply.

use super::{Account, Ledger, Reservation, with_spare_room};
use crema_core::OpError;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// The pool has an eighth of the limit.
const POOL_DIVISOR: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Gathering(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    pooled: u64,
    /// The client, and the bytes of its reservations outside of the pool.
    turn: Option<(Weak<Account>, u64)>,
    /// The last part in the turn got no memory.
    is_refused: bool,
}

/// What a reservation gives back at its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stake {
    pooled: u32,
    in_turn: u32,
}

impl Stake {
    /// Pool and turn have at most `u32::MAX` bytes, so the sums fit.
    pub(super) fn add(&mut self, other: Stake) {
        *self = Stake { pooled: self.pooled + other.pooled, in_turn: self.in_turn + other.in_turn };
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
            state.turn.iter_mut().for_each(|(_, bytes)| *bytes -= u64::from(stake.in_turn));
            state.turn.take_if(|(_, bytes)| *bytes == 0);
        }
    }
}

impl Ledger {
    /// Whether a gathered reply has some of its parts, and got no memory for the next one.
    pub fn has_refused_part(&self) -> bool {
        let state = self.gathering.lock();
        state.is_refused && state.turn.is_some()
    }
}

impl Account {
    /// Whether its reservations would fit into the pool.
    pub(crate) fn has_reserved_little(&self) -> bool {
        self.reserved() <= self.memory.limit() / POOL_DIVISOR
    }

    /// Reserves memory for one part of a reply. `None`: try again later. Fails if all parts together can never fit.
    pub(crate) fn reserve_part(self: &Arc<Self>, bytes: u64) -> Result<Option<Reservation>, OpError> {
        let (limit, mut state) = (self.memory.limit(), self.memory.gathering.lock());
        let free = (limit / POOL_DIVISOR).min(u32::MAX.into()).saturating_sub(state.pooled);
        // So large replies that wait for their turns leave room for small ones.
        if self.reserved() + bytes <= free / 2 {
            let Some(mut reservation) = self.reserve(bytes) else { return Ok(None) };
            (reservation.stake.pooled, state.pooled) = (bytes as u32, state.pooled + bytes);
            return Ok(Some(reservation));
        }
        let in_turn = match &state.turn {
            Some((client, before)) if client.as_ptr() == Arc::as_ptr(self) => before + bytes,
            Some(_) => return Ok(None),
            None => bytes,
        };
        if in_turn > with_spare_room(self.memory.max_reply_bytes()).min(u32::MAX.into()) {
            return Err(OpError::ReplyTooLarge);
        }
        let most = limit.max(in_turn + state.pooled + limit / 4);
        let reservation = self.reserve_within(bytes, most);
        state.is_refused = reservation.is_none();
        let Some(mut reservation) = reservation else { return Ok(None) };
        (reservation.stake.in_turn, state.turn) = (bytes as u32, Some((Arc::downgrade(self), in_turn)));
        Ok(Some(reservation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn replies_that_do_not_fit_together_complete_one_after_the_other() {
        let memory = Ledger::new(64 * MB);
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
    fn a_small_reply_passes_large_ones_that_wait_for_their_turns() {
        let memory = Ledger::new(64 * MB);
        let large = [(); 20].map(|()| memory.open());
        let parts =
            Vec::from_iter(large.iter().cycle().take(400).filter_map(|client| client.reserve_part(MB).unwrap()));
        assert!(parts.len() < 30 && memory.open().reserve_part(MB / 4).unwrap().is_some());
    }

    #[test]
    fn a_turn_lasts_until_its_last_grant_ends_and_forgets_the_others() {
        let memory = Ledger::new(64 * MB);
        let (first, other) = (memory.open(), memory.open());
        let mut last = first.reserve_part(20 * MB).unwrap();
        for _ in 0..10 {
            drop(last.replace(first.reserve_part(20 * MB).unwrap().unwrap()));
            assert!(other.reserve_part(20 * MB).unwrap().is_none());
        }
        drop(last);
        assert!(other.reserve_part(20 * MB).unwrap().is_some());
    }

    #[test]
    fn the_parts_together_have_the_limit_of_a_reply() {
        let memory = Ledger::new(64 * MB);
        let (client, half) = (memory.open(), memory.max_reply_bytes() / 2);
        let _parts = [(); 2].map(|()| client.reserve_part(half).unwrap().unwrap());
        assert_eq!(client.reserve_part(half / 4).unwrap_err(), OpError::ReplyTooLarge);
    }
}
