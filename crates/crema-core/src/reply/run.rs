//! The replies of a run in one block, which sessions and links handle as one reply.

use super::{REPLY_BULK, REPLY_ENCODED, REPLY_NIL, REPLY_OK, Reply, put_reply, take_reply};
use crate::error::{CodecError, OpError};
use crate::limits::IDLE_SESSION_BYTES;
use crate::wire::take;
use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

/// It gives out its replies in the order of their commands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunReplies {
    pub(super) count: u32,
    pub(super) bytes: Bytes,
}

/// Makes [`RunReplies`].
#[derive(Debug)]
pub(crate) struct RunRepliesBuilder {
    pub(crate) count: u32,
    bytes: Vec<u8>,
}

impl RunRepliesBuilder {
    /// Most replies have one byte.
    pub(crate) fn new(commands: u32) -> RunRepliesBuilder {
        RunRepliesBuilder { count: 0, bytes: Vec::with_capacity(commands as usize) }
    }

    #[inline]
    pub(crate) fn push(&mut self, reply: &Reply) {
        put_reply(&mut self.bytes, reply);
        self.count += 1;
    }

    pub(crate) fn size(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn finish(self) -> Reply {
        Reply::Run(RunReplies { count: self.count, bytes: self.bytes.into() })
    }
}

impl RunReplies {
    /// Bytes of its largest reply.
    pub fn largest(&self) -> usize {
        let mut rest = &self.bytes[..];
        let next = |_| {
            let before = rest.len();
            skip(&self.bytes, &mut rest).map_or(before, |()| before - rest.len())
        };
        (0..self.count).map(next).max().unwrap_or(0)
    }

    /// Takes the first replies. It must have so many.
    pub fn split_to(&mut self, count: u32) -> RunReplies {
        if count >= self.count {
            return std::mem::take(self);
        }
        let mut rest = &self.bytes[..];
        // A malformed reply becomes an error when it is read.
        let _ = (0..count).try_for_each(|_| skip(&self.bytes, &mut rest));
        let len = self.bytes.len() - rest.len();
        // A slow client must not keep the large replies of others in memory.
        let is_shared = self.bytes.len() <= IDLE_SESSION_BYTES;
        let first = self.bytes.split_to(len);
        self.count -= count;
        RunReplies { count, bytes: if is_shared { first } else { Bytes::copy_from_slice(&first) } }
    }
}

#[inline]
fn skip(input: &Bytes, rest: &mut &[u8]) -> Result<(), CodecError> {
    match take(rest)? {
        REPLY_OK | REPLY_NIL => Ok(()),
        REPLY_BULK | REPLY_ENCODED => take::<&[u8]>(rest).map(drop),
        code => take_reply(input, code, rest).map(drop),
    }
}

impl Iterator for RunReplies {
    type Item = Reply;

    #[inline]
    fn next(&mut self) -> Option<Reply> {
        self.count = self.count.checked_sub(1)?;
        let mut rest = &self.bytes[..];
        let reply = take(&mut rest).and_then(|code| take_reply(&self.bytes, code, &mut rest));
        self.bytes.advance(self.bytes.len() - rest.len());
        Some(reply.unwrap_or(Reply::Error(OpError::EngineFailed)))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count as usize, Some(self.count as usize))
    }
}

impl ExactSizeIterator for RunReplies {}

impl FromIterator<Reply> for RunReplies {
    fn from_iter<I: IntoIterator<Item = Reply>>(replies: I) -> RunReplies {
        let mut builder = RunRepliesBuilder::new(0);
        replies.into_iter().for_each(|reply| builder.push(&reply));
        RunReplies { count: builder.count, bytes: builder.bytes.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replies() -> Vec<Reply> {
        let value = Bytes::from_static(b"value");
        vec![
            Reply::Ok,
            Reply::Bulk(value.clone()),
            Reply::Int(-300),
            Reply::Error(OpError::TooLong),
            Reply::Encoded(value),
        ]
    }

    #[test]
    fn a_block_splits_between_any_two_replies() {
        for at in 0..=replies().len() {
            let mut rest = RunReplies::from_iter(replies());
            assert_eq!(Vec::from_iter(rest.split_to(at as u32)), replies()[..at]);
            assert_eq!(Vec::from_iter(rest), replies()[at..]);
        }
    }

    #[test]
    fn the_largest_reply_counts_with_its_code_and_length() {
        assert_eq!(RunReplies::from_iter(replies()).largest(), 7);
    }

    #[test]
    fn a_cut_block_still_has_a_reply_for_each_command() {
        let whole = RunReplies::from_iter(replies());
        for end in 0..whole.bytes.len() {
            let mut cut = RunReplies { bytes: whole.bytes.slice(..end), ..whole };
            assert_eq!(cut.split_to(2).count() + cut.count(), replies().len());
        }
    }
}
