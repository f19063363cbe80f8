//! The driver uses the sockets of its peers itself, while that needs no waiting. See `docs/design/threads.md`.
//!
//! ```text
//!   writer task --idle: lends its socket--> the driver writes --the socket is full, or much is queued--> writer task
//!   reader task --between small frames----> the driver reads  --a large frame, the end, or silence-----> reader task
//! ```
//!
//! So the tasks keep all that waits: timeouts, heartbeats, budgets of memory, and the end of a connection.

use super::PeerEvent;
use super::frames::FrameBuffer;
use super::stats::{PeerStats, add};
use bytes::Bytes;
use crema_core::{NodeId, Process};
use crema_gossip::secure::Stream;
use crema_shard::Channel;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use tokio::io::{AsyncReadExt, AsyncWrite, ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::Instant;

/// A round of the driver reads about so many bytes of one stream.
const ROUND_BYTES: usize = 128 * 1024;

/// The sending half of a stream, for its task and the driver.
#[derive(Clone, Debug)]
pub(super) struct Outgoing(Arc<Mutex<WriteHalf<Stream>>>);

impl Outgoing {
    pub(super) fn new(half: WriteHalf<Stream>) -> Outgoing {
        Outgoing(Arc::new(Mutex::new(half)))
    }

    fn with<R>(&self, act: impl FnOnce(Pin<&mut WriteHalf<Stream>>) -> R) -> R {
        act(Pin::new(&mut *self.0.lock().expect("no panic while held")))
    }

    /// Fails with the bytes that the task must still write before it flushes. The task also meets any error again.
    pub(super) fn write_now(&self, bytes: &[u8]) -> Result<(), Bytes> {
        let cx = &mut Context::from_waker(Waker::noop());
        self.with(|mut socket| {
            let written =
                if let Poll::Ready(Ok(written)) = socket.as_mut().poll_write(cx, bytes) { written } else { 0 };
            let is_done = written == bytes.len() && matches!(socket.poll_flush(cx), Poll::Ready(Ok(())));
            if is_done { Ok(()) } else { Err(Bytes::copy_from_slice(&bytes[written..])) }
        })
    }
}

impl AsyncWrite for Outgoing {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.with(|socket| socket.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.with(|socket| socket.poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.with(|socket| socket.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|socket| socket.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|socket| socket.poll_shutdown(cx))
    }
}

/// The receiving half of a stream, with the bytes that are no whole frame yet.
pub(super) struct Incoming {
    pub(super) socket: ReadHalf<Stream>,
    pub(super) buffer: FrameBuffer,
    /// Shows that the peer's process is alive.
    pub(super) heard: Box<dyn Fn() + Send + Sync>,
    pub(super) last_read: Instant,
}

/// An incoming stream that the driver may read, until its task takes it back.
#[derive(Clone)]
pub struct Loan(Arc<LoanInner>);

struct LoanInner {
    incoming: Mutex<Option<Incoming>>,
    returned: Notify,
    from: (NodeId, Process, Channel),
    stats: Arc<PeerStats>,
}

impl std::fmt::Debug for Loan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Loan").field(&self.0.from).finish()
    }
}

/// The task's side of a [`Loan`]. After its end, the driver reads nothing more.
pub(super) struct Lender(pub(super) Loan);

impl Drop for Lender {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}

impl Lender {
    pub(super) fn new(incoming: Incoming, from: (NodeId, Process, Channel), stats: Arc<PeerStats>) -> Lender {
        Lender(Loan(Arc::new(LoanInner { incoming: Mutex::new(Some(incoming)), returned: Notify::new(), from, stats })))
    }

    /// Waits until the driver gives the stream back, or has read nothing for so long.
    pub(super) async fn end(self, silence: std::time::Duration) -> Option<Incoming> {
        loop {
            let end = self.0.lock().as_ref()?.last_read + silence;
            if end <= Instant::now() || tokio::time::timeout_at(end, self.0.0.returned.notified()).await.is_ok() {
                return self.0.lock().take();
            }
        }
    }
}

impl Loan {
    fn lock(&self) -> MutexGuard<'_, Option<Incoming>> {
        self.0.incoming.lock().expect("no panic while held")
    }

    /// Adds the frames that have arrived. `waker` is woken when there is more. `None` if the loan has ended.
    fn read(&self, waker: &Waker, events: &mut Vec<PeerEvent>) -> Option<()> {
        let (mut incoming, (peer, process, channel), mut bytes) = (self.lock(), self.0.from, 0);
        let Incoming { socket, buffer, heard, last_read } = incoming.as_mut()?;
        while bytes < ROUND_BYTES {
            match pin!(socket.read_buf(buffer.room())).poll(&mut Context::from_waker(waker)) {
                Poll::Pending => return Some(()),
                Poll::Ready(Ok(read @ 1..)) => (bytes, *last_read) = (bytes + read, Instant::now()),
                Poll::Ready(_) => return None,
            }
            heard();
            while let Some(frame) = buffer.next().ok()? {
                add(&self.0.stats.frames_in, 1);
                add(&self.0.stats.bytes_in, frame.len());
                events.push(PeerEvent::Frame { peer, process, channel, frame });
            }
            buffer.awaits_small_frame().then_some(())?;
        }
        waker.wake_by_ref();
        Some(())
    }
}

/// Wakes the driver, and says for which stream.
struct Readable {
    is_set: AtomicBool,
    driver: Arc<Notify>,
}

impl Wake for Readable {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        self.driver.notify_one();
    }
}

/// The streams that a driver reads.
pub(crate) struct Loans {
    all: Vec<(Loan, Arc<Readable>, Waker)>,
    driver: Arc<Notify>,
}

impl Loans {
    /// A stream with new bytes notifies `driver`.
    pub(crate) fn new(driver: Arc<Notify>) -> Loans {
        Loans { all: Vec::new(), driver }
    }

    pub(crate) fn add(&mut self, loan: Loan) {
        self.all.retain(|(loan, ..)| loan.lock().is_some());
        let readable = Arc::new(Readable { is_set: AtomicBool::new(true), driver: self.driver.clone() });
        self.all.push((loan, readable.clone(), readable.into()));
    }

    #[inline]
    pub(crate) fn are_readable(&self) -> bool {
        self.all.iter().any(|(_, readable, _)| readable.is_set.load(Ordering::Acquire))
    }

    /// Adds the frames that have arrived. Handle them before the next input: their task may already hand over later ones.
    pub(crate) fn read(&mut self, events: &mut Vec<PeerEvent>) {
        self.all.retain(|(loan, readable, waker)| {
            let is_readable = readable.is_set.load(Ordering::Relaxed) && readable.is_set.swap(false, Ordering::Acquire);
            let has_ended = is_readable && loan.read(waker, events).is_none();
            if has_ended {
                loan.0.returned.notify_one();
            }
            !has_ended
        });
    }
}
