//! Tests of links: when they go up and down.

use super::*;

#[tokio::test(start_paused = true)]
async fn all_streams_must_reach_the_same_process_of_the_dialed_node() {
    pace_clock();
    // The n-th connection is answered by incarnation n.
    let mut one = Node::new(1, 11);
    let (torn, mut kept) = fake_acceptor(|n| (2, u128::from(n), 0));
    tokio::spawn(async move { while kept.recv().await.is_some() {} });
    one.peers.set_reach(NodeId(2), Reach::at(torn));
    eventually("torn", || count(&one.peers.stats().dials_failed) >= 3).await;
    // Same incarnation, but the process restarts before the second or before the third stream.
    for restart in [1, 2] {
        let (torn, mut kept) = fake_acceptor(move |n| (2, 22, u64::from(n % 3 >= restart)));
        tokio::spawn(async move { while kept.recv().await.is_some() {} });
        let before = count(&one.peers.stats().dials_failed);
        one.peers.set_reach(NodeId(2), Reach::at(torn));
        eventually("torn", || count(&one.peers.stats().dials_failed) >= before + 3).await;
    }
    let (wrong, mut kept) = fake_acceptor(|_| (3, 33, 0));
    tokio::spawn(async move { while kept.recv().await.is_some() {} });
    one.peers.set_reach(NodeId(2), Reach::at(wrong));
    let before = count(&one.peers.stats().dials_failed);
    eventually("wrong node", || count(&one.peers.stats().dials_failed) >= before + 3).await;
    assert!(one.events.try_recv().is_err());
    assert_eq!(count(&one.peers.stats().links_up), 0);
}

#[tokio::test(start_paused = true)]
async fn a_peer_without_heartbeats_goes_down() {
    pace_clock();
    let quick = PeerOptions { heartbeat_timeout: Duration::from_millis(100), ..options() };
    let mut one = Node::start(config(1, 11, quick));
    let (addr, mut kept) = fake_acceptor(|_| (2, 22, 0));
    one.peers.set_reach(NodeId(2), Reach::at(addr));
    one.up().await;
    let _held = (kept.recv().await, kept.recv().await, kept.recv().await);
    assert_eq!(one.down().await, NodeId(2));
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_accepts_no_data_goes_down() {
    pace_clock();
    let quick = PeerOptions { write_timeout: Duration::from_millis(100), ..options() };
    let mut one = Node::start(config(1, 11, quick));
    let (addr, mut kept) = fake_acceptor(|_| (2, 22, 0));
    one.peers.set_reach(NodeId(2), Reach::at(addr));
    let (_, _, link) = one.up().await;
    let mut streams = Vec::new();
    while streams.len() < Channel::ALL.len() {
        streams.push(kept.recv().await.unwrap());
    }
    // The peer keeps sending heartbeats.
    tokio::spawn(async move {
        while streams.iter().all(|s| s.try_write(&[0]).is_ok()) {
            sleep(Duration::from_millis(20)).await;
        }
    });
    let frame = Bytes::from(vec![7; 4 * 1024 * 1024]);
    for _ in 0..4 {
        link.send(Channel::Data, frame.clone()).unwrap();
    }
    link.flush(Channel::Data);
    assert_eq!(one.down().await, NodeId(2));
    assert_eq!(link.send(Channel::Urgent, Bytes::from_static(b"x")), Err(SendError::Down));
    // None of the four frames was written completely. The fifth was sent after the end.
    assert_eq!(count(&one.peers.stats().drops), 5);
}

#[tokio::test(start_paused = true)]
async fn an_incoming_stream_without_data_is_closed() {
    pace_clock();
    let quick = PeerOptions { idle_timeout: Duration::from_millis(100), ..options() };
    let node = Node::start(config(1, 11, quick));
    let (mut stream, answer) = greet(&node, &hello(1)).await;
    assert!(answer.is_ok());
    until_closed(&mut stream).await;
    let quick = PeerOptions {
        idle_timeout: Duration::from_millis(400),
        heartbeat_interval: Duration::from_millis(20),
        ..options()
    };
    let (mut one, two) = (Node::start(config(1, 11, quick)), Node::start(config(2, 22, quick)));
    one.dial(2, &two);
    one.up().await;
    assert!(timeout(Duration::from_millis(1500), one.events.recv()).await.is_err(), "an idle link stays up");
}

#[tokio::test(start_paused = true)]
async fn a_fenced_incarnation_is_rejected_and_notified() {
    pace_clock();
    let (mut old, mut two) = (Node::new(1, 11), Node::new(2, 22));
    old.dial(2, &two);
    two.dial(1, &old);
    let (_, _, link) = old.up().await;
    let (_, incarnation, _) = two.up().await;
    assert_eq!(incarnation, Incarnation(11));
    link.send(Channel::Urgent, Bytes::from_static(b"before")).unwrap();
    link.flush(Channel::Urgent);
    assert_eq!(two.frame().await.3, b"before"[..]);

    two.peers.set_fenced(NodeId(1), &[Incarnation(10), Incarnation(11)]);
    assert_eq!(two.down().await, NodeId(1));
    assert_eq!(old.down().await, NodeId(2));
    for _ in 0..2 {
        let event = old.next().await;
        assert!(matches!(event, PeerEvent::Fenced { by: NodeId(2) }), "{event:?}");
    }
    assert_eq!(link.send(Channel::Urgent, Bytes::from_static(b"after")), Err(SendError::Down));
    // Node 2 keeps dialing the old incarnation.
    let failed = count(&two.peers.stats().dials_failed);
    eventually("dialed without success", || count(&two.peers.stats().dials_failed) >= failed + 2).await;
    assert!(two.events.try_recv().is_err());

    let mut new = Node::new(1, 12);
    new.dial(2, &two);
    new.up().await;
    two.dial(1, &new);
    assert_eq!(two.up().await.1, Incarnation(12));
}

#[tokio::test(start_paused = true)]
async fn a_new_incarnation_of_a_peer_is_reported_as_down_then_up() {
    pace_clock();
    let mut one = Node::new(1, 11);
    let two = Node::new(2, 22);
    let addr = two.peers.local_addr();
    one.dial(2, &two);
    let (_, incarnation, link) = one.up().await;
    assert_eq!(incarnation, Incarnation(22));
    // Queued for the first incarnation, but not flushed. It must not reach the second.
    link.send(Channel::Data, Bytes::from_static(b"for 22")).unwrap();
    two.peers.shutdown().await;
    assert_eq!(one.down().await, NodeId(2));
    // Old connections may be in TIME_WAIT. The standard library's listener allows binding anyway.
    let (sender, inputs) = Inputs::bounded(64);
    let again = std::net::TcpListener::bind(addr).unwrap();
    let peers = Peers::start(config(2, 23, options()), again, sender).unwrap();
    let mut two = Node { peers, events: drain(inputs) };
    let (_, incarnation, fresh) = one.up().await;
    assert_eq!(incarnation, Incarnation(23));
    assert_eq!(link.send(Channel::Data, Bytes::from_static(b"for 22")), Err(SendError::Down));
    fresh.send(Channel::Data, Bytes::from_static(b"for 23")).unwrap();
    fresh.flush(Channel::Data);
    assert_eq!(two.frame().await.3, b"for 23"[..]);
    assert_eq!(count(&one.peers.stats().reconnects), 1);
    assert_eq!(count(&one.peers.stats().links_up), 2);
}

#[tokio::test(start_paused = true)]
async fn a_distrusted_stream_is_closed_and_can_reconnect() {
    pace_clock();
    let (mut one, mut two) = (Node::new(1, 11), Node::new(2, 22));
    one.dial(2, &two);
    one.up().await;
    two.peers.distrust(NodeId(1), Incarnation(11), Channel::Data);
    assert_eq!(one.down().await, NodeId(2));
    let (_, _, link) = one.up().await;
    link.send(Channel::Data, Bytes::from_static(b"again")).unwrap();
    link.flush(Channel::Data);
    assert_eq!(two.frame().await.3, b"again"[..]);
    assert_eq!(count(&two.peers.stats().distrusted), 1);
}

#[tokio::test(start_paused = true)]
async fn addresses_can_change_and_be_removed() {
    pace_clock();
    let mut one = Node::new(1, 11);
    let (first, second) = (Node::new(2, 21), Node::new(2, 22));
    one.dial(2, &first);
    assert_eq!(one.up().await.1, Incarnation(21));
    one.dial(2, &first);
    one.dial(2, &second);
    assert_eq!(one.down().await, NodeId(2));
    assert_eq!(one.up().await.1, Incarnation(22));
    one.peers.set_reach(NodeId(2), Reach::default());
    assert_eq!(one.down().await, NodeId(2));
    eventually("both closed", || count(&second.peers.stats().incoming) == 0).await;
    // Host names are resolved. Invalid addresses fail, and long ones and this node's own id are ignored.
    one.peers.set_reach(NodeId(1), Reach::at(first.addr()));
    one.peers.set_reach(NodeId(2), Reach::at("no port".to_owned()));
    let failed = count(&one.peers.stats().dials_failed);
    eventually("nonsense fails", || count(&one.peers.stats().dials_failed) > failed).await;
    one.peers.set_reach(NodeId(2), Reach::at("x".repeat(300)));
    one.peers.set_reach(NodeId(2), Reach::at(format!("localhost:{}", second.peers.local_addr().port())));
    assert_eq!(one.up().await.1, Incarnation(22));
    assert!(one.events.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_link_stays_at_a_working_address_while_it_is_listed_or_registered() {
    pace_clock();
    let mut one = Node::new(1, 11);
    let (mut first, second, third) = (Node::new(2, 21), Node::new(2, 22), Node::new(2, 23));
    let closed = listener().local_addr().unwrap().to_string();
    let reach = |addresses: &[&String], pinned: Option<&str>| Reach {
        addresses: addresses.iter().map(|a| (*a).clone()).collect(),
        pinned: pinned.map(str::to_owned),
    };
    let (there, elsewhere, wrong) = (first.addr(), second.addr(), third.addr());
    one.peers.set_reach(NodeId(2), reach(&[&closed, &there], None));
    let (_, incarnation, link) = one.up().await;
    assert_eq!(incarnation, Incarnation(21));
    for kept in [
        reach(&[&wrong, &closed, &there], None),
        reach(&[&wrong, &there], Some("registered")),
        reach(&[&wrong], Some("registered")),
    ] {
        one.peers.set_reach(NodeId(2), kept);
        link.send(Channel::Data, Bytes::from_static(b"still here")).unwrap();
        link.flush(Channel::Data);
        assert_eq!(first.frame().await.3, b"still here"[..]);
    }
    one.peers.set_reach(NodeId(2), reach(&[&elsewhere], Some("registered again")));
    assert_eq!(one.down().await, NodeId(2));
    assert_eq!(one.up().await.1, Incarnation(22));
    // The peer no longer answers, so registration does not keep the link to an unlisted address.
    one.peers.set_reach(NodeId(2), reach(&[&there], Some("registered again")));
    one.peers.set_reach(NodeId(2), reach(&[&there], None));
    assert_eq!(one.down().await, NodeId(2));
    assert_eq!(one.up().await.1, Incarnation(21));
}

#[tokio::test(start_paused = true)]
async fn removed_nodes_free_their_places() {
    pace_clock();
    let mut one = Node::new(1, 11);
    for id in 2..MAX_PEERS as u64 * 3 {
        one.peers.set_reach(NodeId(id), Reach::at("127.0.0.1:1"));
        one.peers.set_reach(NodeId(id), Reach::default());
        if id % 256 == 0 {
            eventually("places are free again", || one.peers.inner.peers.lock().unwrap().is_empty()).await;
        }
    }
    let two = Node::new(2, 22);
    one.dial(2, &two);
    assert_eq!(one.up().await.1, Incarnation(22));
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_writes_queued_frames() {
    pace_clock();
    let (mut one, mut two) = (Node::new(1, 11), Node::new(2, 22));
    one.dial(2, &two);
    let (_, _, link) = one.up().await;
    for i in 0..5000_u32 {
        link.send(Channel::Data, Bytes::copy_from_slice(&i.to_le_bytes())).unwrap();
    }
    one.peers.shutdown().await;
    assert_eq!(link.send(Channel::Data, Bytes::from_static(b"late")), Err(SendError::Down));
    for i in 0..5000_u32 {
        assert_eq!(two.frame().await.3, i.to_le_bytes()[..]);
    }
    one.dial(2, &two);
    assert!(TcpStream::connect(one.peers.local_addr()).await.is_err(), "the port is closed");
    one.peers.shutdown().await;
    assert_eq!(count(&two.peers.stats().links_up), 0);
    eventually("closed", || count(&two.peers.stats().incoming) == 0).await;
}

#[tokio::test(start_paused = true)]
async fn dropping_the_last_handle_closes_the_connections() {
    pace_clock();
    let (mut one, two) = (Node::new(1, 11), Node::new(2, 22));
    one.dial(2, &two);
    one.up().await;
    drop(two);
    assert_eq!(one.down().await, NodeId(2));
}

#[test]
fn pauses_vary_by_a_quarter() {
    let base = Duration::from_millis(100);
    for _ in 0..1000 {
        let pause = jittered(base);
        assert!(pause >= base * 3 / 4 && pause <= base * 5 / 4 + Duration::from_nanos(1), "{pause:?}");
    }
}
