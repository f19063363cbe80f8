//! A large entry of a job becomes many small ones. The last of them has the effect of the whole entry. They need cluster
//! version 13. See `docs/design/large-values.md`.

use crate::error::CodecError;
use crate::limits::{MAX_UPLOAD_BYTES, request_limits};
use crate::wire::take;
use bytes::Bytes;

pub(super) const KIND_CHUNK: u8 = 13;

/// An entry with a part of a large entry.
#[derive(Clone, Copy, Debug)]
pub struct Chunk<'a> {
    /// Bytes of the large entry.
    pub total: u64,
    /// Bytes of the earlier chunks.
    pub at: u64,
    /// The part.
    pub bytes: &'a [u8],
}

impl<'a> Chunk<'a> {
    pub(super) fn take(rest: &mut &'a [u8]) -> Result<Self, CodecError> {
        let (total, at) = take(rest)?;
        let bytes = std::mem::take(rest);
        let fits = total <= MAX_UPLOAD_BYTES as u64 && at < total;
        if fits { Ok(Chunk { total, at, bytes }) } else { Err(CodecError::Malformed) }
    }
}

/// An entry whose end may be shared with a message. As an iterator, it returns the entries with its chunks.
#[derive(Clone, Debug)]
pub struct LargeEntry {
    parts: [Bytes; 2],
    at: u64,
}

impl LargeEntry {
    /// `body` follows `head`.
    pub fn new(head: Bytes, body: Bytes) -> LargeEntry {
        LargeEntry { parts: [head, body], at: 0 }
    }

    /// Bytes that no chunk has taken.
    pub fn left(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// As one entry.
    pub fn whole(self) -> Bytes {
        let [head, body] = self.parts;
        if body.is_empty() { head } else { [head, body].concat().into() }
    }
}

impl From<Bytes> for LargeEntry {
    fn from(entry: Bytes) -> LargeEntry {
        LargeEntry::new(entry, Bytes::new())
    }
}

impl Iterator for LargeEntry {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let total = self.at + self.left() as u64;
        let part = self.parts.iter_mut().find(|part| !part.is_empty())?;
        let chunk = part.split_to(part.len().min(request_limits().chunk_bytes));
        let entry = Chunk { total, at: self.at, bytes: &chunk }.encode();
        self.at += chunk.len() as u64;
        Some(entry)
    }
}
