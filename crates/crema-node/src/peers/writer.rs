//! The sending side of a stream: writes queued frames and receives the peer's heartbeats.

use super::direct::Outgoing;
use super::frames::{CHUNK_BYTES, StreamEnd};
use super::link::{PeerLink, Queue, Taken};
use super::pace::{Pace, Turn};
use super::packing::pack;
use super::reader::{ID_IN_USE, timeout_with};
use super::stats::{PeerStats, add};
use super::{PeerOptions, Shared};
use crate::clock;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use crema_gossip::secure::Stream;
use crema_shard::Channel;
use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf};
use tokio::time::{Instant, sleep_until, timeout};

const WRITE_BYTES: usize = 1024 * 1024;
/// The rate limit applies to this many bytes at once.
const SNAPSHOT_WRITE_BYTES: usize = 256 * 1024;
/// A heartbeat.
const EMPTY_FRAME: [u8; 4] = [0; 4];
/// Shorter bodies are copied into one buffer with their headers.
pub(super) const COPY_BELOW_BYTES: usize = 8 * 1024;
const WRITE_SLICES: usize = 64;

/// Frames with their headers, for a vectored write.
struct Gathered {
    scratch: BytesMut,
    chunks: VecDeque<Bytes>,
    bytes: usize,
}

impl Gathered {
    fn frame(&mut self, prefix: &[u8], body: &Bytes) {
        let len = prefix.len() + body.len();
        self.bytes += 4 + len;
        let copied = body.len() < COPY_BELOW_BYTES;
        let needed = 4 + prefix.len() + if copied { body.len() } else { 0 };
        if self.scratch.capacity() - self.scratch.len() < needed {
            // Growing this buffer would copy its content.
            self.end_piece();
            self.scratch.reserve(CHUNK_BYTES);
        }
        self.scratch.put_u32_le(len as u32);
        self.scratch.extend_from_slice(prefix);
        if copied {
            self.scratch.extend_from_slice(body);
        } else {
            self.end_piece();
            self.chunks.push_back(body.clone());
        }
    }

    fn end_piece(&mut self) {
        if !self.scratch.is_empty() {
            self.chunks.push_back(self.scratch.split().freeze());
        }
    }
}

/// How the frames of a stream reach its socket.
#[derive(Clone, Copy)]
pub(super) enum Way<'a> {
    /// They are packed, and their rate is limited.
    Paced(&'a Pace),
    /// The driver can write to the same socket, while the task is idle.
    Direct(&'a Outgoing),
}

pub(super) async fn write_frames<W: AsyncWrite + Unpin>(
    to: &mut W,
    queue: &Queue,
    way: Way<'_>,
    options: &PeerOptions,
    stats: &PeerStats,
) -> StreamEnd {
    let (pace, socket) = match way {
        Way::Paced(pace) => (Some(pace), None),
        Way::Direct(socket) => (None, Some(socket)),
    };
    let most_bytes = if pace.is_some() { SNAPSHOT_WRITE_BYTES } else { WRITE_BYTES };
    let mut frames = Vec::new();
    let mut out = Gathered { scratch: BytesMut::with_capacity(CHUNK_BYTES), chunks: VecDeque::new(), bytes: 0 };
    let mut heartbeat = std::pin::pin!(sleep_until(Instant::now() + options.heartbeat_interval));
    loop {
        match queue.take(&mut frames, most_bytes) {
            Taken::Frames => {}
            Taken::End => {
                return match to.shutdown().await {
                    Ok(()) => StreamEnd::Flushed,
                    Err(e) => e.into(),
                };
            }
            Taken::Nothing => {
                let loan = socket.map(|socket| queue.lend(socket));
                let woken = timeout_with(options.heartbeat_interval, heartbeat.as_mut(), queue.woken()).await;
                drop(loan);
                match (queue.take_rest(), woken) {
                    (Some(rest), _) => out.chunks.extend((!rest.is_empty()).then_some(rest)),
                    (None, Some(())) => continue,
                    (None, None) => out.chunks.push_back(Bytes::from_static(&EMPTY_FRAME)),
                }
            }
        }
        let bytes = frames.iter().map(Bytes::len).sum();
        match pace {
            Some(pace) if !frames.is_empty() => {
                for frame in &frames {
                    let packed = pack(frame.clone()).await;
                    out.frame(packed.prefix, &packed.body);
                }
                let turn = pace.turn(out.bytes);
                match wait_for_turn(to, queue, &turn, options).await {
                    Ok(true) => turn.take(),
                    Ok(false) => {
                        // The queue was closed. Drop these frames; the next `take` returns `End`.
                        (frames, out.chunks) = Default::default();
                        out.scratch.clear();
                        out.bytes = 0;
                        continue;
                    }
                    Err(end) => return end,
                }
                add(&stats.snapshot_bytes_out, bytes);
                add(&stats.snapshot_wire_bytes_out, out.bytes);
            }
            _ => frames.iter().for_each(|frame| out.frame(&[], frame)),
        }
        out.end_piece();
        if let Err(end) = write_chunks(to, &mut out.chunks, options.write_timeout).await {
            return end;
        }
        out.bytes = 0;
        queue.written(frames.len(), bytes);
        add(&stats.frames_out, frames.len());
        add(&stats.bytes_out, bytes);
        frames.clear();
    }
}

/// Sends heartbeats while it waits. `false` if the queue closes first.
async fn wait_for_turn<W: AsyncWrite + Unpin>(
    to: &mut W,
    queue: &Queue,
    turn: &Turn<'_>,
    options: &PeerOptions,
) -> Result<bool, StreamEnd> {
    let mut next_heartbeat = Instant::now() + options.heartbeat_interval;
    loop {
        if queue.is_closed() {
            return Ok(false);
        }
        tokio::select! {
            biased;
            () = sleep_until(turn.at()) => return Ok(true),
            () = sleep_until(next_heartbeat) => {
                write_chunks(to, &mut [Bytes::from_static(&EMPTY_FRAME)].into(), options.write_timeout).await?;
                next_heartbeat = Instant::now() + options.heartbeat_interval;
            }
            () = queue.woken() => {}
        }
    }
}

async fn write_some<W: AsyncWrite + Unpin>(to: &mut W, chunks: &VecDeque<Bytes>) -> std::io::Result<usize> {
    match chunks.len() {
        // The system call for one buffer is cheaper.
        1 => to.write(&chunks[0]).await,
        _ => {
            to.write_vectored(&Vec::from_iter(chunks.iter().take(WRITE_SLICES).map(|chunk| IoSlice::new(chunk)))).await
        }
    }
}

/// Fails if no byte is accepted within `limit`.
async fn write_chunks<W: AsyncWrite + Unpin>(
    to: &mut W,
    chunks: &mut VecDeque<Bytes>,
    limit: Duration,
) -> Result<(), StreamEnd> {
    while !chunks.is_empty() {
        let mut written = match timeout(limit, write_some(to, chunks)).await {
            Err(_) => return Err(StreamEnd::Stuck),
            Ok(Ok(0)) => return Err(StreamEnd::Closed),
            Ok(result) => result?,
        };
        while let Some(first) = chunks.front_mut() {
            if written < first.len() {
                first.advance(written);
                break;
            }
            written -= first.len();
            chunks.pop_front();
        }
    }
    // With TLS, the last bytes may still be in its buffer.
    timeout(limit, to.flush()).await.map_err(|_| StreamEnd::Stuck)?.map_err(StreamEnd::from)
}

async fn read_heartbeats(shared: &Shared, from: &mut ReadHalf<Stream>) -> StreamEnd {
    let limit = shared.options.heartbeat_timeout;
    let mut heartbeats = [0; 64];
    loop {
        match timeout(limit, from.read(&mut heartbeats)).await {
            Err(_) => return StreamEnd::Silent,
            Ok(Ok(0)) => return StreamEnd::Closed,
            Ok(Ok(read)) => {
                if heartbeats[..read].contains(&ID_IN_USE) {
                    shared.id_in_use.store(clock::mono().0, Ordering::Relaxed);
                }
            }
            Ok(Err(e)) => return e.into(),
        }
    }
}

pub(super) async fn run_writer(shared: Arc<Shared>, stream: Stream, link: PeerLink, channel: Channel) -> StreamEnd {
    let (mut from, to) = tokio::io::split(stream);
    let socket = Outgoing::new(to);
    let (mut to, way) =
        (socket.clone(), if channel == Channel::Snapshot { Way::Paced(&shared.pace) } else { Way::Direct(&socket) });
    let options = shared.options.for_stream(channel, shared.options.idle_timeout);
    let end = tokio::select! {
        end = write_frames(&mut to, link.queue(channel), way, &options, link.stats()) => end,
        end = read_heartbeats(&shared, &mut from) => end,
    };
    if matches!(end, StreamEnd::Flushed) {
        // Wait until the peer has read everything. Closing with unread heartbeats makes the kernel send a reset, and
        // the peer may lose our last frames.
        read_heartbeats(&shared, &mut from).await;
    }
    end
}
