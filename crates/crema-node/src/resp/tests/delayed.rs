//! Reads behind writes of their connection, under a lease. The keys a and foo are in shard 2, b is in shard 0.

use super::*;

/// Requests for foo wait for [`FakeDriver::release`]. Returns when the driver has the first one.
async fn sending(pipeline: &[&str]) -> (Rig, TcpStream) {
    sending_with(three_shards(), pipeline).await
}

async fn sending_with(view: RoutingView, pipeline: &[&str]) -> (Rig, TcpStream) {
    let script = |r: &ShardRequest| if key_of(r) == "foo" { Verdict::Keep } else { Verdict::Execute };
    let driver = FakeDriver::leased(view, Box::new(script));
    let rig = start(ListenerKind::Proxy, driver, |front| front.deadline = Duration::from_secs(600)).await;
    let mut stream = rig.connect().await;
    stream.write_all(&lines(pipeline)).await.unwrap();
    until(|| rig.driver.kept() == 1).await;
    (rig, stream)
}

fn finish_write(rig: &Rig) {
    assert_eq!(rig.driver.release(|_| ClientResult::Reply(Reply::Ok)), 1);
}

fn reads_at_driver(rig: &Rig) -> usize {
    rig.driver.seen().iter().filter(|(.., write)| !write).count()
}

#[tokio::test(start_paused = true)]
async fn a_read_does_not_overtake_its_connections_writes() {
    pace_clock();
    let (rig, mut stream) = sending(&["SET foo 1", "GET b", "GET a", "SET b 1", "STRLEN a", "TYPE a"]).await;
    assert_eq!(rig.says(&lines(&["SET a later"])).await, "+OK\r\n");
    finish_write(&rig);
    hear(&mut stream, "+OK\r\n$-1\r\n$5\r\nlater\r\n+OK\r\n:5\r\n+string\r\n").await;
    assert_eq!(reads_at_driver(&rig), 0);
    // A connection counts a command after it has sent the reply.
    until(|| rig.front.stats.total().leased == 4).await;
    assert_eq!(rig.front.stats.total().hits, 1);
}

#[tokio::test(start_paused = true)]
async fn a_write_does_not_overtake_a_delayed_read() {
    pace_clock();
    for write in ["SET a new", "MSET a new b new"] {
        let (rig, mut stream) = sending(&["SET foo 1", "GET a", write, "GET a", "MGET a"]).await;
        finish_write(&rig);
        hear(&mut stream, "+OK\r\n$-1\r\n+OK\r\n$3\r\nnew\r\n*1\r\n$3\r\nnew\r\n").await;
    }
}

#[tokio::test(start_paused = true)]
async fn delayed_reads_go_to_the_driver_if_the_lease_ends() {
    pace_clock();
    let (rig, mut stream) = sending(&["SET foo 1", "GET a", "STRLEN a"]).await;
    rig.driver.view.load().shards[2].published.as_ref().unwrap().cell().close();
    finish_write(&rig);
    hear(&mut stream, "+OK\r\n$-1\r\n:0\r\n").await;
    assert_eq!(reads_at_driver(&rig), 2);
}

#[tokio::test(start_paused = true)]
async fn a_delayed_read_leaves_a_reply_beyond_its_room_to_the_driver() {
    pace_clock();
    let ((rig, mut stream), value) = (sending(&["SET foo 1", "GET a"]).await, "v".repeat(5_000));
    assert_eq!(rig.says(&lines(&[&format!("SET a {value}")])).await, "+OK\r\n");
    finish_write(&rig);
    hear(&mut stream, &format!("+OK\r\n$5000\r\n{value}\r\n")).await;
    assert_eq!(reads_at_driver(&rig), 1);
}

#[tokio::test(start_paused = true)]
async fn a_read_follows_a_slow_write_to_the_driver() {
    pace_clock();
    let driver = FakeDriver::leased(three_shards(), Box::new(|_| Verdict::Keep));
    let rig = start(ListenerKind::Proxy, driver, |front| front.deadline = Duration::from_millis(400)).await;
    let mut stream = rig.connect().await;
    stream.write_all(&lines(&["SET a 1", "GET a"])).await.unwrap();
    until(|| reads_at_driver(&rig) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_delayed_read_fails_behind_a_write_that_may_still_take_effect() {
    pace_clock();
    let (rig, mut stream) = sending(&["SET foo 1", "GET a", "SET b 1", "STRLEN b", "QUIT"]).await;
    rig.driver.release(|_| ClientResult::Unknown);
    let mut replies = String::new();
    in_time(stream.read_to_string(&mut replies)).await.unwrap();
    let codes = Vec::from_iter(replies.lines().filter_map(|line| line.split(' ').next()));
    assert_eq!(codes, ["-UNKNOWN", "-NOTEXECUTED", "+OK", ":1", "+OK"]);
}

#[tokio::test(start_paused = true)]
async fn a_delayed_read_fails_if_the_slots_may_have_moved_since_such_a_write() {
    pace_clock();
    let (rig, mut stream) = sending(&["SET foo 1"]).await;
    let view = RoutingView::clone(&rig.driver.view.load());
    rig.driver.view.store(Arc::new(RoutingView { epoch: crema_core::Epoch(view.epoch.0 + 1), ..view }));
    stream.write_all(&lines(&["GET b", "SET foo 2"])).await.unwrap();
    until(|| rig.driver.kept() == 2).await;
    rig.driver.release(|_| ClientResult::Unknown);
    stream.shutdown().await.unwrap();
    let mut replies = String::new();
    in_time(stream.read_to_string(&mut replies)).await.unwrap();
    assert!(replies.lines().nth(1).unwrap().starts_with("-NOTEXECUTED"), "{replies}");
}

#[tokio::test(start_paused = true)]
async fn a_read_of_a_collection_is_delayed_too() {
    pace_clock();
    let view = RoutingView { cluster_version: crema_core::version::CLUSTER_VERSION, ..three_shards() };
    // It is too large for a run.
    let write = format!("SET foo {}", "v".repeat(10_000));
    let (rig, mut stream) = sending_with(view, &[&write, "HGET a f", "HLEN a"]).await;
    assert_eq!(rig.says(&lines(&["HSET a f later"])).await, ":1\r\n");
    finish_write(&rig);
    hear(&mut stream, "+OK\r\n$5\r\nlater\r\n:1\r\n").await;
    assert_eq!(reads_at_driver(&rig), 0);
}
