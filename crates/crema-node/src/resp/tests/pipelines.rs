//! The order of a connection's commands between shards. The keys a and foo are in shard 2, b in shard 0, c in shard 1.

use super::*;
use crate::net::tls::testing::{server, trusting};
use crate::resp::shared::pipeline_order::PipelineOrder;
use crema_core::version::CLUSTER_VERSION;

const FAILED: ClientResult = ClientResult::NotApplied(Refusal::NoLeader(ShardId(2)));
const FAILED_TEXT: &str = "CLUSTERDOWN shard 2 has no leader; the command was not executed\r\n";
const REFUSED: &str =
    "-NOTEXECUTED an earlier write has failed; the command was not executed. Send it again after that write\r\n";

/// Requests to shard 2 wait for [`FakeDriver::release`]. This node has a lease for all shards.
async fn slow_shard(kind: ListenerKind, order: PipelineOrder) -> Rig {
    let mut view = RoutingView { cluster_version: CLUSTER_VERSION, ..three_shards() };
    view.shards.iter_mut().for_each(|shard| shard.leader = Some(NodeId(1)));
    let script = |r: &ShardRequest| if r.to == ShardId(2).into() { Verdict::Keep } else { Verdict::Execute };
    start(kind, FakeDriver::leased(view, Box::new(script)), |front| {
        (front.pipeline_order, front.tls) = (order, server(1, false))
    })
    .await
}

async fn for_queues() -> Rig {
    slow_shard(ListenerKind::Proxy, PipelineOrder::Queues).await
}

fn waits(rig: &Rig) -> u64 {
    rig.front.stats.pipeline_waits.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn a_push_waits_for_its_job_and_later_commands_wait_for_the_push() {
    pace_clock();
    let rig = for_queues().await;
    let mut stream = rig.connect().await;
    stream.write_all(&lines(&["HSET a f v", "LPUSH b a", "SET c 1"])).await.unwrap();
    until(|| waits(&rig) == 1 && rig.driver.kept() == 1).await;
    assert_eq!(rig.says(&lines(&["LLEN b", "GET c"])).await, ":0\r\n$-1\r\n");
    rig.driver.release(|_| ClientResult::Reply(Reply::Int(1)));
    hear(&mut stream, ":1\r\n:1\r\n+OK\r\n").await;
    assert_eq!(waits(&rig), 2);
}

#[tokio::test(start_paused = true)]
async fn a_read_under_a_lease_does_not_overtake_a_push() {
    pace_clock();
    let rig = for_queues().await;
    let mut stream = rig.connect().await;
    stream.write_all(&lines(&["LPUSH a job", "GET b"])).await.unwrap();
    until(|| waits(&rig) == 1 && rig.driver.kept() == 1).await;
    assert_eq!(rig.says(&lines(&["SET b later"])).await, "+OK\r\n");
    rig.driver.release(|_| ClientResult::Reply(Reply::Int(1)));
    hear(&mut stream, ":1\r\n$5\r\nlater\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_read_that_may_wait_is_not_answered_under_a_lease() {
    pace_clock();
    let rig = for_queues().await;
    let mut stream = rig.connect().await;
    say(&mut stream, &lines(&["XREAD STREAMS a $"]), "*-1\r\n").await;
    stream.write_all(&lines(&["XREAD BLOCK 0 STREAMS a $"])).await.unwrap();
    until(|| rig.driver.kept() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_error_under_a_lease_is_not_wrapped_in_an_array() {
    pace_clock();
    let rig = for_queues().await;
    assert_eq!(rig.says(&lines(&["LPUSH b x"])).await, ":1\r\n");
    for line in ["BITFIELD b GET i32 129", "BITFIELD_RO b GET u8 0"] {
        assert!(rig.says(&lines(&[line])).await.starts_with("-WRONGTYPE "), "{line}");
    }
    assert_eq!(rig.says(&lines(&["MGET b"])).await, "*1\r\n$-1\r\n");
}

#[tokio::test(start_paused = true)]
async fn the_setting_and_the_port_choose_the_order() {
    pace_clock();
    use {ListenerKind::*, PipelineOrder::*};
    for (kind, order, second, wanted) in [
        (Proxy, Auto, "LPUSH b x", 1),
        (Proxy, Auto, "PUBLISH b x", 1),
        (Proxy, Auto, "INCR b", 1),
        (Proxy, Queues, "LPUSH b x", 1),
        (Proxy, Queues, "INCR b", 0),
        (Proxy, Shard, "LPUSH b x", 0),
        (Proxy, Strict, "INCR b", 1),
        (Cluster, Strict, "LPUSH b x", 0),
    ] {
        let rig = slow_shard(kind, order).await;
        let mut stream = rig.connect().await;
        stream.write_all(&lines(&["SET a 1", second])).await.unwrap();
        until(|| waits(&rig) + rig.driver.seen().len() as u64 == 2).await;
        assert_eq!(waits(&rig), wanted, "{kind:?} {order} {second}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_of_the_node_follows_the_earlier_writes_of_its_connection() {
    pace_clock();
    let rig = slow_shard(ListenerKind::Proxy, PipelineOrder::Auto).await;
    let mut stream = rig.connect().await;
    stream.write_all(&lines(&["SET a 1", "CONFIG SET maxclients 7"])).await.unwrap();
    until(|| rig.driver.kept() == 1).await;
    let is_set = || rig.front.max_clients.load(std::sync::atomic::Ordering::Relaxed) == 7;
    assert!(!is_set());
    rig.driver.release(|_| ClientResult::Reply(Reply::Ok));
    until(is_set).await;
}

#[tokio::test(start_paused = true)]
async fn commands_run_although_their_client_has_left_without_its_replies() {
    pace_clock();
    let rig = for_queues().await;
    let mut stream = rig.connect().await;
    stream.write_all(&lines(&["PING", "LPUSH a 1", "SET b 1", "LPUSH a 2", "SET c last"])).await.unwrap();
    until(|| waits(&rig) == 1 && rig.driver.kept() == 1).await;
    // With the unread reply, this resets the connection.
    stream.readable().await.unwrap();
    drop(stream);
    for _ in 0..2 {
        until(|| rig.driver.kept() == 1).await;
        rig.driver.release(|_| ClientResult::Reply(Reply::Int(1)));
    }
    until(|| rig.front.stats.connected.load(Ordering::Relaxed) == 0).await;
    assert_eq!(rig.says(&lines(&["GET c"])).await, "$4\r\nlast\r\n");
}

#[tokio::test(start_paused = true)]
async fn after_a_failed_write_the_pushes_behind_it_are_refused_and_later_ones_run() {
    pace_clock();
    let rig = for_queues().await;
    let stream = rig.connect().await;
    stream.set_nodelay(true).unwrap();
    fail_and_repeat(&rig, stream).await;
    let rig = for_queues().await;
    let stream = super::tls::handshake(&rig, trusting(1)).await.unwrap();
    stream.get_ref().0.set_nodelay(true).unwrap();
    fail_and_repeat(&rig, stream).await;
}

async fn fail_and_repeat(rig: &Rig, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    stream.write_all(&lines(&["HSET a f v", "LPUSH b a", "INCR c"])).await.unwrap();
    until(|| waits(rig) == 1 && rig.driver.kept() == 1).await;
    // The connection does not read while it waits, so these are still in the socket when the write fails.
    stream.write_all(&lines(&["PUBLISH jobs a", "MULTI", "ZADD b 1 a", "EXEC"])).await.unwrap();
    rig.pings().await;
    rig.driver.release(|_| FAILED);
    hear(&mut stream, &format!("-NOTEXECUTED {FAILED_TEXT}{REFUSED}:1\r\n{REFUSED}+OK\r\n+QUEUED\r\n{REFUSED}")).await;
    say(&mut stream, &lines(&["LPUSH b again"]), ":1\r\n").await;

    stream.write_all(&lines(&["HSET a f v"])).await.unwrap();
    until(|| rig.driver.kept() == 1).await;
    rig.driver.release(|_| FAILED);
    hear(&mut stream, &format!("-{FAILED_TEXT}")).await;
    say(&mut stream, &lines(&["LPUSH b again"]), ":2\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_never_pauses_gets_no_refusals_for_later_commands() {
    pace_clock();
    let rig = for_queues().await;
    let mut stream = rig.connect().await;
    let push = lines(&["LPUSH b a"]);
    let (begun, rest) = push.split_at(5);
    stream.write_all(&[&lines(&["HSET a f v"]), begun].concat()).await.unwrap();
    until(|| rig.driver.kept() == 1).await;
    rig.driver.release(|_| FAILED);
    hear(&mut stream, &format!("-NOTEXECUTED {FAILED_TEXT}")).await;
    say(&mut stream, &[rest, &push].concat(), &format!("{REFUSED}:1\r\n")).await;
}

#[tokio::test(start_paused = true)]
async fn a_push_is_refused_if_its_job_came_before_the_node_had_joined() {
    pace_clock();
    let set = |front: &mut FrontConfig| {
        (front.pipeline_order, front.deadline) = (PipelineOrder::Queues, Duration::from_secs(1));
    };
    let rig = start(ListenerKind::Proxy, FakeDriver::obedient(RoutingView::default()), set).await;
    let mut stream = rig.connect().await;
    stream.write_all(&lines(&["HSET a f v", "LPUSH b a"])).await.unwrap();
    until(|| rig.front.stats.holds.load(Ordering::Relaxed) == 2).await;
    rig.driver.view.store(Arc::new(RoutingView { cluster_version: CLUSTER_VERSION, ..three_shards() }));
    hear(&mut stream, &format!("-NOTEXECUTED {}\r\n{REFUSED}", crema_shard::client::request::LOADING)).await;
}

#[tokio::test(start_paused = true)]
async fn the_deadline_of_a_command_starts_after_its_wait() {
    pace_clock();
    let rig = for_queues().await;
    // In this version, DBSIZE reads each shard.
    rig.driver.view.rcu(|view| RoutingView { cluster_version: 15, ..RoutingView::clone(view) });
    let mut stream = rig.connect().await;
    stream.write_all(&lines(&["LPUSH a job", "DBSIZE"])).await.unwrap();
    until(|| waits(&rig) == 1 && rig.driver.kept() == 1).await;
    let least = crate::clock::mono().after(rig.front.deadline);
    rig.driver.release(|_| ClientResult::Reply(Reply::Int(1)));
    until(|| rig.driver.kept() == 1).await;
    rig.driver.release(|read| ClientResult::Reply(Reply::Int((read.deadline >= least).into())));
    hear(&mut stream, ":1\r\n:1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_waiting_command_is_refused_when_the_driver_stops() {
    pace_clock();
    let mut rig = slow_shard(ListenerKind::Proxy, PipelineOrder::Shard).await;
    let mut stream = rig.connect().await;
    stream.write_all(&lines(&["SET a 1", "PUBLISH b x"])).await.unwrap();
    until(|| waits(&rig) == 1 && rig.driver.kept() == 1).await;
    rig.driver.stop();
    let unknown = "-UNKNOWN outcome unknown: the command may or may not have been executed\r\n";
    hear(&mut stream, &format!("{unknown}-CLUSTERDOWN this node is shutting down")).await;
}
