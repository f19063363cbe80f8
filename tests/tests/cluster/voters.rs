//! A cluster grows and shrinks under recorded load. No command fails.

use crema_tests::process::cluster;
use crema_tests::process::kills::{Drill, Round};
use crema_tests::process::ports::{self, Block, Use};
use crema_tests::process::{Cluster, Failure, Process, Result, eventually, http, turn};
use std::collections::BTreeMap;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(180);

fn joiner(cluster: &Cluster, node: u64, own: &Block) -> Process {
    let mut args = cluster.command_line(node, own);
    args.push("--join".into());
    Process::spawn(&format!("node-{node}"), cluster.scratch(), &args).unwrap()
}

/// Returns when all replicas have moved.
fn change(cluster: &Cluster, what: &str, asked: u64) -> Result<()> {
    let addr = cluster.addr(asked, Use::Http);
    let args = ["voters", what, "4", "5", "--http-addr", &addr.to_string()].map(str::to_string);
    let (status, out, err) = cluster::run(&format!("voters-{what}"), cluster.scratch(), &args)?;
    if !status.success() {
        return Err(Failure::new(format!("voters {what}: {status}: {out}{err}")));
    }
    eventually("all replicas in place", SOON, || {
        let moves = http::get_json(addr, "/v1/moves")?;
        let voters = http::get_json(addr, "/v1/voters")?.as_array().map_or(0, Vec::len);
        let done = moves["open"] == 0 && (voters == 5) == (what == "add");
        if done { Ok(()) } else { Err(Failure::new(format!("{voters} voters, {moves}"))) }
    })
}

fn replicas(cluster: &Cluster) -> BTreeMap<u64, u64> {
    let voters = http::get_json(cluster.addr(1, Use::Http), "/v1/voters").unwrap();
    let voters = voters.as_array().expect("a list");
    voters.iter().map(|v| (v["node_id"].as_u64().unwrap(), v["replicas"].as_u64().unwrap())).collect()
}

#[track_caller]
fn expect_no_failed_command(name: &str, round: &Round) {
    eprintln!("{name}: {round}");
    assert_eq!((round.total.refused, round.total.unknown), (0, 0), "{name}: no command fails");
    assert!(round.total.answered > 0);
}

#[test]
fn no_command_fails_while_a_cluster_grows_and_shrinks() {
    let _turn = turn().unwrap();
    let mut drill = Drill::patient(1).unwrap();
    let blocks = [ports::reserve().unwrap(), ports::reserve().unwrap()];
    let mut joined: Vec<Process> = (4..).zip(&blocks).map(|(n, own)| joiner(&drill.cluster, n, own)).collect();
    for (node, own) in (4..).zip(&blocks) {
        http::wait_ready(own.addr(node, Use::Http), SOON).unwrap();
    }
    let shards = u64::from(drill.cluster.shards());
    let grown = drill.round("grown", |cluster, _| {
        change(cluster, "add", 2)?;
        Ok("nodes 4 and 5 added".into())
    });
    expect_no_failed_command("grown", &grown.unwrap());
    let held = replicas(&drill.cluster);
    let (least, most) = (held.values().min().unwrap(), held.values().max().unwrap());
    assert!(held.len() == 5 && held.values().sum::<u64>() == 3 * shards && most - least <= 4, "{held:?}");
    let shrunk = drill.round("shrunk", |cluster, _| {
        change(cluster, "remove", 3)?;
        Ok("nodes 4 and 5 removed".into())
    });
    expect_no_failed_command("shrunk", &shrunk.unwrap());
    assert_eq!(replicas(&drill.cluster), (1..=3).map(|n| (n, shards)).collect());
    for process in &mut joined {
        assert!(process.ended().unwrap().is_none(), "a removed node still runs as a gateway");
        process.kill().unwrap();
    }
    drill.settle().unwrap();
}
