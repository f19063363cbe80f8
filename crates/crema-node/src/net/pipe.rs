//! A connection within this process. It needs no system call, so it also works in a simulation.
//!
//! The one of tokio cannot say when it is ready without reading or writing.

use bytes::{Buf, BytesMut};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Of each direction.
const CAPACITY: usize = 64 * 1024;

/// One end. Dropping it closes both directions.
#[derive(Debug)]
pub(crate) struct Pipe {
    incoming: Arc<Mutex<Direction>>,
    outgoing: Arc<Mutex<Direction>>,
}

#[derive(Debug, Default)]
struct Direction {
    bytes: BytesMut,
    is_closed: bool,
    /// The reader while there are no bytes, or the writer while there is no room.
    waiting: Option<Waker>,
}

impl Direction {
    fn wait_unless(&mut self, is_ready: bool, cx: &Context<'_>) -> Poll<()> {
        if is_ready || self.is_closed {
            return Poll::Ready(());
        }
        self.waiting = Some(cx.waker().clone());
        Poll::Pending
    }

    fn wake(&mut self) {
        self.waiting.take().into_iter().for_each(Waker::wake);
    }
}

fn lock(direction: &Mutex<Direction>) -> MutexGuard<'_, Direction> {
    direction.lock().unwrap_or_else(PoisonError::into_inner)
}

fn close(direction: &Mutex<Direction>) {
    let mut direction = lock(direction);
    direction.is_closed = true;
    direction.wake();
}

impl Pipe {
    pub(crate) fn pair() -> (Pipe, Pipe) {
        let (there, back): (Arc<Mutex<Direction>>, Arc<Mutex<Direction>>) = Default::default();
        (Pipe { incoming: back.clone(), outgoing: there.clone() }, Pipe { incoming: there, outgoing: back })
    }

    pub(crate) fn unread(&self) -> usize {
        lock(&self.incoming).bytes.len()
    }

    pub(crate) async fn readable(&self) {
        poll_fn(|cx| self.poll_take(cx, 0, |_| {})).await;
    }

    /// Fills the room in `buf`. Returns 0 at the end. Cancel-safe.
    pub(crate) async fn read_into(&self, buf: &mut BytesMut) -> usize {
        let room = (buf.capacity() - buf.len()).max(1);
        poll_fn(|cx| self.poll_take(cx, room, |bytes| buf.extend_from_slice(bytes))).await
    }

    fn poll_take(&self, cx: &Context<'_>, most: usize, take: impl FnOnce(&[u8])) -> Poll<usize> {
        let incoming = &mut *lock(&self.incoming);
        ready!(incoming.wait_unless(!incoming.bytes.is_empty(), cx));
        let len = incoming.bytes.len().min(most);
        take(&incoming.bytes[..len]);
        incoming.bytes.advance(len);
        incoming.wake();
        Poll::Ready(len)
    }

    pub(crate) fn poll_writable(&self, cx: &Context<'_>) -> Poll<()> {
        let outgoing = &mut *lock(&self.outgoing);
        outgoing.wait_unless(outgoing.bytes.len() < CAPACITY, cx)
    }

    pub(crate) fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let outgoing = &mut *lock(&self.outgoing);
        let before = outgoing.bytes.len();
        match (outgoing.is_closed, before) {
            (true, _) => return Err(io::ErrorKind::BrokenPipe.into()),
            (_, CAPACITY..) => return Err(io::ErrorKind::WouldBlock.into()),
            _ => {}
        }
        for part in parts {
            outgoing.bytes.extend_from_slice(&part[..part.len().min(CAPACITY - outgoing.bytes.len())]);
        }
        outgoing.wake();
        Ok(outgoing.bytes.len() - before)
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        [&self.incoming, &self.outgoing].into_iter().for_each(|direction| close(direction));
    }
}

impl AsyncRead for Pipe {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll_take(cx, buf.remaining(), |bytes| buf.put_slice(bytes)).map(|_| Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_writable(cx).map(|()| self.try_write(&[IoSlice::new(bytes)]))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        close(&self.outgoing);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn more_bytes_than_it_holds_arrive_before_its_end() {
        let ((mut near, mut far), sent) = (Pipe::pair(), Vec::from_iter((0..5 * CAPACITY).map(|i| (i % 251) as u8)));
        let mut received = Vec::new();
        let send = async { near.write_all(&sent).await.and(near.shutdown().await) };
        tokio::try_join!(send, far.read_to_end(&mut received)).unwrap();
        assert!(received == sent);
        far.write_all(b"still open").await.unwrap();
        drop(near);
        assert_eq!(far.write_all(b"x").await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
