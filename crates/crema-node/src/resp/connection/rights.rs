//! Applies changed users to an open connection. See `docs/design/users.md`.

use super::{Connection, Phase};
use crate::resp::commands::acl;
use bytes::BytesMut;
use crema_core::command::{Caller, prepare};
use crema_core::resp::encode;
use crema_shard::RoutingView;

impl Connection {
    #[inline]
    pub(super) fn has_old_rights(&self) -> bool {
        self.state.login.revision != self.link.front.users.revision()
    }

    /// Call this before commands are planned with this view.
    #[inline]
    pub(super) fn follow_users(&mut self, view: &RoutingView) {
        if self.table_revision != view.shared.revision {
            // The driver publishes a view before it takes its users.
            self.link.front.follow(view);
            self.table_revision = view.shared.revision;
        }
        if self.has_old_rights() {
            self.take_rights();
        }
    }

    #[cold]
    fn take_rights(&mut self) {
        let (accounts, state) = (self.link.front.users.accounts(), &mut self.state);
        state.login.blocking.take_if(|_| self.blocked.is_none());
        let may_stay = state.follow_users(&accounts);
        state.login.revision = accounts.revision;
        let user = &state.login.user;
        let waiting = state.login.blocking.as_ref().and_then(|args| prepare(args.args(), Caller::default()).ok());
        let error = waiting.and_then(|command| Some(acl::error(user, &command, user.check(&command).err()?)));
        if let Some(blocked) = self.blocked.as_mut().filter(|_| !may_stay || error.is_some()) {
            let mut reply = BytesMut::new();
            error.filter(|_| may_stay).inspect(|error| encode::error(&mut reply, error.as_bytes()));
            blocked.forbid(reply.freeze());
        }
        if !may_stay && self.phase != Phase::Dropped {
            // Messages have no end, so they must stop now.
            (self.phase, state.is_dismissed) = (Phase::Closing, true);
        }
    }
}
