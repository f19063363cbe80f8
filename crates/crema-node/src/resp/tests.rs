//! Tests of the Redis listeners with real sockets and a fake driver.

use crate::net::credentials::Secret;
use crate::resp::connection::{MAX_IN_FLIGHT, YIELD_COMMANDS};
use crate::resp::server::{Server, ServerHandle};
use crate::resp::shared::{FrontConfig, ListenerKind};
use crate::resp::shortage::relieve;
use crate::resp::testing::{FakeDriver, Verdict, key_of, three_shards};
use crate::testing::{PATIENCE, eventually, in_time, pace_clock};
use crema_core::{NodeId, Reply, ShardId};
use crema_shard::{ClientResult, Refusal, RoutingView, ShardRequest};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

mod blocking;
mod bounds;
mod delayed;
mod diagnostics;
mod fuzz;
mod pipelines;
mod pubsub;
mod runs;
mod rust_client;
mod tls;

const MB: u64 = 1024 * 1024;

struct Rig {
    server: ServerHandle,
    addr: SocketAddr,
    driver: FakeDriver,
    front: Arc<FrontConfig>,
}

async fn start(kind: ListenerKind, driver: FakeDriver, change: impl FnOnce(&mut FrontConfig)) -> Rig {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let mut front = FrontConfig::new(NodeId(1), "test");
    front.client_memory = driver.client.memory().clone();
    front.deadline = PATIENCE;
    change(&mut front);
    let front = Arc::new(front);
    let server = Server::start(listener, kind, driver.client.clone(), front.clone(), None);
    Rig { addr, server, driver, front }
}

async fn proxy() -> Rig {
    start(ListenerKind::Proxy, FakeDriver::obedient(three_shards()), |_| {}).await
}

/// Requests wait for [`FakeDriver::release`].
async fn keeping() -> Rig {
    start(ListenerKind::Proxy, FakeDriver::new(three_shards(), Box::new(|_| Verdict::Keep)), |_| {}).await
}

/// This node has a lease for all shards.
async fn leased(script: impl FnMut(&ShardRequest) -> Verdict + Send + 'static) -> Rig {
    start(ListenerKind::Proxy, FakeDriver::leased(three_shards(), Box::new(script)), |_| {}).await
}

#[track_caller]
fn until(holds: impl Fn() -> bool) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller().to_string();
    async move { eventually(&caller, holds).await }
}

impl Rig {
    async fn connect(&self) -> TcpStream {
        in_time(TcpStream::connect(self.addr)).await.unwrap()
    }

    /// Reads until the server closes the other side.
    async fn exchange(&self, bytes: &[u8]) -> Vec<u8> {
        let mut stream = self.connect().await;
        in_time(async {
            // At the same time, because neither side may have room for everything.
            let (mut rd, mut wr) = stream.split();
            let send = async {
                wr.write_all(bytes).await.unwrap();
                wr.shutdown().await.unwrap();
            };
            let mut out = Vec::new();
            let (_, received) = tokio::join!(send, rd.read_to_end(&mut out));
            received.unwrap();
            out
        })
        .await
    }

    async fn says(&self, bytes: &[u8]) -> String {
        String::from_utf8(self.exchange(bytes).await).unwrap()
    }

    /// Gives the server time for a possible mistake.
    async fn pings(&self) {
        let mut stream = self.connect().await;
        for _ in 0..50 {
            say(&mut stream, b"PING\r\n", "+PONG\r\n").await;
        }
    }
}

async fn say(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), bytes: &[u8], reply: &str) {
    stream.write_all(bytes).await.unwrap();
    hear(stream, reply).await;
}

async fn hear(stream: &mut (impl AsyncRead + Unpin), reply: &str) {
    let mut got = vec![0; reply.len()];
    in_time(stream.read_exact(&mut got)).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&got), reply);
}

async fn closed(stream: &mut TcpStream) {
    let mut rest = Vec::new();
    in_time(stream.read_to_end(&mut rest)).await.unwrap();
    assert_eq!(rest, b"", "no bytes before the end");
}

fn bytes_of(words: &[&str]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for w in words {
        bytes.extend(format!("${}\r\n{w}\r\n", w.len()).bytes());
    }
    bytes
}

fn lines(lines: &[&str]) -> Vec<u8> {
    lines.iter().flat_map(|l| bytes_of(&l.split(' ').collect::<Vec<_>>())).collect()
}

/// Redis 7.0.15 gives exactly these replies.
const CONVERSATION: &[(&str, &str)] = &[
    ("SET a 1", "+OK\r\n"),
    ("get a", "$1\r\n1\r\n"),
    ("GET nosuch", "$-1\r\n"),
    ("SET a 2 NX", "$-1\r\n"),
    ("SET a 2 NX GET", "$1\r\n1\r\n"),
    ("SET a 2 XX GET", "$1\r\n1\r\n"),
    ("SETNX a 3", ":0\r\n"),
    ("SETNX b 3", ":1\r\n"),
    ("GETSET b 4", "$1\r\n3\r\n"),
    ("INCR a", ":3\r\n"),
    ("DECRBY a 10", ":-7\r\n"),
    ("INCRBYFLOAT a 0.5", "$4\r\n-6.5\r\n"),
    ("INCR a", "-ERR value is not an integer or out of range\r\n"),
    ("SET n 9223372036854775807", "+OK\r\n"),
    ("INCR n", "-ERR increment or decrement would overflow\r\n"),
    ("APPEND s abc", ":3\r\n"),
    ("APPEND s def", ":6\r\n"),
    ("STRLEN s", ":6\r\n"),
    ("TYPE s", "+string\r\n"),
    ("TYPE nosuch", "+none\r\n"),
    ("MSET k1 v1 k2 v2 k3 v3", "+OK\r\n"),
    ("MGET k1 nosuch k3 k2", "*4\r\n$2\r\nv1\r\n$-1\r\n$2\r\nv3\r\n$2\r\nv2\r\n"),
    ("EXISTS k1 k1 k2 nosuch", ":3\r\n"),
    ("TOUCH k1 k2", ":2\r\n"),
    ("DEL k1 k2 nosuch", ":2\r\n"),
    ("UNLINK k3", ":1\r\n"),
    ("TTL s", ":-1\r\n"),
    ("TTL nosuch", ":-2\r\n"),
    ("EXPIRE s 100", ":1\r\n"),
    ("TTL s", ":100\r\n"),
    ("EXPIRE s 50 GT", ":0\r\n"),
    ("EXPIRE s 200 NX", ":0\r\n"),
    ("PERSIST s", ":1\r\n"),
    ("PERSIST s", ":0\r\n"),
    ("PTTL s", ":-1\r\n"),
    ("SET a x EXAT 1", "+OK\r\n"),
    ("GET a", "$-1\r\n"),
    ("GETEX s EX 1000", "$6\r\nabcdef\r\n"),
    ("TTL s", ":1000\r\n"),
    ("GETEX s PERSIST", "$6\r\nabcdef\r\n"),
    ("GETDEL s", "$6\r\nabcdef\r\n"),
    ("GETDEL s", "$-1\r\n"),
    ("SETEX e 100 v", "+OK\r\n"),
    ("PSETEX e 100000 v", "+OK\r\n"),
    ("TTL e", ":100\r\n"),
    ("EXPIRE e -1", ":1\r\n"),
    ("GET e", "$-1\r\n"),
    ("SELECT 5", "+OK\r\n"),
    ("GET b", "$-1\r\n"),
    ("SET b five", "+OK\r\n"),
    ("DBSIZE", ":1\r\n"),
    ("SELECT 0", "+OK\r\n"),
    ("DBSIZE", ":2\r\n"),
    ("GET b", "$1\r\n4\r\n"),
    ("MULTI", "+OK\r\n"),
    ("SET {t}a 1", "+QUEUED\r\n"),
    ("INCR {t}a", "+QUEUED\r\n"),
    ("SET {t}a 1 foo", "+QUEUED\r\n"),
    ("MGET {t}a {t}b", "+QUEUED\r\n"),
    ("PING", "+QUEUED\r\n"),
    ("APPEND {t}a x", "+QUEUED\r\n"),
    ("INCR {t}a", "+QUEUED\r\n"),
    ("DEL {t}a {t}b", "+QUEUED\r\n"),
    (
        "EXEC",
        "*8\r\n+OK\r\n:2\r\n-ERR syntax error\r\n*2\r\n$1\r\n2\r\n$-1\r\n+PONG\r\n:2\r\n\
         -ERR value is not an integer or out of range\r\n:1\r\n",
    ),
    ("FLUSHDB", "+OK\r\n"),
    ("DBSIZE", ":0\r\n"),
    ("SCAN 0 TYPE list", "*2\r\n$1\r\n0\r\n*0\r\n"),
    ("FLUSHALL", "+OK\r\n"),
    ("SELECT 5", "+OK\r\n"),
    ("DBSIZE", ":0\r\n"),
    ("GET", "-ERR wrong number of arguments for 'get' command\r\n"),
    ("NOSUCH a", "-ERR unknown command 'NOSUCH', with args beginning with: 'a' \r\n"),
    ("QUIT", "+OK\r\n"),
];

#[tokio::test(start_paused = true)]
async fn a_conversation_has_the_same_replies_as_in_redis() {
    pace_clock();
    let rig = proxy().await;
    let wanted: String = CONVERSATION.iter().map(|(_, r)| *r).collect();
    let stream = lines(&CONVERSATION.iter().map(|(c, _)| *c).collect::<Vec<_>>());
    assert_eq!(rig.says(&stream).await, wanted, "in one piece");
    let mut one = rig.connect().await;
    for (command, reply) in CONVERSATION {
        say(&mut one, &lines(&[command]), reply).await;
    }
    closed(&mut one).await;
    // In small pieces, like on a slow network.
    let mut slow = rig.connect().await;
    slow.set_nodelay(true).unwrap();
    for chunk in stream.chunks(7) {
        slow.write_all(chunk).await.unwrap();
        tokio::task::yield_now().await;
    }
    hear(&mut slow, &wanted).await;
    closed(&mut slow).await;
    let counts = rig.front.stats.total();
    assert_eq!(counts.calls + counts.rejected, 3 * CONVERSATION.len() as u64);
    assert_eq!(rig.front.stats.bytes_in.load(Ordering::Relaxed), 3 * stream.len() as u64);
    assert_eq!(rig.front.stats.bytes_out.load(Ordering::Relaxed), 3 * wanted.len() as u64);
    until(|| rig.driver.open_connections() == 0 && rig.front.stats.connected.load(Ordering::Relaxed) == 0).await;
    assert!(rig.front.clients().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_shows_every_key_once_over_all_shards() {
    let rig = proxy().await;
    let mut stream = rig.connect().await;
    let sets: Vec<u8> = (0..500).flat_map(|i| bytes_of(&["SET", &format!("key:{i}"), "v"])).collect();
    say(&mut stream, &sets, &"+OK\r\n".repeat(500)).await;
    let (mut cursor, mut keys, mut steps) = ("0".to_owned(), Vec::new(), 0);
    loop {
        steps += 1;
        // *2, the length of the cursor, the cursor, the number of keys, and a length before each key.
        let text = rig.says(&lines(&[&format!("SCAN {cursor} COUNT 50 MATCH key:*")])).await;
        cursor = text.split("\r\n").nth(2).unwrap().to_owned();
        keys.extend(text.split("\r\n").filter(|l| l.starts_with("key:")).map(str::to_owned));
        if cursor == "0" {
            break;
        }
    }
    keys.sort_unstable();
    let shown = keys.len();
    keys.dedup();
    assert_eq!((keys.len(), shown), (500, 500), "no key was moved meanwhile");
    assert!(steps > 3, "{steps}");
    let all = rig.says(&lines(&["KEYS key:*"])).await;
    assert!(all.starts_with("*500\r\n"), "{all}");
    assert_eq!(rig.says(&lines(&["KEYS nothing"])).await, "*0\r\n");
    let mut seen = std::collections::BTreeSet::new();
    while seen.len() < 20 {
        let key = rig.says(&lines(&["RANDOMKEY"])).await;
        assert!(key.contains("key:"), "{key}");
        seen.insert(key);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_keep_the_order_of_the_commands() {
    let rig = keeping().await;
    let mut stream = rig.connect().await;
    // The slots of a, b and c are on three shards. PING is answered here.
    stream.write_all(&lines(&["GET a", "PING", "GET b", "ECHO x", "MGET c a", "CLIENT GETNAME"])).await.unwrap();
    until(|| rig.driver.kept() == 4).await;
    rig.driver.release(|r| ClientResult::Reply(Reply::Bulk(key_of(r).into())));
    hear(&mut stream, "$1\r\na\r\n+PONG\r\n$1\r\nb\r\n$1\r\nx\r\n*2\r\n$1\r\nc\r\n$1\r\na\r\n$-1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn commands_wait_for_the_placement() {
    pace_clock();
    let driver = FakeDriver::obedient(RoutingView::default());
    let rig = start(ListenerKind::Proxy, driver, |_| {}).await;
    let mut stream = rig.connect().await;
    stream.write_all(&lines(&["SELECT 0", "SET a 1", "GET a"])).await.unwrap();
    hear(&mut stream, "+OK\r\n").await;
    until(|| rig.front.stats.holds.load(Ordering::Relaxed) == 1).await;
    rig.driver.view.store(Arc::new(three_shards()));
    hear(&mut stream, "+OK\r\n$1\r\n1\r\n").await;

    let driver = FakeDriver::obedient(RoutingView::default());
    let rig = start(ListenerKind::Proxy, driver, |f| f.deadline = Duration::from_millis(60)).await;
    let loading = "LOADING Crema is bootstrapping or joining its cluster; the command was not executed\r\n";
    assert_eq!(rig.says(&lines(&["SET a 1", "PING"])).await, format!("-NOTEXECUTED {loading}-{loading}"));
}

#[tokio::test(start_paused = true)]
async fn the_cluster_listener_names_leaders_and_waits_for_them() {
    pace_clock();
    let rig = start(ListenerKind::Cluster, FakeDriver::obedient(three_shards()), |_| {}).await;
    let mut stream = rig.connect().await;
    say(&mut stream, &lines(&["GET a", "SET b 1"]), "-MOVED 15495 10.0.0.3:7381\r\n+OK\r\n").await;
    let mut view = three_shards();
    view.shards[2].leader = None;
    rig.driver.view.store(Arc::new(view));
    stream.write_all(&lines(&["GET a", "GET b"])).await.unwrap();
    until(|| rig.front.stats.holds.load(Ordering::Relaxed) == 1).await;
    let mut view = three_shards();
    view.shards[2].leader = Some(NodeId(2));
    rig.driver.view.store(Arc::new(view));
    hear(&mut stream, "-MOVED 15495 10.0.0.2:7380\r\n$1\r\n1\r\n").await;

    let mut view = three_shards();
    view.shards[2].leader = None;
    let rig =
        start(ListenerKind::Cluster, FakeDriver::obedient(view), |f| f.deadline = Duration::from_millis(80)).await;
    assert_eq!(rig.says(&lines(&["GET a"])).await, "$-1\r\n", "proxied in the end");
}

#[tokio::test(start_paused = true)]
async fn a_protocol_error_ends_the_connection_after_what_came_before() {
    pace_clock();
    let rig = proxy().await;
    let mut bytes = lines(&["SET a 1", "PING"]);
    bytes.extend_from_slice(b"*1\r\n#oops\r\n");
    bytes.extend(lines(&["SET a 2"]).repeat(10_000));
    let mut stream = rig.connect().await;
    // The server may close while we still write.
    let _ = stream.write_all(&bytes).await;
    hear(&mut stream, "+OK\r\n+PONG\r\n-ERR Protocol error: expected '$', got '#'\r\n").await;
    closed(&mut stream).await;
    assert_eq!(rig.front.stats.protocol_errors.load(Ordering::Relaxed), 1);
    assert_eq!(rig.says(b"POST / HTTP/1.1\r\nHost: a\r\n\r\n").await, "");
    assert_eq!(rig.says(&lines(&["GET a"])).await, "$1\r\n1\r\n", "nothing of what followed was executed");
}

#[tokio::test(start_paused = true)]
async fn passwords_and_their_time() {
    pace_clock();
    let driver = FakeDriver::obedient(three_shards());
    let rig = start(ListenerKind::Proxy, driver, |f| {
        f.users.configure(Some(&Secret::new("secret")), &Default::default());
        f.auth_timeout = Duration::from_millis(200);
    })
    .await;
    let text = rig.says(&lines(&["GET a", "AUTH wrong", "AUTH secret", "GET a"])).await;
    let wanted = "-NOAUTH Authentication required.\r\n\
        -WRONGPASS invalid username-password pair or user is disabled.\r\n+OK\r\n$-1\r\n";
    assert_eq!(text, wanted);
    assert_eq!(rig.says(b"*11\r\n").await, "-ERR Protocol error: unauthenticated multibulk length\r\n");
    let mut known = rig.connect().await;
    say(&mut known, &lines(&["AUTH secret"]), "+OK\r\n").await;
    let mut silent = rig.connect().await;
    closed(&mut silent).await;
    say(&mut known, b"PING\r\n", "+PONG\r\n").await;
    // RESET ends the authentication, and its time limit starts again.
    say(&mut known, b"RESET\r\n", "+RESET\r\n").await;
    say(&mut known, &lines(&["AUTH default secret"]), "+OK\r\n").await;
    assert_eq!(rig.front.logins.failures(), 1);
    assert_eq!(rig.front.stats.auth_failures.load(Ordering::Relaxed), 1);
    assert!(!format!("{:?}", rig.front).contains("secret"));
}

#[tokio::test(start_paused = true)]
async fn clients_beyond_the_limit_get_an_error() {
    pace_clock();
    let driver = FakeDriver::obedient(three_shards());
    let rig = start(ListenerKind::Proxy, driver, |f| f.max_clients = 2.into()).await;
    let (mut one, mut two) = (rig.connect().await, rig.connect().await);
    say(&mut one, &lines(&["CLIENT SETNAME first"]), "+OK\r\n").await;
    say(&mut two, &lines(&["PING"]), "+PONG\r\n").await;
    let mut three = rig.connect().await;
    hear(&mut three, "-ERR max number of clients reached\r\n").await;
    closed(&mut three).await;
    assert_eq!(rig.front.stats.rejected.load(Ordering::Relaxed), 1);
    let names: Vec<_> = rig.front.clients().iter().map(|c| c.name()).collect();
    assert_eq!(names, [b"first".as_slice().into(), b"".as_slice().into()]);
    drop(one);
    until(|| rig.front.stats.connected.load(Ordering::Relaxed) == 1).await;
    assert_eq!(rig.says(&lines(&["PING"])).await, "+PONG\r\n");
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_lets_open_commands_finish() {
    pace_clock();
    let rig = keeping().await;
    let (mut busy, mut idle) = (rig.connect().await, rig.connect().await);
    say(&mut idle, b"PING\r\n", "+PONG\r\n").await;
    busy.write_all(&lines(&["GET a"])).await.unwrap();
    until(|| rig.driver.kept() == 1).await;
    let stop = rig.server.shutdown(PATIENCE);
    let story = async {
        closed(&mut idle).await;
        rig.driver.release(|_| ClientResult::Reply(Reply::Nil));
        hear(&mut busy, "$-1\r\n").await;
        closed(&mut busy).await;
    };
    in_time(async { tokio::join!(stop, story) }).await;
    assert!(TcpStream::connect(rig.addr).await.is_err(), "the listener is closed");
    in_time(rig.server.shutdown(PATIENCE)).await;
    until(|| rig.driver.open_connections() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_closes_connections_that_never_finish() {
    pace_clock();
    let rig = keeping().await;
    let mut busy = rig.connect().await;
    busy.write_all(&lines(&["GET a"])).await.unwrap();
    until(|| rig.driver.kept() == 1).await;
    in_time(rig.server.shutdown(Duration::from_millis(20))).await;
    closed(&mut busy).await;
    until(|| rig.driver.open_connections() == 0).await;
    assert_eq!(rig.front.stats.connected.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn open_commands_end_when_the_driver_stops() {
    pace_clock();
    let mut rig = keeping().await;
    let (mut waiting, mut later) = (rig.connect().await, rig.connect().await);
    say(&mut later, b"PING\r\n", "+PONG\r\n").await;
    waiting.write_all(&lines(&["SET a 1", "GET a"])).await.unwrap();
    until(|| rig.driver.kept() == 2).await;
    rig.driver.stop();
    hear(&mut waiting, "-UNKNOWN outcome unknown: the command may or may not have been executed\r\n-TRYAGAIN ").await;
    let gone = "-CLUSTERDOWN this node is shutting down; the command was not executed\r\n";
    say(&mut later, &lines(&["SET a 1"]), gone).await;
    closed(&mut later).await;
}

#[tokio::test(start_paused = true)]
async fn a_conversation_under_a_lease_is_the_same() {
    pace_clock();
    let rig = leased(|_| Verdict::Execute).await;
    let wanted: String = CONVERSATION.iter().map(|(_, r)| *r).collect();
    let stream = lines(&CONVERSATION.iter().map(|(c, _)| *c).collect::<Vec<_>>());
    assert_eq!(rig.says(&stream).await, wanted, "in one piece, where reads follow writes");
    let before = rig.front.stats.total().leased;
    let mut one = rig.connect().await;
    for (command, reply) in CONVERSATION {
        say(&mut one, &lines(&[command]), reply).await;
    }
    closed(&mut one).await;
    let local = rig.front.stats.total().leased - before;
    // Six GET, three of STRLEN and TYPE, six of TTL and PTTL, MGET, EXISTS and TOUCH. Those in MULTI do not count.
    assert_eq!(local, 18, "answered without the driver");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_reads_under_a_lease_is_answered_whole() {
    let rig = leased(|_| Verdict::Execute).await;
    let mut stream = rig.connect().await;
    let value = "v".repeat(10_000);
    say(&mut stream, &bytes_of(&["SET", "a", &value]), "+OK\r\n").await;
    // More than the output may hold.
    let total = 2_000;
    let one = format!("${}\r\n{value}\r\n", value.len());
    let got = rig.exchange(&lines(&["GET a"]).repeat(total)).await;
    assert_eq!(got.len(), total * one.len());
    assert!(got.chunks(one.len()).all(|c| c == one.as_bytes()));
    assert_eq!(rig.driver.seen().len(), 1, "the driver has only seen the write");
    assert_eq!(rig.front.stats.total().leased, total as u64);
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_reads_does_not_block_other_tasks() {
    pace_clock();
    let rig = leased(|_| Verdict::Execute).await;
    let mut stream = std::net::TcpStream::connect(rig.addr).unwrap();
    let mut replies = stream.try_clone().unwrap();
    // The client has its own threads. The server shares one thread with this test.
    let line = b"GET a\r\n";
    let total = crate::cases::few_or_all(100_000, 500_000);
    let sender = std::thread::spawn(move || {
        std::io::Write::write_all(&mut stream, &line.repeat(total)).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
    });
    let receiver = std::thread::spawn(move || std::io::copy(&mut replies, &mut std::io::sink()).unwrap());
    let get = crema_core::command::table::command(b"get").unwrap().index;
    let commands = || rig.front.stats.of_row(get).calls;
    let (mut last, mut most) = (0, 0);
    in_time(async {
        while commands() < total as u64 {
            tokio::task::yield_now().await;
            most = most.max(commands() - last);
            last = commands();
        }
    })
    .await;
    assert!(most <= YIELD_COMMANDS, "{most} commands in a row");
    sender.join().unwrap();
    let received = in_time(tokio::task::spawn_blocking(|| receiver.join().unwrap())).await.unwrap();
    assert_eq!(received, total as u64 * 5, "every reply is $-1 and its line end");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_is_lost_leads_back_to_the_driver() {
    let rig = leased(|_| Verdict::Execute).await;
    let mut stream = rig.connect().await;
    say(&mut stream, &lines(&["SET a 1"]), "+OK\r\n").await;
    say(&mut stream, &lines(&["GET a"]), "$1\r\n1\r\n").await;
    assert_eq!(rig.driver.seen().len(), 1);
    for shard in &rig.driver.view.load().shards {
        shard.published.as_ref().unwrap().cell().close();
    }
    say(&mut stream, &lines(&["GET a", "PING"]), "$1\r\n1\r\n+PONG\r\n").await;
    assert_eq!(rig.driver.seen().len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_reach_the_client() {
    let script = |r: &crema_shard::ShardRequest| {
        Verdict::Answer(match super::testing::shard_of(r).0 {
            0 => ClientResult::NotApplied(Refusal::NoLeader(super::testing::shard_of(r))),
            1 => ClientResult::Unknown,
            _ => ClientResult::NotApplied(Refusal::Busy(super::testing::shard_of(r))),
        })
    };
    let rig = start(ListenerKind::Proxy, FakeDriver::new(three_shards(), Box::new(script)), |_| {}).await;
    let text = rig.says(&lines(&["SET b 1", "SET c 1", "SET a 1"])).await;
    let wanted = "-NOTEXECUTED CLUSTERDOWN shard 0 has no leader; the command was not executed\r\n\
        -UNKNOWN outcome unknown: the command may or may not have been executed\r\n\
        -TRYAGAIN shard 2 did not take the command in time; it was not executed\r\n";
    assert_eq!(text, wanted);
}

#[tokio::test(start_paused = true)]
async fn noise_on_the_wire_ends_in_a_reply_or_a_close() {
    pace_clock();
    let rig = proxy().await;
    let mut seed: u64 = 0xcafe_f00d_dead_beef;
    eprintln!("seed {seed:#x}");
    let mut noise = move || {
        seed ^= seed >> 12;
        seed ^= seed << 25;
        seed ^= seed >> 27;
        seed.wrapping_mul(0x2545_f491_4f6c_dd1d)
    };
    let words = [
        "GET",
        "SET",
        "a",
        "b",
        "1",
        "-1",
        "MULTI",
        "EXEC",
        "MGET",
        "SCAN",
        "0",
        "COUNT",
        "HELLO",
        "3",
        "CLIENT",
        "LIST",
        "COMMAND",
        "GETKEYS",
        "EX",
        "MSET",
        "INFO",
        "CONFIG",
        "*",
        "[a-",
        "CLUSTER",
        "NODES",
        "DEL",
        "EXPIRE",
        "x{y}",
        "GETEX",
        "PERSIST",
        "INCRBYFLOAT",
        "1e400",
        "DOCS",
        "SELECT",
        "15",
        "RESET",
        "DISCARD",
        "KEYSLOT",
        "WAIT",
    ];
    for _ in 0..300 {
        let mut bytes = Vec::new();
        for _ in 0..noise() % 30 {
            let chosen: Vec<&str> = (0..=noise() % 5).map(|_| words[(noise() % words.len() as u64) as usize]).collect();
            bytes.extend(bytes_of(&chosen));
            if noise().is_multiple_of(40) {
                bytes.push(noise() as u8);
            }
        }
        rig.exchange(&bytes).await;
    }
    until(|| rig.front.stats.connected.load(Ordering::Relaxed) == 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_no_transaction_uses_is_removed_from_its_shard() {
    pace_clock();
    let ended = Arc::new(std::sync::Mutex::new(Vec::new()));
    let seen = ended.clone();
    let script = move |request: &ShardRequest| {
        for op in crema_core::OpsRef::parse(&request.ops).unwrap().iter() {
            if let crema_core::Op::Unwatch(unwatch) = op {
                seen.lock().unwrap().push(unwatch.id.number);
            }
        }
        Verdict::Execute
    };
    let view = RoutingView { cluster_version: 5, ..three_shards() };
    let rig = start(ListenerKind::Proxy, FakeDriver::new(view, Box::new(script)), |_| {}).await;
    tokio::spawn(super::commands::watch::end_watches(rig.driver.client.clone(), rig.front.clone()));
    let ends = ["MULTI\r\nEXEC", "UNWATCH", "MULTI\r\nDISCARD", "RESET", "MULTI\r\nNOSUCH\r\nEXEC", "PING"];
    rig.says(ends.map(|end| format!("WATCH k\r\n{end}\r\n")).concat().as_bytes()).await;
    until(|| ended.lock().unwrap().contains(&5)).await;
    assert_eq!(*ended.lock().unwrap(), [1, 2, 3, 4, 5]);
}
