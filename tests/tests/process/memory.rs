//! Clients that ask for more memory than a node has. They do not affect other clients.

use crate::{NO_DEADLINE, SHARDS};
use crema_tests::process::greedy::{self, Greed, MOST_RESIDENT};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Keeps, expect_no_election, turn_alone};
use std::time::Duration;

/// Enough time for a node without limits to use gigabytes.
const LASTS: Duration = Duration::from_secs(6);

#[track_caller]
fn expect_others_served_within_limit(greed: Greed) {
    let _turn = turn_alone().unwrap();
    let mut cluster = greedy::cluster(SHARDS).unwrap();
    let figures = greedy::run(&mut cluster, greed, LASTS).unwrap();
    eprintln!("{greed:?}\n{figures}");
    for (number, node) in (1..).zip(&figures.nodes) {
        assert!(node.most <= MOST_RESIDENT, "node {number} had {} MB resident\n{figures}", node.most >> 20);
    }
    assert!(figures.failed.is_empty(), "other clients were not served\n{figures}");
    expect_no_election(figures.elections);
}

#[test]
fn large_replies_for_closed_connections_use_no_memory() {
    expect_others_served_within_limit(Greed::AskAndLeave);
}

#[test]
fn unread_large_replies_use_bounded_memory() {
    expect_others_served_within_limit(Greed::AskAndStay);
}

#[test]
fn unread_replies_of_plain_gets_use_bounded_memory() {
    expect_others_served_within_limit(Greed::PlainGets);
}

#[test]
fn incomplete_requests_use_bounded_memory() {
    expect_others_served_within_limit(Greed::HalfASet);
}

#[test]
fn replies_from_several_shards_that_do_not_fit_together_all_arrive() {
    let _turn = turn_alone().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 3, SHARDS, &["--max-memory=256mb", NO_DEADLINE]).unwrap();
    let connect = || Client::connect(cluster.addr(1, Use::Redis), Duration::from_secs(60)).unwrap();
    let (keys, value) = (Vec::from_iter((0..48).map(|i| format!("large:{i}"))), "v".repeat(1 << 20));
    let mut writer = connect();
    keys.iter().for_each(|key| assert_eq!(writer.words(&["SET", key, &value]).unwrap(), Value::ok()));
    let (mget, all) = (&format!("MGET {}", keys.join(" ")), &Value::Array(vec![Value::bulk(value); keys.len()]));
    std::thread::scope(|scope| {
        for mut reader in [(); 8].map(|()| connect()) {
            scope.spawn(move || assert!(reader.call(mget).unwrap() == *all));
        }
    });
}
