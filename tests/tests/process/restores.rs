//! Nodes that return with an older copy of their data directory.

use crate::copies::{command_line, copy_directory};
use crate::{NO_DEADLINE, REPLY, client, dialogue, expect, expect_exit, expect_problem};
use crema_tests::process::ports::{self, Use};
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Failure, Keeps, Process, cluster, eventually, http, turn};
use rustix::process::Signal;
use std::path::{Path, PathBuf};

/// As a snapshot of its machine.
pub(super) fn snapshot(cluster: &mut Cluster, node: u64) -> PathBuf {
    let copy = cluster.scratch().path().join(format!("snapshot-{node}"));
    let _ = std::fs::remove_dir_all(&copy);
    cluster.process(node).signal(Signal::STOP).unwrap();
    copy_directory(&cluster.data_dir(node), &copy);
    cluster.process(node).signal(Signal::CONT).unwrap();
    copy
}

pub(super) fn start_with(cluster: &mut Cluster, node: u64, copy: &Path) {
    std::fs::remove_dir_all(cluster.data_dir(node)).unwrap();
    copy_directory(copy, &cluster.data_dir(node));
    cluster.restart(node).unwrap();
}

#[test]
fn a_node_whose_disk_has_missed_a_split_is_replaced() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 2, &[NO_DEADLINE]).unwrap();
    let leaders = cluster.leaders(1).unwrap();
    let node = *leaders.iter().find(|(_, shards)| shards.contains(&0)).unwrap().0;
    let (other, copy) = (node % 3 + 1, snapshot(&mut cluster, node));
    cluster.reshape(other, "split 0").unwrap();
    dialogue(&mut client(&cluster, node), "MSET a 1 b 2 -> OK");
    cluster.terminate(node, REPLY).unwrap();
    start_with(&mut cluster, node, &copy);
    expect_problem(&cluster, other, "disk-restored");
    cluster.wait_ready(REPLY).unwrap();
    dialogue(&mut client(&cluster, other), "MSET c 3 d 4 -> OK");
    cluster.kill(other).unwrap();
    dialogue(&mut client(&cluster, node), "MGET a b c d -> [1 2 3 4]");
}

#[test]
fn writes_that_a_restore_has_lost_are_reported_and_can_be_read_from_the_node_that_has_them() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 1, &[NO_DEADLINE]).unwrap();
    let copy = snapshot(&mut cluster, 3);
    cluster.kill(2).unwrap();
    (1..=20).for_each(|count| expect(&mut client(&cluster, 1), "INCR k", Value::Int(count)));
    cluster.kill_all().unwrap();
    start_with(&mut cluster, 3, &copy);
    cluster.restart(2).unwrap();
    cluster.wait_ready(REPLY).unwrap();
    dialogue(&mut client(&cluster, 2), "SET later 1 -> OK\nGET k -> nil");

    for text in ["that the other nodes lack", "has writes that its cluster has lost"] {
        cluster.restart(1).unwrap();
        let process = cluster.process(1);
        expect_exit(process.wait(REPLY).unwrap(), 2, &process.stderr());
        assert!(process.stderr().contains(text), "{}", process.stderr());
        cluster.kill(1).unwrap();
    }
    expect_problem(&cluster, 2, "lost-writes");

    // The steps of docs/troubleshooting/lost-writes.md.
    let (kept, own) = (cluster.scratch().path().join("kept"), ports::reserve().unwrap());
    std::fs::rename(cluster.data_dir(1), &kept).unwrap();
    cluster.restart(1).unwrap();
    cluster.wait_ready(REPLY).unwrap();
    let replaced = [("--seeds", own.addr(1, Use::Gossip).to_string()), ("--data-dir", kept.display().to_string())];
    let mut args = command_line(&cluster, 1, &own, &replaced);
    args.extend(["--cluster=kept", "--copy-of=crema"].map(String::from));
    let _copy = Process::spawn("kept", cluster.scratch(), &args).unwrap();
    let recover = format!("recover --accept-data-loss --stopped 2,3 --http-addr {}", own.addr(1, Use::Http));
    eventually("the recovery of the copy", REPLY, || {
        let (status, out, err) =
            cluster::run("recover", cluster.scratch(), &Vec::from_iter(recover.split(' ').map(String::from)))?;
        if status.success() { Ok(()) } else { Err(Failure::new(out + &err)) }
    })
    .unwrap();
    dialogue(&mut Client::connect(own.addr(1, Use::Redis), REPLY).unwrap(), "GET k -> 20");
}

#[test]
fn gateways_with_a_table_that_a_restore_has_lost_stop_and_serve_again_after_their_advice() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 1, &[NO_DEADLINE]).unwrap();
    let own = ports::reserve().unwrap();
    let start = |cluster: &Cluster, node, directory: Option<&str>| {
        let mut args = cluster.command_line(node, &own);
        let at = args.iter().position(|arg| arg == "--data-dir").unwrap();
        match directory {
            Some(flag) => args[at] = flag.into(),
            None => drop(args.drain(at..at + 2)),
        }
        args.push("--join".into());
        let process = Process::spawn(&format!("node-{node}"), cluster.scratch(), &args).unwrap();
        http::wait_ready(own.addr(node, Use::Http), REPLY).unwrap();
        process
    };
    let directories = [(4, Some("--data-dir")), (5, Some("--state-dir")), (6, None)];
    let gateways = directories.map(|(node, directory)| start(&cluster, node, directory));
    let copies = [1, 2, 3].map(|node| (node, snapshot(&mut cluster, node)));
    cluster.reshape(1, "split 0").unwrap();
    for (node, _) in directories {
        let mut client = Client::connect(own.addr(node, Use::Redis), REPLY).unwrap();
        dialogue(&mut client, "MSET a 1 b 2 -> OK");
    }
    cluster.kill_all().unwrap();
    copies.iter().for_each(|(node, copy)| start_with(&mut cluster, *node, copy));

    let stopped = gateways.map(|mut process| {
        expect_exit(process.wait(REPLY).unwrap(), 2, &process.stderr());
        process.stderr()
    });
    for ((node, directory), text) in directories.into_iter().zip(stopped) {
        assert!(text.contains("of the meta group that the other nodes lack"), "{text}");
        if directory == Some("--data-dir") {
            assert!(text.contains("Move the data directory away"), "{text}");
            std::fs::remove_dir_all(cluster.data_dir(node)).unwrap();
        } else {
            assert!(text.contains("This node stops. Start it again"), "{text}");
        }
        let _gateway = start(&cluster, node, directory);
        let mut client = Client::connect(own.addr(node, Use::Redis), REPLY).unwrap();
        dialogue(&mut client, "MGET a b -> [nil nil]\nMSET c 3 d 4 -> OK");
    }
}
