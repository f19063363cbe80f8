//! WAIT counts real copies, and planned stops keep two of them.

use crate::{NO_DEADLINE, REPLY, client, dialogue, until_reply_has};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::Value;
use crema_tests::process::{Cluster, Failure, Keeps, Process, eventually, http, turn};
use rustix::process::Signal;

fn on_disk(flags: &[&str]) -> Cluster {
    Cluster::ready_keeping(Keeps::Disk, 3, 2, &[&["--stop-grace-ms=3000"], flags].concat()).unwrap()
}

fn expect_stopz(cluster: &Cluster, node: u64, status: u16) {
    eventually("the answer of /stopz", REPLY, || match http::get(cluster.addr(node, Use::Http), "/stopz")? {
        (found, _) if found == status => Ok(()),
        other => Err(Failure::new(format!("{other:?}"))),
    })
    .unwrap();
}

#[test]
fn wait_blocks_until_the_named_replicas_have_the_write() {
    let _turn = turn().unwrap();
    let mut cluster = on_disk(&[NO_DEADLINE]);
    let mut writer = client(&cluster, 1);
    dialogue(&mut writer, "WAIT 2 0 -> 2\nMSET a 1 b 2 -> OK\nWAIT 2 0 -> 2\nWAIT 9 0 -> 2\nWAITAOF 1 2 0 -> [1 2]");
    cluster.process(3).signal(Signal::STOP).unwrap();
    dialogue(&mut writer, "MSET a 2 b 2 -> OK\nWAIT 1 0 -> 1\nWAIT 2 300 -> 1\nWAITAOF 1 2 300 -> [1 1]");
    dialogue(&mut writer, "MULTI -> OK\nWAIT 2 0 -> QUEUED\nEXEC -> [1]");

    let Value::Int(id) = writer.call("CLIENT ID").unwrap() else { panic!("an id") };
    writer.send(b"INCR b\r\nWAIT 2 0\r\nWAIT 2 0\r\nPING\r\n").unwrap();
    assert_eq!(writer.read().unwrap(), Value::Int(3));
    until_reply_has(&mut client(&cluster, 1), &format!("CLIENT UNBLOCK {id}"), "1");
    assert_eq!(writer.read().unwrap(), Value::Int(1));
    cluster.process(3).signal(Signal::CONT).unwrap();
    assert_eq!([(); 2].map(|()| writer.read().unwrap()), [Value::Int(2), Value::Simple("PONG".into())]);
}

#[test]
fn after_a_crash_and_a_planned_stop_no_node_acknowledges_writes_alone() {
    let _turn = turn().unwrap();
    let mut cluster = on_disk(&[]);
    dialogue(&mut client(&cluster, 3), "CONFIG GET min-replicas-to-write -> [min-replicas-to-write 1]");
    cluster.kill(1).unwrap();
    until_reply_has(&mut client(&cluster, 3), "MSET a 1 b 2", "OK");
    expect_stopz(&cluster, 2, 503);
    cluster.terminate(2, REPLY).unwrap();
    until_reply_has(&mut client(&cluster, 3), "GET a", "CLUSTERDOWN");
    dialogue(&mut client(&cluster, 3), "SET a lost -> CLUSTERDOWN");
    // Waiting cannot help now.
    expect_stopz(&cluster, 3, 200);
    cluster.terminate(3, REPLY).unwrap();

    (1..=2).for_each(|node| cluster.restart(node).unwrap());
    cluster.wait_ready(REPLY).unwrap();
    dialogue(&mut client(&cluster, 1), "INCR a -> 2\nINCR b -> 3\nWAIT 1 0 -> 1");
}

#[test]
fn only_the_setting_allows_one_copy_and_then_wait_and_the_probe_say_so() {
    let _turn = turn().unwrap();
    let mut cluster = on_disk(&[NO_DEADLINE]);
    let mut writer = client(&cluster, 3);
    dialogue(&mut writer, "CONFIG SET min-replicas-to-write 2 -> ERR\nCONFIG SET min-replicas-to-write 0 -> OK");
    (1..=2).for_each(|node| assert!(cluster.terminate(node, REPLY).unwrap().success()));
    dialogue(&mut writer, "MSET a 1 b 2 -> OK\nWAIT 1 300 -> 0\nWAITAOF 1 1 300 -> [1 0]");
    expect_stopz(&cluster, 3, 503);
    cluster.restart_all().unwrap();
    dialogue(&mut writer, "WAIT 2 0 -> 2");
}

#[test]
fn the_probes_pass_if_all_running_nodes_wait_for_their_stop() {
    let _turn = turn().unwrap();
    let mut cluster = on_disk(&[]);
    cluster.kill(1).unwrap();
    expect_stopz(&cluster, 2, 503);
    let hooks = [2, 3].map(|node| {
        let words = format!("probe stop --wait --http-addr {}", cluster.addr(node, Use::Http));
        let words = Vec::from_iter(words.split(' ').map(String::from));
        Process::spawn(&format!("hook-{node}"), cluster.scratch(), &words).unwrap()
    });
    hooks.into_iter().for_each(|mut hook| assert!(hook.wait(REPLY).unwrap().success(), "{}", hook.stdout()));
}
