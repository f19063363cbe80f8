//! The receiving side of a stream: splits the bytes into frames and sends heartbeats back.
//!
//! ```text
//!  length u32 | body         a frame; on the snapshot stream the body is packed, see `packing`
//!  0 u32                     heartbeat
//! ```

use super::claims::is_id_in_use;
use super::direct::{Incoming, Lender};
use super::frames::{FrameBuffer, StreamEnd};
use super::packing::{MAX_PACKED_BYTES, is_compressed, unpack, unpacked_len};
use super::stats::add;
use super::{DriverGone, PeerBatch, PeerEvent, Shared};
use bytes::Bytes;
use crema_core::{Incarnation, NodeId, Process};
use crema_gossip::secure::Stream;
use crema_shard::Channel;
use crema_shard::message::MAX_FRAME_BYTES;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

/// Frames of this size or more share a memory budget over all connections.
pub(super) const LARGE_FRAME_BYTES: usize = 1024 * 1024;
pub(super) const LARGE_FRAMES_BUDGET_BYTES: usize = 8 * MAX_FRAME_BYTES;
/// For unpacked large frames. Readers wait for it only after [`LARGE_FRAMES_BUDGET_BYTES`], so there is no deadlock.
pub(super) const UNPACKED_BUDGET_BYTES: usize = 4 * MAX_FRAME_BYTES;
/// Bytes of one connection that may wait for the driver. A larger frame counts as this much.
pub(super) const CREDIT_BYTES: usize = 8 * 1024 * 1024;
/// The same for unpacked snapshots. It is lower, so that they do not delay urgent messages.
pub(super) const SNAPSHOT_CREDIT_BYTES: usize = 2 * 1024 * 1024;
const BATCH_EVENTS: usize = 4096;
/// What an acceptor sends in each interval.
pub(super) const HEARTBEAT: u8 = 0;
/// The same, if another process with the dialer's node id is connected.
pub(super) const ID_IN_USE: u8 = 1;

pub(super) async fn read_frames(
    shared: &Shared,
    socket: ReadHalf<Stream>,
    peer: NodeId,
    process: Process,
    channel: Channel,
    heard: impl Fn() + Send + Sync + 'static,
) -> StreamEnd {
    let (credit_bytes, most_bytes) = match channel {
        Channel::Urgent | Channel::Data => (CREDIT_BYTES, MAX_FRAME_BYTES),
        Channel::Snapshot => (SNAPSHOT_CREDIT_BYTES, MAX_PACKED_BYTES),
    };
    let mut reader = Reader {
        shared,
        peer,
        process,
        channel,
        credit: Arc::new(Semaphore::new(credit_bytes)),
        credit_bytes,
        large: None,
    };
    let (buffer, idle_timeout) = (FrameBuffer::new(most_bytes), shared.options.idle_timeout);
    let mut from = Incoming { socket, buffer, heard: Box::new(heard), last_read: Instant::now() };
    let mut silence = std::pin::pin!(sleep(idle_timeout));
    loop {
        let handed_over = match channel {
            Channel::Urgent | Channel::Data => reader.hand_over(&mut from.buffer).await,
            Channel::Snapshot => reader.hand_over_unpacked(&mut from.buffer).await,
        };
        if let Err(end) = handed_over {
            return end;
        }
        let mut patience = idle_timeout;
        if channel != Channel::Snapshot && from.buffer.awaits_small_frame() && shared.driver.takes_loans() {
            from = match reader.lend(from).await {
                Ok(returned) => returned,
                Err(end) => return end,
            };
            patience = patience.saturating_sub(from.last_read.elapsed());
            silence.as_mut().reset(Instant::now() + patience);
        }
        if let Some(len) = from.buffer.declared()
            && len >= LARGE_FRAME_BYTES
            && reader.large.is_none()
        {
            reader.large = take_credit(&shared.large_frames, len).await;
        }
        match timeout_with(patience, silence.as_mut(), from.socket.read_buf(from.buffer.room())).await {
            None => return StreamEnd::Silent,
            Some(Ok(0)) => return StreamEnd::Closed,
            Some(Ok(_)) => (from.heard)(),
            Some(Err(e)) => return e.into(),
        }
    }
}

/// As `timeout`, but reuses `timer`, because a new one costs more than a read. It must end at most `limit` from now.
pub(super) async fn timeout_with<T>(
    limit: Duration,
    mut timer: Pin<&mut Sleep>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let (end, mut work) = (Instant::now() + limit, std::pin::pin!(work));
    loop {
        tokio::select! {
            biased;
            result = work.as_mut() => return Some(result),
            () = timer.as_mut() => {
                if Instant::now() >= end {
                    return None;
                }
                timer.as_mut().reset(end);
            }
        }
    }
}

struct Reader<'a> {
    shared: &'a Shared,
    peer: NodeId,
    process: Process,
    channel: Channel,
    credit: Arc<Semaphore>,
    credit_bytes: usize,
    /// Held while a large frame arrives.
    large: Option<OwnedSemaphorePermit>,
}

impl Reader<'_> {
    /// Lets the driver read, for as long as it can. The loan follows the frames that are on their way to it.
    async fn lend(&mut self, from: Incoming) -> Result<Incoming, StreamEnd> {
        let from = Incoming { last_read: Instant::now(), ..from };
        let lender = Lender::new(from, (self.peer, self.process, self.channel), self.shared.stats.clone());
        let loan = PeerBatch::from(vec![PeerEvent::Lent(lender.0.clone())]);
        self.shared.push(loan).await.map_err(|DriverGone| StreamEnd::DriverGone)?;
        let mut from = lender.end(self.shared.options.idle_timeout).await.ok_or(StreamEnd::Closed)?;
        // The driver may have found a frame that is too large.
        self.hand_over(&mut from.buffer).await.map(|()| from)
    }

    async fn hand_over(&mut self, buffer: &mut FrameBuffer) -> Result<(), StreamEnd> {
        loop {
            let mut events = Vec::new();
            let mut bytes = 0;
            let failed = loop {
                match buffer.next() {
                    Ok(Some(frame)) => {
                        bytes += frame.len();
                        events.push(self.event(frame));
                        if events.len() >= BATCH_EVENTS {
                            break None;
                        }
                    }
                    Ok(None) => break None,
                    Err(end) => break Some(end),
                }
            };
            let full = events.len() >= BATCH_EVENTS;
            if !events.is_empty() {
                let own = self.take_own_credit(bytes).await;
                let large = self.large.take();
                self.push(events, bytes, [own, large]).await?;
            }
            if let Some(end) = failed {
                return Err(end);
            }
            if !full {
                return Ok(());
            }
        }
    }

    /// Takes the budget for each frame before unpacking it.
    async fn hand_over_unpacked(&mut self, buffer: &mut FrameBuffer) -> Result<(), StreamEnd> {
        while let Some(packed) = buffer.next()? {
            let mut large = self.large.take();
            let len = unpacked_len(&packed).ok_or(StreamEnd::Unpackable)?;
            let own = self.take_own_credit(len).await;
            let of_unpacked = if is_compressed(&packed) && len >= LARGE_FRAME_BYTES {
                take_credit(&self.shared.unpacked_frames, len).await
            } else {
                None
            };
            let frame = unpack(packed).await.ok_or(StreamEnd::Unpackable)?;
            if of_unpacked.is_some() {
                // The packed form is freed. From now on, the unpacked frame counts.
                large = of_unpacked;
            }
            self.push(vec![self.event(frame)], len, [own, large]).await?;
        }
        Ok(())
    }

    fn event(&self, frame: Bytes) -> PeerEvent {
        PeerEvent::Frame { peer: self.peer, process: self.process, channel: self.channel, frame }
    }

    async fn take_own_credit(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        take_credit(&self.credit, bytes.min(self.credit_bytes)).await
    }

    async fn push(
        &self,
        events: Vec<PeerEvent>,
        bytes: usize,
        credit: [Option<OwnedSemaphorePermit>; 2],
    ) -> Result<(), StreamEnd> {
        add(&self.shared.stats.frames_in, events.len());
        add(&self.shared.stats.bytes_in, bytes);
        let batch = PeerBatch { events, _credit: credit };
        self.shared.push(batch).await.map_err(|DriverGone| StreamEnd::DriverGone)
    }
}

/// `bytes` must not exceed the size of the budget.
async fn take_credit(budget: &Arc<Semaphore>, bytes: usize) -> Option<OwnedSemaphorePermit> {
    budget.clone().acquire_many_owned(bytes as u32).await.ok()
}

/// Says with each heartbeat whether another process of the same node is connected, too. If the socket buffer is full, the
/// unread bytes serve as heartbeats.
pub(super) async fn send_heartbeats(
    shared: &Shared,
    to: &mut WriteHalf<Stream>,
    peer: NodeId,
    incarnation: Incarnation,
    channel: Channel,
) {
    let options = shared.options.for_stream(channel, shared.options.heartbeat_timeout);
    loop {
        sleep(options.heartbeat_interval).await;
        let heartbeat = if is_id_in_use(shared, (peer, incarnation)) { ID_IN_USE } else { HEARTBEAT };
        // The reader notices errors.
        let _ = to.write_all(&[heartbeat]).await;
        let _ = to.flush().await;
    }
}
