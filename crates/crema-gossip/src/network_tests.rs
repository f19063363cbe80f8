//! Tests of whole nodes over real sockets.

use crate::config::GossipConfig;
use crate::events::GossipUpdate;
use crate::inspect::KIND_ACK;
use crate::inspect::tests::{any_message, messages_that_make_chitchat_panic};
use crate::secure::keys::{ClusterKey, KeyRing};
use crate::secure::{Credentials, Security};
use crate::service::Gossip;
use crate::testing::{FakeDns, PATIENCE, Rng, all_see, config, eventually, pace_clock, start, state};
use crate::transport::{Filter, Hooks, RawPeer};
use crate::view::{MemberEvent, MemberState};
use crema_core::{Epoch, NodeId, ShardId, Term};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, advance, sleep, timeout};

fn key(byte: u8) -> ClusterKey {
    let mut bytes = [byte; 32];
    bytes[0] = !byte;
    ClusterKey::new(bytes)
}

fn credentials(node: u64, ring: &KeyRing) -> Credentials {
    Credentials::from_keys(&config(1, &[]).cluster, NodeId(node), ring).unwrap()
}

fn keyed(node: u64, seeds: &[SocketAddr]) -> GossipConfig {
    with_key(node, 1, seeds)
}

fn with_key(node: u64, byte: u8, seeds: &[SocketAddr]) -> GossipConfig {
    let security = Security::new(Some(credentials(node, &KeyRing::new(key(byte)))));
    GossipConfig { security, ..config(node, seeds) }
}

fn filter(filter: impl Fn(SocketAddr, &[u8]) -> bool + Send + Sync + 'static) -> Hooks {
    let filter: Filter = Arc::new(filter);
    Hooks { filter: Some(filter), ..Hooks::default() }
}

fn lossy(percent: u64) -> Hooks {
    let rng = Mutex::new(Rng::from_clock());
    filter(move |_, _| rng.lock().unwrap().below(100) >= percent)
}

async fn start_with(config: GossipConfig, hooks: Hooks) -> Gossip {
    timeout(PATIENCE, Gossip::start_with(config, hooks)).await.expect("gossip starts").unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_handshake_without_news_has_no_third_message() {
    pace_clock();
    let since_ack = Arc::new(AtomicU64::new(0));
    let counter = since_ack.clone();
    let count = filter(move |_, message| {
        match message[3] {
            KIND_ACK => counter.store(0, Ordering::Relaxed),
            _ => drop(counter.fetch_add(1, Ordering::Relaxed)),
        }
        true
    });
    let a = start(1, &[]).await;
    let b = start_with(config(2, &[a.addr()]), count).await;
    all_see(&[&a, &b], &[1, 2]).await;
    eventually("40 messages without an ACK", || since_ack.load(Ordering::Relaxed) >= 40).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_with_keys_connect_and_leave() {
    pace_clock();
    let mut zoned = keyed(1, &[]);
    zoned.metadata.insert("zone".into(), "a".into());
    let a = Gossip::start(zoned).await.unwrap();
    let b = Gossip::start(keyed(2, &[a.addr()])).await.unwrap();
    let c = Gossip::start(keyed(3, &[a.addr()])).await.unwrap();
    all_see(&[&a, &b, &c], &[1, 2, 3]).await;
    for g in [&b, &c] {
        eventually("metadata arrives", || g.members()[0].meta.metadata.contains_key("zone")).await;
    }
    b.publish_leaders(&[(ShardId(1), Term(1), Epoch(1))]);
    eventually("claims arrive", || c.claims().latest(ShardId(1)).map(|info| info.leader) == Some(NodeId(2))).await;
    c.leave().await;
    assert_eq!((c.stats().goodbyes_confirmed, c.stats().goodbyes_unconfirmed), (2, 0));
    eventually("the node has left", || state(&a, 3) == Some(MemberState::Left)).await;
    assert_eq!(a.members().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_goodbye_reaches_nodes_through_others() {
    pace_clock();
    let a = start(1, &[]).await;
    let b = start(2, &[a.addr()]).await;
    let unreachable = b.addr();
    let c = start_with(config(3, &[a.addr()]), filter(move |to, _| to != unreachable)).await;
    all_see(&[&a, &b, &c], &[1, 2, 3]).await;
    c.leave().await;
    assert_eq!((c.stats().goodbyes_confirmed, c.stats().goodbyes_unconfirmed), (1, 1));
    eventually("the node has left", || state(&b, 3) == Some(MemberState::Left)).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_of_other_clusters_or_keys_are_refused() {
    pace_clock();
    let a = Gossip::start(keyed(1, &[])).await.unwrap();
    let open = start(5, &[]).await;
    let other_cluster = |node, seeds: &[SocketAddr]| GossipConfig { cluster: "other".into(), ..config(node, seeds) };
    let others = [
        (&a, with_key(2, 2, &[a.addr()])),
        (&a, config(3, &[a.addr()])),
        (&open, keyed(6, &[open.addr()])),
        (&open, other_cluster(7, &[open.addr()])),
        // The certificate of another node.
        (&a, GossipConfig { node_id: NodeId(8), ..keyed(9, &[a.addr()]) }),
    ];
    for (node, other) in others {
        let refused = node.stats().refused_connections;
        let other = Gossip::start(other).await.unwrap();
        eventually("it is refused", || node.stats().refused_connections >= refused + 3).await;
        assert_eq!((node.members().len(), other.members().len()), (1, 1));
        assert_eq!(node.stats().received_messages, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn refusals_are_counted_by_their_reason() {
    pace_clock();
    let secure = Gossip::start(keyed(1, &[])).await.unwrap();
    let open = start(2, &[]).await;
    type Count = fn(crate::Refusals) -> u64;
    let others: [(_, _, Count); 4] = [
        (&secure, with_key(3, 2, &[secure.addr()]), |r| r.untrusted),
        (&secure, config(4, &[secure.addr()]), |r| r.missing_tls),
        (&open, keyed(5, &[open.addr()]), |r| r.unexpected_tls),
        (&open, GossipConfig { cluster: "other".into(), ..config(6, &[open.addr()]) }, |r| r.other_cluster),
    ];
    for (node, other, count) in others {
        assert_eq!(count(node.stats().refusals), 0);
        let _other = Gossip::start(other).await.unwrap();
        eventually("the node is counted", || count(node.stats().refusals) > 0).await;
    }
    let openings: [(&[u8], Count); 2] = [(b"GET /", |r| r.other_protocol), (b"CRMA\x01\0\x01\0\0\0", |r| r.malformed)];
    for (opening, count) in openings {
        assert_eq!(count(open.stats().refusals), 0);
        let mut stream = TcpStream::connect(open.addr()).await.unwrap();
        stream.write_all(opening).await.unwrap();
        eventually("the opening is counted", || count(open.stats().refusals) == 1).await;
    }
}

/// Any bytes, with and without keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_continues_after_invalid_connections() {
    let mut rng = Rng::from_clock();
    for with_keys in [true, false] {
        let make = |node, seeds: &[SocketAddr]| if with_keys { keyed(node, seeds) } else { config(node, seeds) };
        let a = Gossip::start(make(1, &[])).await.unwrap();
        let b = Gossip::start(make(2, &[a.addr()])).await.unwrap();
        all_see(&[&a, &b], &[1, 2]).await;
        for i in 0..300 {
            let mut stream = TcpStream::connect(a.addr()).await.unwrap();
            let start: &[u8] = [&b"CRMA\x01\0\x01\0"[..], &[22, 3, 1], &[]][i % 3];
            let mut bytes = start.to_vec();
            bytes.extend((0..rng.below(300)).map(|_| rng.next() as u8));
            let _ = stream.write_all(&bytes).await;
            let _ = stream.shutdown().await;
            let end = timeout(PATIENCE, stream.read_to_end(&mut Vec::new())).await;
            end.expect("the connection is closed").ok();
        }
        b.publish_leaders(&[(ShardId(1), Term(1), Epoch(1))]);
        eventually("claims still arrive", || a.claims().latest(ShardId(1)).map(|info| info.leader) == Some(NodeId(2)))
            .await;
        assert!(a.health() && a.members().len() == 2);
    }
}

#[tokio::test(start_paused = true)]
async fn messages_that_make_chitchat_panic_are_rejected_and_counted() {
    pace_clock();
    let a = start(1, &[]).await;
    let b = start(2, &[a.addr()]).await;
    all_see(&[&a, &b], &[1, 2]).await;
    for (what, message) in messages_that_make_chitchat_panic(&b) {
        let before = a.stats().invalid_messages;
        RawPeer::connect(a.addr(), &config(1, &[]).cluster).await.send(&message).await;
        eventually(what, || a.stats().invalid_messages > before).await;
    }
    b.publish_leaders(&[(ShardId(1), Term(1), Epoch(1))]);
    eventually("claims still arrive", || a.claims().latest(ShardId(1)).map(|info| info.leader) == Some(NodeId(2)))
        .await;
    assert!(a.health());
    assert_eq!(a.known_generations().await, 2);
}

/// Without inspection, each of these messages must cause a panic.
#[tokio::test(start_paused = true)]
async fn gossip_reports_a_panic_of_chitchat_and_can_restart() {
    pace_clock();
    let b = start(2, &[]).await;
    let mut restart_config = config(1, &[b.addr()]);
    for (what, message) in messages_that_make_chitchat_panic(&b) {
        let a = start_with(restart_config.clone(), Hooks { skip_inspection: true, ..Hooks::default() }).await;
        (restart_config.bind, restart_config.advertise) = (a.addr(), a.addr());
        all_see(&[&a, &b], &[1, 2]).await;
        let (mut health, mut events) = (a.health_watch(), a.events());
        RawPeer::connect(a.addr(), &config(1, &[]).cluster).await.send(&message).await;
        timeout(PATIENCE, health.wait_for(|healthy| !healthy)).await.expect(what).unwrap();
        let end = async { while events.recv().await.is_some() {} };
        timeout(PATIENCE, end).await.expect("event receivers end");
        timeout(PATIENCE, a.shutdown()).await.expect("shutdown returns");
    }
    let a = start_with(restart_config, Hooks::default()).await;
    all_see(&[&a, &b], &[1, 2]).await;
}

/// Such messages may contain false information, but must not stop gossip.
#[tokio::test(start_paused = true)]
async fn gossip_continues_after_damaged_messages_without_keys() {
    pace_clock();
    // Limited, because each message may add a generation to the digest.
    const DAMAGED: u32 = 3_000;
    let captured = Arc::new(Mutex::new(Vec::new()));
    let into = captured.clone();
    let capture = filter(move |_, message| {
        let mut captured = into.lock().unwrap();
        if captured.len() < 1_000 {
            captured.push(message.to_vec());
        }
        true
    });
    let a = start(1, &[]).await;
    let b = start_with(config(2, &[a.addr()]), capture).await;
    all_see(&[&a, &b], &[1, 2]).await;
    for term in 1..=50 {
        let shard = ShardId(term as u32 % 7);
        b.publish_leaders(&[(shard, Term(term), Epoch(1))]);
        eventually("claims arrive", || a.claims().latest(shard).is_some_and(|e| e.term == Term(term))).await;
    }
    let messages: Vec<Vec<u8>> = captured.lock().unwrap().clone();
    let kinds: BTreeSet<u8> = messages.iter().map(|message| message[3]).collect();
    assert_eq!(kinds, BTreeSet::from([0, 1, 2]), "all three kinds of messages");
    let mut rng = Rng::from_clock();
    let mut sender = RawPeer::connect(a.addr(), &config(1, &[]).cluster).await;
    for i in 1..=DAMAGED {
        let mut message = messages[rng.below(messages.len() as u64) as usize].clone();
        if i % 2 == 0 {
            message = any_message(&mut rng, &[&a, &b]);
        }
        if i % 8 < 6 {
            for _ in 0..=rng.below(3) {
                let at = rng.below(message.len() as u64) as usize;
                message[at] ^= 1 << rng.below(8);
            }
        }
        if i % 100 == 0 {
            sender = RawPeer::connect(a.addr(), &config(1, &[]).cluster).await;
        }
        sender.send(&message).await;
    }
    eprintln!("{:?}, {} generations", a.stats(), a.known_generations().await);
    assert!(a.health(), "gossip has stopped");
    // Data of other nodes may be wrong now, but nodes can still join and publish.
    let c = start(3, &[a.addr()]).await;
    all_see(&[&a], &[3]).await;
    a.publish_leaders(&[(ShardId(1), Term(99), Epoch(1))]);
    let received = a.stats().received_messages;
    eventually("gossip continues", || a.stats().received_messages > received + 20).await;
    assert!(a.health() && c.health());
}

/// Old messages must not arrive in a burst when a stalled connection continues.
#[tokio::test(start_paused = true)]
async fn a_peer_that_does_not_answer_gets_one_message_for_each_connection() {
    pace_clock();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let a = start(1, &[listener.local_addr().unwrap()]).await;
    for _ in 0..2 {
        let mut silent = timeout(PATIENCE, RawPeer::accept(&listener)).await.expect("it is dialed");
        let messages = async {
            let mut count = 0;
            while silent.read().await.is_some() {
                count += 1;
            }
            count
        };
        assert_eq!(timeout(PATIENCE, messages).await.expect("the connection is closed"), 1);
    }
    assert!(a.health());
}

#[tokio::test(start_paused = true)]
async fn nodes_leave_without_failures_at_twenty_percent_loss() {
    pace_clock();
    let (confirmed, unconfirmed) = join_and_leave(25, 4, || lossy(20)).await;
    eprintln!("goodbyes: {confirmed} confirmed, {unconfirmed} not");
    // Peers that leave at the same time may stop before they confirm.
    assert!(confirmed >= 200, "{confirmed} confirmed, {unconfirmed} not");
}

#[tokio::test(start_paused = true)]
async fn a_goodbye_outlasts_a_short_loss_of_all_messages() {
    pace_clock();
    let lost_until = Arc::new(Mutex::new(Instant::now()));
    let until = lost_until.clone();
    let a = Gossip::start(keyed(1, &[])).await.unwrap();
    let b = start_with(keyed(2, &[a.addr()]), filter(move |_, _| Instant::now() >= *until.lock().unwrap())).await;
    all_see(&[&a, &b], &[1, 2]).await;
    *lost_until.lock().unwrap() = Instant::now() + Duration::from_millis(600);
    b.leave().await;
    assert_eq!(b.stats().goodbyes_confirmed, 1);
}

/// Two nodes that see each other. The flag makes the second one lose all that it sends.
async fn pair_with_switch() -> (Gossip, Gossip, Arc<AtomicBool>) {
    let is_cut = Arc::new(AtomicBool::new(false));
    let cut = is_cut.clone();
    let a = Gossip::start(keyed(1, &[])).await.unwrap();
    let b = start_with(keyed(2, &[a.addr()]), filter(move |_, _| !cut.load(Ordering::Relaxed))).await;
    all_see(&[&a, &b], &[1, 2]).await;
    (a, b, is_cut)
}

#[tokio::test(start_paused = true)]
async fn a_goodbye_outlasts_a_stall_of_the_process() {
    pace_clock();
    let (a, b, is_cut) = pair_with_switch().await;
    is_cut.store(true, Ordering::Relaxed);
    let stall = async {
        sleep(Duration::from_millis(10)).await;
        advance(Duration::from_secs(3)).await;
        sleep(Duration::from_millis(10)).await;
        is_cut.store(false, Ordering::Relaxed);
    };
    tokio::join!(b.leave(), stall);
    assert_eq!(b.stats().goodbyes_confirmed, 1);
    eventually("the node has left", || state(&a, 2) == Some(MemberState::Left)).await;
}

#[tokio::test(start_paused = true)]
async fn a_goodbye_without_any_confirmation_ends_in_time() {
    pace_clock();
    let (_a, b, is_cut) = pair_with_switch().await;
    is_cut.store(true, Ordering::Relaxed);
    let began = Instant::now();
    b.leave().await;
    assert!((1_500..1_600).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
    assert_eq!((b.stats().goodbyes_confirmed, b.stats().goodbyes_unconfirmed), (0, 1));
}

/// Other nodes still know the address of the first start, so the second one dials itself.
#[tokio::test(start_paused = true)]
async fn a_restarted_node_does_not_talk_to_itself() {
    pace_clock();
    let first = Gossip::start(keyed(1, &[])).await.unwrap();
    let addr = first.addr();
    let other = Gossip::start(keyed(2, &[addr])).await.unwrap();
    all_see(&[&first, &other], &[1, 2]).await;
    first.shutdown().await;
    let to_itself = Arc::new(AtomicU64::new(0));
    let count = to_itself.clone();
    let hooks = filter(move |to, _| {
        count.fetch_add(u64::from(to == addr), Ordering::Relaxed);
        true
    });
    let second = start_with(GossipConfig { bind: addr, advertise: addr, ..keyed(1, &[other.addr()]) }, hooks).await;
    eventually("the node sends to itself", || to_itself.load(Ordering::Relaxed) >= 5).await;
    all_see(&[&second, &other], &[1, 2]).await;
    assert_eq!(second.stats().conflicts, 0);
}

/// On Linux, all of them dial from 127.0.0.1.
#[cfg(target_os = "linux")]
#[tokio::test(start_paused = true)]
async fn nodes_that_share_their_port_and_their_source_get_their_own_replies() {
    pace_clock();
    let targets = Arc::new(Mutex::new(BTreeSet::new()));
    let noted = targets.clone();
    let note = filter(move |to, _| {
        noted.lock().unwrap().insert(to);
        true
    });
    let a = start_with(config(1, &[]), note).await;
    let beside = |node: u8| {
        let bind = SocketAddr::from(([127, 0, 0, node], a.addr().port()));
        start_with(GossipConfig { bind, advertise: bind, ..config(node.into(), &[a.addr()]) }, Hooks::default())
    };
    let (b, c) = (beside(2).await, beside(3).await);
    all_see(&[&a, &b, &c], &[1, 2, 3]).await;
    assert!(!targets.lock().unwrap().contains(&a.addr()));
}

#[tokio::test(start_paused = true)]
async fn a_key_rotation_under_traffic_makes_no_node_suspect() {
    pace_clock();
    let configs = [keyed(1, &[]), keyed(2, &[]), keyed(3, &[])];
    let security = configs.each_ref().map(|config| config.security.clone());
    let [one, two, three] = configs;
    let a = Gossip::start(one).await.unwrap();
    let seeds = vec![a.addr().into()];
    let b = Gossip::start(GossipConfig { seeds: seeds.clone(), ..two }).await.unwrap();
    let c = Gossip::start(GossipConfig { seeds, ..three }).await.unwrap();
    let all = [&a, &b, &c];
    all_see(&all, &[1, 2, 3]).await;
    let mut updates = all.map(Gossip::leader_updates);
    let (old, new) = (key(1).id(), key(2).id());
    let (mut term, mut ring) = (0, KeyRing::new(key(1)));
    for step in 0..4 {
        match step {
            0 => ring.install(key(2)).unwrap(),
            1 => ring.use_key(new).unwrap(),
            2 => ring.remove(old).unwrap(),
            _ => {}
        }
        for (node, security) in (1..).zip(&security) {
            security.replace(credentials(node, &ring));
            for from in all {
                term += 1;
                let shard = ShardId(term as u32);
                from.publish_leaders(&[(shard, Term(term), Epoch(1))]);
                for to in all {
                    eventually("claims arrive", || to.claims().latest(shard).is_some()).await;
                }
            }
        }
    }
    for updates in &mut updates {
        while let Ok(Some(update)) = timeout(Duration::ZERO, updates.recv()).await {
            if let GossipUpdate::Member(member) = update {
                assert_eq!(member.state, MemberState::Alive);
            }
        }
    }
    let refused = a.stats().refused_connections;
    let late = Gossip::start(keyed(4, &[a.addr()])).await.unwrap();
    eventually("the old key is refused", || a.stats().refused_connections >= refused + 3).await;
    assert_eq!((late.members().len(), a.members().len()), (1, 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_gets_four_thousand_claims() {
    const SHARDS: u32 = 4_096;
    let a = Gossip::start(keyed(1, &[])).await.unwrap();
    let b = Gossip::start(keyed(2, &[a.addr()])).await.unwrap();
    all_see(&[&a, &b], &[1, 2]).await;
    let claims: Vec<_> = (0..SHARDS).map(|shard| (ShardId(shard), Term(1_000), Epoch(77))).collect();
    b.publish_leaders(&claims);
    eventually("all claims arrive", || a.claims().all_latest().len() == SHARDS as usize).await;
    let c = Gossip::start(keyed(3, &[a.addr()])).await.unwrap();
    eventually("the new node has all claims", || c.claims().all_latest().len() == SHARDS as usize).await;
}

#[tokio::test(start_paused = true)]
async fn silent_connections_do_not_keep_nodes_out() {
    pace_clock();
    let a = Gossip::start(keyed(1, &[])).await.unwrap();
    let mut silent = Vec::new();
    for _ in 0..200 {
        silent.push(TcpStream::connect(a.addr()).await.unwrap());
    }
    let b = Gossip::start(keyed(2, &[a.addr()])).await.unwrap();
    all_see(&[&a, &b], &[1, 2]).await;
    for mut stream in silent {
        let end = timeout(PATIENCE, stream.read(&mut [0; 1])).await.expect("the connection is closed");
        assert!(matches!(end, Ok(0) | Err(_)));
    }
    b.leave().await;
    eventually("the node has left", || state(&a, 2) == Some(MemberState::Left)).await;
}

/// Two observers must see each node leave and none fail.
async fn join_and_leave(batches: u64, batch: u64, hooks: impl Fn() -> Hooks) -> (u64, u64) {
    let a = start_with(keyed(1, &[]), hooks()).await;
    let b = start_with(keyed(2, &[a.addr()]), hooks()).await;
    all_see(&[&a, &b], &[1, 2]).await;
    let observers = [&a, &b];
    let mut events = observers.map(Gossip::events);
    let (mut confirmed, mut unconfirmed) = (0, 0);
    for round in 0..batches {
        let ids: Vec<u64> = (10 + round * batch..10 + (round + 1) * batch).collect();
        let mut joiners = Vec::new();
        for id in &ids {
            joiners.push(start_with(keyed(*id, &[a.addr(), b.addr()]), hooks()).await);
        }
        all_see(&observers, &ids).await;
        for joiner in &joiners {
            all_see(&[joiner], &[1, 2]).await;
        }
        let mut leaving = JoinSet::new();
        let mut log = Vec::new();
        for (joiner, id) in joiners.into_iter().zip(ids.clone()) {
            leaving.spawn(async move {
                assert!(joiner.health(), "gossip of {id} has stopped");
                let started = Instant::now();
                timeout(PATIENCE, joiner.leave()).await.expect("leave returns");
                (joiner.stats(), format!("{id} left within {:?}: {:?}", started.elapsed(), joiner.stats()))
            });
        }
        while let Some(stats) = leaving.join_next().await {
            let (stats, line) = stats.unwrap();
            log.push(line);
            confirmed += stats.goodbyes_confirmed;
            unconfirmed += stats.goodbyes_unconfirmed;
        }
        for events in &mut events {
            let mut missing: BTreeSet<NodeId> = ids.iter().map(|id| NodeId(*id)).collect();
            while !missing.is_empty() {
                match timeout(PATIENCE, events.recv()).await.expect("an event for each leave").unwrap() {
                    MemberEvent::Leave { node } => drop(missing.remove(&node)),
                    MemberEvent::Failed { node } => {
                        let views = observers.map(|g| (state(g, node.0), g.stats()));
                        panic!("{node} was reported as failed: {log:#?} {views:#?}");
                    }
                    MemberEvent::Join { .. } | MemberEvent::Update { .. } => {}
                }
            }
        }
    }
    for g in observers {
        let left = g.members().iter().filter(|m| m.state == MemberState::Left).count() as u64;
        assert_eq!(left, batches * batch);
    }
    (confirmed, unconfirmed)
}

/// The observer has a runtime of its own. The runtimes take turns on one thread, and a stall is a series of lost turns.
#[test]
fn a_stalling_observer_reports_no_failures() {
    const STALLS: u32 = 6;
    const TURN: Duration = Duration::from_millis(10);
    // A running node would report another as failed after about 0.9 s.
    const STALL: Duration = Duration::from_millis(1_200);
    let [of_others, of_observer] = [(); 2].map(|()| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(async { pace_clock() });
        runtime
    });
    let run_until = |runtimes: &[&tokio::runtime::Runtime], what: &str, holds: &dyn Fn(Duration) -> bool| {
        let mut passed = Duration::ZERO;
        while !holds(passed) {
            assert!(passed < PATIENCE, "timed out: {what}");
            runtimes.iter().for_each(|runtime| runtime.block_on(async { sleep(TURN).await }));
            passed += TURN;
        }
        passed
    };
    let quick = |node, seeds: &[SocketAddr]| Gossip::start(GossipConfig { dead_ticks: 10, ..keyed(node, seeds) });
    let a = of_others.block_on(quick(1, &[])).unwrap();
    let b = of_others.block_on(quick(2, &[a.addr()])).unwrap();
    let observer = of_observer.block_on(quick(3, &[a.addr()])).unwrap();
    let mut events = observer.events();
    let both = [&of_others, &of_observer];
    let all_alive = |_| [&a, &b, &observer].iter().all(|g| (1..=3).all(|n| state(g, n) == Some(MemberState::Alive)));
    run_until(&both, "all see each other alive", &all_alive);
    for _ in 0..STALLS {
        let is_long_enough = |passed| passed >= STALL && state(&a, 3) == Some(MemberState::Dead);
        of_observer.block_on(advance(run_until(&[&of_others], "the observer is reported as failed", &is_long_enough)));
        let received = || observer.stats().received_messages;
        let before = received();
        run_until(&both, "the observer receives messages again", &|_| received() > before + 20);
        run_until(&both, "all see each other alive again", &all_alive);
    }
    let events: Vec<_> = std::iter::from_fn(|| events.try_recv()).collect();
    assert!(events.iter().all(|event| matches!(event, MemberEvent::Join { .. })), "{events:?}");
    assert_eq!(events.len(), 3, "{events:?}");
}

#[tokio::test]
async fn an_error_names_a_port_in_use_for_tcp() {
    let taken = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = taken.local_addr().unwrap();
    let mut config = config(1, &[]);
    (config.bind, config.advertise) = (addr, addr);
    let message = Gossip::start(config).await.unwrap_err().to_string();
    assert!(message.contains(&addr.to_string()) && message.contains("TCP"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn a_new_node_finds_the_cluster_by_srv_records() {
    pace_clock();
    const NAME: &str = "_crema._tcp.example";
    let dns = FakeDns::start().await;
    let hooks = || Hooks { dns: Some(dns.addr), resolve_period: Some(Duration::from_millis(100)), ..Hooks::default() };
    let seeded = |node| GossipConfig { seeds: vec![format!("srv:{NAME}").parse().unwrap()], ..config(node, &[]) };
    dns.host("one.example", &["::1".parse().unwrap(), "127.0.0.1".parse().unwrap()]);
    dns.set_failing(true);
    let joiner = start_with(seeded(2), hooks()).await;
    eventually("the node queries DNS", || dns.queries() > 0).await;
    let a = start(1, &[]).await;
    dns.srv(NAME, &[(1, a.addr().port(), "one.example.")]);
    dns.set_failing(false);
    all_see(&[&a, &joiner], &[1, 2]).await;

    let c = start(3, &[]).await;
    dns.srv(NAME, &[(1, c.addr().port(), "one.example.")]);
    dns.set_failing(false);
    let late = start_with(seeded(4), hooks()).await;
    all_see(&[&c, &late], &[3, 4]).await;
}
