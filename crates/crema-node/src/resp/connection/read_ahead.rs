//! Takes the commands of a client that does not read its replies yet.
//!
//! Libraries such as redis-py write a whole pipeline before they read. If the connection stopped reading when its
//! output is full, each side would wait for the other.

use bytes::BytesMut;
use std::collections::VecDeque;

pub(super) const PIECE_BYTES: usize = 64 * 1024;
/// Read also while memory is short, to learn whether the client still writes.
const LEAST_BYTES: usize = PIECE_BYTES / 4;

/// Bytes behind the read buffer. In pieces, because a long buffer would be copied each time it grows.
#[derive(Default)]
pub(super) struct ReadAhead {
    pieces: VecDeque<BytesMut>,
    allocated: usize,
}

impl ReadAhead {
    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Bytes of input.
    pub(super) fn len(&self) -> usize {
        self.pieces.iter().map(BytesMut::len).sum()
    }

    /// Bytes of memory.
    pub(super) fn held(&self) -> usize {
        self.allocated
    }

    /// A buffer with room at its end.
    pub(super) fn tail(&mut self) -> &mut BytesMut {
        if self.pieces.back().is_none_or(|last| last.len() == last.capacity()) {
            self.pieces.push_back(BytesMut::with_capacity(if self.is_empty() { LEAST_BYTES } else { PIECE_BYTES }));
        }
        self.allocated = LEAST_BYTES + (self.pieces.len() - 1) * PIECE_BYTES;
        self.pieces.back_mut().expect("there is a piece")
    }

    pub(super) fn has_full_piece(&self) -> bool {
        self.pieces.front().is_some_and(|first| first.len() == first.capacity())
    }

    /// Moves the next piece to the read buffer. Adds its length to `fed`. Returns whether there was one.
    pub(super) fn feed(&mut self, buf: &mut BytesMut, fed: &mut u64) -> bool {
        let Some(piece) = self.pieces.pop_front() else { return false };
        buf.extend_from_slice(&piece);
        *fed += piece.len() as u64;
        self.allocated = self.pieces.len() * PIECE_BYTES;
        if self.is_empty() {
            self.pieces = VecDeque::new();
        }
        true
    }
}
