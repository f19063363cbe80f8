//! Reads the replies of commands on collections, which are RESP2.

use super::{Element, decode};
use crate::embed::cache::unexpected;
use crate::embed::error::{CacheError, Result};
use bytes::{Buf, Bytes};
use crema_core::Reply;
use crema_core::command::parse_i64;
use std::str::FromStr;

/// The reply of XREADGROUP has five levels of arrays.
const MAX_DEPTH: usize = 8;
const LINE_END: &[u8] = b"\r\n";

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
            Reply::Encoded(resp) if resp.starts_with(b"-") => {
                let text = String::from_utf8_lossy(&resp[1..]);
                Err(CacheError::Invalid(text.trim_start_matches("ERR ").trim_end().to_owned()))
            }
            Reply::Encoded(mut resp) => Answer::take(&mut resp, MAX_DEPTH).ok_or_else(wrong_form),
            other => Err(unexpected(&other)),
        }
    }

    fn take(resp: &mut Bytes, depth: usize) -> Option<Answer> {
        let line = take_line(resp, resp.iter().position(|byte| *byte == b'\r')?)?;
        let (kind, rest) = line.split_first()?;
        Some(match (kind, parse_i64(rest)) {
            (b'+', _) => Answer::Bytes(line.slice(1..)),
            (b':', n) => Answer::Integer(n?),
            (b'$' | b'*', Some(-1)) => Answer::Nil,
            (b'$', len) => Answer::Bytes(take_line(resp, len?.try_into().ok()?)?),
            (b'*', len) => {
                Answer::Array((0..len?).map(|_| Answer::take(resp, depth.checked_sub(1)?)).collect::<Option<_>>()?)
            }
            _ => return None,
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

fn take_line(resp: &mut Bytes, len: usize) -> Option<Bytes> {
    resp.get(len..)?.strip_prefix(LINE_END)?;
    let line = resp.split_to(len);
    resp.advance(LINE_END.len());
    Some(line)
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
