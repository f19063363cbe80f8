//! The driver's link to a peer, with one bounded queue per stream.
//!
//! ```text
//!  driver -- send --> queue --flush, once per round--> the socket, if the writer task has lent it
//!                       |                          \--> take -- writer task -- written
//!                       `-- close: drops queued frames; drain: accepts no more, writes the rest
//! ```

use super::PeerOptions;
use super::direct::Outgoing;
use super::stats::{PeerStats, add};
use bytes::Bytes;
use crema_core::{Incarnation, NodeId};
use crema_shard::Channel;
use crema_shard::message::MAX_FRAME_BYTES;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;

const WRITE_FRAMES: usize = 1024;

/// This many queued bytes wake the writer without a flush.
const WAKE_BYTES: usize = 256 * 1024;

/// The driver writes at most so many bytes itself. The task copies less.
const DIRECT_BYTES: usize = 64 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The peer is too slow. Send less.
    #[error("the queue to the peer is full")]
    Full,
    /// Wait for the next [`PeerEvent::Up`](super::PeerEvent::Up).
    #[error("the link to the peer is down")]
    Down,
    /// A bug in the caller.
    #[error("a frame must not have {0} bytes")]
    Size(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueState {
    Open,
    /// Accepts no more frames, but writes the queued ones.
    Draining,
    Closed,
}

#[derive(Debug)]
pub(super) struct QueueInner {
    pub(super) frames: VecDeque<Bytes>,
    /// Queued or being written, like `count`.
    pub(super) bytes: usize,
    pub(super) count: usize,
    /// Bytes since the writer was last woken.
    pub(super) unflushed: usize,
    state: QueueState,
    /// While the writer task waits.
    socket: Option<Outgoing>,
    /// Frames with their headers, for that socket.
    scratch: Vec<u8>,
    /// What the socket has not taken of them. The task writes it first.
    rest: Option<Bytes>,
}

/// The driver may use the socket until this is dropped.
pub(super) struct LentSocket<'a>(&'a Queue);

impl Drop for LentSocket<'_> {
    fn drop(&mut self) {
        self.0.lock().socket = None;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Taken {
    Frames,
    Nothing,
    End,
}

#[derive(Debug)]
pub(super) struct Queue {
    pub(super) inner: Mutex<QueueInner>,
    pub(super) wake: Notify,
    pub(super) max_bytes: usize,
    pub(super) max_frames: usize,
}

impl Queue {
    pub(super) fn new(max_bytes: usize, max_frames: usize) -> Queue {
        let (frames, socket, scratch, rest) = Default::default();
        let inner =
            QueueInner { frames, bytes: 0, count: 0, unflushed: 0, state: QueueState::Open, socket, scratch, rest };
        Queue { inner: Mutex::new(inner), wake: Notify::new(), max_bytes, max_frames }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, QueueInner> {
        self.inner.lock().expect("no panic while held")
    }

    pub(super) fn push(&self, frame: Bytes) -> Result<(), SendError> {
        if frame.is_empty() || frame.len() > MAX_FRAME_BYTES {
            return Err(SendError::Size(frame.len()));
        }
        let mut q = self.lock();
        if q.state != QueueState::Open {
            return Err(SendError::Down);
        }
        // Otherwise a frame above the limit could never be sent.
        if q.count > 0 && (q.bytes.saturating_add(frame.len()) > self.max_bytes || q.count >= self.max_frames) {
            return Err(SendError::Full);
        }
        q.bytes += frame.len();
        q.count += 1;
        q.unflushed += frame.len();
        q.frames.push_back(frame);
        if q.unflushed >= WAKE_BYTES {
            q.unflushed = 0;
            drop(q);
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Writes the queued frames, or wakes the task for them.
    pub(super) fn flush(&self, stats: &PeerStats) {
        let mut guard = self.lock();
        let q = &mut *guard;
        if std::mem::take(&mut q.unflushed) == 0 {
            return;
        }
        if let Some(socket) = q.socket.as_ref().filter(|_| q.rest.is_none() && (1..=DIRECT_BYTES).contains(&q.bytes)) {
            q.scratch.clear();
            for frame in q.frames.drain(..) {
                q.scratch.extend_from_slice(&(frame.len() as u32).to_le_bytes());
                q.scratch.extend_from_slice(&frame);
            }
            add(&stats.frames_out, std::mem::take(&mut q.count));
            add(&stats.bytes_out, std::mem::take(&mut q.bytes));
            q.rest = socket.write_now(&q.scratch).err();
            if q.rest.is_none() {
                return;
            }
        }
        drop(guard);
        self.wake.notify_one();
    }

    /// For a task that has written all frames that it has taken. Call [`Queue::take_rest`] afterwards.
    pub(super) fn lend(&self, socket: &Outgoing) -> LentSocket<'_> {
        self.lock().socket = Some(socket.clone());
        LentSocket(self)
    }

    pub(super) fn take_rest(&self) -> Option<Bytes> {
        self.lock().rest.take()
    }

    /// Takes up to about `most_bytes`. The frames count as queued until [`Queue::written`].
    pub(super) fn take(&self, into: &mut Vec<Bytes>, most_bytes: usize) -> Taken {
        let mut q = self.lock();
        let mut bytes = 0;
        while bytes < most_bytes && into.len() < WRITE_FRAMES {
            let Some(frame) = q.frames.pop_front() else {
                break;
            };
            bytes += frame.len();
            into.push(frame);
        }
        match q.state {
            QueueState::Closed => Taken::End,
            _ if !into.is_empty() => Taken::Frames,
            QueueState::Draining => Taken::End,
            QueueState::Open => Taken::Nothing,
        }
    }

    pub(super) fn written(&self, frames: usize, bytes: usize) {
        let mut q = self.lock();
        // After a close, these frames are already counted as dropped.
        q.bytes = q.bytes.saturating_sub(bytes);
        q.count = q.count.saturating_sub(frames);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lock().state == QueueState::Closed
    }

    pub(super) async fn woken(&self) {
        self.wake.notified().await;
    }

    pub(super) fn drain(&self) {
        let mut q = self.lock();
        if q.state == QueueState::Open {
            q.state = QueueState::Draining;
        }
        drop(q);
        self.wake.notify_one();
    }

    /// Returns the number of dropped frames.
    pub(super) fn close(&self) -> usize {
        let mut q = self.lock();
        q.state = QueueState::Closed;
        let lost = std::mem::take(&mut q.count);
        q.bytes = 0;
        let frames = std::mem::take(&mut q.frames);
        drop(q);
        // Free the memory outside the lock, because the driver may wait for the lock.
        drop(frames);
        self.wake.notify_one();
        lost
    }
}

#[derive(Debug)]
struct LinkInner {
    pub(super) peer: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) queues: [Queue; Channel::ALL.len()],
    pub(super) stats: Arc<PeerStats>,
}

/// All clones close together.
#[derive(Clone, Debug)]
pub struct PeerLink {
    inner: Arc<LinkInner>,
}

impl PeerLink {
    pub(super) fn new(
        peer: NodeId,
        incarnation: Incarnation,
        options: &PeerOptions,
        stats: Arc<PeerStats>,
    ) -> PeerLink {
        let queues = Channel::ALL.map(|channel| {
            let most_bytes = match channel {
                Channel::Urgent => options.urgent_queue_bytes,
                Channel::Data => options.data_queue_bytes,
                Channel::Snapshot => options.snapshot_queue_bytes,
            };
            Queue::new(most_bytes, options.queue_frames)
        });
        PeerLink { inner: Arc::new(LinkInner { peer, incarnation, queues, stats }) }
    }

    #[cfg(test)]
    pub(crate) fn detached(peer: NodeId, incarnation: Incarnation, options: &PeerOptions) -> PeerLink {
        PeerLink::new(peer, incarnation, options, Arc::default())
    }

    #[cfg(test)]
    pub(crate) fn take_queued(&self, channel: Channel) -> Vec<Bytes> {
        let mut out = Vec::new();
        self.queue(channel).take(&mut out, usize::MAX);
        self.queue(channel).written(out.len(), out.iter().map(Bytes::len).sum());
        out
    }

    /// Whether the writer has been woken for all queued frames.
    #[cfg(test)]
    pub(crate) fn flushed(&self, channel: Channel) -> bool {
        self.queue(channel).lock().unflushed == 0
    }

    pub(super) fn stats(&self) -> &PeerStats {
        &self.inner.stats
    }

    pub(super) fn queue(&self, channel: Channel) -> &Queue {
        &self.inner.queues[channel as usize]
    }

    pub fn peer(&self) -> NodeId {
        self.inner.peer
    }

    pub fn incarnation(&self) -> Incarnation {
        self.inner.incarnation
    }

    /// Does not block. The frame is sent at the next [`PeerLink::flush`] or earlier.
    pub fn send(&self, channel: Channel, frame: Bytes) -> Result<(), SendError> {
        self.queue(channel).push(frame).inspect_err(|_| add(&self.inner.stats.drops, 1))
    }

    /// Call it once per driver round: a write costs more than queuing a hundred frames.
    pub fn flush(&self, channel: Channel) {
        self.queue(channel).flush(&self.inner.stats);
    }

    /// Drops snapshot frames: their rate is limited, so they would delay the shutdown.
    pub(super) fn drain(&self) {
        self.queue(Channel::Urgent).drain();
        self.queue(Channel::Data).drain();
        add(&self.inner.stats.drops, self.queue(Channel::Snapshot).close());
    }

    pub(super) fn close(&self) {
        let lost: usize = self.inner.queues.iter().map(Queue::close).sum();
        add(&self.inner.stats.drops, lost);
    }
}
