//! Helpers for the tests in this directory: nodes, dialers and acceptors.

mod auth;
mod boots;
mod claims;
mod direct;
mod end_reports;
mod fingerprints;
mod flow;
mod fuzz;
mod handshake;
mod links;

use super::claims::{Claim, FORGET_AFTER, MAX_INCARNATIONS};
use super::dialer::jittered;
use super::frames::{CHUNK_BYTES, FrameBuffer, StreamEnd};
use super::link::{Queue, QueueInner, Taken};
use super::reader::{CREDIT_BYTES, LARGE_FRAME_BYTES, SNAPSHOT_CREDIT_BYTES};
use super::wire::{
    Answer, ConnNumber, Hello, MAX_REASON_BYTES, Periods, Reject, VERSIONS, cut, decode_handshake, read_handshake,
};
use super::writer::{COPY_BELOW_BYTES, Way, write_frames};
use super::*;
use crate::driver::{Input, Inputs};
use crate::testing::{PATIENCE, eventually, pace_clock};
use crema_core::version::CLUSTER_VERSION;
use crema_gossip::secure::{Credentials, MAX_OPENING_BYTES, Versions, encode_opening};
use crema_gossip::{ClusterKey, KeyRing};
use crema_shard::message::MAX_FRAME_BYTES;
use crossbeam::channel::Receiver;
use std::collections::VecDeque;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

const NEVER: Duration = Duration::from_secs(86_400);

/// No timeout ends a connection, unless the test sets it.
fn options() -> PeerOptions {
    PeerOptions {
        handshake_timeout: NEVER,
        write_timeout: NEVER,
        idle_timeout: NEVER,
        heartbeat_timeout: NEVER,
        backoff_min: Duration::from_millis(5),
        backoff_max: Duration::from_millis(20),
        flush_timeout: PATIENCE,
        ..PeerOptions::default()
    }
}

pub(crate) fn config(node: u64, incarnation: u128, options: PeerOptions) -> PeersConfig {
    PeersConfig {
        cluster: "test".to_owned(),
        node: NodeId(node),
        process: Process { incarnation: Incarnation(incarnation), boot: 0 },
        addr: "127.0.0.1:1".to_owned(),
        security: Security::new(None),
        handshakes: tokio::runtime::Handle::current(),
        options,
    }
}

fn listener() -> std::net::TcpListener {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap()
}

/// A node whose driver only forwards its events.
struct Node {
    peers: PeersHandle,
    events: mpsc::UnboundedReceiver<PeerEvent>,
}

impl Node {
    fn start(config: PeersConfig) -> Node {
        let (sender, inputs) = Inputs::bounded(64);
        let peers = Peers::start(config, listener(), sender).unwrap();
        Node { peers, events: drain(inputs) }
    }

    fn new(node: u64, incarnation: u128) -> Node {
        Node::start(config(node, incarnation, options()))
    }

    fn addr(&self) -> String {
        self.peers.local_addr().to_string()
    }

    fn dial(&self, node: u64, to: &Node) {
        self.peers.set_reach(NodeId(node), Reach::at(to.addr()));
    }

    async fn next(&mut self) -> PeerEvent {
        timeout(PATIENCE, self.events.recv()).await.expect("an event in time").expect("the node is running")
    }

    async fn up(&mut self) -> (NodeId, Incarnation, PeerLink) {
        match self.next().await {
            PeerEvent::Up { peer, process, link } => (peer, process.incarnation, link),
            other => panic!("expected Up, got {other:?}"),
        }
    }

    async fn down(&mut self) -> NodeId {
        match self.next().await {
            PeerEvent::Down { peer } => peer,
            other => panic!("expected Down, got {other:?}"),
        }
    }

    async fn frame(&mut self) -> (NodeId, Incarnation, Channel, Bytes) {
        match self.next().await {
            PeerEvent::Frame { peer, process, channel, frame } => (peer, process.incarnation, channel, frame),
            other => panic!("expected a frame, got {other:?}"),
        }
    }
}

fn drain(inputs: Receiver<Input>) -> mpsc::UnboundedReceiver<PeerEvent> {
    let (sender, events) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        while let Ok(Input::Peers(batch)) = inputs.recv() {
            for event in batch.events {
                if sender.send(event).is_err() {
                    return;
                }
            }
        }
    });
    events
}

/// Waits without blocking the runtime.
async fn next_input(inputs: &Receiver<Input>) -> Input {
    eventually("a batch", || !inputs.is_empty()).await;
    inputs.try_recv().unwrap()
}

fn count(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

fn number(counter: u64) -> ConnNumber {
    ConnNumber { boot: 0, counter }
}

fn hello(counter: u64) -> Hello<'static> {
    let number = number(counter);
    Hello {
        cluster: "test",
        from: NodeId(9),
        incarnation: Incarnation(90),
        to: NodeId(1),
        channel: 0,
        number,
        addr: "127.0.0.1:1",
        knows: CLUSTER_VERSION,
        periods: Periods::own(),
    }
}

fn handshake_bytes(body: &impl serde::Serialize) -> Vec<u8> {
    encode_opening(VERSIONS, &postcard::to_stdvec(body).unwrap())
}

fn ring(keys: &[u8]) -> KeyRing {
    let mut ring = KeyRing::new(ClusterKey::new([keys[0]; 32]));
    keys[1..].iter().for_each(|n| ring.install(ClusterKey::new([*n; 32])).unwrap());
    ring
}

fn credentials(node: u64, keys: &[u8]) -> Credentials {
    Credentials::from_keys("test", NodeId(node), &ring(keys)).unwrap()
}

/// Without keys, the node uses plain TCP.
fn secured(node: u64, keys: &[u8]) -> Security {
    Security::new((!keys.is_empty()).then(|| credentials(node, keys)))
}

async fn greet(node: &Node, hello: &Hello<'_>) -> (TcpStream, Result<Incarnation, u8>) {
    greet_with(node, hello).await
}

async fn greet_with(node: &Node, hello: &impl serde::Serialize) -> (TcpStream, Result<Incarnation, u8>) {
    let mut stream = TcpStream::connect(node.peers.local_addr()).await.unwrap();
    stream.write_all(&handshake_bytes(hello)).await.unwrap();
    let body = timeout(PATIENCE, read_handshake(&mut stream)).await.unwrap().unwrap();
    let answer = match decode_handshake(&body).unwrap() {
        Answer::Welcome { process, .. } => Ok(process.incarnation),
        Answer::Reject { code, .. } => Err(code),
    };
    (stream, answer)
}

async fn until_closed(stream: &mut TcpStream) {
    let mut rest = Vec::new();
    let _ = timeout(PATIENCE, stream.read_to_end(&mut rest)).await.expect("closed in time");
}

fn framed(body: &[u8]) -> Vec<u8> {
    let mut out = (body.len() as u32).to_le_bytes().to_vec();
    out.extend_from_slice(body);
    out
}

/// xorshift64*. The printed seed repeats a failing run.
struct Random(u64);

impl Random {
    fn seeded(name: &str) -> Random {
        let seed = getrandom::u64().unwrap() | 1;
        println_seed(name, seed);
        Random(seed)
    }
    fn below(&mut self, n: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) as usize % n
    }
}

fn noise(len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    getrandom::fill(&mut bytes).unwrap();
    bytes.into()
}

#[allow(clippy::print_stdout)] // a failing test must show its seed
fn println_seed(name: &str, seed: u64) {
    println!("{name}: seed {seed}");
}

/// An acceptor that replies to the n-th Hello with `answer(n)` (node, incarnation, boot) and returns the connections.
fn fake_acceptor(
    answer: impl Fn(u64) -> (u64, u128, u64) + std::marker::Send + 'static,
) -> (String, mpsc::Receiver<TcpStream>) {
    let listener = listener();
    listener.set_nonblocking(true).unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let (sender, accepted) = mpsc::channel(16);
    tokio::spawn(async move {
        let listener = TcpListener::from_std(listener).unwrap();
        let mut n = 0;
        while let Ok((mut stream, _)) = listener.accept().await {
            if read_handshake(&mut stream).await.is_err() {
                continue;
            }
            let (node, incarnation, boot) = answer(n);
            n += 1;
            let welcome = Answer::Welcome {
                node: NodeId(node),
                process: Process { incarnation: Incarnation(incarnation), boot },
            };
            let _ = stream.write_all(&handshake_bytes(&welcome)).await;
            if sender.send(stream).await.is_err() {
                return;
            }
        }
    });
    (addr, accepted)
}
