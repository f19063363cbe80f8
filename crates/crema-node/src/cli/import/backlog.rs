//! The commands that have arrived from Redis, and are not in the cluster yet.
//!
//! They wait in a temporary file. Redis drops a replica that stops reading, and loading the keys can take minutes.

use super::Done;
use super::files::{cannot_buffer, temporary};
use super::replay::Batch;
use crema_core::MonoTime;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Condvar, Mutex};
use std::time::Duration;

/// An encoded [`Head`] is shorter.
const HEAD_BYTES: usize = 64;

/// Describes a batch of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    /// Its position among the primaries.
    pub(super) server: usize,
    /// Of the server's stream, after the batch.
    pub(super) offset: u64,
    pub(super) arrived: MonoTime,
    /// Commands of clients. Deletions do not count, because keys that expire cause them, too.
    pub(super) writes: u64,
}

pub(super) struct Backlog {
    queue: Mutex<Queue>,
    has_grown: Condvar,
}

/// The batches lie between the two positions.
struct Queue {
    file: File,
    start: u64,
    end: u64,
}

impl Backlog {
    pub(super) fn new() -> Done<Backlog> {
        Ok(Backlog { queue: Mutex::new(Queue { file: temporary()?, start: 0, end: 0 }), has_grown: Condvar::new() })
    }

    pub(super) fn push(&self, head: Head, batch: &Batch) -> Done {
        let (bytes, mut encoded) = (&batch.commands.bytes, [0; HEAD_BYTES]);
        postcard::to_slice(&(head, bytes.len(), batch.commands.len, batch.has_flush), &mut encoded).expect("it fits");
        let mut queue = self.queue.lock().expect("no panic while held");
        for part in [&encoded[..], bytes] {
            queue.file.write_all_at(part, queue.end).map_err(cannot_buffer)?;
            queue.end += part.len() as u64;
        }
        self.has_grown.notify_one();
        Ok(())
    }

    /// Joins the oldest batches into one. Without any, it waits up to `patience`.
    pub(super) fn take(&self, patience: Duration) -> Done<(Vec<Head>, Batch)> {
        let queue = self.queue.lock().expect("no panic while held");
        let waited = self.has_grown.wait_timeout_while(queue, patience, |queue| queue.start == queue.end);
        waited.expect("no panic while held").0.take().map_err(cannot_buffer)
    }

    pub(super) fn bytes(&self) -> u64 {
        let queue = self.queue.lock().expect("no panic while held");
        queue.end - queue.start
    }
}

impl Queue {
    fn take(&mut self) -> io::Result<(Vec<Head>, Batch)> {
        let (mut heads, mut all) = (Vec::new(), Batch::default());
        while self.start < self.end && !all.is_full() {
            let mut encoded = [0; HEAD_BYTES];
            self.file.read_exact_at(&mut encoded, self.start)?;
            let (head, len, count, has_flush): (Head, usize, usize, bool) =
                postcard::from_bytes(&encoded).map_err(io::Error::other)?;
            let before = all.commands.bytes.len();
            all.commands.bytes.resize(before + len, 0);
            self.file.read_exact_at(&mut all.commands.bytes[before..], self.start + HEAD_BYTES as u64)?;
            self.start += (HEAD_BYTES + len) as u64;
            (all.commands.len, all.has_flush) = (all.commands.len + count, has_flush);
            heads.push(head);
        }
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        }
        Ok((heads, all))
    }
}
