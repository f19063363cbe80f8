//! Tells the Rust API which errors come from a script that has run. A script can word its error like a refusal.

use crate::resp::shared::{ClientInfo, PARTIAL};
use bytes::Bytes;
use crema_core::Reply;
use crema_shard::ClientResult;

/// The engine gives these before a script begins. No command in a script has them.
const NOT_BEGUN: [&str; 4] = [
    "-NOSCRIPT No matching script. Please use EVAL.\r\n",
    "-ERR Error compiling script (new function): ",
    "-ERR Bad number of keys provided\r\n",
    "-ERR Function not found\r\n",
];

/// The reply of a script as [`partial`], if it is an error after which the script may have written.
pub(crate) fn marked(reply: &[u8]) -> Option<Bytes> {
    let has_begun = !NOT_BEGUN.iter().any(|start| reply.starts_with(start.as_bytes()));
    (reply.starts_with(b"-") && has_begun).then(|| partial(reply))
}

/// An error reply with [`PARTIAL`] before its text.
pub(crate) fn partial(error: &[u8]) -> Bytes {
    [b"-", PARTIAL.as_bytes(), &error[1..]].concat().into()
}

/// Marks the result of the command with this name. Refusals of the node are no encoded replies.
#[inline]
pub(super) fn mark(name: &str, result: &mut ClientResult, client: &ClientInfo) {
    if let ClientResult::Reply(Reply::Encoded(reply)) = result
        && reply.starts_with(b"-")
        && matches!(name, "eval" | "evalsha" | "fcall")
        && client.is_rust_client()
        && let Some(marked) = marked(reply)
    {
        *reply = marked;
    }
}
