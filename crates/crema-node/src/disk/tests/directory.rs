//! The identity of a directory, and checkpoints.

use super::*;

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
    assert_eq!(second, crate::disk::Identity { uuid: Some(77), generation: 3, boot: 2, ..first });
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
    if !proc.join("self").exists() {
        return;
    }
    assert_eq!(crate::disk::sync_dir(proc).unwrap_err().kind(), std::io::ErrorKind::InvalidInput);
    crate::disk::sync_dir_if_supported(proc).unwrap();
    assert!(crate::disk::sync_dir_if_supported(&proc.join("missing")).is_err());
}
