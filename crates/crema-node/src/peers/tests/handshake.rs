//! Tests of the handshake: which connections are accepted, and the limits for the others.

use super::*;

#[tokio::test(start_paused = true)]
async fn garbage_is_dropped_and_counted() {
    pace_clock();
    let mut node = Node::start(config(1, 11, options()));
    let mut overlong = handshake_bytes(&hello(1))[..8].to_vec();
    overlong.extend_from_slice(&u16::MAX.to_le_bytes());
    let truncated = {
        let mut t = handshake_bytes(&hello(1));
        t.pop();
        t[8] -= 1;
        t
    };
    let cases = [
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        vec![0; 64],
        overlong,
        truncated,
        handshake_bytes(&Hello { channel: 3, ..hello(1) }),
    ];
    for (i, bytes) in cases.iter().enumerate() {
        let mut stream = TcpStream::connect(node.peers.local_addr()).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        until_closed(&mut stream).await;
        eventually(&format!("case {i} is counted"), || count(&node.peers.stats().garbage) == i as u64 + 1).await;
    }
    // The port still serves peers. Those of later versions may append fields.
    let (mut good, answer) = greet_with(&node, &(hello(1), "later")).await;
    assert_eq!(answer, Ok(Incarnation(11)));
    good.write_all(&framed(b"x")).await.unwrap();
    assert_eq!(node.frame().await.3, b"x"[..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_bytes_harm_nothing() {
    let mut random = Random::seeded("random_bytes_harm_nothing");
    let node = Node::new(1, 11);
    for i in 0..100 {
        let mut bytes = handshake_bytes(&hello(i + 1));
        bytes.extend_from_slice(&framed(b"body"));
        for _ in 0..=random.below(4) {
            let at = random.below(bytes.len());
            bytes[at] = random.below(256) as u8;
        }
        let mut stream = TcpStream::connect(node.peers.local_addr()).await.unwrap();
        // Either may fail if the node has already closed the connection.
        let _ = stream.write_all(&bytes).await;
        let _ = stream.shutdown().await;
        until_closed(&mut stream).await;
    }
    // Higher than any number that a random handshake may have claimed.
    let number = ConnNumber { boot: u64::MAX, counter: u64::MAX };
    assert!(greet(&node, &Hello { number, ..hello(1) }).await.1.is_ok());
    assert_eq!(count(&node.peers.stats().handshakes_timed_out), 0);
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_handshake_times_out() {
    pace_clock();
    let short = PeerOptions { handshake_timeout: Duration::from_millis(50), ..options() };
    let node = Node::start(config(1, 11, short));
    let whole = handshake_bytes(&hello(1));
    for sent in [0, 3, 7, whole.len() - 1] {
        let mut stream = TcpStream::connect(node.peers.local_addr()).await.unwrap();
        stream.write_all(&whole[..sent]).await.unwrap();
        until_closed(&mut stream).await;
    }
    assert_eq!(count(&node.peers.stats().handshakes_timed_out), 4);
    eventually("no connection left", || count(&node.peers.stats().incoming) == 0).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_peers_are_rejected_with_the_reason() {
    pace_clock();
    let node = Node::new(1, 11);
    node.peers.set_cluster_version(CLUSTER_VERSION);
    let own = Periods::own();
    let cases = [
        (Hello { cluster: "other", ..hello(1) }, Reject::Cluster),
        (Hello { knows: CLUSTER_VERSION - 1, ..hello(1) }, Reject::Version),
        (Hello { periods: Periods { lease_ms: own.promise_ms, ..own }, ..hello(1) }, Reject::Periods),
        (Hello { periods: Periods { promise_ms: own.lease_ms, ..own }, ..hello(1) }, Reject::Periods),
        (Hello { to: NodeId(2), ..hello(1) }, Reject::Target),
        (Hello { from: NodeId(1), ..hello(1) }, Reject::OwnId),
    ];
    for (hello, reject) in &cases {
        let (mut stream, answer) = greet(&node, hello).await;
        assert_eq!(answer, Err(*reject as u8), "{reject:?}");
        until_closed(&mut stream).await;
    }
    // The body of an unknown version is not read.
    let mut stream = TcpStream::connect(node.peers.local_addr()).await.unwrap();
    let later = VERSIONS.highest + 1;
    let bytes = encode_opening(Versions { lowest: later, highest: later }, &[]);
    stream.write_all(&bytes).await.unwrap();
    let body = timeout(PATIENCE, read_handshake(&mut stream)).await.unwrap().unwrap();
    let Answer::Reject { code, text } = decode_handshake(&body).unwrap() else { panic!("rejected") };
    assert_eq!(Reject::from_code(code), Some(Reject::Version));
    assert!(text.contains(&format!("speaks {VERSIONS} ")), "{text}");
    assert_eq!(count(&node.peers.stats().handshakes_rejected), 7);
    assert_eq!(count(&node.peers.stats().garbage), 0);
}

/// Its acceptor does not say what it knows.
#[tokio::test(start_paused = true)]
async fn the_first_program_gets_a_link_until_a_later_version_is_finalised() {
    pace_clock();
    let mut node = Node::new(1, 11);
    let (addr, _kept) = fake_acceptor(|_| (9, 90, 0));
    node.peers.set_reach(NodeId(9), Reach::at(addr.clone()));
    node.up().await;
    node.peers.set_reach(NodeId(9), Reach::default());
    node.down().await;
    node.peers.set_cluster_version(2);
    node.peers.set_reach(NodeId(9), Reach::at(addr));
    eventually("it is refused", || count(&node.peers.stats().dials_failed) >= 1).await;
    assert!(node.events.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_node_of_another_cluster_gets_no_link() {
    pace_clock();
    let mut one = Node::new(1, 11);
    let two = Node::start(PeersConfig { cluster: "other".to_owned(), ..config(2, 22, options()) });
    one.dial(2, &two);
    eventually("rejected twice", || count(&two.peers.stats().handshakes_rejected) >= 2).await;
    assert!(count(&one.peers.stats().dials_failed) >= 1);
    // The node's own address: it rejects itself.
    one.peers.set_reach(NodeId(2), Reach::at(one.addr()));
    eventually("rejected by itself", || count(&one.peers.stats().handshakes_rejected) >= 1).await;
    assert!(one.events.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn incoming_connections_are_limited() {
    pace_clock();
    let few = PeerOptions { max_incoming: 2, ..options() };
    let node = Node::start(config(1, 11, few));
    let first = greet(&node, &hello(1)).await;
    let _second = greet(&node, &Hello { channel: 1, ..hello(1) }).await;
    // A connection without a handshake does not count towards this limit.
    let _unauthenticated = TcpStream::connect(node.peers.local_addr()).await.unwrap();
    let (mut third, answer) = greet(&node, &Hello { channel: 2, ..hello(1) }).await;
    assert_eq!(answer, Err(Reject::Busy as u8));
    until_closed(&mut third).await;
    assert_eq!(count(&node.peers.stats().over_limit), 1);
    drop(first);
    eventually("a place is free", || count(&node.peers.stats().incoming) == 2).await;
    assert!(greet(&node, &hello(2)).await.1.is_ok());
}

#[tokio::test]
async fn a_name_that_does_not_fit_the_handshake_is_refused() {
    let (sender, _inputs) = Inputs::bounded(1);
    for len in [0, MAX_CLUSTER_NAME_BYTES + 1] {
        let config = PeersConfig { cluster: "c".repeat(len), ..config(1, 1, options()) };
        assert!(
            matches!(Peers::start(config, listener(), sender.clone()), Err(PeersError::ClusterName(l)) if l == len)
        );
    }
    let longest = "c".repeat(MAX_CLUSTER_NAME_BYTES);
    let hello = Hello {
        cluster: &longest,
        number: ConnNumber { boot: u64::MAX, counter: u64::MAX },
        from: NodeId(u64::MAX),
        ..hello(1)
    };
    assert!(postcard::to_stdvec(&hello).unwrap().len() <= MAX_OPENING_BYTES);
    let worst = format!("this is cluster {longest:?}, not {longest:?}");
    let answer = Answer::Reject { code: 2, text: cut(&worst, MAX_REASON_BYTES) };
    assert!(postcard::to_stdvec(&answer).unwrap().len() <= MAX_OPENING_BYTES);
    assert_eq!(cut("aä", 2), "a");
}
