//! The nodes at the addresses of a remote handle: chooses one, connects to it, and notices when it hangs.

use super::command::Command;
use super::config::Target;
use super::connection::Connection;
use super::errors::text_of;
use super::request::Request;
use crate::net::tls::Stream;
use crate::resp::shared::RUST_CLIENT;
use rustls::pki_types::ServerName;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// For a connection with its login, and for the answer to a probe.
const PATIENCE: Duration = Duration::from_secs(2);
/// While a call waits, a node that has sent nothing for so long gets a probe.
const SILENCE: Duration = Duration::from_secs(1);
/// New connections prefer other nodes for so long after a failure.
const AVOIDED: Duration = Duration::from_secs(10);
/// The system finds idle connections to a restarted machine in about this time.
const KEEPALIVE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Nodes {
    target: Target,
    all: Vec<Node>,
    next: AtomicUsize,
}

#[derive(Debug, Default)]
struct Node {
    times: Mutex<Times>,
    /// One probe at a time.
    probe: tokio::sync::Mutex<Option<Connection>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Times {
    heard: Option<Instant>,
    failed: Option<Instant>,
    /// When a probe last got no answer.
    hung: Option<Instant>,
}

impl Nodes {
    /// `first` spreads many programs over the nodes.
    pub(super) fn new(target: Target, first: usize) -> Nodes {
        Nodes { all: target.addrs.iter().map(|_| Node::default()).collect(), target, next: first.into() }
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    fn times(&self, node: usize) -> MutexGuard<'_, Times> {
        self.all[node].times.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn heard(&self, node: usize) {
        self.times(node).heard = Some(Instant::now());
    }

    pub(super) fn failed(&self, node: usize) {
        self.times(node).failed = Some(Instant::now());
    }

    /// The nodes take turns. If all have failed lately, it is the one that failed first.
    pub(super) fn choose(&self) -> usize {
        let first = self.next.fetch_add(1, Relaxed) % self.len();
        let failed = |node: &usize| self.times(*node).failed.filter(|at| at.elapsed() < AVOIDED);
        (first..self.len()).chain(0..first).min_by_key(failed).unwrap_or(first)
    }

    /// The error names the address. Its kind is `PermissionDenied` if another attempt cannot help.
    pub(super) async fn open(&self, node: usize) -> io::Result<Connection> {
        let (host, port) = &self.target.addrs[node];
        let opened = timeout(PATIENCE, self.log_in(node)).await.unwrap_or_else(|_| Err(no_answer()));
        opened.map_err(|error| io::Error::new(error.kind(), format!("{host}:{port}: {error}")))
    }

    async fn log_in(&self, node: usize) -> io::Result<Connection> {
        let (host, port) = &self.target.addrs[node];
        let tcp = TcpStream::connect((host.as_str(), *port)).await?;
        crate::net::prepare_socket(&tcp, KEEPALIVE)?;
        let for_good = |error: io::Error| match error.kind() {
            ErrorKind::InvalidData => io::Error::new(ErrorKind::PermissionDenied, error),
            _ => error,
        };
        let socket: Box<dyn Stream> = match &self.target.tls {
            None => Box::new(tcp),
            Some(tls) => {
                let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
                Box::new(tokio_rustls::TlsConnector::from(tls.clone()).connect(name, tcp).await.map_err(for_good)?)
            }
        };
        let login = self.target.login.iter().flat_map(|(user, password)| ["auth", user, password.expose()]);
        let hello = Command::new("hello").arg(2).args(login).args(["setname", RUST_CLIENT]);
        let mut connection = Connection::new(socket, node);
        match ask(&mut connection, &hello).await.map_err(for_good)? {
            Some(text)
                if ["WRONGPASS", "NOAUTH", "ERR this port needs TLS"].iter().any(|start| text.starts_with(start)) =>
            {
                Err(io::Error::new(ErrorKind::PermissionDenied, text))
            }
            Some(text) => Err(io::Error::new(ErrorKind::ConnectionRefused, text)),
            None => Ok(connection),
        }
    }

    /// Returns when the node hangs, or its machine is gone. Otherwise its system would close our connection.
    pub(super) async fn silence(&self, node: usize) -> io::Error {
        let began = Instant::now();
        loop {
            sleep(SILENCE).await;
            let mut probe = self.all[node].probe.lock().await;
            let Times { heard, hung, .. } = *self.times(node);
            if hung > heard.max(Some(began)) {
                return no_answer();
            }
            if heard.is_some_and(|at| at.elapsed() < SILENCE) {
                continue;
            }
            // A cancelled probe leaves no connection.
            let asked = async {
                let mut connection = match probe.take().and_then(|mut kept| kept.is_quiet().then_some(kept)) {
                    Some(connection) => connection,
                    None => self.log_in(node).await?,
                };
                ask(&mut connection, &Command::new("ping")).await.map(|_| connection)
            };
            match timeout(PATIENCE, asked).await.unwrap_or_else(|_| Err(no_answer())) {
                Err(error) if is_silence(error.kind()) => {
                    self.times(node).hung = Some(Instant::now());
                    return error;
                }
                answered => *probe = answered.ok(),
            }
            self.heard(node);
        }
    }
}

/// Returns the text of an error reply.
async fn ask(connection: &mut Connection, command: &Command) -> io::Result<Option<String>> {
    connection.send(&Request::of_own_connection(command).map_err(io::Error::other)?.bytes).await?;
    Ok(text_of(&connection.reply().await?))
}

fn is_silence(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)
}

pub(super) fn no_answer() -> io::Error {
    io::Error::new(ErrorKind::TimedOut, "the node has not answered in time")
}
