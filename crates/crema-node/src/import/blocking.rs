//! Lets a thread use a socket of a runtime.

use crate::net::tls::Stream;
use std::io::{self, Read, Write};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;

/// For a read or a write that makes no progress. Long commands get five minutes.
const STALLED: Duration = Duration::from_secs(360);

pub(super) struct Blocking {
    pub(super) socket: Box<dyn Stream>,
    pub(super) runtime: Handle,
}

fn wait<T>(runtime: &Handle, io: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    runtime.block_on(async { tokio::time::timeout(STALLED, io).await? })
}

impl Read for Blocking {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        wait(&self.runtime, self.socket.read(buffer))
    }
}

impl Write for Blocking {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        wait(&self.runtime, self.socket.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        wait(&self.runtime, self.socket.flush())
    }
}
