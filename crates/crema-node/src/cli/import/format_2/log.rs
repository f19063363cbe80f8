//! Reads the log of one node, which raft-engine 0.4 has written.
//!
//! ```text
//! log/raft/N.rewrite, N.raftlog   magic | version (u64) | in version 2, alignment (u64) | batches | zeros
//! batch   length (u56) | 0 | offset of the items (u64) | entries | CRC-32 of them, if any | items | CRC-32 xor N
//! item    replica | 1, count, first index, the end of each entry
//!                 | 2, then 1 (forget the replica), or 2 and an index (compact)
//!                 | 3, then 1, a key and a value, or 2 and a key
//! ```
//!
//! Numbers with a width are big-endian, checksums little-endian, and the others are varints. Later items replace earlier
//! ones, and the `.rewrite` files come first. The library itself would change the files when it opens them.
//!
//! A kill leaves a torn batch, so a file ends at its first invalid one. That this has lost nothing follows from what Crema
//! put into the log: each batch ends with its number and a fingerprint of all replicas, and each replica has a hash of its
//! terms.

use super::{Read, take};
use crate::disk::marker;
use protobuf::Message;
use raft::eraftpb::Entry;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const FILE_MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5";
const BATCH_HEAD_BYTES: usize = 16;
/// Stands in the place of a replica before a [`Seal`].
const OF_SEALS: u64 = u64::MAX;
const SEAL_MAGIC: &[u8] = b"crmrec01";
const SEAL_BYTES: usize = 48;

pub(super) struct Log {
    files: Vec<PathBuf>,
    pub(super) replicas: BTreeMap<u64, Replica>,
}

#[derive(Default)]
pub(super) struct Replica {
    /// An encoded `GroupRecord`.
    pub(super) record: Vec<u8>,
    /// An encoded [`Bounds`].
    bounds: Vec<u8>,
    entries: BTreeMap<u64, Place>,
}

#[derive(Clone, Copy)]
struct Place {
    file: usize,
    offset: usize,
    len: usize,
}

/// raft-engine can keep further entries before and after these.
#[derive(Deserialize)]
struct Bounds {
    _hard_state: [u64; 3],
    compacted: u64,
    _compacted_term: Option<u64>,
    last: u64,
    /// Of the first index and the number of each term.
    hash_of_terms: u64,
}

/// Ends each batch.
#[derive(Default)]
struct Seal {
    number: u64,
    /// The batches up to this one were synced before.
    synced: u64,
    fingerprint: u64,
}

impl Seal {
    fn parse(bytes: &[u8]) -> Option<Seal> {
        let (&[number, synced, _replicas, fingerprint, sum], []) = bytes.strip_prefix(SEAL_MAGIC)?.as_chunks() else {
            return None;
        };
        let [number, synced, fingerprint, sum] = [number, synced, fingerprint, sum].map(u64::from_le_bytes);
        (sum == xxh3_64(&bytes[..SEAL_BYTES - 8])).then_some(Seal { number, synced, fingerprint })
    }
}

impl Log {
    /// Fails if a write that was synced is missing.
    pub(super) fn open(dir: &Path) -> Read<Log> {
        let mut synced = marker::read(dir).ok_or("log/synced is missing or damaged")?;
        let mut log = Log { files: Vec::new(), replicas: BTreeMap::new() };
        let mut damage = None;
        for (number, path) in files(&dir.join("raft")).map_err(|error| format!("cannot list log/raft: {error}"))? {
            let bytes = std::fs::read(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
            let end = log.read_file(&bytes, number);
            if bytes[end..].iter().any(|byte| *byte != 0) {
                damage.get_or_insert_with(|| format!("{} is damaged at byte {end}", path.display()));
                let later = bytes[end..].windows(SEAL_BYTES).filter_map(Seal::parse);
                synced = later.fold(synced, |synced, seal| synced.max(seal.synced));
            }
            log.files.push(path);
        }
        let seal = log.replicas.remove(&OF_SEALS).and_then(|last| Seal::parse(&last.record)).unwrap_or_default();
        log.replicas.retain(|_, replica| !replica.bounds.is_empty());
        let fingerprint = log.replicas.iter().fold(0, |all, (id, replica)| all ^ replica.fingerprint(*id));
        if seal.number < synced || seal.fingerprint != fingerprint {
            return Err(damage.unwrap_or_else(|| "a file in log/raft is missing or cut off".to_owned()));
        }
        Ok(log)
    }

    /// Returns the offset after its last valid batch.
    fn read_file(&mut self, bytes: &[u8], number: u64) -> usize {
        let (head, signature) =
            match bytes.strip_prefix(FILE_MAGIC).and_then(<[u8]>::first_chunk).copied().map(u64::from_be_bytes) {
                Some(1) => (8, 0),
                Some(2) => (16, number as u32),
                _ => return 0,
            };
        let mut offset = bytes.len().min(FILE_MAGIC.len() + head);
        while let Some((len, items)) = batch(&bytes[offset..], signature)
            && self.read_items(items, offset + BATCH_HEAD_BYTES).is_ok()
        {
            offset += len;
        }
        offset
    }

    /// The entries of the batch begin at `offset`.
    fn read_items(&mut self, mut items: &[u8], offset: usize) -> Read<()> {
        let (items, mut start) = (&mut items, 0);
        for _ in 0..take::<u64>(items)? {
            let (id, kind): (u64, u8) = take(items)?;
            let replica = self.replicas.entry(id).or_default();
            if kind == 1 {
                let count: u64 = take(items)?;
                let first: u64 = if count > 0 { take(items)? } else { 0 };
                for index in first..first.saturating_add(count) {
                    let end = take::<u32>(items)? as usize;
                    let place =
                        Place { file: self.files.len(), offset: offset + start, len: end.saturating_sub(start) };
                    replica.entries.insert(index, place);
                    start = end;
                }
                continue;
            }
            match (kind, take::<u8>(items)?) {
                (2, 1) => *replica = Replica::default(),
                (2, 2) => replica.entries = replica.entries.split_off(&take(items)?),
                (3, 1) => match take::<(&[u8], &[u8])>(items)? {
                    (b"m" | b"r", value) => replica.record = value.into(),
                    (b"s", value) => replica.bounds = value.into(),
                    _ => {}
                },
                _ => return Err("an unknown item".to_owned()),
            }
        }
        Ok(())
    }

    /// Shows the entries of a replica in their order. Only the result says whether they were the right ones.
    pub(super) fn entries(&self, replica: &Replica, mut show: impl FnMut(Entry) -> Read<()>) -> Read<()> {
        let bounds: Bounds = take(&mut &replica.bounds[..])?;
        let (mut open, mut terms, mut term) = (None, Vec::new(), None);
        for index in bounds.compacted.saturating_add(1)..=bounds.last {
            let missing = || format!("entry {index} is missing in the log");
            let Place { file, offset, len } = *replica.entries.get(&index).ok_or_else(missing)?;
            let unreadable = |error| format!("cannot read {}: {error}", self.files[file].display());
            let (_, source) = match open.take().filter(|(number, _)| *number == file) {
                Some(same) => open.insert(same),
                None => open.insert((file, File::open(&self.files[file]).map_err(unreadable)?)),
            };
            let mut bytes = vec![0; len];
            source.read_exact_at(&mut bytes, offset as u64).map_err(unreadable)?;
            let entry =
                Entry::parse_from_bytes(&bytes).ok().filter(|entry| entry.index == index).ok_or_else(missing)?;
            if term.replace(entry.term) != Some(entry.term) {
                terms.extend([index, entry.term].into_iter().flat_map(u64::to_le_bytes));
            }
            show(entry)?;
        }
        (xxh3_64(&terms) == bounds.hash_of_terms).then_some(()).ok_or_else(|| "the log has lost entries".to_owned())
    }
}

impl Replica {
    fn fingerprint(&self, id: u64) -> u64 {
        let record = if self.record.is_empty() { 0 } else { xxh3_64(&self.record) };
        xxh3_64_with_seed(&self.bounds, xxh3_64_with_seed(&record.to_le_bytes(), id)) | 1
    }
}

/// With their numbers, in the order in which they count.
fn files(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let queue = ["rewrite", "raftlog"].iter().position(|end| path.extension().is_some_and(|own| own == *end));
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        found.extend(queue.zip(number).map(|order| (order, path)));
    }
    found.sort();
    Ok(found.into_iter().map(|((_, number), path)| (number, path)).collect())
}

/// The length and the items of the batch at the start, if its checksums are right.
fn batch(bytes: &[u8], signature: u32) -> Option<(usize, &[u8])> {
    let number = |at| usize::try_from(u64::from_be_bytes(*bytes.get(at..)?.first_chunk()?)).ok();
    let (len, items_at) = (number(0)? >> 8, number(8)?);
    let (entries, items) = (bytes.get(BATCH_HEAD_BYTES..items_at)?, bytes.get(items_at..len)?);
    let is_compressed = bytes[7] != 0;
    (!is_compressed && (entries.is_empty() || checked(entries, 0).is_some()))
        .then_some((len, checked(items, signature)?))
}

fn checked(bytes: &[u8], signature: u32) -> Option<&[u8]> {
    let ((content, sum), mut crc) = (bytes.split_last_chunk()?, flate2::Crc::new());
    crc.update(content);
    (crc.sum() ^ signature == u32::from_le_bytes(*sum)).then_some(content)
}
