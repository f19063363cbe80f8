//! Faults under recorded load. The history must be linearizable.
//!
//! After each fault, all shards must take writes within a fixed time. Beside other clusters under load, they cannot.

use crema_tests::process::scenarios::{self, Options, Report};
use crema_tests::process::{netns, partitions, turn, turn_alone};
use crema_tests::skip::skip;

fn print(report: &Report) {
    eprintln!("{report}");
}

#[test]
fn histories_stay_linearizable_when_leaders_pause_or_die() {
    let _turn = turn_alone().unwrap();
    scenarios::on_loopback(&Options::default(), &mut print).unwrap();
}

#[test]
fn histories_stay_linearizable_when_leaders_are_cut_off() {
    let _turn = turn_alone().unwrap();
    if let Err(reason) = netns::available() {
        return skip("partitions of real processes", reason);
    }
    scenarios::in_namespaces(&Options::default(), &mut print).unwrap();
}

#[test]
fn network_cuts_do_not_create_a_second_cluster_or_change_voters() {
    let _turn = turn().unwrap();
    if let Err(reason) = netns::available() {
        return skip("cuts of gossip and raft", reason);
    }
    partitions::drill(&mut |cut| eprintln!("{cut}")).unwrap();
}
