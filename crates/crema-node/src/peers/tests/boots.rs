//! Tests of successive processes with the same incarnation.

use super::*;

fn start(boot: u64, counter: u64, channel: Channel) -> Hello<'static> {
    Hello { number: ConnNumber { boot, counter }, channel: channel as u8, ..hello(1) }
}

/// A frame that is valid on every channel, including the snapshot channel.
fn frame(body: &str) -> Vec<u8> {
    framed(format!("\0{body}").as_bytes())
}

fn is(frame: &Bytes, body: &str) -> bool {
    frame.ends_with(body.as_bytes())
}

async fn is_active(claim: &mut Claim) -> bool {
    tokio::select! {
        biased;
        active = claim.wait_active() => active,
        () = std::future::ready(()) => false,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_start_ends_all_streams_of_the_earlier_one() {
    let mut node = Node::new(1, 11);
    for boot in 1..30 {
        let mut old = Vec::new();
        for channel in Channel::ALL {
            let (mut stream, answer) = greet(&node, &start(boot, 50, channel)).await;
            assert_eq!(answer, Ok(Incarnation(11)), "{boot} {channel:?}");
            stream.write_all(&frame("old")).await.unwrap();
            assert!(is(&node.frame().await.3, "old"));
            old.push(stream);
        }
        // This races with the next process. The frames may arrive before its first frame, but never after it.
        for stream in &mut old {
            let _ = stream.write_all(&frame("late")).await;
        }
        let channel = Channel::ALL[boot as usize % 3];
        let (mut new, answer) = greet(&node, &start(boot + 1, 1, channel)).await;
        assert_eq!(answer, Ok(Incarnation(11)), "{boot}");
        for stream in &mut old {
            let _ = stream.write_all(&frame("overtaken")).await;
        }
        new.write_all(&frame("new")).await.unwrap();
        let mut late = 0;
        let mut got = node.frame().await.3;
        while is(&got, "late") {
            late += 1;
            got = node.frame().await.3;
        }
        assert!(is(&got, "new") && late <= old.len(), "{got:?}");
        for stream in &mut old {
            until_closed(stream).await;
        }
        // The earlier process cannot connect again, whatever its connection number.
        for channel in Channel::ALL {
            assert_eq!(greet(&node, &start(boot, 1000, channel)).await.1, Err(Reject::Stale as u8));
        }
        new.write_all(&frame("more")).await.unwrap();
        assert!(is(&node.frame().await.3, "more"));
    }
}

/// Node 2 with incarnation 22, in its `boot`th start, at `address` or a new one.
fn second(boot: u64, address: Option<SocketAddr>) -> Node {
    let (sender, inputs) = Inputs::bounded(64);
    let listener = address.map_or_else(listener, |a| std::net::TcpListener::bind(a).unwrap());
    let peers = Peers::start(
        PeersConfig { process: Process { incarnation: Incarnation(22), boot }, ..config(2, 22, options()) },
        listener,
        sender,
    )
    .unwrap();
    Node { peers, events: drain(inputs) }
}

/// A later start counts as a copy until its peer has noticed the end of the earlier one.
async fn up_as_successor(node: &mut Node) -> PeerLink {
    let admitted = async {
        loop {
            match node.next().await {
                PeerEvent::Up { link, .. } => return link,
                event => assert!(matches!(event, PeerEvent::Duplicate { .. }), "{event:?}"),
            }
        }
    };
    timeout(PATIENCE, admitted).await.expect("the refusals end")
}

#[tokio::test(start_paused = true)]
async fn a_restart_with_the_same_incarnation_is_reported_as_down_then_up() {
    pace_clock();
    let mut one = Node::new(1, 11);
    let mut two = second(1, None);
    let addr = two.peers.local_addr();
    one.dial(2, &two);
    for boot in 2..5 {
        two.dial(1, &one);
        let (peer, incarnation, link) = one.up().await;
        assert_eq!((peer, incarnation), (NodeId(2), Incarnation(22)));
        let back = up_as_successor(&mut two).await;
        back.send(Channel::Data, Bytes::from_static(b"answer")).unwrap();
        back.flush(Channel::Data);
        assert_eq!(one.frame().await.3, b"answer"[..]);
        // Queued for this process, but not flushed. It must not reach the next process.
        link.send(Channel::Data, Bytes::from_static(b"before")).unwrap();
        // Dropping the last handle simulates a crash.
        drop(back);
        drop(two);
        assert_eq!(one.down().await, NodeId(2));
        assert_eq!(link.send(Channel::Urgent, Bytes::from_static(b"late")), Err(SendError::Down));
        eventually("its port is free", || std::net::TcpListener::bind(addr).is_ok()).await;
        two = second(boot, Some(addr));
    }
    let (_, incarnation, link) = one.up().await;
    assert_eq!(incarnation, Incarnation(22));
    link.send(Channel::Data, Bytes::from_static(b"after")).unwrap();
    link.flush(Channel::Data);
    assert_eq!(two.frame().await.3, b"after"[..]);
    assert_eq!(count(&one.peers.stats().reconnects), 3);
}

#[tokio::test(start_paused = true)]
async fn a_copy_is_refused_while_its_original_runs() {
    pace_clock();
    // The original may have been restarted after the copy was made.
    for boot in [6, 7, 8] {
        let mut one = Node::new(1, 11);
        let mut original = second(7, None);
        one.dial(2, &original);
        original.dial(1, &one);
        let (_, _, link) = one.up().await;
        let (_, _, back) = original.up().await;

        let mut copy = second(boot, None);
        copy.dial(1, &one);
        // Its connection numbers pass those of the original.
        for _ in 0..10 {
            assert!(matches!(copy.next().await, PeerEvent::Duplicate { by: NodeId(1) }));
        }
        assert!(count(&one.peers.stats().duplicates) >= 10);
        back.send(Channel::Urgent, Bytes::from_static(b"still here")).unwrap();
        back.flush(Channel::Urgent);
        assert_eq!(one.frame().await.3, b"still here"[..]);
        assert_eq!(link.send(Channel::Urgent, Bytes::from_static(b"x")), Ok(()));

        // Gossip can name the address of the copy.
        one.dial(2, &copy);
        assert_eq!(one.down().await, NodeId(2));
        let failed = count(&one.peers.stats().dials_failed);
        eventually("node 1 refuses its answers", || count(&one.peers.stats().dials_failed) >= failed + 3).await;
        assert!(one.events.try_recv().is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_start_replaces_a_process_whose_machine_has_vanished() {
    pace_clock();
    let mut one = Node::new(1, 11);
    let hello = Hello { from: NodeId(2), incarnation: Incarnation(22), ..start(7, 1, Channel::Urgent) };
    let (mut silent, answer) = greet_with(&one, &(hello, Nonce(1))).await;
    assert!(answer.is_ok());
    let mut new = second(8, None);
    new.dial(1, &one);
    let link = up_as_successor(&mut new).await;
    until_closed(&mut silent).await;
    link.send(Channel::Urgent, Bytes::from_static(b"new")).unwrap();
    link.flush(Channel::Urgent);
    assert_eq!(one.frame().await.3, b"new"[..]);
}

#[tokio::test(start_paused = true)]
async fn a_node_answers_only_to_its_own_id_incarnation_and_cluster() {
    pace_clock();
    let (node, security) = (Node::new(1, 11), Security::new(None));
    for (cluster, id, incarnation, wanted) in
        [("test", 1, 11, true), ("test", 1, 12, false), ("test", 2, 11, false), ("copy", 1, 11, false)]
    {
        assert_eq!(answers_as(cluster, (NodeId(id), Incarnation(incarnation)), &node.addr(), &security).await, wanted);
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_cannot_replace_or_end_a_process_in_other_ways() {
    pace_clock();
    let node = Node::new(1, 11);
    let refused = Err(Reject::Duplicate as u8);
    let (_original, answer) = greet_with(&node, &(start(7, 1, Channel::Urgent), Nonce(1))).await;
    assert!(answer.is_ok());
    assert_eq!(greet(&node, &start(8, 1, Channel::Urgent)).await.1, refused, "an older program has no nonce");
    let end = || Hello { channel: super::super::wire::END_REPORT, ..start(7, 0, Channel::Urgent) };
    assert_eq!(greet_with(&node, &(end(), Nonce(2))).await.1, refused);
    assert!(greet_with(&node, &(end(), Nonce(1))).await.1.is_ok());

    node.peers.set_relayed(&[(NodeId(8), Process { incarnation: Incarnation(90), boot: 7 })].into());
    let behind_a_relay = |boot| Hello { from: NodeId(8), ..start(boot, 1, Channel::Urgent) };
    assert_eq!(greet_with(&node, &(behind_a_relay(8), Nonce(4))).await.1, refused);
    assert!(greet_with(&node, &(behind_a_relay(7), Nonce(3))).await.1.is_ok(), "its link is repaired");
}

#[tokio::test(start_paused = true)]
async fn a_dialed_later_start_is_up_only_after_the_streams_of_the_earlier_one_have_ended() {
    pace_clock();
    let mut node = Node::new(1, 11);
    let key = (NodeId(9), Incarnation(90));
    let (mut old, _) = greet(&node, &start(3, 1, Channel::Data)).await;
    old.write_all(&frame("old")).await.unwrap();
    assert!(is(&node.frame().await.3, "old"));
    let mut lingering =
        Claim::stream(&node.peers.inner.shared, key, Channel::Urgent, ConnNumber { boot: 3, counter: 2 }, None)
            .unwrap();
    let (addr, mut kept) = fake_acceptor(|_| (9, 90, 4));
    node.peers.set_reach(NodeId(9), Reach::at(addr));
    // Only the answers to our connections reveal the later start.
    until_closed(&mut old).await;
    timeout(PATIENCE, lingering.ended()).await.expect("the claim is ended");
    assert_eq!(greet(&node, &start(3, 9, Channel::Snapshot)).await.1, Err(Reject::Stale as u8));
    assert!(timeout(Duration::from_millis(200), node.events.recv()).await.is_err(), "up too early");
    drop(lingering);
    let _held = (kept.recv().await, kept.recv().await, kept.recv().await);
    assert_eq!(node.up().await.0, NodeId(9));
}

#[tokio::test(start_paused = true)]
async fn a_claim_waits_only_for_the_claims_that_it_ends() {
    pace_clock();
    let node = Node::new(1, 11);
    let key = (NodeId(9), Incarnation(90));
    let shared = &node.peers.inner.shared;
    let stream = |channel, boot, counter| Claim::stream(shared, key, channel, ConnNumber { boot, counter }, None);
    let mut link = Claim::link(shared, key, 1, None).unwrap();
    let mut raft = stream(Channel::Urgent, 1, 5).unwrap();
    let mut requests = stream(Channel::Data, 1, 4).unwrap();
    for claim in [&mut link, &mut raft, &mut requests] {
        assert!(is_active(claim).await, "{claim:?}");
    }
    let mut next = stream(Channel::Urgent, 1, 6).unwrap();
    assert!(!is_active(&mut next).await);
    drop(raft);
    assert!(is_active(&mut next).await, "the other stream and the link continue");
    assert!(is_active(&mut requests).await && is_active(&mut link).await);

    let mut later = stream(Channel::Snapshot, 2, 1).unwrap();
    for claim in [link, requests, next] {
        let mut claim = claim;
        assert!(!is_active(&mut later).await, "{claim:?}");
        claim.ended().await;
        assert!(!claim.wait_active().await, "this claim was ended");
    }
    assert!(is_active(&mut later).await);
    assert!(matches!(Claim::link(shared, key, 1, None), Err(Reject::Stale)));
    assert!(matches!(stream(Channel::Data, 1, u64::MAX), Err(Reject::Stale)));
    let other = (NodeId(9), Incarnation(91));
    assert!(Claim::stream(shared, other, Channel::Urgent, ConnNumber { boot: 0, counter: 1 }, None).is_ok());
}
