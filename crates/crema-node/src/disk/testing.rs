//! Helpers for the tests of this module.

use super::{Batch, LogEngine, LogError, LogOptions, LogWrite, RecoveredLog};
use raft::eraftpb::{Entry, HardState};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

thread_local! {
    /// Bytes that this thread has hashed to read or write segments.
    pub(super) static HASHED_BYTES: Cell<usize> = const { Cell::new(0) };
}

#[derive(Debug)]
pub(super) struct Faults {
    pub(super) syncs_left: AtomicU64,
    pub(super) writes_left: AtomicU64,
    pub(super) written: AtomicU64,
}

impl Default for Faults {
    fn default() -> Self {
        Faults {
            syncs_left: AtomicU64::new(u64::MAX),
            writes_left: AtomicU64::new(u64::MAX),
            written: AtomicU64::new(0),
        }
    }
}

fn take(left: &AtomicU64, what: &str) -> io::Result<()> {
    left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1))
        .map(|_| ())
        .map_err(|_| io::Error::other(format!("injected failure of a {what}")))
}

impl Faults {
    pub(super) fn sync(&self) -> io::Result<()> {
        take(&self.syncs_left, "sync")
    }

    /// If it fails, half of the bytes are written.
    pub(super) fn write(&self, mut file: &fs::File, buf: &[u8]) -> io::Result<()> {
        if let Err(e) = take(&self.writes_left, "write") {
            return file.write_all(&buf[..buf.len() / 2]).and(Err(e));
        }
        self.written.fetch_add(buf.len() as u64, Ordering::Relaxed);
        Ok(())
    }
}

/// splitmix64, so the sequence never changes.
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn new(seed: u64) -> Self {
        Rng(seed)
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

/// A recovered replica with its entries.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct WholeReplica {
    pub(super) id: u64,
    pub(super) meta: Vec<u8>,
    pub(super) hard: HardState,
    pub(super) compacted_to: u64,
    pub(super) entries: Vec<Entry>,
    pub(super) retired: Option<String>,
}

impl WholeReplica {
    pub(super) fn last_index(&self) -> u64 {
        self.compacted_to + self.entries.len() as u64
    }
}

/// Reads all entries, and checks them against the terms that the replica names.
pub(super) fn read_whole((engine, log): (LogEngine, RecoveredLog)) -> (LogEngine, Vec<WholeReplica>) {
    let (mut reader, mut all) = (log.entries, BTreeMap::<u64, Vec<Entry>>::new());
    while let Some((replica, entries)) = reader.next_batch().unwrap() {
        all.entry(replica).or_default().extend(entries);
    }
    let whole = log.replicas.into_iter().map(|r| {
        let entries = all.remove(&r.id).unwrap_or_default();
        let named = r.terms.into_iter().flat_map(|(indexes, term)| indexes.map(move |index| (index, term)));
        assert!(named.eq(entries.iter().map(|e| (e.index, e.term))), "replica {}", r.id);
        WholeReplica { id: r.id, meta: r.meta, hard: r.hard, compacted_to: r.compacted_to, entries, retired: r.retired }
    });
    (engine, whole.collect())
}

pub(super) fn open_whole(dir: &Path, options: LogOptions) -> Result<(LogEngine, Vec<WholeReplica>), LogError> {
    LogEngine::open(dir, options).map(read_whole)
}

#[derive(Clone, Default)]
pub(super) struct Model {
    replicas: BTreeMap<u64, WholeReplica>,
    next_id: u64,
}

impl Model {
    pub(super) fn recovered(&self) -> Vec<WholeReplica> {
        self.replicas.values().cloned().collect()
    }

    /// Also applies the write to the model.
    pub(super) fn random_write(&mut self, rng: &mut Rng) -> LogWrite {
        let create = self.replicas.len() < 12;
        let replicas: Vec<u64> = self.replicas.keys().copied().collect();
        if create && (replicas.is_empty() || rng.below(3) == 0) {
            self.next_id += 1;
            let meta = vec![self.next_id as u8; rng.below(50) as usize];
            let replica = self.next_id;
            let compacted_to = rng.below(3);
            let fresh = WholeReplica {
                id: replica,
                meta: meta.clone(),
                hard: HardState::default(),
                compacted_to,
                entries: vec![],
                retired: None,
            };
            self.replicas.insert(replica, fresh);
            return LogWrite { replica, meta: Some(meta), compact_to: Some(compacted_to), ..Default::default() };
        }
        let replica = replicas[rng.below(replicas.len() as u64) as usize];
        if rng.below(60) == 0 {
            self.replicas.remove(&replica);
            return LogWrite { replica, remove: true, ..Default::default() };
        }
        let r = self.replicas.get_mut(&replica).expect("chosen among them");
        let mut write = LogWrite { replica, ..Default::default() };
        if rng.below(5) != 0 {
            let back = if rng.below(6) == 0 { rng.below(r.entries.len() as u64 + 1) } else { 0 };
            let from = r.last_index() + 1 - back;
            if back > 0 || rng.below(10) == 0 {
                r.hard.term += 1;
            }
            r.entries.truncate((from - r.compacted_to - 1) as usize);
            for index in from..from + 1 + rng.below(8) {
                let data: Vec<u8> = (0..rng.below(300)).map(|_| rng.below(256) as u8).collect();
                let e = Entry { index, term: r.hard.term, data: data.into(), ..Entry::default() };
                r.entries.push(e.clone());
                write.entries.push(e);
            }
            r.hard.commit = r.compacted_to + rng.below(r.entries.len() as u64 + 1);
            write.hard = Some(r.hard.clone());
        }
        if rng.below(5) == 0 {
            let to = r.compacted_to + rng.below(r.entries.len() as u64 + 1);
            if to > r.compacted_to {
                r.entries.drain(..(to - r.compacted_to) as usize);
                r.compacted_to = to;
            }
            write.compact_to = Some(to);
        } else if rng.below(40) == 0 && write.entries.is_empty() {
            let to = r.last_index() + 1 + rng.below(20);
            r.entries.clear();
            r.compacted_to = to;
            write.compact_to = Some(to);
        }
        if rng.below(15) == 0 {
            r.meta = vec![rng.below(256) as u8; rng.below(80) as usize];
            write.meta = Some(r.meta.clone());
        }
        write
    }
}

/// Returns the expected content after each write of a replica.
pub(super) fn small_log(dir: &Path, options: LogOptions, writes: u64) -> BTreeMap<u64, Vec<WholeReplica>> {
    let mut rng = Rng::new(writes);
    let mut model = Model::default();
    let mut history = BTreeMap::new();
    LogEngine::create(dir).unwrap();
    let (mut engine, _) = LogEngine::open(dir, options).unwrap();
    history.insert(0, vec![]);
    for number in 0..writes {
        engine.trim().unwrap();
        let before = engine.last_write();
        let (writes, states): (Vec<_>, Vec<_>) =
            (0..1 + rng.below(4)).map(|_| (model.random_write(&mut rng), model.recovered())).unzip();
        engine.write(&[Batch { number, writes }]).unwrap();
        history.extend((before + 1..).zip(states));
    }
    history
}

/// In memory if possible, because the tests sync thousands of times.
pub(super) fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

pub(super) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}
