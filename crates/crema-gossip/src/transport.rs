//! The network between chitchat and other nodes.
//!
//! ```text
//!   chitchat --Socket::send--> Encoder: 127.0.0.1 --> queue of an address --\
//!                                                                          connection, dialed if there is none
//!   chitchat <--Socket::recv-- Decoder: 127.0.0.1 <--inspect <-- frames --/
//!
//!   connection: opening (Hello) and opening (Answer), then frames both ways:   kind u8 | length u32 | body
//! ```
//!
//! A frame leaves when the other side has confirmed the one before. So a connection that stalls holds back one message at
//! most. Later ones are dropped, and the node behind it looks silent, not slow.
//!
//! Chitchat 0.13 has no public encoder for its messages, so they pass through its own socket over loopback.
//!
//! Errors of connections are counted and logged. They never end gossip.

use crate::inspect::{KIND_ACK, KIND_SYN, Rejected, inspect};
use crate::refusals::Refusals;
use crate::secure::unauthenticated::{Replacement, UnauthenticatedLimit, UnauthenticatedSlot};
use crate::secure::{ChannelError, OpeningError, Proofs, Security, Stream, Versions, read_opening, write_opening};
use async_trait::async_trait;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport, UdpSocket as ChitchatUdp};
use chitchat::{ChitchatEnvelope, ChitchatMessage, ProtocolVersion};
use crema_core::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::future::{Future, pending};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// Of the opening and all frames after it.
const VERSIONS: Versions = Versions { lowest: 1, highest: 1 };
/// Chitchat's limit.
const MAX_MESSAGE_BYTES: usize = 65_507;
/// Messages that wait for one peer. Gossip repeats what is dropped.
const QUEUE: usize = 8;
const RECEIVED_QUEUE: usize = 64;
const ENVELOPE_QUEUE: usize = 16;
/// Goodbyes above this limit are refused, so their senders retry.
const GOODBYE_QUEUE: usize = 256;
const MAX_CONNECTIONS: usize = 2_048;
const MAX_UNAUTHENTICATED_OF_ONE: usize = 64;
const LOOPBACK_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Without a confirmation, the connection is closed. Two losses in a row take TCP 0.6 s.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Older messages would make a peer look slow.
const MAX_AGE: Duration = Duration::from_secs(1);
/// The dialer closes first, so that it never sends on a connection that is about to close.
const DIALER_IDLE: Duration = Duration::from_secs(15);
const ACCEPTOR_IDLE: Duration = Duration::from_secs(30);
/// Keeps a permanent error from using all CPU time.
const ERROR_PAUSE: Duration = Duration::from_millis(20);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Longer than the time between two contacts with a seed.
const REFUSAL_VALID: Duration = Duration::from_secs(30);
/// Chitchat's shortest valid message, which peers never send. Marks the end of the decoder's input.
const SENTINEL: [u8; 4] = [0x53, 0xB0, 0, 3];
const SENTINEL_KIND: u8 = 3;

const GOODBYE_NONE: u8 = 0;
const GOODBYE_SET: u8 = 1;
const GOODBYE_SENT: u8 = 2;

const FRAME_GOSSIP: u8 = 1;
const FRAME_GOODBYE: u8 = 2;
const FRAME_TAKEN: u8 = 3;
const FRAME_REFUSED: u8 = 4;

/// Returns false to drop an outgoing message.
pub(crate) type Filter = Arc<dyn Fn(SocketAddr, &[u8]) -> bool + Send + Sync>;

/// The address for replies, and the message.
type Received = (SocketAddr, Vec<u8>);
type ReceivedMessages = Arc<tokio::sync::Mutex<mpsc::Receiver<Received>>>;

#[derive(Clone, Default)]
pub(crate) struct Hooks {
    pub(crate) filter: Option<Filter>,
    /// Notified before a start is complete. The start then waits forever.
    pub(crate) pause_start: Option<Arc<Notify>>,
    pub(crate) skip_inspection: bool,
    pub(crate) dns: Option<SocketAddr>,
    pub(crate) resolve_period: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) received_messages: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_messages: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) dropped_messages: AtomicU64,
    pub(crate) invalid_messages: AtomicU64,
    pub(crate) failed_connections: AtomicU64,
    pub(crate) refused_connections: AtomicU64,
    refusals: Mutex<Refusals>,
}

impl Traffic {
    pub(crate) fn refusals(&self) -> Refusals {
        *lock(&self.refusals)
    }
}

fn add(counter: &AtomicU64, count: usize) {
    counter.fetch_add(count as u64, Ordering::Relaxed);
}

#[derive(Debug, Serialize, Deserialize)]
struct Hello<'a> {
    cluster: &'a str,
    node: NodeId,
    /// Where the dialer accepts connections.
    addr: SocketAddr,
}

#[derive(Debug, Serialize, Deserialize)]
enum Answer<'a> {
    Welcome,
    Refused(&'a str),
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Refused(String),
}

impl From<ChannelError> for ConnectError {
    fn from(error: ChannelError) -> ConnectError {
        match error {
            ChannelError::Io(error) => ConnectError::Io(error),
            ChannelError::Untrusted(why) => ConnectError::Refused(why),
        }
    }
}

impl From<OpeningError> for ConnectError {
    fn from(error: OpeningError) -> ConnectError {
        match error {
            OpeningError::Io(error) => ChannelError::from(error).into(),
            other => ConnectError::Refused(other.to_string()),
        }
    }
}

/// A frame in the queue of a connection.
struct Outgoing {
    kind: u8,
    body: Vec<u8>,
    since: Instant,
    /// Whether it gives the peer this node's state with the goodbye.
    spreads_goodbye: bool,
    /// Gets the other side's answer.
    confirmed: Option<oneshot::Sender<bool>>,
}

/// What the reader of a connection tells its writer.
enum Heard {
    /// A frame, and whether it was taken.
    Frame(bool),
    /// The answer to the last frame of this side.
    Answer(bool),
}

pub(crate) struct Wire {
    bound: SocketAddr,
    advertise: SocketAddr,
    node: NodeId,
    cluster: String,
    security: Security,
    pub(crate) traffic: Traffic,
    /// By the address at which a peer accepts connections. If that is in doubt, by the source of its connection.
    connections: Mutex<HashMap<SocketAddr, mpsc::Sender<Outgoing>>>,
    /// For accepted connections after their opening.
    places: Arc<Semaphore>,
    received: mpsc::Sender<Received>,
    goodbyes: mpsc::Sender<(NodeId, u64)>,
    /// See [`Wire::spread_goodbye`].
    goodbye: AtomicU8,
    /// Whether a peer has got the goodbye in this node's state.
    goodbye_spread: watch::Sender<bool>,
    warned: Mutex<HashMap<&'static str, (Instant, u64)>>,
    /// The last node that this node could reach but not use, and the reason.
    refusal: Mutex<Option<(SocketAddr, Instant, String)>>,
    stop: watch::Sender<bool>,
    closed: AtomicBool,
    broken: AtomicBool,
    /// Each task holds a clone. The sockets are closed when all clones are dropped.
    alive: Mutex<Option<mpsc::Sender<()>>>,
    all_gone: tokio::sync::Mutex<mpsc::Receiver<()>>,
    hooks: Hooks,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic while held")
}

pub(crate) struct OpenedTransport {
    socket: Mutex<Option<Box<dyn Socket>>>,
}

#[async_trait]
impl Transport for OpenedTransport {
    async fn open(&self, _listen_addr: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = lock(&self.socket).take();
        socket.ok_or_else(|| anyhow::anyhow!("the gossip socket is already in use"))
    }
}

/// How other nodes know this one.
pub(crate) struct Identity {
    pub(crate) cluster: String,
    pub(crate) node: NodeId,
    pub(crate) advertise: SocketAddr,
}

pub(crate) struct Started {
    pub(crate) wire: Arc<Wire>,
    pub(crate) transport: OpenedTransport,
    pub(crate) received_goodbyes: mpsc::Receiver<(NodeId, u64)>,
}

impl Wire {
    pub(crate) async fn start(
        listener: TcpListener,
        identity: Identity,
        security: Security,
        max_unauthenticated: usize,
        hooks: Hooks,
    ) -> anyhow::Result<Started> {
        let (received, received_messages) = mpsc::channel(RECEIVED_QUEUE);
        let (goodbyes, received_goodbyes) = mpsc::channel(GOODBYE_QUEUE);
        let (alive, all_gone) = mpsc::channel(1);
        let Identity { cluster, node, advertise } = identity;
        let wire = Arc::new(Wire {
            bound: listener.local_addr()?,
            advertise,
            node,
            cluster,
            security,
            traffic: Traffic::default(),
            connections: Mutex::default(),
            places: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            received,
            goodbyes,
            goodbye: AtomicU8::new(GOODBYE_NONE),
            goodbye_spread: watch::Sender::new(false),
            warned: Mutex::default(),
            refusal: Mutex::default(),
            stop: watch::Sender::new(false),
            closed: AtomicBool::new(false),
            broken: AtomicBool::new(false),
            alive: Mutex::new(Some(alive.clone())),
            all_gone: tokio::sync::Mutex::new(all_gone),
            hooks,
        });
        let encoder = Encoder::open().await?;
        let (envelopes, decoded) = mpsc::channel(ENVELOPE_QUEUE);
        let received_messages = Arc::new(tokio::sync::Mutex::new(received_messages));
        wire.spawn_essential(wire.clone().decode(received_messages, envelopes));
        wire.spawn_essential(wire.clone().accept(listener, max_unauthenticated));
        let socket = WireSocket { wire: wire.clone(), encoder, decoded, _alive: alive };
        let transport = OpenedTransport { socket: Mutex::new(Some(Box::new(socket))) };
        Ok(Started { wire, transport, received_goodbyes })
    }

    /// Whether the peer has noted that this node leaves.
    pub(crate) async fn send_goodbye(self: Arc<Self>, to: SocketAddr, generation: u64) -> bool {
        let (confirmed, answer) = oneshot::channel();
        let body = [self.node.0.to_le_bytes(), generation.to_le_bytes()].concat();
        self.send(to, FRAME_GOODBYE, body, Some(confirmed));
        answer.await.unwrap_or(false)
    }

    /// Call it when the goodbye is in this node's state. An ACK may be older than that, but not after the next SYN. The
    /// result becomes true when a peer has confirmed such an ACK.
    pub(crate) fn spread_goodbye(&self) -> watch::Receiver<bool> {
        self.goodbye.store(GOODBYE_SET, Ordering::Relaxed);
        self.goodbye_spread.subscribe()
    }

    pub(crate) fn refusal(&self) -> Option<String> {
        let (peer, _, why) = lock(&self.refusal).clone().filter(|(_, at, _)| at.elapsed() < REFUSAL_VALID)?;
        Some(format!("this node cannot join {peer}, because {why}"))
    }

    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        self.stop.send_replace(true);
        lock(&self.alive).take();
        lock(&self.connections).clear();
    }

    /// First call [`Wire::close`] and stop chitchat.
    pub(crate) async fn closed(&self) {
        while self.all_gone.lock().await.recv().await.is_some() {}
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let Some(alive) = lock(&self.alive).clone() else { return };
        let mut stop = self.stop.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = until_stopped(&mut stop) => {}
                () = work => {}
            }
            drop(alive);
        });
    }

    /// Gossip needs this task. If it panics, all of gossip stops visibly.
    fn spawn_essential(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) {
        struct Guard(Arc<Wire>);
        impl Drop for Guard {
            fn drop(&mut self) {
                if !self.0.closed.load(Ordering::Relaxed) {
                    self.0.broken.store(true, Ordering::Relaxed);
                    self.0.close();
                }
            }
        }
        let guard = Guard(self.clone());
        self.spawn(async move {
            let _guard = guard;
            work.await;
        });
    }

    /// Logs each kind of problem at most once in [`WARNING_INTERVAL`].
    fn warn(&self, what: &'static str, peer: SocketAddr, reason: &dyn std::fmt::Display) {
        let now = Instant::now();
        let mut warned = lock(&self.warned);
        let (last, suppressed) = warned.get(what).copied().unwrap_or((now - WARNING_INTERVAL, 0));
        if now - last < WARNING_INTERVAL {
            warned.insert(what, (last, suppressed + 1));
            return;
        }
        warned.insert(what, (now, 0));
        drop(warned);
        tracing::warn!(%peer, %reason, suppressed, "gossip: {what}");
    }

    // ---- connections

    fn send(self: &Arc<Self>, to: SocketAddr, kind: u8, body: Vec<u8>, confirmed: Option<oneshot::Sender<bool>>) {
        if self.hooks.filter.as_ref().is_some_and(|filter| !filter(to, &body)) {
            return;
        }
        let message = if kind == FRAME_GOSSIP { body.get(3) } else { None };
        if message == Some(&KIND_SYN) && self.goodbye.load(Ordering::Relaxed) == GOODBYE_SET {
            self.goodbye.store(GOODBYE_SENT, Ordering::Relaxed);
        }
        let spreads_goodbye = message == Some(&KIND_ACK) && self.goodbye.load(Ordering::Relaxed) == GOODBYE_SENT;
        let frame = Outgoing { kind, body, since: Instant::now(), spreads_goodbye, confirmed };
        let mut connections = lock(&self.connections);
        let dropped = match connections.get(&to) {
            Some(queue) if !queue.is_closed() => queue.try_send(frame).is_err(),
            _ if connections.len() >= MAX_CONNECTIONS && !connections.contains_key(&to) => {
                connections.retain(|_, queue| !queue.is_closed());
                true
            }
            _ => {
                let (queue, frames) = mpsc::channel(QUEUE);
                let dropped = queue.try_send(frame).is_err();
                self.spawn(self.clone().dial(to, queue.clone(), frames));
                connections.insert(to, queue);
                dropped
            }
        };
        add(&self.traffic.dropped_messages, dropped.into());
    }

    async fn dial(
        self: Arc<Self>,
        to: SocketAddr,
        queue: mpsc::Sender<Outgoing>,
        mut frames: mpsc::Receiver<Outgoing>,
    ) {
        let opened = timeout(CONNECT_TIMEOUT, self.open(to)).await;
        match &opened {
            Ok(Err(ConnectError::Refused(why))) => *lock(&self.refusal) = Some((to, Instant::now(), why.clone())),
            _ => drop(lock(&self.refusal).take_if(|(peer, ..)| *peer == to)),
        }
        match opened.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into())) {
            Ok(stream) => self.run(stream, to, &mut frames, DIALER_IDLE).await,
            Err(error) => {
                add(&self.traffic.failed_connections, 1);
                match error {
                    // Usually a node that is down.
                    ConnectError::Io(error) => tracing::debug!(peer = %to, %error, "gossip: cannot connect"),
                    ConnectError::Refused(why) => self.warn("cannot connect to another node", to, &why),
                }
            }
        }
        self.forget(to, &queue);
    }

    async fn open(&self, to: SocketAddr) -> Result<Stream, ConnectError> {
        let tcp = TcpStream::connect(to).await?;
        tcp.set_nodelay(true)?;
        let mut stream = self.security.connect(tcp, None).await?;
        let hello = Hello { cluster: &self.cluster, node: self.node, addr: self.advertise };
        send_opening(&mut stream, &hello).await?;
        let (versions, body) = read_opening(&mut stream).await?;
        match decode(&body)? {
            Answer::Refused(why) => Err(ConnectError::Refused(why.replace(char::is_control, " "))),
            Answer::Welcome if VERSIONS.common(versions).is_none() => Err(wrong_version(versions)),
            Answer::Welcome => Ok(stream),
        }
    }

    fn forget(&self, peer: SocketAddr, queue: &mpsc::Sender<Outgoing>) {
        let mut connections = lock(&self.connections);
        if connections.get(&peer).is_some_and(|known| known.same_channel(queue)) {
            connections.remove(&peer);
        }
    }

    async fn accept(self: Arc<Self>, listener: TcpListener, max_unauthenticated: usize) {
        let limit = UnauthenticatedLimit::new(max_unauthenticated, MAX_UNAUTHENTICATED_OF_ONE);
        loop {
            match listener.accept().await {
                Ok((tcp, addr)) => {
                    let slot = limit.admit(addr.ip());
                    self.spawn(self.clone().serve(tcp, addr, slot));
                    // Lets a replaced connection close before the next one takes a descriptor.
                    tokio::task::yield_now().await;
                }
                Err(error) => {
                    self.warn("cannot accept a connection", self.bound, &error);
                    sleep(ERROR_PAUSE).await;
                }
            }
        }
    }

    async fn serve(
        self: Arc<Self>,
        tcp: TcpStream,
        addr: SocketAddr,
        (slot, replacement): (UnauthenticatedSlot, Replacement),
    ) {
        let greeted = tokio::select! {
            biased;
            greeted = timeout(CONNECT_TIMEOUT, self.greet(tcp, addr)) => greeted,
            () = replacement.wait() => return add(&self.traffic.refused_connections, 1),
        };
        drop(slot);
        let (stream, peer) = match greeted {
            Ok(Ok(greeted)) => greeted,
            Ok(Err(ConnectError::Refused(why))) => {
                add(&self.traffic.refused_connections, 1);
                return self.warn("refused a connection", addr, &why);
            }
            // Such as a health check that only connects.
            Ok(Err(ConnectError::Io(_))) | Err(_) => return add(&self.traffic.refused_connections, 1),
        };
        let Ok(_place) = self.places.clone().try_acquire_owned() else { return };
        // Replies use this connection, unless this node has dialed the peer already.
        let (queue, mut frames) = mpsc::channel(QUEUE);
        {
            let mut connections = lock(&self.connections);
            if connections.get(&peer).is_none_or(mpsc::Sender::is_closed) {
                connections.insert(peer, queue.clone());
            }
        }
        self.run(stream, peer, &mut frames, ACCEPTOR_IDLE).await;
        self.forget(peer, &queue);
    }

    async fn greet(&self, tcp: TcpStream, addr: SocketAddr) -> Result<(Stream, SocketAddr), ConnectError> {
        tcp.set_nodelay(true)?;
        let refusals = || lock(&self.traffic.refusals);
        let mut stream = self.security.accept(tcp).await.inspect_err(|error| refusals().count_channel(error))?;
        let opening = read_opening(&mut stream).await.inspect_err(|error| refusals().count_opening(error));
        if matches!(opening, Err(OpeningError::Tls)) {
            // Any answer without TLS shows the dialer what is wrong. A closed connection would look like a crash.
            let _ = send_opening(&mut stream, &Answer::Refused("no TLS")).await;
        }
        let (versions, body) = opening?;
        let hello: Hello<'_> = decode(&body).inspect_err(|_| refusals().malformed += 1)?;
        let refusal = if VERSIONS.common(versions).is_none() {
            wrong_version(versions)
        } else if hello.cluster != self.cluster {
            refusals().other_cluster += 1;
            ConnectError::Refused(format!(
                "the cluster names {:?} and \"{:.128}\" differ: give all nodes the same name, or correct the seeds",
                self.cluster,
                hello.cluster.escape_default().to_string()
            ))
        } else if !stream.is_from(hello.node) {
            refusals().untrusted += 1;
            ConnectError::Refused(format!("the certificate is not that of node {}", hello.node))
        } else if hello.addr == self.advertise {
            // After a restart, other nodes still know the address of the earlier process, and tell this one.
            return Err(io::Error::other("this node itself").into());
        } else {
            send_opening(&mut stream, &Answer::Welcome).await?;
            // Without certificates the address may be forged, to direct traffic at another host.
            // The source then names the peer, with its port: several nodes can dial from one IP address.
            let is_believed = self.security.is_on() || hello.addr.ip() == addr.ip().to_canonical();
            return Ok((stream, if is_believed { hello.addr } else { addr }));
        };
        send_opening(&mut stream, &Answer::Refused(&refusal.to_string())).await?;
        Err(refusal)
    }

    /// Returns when the connection has ended.
    async fn run(&self, stream: Stream, peer: SocketAddr, frames: &mut mpsc::Receiver<Outgoing>, idle: Duration) {
        let proofs = [stream.proofs()];
        let (from, mut to) = tokio::io::split(stream);
        // A frame then needs one system call, and not one for each field.
        let mut from = BufReader::new(from);
        let (heard, hears) = mpsc::channel(1);
        let ended = tokio::select! {
            // A confirmation that has arrived counts, even if this process was too slow to read it.
            biased;
            ended = self.read_frames(&mut from, (peer, &proofs[0]), heard) => ended,
            ended = self.write_frames(&mut to, frames, hears, idle) => ended,
            () = self.security.revoked(&proofs) => Ok(()),
        };
        if let Err(error) = ended {
            tracing::debug!(%peer, %error, "gossip: a connection has ended");
        }
    }

    async fn read_frames(
        &self,
        from: &mut BufReader<ReadHalf<Stream>>,
        (peer, proofs): (SocketAddr, &Proofs),
        heard: mpsc::Sender<Heard>,
    ) -> io::Result<()> {
        loop {
            let kind = from.read_u8().await?;
            let deadline = Instant::now() + CONFIRM_TIMEOUT;
            let len = timeout_at(deadline, from.read_u32_le()).await?? as usize;
            if len > MAX_MESSAGE_BYTES {
                return Err(io::Error::other("a frame is too long"));
            }
            let mut body = vec![0; len];
            timeout_at(deadline, from.read_exact(&mut body)).await??;
            let heard_now = match (kind, &body[..]) {
                (FRAME_GOSSIP, _) => {
                    add(&self.traffic.received_messages, 1);
                    add(&self.traffic.received_bytes, len);
                    // Gossip repeats what is dropped.
                    let taken = self.received.try_send((peer, body)).is_ok();
                    add(&self.traffic.dropped_messages, (!taken).into());
                    Heard::Frame(taken)
                }
                (FRAME_GOODBYE, [node @ .., _, _, _, _, _, _, _, _]) if len == 16 => {
                    let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
                    let (node, generation) = (NodeId(number(node)), number(&body[8..]));
                    Heard::Frame(proofs.is_from(node) && self.goodbyes.try_send((node, generation)).is_ok())
                }
                (FRAME_TAKEN | FRAME_REFUSED, []) => Heard::Answer(kind == FRAME_TAKEN),
                _ => return Err(io::Error::other("an unknown frame")),
            };
            if heard.send(heard_now).await.is_err() {
                return Ok(());
            }
        }
    }

    async fn write_frames(
        &self,
        to: &mut WriteHalf<Stream>,
        frames: &mut mpsc::Receiver<Outgoing>,
        mut hears: mpsc::Receiver<Heard>,
        idle: Duration,
    ) -> io::Result<()> {
        let mut unconfirmed: Option<(Outgoing, Instant)> = None;
        let mut idle_at = Instant::now() + idle;
        loop {
            let until = unconfirmed.as_ref().map_or(idle_at, |(_, until)| *until);
            tokio::select! {
                biased;
                heard = hears.recv() => match heard {
                    Some(Heard::Frame(taken)) => {
                        write_frame(to, if taken { FRAME_TAKEN } else { FRAME_REFUSED }, &[]).await?;
                    }
                    Some(Heard::Answer(taken)) => {
                        let (sent, _) = unconfirmed.take().ok_or_else(|| io::Error::other("an unexpected answer"))?;
                        if taken && sent.spreads_goodbye {
                            self.goodbye_spread.send_replace(true);
                        }
                        let _ = sent.confirmed.map(|confirmed| confirmed.send(taken));
                    }
                    None => return Ok(()),
                },
                frame = frames.recv(), if unconfirmed.is_none() => {
                    let Some(frame) = frame else { return Ok(()) };
                    if frame.since.elapsed() > MAX_AGE {
                        add(&self.traffic.dropped_messages, 1);
                        continue;
                    }
                    write_frame(to, frame.kind, &frame.body).await?;
                    add(&self.traffic.sent_messages, 1);
                    add(&self.traffic.sent_bytes, frame.body.len());
                    unconfirmed = Some((frame, Instant::now() + CONFIRM_TIMEOUT));
                }
                () = sleep_until(until) => {
                    return if unconfirmed.is_some() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) };
                }
            }
            idle_at = Instant::now() + idle;
        }
    }

    // ---- decoding

    /// If chitchat's decoder panics, only the current message is lost.
    async fn decode(self: Arc<Self>, messages: ReceivedMessages, envelopes: mpsc::Sender<RecvOutcome>) {
        loop {
            let mut run = tokio::task::JoinSet::new();
            run.spawn(self.clone().decode_all(messages.clone(), envelopes.clone()));
            match run.join_next().await {
                Some(Err(error)) if error.is_panic() => {
                    add(&self.traffic.invalid_messages, 1);
                    tracing::error!("gossip: a message caused a panic in the decoder; the message was dropped");
                }
                Some(Ok(Err(error))) => {
                    self.warn("cannot use the loopback interface", self.bound, &error);
                    sleep(ERROR_PAUSE).await;
                }
                _ => return,
            }
        }
    }

    async fn decode_all(
        self: Arc<Self>,
        messages: ReceivedMessages,
        envelopes: mpsc::Sender<RecvOutcome>,
    ) -> io::Result<()> {
        let mut decoder = Decoder::open().await?;
        let mut messages = messages.lock().await;
        while let Some((from_addr, message)) = messages.recv().await {
            let inspected = if self.hooks.skip_inspection { Ok(()) } else { inspect(&message) };
            let decoded = match inspected {
                Ok(()) => decoder.decode(&message).await?.ok_or(Rejected("chitchat cannot decode it")),
                Err(rejected) => Err(rejected),
            };
            match decoded {
                Ok(envelope) => {
                    let outcome = RecvOutcome { from_addr, envelope, num_bytes_received: message.len() };
                    if envelopes.send(outcome).await.is_err() {
                        return Ok(());
                    }
                }
                Err(Rejected(reason)) => {
                    add(&self.traffic.invalid_messages, 1);
                    self.warn("dropped an invalid message", from_addr, &reason);
                }
            }
        }
        Ok(())
    }
}

fn wrong_version(theirs: Versions) -> ConnectError {
    ConnectError::Refused(format!("one node speaks {VERSIONS} of the gossip protocol, the other {theirs}"))
}

async fn send_opening(to: &mut Stream, body: &impl Serialize) -> io::Result<()> {
    let body = postcard::to_stdvec(body).expect("derived serializers of plain data do not fail");
    write_opening(to, VERSIONS, &body).await
}

/// Later versions may append fields.
fn decode<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, ConnectError> {
    let decoded = postcard::take_from_bytes(body).map(|(value, _)| value);
    decoded.map_err(|_| ConnectError::Refused("the opening is malformed".to_owned()))
}

async fn write_frame(to: &mut WriteHalf<Stream>, kind: u8, body: &[u8]) -> io::Result<()> {
    let mut frame = Vec::with_capacity(5 + body.len());
    frame.push(kind);
    frame.extend_from_slice(&(body.len() as u32).to_le_bytes());
    frame.extend_from_slice(body);
    let write = async {
        to.write_all(&frame).await?;
        to.flush().await
    };
    timeout(CONFIRM_TIMEOUT, write).await?
}

/// Drops the watch guard at once. Work dropped on a stop may change the value, which would deadlock.
async fn until_stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

struct WireSocket {
    wire: Arc<Wire>,
    encoder: Encoder,
    decoded: mpsc::Receiver<RecvOutcome>,
    _alive: mpsc::Sender<()>,
}

#[async_trait]
impl Socket for WireSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.wire.bound)
    }

    /// Chitchat's only task waits for it, so it only queues the message.
    async fn send(&mut self, to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        let is_empty = matches!(&envelope.message, ChitchatMessage::Ack { delta } if *delta == Default::default());
        // An ACK has no heartbeats, and no peer waits for it. Only a goodbye needs its confirmation.
        if is_empty && self.wire.goodbye.load(Ordering::Relaxed) == GOODBYE_NONE {
            return Ok(SendOutcome { num_bytes_sent: 0 });
        }
        match self.encoder.encode(envelope).await {
            Ok(message) => {
                let num_bytes_sent = message.len();
                self.wire.send(to, FRAME_GOSSIP, message, None);
                Ok(SendOutcome { num_bytes_sent })
            }
            Err(error) => {
                self.wire.warn("cannot use the loopback interface", to, &error);
                self.encoder = Encoder::open().await?;
                Ok(SendOutcome { num_bytes_sent: 0 })
            }
        }
    }

    // Cancel-safe, as chitchat requires: the only await is on a channel.
    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        if let Some(outcome) = self.decoded.recv().await {
            return Ok(outcome);
        }
        if self.wire.broken.load(Ordering::Relaxed) {
            anyhow::bail!("a task of the gossip network has failed");
        }
        // Closed on purpose. Chitchat gets its own stop command.
        pending().await
    }
}

async fn open_pipe() -> io::Result<(ChitchatUdp, SocketAddr, UdpSocket, SocketAddr)> {
    let mut error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for loopback in ["127.0.0.1:0", "[::1]:0"] {
        let addr = loopback.parse().expect("an address");
        match (ChitchatUdp::open(addr).await, UdpSocket::bind(addr).await) {
            (Ok(chitchat_socket), Ok(own_socket)) => {
                let chitchat_addr = chitchat_socket.local_addr().map_err(io::Error::other)?;
                let own_addr = own_socket.local_addr()?;
                // Now the system accepts only datagrams from chitchat's socket.
                own_socket.connect(chitchat_addr).await?;
                return Ok((chitchat_socket, chitchat_addr, own_socket, own_addr));
            }
            (_, Err(failed)) => error = failed,
            (Err(failed), _) => error = io::Error::other(failed),
        }
    }
    Err(error)
}

struct Encoder {
    chitchat_socket: ChitchatUdp,
    own_socket: UdpSocket,
    own_addr: SocketAddr,
    buffer: Box<[u8]>,
}

impl Encoder {
    async fn open() -> io::Result<Encoder> {
        let (chitchat_socket, _, own_socket, own_addr) = open_pipe().await?;
        Ok(Encoder { chitchat_socket, own_socket, own_addr, buffer: vec![0; MAX_MESSAGE_BYTES + 1].into() })
    }

    /// After an error, open a new encoder, because old data may still arrive.
    async fn encode(&mut self, envelope: ChitchatEnvelope) -> io::Result<Vec<u8>> {
        let sent = timeout(LOOPBACK_TIMEOUT, self.chitchat_socket.send(self.own_addr, envelope)).await?;
        let expected = sent.map_err(io::Error::other)?.num_bytes_sent;
        let len = timeout(LOOPBACK_TIMEOUT, self.own_socket.recv(&mut self.buffer)).await??;
        if len != expected {
            return Err(io::Error::other("a message changed its length on the loopback interface"));
        }
        Ok(self.buffer[..len].to_vec())
    }
}

struct Decoder {
    chitchat_socket: ChitchatUdp,
    own_socket: UdpSocket,
    own_addr: SocketAddr,
}

impl Decoder {
    async fn open() -> io::Result<Decoder> {
        let (chitchat_socket, _, own_socket, own_addr) = open_pipe().await?;
        Ok(Decoder { chitchat_socket, own_socket, own_addr })
    }

    /// Returns `None` for an invalid message. Chitchat's socket skips it and waits for the sentinel.
    ///
    /// After an error, open a new decoder, because old data may still arrive.
    async fn decode(&mut self, message: &[u8]) -> io::Result<Option<ChitchatEnvelope>> {
        let may_be_valid = message.len() > SENTINEL.len()
            && message.starts_with(&SENTINEL[..2])
            && ProtocolVersion::from_code(message[2]).is_some()
            && message[3] < SENTINEL_KIND;
        if !may_be_valid {
            return Ok(None);
        }
        self.own_socket.send(message).await?;
        self.own_socket.send(&SENTINEL).await?;
        let mut found = None;
        loop {
            let outcome = timeout(LOOPBACK_TIMEOUT, self.chitchat_socket.recv()).await?.map_err(io::Error::other)?;
            // Ignore datagrams of other programs on this host.
            if outcome.from_addr != self.own_addr {
                continue;
            }
            if outcome.num_bytes_received == SENTINEL.len() {
                return Ok(found);
            }
            found = Some(outcome.envelope);
        }
    }
}

/// A peer in tests that sends any frames.
#[cfg(test)]
pub(crate) struct RawPeer(Stream);

#[cfg(test)]
impl RawPeer {
    /// Without TLS.
    pub(crate) async fn connect(to: SocketAddr, cluster: &str) -> RawPeer {
        let mut stream = Stream::Plain(TcpStream::connect(to).await.unwrap());
        let hello = Hello { cluster, node: NodeId(99), addr: "127.0.0.1:1".parse().unwrap() };
        send_opening(&mut stream, &hello).await.unwrap();
        let (_, answer) = read_opening(&mut stream).await.unwrap();
        assert!(matches!(decode(&answer).unwrap(), Answer::Welcome));
        RawPeer(stream)
    }

    /// Accepts a connection, and welcomes the dialer.
    pub(crate) async fn accept(listener: &TcpListener) -> RawPeer {
        let mut stream = Stream::Plain(listener.accept().await.unwrap().0);
        read_opening(&mut stream).await.unwrap();
        send_opening(&mut stream, &Answer::Welcome).await.unwrap();
        RawPeer(stream)
    }

    /// Sends a message, and returns when it was read.
    pub(crate) async fn send(&mut self, message: &[u8]) {
        let mut frame = vec![FRAME_GOSSIP];
        frame.extend_from_slice(&(message.len() as u32).to_le_bytes());
        frame.extend_from_slice(message);
        self.0.write_all(&frame).await.unwrap();
        loop {
            // Frames of the other side stay without an answer. It closes the connection after a second.
            let (kind, _) = self.read().await.expect("an answer");
            if kind == FRAME_TAKEN || kind == FRAME_REFUSED {
                return;
            }
        }
    }

    /// `None` at the end of the connection.
    pub(crate) async fn read(&mut self) -> Option<(u8, Vec<u8>)> {
        let kind = self.0.read_u8().await.ok()?;
        let mut body = vec![0; self.0.read_u32_le().await.ok()? as usize];
        self.0.read_exact(&mut body).await.ok()?;
        Some((kind, body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes with earlier programs use the same bytes. Append fields, and never change these.
    #[test]
    fn the_bytes_of_the_openings_have_not_changed() {
        let hello = Hello { cluster: "c", node: NodeId(300), addr: "127.0.0.1:1".parse().unwrap() };
        assert_eq!(postcard::to_stdvec(&hello).unwrap(), b"\x01c\xac\x02\0\x7f\0\0\x01\x01");
        let answers = [Answer::Welcome, Answer::Refused("no")].map(|answer| postcard::to_stdvec(&answer).unwrap());
        assert_eq!(answers, [&b"\0"[..], b"\x01\x02no"]);
    }
}
