//! The parent process of a node. It passes requests to stop on, waits for the node's end, and reports that to the other
//! nodes.
//!
//! ```text
//!   crema start -----------> 1 child  `crema start ... --stop-with-stdin`
//!   crema dev --processes -> n children
//!
//!   parent --- a byte for each request to stop ------------------> child     standard input of the child is a socket
//!          <-- its EndReport, each time when its peers change ----
//!
//!   the child ends ---> the parent sends the EndReport to the peers, and returns the exit status
//!   the parent ends --> the socket closes, and the child kills itself
//! ```
//!
//! `docs/design/consensus.md` describes what the other nodes do with the report.

use crate::peers::end_report::{EndReport, EndReports};
use crema_gossip::secure::Security;
use rustix::process::{Pid, Signal, getpid, kill_process};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Command, ExitStatus, Stdio};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

/// Capacity of a queue of requests to stop.
pub(super) const STOPS: usize = 8;

/// A request to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Stop {
    /// Like SIGTERM: other nodes take over first.
    Planned = b'p',
    /// Without waiting for other nodes.
    Now = b'n',
}

/// A node in a child process.
#[derive(Debug)]
pub(super) struct Child {
    process: tokio::process::Child,
    socket: UnixStream,
}

impl Child {
    /// Starts `command`, which needs the flag `--stop-with-stdin`. Dropping the child kills it.
    pub(super) fn spawn(mut command: Command) -> io::Result<Child> {
        let (socket, theirs) = std::os::unix::net::UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        command.stdin(Stdio::from(OwnedFd::from(theirs)));
        let process = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
        Ok(Child { process, socket: UnixStream::from_std(socket)? })
    }

    /// `None` if it has ended.
    pub(super) fn pid(&self) -> Option<Pid> {
        self.process.id().and_then(|id| Pid::from_raw(id as i32))
    }

    /// Passes requests to stop on to the child until it ends. Returns its exit status, and the report for other nodes.
    pub(super) async fn wait(
        mut self,
        stops: &mut mpsc::Receiver<Stop>,
    ) -> io::Result<(ExitStatus, Option<EndReport>)> {
        let (from, mut to) = self.socket.into_split();
        let latest = tokio::spawn(follow(from));
        let status = loop {
            tokio::select! {
                status = self.process.wait() => break status?,
                Some(stop) = stops.recv() => {
                    let _ = to.write_all(&[stop as u8]).await;
                }
            }
        };
        let report = latest.await.ok().flatten();
        Ok((status, report))
    }
}

/// Returns the last report when the socket closes.
async fn follow(mut from: OwnedReadHalf) -> Option<EndReport> {
    let mut latest = None;
    while let Ok(len) = from.read_u32_le().await {
        let mut body = vec![0; (len as usize).min(EndReport::MAX_BYTES)];
        if from.read_exact(&mut body).await.is_err() {
            break;
        }
        latest = postcard::from_bytes(&body).ok();
    }
    latest
}

/// Sends the report about `node`.
pub(super) async fn report(node: u64, status: ExitStatus, report: EndReport, security: Security) {
    let peers = report.peers();
    let confirmed = report.send(security).await;
    let what = format!("the process of node {node} has ended ({status}): {confirmed} of {peers} other nodes know it");
    // With code 2, the node's last line says what to do.
    if matches!(status.code(), Some(0 | 2)) { tracing::debug!("{what}") } else { tracing::warn!("{what}") }
}

/// The child's side.
#[derive(Debug)]
pub(super) struct Parent {
    to: Option<OwnedWriteHalf>,
    stops: mpsc::Receiver<Stop>,
}

impl Parent {
    /// The parent at the other end of standard input. If it ends, this process is killed.
    pub(super) fn of_this_process() -> io::Result<Parent> {
        let socket = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        // Fails for all but sockets.
        socket.local_addr()?;
        socket.set_nonblocking(true)?;
        let (mut from, to) = UnixStream::from_std(socket)?.into_split();
        let (sender, stops) = mpsc::channel(STOPS);
        tokio::spawn(async move {
            while let Ok(byte) = from.read_u8().await {
                let stop = [Stop::Planned, Stop::Now].into_iter().find(|stop| *stop as u8 == byte);
                // More requests than fit change nothing.
                let _ = stop.map(|stop| sender.try_send(stop));
            }
            // Without a parent, no one would report the end of this process. A supervisor may also start the node again,
            // and two processes must not share its id.
            let _ = kill_process(getpid(), Signal::KILL);
        });
        Ok(Parent { to: Some(to), stops })
    }

    /// Cancel-safe.
    pub(super) async fn next_stop(&mut self) -> Stop {
        match self.stops.recv().await {
            Some(stop) => stop,
            None => std::future::pending().await,
        }
    }

    /// Keeps the parent up to date until the node stops.
    pub(super) fn inform(&mut self, mut reports: EndReports) {
        let Some(mut to) = self.to.take() else { return };
        tokio::spawn(async move {
            while let Some(report) = reports.changed().await {
                let body = postcard::to_stdvec(report).expect("derived serializers of plain data do not fail");
                let message = [&(body.len() as u32).to_le_bytes()[..], &body].concat();
                if to.write_all(&message).await.is_err() {
                    return;
                }
            }
        });
    }
}
