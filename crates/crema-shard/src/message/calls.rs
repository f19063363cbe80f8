//! Requests about the connections of other nodes. See `docs/design/connections.md`.

use super::as_bytes;
use crema_core::command::List;
use crema_core::search::CursorAction;
use crema_core::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

/// The remainder of a client's id by this number is that of its node's id.
pub const NODE_TAGS: u64 = 4096;
/// Most bytes of all lines of [`Call::List`] of one node.
pub const MAX_CLIENT_LIST_BYTES: usize = 16 * 1024 * 1024;
/// The error of CLIENT TRACKING for [`Call::ABSENT`].
pub const NO_SUCH_REDIRECT: &str = "The client ID you want redirect to does not exist";
/// The same for [`Call::OTHER_USER`].
pub const REDIRECT_TO_OTHER_USER: &str = "The client you want to redirect to has another user, with fewer keys";

/// What a node asks of the agent of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call<'a> {
    /// CLIENT LIST. Replies with the lines.
    List {
        /// The id of the client that asks.
        caller: u64,
        /// The arguments after the command's name.
        #[serde(borrow)]
        filters: List<'a>,
    },
    /// CLIENT KILL. Replies with the number of closed connections.
    Kill {
        /// The id of the client that asks.
        caller: u64,
        /// The arguments after the command's name.
        #[serde(borrow)]
        filters: List<'a>,
    },
    /// CLIENT UNBLOCK. Replies with 1 if the client was waiting.
    Unblock {
        /// Its id.
        client: u64,
        /// Its command gets an error instead of a timeout.
        with_error: bool,
    },
    /// Whether a client can get the invalidations of a user.
    Find {
        /// Its id.
        client: u64,
        /// The user.
        #[serde(borrow, serialize_with = "as_bytes")]
        user: &'a [u8],
    },
    /// Passes invalidations to a client. Replies with [`Call::PRESENT`] or [`Call::ABSENT`].
    Invalidate {
        /// Its id.
        client: u64,
        /// `None` means all.
        #[serde(borrow)]
        keys: Option<List<'a>>,
    },
    /// CLIENT PAUSE.
    Pause {
        /// Milliseconds.
        ms: u64,
        /// Reads go on.
        only_writes: bool,
    },
    /// CLIENT UNPAUSE.
    Unpause,
    /// A client has sent this script with EVAL. Its EVALSHA may arrive at any node.
    AddScript {
        /// The text.
        #[serde(borrow, serialize_with = "as_bytes")]
        source: &'a [u8],
    },
    /// SCRIPT FLUSH.
    ForgetScripts,
    /// Replies with the field `running_script` of FUNCTION STATS, as `Encoded` or `Nil`. Needs cluster version 17.
    RunningFunction {
        /// Whether the client uses RESP3.
        resp3: bool,
    },
    /// FT.CURSOR. The host itself replies, with `Encoded` or `Nil`. Needs cluster version 18.
    Cursor {
        /// Of the cursor.
        id: u64,
        /// What to do.
        action: CursorAction,
        /// Who asks.
        #[serde(borrow)]
        reader: CursorReader<'a>,
    },
    /// STANDBY QUIESCE. The host itself replies: with its id if it has no write or waiter any more, and otherwise with
    /// `Nil`. The client gets the ids of the nodes that are not quiet. Needs cluster version 18.
    Quiesce {
        /// Of the table that lists the nodes. Each must have just this one.
        epoch: Epoch,
    },
}

impl<'a> Call<'a> {
    /// The node has no such client.
    pub const ABSENT: i64 = 0;
    /// It has the client.
    pub const PRESENT: i64 = 1;
    /// It has the client, whose user may see fewer keys.
    pub const OTHER_USER: i64 = 2;

    /// Whether a node can have a connection that it concerns.
    pub(crate) fn concerns(&self, node: NodeId) -> bool {
        match self {
            Call::List { .. } | Call::Kill { .. } | Call::Pause { .. } | Call::Unpause => true,
            Call::AddScript { .. } | Call::ForgetScripts | Call::RunningFunction { .. } | Call::Quiesce { .. } => true,
            Call::Unblock { client, .. }
            | Call::Find { client, .. }
            | Call::Invalidate { client, .. }
            | Call::Cursor { id: client, .. } => client % NODE_TAGS == node.0 % NODE_TAGS,
        }
    }

    pub(super) fn list(&self) -> Option<List<'a>> {
        match *self {
            Call::List { filters, .. } | Call::Kill { filters, .. } => Some(filters),
            Call::Invalidate { keys, .. } => keys,
            Call::Unblock { .. } | Call::Find { .. } | Call::Pause { .. } | Call::Unpause | Call::Quiesce { .. } => {
                None
            }
            Call::AddScript { .. } | Call::ForgetScripts | Call::RunningFunction { .. } | Call::Cursor { .. } => None,
        }
    }
}

/// The client of a command about a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorReader<'a> {
    /// Its database.
    pub db: u8,
    /// Its protocol.
    pub resp3: bool,
    /// Its user with the rules, or nothing with all rights.
    #[serde(borrow, serialize_with = "as_bytes")]
    pub user: &'a [u8],
}
