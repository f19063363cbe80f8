//! The nodes at the addresses of a remote handle: chooses one, and notices when it hangs.
//!
//! Behind a load balancer, a new connection can reach another node. So the first one to each node becomes its *probe*.

use super::config::Target;
use super::connection::{Connection, Peer};
use super::dial::{dial, in_time, no_answer};
use super::request::encoded;
use futures_util::FutureExt;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// While a call waits, a node that has sent nothing for so long gets a PING.
const SILENCE: Duration = Duration::from_secs(1);
/// New connections prefer other addresses for so long after a failure.
const AVOIDED: Duration = Duration::from_secs(10);
/// The most connections for one search for probes.
const MAX_DIALS: usize = 8;
/// After so many searches that reach only other nodes, a load balancer has given the silent one up.
const MAX_MISSES: u32 = 8;
/// Beyond so many addresses, it ignores those that the nodes announce.
const MAX_ADDRESSES: usize = 4096;
/// A further connection may take so much longer than the first.
const FOR_PROBE: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Nodes {
    target: Target,
    /// Those of the target, and then those that the nodes have announced.
    addresses: Mutex<Vec<Address>>,
    known: Mutex<BTreeMap<Peer, Node>>,
    next: AtomicUsize,
}

#[derive(Debug)]
struct Address {
    host_and_port: (String, u16),
    failed: Option<Instant>,
}

impl Address {
    fn has_failed_lately(&self) -> Option<Instant> {
        self.failed.filter(|at| at.elapsed() < AVOIDED)
    }
}

#[derive(Clone, Debug, Default)]
struct Node {
    heard: Option<Instant>,
    /// When its probe last got no answer.
    hung: Option<Instant>,
    /// Searches for a probe since it has last sent something.
    misses: u32,
    probe: Arc<tokio::sync::Mutex<Option<Probe>>>,
}

#[derive(Debug)]
struct Probe {
    connection: Connection,
    /// The call that has sent the last PING may have ended before its reply.
    awaits_reply: bool,
}

impl Probe {
    fn new(connection: Connection) -> Probe {
        Probe { connection, awaits_reply: false }
    }

    fn is_closed(&mut self) -> bool {
        if self.awaits_reply && self.connection.reply().now_or_never().is_some() {
            self.awaits_reply = false;
        }
        !self.awaits_reply && !self.connection.is_quiet()
    }

    async fn ping(&mut self) -> io::Result<()> {
        if !std::mem::replace(&mut self.awaits_reply, true) {
            self.connection.send(&encoded(&["ping"])).await?;
        }
        self.connection.reply().await.map(|_| self.awaits_reply = false)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Nodes {
    /// `first` spreads many programs over the nodes.
    pub(super) fn new(target: Target, first: usize) -> Nodes {
        let addresses = target.addrs.iter().map(|addr| Address { host_and_port: addr.clone(), failed: None });
        Nodes { addresses: Mutex::new(addresses.collect()), known: Mutex::default(), target, next: first.into() }
    }

    pub(super) fn is_given(&self, address: usize) -> bool {
        address < self.len()
    }

    /// The number of the given addresses.
    pub(super) fn len(&self) -> usize {
        self.target.addrs.len()
    }

    pub(super) fn db(&self) -> u8 {
        self.target.db
    }

    fn node(&self, peer: Peer) -> Node {
        lock(&self.known).entry(peer).or_default().clone()
    }

    pub(super) fn heard(&self, peer: Peer) {
        self.note(peer, 0);
    }

    fn note(&self, peer: Peer, misses: u32) {
        let mut known = lock(&self.known);
        let node = known.entry(peer).or_default();
        (node.heard, node.misses) = (Some(Instant::now()), misses);
    }

    pub(super) fn failed(&self, address: usize) {
        lock(&self.addresses)[address].failed = Some(Instant::now());
    }

    /// Closes the probes at addresses that are neither given, nor `announced` any more, nor in use.
    pub(super) fn forget_all_but(&self, announced: &[(u64, (String, u16))]) {
        let (mut known, addresses) = (lock(&self.known), lock(&self.addresses));
        known.retain(|peer, node| {
            self.is_given(peer.address)
                || node.heard.is_some_and(|at| at.elapsed() < AVOIDED)
                || announced.iter().any(|(_, addr)| *addr == addresses[peer.address].host_and_port)
        });
    }

    pub(super) fn has_leader_routing(&self) -> bool {
        self.target.has_leader_routing
    }

    pub(super) fn close_probes(&self) {
        lock(&self.known).clear();
    }

    /// The addresses take turns. If all have failed lately, it is the one that failed first.
    pub(super) fn choose(&self) -> usize {
        let (first, addresses) = (self.next.fetch_add(1, Relaxed) % self.len(), lock(&self.addresses));
        (first..self.len())
            .chain(0..first)
            .min_by_key(|address| addresses[*address].has_failed_lately())
            .unwrap_or(first)
    }

    /// The best address for a connection to this node: a given one that reaches only that node, the `announced` one, or
    /// a given one that may reach it. It leaves out those that have failed lately.
    pub(super) fn address_for(&self, node: u64, announced: Option<(String, u16)>) -> Option<usize> {
        let (known, mut addresses) = (lock(&self.known), lock(&self.addresses));
        let announced = announced.and_then(|host_and_port| {
            let found = addresses.iter().position(|address| address.host_and_port == host_and_port);
            found.or_else(|| {
                (addresses.len() < MAX_ADDRESSES).then(|| {
                    addresses.push(Address { host_and_port, failed: None });
                    addresses.len() - 1
                })
            })
        });
        let behind =
            |address| Vec::from_iter(known.keys().filter(|peer| peer.address == address).map(|peer| peer.node));
        let first = self.next.fetch_add(1, Relaxed) % self.len();
        let given = || (first..self.len()).chain(0..first);
        let (own, shared) = (given().filter(|a| behind(*a) == [node]), given().filter(|a| behind(*a).len() != 1));
        own.chain(announced).chain(shared).find(|address| addresses[*address].has_failed_lately().is_none())
    }

    async fn dial(&self, address: usize) -> io::Result<Connection> {
        let host_and_port = lock(&self.addresses)[address].host_and_port.clone();
        dial(&self.target, address, &host_and_port).await
    }

    /// The error names the address. Its kind is `PermissionDenied` if another attempt cannot help.
    pub(super) async fn open(&self, address: usize, until: Instant) -> io::Result<Connection> {
        let (host, port) = lock(&self.addresses)[address].host_and_port.clone();
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{host}:{port}: {error}"));
        let began = Instant::now();
        let mut connection = self.dial(address).await.map_err(named)?;
        let patience = began.elapsed() + FOR_PROBE;
        for _ in 0..MAX_DIALS {
            let Ok(mut probe) = self.node(connection.peer).probe.try_lock_owned() else { break };
            if probe.as_mut().is_some_and(|probe| !probe.is_closed()) {
                break;
            }
            let patience = patience.min(until.saturating_duration_since(Instant::now()) / 4);
            // The node may have no room for a further client, or the next one may hang.
            let Ok(Ok(further)) = timeout(patience, self.dial(address)).await else { break };
            *probe = Some(Probe::new(std::mem::replace(&mut connection, further)));
        }
        Ok(connection)
    }

    /// Returns when the node hangs, or its machine is gone. Otherwise its system would close our connection.
    pub(super) async fn silence(&self, peer: Peer) -> io::Error {
        let began = Instant::now();
        loop {
            sleep(SILENCE).await;
            let mut probe = self.node(peer).probe.lock_owned().await;
            let Node { heard, hung, misses, .. } = self.node(peer);
            if hung > heard.max(Some(began)) {
                return no_answer();
            }
            if heard.is_some_and(|at| at.elapsed() < SILENCE) {
                continue;
            }
            probe.take_if(Probe::is_closed);
            let asked = match &mut *probe {
                Some(probe) => in_time(probe.ping()).await,
                None if misses >= MAX_MISSES => Err(no_answer()),
                None => self.find_probe(peer).await.map(|found| *probe = found),
            };
            match asked {
                Err(error) if is_silence(error.kind()) => {
                    (*probe, lock(&self.known).entry(peer).or_default().hung) = (None, Some(Instant::now()));
                    return error;
                }
                Ok(()) if probe.is_none() => self.note(peer, misses + 1),
                _ => self.heard(peer),
            }
        }
    }

    async fn find_probe(&self, peer: Peer) -> io::Result<Option<Probe>> {
        for _ in 0..MAX_DIALS {
            let connection = self.dial(peer.address).await?;
            if connection.peer == peer {
                return Ok(Some(Probe::new(connection)));
            }
        }
        Ok(None)
    }
}

fn is_silence(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)
}
