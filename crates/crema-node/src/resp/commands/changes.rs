//! WATCHCHANGES. The connection sends the changes after its other replies.

use crate::operations::feed::WatchPosition;
use crate::resp::client::context::fail;
use crate::resp::client::{ClientState, Plan, Sends};
use bytes::{Bytes, BytesMut};
use crema_core::command::Args;
use crema_core::limits::MAX_KEY_BYTES;

/// `WATCHCHANGES prefix [position]`.
pub(crate) fn watch(state: &mut ClientState, args: Args<'_>, out: &mut BytesMut) -> Plan {
    let position = match args.len() {
        _ if args.get(1).len() > MAX_KEY_BYTES => return fail(b"the prefix is longer than a key may be", out),
        2 => None,
        3 => match WatchPosition::decode(args.get(2)) {
            None => return fail(b"invalid position: use one from an earlier reply", out),
            position => position,
        },
        _ => return fail(b"syntax error", out),
    };
    state.sends = Some(Sends::Changes(state.db, Bytes::copy_from_slice(args.get(1)), position));
    Plan::Close
}
