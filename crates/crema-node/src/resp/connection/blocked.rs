//! A connection with a blocking command. It plans nothing until the reply is written. See `docs/design/blocking.md`.

use super::{Connection, Phase};
use bytes::Bytes;
use crema_core::operation::blocking::Block;
use crema_core::{OpError, Reply};
use crema_shard::client::request::{Pending, Request};
use crema_shard::{ClientResult, Token, WaitSignal};

/// Most bytes of later commands that a blocked connection reads, to notice a disconnect.
pub(super) const READ_AHEAD_BYTES: usize = 1024 * 1024;

/// A blocking command. It is the last command in the queue, but messages can follow it.
#[derive(Debug, Default)]
pub(super) struct Blocked {
    number: u64,
    /// Whether the shard has registered it as a waiter.
    has_waited: bool,
    is_interrupted: bool,
    /// If so, the reply is not written, and its elements go back.
    client_has_left: bool,
    /// If so, the client gets an error instead of the reply, and the elements go back.
    is_abandoned: bool,
    /// Its user has lost the right for it. This replaces its reply.
    refusal: Option<Bytes>,
    /// Bytes of the output up to the end of the reply, as soon as the output has all of it.
    unwritten: Option<usize>,
}

impl Blocked {
    /// `None` for other commands.
    pub(super) fn by(request: &Request, number: u64) -> Option<Blocked> {
        (request.load.write && Block::is_in(&request.ops)).then(|| Blocked { number, ..Blocked::default() })
    }

    /// The connection no longer waits for the result of the command with this number.
    pub(super) fn abandon(&mut self, number: u64) {
        self.is_abandoned |= self.number == number;
    }

    pub(super) fn forbid(&mut self, refusal: Bytes) {
        self.refusal = Some(refusal);
    }

    fn token(&self) -> Token {
        Token(self.number)
    }
}

impl Connection {
    /// Call this after new results, and before their replies are written.
    pub(super) fn update_blocked(&mut self) {
        let Some(blocked) = &mut self.blocked else { return };
        let index = blocked.number.checked_sub(self.first);
        let Some(command) = index.and_then(|index| self.queue.get_mut(index as usize)) else { return };
        blocked.has_waited = self.link.conn.outbox().has_blocked(blocked.token());
        let waits = blocked.has_waited && !command.is_finished();
        self.link.info.set_wait(waits.then(|| self.link.conn.wait(blocked.token())));
        if self.phase == Phase::HalfClosed {
            (self.phase, blocked.client_has_left) = (Phase::Closing, true);
        }
        if self.phase != Phase::Closing && blocked.refusal.is_none() {
            return;
        }
        if waits && !std::mem::replace(&mut blocked.is_interrupted, true) {
            self.link.conn.wait(blocked.token()).signal(WaitSignal::Interrupt);
        }
        // Clients connect again after a closed connection, but many give up after an error.
        let got_nothing = command.reply.result() == Some(&ClientResult::Reply(Reply::Error(OpError::Unblocked)));
        // A reply that has begun must end.
        if let Some(refusal) = blocked.refusal.take_if(|_| command.reply.result().is_some()) {
            if !got_nothing {
                // The elements go back when the connection closes.
                (self.phase, blocked.is_abandoned) = (Phase::Closing, true);
            }
            self.bytes = self.bytes + refusal.len() - command.reply.held;
            command.reply = Pending::ready(refusal);
        }
        command.is_silent |= blocked.client_has_left || got_nothing && self.phase == Phase::Closing;
    }

    /// Whether the command with this number has waited for a key. It is then neither slow nor lost.
    pub(super) fn has_waited(&self, number: u64) -> bool {
        self.blocked.as_ref().is_some_and(|blocked| blocked.has_waited && blocked.number == number)
    }

    /// Whether a message can go straight to the output.
    pub(super) fn only_waits(&self) -> bool {
        self.queue.len() == 1 && self.open == 1 && self.blocked.is_some()
    }

    /// The output has the whole reply of the first command in the queue.
    pub(super) fn first_is_in_output(&mut self) {
        if let Some(blocked) = self.blocked.as_mut().filter(|blocked| blocked.number == self.first) {
            blocked.unwritten = Some(self.out.len() + self.value.len());
            self.confirm_if_written(0);
        }
    }

    /// The socket has taken further `bytes`.
    pub(super) fn confirm_if_written(&mut self, bytes: usize) {
        let Some(Blocked { unwritten: Some(unwritten), .. }) = &mut self.blocked else { return };
        *unwritten = unwritten.saturating_sub(bytes);
        if *unwritten == 0
            && let Some(blocked) =
                self.blocked.take().filter(|blocked| !blocked.client_has_left && !blocked.is_abandoned)
        {
            self.link.conn.wait(blocked.token()).signal(WaitSignal::Delivered);
        }
    }
}
