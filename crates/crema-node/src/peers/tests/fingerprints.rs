//! Programs with different development states of a cluster version get no link.

use super::*;
use crate::peers::dialer;
use crate::peers::wire::{HandshakeError, Nonce, after_hello};
use crate::program::Fingerprint;

const OTHER: Fingerprint = Fingerprint { hash: !Fingerprint::OWN.hash, ..Fingerprint::OWN };
const LATER: Fingerprint = Fingerprint { version: CLUSTER_VERSION + 1, ..OTHER };

#[tokio::test]
async fn an_acceptor_refuses_only_another_state_of_a_version_that_it_knows() {
    let node = Node::new(1, 11);
    let refused = Some(Reject::Version as u8);
    for (counter, (theirs, expected)) in (1..).zip([(OTHER, refused), (Fingerprint::OWN, None), (LATER, None)]) {
        let (_, answer) = greet_with(&node, &(hello(counter), Nonce(5), theirs)).await;
        assert_eq!(answer.err(), expected, "{theirs:?}");
    }
    assert!(greet_with(&node, &(hello(4), Nonce(5))).await.1.is_ok(), "a program without a fingerprint");
}

/// An acceptor cannot judge a later version, so the dialer must check, too.
#[tokio::test]
async fn a_dialer_sends_its_fingerprint_and_refuses_another_state() {
    for (theirs, is_refused) in [(OTHER, true), (Fingerprint::OWN, false), (LATER, false)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let accept = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let sent = after_hello(&read_handshake(&mut stream).await.unwrap());
            let welcome =
                Answer::Welcome { node: NodeId(1), process: Process { incarnation: Incarnation(1), boot: 0 } };
            stream.write_all(&handshake_bytes(&(welcome, theirs.version, Nonce(5), theirs))).await.unwrap();
            sent.fingerprint
        };
        let (hello, security) = (hello(1), secured(9, &[]));
        let (sent, answer) = tokio::join!(accept, dialer::handshake(tcp, &hello, Some(Nonce(6)), &security, 0));
        assert_eq!(sent, Some(Fingerprint::OWN));
        match answer {
            Err(HandshakeError::OtherFingerprint(CLUSTER_VERSION)) => assert!(is_refused, "{theirs:?}"),
            other => assert!(other.is_ok() && !is_refused, "{theirs:?}"),
        }
    }
}

#[tokio::test]
async fn a_refused_node_knows_the_reason_until_it_has_a_link() {
    let mut node = Node::new(1, 11);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    node.peers.set_reach(NodeId(9), Reach::at(listener.local_addr().unwrap().to_string()));
    let (mut stream, _) = listener.accept().await.unwrap();
    read_handshake(&mut stream).await.unwrap();
    let answer = Answer::Reject { code: Reject::Version as u8, text: "another\nstate" };
    stream.write_all(&handshake_bytes(&answer)).await.unwrap();
    eventually("the reason", || node.peers.version_refusal().is_some()).await;
    let reason = node.peers.version_refusal().unwrap();
    assert_eq!(reason, r"node 9 runs a program that does not fit this one: another\nstate");
    let (addr, _kept) = fake_acceptor(|_| (9, 90, 0));
    node.peers.set_reach(NodeId(9), Reach::at(addr));
    node.up().await;
    assert_eq!(node.peers.version_refusal(), None);
}
