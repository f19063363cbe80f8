use super::seeding::{ISOLATION_LIMIT, IsolationWarning, ResolvedSeeds};
use super::*;
use crate::keys::encode_node;
use crate::secure::Security;
use crate::seed::SeedAddr;
use crate::testing::{FakeDns, Logs, PATIENCE, all_see, config, eventually, pace_clock, start, state};
use crate::view::MemberEvent;
use tokio::net::UdpSocket;

async fn next(events: &mut EventReceiver) -> MemberEvent {
    timeout(PATIENCE, events.recv()).await.expect("an event").expect("gossip runs")
}

fn join(node: u64) -> MemberEvent {
    MemberEvent::Join { node: NodeId(node), raft_addr: format!("127.0.0.1:{}", 9000 + node) }
}

#[tokio::test(start_paused = true)]
async fn nodes_report_joins_leaders_leaves_and_failures() {
    pace_clock();
    let a = start(1, &[]).await;
    let mut events = a.events();
    let mut updates = a.leader_updates();
    assert_eq!(next(&mut events).await, join(1));
    assert_eq!(timeout(PATIENCE, updates.recv()).await.unwrap(), Some(GossipUpdate::Resync));
    let b = start(2, &[a.addr()]).await;
    let c = start(3, &[a.addr()]).await;
    all_see(&[&a, &b, &c], &[1, 2, 3]).await;
    let mut joined = [next(&mut events).await, next(&mut events).await];
    joined.sort_by_key(MemberEvent::node);
    assert_eq!(joined, [join(2), join(3)]);

    let (s, t) = (ShardId(0), ShardId(5));
    b.publish_leaders(&[(s, Term(3), Epoch(1)), (ShardId::META, Term(1), Epoch(1))]);
    c.publish_leaders(&[(t, Term(2), Epoch(1)), (s, Term(2), Epoch(9))]);
    b.publish_leaders(&[(s, Term(1), Epoch(7))]);
    for g in [&a, &b, &c] {
        eventually("claims arrive", || g.claims().all_latest().len() == 3).await;
        eventually("the highest terms win", || {
            g.claims().latest(s).map(|info| info.leader) == Some(NodeId(2))
                && g.claims().latest(t).map(|info| info.leader) == Some(NodeId(3))
        })
        .await;
        assert_eq!(g.claims().latest(ShardId::META).map(|info| info.leader), Some(NodeId(2)));
        assert_eq!(g.claims().latest(s).unwrap().term, Term(3));
        assert_eq!(g.claims().conflicts(), 0);
    }
    let claim = GossipUpdate::Leader(ShardLeaderInfo { shard: t, leader: NodeId(3), term: Term(2) });
    while timeout(PATIENCE, updates.recv()).await.expect("an update reports the claim").unwrap() != claim {}

    c.leave().await;
    assert!(!c.health());
    for g in [&a, &b] {
        eventually("the node has left", || state(g, 3) == Some(MemberState::Left)).await;
        eventually("its claims are removed", || g.claims().latest(t).is_none()).await;
    }
    assert_eq!(next(&mut events).await, MemberEvent::Leave { node: NodeId(3) });
    while timeout(PATIENCE, updates.recv()).await.expect("an update reports that the node is gone").unwrap()
        != GossipUpdate::Gone(NodeId(3))
    {}

    drop(b);
    assert_eq!(next(&mut events).await, MemberEvent::Failed { node: NodeId(2) });
    eventually("the member list shows the failure", || state(&a, 2) == Some(MemberState::Dead)).await;
    eventually("all claims are removed", || a.claims().all_latest().is_empty()).await;
    assert_eq!(state(&a, 3), Some(MemberState::Left));

    let b = start(2, &[a.addr()]).await;
    b.publish_leaders(&[(s, Term(4), Epoch(1))]);
    assert_eq!(next(&mut events).await, join(2));
    eventually("the restarted node leads again", || a.claims().latest(s).map(|info| info.leader) == Some(NodeId(2)))
        .await;

    a.shutdown().await;
    assert_eq!(events.recv().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_restart_at_another_address_is_one_update_and_removes_old_claims() {
    pace_clock();
    let a = start(1, &[]).await;
    let b = start(2, &[a.addr()]).await;
    all_see(&[&a, &b], &[1, 2]).await;
    let s = ShardId(7);
    b.publish_leaders(&[(s, Term(3), Epoch(1))]);
    eventually("the claim arrives", || a.claims().latest(s).map(|info| info.leader) == Some(NodeId(2))).await;
    let mut events = a.events();
    assert_eq!([next(&mut events).await, next(&mut events).await], [join(1), join(2)]);
    drop(b);
    let mut moved = config(2, &[a.addr()]);
    moved.raft_addr = "127.0.0.1:7777".into();
    moved.incarnation = Incarnation(99);
    let _b = Gossip::start(moved).await.unwrap();
    let update = MemberEvent::Update { node: NodeId(2), raft_addr: "127.0.0.1:7777".into() };
    assert_eq!(next(&mut events).await, update);
    eventually("the old claim is removed", || a.claims().latest(s).is_none()).await;
    let member = a.members().into_iter().find(|m| m.meta.node_id == NodeId(2)).unwrap();
    assert_eq!(member.meta.incarnation, Incarnation(99));
    assert_eq!(events.try_recv(), None);
}

#[tokio::test(start_paused = true)]
async fn a_dead_member_is_removed_after_its_grace_with_an_update() {
    pace_clock();
    let a = start(1, &[]).await;
    let b = start(2, &[a.addr()]).await;
    all_see(&[&a, &b], &[1, 2]).await;
    let (mut updates, mut events) = (a.leader_updates(), a.events());
    drop(b);
    let mut next = async || timeout(PATIENCE, updates.recv()).await.expect("an update").expect("gossip runs");
    while next().await != GossipUpdate::Gone(NodeId(2)) {}
    assert_eq!(state(&a, 2), Some(MemberState::Dead), "a dead member stays listed during its grace");
    tokio::time::advance(config(1, &[]).grace).await;
    while next().await != GossipUpdate::Forgotten(NodeId(2)) {}
    assert_eq!(state(&a, 2), None, "the member is removed before the update is sent");
    let reported: Vec<_> = std::iter::from_fn(|| events.try_recv()).collect();
    assert_eq!(reported, [join(1), join(2), MemberEvent::Failed { node: NodeId(2) }], "removal is not an event");
}

#[tokio::test(start_paused = true)]
async fn a_false_claim_is_removed_with_its_node() {
    pace_clock();
    let a = start(1, &[]).await;
    let b = start(2, &[a.addr()]).await;
    let false_claimant = start(3, &[a.addr()]).await;
    let all = [&a, &b, &false_claimant];
    all_see(&all, &[1, 2, 3]).await;
    let s = ShardId(4);
    false_claimant.publish_leaders(&[(s, Term(u64::MAX), Epoch(1))]);
    for g in all {
        eventually("the false claim arrives", || g.claims().latest(s).map(|info| info.leader) == Some(NodeId(3))).await;
    }
    let mut updates = a.leader_updates();
    assert_eq!(timeout(PATIENCE, updates.recv()).await.unwrap(), Some(GossipUpdate::Resync));
    let claim = |term| (s, Term(term), Epoch(2));
    b.publish_leaders(&[claim(7)]);
    drop(false_claimant);
    eventually("the true claim replaces the false one", || {
        a.claims().latest(s).map(|info| info.leader) == Some(NodeId(2))
    })
    .await;
    assert_eq!(a.claims().latest(s).unwrap().term, Term(7));
    let expected_update = GossipUpdate::Leader(ShardLeaderInfo { shard: s, leader: NodeId(2), term: Term(7) });
    while timeout(PATIENCE, updates.recv()).await.expect("an update reports the claim").unwrap() != expected_update {}
    b.publish_leaders(&[claim(8)]);
    eventually("later terms are accepted", || a.claims().latest(s).unwrap().term == Term(8)).await;
    assert_eq!((a.claims().conflicts(), b.claims().conflicts()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn two_processes_with_one_id_are_reported() {
    pace_clock();
    let a = start(1, &[]).await;
    let lower = start(2, &[a.addr()]).await;
    let higher_incarnation = Incarnation(99);
    let higher =
        Gossip::start(GossipConfig { incarnation: higher_incarnation, ..config(2, &[a.addr()]) }).await.unwrap();
    assert!(lower.generation() < higher.generation());
    eventually("the observer counts the conflict", || a.stats().conflicts == 1).await;
    eventually("the lower process knows the higher generation", || lower.superseded_by() == Some(higher.generation()))
        .await;
    eventually("the lower process knows that the other one is alive", || {
        lower.overtaken_by() == Some(higher_incarnation)
    })
    .await;
    assert_eq!((higher.superseded_by(), higher.overtaken_by()), (None, None));
    assert_eq!(a.members().len(), 2);
    drop(higher);
    eventually("the lower process knows that the other one has stopped", || lower.overtaken_by().is_none()).await;
}

/// The clock was an hour fast at the first start.
#[tokio::test(start_paused = true)]
async fn a_start_with_a_lower_generation_is_reported_and_a_higher_one_joins() {
    pace_clock();
    let a = start(1, &[]).await;
    let hour_ns = 3_600_000_000_000;
    let fast = a.generation() + hour_ns;
    let with_generation = |generation, incarnation: u128| GossipConfig {
        generation,
        incarnation: Incarnation(incarnation),
        ..config(2, &[a.addr()])
    };
    let b = Gossip::start(with_generation(Some(fast), 1)).await.unwrap();
    all_see(&[&a, &b], &[1, 2]).await;
    drop(b);
    eventually("the node is reported as failed", || state(&a, 2) == Some(MemberState::Dead)).await;
    let b = Gossip::start(with_generation(None, 2)).await.unwrap();
    eventually("the node knows the higher generation", || b.superseded_by() == Some(fast)).await;
    assert_eq!(b.stats().conflicts, 0, "no second process runs");
    assert_eq!(state(&a, 2), Some(MemberState::Dead));
    b.shutdown().await;
    let b = Gossip::start(with_generation(Some(fast + 1), 3)).await.unwrap();
    all_see(&[&a, &b], &[1, 2]).await;
    assert_eq!(a.members()[1].meta.incarnation, Incarnation(3));
    assert_eq!(b.superseded_by(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_generation_grows_after_the_clock_was_set_back() {
    let dir = tempfile::tempdir().unwrap();
    let kept =
        |generation| GossipConfig { generation, generation_file: Some(dir.path().join("gossip")), ..config(1, &[]) };
    let fast = start(9, &[]).await.generation() + 3_600_000_000_000;
    assert_eq!(Gossip::start(kept(Some(fast))).await.unwrap().generation(), fast);
    assert_eq!(Gossip::start(kept(None)).await.unwrap().generation(), fast + 1);
    assert_eq!(Gossip::start(kept(Some(7))).await.unwrap().generation(), fast + 2);
    assert_eq!(Gossip::start(kept(Some(fast + 10))).await.unwrap().generation(), fast + 10);
    std::fs::remove_dir_all(dir.path()).unwrap();
    let error = Gossip::start(kept(None)).await.unwrap_err();
    assert!(matches!(&error, GossipError::Generation { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_share_metadata_and_find_seeds_by_host_name() {
    let mut zoned = config(1, &[]);
    let expected = BTreeMap::from([("zone".to_owned(), "b".to_owned()), ("rack".to_owned(), "r 1".to_owned())]);
    zoned.metadata = expected.clone();
    let a = Gossip::start(zoned).await.unwrap();
    let mut by_name = config(2, &[]);
    by_name.seeds = vec![format!("localhost:{}", a.addr().port()).parse().unwrap()];
    let b = Gossip::start(by_name).await.unwrap();
    let c = start(3, &[a.addr()]).await;
    all_see(&[&a, &b, &c], &[1, 2, 3]).await;
    for g in [&a, &b, &c] {
        eventually("metadata arrives", || g.members()[0].meta.metadata == expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_names_a_port_in_use_and_shutdown_frees_it() {
    pace_clock();
    let first = start(1, &[]).await;
    let mut second = config(2, &[]);
    (second.bind, second.advertise) = (first.addr(), first.addr());
    let message = Gossip::start(second.clone()).await.unwrap_err().to_string();
    assert!(message.contains(&first.addr().to_string()), "{message}");
    assert!(message.contains("in use"), "{message}");
    first.shutdown().await;
    first.shutdown().await;
    first.leave().await;
    Gossip::start(second).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_start_frees_its_port() {
    let probe = start(1, &[]).await;
    let mut config = config(1, &[]);
    (config.bind, config.advertise) = (probe.addr(), probe.addr());
    probe.shutdown().await;
    let addr = probe.addr();
    let free = || std::net::TcpListener::bind(addr).is_ok();
    eventually("the port is free", free).await;
    let pause_start = Arc::new(Notify::new());
    let hooks = Hooks { pause_start: Some(pause_start.clone()), ..Hooks::default() };
    let mut start = Box::pin(Gossip::start_with(config, hooks));
    tokio::select! {
        _ = &mut start => panic!("the start must wait"),
        () = pause_start.notified() => {}
    }
    assert!(!free());
    drop(start);
    eventually("the port is free", free).await;
}

#[tokio::test]
async fn an_invalid_configuration_is_rejected() {
    let mut bad = config(1, &[]);
    bad.phi = 1.0;
    assert!(matches!(Gossip::start(bad).await, Err(GossipError::Config(ConfigError::Range { field: "phi", .. }))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_is_false_after_chitchat_has_stopped() {
    let a = start(1, &[]).await;
    let mut health = a.health_watch();
    let (mut events, mut updates) = (a.events(), a.leader_updates());
    assert!(a.health());
    a.shared.handle.abort();
    timeout(PATIENCE, health.wait_for(|healthy| !healthy)).await.unwrap().unwrap();
    assert!(!a.health());
    assert_eq!(events.recv().await, Some(join(1)));
    assert_eq!(events.recv().await, None);
    assert_eq!(updates.recv().await, Some(GossipUpdate::Resync));
    assert_eq!(updates.recv().await, None);
    timeout(PATIENCE, a.leave()).await.expect("leave returns after chitchat has stopped");
}

#[tokio::test(start_paused = true)]
async fn nodes_ignore_other_clusters() {
    pace_clock();
    let a = start(1, &[]).await;
    let b = start(2, &[a.addr()]).await;
    let mut other = config(3, &[a.addr(), b.addr()]);
    other.cluster = "other".into();
    let other = Gossip::start(other).await.unwrap();
    all_see(&[&a, &b], &[1, 2]).await;
    let tried = other.stats().failed_connections + 5;
    eventually("the node is refused", || other.stats().failed_connections > tried).await;
    assert_eq!((other.members().len(), a.members().len(), b.members().len()), (1, 2, 2));
}

/// The peer speaks chitchat's protocol, but is not a Crema node.
#[tokio::test(start_paused = true)]
async fn invalid_values_of_peers_are_ignored_and_counted() {
    pace_clock();
    let a = start(1, &[]).await;
    let seeds = Seeds { addrs: vec![a.addr()], names: vec![] };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let identity = Identity { cluster: config(9, &[]).cluster, node: NodeId(9), advertise: addr };
    let started = Wire::start(listener, identity, Security::new(None), 256, Hooks::default()).await.unwrap();
    let Started { wire, transport, received_goodbyes: _goodbyes } = started;
    let mut unknown_peer = chitchat_config(&config(9, &[]), &seeds, 1, addr, addr);
    unknown_peer.chitchat_id.node_id = "not-a-number".into();
    let mut pairs = encode_node(&config(9, &[]).meta(addr)).unwrap();
    pairs.push(("l/1".into(), "1:1".into()));
    let unknown_peer = spawn_chitchat(unknown_peer, pairs, &transport).await.unwrap();
    eventually("the invalid values are counted", || a.stats().malformed_values >= 1).await;
    let b = start(2, &[a.addr()]).await;
    {
        let chitchat = b.shared.handle.chitchat();
        let mut chitchat = chitchat.lock().await;
        for (key, value) in [
            ("l/x", "1:1"),
            ("l/99999", "1:1"),
            ("l/2", "one"),
            ("l/3", "1:0"),
            ("l/4", "1:7"),
            ("zz", "?"),
            ("m/\u{7f}", ""),
        ] {
            chitchat.self_node_state().set(key, value);
        }
    }
    eventually("the valid claim is accepted", || {
        a.claims().latest(ShardId(4)).map(|info| info.leader) == Some(NodeId(2))
    })
    .await;
    eventually("the invalid claims are counted", || a.stats().malformed_values >= 6).await;
    assert_eq!(a.claims().all_latest().len(), 1);
    assert_eq!(a.members().len(), 2);
    unknown_peer.shutdown().await.unwrap();
    wire.close();
    timeout(PATIENCE, wire.closed()).await.expect("the sockets are closed");
}

#[tokio::test(start_paused = true)]
async fn seed_names_are_resolved_again_and_keep_their_last_addresses() {
    pace_clock();
    let dns = FakeDns::start().await;
    let seed: SeedAddr = "srv:_crema._tcp.example".parse().unwrap();
    let names = [seed.clone()];
    let addrs = |texts: &[&str]| texts.iter().map(|t| t.parse().unwrap()).collect::<Vec<SocketAddr>>();
    let mut known = ResolvedSeeds::default();
    let all = |known: &ResolvedSeeds| known.addrs().collect::<Vec<_>>();
    known.resolve(&names, true, Some(dns.addr)).await;
    assert!(known.addrs().next().is_none());
    dns.srv("_crema._tcp.example", &[(1, 8001, "one.example.")]);
    dns.host("one.example", &["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()]);
    known.resolve(&names, true, Some(dns.addr)).await;
    assert_eq!(all(&known), addrs(&["10.0.0.1:8001"]));
    // The lookup fails, then the host has no address of the socket's family.
    dns.set_failing(true);
    known.resolve(&names, true, Some(dns.addr)).await;
    dns.set_failing(false);
    dns.host("one.example", &["fd00::1".parse().unwrap()]);
    known.resolve(&names, true, Some(dns.addr)).await;
    assert_eq!(all(&known), addrs(&["10.0.0.1:8001"]));
    known.resolve(&names, false, Some(dns.addr)).await;
    assert_eq!(all(&known), addrs(&["[fd00::1]:8001"]));
    dns.srv("_crema._tcp.example", &[(1, 9001, "two.example.")]);
    dns.host("two.example", &["10.0.0.2".parse().unwrap()]);
    known.resolve(&names, true, Some(dns.addr)).await;
    assert_eq!(all(&known), addrs(&["10.0.0.2:9001"]));
}

#[tokio::test(start_paused = true)]
async fn srv_targets_that_are_not_found_keep_their_addresses() {
    pace_clock();
    let dns = FakeDns::start().await;
    let seed: SeedAddr = "srv:_crema._tcp.example".parse().unwrap();
    let mut names = ResolvedSeeds::default();
    let mut now = async || {
        names.resolve(std::slice::from_ref(&seed), true, Some(dns.addr)).await;
        names.addrs().map(|addr| addr.to_string()).collect::<Vec<_>>()
    };
    let host = |name: &str, ip: &str| dns.host(name, &[ip.parse().unwrap()]);
    let gone = |name: &str| dns.host(name, &[]);
    dns.srv("_crema._tcp.example", &[(1, 1, "one.example."), (2, 2, "two.example."), (3, 3, "three.example.")]);
    host("one.example", "10.0.0.1");
    host("two.example", "10.0.0.2");
    assert_eq!(now().await, ["10.0.0.1:1", "10.0.0.2:2"], "the third target was never found");
    host("one.example", "10.0.0.11");
    gone("two.example");
    host("three.example", "10.0.0.3");
    assert_eq!(now().await, ["10.0.0.11:1", "10.0.0.2:2", "10.0.0.3:3"]);
    host("two.example", "fd00::2");
    assert_eq!(
        now().await,
        ["10.0.0.11:1", "10.0.0.2:2", "10.0.0.3:3"],
        "an address of the other family does not count"
    );
    dns.srv("_crema._tcp.example", &[(2, 2, "two.example."), (3, 4, "three.example.")]);
    assert_eq!(now().await, ["10.0.0.2:2", "10.0.0.3:4"], "one target was removed, another has a new port");
    dns.srv("_crema._tcp.example", &[(3, 4, "three.example.")]);
    assert_eq!(now().await, ["10.0.0.3:4"]);
    dns.srv("_crema._tcp.example", &[(1, 1, "nowhere.example.")]);
    assert_eq!(now().await, ["10.0.0.3:4"], "old targets stay while no new one is found");
}

#[tokio::test(start_paused = true)]
async fn a_missing_seed_and_its_return_are_logged_once() {
    pace_clock();
    let (logs, _guard) = Logs::start();
    let dns = FakeDns::start().await;
    let names: [SeedAddr; 1] = ["srv:_crema._tcp.example".parse().unwrap()];
    let mut known = ResolvedSeeds::default();
    let mut look = async |times| {
        for _ in 0..times {
            known.resolve(&names, true, Some(dns.addr)).await;
        }
        logs.take(tracing::Level::INFO)
    };
    let lines = look(3).await;
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(lines[0].starts_with("WARN") && lines[0].contains("seed=srv:_crema._tcp.example"), "{lines:?}");
    assert!(
        lines[0].contains("reason=") && lines[0].contains("no records found"),
        "the resolver's reason is missing: {lines:?}"
    );
    dns.srv("_crema._tcp.example", &[(1, 8001, "one.example.")]);
    dns.host("one.example", &["10.0.0.1".parse().unwrap()]);
    let lines = look(3).await;
    assert!(lines.len() == 1 && lines[0].starts_with("INFO") && lines[0].contains("seed=srv:_crema"), "{lines:?}");
    dns.host("one.example", &["fd00::1".parse().unwrap()]);
    let lines = look(3).await;
    assert!(lines.len() == 1 && lines[0].starts_with("WARN") && lines[0].contains("no IPv4 address"), "{lines:?}");
}

/// The paused clock advances when all tasks wait.
#[tokio::test(start_paused = true)]
async fn seeds_that_do_not_answer_are_logged_once() {
    let (logs, _guard) = Logs::start();
    let silent_peer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let seed = silent_peer.local_addr().unwrap();
    let alone = start(1, &[seed]).await;
    sleep_until(Instant::now() + ISOLATION_LIMIT * 4).await;
    let mut lines = logs.take(tracing::Level::WARN);
    lines.retain(|line| line.contains("no seed has answered"));
    assert!(lines.len() == 1 && lines[0].contains(&seed.to_string()), "{lines:?}");
    assert_eq!(alone.members().len(), 1);
    let first = start(2, &[]).await;
    sleep_until(Instant::now() + ISOLATION_LIMIT * 4).await;
    first.shutdown().await;
    let lines = logs.take(tracing::Level::WARN);
    assert!(!lines.iter().any(|line| line.contains("no seed has answered")), "{lines:?}");
}

#[test]
fn isolation_and_its_end_are_reported_once() {
    let begin = Instant::now();
    let mut isolation = IsolationWarning::default();
    let mut look = |silent, s| isolation.update(silent, begin + Duration::from_secs(s));
    let limit = ISOLATION_LIMIT.as_secs();
    assert_eq!([look(true, 0), look(true, limit - 1), look(false, limit)], [None; 3], "no warning before the limit");
    assert_eq!([look(true, 100), look(true, 99 + limit)], [None; 2], "the time starts again");
    assert_eq!([look(true, 100 + limit), look(true, 101 + limit), look(true, 10_000)], [Some(true), None, None]);
    assert_eq!([look(false, 10_001), look(false, 10_002)], [Some(false), None]);
    assert_eq!([look(true, 20_000), look(true, 20_000 + limit)], [None, Some(true)]);
}
