//! Runs every example. `cargo test` builds them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Long enough for an unoptimised build on a busy machine.
const LIMIT: Duration = Duration::from_secs(180);

/// This test is `target/debug/deps/examples-…`, and the examples are in `target/debug/examples/`.
fn binary(name: &str) -> PathBuf {
    let this = PathBuf::from(std::env::args_os().next().expect("cargo starts a test by its path"));
    let profile = this.parent().and_then(Path::parent).expect("it lies in deps of a profile");
    profile.join("examples").join(format!("{name}{}", std::env::consts::EXE_SUFFIX))
}

fn run(name: &str) {
    let path = binary(name);
    assert!(path.exists(), "{} is missing: run `cargo build -p crema-node --examples`", path.display());
    // Writes the output to files, because a full pipe would block the example.
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = |name: &str| std::fs::File::create(dir.path().join(name)).expect("writable");
    let mut child = Command::new(&path)
        .stdin(Stdio::null())
        .stdout(file("stdout"))
        .stderr(file("stderr"))
        .spawn()
        .unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let begin = Instant::now();
    let status = loop {
        match child.try_wait().expect("a child can be asked") {
            Some(status) => break Some(status),
            None if begin.elapsed() > LIMIT => {
                let _ = child.kill();
                let _ = child.wait();
                break None;
            }
            None => std::thread::sleep(Duration::from_millis(20)),
        }
    };
    let text = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap_or_default();
    let (stdout, stderr) = (text("stdout"), text("stderr"));
    match status {
        Some(status) => assert!(status.success(), "{name}: {status}\n{stdout}\n{stderr}"),
        None => panic!("{name} did not end within {LIMIT:?}\n{stdout}\n{stderr}"),
    }
    assert!(!stdout.is_empty(), "{name} shows nothing");
}

macro_rules! examples {
    ($($(#[$condition:meta])* $name:ident)*) => {
        $($(#[$condition])*
        #[test]
        fn $name() {
            run(stringify!($name));
        })*

        #[test]
        fn every_example_is_run() {
            let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples");
            let files = std::fs::read_dir(&dir).expect("there are examples").map(|entry| entry.expect("readable").path());
            let examples: BTreeSet<String> = files
                .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
                .map(|path| path.file_stem().expect("a name").to_string_lossy().into_owned())
                .collect();
            assert_eq!(examples, [$(stringify!($name).to_owned()),*].into());
        }
    };
}

examples! {
    basic_setup
    both_ways
    dns_seeds
    events
    graceful_shutdown
    headless_service
    job_runner
    leader_election
    memberlist_document
    members
    metadata
    nat
    shard_leaders
    #[cfg(feature = "sim")]
    simulation
    static_seeds
    tuning
    two_tiers
    web_service
}
