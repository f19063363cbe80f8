//! The order of writes while their leader stalls. The stalls are the input, so these tests sleep.

use super::{NO_DEADLINE, REPLY, Signal, client, dialogue, shown, until_reply_has};
use crema_tests::process::{Cluster, Failure, Keeps, eventually, turn, turn_alone};
use std::thread::sleep;
use std::time::Duration;

#[test]
fn a_lock_stays_unless_the_write_before_its_release_has_run() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 1, &["--request-deadline-ms=500"]).unwrap();
    for delay_ms in [100, 300, 400] {
        let leader = cluster.node_with_most_leaders().unwrap();
        let mut writer = client(&cluster, leader % 3 + 1);
        until_reply_has(&mut writer, "MSET value 0 lock held", "OK");
        cluster.process(leader).signal(Signal::STOP).unwrap();
        let began = std::time::Instant::now();
        writer.send(b"SET value 7\r\n").unwrap();
        sleep(Duration::from_millis(delay_ms));
        writer.send(b"DEL lock\r\n").unwrap();
        // After the report of the failure, a new chain begins.
        let is_one_chain = began.elapsed() < Duration::from_millis(450);
        let replies = [(); 2].map(|()| shown(&writer.read().unwrap()));
        cluster.process(leader).signal(Signal::CONT).unwrap();
        let state = eventually("both keys", REPLY, || match shown(&writer.call("MGET value lock").unwrap()) {
            state if state.starts_with('[') => Ok(state),
            error => Err(Failure::new(error)),
        });
        assert!(state.unwrap() != "[0 nil]" || !is_one_chain, "{replies:?}");
        cluster.wait_ready(REPLY).unwrap();
    }
}

/// That is the usual case, and no promise. Without the report that the client has left, it never happens.
#[test]
fn the_write_of_a_client_that_has_left_the_stalled_leader_goes_first() {
    let _turn = turn_alone().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 1, &[NO_DEADLINE]).unwrap();
    let mut in_a_row = 0;
    eventually("three released locks in a row", REPLY, || {
        let leader = cluster.node_with_most_leaders()?;
        let [mut taker, mut releaser] = [leader, leader % 3 + 1].map(|node| client(&cluster, node));
        taker.call("DEL lock").unwrap();
        dialogue(&mut releaser, "SET other 1 -> OK");
        cluster.process(leader).signal(Signal::STOP)?;
        sleep(Duration::from_millis(50));
        taker.send(b"SET lock x NX\r\n").unwrap();
        drop(taker);
        releaser.send(b"DEL lock\r\n").unwrap();
        sleep(Duration::from_millis(150));
        cluster.process(leader).signal(Signal::CONT)?;
        in_a_row = if shown(&releaser.read().unwrap()) == "1" { in_a_row + 1 } else { 0 };
        (in_a_row == 3).then_some(()).ok_or_else(|| Failure::new(format!("only {in_a_row}")))
    })
    .unwrap();
}
