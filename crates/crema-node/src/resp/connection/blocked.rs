//! A connection with a blocking command. It plans nothing until the reply is written. See `docs/design/blocking.md`.

use super::link::Link;
use super::phase::Phase;
use super::queue::Queue;
use bytes::Bytes;
use crema_core::operation::blocking::Block;
use crema_core::{OpError, Reply};
use crema_shard::client::request::Request;
use crema_shard::{ClientResult, Token, WaitSignal};

/// Most bytes of later commands that a blocked connection reads, to notice a disconnect.
pub(super) const READ_AHEAD_BYTES: usize = 1024 * 1024;

/// A blocking command. It is the last command in the queue, but messages can follow it.
#[derive(Debug)]
pub(super) struct Blocked {
    token: Token,
    /// WAIT and WAITAOF. Their reply comes soon, or they begin to wait.
    pub(super) takes_nothing: bool,
    /// Whether the shard has registered it as a waiter.
    has_waited: bool,
    is_interrupted: bool,
    /// If so, the reply is not written, and its elements go back.
    client_has_left: bool,
    /// If so, the client gets an error instead of the reply, and the elements go back.
    is_abandoned: bool,
    /// Its user has lost the right for it, or the cluster has become a standby. This replaces its reply.
    refusal: Option<Refusal>,
    /// Bytes of the output up to the end of the reply, as soon as the output has all of it.
    unwritten: Option<usize>,
}

/// What the client gets instead of its reply.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) if_unserved: Bytes,
    /// The connection then closes.
    pub(super) if_served: Bytes,
}

impl Blocked {
    /// `None` for other commands.
    #[inline]
    pub(super) fn by(request: &Request, token: Token) -> Option<Blocked> {
        let ((has_waited, is_interrupted, client_has_left, is_abandoned), (refusal, unwritten)) = Default::default();
        let takes_nothing = request.load.awaits_copies;
        (request.load.write && Block::is_in(&request.ops) || takes_nothing).then_some(Blocked {
            token,
            takes_nothing,
            has_waited,
            is_interrupted,
            client_has_left,
            is_abandoned,
            refusal,
            unwritten,
        })
    }

    /// The connection no longer waits for the result of this command.
    pub(super) fn abandon(&mut self, token: Token) {
        self.is_abandoned |= self.token == token;
    }

    pub(super) fn forbid(&mut self, refusal: Refusal) {
        self.refusal = Some(refusal);
    }

    /// Call this after new results, and before their replies are written. Returns whether the command may have been
    /// executed, although its client gets no reply.
    pub(super) fn update(&mut self, queue: &mut Queue, phase: &mut Phase, link: &Link) -> bool {
        let Some(command) = queue.get(self.token) else { return false };
        self.has_waited = link.conn.outbox().has_blocked(self.token);
        let waits = self.has_waited && !command.is_finished();
        link.info.set_wait(waits.then(|| link.conn.wait(self.token)));
        if *phase == Phase::HalfClosed && (waits || !self.takes_nothing) {
            (*phase, self.client_has_left) = (Phase::Closing, true);
        }
        if *phase != Phase::Closing && self.refusal.is_none() {
            return false;
        }
        if waits && !std::mem::replace(&mut self.is_interrupted, true) {
            link.conn.wait(self.token).signal(WaitSignal::Interrupt);
        }
        // Clients connect again after a closed connection, but many give up after an error.
        let got_nothing = command.reply.result() == Some(&ClientResult::Reply(Reply::Error(OpError::Unblocked)));
        let is_hidden = self.client_has_left && command.is_finished() && !got_nothing;
        // A reply that has begun must end.
        if let Some(refusal) = self.refusal.take_if(|_| command.reply.result().is_some()) {
            if !got_nothing {
                // The elements go back when the connection closes.
                (*phase, self.is_abandoned) = (Phase::Closing, true);
            }
            queue.replace_reply(self.token, if got_nothing { refusal.if_unserved } else { refusal.if_served });
        }
        if self.client_has_left || got_nothing && *phase == Phase::Closing {
            queue.silence(self.token);
        }
        is_hidden
    }

    /// Whether this command has waited for a key. It is then neither slow nor lost.
    pub(super) fn has_waited(&self, token: Token) -> bool {
        self.has_waited && self.token == token
    }

    /// The output has so many bytes, and ends with the whole reply of this command.
    pub(super) fn is_in_output(&mut self, token: Token, bytes: usize) {
        if self.token == token {
            self.unwritten = Some(bytes);
        }
    }

    /// The socket has taken further `bytes`. Returns whether it has the whole reply, which ends the block.
    pub(super) fn confirm(&mut self, bytes: usize, link: &Link) -> bool {
        let Some(unwritten) = &mut self.unwritten else { return false };
        *unwritten = unwritten.saturating_sub(bytes);
        if *unwritten == 0 && !self.client_has_left && !self.is_abandoned {
            link.conn.wait(self.token).signal(WaitSignal::Delivered);
        }
        *unwritten == 0
    }
}
