//! The reply of a command on collections, in RESP2 or RESP3.

use super::Done;
use crate::error::OpError;
use crate::reply::Reply;

/// Room that a reply gets first.
const FIRST_BYTES: usize = 192;

/// Stops to grow at its limit. The command then fails, so a write calls [`Output::check`] before it changes anything.
pub(crate) struct Output {
    bytes: Vec<u8>,
    /// The reply, if it is only a number. That needs no allocation.
    only_number: Option<i64>,
    max_bytes: usize,
    is_too_large: bool,
    resp3: bool,
}

/// The start of an array whose length is not known yet.
#[must_use]
pub(crate) struct OpenArray(usize);

impl Output {
    pub(super) fn new(resp3: bool, max_bytes: usize) -> Output {
        Output { bytes: Vec::new(), only_number: None, max_bytes, is_too_large: false, resp3 }
    }

    pub(crate) fn is_resp3(&self) -> bool {
        self.resp3
    }

    /// Bytes that the reply can still get.
    pub(crate) fn room(&self) -> usize {
        self.max_bytes.saturating_sub(self.bytes.len())
    }

    /// Fails if the reply has become too large.
    pub(crate) fn check(&self) -> Done {
        if self.is_too_large { Err(OpError::ReplyTooLarge.into()) } else { Ok(()) }
    }

    pub(crate) fn ok(&mut self) {
        self.put([b"+OK\r\n"]);
    }

    pub(crate) fn int(&mut self, n: i64) {
        if self.bytes.is_empty() {
            self.only_number = Some(n);
        } else {
            self.put([Line::new(b':', n).bytes()]);
        }
    }

    /// A number of things, or 1 for `true`.
    pub(crate) fn count(&mut self, n: impl Into<usize>) {
        self.int(n.into() as i64);
    }

    pub(crate) fn bulk(&mut self, bytes: &[u8]) {
        self.put([Line::new(b'$', bytes.len() as i64).bytes(), bytes, b"\r\n"]);
    }

    pub(crate) fn bulk_or_nil(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.nil(),
        }
    }

    /// The text of a floating-point number.
    pub(crate) fn double(&mut self, text: &[u8]) {
        if self.resp3 { self.put([b",", text, b"\r\n"]) } else { self.bulk(text) }
    }

    pub(crate) fn nil(&mut self) {
        self.put([if self.resp3 { b"_\r\n" } else { b"$-1\r\n" }]);
    }

    pub(crate) fn nil_array(&mut self) {
        self.put([if self.resp3 { b"_\r\n" } else { b"*-1\r\n" }]);
    }

    pub(crate) fn array(&mut self, len: usize) {
        self.put([Line::new(b'*', len as i64).bytes()]);
    }

    pub(crate) fn set(&mut self, len: usize) {
        if self.resp3 { self.put([Line::new(b'~', len as i64).bytes()]) } else { self.array(len) }
    }

    pub(crate) fn map(&mut self, pairs: usize) {
        if self.resp3 { self.put([Line::new(b'%', pairs as i64).bytes()]) } else { self.array(2 * pairs) }
    }

    pub(crate) fn begin_array(&mut self) -> OpenArray {
        let start = self.bytes.len();
        self.put([b"*"]);
        OpenArray(start)
    }

    pub(crate) fn end_array(&mut self, start: OpenArray, len: usize) {
        self.end(start, b'*', len);
    }

    /// Only for RESP3.
    pub(crate) fn end_as_map(&mut self, start: OpenArray, pairs: usize) {
        self.end(start, b'%', pairs);
    }

    fn end(&mut self, OpenArray(start): OpenArray, kind: u8, len: usize) {
        if !self.is_too_large {
            self.bytes.splice(start..=start, Line::new(kind, len as i64).bytes().iter().copied());
            self.is_too_large = self.bytes.len() > self.max_bytes;
        }
    }

    #[inline]
    fn put<const N: usize>(&mut self, parts: [&[u8]; N]) {
        let more: usize = parts.iter().map(|part| part.len()).sum();
        self.is_too_large |= self.bytes.len() + more > self.max_bytes;
        if !self.is_too_large {
            self.bytes.reserve(if self.bytes.is_empty() { more.max(FIRST_BYTES) } else { more });
            parts.iter().for_each(|part| self.bytes.extend_from_slice(part));
        }
    }

    pub(super) fn finish(mut self) -> Reply {
        if self.bytes.len() > FIRST_BYTES {
            // Only the length of a reply counts as its memory.
            self.bytes.shrink_to_fit();
        }
        self.only_number.map_or_else(|| Reply::Encoded(self.bytes.into()), Reply::Int)
    }
}

/// A line of RESP with a type and a number, such as `*3`.
pub struct Line {
    text: [u8; 24],
    start: usize,
}

impl Line {
    /// Formats the line.
    #[inline]
    pub fn new(kind: u8, n: i64) -> Line {
        let mut line = Line { text: [0; 24], start: 24 };
        line.prepend(b'\n');
        line.prepend(b'\r');
        let mut rest = n.unsigned_abs();
        loop {
            line.prepend(b'0' + (rest % 10) as u8);
            rest /= 10;
            if rest == 0 {
                break;
            }
        }
        if n < 0 {
            line.prepend(b'-');
        }
        line.prepend(kind);
        line
    }

    /// With the line end.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.text[self.start..]
    }

    #[inline]
    fn prepend(&mut self, byte: u8) {
        self.start -= 1;
        self.text[self.start] = byte;
    }
}
