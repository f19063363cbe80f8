//! Reads the replies of commands on collections, which are RESP2.

use super::{Element, decode};
use crate::error::{CacheError, Result};
use crate::operations::values::unexpected;
use bytes::Bytes;
use crema_core::Reply;
use crema_core::resp::read::{self, Item};
use std::str::FromStr;

/// The reply of XREADGROUP has five levels of arrays.
const MAX_DEPTH: usize = 8;

/// A reply that is not an error.
#[derive(Debug, PartialEq)]
pub(super) enum Answer {
    Nil,
    Integer(i64),
    Bytes(Bytes),
    Array(Vec<Answer>),
}

/// A reply of another form would be a bug, so the outcome is unknown.
fn wrong_form() -> CacheError {
    CacheError::OutcomeUnknown
}

impl Answer {
    pub(super) fn of(reply: Reply) -> Result<Answer> {
        match reply {
            Reply::Nil => Ok(Answer::Nil),
            Reply::Int(n) => Ok(Answer::Integer(n)),
            Reply::Encoded(resp) => Answer::take(&resp, &mut &resp[..], MAX_DEPTH),
            other => Err(unexpected(&other)),
        }
    }

    /// `rest` is a part of `resp`.
    fn take(resp: &Bytes, rest: &mut &[u8], depth: usize) -> Result<Answer> {
        Ok(match read::take(rest).ok_or_else(wrong_form)? {
            Item::Error(text) => {
                return Err(CacheError::Invalid(String::from_utf8_lossy(text).trim_start_matches("ERR ").to_owned()));
            }
            Item::Missing => Answer::Nil,
            Item::Int(n) => Answer::Integer(n),
            Item::Simple(bytes) | Item::Bulk(bytes) => Answer::Bytes(resp.slice_ref(bytes)),
            Item::Array(len) if depth > 0 => {
                Answer::Array((0..len).map(|_| Answer::take(resp, rest, depth - 1)).collect::<Result<_>>()?)
            }
            _ => return Err(wrong_form()),
        })
    }

    pub(super) fn integer<N: TryFrom<i64>>(self) -> Result<N> {
        let Answer::Integer(n) = self else { return Err(wrong_form()) };
        n.try_into().map_err(|_| wrong_form())
    }

    pub(super) fn is_one(&self) -> bool {
        *self == Answer::Integer(1)
    }

    pub(super) fn bytes(self) -> Result<Bytes> {
        if let Answer::Bytes(bytes) = self { Ok(bytes) } else { Err(wrong_form()) }
    }

    /// For scores, cursors and ids.
    pub(super) fn parse<V: FromStr>(self) -> Result<V> {
        str::from_utf8(&self.bytes()?).ok().and_then(|text| text.parse().ok()).ok_or_else(wrong_form)
    }

    pub(super) fn element<T: Element>(self) -> Result<T> {
        decode(self.bytes()?)
    }

    pub(super) fn unless_nil<V>(self, read: impl FnOnce(Answer) -> Result<V>) -> Result<Option<V>> {
        (self != Answer::Nil).then(|| read(self)).transpose()
    }

    pub(super) fn array<const N: usize>(self) -> Result<[Answer; N]> {
        self.each(Ok)?.try_into().map_err(|_| wrong_form())
    }

    pub(super) fn each<V>(self, read: impl FnMut(Answer) -> Result<V>) -> Result<Vec<V>> {
        let Answer::Array(items) = self else { return Err(wrong_form()) };
        items.into_iter().map(read).collect()
    }

    /// For an array in which two kinds of items alternate.
    pub(super) fn pairs<A, B, Pairs: FromIterator<(A, B)>>(
        self,
        first: fn(Answer) -> Result<A>,
        second: fn(Answer) -> Result<B>,
    ) -> Result<Pairs> {
        let mut items = self.each(Ok)?.into_iter();
        std::iter::from_fn(|| items.next().zip(items.next())).map(|(a, b)| Ok((first(a)?, second(b)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_replies_of_limited_depth_are_read() {
        let read = |resp: &str| Answer::of(Reply::Encoded(resp.to_owned().into()));
        let resp = "*3\r\n:-7\r\n*-1\r\n$3\r\na\r\n\r\n";
        assert_eq!(
            read(resp),
            Ok(Answer::Array(vec![Answer::Integer(-7), Answer::Nil, Answer::Bytes("a\r\n".into())]))
        );
        assert!((0..resp.len()).all(|end| read(&resp[..end]).is_err()));
        assert!(read(&"*1\r\n".repeat(100_000)).is_err());
    }
}
