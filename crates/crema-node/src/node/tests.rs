use super::tasks::*;
use super::*;
use crate::net::credentials::SecretFiles;
use crate::net::descriptors::OpenFileBudget;
use crate::node::config::{BindAddrs, GossipTuning};
use crate::testing::{PATIENCE, eventually, in_time, pace_clock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

#[test]
fn advertised_addresses_are_reachable_by_other_nodes() {
    let addr = |s: &str| s.parse::<SocketAddr>().unwrap();
    assert_eq!(advertised(addr("10.0.0.1:9001"), None), "10.0.0.1:9001");
    assert_eq!(advertised(addr("0.0.0.0:9001"), Some("crema-1.local")), "crema-1.local:9001");
    assert_eq!(advertised(addr("[::]:9001"), Some("fd00::1")), "[fd00::1]:9001");
    assert_eq!(advertised(addr("127.0.0.1:9001"), Some("crema-1.local")), "127.0.0.1:9001");
}

#[test]
fn only_refusals_close_together_form_a_series() {
    let begin = Instant::now();
    let at = |s: u64| begin + Duration::from_secs(s);
    let mut series = None;
    for second in 0..=10 {
        series = Some(RefusalSeries::extend(series, at(second)));
    }
    assert_eq!(series.unwrap().first, begin);
    assert_eq!(RefusalSeries::extend(series, at(14)).first, at(14));
}

#[test]
fn a_node_ends_only_after_the_same_other_process_has_used_its_id_for_the_whole_timeout() {
    let begin = Instant::now();
    let at = |s: u64| begin + Duration::from_secs(s);
    let timeout = Some(Duration::from_secs(10));
    let mut other = OtherProcess::default();
    assert!(!other.has_lasted(timeout, at(100)));
    assert!(other.is_new("a", at(0)));
    assert!(!other.is_new("a", at(9)) && !other.has_lasted(timeout, at(9)));
    assert!(other.is_new("b", at(10)) && !other.has_lasted(timeout, at(19)));
    assert!(other.has_lasted(timeout, at(20)));
    assert!(!other.has_lasted(None, at(1_000_000)), "no timeout: this process may be the registered one");
}

#[test]
fn slower_gossip_gets_a_longer_timeout() {
    let tuned = |ms| GossipTuning { interval: Duration::from_millis(ms), phi: 16.0, ..GossipTuning::default() };
    assert_eq!(superseded_timeout(&tuned(250)), ID_IN_USE_TIMEOUT);
    assert_eq!(superseded_timeout(&tuned(1_000)), Duration::from_secs(32));
}

#[tokio::test]
async fn a_bind_error_names_the_configuration_key() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap();
    let Err(error) = bind("http_addr", addr) else { panic!("the port was bound twice") };
    assert_eq!(error.to_string(), format!("http_addr {addr} cannot be bound: the port is in use by another process"));
}

fn local() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

fn joining() -> NodeConfig {
    let node = NodeConfig::new(NodeId(7), local());
    NodeConfig {
        cluster: "test".to_owned(),
        shards: 4,
        bind: BindAddrs { gossip: Some(local()), redis: Some(local()), http: Some(local()), ..node.bind },
        metadata: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
        max_clients: 10,
        max_log_bytes: 1 << 20,
        ..node
    }
}

#[test]
fn the_sentinel_port_counts_as_a_port_for_redis_clients() {
    let sentinel = Some("127.0.0.9:0".parse().unwrap());
    let bind = BindAddrs { redis: None, redis_cluster: None, sentinel, ..joining().bind };
    let config = NodeConfig { bind, max_clients: usize::MAX, ..joining() };
    assert!(Certificates::new(&config).unwrap().hosts.contains(&"127.0.0.9".to_owned()));
    let front = front_config(&config, ClientTls::default(), Ledger::new(0), 0);
    assert!(front.max_clients.into_inner() < OpenFileBudget::now().limit);
}

async fn get(node: &Node, path: &'static str) -> (u16, String) {
    let http = node.addresses().iter().find(|(key, _)| *key == "http_addr").unwrap().1;
    let asked = tokio::task::spawn_blocking(move || {
        crate::http::client::http_get(&crate::http::client::AdminEndpoint::open(http.to_string()), path, 1 << 20)
    });
    asked.await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_not_joined_is_alive_but_not_ready_and_stops_at_once() {
    pace_clock();
    let node = Node::start(joining()).await.unwrap();
    assert_eq!(get(&node, "/livez").await.0, 200);
    let (code, body) = get(&node, "/readyz").await;
    assert_eq!(code, 503);
    let reason = node.not_ready().expect("not ready");
    assert!(body.contains("reason") && !reason.is_empty(), "{body}");

    let members: Vec<MemberBody> = serde_json::from_str(&get(&node, "/v1/members").await.1).unwrap();
    assert_eq!(members.len(), 1);
    assert_eq!((members[0].node_id, members[0].state.as_str()), (7, "alive"));
    assert_eq!(members[0].metadata["zone"], "a");
    let raft = node.addresses()[0];
    assert_eq!((raft.0, members[0].raft_addr.clone()), ("raft_addr", raft.1.to_string()));
    assert_eq!(get(&node, "/v1/shards").await, (200, "[]".to_owned()));
    let page = get(&node, "/metrics").await.1;
    for name in
        ["crema_driver_rounds_total", "crema_peer_dials_failed_total", "crema_gossip_sent_bytes_total", "crema_shards "]
    {
        assert!(page.contains(name), "{name} is missing in\n{page}");
    }

    let begin = Instant::now();
    let second = node.clone();
    tokio::join!(node.shutdown(), second.shutdown());
    assert!(begin.elapsed() < Duration::from_millis(100), "no drain before joining");
    assert_eq!(node.ready().await, Err(Stopped));
    assert_eq!(node.change_voters(NodeId(1), true).await, Err(crema_shard::VoterError::Stopped), "no request was sent");
    assert_eq!(node.failure(), None);
    for (key, addr) in node.addresses() {
        std::net::TcpListener::bind(addr).unwrap_or_else(|e| panic!("{key} {addr}: {e}"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_is_not_ready_while_gossip_restarts() {
    pace_clock();
    let node = Node::start(NodeConfig { initial_members: vec![NodeId(7)], replicas: 1, ..joining() }).await.unwrap();
    in_time(node.ready()).await.unwrap();
    let membership = node.inner.watch.membership.clone().unwrap();
    let ended = membership.gossip();
    ended.shutdown().await;
    assert_eq!(node.not_ready().as_deref(), Some("gossip has stopped"));
    eventually("it is ready again", || node.not_ready().is_none()).await;
    let gossip = membership.gossip();
    assert!(gossip.generation() > ended.generation() && gossip.health());
    assert_eq!(gossip.addr(), ended.addr());
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn info_after_client_unblock_counts_the_unblocked_command() {
    pace_clock();
    let node = Node::start(NodeConfig { initial_members: vec![NodeId(7)], replicas: 1, ..joining() }).await.unwrap();
    in_time(node.ready()).await.unwrap();
    let redis = node.addresses().iter().find(|(key, _)| *key == "redis_addr").unwrap().1;
    let send = async |commands: &str| {
        let mut stream = tokio::net::TcpStream::connect(redis).await.unwrap();
        stream.write_all(format!("{commands}\r\nQUIT\r\n").as_bytes()).await.unwrap();
        stream
    };
    let replies = async |mut stream: tokio::net::TcpStream| {
        let mut text = String::new();
        in_time(stream.read_to_string(&mut text)).await.unwrap();
        text
    };
    let waiter = send("BLPOP q 0").await;
    in_time(async { while !replies(send("INFO clients").await).await.contains("blocked_clients:1") {} }).await;
    let id = node.inner.front.clients()[0].id;
    let text = replies(send(&format!("CLIENT UNBLOCK {id} ERROR\r\nINFO commandstats")).await).await;
    assert!(text.starts_with(":1\r\n") && text.contains("cmdstat_blpop:calls=1,"), "{text}");
    assert!(replies(waiter).await.starts_with("-UNBLOCKED"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_key_files_are_applied() {
    let bytes = |n: u8| std::array::from_fn(|i| n + i as u8);
    let line = |n: u8| bytes(n).map(|byte: u8| format!("{byte:02x}")).concat();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("key");
    let write = |text: &str| {
        let whole = dir.path().join("new");
        std::fs::write(&whole, text).unwrap();
        std::fs::rename(whole, &path).unwrap();
    };
    write(&line(1));
    let files = SecretFiles::Keys(path.clone());
    let first = files.read().unwrap();
    let config =
        NodeConfig { cluster: "test".to_owned(), node_id: NodeId(1), secret: Some(first.clone()), ..joining() };
    let certificates = Certificates::new(&config).unwrap();
    let ours = certificates.security.clone();
    let apply = move |secret: &ClusterSecret| certificates.apply(secret);
    let following =
        tokio::spawn(follow_files("keys", move || files.read(), Some(first), apply, Duration::from_millis(1)));
    let other = |n: u8| {
        let secret = ClusterSecret::Keys(crema_gossip::KeyRing::new(crema_gossip::ClusterKey::new(bytes(n))));
        Security::new(Some(secret.credentials("test", NodeId(2)).unwrap()))
    };
    let meet = async |other: &Security| {
        let listener = tokio::net::TcpListener::bind(local()).await.unwrap();
        let (dialed, accepted) =
            tokio::join!(tokio::net::TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
        let (dialed, accepted) =
            tokio::join!(other.connect(dialed.unwrap(), Some(NodeId(1))), ours.accept(accepted.unwrap().0));
        dialed.is_ok() && accepted.is_ok()
    };
    let accepted = async |n: u8| {
        let other = other(n);
        let meets = async { while !meet(&other).await {} };
        tokio::time::timeout(PATIENCE, meets).await.expect("the key is accepted");
    };
    accepted(1).await;
    write(&line(2));
    accepted(2).await;
    // A mistake changes nothing.
    write("no key");
    accepted(2).await;
    write(&format!("{}\n{}\n", line(3), line(2)));
    accepted(3).await;
    assert!(!meet(&other(1)).await, "the first key was removed");
    following.abort();
}

/// At its last start the node's clock was an hour fast. Peers would ignore a lower generation.
#[tokio::test(start_paused = true)]
async fn a_node_with_a_directory_starts_gossip_with_a_higher_generation_than_before() {
    pace_clock();
    let generation = |node: &Node| node.inner.watch.membership.as_ref().unwrap().gossip().generation();
    let node = Node::start(joining()).await.unwrap();
    let fast = generation(&node) + 3_600_000_000_000;
    node.shutdown().await;
    for durable in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let path = Some(dir.path().to_owned());
        let (data_dir, state_dir) = if durable { (path, None) } else { (None, path) };
        let config = NodeConfig { data_dir, state_dir, ..joining() };
        let bind = local();
        let addrs = NodeAddrs { raft: "127.0.0.1:1".to_owned(), ..NodeAddrs::default() };
        let mut before = gossip_config(&config, Incarnation(1), &addrs, bind, bind);
        before.generation = Some(fast);
        crema_gossip::Gossip::start(before).await.unwrap().shutdown().await;
        for restart in 1..3 {
            let node = Node::start(config.clone()).await.unwrap();
            assert_eq!(generation(&node), fast + restart);
            node.shutdown().await;
        }
    }
}

#[tokio::test]
async fn a_failed_start_closes_all_listeners() {
    let first = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = first.local_addr().unwrap();
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut config = joining();
    (config.bind.gossip, config.bind.raft) = (Some(taken), free);
    let error = Node::start(config).await.unwrap_err();
    let text = format!("gossip_addr {taken} cannot be bound: the port is in use by another process");
    assert_eq!(error.to_string(), text, "same text as for other addresses");
    assert!(matches!(&error, StartError::Bind { key: "gossip_addr", addr, .. } if *addr == taken), "{error}");
    std::net::TcpListener::bind(free).expect("the Raft port is free");
}

#[tokio::test]
async fn a_directory_error_names_the_configuration_key() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let within = file.path().join("below");
    for (path, why) in [(file.path(), "it is not a directory"), (within.as_path(), "it is not a directory")] {
        let path = Some(path.to_owned());
        let text = |key| format!("{key} {} cannot be used: {why}", path.as_deref().unwrap().display());
        let config = NodeConfig { data_dir: path.clone(), ..joining() };
        assert_eq!(Node::start(config).await.unwrap_err(), StartError::Invalid(text("data_dir")));
        let config = NodeConfig { state_dir: path.clone(), ..joining() };
        assert_eq!(Node::start(config).await.unwrap_err(), StartError::Invalid(text("state_dir")));
    }
}

#[tokio::test(start_paused = true)]
async fn end_all_waits_for_running_tasks() {
    let (begin, begun) = tokio::sync::oneshot::channel();
    let (go_on, may_go_on) = std::sync::mpsc::channel();
    let done = Arc::new(AtomicBool::new(false));
    let seen = done.clone();
    // This task cannot be aborted, and the paused clock stands still while it runs.
    let task = tokio::task::spawn_blocking(move || {
        let _ = begin.send(());
        let _ = may_go_on.recv();
        seen.store(true, Ordering::Relaxed);
    });
    begun.await.unwrap();
    let mut ending = Box::pin(end_all(vec![task, tokio::spawn(std::future::pending())]));
    let waits = std::future::poll_fn(|c| std::task::Poll::Ready(ending.as_mut().poll(c).is_pending())).await;
    assert!(waits);
    go_on.send(()).unwrap();
    ending.await;
    assert!(done.load(Ordering::Relaxed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_a_node_ends_its_driver() {
    let node = Node::start(joining()).await.unwrap();
    let driver = node.inner.watch.driver.clone();
    drop(node);
    eventually("the thread ends", || !driver.is_running()).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_the_wrong_key_or_cluster_name_says_so() {
    pace_clock();
    let dir = tempfile::tempdir().unwrap();
    let key = |last: u8| {
        let file = dir.path().join("key");
        std::fs::write(&file, (1..32).chain([last]).map(|byte| format!("{byte:02x}")).collect::<String>()).unwrap();
        Some(crate::net::credentials::SecretFiles::Keys(file).read().unwrap())
    };
    for (theirs, secret, cluster, expected) in [
        (key(1), key(2), "test", "has another cluster key"),
        (key(1), None, "test", "this node has none"),
        (None, key(1), "test", "it has no cluster key"),
        (key(1), key(1), "other", "the same cluster name"),
        (None, None, "other", "the cluster names \"test\" and \"other\" differ"),
    ] {
        let seed = Node::start(NodeConfig { node_id: NodeId(1), secret: theirs, ..joining() }).await.unwrap();
        let addr = seed.addresses().iter().find(|(key, _)| *key == "gossip_addr").unwrap().1;
        let seeds = vec![crema_gossip::SeedAddr::Ip(addr)];
        let node = Node::start(NodeConfig { secret, seeds, cluster: cluster.to_owned(), ..joining() }).await.unwrap();
        let explains = |why: String| why.contains(expected) && why.contains(&addr.to_string());
        eventually(expected, || node.not_ready().is_some_and(explains)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_cluster_with_keys_needs_a_name_that_is_valid_in_dns() {
    pace_clock();
    for cluster in ["cache-".to_owned(), "a..b".to_owned(), "a".repeat(64)] {
        let config = NodeConfig { cluster: cluster.clone(), ..joining() };
        let node = Node::start(config.clone()).await.unwrap();
        assert!(get(&node, "/v1/status").await.1.contains(&cluster));
        node.shutdown().await;
        let secret = Some(ClusterSecret::Keys(KeyRing::parse(&"0123456789abcdef".repeat(4)).unwrap()));
        assert!(NodeConfig { secret, ..config }.check().unwrap_err().starts_with("cluster must be"));
    }
}
