//! The operations of backups and of their import. They concern all shards. See `docs/design/backup.md`.

use super::state::{Budget, State};
use super::*;
use serde::{Deserialize, Serialize};

/// Later tokens stay exact also as floating-point numbers, as in Lua and JavaScript.
pub const MAX_RAISED_TOKEN: u64 = 1 << 52;

/// Marks the moment of a backup in each log. It changes no state, and appears in [`crate::Applied::cuts`]. Replies with `Ok`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// Names the backup.
    pub backup: u64,
}

impl Cut {
    pub(super) fn write(&self, state: &mut State<'_>, _: &mut Budget) -> Result<Reply, OpError> {
        state.extras.cuts.push(self.backup);
        Ok(Reply::Ok)
    }

    pub(super) fn scope(&self) -> Scope<'static> {
        Scope::Everything
    }
}

/// Makes all later fencing tokens larger than this one. Replies with `Ok`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaiseToken {
    /// At most [`MAX_RAISED_TOKEN`].
    pub token: u64,
}

impl RaiseToken {
    pub(super) fn write(&self, state: &mut State<'_>, _: &mut Budget) -> Result<Reply, OpError> {
        state.use_token(self.token.max(state.extras.last_token));
        Ok(Reply::Ok)
    }

    pub(super) fn scope(&self) -> Scope<'static> {
        Scope::Everything
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        if self.token <= MAX_RAISED_TOKEN { Ok(0) } else { Err(CodecError::Malformed) }
    }
}
