//! The format of a log segment: writes of replicas, one after another.
//!
//! ```text
//!   write:   head | entries | the same head again
//!   head:    prefix | postcard of `Head` | xxh3
//!   prefix:  number | length of the head | length of the entries | xxh3       (all integers u64 LE)
//! ```
//!
//! The checksums of a head depend on the position of its write in the file. So no bytes that a client has stored look
//! like a head. The prefix has its own checksum, so that a search for heads does not hash megabytes at each number.
//! `docs/design/storage.md` describes recovery.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Each segment starts with a write of this id, so that it is never empty.
pub(super) const RESERVED: u64 = u64::MAX;
const SUFFIX: &str = ".log";
const CHECKSUM_BYTES: usize = 8;
const PREFIX_BYTES: usize = 24 + CHECKSUM_BYTES;

/// The state of a replica after a write.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) term: u64,
    pub(super) vote: u64,
    pub(super) commit: u64,
    /// Entries up to this index are deleted.
    pub(super) compacted: u64,
    pub(super) last: u64,
    /// The write with the replica's `meta`, or 0.
    pub(super) meta_at: u64,
    /// Why the replica is retired.
    pub(super) retired: Option<String>,
}

/// Everything about a write except its entries.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) replica: u64,
    /// `None` if the replica was removed.
    pub(super) state: Option<State>,
    pub(super) meta: Option<Bytes>,
    /// Index of the first entry, or 0.
    pub(super) first: u64,
    /// Whether the entries are copies. Other entries replace all earlier ones from `first` on.
    pub(super) copied: bool,
    /// The replica's previous write with entries that are no copies, or 0.
    pub(super) previous_entries_at: u64,
    /// Writes up to this one were durable before.
    pub(super) synced: u64,
    /// Combines the last writes of all replicas: see [`fingerprint`].
    pub(super) fingerprint: u64,
    pub(super) entries_checksum: u64,
}

impl Head {
    /// Whether the write replaces all earlier entries from `first` on.
    pub(super) fn replaces(&self) -> bool {
        self.first != 0 && !self.copied
    }
}

/// The XOR of this value over all replicas shows whether the last write of each one was found. Zero for a replica
/// without a write.
pub(super) fn fingerprint(replica: u64, last_write: u64) -> u64 {
    if last_write == 0 { 0 } else { xxh3_64_with_seed(&replica.to_le_bytes(), last_write) }
}

/// A write that was found in a segment. Its positions count from the first byte that was parsed.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) number: u64,
    pub(super) head: Head,
    /// Where it is. The file can end in its second head.
    pub(super) bytes: Range<usize>,
    /// Where its entries are. `None` if they are damaged.
    pub(super) entries: Option<Range<usize>>,
}

impl Found {
    pub(super) fn is_damaged(&self) -> bool {
        self.entries.is_none()
    }

    /// Its entries. They share the memory of `parsed`.
    pub(super) fn entries_in<'a>(&self, parsed: &'a Bytes) -> impl DoubleEndedIterator<Item = Entry> + use<'a> {
        let encoded = self.entries.clone().map_or(&[][..], |range| &parsed[range]);
        let fields: Vec<(u8, u64, &[u8], &[u8])> = postcard::from_bytes(encoded).unwrap_or_default();
        let first = self.head.first;
        fields.into_iter().enumerate().map(move |(position, (kind, term, data, context))| {
            let entry_type = match kind {
                0 => EntryType::EntryNormal,
                1 => EntryType::EntryConfChange,
                _ => EntryType::EntryConfChangeV2,
            };
            let (data, context) = (parsed.slice_ref(data), parsed.slice_ref(context));
            Entry { entry_type, term, index: first + position as u64, data, context, ..Entry::default() }
        })
    }
}

/// Approximate bytes of an entry, on disk and in a queue.
pub(super) fn entry_bytes(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + 32
}

pub(super) fn path(dir: &Path, segment: u64) -> PathBuf {
    dir.join(format!("{segment}{SUFFIX}"))
}

/// The first write of each segment in this directory, in order.
pub(super) fn list(dir: &Path) -> io::Result<Vec<u64>> {
    let names: io::Result<Vec<_>> = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect();
    let number =
        |name: &std::ffi::OsString| name.to_str()?.strip_suffix(SUFFIX)?.parse().ok().filter(|first| *first > 0);
    let mut segments: Vec<u64> = names?.iter().filter_map(number).collect();
    segments.sort_unstable();
    Ok(segments)
}

/// Appends a write to `out`. Its position in the file is `start`.
pub(super) fn append(out: &mut Vec<u8>, start: u64, number: u64, mut head: Head, entries: &[Entry]) {
    let mut data = Vec::new();
    if let Some(first) = entries.first() {
        let fields: Vec<_> = entries.iter().map(|e| (e.entry_type as u8, e.term, &e.data, &e.context)).collect();
        data = postcard::to_stdvec(&fields).expect("plain data always encodes");
        head.first = first.index;
    }
    head.entries_checksum = checksum(&data, 0);
    let mut bytes = postcard::to_extend(&head, vec![0; PREFIX_BYTES]).expect("plain data always encodes");
    let head_len = bytes.len() + CHECKSUM_BYTES;
    let mut prefix = [number, head_len as u64, data.len() as u64].map(u64::to_le_bytes).concat();
    prefix.extend(checksum(&prefix, start).to_le_bytes());
    bytes[..PREFIX_BYTES].copy_from_slice(&prefix);
    bytes.extend(checksum(&bytes, start).to_le_bytes());
    for part in [&bytes, &data, &bytes] {
        out.extend_from_slice(part);
    }
}

/// Finds all writes with these numbers. Skips damaged parts.
pub(super) fn parse(segment: &[u8], numbers: Range<u64>) -> Vec<Found> {
    parse_part(segment, 0, numbers)
}

/// The same for a part of a segment, which has this position in its file.
pub(super) fn parse_part(part: &[u8], position: u64, numbers: Range<u64>) -> Vec<Found> {
    let (mut writes, mut at, mut next) = (Vec::new(), 0, numbers.start);
    while let Some(found) = (at..part.len()).find_map(|at| write_at(part, position, at, next..numbers.end)) {
        next = found.number + 1;
        at = found.bytes.end;
        writes.push(found);
    }
    writes
}

/// Returns the write whose first or second head is at `at`.
fn write_at(segment: &[u8], position: u64, at: usize, numbers: Range<u64>) -> Option<Found> {
    let word = |i: usize| Some(u64::from_le_bytes(*segment.get(at + 8 * i..)?.first_chunk()?));
    // Each write has more than one byte.
    let number = word(0).filter(|n| numbers.contains(n) && n - numbers.start <= segment.len() as u64)?;
    let (head_len, data_len) = (usize::try_from(word(1)?).ok()?, usize::try_from(word(2)?).ok()?);
    let distance = head_len.checked_add(data_len)?;
    let starts = [Some(at), at.checked_sub(distance)].into_iter().flatten();
    let (prefix, sum) = (&segment[at..at + PREFIX_BYTES - CHECKSUM_BYTES], word(3)?);
    let start = starts.into_iter().find(|start| checksum(prefix, position + *start as u64) == sum)?;
    let (content, sum) = segment.get(at..at.checked_add(head_len)?)?.split_last_chunk()?;
    if checksum(content, position + start as u64).to_le_bytes() != *sum {
        return None;
    }
    let head: Head = postcard::from_bytes(content.get(PREFIX_BYTES..)?).ok()?;
    let range = start + head_len..start + distance;
    let entries = segment.get(range.clone()).filter(|data| checksum(data, 0) == head.entries_checksum).map(|_| range);
    Some(Found { number, head, bytes: start..start + distance + head_len, entries })
}

fn checksum(bytes: &[u8], seed: u64) -> u64 {
    #[cfg(test)]
    super::testing::HASHED_BYTES.with(|n| n.set(n.get() + bytes.len()));
    xxh3_64_with_seed(bytes, seed)
}
