//! How the bytes of a client travel: through a socket, or from the program that contains this node.

use crate::net::pipe::Pipe;
use crate::resp::stream::{self, ClientStream};
use bytes::BytesMut;
use std::io::{self, IoSlice};

#[derive(Debug)]
pub(crate) enum Transport {
    Socket(ClientStream),
    Program(Pipe),
}

/// Its methods are those of [`stream::Reader`].
#[derive(Debug)]
pub(crate) enum Reader<'a> {
    Socket(stream::Reader<'a>),
    Program(&'a Pipe),
}

/// Its methods are those of [`stream::Writer`].
#[derive(Debug)]
pub(crate) enum Writer<'a> {
    Socket(stream::Writer<'a>),
    Program(&'a Pipe),
}

impl Transport {
    /// Call this only once.
    pub(crate) fn split(&mut self) -> (Reader<'_>, Writer<'_>) {
        match self {
            Transport::Socket(stream) => {
                let (reader, writer) = stream.split();
                (Reader::Socket(reader), Writer::Socket(writer))
            }
            Transport::Program(pipe) => (Reader::Program(pipe), Writer::Program(pipe)),
        }
    }
}

impl Reader<'_> {
    #[inline]
    pub(crate) async fn read_buf(&mut self, buf: &mut BytesMut) -> io::Result<usize> {
        match self {
            Reader::Socket(socket) => socket.read_buf(buf).await,
            Reader::Program(pipe) => {
                // A socket does the same, so that a fast client does not keep the thread.
                tokio::task::coop::consume_budget().await;
                Ok(pipe.read_into(buf).await)
            }
        }
    }

    pub(crate) async fn readable(&mut self) -> io::Result<()> {
        match self {
            Reader::Socket(socket) => socket.readable().await?,
            Reader::Program(pipe) => pipe.readable().await,
        }
        Ok(())
    }

    pub(crate) fn unread(&self) -> usize {
        match self {
            Reader::Socket(socket) => socket.unread(),
            Reader::Program(pipe) => pipe.unread(),
        }
    }

    #[inline]
    pub(crate) fn held(&self) -> usize {
        if let Reader::Socket(socket) = self { socket.held() } else { 0 }
    }
}

impl Writer<'_> {
    #[inline]
    pub(crate) fn try_write(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Writer::Socket(socket) => socket.try_write(bytes),
            Writer::Program(pipe) => pipe.try_write(bytes),
        }
    }

    pub(crate) async fn writable(&self) -> io::Result<()> {
        match self {
            Writer::Socket(socket) => socket.writable().await?,
            Writer::Program(pipe) => std::future::poll_fn(|cx| pipe.poll_writable(cx)).await,
        }
        Ok(())
    }

    /// For a connection that has no queue any more. Fails if the client reads nothing for so long.
    pub(crate) async fn write_all(&self, mut bytes: &[u8], patience: std::time::Duration) -> io::Result<()> {
        const WRITE_BYTES: usize = 256 * 1024;
        while !bytes.is_empty() {
            tokio::time::timeout(patience, self.writable()).await??;
            match self.try_write(&[IoSlice::new(&bytes[..bytes.len().min(WRITE_BYTES)])]) {
                Ok(written) => bytes = &bytes[written..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            // This can be the thread of the driver.
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
