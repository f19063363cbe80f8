//! The peer task: connects all streams of a peer and reconnects when one breaks.
//!
//! ```text
//!  dialing, one address after another --> link up --> (broken, fenced, moved) --> link down --> pause --> dialing ...
//!                                                                     no address: the task ends
//! ```

use super::claims::Claim;
use super::link::PeerLink;
use super::stats::add;
use super::wire::{
    Answer, Appendix, ConnNumber, HandshakeError, Hello, MAX_REASON_BYTES, Nonce, Periods, Reject, after_answer, cut,
    decode_handshake, read_handshake, send_handshake, within,
};
use super::writer::run_writer;
use super::{Callers, PeerEvent, PeerTasks, Reach, Shared, fenced, is_fenced, stopping};
use crate::clock;
use crema_core::version::CLUSTER_VERSION;
use crema_core::{Incarnation, NodeId, Process};
use crema_gossip::secure::{Security, Stream};
use crema_shard::Channel;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// IP addresses tried per host name.
const MAX_RESOLVED: usize = 4;

/// A node that starts at a new address waits at most this long for the old one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The process that has answered a [`Hello`].
type Answered = (Process, Option<Nonce>);

type Streams = [Stream; Channel::ALL.len()];

async fn dial_all(shared: &Arc<Shared>, peer: NodeId, address: &str) -> Result<(Streams, Claim), HandshakeError> {
    let limit = shared.options.handshake_timeout;
    let resolved = within(limit, async { Ok(tokio::net::lookup_host(address).await?) }).await?;
    let mut raft = Err(HandshakeError::NoAddress);
    for addr in resolved.take(MAX_RESOLVED) {
        raft = dial(shared, peer, addr, Channel::Urgent).await.map(|(stream, answered)| (stream, answered, addr));
        if raft.is_ok() {
            break;
        }
    }
    let (raft, answered @ (process, nonce), addr) = raft?;
    // Use the same IP address: a host name can resolve to several machines.
    let (requests, of_requests) = dial(shared, peer, addr, Channel::Data).await?;
    let (snapshot, of_snapshot) = dial(shared, peer, addr, Channel::Snapshot).await?;
    if answered != of_requests || answered != of_snapshot {
        return Err(HandshakeError::Torn);
    }
    if is_fenced(&shared.fences.borrow(), peer, process.incarnation) {
        return Err(HandshakeError::FencedPeer);
    }
    let claim = Claim::link(shared, (peer, process.incarnation), process.boot, nonce);
    let mut claim = claim.map_err(|reject| match reject {
        Reject::Duplicate => HandshakeError::Duplicate,
        Reject::Stale => HandshakeError::EarlierBoot,
        _ => HandshakeError::Crowded,
    })?;
    // All frames of an earlier process must reach the driver before the `Up` of this one.
    if !within(limit, async { Ok(claim.wait_active().await) }).await? {
        return Err(HandshakeError::EarlierBoot);
    }
    Ok(([raft, requests, snapshot], claim))
}

/// The caller sets the time limit.
pub(super) async fn connect(addr: SocketAddr) -> Result<TcpStream, HandshakeError> {
    let stream = TcpStream::connect(addr).await?;
    // If the system picks the dialed port as our local port, TCP connects the socket to itself and blocks the port.
    if stream.local_addr()? == stream.peer_addr()? {
        return Err(HandshakeError::OwnSocket);
    }
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn dial(
    shared: &Shared,
    peer: NodeId,
    addr: SocketAddr,
    channel: Channel,
) -> Result<(Stream, Answered), HandshakeError> {
    let limit = shared.options.handshake_timeout;
    let stream = within(limit, connect(addr)).await?;
    let counter = shared.next_number.fetch_add(1, Ordering::Relaxed);
    let hello = Hello {
        cluster: &shared.cluster,
        from: shared.node,
        incarnation: shared.process.incarnation,
        to: peer,
        channel: channel as u8,
        number: ConnNumber { boot: shared.process.boot, counter },
        addr: &shared.addr,
        knows: CLUSTER_VERSION,
        periods: Periods::own(),
    };
    let least_version = shared.cluster_version.load(Ordering::Relaxed);
    within(limit, handshake(stream, &hello, Some(shared.nonce), &shared.security, least_version)).await
}

/// Whether a process of this incarnation runs at `address`. Such a process rejects the hello, and reports a duplicate.
pub(crate) async fn answers_as(
    cluster: &str,
    (node, incarnation): (NodeId, Incarnation),
    address: &str,
    security: &Security,
) -> bool {
    let hello = Hello {
        cluster,
        from: node,
        incarnation,
        to: node,
        channel: Channel::Urgent as u8,
        number: ConnNumber::default(),
        addr: "",
        knows: CLUSTER_VERSION,
        periods: Periods::own(),
    };
    let ask_all = async {
        for addr in tokio::net::lookup_host(address).await.into_iter().flatten().take(MAX_RESOLVED) {
            let answer = async { handshake(connect(addr).await?, &hello, None, security, 0).await };
            if let Err(HandshakeError::Rejected { code: Some(Reject::Duplicate), .. }) = answer.await {
                return true;
            }
        }
        false
    };
    timeout(PROBE_TIMEOUT, ask_all).await.unwrap_or(false)
}

/// Returns the process that has answered. The caller sets the time limit.
pub(super) async fn handshake(
    tcp: TcpStream,
    hello: &Hello<'_>,
    nonce: Option<Nonce>,
    security: &Security,
    least_version: u32,
) -> Result<(Stream, Answered), HandshakeError> {
    let mut stream = security.connect(tcp, Some(hello.to)).await?;
    match nonce {
        Some(nonce) => send_handshake(&mut stream, &(hello, Appendix::own(nonce))).await?,
        None => send_handshake(&mut stream, hello).await?,
    }
    let body = read_handshake(&mut stream).await?;
    let (knows, appendix) = after_answer(&body);
    match decode_handshake(&body)? {
        Answer::Welcome { node, .. } if node != hello.to => Err(HandshakeError::WrongNode(node)),
        Answer::Welcome { .. } if knows < least_version => Err(HandshakeError::OldProgram(knows)),
        Answer::Welcome { process, .. } => appendix.check().map(|()| (stream, (process, appendix.nonce))),
        Answer::Reject { code, text } => Err(HandshakeError::Rejected {
            code: Reject::from_code(code),
            text: cut(text, MAX_REASON_BYTES).to_owned(),
        }),
    }
}

/// Varies `base` by a quarter, so that nodes do not reconnect all at once.
pub(super) fn jittered(base: Duration) -> Duration {
    let random = f64::from(getrandom::u32().unwrap_or(u32::MAX / 2)) / f64::from(u32::MAX);
    base.mul_f64(0.75 + random / 2.0)
}

pub(super) async fn run_peer(
    shared: Arc<Shared>,
    tasks: Weak<PeerTasks>,
    peer: NodeId,
    mut reach: watch::Receiver<Reach>,
) {
    let mut shutdown = shared.shutdown.clone();
    let options = shared.options;
    let mut backoff = options.backoff_min;
    let mut had_link = false;
    let mut callers = shared.callers.subscribe();
    loop {
        let targets = reach.borrow_and_update().addresses.clone();
        if targets.is_empty() {
            let Some(tasks) = tasks.upgrade() else { return };
            let mut tasks = tasks.lock().expect("no panic while held");
            // `set_reach` holds the same lock, so no address can be added before the removal.
            if reach.borrow().addresses.is_empty() {
                tasks.remove(&peer);
                return;
            }
            continue;
        }
        let call = callers.borrow().get(&peer).cloned();
        let dialed = tokio::select! {
            biased;
            () = stopping(&mut shutdown) => return,
            changed = other_addresses(&mut reach, &targets) => {
                if changed.is_err() {
                    return;
                }
                backoff = options.backoff_min;
                continue;
            }
            dialed = dial_any(&shared, peer, &targets) => dialed,
        };
        match dialed {
            Ok((address, streams, claim)) => {
                add(&shared.stats.links_up, 1);
                *shared.version_refusal.lock().expect("no panic while held") = None;
                if had_link {
                    add(&shared.stats.reconnects, 1);
                }
                had_link = true;
                let since = clock::mono();
                let again = run_link(&shared, claim, streams, &address, &mut reach).await;
                if !again {
                    return;
                }
                if clock::mono().since(since) >= options.backoff_max {
                    backoff = options.backoff_min;
                }
            }
            Err(refusal) => {
                if let Some(event) = refusal
                    && shared.push(vec![event].into()).await.is_err()
                {
                    return;
                }
            }
        }
        let pause = jittered(backoff);
        backoff = (backoff * 2).min(options.backoff_max);
        tokio::select! {
            biased;
            () = stopping(&mut shutdown) => return,
            changed = other_addresses(&mut reach, &targets) => {
                if changed.is_err() {
                    return;
                }
                backoff = options.backoff_min;
            }
            () = sleep(pause) => {}
            () = calls_again(&mut callers, peer, call) => {}
        }
    }
}

/// Waits for another connection from `peer` than `known`. A peer that has returned is dialed at once.
async fn calls_again(callers: &mut watch::Receiver<Callers>, peer: NodeId, known: Option<Arc<str>>) {
    let is_new = |call: &Arc<str>| known.as_ref().is_none_or(|known| !Arc::ptr_eq(known, call));
    let _ = callers.wait_for(|all| all.get(&peer).is_some_and(is_new)).await;
}

async fn other_addresses(reach: &mut watch::Receiver<Reach>, known: &[String]) -> Result<(), watch::error::RecvError> {
    reach.wait_for(|now| now.addresses != known).await.map(drop)
}

/// The error has an event if the peer has refused this process as such.
async fn dial_any(
    shared: &Arc<Shared>,
    peer: NodeId,
    targets: &[String],
) -> Result<(String, Streams, Claim), Option<PeerEvent>> {
    let mut refusal = None;
    for target in targets {
        match dial_all(shared, peer, target).await {
            Ok((streams, claim)) => return Ok((target.clone(), streams, claim)),
            Err(error) => {
                add(&shared.stats.dials_failed, 1);
                refusal = match error {
                    HandshakeError::Rejected { code: Some(Reject::Fenced), .. } => Some(PeerEvent::Fenced { by: peer }),
                    HandshakeError::Rejected { code: Some(Reject::Duplicate | Reject::Stale), .. } => {
                        Some(PeerEvent::Duplicate { by: peer })
                    }
                    _ => refusal,
                };
                if let Some(why) = error.about_versions() {
                    let text = format!("node {peer} runs a program that does not fit this one: {why}");
                    *shared.version_refusal.lock().expect("no panic while held") = Some(text);
                }
                if let HandshakeError::Rejected { .. }
                | HandshakeError::Duplicate
                | HandshakeError::WrongNode(_)
                | HandshakeError::Version(_)
                | HandshakeError::OldProgram(_)
                | HandshakeError::OtherFingerprint(_)
                | HandshakeError::Untrusted(_) = error
                {
                    if let Some(left_out) = shared.dial_log.allow() {
                        tracing::warn!(%peer, address = ?target, %error, left_out, "the handshake with a peer failed");
                    }
                } else {
                    tracing::debug!(%peer, address = ?target, %error, "cannot connect to a peer");
                }
            }
        }
    }
    Err(refusal)
}

/// Waits until the link to `address` must close, as described in [`Reach`].
async fn unwanted(reach: &mut watch::Receiver<Reach>, address: &str) {
    let mut registered: Option<String> = None;
    let unwanted = |now: &Reach| {
        let pinned = now.pinned.is_some() && (registered.is_none() || registered == now.pinned);
        if now.pinned.is_some() {
            registered.clone_from(&now.pinned);
        }
        let named = now.addresses.iter().any(|a| a == address);
        now.addresses.is_empty() || !(named || pinned)
    };
    let _ = reach.wait_for(unwanted).await;
}

/// Returns whether to reconnect.
async fn run_link(
    shared: &Arc<Shared>,
    mut claim: Claim,
    streams: Streams,
    address: &str,
    reach: &mut watch::Receiver<Reach>,
) -> bool {
    let (peer, process) = (claim.key().0, claim.process());
    let Process { incarnation, boot } = process;
    let mut shutdown = shared.shutdown.clone();
    let mut fences = shared.fences.clone();
    let link = PeerLink::new(peer, incarnation, &shared.options, shared.stats.clone());
    // Clones of the link must see its end, even if this task is aborted.
    let _closer = CloseOnDrop(link.clone());
    let at = streams[0].peer_addr();
    let proofs: Vec<_> = streams.iter().map(Stream::proofs).collect();
    let mut writers = JoinSet::new();
    for (channel, stream) in Channel::ALL.into_iter().zip(streams) {
        writers.spawn(run_writer(shared.clone(), stream, link.clone(), channel));
    }
    if shared.push(vec![PeerEvent::Up { peer, process, link: link.clone() }].into()).await.is_err() {
        return false;
    }
    shared.connected.send_modify(|connected| connected.extend(at.ok().map(|at| (peer, at))));
    tracing::info!(%peer, %incarnation, boot, address, "link up");
    let why = tokio::select! {
        biased;
        () = stopping(&mut shutdown) => {
            link.drain();
            let all = async { while writers.join_next().await.is_some() {} };
            let _ = timeout(shared.options.flush_timeout, all).await;
            return false;
        }
        () = unwanted(reach, address) => "the peer has another address or none".to_owned(),
        () = fenced(&mut fences, peer, incarnation) => "this incarnation of the peer is fenced".to_owned(),
        () = claim.ended() => "a later start of this incarnation has connected".to_owned(),
        () = shared.security.revoked(&proofs) => "its cluster key or certificate authority was removed".to_owned(),
        end = writers.join_next() => match end {
            Some(Ok(end)) => end.to_string(),
            Some(Err(panic)) => panic.to_string(),
            None => "no writer".to_owned(),
        },
    };
    shared.connected.send_modify(|connected| _ = connected.remove(&peer));
    link.close();
    writers.shutdown().await;
    tracing::info!(%peer, %incarnation, boot, why, "link down");
    // `claim` is dropped after this, so frames of a later process arrive after `Down`.
    shared.push(vec![PeerEvent::Down { peer }].into()).await.is_ok()
}

struct CloseOnDrop(PeerLink);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}
