//! The reservations that a connection carries from the socket to the reply.
//!
//! ```text
//!   arriving --planned--> executing --answered--> unread --the client has read it--> the next client's turn
//! ```
//!
//! A reservation in the pool ends when its request has a reply. The account counts the buffers beside it.

use crate::clock;
use crema_core::MonoTime;
use crema_shard::Token;
use crema_shard::memory::{Account, Admission, Class, Cost, Reservation};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// A turn ends so long after its request was planned. Its shard may be stuck, and those of the others not.
const EXECUTES_FOR: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Reserved {
    /// For the command at the front of the input, and for its transaction.
    arriving: Option<Reservation>,
    /// Planned requests in the pool, each with the token of the next request.
    pooled: VecDeque<(Reservation, Token)>,
    /// The planned request with the turn.
    executing: Option<(Reservation, MonoTime)>,
    unread: Vec<Reservation>,
}

impl Reserved {
    /// So many bytes of the connection's buffers are beyond the pool.
    #[inline]
    pub(super) fn bytes(&self) -> u64 {
        let executing = self.executing.iter().map(|(reservation, _)| reservation);
        self.arriving
            .iter()
            .filter(|arriving| arriving.has_turn())
            .chain(executing)
            .chain(&self.unread)
            .map(Reservation::bytes)
            .sum()
    }

    #[inline]
    pub(super) fn is_arriving(&self) -> bool {
        self.arriving.is_some()
    }

    /// Whether the connection must end its turn before it plans more.
    #[inline]
    pub(super) fn is_ending_turn(&self) -> bool {
        self.executing.is_some() || !self.unread.is_empty()
    }

    pub(super) fn admit(&mut self, account: &Arc<Account>, cost: Cost) -> Admission {
        self.arriving.get_or_insert_with(|| account.reservation(Class::Request)).grow_to(cost)
    }

    pub(super) fn drop_arriving(&mut self) {
        self.arriving = None;
    }

    /// The arriving request is planned. Returns whether it has the turn.
    pub(super) fn planned(&mut self, behind: Token, now: MonoTime) -> bool {
        let Some(mut reservation) = self.arriving.take() else { return false };
        if !reservation.has_turn() {
            self.pooled.push_back((reservation, behind));
            return false;
        }
        reservation.set_allocated(Class::Request);
        self.executing = Some((reservation, now));
        true
    }

    /// Takes those of the results that have the turn. Returns whether there are any.
    #[inline]
    pub(super) fn keep_turn(&mut self, of_results: &mut Vec<Reservation>) -> bool {
        let before = self.unread.len();
        self.unread.extend(of_results.extract_if(.., |reservation| reservation.has_turn()));
        self.unread[before..].iter_mut().for_each(|reservation| reservation.set_allocated(Class::Reply));
        self.unread.len() > before
    }

    /// All requests before this one have their replies.
    #[inline]
    pub(super) fn answered_before(&mut self, first_open: Token) {
        while self.pooled.front().is_some_and(|(_, behind)| *behind <= first_open) {
            self.pooled.pop_front();
        }
    }

    /// Ends the turn after its last stage.
    pub(super) fn advance(&mut self, is_answered: bool, is_read: bool) {
        let executed = self.executing.take_if(|(_, since)| is_answered || clock::mono().since(*since) >= EXECUTES_FOR);
        self.unread.extend(executed.map(|(reservation, _)| reservation));
        if is_read {
            self.unread.clear();
        }
    }
}
