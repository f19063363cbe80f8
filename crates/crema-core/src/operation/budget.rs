//! What a request may spend on its replies and its execution. See `docs/design/limits.md`.

use super::work::Work;
use crate::error::OpError;
use crate::limits::{PLAIN_REPLY_BYTES, RequestLimits};
use crate::reply::{Reply, ReplyRef};

/// Copying and hashing so many bytes is one unit of [`Work`].
const TOUCHED_BYTES_PER_UNIT: usize = 64;
const STEPS_PER_UNIT: usize = 8;
/// For what replies need beside their values. With it, those of a request still fit into one chunk of a snapshot.
const REPLY_SLACK: usize = 64 * 1024;

/// Bytes and time that a request has for its replies and its execution.
pub(crate) struct Budget {
    limits: RequestLimits,
    left: usize,
    /// The sum of [`Reply::size`] so far.
    reply_size: usize,
    /// A handler has reached a limit whose error is no [`OpError`].
    pub(crate) exceeded: bool,
    /// Most bytes of the shard that the request has asked for.
    pub(crate) peak: u64,
    /// The client's limit. Replies beyond it are counted, but not copied.
    room: usize,
    /// Left for operations that take long for their size.
    steps: usize,
    /// Of commands on collections.
    pub(crate) work: Work,
    /// Bytes that operations have copied or hashed. Other work counts as the bytes that take as long.
    touched: usize,
    /// Bytes of values that were copied into replies.
    copied: usize,
}

/// Some milliseconds, in which each replica does nothing else. Enough for LCS of two values with 1,024 bytes.
const MAX_STEPS: usize = 1025 * 1025;

impl Budget {
    pub(crate) fn new(room: usize) -> Self {
        Budget::with(RequestLimits::REAL, room)
    }

    /// For a request in a log entry, and its draft.
    #[inline]
    pub(crate) fn of_request(room: usize) -> Self {
        Budget::with(crate::mutant::request_limits(), room)
    }

    /// Operations fail beyond these lower limits.
    pub(crate) fn limited(reply_bytes: usize, work: usize) -> Self {
        Budget { left: reply_bytes, work: Work::new(work), ..Budget::new(PLAIN_REPLY_BYTES) }
    }

    #[inline]
    fn with(limits: RequestLimits, room: usize) -> Self {
        let (left, work) = (limits.reply_bytes, Work::new(limits.work));
        Budget {
            limits,
            left,
            reply_size: 0,
            exceeded: false,
            peak: 0,
            room,
            steps: MAX_STEPS,
            work,
            touched: 0,
            copied: 0,
        }
    }

    pub(crate) fn used(&self) -> usize {
        self.limits.reply_bytes - self.left
    }

    /// Some replies cannot fail by themselves, such as errors and those of scripts.
    pub(crate) fn add_reply(&mut self, size: usize) -> Result<(), OpError> {
        self.reply_size += size;
        if self.reply_size <= self.limits.reply_bytes + REPLY_SLACK { Ok(()) } else { Err(OpError::ReplyTooLarge) }
    }

    /// The client's limit.
    pub(crate) fn room(&self) -> usize {
        self.room
    }

    pub(crate) fn left(&self) -> usize {
        self.left
    }

    pub(crate) fn take(&mut self, bytes: usize) -> Result<(), OpError> {
        self.left = self.left.checked_sub(bytes).ok_or(OpError::ReplyTooLarge)?;
        Ok(())
    }

    /// All counted time so far, in units of [`Work`].
    pub(crate) fn all_work(&self) -> usize {
        self.work_beside_copies() + self.copied / TOUCHED_BYTES_PER_UNIT
    }

    /// For reads outside the log. The memory of their clients limits how many values they copy at once.
    pub(crate) fn work_beside_copies(&self) -> usize {
        self.work.used() + (MAX_STEPS - self.steps) / STEPS_PER_UNIT + self.touched / TOUCHED_BYTES_PER_UNIT
    }

    /// Fails if the request has taken too long for a further operation.
    pub(crate) fn check_work(&self) -> Result<(), OpError> {
        if self.all_work() <= self.limits.work { Ok(()) } else { Err(OpError::TooMuchWork) }
    }

    #[inline]
    pub(crate) fn touch(&mut self, bytes: usize) {
        self.touched += bytes;
    }

    /// Counts units of [`Work`] that are done already.
    pub(crate) fn spend(&mut self, units: usize) {
        self.touch(units * TOUCHED_BYTES_PER_UNIT);
    }

    /// Call this before the steps.
    pub(crate) fn take_steps(&mut self, steps: usize) -> Result<(), OpError> {
        self.steps = self.steps.checked_sub(steps).ok_or(OpError::TooMuchWork)?;
        Ok(())
    }

    /// Counts bytes even beyond the limit.
    pub(crate) fn take_found(&mut self, bytes: usize) {
        self.left = self.left.saturating_sub(bytes);
    }

    pub(crate) fn copy(&mut self, reply: ReplyRef<'_>) -> Result<Reply, OpError> {
        let ReplyRef::Bulk(value) = reply else { return Ok(reply.to_reply()) };
        self.take(value.len())?;
        self.copied += value.len();
        Ok(if self.used() <= self.room { reply.to_reply() } else { Reply::Nil })
    }
}
