//! Blocking commands whose node fails, or whose answer is lost.

use super::*;
use crate::sim::collections::send;
use crate::sim::scripts::{for_leader, run_job};
use crema_shard::WaitSignal;

impl Scenario {
    /// Sends a command on a new connection, and gives it time to reach the log.
    fn command(&mut self, node: NodeId, line: &str) -> (ConnId, Token) {
        let conn = self.world.connect();
        let (token, _) = send(&mut self.world, node, conn, line).expect("the gateway knows the placement");
        self.run(100);
        (conn, token)
    }
}

fn popped(job: &str) -> Option<ClientResult> {
    Some(ClientResult::Reply(Reply::Encoded(format!("*2\r\n$1\r\nq\r\n${}\r\n{job}\r\n", job.len()).into())))
}

#[test]
fn a_paused_node_does_not_deliver_a_job_that_went_back_and_its_client_waits_again() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [paused, other] = s.others(leader);
    let (first, second) = (s.command(paused, "brpop q 0"), s.command(other, "brpop q 0"));
    s.world.pause(paused);
    s.command(leader, "lpush q a");
    assert_eq!(s.answer(second, 7_000), popped("a"));
    s.world.resume(paused);
    assert_eq!(s.answer(first, 2_000), None);
    s.command(leader, "lpush q b");
    assert_eq!(s.answer(first, 100), popped("b"));
}

#[test]
fn a_large_reply_arrives_after_its_first_answer_was_lost() {
    // Before cluster version 8, the session drops the reply.
    [7, crema_core::version::CLUSTER_VERSION].into_iter().for_each(lose_a_large_reply);
}

fn lose_a_large_reply(knows_version: u32) {
    let mut s = Scenario::with_options(Options { knows_version, ..Options::default() }, |_| {});
    let leader = s.leader();
    let [gateway, _] = s.others(leader);
    let job = "x".repeat(crema_core::limits::IDLE_SESSION_BYTES);
    s.command(gateway, &format!("lpush q {job} next"));
    s.world.cut_one_way(leader, gateway);
    let asked = s.command(gateway, "brpop q 0");
    s.world.reset(leader, gateway);
    s.world.heal_cuts();
    assert!(s.answer(asked, 3_000) == popped(&job));
}

#[test]
fn the_end_of_a_lease_does_not_overtake_a_confirmation_behind_a_script() {
    let mut s = Scenario::with_shards(Options { shards: 1, ..Options::default() }, |world| world.worker = run_job);
    let leader = s.leader();
    let [gateway, _] = s.others(leader);
    s.command(leader, "lpush q a");
    let (conn, token) = s.command(gateway, "blpop q 0");
    assert_eq!(s.answer((conn, token), 100), popped("a"));
    s.world.pause(gateway);
    s.run(4_000);
    s.world.conditions.endless_scripts = Some(SHARD);
    let script = s.world.connect();
    s.world.submit(leader, script, "k", true, for_leader("k", &[b"eval", b"return 1", b"1", b"k"]), PATIENCE);
    s.run(100);
    s.world.resume(gateway);
    s.world.signal(gateway, conn, token, WaitSignal::Delivered);
    s.run(8_000);
    let length = s.command(leader, "llen q");
    assert_eq!(s.answer(length, 100), Some(ClientResult::Reply(Reply::Int(0))));
}

#[test]
fn a_node_that_is_cut_off_ends_its_waits_and_loses_no_job() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [gateway, _] = s.others(leader);
    let first = s.command(gateway, "brpop q 0");
    s.world.isolate(gateway);
    s.command(leader, "lpush q a");
    assert_eq!(s.answer(first, 10_000), None);
    assert_eq!(s.answer(first, 11_000), Some(ClientResult::Unknown));
    s.run(1_000);
    s.world.heal_cuts();
    let second = s.command(leader, "brpop q 0");
    assert_eq!(s.answer(second, 1_000), popped("a"));
}

#[test]
fn only_a_pop_is_held_until_its_delivery() {
    let mut s = Scenario::new();
    let node = s.leader();
    for line in ["xadd s 1 k v", "lpush q a", "xread block 0 streams s 0", "brpop s 0", "brpop q 0"] {
        s.command(node, line);
    }
    assert_eq!(s.world.host(node).unwrap().status().open_waits, 1);
}
