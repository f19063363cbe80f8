//! A finalised cluster version reaches the log of a shard.

use super::*;
use crate::sim::scripts::{as_script, run_job};
use crema_core::LogVersion;
use crema_core::log::codec::{EntryBody, decode_entry};
use crema_core::version::CLUSTER_VERSION;
use crema_shard::group::Machine;

/// All nodes know the newest version, and the cluster uses version 6.
fn upgraded(durable: u64) -> Scenario {
    let options = Options { knows_version: 6, durable, ..Options::default() };
    let mut s = Scenario::with_options(options, |world| world.worker = run_job);
    s.world.install_version(CLUSTER_VERSION);
    s.world.ids().into_iter().for_each(|node| restart(&mut s, node));
    s.expect(s.leader(), "k", Command::Incr, Reply::Int(1));
    assert!(all_use(&s.world, LogVersion::UNNAMED));
    s
}

fn restart(s: &mut Scenario, node: NodeId) {
    s.world.kill(node);
    s.world.start(node);
    s.wait(10_000, "the node is ready", |w| w.host(node).is_some_and(|host| host.view().not_ready.is_none()));
    s.run(3_000);
}

fn finalize(s: &mut Scenario) {
    s.world.finalize(s.leader());
    s.wait(500, "finalised", |w| w.ids().iter().all(|n| w.host(*n).unwrap().view().cluster_version == CLUSTER_VERSION));
}

fn all_use(world: &World, version: LogVersion) -> bool {
    let uses = |replica: &Replica| matches!(replica.machine(), Machine::Data(m) if m.version() == version);
    world.ids().into_iter().all(|node| replica(world, node).is_some_and(uses))
}

/// The writes and versions in the leader's log.
fn entries(s: &Scenario) -> Vec<&'static str> {
    let kind = |(.., entry): (u64, u64, bytes::Bytes)| match decode_entry(&entry).ok()?.body {
        EntryBody::Batch(_) => Some("write"),
        EntryBody::UseVersion(_) => Some("version"),
        _ => None,
    };
    s.replica(s.leader()).unwrap().group().raft().log_from(0).into_iter().filter_map(kind).collect()
}

#[test]
fn the_version_comes_once_before_the_next_write_and_survives_restarts() {
    for durable in [0, 1000] {
        let mut s = upgraded(durable);
        finalize(&mut s);
        (2..=3).for_each(|n| s.expect(s.leader(), "k", Command::Incr, Reply::Int(n)));
        assert_eq!(entries(&s), ["write", "version", "write", "write"]);
        s.world.ids().into_iter().for_each(|node| restart(&mut s, node));
        assert!(all_use(&s.world, LogVersion::NEWEST));
    }
}

#[test]
fn a_running_script_ends_under_the_version_with_which_it_began() {
    let mut s = upgraded(0);
    s.world.conditions.endless_scripts = Some(SHARD);
    let (leader, conn) = (s.leader(), s.world.connect());
    s.world.submit(leader, conn, "k", true, as_script(&Command::Incr, "k").unwrap(), PATIENCE).unwrap();
    s.run(10);
    finalize(&mut s);
    let write = s.ask(leader, conn, "k", &Command::Incr, PATIENCE);
    assert!(replied(&s.answer(write, 6_000)));
    // The script has run out of time. So its session is halted for the first copy of the last write.
    assert_eq!(entries(&s), ["write", "write", "version", "write", "write"]);
}

#[test]
fn a_leader_whose_entry_was_lost_writes_the_version_again() {
    let mut s = upgraded(0);
    finalize(&mut s);
    let (first, conn) = (s.leader(), s.world.connect());
    s.world.isolate(first);
    s.ask(first, conn, "lost", &Command::Incr, Duration::from_millis(100));
    s.run(10);
    assert_eq!(entries(&s), ["write", "version", "write"]);
    s.wait(5_000, "another leader", |w| w.leader(SHARD).is_some_and(|leader| leader != first));
    s.world.heal_cuts();
    s.wait(30_000, "the preferred leader returns", |w| w.leader(SHARD) == Some(first));
    s.expect(first, "k", Command::Incr, Reply::Int(2));
    s.wait(1_000, "all replicas have the version", |w| all_use(w, LogVersion::NEWEST));
}
