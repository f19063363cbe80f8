//! What a node tells the client of the Rust API about commands that it has not executed.

use super::*;
use crate::{CacheError, RemoteConfig, connect};
use crema_core::version::CLUSTER_VERSION;

/// That client knows them by their words.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_refusal_of_a_shard_is_not_applied() {
    let of_shard = [Refusal::NoLeader, Refusal::Busy, Refusal::LongScript, Refusal::NoMajority, Refusal::Lost];
    let others = [Refusal::NotReady, Refusal::ShuttingDown, Refusal::AfterFailure];
    for refusal in of_shard.map(|refusal| refusal(ShardId(0))).into_iter().chain(others) {
        let script = move |_: &ShardRequest| Verdict::Answer(ClientResult::NotApplied(refusal));
        let rig = start(ListenerKind::Proxy, FakeDriver::new(three_shards(), Box::new(script)), |_| {}).await;
        let cache = connect(RemoteConfig::new(format!("redis://{}", rig.addr)).with_timeout(PATIENCE)).await.unwrap();
        let result = cache.put("b", "v").await;
        assert!(matches!(result, Err(CacheError::NotApplied { .. })), "{refusal:?}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_that_was_served_while_it_left_does_not_hear_that_nothing_was_executed() {
    let view = RoutingView { cluster_version: CLUSTER_VERSION, ..three_shards() };
    let rig = start(ListenerKind::Proxy, FakeDriver::new(view, Box::new(|_| Verdict::Keep)), |_| {}).await;
    let mut waiter = rig.connect().await;
    say(&mut waiter, &lines(&["CLIENT SETNAME crema-rust"]), "+OK\r\n").await;
    waiter.write_all(&lines(&["BLPOP q 0"])).await.unwrap();
    until(|| rig.driver.kept() == 1).await;
    rig.driver.report_blocked();
    waiter.shutdown().await.unwrap();
    rig.pings().await;
    rig.driver.release(|_| ClientResult::Reply(Reply::Encoded("*2\r\n$1\r\nq\r\n$1\r\nv\r\n".into())));
    let mut rest = String::new();
    in_time(waiter.read_to_string(&mut rest)).await.unwrap();
    assert!(!rest.starts_with("-CLOSING"), "{rest}");
}
