//! Accepts connections, performs the handshake and starts reading.
//!
//! ```text
//!   accepted --> unauthenticated (few; a new one closes the oldest) --handshake--> authenticated (own limit) --> read
//! ```
//!
//! Separate limits prevent unauthenticated connections from taking the place of a peer.

use super::claims::{Claim, is_copy};
use super::frames::StreamEnd;
use super::reader::{read_frames, send_heartbeats};
use super::stats::add;
use super::wire::{
    Answer, Appendix, ConnNumber, END_REPORT, HandshakeError, Hello, MAX_REASON_BYTES, Periods, Reject, VERSIONS,
    after_hello, channel_from_code, cut, decode_handshake, read_handshake, send_handshake, within,
};
use super::{MAX_ADDRESS_BYTES, MAX_PEERS, PeerEvent, Shared, fenced, is_fenced, stopping};
use crate::net::unauthenticated::{Replacement, UnauthenticatedLimit, UnauthenticatedSlot};
use crema_core::version::CLUSTER_VERSION;
use crema_core::{NodeId, Process};
use crema_gossip::secure::Stream;
use crema_shard::Channel;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Beyond this number of closing connections, no more are accepted.
const MAX_CLOSING: usize = 256;

pub(super) async fn run_acceptor(shared: Arc<Shared>, listener: TcpListener) {
    let options = shared.options;
    let places = Arc::new(Semaphore::new(options.max_incoming));
    let unproven = UnauthenticatedLimit::new(options.max_unproven, options.max_unproven_of_one);
    let most = options.max_incoming + options.max_unproven + MAX_CLOSING;
    let mut shutdown = shared.shutdown.clone();
    let mut readers = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = stopping(&mut shutdown) => break,
            Some(_) = readers.join_next() => continue,
            accepted = listener.accept(), if readers.len() < most => accepted,
        };
        let (stream, addr) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Prevents a busy loop when file descriptors run out.
                tracing::debug!(%error, "accept failed");
                sleep(Duration::from_millis(20)).await;
                continue;
            }
        };
        let slot = unproven.admit(addr.ip());
        let (shared, places) = (shared.clone(), places.clone());
        readers.spawn(async move {
            let _counted = Counted::new(shared.clone());
            serve_incoming(shared, stream, addr, slot, places).await;
        });
        // Lets a replaced connection close before the next one takes a descriptor.
        tokio::task::yield_now().await;
    }
    // First close the port, so that no peer waits in the backlog of a stopping process.
    drop(listener);
    readers.shutdown().await;
}

struct Counted(Arc<Shared>);

impl Counted {
    pub(super) fn new(shared: Arc<Shared>) -> Counted {
        shared.stats.incoming.fetch_add(1, Ordering::Relaxed);
        Counted(shared)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.stats.incoming.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Lists a peer in [`super::Callers`] while its connection is open.
struct Caller {
    shared: Arc<Shared>,
    peer: NodeId,
    addr: Arc<str>,
}

impl Caller {
    fn new(shared: Arc<Shared>, peer: NodeId, addr: &str) -> Caller {
        let addr: Arc<str> = addr.into();
        shared.callers.send_if_modified(|callers| {
            let room = callers.len() < MAX_PEERS || callers.contains_key(&peer);
            room && callers.insert(peer, addr.clone()).as_ref() != Some(&addr)
        });
        Caller { shared, peer, addr }
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.shared.callers.send_if_modified(|callers| {
            // Another incarnation of the node may have connected in the meantime.
            let own = callers.get(&self.peer).is_some_and(|addr| Arc::ptr_eq(addr, &self.addr));
            own && callers.remove(&self.peer).is_some()
        });
    }
}

enum Accepted {
    Stream { claim: Claim, channel: Channel, addr: String, place: OwnedSemaphorePermit },
    EndReport(NodeId, Process),
}

struct Greeted {
    stream: Stream,
    claim: Claim,
    channel: Channel,
    addr: String,
    place: OwnedSemaphorePermit,
}

async fn serve_incoming(
    shared: Arc<Shared>,
    tcp: TcpStream,
    addr: SocketAddr,
    (slot, replacement): (UnauthenticatedSlot, Replacement),
    places: Arc<Semaphore>,
) {
    let greeted = tokio::select! {
        biased;
        greeted = greet_elsewhere(&shared, tcp, addr, &places) => greeted,
        () = replacement.wait() => {
            add(&shared.stats.over_limit, 1);
            if let Some(left_out) = shared.accept_log.allow() {
                tracing::warn!(%addr, left_out, "too many unauthenticated connections: closing the oldest");
            }
            return;
        }
    };
    drop(slot);
    let Some(Greeted { mut stream, mut claim, channel, addr: reached_at, place: _place }) = greeted else { return };
    let mut fences = shared.fences.clone();
    let mut shutdown = shared.shutdown.clone();
    // Accept this connection only after older ones have ended and their frames are with the driver.
    let active = tokio::select! {
        biased;
        () = stopping(&mut shutdown) => false,
        active = claim.wait_active() => active,
    };
    if !active {
        return;
    }
    let ((peer, incarnation), number, process) = (claim.key(), claim.number(), claim.process());
    let limit = shared.options.handshake_timeout;
    let welcome = Answer::Welcome { node: shared.node, process: shared.process };
    if !matches!(
        timeout(limit, send_handshake(&mut stream, &(welcome, CLUSTER_VERSION, Appendix::own(shared.nonce)))).await,
        Ok(Ok(()))
    ) {
        return;
    }
    // Dropped before the claim, so that an older connection never removes the address of a newer one.
    let _caller = (channel == Channel::Urgent).then(|| Caller::new(shared.clone(), peer, &reached_at));
    let heard = claim.heard();
    let proofs = [stream.proofs()];
    let (from, mut to) = tokio::io::split(stream);
    let end = tokio::select! {
        biased;
        () = claim.ended() => None,
        () = fenced(&mut fences, peer, incarnation) => None,
        () = stopping(&mut shutdown) => None,
        () = shared.security.revoked(&proofs) => None,
        () = send_heartbeats(&shared, &mut to, peer, incarnation, channel) => None,
        end = read_frames(&shared, from, peer, process, channel, heard) => Some(end),
    };
    match end {
        Some(StreamEnd::Oversize(_)) => add(&shared.stats.oversize, 1),
        Some(StreamEnd::Unpackable) => add(&shared.stats.unpackable, 1),
        _ => {}
    }
    let why = end.map_or_else(|| "closed by this node".to_owned(), |e| e.to_string());
    tracing::debug!(%peer, %incarnation, ?channel, ?number, why, "incoming stream ended");
}

/// Anyone can cause the cryptography of a handshake, so it does not run on the core thread.
async fn greet_elsewhere(
    shared: &Arc<Shared>,
    tcp: TcpStream,
    addr: SocketAddr,
    places: &Arc<Semaphore>,
) -> Option<Greeted> {
    let (ours, places) = (shared.clone(), places.clone());
    // If this task ends, the set ends that one.
    let mut greeting = JoinSet::new();
    greeting.spawn_on(async move { greet(&ours, tcp, addr, &places).await }, &shared.handshakes);
    greeting.join_next().await?.ok()?
}

/// On failure, returns `None` after sending the reason to a peer.
async fn greet(shared: &Arc<Shared>, tcp: TcpStream, addr: SocketAddr, places: &Arc<Semaphore>) -> Option<Greeted> {
    let limit = shared.options.handshake_timeout;
    // Load balancers and `crema doctor` close the connection without a word, to see whether the port is open.
    let mut is_probe = false;
    let accepted = within(limit, async {
        tcp.set_nodelay(true)?;
        is_probe = tcp.peek(&mut [0]).await? == 0;
        let mut stream = shared.security.accept(tcp).await?;
        let accepted = accept_hello(shared, &mut stream, places).await?;
        Ok((stream, accepted))
    });
    match accepted.await {
        Ok((stream, Ok(Accepted::Stream { claim, channel, addr, place }))) => {
            Some(Greeted { stream, claim, channel, addr, place })
        }
        Ok((mut stream, Ok(Accepted::EndReport(peer, process)))) => {
            tracing::info!(%peer, ?process, "the process of a peer has ended");
            if shared.push(vec![PeerEvent::Ended { peer, process }].into()).await.is_ok() {
                let welcome = Answer::Welcome { node: shared.node, process: shared.process };
                let _ = timeout(
                    limit,
                    send_handshake(&mut stream, &(welcome, CLUSTER_VERSION, Appendix::own(shared.nonce))),
                )
                .await;
            }
            None
        }
        Ok((mut stream, Err((reject, text)))) => {
            add(&shared.stats.handshakes_rejected, 1);
            add(&shared.stats.duplicates, (reject == Reject::Duplicate).into());
            if let Some(left_out) = shared.accept_log.allow() {
                tracing::warn!(%addr, ?reject, text, left_out, "rejected a connection from a peer");
            }
            let answer = Answer::Reject { code: reject as u8, text: cut(&text, MAX_REASON_BYTES) };
            let _ = timeout(limit, send_handshake(&mut stream, &answer)).await;
            None
        }
        Err(error) => {
            let counter = match error {
                HandshakeError::TimedOut => &shared.stats.handshakes_timed_out,
                HandshakeError::Untrusted(_) => &shared.stats.unauthenticated,
                _ => &shared.stats.garbage,
            };
            add(counter, 1);
            if !is_probe && let Some(left_out) = shared.accept_log.allow() {
                tracing::warn!(%addr, %error, left_out, "closed an incoming connection: the handshake failed");
            }
            None
        }
    }
}

/// The inner error is sent to the dialer.
async fn accept_hello(
    shared: &Arc<Shared>,
    stream: &mut Stream,
    places: &Arc<Semaphore>,
) -> Result<Result<Accepted, (Reject, String)>, HandshakeError> {
    let body = match read_handshake(stream).await {
        Err(HandshakeError::Version(theirs)) => {
            let text = format!("this node speaks {VERSIONS} of the protocol between nodes, not {theirs}");
            return Ok(Err((Reject::Version, text)));
        }
        body => body?,
    };
    let hello: Hello<'_> = decode_handshake(&body)?;
    let channel = channel_from_code(hello.channel);
    if channel.is_none() && hello.channel != END_REPORT {
        return Err(HandshakeError::Garbage("unknown channel"));
    }
    if hello.addr.len() > MAX_ADDRESS_BYTES {
        return Err(HandshakeError::Garbage("overlong address"));
    }
    let (addr, appendix) = (hello.addr.to_owned(), after_hello(&body));
    let is_fenced = is_fenced(&shared.fences.borrow(), hello.from, hello.incarnation);
    let refusal = if hello.cluster != shared.cluster {
        Some((Reject::Cluster, format!("this is cluster {:?}, not {:?}", shared.cluster, hello.cluster)))
    } else if hello.to != shared.node {
        Some((Reject::Target, format!("this is node {}, not {}", shared.node, hello.to)))
    } else if !stream.is_from(hello.from) {
        Some((Reject::Certificate, format!("the certificate is not that of node {}", hello.from)))
    } else if hello.knows < shared.cluster_version.load(Ordering::Relaxed) {
        let version = shared.cluster_version.load(Ordering::Relaxed);
        let text = format!("the cluster uses version {version}, and this program knows version {}", hello.knows);
        Some((Reject::Version, text))
    } else if let Err(conflict) = appendix.check() {
        Some((Reject::Version, conflict.to_string()))
    } else if !hello.periods.fit(Periods::own()) {
        Some((Reject::Periods, format!("the lease and promise of the two programs do not fit: {:?}", Periods::own())))
    } else if (hello.from, hello.incarnation) == (shared.node, shared.process.incarnation) {
        Some((Reject::Duplicate, format!("node {} runs here, with the same data directory", shared.node)))
    } else if hello.from == shared.node {
        Some((Reject::OwnId, format!("node id {} belongs to this process", shared.node)))
    } else if is_fenced {
        Some((Reject::Fenced, format!("a newer incarnation of node {} is registered", hello.from)))
    } else {
        None
    };
    if let Some(refusal) = refusal {
        return Ok(Err(refusal));
    }
    let ConnNumber { boot, counter } = hello.number;
    let Some(channel) = channel else {
        if is_copy(shared, (hello.from, hello.incarnation), boot, appendix.nonce) {
            return Ok(Err((Reject::Duplicate, format!("the process was a copy of node {}", hello.from))));
        }
        return Ok(Ok(Accepted::EndReport(hello.from, Process { incarnation: hello.incarnation, boot })));
    };
    let Ok(place) = places.clone().try_acquire_owned() else {
        add(&shared.stats.over_limit, 1);
        return Ok(Err((Reject::Busy, "too many peer connections".to_owned())));
    };
    let claim = Claim::stream(shared, (hello.from, hello.incarnation), channel, hello.number, appendix.nonce);
    Ok(claim.map(|claim| Accepted::Stream { claim, channel, addr, place }).map_err(|reject| {
        let text = match reject {
            Reject::Stale => format!("connection {counter} of start {boot} is older than a known one"),
            Reject::Duplicate => format!("node {} is connected already, with the same data directory", hello.from),
            _ => "too many incarnations".to_owned(),
        };
        (reject, text)
    }))
}
