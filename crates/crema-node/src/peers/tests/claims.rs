//! Tests of connection numbers.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_higher_connection_number_ends_the_lower_one_for_good() {
    let mut node = Node::new(1, 11);
    for round in 0..50_u64 {
        let (mut old, answer) = greet(&node, &hello(2 * round + 1)).await;
        assert_eq!(answer, Ok(Incarnation(11)));
        old.write_all(&framed(b"old")).await.unwrap();
        assert_eq!(node.frame().await.3, b"old"[..]);
        // This races with the new connection. The frame may arrive before the first new frame, but never after it.
        let _ = old.write_all(&framed(b"late")).await;
        let (mut new, answer) = greet(&node, &hello(2 * round + 2)).await;
        assert_eq!(answer, Ok(Incarnation(11)));
        let _ = old.write_all(&framed(b"overtaken")).await;
        new.write_all(&framed(b"new")).await.unwrap();
        let mut frame = node.frame().await.3;
        if frame == b"late"[..] {
            frame = node.frame().await.3;
        }
        assert_eq!(frame, b"new"[..]);
        until_closed(&mut old).await;
        new.write_all(&framed(b"more")).await.unwrap();
        assert_eq!(node.frame().await.3, b"more"[..]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_accepted_only_after_the_older_reader_has_ended() {
    pace_clock();
    let mut node = Node::new(1, 11);
    let (mut old, _) = greet(&node, &hello(1)).await;
    until_read(&mut old, &mut node).await;
    let key = (NodeId(9), Incarnation(90));
    let lingering = Claim::stream(&node.peers.inner.shared, key, Channel::Urgent, number(2), None).unwrap();
    until_closed(&mut old).await;
    let mut new = TcpStream::connect(node.peers.local_addr()).await.unwrap();
    new.write_all(&handshake_bytes(&hello(3))).await.unwrap();
    new.write_all(&framed(b"new")).await.unwrap();
    assert!(timeout(Duration::from_millis(200), new.readable()).await.is_err(), "accepted too early");
    assert!(node.events.try_recv().is_err(), "read too early");
    drop(lingering);
    let body = timeout(PATIENCE, read_handshake(&mut new)).await.unwrap().unwrap();
    assert!(matches!(decode_handshake(&body), Ok(Answer::Welcome { .. })));
    assert_eq!(node.frame().await.3, b"new"[..]);
}

async fn until_read(stream: &mut TcpStream, node: &mut Node) {
    stream.write_all(&framed(b"here")).await.unwrap();
    assert_eq!(node.frame().await.3, b"here"[..]);
}

#[tokio::test(start_paused = true)]
async fn a_connection_number_that_is_not_higher_is_rejected() {
    pace_clock();
    let node = Node::new(1, 11);
    let (_held, answer) = greet(&node, &hello(7)).await;
    assert_eq!(answer, Ok(Incarnation(11)));
    for number in [7, 6, 0] {
        assert_eq!(greet(&node, &hello(number)).await.1, Err(Reject::Stale as u8), "number {number}");
    }
    assert!(greet(&node, &Hello { channel: 1, ..hello(1) }).await.1.is_ok());
    assert!(greet(&node, &Hello { incarnation: Incarnation(91), ..hello(1) }).await.1.is_ok());
    assert!(greet(&node, &Hello { from: NodeId(8), ..hello(1) }).await.1.is_ok());
    assert_eq!(count(&node.peers.stats().handshakes_rejected), 3);
}

#[tokio::test(start_paused = true)]
async fn the_number_of_remembered_incarnations_is_limited() {
    pace_clock();
    let node = Node::new(1, 11);
    let shared = &node.peers.inner.shared;
    let key = |n: usize| (NodeId(9), Incarnation(n as u128));
    let stream = |n, counter| Claim::stream(shared, key(n), Channel::Urgent, number(counter), None);
    for n in 0..MAX_INCARNATIONS {
        drop(stream(n, 1).unwrap());
    }
    let fresh = usize::MAX;
    // All ended a moment ago. If one were forgotten, an older connection of it could still be accepted.
    assert!(matches!(stream(fresh, 1), Err(Reject::Busy)));
    assert!(matches!(stream(5, 1), Err(Reject::Stale)));
    let held = stream(5, 2).unwrap();
    // Incoming connections cannot use the places for dialed peers.
    for n in 0..MAX_PEERS {
        drop(Claim::link(shared, key(MAX_INCARNATIONS + n), 0, None).unwrap());
    }
    assert!(matches!(Claim::link(shared, key(fresh), 0, None), Err(Reject::Busy)));
    tokio::time::advance(FORGET_AFTER - Duration::from_millis(1)).await;
    assert!(matches!(Claim::link(shared, key(fresh), 0, None), Err(Reject::Busy)));
    tokio::time::advance(Duration::from_millis(2)).await;
    assert!(Claim::link(shared, key(fresh), 0, None).is_ok());
    assert_eq!(shared.incarnations().len(), MAX_INCARNATIONS + MAX_PEERS);
    assert!(shared.incarnations().contains_key(&held.key()), "an incarnation in use is never forgotten");
}
