//! Processes that look like a member of a running cluster: copies of data directories, and replacements.

use crate::{REPLY, client, expect, expect_exit};
use crema_tests::process::ports::{self, Block, Use};
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Failure, Keeps, Process, cluster, eventually, http, turn};
use std::path::{Path, PathBuf};
use std::time::Duration;

const SOON: Duration = Duration::from_secs(30);

fn copy_of(cluster: &Cluster, node: u64) -> PathBuf {
    cluster.scratch().path().join(format!("copy-{node}"))
}

pub(super) fn copy_directory(from: &Path, to: &Path) {
    assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// The command line of `node` on other ports, with the values of some flags replaced.
pub(super) fn command_line(cluster: &Cluster, node: u64, ports: &Block, replaced: &[(&str, String)]) -> Vec<String> {
    let mut args = cluster.command_line(node, ports);
    for (flag, value) in replaced {
        let at = args.iter().position(|arg| arg == flag).expect(flag);
        args[at + 1].clone_from(value);
    }
    args
}

/// Starts the three copies, with only each other as seeds.
fn start_copies(cluster: &Cluster, ports: &Block, name: &str, flags: &[&str]) -> Vec<Process> {
    let seeds = [1, 2, 3].map(|node| ports.addr(node, Use::Gossip).to_string()).join(",");
    let start = |node| {
        let replaced = [("--seeds", seeds.clone()), ("--data-dir", copy_of(cluster, node).display().to_string())];
        let mut args = command_line(cluster, node, ports, &replaced);
        args.extend(flags.iter().map(|flag| flag.to_string()));
        Process::spawn(&format!("{name}-{node}"), cluster.scratch(), &args).unwrap()
    };
    (1..=3).map(start).collect()
}

fn wait_ready(ports: &Block, node: u64) {
    http::wait_ready(ports.addr(node, Use::Http), SOON).unwrap();
}

#[test]
fn copies_are_refused_beside_their_originals_and_run_as_a_new_cluster_with_a_flag() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 4, &[]).unwrap();
    expect(&mut client(&cluster, 1), "SET k copied", Value::ok());
    eventually("the nodes have stored their addresses", SOON, || {
        let is_stored = (1..=3).all(|node| cluster.data_dir(node).join("address").exists());
        if is_stored { Ok(()) } else { Err(Failure::new("not yet")) }
    })
    .unwrap();
    cluster.kill_all().unwrap();
    (1..=3).for_each(|node| copy_directory(&cluster.data_dir(node), &copy_of(&cluster, node)));
    cluster.restart_all().unwrap();
    cluster.wait_ready(SOON).unwrap();
    let ports = ports::reserve().unwrap();
    let reconnects = cluster.counter("crema_peer_reconnects_total").unwrap();

    for mut copy in start_copies(&cluster, &ports, "refused", &[]) {
        expect_exit(copy.wait(SOON).unwrap(), 2, &copy.stderr());
        assert!(copy.stderr().contains("is a copy") && copy.stderr().contains("--copy-of"), "{}", copy.stderr());
    }
    assert_eq!(cluster.counter("crema_peer_duplicates_rejected_total").unwrap(), 3);

    // Directories of earlier releases do not name their address. Then the other nodes refuse the copy.
    std::fs::remove_file(copy_of(&cluster, 1).join("address")).unwrap();
    let mut copy = start_copies(&cluster, &ports, "unnamed", &[]).swap_remove(0);
    expect_exit(copy.wait(SOON).unwrap(), 2, &copy.stderr());
    assert!(copy.stderr().contains("knows another process of node 1"), "{}", copy.stderr());

    let uuid = |http| http::get_json(http, "/v1/status").unwrap()["uuid"].clone();
    // The second start finds the new name in the directories, and still the old one in their logs.
    for (start, before) in [("first", "copied"), ("second", "first")] {
        let _copies = start_copies(&cluster, &ports, start, &["--cluster=staging", "--copy-of=crema"]);
        (1..=3).for_each(|node| wait_ready(&ports, node));
        let mut staging = Client::connect(ports.addr(2, Use::Redis), REPLY).unwrap();
        expect(&mut staging, &format!("GETSET k {start}"), Value::bulk(before));
        assert_ne!(uuid(ports.addr(1, Use::Http)), uuid(cluster.addr(1, Use::Http)));
    }
    (1..=3).for_each(|node| expect(&mut client(&cluster, node), "GET k", Value::bulk("copied")));
    assert_eq!(cluster.counter("crema_peer_reconnects_total").unwrap(), reconnects, "no connection was disturbed");
}

#[test]
fn a_cluster_that_grew_from_one_node_replaces_it_with_the_same_command() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 1, 4, &[]).unwrap();
    expect(&mut client(&cluster, 1), "SET k v", Value::ok());
    let ports = ports::reserve().unwrap();
    // They are no initial members, so they join.
    let join = |node| Process::spawn(&format!("node-{node}"), cluster.scratch(), &cluster.command_line(node, &ports));
    let _others = [2, 3].map(|node| join(node).unwrap());
    [2, 3].into_iter().for_each(|node| wait_ready(&ports, node));
    let add =
        ["voters", "add", "2", "3", "--wait", "--http-addr", &cluster.addr(1, Use::Http).to_string()].map(String::from);
    let (status, out, err) = cluster::run("add", cluster.scratch(), &add).unwrap();
    expect_exit(status, 0, &format!("{out}{err}"));
    [2, 3].into_iter().for_each(|node| wait_ready(&ports, node));

    cluster.kill(1).unwrap();
    std::fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    eventually("the others dial with their longest pause", SOON, || {
        let failed = http::get(ports.addr(2, Use::Http), "/metrics")?.1;
        let failed = failed.lines().find_map(|line| line.strip_prefix("crema_peer_dials_failed_total "));
        if failed.is_some_and(|n| n.parse::<u64>().unwrap() > 6) { Ok(()) } else { Err(Failure::new("not yet")) }
    })
    .unwrap();
    cluster.restart(1).unwrap();
    cluster.wait_ready(SOON).unwrap();
    expect(&mut client(&cluster, 1), "GET k", Value::bulk("v"));
}
