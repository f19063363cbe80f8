//! Logs that are cut, flipped or partly missing.

use super::*;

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
    let from = whole.len().saturating_sub(crate::cases::few_or_all(512, 4096));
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
        crate::disk::marker::Marker::create(&at).unwrap();
        let opened = judge(&at, &history, 0, &format!("cut at {len}, old marker"));
        assert_eq!(opened, Opened::Whole, "truncation leaves a valid prefix");
        fs::remove_dir_all(&at).unwrap();
    }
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
        let (mut engine, _) = open_whole(dir.path(), MANY_COPIES).unwrap();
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
        let Ok((mut engine, replicas)) = open_whole(dir.path(), MANY_COPIES) else {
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
    let (mut engine, _) = open_whole(dir.path(), options).unwrap();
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
        let (engine, replicas) = open_whole(copy.path(), options).unwrap();
        drop(engine);
        let found: Vec<_> = replicas.iter().map(|r| (r.last_index(), r.retired.is_some())).collect();
        let expected = |r| match (exact, r) {
            (true, 3) => (3, true),
            (true, _) | (false, 1 | 2) => (6, false),
            (false, _) => (3, false),
        };
        assert_eq!(found, (1..=8).map(expected).collect::<Vec<_>>(), "exact: {exact}");
        assert_eq!(open_whole(copy.path(), options).unwrap().1, replicas, "same result at the next opening");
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
