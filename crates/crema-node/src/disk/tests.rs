//! Damaged and truncated files, failing disks, and comparison with a model.
#![expect(clippy::print_stdout, reason = "figures shown with --nocapture")]

use super::checkpoint::{self, CheckpointId, CheckpointReader, CheckpointWriter};
use super::segment::{self, Head, parse};
use super::testing::{HASHED_BYTES, Model, Rng, WholeReplica, copy_dir, open_whole, read_whole, scratch, small_log};
use super::{Batch, DataDir, DirError, LogEngine, LogError, LogOptions, LogWrite, LogWriter, Mode, SubmitError};
use crema_core::operation::string::Get;
use crema_core::{EntryBuilder, KeyRef, LogTime, Op, Seq, SessionId, SessionTag, encode_ops};
use crossbeam::channel::unbounded;
use raft::eraftpb::{Entry, HardState};
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

mod damage;
mod directory;

const OPTIONS: LogOptions = LogOptions { segment_bytes: 16 << 10, spare_bytes: 64 << 10 };

fn entry(index: u64, term: u64, size: usize) -> Entry {
    let data: Vec<u8> = (0..size).map(|i| (index as usize * 31 + term as usize * 7 + i) as u8).collect();
    Entry { index, term, data: data.into(), ..Entry::default() }
}

fn hard(term: u64, commit: u64) -> Option<HardState> {
    Some(HardState { term, vote: 1, commit, ..HardState::default() })
}

fn batch(number: u64, writes: Vec<LogWrite>) -> Batch {
    Batch { number, writes }
}

fn open(dir: &Path) -> Result<(LogEngine, Vec<WholeReplica>), LogError> {
    open_whole(dir, OPTIONS)
}

fn new_log() -> (tempfile::TempDir, LogEngine) {
    let dir = scratch();
    LogEngine::create(dir.path()).unwrap();
    let (engine, replicas) = open(dir.path()).unwrap();
    assert!(replicas.is_empty());
    (dir, engine)
}

/// The segments, oldest first.
fn segments(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
    files.retain(|p| p.extension().is_some_and(|e| e == "log"));
    files.sort_by_key(|p| first_write(p));
    files
}

fn first_write(segment: &Path) -> u64 {
    segment.file_stem().unwrap().to_str().unwrap().parse().unwrap()
}

fn last_file(dir: &Path) -> PathBuf {
    segments(dir).pop().unwrap()
}

#[test]
fn the_log_returns_all_data_after_restarts_and_deleted_segments() {
    let seed = 7;
    let mut rng = Rng::new(seed);
    let dir = scratch();
    LogEngine::create(dir.path()).unwrap();
    let mut model = Model::default();
    for restart in 0..12 {
        let (mut engine, replicas) = open(dir.path()).unwrap();
        assert_eq!(replicas, model.recovered(), "seed {seed} restart {restart}");
        for step in 0..60 {
            let writes = (0..rng.below(6)).map(|_| model.random_write(&mut rng)).collect();
            engine.write(&[batch(step, writes)]).unwrap();
            engine.trim().unwrap();
        }
    }
    assert!(!dir.path().join("1.log").exists(), "the test must delete segments");
}

#[test]
fn needed_entries_are_copied_before_their_segment_is_deleted() {
    let (dir, mut engine) = new_log();
    let write = |replica, entries, compact_to| LogWrite { replica, entries, compact_to, ..Default::default() };
    // Replica 1 writes seldom: first in one segment, then in others, and it replaces some of its entries.
    let mut expected: Vec<Entry> = (1..=5).map(|i| entry(i, 1, 100)).collect();
    engine.write(&[batch(0, vec![write(1, expected.clone(), None)])]).unwrap();
    for number in 1..=3_000u64 {
        let mut writes = vec![write(2, vec![entry(number, 1, 200)], Some(number.saturating_sub(3)))];
        if number % 400 == 0 {
            let from = expected.len() as u64 - number % 3;
            let new: Vec<_> = (from..from + 4).map(|i| entry(i, number, 100)).collect();
            expected.truncate(from as usize - 1);
            expected.extend(new.clone());
            writes.push(write(1, new, None));
        }
        engine.write(&[batch(number, writes)]).unwrap();
        engine.trim().unwrap();
        if number % 1_000 == 0 {
            drop(engine);
            let replicas;
            (engine, replicas) = open(dir.path()).unwrap();
            assert_eq!(replicas[0].entries, expected, "after {number} writes");
            assert_eq!(replicas[1].entries.len(), 3);
        }
    }
    let bytes: u64 = segments(dir.path()).iter().map(|p| fs::metadata(p).unwrap().len()).sum();
    assert!(bytes < 150 << 10, "{bytes} bytes");
}

#[test]
fn entries_are_read_in_the_order_of_their_first_writes() {
    let dir = scratch();
    LogEngine::create(dir.path()).unwrap();
    let (mut engine, _) = open_whole(dir.path(), MANY_COPIES).unwrap();
    let write = |replica, index| LogWrite { replica, entries: vec![entry(index, 1, 100)], ..Default::default() };
    let request_at = |replica, time| {
        let mut request = EntryBuilder::new(LogTime(time), 0);
        let tag = SessionTag { session: SessionId(1), seq: Seq(1), low: Seq(1) };
        request.push(tag, &encode_ops(&[Op::Get(Get { key: KeyRef::new(0, b"k").unwrap() })]).unwrap());
        LogWrite { replica, entries: vec![Entry { data: request.finish(), ..entry(1, 1, 0) }], ..Default::default() }
    };
    engine.write(&[batch(0, vec![request_at(9, 10), request_at(8, 20)])]).unwrap();
    // These writes move both entries to the end of the log, again and again.
    for number in 1..=200 {
        write_other(&mut engine, number).and_then(|()| engine.trim()).unwrap();
    }
    assert!(!dir.path().join("1.log").exists());
    let later = [(4, 1), (3, 1), (9, 2), (4, 2)];
    engine.write(&[batch(201, later.map(|(replica, index)| write(replica, index)).into())]).unwrap();
    drop(engine);
    let (_engine, mut log) = LogEngine::open(dir.path(), MANY_COPIES).unwrap();
    let batches = std::iter::from_fn(|| log.entries.next_batch().unwrap());
    let read = batches.flat_map(|(replica, entries)| entries.into_iter().map(move |e| (replica, e.index)));
    assert_eq!(Vec::from_iter(read), [&[(9, 1), (8, 1), (2, 200)], &later[..]].concat());
}

#[test]
fn an_entry_that_is_damaged_after_the_opening_is_an_error() {
    let (dir, mut engine) = new_log();
    let write = LogWrite { replica: 1, entries: vec![entry(1, 1, 1_000)], ..Default::default() };
    engine.write(&[batch(1, vec![write])]).unwrap();
    drop(engine);
    let file = last_file(dir.path());
    let (_engine, mut log) = LogEngine::open(dir.path(), OPTIONS).unwrap();
    zero(&file, size(&file) - 600..size(&file) - 500);
    let error = log.entries.next_batch().unwrap_err();
    assert!(error.to_string().contains("entry 1 of replica 1 can no longer be read"), "{error}");
}

#[test]
fn a_conflicting_tail_is_replaced() {
    let (dir, mut engine) = new_log();
    let entries = (1..=9).map(|i| entry(i, 1, 20)).collect();
    engine.write(&[batch(1, vec![LogWrite { replica: 5, entries, hard: hard(1, 3), ..Default::default() }])]).unwrap();
    let entries = vec![entry(5, 2, 30)];
    engine.write(&[batch(2, vec![LogWrite { replica: 5, entries, hard: hard(2, 5), ..Default::default() }])]).unwrap();
    drop(engine);
    let (_engine, replicas) = open(dir.path()).unwrap();
    let expected: Vec<_> = (1..=4).map(|i| entry(i, 1, 20)).chain([entry(5, 2, 30)]).collect();
    assert_eq!(replicas[0].entries, expected);
    assert_eq!((replicas[0].last_index(), replicas[0].hard.term, replicas[0].hard.commit), (5, 2, 5));
}

#[test]
fn compaction_snapshots_and_removal_survive_a_restart() {
    let (dir, mut engine) = new_log();
    let many =
        |replica| LogWrite { replica, entries: (1..=9).map(|i| entry(i, i, 20)).collect(), ..Default::default() };
    engine.write(&[batch(1, vec![many(1), many(2), many(3)])]).unwrap();
    let compact = LogWrite { replica: 1, compact_to: Some(4), ..Default::default() };
    let snapshot = LogWrite {
        replica: 2,
        compact_to: Some(100),
        entries: vec![entry(101, 12, 5)],
        meta: Some(b"new".to_vec()),
        hard: hard(12, 100),
        ..Default::default()
    };
    let gone = LogWrite { replica: 3, remove: true, ..Default::default() };
    engine.write(&[batch(2, vec![compact, snapshot, gone])]).unwrap();
    drop(engine);
    for _ in 0..2 {
        let (_engine, replicas) = open(dir.path()).unwrap();
        let got: Vec<_> = replicas.iter().map(|r| (r.id, r.compacted_to, r.entries.len(), &r.meta[..])).collect();
        assert_eq!(got, [(1, 4, 5, &b""[..]), (2, 100, 1, &b"new"[..])]);
    }
}

#[test]
fn an_invalid_write_is_refused_and_stops_the_log() {
    let reject = |write: LogWrite, word: &str| {
        let (dir, mut engine) = new_log();
        let first = LogWrite { replica: 1, entries: vec![entry(1, 1, 1), entry(2, 1, 1)], ..Default::default() };
        let compact = LogWrite { replica: 1, compact_to: Some(1), ..Default::default() };
        engine.write(&[batch(1, vec![first, compact])]).unwrap();
        let error = engine.write(&[batch(2, vec![write])]).unwrap_err();
        assert!(matches!(&error, LogError::BadWrite(what) if what.contains(word)), "{error}");
        assert!(matches!(engine.write(&[batch(3, vec![LogWrite::default()])]), Err(LogError::Stopped(_))));
        drop(engine);
        assert_eq!(open(dir.path()).unwrap().1[0].entries, [entry(2, 1, 1)]);
    };
    let with = |entries| LogWrite { replica: 1, entries, ..Default::default() };
    reject(with(vec![entry(4, 1, 1)]), "do not join");
    reject(with(vec![entry(1, 1, 1)]), "do not join");
    reject(with(vec![entry(3, 1, 1), entry(5, 1, 1)]), "follows");
    reject(LogWrite { replica: 1, hard: hard(1, 3), ..Default::default() }, "commit");
    reject(LogWrite { replica: u64::MAX, ..Default::default() }, "reserved");
    reject(LogWrite { replica: 1, remove: true, meta: Some(vec![]), ..Default::default() }, "removed");
}

#[test]
fn a_log_can_be_opened_only_once_at_a_time() {
    let (dir, _engine) = new_log();
    let error = open(dir.path()).unwrap_err();
    assert!(matches!(error, LogError::Io(_)) && !error.is_lost(), "{error}");
}

#[test]
fn a_missing_log_is_reported_as_lost() {
    let dir = scratch();
    assert!(matches!(open(dir.path()), Err(LogError::Missing { .. })));
    let (dir, engine) = new_log();
    drop(engine);
    fs::remove_file(last_file(dir.path())).unwrap();
    for _ in 0..2 {
        assert!(matches!(open(dir.path()), Err(LogError::LostTail { recovered: 0, .. })), "refused each time");
    }
}

/// The last write that was there when the log was opened. After it, a new segment starts.
fn recovered(dir: &Path) -> u64 {
    first_write(&last_file(dir)) - 1
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Opened {
    Whole,
    Partly,
    Refused,
}

fn is_known(found: &WholeReplica, was: &WholeReplica) -> bool {
    // A retired replica may have an older `meta`, and lacks entries.
    found == was || found.retired.is_some() && was.entries.starts_with(&found.entries)
}

/// All replicas that are not retired must equal a state in `history`, not older than `synced`.
fn judge(dir: &Path, history: &BTreeMap<u64, Vec<WholeReplica>>, synced: u64, what: &str) -> Opened {
    match open(dir) {
        Ok((mut engine, replicas)) => {
            let sequence = recovered(dir);
            assert!(sequence >= synced, "{what}: only {sequence} of {synced} synced writes, and no error");
            let written = history.range(..=sequence).next_back().expect("an empty log").1;
            assert_eq!(replicas.len(), written.len(), "{what}");
            for (found, was) in replicas.iter().zip(written) {
                assert!(is_known(found, was), "{what}: replica {} has wrong content at {sequence}", found.id);
            }
            let partly = replicas.iter().any(|r| r.retired.is_some());
            if partly {
                engine.trim().unwrap_or_else(|e| panic!("{what}: {e}"));
                drop(engine);
                assert_eq!(open(dir).unwrap().1, replicas, "{what}: retired replicas stay retired");
            }
            if partly { Opened::Partly } else { Opened::Whole }
        }
        Err(e) => {
            assert!(e.is_lost(), "{what}: {e}");
            // Opening a log is slow.
            if !what.starts_with("cut") || what.ends_with('7') {
                assert!(open(dir).is_err(), "{what}: the log was refused once, then accepted");
                if let Ok((engine, replicas)) = LogEngine::salvage(dir, OPTIONS, "its end").map(read_whole) {
                    assert!(replicas.iter().all(|r| r.retired.as_deref() == Some("its end")), "{what}");
                    drop(engine);
                    assert_eq!(open(dir).unwrap().1, replicas, "{what}: retired replicas stay retired");
                }
            }
            Opened::Refused
        }
    }
}

/// As a damaged sector.
fn zero(file: &Path, part: Range<u64>) {
    let mut bytes = fs::read(file).unwrap();
    bytes[part.start as usize..part.end as usize].fill(0);
    fs::write(file, bytes).unwrap();
}

fn size(file: &Path) -> u64 {
    fs::metadata(file).unwrap().len()
}

fn log_bytes(dir: &Path) -> u64 {
    segments(dir).iter().map(|p| size(p)).sum()
}

/// Writes a replica that keeps only its last entries.
fn write_other(engine: &mut LogEngine, number: u64) -> Result<(), LogError> {
    let (entries, compact_to) = (vec![entry(number, 1, 200)], Some(number - 1));
    engine.write(&[batch(number, vec![LogWrite { replica: 2, entries, compact_to, ..Default::default() }])])
}

/// Damages random places and returns how often nothing, some replicas, or all replicas were lost.
fn damage(seed: u64, trials: u32, options: LogOptions, mut change: impl FnMut(&mut Rng, &mut [u8])) -> [usize; 3] {
    let mut rng = Rng::new(seed);
    let dir = scratch();
    let history = small_log(dir.path(), options, 150);
    let end = *history.keys().last().unwrap();
    let files = [segments(dir.path()), vec![dir.path().join("synced")]].concat();
    assert!(files.len() > 3, "several segments: {files:?}");
    let copy = scratch();
    let mut became = Vec::new();
    for trial in 0..trials {
        let file = &files[rng.below(files.len() as u64) as usize];
        let mut bytes = fs::read(file).unwrap();
        change(&mut rng, &mut bytes);
        let to = copy.path().join("log");
        copy_dir(dir.path(), &to);
        fs::write(to.join(file.file_name().unwrap()), &bytes).unwrap();
        became.push(judge(&to, &history, end, &format!("seed {seed} trial {trial}: {}", file.display())));
        fs::remove_dir_all(&to).unwrap();
    }
    let counts = [Opened::Whole, Opened::Partly, Opened::Refused].map(|o| became.iter().filter(|b| **b == o).count());
    println!("seed {seed}: {counts:?} cost nothing, some replicas, all replicas");
    counts
}

/// Small segments, whose entries are copied all the time.
const MANY_COPIES: LogOptions = LogOptions { segment_bytes: 4 << 10, spare_bytes: 0 };

/// A random batch, and the model before it and after each of its writes.
fn random_batch(model: &mut Model, rng: &mut Rng) -> (Batch, Vec<Model>) {
    let mut states = vec![model.clone()];
    let write = |_| {
        let write = model.random_write(rng);
        states.push(model.clone());
        write
    };
    let writes = (0..4).map(write).collect();
    (batch(1, writes), states)
}

#[test]
fn after_a_crash_the_log_has_all_reported_writes_and_a_part_of_the_current_ones() {
    // An injected failure acts as a crash: half of the failing write reaches the disk, and nothing after it.
    let seed = 31;
    let mut rng = Rng::new(seed);
    let dir = scratch();
    LogEngine::create(dir.path()).unwrap();
    let mut possible = vec![Model::default()];
    let (mut in_write, mut after_trim) = (0, 0);
    for restart in 0..400 {
        let (mut engine, replicas) = open(dir.path()).unwrap();
        let found = possible.into_iter().find(|m| m.recovered() == replicas);
        let mut model = found.unwrap_or_else(|| panic!("seed {seed} restart {restart}: not a state after a write"));
        let limit = if rng.below(2) == 0 { &engine.faults.syncs_left } else { &engine.faults.writes_left };
        limit.store(rng.below(40), Ordering::Relaxed);
        possible = loop {
            let (batch, states) = random_batch(&mut model, &mut rng);
            if let Err(e) = engine.write(&[batch]) {
                assert!(e.to_string().contains("injected"), "seed {seed} restart {restart}: {e}");
                in_write += 1;
                break states;
            }
            engine.trim().unwrap();
            if rng.below(40) == 0 {
                after_trim += 1;
                break vec![model];
            }
        };
    }
    assert!(in_write > 50 && after_trim > 50, "seed {seed}: {in_write} crashes in a write, {after_trim} after a trim");
}

#[test]
fn after_a_power_failure_the_log_has_all_durable_writes() {
    // Any sectors of the last write may be missing, and the marker may be old.
    let seed = 32;
    let mut rng = Rng::new(seed);
    let (dir, mut engine) = new_log();
    let mut model = Model::default();
    let mut partly = 0;
    for step in 0..600 {
        engine.trim().unwrap();
        let (file, marker) = (last_file(dir.path()), fs::read(dir.path().join("synced")).unwrap());
        let durable = fs::metadata(&file).unwrap().len() as usize;
        let (batch, states) = random_batch(&mut model, &mut rng);
        engine.write(&[batch]).unwrap();
        let copy = scratch();
        copy_dir(dir.path(), copy.path());
        let mut bytes = fs::read(&file).unwrap();
        let (sector, one_of) = (512, 1 + rng.below(12));
        for at in (durable..bytes.len()).filter(|at| at % sector == 0 || *at == durable) {
            let end = bytes.len().min((at / sector + 1) * sector);
            if rng.below(one_of) == 0 {
                bytes[at..end].fill(0);
            }
        }
        if rng.below(3) == 0 {
            bytes.truncate(durable + rng.below((bytes.len() - durable) as u64) as usize);
        }
        fs::write(copy.path().join(file.file_name().unwrap()), bytes).unwrap();
        fs::write(copy.path().join("synced"), marker).unwrap();
        for opening in 0..2 {
            let replicas = open(copy.path()).unwrap_or_else(|e| panic!("seed {seed} step {step} {opening}: {e}")).1;
            let found = states.iter().position(|m| m.recovered() == replicas);
            let found = found.unwrap_or_else(|| panic!("seed {seed} step {step} {opening}: not a state after a write"));
            partly += usize::from(found > 0 && found < states.len() - 1);
        }
    }
    assert!(partly > 50, "seed {seed}: {partly} openings found a part of the last batch");
}

#[test]
fn the_log_of_a_killed_process_can_be_opened() {
    let seed = 5;
    let mut rng = Rng::new(seed);
    let (mut dir, mut engine) = new_log();
    let mut model = Model::default();
    for restart in 0..40 {
        for number in 0..rng.below(12) {
            engine.write(&[batch(number, vec![model.random_write(&mut rng)])]).unwrap();
        }
        let copy = scratch();
        copy_dir(dir.path(), copy.path());
        drop(engine);
        let (reopened, replicas) = open(copy.path()).unwrap();
        assert_eq!(replicas, model.recovered(), "seed {seed} restart {restart}");
        (dir, engine) = (copy, reopened);
    }
    assert!(engine.last_write() > 100);
}

#[test]
fn a_failed_sync_or_write_is_reported_once_and_nothing_is_written_after_it() {
    for fail_sync in [true, false] {
        let (dir, engine) = new_log();
        let (report, reports) = unbounded();
        let faults = engine.faults.clone();
        if fail_sync { &faults.syncs_left } else { &faults.writes_left }.store(2, Ordering::Relaxed);
        let writer = LogWriter::start(engine, move |r| report.send(r).unwrap()).unwrap();
        let write = |i| LogWrite { replica: 1, entries: vec![entry(i, 1, 100)], ..Default::default() };
        for number in 1..=2 {
            writer.submit(batch(number, vec![write(number)])).unwrap();
            assert_eq!(reports.recv().unwrap(), Ok(number));
        }
        writer.submit(batch(3, vec![write(3)])).unwrap();
        let why = reports.recv().unwrap().unwrap_err();
        assert!(why.contains("injected failure"), "{why}");
        // The writer thread ends now. It refuses the batch or never reports it.
        let _ = writer.submit(batch(4, vec![write(4)]));
        let written = faults.written.load(Ordering::Relaxed);
        let size = fs::metadata(last_file(dir.path())).unwrap().len();
        writer.close();
        assert!(reports.recv().is_err(), "the failure is reported once");
        assert_eq!(faults.written.load(Ordering::Relaxed), written);
        assert_eq!(fs::metadata(last_file(dir.path())).unwrap().len(), size, "the file is not truncated");
        let (_engine, replicas) = open(dir.path()).unwrap();
        assert!((2..=3).contains(&replicas[0].last_index()), "all writes reported as durable are there");
    }
}

#[test]
fn the_writer_reports_in_order_and_writes_all_waiting_batches_before_it_ends() {
    let (dir, engine) = new_log();
    let (report, reports) = unbounded();
    let writer = LogWriter::start(engine, move |r| report.send(r).unwrap()).unwrap();
    for number in 1..=500 {
        let entries = vec![entry((number - 1) / 7 + 1, 1, 10)];
        let write = LogWrite { replica: number % 7, entries, ..Default::default() };
        writer.submit(batch(number, vec![write])).unwrap();
    }
    writer.submit(batch(501, vec![])).unwrap();
    let stats = writer.stats().clone();
    writer.close();
    let numbers: Vec<u64> = reports.iter().map(Result::unwrap).collect();
    assert!(numbers.windows(2).all(|w| w[0] < w[1]), "{numbers:?}");
    assert_eq!(numbers.last(), Some(&501));
    let [syncs, batches, entries] = [&stats.syncs, &stats.batches, &stats.entries].map(|n| n.load(Ordering::Relaxed));
    assert_eq!((batches, entries), (500, 500), "a batch without writes does not count");
    let reported = numbers.len() as u64;
    assert!(syncs == reported || syncs == reported - 1 && numbers.contains(&500), "{syncs} of {reported}");
    assert_eq!(open(dir.path()).unwrap().1.iter().map(|r| r.entries.len()).sum::<usize>(), 500);
}

#[test]
fn a_full_or_closed_queue_returns_the_batch() {
    let (_dir, engine) = new_log();
    let (report, reports) = unbounded();
    let (go, gate) = unbounded::<()>();
    let done = move |r| {
        report.send(r).unwrap();
        let _ = gate.recv();
    };
    let writer = LogWriter::start(engine, done).unwrap();
    let write = LogWrite { replica: 1, meta: Some(vec![0; 10]), ..Default::default() };
    writer.submit(batch(1, vec![write.clone()])).unwrap();
    assert_eq!(reports.recv().unwrap(), Ok(1));
    let mut number = 2;
    let full = loop {
        match writer.submit(batch(number, vec![write.clone()])) {
            Ok(()) => number += 1,
            Err(e) => break e,
        }
    };
    assert!(matches!(full, SubmitError::Full(b) if b.number == number));
    assert_eq!(number as usize, 2 + super::log_writer::MAX_QUEUED_BATCHES);
    drop(go);
    writer.close();
    assert_eq!(reports.iter().last(), Some(Ok(number - 1)));
}

#[test]
fn the_log_has_at_most_twice_the_size_of_the_needed_entries_and_its_spare_bytes() {
    const REPLICAS: usize = 16;
    let (dir, engine) = new_log();
    let (report, reports) = unbounded();
    let writer = LogWriter::start(engine, move |r| report.send(r).unwrap()).unwrap();
    let (mut last, mut compacted) = ([0u64; REPLICAS], [0u64; REPLICAS]);
    let mut most = 0;
    for number in 1..=6000u64 {
        // Replica 3 stops writing and keeps all its entries. The others delete old entries.
        let replicas = (0..REPLICAS).filter(|r| *r != 3 || number <= 400);
        let writes = replicas.map(|r| {
            last[r] += 1;
            let due = r != 3 && last[r] > 40 && (last[r] + r as u64).is_multiple_of(16);
            let compact_to = due.then(|| last[r] - 20);
            compacted[r] = compact_to.unwrap_or(compacted[r]);
            LogWrite { replica: r as u64, entries: vec![entry(last[r], 1, 100)], compact_to, ..Default::default() }
        });
        writer.submit(batch(number, writes.collect())).unwrap();
        assert_eq!(reports.recv().unwrap(), Ok(number));
        let used: u64 =
            fs::read_dir(dir.path()).unwrap().flatten().filter_map(|f| f.metadata().ok()).map(|m| m.len()).sum();
        let needed: u64 = last.iter().zip(compacted).map(|(l, c)| (l - c) * 260).sum();
        let bound = OPTIONS.spare_bytes + 2 * needed + 8 * OPTIONS.segment_bytes;
        assert!(used <= bound, "{used} bytes, but at most {bound} for {needed} needed ones, after {number} batches");
        most = most.max(used);
    }
    println!("at most {most} bytes");
    writer.close();
    for r in open(dir.path()).unwrap().1 {
        assert_eq!((r.last_index(), r.compacted_to), (last[r.id as usize], compacted[r.id as usize]));
    }
}

fn read_all(dir: &Path, replica: u64, index: u64) -> Result<Vec<Vec<u8>>, checkpoint::CheckpointError> {
    CheckpointReader::open(dir, replica, index)?.collect()
}

fn write_all(dir: &Path, replica: u64, index: u64, chunks: &[Vec<u8>]) -> u64 {
    let mut writer = CheckpointWriter::create(dir, replica, index).unwrap();
    for chunk in chunks {
        writer.chunk(chunk).unwrap();
    }
    writer.finish().unwrap()
}
