//! Before cluster version 16, the messages of a script are not in the log, and have no order with others. They stand before
//! its reply. The client's node sends them when the reply arrives, so subscribers only hear of committed scripts.

use bytes::{BufMut, Bytes, BytesMut};

/// Begins a message before the reply of a script. No reply of RESP begins with it.
const MESSAGE_MARK: u8 = 0;

/// Appends a request that a script has published.
pub fn put_script_message(out: &mut BytesMut, request: &[u8]) {
    out.put_u8(MESSAGE_MARK);
    out.put_u32_le(request.len() as u32);
    out.put_slice(request);
}

pub(crate) fn has_script_message(reply: &[u8]) -> bool {
    reply.first() == Some(&MESSAGE_MARK)
}

/// Removes the first message of [`put_script_message`] from a reply.
pub(crate) fn take_script_message(reply: &mut Bytes) -> Option<Bytes> {
    let (len, rest) = reply.strip_prefix(&[MESSAGE_MARK])?.split_first_chunk()?;
    let (request, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    let request = reply.slice_ref(request);
    *reply = reply.slice_ref(rest);
    Some(request)
}
