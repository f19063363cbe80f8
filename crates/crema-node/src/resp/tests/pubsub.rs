//! Messages between clients.

use super::*;

/// As Redis 7.0.15 answers. `a` subscribes, and `b` publishes.
const CONVERSATION: &[(char, &str, &str)] = &[
    (
        'a',
        "subscribe x y x",
        ">3\r\n$9\r\nsubscribe\r\n$1\r\nx\r\n:1\r\n>3\r\n$9\r\nsubscribe\r\n$1\r\ny\r\n:2\r\n\
         >3\r\n$9\r\nsubscribe\r\n$1\r\nx\r\n:2\r\n",
    ),
    ('a', "psubscribe x*", ">3\r\n$10\r\npsubscribe\r\n$2\r\nx*\r\n:3\r\n"),
    ('b', "publish x hi", ":2\r\n"),
    (
        'a',
        "",
        ">3\r\n$7\r\nmessage\r\n$1\r\nx\r\n$2\r\nhi\r\n>4\r\n$8\r\npmessage\r\n$2\r\nx*\r\n$1\r\nx\r\n$2\r\nhi\r\n",
    ),
    ('b', "pubsub channels", "*2\r\n$1\r\nx\r\n$1\r\ny\r\n"),
    ('b', "pubsub channels z*", "*0\r\n"),
    (
        'b',
        "pubsub channels a b",
        "-ERR unknown subcommand or wrong number of arguments for 'channels'. Try PUBSUB HELP.\r\n",
    ),
    ('b', "pubsub numsub x z", "*4\r\n$1\r\nx\r\n:1\r\n$1\r\nz\r\n:0\r\n"),
    ('b', "pubsub numsub", "*0\r\n"),
    ('b', "pubsub numpat", ":1\r\n"),
    (
        'a',
        "unsubscribe q y",
        ">3\r\n$11\r\nunsubscribe\r\n$1\r\nq\r\n:3\r\n>3\r\n$11\r\nunsubscribe\r\n$1\r\ny\r\n:2\r\n",
    ),
    ('a', "unsubscribe", ">3\r\n$11\r\nunsubscribe\r\n$1\r\nx\r\n:1\r\n"),
    ('a', "punsubscribe", ">3\r\n$12\r\npunsubscribe\r\n$2\r\nx*\r\n:0\r\n"),
    ('a', "ssubscribe s", ">3\r\n$10\r\nssubscribe\r\n$1\r\ns\r\n:1\r\n"),
    ('b', "publish s m", ":0\r\n"),
    ('b', "spublish s m", ":1\r\n"),
    ('a', "", ">3\r\n$8\r\nsmessage\r\n$1\r\ns\r\n$1\r\nm\r\n"),
    ('b', "pubsub shardchannels", "*1\r\n$1\r\ns\r\n"),
    ('b', "pubsub shardnumsub s", "*2\r\n$1\r\ns\r\n:1\r\n"),
    ('a', "sunsubscribe", ">3\r\n$12\r\nsunsubscribe\r\n$1\r\ns\r\n:0\r\n"),
    ('a', "subscribe r", ">3\r\n$9\r\nsubscribe\r\n$1\r\nr\r\n:1\r\n"),
    ('b', "multi", "+OK\r\n"),
    ('b', "publish r 1", "+QUEUED\r\n"),
    ('b', "set k v", "+QUEUED\r\n"),
    ('b', "publish r 2", "+QUEUED\r\n"),
    ('b', "get k", "+QUEUED\r\n"),
    ('b', "exec", "*4\r\n:1\r\n+OK\r\n:1\r\n$1\r\nv\r\n"),
    ('a', "", ">3\r\n$7\r\nmessage\r\n$1\r\nr\r\n$1\r\n1\r\n>3\r\n$7\r\nmessage\r\n$1\r\nr\r\n$1\r\n2\r\n"),
    ('a', "reset", "+RESET\r\n"),
    ('b', "publish r m", ":0\r\n"),
    ('a', "ping", "+PONG\r\n"),
];

async fn rig() -> Rig {
    let view = RoutingView { cluster_version: 4, ..three_shards() };
    start(ListenerKind::Proxy, FakeDriver::obedient(view), |_| {}).await
}

async fn hello(stream: &mut TcpStream) {
    stream.write_all(&lines(&["HELLO 3", "ECHO end"])).await.unwrap();
    let mut greeting = Vec::new();
    while !greeting.ends_with(b"$3\r\nend\r\n") {
        greeting.push(in_time(stream.read_u8()).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn messages_and_replies_are_those_of_redis() {
    pace_clock();
    let rig = rig().await;
    for resp3 in [true, false] {
        let (mut a, mut b) = (rig.connect().await, rig.connect().await);
        if resp3 {
            hello(&mut a).await;
        }
        for (client, line, reply) in CONVERSATION {
            let stream = if *client == 'a' { &mut a } else { &mut b };
            if !line.is_empty() {
                stream.write_all(&lines(&[line])).await.unwrap();
            }
            let reply = if resp3 { (*reply).to_owned() } else { reply.replace('>', "*") };
            hear(stream, &reply).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_resp2_subscriber_can_only_change_its_subscriptions() {
    pace_clock();
    let rig = rig().await;
    let mut a = rig.connect().await;
    // Sent together, so the second one must wait for the first.
    let both = lines(&["SUBSCRIBE x", "GET k", "PING", "PING z", "UNSUBSCRIBE", "GET k"]);
    let refused = "-ERR Can't execute 'get': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in \
                   this context\r\n";
    let replies = format!(
        "*3\r\n$9\r\nsubscribe\r\n$1\r\nx\r\n:1\r\n{refused}*2\r\n$4\r\npong\r\n$0\r\n\r\n*2\r\n$4\r\npong\r\n$1\r\nz\r\n\
         *3\r\n$11\r\nunsubscribe\r\n$1\r\nx\r\n:0\r\n$-1\r\n"
    );
    say(&mut a, &both, &replies).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_waits_for_earlier_writes_of_its_client() {
    pace_clock();
    let view = RoutingView { cluster_version: 4, ..three_shards() };
    let driver = FakeDriver::new(view, Box::new(|r| if r.write { Verdict::Keep } else { Verdict::Execute }));
    let rig = start(ListenerKind::Proxy, driver, |_| {}).await;
    let (mut a, mut b) = (rig.connect().await, rig.connect().await);
    say(&mut a, &lines(&["SUBSCRIBE x"]), "*3\r\n$9\r\nsubscribe\r\n$1\r\nx\r\n:1\r\n").await;
    b.write_all(&lines(&["SET k v", "PUBLISH x k", "PING"])).await.unwrap();
    until(|| rig.driver.kept() == 1).await;
    rig.pings().await;
    let published = || rig.driver.seen().iter().filter(|(shard, _)| shard.is_none()).count();
    assert_eq!(published(), 1, "only SUBSCRIBE");
    rig.driver.release(|_| ClientResult::Reply(Reply::Ok));
    hear(&mut b, "+OK\r\n:1\r\n+PONG\r\n").await;
    hear(&mut a, "*3\r\n$7\r\nmessage\r\n$1\r\nx\r\n$1\r\nk\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_that_does_not_read_is_disconnected() {
    pace_clock();
    let rig = rig().await;
    let (mut slow, mut b) = (rig.connect().await, rig.connect().await);
    say(&mut slow, &lines(&["SUBSCRIBE x"]), "*3\r\n$9\r\nsubscribe\r\n$1\r\nx\r\n:1\r\n").await;
    let message = format!("*3\r\n$7\r\nPUBLISH\r\n$1\r\nx\r\n${MB}\r\n{}\r\n", "m".repeat(MB as usize)).into_bytes();
    let mut receivers = 1;
    for _ in 0..60 {
        b.write_all(&message).await.unwrap();
        let mut reply = [0; 4];
        in_time(b.read_exact(&mut reply)).await.unwrap();
        receivers = i32::from(reply[1] - b'0');
        if receivers == 0 {
            break;
        }
    }
    until(|| rig.front.stats.slow_subscribers.load(Ordering::Relaxed) == 1).await;
    until(|| rig.front.client_memory.used() < MB).await;
    assert!(receivers <= 1);
    // Everything that was in the socket, and then the end.
    let mut rest = Vec::new();
    let _ = in_time(slow.read_to_end(&mut rest)).await;
    say(&mut b, &lines(&["PUBLISH x m"]), ":0\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn messages_need_a_finalised_cluster_version() {
    pace_clock();
    let rig = proxy().await;
    assert!(rig.says(&lines(&["PUBLISH x m"])).await.starts_with("-ERR 'publish' needs version 4 of the cluster"));
}
