//! The ids of a gateway's requests. An answer has only its id to say where it belongs.
//!
//! ```text
//!   kind (2 bits) | cross-shard (1 bit) | write:  whole reply (1 bit), attempt (20 bits), sequence number (40 bits)
//!                                       | read:   long (1 bit), counter
//!                                       | open:   counter
//! ```

const KIND_SHIFT: u32 = 62;
const KIND_WRITE: u64 = 0;
const KIND_READ: u64 = 1;
const KIND_OPEN: u64 = 2;
pub(crate) const CROSS_SHARD_BIT: u64 = 1 << 61;
const LONG_BIT: u64 = 1 << 60;
/// The gateway cannot use the answer `Kept`.
const WHOLE_REPLY_BIT: u64 = 1 << 60;
/// Two attempts are confused only after a million rewinds while one message is in flight.
const ATTEMPT_MASK: u64 = (1 << 20) - 1;
/// At most a window of sequence numbers is open.
const SEQ_BITS: u32 = 40;
pub(crate) const SEQ_MASK: u64 = (1 << SEQ_BITS) - 1;

/// Names reads, and requests for sessions.
#[derive(Default)]
pub(crate) struct Ids(u64);

impl Ids {
    #[inline]
    fn next(&mut self, kind: u64) -> u64 {
        self.0 += 1;
        kind << KIND_SHIFT | self.0
    }

    #[inline]
    pub(crate) fn read(&mut self) -> u64 {
        self.next(KIND_READ)
    }

    pub(crate) fn long_read(&mut self) -> u64 {
        self.next(KIND_READ) | LONG_BIT
    }

    pub(crate) fn open(&mut self) -> u64 {
        self.next(KIND_OPEN)
    }
}

#[inline]
pub(crate) fn of_write(attempt: u64, seq: u64, needs_whole_reply: bool) -> u64 {
    let whole = if needs_whole_reply { WHOLE_REPLY_BIT } else { 0 };
    KIND_WRITE << KIND_SHIFT | whole | (attempt & ATTEMPT_MASK) << SEQ_BITS | (seq & SEQ_MASK)
}

#[inline]
pub(crate) fn is_of_attempt(write: u64, attempt: u64) -> bool {
    write >> SEQ_BITS & ATTEMPT_MASK == attempt & ATTEMPT_MASK
}

pub(crate) fn is_write(id: u64) -> bool {
    id >> KIND_SHIFT == KIND_WRITE
}

#[inline]
pub(crate) fn is_of_cross_shard_session(id: u64) -> bool {
    id & CROSS_SHARD_BIT != 0
}

/// Whether it is a write whose gateway can take the reply from its own replica.
pub(crate) fn takes_kept_reply(id: u64) -> bool {
    id >> KIND_SHIFT == KIND_WRITE && id & WHOLE_REPLY_BIT == 0
}

/// How far the sequence number of a write is behind `first`.
#[inline]
pub(crate) fn distance(write: u64, first: u64) -> u64 {
    (write & SEQ_MASK).wrapping_sub(first) & SEQ_MASK
}

#[inline]
pub(crate) fn is_open(id: u64) -> bool {
    id >> KIND_SHIFT == KIND_OPEN
}

/// Whether a leader must answer the request with this id in the order of its other reads.
#[inline]
pub(crate) fn is_short_read(id: u64) -> bool {
    id >> KIND_SHIFT == KIND_READ && id & LONG_BIT == 0
}

#[inline]
pub(crate) fn is_long_read(id: u64) -> bool {
    id >> KIND_SHIFT == KIND_READ && id & LONG_BIT != 0
}

/// Whether an answer with one id also completes the request with the other.
pub(crate) fn is_same_request(id: u64, other: u64) -> bool {
    id == other || id >> KIND_SHIFT == KIND_WRITE && (id ^ other) & !(WHOLE_REPLY_BIT | ATTEMPT_MASK << SEQ_BITS) == 0
}
