//! A command in the queue of a connection, from its request to its last written byte.

use crate::resp::shared::watches::WatchGuard;
use bytes::{Bytes, BytesMut};
use crema_core::command::Format;
use crema_core::{Epoch, MonoTime, Reply};
use crema_shard::ClientResult;
use crema_shard::client::request::{Load, Pending, Step};

#[derive(Debug)]
pub struct InFlight {
    pub reply: Pending,
    /// When the connection first tried to plan it.
    pub(crate) began: MonoTime,
    pub deadline: MonoTime,
    /// The client wants no reply.
    pub is_silent: bool,
    pub load: Load,
    /// Of the view that it was planned with.
    pub(crate) epoch: Epoch,
    /// See [`crema_shard::ClientRequest::room`].
    pub room: u32,
    pub(crate) answered_by: AnsweredBy,
    /// What a transaction depends on.
    pub(crate) watch: Option<Box<WatchGuard>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnsweredBy {
    Keys,
    /// Its keys are no hits.
    Search,
    Nodes,
}

impl InFlight {
    pub(crate) fn ready(reply: Bytes) -> InFlight {
        let (reply, load, answered_by) = (Pending::ready(reply), Load::default(), AnsweredBy::Nodes);
        let (began, deadline, epoch) = Default::default();
        InFlight { reply, began, deadline, is_silent: false, load, epoch, room: 0, answered_by, watch: None }
    }

    pub(crate) fn is_finished(&self) -> bool {
        !self.reply.is_open()
    }

    pub(crate) fn changes_subscriptions(&self) -> bool {
        matches!(self.reply.format(), Some(Format::Subscriptions | Format::Text(_)))
    }

    pub(crate) fn complete(&mut self, result: ClientResult, size: usize) {
        if let (Some(watch), ClientResult::Reply(Reply::Array(_)) | ClientResult::Mixed(_)) =
            (self.watch.take(), &result)
        {
            watch.skip_unwatch();
        }
        self.reply.complete(result, size);
    }

    pub(crate) fn write(&mut self, out: &mut BytesMut, most: usize) -> Step {
        if self.is_silent { Step::Done } else { self.reply.write(out, most) }
    }
}
