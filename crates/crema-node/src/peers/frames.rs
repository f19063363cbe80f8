//! Divides the bytes of a stream into frames.

use bytes::{Buf, Bytes, BytesMut};

/// Size of a read buffer. A larger frame gets its own buffer.
pub(super) const CHUNK_BYTES: usize = 64 * 1024;
const LEAST_ROOM_BYTES: usize = 4 * 1024;

#[derive(Debug, thiserror::Error)]
pub(super) enum StreamEnd {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("closed by the other side")]
    Closed,
    #[error("no heartbeat from the other side")]
    Silent,
    #[error("the other side accepts no data")]
    Stuck,
    #[error("a frame of {0} bytes is too large")]
    Oversize(usize),
    #[error("a frame cannot be unpacked")]
    Unpackable,
    #[error("all frames are written")]
    Flushed,
    #[error("the driver has stopped")]
    DriverGone,
}

#[derive(Debug)]
pub(super) struct FrameBuffer {
    pub(super) buf: BytesMut,
    most_bytes: usize,
}

impl FrameBuffer {
    pub(super) fn new(most_bytes: usize) -> FrameBuffer {
        FrameBuffer { buf: BytesMut::with_capacity(CHUNK_BYTES), most_bytes }
    }

    pub(super) fn declared(&self) -> Option<usize> {
        self.buf.first_chunk().map(|header| u32::from_le_bytes(*header) as usize)
    }

    /// Whether the next frame needs no buffer of its own, as far as that is known.
    pub(super) fn awaits_small_frame(&self) -> bool {
        4 + self.declared().unwrap_or(0) <= CHUNK_BYTES
    }

    pub(super) fn next(&mut self) -> Result<Option<Bytes>, StreamEnd> {
        while let Some(len) = self.declared() {
            if len > self.most_bytes {
                return Err(StreamEnd::Oversize(len));
            }
            if self.buf.len() < 4 + len {
                break;
            }
            self.buf.advance(4);
            if len > 0 {
                return Ok(Some(self.buf.split_to(len).freeze()));
            }
        }
        Ok(None)
    }

    /// Grows at most to twice the received bytes, so a forged header alone cannot allocate memory.
    pub(super) fn room(&mut self) -> &mut BytesMut {
        let (len, spare) = (self.buf.len(), self.buf.capacity() - self.buf.len());
        let whole = 4 + self.declared().unwrap_or(0);
        if whole > CHUNK_BYTES {
            if spare == 0 {
                let mut larger = BytesMut::with_capacity(whole.min(2 * len).max(CHUNK_BYTES));
                larger.extend_from_slice(&self.buf);
                self.buf = larger;
            }
        } else if spare < LEAST_ROOM_BYTES || len + spare < whole {
            self.buf.reserve(CHUNK_BYTES - len);
        }
        &mut self.buf
    }
}
