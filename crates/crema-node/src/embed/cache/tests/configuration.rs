//! Settings, credentials and discovery.

use super::*;

#[test]
fn invalid_configurations_are_refused() {
    let addr = |s: &str| s.parse::<SocketAddr>().unwrap();
    let base = || CacheConfig::new(1, addr("127.0.0.1:9001"));
    let ok = base().with_seed_nodes(vec![(2, addr("127.0.0.1:9002")), (1, addr("127.0.0.1:9001"))]).resolve().unwrap();
    assert_eq!(ok.initial_members, [crema_core::NodeId(1), crema_core::NodeId(2)]);
    assert_eq!(ok.static_peers.len(), 1);
    assert_eq!(ok.reads, ReadMode::Lease);
    assert_eq!(base().with_reads(ReadMode::ReadIndex).resolve().unwrap().reads, ReadMode::ReadIndex);
    assert_eq!(
        ok.bind,
        BindAddrs {
            raft: addr("127.0.0.1:9001"),
            gossip: None,
            redis: None,
            redis_cluster: None,
            sentinel: None,
            http: None
        }
    );
    for bytes in [0, 16 << 20, 1 << 50] {
        assert_eq!(base().with_max_memory(bytes).resolve().unwrap().memory.max_memory, bytes);
    }
    let any = addr("127.0.0.1:0");
    CacheConfig::new(1, any).with_redis_addr(any).with_http_addr(any).resolve().unwrap();
    for (config, word) in [
        (CacheConfig::new(0, addr("127.0.0.1:1")), "start at 1"),
        (base().with_seed_nodes(vec![(1, addr("127.0.0.1:9002"))]), "not its address"),
        (base().with_seed_nodes(vec![(2, addr("127.0.0.1:1")), (2, addr("127.0.0.1:2"))]), "twice"),
        (base().with_seed_nodes(vec![(2, addr("127.0.0.1:0"))]), "not an address"),
        (base().with_seed_nodes(vec![(2, addr("127.0.0.1:9001"))]), "this node's own"),
        (base().with_seed_nodes(vec![(2, addr("127.0.0.1:1")), (3, addr("127.0.0.1:1"))]), "of seed node 2 and of"),
        (base().with_max_memory(1), "max_memory"),
        (base().with_max_memory((16 << 20) - 1), "max_memory"),
        (base().with_max_memory(u64::MAX), "max_memory"),
        (base().with_redis_addr(addr("127.0.0.1:9001")), "raft_addr and redis_addr are both"),
        (base().with_http_addr(addr("0.0.0.0:9001")).with_requirepass("p"), "share a port"),
        (base().with_shards(0), "shards"),
        (base().with_replicas(8), "replicas"),
        (base().with_request_deadline(Duration::ZERO), "deadline"),
        (base().with_cluster_name("a b"), "cluster"),
        (CacheConfig::new(1, addr("10.0.0.1:9001")), "with_insecure"),
        (CacheConfig::new(1, addr("10.0.0.1:9001")).with_requirepass("p"), "with_cluster_keys"),
        (base().with_cluster_keys(keys(&[1])).with_redis_addr(addr("10.0.0.1:6379")), "with_requirepass"),
        (base().with_redis_cluster_addr(addr("10.0.0.1:7379")), "with_requirepass"),
        (base().with_http_addr(addr("0.0.0.0:8080")), "with_requirepass"),
        (base().with_requirepass(""), "password"),
        (base().with_requirepass("two\nlines"), "password"),
        (base().with_requirepass("x".repeat(513)), "password"),
        (CacheConfig::new(1, addr("0.0.0.0:9001")).with_insecure(true), "connect to"),
    ] {
        let error = config.resolve().unwrap_err();
        assert!(matches!(&error, CacheError::Invalid(text) if text.contains(word)), "{word}: {error}");
    }
}

#[test]
fn with_credentials_a_node_may_listen_on_the_network() {
    let config = CacheConfig::new(1, addr("10.0.0.1:9001"))
        .with_cluster_keys(keys(&[1]))
        .with_requirepass("s3cret")
        .with_redis_addr(addr("10.0.0.1:6379"))
        .with_redis_cluster_addr(addr("10.0.0.1:7379"))
        .with_http_addr(addr("10.0.0.1:8080"));
    assert!(!format!("{config:?}").contains("s3cret"), "the password is not in the debug output");
    let node = config.resolve().unwrap();
    assert!(node.requirepass.unwrap().is(b"s3cret") && node.secret.is_some());
}

#[tokio::test(start_paused = true)]
async fn redis_and_http_need_the_password() {
    pace_clock();
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let any = addr("127.0.0.1:0");
    let config = CacheConfig::new(1, any).with_redis_addr(any).with_http_addr(any).with_requirepass("s3cret");
    let cache = DistributedCache::new(config).await.unwrap();
    let at = |name: &str| {
        cache.own().unwrap().node.real().unwrap().addresses().iter().find(|(key, _)| *key == name).unwrap().1
    };
    let say = async |to: SocketAddr, text: &str| {
        let mut stream = tokio::net::TcpStream::connect(to).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut answer = String::new();
        let read = stream.read_to_string(&mut answer);
        tokio::time::timeout(PATIENCE, read).await.expect("an end").unwrap();
        answer
    };
    let (redis, http) = (at("redis_addr"), at("http_addr"));
    assert!(say(redis, "PING\r\nQUIT\r\n").await.starts_with("-NOAUTH"));
    assert!(say(redis, "AUTH wrong\r\nQUIT\r\n").await.starts_with("-WRONGPASS"));
    assert!(say(redis, "AUTH s3cret\r\nPING\r\nQUIT\r\n").await.starts_with("+OK\r\n+PONG\r\n"));
    let get = |bearer: &str| format!("GET /v1/status HTTP/1.1\r\nHost: x\r\n{bearer}\r\n");
    assert!(say(http, &get("")).await.starts_with("HTTP/1.1 401"));
    assert!(say(http, &get("Authorization: Bearer s3cret\r\n")).await.starts_with("HTTP/1.1 200"));
    cache.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn cluster_keys_can_change_while_a_node_runs() {
    pace_clock();
    let gossip = || MemberlistConfig { enabled: true, bind_addr: Some(addr("127.0.0.1:0")), ..Default::default() };
    let config = CacheConfig::new(1, addr("127.0.0.1:0")).with_cluster_keys(keys(&[1]));
    let config = config.with_cluster_discovery(discovery(1, addr("127.0.0.1:0"), gossip()));
    let first = DistributedCache::new(config).await.unwrap();
    first.wait_until_ready(PATIENCE).await.unwrap();
    for ring in [&[1, 2][..], &[2, 1], &[2]] {
        first.set_cluster_keys(keys(ring)).unwrap();
    }
    // This node has only the second key.
    let seed = first.memberlist_members().await[0].gossip_addr.unwrap();
    let config = CacheConfig::new(2, addr("127.0.0.1:0")).with_cluster_keys(keys(&[2])).with_join(true);
    let found = discovery(2, addr("127.0.0.1:0"), gossip().with_seeds(vec![seed.into()]));
    let second = DistributedCache::new(config.with_cluster_discovery(found)).await.unwrap();
    second.wait_until_ready(PATIENCE).await.unwrap();
    second.put("k", "v").await.unwrap();
    assert_eq!(first.get("k").await, Ok(Some("v".into())));

    let open = DistributedCache::new(CacheConfig::new(1, addr("127.0.0.1:0"))).await.unwrap();
    assert!(matches!(open.set_cluster_keys(keys(&[1])), Err(CacheError::Invalid(_))));
}

#[test]
fn outside_a_runtime_the_error_says_what_to_do() {
    let start = std::pin::pin!(DistributedCache::new(CacheConfig::new(1, addr("127.0.0.1:0"))));
    let polled = start.poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    let std::task::Poll::Ready(Err(error)) = polled else { panic!("the node must not start") };
    assert_eq!(error, CacheError::Start(StartError::NoRuntime));
    assert!(error.to_string().contains("#[tokio::main]"), "{error}");
}

/// Without HTTP, the second process must detect the conflict by itself.
#[tokio::test(start_paused = true)]
async fn a_second_process_with_the_same_id_fails_and_the_first_one_continues() {
    pace_clock();
    let gossiping = |node_id, config: CacheConfig| {
        let tuning = GossipTuning { interval: Duration::from_millis(50), ..GossipTuning::default() };
        let memberlist = MemberlistConfig { enabled: true, tuning, ..MemberlistConfig::default() };
        let discovery = MemberlistDiscovery::new(node_id, config.raft_addr, &memberlist, &[]);
        config.with_cluster_discovery(discovery)
    };
    let nodes = three_nodes_with(gossiping).await;
    for node in &nodes {
        node.wait_until_ready(PATIENCE).await.unwrap();
    }
    let others: Vec<_> = [0, 2].map(|i: usize| nodes[i].memberlist_metadata()).map(|m| (m.node_id, m.raft_addr)).into();
    let rival = loop {
        let [addr] = free_addrs();
        let config = CacheConfig::new(2, addr).with_seed_nodes(others.clone()).with_stop_grace(Duration::ZERO);
        match DistributedCache::new(gossiping(2, config)).await {
            Ok(node) => break node,
            Err(CacheError::Start(StartError::Bind { .. })) => {}
            Err(error) => panic!("{error}"),
        }
    };
    let names_rival = |reason: &str| reason.contains("node id 2 is in use");
    let reported = async {
        loop {
            match rival.wait_until_ready(Duration::from_millis(20)).await {
                Err(CacheError::NotReady { reason }) if names_rival(&reason) => return,
                Err(CacheError::NotReady { .. }) => {}
                other => panic!("{other:?}: {:?}", rival.failure()),
            }
        }
    };
    tokio::time::timeout(PATIENCE, reported).await.expect("it reports why it is not ready");
    assert_eq!(rival.failure(), None, "it retries first");
    let failure =
        tokio::time::timeout(PATIENCE, rival.own().unwrap().node.real().unwrap().failed()).await.expect("it ends");
    assert!(names_rival(&failure.reason) && failure.is_configuration, "{failure}");
    for node in &nodes {
        assert_eq!((node.failure(), node.own().unwrap().node.not_ready()), (None, None));
    }
    nodes[1].put("k", "v").await.unwrap();
    assert_eq!(nodes[0].get("k").await, Ok(Some("v".into())));
}

#[test]
fn the_discovery_configures_the_gossip_of_the_node() {
    let raft = addr("127.0.0.1:9001");
    let config = MemberlistConfig { enabled: true, ..MemberlistConfig::default() }
        .with_metadata("rack", "r1")
        .with_node_name("first")
        .with_tuning(GossipTuning { dead_ticks: 5, ..GossipTuning::default() });
    let seeds = vec![(2, addr("127.0.0.1:9002"))];
    let known = [(2, addr("127.0.0.1:9002")), (4, addr("127.0.0.1:9004"))];
    let node = CacheConfig::new(1, raft)
        .with_seed_nodes(seeds.clone())
        .with_metadata("zone", "a")
        .with_cluster_discovery(MemberlistDiscovery::new(1, raft, &config, &known))
        .resolve()
        .unwrap();
    assert_eq!(node.bind.gossip, Some(addr("127.0.0.1:8001")));
    assert_eq!(node.seeds, crema_gossip::SeedAddr::parse_all(["127.0.0.1:8002", "127.0.0.1:8004"]).unwrap());
    assert_eq!(
        node.initial_members,
        [crema_core::NodeId(1), crema_core::NodeId(2)],
        "node 4 is known, but not an initial member"
    );
    assert_eq!(node.static_peers.len(), 2);
    assert_eq!(node.gossip.tuning.dead_ticks, 5);
    let metadata: Vec<_> = node.metadata.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    assert_eq!(metadata, [("name", "first"), ("rack", "r1"), ("zone", "a")]);

    let off = MemberlistConfig::default();
    let node = CacheConfig::new(1, raft).with_seed_nodes(seeds.clone()).with_cluster_discovery(discovery(1, raft, off));
    let node = node.resolve().unwrap();
    assert_eq!((node.bind.gossip, node.seeds.len(), node.static_peers.len()), (None, 0, 1), "as without discovery");

    let joining = CacheConfig::new(4, raft).with_seed_nodes(seeds).with_join(true).resolve().unwrap();
    assert_eq!(joining.initial_members, [crema_core::NodeId(2)]);

    let everywhere = addr("0.0.0.0:9000");
    let nat = MemberlistConfig::new(addr("0.0.0.0:8000")).with_advertise_addr(addr("203.0.113.10:8000"));
    let node = CacheConfig::new(1, everywhere)
        .with_insecure(true)
        .with_seed_nodes(vec![(1, addr("203.0.113.10:9000")), (2, addr("203.0.113.11:9000"))])
        .with_cluster_discovery(discovery(1, everywhere, nat))
        .resolve()
        .unwrap();
    assert_eq!(
        (node.gossip.advertise, node.advertise_host.as_deref()),
        (Some(addr("203.0.113.10:8000")), Some("203.0.113.10"))
    );
    assert_eq!(node.seeds, crema_gossip::SeedAddr::parse_all(["203.0.113.11:8000"]).unwrap());
}

#[test]
fn invalid_discoveries_are_refused() {
    let raft = addr("127.0.0.1:9001");
    let enabled = || MemberlistConfig { enabled: true, ..MemberlistConfig::default() };
    let with = |config| CacheConfig::new(1, raft).with_cluster_discovery(discovery(1, raft, config));
    let slow = GossipTuning { interval: Duration::from_secs(60), ..GossipTuning::default() };
    let two = [(2, addr("127.0.0.1:9002")), (3, addr("127.0.0.1:9002"))];
    let shared = MemberlistDiscovery::new(1, raft, &enabled(), &two);
    let never =
        PeerManagementConfig { auto_add_peers: false, auto_add_voters: true, ..PeerManagementConfig::default() };
    let elsewhere = MemberlistDiscovery::new(1, raft, &enabled(), &[(2, addr("127.0.0.1:9003"))]);
    for (config, word) in [
        (CacheConfig::new(1, raft).with_cluster_discovery(discovery(2, raft, enabled())), "node 2"),
        (with(MemberlistConfig::new(addr("10.0.0.1:8001"))), "with_insecure"),
        (with(enabled().with_tuning(slow)), "interval"),
        (with(enabled().with_metadata("zone", "\n")), "zone"),
        (CacheConfig::new(1, raft).with_metadata("zöne", "a"), "zöne"),
        (with(enabled().with_metadata("zone", "a")).with_metadata("zone", "b"), "zone"),
        (with(enabled().with_seeds(vec![addr("[::1]:8001").into()])), "family"),
        (
            with(enabled()).with_seed_nodes(vec![(2, addr("127.0.0.1:9002"))]).with_cluster_discovery(elsewhere),
            "another address",
        ),
        (with(enabled()).with_cluster_discovery(shared), "of seed node 2 and of"),
        (
            CacheConfig::new(1, addr("0.0.0.0:9001"))
                .with_seed_nodes(vec![(2, addr("203.0.113.10:9001")), (1, addr("203.0.113.10:9001"))]),
            "of seed node 2 and of seed node 1",
        ),
        (with(enabled().with_peer_management(never)), "auto_add_voters needs auto_add_peers"),
        (with(MemberlistConfig::new(raft)), "gossip_addr and raft_addr are both"),
        (CacheConfig::new(1, raft).with_join(true), "to join"),
        (with(enabled()).with_join(true), "to join"),
    ] {
        let error = config.resolve().unwrap_err();
        assert!(matches!(&error, CacheError::Invalid(text) if text.contains(word)), "{word}: {error}");
    }
}

#[test]
fn the_last_setting_of_shards_counts() {
    let base = || CacheConfig::new(1, addr("127.0.0.1:9001"));
    let multiraft = |enabled, num_shards| MultiRaftCacheConfig { enabled, num_shards, ..Default::default() };
    for (config, shards) in [
        (base(), 16),
        (base().with_multiraft_config(multiraft(true, 4)), 4),
        (base().with_multiraft_config(multiraft(false, 4)), 1),
        (base().with_multiraft_config(multiraft(true, 4)).with_shards(8), 8),
    ] {
        let node = config.resolve().unwrap();
        assert_eq!((node.shards, node.replicas), (shards, 3));
    }
    assert!(base().with_multiraft_config(multiraft(true, 0)).resolve().is_err());
}
