//! A node works without `/proc`, and under valgrind.

use super::full::{crema_after, info};
use super::{NO_DEADLINE, expect};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Keeps, Scratch, WITH_PARENT, binary, turn_alone};
use crema_tests::skip::skip;
use std::process::Command;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(120);
const WARNING: &str = "the system does not report the memory of this process";

fn works(program: &str, args: &[&str]) -> bool {
    Command::new(program).args(args).output().is_ok_and(|output| output.status.success())
}

#[test]
fn without_proc_a_node_takes_large_commands_and_warns_of_its_limit() {
    if !works("unshare", &["--mount", "true"]) {
        return skip("a node without /proc", "it needs a mount namespace");
    }
    let (_turn, outer, inner) = (turn_alone().unwrap(), Scratch::new().unwrap(), Scratch::new().unwrap());
    let hiding = crema_after(&inner, "mount -t tmpfs none /proc");
    let program = crema_after(&outer, &format!("exec unshare --mount {hiding:?} \"$@\""));
    for (limit, warns) in [("--max-memory=0", false), ("--max-memory=1gb", true)] {
        let flags = [limit, WITH_PARENT, NO_DEADLINE];
        let mut cluster = Cluster::ready_with(&program, Keeps::Memory, 1, 1, &flags).unwrap();
        let mut client = Client::connect(cluster.addr(1, Use::Redis), PATIENCE).unwrap();
        assert_eq!(client.words(&[&b"SET"[..], b"k", &vec![b'v'; 100 << 20]]).unwrap(), Value::ok(), "{limit}");
        assert!(info(&mut client, "total_system_memory") > 1 << 30);
        assert_eq!(cluster.process(1).stderr().contains(WARNING), warns, "{}", cluster.process(1).stderr());
    }
}

#[test]
fn a_node_serves_under_callgrind() {
    if !works("valgrind", &["--version"]) {
        return skip("callgrind", "valgrind is missing");
    }
    let (_turn, dir) = (turn_alone().unwrap(), Scratch::new().unwrap());
    let counts = dir.path().join("counts");
    let valgrind = format!("valgrind --tool=callgrind --instr-atstart=no --callgrind-out-file={counts:?}");
    let program = crema_after(&dir, &format!("exec {valgrind} {:?} \"$@\"", binary::crema().unwrap()));
    let mut cluster = Cluster::ready_with(&program, Keeps::Memory, 1, 1, &[NO_DEADLINE]).unwrap();
    let mut client = Client::connect(cluster.addr(1, Use::Redis), PATIENCE).unwrap();
    expect(&mut client, "SET k v", Value::ok());
    assert!(info(&mut client, "process_id") > 0);
    assert!(cluster.terminate(1, PATIENCE).unwrap().success());
    assert!(std::fs::read_to_string(counts).unwrap().contains("creator: callgrind"));
}
