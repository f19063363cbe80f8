//! The marker file `synced`: the number of the last durable write of the log.
//!
//! After a crash, the log may lack its last writes. Only the marker shows whether they were synced.
//!
//! The file has two slots, written alternately after each sync of the log and before the write is reported. The marker
//! itself is not synced. It is exact after a killed process. After a power failure it can be too low, but never too
//! high.
//!
//! Slot: magic (8 bytes) | sequence (u64 LE) | xxh3 of both (u64 LE).

use super::locked::Locked;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

const NAME: &str = "synced";
const MAGIC: &[u8; 8] = b"crmsync1";
const SLOT_BYTES: usize = 24;
/// Each slot has its own page, so that a torn write cannot damage both.
const SLOT_STRIDE: usize = 4096;

fn slot(sequence: u64) -> [u8; SLOT_BYTES] {
    let mut out = [0; SLOT_BYTES];
    out[..8].copy_from_slice(MAGIC);
    out[8..16].copy_from_slice(&sequence.to_le_bytes());
    let sum = xxh3_64(&out[..16]);
    out[16..].copy_from_slice(&sum.to_le_bytes());
    out
}

fn parse(bytes: &[u8]) -> Option<u64> {
    let sequence = u64::from_le_bytes(bytes.get(8..16)?.try_into().ok()?);
    (bytes[..SLOT_BYTES] == slot(sequence)).then_some(sequence)
}

/// The number in the file of this log, without a lock or a right to write.
#[cfg(feature = "cli")]
pub(crate) fn read(dir: &Path) -> Option<u64> {
    std::fs::read(dir.join(NAME)).ok()?.chunks(SLOT_STRIDE).filter_map(|page| parse(page.get(..SLOT_BYTES)?)).max()
}

#[derive(Debug)]
pub(super) enum Found {
    Missing,
    Damaged,
    At(Marker, u64),
}

#[derive(Debug)]
pub(super) struct Marker {
    file: Locked,
    /// The slot to write next: the older or damaged one.
    next: usize,
}

impl Marker {
    pub(super) fn create(dir: &Path) -> io::Result<()> {
        let mut content = vec![0; SLOT_STRIDE + SLOT_BYTES];
        content[..SLOT_BYTES].copy_from_slice(&slot(0));
        content[SLOT_STRIDE..].copy_from_slice(&slot(0));
        super::replace_file(&dir.join(NAME), &content)
    }

    pub(super) fn open(dir: &Path) -> io::Result<Found> {
        let file = match OpenOptions::new().read(true).write(true).open(dir.join(NAME)) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Found::Missing),
            Err(e) => return Err(e),
        };
        // Two writers would destroy the log.
        let file = Locked::new(file)?;
        let mut slots = [None; 2];
        for (i, slot) in slots.iter_mut().enumerate() {
            let mut bytes = [0; SLOT_BYTES];
            match file.read_exact_at(&mut bytes, (i * SLOT_STRIDE) as u64) {
                Ok(()) => *slot = parse(&bytes),
                Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {}
                Err(e) => return Err(e),
            }
        }
        let [a, b] = slots;
        match a.max(b) {
            None => Ok(Found::Damaged),
            Some(newest) => Ok(Found::At(Marker { file, next: usize::from(a >= b) }, newest)),
        }
    }

    pub(super) fn record(&mut self, sequence: u64) -> io::Result<()> {
        self.file.write_all_at(&slot(sequence), (self.next * SLOT_STRIDE) as u64)?;
        self.next ^= 1;
        Ok(())
    }

    /// Only needed when the log may not show the same number.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}
