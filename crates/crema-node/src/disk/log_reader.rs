//! Reads the entries that recovery has found, one block at a time.
//!
//! Entries come in the order in which they were first written. So the copies of old entries come first, sorted by
//! their times, and then the rest of the log. A restart needs this order to stay within its memory.

use super::log_error::LogError;
use super::recovery::{Block, Extent};
use super::segment::{self, entry_bytes};
use bytes::Bytes;
use raft::eraftpb::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A batch ends with the entry that reaches this size.
const BATCH_BYTES: usize = 256 << 10;

/// The entries of a log that was opened.
#[derive(Debug)]
pub struct LogReader {
    dir: PathBuf,
    /// The blocks to read.
    steps: VecDeque<(Block, Wanted)>,
    /// The entries of each replica that are not read yet.
    unread: BTreeMap<u64, VecDeque<Extent>>,
    /// Those of the last block, with their replicas. They share its memory.
    ready: VecDeque<(u64, Entry)>,
}

/// The entries to take from a block.
#[derive(Clone, Copy, Debug)]
enum Wanted {
    /// Those of one replica, up to this index.
    Copies {
        replica: u64,
        last: u64,
    },
    All,
}

impl Wanted {
    fn has(self, of: u64, index: u64) -> bool {
        match self {
            Wanted::Copies { replica, last } => of == replica && index <= last,
            Wanted::All => true,
        }
    }
}

impl LogReader {
    /// The writer copies the oldest segment, so a replica's copies are the start of its log, and older than all other
    /// entries. The rest stands in the order of its writes, and one pass over the blocks reads it.
    pub(super) fn new(dir: &Path, blocks: Vec<Block>, extents: BTreeMap<u64, Vec<Extent>>) -> LogReader {
        let (mut copies, mut pass_from) = (Vec::new(), u64::MAX);
        for (&replica, extents) in &extents {
            let (start, rest) = extents.split_at(extents.iter().rposition(|e| e.is_copy).map_or(0, |last| last + 1));
            // A wall clock can go back, but the extents of one replica must keep their order.
            let mut time = 0;
            for extent in start {
                time = extent.written_at.max(time);
                copies.push((time, replica, extent));
            }
            pass_from = rest.first().map_or(pass_from, |extent| pass_from.min(*extent.writes.start()));
        }
        copies.sort_by_key(|(time, ..)| *time);
        let from = |write: u64| blocks[blocks.partition_point(|block| block.writes.end <= write)..].iter().cloned();
        let mut steps = VecDeque::new();
        for (_, replica, Extent { writes, last, .. }) in copies {
            let own = from(*writes.start()).take_while(|block| block.writes.start <= *writes.end());
            steps.extend(own.map(|block| (block, Wanted::Copies { replica, last: *last })));
        }
        steps.extend(from(pass_from).map(|block| (block, Wanted::All)));
        let unread = extents.into_iter().map(|(replica, extents)| (replica, extents.into())).collect();
        LogReader { dir: dir.into(), steps, unread, ready: VecDeque::new() }
    }

    /// The next entries of one replica, with its id. `None` at the end of the log.
    ///
    /// # Errors
    /// A file cannot be read, or has changed since the log was opened.
    pub fn next_batch(&mut self) -> Result<Option<(u64, Vec<Entry>)>, LogError> {
        while self.ready.is_empty() {
            let Some((block, wanted)) = self.steps.pop_front() else { return self.check_end().map(|()| None) };
            self.read(&block, wanted)?;
        }
        let (replica, mut batch, mut bytes) = (self.ready[0].0, Vec::new(), 0);
        while bytes < BATCH_BYTES && self.ready.front().is_some_and(|(of, _)| *of == replica) {
            let (_, entry) = self.ready.pop_front().expect("checked above");
            bytes += entry_bytes(&entry);
            // An entry that the replica keeps must not keep its whole block.
            let (data, context) = (Bytes::copy_from_slice(&entry.data), Bytes::copy_from_slice(&entry.context));
            batch.push(Entry { data, context, ..entry });
        }
        Ok(Some((replica, batch)))
    }

    fn read(&mut self, block: &Block, wanted: Wanted) -> Result<(), LogError> {
        let (path, position) = (segment::path(&self.dir, block.segment), block.bytes.start as u64);
        let mut bytes = vec![0; block.bytes.len()];
        let read = File::open(&path).and_then(|file| file.read_exact_at(&mut bytes, position));
        read.map_err(|e| LogError::io(path.display(), &e))?;
        let bytes = Bytes::from(bytes);
        for write in segment::parse_part(&bytes, position, block.writes.clone()) {
            let replica = write.head.replica;
            let Some(extents) = self.unread.get_mut(&replica) else { continue };
            for entry in write.entries_in(&bytes).take_while(|entry| wanted.has(replica, entry.index)) {
                let Some(extent) = extents.front_mut() else { break };
                // These writes can also have replaced entries. Index and term identify an entry of a Raft log.
                if (entry.index, entry.term) == (extent.first, extent.term) && extent.writes.contains(&write.number) {
                    extent.first += 1;
                    if extent.first > extent.last {
                        extents.pop_front();
                    }
                    self.ready.push_back((replica, entry));
                }
            }
        }
        Ok(())
    }

    fn check_end(&self) -> Result<(), LogError> {
        match self.unread.iter().find_map(|(replica, extents)| Some((replica, extents.front()?.first))) {
            Some((replica, index)) => {
                Err(LogError::Corrupt(format!("entry {index} of replica {replica} can no longer be read")))
            }
            None => Ok(()),
        }
    }
}
