//! `crema start --record` and `crema-tests replay`.

use crate::{client, expect};
use crema_tests::process::cluster::Cluster;
use crema_tests::process::kills::READY;
use crema_tests::process::resp::Value;
use crema_tests::process::{Keeps, Scratch, turn};
use crema_tests::replay_cli;
use std::path::Path;
use std::time::{Duration, Instant};

fn replay(file: &Path) -> (bool, String) {
    let mut out = Vec::new();
    let same = replay_cli::run(&[file.to_str().unwrap().to_owned()], &mut out).unwrap();
    (same, String::from_utf8(out).unwrap())
}

#[test]
fn a_replay_repeats_recorded_nodes_exactly() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let file = |node: &str| scratch.path().join(format!("node{node}"));
    let record = format!("--record={}", file("{node}").display());
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 4, &[&record, "--stop-grace-ms=1000"]).unwrap();
    let mut first = client(&cluster, 1);
    (0..100).for_each(|i| expect(&mut first, &format!("SET key{i} {i}"), Value::ok()));
    // Longer than a lease: reads without the driver must renew it in the replay, too.
    let until = Instant::now() + Duration::from_secs(2);
    while Instant::now() < until {
        (0..100).for_each(|i| expect(&mut first, &format!("GET key{i}"), Value::bulk(i.to_string())));
    }
    cluster.kill(1).unwrap();
    cluster.restart(1).unwrap();
    cluster.wait_ready(READY).unwrap();
    let mut second = client(&cluster, 1);
    expect(&mut second, "INCR key41", Value::Int(42));
    expect(&mut second, "SET other marked-value", Value::ok());
    for node in 1..=3 {
        cluster.terminate(node, READY).unwrap();
    }

    // `.old` ends with the kill. The next recording of the same node starts with the data on disk.
    let files = [file("1").with_extension("old"), file("1"), file("2"), file("3")];
    for file in &files {
        let (same, out) = replay(file);
        assert!(same && out.contains("all effects are the same"), "{}: {out}", file.display());
    }
    let mut bytes = std::fs::read(&files[1]).unwrap();
    let at = bytes.windows(12).position(|w| w == b"marked-value").expect("the recording has the request");
    bytes[at] = b'x';
    std::fs::write(&files[1], &bytes).unwrap();
    let (same, out) = replay(&files[1]);
    assert!(!same && out.contains("returns other effects"), "{out}");
}
