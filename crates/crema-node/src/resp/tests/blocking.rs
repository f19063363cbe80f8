//! Connections with a blocking command.

use super::*;
use crema_core::OpError;
use crema_core::version::CLUSTER_VERSION;

#[tokio::test(start_paused = true)]
async fn info_after_client_unblock_waits_for_a_slow_shard() {
    pace_clock();
    let view = RoutingView { cluster_version: CLUSTER_VERSION, ..three_shards() };
    let driver = FakeDriver::new(view, Box::new(|_| Verdict::Keep));
    let rig = start(ListenerKind::Proxy, driver, |front| front.deadline = Duration::from_secs(5)).await;
    let mut waiter = rig.connect().await;
    waiter.write_all(&lines(&["BLPOP q 0"])).await.unwrap();
    until(|| rig.driver.kept() == 1).await;
    let id = rig.front.clients()[0].id;
    rig.driver.report_blocked();
    in_time(async { while !rig.says(&lines(&["INFO clients"])).await.contains("blocked_clients:1\r") {} }).await;

    let mut operator = rig.connect().await;
    operator.write_all(&lines(&[&format!("CLIENT UNBLOCK {id} ERROR"), "INFO commandstats", "QUIT"])).await.unwrap();
    hear(&mut operator, ":1\r\n").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    rig.driver.release(|_| ClientResult::Reply(Reply::Error(OpError::Unblocked)));
    hear(&mut waiter, "-UNBLOCKED").await;
    let mut statistics = String::new();
    in_time(operator.read_to_string(&mut statistics)).await.unwrap();
    assert!(statistics.contains("cmdstat_blpop:calls=1,"), "{statistics}");
}
