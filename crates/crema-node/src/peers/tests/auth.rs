//! Tests of TLS: nodes without a cluster key are refused before their messages are decoded.

use super::*;

fn keyed(node: u64, life: u128, keys: &[u8]) -> Node {
    Node::start(PeersConfig { security: secured(node, keys), ..config(node, life, options()) })
}

#[tokio::test(start_paused = true)]
async fn nodes_with_a_common_key_talk() {
    pace_clock();
    for (left, right) in [(&[1][..], &[1][..]), (&[1, 2], &[2, 1])] {
        let mut one = keyed(1, 11, left);
        let mut two = keyed(2, 22, right);
        one.dial(2, &two);
        let (peer, _, link) = one.up().await;
        assert_eq!(peer, NodeId(2));
        link.send(Channel::Urgent, Bytes::from_static(b"x")).unwrap();
        link.flush(Channel::Urgent);
        assert_eq!(two.frame().await.3, b"x"[..], "{left:?} {right:?}");
        assert_eq!(count(&two.peers.stats().unauthenticated), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_without_a_common_key_do_not_and_are_counted() {
    pace_clock();
    for (left, right) in [(&[1][..], &[2][..]), (&[1], &[]), (&[], &[1])] {
        let mut one = keyed(1, 11, left);
        let mut two = keyed(2, 22, right);
        one.dial(2, &two);
        eventually("refused twice", || count(&two.peers.stats().unauthenticated) >= 2).await;
        eventually("noticed", || count(&one.peers.stats().dials_failed) >= 1).await;
        assert!(one.events.try_recv().is_err() && two.events.try_recv().is_err(), "{left:?} {right:?}");
        assert_eq!(count(&two.peers.stats().garbage), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn keys_are_changed_while_nodes_talk() {
    pace_clock();
    let mut one = keyed(1, 11, &[1]);
    let mut two = keyed(2, 22, &[1]);
    one.dial(2, &two);
    let (_, _, link) = one.up().await;
    let (first, second) = (one.peers.inner.shared.clone(), two.peers.inner.shared.clone());
    let change = |keys: &[u8]| {
        first.security.replace(credentials(1, keys));
        second.security.replace(credentials(2, keys));
    };
    // The new key is first accepted, then used. Open connections stay.
    for keys in [[1, 2], [2, 1]] {
        change(&keys);
        link.send(Channel::Urgent, Bytes::from_static(b"x")).unwrap();
        link.flush(Channel::Urgent);
        assert_eq!(two.frame().await.3, b"x"[..]);
    }
    assert_eq!(count(&one.peers.stats().links_up), 1);
    // Without the old key, they are opened again.
    change(&[2]);
    one.down().await;
    one.up().await;
    let late = keyed(3, 33, &[1]);
    late.dial(2, &two);
    eventually("the old one is refused", || count(&two.peers.stats().unauthenticated) >= 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_the_certificate_of_another_is_refused() {
    pace_clock();
    let two = keyed(2, 22, &[1]);
    let liar = Node::start(PeersConfig { security: secured(3, &[1]), ..config(1, 11, options()) });
    liar.dial(2, &two);
    eventually("refused", || count(&two.peers.stats().handshakes_rejected) >= 1).await;
    two.dial(1, &liar);
    eventually("not trusted", || count(&two.peers.stats().dials_failed) >= 1).await;
}

#[tokio::test(start_paused = true)]
async fn processes_with_the_same_id_learn_of_each_other() {
    pace_clock();
    let two = Node::new(2, 22);
    let (first, second) = (Node::new(1, 11), Node::new(1, 12));
    first.dial(2, &two);
    eventually("connected", || count(&first.peers.stats().links_up) == 1).await;
    assert!(!first.peers.is_id_in_use());
    second.dial(2, &two);
    eventually("both know", || first.peers.is_id_in_use() && second.peers.is_id_in_use()).await;
}

/// Any number of connections without a key.
#[tokio::test(start_paused = true)]
async fn unauthenticated_connections_never_take_the_places_of_peers() {
    pace_clock();
    let (many, of_one) = (300, 16);
    let few_places = PeerOptions { max_incoming: 8, max_unproven: 64, max_unproven_of_one: of_one, ..options() };
    let mut node = Node::start(PeersConfig { security: secured(1, &[1]), ..config(1, 11, few_places) });
    let unproven = async || {
        let mut all = Vec::new();
        for i in 0..many {
            let mut stream = TcpStream::connect(node.peers.local_addr()).await.unwrap();
            // Some begin like a peer.
            if i % 2 == 0 {
                stream.write_all(&[22, 3, 1]).await.unwrap();
            }
            all.push(stream);
        }
        all
    };
    let before = unproven().await;
    let mut peer = keyed(2, 22, &[1]);
    peer.dial(1, &node);
    let (_, _, link) = peer.up().await;
    let after = unproven().await;
    let crowded_out = 2 * many - of_one;
    eventually("the oldest are closed", || count(&node.peers.stats().over_limit) >= crowded_out as u64).await;
    for mut stream in before.into_iter().chain(after).take(crowded_out) {
        until_closed(&mut stream).await;
    }
    link.send(Channel::Urgent, Bytes::from_static(b"x")).unwrap();
    link.flush(Channel::Urgent);
    assert_eq!(node.frame().await.3, b"x"[..]);
    assert!(peer.events.try_recv().is_err(), "its link is still up");
    assert_eq!(count(&node.peers.stats().over_limit), crowded_out as u64);
}
