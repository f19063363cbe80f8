//! A read waits for the memory of a reply that exceeds its room.

use crate::input::Token;
use crate::memory::{Account, Admission, Class, Cost, Reservation};
use crema_core::OpError;
use std::sync::Arc;
use std::task::Poll;

/// Dropping it leaves the ledger's queue.
pub(super) struct Need {
    pub(super) bytes: u32,
    queued: Option<Reservation>,
}

impl Need {
    pub(super) fn new(bytes: u32) -> Need {
        Need { bytes, queued: None }
    }

    /// The node's own reads have no account, and need no reservation. A read that `delays_part` of another request must
    /// not wait for the earlier requests of its client, because that may be one of them.
    pub(super) fn poll(
        &mut self,
        account: Option<&Arc<Account>>,
        token: Token,
        delays_part: bool,
    ) -> Poll<Result<Option<Reservation>, OpError>> {
        let Some(account) = account else { return Poll::Ready(Ok(None)) };
        let is_part = token.is_of_part();
        if !is_part && !delays_part && account.would_pile_up(token) {
            self.queued = None;
            return Poll::Pending;
        }
        let new = || account.reservation(if is_part { Class::Part } else { Class::Reply });
        match self.queued.get_or_insert_with(new).grow_to(Cost::of_value(self.bytes.into())) {
            Admission::Granted => Poll::Ready(Ok(self.queued.take())),
            Admission::Queued => Poll::Pending,
            Admission::Refused => Poll::Ready(Err(OpError::ReplyTooLarge)),
        }
    }
}
