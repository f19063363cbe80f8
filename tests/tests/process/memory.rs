//! Clients that ask for more memory than a node has. They do not affect other clients.

use crate::SHARDS;
use crema_tests::process::greedy::{self, Greed, MOST_RESIDENT};
use crema_tests::process::{expect_no_election, turn_alone};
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
