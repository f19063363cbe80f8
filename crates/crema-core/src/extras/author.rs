//! Names the command that has changed a key, so that its own client needs no invalidation. See `docs/design/tracking.md`.

use super::session::SessionTag;
use crate::ids::{Seq, SessionId, ShardId};
use serde::{Deserialize, Serialize};

/// Only the gateway of the session knows the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Author {
    /// The shard that has the session. `None` for the shard of the key.
    pub coordinator: Option<ShardId>,
    /// The session.
    pub session: SessionId,
    /// The command's number in it.
    pub seq: Seq,
}

impl Author {
    #[inline]
    pub(crate) fn of(SessionTag { session, seq, .. }: SessionTag, coordinator: Option<ShardId>) -> Author {
        Author { coordinator, session, seq }
    }
}
