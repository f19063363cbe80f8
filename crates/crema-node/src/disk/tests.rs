//! Damaged and truncated files, failing disks, and comparison with a model.
#![expect(clippy::print_stdout, reason = "figures shown with --nocapture")]

use super::checkpoint::{self, CheckpointId, CheckpointReader, CheckpointWriter};
use super::log_engine::{Batch, LogEngine, LogError, LogOptions, LogWrite, RecoveredReplica};
use super::segment::{self, Head, parse};
use super::testing::{HASHED_BYTES, Model, Rng, copy_dir, scratch, small_log};
use super::{DataDir, DirError, LogWriter, Mode, SubmitError};
use crossbeam::channel::unbounded;
use raft::eraftpb::{Entry, HardState};
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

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

fn open(dir: &Path) -> Result<(LogEngine, Vec<RecoveredReplica>), LogError> {
    LogEngine::open(dir, OPTIONS)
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

fn is_known(found: &RecoveredReplica, was: &RecoveredReplica) -> bool {
    // A retired replica may have an older `meta`, and lacks entries.
    found == was || found.retired.is_some() && was.entries.starts_with(&found.entries)
}

/// All replicas that are not retired must equal a state in `history`, not older than `synced`.
fn judge(dir: &Path, history: &BTreeMap<u64, Vec<RecoveredReplica>>, synced: u64, what: &str) -> Opened {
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
                if let Ok((engine, replicas)) = LogEngine::salvage(dir, OPTIONS, "its end") {
                    assert!(replicas.iter().all(|r| r.retired.as_deref() == Some("its end")), "{what}");
                    drop(engine);
                    assert_eq!(open(dir).unwrap().1, replicas, "{what}: retired replicas stay retired");
                }
            }
            Opened::Refused
        }
    }
}

#[test]
fn truncation_of_the_last_file_never_hides_the_loss_of_synced_writes() {
    let dir = scratch();
    let history = small_log(dir.path(), OPTIONS, 40);
    let end = *history.keys().last().unwrap();
    let file = last_file(dir.path());
    let whole = fs::read(&file).unwrap();
    let exact = fs::read(dir.path().join("synced")).unwrap();
    let last = parse(&whole, first_write(&file)..u64::MAX).pop().unwrap();
    let last_entries = last.entries.unwrap();
    let copy = scratch();
    let from = whole.len().saturating_sub(4096);
    for len in from..=whole.len() {
        let at = copy.path().join(len.to_string());
        copy_dir(dir.path(), &at);
        let target = at.join(file.file_name().unwrap());
        fs::write(&target, &whole[..len]).unwrap();
        // After a killed process, the marker is exact.
        fs::write(at.join("synced"), &exact).unwrap();
        let opened = judge(&at, &history, end, &format!("cut at {len}"));
        let expected = match len {
            // Only the second head of the last write is incomplete.
            _ if len >= last_entries.end => Opened::Whole,
            _ if len >= last_entries.start => Opened::Partly,
            _ => Opened::Refused,
        };
        assert_eq!(opened, expected, "cut at {len} of {}", whole.len());
        fs::remove_dir_all(&at).unwrap();
        // After a power failure the marker may be older, and the missing writes may be unsynced.
        copy_dir(dir.path(), &at);
        fs::write(&target, &whole[..len]).unwrap();
        fs::remove_file(at.join("synced")).unwrap();
        super::marker::Marker::create(&at).unwrap();
        let opened = judge(&at, &history, 0, &format!("cut at {len}, old marker"));
        assert_eq!(opened, Opened::Whole, "truncation leaves a valid prefix");
        fs::remove_dir_all(&at).unwrap();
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

#[test]
fn a_destroyed_write_does_not_bring_back_the_copy_of_a_replaced_entry() {
    let (dir, mut engine) = new_log();
    let write = |entries| [batch(0, vec![LogWrite { replica: 1, entries, ..Default::default() }])];
    engine.write(&write(vec![entry(1, 1, 100), entry(2, 1, 100)])).unwrap();
    let has_copy = |file: &Path| parse(&fs::read(file).unwrap(), 1..u64::MAX).iter().any(|w| w.head.copied);
    for number in 1.. {
        engine.trim().unwrap();
        write_other(&mut engine, number).unwrap();
        if has_copy(&last_file(dir.path())) {
            break;
        }
    }
    let file = last_file(dir.path());
    let from = size(&file);
    engine.write(&write(vec![entry(2, 2, 100)])).unwrap();
    let to = size(&file);
    engine.write(&write(vec![entry(3, 2, 100)])).unwrap();
    drop(engine);
    zero(&file, from..to);
    let replicas = open(dir.path()).unwrap().1;
    assert!(replicas[0].retired.is_some() && !replicas[0].entries.contains(&entry(2, 1, 100)), "{:?}", replicas[0]);
    assert_eq!(open(dir.path()).unwrap().1, replicas, "same result at the next opening");
}

#[test]
fn a_replaced_entry_is_never_copied() {
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Case {
        FlippedBit,
        Destroyed,
        /// The same segment has a later write of the replica.
        DestroyedBetween,
    }
    for case in [Case::FlippedBit, Case::Destroyed, Case::DestroyedBetween] {
        let (dir, mut engine) = new_log();
        let write = |entries| [batch(0, vec![LogWrite { replica: 1, entries, ..Default::default() }])];
        let file = last_file(dir.path());
        engine.write(&write(vec![entry(1, 1, 100), entry(2, 1, 100)])).unwrap();
        let from = size(&file);
        engine.write(&write(vec![entry(2, 2, 100)])).unwrap();
        let to = size(&file);
        let next_at = if case == Case::DestroyedBetween { 1 } else { 100 };
        zero(&file, if case == Case::FlippedBit { (from + to) / 2..(from + to) / 2 + 1 } else { from..to });
        let error = (1..3000).find_map(|number| {
            if number == next_at {
                engine.write(&write(vec![entry(3, 2, 100)])).unwrap();
            }
            write_other(&mut engine, number).and_then(|()| engine.trim()).err()
        });
        assert!(matches!(error, Some(LogError::Corrupt(_))), "{case:?}: {error:?}");
        drop(engine);
        let (mut engine, replicas) = open(dir.path()).unwrap();
        assert!(replicas[0].retired.is_some() && !replicas[0].entries.contains(&entry(2, 1, 100)), "{case:?}");
        // The error does not come again.
        for number in replicas[1].last_index() + 1..3000 {
            write_other(&mut engine, number).and_then(|()| engine.trim()).unwrap();
        }
        assert!(!file.exists(), "{case:?}");
    }
}

#[test]
fn a_node_that_always_ends_while_it_starts_does_not_fill_the_disk() {
    for meta_bytes in [10, OPTIONS.segment_bytes] {
        let (dir, mut engine) = new_log();
        let meta = |replica| Some(vec![replica as u8; meta_bytes as usize]);
        let write =
            |replica| LogWrite { replica, entries: vec![entry(1, 1, 100)], meta: meta(replica), ..Default::default() };
        engine.write(&[batch(1, (1..=20).map(write).collect())]).unwrap();
        drop(engine);
        let replicas = open(dir.path()).unwrap().1;
        let most = (0..100).map(|_| {
            assert_eq!(open(dir.path()).unwrap().1, replicas);
            log_bytes(dir.path())
        });
        let (most, states) = (most.max().unwrap(), size(&last_file(dir.path())));
        println!("at most {most} bytes, and {states} for each opening");
        assert!(most < 2 * OPTIONS.spare_bytes + 3 * states, "{most}");
    }
}

#[test]
fn old_segments_are_deleted_although_the_states_are_larger_than_a_segment() {
    let (dir, mut engine) = new_log();
    let meta = Some(vec![1; OPTIONS.segment_bytes as usize]);
    engine.write(&[batch(0, vec![LogWrite { replica: 1, meta, ..Default::default() }])]).unwrap();
    for number in 1..1000 {
        write_other(&mut engine, number).and_then(|()| engine.trim()).unwrap();
    }
    assert!(log_bytes(dir.path()) < 10 * OPTIONS.segment_bytes, "{}", log_bytes(dir.path()));
}

#[test]
fn a_search_for_heads_hashes_little_although_a_client_has_stored_similar_bytes() {
    let like_a_head = [5u64, 100_000, 0].map(u64::to_le_bytes).concat();
    let data = like_a_head.repeat(10_000).into();
    let mut bytes = Vec::new();
    segment::append(&mut bytes, 0, 1, Head::default(), &[Entry { index: 1, data, ..Entry::default() }]);
    let second = bytes.len() as u64;
    segment::append(&mut bytes, second, 2, Head::default(), &[entry(2, 1, 100)]);
    bytes[40] ^= 1;
    HASHED_BYTES.set(0);
    let found: Vec<_> = parse(&bytes, 1..u64::MAX).iter().map(|w| (w.number, w.is_damaged())).collect();
    assert_eq!(found, [(1, false), (2, false)]);
    let hashed = HASHED_BYTES.get();
    // At most two prefixes at each position.
    assert!(hashed < 50 * bytes.len(), "{hashed} bytes hashed for {} bytes", bytes.len());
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

#[test]
fn a_flipped_bit_costs_at_most_one_replica() {
    let [whole, partly, refused] = damage(20_241, 700, OPTIONS, |rng, bytes| {
        let at = rng.below(bytes.len() as u64) as usize;
        bytes[at] ^= 1 << rng.below(8);
    });
    assert!(whole > 100 && partly > 30 && refused == 0);
}

#[test]
fn a_damaged_area_rarely_costs_all_replicas() {
    let [whole, partly, refused] = damage(20_242, 700, OPTIONS, |rng, bytes| {
        let from = rng.below(bytes.len() as u64) as usize;
        let to = bytes.len().min(from + 1 + rng.below(3_000) as usize);
        let with = rng.below(2) as u8 * 0xa5;
        bytes[from..to].fill(with);
    });
    assert!(whole > 50 && partly > 30 && refused < 200);
}

/// Small segments, whose entries are copied all the time.
const MANY_COPIES: LogOptions = LogOptions { segment_bytes: 4 << 10, spare_bytes: 0 };

#[test]
fn damage_never_brings_back_copies_of_replaced_entries() {
    let [whole, partly, refused] = damage(2, 300, MANY_COPIES, |rng, bytes| {
        let from = rng.below(bytes.len() as u64) as usize;
        let to = bytes.len().min(from + 1 + rng.below(1_500) as usize);
        bytes[from..to].fill(0);
    });
    assert!(whole > 50 && partly > 50 && refused < 30);
}

#[test]
fn damage_in_a_running_log_is_reported_once_and_never_copied() {
    let seed = 124;
    let mut rng = Rng::new(seed);
    let (mut failed, mut retired, mut refused) = (0, 0, 0);
    for trial in 0..100 {
        let dir = scratch();
        LogEngine::create(dir.path()).unwrap();
        let (mut engine, _) = LogEngine::open(dir.path(), MANY_COPIES).unwrap();
        let mut model = Model::default();
        let damaged_at = 20 + rng.below(60);
        for step in 0..damaged_at + 60 {
            engine.write(&[batch(step, vec![model.random_write(&mut rng)])]).unwrap();
            if step == damaged_at {
                let files = segments(dir.path());
                let file = &files[rng.below(files.len() as u64) as usize];
                let from = rng.below(size(file));
                zero(file, from..size(file).min(from + 1 + rng.below(1_000)));
            }
            if let Err(e) = engine.trim() {
                assert!(matches!(e, LogError::Corrupt(_)), "seed {seed} trial {trial}: {e}");
                failed += 1;
                break;
            }
        }
        drop(engine);
        // An area that holds the newest state of a replica makes the log unreadable as a whole.
        let Ok((mut engine, replicas)) = LogEngine::open(dir.path(), MANY_COPIES) else {
            refused += 1;
            continue;
        };
        for (found, was) in replicas.iter().zip(&model.recovered()) {
            assert!(is_known(found, was), "seed {seed} trial {trial}: replica {} has wrong content", found.id);
        }
        retired += usize::from(replicas.iter().any(|r| r.retired.is_some()));
        for number in 1..100 {
            let write = LogWrite { replica: 1_000, entries: vec![entry(number, 1, 200)], ..Default::default() };
            let written = engine.write(&[batch(number, vec![write])]).and_then(|()| engine.trim());
            written.unwrap_or_else(|e| panic!("seed {seed} trial {trial}: reported again: {e}"));
        }
    }
    let counts = format!("{failed} failed, {retired} with retired replicas, {refused} refused");
    assert!(failed > 10 && retired > failed && refused < 3, "{counts}");
}

#[test]
fn a_damaged_or_missing_older_segment_never_costs_all_replicas() {
    let dir = scratch();
    let history = small_log(dir.path(), OPTIONS, 150);
    let end = *history.keys().last().unwrap();
    let files = segments(dir.path());
    assert!(files.len() > 3, "several segments: {files:?}");
    for file in &files[..files.len() - 1] {
        let len = fs::metadata(file).unwrap().len() as usize;
        for (keep, with) in [(0, 0), (len / 2, 0), (len - 4096, 0), (len - 4096, 0xa5), (0, 0xa5)] {
            let copy = scratch();
            copy_dir(dir.path(), copy.path());
            let target = copy.path().join(file.file_name().unwrap());
            let mut bytes = fs::read(file).unwrap();
            bytes[keep..].fill(with);
            fs::write(&target, &bytes).unwrap();
            let what = format!("{} after {keep}", file.display());
            assert_ne!(judge(copy.path(), &history, end, &what), Opened::Refused, "{what}");
            let copy = scratch();
            copy_dir(dir.path(), copy.path());
            fs::remove_file(copy.path().join(file.file_name().unwrap())).unwrap();
            assert_ne!(judge(copy.path(), &history, end, &what), Opened::Refused, "{what}: missing");
        }
    }
}

#[test]
fn an_unsynced_write_torn_by_a_power_failure_is_cut_off() {
    // The end of the second batch reaches the disk, but an area before it does not.
    let options = LogOptions { segment_bytes: 1 << 20, spare_bytes: 4 << 20 };
    let dir = scratch();
    LogEngine::create(dir.path()).unwrap();
    let (mut engine, _) = LogEngine::open(dir.path(), options).unwrap();
    let write = |replica, from: u64| LogWrite {
        replica,
        entries: (from..from + 3).map(|i| entry(i, 1, 3000)).collect(),
        ..Default::default()
    };
    engine.write(&[batch(1, (1..=8).map(|r| write(r, 1)).collect())]).unwrap();
    let (marker, synced) = (fs::read(dir.path().join("synced")).unwrap(), engine.last_write());
    engine.write(&[batch(2, (1..=8).map(|r| write(r, 4)).collect())]).unwrap();
    drop(engine);
    let file = last_file(dir.path());
    let whole = fs::read(&file).unwrap();
    let torn = parse(&whole, 1..u64::MAX).into_iter().find(|w| w.number == synced + 3).unwrap().entries.unwrap();
    for exact in [false, true] {
        let copy = scratch();
        copy_dir(dir.path(), copy.path());
        let mut bytes = whole.clone();
        bytes[torn.start + 500..torn.end - 500].fill(0);
        fs::write(copy.path().join(file.file_name().unwrap()), &bytes).unwrap();
        if !exact {
            fs::write(copy.path().join("synced"), &marker).unwrap();
        }
        let (engine, replicas) = LogEngine::open(copy.path(), options).unwrap();
        drop(engine);
        let found: Vec<_> = replicas.iter().map(|r| (r.last_index(), r.retired.is_some())).collect();
        let expected = |r| match (exact, r) {
            (true, 3) => (3, true),
            (true, _) | (false, 1 | 2) => (6, false),
            (false, _) => (3, false),
        };
        assert_eq!(found, (1..=8).map(expected).collect::<Vec<_>>(), "exact: {exact}");
        assert_eq!(LogEngine::open(copy.path(), options).unwrap().1, replicas, "same result at the next opening");
    }
}

#[test]
fn older_damage_does_not_remove_a_synced_write_that_the_marker_lacks() {
    // After a power failure, the marker has an older number.
    let dir = scratch();
    LogEngine::create(dir.path()).unwrap();
    let (mut engine, _) = open(dir.path()).unwrap();
    let write = |replica, index| LogWrite { replica, entries: vec![entry(index, 1, 500)], ..Default::default() };
    engine.write(&[batch(1, vec![write(1, 1)])]).unwrap();
    engine.write(&[batch(2, vec![write(2, 1)])]).unwrap();
    let marker = fs::read(dir.path().join("synced")).unwrap();
    engine.write(&[batch(3, vec![write(2, 2)])]).unwrap();
    let sequence = engine.last_write();
    drop(engine);
    fs::write(dir.path().join("synced"), &marker).unwrap();
    let file = last_file(dir.path());
    let mut bytes = fs::read(&file).unwrap();
    let first = parse(&bytes, 1..u64::MAX).into_iter().find(|w| w.head.replica == 1).unwrap();
    bytes[first.entries.unwrap().start + 100] ^= 1;
    fs::write(&file, &bytes).unwrap();
    let (engine, replicas) = open(dir.path()).unwrap();
    assert_eq!(recovered(dir.path()), sequence);
    let found: Vec<_> = replicas.iter().map(|r| (r.id, r.retired.is_some(), r.last_index())).collect();
    assert_eq!(found, [(1, true, 0), (2, false, 2)]);
    drop(engine);
    assert_eq!(open(dir.path()).unwrap().1, replicas, "same result at the next opening");
}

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

#[test]
fn a_directory_belongs_to_one_process_one_node_and_one_cluster() {
    let dir = scratch();
    let path = dir.path().join("data");
    let (mut data, first) = DataDir::open(&path, 4, "blue", Mode::Durable).unwrap();
    assert_eq!((first.node_id, first.boot, first.uuid), (4, 1, None));
    {
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    }
    let error = DataDir::open(&path, 4, "blue", Mode::Durable).unwrap_err();
    assert!(error.to_string().contains("another process"), "{error}");
    data.set_cluster(77, 1).unwrap();
    data.set_cluster(77, 3).unwrap();
    data.set_cluster(77, 2).unwrap();
    assert_eq!(data.identity().generation, 3, "the highest generation is kept");
    assert!(matches!(data.set_cluster(78, 4), Err(DirError::WrongUuid { stored: 77, given: 78, .. })));
    drop(data);
    let error = DataDir::open(&path, 5, "blue", Mode::Durable).unwrap_err().to_string();
    assert!(error.contains("node 4") && error.contains("node 5"), "{error}");
    let error = DataDir::open(&path, 4, "red", Mode::Durable).unwrap_err().to_string();
    assert!(error.contains("\"blue\"") && error.contains("\"red\""), "{error}");
    let (_data, second) = DataDir::open(&path, 4, "blue", Mode::Durable).unwrap();
    assert_eq!(second, super::Identity { uuid: Some(77), generation: 3, boot: 2, ..first });
}

#[test]
fn an_incarnation_lasts_as_long_as_its_log() {
    let dir = scratch();
    let memory = |n| DataDir::open(dir.path(), n, "c", Mode::IdentityOnly);
    let durable = |n| DataDir::open(dir.path(), n, "c", Mode::Durable);
    let (data, a) = memory(1).unwrap();
    assert_eq!((data.log_dir(), data.checkpoint_dir()), (None, None));
    drop(data);
    let b = memory(1).unwrap().1;
    assert_ne!(a.incarnation, b.incarnation, "a log in memory is lost at each restart");
    let (data, c) = durable(1).unwrap();
    assert_ne!(b.incarnation, c.incarnation, "a new log on disk needs a new incarnation");
    let log = data.log_dir().unwrap();
    open(&log).unwrap();
    drop(data);
    let (mut data, d) = durable(1).unwrap();
    assert_eq!(c.incarnation, d.incarnation);
    for incarnation in 1..=3 {
        let (mut engine, replicas) = open(&log).unwrap();
        assert!(replicas.is_empty(), "incarnation {incarnation} starts with an empty log");
        engine.write(&[batch(1, vec![LogWrite { replica: 1, ..Default::default() }])]).unwrap();
        drop(engine);
        assert_eq!(data.start_empty(incarnation).unwrap().incarnation, incarnation);
    }
    let mut lost: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    lost.retain(|n| n.to_str().unwrap().starts_with("lost-"));
    lost.sort();
    assert_eq!(lost, ["lost-2", "lost-3"]);
    let (_engine, replicas) = open(&dir.path().join("lost-3").join("log")).unwrap();
    assert_eq!(replicas.len(), 1, "the log that was moved aside is complete");
    drop(data);
    let (_data, e) = memory(1).unwrap();
    assert_ne!(e.incarnation, 3);
    assert!(!log.exists(), "an outdated log must not be used again");
}

#[test]
fn a_log_without_identity_and_a_missing_log_are_refused() {
    let dir = scratch();
    let (data, _) = DataDir::open(dir.path(), 1, "c", Mode::Durable).unwrap();
    let log = data.log_dir().unwrap();
    drop(data);
    fs::remove_dir_all(&log).unwrap();
    let (data, _) = DataDir::open(dir.path(), 1, "c", Mode::Durable).unwrap();
    assert!(matches!(open(&log), Err(LogError::Missing { .. })));
    drop(data);
    fs::remove_file(dir.path().join("identity")).unwrap();
    let error = DataDir::open(dir.path(), 1, "c", Mode::Durable).unwrap_err();
    assert!(matches!(error, DirError::Foreign { .. }), "{error}");
}

#[test]
fn a_damaged_or_truncated_identity_is_refused() {
    let dir = scratch();
    let (data, _) = DataDir::open(dir.path(), 1, "c", Mode::Durable).unwrap();
    drop(data);
    let file = dir.path().join("identity");
    let whole = fs::read(&file).unwrap();
    let damaged = (0..whole.len() * 8)
        .map(|bit| {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        })
        .chain((0..whole.len()).map(|len| whole[..len].to_vec()));
    for bytes in damaged {
        fs::write(&file, &bytes).unwrap();
        let error = DataDir::open(dir.path(), 1, "c", Mode::Durable).unwrap_err();
        assert!(matches!(error, DirError::Damaged { .. }), "{error}");
        assert_eq!(fs::read(&file).unwrap(), bytes, "the file is not changed");
    }
    let open_version = |version| {
        let mut bytes = whole[..whole.len() - 8].to_vec();
        bytes[0] = version;
        bytes.extend(xxhash_rust::xxh3::xxh3_64(&bytes).to_le_bytes());
        fs::write(&file, &bytes).unwrap();
        let error = DataDir::open(dir.path(), 1, "c", Mode::Durable).unwrap_err();
        assert_eq!(fs::read(&file).unwrap(), bytes, "the file is not changed");
        error
    };
    assert!(matches!(open_version(4), DirError::Newer { version: 4, .. }));
    assert!(open_version(2).to_string().contains("`crema import DIR DIR DIR`"));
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

#[test]
fn checkpoints_can_be_read_and_only_the_named_ones_are_kept() {
    let dir = scratch();
    let path = dir.path().join("checkpoints");
    checkpoint::open_dir(&path, &[]).unwrap();
    let big: Vec<u8> = (0..4 << 20).map(|i| (i / 100) as u8).collect();
    let chunks = vec![b"first".to_vec(), vec![], big];
    let bytes = write_all(&path, 7, 10, &chunks);
    assert!(bytes < 1 << 20, "compressed");
    assert_eq!(bytes, fs::metadata(path.join("7-10.ckpt")).unwrap().len());
    write_all(&path, 7, 9, &[]);
    // A complete checkpoint that the log does not name, as after a power failure.
    write_all(&path, 7, 13, &[]);
    write_all(&path, 8, 1, &[]);
    assert_eq!(read_all(&path, 7, 10).unwrap(), chunks);
    assert_eq!(read_all(&path, 8, 1).unwrap(), Vec::<Vec<u8>>::new());
    let mut unfinished = CheckpointWriter::create(&path, 7, 11).unwrap();
    unfinished.chunk(b"half").unwrap();
    let too_large = vec![0; checkpoint::MAX_CHUNK_BYTES + 1];
    assert!(matches!(unfinished.chunk(&too_large), Err(checkpoint::CheckpointError::ChunkTooLarge(_))));
    // As after a kill: the writer does not delete its file.
    std::mem::forget(unfinished);
    fs::write(path.join("7-012.ckpt"), b"not a valid name").unwrap();
    checkpoint::open_dir(&path, &[(7, 10), (8, 1)].map(|(replica, index)| CheckpointId { replica, index })).unwrap();
    let mut names: Vec<_> = fs::read_dir(&path).unwrap().map(|e| e.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["7-012.ckpt", "7-10.ckpt", "8-1.ckpt"]);
    drop(CheckpointWriter::create(&path, 7, 12).unwrap());
    assert!(!path.join("7-12.ckpt.tmp").exists());
    checkpoint::remove_replica(&path, 7).unwrap();
    assert!(path.join("8-1.ckpt").exists() && !path.join("7-10.ckpt").exists());
}

#[test]
fn damage_of_a_checkpoint_is_detected() {
    let seed = 99;
    let mut rng = Rng::new(seed);
    let dir = scratch();
    let chunks: Vec<Vec<u8>> = (0..4).map(|n| (0..700).map(|_| rng.below(4) as u8 + n).collect()).collect();
    write_all(dir.path(), 3, 5, &chunks);
    let file = dir.path().join("3-5.ckpt");
    let whole = fs::read(&file).unwrap();
    for trial in 0..300 {
        let mut bytes = whole.clone();
        let bit = rng.below(whole.len() as u64 * 8) as usize;
        bytes[bit / 8] ^= 1 << (bit % 8);
        fs::write(&file, &bytes).unwrap();
        assert!(read_all(dir.path(), 3, 5).is_err(), "seed {seed} trial {trial}: bit {bit}");
    }
    for len in 0..whole.len() {
        fs::write(&file, &whole[..len]).unwrap();
        assert!(read_all(dir.path(), 3, 5).is_err(), "truncated to {len} bytes");
    }
    fs::write(&file, [&whole[..], &[0]].concat()).unwrap();
    assert!(read_all(dir.path(), 3, 5).is_err(), "one byte appended");
    fs::write(dir.path().join("3-6.ckpt"), &whole).unwrap();
    assert!(read_all(dir.path(), 3, 6).is_err(), "a file of another index");
    fs::write(&file, &whole).unwrap();
    assert_eq!(read_all(dir.path(), 3, 5).unwrap(), chunks);
}

#[test]
#[cfg(target_os = "linux")]
fn backups_accept_a_file_system_that_cannot_sync_directories() {
    let proc = std::path::Path::new("/proc");
    assert_eq!(super::sync_dir(proc).unwrap_err().kind(), std::io::ErrorKind::InvalidInput);
    super::sync_dir_if_supported(proc).unwrap();
    assert!(super::sync_dir_if_supported(&proc.join("missing")).is_err());
}
